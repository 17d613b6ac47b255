package state

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

// Reap never deletes live records, current versions or nodes with allocations.
func TestReapKeepsLiveRecords(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	idle := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	h.must(&RegisterNode{Node: idle})
	a, _ := h.place(testJob("a", 1), n, nil)
	k := a.JobKey()
	for i := range 3 {
		j := testJob("a", 1)
		j.TaskGroups[0].Tasks[0].Config = json.RawMessage(fmt.Sprintf(`{"command":"%d"}`, i))
		h.must(&RegisterJob{Job: j, EvalID: h.id()})
	}
	h.must(&UpdateNodeStatus{
		Updates: []NodeStatusUpdate{
			{NodeID: n.ID, Status: cluster.NodeStatusDown}, {NodeID: idle.ID, Status: cluster.NodeStatusDown},
		},
	})
	all := &Reap{Jobs: []cluster.JobKey{k}, Allocs: []string{a.ID}, Nodes: []string{n.ID, idle.ID, "none"}}
	for v := range uint64(5) {
		all.Versions = append(all.Versions, JobVersionKey{k.Namespace, k.ID, v})
	}
	h.must(all)
	s := h.Snapshot()
	if s.Alloc(nil, a.ID) == nil || s.Job(nil, k) == nil || s.Node(nil, n.ID) == nil {
		t.Error("a live record was deleted")
	}
	if s.Node(nil, idle.ID) != nil {
		t.Error("an empty down node was not deleted")
	}
	var versions []uint64
	for _, v := range s.JobVersions(nil, k) {
		versions = append(versions, v.Version)
	}
	if !slices.Equal(versions, []uint64{3, 0}) { // the current and the running version
		t.Errorf("got versions %v, want [3 0]", versions)
	}
}

// Records beyond MaxReapedPerJob outlive their job, but can still be found and reaped.
func TestReapLimitPerJob(t *testing.T) {
	h := newHarness(t)
	j := testJob("big", 1)
	h.must(&RegisterJob{Job: j})
	evals := &UpdateEvals{}
	for range MaxReapedPerJob + 10 {
		evals.Evals = append(evals.Evals, &cluster.Evaluation{
			ID: h.id(), Namespace: "default", JobID: "big", Status: cluster.EvalStatusComplete,
		})
	}
	h.must(evals)
	h.must(&DeregisterJob{Namespace: "default", JobID: "big"})
	h.must(&Reap{Jobs: []cluster.JobKey{j.Key()}})
	left := h.Snapshot().EvalsByJob(nil, j.Key())
	if len(left) != 10 || h.Snapshot().Job(nil, j.Key()) != nil {
		t.Fatalf("got %d remaining evaluations, want 10 and no job", len(left))
	}
	k, ok := h.Snapshot().NextJobKey(cluster.JobKey{})
	if !ok || k != j.Key() {
		t.Fatalf("NextJobKey = %v, %v; want the reaped job", k, ok)
	}
	rest := &Reap{}
	for _, e := range left {
		rest.Evals = append(rest.Evals, e.ID)
	}
	h.must(rest)
	if k, ok := h.Snapshot().NextJobKey(cluster.JobKey{}); ok {
		t.Errorf("records of %v remain", k)
	}
}

func TestWalkByJob(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	var want []string
	for _, id := range []string{"a", "a/b", "a b", "aa", "b", "é", "\xf4\x8f\xbf\xbf"} {
		h.place(testJob(id, 1), n, nil)
		want = append(want, id)
	}
	h.must(&DeregisterJob{Namespace: "default", JobID: "aa", Purge: true}) // its allocation remains
	slices.Sort(want)
	var got []string
	for k, ok := h.Snapshot().NextJobKey(cluster.JobKey{}); ok; k, ok = h.Snapshot().NextJobKey(k) {
		got = append(got, k.ID)
	}
	if !slices.Equal(got, want) {
		t.Errorf("walked %q, want %q", got, want)
	}
}

// A model's origin is verified. Its allocation, job version and evaluation survive both reaping and purging.
func TestLineageIsRetained(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	a, _ := h.place(testJob("train", 1), n, nil)
	other, _ := h.place(testJob("other", 1), n, nil)
	k := a.JobKey()
	push := func(digest string, o *cluster.ModelOrigin) Result {
		return h.do(&CreateModelVersion{
			Version: &cluster.ModelVersion{Model: "m", Digest: "sha256:" + fmt.Sprintf("%064s", digest), Origin: o},
		})
	}
	for name, c := range map[string]struct {
		o    *cluster.ModelOrigin
		code cluster.Code
	}{
		"unknown job":        {&cluster.ModelOrigin{JobID: "nope"}, cluster.CodeNotFound},
		"unknown allocation": {&cluster.ModelOrigin{AllocID: "nope"}, cluster.CodeNotFound},
		"wrong job":          {&cluster.ModelOrigin{JobID: "train", AllocID: other.ID}, cluster.CodeInvalid},
		"wrong namespace":    {&cluster.ModelOrigin{Namespace: "x", AllocID: a.ID}, cluster.CodeInvalid},
	} {
		if res := push("1", c.o); cluster.CodeOf(res.Err) != c.code {
			t.Errorf("%s: got %v, want %s", name, res.Err, c.code)
		}
	}
	err := h.Snapshot().CheckOrigin(cluster.ModelOrigin{Namespace: "x", AllocID: a.ID})
	if cluster.CodeOf(err) != cluster.CodeNotFound {
		t.Errorf("another namespace's allocation: got %v, want it to be unknown", err)
	}
	if res := push("1", &cluster.ModelOrigin{AllocID: a.ID}); res.Err != nil {
		t.Fatal(res.Err)
	}
	want := cluster.ModelOrigin{Namespace: "default", JobID: "train", JobVersion: 0, AllocID: a.ID, EvalID: a.EvalID}
	if got := h.Snapshot().ModelVersion(nil, "m", 1).Origin; got == nil || !reflect.DeepEqual(*got, want) {
		t.Fatalf("origin %+v, want %+v", got, want)
	}
	for i := range 2 * MaxJobVersions {
		j := testJob("train", 1)
		j.TaskGroups[0].Tasks[0].Config = json.RawMessage(fmt.Sprintf(`{"command":"%d"}`, i))
		h.must(&RegisterJob{Job: j, EvalID: h.id()})
	}
	for _, x := range []*cluster.Allocation{a, other} {
		h.must(&UpdateAllocs{
			NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: x.ID, ClientStatus: cluster.AllocClientComplete}},
		})
	}
	if h.Snapshot().JobVersion(nil, k, 0) == nil {
		t.Error("a model's job version was trimmed")
	}
	h.must(&DeregisterJob{Namespace: "default", JobID: "train"})
	reap := func() {
		all := &Reap{
			Jobs: []cluster.JobKey{k}, Allocs: []string{a.ID, other.ID}, Versions: []JobVersionKey{{k.Namespace, k.ID, 0}},
		}
		for _, e := range append(h.Snapshot().EvalsByJob(nil, k), h.Snapshot().EvalsByJob(nil, other.JobKey())...) {
			all.Evals = append(all.Evals, e.ID)
			if !e.Terminal() {
				h.must(&UpdateEvals{Evals: []*cluster.Evaluation{completed(e)}})
			}
		}
		h.must(all)
	}
	for _, how := range []string{"collected", "purged"} {
		if how == "purged" {
			h.must(&DeregisterJob{Namespace: "default", JobID: "train", Purge: true})
		}
		reap()
		s := h.Snapshot()
		if s.Alloc(nil, a.ID) == nil ||
			s.Eval(nil, a.EvalID) == nil ||
			s.JobVersion(nil, k, 0) == nil ||
			(s.Job(nil, k) == nil) != (how == "purged") {
			t.Errorf("%s: unexpected origin records: allocation %v, evaluation %v, version %v, job %v",
				how, s.Alloc(nil, a.ID), s.Eval(nil, a.EvalID), s.JobVersion(nil, k, 0), s.Job(nil, k))
		}
		if s.Alloc(nil, other.ID) != nil || s.Eval(nil, other.EvalID) != nil {
			t.Errorf("%s: records outside the lineage were not reaped", how)
		}
		if n := len(s.EvalsByJob(nil, k)); n != 1 && how == "collected" {
			t.Errorf("%d evaluations remain, want the one that placed the allocation", n)
		}
	}
}

func TestReapKeepsActiveDeployment(t *testing.T) {
	r := newRegistry(t)
	r.follow(ownJob, false)
	r.promote(2)
	id := r.deploy(ownJob)
	r.must(&Reap{Deployments: []string{id}})
	if r.Snapshot().Deployment(nil, id) == nil {
		t.Fatal("an active deployment was deleted")
	}

	r.end(id, cluster.DeploymentSuccessful)
	r.must(&Reap{Deployments: []string{id}})
	if r.Snapshot().Deployment(nil, id) != nil {
		t.Error("a finished deployment was not deleted")
	}
}

func TestReapKeepsPendingEvaluation(t *testing.T) {
	h := newHarness(t)
	_, e := h.tenant("default", "a", false)
	h.must(&Reap{Evals: []string{e.ID}})
	if h.Snapshot().Eval(nil, e.ID) == nil {
		t.Error("a pending evaluation was deleted")
	}
}
