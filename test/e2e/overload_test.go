package e2e

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// A flood sends one kind of request to a gateway.
type flood struct {
	client *http.Client
	url    string
	body   func(n int) []byte
}

// send returns the status of the nth request, or 0 if there was none.
func (f flood) send(ctx context.Context, n int) int {
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, f.url, bytes.NewReader(f.body(n)))
	response, err := f.client.Do(r)
	if err != nil {
		return 0
	}
	defer response.Body.Close()
	if _, err := io.Copy(io.Discard, response.Body); err != nil {
		return 0
	}
	return response.StatusCode
}

// capacity returns the answers per second that a few patient clients get.
func (f flood) capacity(ctx context.Context, window time.Duration) float64 {
	const clients = 4
	var sent atomic.Int64
	var rate atomic.Int64 // per million seconds
	var all sync.WaitGroup
	for range clients {
		all.Go(func() {
			answers := 0
			start := time.Now()
			for time.Since(start) < window {
				if f.send(ctx, int(sent.Add(1))) == http.StatusOK {
					answers++
				}
			}
			rate.Add(int64(1e6 * float64(answers) / time.Since(start).Seconds()))
		})
	}
	all.Wait()
	return float64(rate.Load()) / 1e6
}

// run sends requests at a fixed rate. It returns the answers per second in a window that begins after a warm-up, and
// the requests of that window that were neither answered nor refused.
func (f flood) run(ctx context.Context, rate float64, warmUp, window time.Duration) (answers float64, failures int64) {
	start := time.Now()
	ctx, cancel := context.WithDeadline(ctx, start.Add(warmUp+window))
	defer cancel()
	var answered, failed atomic.Int64
	var all sync.WaitGroup
	for n := 0; ctx.Err() == nil; n++ {
		all.Go(func() {
			status := f.send(ctx, n)
			if counts := time.Since(start) > warmUp && ctx.Err() == nil; !counts || status == http.StatusTooManyRequests {
				return
			}
			if status == http.StatusOK {
				answered.Add(1)
			} else {
				failed.Add(1)
			}
		})
		time.Sleep(time.Until(start.Add(time.Duration(float64(n+1) / rate * float64(time.Second)))))
	}
	all.Wait()
	return float64(answered.Load()) / window.Seconds(), failed.Load()
}

// TestBenchOverload writes out/bench/overload.json. OVERLOAD_TIMEOUT replaces the gateway's default --timeout, which
// shortens the run in proportion.
func TestBenchOverload(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-overload"))
	timeout, err := time.ParseDuration(cmp.Or(os.Getenv("OVERLOAD_TIMEOUT"), "60s"))
	rxtest.Must(t, err)
	photo, err := os.ReadFile(rxtest.Path("examples/ocr/photo.jpg"))
	rxtest.Must(t, err)

	p := newPlatform(t)
	p.start()
	p.servePretrained("minilm", "out/embeddings/models/all-MiniLM-L6-v2")
	p.servePretrained("resnet", "out/models/resnet18")
	p.rxvision(0, "model", "push", "chat", "out/llm/smol.gguf")
	p.rxvision(0, "job", "run", "-var", "llama_server="+rxtest.Path("out/tools/llama/bin/llama-server"),
		"-var", "file=smol.gguf", "jobs/examples/llama.nomad.hcl")
	p.nomad(0, "namespace", "apply", "other")
	p.rxvision(0, "model", "push", "--namespace", "other", "fashion", "examples/fashion/fashion.onnx")
	p.rxvision(0, "job", "run", "--namespace", "other", "jobs/examples/fashion.nomad.hcl")

	addr := freeAddr(t)
	(&region{t: t, dir: t.TempDir()}).spawn(nil, "gateway", "--name", "measured", "--data-dir", "gateway",
		"--server", p.addrs["rpc-addr"], "--http-addr", addr, "--timeout", timeout.String())
	client := &http.Client{Timeout: timeout, Transport: &http.Transport{MaxIdleConnsPerHost: 1000}}
	defer client.CloseIdleConnections()
	to := func(path string, body func(int) []byte) flood { return flood{client, "http://" + addr + path, body} }
	text := func(format string) func(int) []byte { return func(n int) []byte { return fmt.Appendf(nil, format, n) } }
	tensor := func(name string, value int) string {
		return fmt.Sprintf(`{"name":%q,"datatype":"INT64","shape":[1,256],"data":[%s%d]}`,
			name, strings.Repeat(fmt.Sprint(value, ","), 255), value)
	}
	other := to("/v1/models/fashion/classify", func(int) []byte { return photo })
	p.await("the gateway serves", func() bool { return other.send(t.Context(), 0) == http.StatusOK })

	figures := map[string]float64{"timeout_seconds": timeout.Seconds()}
	for name, f := range map[string]flood{
		"tensors": to("/v2/models/minilm/infer", text(`{"id":"%d","parameters":{"binary_data_output":true},"inputs":[`+
			tensor("input_ids", 2000)+","+tensor("attention_mask", 1)+","+tensor("token_type_ids", 0)+"]}")),
		"photos":     to("/v1/models/resnet/classify", func(int) []byte { return photo }),
		"embeddings": to("/v1/embeddings", text(`{"model":"minilm","input":"%d`+strings.Repeat(" word", 250)+`"}`)),
		"chat": to("/v1/chat/completions",
			text(`{"model":"chat","max_tokens":8,"ignore_eos":true,"messages":[{"role":"user","content":"%d"}]}`)),
	} {
		t.Run(name, func(t *testing.T) {
			// The other tenant shares the cores, so it is also there while the capacity is measured.
			ctx, finish := context.WithCancel(t.Context())
			var beside sync.WaitGroup
			var otherFailures int64
			beside.Go(func() { _, otherFailures = other.run(ctx, 2, 0, time.Hour) })

			f.capacity(ctx, timeout/4) // the first requests are slower
			before := f.capacity(ctx, timeout)
			figures[name+"_capacity"] = before
			for _, factor := range []float64{3, 10} {
				answers, failures := f.run(ctx, factor*before, 3*timeout, 2*timeout)
				f.capacity(ctx, timeout/4) // abandoned requests end
				after := f.capacity(ctx, timeout)
				ratio := 2 * answers / (before + after)
				figures[fmt.Sprintf("%s_at_%g", name, factor)] = ratio
				figures[name+"_failures"] += float64(failures)
				t.Logf("MEASURED %s at %g times %.1f/s (afterward %.1f/s): %.2f of that, %d failures",
					name, factor, before, after, ratio, failures)
				before = after
			}
			finish()
			beside.Wait()
			figures["other_tenant_failures"] += float64(otherFailures)
		})
	}
	writeFigures(t, "overload", figures)
}

// TestLLMFrozenServerIsRestarted stops a model server's process, which then neither answers nor exits.
func TestLLMFrozenServerIsRestarted(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"))
	t.Parallel()
	p := newPlatform(t)
	p.start()
	p.rxvision(0, "job", "run", testModelJob(t, "raw_exec", ownHost, `rx_model_protocol = "openai"`, ""))
	replica := readyReplica(t, p.get, "own")
	frozen := 0
	for pid := range p.processes() {
		line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		if bytes.Contains(line, []byte(".test\x00model-server")) {
			rxtest.Freeze(t, pid)
			frozen++
		}
	}
	if frozen != 1 {
		t.Fatalf("found %d servers, want 1", frozen)
	}
	p.awaitEvent(replica.ID, "server is stuck")
	p.awaitEvent(replica.ID, `"Restarts":1`)
	readyReplica(t, p.get, "own")
}

func TestPlainService(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	const protocol = `rx_model_protocol = "http"` + "\n"
	p.rxvision(1, "job", "run", testModelJob(t, "raw_exec", ownHost, protocol, "")).has(t, "rx_model_paths", "is missing")
	p.rxvision(0, "job", "run", testModelJob(t, "raw_exec", ownHost, protocol+`rx_model_paths = "GET /v2/models/*"`, ""))
	p.await("the service answers", func() bool {
		_, body, _ := send("GET", p.gateway()+"/v1/models/own/http/v2/models/inner", nil, nil)
		return strings.Contains(body, `"name":"inner"`)
	})
	if status, body, err := send("GET", p.gateway()+"/v1/models/own/http/health", nil, nil); status != 404 {
		t.Errorf("a path that the job does not list: got %d %s (error: %v), want 404", status, body, err)
	}
}
