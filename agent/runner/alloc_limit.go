package runner

import (
	"fmt"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// maxNotice limits how long before its run time limit an allocation is warned.
const maxNotice = time.Hour

// recordStart records the first start of a main task. The run time limit counts from that time, regardless of later
// task or agent restarts. The caller must hold mu.
func (r *Alloc) recordStart(task string, at cluster.Time) {
	g := r.group()
	if g == nil || r.local.Began != 0 {
		return
	}
	if t := g.Task(task); t != nil && (t.Lifecycle == nil || g.TimesAllTasks) {
		r.local.Began = at
	}
}

// watchLimit enforces the group's run time limit. At the limit, the allocation stops gracefully but is marked as
// failed. watchLimit returns the time until it must be called again, or 0 if no limit applies.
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
	select {
	case <-r.stop: // already stopping
		return 0
	default:
	}

	end := startedAt.Add(g.MaxRunDuration)
	left := end.Std().Sub(now)
	if notice := min(g.MaxRunDuration/4, maxNotice); left > notice {
		return left - notice
	}
	if left > 0 {
		r.warnOfLimit(g, end, left)
		return left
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

// warnOfLimit announces the end of the allocation's run time, once for each end.
func (r *Alloc) warnOfLimit(g *cluster.TaskGroup, end cluster.Time, left time.Duration) {
	r.mu.Lock()
	warned := r.local.WarnedOf == end
	job := r.job
	r.mu.Unlock()
	if warned {
		return
	}

	text := fmt.Sprintf("The task is stopped in %s, at its time limit of %s", left.Round(time.Second), g.MaxRunDuration)
	if job.Type == cluster.JobTypeBatch {
		text += fmt.Sprintf(". To extend it: rxvision job update %s --time TOTAL", job.ID)
	}
	r.update(func() {
		r.local.WarnedOf = end
		for _, t := range r.local.Tasks {
			if t.State.State != cluster.TaskStateDead && t.State.StartedAt != 0 {
				addEvent(t.State, driver.MessageEvent(cluster.EventStopWarning, text))
			}
		}
	})
}

func limitReached(limit time.Duration) string {
	return fmt.Sprintf("Run time limit of %s reached", limit)
}
