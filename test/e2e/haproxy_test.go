package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/internal/consul/consultest"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// TestHAProxy runs the load balancer's job and shows each of its features. The steps share one installation.
func TestHAProxy(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	b := startBalancer(t)
	b.serveModels()
	b.deploy("client_rate=2", "client_connections=2", "max_body_bytes=1000")
	t.Log("sending requests before the first gateway is up")
	var first []*balancedGateway
	rest := b.client("127.0.0.7", 1)
	rpc := b.grpcClient("127.0.0.8")
	b.checkWait(func() { first = b.startGateways(8, "6s") }, map[string]func() error{
		"REST": func() error { return b.echo(rest, 0, echoed) },
		"gRPC": func() error { _, err := rpc.ModelInfer(t.Context(), grpcRequest("echo")); return err },
	})
	b.awaitState("UP", addrsOf(first)...)
	t.Log("checking limits")
	b.checkLimits()

	t.Log("sending requests before Consul lists a server")
	server := strings.TrimPrefix(b.region.url(0), "https://")
	rxtest.Must(b.t, b.consul.Agent().ServiceDeregister(server))
	b.deploy()
	operator := b.client("127.0.0.1", 1)
	b.checkWait(func() { b.register("rxvision", server) }, map[string]func() error{
		"API": func() error { return operator.expect(http.MethodGet, b.api+"/v1/status/leader", "", "200 ") },
	})
	b.awaitState("UP", addrsOf(first)...)
	t.Log("checking protocols and retries")
	b.checkProtocols()
	b.checkRetries()
	b.checkDroppedWrite()
	b.checkDeadGateways()

	// From here on, no request may fail. The sequences start while their model has one replica.
	load := b.startLoad()
	b.runModel("sum", 3)
	t.Log("replacing all gateways")
	second := b.startGateways(4, "1h")
	b.awaitState("UP", addrsOf(second)...)
	for _, g := range first {
		rxtest.Must(b.t, g.Signal(syscall.SIGTERM))
	}
	b.awaitState("DOWN", addrsOf(first)...)
	b.deregister(addrsOf(first[1:])...) // the next HAProxy starts with one dead gateway in its list
	b.dev.await("the old gateways have exited", func() bool {
		return !slices.ContainsFunc(first, func(g *balancedGateway) bool {
			return !strings.Contains(tail(fmt.Sprintf("/proc/%d/stat", g.Pid), 1000), ") Z ")
		})
	})

	t.Log("replacing HAProxy, and renewing its certificate")
	b.issueFor("15s") // HAProxy can miss a signal that arrives during a reload, so keep renewals well apart
	b.deploy()
	b.issueFor("1h")
	b.dev.await("HAProxy has a new certificate", func() bool {
		conn, err := tls.Dial("tcp", b.addr, b.clientTLS())
		rxtest.Must(b.t, err)
		defer conn.Close()
		return time.Until(conn.ConnectionState().PeerCertificates[0].NotAfter) > time.Minute
	})
	load.stop()

	t.Log("killing and freezing a gateway")
	rxtest.Must(b.t, second[0].Signal(syscall.SIGSTOP))
	b.awaitState("DOWN", second[0].addr)
	load = b.startRequests(b.statelessRequests())
	rxtest.Must(b.t, second[1].Kill())
	b.awaitState("DOWN", second[1].addr)

	t.Log("failing the checks of all gateways, which keep serving")
	b.deregister(first[0].addr, second[0].addr, second[1].addr)
	rxtest.Must(b.t, errors.Join(second[2].Signal(syscall.SIGTERM), second[3].Signal(syscall.SIGTERM)))
	b.awaitState("DOWN", addrsOf(second[2:])...)

	t.Log("killing Consul")
	b.consul.Kill()
	time.Sleep(time.Second) // several lookups fail
	if rxtest.InLongTier() {
		time.Sleep(40 * time.Second) // by default, HAProxy forgets its last answer after 30 s
	}
	load.stop()
	b.consul.Start() // without it, Nomad is slow to stop
}

// TestHAProxySlowGateway runs HAProxy's configuration in front of a gateway that never responds, and one that is dead.
func TestHAProxySlowGateway(t *testing.T) {
	rxtest.Require(t, rxtest.Programs(haproxyProgram))
	t.Parallel()
	b := &balancer{t: t, region: newRegion(t, 1, 1), roots: x509.NewCertPool()}
	b.consul = consultest.New(t, "ports { dns = 8600 }")
	b.consul.Start()
	b.roots.AppendCertsFromPEM([]byte(tail(b.region.path("ca.pem"), 1<<20)))
	b.region.run("tls", "cert", "create", "--gateway", "--name", "gateway", "--additional-dns",
		"rxvision-gateway.service.consul")
	rxtest.Must(t, os.Symlink("gateway-key.pem", b.region.path("gateway.pem.key")))
	var received, canceled atomic.Int64
	b.startFake("gateway", func(r *http.Request, _ net.Conn) {
		received.Add(1)
		<-r.Context().Done()
		canceled.Add(1)
	})
	b.register("rxvision-gateway", "127.0.0.1:1")
	config, err := filepath.Abs(filepath.Join(root, "jobs/platform/haproxy.cfg"))
	rxtest.Must(t, err)
	start := func(timeout string) (url string) {
		addr, stats := freeAddr(t), freeAddr(t)
		p, _ := b.region.spawnOn(-1, haproxyProgram, []string{
			"LB_USER=", "LB_SOCKET=" + timeout + ".sock", "LB_BIND=127.0.0.1", "LB_PORT=" + portOf(addr),
			"LB_API_PORT=" + freePort(t), "LB_STATS_ADDR=" + stats, "LB_CONSUL_DNS=" + b.consul.IP + ":8600",
			"LB_REGION=global", "LB_CA=ca.pem", "LB_CERT=gateway.pem", "LB_CHECK_INTERVAL=2s", "LB_TIMEOUT=" + timeout,
			"LB_MAX_CONNECTIONS=100", "LB_CLIENT_CONNECTIONS=100", "LB_CLIENT_RATE=100", "LB_MAX_BODY_BYTES=100",
		}, "-db", "-f", config)
		t.Cleanup(func() { _ = p.Kill() })
		b.region.await("even the fallback has dropped the dead gateway", func() bool {
			_, table, _ := send(http.MethodGet, "http://"+stats+serverTable, nil, nil)
			return hasState(table, "rest_fallback", "127.0.0.1:1", "DOWN")
		})
		return addr + "/v2/models/echo/infer"
	}
	client := func(major int) *balancerClient {
		c := b.client("127.0.0.1", major)
		c.TLSClientConfig = &tls.Config{RootCAs: b.roots, ServerName: "rxvision-gateway.service.consul"}
		return c
	}

	url := start("1h")
	for major := 1; major <= 2; major++ {
		ctx, leave := context.WithCancel(t.Context())
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+url, strings.NewReader("{}"))
		rxtest.Must(t, err)
		c := client(major)
		go func() { _, _ = c.RoundTrip(request) }() //nolint:bodyclose // there is never a response
		b.region.await("the gateway has the request", func() bool { return received.Load() == int64(major) })
		leave()
		b.region.await("the gateway learns that the client has left", func() bool { return canceled.Load() == int64(major) })
	}

	url = start("2s")
	rxtest.Must(t, client(1).expect(http.MethodPost, url, "{}", "504 "))
	b.region.await("the gateway has the slow request", func() bool { return received.Load() > 2 })
	if n := received.Load() - 2; n != 1 {
		t.Errorf("the slow request was sent %d times, want once", n)
	}
}

const sumConfig = `max_batch_size: 8
sequence_batching {
  max_sequence_idle_microseconds: 600000000
  state [ { input_name: "before" output_name: "total" data_type: TYPE_FP32 dims: [ 1 ]
    initial_state { name: "zero" data_type: TYPE_FP32 dims: [ 1 ] zero_data: true } } ]
}`

// serveModels serves "echo", which returns its input, and "sum", which adds up the inputs of a sequence.
func (b *balancer) serveModels() {
	value := func(name string) onnxtest.Value {
		return onnxtest.Value{Name: name, Elem: onnxtest.Float, Dims: []int64{-1, 1}}
	}
	sum := onnxtest.Model{
		Nodes: []onnxtest.Node{
			{Op: "Add", Inputs: []string{"x", "before"}, Outputs: []string{"total"}},
			{Op: "Identity", Inputs: []string{"total"}, Outputs: []string{"y"}},
		},
		Inputs: []onnxtest.Value{value("x"), value("before")}, Outputs: []onnxtest.Value{value("total"), value("y")},
	}
	dir := b.t.TempDir()
	rxtest.Must(b.t, os.Mkdir(filepath.Join(dir, "1"), 0o700))
	rxtest.Must(b.t, os.WriteFile(filepath.Join(dir, "1/model.onnx"), sum.Bytes(), 0o600))
	rxtest.Must(b.t, os.WriteFile(filepath.Join(dir, "config.pbtxt"), []byte(sumConfig), 0o600))
	b.dev.rxvision(0, "model", "push", "sum", dir)
	echo := onnxtest.Identity(onnxtest.Float, []int64{-1, 1})
	b.dev.rxvision(0, "model", "push", "echo", onnxtest.WriteBytes(b.t, echo.Bytes()))
	b.runModel("sum", 1)
	b.runModel("echo", 1)
}

func (b *balancer) runModel(name string, replicas int) {
	b.dev.rxvision(0, "job", "run", write(b.t, "model.nomad.hcl", fmt.Sprintf(`job %[1]q {
  group "serve" {
    count = %[2]d
    network {
      port "http" {}
    }
    update {
      min_healthy_time = "100ms"
    }
    task "serve" {
      driver = "onnx"
      config {
        model = %[1]q
      }
      resources {
        cpu    = 50
        memory = 512
      }
    }
  }
}`, name, replicas)))
}

const inputOne = `"inputs":[{"name":"x","datatype":"FP32","shape":[1,1],"data":[1]}]`

// echo sends an inference with the given number of extra bytes.
func (b *balancer) echo(c *balancerClient, padding int, want string) error {
	return c.expect(http.MethodPost, b.addr+"/v2/models/echo/infer", "{"+inputOne+strings.Repeat(" ", padding)+"}", want)
}

// add sends the nth request of a sequence, and checks that the model has seen each one once.
func (b *balancer) add(c *balancerClient, sequence string, n int) error {
	body := fmt.Sprintf(`{"parameters":{"sequence_id":%q,"sequence_start":%t},%s}`, sequence, n == 1, inputOne)
	return c.expect(http.MethodPost, b.addr+"/v2/models/sum/infer", body, fmt.Sprintf(`"data":[%d]`, n))
}

const echoed = `"data":[1]`

func grpcRequest(model string) *pb.ModelInferRequest {
	return &pb.ModelInferRequest{ModelName: model, Inputs: []*pb.ModelInferRequest_InferInputTensor{{
		Name: "x", Datatype: "FP32", Shape: []int64{1, 1}, Contents: &pb.InferTensorContents{Fp32Contents: []float32{1}},
	}}}
}

// checkWait sends requests while HAProxy has no instance for them, and then calls start to add one. It repeats each
// request until it succeeds. No attempt may fail in less than three seconds.
func (b *balancer) checkWait(start func(), requests map[string]func() error) {
	var clients sync.WaitGroup
	defer clients.Wait()
	for name, send := range requests {
		clients.Go(func() {
			for attempt := 1; ; attempt++ {
				sent := time.Now()
				err := send()
				if err == nil {
					return
				}
				if waited := time.Since(sent); waited < 2900*time.Millisecond || attempt == 40 {
					b.t.Errorf("%s, attempt %d, failed after %v: %v", name, attempt, waited, err)
					return
				}
			}
		})
	}
	time.Sleep(500 * time.Millisecond) // lets the first requests find no instance
	start()
}

func (b *balancer) checkLimits() {
	t := b.t
	rxtest.Must(b.t, b.echo(b.client("127.0.0.2", 1), 1000,
		`413 {"error":"the body exceeds the limit of 1000 bytes (the load balancer's max_body_bytes)"}`))

	const tooFast = "client rate limit of 2 requests per second exceeded (the load balancer's client_rate)"
	greedy := b.client("127.0.0.3", 1)
	b.dev.await("the rate limit applies", func() bool { return b.echo(greedy, 0, `429 {"error":"`+tooFast+`"}`) == nil })
	rxtest.Must(b.t, b.echo(b.client("127.0.0.4", 1), 0, echoed))
	rpc := b.grpcClient("127.0.0.5")
	var err error
	b.dev.await("the rate limit applies to gRPC", func() bool {
		_, err = rpc.ModelInfer(t.Context(), grpcRequest("echo"))
		return err != nil
	})
	if s := status.Convert(err); s.Code() != codes.ResourceExhausted || s.Message() != tooFast {
		t.Errorf("got %v, want the rate limit", err)
	}

	for i := range 3 {
		conn, err := tls.DialWithDialer(dialerFrom("127.0.0.6"), "tcp", b.addr, b.clientTLS())
		if err == nil {
			defer conn.Close()
		}
		if (err == nil) != (i < 2) {
			t.Errorf("connection %d with a limit of 2: %v", i+1, err)
		}
	}
	b.closeClients()
}

// checkProtocols checks that every gateway gets REST and gRPC requests, and learns the client's address.
func (b *balancer) checkProtocols() {
	t := b.t
	h1 := b.client("127.0.0.11", 1)
	h1.header.Set("X-Forwarded-For", "192.0.2.1")
	h2 := b.client("127.0.0.12", 2)
	rpc := b.grpcClient("127.0.0.13")
	for _, request := range []struct {
		from string
		send func() error
	}{
		{"127.0.0.11", func() error { return b.echo(h1, 0, echoed) }},
		{"127.0.0.12", func() error { return b.echo(h2, 0, echoed) }},
		{"127.0.0.13", func() error { _, err := rpc.ModelInfer(t.Context(), grpcRequest("echo")); return err }},
	} {
		b.dev.await("every gateway logs a request from "+request.from, func() bool {
			rxtest.Must(b.t, request.send())
			return !slices.ContainsFunc(b.gateways, func(g *balancedGateway) bool {
				return !strings.Contains(g.out.String(), `"`+request.from+`"`)
			})
		})
	}
	rxtest.Must(b.t, b.echo(h2, 1<<20, echoed))

	stream, err := rpc.ModelStreamInfer(t.Context())
	rxtest.Must(b.t, err)
	for range 2 {
		rxtest.Must(b.t, stream.Send(grpcRequest("echo")))
		if response, err := stream.Recv(); err != nil || len(response.GetInferResponse().GetOutputs()) != 1 {
			t.Errorf("stream: got %v, %v", response, err)
		}
	}

	for _, path := range []string{"/metrics", "/%6detrics"} {
		rxtest.Must(b.t, h1.expect(http.MethodGet, b.addr+path, "", "404 "))
	}
	if metrics := b.stats("/metrics"); !strings.Contains(metrics, `haproxy_backend_active_servers{proxy="rest"} 8`) {
		t.Errorf("the metrics do not show 8 gateways: %.1000s", metrics)
	}

	cli := exec.Command(rxtest.Nomad(t), "server", "members", "-address", "https://"+b.api)
	cli.Env = b.region.clientEnv(0)
	if out, err := cli.CombinedOutput(); err != nil || !strings.Contains(string(out), "s1.global") {
		t.Errorf("nomad server members through HAProxy: %v\n%s", err, out)
	}
	b.closeClients()
}

// startFaulty registers a server that passes health checks, but closes the connection after reading any other request.
// It returns the number of such requests.
func (b *balancer) startFaulty(name string) (addr string, dropped *atomic.Int64) {
	dropped = new(atomic.Int64)
	return b.startFake(name, func(_ *http.Request, conn net.Conn) {
		dropped.Add(1)
		conn.Close()
	}), dropped
}

// startFake registers a server with the named certificate. It passes health checks, and calls handle after reading any
// other request.
func (b *balancer) startFake(name string, handle func(*http.Request, net.Conn)) (addr string) {
	cert, err := tls.LoadX509KeyPair(b.region.path(name+".pem"), b.region.path(name+"-key.pem"))
	rxtest.Must(b.t, err)
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{cert}})
	rxtest.Must(b.t, err)
	type key struct{}
	s := &http.Server{
		Protocols:   new(http.Protocols),
		ConnContext: func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, key{}, c) },
		Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if r.URL.Path != "/v2/health/ready" {
				_, _ = io.Copy(io.Discard, r.Body)
				handle(r, r.Context().Value(key{}).(net.Conn))
			}
		}),
	}
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = s.Serve(opaqueListener{l}) }()
	b.t.Cleanup(func() { s.Close() })
	b.register("rxvision-gateway", l.Addr().String())
	return l.Addr().String()
}

// opaqueListener hides TLS from net/http, which then accepts HTTP/2 without ALPN, as a gateway does.
type opaqueListener struct{ net.Listener }

func (l opaqueListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return struct{ net.Conn }{c}, err
}

// checkRetries checks that a request is sent again if a gateway drops it, unless it belongs to a sequence. It also
// checks that HAProxy refuses a certificate from the right CA with the wrong name.
func (b *balancer) checkRetries() {
	t := b.t
	impostor, stolen := b.startFaulty("s1")
	faulty, dropped := b.startFaulty("gateway")
	b.awaitState("DOWN", impostor)
	b.awaitState("UP", faulty)
	h1 := b.client("127.0.0.1", 1)
	rpc := b.grpcClient("127.0.0.1")
	check := func(what string, wantRetry bool, send func() error) {
		before := dropped.Load()
		var err error
		b.dev.await(what+" reaches the faulty gateway", func() bool {
			err = send()
			return err != nil || dropped.Load() > before
		})
		if dropped.Load() == before || (err == nil) != wantRetry {
			t.Errorf("%s was dropped %d times and got the error %v; want a retry: %t",
				what, dropped.Load()-before, err, wantRetry)
		}
	}
	check("a POST", true, func() error { return b.echo(h1, 90_000, echoed) })
	check("a sequence", false, func() error { return b.add(h1, "retried", 1) })
	h2 := b.client("127.0.0.1", 2)
	check("a sequence over HTTP/2", false, func() error { return b.add(h2, "refused", 1) })
	check("a gRPC call", true, func() error { _, err := rpc.ModelInfer(t.Context(), grpcRequest("echo")); return err })
	for _, id := range []string{"a", "ab", "abc"} { // each offset in base64
		request := grpcRequest("sum")
		request.Id = id
		request.Parameters = map[string]*pb.InferParameter{
			"sequence_id": {ParameterChoice: &pb.InferParameter_StringParam{StringParam: "retried"}},
		}
		check("a gRPC sequence", false, func() error { _, err := rpc.ModelInfer(t.Context(), request); return err })
	}
	if stolen.Load() > 0 {
		t.Errorf("a server without the gateways' name got %d requests", stolen.Load())
	}
	b.deregister(faulty, impostor)
	b.closeClients()
}

// checkDroppedWrite checks that an HTTP/2 client gets 502 for a write that a server drops, and does not send it again.
func (b *balancer) checkDroppedWrite() {
	faulty, dropped := b.startFaulty("s1")
	b.register("rxvision", faulty) // replaces its registration as a gateway
	h2 := b.client("127.0.0.1", 2)
	var err error
	b.dev.await("a write reaches the faulty server", func() bool {
		err = h2.expect(http.MethodPut, b.api+"/v1/var/dropped", `{"Items":{"k":"v"}}`, "502 ")
		return dropped.Load() > 0
	})
	if n := dropped.Load(); err != nil || n != 1 {
		b.t.Errorf("the write was dropped %d times, want once and status 502: %v", n, err)
	}
	b.deregister(faulty)
	b.closeClients()
}

// checkDeadGateways checks that retries get past three dead gateways while all others are busy.
func (b *balancer) checkDeadGateways() {
	rpc := b.grpcClient("127.0.0.1")
	for range b.gateways { // each stream goes to an idle gateway
		stream, err := rpc.ModelStreamInfer(b.t.Context())
		rxtest.Must(b.t, err)
		rxtest.Must(b.t, stream.Send(grpcRequest("echo")))
		_, err = stream.Recv()
		rxtest.Must(b.t, err)
	}
	load := b.startRequests(b.statelessRequests())
	dead := []string{"127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"}
	for _, addr := range dead {
		b.register("rxvision-gateway", addr)
	}
	b.awaitState("DOWN", dead...)
	load.stop()
	b.deregister(dead...)
	b.closeClients()
}

// deregister removes gateways from Consul, and waits until HAProxy has forgotten them.
func (b *balancer) deregister(addrs ...string) {
	b.t.Helper()
	for _, addr := range addrs {
		rxtest.Must(b.t, b.consul.Agent().ServiceDeregister(addr))
	}
	b.dev.await(fmt.Sprint("HAProxy has forgotten ", addrs), func() bool {
		table := b.stats("/stats;csv")
		return table != "" && !slices.ContainsFunc(addrs, func(addr string) bool {
			return strings.Contains(table, ","+addr+",")
		})
	})
}

// statelessRequests returns one function for each way to send an inference.
func (b *balancer) statelessRequests() map[string]func(int) error {
	h1 := b.client("127.0.0.1", 1)
	h2 := b.client("127.0.0.1", 2)
	fresh := b.client("127.0.0.1", 1)
	fresh.DisableKeepAlives = true
	rpc := b.grpcClient("127.0.0.1")
	return map[string]func(int) error{
		"HTTP/1.1":       func(int) error { return b.echo(h1, 0, echoed) },
		"HTTP/2":         func(int) error { return b.echo(h2, 0, echoed) },
		"new connection": func(int) error { return b.echo(fresh, 0, echoed) },
		"gRPC":           func(int) error { _, err := rpc.ModelInfer(b.t.Context(), grpcRequest("echo")); return err },
	}
}

// startLoad starts every kind of request, including those that HAProxy does not retry.
func (b *balancer) startLoad() *balancerLoad {
	requests := b.statelessRequests()
	large := b.client("127.0.0.1", 1)
	requests["large body"] = func(int) error { return b.echo(large, 200_000, echoed) }
	sequences := b.client("127.0.0.1", 1)
	requests["sequences"] = func(n int) (err error) {
		for i := range 8 {
			err = errors.Join(err, b.add(sequences, fmt.Sprint("s", i), n))
		}
		return err
	}
	for major := 1; major <= 2; major++ {
		operator := b.client("127.0.0.1", major)
		operator.header.Set("X-Nomad-Token", b.region.token)
		requests[fmt.Sprint("API write over HTTP/", major)] = func(n int) error {
			// The write fails if an earlier attempt created the variable.
			url := fmt.Sprintf("%s/v1/var/h%d/v%d?cas=0", b.api, major, n)
			return operator.expect(http.MethodPut, url, `{"Items":{"k":"v"}}`, "200 ")
		}
	}
	// Go leaves a connection open if GOAWAY arrives between two requests. The old HAProxy must exit nevertheless.
	for i := range 10 {
		poller := b.client("127.0.0.1", 2)
		requests[fmt.Sprint("API poll ", i)] = func(int) error {
			time.Sleep(300 * time.Millisecond)
			return poller.expect(http.MethodGet, b.api+"/v1/status/leader", "", "200 ")
		}
	}
	return b.startRequests(requests)
}

// balancerLoad repeats requests, and fails the test if one fails.
type balancerLoad struct {
	stopping atomic.Bool
	clients  sync.WaitGroup
}

// startRequests calls each function with 1, 2, 3 and so on. The first calls have finished when it returns.
func (b *balancer) startRequests(requests map[string]func(n int) error) *balancerLoad {
	l := new(balancerLoad)
	b.t.Cleanup(l.stop)
	for name, send := range requests {
		rxtest.Must(b.t, send(1))
		l.clients.Go(func() {
			for n, last := 2, false; !last; n++ {
				last = l.stopping.Load()
				if err := send(n); err != nil {
					b.t.Errorf("%s, request %d: %v", name, n, err)
					return
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	return l
}

// stop ends the load after one more request of each kind.
func (l *balancerLoad) stop() {
	l.stopping.Store(true)
	l.clients.Wait()
}
