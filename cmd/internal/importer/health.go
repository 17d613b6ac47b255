package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	pollInterval = 200 * time.Millisecond
	// reportInterval is the time between the progress messages of a long wait.
	reportInterval = 15 * time.Second
	// defaultHealthyTime is Nomad's default for min_healthy_time.
	defaultHealthyTime = 10 * time.Second
)

// errUnhealthy ends a wait. Other errors are retried, because a server may be restarting.
var errUnhealthy = errors.New("failed")

// await polls until check returns neither an obstacle nor an error.
func (t transfer) await(ctx context.Context, goal string, check func() (obstacle string, err error)) error {
	deadline := time.Now().Add(t.im.Timeout)
	reported := time.Now()
	for {
		obstacle, err := check()
		switch {
		case errors.Is(err, errUnhealthy):
			return err
		case err != nil:
			obstacle = err.Error()
		case obstacle == "":
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("timed out after %s waiting until %s: %s", t.im.Timeout, goal, obstacle)
		}
		if time.Since(reported) > reportInterval {
			reported = time.Now()
			t.im.report(t.name, "waiting until %s: %s", goal, obstacle)
		}
		if !sleep.For(ctx, pollInterval) {
			return ctx.Err()
		}
	}
}

func (p *peer) allocations(ctx context.Context, name Name) (allocs []nomad.AllocationListStub, err error) {
	err = p.get(ctx, name.Namespace, &allocs, "job", name.ID, "allocations")
	return allocs, err
}

func hasEnded(a nomad.AllocationListStub) bool {
	return slices.Contains([]string{
		nomad.AllocClientStatusComplete, nomad.AllocClientStatusFailed, nomad.AllocClientStatusLost,
	}, a.ClientStatus)
}

// remains describes what is left of a stopped job, or returns "". Children count only if they must not overlap.
func (p *peer) remains(ctx context.Context, name Name, j *job) (string, error) {
	if value(value(j.Periodic).ProhibitOverlap) {
		var stubs []nomad.JobListStub
		query := in(name.Namespace)
		query.Set("prefix", name.ID+"/")
		if err := p.call(ctx, http.MethodGet, []string{"jobs"}, query, nil, &stubs); err != nil {
			return "", err
		}
		for _, stub := range stubs {
			if stub.ParentID == name.ID && stub.Status != cluster.JobStatusDead {
				return fmt.Sprintf("its child %q is %s", stub.ID, stub.Status), nil
			}
		}
	}
	// Until the scheduler has processed the stop, the job is not dead, and its namespace and pool cannot be deleted.
	// Delayed evaluations do not count, because they may be hours away.
	var evals []nomad.Evaluation
	if err := p.get(ctx, name.Namespace, &evals, "job", name.ID, "evaluations"); err != nil {
		return "", err
	}
	for _, e := range evals {
		if e.Status == nomad.EvalStatusPending && e.WaitUntil.IsZero() && e.Wait == 0 {
			return fmt.Sprintf("evaluation %.8s is pending", e.ID), nil
		}
	}
	allocs, err := p.allocations(ctx, name)
	for _, a := range allocs {
		if !hasEnded(a) {
			return fmt.Sprintf("allocation %.8s is %s", a.ID, a.ClientStatus), nil
		}
	}
	return "", err
}

// health follows one version of a job.
type health struct {
	peer *peer
	name Name
	job  *job
	// since holds the time from which each allocation has run without a restart.
	since map[run]time.Time
}

// run identifies the time between two restarts of an allocation's tasks.
type run struct {
	alloc    string
	restarts uint64
}

// check describes why the job is not healthy yet, or returns "". Groups in a deployment are healthy if the deployment
// succeeds. Other groups are healthy if their allocations have run for min_healthy_time without a restart.
func (h *health) check(ctx context.Context) (string, error) {
	j, err := h.peer.job(ctx, h.name)
	if err != nil {
		return "", err
	}
	h.job = cmp.Or(h.job, j)
	if !j.runs() || value(j.Version) != value(h.job.Version) {
		return "", h.failed("the job was stopped, changed or reverted")
	}
	if j.spawns() {
		return "", nil
	}
	// A deployment is created with its first allocations, so it must be read after them.
	allocs, err := h.peer.allocations(ctx, h.name)
	if err != nil {
		return "", err
	}
	var d nomad.Deployment
	if err := h.peer.get(ctx, h.name.Namespace, &d, "job", h.name.ID, "deployment"); err != nil {
		return "", err
	}
	if d.JobVersion != value(j.Version) || d.JobCreateIndex != value(j.CreateIndex) {
		d = nomad.Deployment{}
	}
	return h.judge(allocs, &d, time.Now())
}

func (h *health) failed(reason string) error {
	return fmt.Errorf("%w in %s: %s", errUnhealthy, h.peer.name, cluster.Printable(errtext.ClipTo(reason, maxErrorText)))
}

func (h *health) judge(allocs []nomad.AllocationListStub, d *nomad.Deployment, now time.Time) (string, error) {
	live := map[string][]nomad.AllocationListStub{} // by group
	for _, a := range allocs {
		replaced := a.NextAllocation != "" || a.DesiredStatus != nomad.AllocDesiredStatusRun
		switch {
		case replaced || a.JobVersion != value(h.job.Version):
		case a.ClientStatus == nomad.AllocClientStatusFailed:
			return "", h.failed(fmt.Sprintf("allocation %.8s%s", a.ID, lastFailure(a)))
		case !hasEnded(a):
			live[a.TaskGroup] = append(live[a.TaskGroup], a)
		}
	}
	if d.Status == nomad.DeploymentStatusFailed || d.Status == nomad.DeploymentStatusCancelled {
		return "", h.failed("deployment: " + d.StatusDescription)
	}
	system := value(h.job.Type) == nomad.JobTypeSystem
	if system && len(live) == 0 {
		return "it has no allocation", nil
	}
	obstacle := ""
	since := map[run]time.Time{}
	for _, g := range h.job.TaskGroups {
		name := value(g.Name)
		healthyTime := value(cmp.Or(value(g.Update).MinHealthyTime, new(defaultHealthyTime)))
		healthy := 0
		for _, a := range live[name] {
			if !runsMainTasks(g, a) {
				continue
			}
			r := run{alloc: a.ID}
			for _, task := range a.TaskStates {
				r.restarts += value(task).Restarts
			}
			since[r] = cmp.Or(h.since[r], now)
			if d.TaskGroups[name] != nil {
				if d.Status == nomad.DeploymentStatusSuccessful || value(value(a.DeploymentStatus).Healthy) {
					healthy++
				}
			} else if now.Sub(since[r]) >= healthyTime {
				healthy++
			}
		}
		want := value(g.Count)
		if system {
			want = len(live[name])
		}
		if healthy < want {
			obstacle = fmt.Sprintf("group %q has %d of %d healthy allocations", name, healthy, want)
		}
	}
	h.since = since
	return obstacle, nil
}

// runsMainTasks reports whether an allocation runs all tasks that have no lifecycle block. Its status is not enough,
// because that is "running" during a prestart task too.
func runsMainTasks(g *nomad.TaskGroup, a nomad.AllocationListStub) bool {
	return a.ClientStatus == nomad.AllocClientStatusRunning && !slices.ContainsFunc(g.Tasks, func(t *nomad.Task) bool {
		return t.Lifecycle == nil && value(a.TaskStates[t.Name]).State != "running"
	})
}

// lastFailure returns the events that explain why an allocation failed, in the form ": task NAME: TEXT".
func lastFailure(a nomad.AllocationListStub) (text string) {
	for _, task := range slices.Sorted(maps.Keys(a.TaskStates)) {
		for _, event := range slices.Backward(value(a.TaskStates[task]).Events) {
			e := value(event)
			isCause := e.Type == nomad.TaskTerminated || e.Type == nomad.TaskDriverFailure
			if isCause || e.FailsTask && e.Type != nomad.TaskNotRestarting {
				text += fmt.Sprintf(": task %s: %s", task, e.DisplayMessage)
				break
			}
		}
	}
	return text
}
