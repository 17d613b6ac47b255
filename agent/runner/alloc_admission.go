package runner

import (
	"context"
	"fmt"
	"time"

	"github.com/rxvision/rxvision/agent/discovery"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/cluster"
)

// stopMargin is the extra time that an allocation may take to stop, beyond its delays and kill timeouts. The margin is
// needed because GPU resources are not released until a few seconds after a process exits.
const stopMargin = 5 * time.Second

// Settings for awaitMemory, which waits while processes outside any allocation occupy device memory.
const (
	// memoryWait limits the wait. Device memory is released a few seconds after a process exits.
	memoryWait = 30 * time.Second
	// memoryPollInterval is the time between checks.
	memoryPollInterval = 250 * time.Millisecond
)

// awaitAdmission waits until the allocation's resources are free, and reports whether to proceed. It does not wait if a
// previous agent started the allocation, because the allocation then holds its resources already.
func (r *Alloc) awaitAdmission(ctx context.Context) bool {
	admitted := r.admitted.Load()
	return r.awaitResources(ctx) && (admitted || r.awaitMemory(ctx))
}

// awaitResources waits until no other allocation on this node uses this allocation's resources. It returns false if
// the agent shuts down or the wait times out. A timeout fails the allocation so that it is placed elsewhere.
//
// Conflicts arise when the servers mark an allocation as lost, or forget it in a snapshot restore. They then reassign
// its resources, although its tasks may still be running on this node.
func (r *Alloc) awaitResources(ctx context.Context) bool {
	waited := map[*Alloc]bool{}
	for ctx.Err() == nil && r.env.suspend.Err() == nil {
		other, resource := r.peers.claim(r)
		if other == nil {
			return true
		}
		if other == r { // stopped before admission, so no task may start
			for _, t := range r.tasks {
				t.requestKill(nil)
			}
			return true
		}
		limit := other.maxStopTime()
		user := fmt.Sprintf("allocation %s of job %s, which still uses %s",
			other.id, cluster.Printable(other.Desired().JobID), resource)
		if !waited[other] {
			r.log.Info("waiting for another allocation to stop", "other", other.id, "uses", resource, "at_most", limit)
			r.update(func() { r.addSetupEvent("Waiting for " + user) })
		}
		waited[other] = true
		timer := time.NewTimer(limit)
		select {
		case <-other.done:
		case <-timer.C:
			r.fail(cluster.CauseBusy, fmt.Sprintf("timed out after %s waiting for %s", limit, user))
			return false
		case <-r.stop:
		case <-r.env.suspend.Done():
		case <-ctx.Done():
		}
		timer.Stop()
	}
	return false
}

// maxStopTime returns the longest time that the allocation can take to stop.
func (r *Alloc) maxStopTime() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	limit := stopMargin
	g := r.group()
	if g == nil {
		return limit
	}
	if g.UsesConsul() {
		limit += (1 + cluster.StopSteps) * discovery.FlushTimeout
	}
	if g.ShutdownDelay != nil {
		limit += *g.ShutdownDelay
	}
	if r.preempted() {
		limit += g.PreemptGrace()
	}
	for _, t := range g.Tasks {
		limit += t.ShutdownDelay + hook.RouteWait + killGrace(t)
	}
	return limit
}

// awaitMemory waits until NVML shows that the allocation's device memory is free. On timeout, it fails the allocation
// so that it is placed elsewhere, and returns false. A device without memory statistics is assumed to have enough
// memory.
func (r *Alloc) awaitMemory(ctx context.Context) bool {
	limit := memoryWait
	r.mu.Lock()
	if r.group().Requeues() { // it loses nothing by moving on
		limit = stopMargin
	}
	r.mu.Unlock()

	end := time.Now().Add(limit)
	for reported := false; ; {
		shortage := r.peers.memoryShortage(r)
		if shortage == "" {
			return true
		}
		if !reported {
			reported = true
			r.log.Warn("waiting for device memory", "lack", shortage, "at_most", limit)
			r.update(func() { r.addSetupEvent("Waiting for device memory: " + shortage) })
		}
		if time.Now().After(end) {
			r.fail(cluster.CauseBusy, "device memory is in use by processes outside rxvision: "+shortage)
			return false
		}
		select {
		case <-time.After(memoryPollInterval):
		case <-r.stop: // stopped while waiting, so no task may start
			for _, t := range r.tasks {
				t.requestKill(nil)
			}
			return true
		case <-r.env.suspend.Done():
			return false
		case <-ctx.Done():
			return false
		}
	}
}
