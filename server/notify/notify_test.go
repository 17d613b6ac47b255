package notify

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

type region struct {
	team
	t     *testing.T
	state *state.State
	now   time.Time
}

func newRegion(t *testing.T) *region {
	r := &region{team: team{name: "default"}, t: t, state: state.NewState(), now: time.Now()}
	r.apply(&state.RegisterNode{Node: &cluster.Node{
		ID: "n", Name: "n", Datacenter: "dc1", NodeResources: new(cluster.NodeResources),
		Attributes: map[string]string{cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel()},
	}})
	return r
}

func (r *region) apply(cmd state.Command) {
	r.t.Helper()
	*state.StampOf(cmd) = state.Stamp{RequestID: uuid.NewString(), Time: r.now.UnixNano()}
	result, err := r.state.Apply(r.state.Snapshot().Index(nil)+1, state.EncodeCommand(cmd))
	if err != nil || result.Err != nil {
		r.t.Fatal(err, result.Err)
	}
}

// start places a job of ann's with some items, and returns the IDs of their allocations.
func (r *region) start(id string, items int) (allocs []string) {
	j := &cluster.Job{Namespace: r.name, ID: id, Name: id, Type: cluster.JobTypeBatch, Priority: 50, Submitter: "ann"}
	plan := &cluster.Plan{EvalID: uuid.NewString(), Namespace: r.name, JobID: id}
	for i := range items {
		g := &cluster.TaskGroup{Name: fmt.Sprint(i), Count: 1, Tasks: []*cluster.Task{{Name: "t"}}, MaxRunDuration: time.Hour}
		j.TaskGroups = append(j.TaskGroups, g)
		allocs = append(allocs, uuid.NewString())
		plan.Place = append(plan.Place, &cluster.Allocation{
			ID: allocs[i], Namespace: r.name, EvalID: plan.EvalID, Name: id + "." + g.Name + "[0]", JobID: id, NodeID: "n",
			TaskGroup: g.Name, DesiredStatus: cluster.AllocDesiredRun, AllocatedResources: new(cluster.AllocatedResources),
		})
	}
	r.apply(&state.RegisterJob{EvalID: plan.EvalID, Job: j})
	r.apply(&state.ApplyPlans{Plans: []*cluster.Plan{plan}})
	return allocs
}

func (r *region) report(alloc, status string, e cluster.TaskEvent) {
	task := &cluster.TaskState{StartedAt: cluster.TimeOf(r.now), Failed: e.ExitCode != 0, Events: []*cluster.TaskEvent{&e}}
	r.apply(&state.UpdateAllocs{Allocs: []*cluster.Allocation{
		{ID: alloc, ClientStatus: status, TaskStates: map[string]*cluster.TaskState{"t": task}},
	}})
	for _, open := range r.state.Snapshot().OpenEvals(nil) {
		done := cluster.Clone(open)
		done.Status = cluster.EvalStatusComplete
		plan := &cluster.Plan{EvalID: done.ID, Namespace: r.name, JobID: done.JobID, Evals: []*cluster.Evaluation{done}}
		r.apply(&state.ApplyPlans{Plans: []*cluster.Plan{plan}})
	}
}

func (r *region) want(message string) {
	r.t.Helper()
	got := ""
	rxtest.Must(r.t, r.sendNews(r.state.Snapshot(), r.now, func(text string) error {
		got = text
		return nil
	}))
	if got != message {
		r.t.Errorf("got the message %q, want %q", got, message)
	}
}

func TestAnEndIsSentOnceTheReceiverIsBack(t *testing.T) {
	r := newRegion(t)
	allocs := r.start("<!here>", 1)
	r.want("")
	r.report(allocs[0], cluster.AllocClientFailed, cluster.TaskEvent{Type: "Terminated", ExitCode: 3})

	dead := errors.New("no answer")
	if err := r.sendNews(r.state.Snapshot(), r.now, func(string) error { return dead }); !errors.Is(err, dead) {
		t.Errorf("got the error %v, want %v", err, dead)
	}
	r.want("ann: run `&lt;!here&gt;` has failed with exit code 3.")
	r.want("")
}

func TestASweepIsWarnedAndEndsOnce(t *testing.T) {
	r := newRegion(t)
	allocs := r.start("tune", 2)
	for i, message := range []string{"ann: run `tune` is about to be stopped. Soon", ""} {
		warning := cluster.TaskEvent{Type: cluster.EventStopWarning, DisplayMessage: "Soon", Time: int64(i)}
		r.report(allocs[i], cluster.AllocClientRunning, warning)
		r.want(message)
	}

	r.report(allocs[0], cluster.AllocClientComplete, cluster.TaskEvent{Type: "Terminated"})
	r.want("")
	r.report(allocs[1], cluster.AllocClientFailed, cluster.TaskEvent{Type: "Terminated", ExitCode: 1})
	r.want("ann: run `tune` has ended. Items: 1 failed, 1 succeeded.")
}

func TestAModelGetsTimeToStart(t *testing.T) {
	r := newRegion(t)
	for _, step := range []struct {
		after          time.Duration
		replicas, want int
	}{{0, 1, 0}, {downAfter, 1, 0}, {downAfterStarting, 1, 1}, {time.Hour, 0, 0}, {2 * time.Hour, 1, 0}} {
		j := &cluster.Job{Namespace: r.name, ID: "m", TaskGroups: []*cluster.TaskGroup{{Count: step.replicas}}}
		downAt := map[string]time.Time{}
		if got := r.outage(r.state.Snapshot(), j, r.now.Add(step.after), downAt); len(got) != step.want {
			t.Errorf("%+v: got %v", step, got)
		}
		r.downAt = downAt
	}
}

func TestPost(t *testing.T) {
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var body map[string]string
		_ = json.NewDecoder(r.Body).Decode(&body) // it stays empty
		if r.URL.Path == "/secret" && (body["text"] != "hello" || r.Header.Get("Content-Type") != "application/json") {
			http.Redirect(w, r, "/login", http.StatusFound)
		}
	}))
	n := Notifier{Decrypt: func(*state.Snapshot, *cluster.Variable) (map[string]string, error) {
		return map[string]string{URLItem: receiver.URL + "/secret"}, nil
	}}

	rxtest.Must(t, n.post(t.Context(), nil, nil, "hello"))
	if err := n.post(t.Context(), nil, nil, "other"); !strings.Contains(fmt.Sprint(err), "302") {
		t.Errorf("a redirect: got the error %v", err)
	}
	receiver.Close()
	if err := n.post(t.Context(), nil, nil, "hello"); err == nil || strings.Contains(err.Error(), "secret") {
		t.Errorf("a dead receiver: got the error %v, want one without the path", err)
	}
}
