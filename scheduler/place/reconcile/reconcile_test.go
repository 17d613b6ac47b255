package reconcile

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

const epoch = cluster.Time(1_800_000_000_000_000_000)

func TestRescheduleDelays(t *testing.T) {
	const base = 10 * time.Second
	for _, c := range []struct {
		function string
		delays   []time.Duration // delays of earlier reschedules
		lived    time.Duration   // time since the last reschedule
		want     time.Duration
	}{
		{"constant", nil, 0, 10 * time.Second},
		{"constant", []time.Duration{base, base, base}, time.Second, 10 * time.Second},
		{"exponential", nil, 0, 10 * time.Second},
		{"exponential", []time.Duration{base}, time.Second, 20 * time.Second},
		{"exponential", []time.Duration{base, 20 * time.Second}, time.Second, 40 * time.Second},
		{"exponential", []time.Duration{50 * time.Second}, time.Second, 60 * time.Second}, // max_delay
		{"exponential", []time.Duration{40 * time.Second}, time.Hour, 10 * time.Second},   // a long run resets the backoff
		{"fibonacci", []time.Duration{base}, time.Second, 10 * time.Second},
		{"fibonacci", []time.Duration{base, base}, time.Second, 20 * time.Second},
		{"fibonacci", []time.Duration{base, base, 20 * time.Second}, time.Second, 30 * time.Second},
		{"fibonacci", []time.Duration{60 * time.Second, base}, time.Second, 10 * time.Second}, // the backoff was just reset
	} {
		p := &cluster.ReschedulePolicy{Delay: base, DelayFunction: c.function, MaxDelay: time.Minute, Unlimited: true}
		a := &cluster.Allocation{ModifyTime: int64(epoch), RescheduleTracker: &cluster.RescheduleTracker{}}
		for _, d := range c.delays {
			a.RescheduleTracker.Events = append(a.RescheduleTracker.Events, &cluster.RescheduleEvent{
				Delay: d, RescheduleTime: int64(epoch.Add(-c.lived)),
			})
		}
		if got := nextDelay(p, a); got != c.want {
			t.Errorf("%s after %v, %s ago: got %s, want %s", c.function, c.delays, c.lived, got, c.want)
		}
	}
}

func TestRescheduleAttempts(t *testing.T) {
	at := func(ages ...time.Duration) *cluster.Allocation {
		a := &cluster.Allocation{ModifyTime: int64(epoch), RescheduleTracker: &cluster.RescheduleTracker{}}
		for _, d := range ages {
			a.RescheduleTracker.Events = append(a.RescheduleTracker.Events,
				&cluster.RescheduleEvent{RescheduleTime: int64(epoch.Add(-d))})
		}
		return a
	}
	two := &cluster.ReschedulePolicy{Attempts: 2, Interval: time.Hour, DelayFunction: "constant"}
	for i, c := range []struct {
		policy *cluster.ReschedulePolicy
		alloc  *cluster.Allocation
		want   bool
	}{
		{nil, at(), false},
		{&cluster.ReschedulePolicy{}, at(), false},
		{two, at(), true},
		{two, at(time.Minute), true},
		{two, at(2*time.Minute, time.Minute), false},
		{two, at(2*time.Hour, time.Minute), true}, // the first attempt is outside the interval
		{&cluster.ReschedulePolicy{Unlimited: true}, at(5, 4, 3, 2, 1), true},
	} {
		if _, got := nextReschedule(c.policy, c.alloc); got != c.want {
			t.Errorf("case %d: got %v, want %v", i, got, c.want)
		}
	}
	a := at(1, 2, 3, 4, 5)
	es := track(a, &cluster.RescheduleEvent{PrevAllocID: "x"}, epoch).Events
	if len(es) != cluster.MaxRescheduleEvents || es[4].PrevAllocID != "x" {
		t.Errorf("got %d events, want MaxRescheduleEvents with the new one last", len(es))
	}
	if len(a.RescheduleTracker.Events) != 5 || a.RescheduleTracker.Events[0].PrevAllocID != "" {
		t.Error("tracking changed the old allocation's events")
	}
}

func TestNameIndex(t *testing.T) {
	for name, want := range map[string]int{
		"web.g[0]": 0, "a[1].g[12]": 12, "web.g": -1, "web.g[x]": -1, "": -1, "[3": -1,
	} {
		if got := cluster.IndexOf(name); got != want {
			t.Errorf("%q: got %d, want %d", name, got, want)
		}
	}
}

// A reverted job refers to its models by version instead of by alias. That alone must not restart its tasks.
func TestPinningModelDoesNotRestart(t *testing.T) {
	job := func(config string, m cluster.ModelRef) *cluster.Job {
		g := &cluster.TaskGroup{
			Name: "g", Tasks: []*cluster.Task{{Name: "t", Driver: "onnx", Config: []byte(config), Model: &m}},
		}
		return &cluster.Job{TaskGroups: []*cluster.TaskGroup{g}}
	}
	was := job(`{"model":"m@prod","threads":2}`, cluster.ModelRef{
		Reference: "m@prod", Name: "m", Alias: "prod", Version: 1, Digest: "a",
	})
	for _, c := range []struct {
		now  *cluster.Job
		same bool
	}{
		{job(`{"model":"m:1","threads":2}`, cluster.ModelRef{Reference: "m:1", Name: "m", Version: 1, Digest: "a"}), true},
		{
			job(`{"model":"m@prod","threads":2}`, cluster.ModelRef{
				Reference: "m@prod", Name: "m", Alias: "prod", Version: 2, Digest: "b",
			}), false,
		},
		{
			job(`{"model":"m@prod","threads":3}`, cluster.ModelRef{
				Reference: "m@prod", Name: "m", Alias: "prod", Version: 1, Digest: "a",
			}), false,
		},
	} {
		if got := sameStart(was, was.TaskGroups[0], c.now, c.now.TaskGroups[0]); got != c.same {
			t.Errorf("config %s: sameStart unexpectedly returned %t", c.now.TaskGroups[0].Tasks[0].Config, got)
		}
	}
}

func TestResubmittingAfterUpgradeDoesNotRestart(t *testing.T) {
	group := func(splay *time.Duration) *cluster.TaskGroup {
		return &cluster.TaskGroup{Tasks: []*cluster.Task{{Templates: []*cluster.Template{{Splay: splay}}}}}
	}
	job := new(cluster.Job)
	if !sameStart(job, group(nil), job, group(new(5*time.Second))) {
		t.Error("the default splay restarts a task that version 0.1.0 started")
	}
	if sameStart(job, group(nil), job, group(new(time.Second))) {
		t.Error("another splay does not restart the task")
	}
}

func TestGangAttemptsAreIndexedOnce(t *testing.T) {
	job := &cluster.Job{}
	for _, name := range []string{"a", "b"} {
		job.TaskGroups = append(job.TaskGroups, &cluster.TaskGroup{
			Name: name, Gang: &cluster.Gang{}, Checkpoints: &cluster.CheckpointPolicy{},
			Meta: map[string]string{cluster.MetaRequeue: "true"},
		})
	}
	member := func(group string, index uint64) *cluster.Allocation {
		return &cluster.Allocation{
			TaskGroup: group, CreateIndex: index, NextAllocation: "next",
			ClientStatus: cluster.AllocClientFailed, Cause: cluster.CauseExit,
		}
	}
	all := []*cluster.Allocation{member("a", 1), member("a", 1), member("a", 1), member("a", 2), member("b", 1)}
	all[1].Cause = cluster.CauseHost
	all[2].ClientStatus = cluster.AllocClientLost

	r := New(nil, Input{Job: job, Allocs: all})
	for i, want := range []bool{true, true, true, false, false} {
		requeued := r.RequeueCause(all[i]) == cluster.CauseHost
		lostPeer := r.lostPeer(&Group{Spec: job.Group(all[i].TaskGroup)}, all[i])
		if requeued != want || lostPeer != want {
			t.Errorf("member %d: requeued = %v, lost a peer = %v, want %v", i, requeued, lostPeer, want)
		}

		// Another search of the job, or of the gang, would find nothing.
		r.in.Allocs = nil
		all[2].ClientStatus = cluster.AllocClientFailed
	}
}
