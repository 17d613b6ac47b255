package runner

import (
	"context"
	"encoding/json"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
)

// The methods in this file, together with Running, implement hook.Task.

func (t *taskRunner) Spec() hook.Spec { return t.owner.spec(t.name) }
func (t *taskRunner) Dir() driver.Dir { return t.owner.Dir().Task(t.name) }
func (t *taskRunner) Kill()           { t.requestKill(nil) }
func (t *taskRunner) DisableRestart() { t.noRestart.Store(true) }

func (t *taskRunner) Fail(cause cluster.Cause, e *cluster.TaskEvent) {
	e.FailsTask = true
	t.update(func(l *store.Task) {
		if !l.Stopping {
			l.Failing = true
			l.Cause = cause
		}
	})
	t.requestKill(e)
}

func (t *taskRunner) FailExit(cause cluster.Cause, e *cluster.TaskEvent) {
	e.FailsTask = true
	t.update(func(l *store.Task) {
		l.Failing = true
		l.Cause = cause
		addEvent(l.State, e)
	})
	t.requestKill(nil)
}

func (t *taskRunner) Restart(reason string) {
	if t.Running() == nil || t.terminating.Load() {
		return
	}
	select {
	case t.restart <- restartRequest{reason: reason}:
	default: // a restart is already pending
	}
}

func (t *taskRunner) RestartUnhealthy(reason string) {
	t.restartUnhealthy(restartRequest{reason: reason})
}

func (t *taskRunner) PrivateDir() string {
	return filepath.Join(t.env.statusDir(t.Spec().Alloc.ID), t.name)
}

func (t *taskRunner) LoadState(name string) json.RawMessage { return t.state().Hooks[name] }

func (t *taskRunner) SaveState(name string, state json.RawMessage, events ...*cluster.TaskEvent) {
	t.update(func(l *store.Task) {
		if l.Hooks == nil {
			l.Hooks = map[string]json.RawMessage{}
		}
		l.Hooks[name] = state
		for _, e := range events {
			addEvent(l.State, e)
		}
	})
}

func (t *taskRunner) Emit(e *cluster.TaskEvent) {
	t.update(func(l *store.Task) { addEvent(l.State, e) })
}

func (t *taskRunner) Checkpoint() *cluster.Checkpoint { return t.state().Checkpoint }

func (t *taskRunner) SetCheckpoint(c *cluster.Checkpoint) {
	t.update(func(l *store.Task) { l.Checkpoint = c })
}

func (t *taskRunner) SetProgress(p *cluster.Progress) {
	t.update(func(l *store.Task) { l.Progress = p })
}

func (t *taskRunner) Serving() *cluster.Serving { return t.state().Serving }

// SetServing publishes the task's endpoint. No endpoint is published while the allocation is stopping.
func (t *taskRunner) SetServing(s *cluster.Serving) {
	if t.owner.stopState().requested {
		s = nil
	}
	old := t.Serving()
	equal := old != nil && s != nil && *old == *s
	if old == s || equal {
		return
	}
	t.update(func(l *store.Task) {
		switch {
		case s == nil || !s.Ready:
			l.Ready = 0
		case l.Ready == 0:
			l.Ready = cluster.TimeOf(time.Now())
		}
		l.Serving = s
	})
}

func (t *taskRunner) Flush(ctx context.Context, timeout time.Duration) {
	t.env.Reporter.Flush(ctx, t.Spec().Alloc.ID, timeout)
}
