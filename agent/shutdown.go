package agent

import "time"

// Limits on how long an agent delays the shutdown of its host. TimeoutStopSec in its systemd unit must allow for them.
const (
	// shutdownMargin is added to the tasks' own times. Half of the sum is spent on moving services one after another.
	shutdownMargin = 30 * time.Second
	// maxShutdownNotice limits the time until all tasks have exited.
	maxShutdownNotice = 5 * time.Minute
	// maxShutdown also covers the upload of their files.
	maxShutdown = 10 * time.Minute
	// shutdownOffline is how long the agent waits for a server, as during an election.
	shutdownOffline = 10 * time.Second
)

// drainForShutdown has the servers move the node's work elsewhere, and waits until it has left. It gives up if the
// servers do not respond.
func (a *Agent) drainForShutdown() {
	start := time.Now()
	notice := min(a.allocs.MaxStopTime()+shutdownMargin, maxShutdownNotice)
	a.log.Info("the host is shutting down; draining the node", "notice", notice)
	a.node.AnnounceShutdown(start.Add(notice))

	contact := start
	logged := 0
	for range time.Tick(250 * time.Millisecond) {
		remaining, stopping := a.allocs.Remaining()
		if remaining == 0 {
			return
		}
		if remaining != logged {
			a.log.Info("waiting for allocations to save their work and leave", "count", remaining)
			logged = remaining
		}

		if a.uplink.Connected() {
			contact = time.Now()
		}
		ignored := stopping == 0 && time.Since(start) > notice // the servers have no leader
		if ignored || time.Since(contact) > shutdownOffline || time.Since(start) > maxShutdown {
			a.log.Warn("the node is not drained; the tasks stop here, and keep their files", "allocations", remaining)
			return
		}
	}
}
