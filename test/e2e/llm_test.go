package e2e

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// runLlama runs a new revision of the job "llama". Each replica writes its log to a file in the returned directory.
func (p *platform) runLlama(model, file string, count, slots int) (logs string) {
	logs = p.t.TempDir()
	p.rxvision(0, "job", "run", "--detach", write(p.t, "llama.hcl", fmt.Sprintf(`job "llama" {
  group "g" {
    count = %[1]d
    update {
      canary           = %[1]d
      auto_promote     = true
      min_healthy_time = "1s"
    }
    task "t" {
      driver = "raw_exec"
      meta {
        rx_model          = %[2]q
        rx_model_protocol = "openai"
        rx_model_engine   = "llama.cpp"
        rx_model_slots    = "%[3]d"
      }
      config {
        command = %[4]q
        args = ["--model", "${RXVISION_MODEL_DIR}/%[5]s", "--host", "${RX_MODEL_HOST}", "--port", "${RX_MODEL_PORT}",
          "--parallel", "%[3]d", "--ctx-size", "%[6]d", "--threads", "1", "--threads-http", "%[7]d", "--no-ui",
          "--metrics", "--log-file", "%[8]s/${RX_MODEL_HOST}:${RX_MODEL_PORT}"]
      }
      resources {
        cpu    = 50
        memory = 500
      }
    }
  }
}`, count, model, slots, rxtest.Path("out/tools/llama/bin/llama-server"), file, max(1024*slots, 16384), slots+4, logs)))
	return logs
}

// awaitLlama waits until only count replicas of the newest revision of the job "llama" run, and returns their proxies.
func (p *platform) awaitLlama(count int) (addrs []string) {
	p.await("only the new replicas run", func() bool {
		var job struct{ Version int }
		var list []struct {
			ID, ClientStatus string
			JobVersion       int
		}
		p.get("/v1/job/llama", &job)
		p.get("/v1/job/llama/allocations", &list)
		addrs = nil
		for _, a := range list {
			var found struct {
				Serving struct {
					Address string
					Ready   bool
				}
			}
			if a.ClientStatus == "complete" {
				continue
			}
			if p.get("/v1/allocation/"+a.ID, &found); a.JobVersion != job.Version || !found.Serving.Ready {
				time.Sleep(200 * time.Millisecond)
				return false
			}
			addrs = append(addrs, found.Serving.Address)
		}
		return len(addrs) == count
	})
	return addrs
}

// TestLLMClients calls two real servers with OpenAI's Python client, and finds the tokens in the cost report.
func TestLLMClients(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"))
	p := newPlatform(t)
	p.start()
	p.rxvision(0, "job", "run", "--detach", write(t, "transformers.hcl", fmt.Sprintf(`job "transformers" {
  group "g" {
    task "t" {
      driver = "raw_exec"
      meta {
        rx_model          = "Org/transformers"
        rx_model_protocol = "openai"
        rx_model_source   = "SmolLM2"
        rx_model_name     = %[1]q
        rx_model_slots    = "1"
      }
      env {
        HF_HUB_OFFLINE  = "1"
        HF_HOME         = "${NOMAD_TASK_DIR}"
        OMP_NUM_THREADS = "1"
      }
      config {
        command = %[2]q
        args = ["-m", "transformers.cli.transformers", "serve", %[1]q, "--device", "cpu", "--dtype", "float32",
          "--host", "${RX_MODEL_HOST}", "--port", "${RX_MODEL_PORT}"]
      }
      resources {
        cpu    = 1500
        memory = 4000
      }
    }
  }
}`, rxtest.Path("out/llm/smol"), rxtest.Path("out/tools/python/bin/python"))))
	p.rxvision(0, "model", "push", "Org/llama", "out/llm/smol.gguf")
	p.runLlama("Org/llama", "smol.gguf", 1, 2)
	p.awaitLlama(1)
	replica := readyReplica(t, p.get, "transformers")
	defer func() {
		if t.Failed() {
			_, log, _ := send(http.MethodGet, p.http()+"/v1/client/fs/cat/"+replica.ID+"?path=alloc/logs/t.stderr.0", nil, nil)
			t.Logf("transformers printed:\n%s", log)
		}
	}()

	p.command(rxtest.Path("out/tools/python/bin/python"), "-B", "test/e2e/testdata/clients/with_openai.py", p.gateway()).
		has(t, "all passed")

	_, metrics, err := send(http.MethodGet, p.gateway()+"/metrics", nil, nil)
	rxtest.Must(t, err)
	result{text: metrics}.has(t, `rxvision_gateway_ejections_total{reason="failing"} 0`)
	count := func(kind string) string {
		return regexp.MustCompile(`kind="` + kind + `",model="Org--llama",namespace="default"} (\d+)`).
			FindStringSubmatch(metrics)[1]
	}
	want := ",(anonymous)," + count("prompt") + "," + count("completion") + ",0,,\n"
	p.await("the cost report has "+want, func() bool {
		time.Sleep(time.Second)
		return strings.Contains(p.rxvision(0, "cost").text, want)
	})
}

// llmClient sends requests to the OpenAI API, each on a new connection, and never repeats one.
type llmClient struct {
	url       string
	transport *http.Transport
}

func newLLMClient(url string, major int) *llmClient {
	c := &llmClient{url, &http.Transport{
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true, Protocols: new(http.Protocols),
	}}
	c.transport.Protocols.SetHTTP1(major == 1)
	c.transport.Protocols.SetHTTP2(major == 2)
	return c
}

func (c *llmClient) chat(ctx context.Context, request map[string]any) (io.ReadCloser, error) {
	if request["model"] == nil {
		request["model"] = "tiny"
	}
	if request["messages"] == nil {
		request["messages"] = []any{map[string]string{"role": "user", "content": fmt.Sprint(time.Now().UnixNano())}}
	}
	body, _ := json.Marshal(request)
	r, _ := http.NewRequestWithContext(ctx, http.MethodPost, c.url+"/v1/chat/completions", strings.NewReader(string(body)))
	response, err := c.transport.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("%s: %s", response.Status, text)
	}
	return response.Body, nil
}

// stream returns an error unless a stream has all of its tokens and a proper end. It calls opened after the head.
func (c *llmClient) stream(ctx context.Context, tokens int, opened func()) error {
	body, err := c.chat(ctx, map[string]any{"stream": true, "max_tokens": tokens, "temperature": 0})
	if err != nil {
		return err
	}
	defer body.Close()
	opened()
	got, last := 0, ""
	lines := bufio.NewScanner(body)
	for lines.Scan() {
		if line := lines.Text(); line != "" {
			got += strings.Count(line, `"content":"`)
			last = line
		}
	}
	if got != tokens || last != "data: [DONE]" || lines.Err() != nil {
		return errors.Join(fmt.Errorf("got %d of %d tokens, and then %q", got, tokens, last), lines.Err())
	}
	return nil
}

// startTinyLLM starts HAProxy and two gateways, and pushes the model "tiny".
func startTinyLLM(t *testing.T) (*balancer, []*balancedGateway) {
	b := startBalancer(t)
	b.dev.rxvision(0, "model", "push", "tiny", "out/llm/tiny.gguf")
	gateways := b.startGateways(2, "6s")
	b.deploy()
	b.awaitState("UP", addrsOf(gateways)...)
	return b, gateways
}

func TestLLMUpdates(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"))
	b, gateways := startTinyLLM(t)
	b.updateUnderStreams(gateways)
}

// updateUnderStreams keeps 200 streams open while it replaces all replicas, all gateways and HAProxy.
func (b *balancer) updateUnderStreams(old []*balancedGateway) (streams, broken int64) {
	const clients, tokens = 200, 400
	b.dev.runLlama("tiny", "tiny.gguf", 4, clients/4)
	b.dev.awaitLlama(4)
	var opened, failed atomic.Int64
	var stop atomic.Bool
	var all sync.WaitGroup
	defer all.Wait()
	defer stop.Store(true)
	for i := range clients {
		c := newLLMClient("https://"+b.addr, 1+i%2)
		all.Go(func() {
			for !stop.Load() {
				if err := c.stream(b.t.Context(), tokens, func() { opened.Add(1) }); err != nil {
					failed.Add(1)
					b.t.Errorf("client %d: %v", i, err)
					return
				}
			}
		})
	}
	b.dev.await("all streams are open", func() bool { return opened.Load() >= clients })

	b.dev.runLlama("tiny", "tiny.gguf", 4, clients/4)
	b.awaitState("UP", addrsOf(b.startGateways(2, "6s"))...)
	for _, g := range old {
		rxtest.Must(b.t, g.Signal(syscall.SIGTERM))
	}
	b.deregister(addrsOf(old)...)
	b.deploy()
	b.dev.awaitLlama(4)
	b.dev.await("the old gateways have exited", func() bool {
		return !slices.ContainsFunc(old, func(g *balancedGateway) bool {
			return !strings.Contains(tail(fmt.Sprintf("/proc/%d/stat", g.Pid), 1000), ") Z ")
		})
	})
	stop.Store(true)
	all.Wait()
	b.t.Logf("MEASURED %d of %d streams broke during the updates", failed.Load(), opened.Load())
	return opened.Load(), failed.Load()
}

// TestBenchLLM writes out/bench/llm.json and llm-engine.json.
func TestBenchLLM(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-llm"))
	t.Run("streams", benchStreams)
	t.Run("engine", benchEngine)
}

func benchStreams(t *testing.T) {
	b, gateways := startTinyLLM(t)
	figures := map[string]float64{}
	logs := b.dev.runLlama("tiny", "tiny.gguf", 4, 4)
	replicas := b.dev.awaitLlama(4)
	b.measureAffinity(figures, gateways, replicas, logs)

	t.Log(figures)

	logs = b.dev.runLlama("tiny", "tiny.gguf", 1, 4)
	replicas = b.dev.awaitLlama(1)
	b.measureCancellation(figures, logs)
	b.measureRelay(figures, gateways[0], replicas[0])
	t.Logf("MEASURED %v", figures)

	streams, broken := b.updateUnderStreams(gateways)
	figures["streams_during_updates"] = float64(streams)
	figures["broken_streams"] = float64(broken)
	for name, met := range map[string]bool{
		"slot_free_seconds":       figures["slot_free_seconds"] <= 1,
		"generations_per_request": figures["generations_per_request"] == 1,
		"relay_against_nginx":     figures["relay_against_nginx"] >= 0.8,
		"cached_against_perfect":  figures["cached_against_perfect"] >= 0.9,
		"busiest_against_mean":    figures["busiest_against_mean"] <= 1.25,
	} {
		if !met {
			t.Logf("MEASURED missed the target for %s: %.2f", name, figures[name])
		}
	}
	writeFigures(t, "llm", figures)
}

// writeFigures writes out/bench/NAME.json.
func writeFigures(t *testing.T, name string, figures map[string]float64) {
	text, err := json.MarshalIndent(figures, "", "  ")
	rxtest.Must(t, errors.Join(err, os.MkdirAll(filepath.Join(root, "out/bench"), 0o755)))
	rxtest.Must(t, os.WriteFile(filepath.Join(root, "out/bench", name+".json"), text, 0o644))
}

// generations returns how many generations each replica has started, by its server's address.
func generations(logs string) map[string]int {
	counts := map[string]int{}
	files, _ := os.ReadDir(logs)
	for _, f := range files {
		counts[f.Name()] = strings.Count(tail(filepath.Join(logs, f.Name()), 1<<30), "processing task")
	}
	return counts
}

// measureAffinity holds conversations through both gateways in turn, and then directly with one replica each.
func (b *balancer) measureAffinity(
	figures map[string]float64, gateways []*balancedGateway, replicas []string, logs string,
) {
	const users, conversations, turns = 8, 25, 6
	cachedShare := func(url func(user, turn int) string) float64 {
		var prompt, cached atomic.Int64
		var all errgroup.Group
		for user := range users {
			all.Go(func() error {
				var messages []any
				for i := range conversations * turns {
					if i%turns == 0 {
						messages = nil
					}
					question := strings.Repeat(strconv.FormatInt(time.Now().UnixNano()*2654435761, 36), 6)
					messages = append(messages, map[string]string{"role": "user", "content": question})
					body, err := newLLMClient(url(user, i), 1).chat(b.t.Context(),
						map[string]any{"messages": messages, "max_tokens": 8})
					if err != nil {
						return err
					}
					var reply struct {
						Choices []struct{ Message any }
						Usage   struct {
							Prompt  int64 `json:"prompt_tokens"`
							Details struct {
								Cached int64 `json:"cached_tokens"`
							} `json:"prompt_tokens_details"`
						}
					}
					if err := errors.Join(json.NewDecoder(body).Decode(&reply), body.Close()); err != nil {
						return err
					}
					messages = append(messages, reply.Choices[0].Message)
					prompt.Add(reply.Usage.Prompt)
					cached.Add(reply.Usage.Details.Cached)
				}
				return nil
			})
		}
		rxtest.Must(b.t, all.Wait())
		return float64(cached.Load()) / float64(prompt.Load())
	}

	figures["cached_share"] = cachedShare(func(user, turn int) string { return "https://" + gateways[(user+turn)%2].addr })
	busiest := 0
	for _, n := range generations(logs) {
		busiest = max(busiest, n)
	}
	figures["busiest_against_mean"] = float64(busiest*len(replicas)) / (users * conversations * turns)
	figures["cached_against_perfect"] = figures["cached_share"] /
		cachedShare(func(user, _ int) string { return "http://" + replicas[user%len(replicas)] })
}

// measureCancellation abandons requests through HAProxy while the only replica is busy with another one.
func (b *balancer) measureCancellation(figures map[string]float64, logs string) {
	var addr string
	for replica := range generations(logs) {
		addr = replica
	}
	await := func(running int) {
		b.dev.await(fmt.Sprint(running, " slots are in use"), func() bool {
			_, metrics, _ := send(http.MethodGet, "http://"+addr+"/metrics", nil, nil)
			return strings.Contains(metrics, fmt.Sprintf("llamacpp:requests_processing %d\n", running))
		})
	}
	var all sync.WaitGroup
	requests := 0
	start := func(major int, stream bool) (leave func()) {
		ctx, leave := context.WithCancel(b.t.Context())
		requests++
		all.Go(func() {
			if body, err := newLLMClient("https://"+b.addr, major).chat(ctx, map[string]any{"stream": stream}); err == nil {
				_, _ = io.Copy(io.Discard, body)
				body.Close()
			}
		})
		return leave
	}
	for i := range 8 {
		leaveOther := start(1, true)
		await(1)
		leave := start(1+i%2, i%4 < 2)
		await(2)
		left := time.Now()
		leave()
		await(1)
		figures["slot_free_seconds"] = max(figures["slot_free_seconds"], time.Since(left).Seconds())
		leaveOther()
		await(0)
	}
	all.Wait()
	figures["generations_per_request"] = float64(generations(logs)[addr]) / float64(requests)
}

// measureRelay compares the CPU time of a gateway with that of nginx. Both end TLS, and call the same replica.
func (b *balancer) measureRelay(figures map[string]float64, gateway *balancedGateway, replica string) {
	const rounds, streams, tokens = 5, 4, 2000
	addr := freeAddr(b.t)
	nginx, _ := b.region.spawnOn(-1, "/usr/sbin/nginx", nil, "-e", "stderr", "-c", write(b.t, "nginx.conf", fmt.Sprintf(`
daemon off; master_process off; pid %s; events {}
http { access_log off; server {
  listen %s ssl; ssl_certificate %s; ssl_certificate_key %s;
  location / { proxy_pass http://%s; proxy_http_version 1.1; proxy_buffering off; }
} }`, b.region.path("nginx.pid"), addr, b.region.path("gateway.pem"), b.region.path("gateway-key.pem"), replica)))
	b.dev.await("nginx is up", func() bool {
		return newLLMClient("https://"+addr, 1).stream(b.t.Context(), 1, func() {}) == nil
	})

	spend := func(addr string, pid int) float64 {
		before := threadSeconds(pid)
		var all errgroup.Group
		for range streams {
			all.Go(func() error { return newLLMClient("https://"+addr, 1).stream(b.t.Context(), tokens, func() {}) })
		}
		rxtest.Must(b.t, all.Wait())
		return threadSeconds(pid) - before
	}
	var ours, theirs float64
	for range rounds {
		byGateway := spend(gateway.addr, gateway.Pid)
		byNginx := spend(addr, nginx.Pid)
		b.t.Logf("MEASURED a round of the relay: %.3f CPU seconds, and %.3f in nginx", byGateway, byNginx)
		ours += byGateway
		theirs += byNginx
	}
	figures["tokens_per_cpu_second"] = rounds * streams * tokens / ours
	figures["nginx_tokens_per_cpu_second"] = rounds * streams * tokens / theirs
	figures["relay_against_nginx"] = theirs / ours
}
