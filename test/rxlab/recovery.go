package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/test/swarm"
)

// recoveryFlags holds the flags of `bench recovery`.
type recoveryFlags struct {
	*benchFlags
	parts          []string
	versitygw      string
	fencing        string
	servers, nodes int
	allocs         int
	rounds, turns  int
	restoreAllocs  int
	archive        string
	nomadInterval  time.Duration
}

// recoveryParts lists the measurements in execution order.
var recoveryParts = []string{"throughput", "bytes", "loss", "restore", "nomad"}

const (
	allocsPerJob = 10
	seedCopies   = 100 // how often the restored state repeats a scheduled one
)

func newBenchRecovery(b *benchFlags) *cobra.Command {
	c := recoveryFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "recovery",
		Short: "Measure what the loss of a site costs: lost writes, promotion, shipping and restore",
		Long: `Starts an S3 server, two sites with the default settings (TLS, ACLs, fsync, metrics) and simulated
agents, which run jobs of ten allocations. --part selects the measurements:

  throughput  Writes per second with and without shipping, in turns. The standby is not running.
  bytes       Bytes in the bucket against the raw log.
  loss        Kills the active site under load, promotes the other one, and looks for every
              acknowledged write. The killed site returns as the standby. One site ships
              asynchronously and the other synchronously, so each round kills both in turn.
  restore     Time to restore a large state into fresh servers, from an archive and from the bucket.
  nomad       The loss with Nomad, killed just before its next snapshot. Requires --nomad.`,
		Example: "  rxlab bench recovery --versitygw out/tools/versitygw --part loss --rounds 2 --allocations 2000",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := c.check(); err != nil {
				return err
			}
			return c.run(cmd.Context(), cmd.OutOrStdout())
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&c.parts, "part", recoveryParts, "measurements to run")
	f.StringVar(&c.versitygw, "versitygw", "out/tools/versitygw", "path of the S3 server versitygw")
	f.StringVar(&b.nomad, "nomad", "", "nomad binary to compare with; default: none")
	f.StringVar(&c.fencing, "fencing", "manual", "the servers' --fencing: manual or strict")
	f.IntVar(&c.servers, "servers", 3, "number of servers per site")
	f.IntVar(&c.nodes, "nodes", 100, "number of simulated agents")
	f.IntVar(&c.allocs, "allocations", 100_000, "number of running allocations")
	f.IntVar(&c.rounds, "rounds", 30, "number of kills per shipping mode")
	f.IntVar(&c.turns, "turns", 100, "number of turns with shipping, and without")
	f.DurationVar(&b.Each, "each", time.Second, "duration of each turn, plus 20 % for warm-up")
	f.IntVar(&c.restoreAllocs, "restore-allocations", 1_000_000, "number of allocations in the restored state")
	f.StringVar(&c.archive, "archive", "", "archive to restore, which is created if missing; default: a temporary one")
	f.DurationVar(&c.nomadInterval, "nomad-interval", time.Minute, "time between Nomad's snapshots")
	return cmd
}

func (c *recoveryFlags) check() error {
	var errs []error
	for _, p := range c.parts {
		if !slices.Contains(recoveryParts, p) {
			errs = append(errs, fmt.Errorf("--part %q: use %s", p, strings.Join(recoveryParts, ", ")))
		}
	}
	if c.nodes < 1 || c.nodes > swarm.MaxNodes {
		errs = append(errs, fmt.Errorf("--nodes %d: use 1 to %d", c.nodes, swarm.MaxNodes))
	}
	if min(c.servers, c.rounds, c.turns) < 1 {
		errs = append(errs, errors.New("--servers, --rounds and --turns must be at least 1"))
	}
	if c.allocs < allocsPerJob || c.allocs%allocsPerJob != 0 {
		errs = append(errs, fmt.Errorf("--allocations %d: use a multiple of %d", c.allocs, allocsPerJob))
	}
	if unit := allocsPerJob * seedCopies; c.restoreAllocs < unit || c.restoreAllocs%unit != 0 {
		errs = append(errs, fmt.Errorf("--restore-allocations %d: use a multiple of %d", c.restoreAllocs, unit))
	}
	_, err := c.binary.resolve()
	return errors.Join(append(errs, err)...)
}

func (c *recoveryFlags) selected(part string) bool { return slices.Contains(c.parts, part) }

func (c *recoveryFlags) run(ctx context.Context, out io.Writer) (err error) {
	dir, cleanUp, err := scratchDir()
	if err != nil {
		return err
	}
	defer func() { err = cleanUp(err) }()
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(400) // leave as much CPU as possible to the servers
	}
	fmt.Fprintln(out, bench.Machine())
	r := &bench.Report{Out: out}
	if c.selected("throughput") || c.selected("bytes") || c.selected("loss") {
		if err := c.measureSites(ctx, r, filepath.Join(dir, "sites")); err != nil {
			return err
		}
	}
	if c.selected("restore") {
		if err := c.measureRestore(ctx, r, filepath.Join(dir, "restore")); err != nil {
			return fmt.Errorf("restore: %w", err)
		}
	}
	if c.selected("nomad") && c.nomad != "" {
		if err := c.measureNomad(ctx, r, filepath.Join(dir, "nomad")); err != nil {
			return fmt.Errorf("nomad: %w", err)
		}
	}
	return r.Save(c.Flags)
}

// measureSites fills a region and runs the selected measurements that need one.
func (c *recoveryFlags) measureSites(ctx context.Context, r *bench.Report, dir string) (err error) {
	g, err := c.startSites(ctx, dir, c.servers)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.stop(context.WithoutCancel(ctx))) }()
	both := *g.active.controlPlane
	both.servers = slices.Concat(g.active.servers, g.standby.servers)
	if g.agents, g.detach, err = both.attachInProcess(ctx, c.nodes, nil); err != nil {
		return err
	}
	if err := g.active.fill(ctx, c.allocs/allocsPerJob, allocsPerJob, r.Out); err != nil {
		return err
	}
	if c.selected("throughput") {
		if err := c.measureThroughput(ctx, r, g.active.controlPlane, filepath.Join(dir, "plain")); err != nil {
			return fmt.Errorf("throughput: %w", err)
		}
	}
	if c.selected("bytes") {
		if err := g.measureBytes(ctx, r); err != nil {
			return fmt.Errorf("bytes: %w", err)
		}
	}
	if c.selected("loss") {
		if err := c.measureLoss(ctx, r, g); err != nil {
			return fmt.Errorf("loss: %w", err)
		}
	}
	return nil
}

// measureThroughput compares a site that ships with an equally full region that does not.
func (c *recoveryFlags) measureThroughput(
	ctx context.Context, r *bench.Report, shipping *controlPlane, dir string,
) (err error) {
	plain, err := c.startControlPlane(ctx, dir, c.servers)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, plain.stop(context.WithoutCancel(ctx))) }()
	_, detach, err := plain.attachInProcess(ctx, c.nodes, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, detach()) }()
	if err := plain.fill(ctx, c.allocs/allocsPerJob, allocsPerJob, r.Out); err != nil {
		return err
	}
	rates := map[*controlPlane][]float64{}
	order := []*controlPlane{shipping, plain}
	for turn := range c.turns {
		for _, p := range order {
			s, err := closedLoop(ctx, schedClients, c.Each, p.registerAndPurge)
			if err != nil {
				return err
			}
			rates[p] = append(rates[p], 2*s.perSecond)
			if err := p.waitScheduled(ctx); err != nil { // keep its backlog out of the other region's turn
				return err
			}
		}
		slices.Reverse(order)
		fmt.Fprintf(r.Out, "turn %d: %.0f writes/s with shipping, %.0f without\n",
			turn+1, rates[shipping][turn], rates[plain][turn])
	}
	r.Add(bench.Figure{
		Metric: fmt.Sprintf("writes with shipping, %d clients, mean of %d", schedClients, c.turns), Unit: "1/s",
		Value: mean(rates[shipping]), Peer: "without shipping", PeerValue: mean(rates[plain]),
		Target: bench.AtLeast(0.95).TimesPeer(),
	})
	r.Add(bench.Figure{
		Metric: "standard error of that ratio", Value: 100 * ratioError(rates[shipping], rates[plain]), Unit: "%",
	})
	return nil
}

func mean(values []float64) (m float64) {
	for _, v := range values {
		m += v / float64(len(values))
	}
	return m
}

// ratioError returns the standard error of mean(a) / mean(b) for paired samples, or 0 for a single pair.
func ratioError(a, b []float64) float64 {
	ratio := mean(a) / mean(b)
	squares := 0.0
	for i := range a {
		residual := a[i] - ratio*b[i]
		squares += residual * residual
	}
	n := float64(len(a))
	return math.Sqrt(squares/max(n-1, 1)/n) / mean(b)
}

// waitScheduled waits until no evaluation is pending.
func (p *controlPlane) waitScheduled(ctx context.Context) error {
	return p.await(ctx, func() error {
		var pending []struct{ ID string }
		err := p.call(ctx, http.MethodGet, p.servers[0], "/v1/evaluations?status=pending&per_page=1", "", &pending)
		if err == nil && len(pending) > 0 {
			err = fmt.Errorf("evaluation %s is pending", pending[0].ID)
		}
		return err
	})
}

// measureBytes compares the bytes in the bucket with the raw log.
func (g *sites) measureBytes(ctx context.Context, r *bench.Report) error {
	var raw, segments float64
	for _, s := range g.active.servers {
		m, err := g.active.metrics(ctx, s)
		if err != nil {
			return err
		}
		raw += m["rxvision_recovery_shipped_raw_bytes_total"]
		segments += m["rxvision_recovery_shipped_bytes_total"]
	}
	if raw == 0 {
		return errors.New("no server has shipped anything")
	}
	stored, err := g.storedBytes()
	if err != nil {
		return err
	}
	r.Add(bench.Figure{Metric: "raw log", Value: raw / (1 << 20), Unit: "MiB"})
	r.Add(bench.Figure{
		Metric: "segments against the raw log", Value: 100 * segments / raw, Unit: "%", Target: bench.AtMost(35),
	})
	r.Add(bench.Figure{Metric: "whole bucket, with bases, against the raw log", Value: 100 * stored / raw, Unit: "%"})
	return nil
}

// measureLoss kills the sites in turn, and reports the lost writes and the promotion times.
func (c *recoveryFlags) measureLoss(ctx context.Context, r *bench.Report, g *sites) error {
	if err := g.active.shortenStabilization(ctx); err != nil {
		return err
	}
	ages := map[string][]time.Duration{}
	acked := map[string]int{}
	lost := map[string]int{}
	var promotions []time.Duration
	for round := range 2 * c.rounds {
		mode := g.active.mode
		l, took, err := g.failOver(ctx)
		if err != nil {
			return fmt.Errorf("kill %d: %w", round+1, err)
		}
		ages[mode] = append(ages[mode], l.age)
		acked[mode] += l.acked
		lost[mode] += l.lost
		promotions = append(promotions, took)
		fmt.Fprintf(r.Out, "kill %d of %d, %s: lost %d of %d writes, the oldest %s old; promoted in %s; "+
			"%.0f nodes marked down so far\n", round+1, 2*c.rounds, mode, l.lost, l.acked, l.age.Round(time.Millisecond),
			took.Round(time.Millisecond), g.markedDown)
		if round == 0 {
			if err := g.waitSecondBase(ctx); err != nil {
				return err
			}
		}
	}
	spread := func(what string, all []time.Duration, target bench.Goal) {
		r.Add(bench.Milliseconds(what+", median", quantile(all, 50)))
		worst := bench.Milliseconds(fmt.Sprintf("%s, worst of %d", what, len(all)), quantile(all, 100))
		worst.Target = target
		r.Add(worst)
	}
	spread("async: age of the oldest lost write", ages[modeAsync], bench.AtMost(1000))
	r.Add(bench.Figure{Metric: "sync: acknowledged", Value: float64(acked[modeSync]), Unit: "writes"})
	r.Add(bench.Figure{Metric: "sync: lost", Value: float64(lost[modeSync]), Unit: "writes", Target: bench.AtMost(0)})
	spread("promote until a write is accepted", promotions, bench.AtMost(10_000))
	r.Add(bench.Figure{
		Metric: "healthy nodes that were marked down", Value: g.markedDown, Unit: "nodes", Target: bench.AtMost(0),
	})
	return nil
}

// failOver starts the standby site, kills the active one under load, and promotes the standby. It returns the loss and
// the promotion time.
func (g *sites) failOver(ctx context.Context) (loss, time.Duration, error) {
	if err := g.waitSettled(ctx); err != nil {
		return loss{}, 0, err
	}
	if err := g.startStandby(ctx); err != nil {
		return loss{}, 0, err
	}
	victim := g.active
	w := startWriters(ctx, func(ctx context.Context, client int, id string) error {
		server := victim.servers[client%len(victim.servers)]
		return victim.call(ctx, http.MethodPut, server, "/v1/jobs", benchJob(id, 1, "dc1"), nil)
	})
	// Write for longer than the target, so that a larger loss would show, and end in any phase of the shipping.
	err := w.killAfter(ctx, 2*time.Second+rand.N(time.Second), func() error {
		var errs []error
		for _, s := range victim.servers {
			m, err := victim.metrics(ctx, s)
			errs = append(errs, err)
			g.markedDown += m[`rxvision_fleet_nodes_silent_total{status="down"}`]
		}
		for _, s := range victim.servers {
			errs = append(errs, s.proc.Signal(syscall.SIGKILL))
		}
		return errors.Join(errs...)
	})
	if err = errors.Join(err, victim.stop(ctx), victim.removeOldLogs()); err != nil {
		return loss{}, 0, err
	}
	took, err := g.promote(ctx)
	if err != nil {
		return loss{}, 0, err
	}
	var jobs []struct{ ID string }
	if err := retry(ctx, func() error {
		return g.public.call(ctx, http.MethodGet, g.public.servers[0], "/v1/jobs?prefix="+w.prefix, "", &jobs)
	}); err != nil {
		return loss{}, 0, err
	}
	return w.loss(jobs), took, nil
}

// measureRestore measures how long fresh servers take to restore a large state.
func (c *recoveryFlags) measureRestore(ctx context.Context, r *bench.Report, dir string) (err error) {
	archive := c.archive
	if archive == "" {
		archive = filepath.Join(dir, "state.snap")
	}
	if !local.FileExists(archive) {
		if err := c.createArchive(ctx, filepath.Join(dir, "seed"), archive, r.Out); err != nil {
			return err
		}
	}
	allocs, err := archivedAllocs(archive)
	if err != nil {
		return err
	}
	r.Add(bench.Figure{Metric: "restored state", Value: float64(allocs), Unit: "allocations"})
	for _, n := range slices.Compact([]int{1, c.servers}) {
		p, err := c.startControlPlane(ctx, filepath.Join(dir, fmt.Sprint("cluster-", n)), n)
		if err != nil {
			return err
		}
		if err := errors.Join(p.benchRestore(ctx, r, archive), p.stop(context.WithoutCancel(ctx))); err != nil {
			return err
		}
	}
	return c.measureBucketRestore(ctx, r, filepath.Join(dir, "sites"), archive)
}

// createArchive schedules a small state in dir, and multiplies it into an archive.
func (c *recoveryFlags) createArchive(ctx context.Context, dir, archive string, out io.Writer) error {
	p, err := c.startControlPlane(ctx, dir, 1)
	if err != nil {
		return err
	}
	seed := filepath.Join(dir, "seed.snap")
	allocs := c.restoreAllocs / seedCopies
	const allocsPerNode = 1000
	_, detach, err := p.attachInProcess(ctx, max(1, allocs/allocsPerNode), nil)
	if err == nil {
		if err = p.fill(ctx, allocs/allocsPerJob, allocsPerJob, out); err == nil {
			err = p.save(ctx, seed)
		}
		err = errors.Join(err, detach())
	}
	if err = errors.Join(err, p.stop(context.WithoutCancel(ctx))); err != nil {
		return err
	}
	return multiplyArchive(ctx, seed, archive, seedCopies)
}

// measureBucketRestore ships the state in an archive and stops the site. It then measures how long a server without
// data takes to load the state from the bucket, be promoted and accept a write.
func (c *recoveryFlags) measureBucketRestore(ctx context.Context, r *bench.Report, dir, archive string) (err error) {
	g, err := c.startSites(ctx, dir, 1)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.stop(context.WithoutCancel(ctx))) }()
	if err := g.active.restore(ctx, archive); err != nil {
		return err
	}
	if err := g.active.bootstrap(ctx); err != nil { // the restore replaced the ACL tokens
		return err
	}
	if err := g.startStandby(ctx); err != nil { // proves that the bucket holds the state
		return err
	}
	fresh := g.standby.servers[0]
	if err := g.active.kill(ctx, g.active.servers[0]); err != nil {
		return err
	}
	if err := g.standby.kill(ctx, fresh); err != nil {
		return err
	}
	if err := os.RemoveAll(filepath.Join(dir, fresh.name)); err != nil {
		return err
	}
	started := time.Now()
	if err := g.standby.start(fresh); err != nil {
		return err
	}
	if err := g.standby.await(ctx, func() error {
		return g.standby.call(ctx, http.MethodGet, fresh, "/v1/job/"+g.marker+"?stale", "", nil)
	}); err != nil {
		return err
	}
	r.Add(bench.Figure{
		Metric: "time for a new standby to load the bucket", Value: time.Since(started).Seconds(), Unit: "s",
		Target: bench.AtMost(30),
	})
	took, err := g.promote(ctx)
	if err != nil {
		return err
	}
	r.Add(bench.Figure{Metric: "time from its promotion until a write is accepted", Value: took.Seconds(), Unit: "s"})
	return nil
}

// measureNomad measures the loss of a Nomad cluster that is killed just before its next snapshot is due.
func (c *recoveryFlags) measureNomad(ctx context.Context, r *bench.Report, dir string) (err error) {
	var clusters [2]*peer
	for i := range clusters {
		own := filepath.Join(dir, fmt.Sprint(i))
		clusters[i] = nomadPeer(c.nomad)
		if err := os.MkdirAll(own, 0o700); err != nil {
			return err
		}
		if err := clusters[i].startCluster(ctx, own); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, clusters[i].stop(context.WithoutCancel(ctx))) }()
	}
	victim, spare := clusters[0], clusters[1]
	nomad := launcher{dir: dir}
	w := startWriters(ctx, func(ctx context.Context, client int, id string) error {
		return victim.put(ctx, victim.servers[client%len(victim.servers)], id, benchJob(id, 1, "dc1"))
	})
	time.Sleep(time.Second) // the snapshot must hold some of the writes
	due := time.Now().Add(c.nomadInterval)
	err = nomad.runProgram(ctx, victim.path, "operator", "snapshot", "save", "-address", victim.servers[0].base,
		"nomad.snap")
	err = errors.Join(err, w.killAfter(ctx, time.Until(due), func() error {
		var errs []error
		for _, s := range victim.servers {
			errs = append(errs, s.proc.Signal(syscall.SIGKILL))
		}
		return errors.Join(errs...)
	}))
	if err != nil {
		return err
	}
	api := jsonAPI{spare.client, spare.servers[0].base}
	if err := nomad.runProgram(ctx, spare.path, "operator", "snapshot", "restore", "-address", spare.servers[0].base,
		"nomad.snap"); err != nil {
		return err
	}
	var jobs []struct{ ID string }
	if err := eventually(ctx, func() error {
		return api.call(ctx, http.MethodGet, "/v1/jobs?prefix="+w.prefix, "", &jobs)
	}); err != nil {
		return err
	}
	l := w.loss(jobs)
	name := fmt.Sprintf("nomad %s, a snapshot every %s: ", victim.version, c.nomadInterval)
	r.Add(bench.Milliseconds(name+"age of the oldest lost write", l.age))
	r.Add(bench.Figure{Metric: name + "acknowledged", Value: float64(l.acked), Unit: "writes"})
	r.Add(bench.Figure{Metric: name + "lost", Value: float64(l.lost), Unit: "writes"})
	return nil
}

// writers registers new jobs, and records when each was acknowledged.
type writers struct {
	prefix string // of the jobs' IDs
	cancel context.CancelFunc
	done   sync.WaitGroup
	killed time.Time

	mu      sync.Mutex
	acked   map[string]time.Time // by job ID
	lastErr error
}

// Together, the writers send at most 120 writes per second.
const (
	writerCount    = 6
	writerInterval = 50 * time.Millisecond
)

// startWriters starts clients that call put until killAfter returns.
func startWriters(ctx context.Context, put func(ctx context.Context, client int, id string) error) *writers {
	w := &writers{prefix: fmt.Sprintf("loss-%d-", jobSerial.Add(1)), acked: map[string]time.Time{}}
	ctx, w.cancel = context.WithCancel(ctx)
	for client := range writerCount {
		w.done.Go(func() {
			time.Sleep(time.Duration(client) * writerInterval / writerCount)
			tick := time.NewTicker(writerInterval)
			defer tick.Stop()
			for ; ctx.Err() == nil; <-tick.C {
				id := fmt.Sprint(w.prefix, jobSerial.Add(1))
				err := put(ctx, client, id)
				w.mu.Lock()
				if err == nil {
					w.acked[id] = time.Now()
				} else if ctx.Err() == nil {
					w.lastErr = err
				}
				w.mu.Unlock()
			}
		})
	}
	return w
}

// killAfter calls kill after the delay, and then stops the writers. It fails if no write was acknowledged.
func (w *writers) killAfter(ctx context.Context, delay time.Duration, kill func() error) error {
	sleep.For(ctx, delay)
	err := kill()
	w.killed = time.Now()
	w.cancel()
	w.done.Wait()
	if len(w.acked) == 0 {
		err = errors.Join(err, errors.New("no write was acknowledged"), w.lastErr)
	}
	return err
}

// loss describes the acknowledged writes that did not survive a kill.
type loss struct {
	acked, lost int
	age         time.Duration // of the oldest lost write, at the time of the kill
}

// loss compares the acknowledged writes with the jobs that survived.
func (w *writers) loss(survivors []struct{ ID string }) loss {
	found := map[string]bool{}
	for _, job := range survivors {
		found[job.ID] = true
	}
	l := loss{acked: len(w.acked)}
	for id, at := range w.acked {
		if !found[id] {
			l.lost++
			l.age = max(l.age, w.killed.Sub(at))
		}
	}
	return l
}
