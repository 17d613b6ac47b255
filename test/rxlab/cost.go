package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/plot"
	"github.com/rxvision/rxvision/scheduler/capacity"
	"github.com/rxvision/rxvision/test/sim"
)

type costFlags struct {
	*benchFlags
	data, list, plot string
	seeds            []uint
	recorded         int
	day              sim.CostDay
}

func newBenchCost(b *benchFlags) *cobra.Command {
	c := costFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "cost",
		Short: "Simulate a day on rented nodes: GPU hours paid by the node autoscaler and by its peers",
		Long: `Runs a day of a trace in virtual time, with the real state machine, scheduler and node planner.
It compares the GPU hours paid with those of a model of nomad-autoscaler, which is tuned to keep
90 % of the CPU, memory and GPUs allocated.

The first day also runs with other settings: the planner with other values of --look-ahead and
without movable jobs, and the peer with a target of 92 % and with the 70 % of HashiCorp's example.
A moved job repeats the work since its last checkpoint, and that time is paid.

Generated days have the workload of "rxlab bench day", reduced to --percent of its size. Recorded days
replay the trace's pods with their own times. Each day follows a warm-up of 12 hours.

All nodes have one type: the first in the trace that can run every pod. A node is paid by the second,
for at least a minute, from its request to its termination. There are no quotas and no preemption.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runBenchCost(cmd.Context(), c, cmd.OutOrStdout()) },
	}
	f := cmd.Flags()
	f.StringVar(&c.data, "data", "", "directory containing a node list and pod lists")
	f.StringVar(&c.list, "list", "default", "name of the pod list in --data")
	f.UintSliceVar(&c.seeds, "seeds", []uint{101, 102, 103}, "random seeds of the generated days")
	f.IntVar(&c.recorded, "recorded", 7, "number of recorded days, taken from the end of the trace")
	f.IntVar(&c.day.Percent, "percent", 10, "size of the generated days, in percent of the trace's cluster")
	f.IntVar(&c.day.Movable, "movable", 50, "share of the training jobs that are movable, in percent")
	f.StringVar(&c.plot, "plot", "", "SVG file for a plot of cost against wait on the first day; default: none")
	f.DurationVar(&c.day.Tick, "tick", time.Minute, "interval between runs of the scheduler and of the planner")
	f.DurationVar(&c.day.Boot, "boot", 3*time.Minute, "time from the request for a node to its registration")
	f.DurationVar(&c.day.Shutdown, "shutdown", time.Minute, "time from the removal of a node to its termination")
	return cmd
}

// The curves of the plot.
const (
	curveOurs    = "rxvision"
	curveUnmoved = "rxvision, nothing movable"
	curvePeer    = "nomad-autoscaler, empty"
)

// costRun is the result of one policy on one day.
type costRun struct {
	policy, setting string
	target          bench.Goal // for the GPU hours that rxvision pays, with this policy as the peer
	*sim.CostReport
}

func (r costRun) name() string { return r.policy + ", " + r.setting }

func runBenchCost(ctx context.Context, c costFlags, out io.Writer) error {
	if c.data == "" {
		return errors.New("no trace specified: use --data DIR")
	}
	nodes, lists, _, err := scanTraceDir(c.data)
	if err != nil {
		return err
	}
	if lists[c.list] == "" {
		return fmt.Errorf("--list %q: %s has no such list", c.list, c.data)
	}
	if c.day.Trace, err = openTrace(nodes, lists[c.list]); err != nil {
		return err
	}
	days := c.day.Trace.CompleteDays()
	if limit := max(0, days-1); c.recorded < 0 || c.recorded > limit {
		return fmt.Errorf("--recorded %d: use 0 to %d for this trace", c.recorded, limit)
	}
	var generated, recorded []sim.CostDay
	for _, seed := range c.seeds {
		day := c.day
		day.Seed = uint64(seed)
		generated = append(generated, day)
	}
	for nr := days - c.recorded; nr < days; nr++ {
		day := c.day
		day.Recorded = nr
		recorded = append(recorded, day)
	}
	report := &bench.Report{Out: out}
	first, err := reportCosts(ctx, report, "generated", generated)
	if err != nil {
		return err
	}
	if c.plot != "" && first != nil {
		if err := bench.WriteFile(c.plot, drawCosts(first)); err != nil {
			return err
		}
		fmt.Fprintln(out, "plot:", c.plot)
	}
	if _, err := reportCosts(ctx, report, "recorded", recorded); err != nil {
		return err
	}
	return report.Save(c.Flags)
}

// reportCosts prints a table for each day, and adds the figures to the report. It returns the runs of the first day.
func reportCosts(ctx context.Context, report *bench.Report, kind string, days []sim.CostDay) ([]costRun, error) {
	if len(days) == 0 {
		return nil, nil
	}
	var first []costRun
	paid := bench.Figure{Metric: "cost: paid per " + kind + " day", Unit: "GPU hours"}
	wait := bench.Figure{Metric: "cost: p95 wait per " + kind + " day", Unit: "s", Target: bench.AtMost(1.2).TimesPeer()}
	for i, day := range days {
		runs, err := comparePolicies(ctx, day, i == 0)
		if err != nil {
			return nil, err
		}
		if i == 0 {
			first = runs
		}
		printCosts(report.Out, day, runs)
		paid.Value += runs[0].Paid / float64(len(days))
		paid.PeerValue += runs[1].Paid / float64(len(days))
		wait.Value += runs[0].P95Wait / float64(len(days))
		wait.PeerValue += runs[1].P95Wait / float64(len(days))
	}

	paid.Target = first[1].target
	for _, f := range []bench.Figure{paid, wait} {
		f.Peer = first[1].name()
		report.Add(f)
	}
	for _, peer := range first[2:] {
		report.Add(bench.Figure{
			Metric: "cost: paid on the first " + kind + " day", Value: first[0].Paid, Unit: "GPU hours",
			Peer: peer.name(), PeerValue: peer.Paid, Target: peer.target,
		})
	}
	return first, nil
}

// comparePolicies runs one day with rxvision's defaults and with the tuned peer. With sweep, other settings follow.
func comparePolicies(ctx context.Context, day sim.CostDay, sweep bool) (runs []costRun, err error) {
	run := func(r costRun, policy sim.NodePolicy) {
		day := day
		if r.policy != curveOurs {
			day.Movable = 0 // movable work starts on new nodes, which would raise the bill of a peer that never moves it
		}
		if err == nil {
			r.CostReport, err = day.Run(ctx, policy)
			runs = append(runs, r)
		}
	}
	ours := func(curve string, ahead time.Duration) {
		policy := capacity.DefaultPolicy()
		policy.LookAhead = ahead
		run(costRun{policy: curve, setting: fmt.Sprint(ahead.Minutes(), " min")}, &sim.Autoscaler{Policy: policy})
	}
	peer := func(curve string, percent float64, target bench.Goal) {
		run(costRun{policy: curve, setting: fmt.Sprint(percent, " %"), target: target},
			&sim.NomadAutoscaler{Target: percent, OnlyEmpty: curve == curvePeer})
	}

	ahead := capacity.DefaultPolicy().LookAhead
	ours(curveOurs, ahead)
	peer(curvePeer, 90, bench.AtMost(0.95).TimesPeer())
	if sweep {
		ours(curveOurs, 0)
		ours(curveOurs, 15*time.Minute)
		ours(curveUnmoved, ahead)
		ours(curveUnmoved, 0)
		peer(curvePeer, 92, noTarget)
		peer(curvePeer, 70, bench.AtMost(0.9).TimesPeer())
		peer("nomad-autoscaler, least_busy", 70, bench.AtMost(0.9).TimesPeer())
	}
	return runs, err
}

// drawCosts plots the GPU hours paid against the wait. It omits the settings that cost a tenth more than the first run.
func drawCosts(runs []costRun) []byte {
	curves := []string{curveOurs, curveUnmoved, curvePeer}
	colors := []string{plot.Colors[0], plot.Colors[1], plot.PeerColor}
	base := math.Floor(runs[0].Paid*0.99/100) * 100
	limit := runs[0].Paid * 1.1
	runs = slices.DeleteFunc(slices.Clone(runs), func(r costRun) bool {
		return r.Paid > limit || !slices.Contains(curves, r.policy)
	})
	slices.SortStableFunc(runs, func(a, b costRun) int { return cmp.Compare(a.MeanWait, b.MeanWait) })

	out := plot.New(2, "Cost against wait, by rxvision's look-ahead and by the peer's target")
	for i, label := range []string{"p95 wait", "mean wait"} {
		wait := func(r costRun) float64 { return []float64{r.P95Wait, r.MeanWait}[i] }
		p := plot.Panel{
			Out: out, Top: plot.Top + float64(i)*(plot.PanelHeight+plot.PanelGap),
			Title: "GPU hours paid per day", XLabel: label,
		}
		for _, r := range runs {
			p.XMax = max(p.XMax, plot.RoundUp(1.1*wait(r)))
			p.YMax = max(p.YMax, plot.RoundUp(1.1*(r.Paid-base)))
		}
		p.Axes([]float64{0, p.XMax / 4, p.XMax / 2, p.XMax * 3 / 4, p.XMax},
			func(v float64) string { return fmt.Sprintf("%.0f s", v) },
			func(v float64) string { return fmt.Sprintf("%.0f", base+v) })
		p.Legend(curves, colors, make([]string, len(curves)))
		for k, curve := range curves {
			var xs, ys []float64
			for _, r := range runs {
				if r.policy == curve {
					xs = append(xs, wait(r))
					ys = append(ys, r.Paid-base)
					p.Point(wait(r), r.Paid-base, colors[k], r.setting, len(xs) == 1 && curve != curvePeer)
				}
			}
			p.Line(xs, ys, colors[k], "")
		}
	}
	out.WriteString("</svg>\n")
	return out.Bytes()
}

func printCosts(out io.Writer, day sim.CostDay, runs []costRun) {
	name := fmt.Sprintf("seed %d", day.Seed)
	if day.Recorded > 0 {
		name = fmt.Sprintf("day %d", day.Recorded)
	}
	ours := runs[0]
	fmt.Fprintf(out, "%-35s %7s %9s %8s %6s %6s %9s %9s %9s %11s %9s\n", fmt.Sprintf("%s, %d jobs", name, ours.Jobs),
		"paid", "allocated", "repeated", "ratio", "nodes", "launches",
		"mean wait", "p95 wait", "interrupted", "unstarted")
	for _, r := range runs {
		fmt.Fprintf(out, "%-35s %7.0f %9.0f %8.1f %6.3f %6d %9d %7.0f s %7.0f s %11d %9d\n",
			r.name(), r.Paid, r.Allocated, r.Repeated, ours.Paid/r.Paid,
			r.PeakNodes, r.Launches, r.MeanWait, r.P95Wait, r.Interrupted, r.NeverStarted)
	}
	fmt.Fprintln(out)
}
