package runner

import (
	"fmt"
	"maps"

	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Apply stores the desired state and then starts, updates and stops allocations to match. It stops and deletes the
// allocations in d.Gone. If d.Full is set, it also stops every allocation that d does not mention. It keeps the
// files of those that the servers may have lost instead of deleted.
func (m *Manager) Apply(d *pb.Desired) error {
	if len(d.NetworkPolicy) > 0 { // first, because it applies to the allocations in d
		policy := new(cluster.NetworkPolicy)
		if err := cluster.Unmarshal(d.NetworkPolicy, policy); err != nil {
			return fmt.Errorf("network policy from the server: %w", err)
		}
		if err := m.env.Networks.SetPolicy(policy); err != nil {
			return fmt.Errorf("store the network policy: %w", err)
		}
	}
	jobs := make([]*cluster.Job, len(d.Jobs))
	for i, b := range d.Jobs {
		jobs[i] = new(cluster.Job)
		if err := cluster.Unmarshal(b, jobs[i]); err != nil {
			return fmt.Errorf("job record from the server: %w", err)
		}
	}
	allocs := make([]*cluster.Allocation, len(d.Allocs))
	named := map[string]bool{}
	for i, b := range d.Allocs {
		allocs[i] = new(cluster.Allocation)
		if err := cluster.Unmarshal(b, allocs[i]); err != nil {
			return fmt.Errorf("allocation record from the server: %w", err)
		}
		named[allocs[i].ID] = true
	}
	for _, id := range d.All {
		named[id] = true
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	keep := make([]*cluster.Allocation, 0, len(allocs))
	for _, alloc := range allocs {
		known := m.allocs[alloc.ID]
		switch {
		case known == nil && (alloc.ClientTerminal() || alloc.ServerTerminal()):
			// The allocation has already finished, or was stopped before it reached this node.
			if alloc.ServerTerminal() && !alloc.ClientTerminal() {
				m.env.Reporter.Report(neverRan(alloc))
			}
		case known != nil && alloc.Epoch < known.Desired().Epoch:
		default:
			keep = append(keep, alloc)
		}
	}
	if err := m.env.Store.SaveDesired(jobs, keep, nil); err != nil {
		return fmt.Errorf("store desired state: %w", err)
	}
	var fresh []*Alloc
	for _, alloc := range keep {
		job, err := m.env.Store.Job(alloc.JobKey(), alloc.JobVersion)
		if err != nil {
			return err
		}
		if r := m.allocs[alloc.ID]; r != nil {
			r.replace(alloc, job)
			continue
		}
		fresh = append(fresh, newAlloc(m.env, m, alloc, job, nil))
	}
	if d.Full {
		changed := m.historyChanged(d.Timeline)
		for id, r := range m.allocs {
			if !named[id] {
				wanted := !r.terminal() && !r.Desired().ServerTerminal()
				m.forget(r, changed || wanted)
			}
		}
	}
	for _, id := range d.Gone {
		if r := m.allocs[id]; r != nil {
			m.forget(r, false)
		}
	}
	// Launch new allocations last, because their resource check (see claim) must know which allocations are gone.
	for _, r := range fresh {
		m.env.Log.Info("allocation received", "alloc", r.id, "job", r.alloc.JobID, "group", r.alloc.TaskGroup)
		m.launch(r)
	}
	m.remember(d, allocs, named)
	if d.Full || len(d.Gone) > 0 {
		return m.dropJobs(jobs)
	}
	return nil
}

// allocVersion identifies the version of an allocation that the node received.
type allocVersion struct {
	index uint64 // AllocModifyIndex
	job   string // store.VersionKey of the job
}

// maxKnown limits the number of allocations listed in a Hello message. A node with more allocations receives the full
// state instead.
const maxKnown = 50_000

// Known returns the allocations that the servers do not need to send again.
func (m *Manager) Known() (timeline string, known []*pb.KnownAlloc) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.timeline == "" || len(m.received) > maxKnown {
		return "", nil
	}
	for id, t := range m.received {
		known = append(known, &pb.KnownAlloc{Id: id, Index: t.index})
	}
	return m.timeline, known
}

// remember records the received allocation versions after they are stored. The caller must hold mu.
func (m *Manager) remember(d *pb.Desired, allocs []*cluster.Allocation, named map[string]bool) {
	if d.Full {
		maps.DeleteFunc(m.received, func(id string, _ allocVersion) bool { return !named[id] })
	}
	for _, alloc := range allocs {
		m.received[alloc.ID] = allocVersion{
			alloc.AllocModifyIndex, string(store.VersionKey(alloc.JobKey(), alloc.JobVersion)),
		}
	}
	for _, id := range d.Gone {
		delete(m.received, id)
	}
	switch {
	case d.Full:
		m.timeline = d.Timeline
	case d.Timeline != m.timeline: // the servers' history has changed, and the full state has not arrived yet
		m.timeline = ""
	}
}

// neverRan returns the status for an allocation that was stopped before it reached this node.
func neverRan(alloc *cluster.Allocation) *cluster.Allocation {
	return &cluster.Allocation{
		ID: alloc.ID, Namespace: alloc.Namespace, JobID: alloc.JobID, NodeID: alloc.NodeID, Epoch: alloc.Epoch,
		ClientStatus: cluster.AllocClientComplete, ClientDescription: "The allocation was stopped before it was started",
	}
}

// forget stops an allocation and deletes its state. It deletes the files too, or sets them aside if they are unclaimed.
// The caller must hold mu.
func (m *Manager) forget(r *Alloc, unclaimed bool) {
	r.mu.Lock()
	if !r.local.Gone {
		r.local.Unclaimed = unclaimed
	}
	r.local.Gone = true
	err := m.env.Store.SaveLocal(r.id, r.local)
	done := r.ended
	r.mu.Unlock()
	if err != nil {
		r.log.Error("cannot mark the allocation as gone in the agent state", "error", err)
	}
	r.requestStop()
	if done {
		m.wg.Go(func() { m.removeIfGone(r) })
	}
}

// dropJobs deletes unused job versions from the store. It keeps the versions used by allocations in m.allocs or
// m.received, because the server does not resend those versions. It also keeps the jobs that just arrived (the fresh
// argument), because their allocations may arrive in a later message. The caller must hold mu.
func (m *Manager) dropJobs(fresh []*cluster.Job) error {
	used := map[string]bool{}
	for _, j := range fresh {
		used[string(store.VersionKey(j.Key(), j.Version))] = true
	}
	for _, t := range m.received {
		used[t.job] = true
	}
	for _, r := range m.allocs {
		r.mu.Lock()
		used[string(store.VersionKey(r.alloc.JobKey(), r.alloc.JobVersion))] = true
		r.mu.Unlock()
	}
	return m.env.Store.DropJobs(used)
}
