package runner

import (
	"cmp"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// Client descriptions, in Nomad's wording.
const (
	describePending  = "No tasks have started"
	describeRunning  = "Tasks are running"
	describeComplete = "All tasks have completed"
	describeFailed   = "Failed tasks"
	describeCutOff   = "Stopped because the node lost contact with the servers" // not in Nomad
	describeStopped  = "Stopped before it finished"                             // not in Nomad
)

func (r *Alloc) terminal() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch r.local.ClientStatus {
	case cluster.AllocClientComplete, cluster.AllocClientFailed, cluster.AllocClientLost:
		return true
	}
	return false
}

// update changes the local state, stores it and reports it to the servers.
func (r *Alloc) update(change func()) {
	r.mu.Lock()
	change()
	r.deriveStatus()
	err := r.env.Store.SaveLocal(r.id, r.local)
	r.mu.Unlock()
	if err != nil {
		r.log.Error("cannot store allocation state; it will be lost if the agent exits", "error", err)
	}
	r.publish()
	r.wake()
}

// deriveStatus derives the client status from the task states. Unlike in Nomad, the status becomes complete or failed
// only after every task has finished, because the servers reassign the allocation's resources as soon as they see
// either status.
func (r *Alloc) deriveStatus() {
	var pending, running, storing, failed bool
	for _, t := range r.local.Tasks {
		switch t.State.State {
		case cluster.TaskStatePending:
			pending = true
		case cluster.TaskStateRunning:
			running = true
			storing = storing || t.Storing
		default:
			failed = failed || t.State.Failed
		}
	}
	l := r.local
	wasIdle := l.ClientReason.Or(l.ClientDescription) == cluster.ReasonIdle
	l.ClientReason = ""
	switch {
	case len(l.Tasks) == 0:
	case storing:
		l.ClientStatus = cluster.AllocClientRunning
		l.ClientReason = cluster.ReasonStoring
		l.ClientDescription = l.ClientReason.Text()
	case running:
		l.ClientStatus = cluster.AllocClientRunning
		l.ClientDescription = describeRunning
	case pending:
		l.ClientStatus = cluster.AllocClientPending
		l.ClientDescription = describePending
	case l.CutOff:
		l.ClientStatus = cluster.AllocClientLost
		l.ClientDescription = describeCutOff
	case failed:
		l.ClientStatus = cluster.AllocClientFailed
		l.ClientDescription = describeFailed
		if g := r.group(); l.Overrun && g != nil {
			l.ClientDescription = limitReached(g.MaxRunDuration)
		}
		if l.Failure != "" {
			l.ClientDescription = l.Failure
		}
	case l.Interrupted: // the exit code says nothing: some training libraries exit with 0 after a signal
		l.ClientStatus = cluster.AllocClientFailed
		l.ClientDescription = describeStopped
	case wasIdle, r.endsOnItsOwn():
		// Report a failure, so that the reschedule policy applies. If the status were complete, the servers would
		// replace the allocation immediately. The replacement would complete too, causing a tight loop.
		l.ClientStatus = cluster.AllocClientFailed
		l.ClientReason = cluster.ReasonIdle
		l.ClientDescription = l.ClientReason.Text()
	default:
		l.ClientStatus = cluster.AllocClientComplete
		l.ClientDescription = describeComplete
	}
}

// publish queues the allocation's client status for the servers. The servers ignore all updates after a terminal
// status, so it holds that status back until the allocation has ended. Until then, hooks can still add events.
func (r *Alloc) publish() {
	r.mu.Lock()
	defer r.mu.Unlock()
	a := &cluster.Allocation{
		ID: r.id, Namespace: r.alloc.Namespace, JobID: r.alloc.JobID, NodeID: r.alloc.NodeID, Epoch: r.alloc.Epoch,
		ClientStatus: r.local.ClientStatus, ClientDescription: r.local.ClientDescription, ClientReason: r.local.ClientReason,
		TaskStates: make(map[string]*cluster.TaskState, len(r.local.Tasks)), Checkpoints: r.checkpoints(),
		NetworkStatus: r.local.Network,
	}
	if a.ClientTerminal() && !r.ended {
		return
	}
	for name, t := range r.local.Tasks {
		s := *t.State
		s.Events = slices.Clone(s.Events) // the events themselves are immutable
		a.TaskStates[name] = &s
		a.Progress = cmp.Or(a.Progress, t.Progress) // only one task has any
	}
	if l := r.local; l.Healthy != nil && l.Deployment == r.alloc.DeploymentID {
		a.DeploymentStatus = &cluster.AllocDeploymentStatus{Healthy: l.Healthy, Timestamp: l.HealthTime}
	}
	if !a.ClientTerminal() {
		a.Serving = r.serving()
	} else {
		a.Cause = r.cause()
	}
	r.env.Reporter.Report(a) // under mu, so that an older status cannot replace a newer one
}

// serversAreBehind reports whether the servers lack the allocation's current model endpoint or health. The caller
// must hold mu.
func (r *Alloc) serversAreBehind() bool {
	onServer, current := r.alloc.Serving, r.serving()
	if current != nil && (onServer == nil || *onServer != *current) {
		return true
	}
	ds := r.alloc.DeploymentStatus
	l := r.local
	if l.Healthy == nil || l.Deployment != r.alloc.DeploymentID {
		return false
	}
	return ds == nil || ds.Healthy == nil || *ds.Healthy != *l.Healthy
}

// serving returns the endpoint of the first task that serves a model. The caller must hold mu.
func (r *Alloc) serving() *cluster.Serving {
	if g := r.group(); g != nil {
		for _, t := range g.Tasks {
			if l := r.local.Tasks[t.Name]; t.Model != nil && l != nil {
				return l.Serving
			}
		}
	}
	return nil
}

// Ended reports whether the allocation has finished on this node.
func (r *Alloc) Ended() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ended
}

// finishedAt returns the time at which the last task finished.
func (r *Alloc) finishedAt() (at cluster.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, t := range r.local.Tasks {
		at = max(at, t.State.FinishedAt)
	}
	return at
}

// checkpoints returns each task's latest checkpoint. For a task that has not reported any, it returns the checkpoint
// that the task started from. The caller must hold mu.
func (r *Alloc) checkpoints() map[string]*cluster.Checkpoint {
	all := maps.Clone(r.alloc.Checkpoints)
	for name, l := range r.local.Tasks {
		if l.Checkpoint == nil {
			continue
		}
		if all == nil {
			all = map[string]*cluster.Checkpoint{}
		}
		all[name] = l.Checkpoint
	}
	return all
}

// Workers returns the running model workers by task name.
func (r *Alloc) Workers() map[string]driver.State {
	r.mu.Lock()
	defer r.mu.Unlock()
	all := map[string]driver.State{}
	for name, t := range r.local.Tasks {
		if t.Run != nil && t.Run.Address != "" && t.State.State == cluster.TaskStateRunning {
			all[name] = *t.Run
		}
	}
	return all
}

// Status returns the client status and the published endpoints of the allocation's models.
func (r *Alloc) Status() (status string, endpoints []*cluster.Serving) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, t := range r.local.Tasks {
		if t.Serving != nil {
			endpoints = append(endpoints, t.Serving)
		}
	}
	return r.local.ClientStatus, endpoints
}
