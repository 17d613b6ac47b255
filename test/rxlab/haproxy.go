package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/proc"
)

type haproxyFlags struct {
	*benchFlags
	haproxy, consul string
	times, rate     int
}

func newBenchHAProxy(b *benchFlags) *cobra.Command {
	h := haproxyFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "haproxy",
		Short: "Measure how HAProxy handles gateways that are replaced, killed or frozen",
		Long: `Starts a temporary platform, Consul, three gateways and HAProxy with jobs/platform/haproxy.cfg.
Under constant load, it replaces all gateways, then repeatedly kills one, then repeatedly freezes one.
The gateways have no check in Consul, so the times are those of HAProxy's own checks.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return runBenchHAProxy(cmd.Context(), h, cmd.OutOrStdout())
		},
	}
	f := cmd.Flags()
	f.StringVar(&h.haproxy, "haproxy", "/usr/sbin/haproxy", "path of the haproxy program")
	f.StringVar(&h.consul, "consul", "/usr/bin/consul", "path of the consul program")
	f.IntVar(&h.times, "times", 30, "number of faults of each kind")
	f.IntVar(&h.rate, "rate", 500, "requests per second")
	return cmd
}

const (
	balancedGateways = 3
	maxBalancedRate  = 10_000
)

// balancer is HAProxy with its gateways.
type balancer struct {
	*benchPlatform
	consul    jsonAPI
	stats     string // address of the private port
	gateways  []balancedGateway
	processes []*proc.Process
	infer     func(context.Context) error
}

type balancedGateway struct {
	*proc.Process
	port string
}

func runBenchHAProxy(ctx context.Context, h haproxyFlags, out io.Writer) (err error) {
	if h.times < 1 || h.rate < 1 || h.rate > maxBalancedRate {
		return fmt.Errorf("got --times %d, --rate %d; want --times ≥ 1 and --rate between 1 and %d",
			h.times, h.rate, maxBalancedRate)
	}
	dir, cleanUp, err := scratchDir()
	if err != nil {
		return err
	}
	defer func() { err = cleanUp(err) }()
	b := new(balancer)
	if b.benchPlatform, err = h.startPlatform(ctx, dir); err != nil {
		return err
	}
	defer func() {
		for _, p := range b.processes {
			_, stopErr := p.Stop(context.WithoutCancel(ctx), syscall.SIGKILL, 0)
			p.Detach()
			err = errors.Join(err, stopErr)
		}
		err = errors.Join(err, b.stop())
	}()
	if err := b.start(ctx, h); err != nil {
		return err
	}
	fmt.Fprintln(out, bench.Machine())
	r := &bench.Report{Out: out}
	err = b.underLoad(ctx, r, "all gateways replaced", h.rate, func() error {
		for range balancedGateways {
			if err := b.replaceOldest(ctx); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, fault := range []struct {
		name string
		sig  syscall.Signal
	}{{"gateway killed", syscall.SIGKILL}, {"gateway frozen", syscall.SIGSTOP}} {
		name := fault.name
		var times []time.Duration
		err := b.underLoad(ctx, r, name, h.rate, func() error {
			for range h.times {
				took, err := b.fault(ctx, fault.sig)
				if err != nil {
					return err
				}
				times = append(times, took)
			}
			return nil
		})
		if err != nil {
			return err
		}
		slices.Sort(times)
		r.Add(bench.Milliseconds(name+": out of rotation, median", times[len(times)/2]))
		worst := bench.Milliseconds(name+": out of rotation, worst", times[len(times)-1])
		worst.Target = bench.AtMost(3000)
		r.Add(worst)
	}
	return r.Save(h.Flags)
}

// launch starts a process that runs until the benchmark ends.
func (b *balancer) launch(name, program string, args ...string) (*proc.Process, error) {
	p, err := b.spawn(name, program, args...)
	if err == nil {
		b.processes = append(b.processes, p)
	}
	return p, err
}

// start serves the sample model, and starts Consul, the gateways and HAProxy.
func (b *balancer) start(ctx context.Context, h haproxyFlags) error {
	m := &serveModel{
		name: "fashion", path: filepath.Join(h.dir, local.SampleModel), input: "images", shape: []int64{1, 1, 28, 28},
	}
	model, err := b.serve(ctx, m)
	if err != nil {
		return err
	}
	ip := fmt.Sprintf("127.%d.%d.1", 1+rand.N(254), rand.N(256)) // leaves Consul's default ports free
	b.consul = jsonAPI{http.DefaultClient, "http://" + ip + ":8500"}
	_, consulErr := b.launch("consul", h.consul, "agent", "-dev", "-bind", ip, "-client", ip, "-log-level", "warn")
	config, configErr := filepath.Abs(filepath.Join(h.dir, "jobs/platform/haproxy.cfg"))
	roots, tlsErr := b.createCertificates(ctx)
	if err := errors.Join(model.stop(), consulErr, configErr, tlsErr); err != nil {
		return err
	}
	b.stats = ip + ":8404"
	// The settings are the defaults of haproxy.nomad.hcl, except for the rate limit.
	if _, err := b.launch("haproxy", "/usr/bin/env", "LB_USER=", "LB_SOCKET=haproxy.sock", "LB_BIND="+ip, "LB_PORT=8443",
		"LB_API_PORT=7646", "LB_STATS_ADDR="+b.stats, "LB_CONSUL_DNS="+ip+":8600", "LB_REGION=global", "LB_CA=ca.pem",
		"LB_CERT=https.pem", "LB_CHECK_INTERVAL=500ms", "LB_TIMEOUT=65s", "LB_MAX_CONNECTIONS=4000",
		"LB_CLIENT_CONNECTIONS=1000", "LB_CLIENT_RATE=1000000", "LB_MAX_BODY_BYTES=67108864",
		h.haproxy, "-db", "-f", config); err != nil {
		return err
	}
	for range balancedGateways {
		if err := b.addGateway(ctx); err != nil {
			return err
		}
	}

	// Unlike package loadtest, net/http does not repeat a POST whose connection broke.
	client := &http.Client{Timeout: time.Minute, Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: gatewayName}, MaxIdleConnsPerHost: 500,
		MaxConnsPerHost: 500, IdleConnTimeout: 10 * time.Second,
	}}
	request := oip.Request{Inputs: []oip.Tensor{m.batch(1)}}
	body, _, err := request.Encode(nil, false)
	b.infer = func(ctx context.Context) error {
		return requestOnce(ctx, client, http.MethodPost, "https://"+ip+":8443/v2/models/fashion/infer", http.Header{}, body)
	}
	return err
}

const gatewayName = "rxvision-gateway.service.consul"

// createCertificates creates a CA, and one certificate that HAProxy and the gateways share.
func (b *balancer) createCertificates(ctx context.Context) (*x509.CertPool, error) {
	if err := errors.Join(b.command(ctx, "tls", "ca", "create"),
		b.command(ctx, "tls", "cert", "create", "--gateway", "--name", "https", "--additional-dns", gatewayName),
	); err != nil {
		return nil, err
	}
	ca, err := os.ReadFile(filepath.Join(b.dir, "ca.pem"))
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	// HAProxy looks for the key under this name.
	return roots, errors.Join(err, os.Symlink("https-key.pem", filepath.Join(b.dir, "https.pem.key")))
}

// addGateway starts a gateway, registers it once it is ready, and waits until HAProxy uses it.
func (b *balancer) addGateway(ctx context.Context) error {
	addr, err := freeport.Addr()
	if err != nil {
		return err
	}
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return err
	}
	name := "gateway-" + port
	p, err := b.launch(name, b.rxvision, "gateway", "--name", name, "--data-dir", name, "--server", b.rpcAddr,
		"--http-addr", addr, "--http-tls-cert", "https.pem", "--http-tls-key", "https-key.pem", "--drain-delay", "3s")
	if err != nil {
		return err
	}
	b.gateways = append(b.gateways, balancedGateway{p, port})
	service := fmt.Sprintf(`{"ID": %q, "Name": "rxvision-gateway", "Tags": ["http"], "Address": "127.0.0.1", "Port": %s}`,
		port, port)
	if err := eventually(ctx, func() error {
		if _, err := os.Stat(filepath.Join(b.dir, name, "routes.pb")); err != nil {
			return err
		}
		return b.consul.call(ctx, http.MethodPut, "/v1/agent/service/register", service, nil)
	}); err != nil {
		return err
	}
	return b.awaitActive(ctx, len(b.gateways))
}

// removeOldest deregisters the oldest gateway.
func (b *balancer) removeOldest(ctx context.Context) error {
	port := b.gateways[0].port
	b.gateways = b.gateways[1:]
	return b.consul.call(ctx, http.MethodPut, "/v1/agent/service/deregister/"+port, "", nil)
}

// replaceOldest adds a gateway, and then stops the oldest one.
func (b *balancer) replaceOldest(ctx context.Context) error {
	if err := b.addGateway(ctx); err != nil {
		return err
	}
	if _, err := b.gateways[0].Stop(ctx, syscall.SIGTERM, time.Minute); err != nil {
		return err
	}
	return b.removeOldest(ctx)
}

// fault sends a signal to the oldest gateway, and returns how long HAProxy kept it in rotation. It then replaces the
// gateway.
func (b *balancer) fault(ctx context.Context, sig syscall.Signal) (time.Duration, error) {
	time.Sleep(time.Second + rand.N(500*time.Millisecond)) // any phase of the health checks
	victim := b.gateways[0]
	begin := time.Now()
	if err := victim.Signal(sig); err != nil {
		return 0, err
	}
	if err := b.awaitActive(ctx, len(b.gateways)-1); err != nil {
		return 0, err
	}
	took := time.Since(begin)
	if _, err := victim.Stop(ctx, syscall.SIGKILL, 0); err != nil {
		return 0, err
	}
	return took, errors.Join(b.removeOldest(ctx), b.addGateway(ctx))
}

// awaitActive waits until HAProxy has n gateways in rotation, for both REST and gRPC.
func (b *balancer) awaitActive(ctx context.Context, n int) error {
	return eventually(ctx, func() error {
		metrics, err := local.Get(ctx, "http://"+b.stats+"/metrics?scope=backend")
		for _, backend := range []string{"rest", "grpc"} {
			if want := fmt.Sprintf("active_servers{proxy=%q} %d\n", backend, n); !strings.Contains(string(metrics), want) {
				return errors.Join(err, fmt.Errorf("HAProxy's backend %s does not have %d gateways", backend, n))
			}
		}
		return nil
	})
}

// eventually calls f until it succeeds, for at most a minute.
func eventually(ctx context.Context, f func() error) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		if err := f(); err == nil || local.Pause(ctx) != nil {
			return err
		}
	}
}

// underLoad calls f while it sends requests at a fixed rate, and reports how many of them failed.
func (b *balancer) underLoad(ctx context.Context, r *bench.Report, name string, rate int, f func() error) error {
	var (
		requests sync.WaitGroup
		failed   atomic.Int64
		first    sync.Once
	)
	done := make(chan error, 1)
	go func() { done <- f() }()
	begin := time.Now()
	sent := 0
	for ; len(done) == 0; sent++ {
		time.Sleep(time.Until(begin.Add(time.Duration(sent) * time.Second / time.Duration(rate))))
		requests.Go(func() {
			if err := b.infer(ctx); err != nil {
				failed.Add(1)
				first.Do(func() { fmt.Fprintf(r.Out, "%s: first failure: %v\n", name, err) })
			}
		})
	}
	requests.Wait()
	if err := <-done; err != nil {
		return err
	}
	r.Add(bench.Figure{Metric: name + ": sent", Value: float64(sent), Unit: "requests"})
	r.Add(bench.Figure{
		Metric: name + ": failed", Value: float64(failed.Load()), Unit: "requests", Target: bench.AtMost(0),
	})
	return nil
}
