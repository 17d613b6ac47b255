package fleet

import (
	"encoding/json"
	"fmt"
	"maps"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// TestRoutesOfCanaries checks that aliases and unversioned requests resolve to the stable version until the canaries
// are promoted. Canaries are reachable by version number. Canaries of the stable version are regular replicas.
func TestRoutesOfCanaries(t *testing.T) {
	f := start(t, Config{})
	f.attach(nodeA)
	f.push("fashion", 1)
	f.push("fashion", 2)
	f.must(&state.SetAlias{Model: "fashion", Alias: "production", Version: 2})
	f.must(&state.SetAlias{Model: "fashion", Alias: "old", Version: 1})
	f.place("web", nodeA, f.serving(1))
	canary := func(id string, version uint64) { f.canary(id, version, nil) }
	route := func() *pb.ModelRoute {
		return derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message
	}
	check := func(when string, production, newest uint64) {
		t.Helper()
		r := route()
		want := map[string]uint64{"production": production, "old": 1}
		if !maps.Equal(r.Aliases, want) || r.Versions[0].Version != newest || len(r.Versions) != 2 {
			t.Errorf("%s: aliases %v, first version %d", when, r.Aliases, r.Versions[0].Version)
		}
	}
	check("without canaries", 2, 2)
	canary("same", 1)
	check("with a canary of the same model", 2, 2)
	f.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{ID: "same", ClientStatus: cluster.AllocClientFailed}}})
	canary("newer", 2)
	check("with a canary of a newer model", 1, 1)
	if ends := route().Versions[1].Endpoints; len(ends) != 1 || ends[0].AllocId != "newer" {
		t.Errorf("canary is not reachable by version number: %v", ends)
	}
	f.healthy("newer", 2)
	check("before the promotion", 1, 1)
	f.must(&state.PromoteDeployment{DeploymentID: "d"})
	check("after the promotion", 2, 2)
}

func TestRoutesFollowRollbackOfSharedProgram(t *testing.T) {
	f := start(t, Config{})
	f.attach(nodeA)
	f.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "own"}}})
	for i := range 2 {
		f.must(&state.CreateModelVersion{Namespace: "own", Version: &cluster.ModelVersion{
			Model: "fashion", Digest: fmt.Sprintf("sha256:%064d", i), Platform: cluster.PlatformFiles,
			Manifest: &cluster.ModelManifest{Program: &cluster.ModelProgram{Protocol: cluster.ProtocolHTTP}},
		}})
	}
	f.must(&state.SetModelNamespaces{Model: "fashion", Allowed: []string{"default"}})
	move := func(version uint64) {
		t.Helper()
		f.must(&state.SetAlias{Model: "fashion", Alias: "production", Version: version, MayRunIn: []string{"own"}})
		route := derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message
		if got := route.Versions[0].Version; got != version {
			t.Errorf("requests without a version prefer %d, want %d", got, version)
		}
	}
	move(2)

	f.place("web", nodeA, f.serving(2))
	j := cluster.Clone(f.store.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "default", ID: "web"}))
	task := j.TaskGroups[0].Tasks[0]
	task.Driver = "exec"
	task.Server = new(cluster.ModelServer)
	task.Meta = map[string]string{cluster.MetaModelProgram: "true"}
	task.Model = &cluster.ModelRef{Reference: "fashion@production", Name: "fashion", Alias: "production"}
	f.must(&state.RegisterJob{Job: j})
	move(1)
	move(2)

	move(1)
	j = cluster.Clone(j)
	j.Namespace = "own"
	j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Name: "fashion", Alias: "production"}
	j.TaskGroups[0].Count = 0
	j.TaskGroups[0].Scaling = &cluster.ScalingPolicy{
		Max: 1, Enabled: true, Checks: []*cluster.ScalingCheck{{Name: "load", Query: cluster.MetricInFlight, Target: 1000}},
	}
	f.must(&state.RegisterJob{Job: j})
	if got := derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message.Aliases["production"]; got != 1 {
		t.Errorf("with the owner's job at zero replicas, version %d answers for the alias, want 1", got)
	}
}

// TestRoutesOfGuardedAlias has jobs that try to answer for an alias with a version that it has never had.
func TestRoutesOfGuardedAlias(t *testing.T) {
	routeWith := func(t *testing.T, stable, canary uint64) *pb.ModelRoute {
		f := start(t, Config{})
		f.attach(nodeA)
		f.push("fashion", 1)
		f.push("fashion", 2)
		f.must(&state.SetAlias{Model: "fashion", Alias: "production", Version: 1})
		f.must(&state.SetAliasRequirement{
			Model: "fashion", Alias: "production", Requirement: &cluster.AliasRequirement{Min: new(cluster.PerfectScore)},
		})
		f.place("web", nodeA, f.serving(stable))
		f.canary("canary", canary, &cluster.CanaryAnalysis{Steps: []*cluster.CanaryAnalysisStep{{Share: 500}}})
		return derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message
	}

	t.Run("as the stable version", func(t *testing.T) {
		r := routeWith(t, 2, 1)
		if got := r.Aliases["production"]; got != 1 {
			t.Errorf("the alias is answered by version %d, want 1", got)
		}
		if got := r.Versions[0].Version; got != 1 {
			t.Errorf("requests without a version prefer %d, want 1", got)
		}
	})
	t.Run("as a canary", func(t *testing.T) {
		if trials := routeWith(t, 1, 2).Trials; len(trials) > 0 {
			t.Errorf("got the analyses %v, want none", trials)
		}
	})
}

// TestRoutesRespectModelOwners checks that replicas and scaled-to-zero jobs count only in namespaces that the model's
// owner allows.
func TestRoutesRespectModelOwners(t *testing.T) {
	f := start(t, Config{})
	f.attach(nodeA)
	f.push("fashion", 1)
	f.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "own"}}})
	f.place("web", nodeA, f.serving(1)) // in the default namespace
	var last *routes
	check := func(when string, want int) {
		t.Helper()
		last = derive(f.store.State().Snapshot(), last, nil)
		v := last.models["fashion"].message.Versions[0]
		if len(v.Endpoints) != want || v.Wakes != (want > 0) {
			t.Errorf("%s: got %d replicas and Wakes = %v, want %d replicas", when, len(v.Endpoints), v.Wakes, want)
		}
	}
	sleeper := cluster.Clone(f.store.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "default", ID: "web"}))
	sleeper.ID = "sleeper"
	sleeper.TaskGroups[0].Count = 0
	sleeper.TaskGroups[0].Scaling = &cluster.ScalingPolicy{Enabled: true, Max: 1, Checks: []*cluster.ScalingCheck{{}}}
	sleeper.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Name: "fashion", Reference: "fashion"}
	f.must(&state.RegisterJob{Job: sleeper})
	check("model without an owner", 1)
	f.must(&state.SetModelNamespaces{Model: "fashion", Namespace: "own"})
	check("model owned by another namespace", 0)
	f.must(&state.SetModelNamespaces{Model: "fashion", Allowed: []string{"default"}})
	check("after the owner grants access", 1)
	f.must(&state.SetModelNamespaces{Model: "fashion"})
	check("after the owner revokes access", 0)
	f.must(&state.SetModelNamespaces{Model: "fashion", Namespace: "default"})
	check("model owned by the same namespace", 1)
}

// serving returns the status of a ready replica of the model "fashion".
func (f *fleet) serving(version uint64) *cluster.Serving {
	return &cluster.Serving{Task: "x", Model: "fashion", Version: version, Address: "127.0.0.1:9", Ready: true}
}

// canary adds a canary of the given model version. It belongs to job "web" and deployment "d".
func (f *fleet) canary(id string, version uint64, analysis *cluster.CanaryAnalysis) {
	f.Helper()
	placed := f.store.State().Snapshot().Alloc(nil, "alloc-web")
	a := &cluster.Allocation{
		ID: id, Namespace: placed.Namespace, EvalID: id, Name: placed.Name, NodeID: nodeA, JobID: "web", TaskGroup: "web",
		DesiredStatus: cluster.AllocDesiredRun, AllocatedResources: placed.AllocatedResources, DeploymentID: "d",
		DeploymentStatus: &cluster.AllocDeploymentStatus{Canary: true},
	}
	group := &cluster.DeploymentState{DesiredTotal: 2, DesiredCanaries: 1}
	if analysis != nil {
		group.Trial = &cluster.CanaryAnalysisState{Policy: analysis}
	}
	f.must(&state.UpdateEvals{
		Evals: []*cluster.Evaluation{
			{ID: id, Namespace: a.Namespace, JobID: "web", Type: cluster.JobTypeService, Status: cluster.EvalStatusPending},
		},
	})
	f.plan(id, &cluster.Plan{Place: []*cluster.Allocation{a}, Deployment: &cluster.Deployment{
		ID: "d", Namespace: a.Namespace, JobID: "web", JobCreateIndex: placed.JobCreateIndex,
		Status:     cluster.DeploymentRunning,
		TaskGroups: map[string]*cluster.DeploymentState{"web": group},
	}})
	f.must(&state.UpdateAllocs{
		Allocs: []*cluster.Allocation{{ID: id, ClientStatus: cluster.AllocClientRunning, Serving: f.serving(version)}},
	})
}

// healthy marks an allocation healthy.
func (f *fleet) healthy(id string, version uint64) {
	f.Helper()
	yes := true
	f.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{
		ID: id, ClientStatus: cluster.AllocClientRunning, DeploymentStatus: &cluster.AllocDeploymentStatus{Healthy: &yes},
		Serving: f.serving(version),
	}}})
}

// TestRoutesOfCanaryAnalysis checks that routes mark the canaries under analysis and carry each step's traffic share
// until promotion. After a failure, canaries get no traffic.
func TestRoutesOfCanaryAnalysis(t *testing.T) {
	for name, version := range map[string]uint64{"another version": 2, "the same version": 1} {
		t.Run(name, func(t *testing.T) {
			f := start(t, Config{})
			f.attach(nodeA)
			f.push("fashion", 1)
			f.push("fashion", 2)
			f.place("web", nodeA, f.serving(1))
			last := derive(f.store.State().Snapshot(), nil, nil)
			// next checks that the next update contains the expected analysis, or none if want is nil.
			next := func(when string, want *pb.Trial) {
				t.Helper()
				before := last
				last = derive(f.store.State().Snapshot(), before, nil)
				parts := last.since(before)
				if len(parts) != 1 || len(parts[0].Models) != 1 {
					t.Fatalf("%s: got update %v, want one part with one model", when, parts)
				}
				var got *pb.Trial
				marks := map[string]string{}
				if analyses := parts[0].Models[0].Trials; len(analyses) == 1 {
					got = analyses[0]
				}
				for _, v := range parts[0].Models[0].Versions {
					for _, e := range v.Endpoints {
						marks[e.AllocId] = e.Trial
					}
				}
				if !proto.Equal(got, want) || !maps.Equal(marks, map[string]string{"alloc-web": "", "canary": want.GetId()}) {
					t.Errorf("%s: got analysis %v with endpoint analysis IDs %v, want %v", when, got, marks, want)
				}
			}
			f.canary("canary", version, &cluster.CanaryAnalysis{
				Steps: []*cluster.CanaryAnalysisStep{{Share: 50, For: 1}, {Share: 300}}, SlowAfter: 250 * time.Millisecond,
				Shadow: 100, Header: "X-Track", HeaderValue: "beta",
			})
			want := &pb.Trial{
				Id: "d/web", Version: version, Incumbent: 1, Shadow: 100, Header: "X-Track", Value: "beta", SlowUs: 250_000,
			}
			next("after placing the canary", want)
			f.healthy("canary", version)
			step := func(n int) {
				f.must(&state.UpdateDeployment{
					Update: &cluster.DeploymentStatusUpdate{DeploymentID: "d"},
					Trials: []*cluster.CanaryAnalysisUpdate{{Group: "web", Step: n}},
				})
			}
			step(0)
			want.Share = 50
			next("at the first step", want)
			step(1)
			want.Share = 300
			next("at the second step", want)
			if last.since(last) != nil || last.index != f.store.State().Snapshot().Index(nil, state.TableDeployments) {
				t.Error("routes were resent or have a stale index")
			}
			if name == "another version" {
				f.must(&state.UpdateDeployment{
					Update: &cluster.DeploymentStatusUpdate{DeploymentID: "d", Status: cluster.DeploymentFailed},
				})
				next("after the deployment failed", &pb.Trial{Id: "d/web", Version: version, Incumbent: 1})
				return
			}
			f.must(&state.PromoteDeployment{DeploymentID: "d"})
			next("after the promotion", nil)
		})
	}
}

// TestRoutesCarryConfig checks that routes include the config of the serving task.
func TestRoutesCarryConfig(t *testing.T) {
	f := start(t, Config{})
	f.attach(nodeA)
	f.push("fashion", 1)
	config := func() string {
		return string(derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message.Versions[0].Config)
	}
	if got := config(); got != "" {
		t.Errorf("before any job: %q", got)
	}
	f.place("web", nodeA, &cluster.Serving{Task: "x", Model: "fashion", Version: 1, Address: "127.0.0.1:9", Ready: true})
	if got := config(); got != `{"command":"x"}` {
		t.Errorf("got config %q, want the job's config", got)
	}
	j := cluster.Clone(f.store.State().Snapshot().Job(nil, cluster.JobKey{
		Namespace: cluster.DefaultNamespace, ID: "web",
	}))
	j.TaskGroups[0].Tasks[0].Config = []byte(`{"command":"y"}`)
	f.must(&state.RegisterJob{Job: j, EvalID: "again"})
	f.canary("a canary", 1, nil) // this ID sorts first
	if got := config(); got != `{"command":"x"}` {
		t.Errorf("with a canary: got config %q, want the stable config", got)
	}
}

// TestRoutesOfWaking checks a route's Wakes flag. The flag must be set from the time a group scales to zero until the
// first replica is serving.
func TestRoutesOfWaking(t *testing.T) {
	f := start(t, Config{})
	f.attach(nodeA)
	f.push("fashion", 1)
	wakes := func(when string) {
		t.Helper()
		v := derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message.Versions[0]
		if !v.Wakes || len(v.Endpoints) > 0 || string(v.Config) != `{"model":"fashion"}` {
			t.Errorf("%s: %v", when, v)
		}
	}
	f.must(&state.RegisterJob{EvalID: "eval-web", Job: &cluster.Job{
		Region: "global", Namespace: cluster.DefaultNamespace, ID: "web", Name: "web", Type: cluster.JobTypeService,
		Priority: cluster.DefaultPriority, Datacenters: []string{"*"}, NodePool: cluster.DefaultNodePool,
		TaskGroups: []*cluster.TaskGroup{{
			Name: "web", Scaling: &cluster.ScalingPolicy{
				Max: 1, Enabled: true, Checks: []*cluster.ScalingCheck{
					{Name: "load", Query: cluster.MetricInFlight, Target: 1000},
				},
			},
			Tasks: []*cluster.Task{
				{
					Name: "x", Driver: "onnx", Model: &cluster.ModelRef{Name: "fashion"},
					Config: json.RawMessage(`{"model":"fashion"}`), Resources: &cluster.Resources{CPU: 1, MemoryMB: 1},
				},
			},
		}},
	}})
	wakes("scaled to zero")
	one := int64(1)
	f.must(&state.ScaleJob{
		Namespace: cluster.DefaultNamespace, JobID: "web", Group: "web", Count: &one, EvalID: "eval-scale",
	})
	wakes("scaled up but not placed")
	check := func(when string, wakes bool, obstacle string) {
		t.Helper()
		v := derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message.Versions[0]
		if v.Wakes != wakes || v.Obstacle != obstacle {
			t.Errorf("%s: got Wakes = %v, Obstacle = %q", when, v.Wakes, v.Obstacle)
		}
	}
	eval := func(change func(*cluster.Evaluation)) {
		t.Helper()
		e := cluster.Clone(f.store.State().Snapshot().Eval(nil, "eval-scale"))
		change(e)
		f.must(&state.UpdateEvals{Evals: []*cluster.Evaluation{e}})
	}
	eval(func(e *cluster.Evaluation) {
		e.Status = cluster.EvalStatusBlocked
		e.FailedTGAllocs = map[string]*cluster.AllocMetric{"web": {}}
	})
	f.must(&state.UpdateEvals{
		Evals: []*cluster.Evaluation{
			{
				ID: "eval-web", Namespace: cluster.DefaultNamespace, JobID: "web", Type: cluster.JobTypeService,
				Status: cluster.EvalStatusComplete,
			},
		},
	})
	check("waiting for capacity", true, reasonNoCapacity)
	eval(func(e *cluster.Evaluation) {
		e.FailedTGAllocs = nil
		e.Claims = []*cluster.Claim{{
			AllocID: "next", TaskGroup: "web", NodeID: nodeA, Resources: new(cluster.AllocatedResources),
		}}
	})
	check("waiting for preempted work to stop", true, "")
	eval(func(e *cluster.Evaluation) {
		e.Status = cluster.EvalStatusPending
		e.Claims = nil
		e.TriggeredBy = cluster.TriggerAllocFailure
		e.WaitUntil = 1
	})
	check("backing off after a failure", false, reasonFailing)
	eval(func(e *cluster.Evaluation) {
		e.Status = cluster.EvalStatusComplete
		e.WaitUntil = 0
	})
	check("no pending evaluation", false, reasonStopped)
}

// Requests must not wait for the start of a server that keeps exiting.
func TestRoutesOfFailingServer(t *testing.T) {
	f := start(t, Config{})
	f.attach(nodeA)
	f.push("fashion", 1)
	f.must(&state.RegisterJob{EvalID: "eval-web", Job: &cluster.Job{
		Region: "global", Namespace: cluster.DefaultNamespace, ID: "web", Name: "web", Type: cluster.JobTypeService,
		Priority: cluster.DefaultPriority, Datacenters: []string{"*"}, NodePool: cluster.DefaultNodePool,
		TaskGroups: []*cluster.TaskGroup{{Name: "web", Count: 1, Tasks: []*cluster.Task{{
			Name: "x", Driver: "exec", Model: &cluster.ModelRef{Name: "fashion"},
			Server: &cluster.ModelServer{Protocol: cluster.ProtocolHTTP}, Resources: &cluster.Resources{CPU: 1, MemoryMB: 1},
		}}}},
	}})
	f.plan("eval-web", &cluster.Plan{Place: []*cluster.Allocation{{
		ID: "a", Namespace: cluster.DefaultNamespace, EvalID: "eval-web", Name: "web.web[0]", NodeID: nodeA, JobID: "web",
		TaskGroup: "web", DesiredStatus: cluster.AllocDesiredRun, AllocatedResources: new(cluster.AllocatedResources),
	}}})

	var events []*cluster.TaskEvent
	for _, want := range []string{"", reasonFailing} {
		events = append(events, &cluster.TaskEvent{Type: "Terminated"})
		f.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{
			ID: "a", ClientStatus: cluster.AllocClientRunning, TaskStates: map[string]*cluster.TaskState{"x": {Events: events}},
		}}})
		if v := derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message.Versions[0]; v.Obstacle != want {
			t.Errorf("after %d exits: got %v, want the obstacle %q", len(events), v, want)
		}
	}
}

// An alias whose version nobody serves is answered by the jobs that follow it.
func TestRoutesOfAliasWithoutReplicas(t *testing.T) {
	f := start(t, Config{})
	f.attach(nodeA)
	f.push("fashion", 1)
	f.push("fashion", 2)
	f.must(&state.SetAlias{Model: "fashion", Alias: "production", Version: 1})
	f.place("web", nodeA, f.serving(1))
	snap := f.store.State().Snapshot()
	a := snap.AllocsServing(nil, "")[0]
	f.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{
		ID: a.ID, ClientStatus: cluster.AllocClientRunning,
		Serving: &cluster.Serving{Task: a.Serving.Task, Model: "fashion", Version: 1, Address: "127.0.0.1:1", Ready: true},
	}}})
	j := cluster.Clone(snap.Job(nil, a.JobKey()))
	j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Name: "fashion", Alias: "production"}
	f.must(&state.RegisterJob{Job: j})
	f.must(&state.SetAlias{Model: "fashion", Alias: "production", Version: 2})
	f.must(&state.SetAlias{Model: "fashion", Alias: "unfollowed", Version: 2})

	got := derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message.Aliases
	if want := map[string]uint64{"production": 1, "unfollowed": 2}; !maps.Equal(got, want) {
		t.Errorf("got aliases %v, want %v", got, want)
	}
}

// TestRoutesCarryFeatures checks that only the replicas of a job with features get them.
func TestRoutesCarryFeatures(t *testing.T) {
	f := start(t, Config{})
	f.must(&state.RegisterNode{Node: record(nodeA)}) // a session would read the job that is changed below
	f.push("fashion", 1)
	for _, job := range []string{"plain", "web"} {
		f.place(job, nodeA, &cluster.Serving{Task: "x", Model: "fashion", Version: 1, Address: job + ":9", Ready: true})
	}
	snap := f.store.State().Snapshot()
	features := &cluster.TaskFeatures{Project: "shop", Service: "s"}
	key := cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: "web"}
	task := snap.JobVersion(nil, key, 0).TaskGroups[0].Tasks[0]
	task.Features = features // the fixture's jobs have no model, so a registration would not bind them
	defer func() { task.Features = nil }()

	route := derive(snap, nil, nil).models["fashion"].message.Versions[0]
	if len(route.Features) != 1 || string(route.Features[0]) != string(cluster.Marshal(features)) {
		t.Errorf("got the features %q, want those of the job", route.Features)
	}
	got := map[string]uint32{}
	for _, e := range route.Endpoints {
		got[e.Address] = e.Features
	}
	if len(got) != 2 || got["plain:9"] != 0 || got["web:9"] != 1 {
		t.Errorf("got the features %v by endpoint, want them only for web", got)
	}
}
