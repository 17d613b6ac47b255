package runner

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

// This file decides why a task or an allocation has ended. Failed starts get their cause where they happen.

// cause returns why the allocation has ended. The servers ignore it if they have asked for the stop. The caller must
// hold mu.
func (r *Alloc) cause() cluster.Cause {
	switch l := r.local; {
	case l.Overrun, l.DiskExceeded:
		return cluster.CauseLimit
	case l.Displaced:
		return cluster.CauseDrain
	case l.CutOff:
		return cluster.CauseNodeLost
	case l.Cause != "":
		return l.Cause
	}

	tasks := slices.SortedFunc(maps.Values(r.local.Tasks), func(a, b *store.Task) int {
		return cmp.Compare(a.State.FinishedAt, b.State.FinishedAt)
	})
	for _, t := range tasks { // the first failure has stopped the others
		if t.State.Failed || t.Cause == cluster.CauseShutdown {
			return t.Cause
		}
	}
	if r.local.Interrupted { // restored servers may have forgotten their request
		return cmp.Or(r.alloc.Cause, cluster.CauseStop)
	}
	return cluster.CauseExit
}

// endedByShutdown reports whether a run has ended with its host. A container has no supervisor that would notice. After
// the boot, its engine reports the code of a signal, or 255.
func endedByShutdown(run driver.State, exit driver.Exit) bool {
	const firstSignalCode = 129
	killed := exit.Lost || (exit.Code >= firstSignalCode && !exit.OOMKilled)
	return exit.Shutdown || (killed && run.Rebooted())
}

// causeOfExit returns why a run has ended that the agent did not stop.
func (t *taskRunner) causeOfExit(ctx context.Context, run driver.State, exit driver.Exit) cluster.Cause {
	switch {
	case endedByShutdown(run, exit):
		return cluster.CauseShutdown
	case exit.Success():
		return cluster.CauseExit
	case exit.Lost, exit.HostOOM:
		return cluster.CauseHost
	case exit.OOMKilled:
		return cluster.CauseLimit
	case !t.Spec().Group.Requeues() || t.owner.stopState().requested:
		return cluster.CauseExit // the rest takes time, and would change nothing
	}
	return cmp.Or(t.owner.hostTrouble(ctx), cluster.CauseExit)
}

// hostTrouble returns the condition of the node that explains why a task has just failed, or "".
func (r *Alloc) hostTrouble(ctx context.Context) cluster.Cause {
	if id, _ := r.env.Node.Record().UnfitDevice(r.Desired()); id != "" {
		return cluster.CauseDevice
	}
	if low, _ := r.env.Hooks.Disk.Shortage(false); low != "" {
		return cluster.CauseHost
	}

	// Somebody may have taken the GPU before the task used it. The task's own memory is released within seconds.
	for end := time.Now().Add(stopMargin); r.peers.memoryShortage(r) != ""; {
		if time.Now().After(end) {
			return cluster.CauseBusy
		}
		if !sleep.For(ctx, memoryPollInterval) {
			break
		}
	}
	return ""
}

// explainRequeue adds an event that states why the platform has failed a task, and what happens next.
func explainRequeue(l *store.Task, a *cluster.Allocation) {
	text := "This attempt has ended, because " + l.Cause.Reason()
	if l.Cause.Counted() && a.RequeuedAfter(l.Cause).Counted >= cluster.MaxCountedFailures {
		text += fmt.Sprintf(". After %d such attempts in a row, it is not requeued", cluster.MaxCountedFailures)
	} else {
		text += ". It is requeued"
	}
	addEvent(l.State, driver.MessageEvent(driver.EventInterrupted, text))
}
