package e2e

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// modelServerCommand makes the test binary a model server. Like llama-server, it drops its streams at a signal.
const modelServerCommand = "model-server"

// serveTestModel streams "first", and then "last" once the file that the request names exists. Over the Open Inference
// Protocol it speaks only JSON, and returns its inputs.
func serveTestModel(address string) error {
	mux := http.NewServeMux()
	text := func(pattern, body string) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, body) })
	}
	text("GET /health", "")
	text("GET /v2/models/inner/ready", "")
	text("GET /v2/models/inner",
		`{"name":"inner","platform":"test","inputs":[{"name":"x","datatype":"FP32","shape":[-1]}]}`)
	mux.HandleFunc("POST /v2/models/inner/infer", func(w http.ResponseWriter, r *http.Request) {
		var request struct{ Inputs json.RawMessage }
		if err := json.NewDecoder(r.Body).Decode(&request); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		fmt.Fprintf(w, `{"model_name":"inner","outputs":%s}`, request.Inputs)
	})
	mux.HandleFunc("POST /v1/completions", func(w http.ResponseWriter, r *http.Request) {
		file, _ := io.ReadAll(r.Body)
		fmt.Fprintln(w, "first")
		if pauseStream(w, r, string(file)) {
			fmt.Fprintln(w, "last")
		}
	})
	mux.HandleFunc("POST /v1/chat/completions", func(w http.ResponseWriter, r *http.Request) {
		const event = `data: {"choices":[{"index":0,"delta":{"content":%q},"finish_reason":%s}]}` + "\n\n"
		var request struct {
			File  string
			Break bool
		}
		body, _ := io.ReadAll(r.Body)
		_ = json.Unmarshal(body, &request) // the gateway has checked it
		w.Header().Set("Content-Type", "text/event-stream")
		if misbehave(w, r, body) {
			return
		}
		fmt.Fprintf(w, event, "first", "null")
		if pauseStream(w, r, request.File) && !request.Break {
			fmt.Fprintf(w, event, "last", `"stop"`)
		}
	})
	return (&http.Server{Addr: address, Handler: mux, ReadHeaderTimeout: time.Minute}).ListenAndServe()
}

// pauseStream flushes a response and waits until a file exists. It returns false if the client leaves first.
func pauseStream(w http.ResponseWriter, r *http.Request, file string) bool {
	_ = http.NewResponseController(w).Flush()
	for ; r.Context().Err() == nil; time.Sleep(10 * time.Millisecond) {
		if _, err := os.Stat(file); err == nil {
			return true
		}
	}
	return false
}

// testModelJob returns a job that runs serveTestModel as the model "own".
func testModelJob(t *testing.T, driver, host, meta, group string) string {
	program, err := os.Executable()
	rxtest.Must(t, err)
	return write(t, "own.hcl", fmt.Sprintf(`job "own" {
  group "g" {
    %s
    update { min_healthy_time = "1ms" }
    restart { delay = "10ms" }
    task "t" {
      driver = %q
      config {
        command = %q
        args    = [%q, "%s:${RX_MODEL_PORT}"]
      }
      resources { memory = 512 }
      meta {
        rx_model        = "own"
        rx_model_source = "the test binary"
        %s
      }
    }
  }
}`, group, driver, program, modelServerCommand, host, meta))
}

const ownHost = "${RX_MODEL_HOST}"

type servingAlloc struct {
	ID, DesiredStatus string
	NetworkStatus     struct{ Address string }
	Serving           struct {
		Address string
		Ready   bool
	}
}

// readyReplica waits until a job has a ready replica, and returns it.
func readyReplica(t *testing.T, get func(path string, out any), job string) (a servingAlloc) {
	t.Helper()
	rxtest.Await(t, "a replica of "+job+" is ready", func() bool {
		var list []struct{ ID string }
		get("/v1/job/"+job+"/allocations", &list)
		return slices.ContainsFunc(list, func(s struct{ ID string }) bool {
			a = servingAlloc{}
			get("/v1/allocation/"+s.ID, &a)
			return a.DesiredStatus == "run" && a.Serving.Ready
		})
	})
	return a
}

// awaitEvent waits until a task of an allocation has an event with the given text.
func (p *platform) awaitEvent(alloc, text string) {
	p.t.Helper()
	p.await("the event "+text, func() bool {
		var raw json.RawMessage
		p.get("/v1/allocation/"+alloc, &raw)
		return strings.Contains(string(raw), text)
	})
}

// openStream starts a stream at a proxy. The returned function lets the server end it, and returns the rest.
func openStream(t *testing.T, address string) (finish func() (string, error)) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "finish")
	resp, err := http.Post("http://"+address+"/v1/completions", "text/plain", strings.NewReader(file))
	rxtest.Must(t, err)
	t.Cleanup(func() { resp.Body.Close() })
	body := bufio.NewReader(resp.Body)
	if line, err := body.ReadString('\n'); line != "first\n" {
		t.Fatalf("the stream begins with %q (error: %v), want first", line, err)
	}
	return func() (string, error) {
		rxtest.Must(t, os.WriteFile(file, nil, 0o600))
		rest, err := io.ReadAll(body)
		return string(rest), err
	}
}

// TestOwnServerKeepsStreams keeps one stream open while the job is stopped and the agent is killed, twice.
func TestOwnServerKeepsStreams(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	killAgent := func() {
		old := p.find("agent", "--data-dir")
		for _, pid := range old {
			rxtest.Must(t, syscall.Kill(pid, syscall.SIGKILL))
		}
		p.await("the agent is back", func() bool {
			code, _, _ := send("GET", "http://"+p.addrs["agent-http-addr"]+"/health", nil, nil)
			return code == http.StatusOK && !slices.Equal(p.find("agent", "--data-dir"), old)
		})
	}
	const openai = `rx_model_protocol = "openai"` + "\n"
	p.rxvision(0, "job", "run", testModelJob(t, "raw_exec", ownHost, openai, ""))
	replica := readyReplica(t, p.get, "own")
	finish := openStream(t, replica.Serving.Address)
	killAgent()
	p.rxvision(0, "job", "stop", "--detach", "own")
	p.awaitEvent(replica.ID, "Waiting up to 5m0s for open requests")
	killAgent()
	if status, body, err := send("POST", "http://"+replica.Serving.Address+"/v1/completions", nil, nil); status != 503 {
		t.Errorf("a draining replica answers %d %s (error: %v), want 503", status, body, err)
	}
	if rest, err := finish(); rest != "last\n" || err != nil {
		t.Errorf("the stream ends with %q (error: %v), want last", rest, err)
	}
	p.awaitEvent(replica.ID, "Task successfully killed")

	// A task that loses its proxy restarts.
	p.rxvision(0, "job", "run", testModelJob(t, "raw_exec", ownHost, openai+`rx_model_drain = "1ms"`, ""))
	replica = readyReplica(t, p.get, "own")
	lines, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, file := range lines {
		var pid int
		line, _ := os.ReadFile(file)
		isProxy := strings.Contains(string(line), `model-proxy`+"\x00"+`{"Listen":"`+replica.Serving.Address+`"`)
		if _, err := fmt.Sscanf(file, "/proc/%d", &pid); err == nil && isProxy && !helperProcess.Match(line) {
			rxtest.Must(t, syscall.Kill(pid, syscall.SIGKILL))
		}
	}
	p.awaitEvent(replica.ID, "proxy has ended")
	p.awaitEvent(replica.ID, `"Restarts":1`)

	// After the limit, the stream breaks visibly.
	finish = openStream(t, readyReplica(t, p.get, "own").Serving.Address)
	p.rxvision(0, "job", "stop", "--detach", "own")
	p.awaitEvent(replica.ID, "Task successfully killed")
	p.awaitEvent(replica.ID, "Requests were still open")
	if rest, err := finish(); err == nil {
		t.Errorf("the stream ends cleanly with %q, want an error", rest)
	}
}

// startServingRegion starts a server with TLS, ACLs and the given flags, a gateway and an agent.
func startServingRegion(t *testing.T, flags ...string) (r *region, gateway, agent string) {
	program, err := os.Executable()
	rxtest.Must(t, err)
	r = newRegion(t, 1, 1, flags...)
	r.start()
	r.bootstrapACL()
	gateway = freeAddr(t)
	agent = freeAddr(t)
	for role, args := range map[string][]string{
		"node":    {"agent", "--http-addr", agent, "--stop-tasks-on-exit", "--host-path", program},
		"gateway": {"gateway", "--http-addr", gateway},
	} {
		words := strings.Fields(r.run("node", "intro", "--role", role))
		r.spawn([]string{"RXVISION_INTRO_TOKEN=" + words[len(words)-1]}, slices.Concat(args,
			[]string{"--name", role, "--data-dir", r.path(role), "--tls-ca", "ca.pem"}, r.rpcServers())...)
	}
	return r, gateway, agent
}

// TestOwnServerIsPrivate runs a server in a region with TLS, where only gateways may reach it.
func TestOwnServerIsPrivate(t *testing.T) {
	rxtest.Require(t, rxtest.Root, rxtest.Programs("nft"))
	t.Parallel()
	r, gateway, agent := startServingRegion(t)
	get := func(path string, out any) { r.get(0, path, out) }
	const meta = "rx_model_protocol = \"oip\"\nrx_model_name = \"inner\""
	r.nomad(0, 1, "job", "run", testModelJob(t, "exec", ownHost, meta, `network { mode = "host" }`)).
		has(t, "only its proxy may reach the model server")

	r.run("job", "run", "--detach", testModelJob(t, "exec", ownHost, meta, ""))
	replica := readyReplica(t, get, "own")
	token := map[string]string{"Authorization": "Bearer " + r.token}
	infer := func(header map[string]string) (int, string) {
		status, body, _ := send("POST", "http://"+gateway+"/v2/models/own/infer", header,
			strings.NewReader(`{"inputs":[{"name":"x","datatype":"FP32","shape":[2],"data":[1,2]}]}`))
		return status, body
	}
	r.await("the gateway answers", func() bool {
		status, _ := infer(token)
		return status == http.StatusOK
	})
	_, body := infer(token)
	result{text: body}.has(t, `"model_name":"own","model_version":"1"`, `"data":[1,2]`)
	if status, body := infer(nil); status != http.StatusUnauthorized && status != http.StatusForbidden {
		t.Errorf("without a token: got %d %s, want 401 or 403", status, body)
	}
	_, body, _ = send("GET", "http://"+gateway+"/v2/models/own", token, nil)
	result{text: body}.has(t, `"name":"own","versions":["1"],"platform":"test","inputs":[{"name":"x"`)
	r.await("the agent exports the proxy's metrics", func() bool {
		_, body, _ = send("GET", "http://"+agent+"/metrics", token, nil)
		return strings.Contains(body, `nv_inference_request_success{alloc="`+replica.ID)
	})

	_, port, _ := net.SplitHostPort(replica.Serving.Address)
	for _, address := range []string{
		replica.Serving.Address, net.JoinHostPort(replica.NetworkStatus.Address, port),
		"127.0.0.1:" + port, "127.0.0.2:" + port,
	} {
		if status, _, _ := send("GET", "http://"+address+"/v2/models/inner", nil, nil); status == http.StatusOK {
			t.Errorf("the server answers at %s", address)
		}
	}

	// A server that listens on all addresses does not start.
	r.run("job", "run", "--detach", testModelJob(t, "exec", "0.0.0.0", meta, ""))
	r.await("the exposed server fails", func() bool {
		logs, _ := filepath.Glob(r.path("node/alloc/*/alloc/logs/t.stderr.0"))
		return slices.ContainsFunc(logs, func(f string) bool { return strings.Contains(tail(f, 1000), "already in use") })
	})
}

func TestOwnServerInContainer(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	e := enginetest.Start(t, enginetest.Docker)
	const script = "trap exit TERM; httpd -p $RX_MODEL_HOST:$RX_MODEL_PORT -h /www; while sleep 0.05; do :; done"
	e.Build(t, enginetest.ImageSpec{
		Name: "server:1", Files: map[string]string{"/www/v2/models/own": `{"platform":"busybox"}`, "/www/health": "ok"},
		Config: map[string]any{"Cmd": []string{"sh", "-c", script}},
	})
	p := newPlatform(t, "--docker-host", e.Host)
	p.data = filepath.Join(e.Shared, "data")
	p.start()
	p.rxvision(0, "job", "run", "--detach", write(t, "own.hcl", `job "own" {
  task "t" {
    driver = "docker"
    config { image = "server:1" }
    meta {
      rx_model          = "own"
      rx_model_source   = "server:1"
      rx_model_protocol = "oip"
      rx_model_health   = "/health"
    }
  }
}`))
	p.await("the container answers through the gateway", func() bool {
		_, body, _ := send("GET", p.gateway()+"/v2/models/own", nil, nil)
		return strings.Contains(body, `"platform":"busybox"`)
	})
}

// TestRealTriton serves an existing model repository with the example job, and calls it with tritonclient.
func TestRealTriton(t *testing.T) {
	rxtest.Require(t, rxtest.Part("triton"))
	p := newPlatform(t)
	p.start()
	run := func(source string) {
		p.rxvision(0, "job", "run", "-var", "triton="+rxtest.Path("out/triton/tritonserver"),
			"-var", "repository="+rxtest.Path("test/e2e/testdata/triton"), "-var", "release="+source,
			"jobs/examples/triton.nomad.hcl")
	}
	call := func(version string) {
		r := p.command(rxtest.Path("out/clients/bin/python"), "test/e2e/testdata/clients/with_own_triton.py",
			p.addrs["gateway-addr"], version)
		if r.code != 0 {
			t.Fatalf("version %s:\n%s", version, r.text)
		}
	}
	run("first")
	call("1")
	run("second")
	call("2")

	// A request wakes a model that is scaled to zero.
	p.nomad(0, "job", "scale", "-detach", "triton", "0")
	p.await("no replica is ready", func() bool {
		status, _, _ := send("GET", p.gateway()+"/v2/models/double/ready", nil, nil)
		return status == http.StatusServiceUnavailable
	})
	call("2")
}

// TestLlamaExample stops the example job during a stream, which llama-server would cut off at its signal.
func TestLlamaExample(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"))
	p := newPlatform(t)
	p.start()
	p.rxvision(0, "model", "push", "chat", "out/llm/smol.gguf")
	p.rxvision(0, "job", "run", "-var", "llama_server="+rxtest.Path("out/tools/llama/bin/llama-server"),
		"-var", "file=smol.gguf", "jobs/examples/llama.nomad.hcl")
	replica := readyReplica(t, p.get, "llama")
	resp, err := http.Post("http://"+replica.Serving.Address+"/v1/completions", "application/json",
		strings.NewReader(`{"prompt":"Once upon a time","stream":true,"max_tokens":500,"ignore_eos":true}`))
	rxtest.Must(t, err)
	defer resp.Body.Close()
	p.rxvision(0, "job", "stop", "--detach", "llama")
	stream, err := io.ReadAll(resp.Body)
	rxtest.Must(t, err)
	result{text: string(stream[max(0, len(stream)-2000):])}.has(t, `"completion_tokens":500`, "data: [DONE]")
	p.awaitEvent(replica.ID, "Waiting up to 5m0s for open requests")
	p.awaitEvent(replica.ID, "Task successfully killed")
}

// TestOwnServerFollowsAlias rolls out a version from the registry under load, with canary analysis.
func TestOwnServerFollowsAlias(t *testing.T) {
	rxtest.Require(t, rxtest.Part("triton"))
	p := newPlatform(t)
	p.start()
	p.rxvision(0, "model", "push", "fashion", "examples/fashion/fashion.onnx")
	p.rxvision(0, "model", "alias", "fashion", "production", "1")
	p.rxvision(0, "job", "run", write(t, "own.hcl", fmt.Sprintf(`job "own" {
  group "g" {
    meta {
      rx_canary_steps      = "50%% 5s"
      rx_canary_max_errors = "1%%"
    }
    update {
      canary           = 1
      auto_promote     = true
      min_healthy_time = "1s"
    }
    task "t" {
      driver = "raw_exec"
      env { RXVISION_ORT_LIBRARY = %q }
      config {
        command = %q
        args = ["serve", "--repository", "${RXVISION_MODEL_DIR}", "--listen", "${RX_MODEL_HOST}:${RX_MODEL_PORT}"]
      }
      meta {
        rx_model          = "fashion@production"
        rx_model_protocol = "oip"
        rx_model_slots    = "2"
      }
    }
  }
}`, ortLibrary(t), binary)))
	first := readyReplica(t, p.get, "own")
	load := startLoad(t, p, 4)

	model, err := os.ReadFile(rxtest.Path("examples/fashion/fashion.onnx"))
	rxtest.Must(t, err)
	const docString = "\x32\x01x" // field 6 of a ModelProto
	p.rxvision(0, "model", "push", "fashion", write(t, "fashion.onnx", string(model)+docString))
	p.rxvision(0, "model", "alias", "fashion", "production", "2")
	p.awaitEvent(first.ID, "Task successfully killed")
	load.finish(t)
	_, body, _ := send("GET", p.gateway()+"/v2/models/fashion/versions/production", nil, nil)
	result{text: body}.has(t, `"versions":["2"]`)
}
