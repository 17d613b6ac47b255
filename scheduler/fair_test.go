package scheduler

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// inNamespace returns an option that sets the job's namespace.
func inNamespace(namespace string) func(*cluster.Job) {
	return func(j *cluster.Job) { j.Namespace = namespace }
}

func meta(kv ...string) func(*cluster.Job) {
	return func(j *cluster.Job) {
		j.Meta = map[string]string{}
		for i := 0; i < len(kv); i += 2 {
			j.Meta[kv[i]] = kv[i+1]
		}
	}
}

func (s *memStore) tenants(names ...string) {
	for _, name := range names {
		s.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: name}}})
	}
}

// TestNoStarvation has one namespace flood a region of four GPUs before another submits a few jobs. As allocations
// finish, the two converge on equal shares.
func TestNoStarvation(t *testing.T) {
	inWorld(t, func(w *world) {
		w.tenants("flood", "few")
		w.node("n1", 4)
		for i := range 40 {
			w.run(service(fmt.Sprintf("f%d", i), 1, gpus(1), batch, inNamespace("flood")))
			w.settle()
		}
		w.agents()
		for i := range 6 {
			w.run(service(fmt.Sprintf("s%d", i), 1, gpus(1), batch, inNamespace("few")))
			w.settle()
		}
		w.agents()
		running := func(snap *state.Snapshot) map[string]int {
			n := map[string]int{}
			for _, a := range snap.Allocs(nil, "") {
				if !a.Terminal() {
					n[a.Namespace]++
				}
			}
			return n
		}
		if n := running(w.settle()); n["flood"] != 4 {
			t.Fatalf("running: %v", n)
		}
		for ended := 1; ended <= 4; ended++ {
			for _, a := range w.State().Snapshot().Allocs(nil, "") {
				if a.Namespace == "flood" && !a.Terminal() {
					w.report(a, cluster.AllocClientComplete, true)
					break
				}
			}
			snap := w.agents()
			if n := running(snap); n["few"] != min(ended, 2) { // the shares are equal once each namespace has two GPUs
				t.Fatalf("after %d completions: %v", ended, n)
			}
		}
	})
}

// TestPriorityBeforeShares checks that a higher priority wins even if its namespace has the larger share.
func TestPriorityBeforeShares(t *testing.T) {
	inWorld(t, func(w *world) {
		w.tenants("rich", "poor")
		w.node("n1", 2)
		w.run(service("r", 2, gpus(1), batch, inNamespace("rich")))
		w.agents()
		w.run(service("p", 1, gpus(1), batch, inNamespace("poor")))
		w.run(service("urgent", 1, gpus(1), batch, inNamespace("rich"), func(j *cluster.Job) { j.Priority = 51 }))
		w.settle()
		w.report(w.State().Snapshot().AllocsByJob(nil, cluster.JobKey{Namespace: "rich", ID: "r"})[0],
			cluster.AllocClientComplete, true)
		if n := len(w.settle().AllocsByJob(nil, cluster.JobKey{Namespace: "rich", ID: "urgent"})); n != 1 {
			t.Errorf("the urgent job has %d allocations, want 1", n)
		}
	})
}

// TestSharesDecay checks that past usage counts half as much after one half-life.
func TestSharesDecay(t *testing.T) {
	s := newMemStore(t)
	s.tenants("a")
	s.node("n1", 4)
	q := newQueue()
	e := s.run(service("j", 2, gpus(1), batch, inNamespace("a")))
	view := place.NewView(s.State().Snapshot())
	snap := s.State().Snapshot()
	r := planOne(view, snap, snap.Eval(nil, e), now(), uuid.NewString, 1)
	s.must(&state.ApplyPlans{Plans: []*cluster.Plan{r.Plan}})
	at := cluster.Time(1e18)
	share := func() float64 {
		q.updateShares(s.State().Snapshot(), at)
		return q.fair.tenant("a").share
	}
	if got := share(); math.Abs(got-1) > 1e-9 { // 0.5 for current usage plus 0.5 for the initial average
		t.Fatalf("share %v, want 1", got)
	}
	for _, a := range s.State().Snapshot().Allocs(nil, "") {
		s.report(a, cluster.AllocClientComplete, true)
	}
	if got := share(); math.Abs(got-0.5) > 1e-9 {
		t.Fatalf("share %v after the job finished, want 0.5", got)
	}
	at = at.Add(fairHalfLife)
	if got := share(); math.Abs(got-0.25) > 1e-9 {
		t.Fatalf("share %v a half-life later, want 0.25", got)
	}
	at = at.Add(100 * fairHalfLife)
	if q.updateShares(s.State().Snapshot(), at); len(q.fair.tenants) != 0 {
		t.Errorf("idle namespaces were not dropped: %v", q.fair.tenants)
	}
}

// TestQueueTakesTurns dequeues evaluations from several namespaces with random shares. They must all come out,
// ordered by highest priority, then smallest share, then age.
func TestQueueTakesTurns(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	rnd := rand.New(rand.NewPCG(seed, 3))
	q := newQueue()
	q.fair.capacity = map[string]float64{"cpu": 1000}
	q.fair.job = func(k cluster.JobKey) *cluster.Job {
		return &cluster.Job{
			TaskGroups: []*cluster.TaskGroup{
				{Count: 1, Tasks: []*cluster.Task{{Resources: &cluster.Resources{CPU: 1 + len(k.ID)}}}},
			},
		}
	}
	var open []*cluster.Evaluation
	left := map[string]*cluster.Evaluation{}
	for i := range 300 {
		e := &cluster.Evaluation{
			ID: fmt.Sprint("e", i), Namespace: fmt.Sprint("n", rnd.IntN(5)), JobID: fmt.Sprint("j", i),
			Priority:    50 + rnd.IntN(2),
			CreateIndex: uint64(i + 1), ModifyIndex: uint64(i + 1), Status: cluster.EvalStatusPending,
		}
		open = append(open, e)
		left[e.ID] = e
	}
	q.sync(readerOf(open), 0, false, 1)
	for len(left) > 0 {
		shares := map[string]float64{}
		first := map[string]*cluster.Evaluation{}
		for name, x := range q.fair.tenants {
			shares[name] = x.share
		}
		top := 0
		for _, e := range left {
			top = max(top, e.Priority)
		}
		least := math.Inf(1)
		for _, e := range left {
			if e.Priority != top {
				continue
			}
			least = min(least, shares[e.Namespace])
			if f := first[e.Namespace]; f == nil || e.CreateIndex < f.CreateIndex {
				first[e.Namespace] = e
			}
		}
		batch := q.takeReady(1)
		if len(batch) != 1 {
			t.Fatalf("nothing dequeued with %d evaluations left", len(left))
		}
		e := batch[0].eval
		if e.Priority != top || shares[e.Namespace] != least || first[e.Namespace] != e {
			t.Fatalf("%s of %s with priority %d and share %v was dequeued out of order; shares %v",
				e.ID, e.Namespace, e.Priority, shares[e.Namespace], shares)
		}
		delete(left, e.ID)
		if rnd.IntN(3) == 0 {
			q.finish(batch[0])
		}
	}
}

// TestQuotaBlocks checks that a job over its quota is blocked with Nomad's message and resumes when quota frees up.
func TestQuotaBlocks(t *testing.T) {
	inWorld(t, func(w *world) {
		limit := func(cpu int64) *state.UpsertQuotas {
			return &state.UpsertQuotas{
				Quotas: []*cluster.Quota{{Name: "q", Limits: []*cluster.QuotaLimit{{Region: "global", CPU: &cpu}}}},
			}
		}
		w.must(limit(2500))
		w.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "x", Quota: "q"}}})
		w.node("n1", 0)
		id := w.run(service("j", 4, batch, inNamespace("x")))
		snap := w.agents()
		if n := len(snap.AllocsByJob(nil, cluster.JobKey{Namespace: "x", ID: "j"})); n != 2 {
			t.Fatalf("%d allocations, want 2", n)
		}
		e := w.wantEval(snap, id, cluster.EvalStatusComplete)
		m := e.FailedTGAllocs["g"]
		if m == nil || !slices.Equal(m.QuotaExhausted, []string{"cpu exhausted (3000 needed > 2500 limit)"}) ||
			m.NodesEvaluated != 1 || m.CoalescedFailures != 1 {
			t.Fatalf("reasons: %+v", m)
		}
		if b := w.wantEval(snap, e.BlockedEval, cluster.EvalStatusBlocked); b.QuotaLimitReached != "q" {
			t.Errorf("blocked: %+v", b)
		}
		w.must(limit(3000))
		if n := len(w.agents().AllocsByJob(nil, cluster.JobKey{Namespace: "x", ID: "j"})); n != 3 {
			t.Fatalf("%d allocations with the larger quota, want 3", n)
		}
		index := w.settle().Index(nil)
		w.must(limit(3000)) // triggers a retry that fails and writes nothing
		if got := w.settle().Index(nil); got != index+1 {
			t.Errorf("index went from %d to %d", index, got)
		}
		w.report(w.settle().AllocsByJob(nil, cluster.JobKey{Namespace: "x", ID: "j"})[0], cluster.AllocClientComplete, true)
		snap = w.agents()
		if n := len(snap.AllocsByJob(nil, cluster.JobKey{Namespace: "x", ID: "j"})); n != 4 {
			t.Fatalf("%d allocations after one finished, want 4", n)
		}
		w.wantEval(snap, e.BlockedEval, cluster.EvalStatusComplete)
	})
}

// TestUpdateWithinQuota checks that a rolling update proceeds even if the quota cannot fit both versions.
func TestUpdateWithinQuota(t *testing.T) {
	inWorld(t, func(w *world) {
		cpu := int64(2000)
		w.must(&state.UpsertQuotas{
			Quotas: []*cluster.Quota{{Name: "q", Limits: []*cluster.QuotaLimit{{Region: "global", CPU: &cpu}}}},
		})
		w.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "x", Quota: "q"}}})
		w.node("n1", 0)
		w.run(service("j", 2, inNamespace("x")))
		w.agents()
		w.run(service("j", 2, inNamespace("x"), command("v1")))
		snap := w.agents()
		n := 0
		for _, a := range snap.AllocsByJob(nil, cluster.JobKey{Namespace: "x", ID: "j"}) {
			if !a.Terminal() && a.JobVersion == 1 {
				n++
			}
		}
		if n != 2 {
			t.Fatalf("%d allocations of the new version, want 2", n)
		}
	})
}

// TestChildrenWait checks the limit on concurrently running child jobs. The other children wait and report why.
func TestChildrenWait(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		parent := service("p", 1, batch, meta(cluster.MetaMaxParallel, "2"))
		parent.ParameterizedJob = &cluster.ParameterizedJobConfig{}
		w.must(&state.RegisterJob{Job: parent})
		var ids []string
		for range 5 {
			ids = append(ids, w.must(&state.DispatchJob{Namespace: "default", JobID: "p", EvalID: uuid.NewString()}).JobID)
		}
		for done := 0; done < len(ids); done++ {
			snap := w.agents()
			var children cluster.ChildrenSummary
			for _, j := range snap.Children(nil, parent.Key()) {
				switch j.Status {
				case cluster.JobStatusRunning:
					children.Running++
				case cluster.JobStatusPending:
					children.Pending++
				}
			}
			if want := int64(min(2, len(ids)-done)); children.Running != want {
				t.Fatalf("got child counts %+v after %d completions, want %d running", children, done, want)
			}
			if waiting := children.Pending; done == 0 {
				withReason := 0
				for _, e := range snap.OpenEvals(nil) {
					if e.Status == cluster.EvalStatusBlocked &&
						e.StatusDescription == `waiting for other children of job "p": 2 running, limit 2 (rx_max_parallel)` {
						withReason++
					}
				}
				if waiting != 3 || withReason != 3 {
					t.Fatalf("%d children are pending and %d have a reason, want 3 and 3", waiting, withReason)
				}
			}
			if done == 1 { // the limit outlives the parent
				w.must(&state.DeregisterJob{Namespace: "default", JobID: "p", Purge: true})
			}
			for _, a := range snap.Allocs(nil, "") {
				if !a.Terminal() {
					w.report(a, cluster.AllocClientComplete, true)
					break
				}
			}
			w.settle()
			time.Sleep(time.Millisecond) // virtual time, to cover the pause between scans
		}
	})
}

// BenchmarkFairQueue dequeues a backlog of 100,000 evaluations from 1 and from 1,000 namespaces.
func BenchmarkFairQueue(b *testing.B) {
	for _, namespaces := range []int{1, 1000} {
		b.Run(fmt.Sprint("namespaces=", namespaces), func(b *testing.B) {
			var open []*cluster.Evaluation
			for i := range 100_000 {
				open = append(open, &cluster.Evaluation{
					ID: fmt.Sprint("e", i), Namespace: fmt.Sprint("n", i%namespaces), JobID: fmt.Sprint("j", i), Priority: 50,
					CreateIndex: uint64(i + 1), ModifyIndex: uint64(i + 1), Status: cluster.EvalStatusPending,
				})
			}
			for b.Loop() {
				q := newQueue()
				q.fair.capacity = map[string]float64{"cpu": 1e9}
				q.fair.job = func(cluster.JobKey) *cluster.Job {
					return &cluster.Job{
						TaskGroups: []*cluster.TaskGroup{
							{Count: 1, Tasks: []*cluster.Task{{Resources: &cluster.Resources{CPU: 100}}}},
						},
					}
				}
				q.sync(readerOf(open), 0, false, 1)
				for q.ready.Len() > 0 {
					for _, i := range q.takeReady(maxBatch) {
						q.finish(i)
					}
				}
			}
		})
	}
}

// TestReclaimOnlyWithinQuota checks that a namespace reclaims lent capacity only up to its own quota. If it could
// preempt in order to borrow, namespaces could preempt each other forever.
func TestReclaimOnlyWithinQuota(t *testing.T) {
	inWorld(t, func(w *world) {
		w.enablePreemption()
		w.node("n1", 4)
		for _, name := range []string{"a", "b", "c"} {
			w.must(&state.UpsertQuotas{Quotas: []*cluster.Quota{{Name: name, Limits: []*cluster.QuotaLimit{{
				Region: "global", Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: 2}},
			}}}}})
			w.must(&state.UpsertNamespaces{
				Namespaces: []*cluster.Namespace{{Name: name, Quota: name, Meta: map[string]string{cluster.MetaCohort: "c"}}},
			})
		}
		preemptible := func(j *cluster.Job) { j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Reclaim: true} }
		w.run(service("own", 1, batch, gpus(1), inNamespace("a"), preemptible))
		w.run(service("loan", 3, batch, gpus(1), inNamespace("b"), preemptible))
		evicted := func() (n int) {
			for _, a := range w.agents().AllocsByJob(nil, cluster.JobKey{Namespace: "b", ID: "loan"}) {
				if a.PreemptedByAllocation != "" {
					n++
				}
			}
			return n
		}
		if n := evicted(); n != 0 {
			t.Fatalf("%d preempted before any reclaim, want 0", n)
		}
		w.run(service("wide", 1, batch, gpus(2), inNamespace("a"), preemptible))
		if n := evicted(); n != 0 {
			t.Errorf("%d preempted for a job beyond its quota, want 0", n)
		}
		w.run(service("due", 1, batch, gpus(1), inNamespace("a"), preemptible))
		if n := evicted(); n != 1 {
			t.Errorf("%d preempted for a job within its quota, want 1", n)
		}
	})
}
