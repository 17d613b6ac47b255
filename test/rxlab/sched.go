package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/test/swarm"
)

// schedFlags holds the flags of `bench sched`.
type schedFlags struct {
	*benchFlags
	parts          []string
	servers, nodes []int
	rate           int // jobs submitted per second
	allocs         int // allocations per array job
	holdNodes      int
	holdAllocs     int
}

// schedParts lists the available measurements. All but the last run by default, in this order.
var schedParts = []string{"rate", "steady", "array", "hold"}

func newBenchSched(b *benchFlags) *cobra.Command {
	c := schedFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "sched",
		Short: "Measure jobs placed per second, from the API through Raft to the agents",
		Long: `Starts servers with the default settings (TLS, ACLs, fsync, metrics) on free local ports, and
attaches simulated agents that use the real agent protocol. For each combination of --servers and
--nodes, it measures the time from registering a job until an agent receives the allocation.
--part selects the measurements:

  rate    32 closed-loop clients register single-allocation jobs as fast as possible.
  steady  --rate single-allocation jobs are submitted per second, regardless of latency.
  array   One batch job of size --allocations. Uses only the first value of --nodes.
  hold    One server with --hold-nodes agents is filled with array jobs, up to
          --hold-allocations. Measures memory, idle CPU usage, registration latency,
          and archive, restart and restore times. Not run by default.

Each part also reports CPU time per allocation, for each server and for the agents and clients combined.
On a busy machine, CPU time is more reliable than throughput.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var errs []error
			for _, p := range c.parts {
				if !slices.Contains(schedParts, p) {
					errs = append(errs, fmt.Errorf("--part %q: use %s", p, strings.Join(schedParts, ", ")))
				}
			}
			for _, n := range c.servers {
				if n != 1 && n != 3 && n != 5 {
					errs = append(errs, fmt.Errorf("--servers %d: use 1, 3 or 5", n))
				}
			}
			for _, n := range c.nodes {
				if n < 1 || n > swarm.MaxNodes {
					errs = append(errs, fmt.Errorf("--nodes %d: use 1 to %d", n, swarm.MaxNodes))
				}
			}
			if c.holdNodes < 1 || c.holdNodes > swarm.MaxNodes || c.holdAllocs < 1 {
				errs = append(errs, fmt.Errorf("--hold-nodes must be between 1 and %d; --hold-allocations must be at least 1",
					swarm.MaxNodes))
			}
			emptyList := len(c.servers) == 0 || len(c.nodes) == 0
			if c.rate < 1 || c.allocs < 1 || emptyList {
				errs = append(errs,
					errors.New("--rate and --allocations must be at least 1; --servers and --nodes must not be empty"))
			}
			if len(errs) > 0 {
				return errors.Join(errs...)
			}
			return runBenchSched(cmd.Context(), c, &bench.Report{Out: cmd.OutOrStdout()})
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&c.parts, "part", schedParts[:3], "measurements to run: "+strings.Join(schedParts, ", "))
	f.IntSliceVar(&c.servers, "servers", []int{1, 3}, "server counts to measure")
	f.IntSliceVar(&c.nodes, "nodes", []int{100, 1000}, "simulated agent counts to measure")
	f.IntVar(&c.rate, "rate", 1000, `jobs submitted per second in the "steady" measurement`)
	f.IntVar(&c.allocs, "allocations", 50_000, "number of allocations per array job")
	f.IntVar(&c.holdNodes, "hold-nodes", 10_000, `number of simulated agents in the "hold" measurement`)
	f.IntVar(&c.holdAllocs, "hold-allocations", 1_000_000, `total number of allocations in the "hold" measurement`)
	return cmd
}

func runBenchSched(ctx context.Context, c schedFlags, r *bench.Report) (err error) {
	dir, err := os.MkdirTemp("", "rxvision-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(400) // leave as much CPU as possible to the servers
	}
	if slices.Contains(c.parts, "hold") {
		own := filepath.Join(dir, "hold")
		if err := os.Mkdir(own, 0o700); err != nil {
			return fmt.Errorf("hold: %w", err)
		}
		if err := c.hold(ctx, r, own); err != nil {
			return fmt.Errorf("hold: %w", err)
		}
	}
	parts := slices.DeleteFunc(slices.Clone(c.parts), func(p string) bool { return p == "hold" })
	if len(parts) == 0 {
		return r.Save(c.Flags)
	}
	for _, servers := range c.servers {
		for i, nodes := range c.nodes {
			own := filepath.Join(dir, fmt.Sprint(servers, "-", nodes))
			if err := os.Mkdir(own, 0o700); err != nil {
				return err
			}
			selected := slices.Clone(parts)
			if i > 0 {
				selected = slices.DeleteFunc(selected, func(p string) bool { return p == "array" })
			}
			if err := c.measureRegion(ctx, r, own, servers, nodes, selected); err != nil {
				return fmt.Errorf("%d servers, %d nodes: %w", servers, nodes, err)
			}
		}
	}
	return r.Save(c.Flags)
}

// measureRegion starts a region of the given size and runs the selected measurements.
func (c *schedFlags) measureRegion(
	ctx context.Context, r *bench.Report, dir string, servers, nodes int, parts []string,
) (err error) {
	p, err := c.startControlPlane(ctx, dir, servers)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(context.WithoutCancel(ctx))) }()
	arrived := &arrivals{sent: map[string]time.Time{}}
	_, detach, err := p.attachInProcess(ctx, nodes, arrived.take)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, detach()) }()
	name := fmt.Sprintf("%d servers, %d nodes", servers, nodes)
	if servers == 1 {
		name = fmt.Sprintf("1 server, %d nodes", nodes)
	}
	for _, part := range parts {
		s := &schedRun{schedFlags: c, p: p, r: r, arrivals: arrived, name: name}
		measure := map[string]func(context.Context) error{"rate": s.throughput, "steady": s.steady, "array": s.array}[part]
		if err := s.withCPUCost(ctx, part, measure); err != nil {
			return fmt.Errorf("%s: %w", part, err)
		}
	}
	return nil
}

// withCPUCost calls the measure function and reports the CPU time per allocation. Unlike throughput, CPU time is
// barely affected by other load on the machine.
func (s *schedRun) withCPUCost(ctx context.Context, part string, measure func(context.Context) error) error {
	before, err := s.p.cpuTimes(ctx)
	if err != nil {
		return err
	}
	own := processCPUTime()
	if err := measure(ctx); err != nil {
		return err
	}
	own = processCPUTime() - own
	after, err := s.p.cpuTimes(ctx)
	if err != nil {
		return err
	}
	leader, err := s.p.leader(ctx)
	if err != nil {
		return err
	}
	each := func(process string, spent time.Duration) {
		s.r.Add(bench.Figure{
			Metric: s.name + ", " + part + ": CPU time per allocation, " + process,
			Value:  float64(spent.Microseconds()) / float64(len(s.took)), Unit: "µs",
		})
	}
	for i, server := range s.p.servers {
		process := server.name
		if server == leader {
			process += " (leader)"
		}
		each(process, after[i]-before[i])
	}
	each("agents and clients", own)
	return nil
}

// cpuTimes returns the CPU time used by each server.
func (p *controlPlane) cpuTimes(ctx context.Context) ([]time.Duration, error) {
	var out []time.Duration
	for _, s := range p.servers {
		m, err := p.metrics(ctx, s)
		if err != nil {
			return nil, err
		}
		out = append(out, time.Duration(m["process_cpu_seconds_total"]*float64(time.Second)))
	}
	return out, nil
}

// processCPUTime returns the CPU time used by this process.
func processCPUTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // fails only on invalid arguments
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// attachInProcess starts simulated agents in this process and waits until all are attached.
func (p *controlPlane) attachInProcess(
	ctx context.Context, count int, taken func(*cluster.Allocation),
) (s *swarm.Swarm, detach func() error, err error) {
	token, err := p.newIntroToken(ctx, count)
	if err != nil {
		return nil, nil, err
	}
	m, err := pki.Load(pki.Config{
		CA: filepath.Join(p.dir, "ca.pem"), Region: "global", Role: pki.RoleNode, AllowMissing: true, Use: "wire",
	})
	if err != nil {
		return nil, nil, err
	}
	cfg := swarm.Config{Count: count, Work: time.Hour, Taken: taken}
	for _, server := range p.servers {
		cfg.Servers = append(cfg.Servers, server.rpc)
	}
	cfg.Identity = (&enroller{servers: cfg.Servers, token: token, wire: m.Anonymous(pki.Only(pki.RoleServer))}).identity
	if s, err = swarm.New(cfg); err != nil {
		return nil, nil, err
	}
	attached, leave := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() { done <- s.Run(attached) }()
	detach = func() error {
		leave()
		return <-done
	}
	for s.Stats().Attached < count {
		if err := local.Pause(ctx); err != nil {
			return nil, nil, errors.Join(err, s.Problem(), detach())
		}
	}
	return s, detach, nil
}

// arrivals records when jobs are submitted and when agents receive their allocations.
type arrivals struct {
	mu   sync.Mutex
	sent map[string]time.Time // by job ID
	took []time.Duration      // time from submission to arrival, per allocation
	last time.Time
}

func (a *arrivals) send(job string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.sent[job] = time.Now()
}

func (a *arrivals) take(alloc *cluster.Allocation) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if sent, ok := a.sent[alloc.JobID]; ok {
		a.last = time.Now()
		a.took = append(a.took, a.last.Sub(sent))
	}
}

// schedRun is one measurement on a region.
type schedRun struct {
	*schedFlags
	*arrivals
	p    *controlPlane
	r    *bench.Report
	name string

	mu   sync.Mutex
	seen []time.Duration // time until the API listed the allocation, for sampled jobs
}

// One job in every sampleEvery is polled until the API lists its allocation.
const sampleEvery = 25

// schedClients is the number of clients that register jobs concurrently.
const schedClients = 32

// register submits the nth job. For one job in every sampleEvery, it also starts a goroutine that polls the API until
// the allocation is listed. The goroutine is added to the given WaitGroup.
func (s *schedRun) register(ctx context.Context, n int, watch *sync.WaitGroup) error {
	id := fmt.Sprintf("bench-%d", jobSerial.Add(1))
	server := s.p.servers[n%len(s.p.servers)]
	started := time.Now()
	s.send(id)
	if err := s.p.call(ctx, http.MethodPut, server, "/v1/jobs", benchJob(id, 1, "dc1"), nil); err != nil {
		return err
	}
	if n%sampleEvery == 0 {
		watch.Go(func() {
			for {
				var allocs []struct{ CreateIndex uint64 }
				err := s.p.call(ctx, http.MethodGet, server, "/v1/job/"+id+"/allocations?stale&wait=60s&index=1", "", &allocs)
				if err == nil && len(allocs) > 0 {
					s.mu.Lock()
					defer s.mu.Unlock()
					s.seen = append(s.seen, time.Since(started))
					return
				}
				if err != nil && local.Pause(ctx) != nil {
					return
				}
			}
		})
	}
	return nil
}

// reset discards the arrivals of the previous measurement.
func (s *schedRun) reset() {
	s.arrivals.mu.Lock()
	defer s.arrivals.mu.Unlock()
	clear(s.sent)
	s.took = nil
}

// wait waits until n allocations have arrived.
func (s *schedRun) wait(ctx context.Context, what string, n int) error {
	progress := cli.NewProgress(s.r.Out, s.name+" "+what, func(total int64) string {
		return fmt.Sprintf("of %d allocations", total)
	})
	for {
		s.arrivals.mu.Lock()
		have := len(s.took)
		s.arrivals.mu.Unlock()
		progress.Set(int64(have), int64(n))
		if have >= n {
			return nil
		}
		if err := local.Pause(ctx); err != nil {
			return fmt.Errorf("%d of %d allocations arrived: %w", have, n, err)
		}
	}
}

// quantiles reports p50 and p99 of two latencies. Both start when a job is submitted. One ends when an agent receives
// the allocation, and the other when the API lists the allocation.
func (s *schedRun) quantiles(what string, target bench.Goal) {
	for _, of := range []struct {
		end string
		all []time.Duration
	}{{"received", s.took}, {"shown", s.seen}} {
		if len(of.all) == 0 {
			continue
		}
		s.r.Add(bench.Figure{
			Metric: s.name + ", " + what + ": until " + of.end + ", p50", Value: ms(quantile(of.all, 50)), Unit: "ms",
		})
		s.r.Add(bench.Figure{
			Metric: s.name + ", " + what + ": until " + of.end + ", p99", Value: ms(quantile(of.all, 99)),
			Unit: "ms", Target: target,
		})
	}
}

// throughput measures the placement rate with closed-loop clients.
func (s *schedRun) throughput(ctx context.Context) error {
	s.reset()
	ctx, end := context.WithCancel(ctx)
	defer end()
	var watch sync.WaitGroup
	var jobs atomic.Int64
	started := time.Now()
	accepted, err := closedLoop(ctx, schedClients, s.Each, func(ctx context.Context, _ int) error {
		return s.register(ctx, int(jobs.Add(1)), &watch)
	})
	if err == nil {
		err = s.wait(ctx, "rate", int(jobs.Load()))
	}
	if err != nil {
		end()
	}
	watch.Wait()
	if err != nil {
		return err
	}
	n := len(s.took)
	s.r.Add(bench.Figure{Metric: s.name + ", 32 clients: accepted jobs/s", Value: accepted.perSecond, Unit: "1/s"})
	s.r.Add(bench.Figure{
		Metric: s.name + ", 32 clients: placed jobs/s", Value: float64(n) / s.last.Sub(started).Seconds(),
		Unit: "1/s", Target: bench.AtLeast(2000),
	})
	s.quantiles("32 clients", noTarget)
	return nil
}

// steady measures latency while jobs are submitted at a fixed rate.
func (s *schedRun) steady(ctx context.Context) (err error) {
	s.reset()
	ctx, end := context.WithCancel(ctx)
	defer end()
	// maxInFlight limits concurrent submissions. At the limit, jobs are submitted more slowly than requested, and the
	// report shows the actual rate.
	const maxInFlight = 512
	var watch, calls sync.WaitGroup
	slots := make(chan struct{}, maxInFlight)
	failed := make(chan error, 1)
	n := int(s.Each.Seconds() * float64(s.rate))
	started := time.Now()
	for i := range n {
		if !sleep.For(ctx, time.Until(started.Add(time.Duration(i)*time.Second/time.Duration(s.rate)))) {
			calls.Wait()
			watch.Wait()
			return ctx.Err()
		}
		slots <- struct{}{}
		calls.Go(func() {
			defer func() { <-slots }()
			if err := s.register(ctx, i, &watch); err != nil {
				select {
				case failed <- err:
				default:
				}
			}
		})
	}
	offered := float64(n) / time.Since(started).Seconds()
	calls.Wait()
	select {
	case err = <-failed:
	default:
		err = s.wait(ctx, "steady", n)
	}
	if err != nil {
		end()
	}
	watch.Wait()
	if err != nil {
		return err
	}
	what := strconv.Itoa(s.rate) + " jobs/s offered"
	s.r.Add(bench.Figure{Metric: s.name + ", " + what + ": sent", Value: offered, Unit: "1/s"})
	s.quantiles(what, bench.AtMost(1000))
	return nil
}

// array measures the placement rate for a single job with many allocations.
func (s *schedRun) array(ctx context.Context) error {
	s.reset()
	id := fmt.Sprintf("bench-%d", jobSerial.Add(1))
	s.send(id)
	started := time.Now()
	err := s.p.call(ctx, http.MethodPut, s.p.servers[0],
		"/v1/jobs", benchJobOfType(cluster.JobTypeBatch, id, s.allocs, "dc1"), nil)
	if err != nil {
		return err
	}
	if err := s.wait(ctx, "array", s.allocs); err != nil {
		return err
	}
	s.r.Add(bench.Figure{
		Metric: fmt.Sprintf("%s, one job of %d: placed allocations/s", s.name, s.allocs),
		Value:  float64(s.allocs) / s.last.Sub(started).Seconds(), Unit: "1/s", Target: bench.AtLeast(20_000),
	})
	return nil
}
