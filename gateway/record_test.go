package gateway

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/blob"
	_ "github.com/rxvision/rxvision/internal/blob/s3store" // registers s3://
	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// TestRecords records all inferences to a directory and to an S3 bucket. Records use JSON where possible and never
// identify the caller.
func TestRecords(t *testing.T) {
	t.Run("file", func(t *testing.T) { testRecords(t, "file://"+t.TempDir()) })
	t.Run("s3", func(t *testing.T) { testRecords(t, s3test.Start(t, "records")+"&prefix=of/us/") })
}

func testRecords(t *testing.T, to string) {
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) {
		c.RecordTo = to
		c.RecordShare = 1
	})
	addr, _ := fakeWorker(t, brightness)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	in := &oip.Request{
		ID: "1", Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1, 2}, []float32{5, 7})}, BinaryOutput: true,
	}
	head, tail, err := in.Encode(nil, true)
	if err != nil {
		t.Fatal(err)
	}
	for _, body := range [][]byte{append(head, tail[0]...), []byte("nonsense")} {
		req, err := http.NewRequest("POST", front.URL+"/v2/models/m/infer", bytes.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("X-Nomad-Token", "secret")
		if len(body) > 8 {
			req.Header.Set(oip.HeaderLength, jsonNumber(len(head)))
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
	}
	front.stop()
	bucket, err := blob.OpenBucket(t.Context(), to, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer bucket.Close()
	var text []byte
	for objects := bucket.List(nil); ; {
		o, err := objects.Next(t.Context())
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		b, err := bucket.ReadAll(t.Context(), o.Key)
		if err != nil || !strings.HasSuffix(o.Key, "-g.jsonl") {
			t.Errorf("object %s: %v", o.Key, err)
		}
		text = append(text, b...)
	}
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	if len(lines) != 2 || strings.Contains(string(text), "secret") {
		t.Fatalf("recorded: %s", text)
	}
	var first struct {
		Model   string
		Request struct {
			Inputs []struct{ Data []float64 }
		}
		Response struct {
			Outputs []struct{ Data []float64 }
		}
	}
	if err := json.Unmarshal([]byte(lines[0]), &first); err != nil || first.Model != "m" ||
		first.Request.Inputs[0].Data[1] != 7 || first.Response.Outputs[0].Data[1] != 6 {
		t.Errorf("%s (%v)", lines[0], err)
	}
	if !strings.Contains(lines[1], `"request":{"body":"bm9uc2Vuc2U="}`) {
		t.Errorf("malformed request recorded as %s, want base64", lines[1])
	}
}

// TestRecordBucketErrors checks that an invalid bucket URL fails at startup and that a missing bucket is logged.
// Neither error may reveal a secret.
func TestRecordBucketErrors(t *testing.T) {
	for to, want := range map[string]string{
		"s3://KEY:" + s3test.Secret + "@bucket":    "AWS_SECRET_ACCESS_KEY",
		"s3://KEY:" + s3test.Secret + "%zz@bucket": "is not valid",

		"ftp://bucket":           `unknown scheme "ftp"`,
		"file:///no/such/folder": "no such file",

		"s3://bucket?region=here&use_path_style=so": "use_path_style",
	} {
		_, err := New(Config{
			Logger: slog.New(slog.DiscardHandler), Registry: prometheus.NewRegistry(), RecordTo: to, RecordShare: 1,
		})
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), s3test.Secret) {
			t.Errorf("got %v, want %q", err, want)
		}
	}

	to := strings.Replace(s3test.Start(t, "records"), "records", "others", 1)
	r := startRegion(t)
	var lines bytes.Buffer
	g, front := startGateway(t, r, func(c *Config) {
		c.RecordTo = to
		c.RecordShare = 1
		c.Logger = slog.New(slog.NewTextHandler(&lines, &slog.HandlerOptions{Level: slog.LevelDebug}))
	})
	addr, _ := fakeWorker(t, brightness)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	post(t, front.URL+"/v2/models/m/infer", []byte("x"))
	front.stop()
	text := lines.String()
	if !strings.Contains(text, "recorded requests were lost") || !strings.Contains(text, "NoSuchBucket") ||
		strings.Contains(text, s3test.Secret) {
		t.Errorf("unexpected log: %s", text)
	}
}

func jsonNumber(n int) string {
	b, _ := json.Marshal(n)
	return string(b)
}
