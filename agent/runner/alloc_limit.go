package runner

import (
	"fmt"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// recordStart records the first start of a main task. The run time limit counts from that time, regardless of later
// task or agent restarts. The caller must hold mu.
func (r *Alloc) recordStart(task string, at cluster.Time) {
	g := r.group()
	if g == nil || r.local.Began != 0 {
		return
	}
	if t := g.Task(task); t != nil && t.Lifecycle == nil {
		r.local.Began = at
	}
}

// watchLimit enforces the group's run time limit. At the limit, the allocation stops gracefully but is marked as
// failed. watchLimit returns the remaining time, or 0 if no limit applies.
func (r *Alloc) watchLimit(now time.Time) time.Duration {
	r.mu.Lock()
	g := r.group()
	startedAt := r.local.Began
	over := r.local.Overrun
	r.mu.Unlock()
	switch {
	case over: // possibly recorded by a previous agent
		r.requestStop()
		return 0
	case g == nil || g.MaxRunDuration <= 0 || startedAt == 0:
		return 0
	}
	if left := startedAt.Add(g.MaxRunDuration).Std().Sub(now); left > 0 {
		return left
	}
	select {
	case <-r.stop: // already stopping
		return 0
	default:
	}
	text := limitReached(g.MaxRunDuration)
	r.log.Info("allocation has reached its run time limit", "limit", g.MaxRunDuration)
	r.update(func() {
		r.local.Overrun = true
		for name, t := range r.local.Tasks {
			spec := g.Task(name)
			if t.State.State != cluster.TaskStateDead && spec != nil && (stopState{overLimit: true}).fails(spec) {
				addEvent(t.State, driver.MessageEvent(cluster.EventRunLimit, text))
			}
		}
	})
	r.requestStop()
	return 0
}

func limitReached(limit time.Duration) string {
	return fmt.Sprintf("Run time limit of %s reached", limit)
}
