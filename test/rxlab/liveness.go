package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// livenessBench is a development platform with further agents. Each runs a batch task and a model replica.
type livenessBench struct {
	*benchFlags
	count int
	away  time.Duration

	platform *benchPlatform
	api      jsonAPI
	agents   []*proc.Process
}

func newBenchLiveness(b *benchFlags) *cobra.Command {
	l := &livenessBench{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "liveness",
		Short: "Measure what an agent's absence costs, and how soon a silent node gets no more requests",
		Long: `Starts a temporary platform with further agents, each of which runs a batch task and a model replica.
Each agent is paused, killed and restarted once. Then each is paused three times, until the gateway
drops its replica. The replica keeps running, so the gateway learns of the fault only from the servers.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return l.run(cmd.Context(), cmd.OutOrStdout()) },
	}
	cmd.Flags().IntVar(&l.count, "agents", 10, "number of agents, which all fail at about the same time")
	cmd.Flags().DurationVar(&l.away, "away", 20*time.Second, "duration of each absence")
	return cmd
}

func (l *livenessBench) run(ctx context.Context, out io.Writer) (err error) {
	if l.count < 1 {
		return fmt.Errorf("got --agents %d, want at least 1", l.count)
	}
	dir, cleanUp, err := scratchDir()
	if err != nil {
		return err
	}
	defer func() { err = cleanUp(err) }()
	if l.platform, err = l.startPlatform(ctx, dir); err != nil {
		return err
	}
	l.api = jsonAPI{http.DefaultClient, "http://" + l.platform.ServerAddr}
	l.agents = make([]*proc.Process, l.count)
	defer func() {
		stop := func(i int) error { return l.stopAgent(context.WithoutCancel(ctx), i, syscall.SIGTERM) }
		err = errors.Join(err, l.each(stop), l.platform.stop())
	}()

	// Simulated nodes keep the share of silent nodes too small for a hold.
	self, err := os.Executable()
	if err != nil {
		return err
	}
	others, err := l.platform.spawn("nodes", self,
		"bench", "nodes", "--count", strconv.Itoa(4*l.count), "--node-pool", "simulated", "--server", l.platform.rpcAddr)
	if err != nil {
		return err
	}
	defer func() {
		_, stopErr := others.Stop(context.WithoutCancel(ctx), syscall.SIGKILL, 0)
		others.Detach()
		err = errors.Join(err, stopErr)
	}()
	if err := l.deploy(ctx); err != nil {
		return err
	}
	fmt.Fprintln(out, bench.Machine())
	r := &bench.Report{Out: out}
	if err := l.measureAbsences(ctx, r); err != nil {
		return err
	}
	if err := l.measureRouting(ctx, r); err != nil {
		return err
	}
	return r.Save(l.Flags)
}

// each calls f concurrently with the index of each agent.
func (l *livenessBench) each(f func(i int) error) error {
	var all errgroup.Group
	for i := range l.count {
		all.Go(func() error { return f(i) })
	}
	return all.Wait()
}

func agentName(i int) string { return "agent-" + strconv.Itoa(i) }

// startAgent starts an agent. Unless keepTasks is set, SIGTERM also stops its tasks.
func (l *livenessBench) startAgent(i int, keepTasks bool) error {
	addr, err := freeport.Addr()
	if err != nil {
		return err
	}
	name := agentName(i)
	l.agents[i], err = l.platform.spawn(name, l.platform.rxvision, "agent", "--name", name, "--data-dir", name,
		"--server", l.platform.rpcAddr, "--http-addr", addr, "--ort-library", local.ORTLibrary(l.ort), "--raw-exec",
		"--spare-workers", "0", fmt.Sprint("--stop-tasks-on-exit=", !keepTasks))
	return err
}

func (l *livenessBench) stopAgent(ctx context.Context, i int, sig syscall.Signal) error {
	p := l.agents[i]
	if p == nil {
		return nil
	}
	l.agents[i] = nil
	defer p.Detach()
	if err := p.Signal(sig); err != nil { // Stop would also kill the tasks
		return err
	}
	_, err := p.Wait(ctx)
	return err
}

// deploy starts the agents and the jobs. The platform's own agent never fails, and also runs both tasks.
func (l *livenessBench) deploy(ctx context.Context) error {
	if err := l.each(func(i int) error { return l.startAgent(i, false) }); err != nil {
		return err
	}
	if err := l.platform.push(ctx, "fashion", filepath.Join(l.dir, local.SampleModel)); err != nil {
		return err
	}
	for name, task := range map[string][3]string{
		"train": {"batch", "raw_exec", "command = \"/bin/sleep\"\nargs = [\"3600\"]"},
		"serve": {"service", "onnx", `model = "fashion"`},
	} {
		file := filepath.Join(l.platform.DataDir, name+".nomad.hcl")
		text := fmt.Appendf(nil, `job %q {
  type = %q
  constraint { distinct_hosts = true }
  group "g" {
    count = %d
    network {
      port "http" {}
    }
    task "t" {
      driver = %q
      config {
        %s
      }
    }
  }
}`, name, task[0], l.count+1, task[1], task[2])
		if err := os.WriteFile(file, text, 0o600); err != nil {
			return err
		}
		if err := l.platform.command(ctx, "job", "run", "--detach", "--address", l.api.base, file); err != nil {
			return err
		}
	}
	return nil
}

// livenessAlloc is an entry in the list of allocations.
type livenessAlloc struct {
	ID, JobID, NodeName, ClientStatus, DesiredStatus string
	TaskStates                                       map[string]struct{ StartedAt string }
}

// settle waits until all nodes are ready and run both jobs, and returns the running allocations.
func (l *livenessBench) settle(ctx context.Context) (allocs []livenessAlloc, err error) {
	return allocs, eventually(ctx, func() error {
		var nodes []struct{ Status string }
		allocs = nil
		if err := errors.Join(l.api.call(ctx, http.MethodGet, "/v1/nodes", "", &nodes),
			l.api.call(ctx, http.MethodGet, "/v1/allocations", "", &allocs)); err != nil {
			return err
		}
		allocs = slices.DeleteFunc(allocs, func(a livenessAlloc) bool {
			return a.ClientStatus != cluster.AllocClientRunning || a.DesiredStatus != cluster.AllocDesiredRun
		})
		silent := func(n struct{ Status string }) bool { return n.Status != cluster.NodeStatusReady }
		if want := 2 * (l.count + 1); len(allocs) != want || slices.ContainsFunc(nodes, silent) {
			return fmt.Errorf("a node is not ready, or %d allocations run instead of %d", len(allocs), want)
		}
		for _, a := range allocs {
			if a.JobID == "serve" {
				if err := l.expectRouted(ctx, a.ID, true); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

// expectRouted returns an error unless the presence of a replica in the gateway's routes is as wanted.
func (l *livenessBench) expectRouted(ctx context.Context, alloc string, want bool) error {
	metadata, err := local.Get(ctx, "http://"+l.platform.GatewayAddr+"/v2/models/fashion")
	if err == nil && strings.Contains(string(metadata), alloc) != want {
		err = fmt.Errorf("the gateway routes to replica %s: %t", alloc, !want)
	}
	return err
}

// measureAbsences counts the allocations that are replaced or restarted because their agent was away.
func (l *livenessBench) measureAbsences(ctx context.Context, r *bench.Report) error {
	for _, fault := range []struct {
		name string
		sig  syscall.Signal
	}{{"paused", syscall.SIGSTOP}, {"killed", syscall.SIGKILL}, {"upgraded", syscall.SIGTERM}} {
		before, err := l.settle(ctx)
		if err != nil {
			return err
		}
		if err := l.each(func(i int) error {
			if fault.sig == syscall.SIGSTOP {
				return l.whilePaused(ctx, i, func() error { sleep.For(ctx, l.away); return nil })
			}
			err := l.stopAgent(ctx, i, fault.sig)
			sleep.For(ctx, l.away)
			return errors.Join(err, l.startAgent(i, fault.sig == syscall.SIGKILL)) // the next fault is an upgrade
		}); err != nil {
			return err
		}
		after, err := l.settle(ctx)
		if err != nil {
			return err
		}
		lost := slices.DeleteFunc(before, func(a livenessAlloc) bool {
			return slices.ContainsFunc(after, func(b livenessAlloc) bool {
				return a.ID == b.ID && a.TaskStates["t"] == b.TaskStates["t"]
			})
		})
		r.Add(bench.Figure{
			Metric: fmt.Sprintf("%d agents %s for %s: lost", l.count, fault.name, l.away),
			Value:  float64(len(lost)), Unit: "allocations", Target: bench.AtMost(0),
		})
	}
	return nil
}

// whilePaused pauses an agent in a random phase of its heartbeats, calls f, and resumes the agent.
func (l *livenessBench) whilePaused(ctx context.Context, i int, f func() error) error {
	sleep.For(ctx, rand.N(2*time.Second))
	if err := l.agents[i].Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	return errors.Join(f(), l.agents[i].Signal(syscall.SIGCONT))
}

// measureRouting measures how long the gateway keeps the replica of a silent node.
func (l *livenessBench) measureRouting(ctx context.Context, r *bench.Report) error {
	var times []time.Duration
	for range 3 {
		allocs, err := l.settle(ctx)
		if err != nil {
			return err
		}
		round := make([]time.Duration, l.count)
		if err := l.each(func(i int) error {
			at := slices.IndexFunc(allocs, func(a livenessAlloc) bool {
				return a.JobID == "serve" && a.NodeName == agentName(i)
			})
			return l.whilePaused(ctx, i, func() error {
				begin := time.Now()
				defer func() { round[i] = time.Since(begin) }()
				return eventually(ctx, func() error { return l.expectRouted(ctx, allocs[at].ID, false) })
			})
		}); err != nil {
			return err
		}
		times = append(times, round...)
	}
	slices.Sort(times)
	r.Add(bench.Milliseconds("silent node: out of the routes, median", times[len(times)/2]))
	worst := bench.Milliseconds(fmt.Sprint("silent node: out of the routes, worst of ", len(times)), times[len(times)-1])
	worst.Target = bench.AtMost(5000)
	r.Add(worst)
	return nil
}
