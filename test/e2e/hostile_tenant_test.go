package e2e

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// misbehave answers a chat request of serveTestModel as a hostile tenant's server would, if the request asks for that.
func misbehave(w http.ResponseWriter, r *http.Request, body []byte) bool {
	var request struct{ Answer string }
	_ = json.Unmarshal(body, &request) // the gateway has checked it
	send := func(count int, delta string) {
		for range count {
			fmt.Fprintf(w, `data: {"model":"x","choices":[{"index":0,"delta":%s}]}`+"\n\n", delta)
		}
	}
	switch request.Answer {
	case "":
		return false
	case "long":
		send(750, `{"content":"`+strings.Repeat(`\u0001`, 40_000)+`"}`)
	case "nested":
		send(3, strings.Repeat(`{"a":`, 9000)+"1"+strings.Repeat("}", 9000))
	case "unfinished":
		send(1, `{"content":"a"}`)
		_, _ = io.WriteString(w, "data: "+strings.Repeat("a", 40<<20))
		ctx, cancel := context.WithTimeout(r.Context(), 2*time.Second)
		defer cancel()
		pauseStream(w, r.WithContext(ctx), "")
	case "usage":
		fmt.Fprint(w, `data: {"choices":[],"usage":{"prompt_tokens":4000000000,"completion_tokens":1}}`+"\n\n")
	}
	fmt.Fprint(w, `data: {"choices":[{"index":0,"delta":{},"finish_reason":"stop"}]}`+"\n\n")
	return true
}

// TestBenchHostileTenant writes out/bench/hostile-tenant.json: the peak memory of the processes while one tenant sends
// costly requests and answers, and the failures of another tenant meanwhile.
func TestBenchHostileTenant(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-overload"))
	photo, err := os.ReadFile(rxtest.Path("examples/fashion/images/0000-9.png"))
	rxtest.Must(t, err)
	mlflow := httptest.NewServer(http.NotFoundHandler())
	defer mlflow.Close()
	proxy := freeAddr(t)

	p := newPlatform(t, "--mlflow-url", mlflow.URL, "--mlflow-addr", proxy)
	p.env = []string{"GOMEMLIMIT=409MiB", "RXVISION_CLIENT_TOKENS_PER_MINUTE=1000000000"} // as jobs/platform sets it
	p.start()
	const meta = "rx_model_protocol = \"openai\"\nrx_model_engine = \"llama.cpp\"" // the gateway assembles its answers
	p.rxvision(0, "job", "run", testModelJob(t, "raw_exec", ownHost, meta, ""))
	p.nomad(0, "namespace", "apply", "other")
	p.rxvision(0, "model", "push", "--namespace", "other", "fashion", "examples/fashion/fashion.onnx")
	p.rxvision(0, "job", "run", "--namespace", "other", "jobs/examples/fashion.nomad.hcl")
	other := flood{http.DefaultClient, p.gateway() + "/v1/models/fashion/classify", func(int) []byte { return photo }}
	p.await("the gateway serves", func() bool { return other.send(t.Context(), 0) == http.StatusOK })

	chat := p.gateway() + "/v1/chat/completions"
	figures := map[string]float64{}
	for _, row := range []struct {
		name, url           string
		before, item, after string // the body repeats the item
		items               int
	}{
		{"long name", chat, `{"stream":true,"answer":"empty","model":"own:`, "0", `1"}`, 30 << 20},
		{"many messages", chat, `{"model":"own","answer":"empty","messages":[`, "{},", "{}]}", 10e6},
		{"many fields", chat, `{"model":"unknown",`, `"a":1,`, `"b":1}`, 5e6},
		{
			"decoded tensors", p.gateway() + "/v2/models/own/infer",
			`{"parameters":{"priority":1},"inputs":[{"name":"a","datatype":"FP64","shape":[8000001],"data":[`,
			"0,", "0]}]}", 8e6,
		},
		{"texts for a photo model", p.gateway() + "/v1/embeddings", `{"model":"fashion","input":[`, `"a",`, `"a"]}`, 1e6},
		{"MLflow", "http://" + proxy + "/api/2.0/mlflow/runs/log-batch", `{"metrics":[`, "{},", "{}]}", 10e6},
		{name: "long answer", url: chat, before: `{"model":"own","answer":"long"}`},
		{name: "nested answer", url: chat, before: `{"model":"own","answer":"nested"}`},
		{name: "slow streams", url: chat, before: `{"model":"own","stream":true,"answer":"unfinished"}`},
		{name: "false usage", url: chat, before: `{"model":"own","answer":"usage"}`},
	} {
		body := []byte(row.before + strings.Repeat(row.item, row.items) + row.after)
		header := map[string]string{"Content-Type": "application/json"}
		if row.name != "MLflow" {
			var compressed bytes.Buffer
			z := gzip.NewWriter(&compressed)
			_, _ = z.Write(body) // a buffer cannot fail
			rxtest.Must(t, z.Close())
			body = compressed.Bytes()
			header["Content-Encoding"] = "gzip"
		}

		attacking, finish := context.WithCancel(t.Context())
		go func() {
			defer finish()
			var all sync.WaitGroup
			for range 5 {
				all.Go(func() {
					status, _, _ := send(http.MethodPost, row.url, header, bytes.NewReader(body))
					t.Logf("%s: status %d", row.name, status)
				})
			}
			all.Wait()
		}()
		for last := false; !last; time.Sleep(20 * time.Millisecond) {
			last = attacking.Err() != nil
			figures["other_tenant_requests"]++
			if status := other.send(t.Context(), 0); status != http.StatusOK {
				figures["other_tenant_failures"]++
				t.Errorf("%s: the other tenant got status %d", row.name, status)
			}
		}
		t.Logf("MEASURED peak memory in MB after %s: %v", row.name, p.peakMemory())
	}

	for process, peak := range p.peakMemory() {
		figures[process+"_peak_mb"] = float64(peak)
	}
	writeFigures(t, "hostile-tenant", figures)
}
