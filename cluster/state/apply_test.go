package state

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

var update = flag.Bool("update", false, "regenerate the golden files")

// harness applies commands at increasing indexes and checks the state after each one.
type harness struct {
	testing.TB
	*State
	index uint64
	now   int64
	ids   int
}

func newHarness(tb testing.TB) *harness {
	return &harness{TB: tb, State: NewState(), now: 1e18}
}

func (h *harness) id() string {
	h.ids++
	return fmt.Sprintf("%08x-0000-4000-8000-%012x", h.ids, h.ids)
}

func (h *harness) do(c Command) Result {
	h.Helper()
	h.now += int64(time.Second)
	*c.stamp() = Stamp{RequestID: h.id(), Time: h.now}
	h.index++
	res, err := h.Apply(h.index, EncodeCommand(c))
	if err != nil {
		h.Fatalf("apply %T: %v", c, err)
	}
	if err := h.Snapshot().Check(); err != nil {
		h.Fatalf("after %T: %v", c, err)
	}
	for id, u := range h.nodeUsages {
		fresh := cluster.NewNodeUsage(u.Node)
		for _, a := range h.Snapshot().AllocsHolding(nil, id) {
			fresh.Add(a)
		}
		if u.PortConflict() || !fresh.Equal(u) {
			h.Fatalf("after %T: cached usage of node %s is %+v, want %+v", c, id, u, fresh)
		}
	}
	return res
}

func (h *harness) must(c Command) Result {
	h.Helper()
	res := h.do(c)
	if res.Err != nil {
		h.Fatalf("%T rejected: %v", c, res.Err)
	}
	return res
}

func testNode(id string) *cluster.Node {
	return &cluster.Node{
		ID: id, Name: "n-" + id[:8], Datacenter: "dc1", NodePool: cluster.DefaultNodePool,
		NodeResources: &cluster.NodeResources{
			Cpu: cluster.NodeCPU{CpuShares: 4000}, Memory: cluster.NodeMemory{MemoryMB: 8192},
			Disk: cluster.NodeDisk{DiskMB: 10000},
			Devices: []*cluster.NodeDeviceResource{{
				Vendor: "nvidia", Type: "gpu", Name: "H100",
				Instances: []*cluster.NodeDevice{{ID: "GPU-0-" + id[:8], Healthy: true}, {ID: "GPU-1-" + id[:8], Healthy: true}},
			}},
			MinDynamicPort: 20000, MaxDynamicPort: 32000,
		},
	}
}

func testJob(id string, count int) *cluster.Job {
	return &cluster.Job{
		Region: "global", Namespace: cluster.DefaultNamespace, ID: id, Name: id, Type: cluster.JobTypeService,
		Priority: cluster.DefaultPriority, Datacenters: []string{"*"}, NodePool: cluster.DefaultNodePool,
		TaskGroups: []*cluster.TaskGroup{{
			Name: "web", Count: count, Update: &cluster.UpdateStrategy{MaxParallel: 1, ProgressDeadline: time.Minute},
			Tasks: []*cluster.Task{{
				Name: "x", Driver: "raw_exec", Config: json.RawMessage(`{"command":"/bin/sleep"}`),
				Resources: &cluster.Resources{CPU: 100, MemoryMB: 64},
			}},
		}},
	}
}

func testAlloc(
	h *harness, e *cluster.Evaluation, j *cluster.Job, node *cluster.Node, devices ...string,
) *cluster.Allocation {
	a := &cluster.Allocation{
		ID: h.id(), Namespace: j.Namespace, EvalID: e.ID, Name: j.ID + ".web[0]", NodeID: node.ID, NodeName: node.Name,
		JobID: j.ID, JobVersion: j.Version, TaskGroup: "web", DesiredStatus: cluster.AllocDesiredRun,
		AllocatedResources: &cluster.AllocatedResources{Tasks: map[string]*cluster.AllocatedTaskResources{
			"x": {Cpu: cluster.AllocatedCPU{CpuShares: 100}, Memory: cluster.AllocatedMemory{MemoryMB: 64}},
		}},
	}
	if devices != nil {
		a.AllocatedResources.Tasks["x"].Devices = []*cluster.AllocatedDevice{
			{Vendor: "nvidia", Type: "gpu", Name: "H100", DeviceIDs: devices},
		}
	}
	return a
}

func completed(e *cluster.Evaluation) *cluster.Evaluation {
	c := *e
	c.Status = cluster.EvalStatusComplete
	return &c
}

func TestRegisterVersionsAndEnforceIndex(t *testing.T) {
	h := newHarness(t)
	first := h.must(&RegisterJob{
		Job: testJob("a", 1), EvalID: h.id(), Submission: &cluster.JobSubmission{Source: "job {}", Format: "hcl2"},
	})
	same := h.must(&RegisterJob{Job: testJob("a", 1), EvalID: h.id()})
	if same.JobModifyIndex != first.JobModifyIndex || same.Version != 0 || same.EvalID == first.EvalID {
		t.Errorf("identical registration: %+v after %+v, want the same version and a new evaluation", same, first)
	}
	if s := h.Snapshot().Submission(nil, cluster.JobKey{Namespace: "default", ID: "a"}, 0); s == nil ||
		s.Source != "job {}" {
		t.Errorf("got submission %+v, want the original source", s)
	}
	for i := 2; i < 12; i++ {
		h.must(&RegisterJob{Job: testJob("a", i), EvalID: h.id()})
	}
	versions := h.Snapshot().JobVersions(nil, cluster.JobKey{Namespace: "default", ID: "a"})
	if len(versions) != MaxJobVersions || versions[0].Version != 10 {
		t.Errorf("%d versions kept, newest %d; want %d and 10", len(versions), versions[0].Version, MaxJobVersions)
	}
	res := h.do(&RegisterJob{Job: testJob("a", 1), EnforceIndex: true, JobModifyIndex: 1})
	if cluster.CodeOf(res.Err) != cluster.CodeConflict ||
		!strings.HasPrefix(res.Err.Text, "Enforcing job modify index 1: job exists with conflicting job modify index: ") {
		t.Errorf("conflicting index: got %v, want a conflict", res.Err)
	}
	res = h.do(&RegisterJob{Job: testJob("b", 1), EnforceIndex: true, JobModifyIndex: 7})
	if cluster.CodeOf(res.Err) != cluster.CodeConflict {
		t.Errorf("missing job: got %v, want a conflict", res.Err)
	}
}

func TestRequestIDAppliesOnce(t *testing.T) {
	h := newHarness(t)
	c := &RegisterJob{Job: testJob("a", 1), EvalID: "e1", Stamp: Stamp{RequestID: "r1", Time: 5}}
	entry := EncodeCommand(c)
	one, err1 := h.Apply(7, entry)
	two, err2 := h.Apply(9, entry)
	if err1 != nil ||
		err2 != nil ||
		fmt.Sprint(one) != fmt.Sprint(two) ||
		one.Index != 7 {
		t.Fatalf("got %+v, %v and then %+v, %v; want the original result both times", one, err1, two, err2)
	}
	if i := h.Snapshot().Index(nil); i != 7 {
		t.Errorf("applying the entry again moved the index to %d", i)
	}
}

func TestUnknownKindStops(t *testing.T) {
	if _, err := NewState().Apply(1, []byte{250, 0x80}); err == nil || !strings.Contains(err.Error(), "kind 250") {
		t.Fatalf("got %v, want an error about kind 250", err)
	}
}

// place registers a job and commits one allocation of it.
func (h *harness) place(
	j *cluster.Job, node *cluster.Node, d *cluster.Deployment, devices ...string,
) (*cluster.Allocation, PlanResult) {
	h.Helper()
	res := h.must(&RegisterJob{Job: j, EvalID: h.id()})
	snap := h.Snapshot()
	j = snap.Job(nil, j.Key())
	e := snap.Eval(nil, res.EvalID)
	a := testAlloc(h, e, j, node, devices...)
	if d != nil {
		a.DeploymentID = d.ID
		d.JobCreateIndex = j.CreateIndex
	}
	r := h.must(&ApplyPlans{Plans: []*cluster.Plan{{
		EvalID: e.ID, EvalEpoch: e.ModifyIndex, Namespace: j.Namespace, JobID: j.ID,
		JobVersion: j.Version, Place: []*cluster.Allocation{a}, Deployment: d, Evals: []*cluster.Evaluation{completed(e)},
	}}})
	return a, r.Plans[0]
}

func TestPlanNeverAssignsDeviceTwice(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	gpu := n.NodeResources.Devices[0].Instances[0].ID
	if _, r := h.place(testJob("a", 1), n, nil, gpu); r.Refused != nil {
		t.Fatalf("first placement on the GPU: got %+v, want it accepted", r)
	}
	b, r := h.place(testJob("b", 1), n, nil, gpu)
	if len(r.Refused) != 1 || h.Snapshot().Alloc(nil, b.ID) != nil {
		t.Fatalf("second placement on the GPU: got %+v, want it rejected", r)
	}
	if e := h.Snapshot().Eval(nil, b.EvalID); e.Status != cluster.EvalStatusPending {
		t.Errorf("evaluation of the rejected plan is %s, want pending", e.Status)
	}
	if _, r := h.place(testJob("c", 1), n, nil, "GPU-unknown"); len(r.Refused) != 1 {
		t.Errorf("a nonexistent device was assigned: %+v", r)
	}
}

func TestPurgeKeepsRunningVersions(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	old := testJob("a", 1)
	a, _ := h.place(old, n, nil)
	h.must(&DeregisterJob{Namespace: "default", JobID: "a", Purge: true, EvalID: h.id()})
	again := testJob("a", 1)
	again.TaskGroups[0].Tasks[0].Config = json.RawMessage(`{"command":"/bin/true"}`)
	h.must(&RegisterJob{Job: again, EvalID: h.id()})
	live := h.Snapshot().Alloc(nil, a.ID)
	v := h.Snapshot().JobVersion(nil, live.JobKey(), live.JobVersion)
	if v == nil || string(v.TaskGroups[0].Tasks[0].Config) != string(old.TaskGroups[0].Tasks[0].Config) {
		t.Errorf("the job version of a live allocation changed to %+v", v)
	}
}

func TestDeploymentFollowsHealth(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	d := &cluster.Deployment{
		ID: h.id(), Namespace: "default", JobID: "a", Status: cluster.DeploymentRunning,
		TaskGroups: map[string]*cluster.DeploymentState{"web": {DesiredTotal: 1, ProgressDeadline: time.Minute}},
	}
	a, _ := h.place(testJob("a", 1), n, d)
	yes := true
	h.must(&UpdateAllocs{NodeID: n.ID, Allocs: []*cluster.Allocation{{
		ID: a.ID, ClientStatus: cluster.AllocClientRunning,
		DeploymentStatus: &cluster.AllocDeploymentStatus{Healthy: &yes},
	}}})
	s := h.Snapshot()
	if got := s.Deployment(nil, d.ID); got.Status != cluster.DeploymentSuccessful ||
		got.TaskGroups["web"].HealthyAllocs != 1 {
		t.Fatalf("got deployment %+v with group %+v, want success with 1 healthy allocation", got, got.TaskGroups["web"])
	}
	if j := s.Job(nil, a.JobKey()); !j.Stable || j.Status != cluster.JobStatusRunning {
		t.Errorf("got stable=%v, status=%s; want a stable, running job", j.Stable, j.Status)
	}
	if g := s.Summary(nil, a.JobKey()).Summary["web"]; g != (cluster.TaskGroupSummary{Running: 1}) {
		t.Errorf("got summary %+v, want 1 running allocation", g)
	}
	before := len(s.EvalsByJob(nil, a.JobKey()))
	h.must(&UpdateAllocs{NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientFailed}}})
	h.must(&UpdateAllocs{
		NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientRunning}},
	})
	s = h.Snapshot()
	if got := s.Alloc(nil, a.ID).ClientStatus; got != cluster.AllocClientFailed {
		t.Errorf("a finished allocation came back as %s", got)
	}
	if evals := s.EvalsByJob(nil, a.JobKey()); len(evals) != before+1 {
		t.Errorf("got %d evaluations after the failure, want %d", len(evals), before+1)
	}
}

// A command that marks several nodes as silent creates one evaluation per job. When a node reconnects, its running
// allocations need no evaluation.
func TestSilentNodesEvaluateOnce(t *testing.T) {
	h := newHarness(t)
	nodes := []*cluster.Node{testNode(h.id()), testNode(h.id())}
	var updates []NodeStatusUpdate
	var key cluster.JobKey
	for _, n := range nodes {
		h.must(&RegisterNode{Node: n})
		a, _ := h.place(testJob("a", 2), n, nil)
		updates = append(updates, NodeStatusUpdate{NodeID: n.ID, Status: cluster.NodeStatusDisconnected})
		key = a.JobKey()
	}
	evals := func() int { return len(h.Snapshot().EvalsByJob(nil, key)) }
	before := evals()
	h.must(&UpdateNodeStatus{Updates: updates})
	if got := evals() - before; got != 1 {
		t.Errorf("got %d evaluations for two silent nodes, want 1", got)
	}
	before = evals()
	h.must(&RegisterNode{Node: testNode(nodes[0].ID)})
	if got := evals() - before; got != 0 {
		t.Errorf("got %d evaluations for a reconnected node, want 0", got)
	}
}

// A job keeps its affinities and spreads, and changing one creates a new version.
func TestPreferencesAreKept(t *testing.T) {
	h := newHarness(t)
	job := func(change func(*cluster.Job, *cluster.TaskGroup)) *cluster.Job {
		j := testJob("a", 1)
		j.TaskGroups[0].Tasks[0].Resources = &cluster.Resources{
			CPU: 100, MemoryMB: 10, Devices: []*cluster.RequestedDevice{{Name: "gpu", Count: 1}},
		}
		if change != nil {
			change(j, j.TaskGroups[0])
		}
		return j
	}
	affinity := []*cluster.Affinity{{LTarget: "${node.class}", Operand: "=", RTarget: "a", Weight: -5}}
	spread := []*cluster.Spread{
		{Attribute: "${node.class}", Weight: 5, SpreadTarget: []*cluster.SpreadTarget{{Value: "a", Percent: 5}}},
	}
	h.must(&RegisterJob{Job: job(nil)})
	for i, change := range []func(*cluster.Job, *cluster.TaskGroup){
		func(j *cluster.Job, _ *cluster.TaskGroup) { j.Affinities = affinity },
		func(j *cluster.Job, _ *cluster.TaskGroup) { j.Spreads = spread },
		func(_ *cluster.Job, g *cluster.TaskGroup) { g.Affinities = affinity },
		func(_ *cluster.Job, g *cluster.TaskGroup) { g.Spreads = spread },
		func(_ *cluster.Job, g *cluster.TaskGroup) { g.Tasks[0].Affinities = affinity },
		func(_ *cluster.Job, g *cluster.TaskGroup) { g.Tasks[0].Resources.Devices[0].Affinities = affinity },
	} {
		h.must(&RegisterJob{Job: job(change)})
		j := h.Snapshot().Job(nil, job(nil).Key())
		kept := bytes.Contains(cluster.Marshal(j), []byte("${node.class}"))
		if !kept || j.Version != uint64(i)+1 {
			t.Errorf("change %d: version %d, preference kept: %v", i, j.Version, kept)
		}
	}
}

// During a rollout, each healthy allocation triggers an evaluation until all allocations are placed.
func TestHealthTriggersEvalUntilFullyPlaced(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	d := &cluster.Deployment{
		ID: h.id(), Namespace: "default", JobID: "a", Status: cluster.DeploymentRunning,
		TaskGroups: map[string]*cluster.DeploymentState{"web": {DesiredTotal: 3, ProgressDeadline: time.Minute}},
	}
	first, _ := h.place(testJob("a", 3), n, d)
	place := func() *cluster.Allocation {
		t.Helper()
		res := h.must(&RegisterJob{Job: testJob("a", 3), EvalID: h.id()})
		e := h.Snapshot().Eval(nil, res.EvalID)
		a := testAlloc(h, e, h.Snapshot().Job(nil, first.JobKey()), n)
		a.DeploymentID = d.ID
		h.must(&ApplyPlans{Plans: []*cluster.Plan{{
			EvalID: e.ID, EvalEpoch: e.ModifyIndex, Namespace: a.Namespace, JobID: a.JobID, Place: []*cluster.Allocation{a},
			Evals: []*cluster.Evaluation{completed(e)},
		}}})
		return a
	}
	yes := true
	healthy := func(a *cluster.Allocation) (evals int) {
		before := len(h.Snapshot().EvalsByJob(nil, a.JobKey()))
		h.must(&UpdateAllocs{NodeID: n.ID, Allocs: []*cluster.Allocation{{
			ID: a.ID, ClientStatus: cluster.AllocClientRunning, DeploymentStatus: &cluster.AllocDeploymentStatus{Healthy: &yes},
		}}})
		return len(h.Snapshot().EvalsByJob(nil, a.JobKey())) - before
	}
	if got := healthy(first); got != 1 {
		t.Errorf("got %d evaluations for the first healthy allocation, want 1", got)
	}
	second := place()
	third := place()
	if got := healthy(second); got != 0 {
		t.Errorf("got %d evaluations for a fully placed group, want 0", got)
	}
	h.must(&UpdateAllocs{
		NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: second.ID, ClientStatus: cluster.AllocClientFailed}},
	})
	if got := healthy(third); got != 1 {
		t.Errorf("got %d evaluations for a group with a missing allocation, want 1", got)
	}
	fourth := place()
	if got := healthy(fourth); got != 0 || h.Snapshot().Deployment(nil, d.ID).Status != cluster.DeploymentSuccessful {
		t.Errorf("got %d evaluations and deployment %+v, want 0 and success", got, h.Snapshot().Deployment(nil, d.ID))
	}
}

func TestModelsArePinned(t *testing.T) {
	h := newHarness(t)
	digest := func(c string) string { return "sha256:" + strings.Repeat(c, 64) }
	job := func() *cluster.Job {
		j := testJob("m", 1)
		j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{
			Reference: "fashion@production", Name: "fashion", Alias: "production",
		}
		return j
	}
	if res := h.do(&RegisterJob{Job: job(), EvalID: h.id()}); cluster.CodeOf(res.Err) != cluster.CodeUnknownModel ||
		!strings.Contains(res.Err.Text, `group.web.task.x.config.model: unknown model "fashion"`) {
		t.Fatalf("got %v, want an unknown model error", res.Err)
	}
	for i, c := range []string{"a", "b", "a"} {
		res := h.must(&CreateModelVersion{Version: &cluster.ModelVersion{Model: "fashion", Digest: digest(c)}})
		if want := []uint64{1, 2, 1}[i]; res.Version != want {
			t.Errorf("push %d made version %d, want %d", i, res.Version, want)
		}
	}
	h.must(&SetAlias{Model: "fashion", Alias: "production", Version: 1})
	h.must(&RegisterJob{Job: job(), EvalID: h.id()})
	h.must(&SetAlias{Model: "fashion", Alias: "production", Version: 2})
	j := h.Snapshot().Job(nil, cluster.JobKey{Namespace: "default", ID: "m"})
	if r := j.TaskGroups[0].Tasks[0].Model; j.Version != 1 || r.Version != 2 || r.Digest != digest("b") {
		t.Errorf("after the alias moved: job version %d, model %+v", j.Version, r)
	}
	if old := h.Snapshot().JobVersion(nil, j.Key(), 0); old.TaskGroups[0].Tasks[0].Model.Digest != digest("a") {
		t.Errorf("the older job version follows the alias")
	}
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	a, _ := h.place(job(), n, nil)
	serving := func() *cluster.Serving { return h.Snapshot().Alloc(nil, a.ID).Serving }
	if s := serving(); s == nil ||
		s.Model != "fashion" ||
		s.Version != 2 ||
		s.Ready {
		t.Errorf("after placement: Serving = %+v", s)
	}
	h.must(&UpdateAllocs{NodeID: n.ID, Allocs: []*cluster.Allocation{{
		ID: a.ID, ClientStatus: cluster.AllocClientRunning,
		Serving: &cluster.Serving{Task: "x", Model: "fashion", Version: 2, Address: "127.0.0.1:1", Ready: true},
	}}})
	if s := serving(); !s.Ready || s.Address == "" {
		t.Errorf("Serving = %+v, want a ready endpoint with an address", s)
	}
	h.must(&UpdateAllocs{
		NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientPending}},
	})
	if s := serving(); s == nil || s.Ready || s.Address != "" {
		t.Errorf("after a report without an endpoint: Serving = %+v", s)
	}
	h.must(&UpdateAllocs{NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientFailed}}})
	if s := serving(); s != nil {
		t.Errorf("finished allocation: Serving = %+v, want nil", s)
	}
	if res := h.do(&SetAlias{Model: "fashion", Alias: "production"}); cluster.CodeOf(res.Err) != cluster.CodeConflict {
		t.Errorf("removing an alias that a job follows: got %v, want a conflict", res.Err)
	}
}

// An ensemble can be registered only after its steps. Jobs that serve it have ModelRef.Manifest set.
func TestEnsemblesNeedTheirSteps(t *testing.T) {
	h := newHarness(t)
	digest := func(c string) string { return "sha256:" + strings.Repeat(c, 64) }
	ensemble := func(step string) *CreateModelVersion {
		return &CreateModelVersion{
			Version: &cluster.ModelVersion{Model: "graph", Digest: digest("e"), Manifest: &cluster.ModelManifest{
				Files:  []cluster.ModelFile{{Path: "config.pbtxt", Digest: digest("f"), Size: 1}},
				Models: []*cluster.ModelRef{{Name: "step", Version: 1, Digest: digest(step)}},
			}},
		}
	}
	if res := h.do(ensemble("a")); cluster.CodeOf(res.Err) != cluster.CodeUnknownModel {
		t.Errorf("ensemble with a missing step: %v", res.Err)
	}
	h.must(&CreateModelVersion{Version: &cluster.ModelVersion{Model: "step", Digest: digest("a")}})
	if res := h.do(ensemble("b")); cluster.CodeOf(res.Err) != cluster.CodeUnknownModel {
		t.Errorf("ensemble with the wrong step digest: %v", res.Err)
	}
	h.must(ensemble("a"))
	j := testJob("m", 1)
	j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Reference: "graph", Name: "graph"}
	h.must(&RegisterJob{Job: j, EvalID: h.id()})
	if r := h.Snapshot().Job(nil, j.Key()).TaskGroups[0].Tasks[0].Model; !r.Manifest || r.Digest != digest("e") {
		t.Errorf("got model reference %+v, want the ensemble's manifest", r)
	}
	if v := h.Snapshot().ModelVersion(nil, "graph", 1); !v.Holds(digest("e")) ||
		!v.Holds(digest("f")) ||
		v.Holds(digest("a")) ||
		v.Bytes() != 1 {
		t.Errorf("unexpected model version: %+v", v)
	}
}

func TestRejectedCommandChangesNothing(t *testing.T) {
	h := newHarness(t)
	h.must(&RegisterNode{Node: testNode(h.id())})
	before := dump(t, h.State, TableResults, TableIndex)
	for _, c := range []Command{
		&RegisterNode{Node: &cluster.Node{ID: "x"}}, &UpdateEligibility{NodeID: "nope"}, &UpdateDrain{NodeID: "nope"},
		&DeregisterNode{NodeID: "nope"}, &RegisterJob{Job: &cluster.Job{ID: "x"}},
		&UpdateDeployment{Update: &cluster.DeploymentStatusUpdate{}},
		&SetJobStability{JobID: "nope"}, &CreateModelVersion{Version: &cluster.ModelVersion{Model: "-"}},
		&SetAlias{Model: "nope"},
	} {
		if res := h.do(c); res.Err == nil {
			t.Errorf("%T was not rejected", c)
		}
	}
	if after := dump(t, h.State, TableResults, TableIndex); after != before {
		t.Errorf("state changed:\n%s\nwas\n%s", after, before)
	}
}

// dump renders the records of all tables except those in skip.
func dump(t testing.TB, s *State, skip ...string) string { return dumpOf(t, s.Snapshot(), skip...) }

func dumpOf(t testing.TB, s *Snapshot, skip ...string) string {
	var b bytes.Buffer
	err := s.Records(func(tab *Table, key string, rec any) error {
		if !strings.Contains(strings.Join(skip, " "), tab.Name) {
			fmt.Fprintf(&b, "%s %q %x\n", tab.Name, key, cluster.Marshal(rec))
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return b.String()
}

// TestRandomCommands applies seeded random commands and checks all invariants after each one. Replaying the log and
// restoring a snapshot must both produce an identical state.
func TestRandomCommands(t *testing.T) {
	seed := rxtest.Seed(t)
	h := newHarness(t)
	log := randomLog(h, rand.New(rand.NewPCG(seed, 1)))
	want := dump(t, h.State)
	replica := NewState()
	for i, entry := range log {
		if _, err := replica.Apply(uint64(i+1), entry); err != nil {
			t.Fatal(err)
		}
	}
	if dump(t, replica) != want {
		t.Error("replaying the log produced a different state")
	}
	restore := NewRestore()
	err := h.Snapshot().Records(func(tab *Table, _ string, rec any) error {
		return restore.Add(tab, cluster.Marshal(rec))
	})
	if err != nil {
		t.Fatal(err)
	}
	restored, err := restore.Done()
	if err != nil {
		t.Fatal(err)
	}
	if dump(t, restored) != want {
		t.Error("the restored state differs")
	}
}

// randomLog applies random commands and returns their log entries, starting at index 1.
func randomLog(h *harness, r *rand.Rand) (log [][]byte) {
	do := func(c Command) Result {
		res := h.do(c)
		log = append(log, EncodeCommand(c))
		return res
	}
	var nodes []*cluster.Node
	for range 4 {
		n := testNode(h.id())
		nodes = append(nodes, n)
		do(&RegisterNode{Node: n})
	}
	yes := true
	no := false
	for range 600 {
		key := cluster.JobKey{Namespace: "default", ID: fmt.Sprintf("job-%d", r.IntN(6))}
		snap := h.Snapshot()
		allocs := snap.Allocs(nil, "")
		key.Namespace = []string{"default", "team-0", "team-1"}[r.IntN(3)]
		switch r.IntN(22) {
		case 21:
			if len(allocs) > 0 {
				do(&ClaimConsulName{AllocID: allocs[r.IntN(len(allocs))].ID, Name: fmt.Sprint("web-", r.IntN(3))})
				do(&ReportCheckpoint{AllocID: allocs[0].ID, Report: cluster.CheckpointReport{Open: true}})
				do(&DeleteCheckpoints{Key: cluster.CheckpointKey{Namespace: key.Namespace, JobID: key.ID}})
				do(&PutFolder{Namespace: key.Namespace, Name: key.ID, Parts: folderParts(h.id()[:8])})
				job := testJob("evaluate-"+key.ID, 1)
				job.Output = &cluster.JobOutput{Model: "m"}
				do(&StartModelEvaluation{Model: "m", Version: 1, Spec: testSpec, Job: job})
				do(&FinishJobOutput{Namespace: job.Namespace, JobID: job.ID, JobIndex: h.index, Version: 1})
				do(&FinishModelEvaluation{Model: "m", Version: 1, JobID: job.ID, Problem: "failed"})
				required := &cluster.AliasRequirement{Min: new(cluster.PerfectScore)}
				do(&SetAliasRequirement{Model: "m", Alias: "guarded", Requirement: required})
			}
		case 20:
			v := testVolume(fmt.Sprint(r.IntN(3)), nodes[r.IntN(len(nodes))], cluster.AccessWriter)
			v.Namespace = key.Namespace
			do([]Command{
				&UpsertHostVolume{Volume: v},
				&DeleteHostVolume{Namespace: v.Namespace, ID: v.ID, MarkOnly: r.IntN(2) == 0},
				&UpsertCSIVolume{Volume: testCSIVolume(v.Namespace, v.ID)},
				&DeleteCSIVolume{Namespace: v.Namespace, ID: v.ID, MarkOnly: r.IntN(2) == 0},
			}[r.IntN(4)])
		case 18:
			do(randomDevice(r, nodes[r.IntN(len(nodes))]))
			do(randomCosts(h, r))
			do(randomMLflow(h, r, key))
		case 0, 1:
			j := testJob(key.ID, 1+r.IntN(3))
			if j.Namespace = key.Namespace; r.IntN(2) == 0 {
				j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Reclaim: true}
			}
			do(&RegisterJob{Job: j, EvalID: h.id()})
		case 15, 16:
			do(randomTenants(r))
		case 2:
			do(&AdjustJob{Namespace: key.Namespace, JobID: key.ID, Priority: 10, TimeLimit: time.Hour})
			do(&DeregisterJob{Namespace: key.Namespace, JobID: key.ID, Purge: r.IntN(2) == 0, EvalID: h.id()})
		case 3, 4, 5:
			for _, e := range snap.Evals(nil, "") {
				if e.Status != cluster.EvalStatusPending {
					continue
				}
				p := &cluster.Plan{
					EvalID: e.ID, EvalEpoch: e.ModifyIndex, Namespace: e.Namespace, JobID: e.JobID,
					Evals: []*cluster.Evaluation{completed(e)},
				}
				p.Evals[0].SnapshotIndex = snap.Index(nil)
				for _, other := range snap.EvalsByJob(nil, e.JobKey()) {
					if r.IntN(2) == 0 {
						p.Answers = append(p.Answers, other.ID)
					}
				}
				if j := snap.Job(nil, e.JobKey()); j != nil && !j.Stop {
					p.JobVersion = j.Version
					n := nodes[r.IntN(len(nodes))]
					d := &cluster.Deployment{
						ID: h.id(), Namespace: j.Namespace, JobID: j.ID, JobVersion: j.Version, Status: cluster.DeploymentRunning,
						JobCreateIndex: j.CreateIndex,
						TaskGroups: map[string]*cluster.DeploymentState{"web": {
							DesiredTotal: 1, DesiredCanaries: r.IntN(2), AutoRevert: r.IntN(2) == 0, AutoPromote: r.IntN(3) == 0,
						}},
					}
					if g := d.TaskGroups["web"]; g.DesiredCanaries > 0 && r.IntN(2) == 0 {
						g.Trial = &cluster.CanaryAnalysisState{
							Policy: &cluster.CanaryAnalysis{Steps: []*cluster.CanaryAnalysisStep{{Share: 50, For: 1}, {Share: 500, For: 1}}},
						}
					}
					a := testAlloc(h, e, j, n, n.NodeResources.Devices[0].Instances[r.IntN(2)].ID)
					a.DeploymentID = d.ID
					a.DeploymentStatus = nil
					if d.TaskGroups["web"].DesiredCanaries > 0 {
						a.DeploymentStatus = &cluster.AllocDeploymentStatus{Canary: true}
					}
					p.Deployment = d
					p.Place = []*cluster.Allocation{a}
				}
				for _, a := range snap.AllocsByJob(nil, e.JobKey()) {
					if r.IntN(2) == 0 {
						p.Stop = append(p.Stop, &cluster.AllocStop{AllocID: a.ID, DesiredStatus: cluster.AllocDesiredStop})
					}
				}
				do(&ApplyPlans{Plans: []*cluster.Plan{p}})
				break
			}
		case 6, 7:
			if len(allocs) == 0 {
				continue
			}
			a := allocs[r.IntN(len(allocs))]
			u := &cluster.Allocation{
				ID: a.ID, Revision: r.Uint64N(20),
				ClientStatus: []string{
					cluster.AllocClientRunning, cluster.AllocClientFailed, cluster.AllocClientComplete,
				}[r.IntN(3)],
			}
			if r.IntN(2) == 0 {
				u.DeploymentStatus = &cluster.AllocDeploymentStatus{Healthy: []*bool{&yes, &no}[r.IntN(2)]}
			}
			do(&UpdateAllocs{NodeID: a.NodeID, Allocs: []*cluster.Allocation{u}})
		case 8:
			n := nodes[r.IntN(len(nodes))]
			do(&UpdateNodeStatus{
				Updates: []NodeStatusUpdate{
					{
						NodeID: n.ID, Status: []string{
							cluster.NodeStatusDown, cluster.NodeStatusReady, cluster.NodeStatusDisconnected,
						}[r.IntN(3)],
						InGrace: r.IntN(2) == 0,
					},
				},
			})
			server := &cluster.Server{
				ID: fmt.Sprintf("server-%d", r.IntN(3)), RaftAddr: "127.0.0.1:7648", Version: fmt.Sprint(r.IntN(2)),
			}
			switch r.IntN(5) {
			case 4:
				do(&StartEpoch{Epoch: r.Uint64N(9), ClusterID: server.ID})
			case 0:
				do(&RegisterServer{Server: server})
			case 1:
				do(&RemoveServer{ID: server.ID, Left: r.IntN(2) == 0})
			case 2:
				do(&SetAutopilotConfig{Config: cluster.DefaultAutopilotConfig(), CheckIndex: r.IntN(2) == 0})
			case 3:
				do(&SetClusterMeta{ClusterID: server.ID})
			}
			if r.IntN(3) == 0 {
				do(&SetFleetHold{Hold: []*cluster.FleetHold{nil, {Nodes: 2, Of: 4, Reason: "test"}}[r.IntN(2)]})
			}
		case 9:
			reap := &Reap{Jobs: []cluster.JobKey{key}, Nodes: []string{nodes[r.IntN(len(nodes))].ID}}
			for range 3 {
				reap.Versions = append(reap.Versions, JobVersionKey{key.Namespace, key.ID, r.Uint64N(20)})
			}
			for _, a := range allocs {
				if r.IntN(3) == 0 {
					reap.Allocs = append(reap.Allocs, a.ID)
				}
			}
			for _, e := range snap.Evals(nil, "") {
				if r.IntN(3) == 0 {
					reap.Evals = append(reap.Evals, e.ID)
				}
			}
			do(reap)
			for _, n := range nodes {
				again := *n
				again.Revision = r.Uint64N(20)
				if h.Snapshot().Node(nil, n.ID) == nil || r.IntN(2) == 0 {
					do(&RegisterNode{Node: &again})
				}
			}
		case 10:
			do(randomACL(h, r))
			do(randomLogin(h, r))
		case 11:
			do(randomIntro(h, r))
		case 12:
			v := &cluster.ModelVersion{
				Model: fmt.Sprintf("m%d", r.IntN(3)), Digest: fmt.Sprintf("sha256:%064x", r.IntN(30)),
				Origin: &cluster.ModelOrigin{JobID: key.ID},
			}
			if len(allocs) > 0 && r.IntN(2) == 0 {
				v.Origin = &cluster.ModelOrigin{AllocID: allocs[r.IntN(len(allocs))].ID}
			}
			do(&CreateModelVersion{Version: v, Namespace: []string{"", cluster.DefaultNamespace}[r.IntN(2)]})
			do(&SetModelNamespaces{Model: v.Model, Allowed: []string{cluster.AllNamespaces}[r.IntN(2):]})
			do(&UpsertNamespaces{
				Namespaces: []*cluster.Namespace{
					{Name: cluster.DefaultNamespace, Meta: map[string]string{cluster.MetaMaxPriority: fmt.Sprint(1 + r.IntN(100))}},
				},
			})
		case 13, 14:
			do(randomChild(h, r))
		case 19:
			name := fmt.Sprintf("p%d", r.IntN(3))
			do([]Command{
				&UpsertNodePools{Pools: []*cluster.NodePool{{Name: name, Description: fmt.Sprint(r.IntN(9))}}},
				&DeleteNodePools{Names: []string{name}},
			}[r.IntN(2)])
			if evals := snap.EvalsByJob(nil, key); len(evals) > 0 {
				do(&SetSchedulerConfig{Config: &cluster.SchedulerConfiguration{PauseEvalBroker: r.IntN(4) > 0}})
				do(&DeleteEvals{IDs: []string{evals[r.IntN(len(evals))].ID}})
			}
		case 17:
			if d := snap.LatestDeployment(nil, key); d != nil {
				var ids []string
				for _, a := range snap.AllocsByDeployment(nil, d.ID) {
					ids = append(ids, a.ID)
				}
				do([]Command{
					&PromoteDeployment{DeploymentID: d.ID, EvalID: h.id()},
					&UpdateDeployment{
						Update: &cluster.DeploymentStatusUpdate{
							DeploymentID: d.ID, Status: []string{
								cluster.DeploymentFailed, cluster.DeploymentPaused, cluster.DeploymentRunning,
							}[r.IntN(3)], StatusDescription: "by hand",
						}, EvalID: h.id(),
					},
					&UpdateDeployment{Update: &cluster.DeploymentStatusUpdate{DeploymentID: d.ID}, Healthy: ids, EvalID: h.id()},
					&UpdateDeployment{
						Update: &cluster.DeploymentStatusUpdate{DeploymentID: d.ID},
						Trials: []*cluster.CanaryAnalysisUpdate{{Group: "web", Step: r.IntN(3), Waits: ""}},
					},
				}[r.IntN(4)])
			}
			count := r.Int64N(3)
			do(&ScaleJob{
				Namespace: key.Namespace, JobID: key.ID, Group: "web", Count: []*int64{nil, &count}[r.IntN(2)],
				Message: "m", EvalID: h.id(),
			})
			do(&TagVersion{Namespace: key.Namespace, JobID: key.ID, Name: fmt.Sprint(r.IntN(3)), Unset: r.IntN(3) == 0})
		}
	}
	return log
}

// TestGoldenBytes pins the encoding of every command; field names are append-only. After adding a field, check that
// the old files still decode, which this test does before comparing. Then run it with -update.
func TestGoldenBytes(t *testing.T) {
	h := newHarness(t)
	node := testNode("00000001-0000-4000-8000-000000000001")
	job := testJob("a", 2)
	e := &cluster.Evaluation{ID: "e", Namespace: "default", JobID: "a", Status: cluster.EvalStatusPending}
	for _, c := range []Command{
		&RegisterNode{Node: node}, &UpdateNodeStatus{
			Updates: []NodeStatusUpdate{{NodeID: "n", Status: "down", Message: "silent", Index: 7}},
		},
		&UpdateEligibility{NodeID: "n", Eligibility: cluster.NodeIneligible},
		&UpdateDrain{NodeID: "n", Strategy: &cluster.DrainStrategy{Deadline: 1}},
		&DeregisterNode{NodeID: "n"}, &RegisterJob{Job: job, EvalID: "e"},
		&AdjustJob{Namespace: "default", JobID: "a", Priority: 60, TimeLimit: 1, StopGroup: "g", ByOperator: true},
		&DeregisterJob{Namespace: "default", JobID: "a", EvalID: "e"},
		&UpdateEvals{Evals: []*cluster.Evaluation{e}},
		&ApplyPlans{
			Plans: []*cluster.Plan{
				{
					EvalID: "e", Place: []*cluster.Allocation{testAlloc(h, e, job, node, "GPU-0")},
					Stop: []*cluster.AllocStop{{AllocID: "x"}},
				},
			},
		},
		&UpdateAllocs{NodeID: "n", Allocs: []*cluster.Allocation{{ID: "x", ClientStatus: "running"}}},
		&UpdateTransitions{Transitions: map[string]cluster.DesiredTransition{"x": {}}},
		&UpdateDeployment{
			Update: &cluster.DeploymentStatusUpdate{DeploymentID: "d"},
			Trials: []*cluster.CanaryAnalysisUpdate{{Group: "g", Step: 1, Waits: "w"}},
		},
		&SetJobStability{JobID: "a"}, &CreateModelVersion{
			Version: &cluster.ModelVersion{
				Model: "m", Origin: &cluster.ModelOrigin{AllocID: "x"},
				Inputs: []cluster.TensorSpec{{Name: "x", Datatype: "FP32", Shape: []int64{-1, 4}}},
			},
		},
		&SetAlias{Model: "m", Alias: "production", Version: 1},
		&PutModelLink{
			Link:   &cluster.ModelLink{Model: "m", Aliases: map[string]cluster.LinkedAlias{"a": {Version: 1}}},
			Import: &cluster.MLflowImport{From: cluster.MLflowVersion{Version: "2"}}, Move: &SetAlias{Alias: "a"},
		},
		&PutMLflowRun{Run: &cluster.MLflowRun{JobID: "a", RunID: "r"}},
		&SetSchedulerConfig{Config: &cluster.SchedulerConfiguration{}},
		&Reap{Evals: []string{"e"}},
		&AddRootKey{Key: &cluster.RootKey{KeyID: "k", Wrapped: []byte{1}}}, &UpdateRootKey{KeyID: "k", Activate: true},
		&DeleteRootKey{KeyID: "k", Force: true},
		&PutVariable{
			Variable: &cluster.Variable{Path: "p", Lock: &cluster.VariableLock{ID: "l"}}, CheckIndex: new(uint64(3)),
		},
		&DeleteVariable{Path: "p"}, &UpdateVariableLock{Path: "p", LockID: "l", Release: true},
		&RekeyVariables{Variables: []*cluster.Variable{{Path: "p", KeyID: "k", Data: []byte{1}}}},
		&BootstrapACL{
			Token: &cluster.ACLToken{AccessorID: "a", SecretHash: "h", Type: cluster.ACLTokenManagement}, ResetIndex: 7,
		},
		&UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{Name: "p", Description: "d", Rules: "r"}}},
		&DeleteACLPolicies{Names: []string{"p"}},
		&UpsertACLRole{Role: &cluster.ACLRole{ID: "r", Policies: []string{"p"}}, Update: true}, &DeleteACLRole{ID: "r"},
		&UpsertAuthMethod{Method: &cluster.AuthMethod{Name: "m"}, Secret: &cluster.SealedSecret{Owner: "o", Data: []byte{1}}},
		&DeleteAuthMethod{Name: "m"}, &UpsertBindingRule{Rule: &cluster.BindingRule{ID: "b"}}, &DeleteBindingRule{ID: "b"},
		&CreateOneTimeToken{Token: &cluster.OneTimeToken{AccessorID: "a"}}, &DeleteOneTimeTokens{SecretHashes: []string{"h"}},
		&RekeySecrets{Secrets: []*cluster.SealedSecret{{Owner: "o", KeyID: "k", CreateIndex: 3}}},
		&UpsertACLTokens{
			Tokens: []*cluster.ACLToken{
				{AccessorID: "a", Name: "n", Policies: []string{"p"}, ExpirationTime: 5, ExpirationTTL: 4},
			},
		},
		&DeleteACLTokens{AccessorIDs: []string{"a"}, OnlyExpired: true},
		&CreateIntroToken{
			Token: &cluster.IntroToken{ID: "i", SecretHash: "h", Role: cluster.RoleNode, NodeName: "a", Uses: 1, ExpiresTime: 5},
		},
		&UseIntroToken{SecretHash: "h", Role: cluster.RoleNode, Name: "n", NodeName: "a", KeyHash: "k"},
		&DeleteIntroTokens{IDs: []string{"i"}, Enrollments: []cluster.EnrollmentKey{{Role: cluster.RoleNode, Name: "n"}}},
		&SetFleetHold{Hold: &cluster.FleetHold{Nodes: 4, Of: 10, Reason: "silent"}},
		&RegisterServer{Server: &cluster.Server{ID: "s", Name: "n", RaftAddr: "127.0.0.1:7648"}},
		&RemoveServer{ID: "s", Left: true},
		&SetAutopilotConfig{Config: cluster.DefaultAutopilotConfig(), CheckIndex: true, Index: 3},
		&SetClusterMeta{ClusterID: "c"},
		&DispatchJob{
			Namespace: "default", JobID: "a", Payload: []byte("p"), Meta: map[string]string{"k": "v"}, IDPrefix: "x",
			Priority: 60, IdempotencyToken: "t", EvalID: "e",
		},
		&LaunchJob{Namespace: "default", JobID: "a", At: 1, EvalID: "e"},
		&UpsertNamespaces{Namespaces: []*cluster.Namespace{{
			Name: "n", Quota: "q", Capabilities: &cluster.NamespaceCapabilities{EnabledTaskDrivers: []string{"exec"}},
			NodePoolConfiguration: &cluster.NamespaceNodePools{Default: "d", Denied: []string{"x*"}},
			Meta:                  map[string]string{cluster.MetaCohort: "c"},
		}}},
		&DeleteNamespaces{Names: []string{"n"}}, &DeleteQuotas{Names: []string{"q"}},
		&UpsertQuotas{
			Quotas: []*cluster.Quota{
				{
					Name: "q", Limits: []*cluster.QuotaLimit{
						{Region: "global", CPU: limit(-1), Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: 2}}},
					},
				},
			},
		},
		&PromoteDeployment{DeploymentID: "d", Groups: []string{"g"}, EvalID: "e"},
		&ScaleJob{
			Namespace: "default", JobID: "a", Group: "g", Count: new(int64), Message: "m",
			Meta: []byte(`{"a":1}`), EvalID: "e",
		},
		&TagVersion{Namespace: "default", JobID: "a", Name: "t", Description: "why", Version: new(uint64), Unset: true},
		&UpsertNodePools{
			Pools: []*cluster.NodePool{
				{
					Name: "p", Meta: map[string]string{"k": "v"},
					SchedulerConfiguration: &cluster.NodePoolScheduler{SchedulerAlgorithm: "spread"},
				},
			},
		},
		&DeleteEvals{IDs: []string{"e"}}, &StartEpoch{Epoch: 2, ClusterID: "c"},
		&DeleteNodePools{Names: []string{"p"}}, &SetModelNamespaces{Model: "m", Namespace: "n", Allowed: []string{"o"}},
		&UpsertHostVolume{
			Volume: &cluster.HostVolume{ID: "v", Name: "data", NodeID: "n", AccessModes: []string{cluster.AccessWriter}},
		},
		&UpsertCSIVolume{Volume: testCSIVolume("default", "v")}, &DeleteCSIVolume{Namespace: "default", ID: "v", Force: true},
		&UpdateCSIAttachment{
			Namespace: "default", VolumeID: "v", NodeID: "n", Step: cluster.CSIAttaching, ExternalNodeID: "i-1",
		},
		&DeleteHostVolume{Namespace: "default", ID: "v", MarkOnly: true}, &DeleteVolumeClaim{Namespace: "default", ID: "c"},
		&RecordCosts{Period: 2, To: 3, Month: "2026-12", More: true, Charges: []cluster.Charge{
			{
				Account: cluster.CostAccount{Namespace: "default", Job: "a", Model: "m", GPU: "H100"},
				Time:    cluster.GPUTime{Used: 1, Idle: 2, Unmeasured: 3, Unrequested: 4},
			},
		}},
		&OrderDevice{
			NodeID: "n", DeviceID: "GPU-0", Order: &cluster.DeviceOrder{Order: cluster.DeviceCordon, Move: true, Reason: "fan"},
		},
		&ClaimConsulName{AllocID: "x", Name: "web"},
		&ReportCheckpoint{AllocID: "x", Report: cluster.CheckpointReport{
			Withdraw: []string{"a"}, Add: &cluster.CheckpointPart{Name: "b", Manifest: "m", Size: 1}, Checked: 2,
		}},
		&DeleteCheckpoints{Key: cluster.CheckpointKey{Namespace: "default", JobID: "j", Group: "g"}, IDs: []string{"m"}},
		&PutFolder{Namespace: "default", Name: "f", Parts: folderParts("m"), Bases: []string{"b"}},
		&StartModelEvaluation{Model: "m", Version: 2, Spec: testSpec, Job: job, EvalID: "e"},
		&FinishJobOutput{Namespace: "default", JobID: "a", JobIndex: 3, Version: 2, Text: "faster"},
		&FinishModelEvaluation{Model: "m", Version: 2, JobID: "a", Result: &cluster.EvaluationResult{
			DataDigest: "d", Inputs: 2, Failed: 1, Main: "map", Metrics: map[string]cluster.Score{"map": 5}, Files: "f",
		}},
		&SetAliasRequirement{Model: "m", Alias: "a", Requirement: &cluster.AliasRequirement{
			Spec: testSpec, DataDigest: "d", Metric: "map", MaxDrop: new(cluster.Score(0)),
		}},
		&DeleteModel{Model: "m", Version: 2},
		&ExpireModelVersions{Model: "m", Retention: &cluster.ModelRetention{Versions: 3, Age: 4}},
		&ForgetArtifacts{Artifacts: []*cluster.RetiredArtifact{{Digest: "d", Model: "m", Version: 2, Time: 5}}},
	} {
		*c.stamp() = Stamp{RequestID: "r", Time: 1}
		name := strings.TrimPrefix(fmt.Sprintf("%T", c), "*state.")
		// Use firstRules so that raising CurrentRules does not change the golden files.
		goldenBytes(t, name, c, encodeCommand(c, firstRules))
	}
}

// goldenBytes compares an entry with its golden file.
func goldenBytes(t *testing.T, name string, c Command, got []byte) {
	path := filepath.Join("testdata", "golden", name+".hex")
	if *update {
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755),
			os.WriteFile(path, []byte(hex.EncodeToString(got)+"\n"), 0o644))
		if err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	want, err := hex.DecodeString(strings.TrimSpace(string(text)))
	if err != nil {
		t.Fatal(err)
	}
	if old, err := DecodeCommand(want); err != nil || !bytes.Equal(encodeCommand(old, c.stamp().Rules), got) {
		t.Errorf("%s: the golden bytes decode to a different command (%v)", name, err)
	}
	if !bytes.Equal(want, got) {
		t.Errorf("%s: stored form changed\n got %x\nwant %x", name, got, want)
	}
}

// A canceled evaluation must not overwrite the queued count set by its successor.
func TestCanceledEvalKeepsQueuedCount(t *testing.T) {
	h := newHarness(t)
	j := testJob("a", 5)
	h.must(&RegisterJob{Job: j})
	eval := func(id, status string, queued int) *cluster.Evaluation {
		return &cluster.Evaluation{
			ID: id, Namespace: j.Namespace, JobID: j.ID, Status: status, QueuedAllocations: map[string]int{"web": queued},
		}
	}
	h.must(&UpdateEvals{
		Evals: []*cluster.Evaluation{eval("new", cluster.EvalStatusComplete, 3), eval("old", cluster.EvalStatusCanceled, 1)},
	})
	if g := h.Snapshot().Summary(nil, j.Key()).Summary["web"]; g.Queued != 3 {
		t.Errorf("%d are queued, want 3", g.Queued)
	}
}

// If a partitioned node reports an allocation as lost, the allocation is replaced, even if the servers never noticed
// the partition.
func TestNodeReportsLostAlloc(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	a, _ := h.place(testJob("a", 1), n, nil, n.NodeResources.Devices[0].Instances[0].ID)
	res, err := h.Apply(1000, EncodeCommand(&UpdateAllocs{
		NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientLost}},
	}))
	if err != nil || res.Err != nil {
		t.Fatal(err, res.Err)
	}
	if got := len(h.openEvals("a")); got != 1 {
		t.Errorf("got %d evaluations, want 1", got)
	}
}

// A deployment without a deadline fails on the first failed allocation, even a previously healthy one. Otherwise it
// would never finish.
func TestHealthyFailsWithoutDeadline(t *testing.T) {
	for _, test := range []struct {
		deadline time.Duration
		want     string
	}{{0, cluster.DeploymentFailed}, {time.Minute, cluster.DeploymentRunning}} {
		h := newHarness(t)
		n := testNode(h.id())
		h.must(&RegisterNode{Node: n})
		d := &cluster.Deployment{
			ID: h.id(), Namespace: "default", JobID: "a", Status: cluster.DeploymentRunning,
			TaskGroups: map[string]*cluster.DeploymentState{"web": {DesiredTotal: 2, ProgressDeadline: test.deadline}},
		}
		a, _ := h.place(testJob("a", 2), n, d, n.NodeResources.Devices[0].Instances[0].ID)
		yes := true
		h.must(&UpdateAllocs{
			Allocs: []*cluster.Allocation{
				{
					ID: a.ID, ClientStatus: cluster.AllocClientRunning,
					DeploymentStatus: &cluster.AllocDeploymentStatus{Healthy: &yes},
				},
			},
		})
		h.must(&UpdateAllocs{Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientFailed}}})
		if got := h.Snapshot().Deployment(nil, d.ID).Status; got != test.want {
			t.Errorf("with a deadline of %s: got %s, want %s", test.deadline, got, test.want)
		}
	}
}
