package registry

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// ensembleRegistration pushes the model "step" and returns a command that registers a job whose ensemble uses that
// model.
func ensembleRegistration(t *testing.T, r *Registry) (*state.RegisterJob, []*Ensemble) {
	t.Helper()
	if _, err := r.Push(t.Context(), "step", cluster.DefaultNamespace, "", nil, strings.NewReader("step")); err != nil {
		t.Fatal(err)
	}
	e, err := NewEnsemble(r.cfg.Store.State().Snapshot(), "graph", []byte(graph("step")), anyModel)
	if err != nil {
		t.Fatal(err)
	}
	group := &cluster.TaskGroup{Name: "g", Count: 1, Tasks: []*cluster.Task{{Name: "t", Model: e.Version.DigestRef()}}}
	job := &cluster.Job{
		ID: "j", Namespace: cluster.DefaultNamespace, Type: cluster.JobTypeService, NodePool: "default",
		TaskGroups: []*cluster.TaskGroup{group},
	}
	return &state.RegisterJob{Job: job}, []*Ensemble{e}
}

func TestEnsembleEqualsPushedDir(t *testing.T) {
	r, _ := newRegistry(t)
	cmd, ensembles := ensembleRegistration(t, r)
	if _, err := r.RegisterJob(t.Context(), cmd, ensembles); err != nil {
		t.Fatal(err)
	}
	archive := tarOf(t, map[string]string{"config.pbtxt": graph("step")})
	v, err := r.PushDir(t.Context(), "graph", cluster.DefaultNamespace, "", nil, archive, anyModel)
	if err != nil || v.Digest != ensembles[0].Version.Digest {
		t.Errorf("got %+v, %v; want the model version that the job created", v, err)
	}
}

// The state machine checks a job's size after recording its ensembles.
func TestLateRejectionRollsBackEnsembles(t *testing.T) {
	r, store := newRegistry(t)
	cmd, ensembles := ensembleRegistration(t, r)
	cmd.Job.TaskGroups[0].Count = cluster.MaxJobAllocs + 1
	_, err := r.RegisterJob(t.Context(), cmd, ensembles)
	if err == nil || !strings.Contains(err.Error(), "allocations") {
		t.Fatalf("got %v, want an error about the allocation limit", err)
	}
	if snap := store.State().Snapshot(); snap.Model(nil, "graph") != nil || snap.ModelVersion(nil, "graph", 1) != nil {
		t.Error("the ensemble of a rejected job was recorded")
	}
	if n := count(t, r.cfg.Blobs); n != 1 {
		t.Errorf("got %d artifacts, want only the artifact of the step's model", n)
	}
}

func TestUnknownOutcomeKeepsEnsembleBytes(t *testing.T) {
	r, store := newRegistry(t)
	cmd, ensembles := ensembleRegistration(t, r)
	store.fail = context.DeadlineExceeded
	if _, err := r.RegisterJob(t.Context(), cmd, ensembles); !errors.Is(err, store.fail) {
		t.Fatalf("got %v, want %v", err, store.fail)
	}
	if n := count(t, r.cfg.Blobs); n != 3 || len(r.pending) != 0 {
		t.Errorf("got %d stored artifacts and %d entries in r.pending, want 3 and 0", n, len(r.pending))
	}
}

func TestNestedStepsNeedPermission(t *testing.T) {
	r, store := newRegistry(t)
	cmd, ensembles := ensembleRegistration(t, r)
	if _, err := r.RegisterJob(t.Context(), cmd, ensembles); err != nil {
		t.Fatal(err)
	}
	onlyGraph := func(model string) bool { return model == "graph" }
	_, err := NewEnsemble(store.State().Snapshot(), "wrapper", []byte(graph("graph")), onlyGraph)
	if cluster.CodeOf(err) != cluster.CodeForbidden {
		t.Errorf("got %v, want a denial for the step of the wrapped ensemble", err)
	}
}
