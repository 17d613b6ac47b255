package sim

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"

	"github.com/rxvision/rxvision/client/apitype"
)

// This file holds the workload of a lab's week. It was fixed before the fair-share policy first ran on it.
// Do not tune it to a scheduler.

const (
	weekLength  = 7 * labDay
	weekLongest = 3 * labDay
	weekLargest = 8 * weekLongest // GPU seconds of one run or sweep
)

// weekTeams lists the teams. With their models, they ask for about 85% of the GPU time.
var weekTeams = []struct {
	name           string
	people         int
	quota          int64
	demand         float64 // GPUs that its runs ask for, on average
	peak, peakHour float64 // the most replicas that its model needs, and when
}{
	{name: "vision", people: 6, quota: 12, demand: 13, peak: 4, peakHour: 14},
	{name: "speech", people: 4, quota: 10, demand: 7, peak: 2, peakHour: 19},
	{name: "search", people: 2, quota: 10, demand: 3, peak: 2, peakHour: 11},
}

// A distribution lists quantiles of a duration, from 0 to 1.
type distribution []struct{ quantile, seconds float64 }

// The times from scheduling to deletion in Alibaba's openb_pod_list_default.csv, capped at three days.
var (
	openbAnyGPU = distribution{ // 6,203 pods
		{0, 4},
		{0.1, 67},
		{0.25, 183},
		{0.5, 655},
		{0.75, 2303},
		{0.9, 7389},
		{0.95, 16994},
		{0.98, 58148},
		{0.99, 147608},
		{0.992, weekLongest},
		{1, weekLongest},
	}
	openbSeveralGPUs = distribution{ // 74 pods
		{0, 22},
		{0.1, 40},
		{0.25, 171},
		{0.5, 739},
		{0.75, 6710},
		{0.9, 68494},
		{0.95, 209987},
		{0.96, weekLongest},
		{1, weekLongest},
	}
)

// draw returns a random duration in seconds. It interpolates on a logarithmic scale.
func (d distribution) draw(rnd *rand.Rand) float64 {
	q := rnd.Float64()
	for d[1].quantile < q {
		d = d[1:]
	}
	low, high := d[0], d[1]
	return low.seconds * math.Pow(high.seconds/low.seconds, (q-low.quantile)/(high.quantile-low.quantile))
}

// WeekReport is the result of a lab's week.
type WeekReport struct {
	Items, Unfinished int // runs, and items of sweeps
	Preemptions       int

	ModelsShort float64 // hours with fewer ready replicas than needed, summed over the models

	// These are GPU hours. Idle counts free GPUs, up to the number that waiting runs ask for. Lost is the cost of
	// preemptions.
	Healthy, Allocated, Idle, Lost float64

	// NoGPUWaits holds the minutes until a run or sweep first started, if its person held no GPU at submission.
	NoGPUWaits []float64
	// LargeWait is the most hours that an 8-GPU run waited for its first start. LargeQueued includes its later waits.
	LargeWait, LargeQueued float64
}

// Week simulates a week of three teams on 32 GPUs, with or without the fair-share policy. The workload depends only on
// the seed. docs/reference/benchmark-methods.md describes it.
func Week(ctx context.Context, seed uint64, fairShare bool) (*WeekReport, error) {
	l, err := newLab(seed, fairShare, 8, 8, 8, 8)
	if err != nil {
		return nil, err
	}
	for _, team := range weekTeams {
		if err := l.addTeam(ctx, team.name, &team.quota); err != nil {
			return nil, err
		}
		needs := func() int {
			load := max(0, math.Cos(2*math.Pi*(float64(l.now)/labHour-team.peakHour)/24))
			return 1 + int(math.Round((team.peak-1)*load))
		}
		if err := l.deploy(ctx, team.name, apitype.Resources{GPUs: new(1.0)}, needs); err != nil {
			return nil, err
		}

		for budget := team.demand * weekLength; budget > labHour; {
			r, cost := weekRun(l.rnd)
			if cost > min(budget, weekLargest) {
				continue
			}
			budget -= cost
			r.team = team.name
			r.person = fmt.Sprintf("%s-%d", team.name, l.rnd.IntN(team.people))
			l.at(weekArrival(l.rnd), func(ctx context.Context) error { return l.submit(ctx, r) })
		}
	}
	for half := range int64(2) {
		l.loseNode(half*weekLength/2+l.rnd.Int64N(3*labDay), labHour+l.rnd.Int64N(7*labHour))
	}

	if err := l.runUntil(ctx, weekLength); err != nil {
		return nil, err
	}
	return l.weekReport(), l.state.Snapshot().Check()
}

// weekRun returns a random run, and the GPU seconds that it needs.
func weekRun(rnd *rand.Rand) (r *labRun, cost float64) {
	r = &labRun{gpus: 1, members: 1, resumes: rnd.IntN(3) > 0}
	items := 1
	switch percent := rnd.IntN(100); {
	case percent < 12:
		items = 8 + rnd.IntN(25)
	case percent < 18:
		r.gpus = 2
	case percent < 24:
		r.gpus = 4
	case percent < 27:
		r.gpus = 8
	case percent < 30:
		r.gpus, r.members = 4, 2
	}

	typical := openbAnyGPU.draw(rnd)
	if r.gpus > 1 {
		typical = openbSeveralGPUs.draw(rnd)
	}
	for range items {
		seconds := min(typical*(0.75+rnd.Float64()/2), weekLongest)
		r.lengths = append(r.lengths, int64(seconds))
		cost += seconds * r.size()
	}
	return r, cost
}

// weekArrival returns when a run is submitted. Four of five arrive from Monday to Friday, between 9:00 and 19:00.
func weekArrival(rnd *rand.Rand) int64 {
	if rnd.IntN(5) == 0 {
		return rnd.Int64N(weekLength)
	}
	return rnd.Int64N(5)*labDay + 9*labHour + rnd.Int64N(10*labHour)
}

func (l *lab) weekReport() *WeekReport {
	report := l.result
	report.Unfinished = len(l.items)
	for _, r := range l.runs {
		report.Items += len(r.items)
		first := slices.MinFunc(r.items, func(a, b *labItem) int { return int(a.firstWait - b.firstWait) })
		if r.heldNoGPUs {
			report.NoGPUWaits = append(report.NoGPUWaits, float64(first.firstWait)/labMinute)
		}
		if r.size() == 8 {
			report.LargeWait = max(report.LargeWait, float64(first.firstWait)/labHour)
			report.LargeQueued = max(report.LargeQueued, float64(first.waited)/labHour)
		}
	}
	return &report
}
