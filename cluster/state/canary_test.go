package state

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// rollout is a fixture with a job that runs version 0 and has canaries of version 1.
type rollout struct {
	*harness
	job, d string
	key    cluster.JobKey
}

func newRollout(t *testing.T, count, canaries int, change ...func(*cluster.UpdateStrategy)) *rollout {
	h := newHarness(t)
	c := &rollout{harness: h, job: "web", key: cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: "web"}}
	h.must(&RegisterNode{Node: testNode(rolloutNode)})
	first := c.version("v1", count, 0, change...)
	h.must(&RegisterJob{Job: first, EvalID: h.id()})
	c.deploy(count, 0)
	for i := range count {
		c.place(fmt.Sprintf("old%d", i), i, 0, false)
		c.health(fmt.Sprintf("old%d", i), true)
	}
	c.wantStatus(cluster.DeploymentSuccessful, cluster.DeploymentDescSuccessful)
	h.must(&RegisterJob{Job: c.version("v2", count, canaries, change...), EvalID: h.id()})
	c.deploy(count, canaries)
	for i := range canaries {
		c.place(fmt.Sprintf("new%d", i), i, 1, true)
	}
	return c
}

func (c *rollout) version(command string, count, canaries int, change ...func(*cluster.UpdateStrategy)) *cluster.Job {
	j := testJob(c.job, count)
	j.TaskGroups[0].Tasks[0].Config = []byte(`{"command":"` + command + `"}`)
	u := &cluster.UpdateStrategy{MaxParallel: 1, Canary: canaries, ProgressDeadline: time.Minute}
	for _, f := range change {
		f(u)
	}
	j.TaskGroups[0].Update = u
	return j
}

func (c *rollout) plan(p *cluster.Plan) {
	c.Helper()
	e := c.Snapshot().OpenEvalsByJob(c.key)
	if len(e) == 0 {
		id := c.id()
		c.must(&UpdateEvals{
			Evals: []*cluster.Evaluation{
				{
					ID: id, Namespace: c.key.Namespace, JobID: c.key.ID, Status: cluster.EvalStatusPending,
					Type: cluster.JobTypeService,
				},
			},
		})
		e = c.Snapshot().OpenEvalsByJob(c.key)
	}
	p.EvalID = e[0].ID
	p.Namespace = c.key.Namespace
	p.JobID = c.key.ID
	p.JobVersion = c.Snapshot().Job(nil, c.key).Version
	if res := c.must(&ApplyPlans{Plans: []*cluster.Plan{p}}); res.Plans[0].Stale || len(res.Plans[0].Refused) > 0 {
		c.Fatalf("plan: %+v", res.Plans[0])
	}
}

// deploy creates the deployment of the job's version.
func (c *rollout) deploy(count, canaries int) {
	c.Helper()
	j := c.Snapshot().Job(nil, c.key)
	u := j.TaskGroups[0].Update
	c.d = c.id()
	d := &cluster.Deployment{
		ID: c.d, Namespace: c.key.Namespace, JobID: c.key.ID, JobVersion: j.Version, JobCreateIndex: j.CreateIndex,
		Status: cluster.DeploymentRunning,
		TaskGroups: map[string]*cluster.DeploymentState{j.TaskGroups[0].Name: {
			DesiredTotal: count, DesiredCanaries: canaries, AutoRevert: u.AutoRevert, AutoPromote: u.AutoPromote,
			ProgressDeadline: u.ProgressDeadline,
		}},
	}
	if policy := j.TaskGroups[0].Trial; policy != nil && canaries > 0 {
		d.TaskGroups[j.TaskGroups[0].Name].Trial = &cluster.CanaryAnalysisState{Policy: policy}
	}
	d.StatusDescription = d.RunningDescription()
	c.plan(&cluster.Plan{Deployment: d})
}

const rolloutNode = "0000000a-0000-4000-8000-000000000001"

// alloc returns a new allocation for a job version.
func (c *rollout) alloc(id string, version uint64) *cluster.Allocation {
	a := testAlloc(c.harness, &cluster.Evaluation{}, c.Snapshot().JobVersion(nil, c.key, version),
		c.Snapshot().Node(nil, rolloutNode))
	a.ID = id
	return a
}

func (c *rollout) place(id string, index int, version uint64, canary bool) {
	c.Helper()
	a := c.alloc(id, version)
	a.Name = fmt.Sprintf("web.web[%d]", index)
	a.DeploymentID = c.d
	if canary {
		a.DeploymentStatus = &cluster.AllocDeploymentStatus{Canary: true}
	}
	c.plan(&cluster.Plan{Place: []*cluster.Allocation{a}})
}

func (c *rollout) health(id string, healthy bool) {
	c.Helper()
	c.must(&UpdateAllocs{
		Allocs: []*cluster.Allocation{
			{
				ID: id, ClientStatus: cluster.AllocClientRunning,
				DeploymentStatus: &cluster.AllocDeploymentStatus{Healthy: &healthy},
			},
		},
	})
}

func (c *rollout) deployment() (*cluster.Deployment, *cluster.DeploymentState) {
	c.Helper()
	d := c.Snapshot().Deployment(nil, c.d)
	for _, g := range d.TaskGroups {
		return d, g
	}
	return d, nil
}

// wantStatus checks the deployment's status and description.
func (c *rollout) wantStatus(status, description string) {
	c.Helper()
	if d, _ := c.deployment(); d.Status != status || d.StatusDescription != description {
		c.Errorf("the deployment is %s: got %s; want %s: %s", d.Status, d.StatusDescription, status, description)
	}
}

func (c *rollout) promote(groups ...string) Result {
	c.Helper()
	res := c.must(&PromoteDeployment{DeploymentID: c.d, Groups: groups, EvalID: c.id()})
	return res
}

func (c *rollout) wantRejected(cmd Command, text string) {
	c.Helper()
	if res := c.do(cmd); res.Err == nil || !strings.Contains(res.Err.Text, text) {
		c.Errorf("%T: got %v, want %q", cmd, res.Err, text)
	}
}

func TestPromote(t *testing.T) {
	c := newRollout(t, 3, 2)
	c.wantStatus(cluster.DeploymentRunning, cluster.DeploymentDescNeedsPromotion)
	if _, g := c.deployment(); len(g.PlacedCanaries) != 2 || g.RequireProgressBy == 0 {
		t.Errorf("after placement: %+v", g)
	}
	c.wantRejected(&PromoteDeployment{DeploymentID: c.d, EvalID: c.id()}, `has 0/2 healthy allocations`)
	c.wantRejected(&PromoteDeployment{DeploymentID: c.d, Groups: []string{"nope"}}, `no task group "nope"`)
	c.wantRejected(&PromoteDeployment{DeploymentID: "nope"}, "deployment not found")
	c.health("new0", true)
	d, g := c.deployment()
	if due := c.Snapshot().ProgressDue(d); due != g.RequireProgressBy || due == 0 {
		t.Errorf("with one of two canaries healthy: got progress deadline %d, want %d", due, g.RequireProgressBy)
	}
	c.health("new1", true)
	d, _ = c.deployment()
	if due := c.Snapshot().ProgressDue(d); due != 0 {
		t.Errorf("while awaiting promotion: got progress deadline %d, want none", due)
	}
	c.wantStatus(cluster.DeploymentRunning, cluster.DeploymentDescNeedsPromotion)
	res := c.promote()
	if res.EvalID == "" || c.Snapshot().Eval(nil, res.EvalID) == nil {
		t.Errorf("promotion created no evaluation: %+v", res)
	}
	c.wantStatus(cluster.DeploymentRunning, cluster.DeploymentDescRunning)
	for _, id := range []string{"new0", "new1"} {
		if a := c.Snapshot().Alloc(nil, id); a.Canary() || !*a.DeploymentStatus.Healthy {
			t.Errorf("%s after the promotion: %+v", id, a.DeploymentStatus)
		}
	}
	if d, g := c.deployment(); !g.Promoted || c.Snapshot().ProgressDue(d) == 0 {
		t.Errorf("after the promotion: %+v", g)
	}
	c.wantRejected(&PromoteDeployment{DeploymentID: c.d}, "no canaries to promote")
	c.place("new2", 2, 1, false)
	c.health("new2", true)
	c.wantStatus(cluster.DeploymentSuccessful, cluster.DeploymentDescSuccessful)
	c.wantRejected(&PromoteDeployment{DeploymentID: c.d}, "can't promote terminal deployment")
	if v := c.Snapshot().JobVersion(nil, c.key, 1); !v.Stable {
		t.Error("the version is not stable")
	}
}

// If the canaries already satisfy the desired count, promotion completes the deployment. An evaluation stops the old
// allocations.
func TestAutoPromoteAll(t *testing.T) {
	c := newRollout(t, 2, 2, func(u *cluster.UpdateStrategy) { u.AutoPromote = u.Canary > 0 })
	c.wantStatus(cluster.DeploymentRunning, cluster.DeploymentDescAutoPromotion)
	c.must(&UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{
			DeploymentID: c.d, Status: cluster.DeploymentPaused, StatusDescription: cluster.DeploymentDescPaused,
		},
	})
	c.health("new0", true)
	c.health("new1", true)
	if _, g := c.deployment(); g.Promoted {
		t.Error("a paused deployment was promoted")
	}
	before := len(c.Snapshot().OpenEvalsByJob(c.key))
	c.must(&UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{
			DeploymentID: c.d, Status: cluster.DeploymentRunning, StatusDescription: cluster.DeploymentDescRunning,
		},
	})
	c.wantStatus(cluster.DeploymentSuccessful, cluster.DeploymentDescSuccessful)
	if got := len(c.Snapshot().OpenEvalsByJob(c.key)); got != before+1 {
		t.Errorf("got %d open evaluations, want %d", got, before+1)
	}
}

// Losing a healthy canary restarts the suspended progress deadline.
func TestLostCanaryRestartsClock(t *testing.T) {
	c := newRollout(t, 2, 1)
	c.health("new0", true)
	_, g := c.deployment()
	was := g.RequireProgressBy
	c.now += int64(time.Hour)
	c.must(&UpdateAllocs{Allocs: []*cluster.Allocation{{ID: "new0", ClientStatus: cluster.AllocClientFailed}}})
	d, g := c.deployment()
	if due := c.Snapshot().ProgressDue(d); due < was.Add(time.Hour) || g.HealthyAllocs != 0 {
		t.Errorf("got deadline %d (previously %d) and group %+v, want a later deadline and no healthy allocations",
			due, was, g)
	}
}

func TestAutoRevert(t *testing.T) {
	revert := func(u *cluster.UpdateStrategy) { u.AutoRevert = true }
	fail := func(c *rollout) Result {
		return c.must(&UpdateDeployment{
			Update: &cluster.DeploymentStatusUpdate{
				DeploymentID: c.d, Status: cluster.DeploymentFailed, StatusDescription: cluster.ReasonFailedByUser.Text(),
			}, EvalID: c.id(),
		})
	}
	c := newRollout(t, 2, 1, revert)
	res := fail(c)
	c.wantStatus(cluster.DeploymentFailed, cluster.ReasonFailedByUser.Text()+" - rolling back to job version 0")
	j := c.Snapshot().Job(nil, c.key)
	if j.Version != 2 ||
		j.Stable ||
		string(j.TaskGroups[0].Tasks[0].Config) != `{"command":"v1"}` ||
		res.Reverted == nil ||
		*res.Reverted != 0 {
		t.Errorf("unexpected job after the revert: version %d, stable %t, config %s; result %+v",
			j.Version, j.Stable, j.TaskGroups[0].Tasks[0].Config, res)
	}
	if e := c.Snapshot().Eval(nil, res.EvalID); e == nil || e.JobModifyIndex != j.JobModifyIndex {
		t.Errorf("got evaluation %+v, want JobModifyIndex %d", e, j.JobModifyIndex)
	}
	// A failed revert does not trigger another.
	c.deploy(2, 0)
	if res := fail(c); res.Reverted != nil {
		t.Errorf("reverted again: %+v", res)
	}
	c.wantStatus(cluster.DeploymentFailed,
		cluster.ReasonFailedByUser.Text()+
			" - not rolling back to stable job version 0 as current job has same specification")
	if j := c.Snapshot().Job(nil, c.key); j.Version != 2 {
		t.Errorf("got job version %d, want 2", j.Version)
	}

	// Without a progress deadline, the first unhealthy allocation fails the deployment. A job with no stable version is
	// not reverted.
	c = newRollout(t, 1, 1, revert, func(u *cluster.UpdateStrategy) { u.ProgressDeadline = 0 })
	c.must(&SetJobStability{Namespace: cluster.DefaultNamespace, JobID: "web", Version: 0})
	c.health("new0", false)
	c.wantStatus(cluster.DeploymentFailed, cluster.DeploymentDescFailedAllocs+" - no stable job version to auto revert to")

	// A job that already has a newer version is not reverted.
	c = newRollout(t, 1, 1, revert)
	c.must(&RegisterJob{Job: c.version("v3", 1, 1, revert), EvalID: c.id()})
	fail(c)
	c.wantStatus(cluster.DeploymentFailed, cluster.ReasonFailedByUser.Text())
	c.wantRejected(&PromoteDeployment{DeploymentID: c.d}, "can't promote terminal deployment")
}

func TestSetHealth(t *testing.T) {
	c := newRollout(t, 2, 1, func(u *cluster.UpdateStrategy) { u.HealthCheck = "manual" })
	update := &cluster.DeploymentStatusUpdate{DeploymentID: c.d}
	c.wantRejected(&UpdateDeployment{Update: update, Healthy: []string{"nope", "old0"}}, `unknown alloc "nope"`)
	c.must(&UpdateDeployment{Update: update, Healthy: []string{"new0"}, EvalID: c.id()})
	if _, g := c.deployment(); g.HealthyAllocs != 1 {
		t.Errorf("got group %+v, want 1 healthy allocation", g)
	}
	c.must(&UpdateDeployment{Update: update, Unhealthy: []string{"new0"}, EvalID: c.id()})
	if _, g := c.deployment(); g.HealthyAllocs != 0 || g.UnhealthyAllocs != 1 {
		t.Errorf("got group %+v, want 0 healthy allocations and 1 unhealthy", g)
	}
	c.wantRejected(&PromoteDeployment{DeploymentID: c.d}, "has 0/1 healthy allocations")
}

// While canaries run, the replacement for an old allocation uses the old version.
func TestPlaceOlderVersion(t *testing.T) {
	c := newRollout(t, 1, 1)
	c.plan(&cluster.Plan{Place: []*cluster.Allocation{c.alloc("again", 0)}})
	if got := c.Snapshot().Alloc(nil, "again"); got.JobVersion != 0 {
		t.Errorf("the replacement has job version %d, want 0", got.JobVersion)
	}
	e := c.Snapshot().EvalsByJob(nil, c.key)[0]
	open := *e
	open.ID = c.id()
	open.Status = cluster.EvalStatusPending
	c.must(&UpdateEvals{Evals: []*cluster.Evaluation{&open}})
	gone := c.alloc("gone", 0)
	gone.JobVersion = 9
	res := c.must(&ApplyPlans{
		Plans: []*cluster.Plan{
			{EvalID: open.ID, Namespace: c.key.Namespace, JobID: c.key.ID, JobVersion: 1, Place: []*cluster.Allocation{gone}},
		},
	})
	if !res.Plans[0].Stale {
		t.Errorf("plan for a missing version: got %+v, want stale", res.Plans[0])
	}
}

func TestVersionTags(t *testing.T) {
	c := newRollout(t, 1, 0)
	zero := uint64(0)
	tag := func(name string, v *uint64) *TagVersion {
		return &TagVersion{Namespace: cluster.DefaultNamespace, JobID: "web", Name: name, Description: "why", Version: v}
	}
	c.must(tag("gold", &zero))
	c.must(tag("newest", nil))
	c.wantRejected(tag("gold", nil), `tag "gold" already exists on a different version of job "web": version 0`)
	c.wantRejected(tag("", nil), "needs a name")
	nine := uint64(9)
	c.wantRejected(tag("x", &nine), "at version 9 not found")
	c.wantRejected(&TagVersion{Namespace: cluster.DefaultNamespace, JobID: "nope", Name: "x"}, `job "nope" not found`)
	j := c.Snapshot().Job(nil, c.key)
	if j.VersionTag == nil || j.VersionTag.Name != "newest" || j.VersionTag.TaggedTime == 0 {
		t.Errorf("the current version has tag %+v, want 'newest' with a timestamp", j.VersionTag)
	}
	for i := range 2 * MaxJobVersions {
		c.must(&RegisterJob{Job: c.version(fmt.Sprintf("w%d", i), 1, 0)})
		if j := c.Snapshot().Job(nil, c.key); j.VersionTag != nil {
			t.Fatalf("a new version has the tag %+v", j.VersionTag)
		}
	}
	v := c.Snapshot().JobVersionByTag(nil, c.key, "newest")
	if v == nil || v.Version != 1 {
		t.Fatalf("the tagged version is not kept: %+v", v)
	}
	c.must(&Reap{Versions: []JobVersionKey{{cluster.DefaultNamespace, "web", 1}}})
	c.must(&TagVersion{Namespace: cluster.DefaultNamespace, JobID: "web", Name: "newest", Unset: true})
	c.wantRejected(&TagVersion{Namespace: cluster.DefaultNamespace, JobID: "web", Name: "newest", Unset: true},
		`tag "newest" not found on job "web"`)
	c.must(&Reap{Versions: []JobVersionKey{{cluster.DefaultNamespace, "web", 1}}})
	if v := c.Snapshot().JobVersion(nil, c.key, 1); v != nil {
		t.Error("a version without a tag was not reaped")
	}
	for i := 1; i < cluster.MaxVersionTags; i++ {
		c.must(&RegisterJob{Job: c.version(fmt.Sprintf("t%d", i), 1, 0)})
		c.must(tag(fmt.Sprintf("t%d", i), nil))
	}
	c.must(&RegisterJob{Job: c.version("last", 1, 0)})
	c.wantRejected(tag("one-more", nil), "tagged versions, the maximum")
}

// With no old allocations left, a group is placed without canaries and needs no promotion.
func TestNothingToPromote(t *testing.T) {
	c := newRollout(t, 2, 1)
	c.must(&RegisterJob{Job: c.version("v3", 2, 1), EvalID: c.id()})
	c.deploy(2, 1)
	for i := range 2 {
		id := fmt.Sprint("whole", i)
		c.place(id, i, 2, false)
		c.health(id, true)
	}
	c.wantStatus(cluster.DeploymentSuccessful, cluster.DeploymentDescSuccessful)
}

// newAnalyzedRollout returns a rollout with two old allocations and one canary under analysis.
func newAnalyzedRollout(
	t *testing.T, policy *cluster.CanaryAnalysis, change ...func(*cluster.UpdateStrategy),
) *rollout {
	c := newRollout(t, 2, 0)
	j := c.version("v3", 2, 1, change...)
	j.TaskGroups[0].Trial = policy
	c.must(&RegisterJob{Job: j, EvalID: c.id()})
	c.deploy(2, 1)
	c.place("canary", 0, 2, true)
	return c
}

// step moves the analysis to step n. If the rejected argument is not empty, the command must fail with that text.
func (c *rollout) step(n int, waits, rejected string) {
	c.Helper()
	cmd := &UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{DeploymentID: c.d},
		Trials: []*cluster.CanaryAnalysisUpdate{{Group: "web", Step: n, Waits: waits}},
	}
	if rejected != "" {
		c.wantRejected(cmd, rejected)
		return
	}
	c.must(cmd)
}

// wantStep checks the analysis step, traffic share and deployment description.
func (c *rollout) wantStep(step int, share int64, description string) {
	c.Helper()
	d, g := c.deployment()
	if g.Trial.Step != step || g.Trial.Share != share || d.StatusDescription != description {
		c.Errorf("got analysis %+v: %s; want step %d, share %d: %s", g.Trial, d.StatusDescription, step, share, description)
	}
}

func TestCanaryAnalysisSteps(t *testing.T) {
	steps := []*cluster.CanaryAnalysisStep{{Share: 50, For: time.Minute}, {Share: 500, For: time.Minute}}
	auto := func(u *cluster.UpdateStrategy) { u.AutoPromote = true }
	c := newAnalyzedRollout(t, &cluster.CanaryAnalysis{Steps: steps}, auto)
	c.wantStep(0, 0, "Deployment is running: canaries get requests once all of them are healthy")
	c.step(0, "", "")
	c.wantStep(0, 0, "Deployment is running: canaries get requests once all of them are healthy")
	c.step(1, "", "not all canaries")
	c.health("canary", true)
	if _, g := c.deployment(); g.Promoted {
		t.Fatal("promoted before the analysis completed")
	}
	c.step(0, "300 answers", "")
	c.wantStep(0, 50, "Deployment is running: canaries answer 5 % of the requests, step 1 of 2, "+
		"since 2001-09-09T01:46:56Z until 2001-09-09T01:47:56Z; waiting for 300 answers")
	c.step(2, "", "is at step 1 of 2")

	// Pausing blocks further steps. Resuming restarts the current step.
	c.must(&UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{
			DeploymentID: c.d, Status: cluster.DeploymentPaused, StatusDescription: cluster.DeploymentDescPaused,
		},
	})
	c.step(1, "", "the deployment is paused")
	c.now += int64(time.Hour)
	c.must(&UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{
			DeploymentID: c.d, Status: cluster.DeploymentRunning, StatusDescription: cluster.DeploymentDescRunning,
		},
	})
	c.wantStep(0, 50, "Deployment is running: canaries answer 5 % of the requests, step 1 of 2, "+
		"since 2001-09-09T02:47:00Z until 2001-09-09T02:48:00Z; waiting for 300 answers")

	// Losing a canary also restarts the step. The remaining canaries keep the traffic share.
	c.step(1, "", "")
	c.must(&UpdateAllocs{Allocs: []*cluster.Allocation{{ID: "canary", ClientStatus: cluster.AllocClientFailed}}})
	c.wantStep(1, 500,
		"Deployment is running: canaries answer 50 % of the requests, step 2 of 2; waiting for all canaries to be healthy")
	c.step(2, "", "not all canaries")
	c.place("again", 0, 2, true)
	c.health("again", true)
	c.step(1, "", "")
	c.wantStep(1, 500, "Deployment is running: canaries answer 50 % of the requests, step 2 of 2, "+
		"since 2001-09-09T02:47:06Z until 2001-09-09T02:48:06Z")

	c.step(2, "", "")
	if d, g := c.deployment(); !g.Promoted || g.Trial.Share != 0 || d.StatusDescription != cluster.DeploymentDescRunning {
		t.Errorf("after the last step: %s, %+v", d.StatusDescription, g)
	}
	c.step(2, "", "has no canary analysis in progress")
}

func TestCanaryAnalysisEnds(t *testing.T) {
	policy := &cluster.CanaryAnalysis{Steps: []*cluster.CanaryAnalysisStep{{Share: 300}}}
	begin := func() *rollout {
		c := newAnalyzedRollout(t, policy, func(u *cluster.UpdateStrategy) { u.AutoRevert = true })
		c.health("canary", true)
		c.step(0, "", "")
		c.wantStep(0, 300, "Deployment is running: canaries answer 30 % of the requests, since 2001-09-09T01:46:54Z; "+
			"requires manual promotion")
		return c
	}
	c := begin()
	c.promote()
	c.wantStep(0, 0, cluster.DeploymentDescRunning)

	c = begin()
	c.must(&UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{
			DeploymentID: c.d, Status: cluster.DeploymentFailed, StatusDescription: "Failed: slow",
		}, EvalID: c.id(),
	})
	c.wantStep(0, 0, "Failed: slow - rolling back to job version 0")
}
