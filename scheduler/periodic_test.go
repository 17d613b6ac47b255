package scheduler

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	_ "time/tzdata" // the machine may have no time zone database

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// withCron returns an option that makes a job periodic.
func withCron(cron string, change ...func(*cluster.PeriodicConfig)) func(*cluster.Job) {
	return func(j *cluster.Job) {
		batch(j)
		j.Periodic = &cluster.PeriodicConfig{Enabled: true, SpecType: cluster.PeriodicSpecCron, Spec: cron, TimeZone: "UTC"}
		for _, c := range change {
			c(j.Periodic)
		}
	}
}

func prohibitOverlap(p *cluster.PeriodicConfig) { p.ProhibitOverlap = true }

// wantLaunched checks that job "per" has exactly one child for each of the given launch times.
func (w *world) wantLaunched(times ...time.Time) {
	w.t.Helper()
	var want, got []string
	for _, at := range times {
		want = append(want, fmt.Sprintf("per/periodic-%d", at.Unix()))
	}
	for _, j := range w.settle().Children(nil, key("per")) {
		got = append(got, j.ID)
	}
	if slices.Sort(want); !slices.Equal(got, want) {
		w.t.Fatalf("at %s got children %v\nwant %v", now().Std().Format(time.DateTime), got, want)
	}
}

// complete finishes all running allocations.
func (w *world) complete() {
	for _, a := range w.agents().Allocs(nil, "") {
		if !a.ClientTerminal() {
			w.report(a, cluster.AllocClientComplete, true)
		}
	}
	w.agents()
}

func TestLaunchesOnSchedule(t *testing.T) {
	inWorld(t, func(w *world) {
		start := time.Now()
		hour := func(n int) time.Time { return start.Add(time.Duration(n) * time.Hour) }
		w.node("n1", 0)
		w.run(service("per", 1, withCron("0 * * * *")))
		time.Sleep(time.Hour - time.Second)
		w.wantLaunched()
		w.wantLive(w.settle(), "per", 0)
		time.Sleep(time.Second)
		w.wantLaunched(hour(1))
		w.wantLive(w.settle(), fmt.Sprintf("per/periodic-%d", hour(1).Unix()), 1)
		time.Sleep(2*time.Hour + 5*time.Minute)
		w.wantLaunched(hour(1), hour(2), hour(3))

		// A new schedule applies from now on. Launches missed while a job is disabled or stopped are never made up.
		w.run(service("per", 1, withCron("*/10 * * * *")))
		time.Sleep(6 * time.Minute)
		ten := hour(3).Add(10 * time.Minute)
		w.wantLaunched(hour(1), hour(2), hour(3), ten)
		w.run(service("per", 1, withCron("*/10 * * * *", func(p *cluster.PeriodicConfig) { p.Enabled = false })))
		time.Sleep(25 * time.Minute)
		w.wantLaunched(hour(1), hour(2), hour(3), ten)
		w.run(service("per", 1, withCron("0 * * * *")))
		w.must(&state.DeregisterJob{Namespace: cluster.DefaultNamespace, JobID: "per"})
		time.Sleep(3 * time.Hour)
		w.wantLaunched(hour(1), hour(2), hour(3), ten)
		w.run(service("per", 1, withCron("0 * * * *")))
		time.Sleep(time.Minute)
		w.wantLaunched(hour(1), hour(2), hour(3), ten)
		time.Sleep(time.Hour)
		w.wantLaunched(hour(1), hour(2), hour(3), ten, hour(7))
		w.must(&state.DeregisterJob{Namespace: cluster.DefaultNamespace, JobID: "per", Purge: true})
		time.Sleep(2 * time.Hour)
		w.wantLaunched(hour(1), hour(2), hour(3), ten, hour(7))
	})
}

// TestMissedLaunchesCollapse checks that a new leader launches an overdue job once. The launch carries the missed
// time, or the current time if several were missed.
func TestMissedLaunchesCollapse(t *testing.T) {
	inWorld(t, func(w *world) {
		start := time.Now()
		w.run(service("per", 1, withCron("0 * * * *")))
		w.settle()
		w.lead(false)
		time.Sleep(90 * time.Minute)
		w.wantLaunched()
		w.lead(true)
		one := start.Add(time.Hour)
		w.wantLaunched(one)
		w.lead(false)
		w.settle()
		time.Sleep(48 * time.Hour)
		w.lead(true)
		several := time.Now()
		w.wantLaunched(one, several)
		time.Sleep(29 * time.Minute)
		w.wantLaunched(one, several)
		time.Sleep(time.Minute)
		w.wantLaunched(one, several, start.Add(50*time.Hour))
	})
}

// TestTwoLeadersLaunchOnce checks that a stale leader does not cause duplicate launches.
func TestTwoLeadersLaunchOnce(t *testing.T) {
	inWorld(t, func(w *world) {
		stop := startScheduler(t, w.memStore, Config{})
		defer stop()
		start := time.Now()
		w.run(service("per", 1, withCron("*/5 * * * *")))
		time.Sleep(16 * time.Minute)
		w.wantLaunched(start.Add(5*time.Minute), start.Add(10*time.Minute), start.Add(15*time.Minute))
	})
}

func TestOverlap(t *testing.T) {
	inWorld(t, func(w *world) {
		start := time.Now()
		minutes := func(n int) time.Time { return start.Add(time.Duration(n) * time.Minute) }
		w.node("n1", 0)
		w.run(service("per", 1, withCron("*/10 * * * *", prohibitOverlap)))
		time.Sleep(35 * time.Minute)
		w.wantLaunched(minutes(10))
		w.complete()
		time.Sleep(time.Minute)
		w.wantLaunched(minutes(10)) // skipped launches are not made up
		time.Sleep(5 * time.Minute)
		w.wantLaunched(minutes(10), minutes(40))
		res := w.must(&state.LaunchJob{Namespace: cluster.DefaultNamespace, JobID: "per", EvalID: uuid.NewString()})
		if res.JobID == "" {
			t.Fatal("the manual launch created no job")
		}
		w.wantLaunched(minutes(10), minutes(40), minutes(41))
		w.agents()
		w.lead(false)
		time.Sleep(time.Hour)
		w.lead(true)
		w.wantLaunched(minutes(10), minutes(40), minutes(41)) // a new leader also skips launches while a child runs
	})
}

// TestClocksGoBack checks that a job is launched twice if its scheduled local time occurs twice. Sydney's clocks went
// from 03:00 to 02:00 on 26 March 2000.
func TestClocksGoBack(t *testing.T) {
	inWorldAt(t, time.Date(2000, 3, 24, 20, 0, 0, 0, time.UTC), func(w *world) {
		w.run(service("per", 1, withCron("30 2 * * *", func(p *cluster.PeriodicConfig) {
			p.TimeZone = "Australia/Sydney"
		})))
		first := time.Date(2000, 3, 25, 15, 30, 0, 0, time.UTC)
		time.Sleep(time.Until(first.Add(30 * time.Minute)))
		w.wantLaunched(first)
		time.Sleep(time.Hour)
		w.wantLaunched(first, first.Add(time.Hour))
		time.Sleep(time.Until(first.Add(26 * time.Hour)))
		w.wantLaunched(first, first.Add(time.Hour), first.Add(25*time.Hour))
	})
}

// TestSimultaneousLaunches checks that jobs with the same schedule are launched together, and that a job with an
// invalid schedule does not delay the others.
func TestSimultaneousLaunches(t *testing.T) {
	inWorld(t, func(w *world) {
		w.check = false
		const jobs = 3 * maxConcurrentLaunches
		for i := range jobs {
			w.run(service(fmt.Sprintf("job%d", i), 1, withCron("@hourly")))
		}
		w.run(service("odd", 1, withCron("@hourly", func(p *cluster.PeriodicConfig) { p.TimeZone = "Mars/Olympus" })))
		time.Sleep(time.Hour)
		snap := w.settle()
		for i := range jobs {
			if n := len(snap.Children(nil, key(fmt.Sprintf("job%d", i)))); n != 1 {
				t.Fatalf("job%d was launched %d times", i, n)
			}
		}
		if n := len(snap.Children(nil, key("odd"))); n != 0 {
			t.Errorf("a job with an invalid schedule was launched %d times", n)
		}
	})
}

// TestLaunchIsRetried checks that a launch succeeds once an unavailable store recovers.
func TestLaunchIsRetried(t *testing.T) {
	inWorld(t, func(w *world) {
		start := time.Now()
		var full atomic.Bool
		full.Store(true)
		w.before = func(cmd state.Command) error {
			if _, ok := cmd.(*state.LaunchJob); ok && full.Load() {
				return cluster.Errorf(cluster.CodeUnavailable, "the disk is full")
			}
			return nil
		}
		w.run(service("per", 1, withCron("@hourly")))
		time.Sleep(61 * time.Minute)
		w.wantLaunched()
		full.Store(false)
		time.Sleep(maxBackoff)
		w.wantLaunched(start.Add(time.Hour))
	})
}

// TestStepsLaunch checks that Steps launches periodic jobs as the real scheduler does.
func TestStepsLaunch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newMemStore(t)
		s.run(service("per", 1, withCron("@hourly")))
		steps := NewSteps(Retention{}, uuid.NewString)
		if cmds := steps.Watch(s.State().Snapshot(), now()); len(cmds) > 0 {
			t.Fatalf("before the due time: %+v", cmds)
		}
		due := now().Add(time.Hour)
		for range 2 {
			cmds := steps.Watch(s.State().Snapshot(), due.Add(time.Second))
			if len(cmds) != 1 || cmds[0].(*state.LaunchJob).At != int64(due) {
				t.Fatalf("after an hour: %+v", cmds)
			}
		}
		if _, err := s.Apply(context.Background(), steps.Watch(s.State().Snapshot(), due)[0]); err != nil {
			t.Fatal(err)
		}
		if cmds := steps.Watch(s.State().Snapshot(), due.Add(time.Second)); len(cmds) > 0 {
			t.Fatalf("launched twice: %+v", cmds)
		}
	})
}

// TestChildrenAreCollected checks that child jobs are collected by age or count like any batch job, while the parent
// is kept.
func TestChildrenAreCollected(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("par", 1, batch, func(j *cluster.Job) {
			j.ParameterizedJob = &cluster.ParameterizedJobConfig{Payload: cluster.PayloadOptional}
			*j.TaskGroups[0].Tasks[0].Resources = cluster.Resources{CPU: 1, MemoryMB: 1}
		}))
		dispatch := func(n int) {
			for range n {
				w.must(&state.DispatchJob{Namespace: cluster.DefaultNamespace, JobID: "par", EvalID: uuid.NewString()})
			}
		}
		want := func(children int, dead int64) {
			t.Helper()
			snap := w.settle()
			c := snap.Summary(nil, key("par")).Children
			if n := len(snap.Children(nil, key("par"))); n != children || c.Dead != dead || snap.Job(nil, key("par")) == nil {
				t.Fatalf("%d children are kept, want %d; %+v", n, children, *c)
			}
		}
		dispatch(10)
		w.complete()
		time.Sleep(time.Hour)
		dispatch(5)
		w.complete()
		dispatch(1)
		w.agents()
		want(16, 15)
		w.lead(false)
		w.runGC(Retention{MaxEndedJobs: 12}, 2)
		want(6, 15)
		w.runGC(Retention{MaxEndedJobs: 1}, 2) // keeps the running and the most recently finished children
		want(6, 15)
		w.lead(true)
		time.Sleep(5 * time.Hour)
		want(1, 15)
		w.complete()
		w.must(&state.DeregisterJob{Namespace: cluster.DefaultNamespace, JobID: "par"})
		time.Sleep(5 * time.Hour)
		if snap := w.settle(); snap.Job(nil, key("par")) != nil || len(snap.Children(nil, key("par"))) > 0 {
			t.Error("the stopped parent or its last child was not collected")
		}
	})
}
