package sim

import (
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// holding returns the allocations that hold resources on the nodes that are up.
func (l *lab) holding(snap *state.Snapshot) (allocs []*cluster.Allocation) {
	for _, n := range snap.Nodes(nil, "") {
		if !n.Silent() {
			allocs = append(allocs, snap.AllocsHolding(nil, n.ID)...)
		}
	}
	return allocs
}

// replicas returns the allocations of a model that answer requests.
func (m *labModel) replicas(allocs []*cluster.Allocation) (ready []*cluster.Allocation) {
	for _, a := range allocs {
		if a.JobKey() == m.key && a.ServingReady() && !a.Terminal() {
			ready = append(ready, a)
		}
	}
	return ready
}

func groupOf(snap *state.Snapshot, a *cluster.Allocation) *cluster.TaskGroup {
	return snap.Job(nil, a.JobKey()).Group(a.TaskGroup)
}

// update returns an agent's report of an allocation's status.
func (l *lab) update(snap *state.Snapshot, a *cluster.Allocation, status string) *cluster.Allocation {
	task := &cluster.TaskState{State: cluster.TaskStateRunning, StartedAt: cluster.Time(a.CreateTime)}
	if status != cluster.AllocClientRunning {
		task.State = cluster.TaskStateDead
		task.FinishedAt = l.clock()
		task.Failed = status == cluster.AllocClientFailed
	}
	states := map[string]*cluster.TaskState{groupOf(snap, a).Tasks[0].Name: task}
	return &cluster.Allocation{ID: a.ID, NodeID: a.NodeID, ClientStatus: status, TaskStates: states}
}

// work returns the reports of what has happened on the nodes since the last tick.
func (l *lab) work() (updates []*cluster.Allocation) {
	snap := l.state.Snapshot()
	for _, a := range l.holding(snap) {
		isLoaded := a.Serving != nil && l.clock() >= cluster.Time(a.CreateTime).Add(labStartup*time.Second)
		lacksHealth := a.DeploymentID != "" && (a.DeploymentStatus == nil || a.DeploymentStatus.Healthy == nil)
		switch {
		case a.ServerTerminal():
			if l.now >= l.exits[a.ID] {
				updates = append(updates, l.update(snap, a, cluster.AllocClientComplete))
			}
		case isLoaded && (lacksHealth || !a.ServingReady()):
			u := l.update(snap, a, cluster.AllocClientRunning)
			u.Serving = &cluster.Serving{Version: a.Serving.Version, Address: "10.0.0.1:20000", Ready: true}
			u.DeploymentStatus = &cluster.AllocDeploymentStatus{Healthy: new(true)}
			updates = append(updates, u)
		}
	}

	for _, i := range l.items {
		if i.attempt != nil {
			updates = append(updates, l.train(snap, i)...)
		}
	}
	l.items = slices.DeleteFunc(l.items, func(i *labItem) bool { return i.left == 0 })
	return updates
}

// train returns the reports of a running item that has finished, or has written a checkpoint.
func (l *lab) train(snap *state.Snapshot, i *labItem) (updates []*cluster.Allocation) {
	unsaved := l.now - i.savedAt
	status := cluster.AllocClientRunning
	if unsaved >= i.left {
		status = cluster.AllocClientComplete
	} else if !i.resumes || unsaved < labCheckpoint {
		return nil
	}

	i.left = max(0, i.left-unsaved)
	i.savedAt = l.now
	for _, id := range i.attempt {
		a := snap.Alloc(nil, id)
		u := l.update(snap, a, status)
		if i.resumes {
			saved := &cluster.Checkpoint{Step: l.now, Time: l.clock(), Path: "last.pt"}
			u.Checkpoints = map[string]*cluster.Checkpoint{groupOf(snap, a).Tasks[0].Name: saved}
		}
		updates = append(updates, u)
	}
	return updates
}

// followPlans starts and interrupts what the scheduler has decided, and returns the reports. A preempted run uses its
// whole grace period, and saves nothing in it.
func (l *lab) followPlans() (updates []*cluster.Allocation) {
	type itemKey struct{ job, group string }
	live := map[itemKey][]string{}
	snap := l.state.Snapshot()
	for _, a := range l.holding(snap) {
		if a.ServerTerminal() {
			if l.exits[a.ID] == 0 {
				l.exits[a.ID] = l.now + int64(groupOf(snap, a).PreemptGrace()/time.Second)
			}
			continue
		}
		key := itemKey{a.JobID, a.TaskGroup}
		live[key] = append(live[key], a.ID)
		if a.ClientStatus == cluster.AllocClientPending {
			updates = append(updates, l.update(snap, a, cluster.AllocClientRunning))
		}
	}

	for _, i := range l.items {
		ids := live[itemKey{i.options.Name, i.group}]
		slices.Sort(ids)
		if i.attempt != nil && !slices.Equal(ids, i.attempt) {
			l.interrupt(snap, i)
		}
		if i.attempt == nil && len(ids) == i.members {
			i.attempt = ids
			i.started = true
			i.savedAt = l.now + labStartup
		}
	}
	return updates
}

// interrupt ends an attempt. A preemption costs its start-up, its unsaved work and its grace period.
func (l *lab) interrupt(snap *state.Snapshot, i *labItem) {
	if a := snap.Alloc(nil, i.attempt[0]); a.DesiredStatus == cluster.AllocDesiredEvict {
		i.preempted++
		l.result.Preemptions++
		l.result.Lost += i.size() * float64(labStartup+max(l.now, l.exits[a.ID])-i.savedAt) / labHour
	}
	i.attempt = nil
}

// measure adds the coming tick to the results.
func (l *lab) measure() {
	const hours = float64(labTick) / labHour
	snap := l.state.Snapshot()
	allocs := l.holding(snap)
	for _, m := range l.models {
		if len(m.replicas(allocs)) < m.needs() {
			l.result.ModelsShort += hours
		}
	}

	var healthy, held, wanted float64
	for _, n := range snap.Nodes(nil, "") {
		if !n.Silent() {
			healthy += float64(len(n.NodeResources.Devices[0].Instances))
		}
	}
	for _, a := range allocs {
		held += float64(state.MilliGPUs(a.AllocatedResources)) / cluster.WholeMilli
	}
	for _, i := range l.items {
		if i.attempt == nil {
			wanted += i.size()
			i.waited += labTick
		}
		if !i.started {
			i.firstWait += labTick
		}
	}
	l.result.Healthy += healthy * hours
	l.result.Allocated += held * hours
	l.result.Idle += min(healthy-held, wanted) * hours
}
