package runner

import (
	"context"
	"errors"
	"maps"
	"net"
	"os"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

// TaskEnded reports whether the named task has finished permanently, and whether it exists.
func (r *Alloc) TaskEnded(name string) (ended, exists bool) {
	t := r.tasks[name]
	return t != nil && t.dead(), t != nil
}

// errNotRunning uses Nomad's wording.
var errNotRunning = cluster.Errorf(cluster.CodeInternal, "Task not running")

// selectTasks returns the named task, or all tasks if name is empty.
func (r *Alloc) selectTasks(name string) ([]*taskRunner, error) {
	if name != "" {
		t := r.tasks[name]
		if t == nil {
			return nil, cluster.Errorf(cluster.CodeNotFound, "Could not find task named: %s, allocation %s has no such task",
				name, r.id)
		}
		return []*taskRunner{t}, nil
	}
	var all []*taskRunner
	for _, t := range r.tasks {
		all = append(all, t)
	}
	return all, nil
}

// Restart restarts the named task, or all running tasks if name is empty.
func (r *Alloc) Restart(name string) error {
	tasks, err := r.selectTasks(name)
	if err != nil {
		return err
	}
	reason := "User requested task to restart"
	if name == "" {
		reason = "User requested running tasks to restart"
	}
	accepted := false
	for _, t := range tasks {
		accepted = t.requestRestart(restartRequest{reason, name == ""}) || accepted
	}
	if !accepted {
		return errNotRunning
	}
	return nil
}

// Signal sends a signal to the named task, or to all running tasks if name is empty.
func (r *Alloc) Signal(name, signal string) error {
	tasks, err := r.selectTasks(name)
	if err != nil {
		return err
	}
	var errs []error
	sent := false
	for _, t := range tasks {
		if t.Running() == nil && name == "" {
			continue
		}
		sent = true
		errs = append(errs, t.signal(signal))
	}
	if !sent {
		return errNotRunning
	}
	return errors.Join(errs...)
}

// Exec runs a command inside the named task and returns the command's exit code.
func (r *Alloc) Exec(ctx context.Context, name string, cmd driver.Command) (int, error) {
	t := r.tasks[name]
	if t == nil {
		return 0, cluster.Errorf(cluster.CodeNotFound, "unknown task name %q", name)
	}
	if h := t.Running(); h != nil {
		if code, err := h.Exec(ctx, cmd); !errors.Is(err, os.ErrProcessDone) {
			return code, err
		}
	}
	return 0, cluster.Errorf(cluster.CodeNotFound, "task %q is not running; see `rxvision job status`", name)
}

// Dial connects to a port on a task's loopback interface. It reaches only what the task itself could.
func (r *Alloc) Dial(ctx context.Context, name string, port uint16) (*net.TCPConn, error) {
	var h driver.Handle
	if t := r.tasks[name]; t != nil {
		h = t.Running()
	}
	if h == nil {
		return nil, cluster.Errorf(cluster.CodeNotFound, "task %q is not running; see `rxvision job status`", name)
	}
	spec := r.spec(name)
	owner, err := r.env.Drivers.Owner(spec.Alloc.Namespace, spec.Group, spec.Task, r.User())
	if err != nil {
		return nil, err
	}
	own, err := r.setUpNetwork(ctx)
	if err != nil {
		return nil, err
	}
	if c := h.State().Container; c.ID != "" {
		first, err := proc.FindContained(c.ID, c.PID)
		if err != nil {
			return nil, err
		}
		own.Namespace = first.NetworkNamespace()
	}
	conn, err := network.DialLoopback(ctx, own.Namespace, owner.UID, owner.GID, port)
	if err != nil {
		return nil, cluster.Errorf(cluster.CodeNotFound, "task %q does not listen on port %d of localhost", name, port)
	}
	return conn, nil
}

// The methods below implement taskOwner.

func (r *Alloc) spec(name string) hook.Spec {
	r.mu.Lock()
	defer r.mu.Unlock()
	g := r.group()
	return hook.Spec{
		Alloc: r.withNetwork(), Job: r.job, Group: g, Task: g.Task(name),
		Urgent: r.local.DiskExceeded || r.local.Displaced || r.local.CutOff, NoDelay: r.noDelay(),
		SignalBy: r.local.SignalBy,
	}
}

func (r *Alloc) taskState(name string) store.Task {
	r.mu.Lock()
	defer r.mu.Unlock()
	l := *r.local.Tasks[name]
	state := *l.State
	l.State = &state
	l.Hooks = maps.Clone(l.Hooks)
	return l
}

func (r *Alloc) updateTask(name string, change func(*store.Task)) {
	r.update(func() {
		l := r.local.Tasks[name]
		change(l)
		if l.State.State == cluster.TaskStateRunning {
			r.recordStart(name, l.State.StartedAt)
		}
	})
}

func (r *Alloc) saveRun(name string, run driver.State) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.local.Tasks[name].Run = &run
	return r.env.Store.SaveLocal(r.id, r.local)
}

func (r *Alloc) flushServices(ctx context.Context) { r.services.Flush(ctx) }

func (r *Alloc) stopState() stopState {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := stopState{
		noDelay:   r.noDelay(),
		overLimit: r.local.OverLimit(),
		cutOff:    r.local.CutOff,
		hurried:   r.hurried,
	}
	select {
	case <-r.stop:
		s.requested = true
	default:
	}
	return s
}
