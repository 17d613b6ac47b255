package api_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"reflect"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func (w *testServer) models() *client.Client {
	w.Helper()
	c, err := client.New(w.url, "", nil)
	if err != nil {
		w.Fatal(err)
	}
	return c
}

func TestModels(t *testing.T) {
	ctx := context.Background()
	w := newTestServer(t)
	c := w.models()
	data := bytes.Repeat([]byte("onnx"), 100_000)
	var progress []int64
	v, err := c.Push(ctx, "fashion", client.PushOptions{Description: "shoes & shirts"}, bytes.NewReader(data),
		int64(len(data)), func(sent, size int64) {
			progress = append(progress, sent)
			if size != int64(len(data)) {
				t.Errorf("progress callback got the wrong total size: %d bytes", size)
			}
		})
	if err != nil {
		t.Fatal(err)
	}
	wantEqual(t, "Version", v.Version, 1)
	wantEqual(t, "Size", v.Size, int64(len(data)))
	wantEqual(t, "Platform", v.Platform, "onnxruntime_onnx")
	wantEqual(t, "first dimension", v.Inputs[0].Shape[0], -1)
	if len(progress) == 0 {
		t.Fatal("the progress callback was never called")
	}
	wantEqual(t, "final progress", progress[len(progress)-1], v.Size)

	if again, err := c.Push(
		ctx, "fashion", client.PushOptions{}, bytes.NewReader(data), int64(len(data)), nil,
	); err != nil || again.Version != 1 {
		t.Errorf("pushing identical content: got %+v, %v; want the existing version", again, err)
	}
	two, err := c.Push(ctx, "fashion", client.PushOptions{}, strings.NewReader("two"), 3, nil)
	if err != nil || two.Version != 2 {
		t.Fatalf("second push: got %+v, %v; want version 2", two, err)
	}
	if err := c.SetAlias(ctx, "fashion", "production", 1); err != nil {
		t.Error(err)
	}
	list, err := c.Models(ctx)
	rxtest.Must(t, err)
	requireLen(t, "models", list, 1)
	wantEqual(t, "LatestVersion", list[0].LatestVersion, 2)
	wantEqual(t, "production alias", list[0].Aliases["production"], 1)
	wantEqual(t, "Description", list[0].Description, "shoes & shirts")

	m, err := c.Model(ctx, "fashion")
	rxtest.Must(t, err)
	wantEqual(t, "Name", m.Name, "fashion")
	requireLen(t, "versions", m.Versions, 2)
	wantEqual(t, "first listed version", m.Versions[0].Version, 2)
	if got, err := c.ModelVersion(ctx, "fashion", 1); err != nil || got.Digest != v.Digest {
		t.Errorf("unexpected model version: %+v, %v", got, err)
	}
	body, size, err := c.Artifact(ctx, v.Digest)
	if err != nil {
		t.Fatal(err)
	}
	defer body.Close()
	if b, err := io.ReadAll(body); err != nil || !bytes.Equal(b, data) || size != v.Size {
		t.Errorf("unexpected artifact: size %d, read %d bytes, error %v", size, len(b), err)
	}
	err = c.DeleteAlias(ctx, "fashion", "production")
	if err != nil || len(w.store.State().Snapshot().Model(nil, "fashion").Aliases) != 0 {
		t.Errorf("delete: %v", err)
	}
}

// The client reconstructs the code and text of the server's error.
func TestClientErrors(t *testing.T) {
	ctx := context.Background()
	w := newTestServer(t)
	c := w.models()
	if _, err := c.Push(ctx, "fashion", client.PushOptions{}, strings.NewReader("one"), 3, nil); err != nil {
		t.Fatal(err)
	}
	if r := w.submit(onnxJob("vision", "fashion"), "", nil); r.status != 200 {
		t.Fatal(r.body)
	}
	if err := c.SetAlias(ctx, "fashion", "production", 1); err != nil {
		t.Fatal(err)
	}
	if r := w.submit(onnxJob("follower", "fashion@production"), "", nil); r.status != 200 {
		t.Fatal(r.body)
	}
	push := func(name, data string) error {
		_, err := c.Push(ctx, name, client.PushOptions{}, strings.NewReader(data), int64(len(data)), nil)
		return err
	}
	_, missing := c.Model(ctx, "nosuch")
	_, version := c.ModelVersion(ctx, "fashion", 9)
	_, _, artifact := c.Artifact(ctx, "sha256:00")
	for _, e := range []struct {
		what string
		err  error
		code cluster.Code
		text string
	}{
		{"missing model", missing, cluster.CodeNotFound, `model "nosuch" is not registered`},
		{"missing version", version, cluster.CodeNotFound, `model "fashion" has no version 9`},
		{"missing artifact", artifact, cluster.CodeNotFound, "no artifact sha256:00"},
		{"bad model", push("fashion", "bad"), cluster.CodeInvalid, "the file is not an ONNX model"},
		{"bad name", push("-x", "one"), cluster.CodeInvalid, cluster.ValidModelName("-x").Error()},
		{
			"alias to a missing version", c.SetAlias(ctx, "fashion", "production", 9), cluster.CodeNotFound,
			`model "fashion" has no version 9; the newest is 1`,
		},
		{
			"alias in use", c.DeleteAlias(ctx, "fashion", "production"), cluster.CodeConflict,
			`alias "production" of model "fashion" is followed by job "follower": stop the job or point it elsewhere first`,
		},
	} {
		var got *cluster.Error
		if !errors.As(e.err, &got) || got.Code != e.code || got.Text != e.text {
			t.Errorf("%s: %v (code %q), want %s (code %q)", e.what, e.err, cluster.CodeOf(e.err), e.text, e.code)
		}
	}
	w.store.setLeader("")
	if err := push("fashion", "two"); !errors.Is(err, cluster.ErrNoLeader) {
		t.Errorf("without a leader: %v", err)
	}
	for _, addr := range []string{"", "127.0.0.1:7646", "ftp://x", "http://", "::"} {
		if _, err := client.New(addr, "", nil); cluster.CodeOf(err) != cluster.CodeInvalid {
			t.Errorf("address %q: %v", addr, err)
		}
	}
}

// TestPushRecordsOrigin checks that a model's origin is verified before the upload and returned with the version.
func TestPushRecordsOrigin(t *testing.T) {
	w := newTestServer(t)
	w.node(gpuNode)
	w.job("train")
	w.alloc(allocID(1), "train", gpuNode, "")
	c := w.models()
	ctx := t.Context()
	v, err := c.Push(ctx, "m", client.PushOptions{AllocID: allocID(1)}, strings.NewReader("one"), 3, nil)
	if err != nil {
		t.Fatal(err)
	}
	a := w.store.State().Snapshot().Alloc(nil, allocID(1))
	want := cluster.ModelOrigin{
		Namespace: "default", JobID: "train", JobVersion: a.JobVersion, AllocID: a.ID, EvalID: a.EvalID,
	}
	if !reflect.DeepEqual(v.Origin, &want) {
		t.Errorf("origin %+v, want %+v", v.Origin, want)
	}
	if v, err = c.Push(ctx, "m", client.PushOptions{JobID: "train"}, strings.NewReader("two"), 3, nil); err != nil ||
		v.Origin == nil ||
		v.Origin.JobID != "train" ||
		v.Origin.AllocID != "" {
		t.Errorf("unexpected origin in the model version: %+v, %v", v, err)
	}
	for _, opts := range []client.PushOptions{
		{AllocID: allocID(2)}, {JobID: "nope"}, {JobID: "train", Namespace: "other"},
	} {
		read := false
		body := readerFunc(func(p []byte) (int, error) { read = true; clear(p); return len(p), nil })
		if _, err := c.Push(ctx, "m", opts, body, 1<<40, nil); cluster.CodeOf(err) != cluster.CodeNotFound || read {
			t.Errorf("push with options %+v: got error %v, body read = %t", opts, err, read)
		}
	}
}

// An invalid push is rejected before its body is sent.
func TestRejectedPushReadsNothing(t *testing.T) {
	w := newTestServer(t)
	read := false
	body := readerFunc(func(p []byte) (int, error) {
		read = true
		clear(p)
		return len(p), nil
	})
	_, err := w.models().Push(context.Background(), "-bad-name", client.PushOptions{}, body, 1<<40, nil)
	if cluster.CodeOf(err) != cluster.CodeInvalid {
		t.Errorf("push with an invalid name: got %v, want CodeInvalid", err)
	}
	if read {
		t.Error("the body of a rejected push was read")
	}
}

type readerFunc func(p []byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

func TestArtifactRanges(t *testing.T) {
	w := newTestServer(t)
	v := w.model("m", "0123456789")
	path := "/v1/artifacts/" + v.Digest
	etag := `"` + v.Digest + `"`
	for _, c := range []struct {
		header []string
		status int
		body   string
		ranged string
	}{
		{nil, 200, "0123456789", ""},
		{[]string{"Range", "bytes=3-5"}, 206, "345", "bytes 3-5/10"},
		{[]string{"Range", "bytes=7-"}, 206, "789", "bytes 7-9/10"},
		{[]string{"Range", "bytes=-2"}, 206, "89", "bytes 8-9/10"},
		{[]string{"Range", "bytes=-99"}, 206, "0123456789", "bytes 0-9/10"},
		{[]string{"Range", "bytes=0-99"}, 206, "0123456789", "bytes 0-9/10"},
		{[]string{"Range", "bytes=10-"}, 416, "the artifact has 10 bytes", ""},
		{[]string{"Range", "bytes=5-2"}, 200, "0123456789", ""},
		{[]string{"Range", "bytes=0-1,4-5"}, 200, "0123456789", ""},
		{[]string{"Range", "lines=1-2"}, 200, "0123456789", ""},
		{[]string{"Range", "bytes=3-5", "If-Range", etag}, 206, "345", "bytes 3-5/10"},
		{[]string{"Range", "bytes=3-5", "If-Range", `"other"`}, 200, "0123456789", ""},
	} {
		r := w.do(http.MethodGet, path, "", c.header...)
		if r.status != c.status || r.body != c.body || r.header.Get("Content-Range") != c.ranged {
			t.Errorf("%v: %d %q %q", c.header, r.status, r.body, r.header.Get("Content-Range"))
		}
	}
	if got := w.get(path).header.Get("ETag"); got != etag {
		t.Errorf("unexpected ETag: %s", got)
	}
}

// Models support blocking queries, just as jobs do.
func TestModelBlockingQuery(t *testing.T) {
	w := newTestServer(t)
	w.model("m", "one")
	ch := w.getAsync("/v1/models/m?index=1")
	w.waitBlocked(1)
	w.model("m", "two")
	var m apitype.ModelInfo
	w.decode(<-ch, &m)
	if m.LatestVersion != 2 || len(m.Versions) != 2 {
		t.Errorf("blocking query: got %+v, want a model with two versions", m)
	}
}
