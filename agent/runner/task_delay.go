package runner

import (
	"context"
	"fmt"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// maxSuspendDelay limits the shutdown delay of tasks that stop with the agent, whose own supervisor will not wait long.
const maxSuspendDelay = time.Minute

// announceDelay returns how long to wait before the kill signal. It emits the event that withdraws the services for
// that time. The group's delay counts too if all tasks stop, unless Alloc.shutDown has waited for it.
func (t *taskRunner) announceDelay(cause stopCause, groupRestarts bool) time.Duration {
	spec := t.Spec()
	stop := t.owner.stopState()
	delay := spec.Task.ShutdownDelay
	var details []string
	allStop := groupRestarts || cause == killed || cause == suspended
	if group := spec.Group.ShutdownDelay; group != nil && *group > 0 && allStop && !stop.requested {
		delay += *group
		details = []string{cluster.DetailGroupDelay, group.String()}
	}
	if delay <= 0 || stop.noDelay {
		return 0
	}
	t.Emit(driver.NewEvent(driver.EventShutdownDelay,
		fmt.Sprintf("Waiting for shutdown_delay of %s before killing the task.", delay), details...))
	return delay
}

// awaitDelay waits until the delay is over or has been waived. It returns false if the process exits or ctx is
// canceled first.
func (t *taskRunner) awaitDelay(ctx context.Context, h driver.Handle, delay time.Duration) bool {
	for end := time.Now().Add(delay); time.Until(end) > 0 && !t.owner.stopState().noDelay; {
		if t.env.suspend.Err() != nil && time.Until(end) > maxSuspendDelay {
			end = time.Now().Add(maxSuspendDelay)
		}
		select {
		case <-time.After(min(time.Until(end), time.Second)):
		case <-h.Done():
			return false
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// beforeKill runs the hooks ahead of the kill signal. They wait less if the agent is stopping too, or if the task is
// unhealthy and may never finish its requests.
func (t *taskRunner) beforeKill(ctx context.Context, cause stopCause) {
	if cause == suspended || cause == unhealthy {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, maxSuspendDelay)
		defer cancel()
	}
	t.hooks.BeforeKill(ctx)
}
