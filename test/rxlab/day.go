package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/test/sim"
)

type dayFlags struct {
	*benchFlags
	data, nodes, pods, list, json, part string
	cfg                                 sim.DayConfig
}

func newBenchDay(b *benchFlags) *cobra.Command {
	d := dayFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "day",
		Short: "Simulate one day of a cluster trace: GPU usage, wait times, preemption and fairness",
		Long: `Builds a one-day workload from the pods of a trace. The real state machine and scheduler run it
in virtual time on simulated agents. The same seed always produces the same day.

Pods are sampled from the list and submitted at their original time of day. Run times are scaled by
a common factor, and capped at 12 h, so that the jobs request --load percent of the GPU time.

LS and Guaranteed pods are serving workloads: they have priority 70 and are never preempted.
Burstable (priority 50) and BE (30) pods can be preempted after 5 minutes, with a one-minute grace period.
Pods are assigned to five namespaces by a hash of their names. The namespaces' quotas add up to
all GPUs, and unused quota can be borrowed. Half of the multi-GPU pods become gangs.
For preemptible single-GPU pods, --gangs sets the percentage.

The day is run three times: with checkpoints, without checkpoints, and as a "plain" baseline.
The baseline has no tenants, quotas or preemption; it schedules by priority, then by age.
A preempted job loses the work done since its last checkpoint. It saves nothing during the grace period.

The files use the columns of Alibaba's cluster-trace-gpu-v2023.

--part week needs no trace. It simulates a lab's week on 32 GPUs, with and without the fair-share policy,
for five seeds from --seed.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runBenchDay(cmd.Context(), d, cmd.OutOrStdout()) },
	}
	f := cmd.Flags()
	f.StringVar(&d.part, "part", "day", `workload: "day" or "week"`)
	f.StringVar(&d.data, "data", "", "directory containing a node list and pod lists")
	f.StringVar(&d.list, "list", "default", "name of the pod list in --data")
	f.StringVar(&d.nodes, "nodes", "", "node list (CSV file)")
	f.StringVar(&d.pods, "pods", "", "pod list (CSV file)")
	f.StringVar(&d.json, "json", "", "JSON file for the time series of each run; default: none")
	f.Uint64Var(&d.cfg.Seed, "seed", 42, "random seed for the workload")
	f.IntVar(&d.cfg.Jobs, "jobs", 20_000, "number of jobs submitted during the day")
	f.IntVar(&d.cfg.Load, "load", 100, "requested GPU time, in percent of capacity")
	f.IntVar(&d.cfg.Gangs, "gangs", 2,
		"percentage of preemptible single-GPU jobs that become gangs; -1 disables all gangs")
	f.DurationVar(&d.cfg.Checkpoint, "checkpoint", 10*time.Minute, "interval between checkpoints")
	f.DurationVar(&d.cfg.Tick, "tick", time.Minute, "interval between agent reports and between scheduler runs")
	return cmd
}

// dayRun is the result of simulating the day with one configuration.
type dayRun struct {
	Name   string         `json:"name"`
	Took   float64        `json:"took_s"`
	Report *sim.DayReport `json:"day"`
}

func runBenchDay(ctx context.Context, d dayFlags, out io.Writer) error {
	switch {
	case d.part == "week":
		return runBenchWeek(ctx, d, out)
	case d.part != "day":
		return fmt.Errorf(`unknown --part %q: use "day" or "week"`, d.part)
	case d.data == "" && (d.nodes == "" || d.pods == ""):
		return errors.New("no trace specified: use --nodes FILE and --pods FILE, or --data DIR")
	case d.data != "" && (d.nodes != "" || d.pods != ""):
		return errors.New("--data cannot be combined with --nodes or --pods")
	case d.cfg.Checkpoint <= 0:
		return errors.New("--checkpoint must be positive; a run without checkpoints is always included")
	case d.data != "":
		nodes, lists, _, err := scanTraceDir(d.data)
		if err != nil {
			return err
		}
		if d.nodes, d.pods = nodes, lists[d.list]; d.pods == "" {
			return fmt.Errorf("--list %q: %s has no such list", d.list, d.data)
		}
	}
	trace, err := openTrace(d.nodes, d.pods)
	if err != nil {
		return err
	}
	if d.cfg.Gangs == 0 {
		d.cfg.Gangs = -1
	}
	runs := []*dayRun{{Name: "rxvision"}, {Name: "no checkpoints"}, {Name: "plain"}}
	progress := cli.NewProgress(out, "day", func(total int64) string { return fmt.Sprintf("of %d jobs", total) })
	var mu sync.Mutex
	have := make([]int, len(runs))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(runtime.GOMAXPROCS(0))
	for i, r := range runs {
		g.Go(func() error {
			cfg := d.cfg
			start := time.Now()
			cfg.Progress = func(ended, jobs int) {
				mu.Lock()
				defer mu.Unlock()
				have[i] = ended
				done := 0
				for _, n := range have {
					done += n
				}
				progress.Set(int64(done), int64(jobs*len(runs)))
			}
			if cfg.Plain = i == 2; i == 1 {
				cfg.Checkpoint = 0
			}
			var err error
			r.Report, err = trace.Day(ctx, cfg)
			r.Took = time.Since(start).Seconds()
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	printDay(out, runs)
	b := &bench.Report{Out: out, Figures: dayFigures(runs)}
	if d.json != "" {
		text, err := json.MarshalIndent(runs, "", " ")
		if err != nil {
			return err
		}
		if err := bench.WriteFile(d.json, text); err != nil {
			return err
		}
	}
	if err := b.Save(d.Flags); err != nil {
		return err
	}
	return errors.Join(append(append(runs[0].Report.Faults, runs[1].Report.Faults...), runs[2].Report.Faults...)...)
}

func printDay(out io.Writer, runs []*dayRun) {
	first := runs[0].Report
	fmt.Fprintf(out, "%d jobs, including %d gangs, request %.1f %% of the GPU time; run times scaled by %.1f\n\n",
		first.Submitted, first.Gangs, first.Load, first.Stretch)
	row := func(what string, value func(*sim.DayReport) string) {
		fmt.Fprintf(out, "%-38s", what)
		for _, r := range runs {
			fmt.Fprintf(out, " %22s", value(r.Report))
		}
		fmt.Fprintln(out)
	}
	fmt.Fprintf(out, "%-38s", "")
	for _, r := range runs {
		fmt.Fprintf(out, " %22s", r.Name)
	}
	fmt.Fprintln(out)
	row("GPU time allocated during the day", func(r *sim.DayReport) string { return fmt.Sprintf("%.1f %%", r.Allocated) })
	row("… excluding repeated work", func(r *sim.DayReport) string { return fmt.Sprintf("%.1f %%", r.Useful) })
	row("work lost to preemption", func(r *sim.DayReport) string { return fmt.Sprintf("%.2f %%", r.Lost) })
	row("preemptions", func(r *sim.DayReport) string { return fmt.Sprint(r.Preempted) })
	waits := func(w sim.DayWaits) string {
		return fmt.Sprintf("%s / %s", shortTime(w.P50), shortTime(w.P99))
	}
	for c, name := range sim.DayClasses {
		row(fmt.Sprintf("%s wait (%d jobs), p50 / p99", name, first.Classes[c].Jobs), func(r *sim.DayReport) string {
			return waits(r.Classes[c])
		})
	}
	row("gang wait, p50 / p99", func(r *sim.DayReport) string { return waits(r.GangWaits) })
	row("fairness (Jain, 1 is best)", func(r *sim.DayReport) string { return fmt.Sprintf("%.3f", r.Jain) })
	row("time until all jobs finished", func(r *sim.DayReport) string { return r.Ended.String() })
	for i, r := range runs {
		fmt.Fprintf(out, "\n%s, in %% of the GPU time (%.0f s, %d plans)\n%-12s %8s %10s %8s %14s\n",
			r.Name, r.Took, r.Report.Plans, "tenant", "demand", "entitled", "received", "longest wait")
		for _, t := range runs[i].Report.Tenants {
			fmt.Fprintf(out, "%-12s %8.1f %10.0f %8.1f %14s\n", t.Name, t.Asked, t.Entitled, t.Got, shortTime(t.Longest))
		}
	}
}

func shortTime(seconds float64) string {
	switch {
	case seconds < 120:
		return fmt.Sprintf("%.0f s", seconds)
	case seconds < 7200:
		return fmt.Sprintf("%.0f min", seconds/60)
	}
	return fmt.Sprintf("%.1f h", seconds/3600)
}

func dayFigures(runs []*dayRun) (all []bench.Figure) {
	actual := runs[0].Report
	bare := runs[1].Report
	plain := runs[2].Report
	add := func(metric, unit string, of func(*sim.DayReport) float64) {
		all = append(all, bench.Figure{
			Metric: "day: " + metric, Value: of(actual), Unit: unit, Peer: "plain", PeerValue: of(plain),
		})
	}
	add("GPU time allocated", "%", func(r *sim.DayReport) float64 { return r.Allocated })
	add("preemptions", "", func(r *sim.DayReport) float64 { return float64(r.Preempted) })
	add("fairness", "Jain", func(r *sim.DayReport) float64 { return r.Jain })
	for c, name := range sim.DayClasses {
		add(name+" wait, p50", "s", func(r *sim.DayReport) float64 { return r.Classes[c].P50 })
		add(name+" wait, p99", "s", func(r *sim.DayReport) float64 { return r.Classes[c].P99 })
	}
	add("gang wait, p99", "s", func(r *sim.DayReport) float64 { return r.GangWaits.P99 })
	return append(all, bench.Figure{
		Metric: "day: work lost to preemption", Value: actual.Lost, Unit: "%", Peer: "no checkpoints", PeerValue: bare.Lost,
		Target: bench.AtMost(1),
	})
}
