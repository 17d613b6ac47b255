package hook

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// maxWatchdogPause limits the time between two looks at a task.
const maxWatchdogPause = 5 * time.Second

// activity counts the saves and metrics of a task. Its hooks share it.
type activity struct{ atomic.Int64 }

func (a *activity) note() { a.Add(1) }

// watchdogHook applies a group's cluster.Watchdog to its tasks. Its clocks start again with each agent.
type watchdogHook struct{ base }

func newWatchdog(b base) Hook { return &watchdogHook{b} }

func (h *watchdogHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	spec := h.task.Spec()
	w := cmp.Or(spec.Group.Watchdog, new(cluster.Watchdog))
	var watches []func(now time.Time) (ended bool)
	pause := maxWatchdogPause
	const looks = 20 // within a limit

	// The other ranks of a gang are usually silent, and rank 0 cannot go on without them.
	_, rank, _ := cluster.CheckpointKeyOf(spec.Alloc, spec.Group)
	showsProgress := rank == 0 && spec.Task.Lifecycle == nil
	if w.StuckAfter > 0 && showsProgress {
		defer h.node.Stuck.Delete(h)
		watches = append(watches, h.watchProgress(spec, w))
		pause = min(pause, w.StuckAfter/looks)
	}
	if gpus := driver.Devices(spec.Alloc, spec.Task.Name); gpus != nil {
		watches = append(watches, h.watchGPUs(gpus))
	}
	if w.MaxGPUIdle > 0 {
		pause = min(pause, w.MaxGPUIdle/looks)
	}

	const minPause = 100 * time.Millisecond
	for watches != nil && sleep.For(ctx, max(pause, minPause)) {
		for _, watch := range watches {
			if watch(time.Now()) {
				return
			}
		}
	}
}

// watchProgress returns a function that reports when the task has had no output, saves or metrics for too long.
func (h *watchdogHook) watchProgress(spec Spec, w *cluster.Watchdog) func(time.Time) bool {
	last, since, stuck := h.progress(spec), time.Now(), false
	return func(now time.Time) bool {
		if next := h.progress(spec); next != last {
			if stuck {
				h.node.Stuck.Delete(h)
				h.task.Emit(driver.MessageEvent(cluster.EventStuck, "The task makes progress again"))
			}
			last, since, stuck = next, now, false
		}
		if stuck || now.Sub(since) < w.StuckAfter {
			return false
		}

		stuck = true
		text := fmt.Sprintf("The task has had no output, saves or metrics for %s", w.StuckAfter)
		if w.Restart {
			h.task.Fail(cluster.CauseLimit, driver.MessageEvent(cluster.EventStuck, fmt.Sprintf(
				"%s. It is stopped, and replaced up to %d times", text, cluster.MaxStuckRestarts)))
			return true
		}
		h.node.Stuck.Store(h, spec.Alloc.JobKey())
		h.task.Emit(driver.MessageEvent(cluster.EventStuck, text))
		return false
	}
}

// progressMark changes whenever a task does something that others can see.
type progressMark struct {
	stdout, stderr taskfs.Part
	others         int64
}

func (h *watchdogHook) progress(spec Spec) progressMark {
	mark := progressMark{others: h.activity.Load()}
	logs, err := h.task.Dir().Alloc().OpenLogs()
	if err != nil {
		return mark
	}
	defer logs.Close()
	end := func(stream string) taskfs.Part {
		parts, _ := logs.Series(spec.Task.Name + "." + stream) // what it has found is enough
		if len(parts) == 0 {
			return taskfs.Part{}
		}
		return parts[len(parts)-1]
	}
	mark.stdout, mark.stderr = end("stdout"), end("stderr")
	return mark
}

// watchGPUs returns a function that warns when the task's GPUs have been idle for most of the limit, and then stops it.
// The limit may change while the task runs, which starts the clock again.
func (h *watchdogHook) watchGPUs(gpus []string) func(time.Time) bool {
	var limit time.Duration
	since, warned := time.Now(), false
	return func(now time.Time) bool {
		previous := limit
		limit = cmp.Or(h.task.Spec().Group.Watchdog, new(cluster.Watchdog)).MaxGPUIdle
		if limit == 0 {
			return false
		}

		if limit != previous || !h.node.GPUsIdle(gpus) {
			since, warned = now, false
		}
		switch idle := now.Sub(since); {
		case idle >= limit && warned:
			h.task.Fail(cluster.CauseLimit, driver.MessageEvent(cluster.EventIdleGPU, fmt.Sprintf(
				"The task is stopped, because it has not used its GPUs for %s, the namespace's %s",
				limit, cluster.MetaMaxGPUIdle)))
			return true
		case idle >= limit/4*3 && !warned:
			warned = true
			h.task.Emit(driver.MessageEvent(cluster.EventStopWarning, fmt.Sprintf(
				"The task does not use its GPUs. Unless it does within %s, it is stopped", limit/4)))
		}
		return false
	}
}
