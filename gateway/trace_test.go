package gateway

import (
	"bytes"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/telemetry/tracing/otlptest"
	"github.com/rxvision/rxvision/worker"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// TestTrace follows a client's trace through a failed attempt, a retry on a real worker, and ONNX Runtime.
func TestTrace(t *testing.T) {
	onnxtest.Library(t) // the test requires ONNX Runtime
	log := slog.New(slog.NewTextHandler(t.Output(), nil))
	collector := otlptest.Start(t)
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.URL)
	tracer := func(service string) *tracing.Tracer {
		one, err := tracing.Open(t.Context(), service, "1", log)
		if err != nil {
			t.Fatal(err)
		}
		return one
	}

	workers := tracer("worker")
	at, stop := startWorker(t, worker.Config{
		Models: []worker.Model{{Name: "m", Version: "1", Path: onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t)}},
		Tracer: workers,
	})

	r := startRegion(t)
	var lines bytes.Buffer
	gateways := tracer("gateway")
	g, front := startGateway(t, r, func(c *Config) {
		c.Tracer = gateways
		//nolint:sloglint // slog.DiscardHandler would disable the access log
		c.Logger = slog.New(slog.NewTextHandler(io.Discard, nil))
		c.AccessLog = &lines
	})
	r.send(routesFor(nil, "127.0.0.1:1", at))
	awaitRoutes(t, g, ready(2))
	const trace = "0af7651916cd43dd8448eb211c80319c"
	attempts := 0
	for attempts < 2 { // repeat until a request hits the dead replica first
		q, _ := http.NewRequest(http.MethodPost, front.URL+"/v2/models/m/infer",
			strings.NewReader(`{"inputs":[{"name":"x","datatype":"FP32","shape":[1,2],"data":[1,2]}]}`))
		q.Header.Set("traceparent", "00-"+trace+"-b7ad6b7169203331-01")
		resp, err := http.DefaultClient.Do(q)
		if err != nil {
			t.Fatal(err)
		}
		b, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != 200 {
			t.Fatalf("%d %s", resp.StatusCode, b)
		}
		attempts = int(g.attempts.Retries.Load()) + 1
	}
	front.stop()
	stop()
	gateways.Close()
	workers.Close()

	if !strings.Contains(lines.String(), `"trace_id":"`+trace+`"`) {
		t.Errorf("access log lacks the trace ID: %s", &lines)
	}
	spans := collector.Spans()
	parents := map[string]otlptest.Span{}
	for _, s := range spans {
		parents[s.ID] = s
		if s.Trace != trace {
			t.Errorf("span %s from %s has the wrong trace ID %s", s.Name, s.Service, s.Trace)
		}
	}
	seen := map[string]bool{}
	for _, s := range spans {
		way := s.Service + " " + s.Name
		if s.Error != "" {
			way += "!"
		}
		for p, ok := parents[s.Parent]; ok; p, ok = parents[p.Parent] {
			way = p.Service + " " + p.Name + " > " + way
		}
		seen[way] = true
	}
	const within = "gateway infer > gateway attempt > worker infer"
	for _, want := range []string{
		"gateway infer", "gateway infer > gateway attempt", "gateway infer > gateway attempt!", within,
		within + " > worker input", within + " > worker queue", within + " > worker compute", within + " > worker output",
	} {
		if !seen[want] {
			t.Errorf("missing span %s; got %v", want, seen)
		}
	}
}
