package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// controlFlags holds the flags of `bench control`.
type controlFlags struct {
	*benchFlags
	consul       string // Consul binary to compare with; optional
	parts        []string
	nodes        int    // number of simulated agents
	trials       int    // number of failovers
	jobs, perJob int    // size of the large state: jobs, and allocations per job
	archive      string // if set, the large state is restored from this archive
	calm         time.Duration
}

// controlParts lists the measurements in execution order.
var controlParts = []string{"writes", "failover", "state", "calm"}

func newBenchControl(b *benchFlags) *cobra.Command {
	c := controlFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "control",
		Short: "Measure writes, failover and a large state on three servers",
		Long: `Starts three servers with the default settings (TLS, ACLs, fsync, metrics) on free local ports,
and attaches simulated agents (see "bench nodes"). --part selects the measurements:

  writes    Accepted registrations per second with 1, 8, 32 and 64 clients.
            --nomad and --consul each add a three-server cluster for comparison.
  failover  Time from kill -9 of the leader to the first accepted write.
  state     Memory usage and snapshot, restart and restore times with many allocations.
            With --archive, the state is restored from a file written by
            "rxvision snapshot save", and no agents are attached.
  calm      Leader changes, and healthy nodes taken for silent, during a long period of full
            load. Not run by default.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			for _, p := range c.parts {
				if !slices.Contains(controlParts, p) {
					return fmt.Errorf("--part %q: use %s", p, strings.Join(controlParts, ", "))
				}
			}
			return runBenchControl(cmd.Context(), c, cmd.OutOrStdout())
		},
	}
	f := cmd.Flags()
	f.StringVar(&b.nomad, "nomad", "", "nomad binary to compare with; default: none")
	f.StringVar(&c.consul, "consul", "", "consul binary to compare with; default: none")
	f.StringSliceVar(&c.parts, "part", []string{"writes", "failover", "state"},
		"measurements to run: "+strings.Join(controlParts, ", "))
	f.IntVar(&c.nodes, "nodes", 1000, "number of simulated agents during failovers")
	f.IntVar(&c.trials, "trials", 50, "number of failovers")
	f.IntVar(&c.jobs, "jobs", 100_000, "number of jobs in the large state")
	f.IntVar(&c.perJob, "allocations", 10, "number of allocations per job in the large state")
	f.StringVar(&c.archive, "archive", "", "snapshot archive to use as the large state; default: generate the state")
	f.DurationVar(&c.calm, "calm", 30*time.Minute, `duration of the "calm" measurement`)
	return cmd
}

func runBenchControl(ctx context.Context, c controlFlags, out io.Writer) (err error) {
	dir, err := os.MkdirTemp("", "rxvision-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	r := &bench.Report{Out: out}
	for _, part := range controlParts {
		if !slices.Contains(c.parts, part) {
			continue
		}
		own := filepath.Join(dir, part)
		if err := os.MkdirAll(own, 0o700); err != nil {
			return err
		}
		measure := map[string]func(context.Context, controlFlags, *bench.Report, string) error{
			"writes": benchWrites, "failover": benchFailover, "state": benchState, "calm": benchCalm,
		}[part]
		if err := measure(ctx, c, r, own); err != nil {
			return fmt.Errorf("%s: %w", part, err)
		}
	}
	return r.Save(c.Flags)
}

// controlPlane is a cluster of server processes, configured as in production.
type controlPlane struct {
	launcher
	servers []*benchServer
	client  *http.Client
}

type benchServer struct {
	name            string
	http, rpc, raft string
	args            []string
	proc            *proc.Process
}

// startControlPlane starts n servers and creates the management token.
func (b *benchFlags) startControlPlane(ctx context.Context, dir string, n int) (*controlPlane, error) {
	p, err := b.newControlPlane(ctx, dir, "s", n)
	if err != nil {
		return nil, err
	}
	return p, p.boot(ctx)
}

// newControlPlane configures n servers, whose names start with prefix, without starting them. All control planes in one
// directory share a CA.
func (b *benchFlags) newControlPlane(ctx context.Context, dir, prefix string, n int) (_ *controlPlane, err error) {
	p := &controlPlane{launcher: launcher{dir: dir}}
	if p.rxvision, err = b.binary.resolve(); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	if !local.FileExists(filepath.Join(dir, "ca.pem")) {
		if err := p.command(ctx, "tls", "ca", "create"); err != nil {
			return nil, err
		}
	}
	var join []string
	for i := range n {
		s := &benchServer{name: prefix + strconv.Itoa(i+1)}
		for _, addr := range []*string{&s.http, &s.rpc, &s.raft} {
			if *addr, err = freeport.Addr(); err != nil {
				return nil, err
			}
		}
		if err := p.command(ctx, "tls", "cert", "create", "--server", "--name", s.name); err != nil {
			return nil, err
		}
		join = append(join, "--retry-join", s.raft)
		p.servers = append(p.servers, s)
	}
	for _, s := range p.servers {
		s.args = append([]string{
			"server", "--name", s.name, "--data-dir", filepath.Join(dir, s.name), "--bootstrap-expect", strconv.Itoa(n),
			"--http-addr", s.http, "--rpc-addr", s.rpc, "--raft-addr", s.raft,
			"--tls-ca", "ca.pem", "--tls-cert", s.name + ".pem", "--tls-key", s.name + "-key.pem",
			"--node-ca-cert", "node-ca.pem", "--node-ca-key", "node-ca-key.pem", "--log-level", "warn",
		}, join...)
	}
	ca, err := os.ReadFile(filepath.Join(dir, "ca.pem"))
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	p.client = &http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}, MaxIdleConnsPerHost: 128},
	}
	return p, nil
}

// boot starts the servers of a new cluster and creates the management token. On error, it stops the servers.
func (p *controlPlane) boot(ctx context.Context) error {
	err := p.startAll()
	if err == nil {
		_, err = p.leader(ctx)
	}
	if err == nil {
		err = p.bootstrap(ctx)
	}
	if err == nil {
		err = p.liftLimits(ctx)
	}
	if err != nil {
		return errors.Join(err, p.stop(context.WithoutCancel(ctx)))
	}
	return nil
}

// liftLimits lets the default namespace hold the jobs of a whole region.
func (p *controlPlane) liftLimits(ctx context.Context) error {
	const body = `{"Name": "default", "Meta": {"rx_max_jobs": "100000000", "rx_max_state_mb": "1000000"}}`
	err := p.call(ctx, http.MethodPut, p.servers[0], "/v1/namespace/default", body, nil)
	if r := (*statusError)(nil); errors.As(err, &r) && strings.Contains(r.text, "unknown key") {
		return nil // --binary names a version without these limits
	}
	return err
}

func (p *controlPlane) startAll() error {
	for _, s := range p.servers {
		if err := p.start(s); err != nil {
			return err
		}
	}
	return nil
}

// bootstrap creates the management token. If ACLs are already bootstrapped, it resets the bootstrap by writing a file
// to the server's data directory.
func (p *controlPlane) bootstrap(ctx context.Context) error {
	var token struct{ SecretID string }
	s := p.servers[0]
	p.token = ""
	try := func() error { return p.call(ctx, http.MethodPut, s, "/v1/acl/bootstrap", "", &token) }
	err := try()
	var index uint64
	if r := (*statusError)(nil); errors.As(err, &r) {
		if _, rest, ok := strings.Cut(r.text, "(reset index: "); ok {
			if _, err := fmt.Sscan(rest, &index); err != nil {
				return fmt.Errorf("%q: %w", r.text, err)
			}
			if err := os.WriteFile(
				filepath.Join(p.dir, s.name, local.BootstrapResetFile), []byte(strconv.FormatUint(index, 10)), 0o600,
			); err != nil {
				return err
			}
			err = try()
		}
	}
	p.token = token.SecretID
	return err
}

func (p *controlPlane) start(s *benchServer) (err error) {
	s.proc, err = p.spawn(s.name, p.rxvision, s.args...)
	return err
}

// kill sends SIGKILL to a server and waits for it to exit.
func (p *controlPlane) kill(ctx context.Context, s *benchServer) error {
	if err := s.proc.Signal(syscall.SIGKILL); err != nil {
		return err
	}
	_, err := s.proc.Wait(ctx)
	s.proc.Detach()
	s.proc = nil
	return err
}

func (p *controlPlane) stop(ctx context.Context) error {
	var errs []error
	for _, s := range p.servers {
		if s.proc != nil {
			_, err := s.proc.Stop(ctx, syscall.SIGINT, 10*time.Second)
			s.proc.Detach()
			s.proc = nil
			errs = append(errs, err)
		}
	}
	if p.client != nil {
		p.client.CloseIdleConnections()
	}
	return errors.Join(errs...)
}

// call sends one request. If out is not nil, the JSON response is decoded into it.
func (p *controlPlane) call(ctx context.Context, method string, s *benchServer, path, body string, out any) error {
	var send io.Reader
	if body != "" {
		send = strings.NewReader(body)
	}
	req, err := http.NewRequestWithContext(ctx, method, "https://"+s.http+path, send)
	if err != nil {
		return err
	}
	if p.token != "" {
		req.Header.Set("X-Nomad-Token", p.token)
	}
	resp, err := p.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(resp.Body)
	switch {
	case err != nil:
		return err
	case resp.StatusCode != http.StatusOK:
		seconds, _ := strconv.Atoi(resp.Header.Get("Retry-After")) // 0 if the header is missing
		return &statusError{
			resp.StatusCode, time.Duration(seconds) * time.Second,
			fmt.Sprintf("%s %s: %s: %s", method, path, resp.Status, response),
		}
	case out == nil:
		return nil
	}
	return json.Unmarshal(response, out)
}

// statusError is a response with a status other than 200.
type statusError struct {
	status int
	after  time.Duration // from the Retry-After header
	text   string
}

func (r *statusError) Error() string { return r.text }

// retryable reports whether the request should be retried. As in Nomad, a cluster without a leader responds with 500.
func (r *statusError) retryable() bool {
	switch r.status {
	case http.StatusServiceUnavailable, http.StatusTooManyRequests:
		return true
	}
	return r.status == http.StatusInternalServerError && strings.Contains(r.text, "No cluster leader")
}

// Timeout and exponential backoff for retrying calls to an overloaded server.
const (
	retryTimeout = 2 * time.Minute
	minBackoff   = 50 * time.Millisecond
	maxBackoff   = 2 * time.Second
)

// retry repeats an API call as long as it fails with a retryable status. The call must be idempotent, because a
// failed attempt may still have taken effect.
func retry(ctx context.Context, call func() error) error {
	started := time.Now()
	for n := 0; ; n++ {
		err := call()
		var r *statusError
		if !errors.As(err, &r) || !r.retryable() {
			return err
		}
		wait := max(sleep.Doubled(minBackoff, maxBackoff, n), r.after) // jitter would add noise to a measurement
		if time.Since(started)+wait > retryTimeout {
			return fmt.Errorf("not accepted within %s: %w", retryTimeout, err)
		}
		if !sleep.For(ctx, wait) {
			return errors.Join(err, ctx.Err())
		}
	}
}

// leader waits until a majority of the servers agree on a leader, and returns that server.
func (p *controlPlane) leader(ctx context.Context) (*benchServer, error) {
	for {
		votes := map[string]int{}
		for _, s := range p.servers {
			var address string
			if s.proc != nil && p.call(ctx, http.MethodGet, s, "/v1/status/leader?stale", "", &address) == nil {
				votes[address]++
			}
		}
		for _, s := range p.servers {
			if votes[s.raft] > len(p.servers)/2 {
				return s, nil
			}
		}
		if err := p.checkRunning(); err != nil {
			return nil, err
		}
		if err := local.Pause(ctx); err != nil {
			return nil, fmt.Errorf("wait for a leader: %w", err)
		}
	}
}

// checkRunning returns an error if a server has exited by itself.
func (p *controlPlane) checkRunning() error {
	for _, s := range p.servers {
		if s.proc == nil {
			continue
		}
		select {
		case <-s.proc.Done():
			return fmt.Errorf("server %s exited: %s", s.name, local.LastLine(filepath.Join(p.dir, s.name+".0")))
		default:
		}
	}
	return nil
}

// newIntroToken creates an introduction token for the given number of agents.
func (p *controlPlane) newIntroToken(ctx context.Context, agents int) (string, error) {
	var token struct{ Secret string }
	err := p.call(ctx, http.MethodPut, p.servers[0], "/v1/intro-tokens", fmt.Sprintf(`{"Uses":%d,"TTL":"1h"}`, agents),
		&token)
	return token.Secret, err
}

// attach starts simulated agents in a child process and waits until all their nodes are ready.
func (p *controlPlane) attach(ctx context.Context, count int) (detach func() error, err error) {
	token, err := p.newIntroToken(ctx, count)
	if err != nil {
		return nil, err
	}
	secret := filepath.Join(p.dir, "intro-token")
	if err := os.WriteFile(secret, []byte(token), 0o600); err != nil {
		return nil, err
	}
	args := []string{"bench", "nodes", "--count", strconv.Itoa(count), "--ca", "ca.pem", "--intro-token-file", secret}
	for _, s := range p.servers {
		args = append(args, "--server", s.rpc)
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	child, err := p.spawn("nodes", self, args...)
	if err != nil {
		return nil, err
	}
	detach = func() error {
		_, err := child.Stop(context.WithoutCancel(ctx), syscall.SIGINT, 10*time.Second)
		child.Detach()
		return err
	}
	for {
		var nodes []struct{ Status string }
		if err := p.call(ctx, http.MethodGet, p.servers[0], "/v1/nodes?stale", "", &nodes); err == nil {
			ready := 0
			for _, n := range nodes {
				if n.Status == "ready" {
					ready++
				}
			}
			if ready >= count {
				return detach, nil
			}
		}
		select {
		case <-child.Done():
			return nil, errors.Join(fmt.Errorf("simulated agents exited: %s",
				local.LastLine(filepath.Join(p.dir, "nodes.0"))), detach())
		default:
		}
		if err := local.Pause(ctx); err != nil {
			return nil, errors.Join(err, detach())
		}
	}
}

// benchJob returns the registration request for a service job with n allocations.
func benchJob(id string, n int, datacenter string) string {
	return benchJobOfType(cluster.JobTypeService, id, n, datacenter)
}

// benchJobOfType returns the registration request for a job of the given type with n allocations.
func benchJobOfType(kind, id string, n int, datacenter string) string {
	return fmt.Sprintf(`{"Job":{"ID":%q,"Name":%q,"Type":%q,"Datacenters":[%q],"TaskGroups":[{"Name":"g","Count":%d,`+
		`"Tasks":[{"Name":"t","Driver":"raw_exec","Config":{"command":"/bin/true"},`+
		`"Resources":{"CPU":10,"MemoryMB":10}}]}]}}`, id, id, kind, datacenter, n)
}

var controlClients = []int{1, 8, 32, 64}

// jobSerial provides unique numbers for job IDs.
var jobSerial atomic.Int64

// registrations measures job registration at each concurrency in controlClients. Every job is new and has one
// allocation.
func registrations(
	ctx context.Context, each time.Duration, datacenter string,
	put func(ctx context.Context, client int, id, job string) error,
) (map[int]sample, error) {
	out := map[int]sample{}
	for _, n := range controlClients {
		s, err := closedLoop(ctx, n, each, func(ctx context.Context, client int) error {
			id := fmt.Sprintf("bench-%d", jobSerial.Add(1))
			return put(ctx, client, id, benchJob(id, 1, datacenter))
		})
		if err != nil {
			return nil, err
		}
		out[n] = s
	}
	return out, nil
}

// benchWrites measures write throughput twice. The first run has no nodes, so it measures only the servers and can be
// compared with Nomad and Consul. The second run adds 100 agents, which receive the allocations.
func benchWrites(ctx context.Context, c controlFlags, r *bench.Report, dir string) (err error) {
	p, err := c.startControlPlane(ctx, dir, 3)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(context.WithoutCancel(ctx))) }()
	put := func(ctx context.Context, client int, _, job string) error {
		return p.call(ctx, http.MethodPut, p.servers[client%len(p.servers)], "/v1/jobs", job, nil)
	}
	idle, err := registrations(ctx, c.Each, "nowhere", put)
	if err != nil {
		return err
	}
	detach, err := p.attach(ctx, 100)
	if err != nil {
		return err
	}
	busy, err := registrations(ctx, c.Each, "dc1", put)
	if err = errors.Join(err, detach()); err != nil {
		return err
	}
	if err := p.stop(ctx); err != nil {
		return err
	}
	// The results are reported once per peer (Nomad or Consul). Start with an unnamed placeholder, so that they are
	// still reported if there is no peer.
	names := []string{""}
	rates := []map[int]sample{{}}
	for i, other := range c.peers() {
		rate, err := other.writes(ctx, c.Each, dir)
		if err != nil {
			return fmt.Errorf("%s: %w", other.name, err)
		}
		names = append(names[:i], other.String())
		rates = append(rates[:i], rate)
	}
	for _, n := range controlClients {
		for i, name := range names {
			of := fmt.Sprintf("3 servers, no nodes, %d clients: ", n)
			r.Add(bench.Figure{
				Metric: of + "accepted jobs/s", Value: idle[n].perSecond, Unit: "1/s", Peer: name,
				PeerValue: rates[i][n].perSecond,
			})
			r.Add(bench.Figure{
				Metric: of + "p99", Value: ms(idle[n].p99), Unit: "ms", Peer: name, PeerValue: ms(rates[i][n].p99),
			})
		}
	}
	for _, n := range controlClients {
		f := bench.Figure{
			Metric: fmt.Sprintf("3 servers, 100 nodes, %d clients: accepted jobs/s", n),
			Value:  busy[n].perSecond, Unit: "1/s",
		}
		if n == 32 {
			f.Target = bench.AtLeast(4290)
		}
		r.Add(f)
		r.Add(bench.Figure{
			Metric: fmt.Sprintf("3 servers, 100 nodes, %d clients: p99", n), Value: ms(busy[n].p99), Unit: "ms",
		})
	}
	return nil
}

func ms(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// benchFailover measures the time from killing the leader to the first accepted write, with agents attached.
func benchFailover(ctx context.Context, c controlFlags, r *bench.Report, dir string) (err error) {
	p, err := c.startControlPlane(ctx, dir, 3)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(context.WithoutCancel(ctx))) }()
	detach, err := p.attach(ctx, c.nodes)
	if err != nil {
		return err
	}
	all, err := failovers(ctx, c.trials, r.Out, p.failover)
	if err != nil {
		return errors.Join(err, detach())
	}
	if err := errors.Join(detach(), p.stop(ctx)); err != nil {
		return err
	}
	name := fmt.Sprintf("failover, %d agents attached, %d trials: ", c.nodes, c.trials)
	names := []string{""}
	peers := [][]time.Duration{{0}}
	for i, other := range c.peers() {
		all, err := other.failovers(ctx, c.trials, dir, r.Out)
		if err != nil {
			return fmt.Errorf("%s: %w", other.name, err)
		}
		names = append(names[:i], other.String()+", no agents")
		peers = append(peers[:i], all)
	}
	for _, q := range []struct {
		name    string
		target  bench.Goal
		percent int
	}{{"p50", bench.AtMost(1000), 50}, {"p99", bench.AtMost(2000), 99}, {"max", noTarget, 100}} {
		for i, peer := range names {
			r.Add(bench.Figure{
				Metric: name + q.name, Value: ms(quantile(all, q.percent)), Unit: "ms", Target: q.target, Peer: peer,
				PeerValue: ms(quantile(peers[i], q.percent)),
			})
		}
	}
	return nil
}

// failovers runs the given number of failovers in sequence and returns their durations.
func failovers(
	ctx context.Context, trials int, out io.Writer, failover func(context.Context) (time.Duration, error),
) ([]time.Duration, error) {
	var all []time.Duration
	for trial := range trials {
		took, err := failover(ctx)
		if err != nil {
			return nil, fmt.Errorf("trial %d: %w", trial+1, err)
		}
		all = append(all, took)
		fmt.Fprintf(out, "\rfailover %d of %d: %s   ", trial+1, trials, took.Round(time.Millisecond))
	}
	fmt.Fprintln(out)
	return all, nil
}

// firstAccepted attempts a write on each surviving server every 10 ms. It returns the time from start until the first
// write succeeds.
func firstAccepted(
	ctx context.Context, start time.Time, survivors []func(context.Context) error,
) (time.Duration, error) {
	tries, cancel := context.WithTimeout(ctx, time.Minute)
	var clients sync.WaitGroup
	defer clients.Wait()
	defer cancel()
	accepted := make(chan time.Duration, len(survivors))
	for _, write := range survivors {
		clients.Go(func() {
			tick := time.NewTicker(10 * time.Millisecond)
			defer tick.Stop()
			for {
				if write(tries) == nil {
					accepted <- time.Since(start)
					return
				}
				select {
				case <-tick.C:
				case <-tries.Done():
					return
				}
			}
		})
	}
	select {
	case took := <-accepted:
		return took, nil
	case <-tries.Done():
		return 0, errors.New("no write was accepted within a minute")
	}
}

// quantile returns the given percentile of the samples, using the nearest-rank method.
func quantile(all []time.Duration, percent int) time.Duration {
	all = slices.Sorted(slices.Values(all))
	return all[max(0, (len(all)*percent+99)/100-1)]
}

// failover kills the leader, measures the time to the first accepted write, and restarts the killed server.
func (p *controlPlane) failover(ctx context.Context) (time.Duration, error) {
	dead, err := p.leader(ctx)
	if err != nil {
		return 0, err
	}
	started := time.Now()
	if err := p.kill(ctx, dead); err != nil {
		return 0, err
	}
	body := benchJob(fmt.Sprintf("failover-%d", jobSerial.Add(1)), 1, "nowhere")
	var survivors []func(context.Context) error
	for _, s := range p.servers {
		if s != dead {
			survivors = append(survivors, func(ctx context.Context) error {
				return p.call(ctx, http.MethodPut, s, "/v1/jobs", body, nil)
			})
		}
	}
	took, err := firstAccepted(ctx, started, survivors)
	if err != nil {
		return 0, err
	}
	if err := p.start(dead); err != nil {
		return 0, err
	}
	return took, p.waitHealthy(ctx)
}

// waitHealthy waits until the leader reports every server as a healthy voter.
func (p *controlPlane) waitHealthy(ctx context.Context) error {
	for {
		for _, s := range p.servers {
			var h struct {
				Healthy bool
				Voters  []string
			}
			if p.call(ctx, http.MethodGet, s, "/v1/operator/autopilot/health", "", &h) == nil && h.Healthy &&
				len(h.Voters) == len(p.servers) {
				return nil
			}
		}
		if err := local.Pause(ctx); err != nil {
			return fmt.Errorf("wait for healthy servers: %w", err)
		}
	}
}
