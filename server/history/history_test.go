package history

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// A region has one node, and the namespaces "default" and "other".
type region struct {
	*Service
	t         *testing.T
	state     *state.State
	index     uint64
	node      string
	nodeErr   error
	mayDelete bool
	noTasks   bool // the node reports no task states
}

func bucket(t *testing.T) *blob.Objects {
	b, err := blob.OpenObjects(t.Context(), "mem://", nil)
	rxtest.Must(t, err)
	return b
}

func newRegion(t *testing.T) *region {
	r := &region{t: t, state: state.NewState(), node: uuid.NewString(), mayDelete: true}
	r.Service = New(Config{
		Store: r, Objects: bucket(t), Backup: bucket(t), Logger: slog.New(slog.DiscardHandler),
		MayDelete: func(context.Context) bool { return r.mayDelete },
		Tail: func(_ context.Context, a *cluster.Allocation, _, stream string, _ int64) ([]byte, error) {
			return []byte(stream + " of " + a.JobID), r.nodeErr
		},
	})
	r.apply(&state.RegisterNode{Node: &cluster.Node{
		ID: r.node, Name: "n", Datacenter: "dc1", NodeResources: new(cluster.NodeResources),
		Attributes: map[string]string{cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel()},
	}})
	r.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "other"}}})
	return r
}

func (r *region) State() *state.State { return r.state }
func (r *region) IsLeader() bool      { return true }

func (r *region) apply(cmd state.Command) {
	r.t.Helper()
	r.index++
	*state.StampOf(cmd) = state.Stamp{RequestID: uuid.NewString(), Time: time.Now().UnixNano()}
	result, err := r.state.Apply(r.index, state.EncodeCommand(cmd))
	rxtest.Must(r.t, err)
	if result.Err != nil {
		r.t.Fatal(result.Err)
	}
}

// finish runs a job whose task exits with the given code, and returns the ID of its allocation.
func (r *region) finish(key cluster.JobKey, code int) string {
	r.t.Helper()
	evalID := uuid.NewString()
	r.apply(&state.RegisterJob{EvalID: evalID, Job: &cluster.Job{
		Namespace: key.Namespace, ID: key.ID, Name: key.ID, Type: cluster.JobTypeBatch, Priority: 50,
		Meta:       map[string]string{"code": fmt.Sprint(code)},
		TaskGroups: []*cluster.TaskGroup{{Name: "g", Count: 1, Tasks: []*cluster.Task{{Name: "t"}}}},
	}})
	id := uuid.NewString()
	r.apply(&state.ApplyPlans{Plans: []*cluster.Plan{{
		EvalID: evalID, Namespace: key.Namespace, JobID: key.ID,
		Place: []*cluster.Allocation{{
			ID: id, Namespace: key.Namespace, EvalID: evalID, Name: key.ID + ".g[0]", JobID: key.ID, TaskGroup: "g",
			JobVersion: r.state.Snapshot().Job(nil, key).Version, NodeID: r.node, DesiredStatus: cluster.AllocDesiredRun,
			AllocatedResources: new(cluster.AllocatedResources),
		}},
	}}})

	status := cluster.AllocClientComplete
	if code != 0 {
		status = cluster.AllocClientFailed
	}
	time.Sleep(2 * time.Millisecond) // names hold milliseconds
	now := cluster.TimeOf(time.Now())
	report := &cluster.Allocation{
		ID: id, ClientStatus: status, TaskStates: map[string]*cluster.TaskState{"t": {
			State: cluster.TaskStateDead, Failed: code != 0, StartedAt: now, FinishedAt: now,
			Events: []*cluster.TaskEvent{{Type: "Terminated", ExitCode: code}},
		}},
	}
	if r.noTasks {
		report.TaskStates = nil
	}
	r.apply(&state.UpdateAllocs{Allocs: []*cluster.Allocation{report}})
	for _, e := range r.state.Snapshot().OpenEvalsByJob(key) {
		e = cluster.Clone(e)
		e.Status = cluster.EvalStatusComplete
		r.apply(&state.ApplyPlans{Plans: []*cluster.Plan{{
			EvalID: e.ID, Namespace: key.Namespace, JobID: key.ID, Evals: []*cluster.Evaluation{e},
		}}})
	}
	rxtest.Must(r.t, r.Record(r.t.Context()))
	return id
}

func (r *region) tidyAt(now time.Time) {
	r.t.Helper()
	rxtest.Must(r.t, r.markAll(r.t.Context()))
	rxtest.Must(r.t, r.tidyChanged(r.t.Context(), now))
}

// wantObjects checks the number of objects of the namespace "default", in the store and in the backup.
func (r *region) wantObjects(want int) {
	r.t.Helper()
	for name, b := range map[string]Bucket{"store": r.cfg.Objects, "backup": r.cfg.Backup} {
		got, err := b.List(r.t.Context(), dirOf(r.state.Snapshot().Namespace(nil, "default")))
		if len(got) != want || err != nil {
			r.t.Errorf("the %s has %v (error %v), want %d objects", name, got, err, want)
		}
	}
}

func (r *region) wantFound(key cluster.JobKey, want bool) {
	r.t.Helper()
	if _, err := r.Get(r.t.Context(), key, 0); (err == nil) != want {
		r.t.Errorf("job %v: got error %v, want found = %v", key, err, want)
	}
}

var train = cluster.JobKey{Namespace: "default", ID: "train"}

func TestRunsOutliveTheirJob(t *testing.T) {
	r := newRegion(t)
	failed := r.finish(train, 3)
	r.finish(train, 0)
	r.apply(&state.DeregisterJob{Namespace: train.Namespace, JobID: train.ID, Purge: true, EvalID: uuid.NewString()})

	for i, want := range []string{"succeeded 0 0", "failed 3 3"} {
		run, err := r.Get(t.Context(), train, i)
		rxtest.Must(t, err)
		if got := fmt.Sprintf("%s %d %s", run.Result, *run.ExitCode, run.Job.Meta["code"]); got != want {
			t.Errorf("run %d: got result, exit code and meta %q, want %q", i, got, want)
		}
	}
	if log, err := r.Log(t.Context(), train, failed, "t", "stderr"); string(log) != "stderr of train" {
		t.Errorf("got log %q (error %v), want the task's", log, err)
	}
	if list, err := r.List(t.Context(), "default", nil); len(list) != 1 || list[0].Result != apitype.ResultSucceeded {
		t.Errorf("got list %v (error %v), want the last run", list, err)
	}
	elsewhere := cluster.JobKey{Namespace: "other", ID: train.ID}
	r.wantFound(elsewhere, false)
	if _, err := r.Log(t.Context(), elsewhere, failed, "t", "stderr"); !errors.Is(err, ErrNotFound) {
		t.Errorf("log through another namespace: got error %v, want ErrNotFound", err)
	}
}

func TestLogsWaitForTheirNode(t *testing.T) {
	r := newRegion(t)
	r.nodeErr = errors.New("unreachable")
	alloc := r.finish(train, 0)
	r.wantFound(train, true)

	r.nodeErr = nil
	rxtest.Must(t, r.Record(t.Context()))
	_, err := r.Log(t.Context(), train, alloc, "t", "stdout")
	rxtest.Must(t, err)
}

func TestRetention(t *testing.T) {
	r := newRegion(t)
	r.finish(train, 0)
	r.tidyAt(time.Now().Add(retention - time.Hour))
	r.wantObjects(2)

	r.mayDelete = false
	r.tidyAt(time.Now().Add(retention))
	r.wantObjects(2)

	r.mayDelete = true
	r.tidyAt(time.Now().Add(retention))
	r.wantObjects(0)
}

func TestRestoreFromBackup(t *testing.T) {
	r := newRegion(t)
	r.finish(train, 0)
	r.tidyAt(time.Now())
	r.cfg.Objects = bucket(t)
	r.tidyAt(time.Now())
	r.wantFound(train, true)
}

func TestDeletionIsFinal(t *testing.T) {
	r := newRegion(t)
	r.finish(train, 0)
	r.tidyAt(time.Now())
	rxtest.Must(t, r.Delete(t.Context(), train))

	r.Service = New(r.cfg) // a new leader, whose state still has the job
	rxtest.Must(t, r.Record(t.Context()))
	r.tidyAt(time.Now())
	r.wantFound(train, false)
	r.wantObjects(1) // the marker

	r.finish(train, 1)
	r.wantFound(train, true)
}

func TestLimitIsPerNamespace(t *testing.T) {
	r := newRegion(t)
	r.limit.objects = 8
	r.finish(train, 0)
	noisy := func(i int) cluster.JobKey { return cluster.JobKey{Namespace: "other", ID: fmt.Sprint("short-", i)} }
	for i := range 10 {
		r.finish(noisy(i), 0)
		r.tidyAt(time.Now())
	}
	r.wantFound(train, true)
	r.wantFound(noisy(0), false)
	r.wantFound(noisy(9), true)
}

func TestOutcome(t *testing.T) {
	alloc := func(index int, desired, status string) *cluster.Allocation {
		return &cluster.Allocation{
			Name: fmt.Sprintf("j.g[%d]", index), TaskGroup: "g", DesiredStatus: desired, ClientStatus: status,
		}
	}
	good := alloc(0, "run", "complete")
	bad := alloc(1, "run", "failed")
	type allocs = []*cluster.Allocation
	for name, c := range map[string]struct {
		stop   bool
		allocs allocs // newest first
		want   string
	}{
		"a retry succeeds":        {false, allocs{alloc(1, "run", "complete"), bad, good}, "succeeded"},
		"one of two fails":        {false, allocs{bad, good}, "failed"},
		"a node is lost":          {false, allocs{alloc(1, "stop", "lost"), good}, "failed"},
		"stopped while running":   {true, allocs{alloc(1, "stop", "complete"), good}, "stopped"},
		"stopped while training":  {true, allocs{alloc(1, "stop", "failed"), alloc(0, "stop", "failed")}, "stopped"},
		"stopped while one waits": {true, allocs{good}, "stopped"},
		"stopped before placing":  {true, nil, "stopped"},
		"stopped after its end":   {true, allocs{alloc(1, "run", "complete"), good}, "succeeded"},
	} {
		t.Run(name, func(t *testing.T) {
			j := &cluster.Job{Type: cluster.JobTypeBatch, Stop: c.stop, TaskGroups: []*cluster.TaskGroup{{Name: "g", Count: 2}}}
			if got, _ := outcome(j, c.allocs); got != c.want {
				t.Errorf("got %s, want %s", got, c.want)
			}
		})
	}
}

func TestFailureWithoutTasks(t *testing.T) {
	r := newRegion(t)
	r.noTasks = true
	r.finish(train, 1)

	run, err := r.Get(t.Context(), train, 0)
	rxtest.Must(t, err)
	if run.Result != apitype.ResultFailed {
		t.Errorf("got result %q, want a failure", run.Result)
	}
	r.tidyAt(time.Now())
	r.wantObjects(2)
}

func TestPanicSetsOneAllocationAside(t *testing.T) {
	r := newRegion(t)
	r.cfg.Panics = panics.NewGuard(r.cfg.Logger)
	r.cfg.Tail = func(_ context.Context, a *cluster.Allocation, _, _ string, _ int64) ([]byte, error) {
		if a.JobID == "bad" {
			panic("bug")
		}
		return []byte("log"), nil
	}
	r.finish(cluster.JobKey{Namespace: train.Namespace, ID: "bad"}, 1)
	alloc := r.finish(train, 0)

	_, err := r.Log(t.Context(), train, alloc, "t", "stdout")
	rxtest.Must(t, err)
	if got := r.cfg.Panics.Count(); got != 1 {
		t.Errorf("got %d items set aside, want 1", got)
	}
}
