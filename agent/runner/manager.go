// Package runner runs the allocations of a node, in three layers: a Manager turns desired state into allocations
// (manager*.go), an Alloc coordinates the tasks of one allocation (alloc*.go), and a taskRunner starts, stops and
// restarts one task (task*.go). An Alloc calls its Manager, and a taskRunner its Alloc, only through a small interface.
// Package hook handles each task's setup, monitoring and cleanup.
package runner

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// A Manager runs the allocations of a node. It is safe for concurrent use.
type Manager struct {
	env     *environment
	ctx     context.Context // canceled by Close
	cancel  context.CancelFunc
	suspend context.CancelFunc // cancels env.suspend
	wg      sync.WaitGroup

	mu       sync.Mutex // acquired before Alloc.mu
	allocs   map[string]*Alloc
	deadline time.Time               // when the node's last heartbeat expires
	received map[string]allocVersion // allocations received and stored, by ID
	// timeline is the timeline of the versions in m.received. The servers start a new timeline when they restore a
	// snapshot, and versions from different timelines cannot be compared. After a restore, this field is empty until
	// the full allocation list arrives.
	timeline string
}

// NewManager returns a Manager without allocations.
func NewManager(cfg Config) *Manager {
	m := &Manager{
		env:      &environment{Config: cfg, users: newUsers(cfg.Users)},
		allocs:   map[string]*Alloc{},
		received: map[string]allocVersion{},
	}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.env.suspend, m.suspend = context.WithCancel(context.Background())
	return m
}

// Start resumes the stored allocations. Call it once, before Apply.
func (m *Manager) Start() error {
	all, err := m.env.Store.Load()
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.deadline = time.Now()
	if err := m.env.Store.Note(deadlineNote, &m.deadline); err != nil {
		return err
	}
	runners := make([]*Alloc, len(all))
	for i, x := range all {
		job, err := m.env.Store.Job(x.Alloc.JobKey(), x.Alloc.JobVersion)
		if err != nil {
			return err
		}
		runners[i] = newAlloc(m.env, m, x.Alloc, job, x.Local)
		m.env.users.restore(runners[i].local.User)
	}
	unfinished := map[string]bool{}
	for _, r := range runners {
		if unfinished[r.id] = !r.terminal(); unfinished[r.id] {
			m.env.Networks.RestoreUsers(r.id, r.hostUsers())
		}
	}
	m.env.Networks.Prune(func(id string) bool { return unfinished[id] })
	m.shed(runners)
	// Launch in a second loop, so that all hooks have restored their reservations (such as cores) before any task
	// starts.
	for _, r := range runners {
		// Add the allocation's services to the Consul registry before the registry starts. Otherwise the registry would
		// consider them stale and remove them from Consul.
		r.services.Sync()
		m.launch(r)
	}
	return nil
}

// Suspend stops all tasks and waits for them. The next agent starts them again without counting a restart.
func (m *Manager) Suspend() {
	m.suspend()
	for _, r := range m.All() {
		<-r.done
	}
}

// MaxStopTime returns the longest time that a running allocation may take to stop.
func (m *Manager) MaxStopTime() (longest time.Duration) {
	for _, r := range m.Active() {
		r.mu.Lock()
		if g := r.group(); g != nil {
			longest = max(longest, g.MaxShutdownTime())
		}
		r.mu.Unlock()
	}
	return longest
}

// Remaining returns the number of allocations that have not ended, and how many of them are stopping.
func (m *Manager) Remaining() (all, stopping int) {
	for _, r := range m.All() {
		if r.Ended() {
			continue
		}
		all++
		if r.stopState().requested {
			stopping++
		}
	}
	return all, stopping
}

// Close detaches from the tasks, which keep running. Apply must not be called afterwards.
func (m *Manager) Close() {
	m.cancel()
	m.wg.Wait()
}

// All returns all allocations in no particular order.
func (m *Manager) All() []*Alloc {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Collect(maps.Values(m.allocs))
}

// Get returns an allocation, or nil if it is not on this node.
func (m *Manager) Get(id string) *Alloc {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.allocs[id]
}

// Active returns the allocations whose tasks may be running.
func (m *Manager) Active() (all []*Alloc) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(m.allocs)) {
		if r := m.allocs[id]; r.admitted.Load() && !r.Ended() {
			all = append(all, r)
		}
	}
	return all
}

// Unfinished reports whether an allocation is on this node and may still run tasks under this agent.
func (m *Manager) Unfinished(id string) bool {
	r := m.Get(id)
	if r == nil || r.terminal() {
		return false
	}
	select {
	case <-r.done:
		return !m.Suspending() // otherwise the agent has only detached from the tasks
	default:
		return true
	}
}

// Suspending reports whether Suspend has been called.
func (m *Manager) Suspending() bool { return m.env.suspend.Err() != nil }

// Runs returns the saved state of every task that is starting or running.
func (m *Manager) Runs() (runs []driver.State) {
	for _, r := range m.All() {
		r.mu.Lock()
		for _, t := range r.local.Tasks {
			if t.Run != nil {
				runs = append(runs, *t.Run)
			}
		}
		r.mu.Unlock()
	}
	return runs
}

// Holds reports whether an active allocation holds one of the devices.
func (m *Manager) Holds(ids []string) (held bool) {
	for _, r := range m.Active() {
		r.Desired().AllocatedResources.Devices(func(id string) bool {
			held = held || slices.Contains(ids, id)
			return !held
		})
	}
	return held
}

// ReportFault adds an event to every live task that uses one of the devices.
func (m *Manager) ReportFault(ids []string, reason string) {
	for _, r := range m.Active() {
		alloc := r.Desired()
		r.update(func() {
			for name, t := range r.local.Tasks {
				for _, id := range driver.Devices(alloc, name) {
					if slices.Contains(ids, id) && t.State.State != cluster.TaskStateDead {
						addEvent(t.State, driver.MessageEvent(driver.EventDevice,
							fmt.Sprintf("Device %s is unhealthy: %s", id, reason)))
					}
				}
			}
		})
	}
}

// launch starts running an allocation. The caller must hold mu.
func (m *Manager) launch(r *Alloc) {
	m.allocs[r.id] = r
	if r.alloc.ServerTerminal() || r.local.Gone || r.local.Displaced {
		r.requestStop()
	}
	m.wg.Go(func() {
		r.run(m.ctx)
		if r.Ended() {
			m.removeIfGone(r)
		}
	})
}

// removeIfGone deletes a finished allocation if the servers have deleted it.
func (m *Manager) removeIfGone(r *Alloc) {
	r.mu.Lock()
	gone := r.local.Gone
	r.mu.Unlock()
	if !gone {
		return
	}
	if err := r.Collect(); err != nil {
		r.log.Warn("cannot remove the allocation directory", "error", err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.allocs[r.id] != r {
		return
	}
	if err := m.env.Store.SaveDesired(nil, nil, []string{r.id}); err != nil {
		r.log.Error("cannot delete the allocation from the agent state", "error", err)
		return
	}
	delete(m.allocs, r.id)
	m.env.Reporter.Forget(r.id)
}
