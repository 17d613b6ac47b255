package scheduler

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func key(job string) cluster.JobKey {
	return cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: job}
}

// runGC runs the given number of full collections and returns the resulting snapshot.
func (w *world) runGC(keep Retention, times int) *state.Snapshot {
	w.t.Helper()
	steps := NewSteps(keep, uuid.NewString)
	for range times {
		for _, cmd := range steps.Collect(w.State().Snapshot(), now()) {
			w.must(cmd)
		}
	}
	return w.State().Snapshot()
}

// TestNewestFailureIsKept checks that each group's newest failed allocation is kept as long as the job, even after it
// is replaced.
func TestNewestFailureIsKept(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("web", 1, func(j *cluster.Job) {
			j.TaskGroups[0].ReschedulePolicy = &cluster.ReschedulePolicy{
				Unlimited: true, Delay: 5 * time.Second, DelayFunction: "constant",
			}
		}))
		var failed []string
		for range 3 {
			a := w.wantLive(w.agents(), "web", 1)[0]
			failed = append(failed, a.ID)
			w.report(a, cluster.AllocClientFailed, false)
			time.Sleep(6 * time.Second)
		}
		runs := w.wantLive(w.agents(), "web", 1)[0]
		time.Sleep(48 * time.Hour)
		var left []string
		for _, a := range w.settle().AllocsByJob(nil, key("web")) {
			left = append(left, a.ID)
		}
		want := []string{failed[2], runs.ID}
		slices.Sort(want)
		if !slices.Equal(left, want) {
			t.Fatalf("after two days: got allocations %v, want %v (the last failed one and the running one)", left, want)
		}
		snap := w.settle()
		if snap.Eval(nil, runs.EvalID) == nil {
			t.Error("the evaluation of a running allocation was collected")
		}
		if n := len(snap.EvalsByJob(nil, key("web"))); n != 2 {
			t.Errorf("%d evaluations are kept, want those of two allocations", n)
		}
	})
}

// TestVersionsAndNodes checks that old job versions and down nodes are collected unless they are still in use.
func TestVersionsAndNodes(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.node("n2", 0)
		w.run(service("web", 1))
		w.agents()
		w.must(&state.SetJobStability{Namespace: "default", JobID: "web", Version: 0, Stable: false})
		stuck := w.wantLive(w.settle(), "web", 1)[0]
		for i := range 10 {
			w.run(service("web", 1, command(fmt.Sprint(i)), func(j *cluster.Job) { j.TaskGroups[0].Update.MaxParallel = 2 }))
			w.settle() // the old allocation is marked to stop but keeps running
		}
		if v := w.settle().JobVersion(nil, key("web"), 0); v == nil {
			t.Fatal("a running version was collected")
		}
		w.agents()
		w.settle()
		time.Sleep(6 * time.Minute)
		snap := w.settle()
		if snap.JobVersion(nil, key("web"), stuck.JobVersion) != nil {
			t.Error("an old version was not collected after it stopped running")
		}
		if n := len(snap.JobVersions(nil, key("web"))); n != state.MaxJobVersions {
			t.Errorf("%d versions are kept", n)
		}

		on := w.wantLive(snap, "web", 1)[0].NodeID
		off := map[string]string{"n1": "n2", "n2": "n1"}[on]
		w.status(off, cluster.NodeStatusDown)
		time.Sleep(23 * time.Hour)
		if w.settle().Node(nil, off) == nil {
			t.Fatal("a node was collected too early")
		}
		time.Sleep(2 * time.Hour)
		if snap := w.settle(); snap.Node(nil, off) != nil || snap.Node(nil, on) == nil {
			t.Error("want the down node collected after a day and the ready node kept")
		}
	})
}

// TestCountLimits checks that the oldest records above a count limit are collected before they reach the age
// threshold.
func TestCountLimits(t *testing.T) {
	inWorld(t, func(w *world) {
		w.check = false
		w.node("n1", 0)
		one := func(j *cluster.Job) {
			*j.TaskGroups[0].Tasks[0].Resources = cluster.Resources{CPU: 1, MemoryMB: 1}
		}
		for i := range 3 {
			for j := range 20 {
				w.run(service(fmt.Sprintf("job%d", j), 1, one, command(fmt.Sprintf("v%d-%d", i, j))))
			}
			w.agents()
			time.Sleep(10 * time.Minute)
		}
		ended := func(snap *state.Snapshot) (allocs, evals int, oldest time.Duration) {
			for _, a := range snap.Allocs(nil, "") {
				if a.ClientTerminal() {
					allocs++
					oldest = max(oldest, now().Std().Sub(time.Unix(0, a.ModifyTime)))
				}
			}
			for _, e := range snap.Evals(nil, "") {
				if e.Terminal() {
					evals++
				}
			}
			return allocs, evals, oldest
		}
		w.lead(false)
		if n, _, _ := ended(w.settle()); n != 40 {
			t.Fatalf("%d allocations have ended, want 40", n)
		}
		snap := w.runGC(Retention{MaxEndedAllocs: 30}, 2)
		if n, _, oldest := ended(snap); n != 20 || oldest > 15*time.Minute {
			t.Errorf("kept %d finished allocations, the oldest %s old; want the 20 from the last ten minutes", n, oldest)
		}
		for j := range 20 {
			w.wantLive(snap, fmt.Sprintf("job%d", j), 1)
		}
		snap = w.runGC(Retention{MaxEndedAllocs: 1, MaxEndedEvals: 1}, 3)
		if n, _, _ := ended(snap); n != 20 {
			t.Errorf("%d finished allocations are kept, want the 20 most recent", n)
		}
		if n := len(snap.Deployments(nil, "")); n != 60 {
			t.Fatalf("%d deployments, want 60", n)
		}
		first := map[string]string{}
		for _, d := range snap.Deployments(nil, "") {
			if d.JobVersion == 0 {
				first[d.JobID] = d.ID
			}
		}
		snap = w.runGC(Retention{DeploymentGCThreshold: 48 * time.Hour, MaxEndedDeployments: 1}, 2)
		if n := len(snap.Deployments(nil, "")); n != 40 {
			t.Errorf("kept %d deployments, want each job's latest plus the most recently finished", n)
		}
		for job, id := range first {
			if snap.Deployment(nil, id) != nil {
				t.Errorf("the oldest deployment of %s is kept", job)
			}
		}

		// The per-job limit.
		for i := range 30 {
			w.run(service("web", 1, one, command(fmt.Sprint(i))))
			w.lead(true)
			w.agents()
			w.lead(false)
			w.settle()
		}
		snap = w.runGC(Retention{MaxEndedAllocsOfJob: 5}, 1)
		n := 0
		for _, a := range snap.AllocsByJob(nil, key("web")) {
			if a.ClientTerminal() {
				n++
			}
		}
		if n != 5 {
			t.Errorf("%d ended allocations of one job are kept, want 5", n)
		}
	})
}

// TestForcedCollection checks that ForceGC immediately deletes finished records and nothing else, even on a follower.
func TestForcedCollection(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.node("n2", 0)
		w.run(service("web", 1))
		w.run(service("done", 1, batch))
		w.run(service("stopped", 1))
		w.run(service("purged", 1))
		snap := w.agents()
		w.report(w.wantLive(snap, "done", 1)[0], cluster.AllocClientComplete, true)
		w.must(&state.DeregisterJob{Namespace: "default", JobID: "stopped", EvalID: uuid.NewString()})
		w.must(&state.DeregisterJob{Namespace: "default", JobID: "purged", Purge: true, EvalID: uuid.NewString()})
		snap = w.agents()
		web := w.wantLive(snap, "web", 1)[0]
		w.status(map[string]string{"n1": "n2", "n2": "n1"}[web.NodeID], cluster.NodeStatusDown)
		w.must(&state.UpsertACLTokens{Tokens: []*cluster.ACLToken{{
			AccessorID: uuid.NewString(), SecretHash: fmt.Sprintf("%064d", 1), Name: "short",
			Type:           cluster.ACLTokenManagement,
			ExpirationTime: int64(now().Add(time.Minute)),
		}}})
		w.settle()
		w.lead(false)
		time.Sleep(2 * time.Minute)
		s, err := New(Config{Store: w.memStore, Logger: testLogger(t)})
		if err != nil {
			t.Fatal(err)
		}
		if err := s.ForceGC(w.t.Context()); err != nil {
			t.Fatal(err)
		}
		snap = w.settle()
		for _, job := range []string{"done", "stopped", "purged"} {
			if snap.Job(nil, key(job)) != nil ||
				len(snap.AllocsByJob(nil, key(job)))+len(snap.EvalsByJob(nil, key(job)))+
					len(snap.JobVersions(nil, key(job))) > 0 {
				t.Errorf("job %s still has records", job)
			}
		}
		if got := w.wantLive(snap, "web", 1)[0]; got.ID != web.ID || snap.Eval(nil, web.EvalID) == nil {
			t.Error("a live record was collected")
		}
		if n := len(snap.Nodes(nil, "")); n != 1 {
			t.Errorf("%d nodes are left", n)
		}
		if n := len(snap.ACLTokens(nil, "")); n != 0 {
			t.Errorf("%d expired tokens are left", n)
		}
	})
}

// TestReapIsBounded checks that Reap commands stay small no matter how many records are collected.
func TestReapIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{newMemStore(t), t}
		w.check = false
		w.must(&state.RegisterJob{Job: service("web", 0)})
		for range 20 {
			cmd := &state.UpdateEvals{}
			for i := range 1000 {
				cmd.Evals = append(cmd.Evals, &cluster.Evaluation{
					ID: uuid.NewString(), Namespace: "default", JobID: fmt.Sprintf("job-%d", i%100),
					Status: cluster.EvalStatusComplete,
				})
			}
			w.must(cmd)
		}
		time.Sleep(2 * time.Hour)
		pages := 0
		total := 0
		steps := NewSteps(Retention{}, uuid.NewString)
		for done := false; !done; pages++ {
			var cmds []state.Command
			if cmds, done = steps.collector.page(w.State().Snapshot(), now()); done {
				break
			}
			for _, cmd := range cmds {
				r := cmd.(*state.Reap)
				if n := len(r.Evals); n > reapRecords || len(state.EncodeCommand(cmd)) > 2*reapBytes {
					t.Fatalf("a command of %d bytes deletes %d evaluations", len(state.EncodeCommand(cmd)), n)
				}
				total += len(r.Evals)
				w.must(cmd)
			}
		}
		if total != 20_000 || pages < 4 {
			t.Errorf("%d pages deleted %d evaluations", pages, total)
		}
	})
}

// TestWeekOfBatchJobs checks that no table keeps growing once garbage collection sets in. It runs 120 batch jobs an
// hour for 14 hours of virtual time, or 1,000 an hour for a week in the long tier. Some jobs fail, and nodes go down
// and come back.
func TestWeekOfBatchJobs(t *testing.T) {
	rxtest.Require(t, rxtest.NoRace) // too slow with it
	perHour := 120
	hours := 14
	if rxtest.InLongTier() {
		perHour = 1000
		hours = 7 * 24
	}
	inWorld(t, func(w *world) {
		w.check = false
		rnd := rand.New(rand.NewPCG(7, 7))
		for i := range 10 {
			w.node(fmt.Sprintf("n%d", i), 2)
		}
		var most map[string]int
		var heap, early uint64
		for hour := range hours {
			for i := range perHour {
				w.run(service(fmt.Sprintf("train-%d-%d", hour, i), 1, batch, func(j *cluster.Job) {
					*j.TaskGroups[0].Tasks[0].Resources = cluster.Resources{CPU: 10, MemoryMB: 10}
				}))
				time.Sleep(time.Hour / time.Duration(perHour))
				w.finish(rnd)
			}
			n := fmt.Sprintf("n%d", hour%10)
			w.status(n, cluster.NodeStatusDown)
			w.finish(rnd)
			w.status(n, cluster.NodeStatusReady)
			counts := w.counts()
			if hour >= 8 { // past JobGCThreshold plus one collection
				for table, n := range counts {
					if limit := most[table]*5/4 + 20; n > limit {
						t.Fatalf("hour %d: table %s has %d records, up from %d at hour 8", hour, table, n, most[table])
					}
				}
			} else {
				most = counts
			}
			if hour == 8 || hour == hours-1 {
				runtime.GC()
				var m runtime.MemStats
				runtime.ReadMemStats(&m)
				early = max(early, heap)
				heap = m.HeapAlloc
				if early > 0 && heap > 2*early+32<<20 { // allows for the stored results of 100,000 commands
					t.Errorf("the heap grew from %d to %d KiB", early>>10, heap>>10)
				}
			}
		}
		t.Logf("%d jobs in %d hours; at the end %v; heap %d KiB after 8 hours, %d KiB at the end",
			perHour*hours, hours, w.counts(), early>>10, heap>>10)
	})
}

// finish simulates nodes running all batch allocations to completion. One in ten fails.
func (w *world) finish(rnd *rand.Rand) {
	for again := true; again; {
		snap := w.settle()
		again = false
		for _, n := range snap.Nodes(nil, "") {
			if n.Silent() {
				continue
			}
			for _, a := range snap.AllocsHolding(nil, n.ID) {
				again = true
				switch {
				case a.ClientStatus == cluster.AllocClientPending:
					w.report(a, cluster.AllocClientRunning, true)
				case rnd.IntN(10) == 0:
					w.report(a, cluster.AllocClientFailed, false)
				default:
					w.report(a, cluster.AllocClientComplete, true)
				}
			}
		}
	}
}

// counts returns the number of records in each table except the table of command results.
func (w *world) counts() map[string]int {
	counts := map[string]int{}
	_ = w.State().Snapshot().Records(func(t *state.Table, _ string, _ any) error {
		if t.Name != state.TableResults {
			counts[t.Name]++
		}
		return nil
	})
	return counts
}

// TestLineageOutlivesItsJob checks that garbage collection keeps the job and allocation that produced a model
// version. The job's other allocations are collected.
func TestLineageOutlivesItsJob(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("train", 2))
		allocs := w.wantLive(w.agents(), "train", 2)
		origin := allocs[0]
		w.must(&state.CreateModelVersion{Version: &cluster.ModelVersion{
			Model: "m", Digest: "sha256:" + fmt.Sprintf("%064d", 1), Origin: &cluster.ModelOrigin{AllocID: origin.ID},
		}})
		w.must(&state.DeregisterJob{Namespace: "default", JobID: "train", EvalID: uuid.NewString()})
		w.agents()
		time.Sleep(7 * 24 * time.Hour)
		kept := func(snap *state.Snapshot, when string) {
			w.t.Helper()
			if snap.Alloc(nil, origin.ID) == nil || snap.Eval(nil, origin.EvalID) == nil ||
				snap.Job(nil, key("train")) == nil ||
				snap.JobVersion(nil, key("train"), origin.JobVersion) == nil {
				t.Errorf("%s the origin of a model was collected", when)
			}
			if n := len(snap.AllocsByJob(nil, key("train"))); n != 1 {
				t.Errorf("%s %d allocations of the job are kept, want the model's origin", when, n)
			}
		}
		kept(w.settle(), "after a week")
		kept(w.runGC(Retention{
			EvalGCThreshold: time.Nanosecond, BatchEvalGCThreshold: time.Nanosecond, JobGCThreshold: time.Nanosecond,
			MaxEndedAllocs: 1,
		}, 2), "with minimal thresholds")
	})
}

// TestEnrollmentsOfAbsentNodes covers nodes that never registered or were collected. Their enrollments must expire
// after EnrollmentRetention, even if there is nothing else to collect.
func TestEnrollmentsOfAbsentNodes(t *testing.T) {
	rxtest.Require(t, rxtest.NoRace) // too slow with it
	synctest.Test(t, func(t *testing.T) {
		w := &world{newMemStore(t), t}
		stop := startScheduler(t, w.memStore, Config{})
		hash := func(n int) string { return fmt.Sprintf("%064x", n) }
		w.must(&state.CreateIntroToken{Token: &cluster.IntroToken{
			ID: uuid.NewString(), SecretHash: hash(1), Role: cluster.RoleNode, ExpiresTime: int64(now().Add(time.Hour)),
		}})
		for i, name := range []string{"never", "gone", "here"} {
			w.must(&state.UseIntroToken{SecretHash: hash(1), Role: cluster.RoleNode, Name: name, KeyHash: hash(10 + i)})
		}
		w.node("gone", 0)
		w.node("here", 0)
		w.status("gone", cluster.NodeStatusDown)
		enrolled := func() string {
			var names []string
			for _, e := range w.settle().Enrollments(nil, "") {
				names = append(names, e.Name)
			}
			return fmt.Sprint(names)
		}
		time.Sleep(48 * time.Hour)
		if n := w.settle().Node(nil, "gone"); n != nil {
			t.Error("the node that went away was not collected")
		}
		if got := enrolled(); got != "[gone here never]" {
			t.Errorf("after two days %s are enrolled", got)
		}

		stop() // its timers would make three months slow
		time.Sleep(cluster.EnrollmentRetention)
		defer startScheduler(t, w.memStore, Config{})()
		time.Sleep(24 * time.Hour)
		if got := enrolled(); got != "[here]" {
			t.Errorf("after EnrollmentRetention %s are enrolled", got)
		}
	})
}
