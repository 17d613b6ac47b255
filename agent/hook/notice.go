package hook

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

// MinNotice is the grace period that remains if the node's deadline is near or has passed.
const MinNotice = 5 * time.Second

// noticeHook signals a task and allows it a grace period to save its work. That happens at every stop if the group
// saves its work, and otherwise only at an eviction. The task is notified once and is not restarted. After an agent
// restart, only the rest of the grace period applies.
type noticeHook struct {
	base
	state struct {
		Sent  cluster.Time // in the future during a shutdown delay
		Until cluster.Time // the end of the grace period
	}
	sentBefore bool          // a previous agent has sent the signal
	pending    bool          // Drain has recorded a notice for AfterDrain to release
	due        chan struct{} // closed by AfterDrain
}

func newNotice(b base) Hook {
	h := &noticeHook{base: b, due: make(chan struct{})}
	h.load(&h.state)
	if h.state.Sent != 0 {
		h.task.DisableRestart()
		h.sentBefore = h.state.Sent.Std().Before(time.Now())
	}
	return h
}

// getsNotice reports whether a stop of the allocation would notify the task. In a group that saves its work, sidecars
// keep running while the main tasks save. A model server gets no signal while it has open requests; see proxyHook.
func getsNotice(s Spec) bool {
	if s.Task.Server != nil {
		return false
	}
	if !s.Group.SavesOnStop() {
		return s.Alloc.DesiredStatus == cluster.AllocDesiredEvict
	}
	return !s.Urgent && s.Task.Lifecycle == nil
}

func (h *noticeHook) Drain() time.Time {
	spec := h.task.Spec()
	if !getsNotice(spec) {
		if l := spec.Task.Lifecycle; spec.Group.SavesOnStop() && l.Once() && !l.Is(cluster.HookPoststop) {
			h.task.Kill() // it would use up the grace period
		}
		return time.Time{}
	}
	if h.state.Sent == 0 {
		h.record(spec, time.Now())
	}
	h.pending = !h.sentBefore
	return h.state.Until.Std()
}

func (h *noticeHook) record(spec Spec, now time.Time) {
	h.task.DisableRestart()
	h.state.Sent = cluster.TimeOf(now)
	grace := spec.Group.PreemptGrace()
	if spec.Group.SavesOnStop() && !spec.NoDelay {
		delay := spec.Task.ShutdownDelay
		if spec.Group.ShutdownDelay != nil {
			delay += *spec.Group.ShutdownDelay
		}
		h.state.Sent = h.state.Sent.Add(delay)
	}
	if by := spec.SignalBy; by != 0 {
		grace = min(grace, max(by.Std().Sub(h.state.Sent.Std()).Round(time.Second), MinNotice))
	}
	h.state.Until = h.state.Sent.Add(grace)

	what := "Task is being stopped"
	if spec.Alloc.DesiredStatus == cluster.AllocDesiredEvict {
		what = "Task is preempted"
	}
	h.log.Info("task may save its work", "grace", grace)
	text := fmt.Sprintf("%s: it may save its work for %s", what, grace)
	h.save(h.state, driver.MessageEvent(driver.EventSignaling, text))
}

// AfterDrain releases the signal. Doing so in this step ensures that all tasks of the allocation receive it together.
// A task that is not running has nothing to save and is stopped instead.
func (h *noticeHook) AfterDrain() {
	if !h.pending {
		return
	}
	h.pending = false
	close(h.due)
	if h.task.Running() == nil {
		h.task.Kill()
	}
}

func (h *noticeHook) WhileRunning(ctx context.Context, run driver.Handle) {
	if !h.sentBefore {
		select {
		case <-h.due:
		case <-ctx.Done():
			return
		}
		if wait := time.Until(h.state.Sent.Std()); wait > 0 && !sleep.For(ctx, wait) {
			return
		}
		h.awaitPause(ctx, h.state.Until.Std().Sub(h.state.Sent.Std())/4)
	}

	spec := h.task.Spec()
	sig, err := driver.NoticeSignal(spec.Group, spec.Task)
	switch {
	case err != nil:
	case h.sentBefore:
		driver.ResumeNotice(ctx, run, sig, RecordProgramExit(h.task))
	case spec.Group.SavesOnStop():
		err = driver.Notify(ctx, run, sig, RecordProgramExit(h.task))
	default:
		err = run.Signal(sig)
	}
	if err != nil && !errors.Is(err, os.ErrProcessDone) {
		err = fmt.Errorf("send the stop notice: %w", err)
		h.task.Emit(driver.FailureEvent(driver.EventSignaling, "signal_error", err))
	}
}

// AfterExit prevents the restart of a task that exits before it is notified. This can happen if a sibling task is
// notified first and causes this one to exit.
func (h *noticeHook) AfterExit() {
	if spec := h.task.Spec(); spec.Alloc.ServerTerminal() && getsNotice(spec) {
		h.task.DisableRestart()
	}
}
