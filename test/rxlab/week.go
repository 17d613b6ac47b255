package main

import (
	"context"
	"fmt"
	"io"
	"runtime"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/test/sim"
)

const weekSeeds = 5

// weeks holds one report for each seed.
type weeks []*sim.WeekReport

// weekMean returns a function that averages a value over the seeds.
func weekMean(of func(*sim.WeekReport) float64) func(weeks) float64 {
	return func(all weeks) (mean float64) {
		for _, r := range all {
			mean += of(r) / float64(len(all))
		}
		return mean
	}
}

// weekWait returns a function for a percentile of the waits of people without a GPU, in all seeds together.
func weekWait(percentile int) func(weeks) float64 {
	return func(all weeks) float64 {
		var waits []float64
		for _, r := range all {
			waits = append(waits, r.NoGPUWaits...)
		}
		slices.Sort(waits)
		return waits[len(waits)*percentile/100]
	}
}

// runBenchWeek compares a lab's week under the fair-share policy with the same week without it.
func runBenchWeek(ctx context.Context, d dayFlags, out io.Writer) error {
	on, off := make(weeks, weekSeeds), make(weeks, weekSeeds)
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(runtime.GOMAXPROCS(0))
	for fairShare, reports := range map[bool]weeks{true: on, false: off} {
		for i := range reports {
			g.Go(func() (err error) {
				reports[i], err = sim.Week(ctx, d.cfg.Seed+uint64(i), fairShare)
				return err
			})
		}
	}
	if err := g.Wait(); err != nil {
		return err
	}

	report := &bench.Report{Out: out}
	fmt.Fprintln(out, "with / without the policy, for each seed")
	add := func(metric, unit string, target bench.Goal, of func(weeks) float64) {
		fmt.Fprintf(out, "%-46s", metric)
		for i := range weekSeeds {
			fmt.Fprintf(out, " %6.1f /%6.1f", of(on[i:i+1]), of(off[i:i+1]))
		}
		fmt.Fprintln(out, "", unit)
		report.Figures = append(report.Figures, bench.Figure{
			Metric: "week: " + metric, Value: of(on), Unit: unit, Peer: "no policy", PeerValue: of(off), Target: target,
		})
	}

	var none bench.Goal
	add("models lack replicas", "h", bench.AtMost(0.1).TimesPeer(),
		weekMean(func(r *sim.WeekReport) float64 { return r.ModelsShort }))
	add("GPU time idle while runs wait", "h", bench.AtMost(0.25).TimesPeer(),
		weekMean(func(r *sim.WeekReport) float64 { return r.Idle }))
	add("wait of a person without a GPU, p50", "min", bench.AtMost(0.2).TimesPeer(), weekWait(50))
	add("wait of a person without a GPU, p90", "min", none, weekWait(90))
	add("longest wait of an 8-GPU run", "h", bench.AtMost(0.5).TimesPeer(),
		weekMean(func(r *sim.WeekReport) float64 { return r.LargeWait }))
	add("longest wait of an 8-GPU run, with requeues", "h", none,
		weekMean(func(r *sim.WeekReport) float64 { return r.LargeQueued }))
	add("GPU time lost to preemption", "%", bench.AtMost(3),
		weekMean(func(r *sim.WeekReport) float64 { return 100 * r.Lost / r.Allocated }))
	add("GPU time allocated", "%", none,
		weekMean(func(r *sim.WeekReport) float64 { return 100 * r.Allocated / r.Healthy }))
	add("preemptions", "", none, weekMean(func(r *sim.WeekReport) float64 { return float64(r.Preemptions) }))
	add("unfinished runs and items", "%", none,
		weekMean(func(r *sim.WeekReport) float64 { return 100 * float64(r.Unfinished) / float64(r.Items) }))
	return report.Save(d.Flags)
}
