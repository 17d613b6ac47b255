package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// benchState builds a large state and measures its cost to the servers. It either restores an archive, or registers
// jobs through the API and runs them on simulated agents.
func benchState(ctx context.Context, c controlFlags, r *bench.Report, dir string) (err error) {
	allocs := c.jobs * c.perJob
	if c.archive != "" {
		if allocs, err = archivedAllocs(c.archive); err != nil {
			return err
		}
	}
	p, err := c.startControlPlane(ctx, dir, 3)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(context.WithoutCancel(ctx))) }()
	empty, err := p.metrics(ctx, p.servers[0])
	if err != nil {
		return err
	}
	detach := func() error { return nil }
	if c.archive != "" {
		err = p.benchRestore(ctx, r, c.archive)
	} else {
		if detach, err = p.attach(ctx, c.nodes); err != nil {
			return err
		}
		detach = sync.OnceValue(detach)
		defer func() { err = errors.Join(err, detach()) }()
		started := time.Now()
		if err := p.fill(ctx, c.jobs, c.perJob, r.Out); err != nil {
			return err
		}
		r.Add(bench.Figure{
			Metric: fmt.Sprintf("%d jobs registered and %d allocations running", c.jobs, allocs),
			Value:  time.Since(started).Seconds(), Unit: "s",
		})
	}
	if err != nil {
		return err
	}
	for _, s := range p.servers {
		m, err := p.metrics(ctx, s)
		if err != nil {
			return err
		}
		heap := m["go_gc_heap_live_bytes"] - empty["go_gc_heap_live_bytes"]
		r.Add(bench.Figure{
			Metric: s.name + ": live heap per allocation", Value: heap / float64(allocs), Unit: "B",
			Target: bench.AtMost(2048),
		})
		r.Add(bench.Figure{
			Metric: s.name + ": resident memory", Value: m["process_resident_memory_bytes"] / (1 << 20), Unit: "MiB",
		})
	}
	saved := filepath.Join(dir, "state.snap")
	if err := p.benchSave(ctx, c, r, saved); err != nil {
		return err
	}
	if err := detach(); err != nil {
		return err
	}
	if err := p.benchRestart(ctx, r); err != nil || c.archive != "" {
		return err
	}
	if err := p.stop(ctx); err != nil {
		return err
	}
	q, err := c.startControlPlane(ctx, filepath.Join(dir, "fresh"), 3)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, q.stop(context.WithoutCancel(ctx))) }()
	return q.benchRestore(ctx, r, saved)
}

// archivedAllocs validates an archive and returns the number of allocations in it.
func archivedAllocs(path string) (int, error) {
	in, err := snapshot.Inspect(path)
	if err == nil {
		err = in.Fault
	}
	if err == nil && in.Kind != snapshot.KindArchive {
		err = errors.New("file is an internal server snapshot, not an archive; create one with: " +
			"rxvision snapshot save FILE")
	}
	if err != nil {
		return 0, fmt.Errorf("--archive %s: %w", path, err)
	}
	debug.FreeOSMemory() // leave the memory to the servers
	for _, t := range in.Tables {
		if t.Name == state.TableAllocs && t.Records > 0 {
			return t.Records, nil
		}
	}
	return 0, fmt.Errorf("--archive %s: contains no allocations to measure", path)
}

// benchSave measures how saving an archive affects write latency. It measures once during a save, and then for equally
// long without a save. Each phase is divided into short windows, and benchSave reports the highest p99 among them.
func (p *controlPlane) benchSave(ctx context.Context, c controlFlags, r *bench.Report, path string) error {
	worst := func(of time.Duration) (time.Duration, error) {
		s, err := closedLoop(ctx, 8, c.Each, func(ctx context.Context, client int) error {
			job := benchJob(fmt.Sprintf("bench-%d", jobSerial.Add(1)), 1, "nowhere")
			return retry(ctx, func() error {
				return p.call(ctx, http.MethodPut, p.servers[client%len(p.servers)], "/v1/jobs", job, nil)
			})
		})
		return max(of, s.p99), err
	}
	if _, err := worst(0); err != nil { // warm-up
		return err
	}
	saved := make(chan error, 1)
	started := time.Now()
	var took time.Duration
	go func() {
		err := p.save(ctx, path)
		took = time.Since(started)
		saved <- err
	}()
	var during, quiet time.Duration
	windows := 0
	for done := false; !done; windows++ {
		var err error
		if during, err = worst(during); err != nil {
			return errors.Join(err, <-saved)
		}
		select {
		case err := <-saved:
			if err != nil {
				return err
			}
			done = true
		default:
		}
	}
	for range windows {
		var err error
		if quiet, err = worst(quiet); err != nil {
			return err
		}
	}
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	r.Add(bench.Figure{Metric: "archive saved", Value: took.Seconds(), Unit: "s"})
	r.Add(bench.Figure{Metric: "archive size", Value: float64(info.Size()) / (1 << 20), Unit: "MiB"})
	r.Add(bench.Figure{
		Metric: "write p99 during the save, 8 clients", Value: ms(during), Unit: "ms", Peer: "baseline",
		PeerValue: ms(quiet), Target: bench.AtMost(2).TimesPeer(),
	})
	return nil
}

// benchRestart kills a follower and measures how long it takes to restart and catch up.
func (p *controlPlane) benchRestart(ctx context.Context, r *bench.Report) error {
	leader, err := p.leader(ctx)
	if err != nil {
		return err
	}
	s := p.servers[slices.IndexFunc(p.servers, func(s *benchServer) bool { return s != leader })]
	if err := p.kill(ctx, s); err != nil {
		return err
	}
	started := time.Now()
	if err := p.start(s); err != nil {
		return err
	}
	if err := p.waitCaughtUp(ctx); err != nil {
		return err
	}
	r.Add(bench.Figure{
		Metric: "time for a server to restart and catch up", Value: time.Since(started).Seconds(), Unit: "s",
	})
	return nil
}

// benchRestore measures how long it takes to restore an archive.
func (p *controlPlane) benchRestore(ctx context.Context, r *bench.Report, archive string) error {
	before, err := p.cpuTimes(ctx)
	if err != nil {
		return err
	}
	started := time.Now()
	if err := p.restore(ctx, archive); err != nil {
		return err
	}
	if err := p.bootstrap(ctx); err != nil { // the restore replaced the ACL tokens
		return err
	}
	if err := p.waitCaughtUp(ctx); err != nil {
		return err
	}
	r.Add(bench.Figure{
		Metric: fmt.Sprintf("time to restore an archive into a new cluster of %d", len(p.servers)),
		Value:  time.Since(started).Seconds(), Unit: "s", Target: bench.AtMost(30),
	})
	after, err := p.cpuTimes(ctx)
	if err != nil {
		return err
	}
	for i, s := range p.servers {
		r.Add(bench.Figure{Metric: s.name + ": CPU time of the restore", Value: (after[i] - before[i]).Seconds(), Unit: "s"})
	}
	return nil
}

// fillPrefix starts the ID of every job that fill registers.
const fillPrefix = "fill-"

// fill registers the jobs and waits until all their allocations are running.
func (p *controlPlane) fill(ctx context.Context, jobs, perJob int, out io.Writer) error {
	const clients = 16
	next := make(chan int)
	failed := make(chan error, clients)
	done := make(chan struct{})
	fillCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	for i := range clients {
		go func() {
			for k := range next {
				job := benchJob(fillPrefix+strconv.Itoa(k), perJob, "dc1")
				err := retry(fillCtx, func() error {
					return p.call(fillCtx, http.MethodPut, p.servers[i%len(p.servers)], "/v1/jobs", job, nil)
				})
				if err != nil {
					failed <- err
					cancel()
					return
				}
			}
			done <- struct{}{}
		}()
	}
	for k := range jobs {
		select {
		case next <- k:
		case err := <-failed:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
		if k%500 == 0 {
			fmt.Fprintf(out, "\r%d of %d jobs registered   ", k, jobs)
		}
	}
	close(next)
	for range clients {
		select {
		case <-done:
		case err := <-failed:
			return err
		}
	}
	fmt.Fprintln(out)
	for k := range jobs {
		for {
			var summary struct {
				Summary map[string]struct{ Running int }
			}
			path := fmt.Sprintf("/v1/job/%s%d/summary?stale", fillPrefix, k)
			if err := p.call(ctx, http.MethodGet, p.servers[k%len(p.servers)], path, "", &summary); err != nil {
				return err
			}
			if summary.Summary["g"].Running == perJob {
				break
			}
			if err := local.Pause(ctx); err != nil {
				return err
			}
		}
		if k%500 == 0 {
			fmt.Fprintf(out, "\r%d of %d jobs running   ", k, jobs)
		}
	}
	fmt.Fprintln(out)
	return nil
}

// scrape requests all of a server's metrics. The caller must close the body.
func (p *controlPlane) scrape(ctx context.Context, s *benchServer) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+s.http+"/v1/metrics?format=prometheus", nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("X-Nomad-Token", p.token)
	return p.client.Do(req)
}

// metrics scrapes a server's metrics. Metrics without labels are keyed by name.
func (p *controlPlane) metrics(ctx context.Context, s *benchServer) (map[string]float64, error) {
	resp, err := p.scrape(ctx, s)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	out := map[string]float64{}
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		if name, value, ok := strings.Cut(lines.Text(), " "); ok && !strings.HasPrefix(name, "#") {
			if v, err := strconv.ParseFloat(value, 64); err == nil {
				out[name] = v
			}
		}
	}
	return out, lines.Err()
}

// save writes an archive of the state to a file.
func (p *controlPlane) save(ctx context.Context, path string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+p.servers[0].http+"/v1/operator/snapshot", nil)
	if err != nil {
		return err
	}
	req.Header.Set("X-Nomad-Token", p.token)
	resp, err := p.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	_, err = io.Copy(f, resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = errors.New(resp.Status)
	}
	if err == nil {
		err = f.Sync() // keep writeback from slowing down later measurements
	}
	return errors.Join(err, f.Close())
}

func (p *controlPlane) restore(ctx context.Context, path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	req, err := http.NewRequestWithContext(ctx, http.MethodPut, "https://"+p.servers[0].http+"/v1/operator/snapshot", f)
	if err != nil {
		return err
	}
	req.Header.Set("X-Nomad-Token", p.token)
	resp, err := p.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, response)
	}
	return err
}

// waitCaughtUp waits until all servers report the same applied index.
func (p *controlPlane) waitCaughtUp(ctx context.Context) error {
	for {
		indexes := map[string]bool{}
		for _, s := range p.servers {
			var self struct {
				Stats struct {
					Raft struct {
						AppliedIndex string `json:"applied_index"`
					} `json:"raft"`
				} `json:"stats"`
			}
			if p.call(ctx, http.MethodGet, s, "/v1/agent/self", "", &self) != nil {
				indexes[s.name] = true
				continue
			}
			indexes[self.Stats.Raft.AppliedIndex] = true
		}
		if len(indexes) == 1 {
			return nil
		}
		if err := local.Pause(ctx); err != nil {
			return err
		}
	}
}

// registerAndPurge registers a job and purges it again, so that the state does not grow.
func (p *controlPlane) registerAndPurge(ctx context.Context, client int) error {
	id := fmt.Sprintf("brief-%d", jobSerial.Add(1))
	server := p.servers[client%len(p.servers)]
	for _, w := range []struct{ method, path, body string }{
		{http.MethodPut, "/v1/jobs", benchJob(id, 1, "dc1")}, {http.MethodDelete, "/v1/job/" + id + "?purge=true", ""},
	} {
		if err := retry(ctx, func() error { return p.call(ctx, w.method, server, w.path, w.body, nil) }); err != nil {
			return err
		}
	}
	return nil
}

// benchCalm keeps three servers under full load and counts leader changes and nodes that are taken for silent.
// There should be none.
func benchCalm(ctx context.Context, c controlFlags, r *bench.Report, dir string) (err error) {
	p, err := c.startControlPlane(ctx, dir, 3)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(context.WithoutCancel(ctx))) }()
	detach, err := p.attach(ctx, c.nodes)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, detach()) }()
	term := func() (uint64, error) {
		var self struct {
			Stats struct{ Raft struct{ Term string } }
		}
		if err := p.call(ctx, http.MethodGet, p.servers[0], "/v1/agent/self", "", &self); err != nil {
			return 0, err
		}
		return strconv.ParseUint(self.Stats.Raft.Term, 10, 64)
	}
	before, err := term()
	if err != nil {
		return err
	}
	s, err := closedLoop(ctx, 32, c.calm, p.registerAndPurge)
	if err != nil {
		return err
	}
	after, err := term()
	if err != nil {
		return err
	}
	r.Add(bench.Figure{
		Metric: fmt.Sprintf("leader changes in %s of full load, %d agents", c.calm, c.nodes),
		Value:  float64(after - before), Unit: "", Target: bench.AtMost(0),
	})
	r.Add(bench.Figure{Metric: "jobs registered and purged per second", Value: s.perSecond, Unit: "1/s"})
	for _, status := range []string{cluster.NodeStatusDisconnected, cluster.NodeStatusDown} {
		marked := bench.Figure{Metric: "healthy nodes marked " + status, Unit: "nodes", Target: bench.AtMost(0)}
		for _, server := range p.servers {
			m, err := p.metrics(ctx, server)
			if err != nil {
				return err
			}
			marked.Value += m[fmt.Sprintf("rxvision_fleet_nodes_silent_total{status=%q}", status)]
		}
		r.Add(marked)
	}
	return nil
}
