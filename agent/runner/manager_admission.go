package runner

import (
	"fmt"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/cluster"
)

// claim tries to reserve the resources of r. If they are free, it marks r as admitted and returns nil. Otherwise it
// returns the conflicting allocation and the name of the resource. If r is stopping, claim returns r itself.
//
// Devices, ports and volumes are always checked for conflicts. For CPU and memory, claim normally trusts the servers.
// However, the servers do not count lost or deleted allocations. While such an allocation is still running, claim
// checks CPU and memory too.
func (m *Manager) claim(r *Alloc) (other *Alloc, resource string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if r.admitted.Load() {
		return nil, ""
	}
	select {
	case <-r.stop:
		return r, ""
	default:
	}
	mine := r.Desired()
	record := m.env.Node.Record()
	cpu, memory, _ := record.Available()
	sum := cluster.NewNodeUsage(record)
	sum.Add(mine)
	wantsCPU := sum.CPU > 0
	wantsMemory := sum.Memory > 0
	wantsDevices := len(sum.Devices) > 0
	var uncounted *Alloc // still running, but no longer counted by the servers
	for _, id := range slices.Sorted(maps.Keys(m.allocs)) {
		o := m.allocs[id]
		if o == r || !o.admitted.Load() || o.Ended() {
			continue
		}
		theirs := o.Desired()
		if both := conflict(mine, theirs); both != "" {
			return o, both
		}
		sum.Add(theirs)
		o.mu.Lock()
		if uncounted == nil && (o.alloc.ClientTerminal() || o.local.Gone) {
			uncounted = o
		}
		o.mu.Unlock()
	}
	switch {
	case uncounted == nil:
	case wantsMemory && sum.Memory > memory:
		return uncounted, "memory"
	case wantsCPU && sum.CPU > cpu:
		return uncounted, "cpu"
	case wantsDevices && sum.DeviceOvercommit() != "":
		return uncounted, sum.DeviceOvercommit()
	}
	r.admitted.Store(true)
	return nil, ""
}

// conflict returns the name of a device, port or single-writer volume that is assigned to both allocations, or "" if
// there is none. Fractional shares of one device do not conflict.
func conflict(a, b *cluster.Allocation) string {
	if a.AllocatedResources == nil {
		return ""
	}
	theirs := cluster.NewNodeUsage(&cluster.Node{})
	both := cluster.NewNodeUsage(&cluster.Node{})
	theirs.Add(b)
	both.Add(a)
	both.Add(b)
	for id, use := range both.Devices {
		if use.Conflict() != "" {
			return "device " + id
		}
	}
	for _, v := range a.Volumes() {
		if theirs.VolumeBusy(v) {
			return "host volume " + v.Source
		}
	}
	for _, p := range a.AllocatedResources.Shared.Ports {
		if theirs.Collides(p) {
			return fmt.Sprintf("port %d", p.Value)
		}
	}
	return ""
}

// memoryShortage describes a device that has too little free memory for r, or returns "" if there is none.
func (m *Manager) memoryShortage(r *Alloc) string {
	mine := cluster.NewNodeUsage(&cluster.Node{})
	mine.Add(r.Desired())
	if len(mine.Devices) == 0 {
		return ""
	}
	others := cluster.NewNodeUsage(&cluster.Node{})
	for _, o := range m.Active() {
		if o != r {
			others.Add(o.Desired())
		}
	}
	for _, s := range m.env.GPUs.MemoryInUse() {
		use, requested := mine.Devices[s.UUID]
		if requested && s.UsedMiB != nil && s.MemoryMiB != nil {
			if shortage := deviceShortage(s, use, others.Devices[s.UUID].MiB); shortage != "" {
				m.env.GPUs.NoteShortage(s.UUID, *s.MemoryMiB-use.MiB)
				return shortage
			}
		}
	}
	return ""
}

// deviceShortage is like memoryShortage for a single device. The held argument is the memory assigned to other
// allocations, in MiB.
func deviceShortage(s gpu.Stats, use cluster.DeviceUsage, held int64) string {
	total := *s.MemoryMiB
	foreign := s.ForeignMiB(held)
	wants := use.MiB
	if use.Whole > 0 {
		wants = total
	}
	if left := total - held - foreign; foreign > 0 && left < wants {
		return fmt.Sprintf("device %s has %d MiB in use, including %d MiB outside any allocation; %d MiB requested",
			s.UUID, *s.UsedMiB, foreign, wants)
	}
	return ""
}

// DeviceUse implements node.DeviceUsers. An allocation that has yet to start a task uses nothing.
func (m *Manager) DeviceUse() map[string]cluster.DeviceUsage {
	use := cluster.NewNodeUsage(&cluster.Node{})
	for _, r := range m.Active() {
		running := func(t *taskRunner) bool { return t.state().Run != nil }
		if slices.ContainsFunc(slices.Collect(maps.Values(r.tasks)), running) {
			use.Add(r.Desired())
		}
	}
	return use.Devices
}

// PIDs implements node.DeviceUsers.
func (m *Manager) PIDs() (pids []int) {
	for _, r := range m.Active() {
		pids = append(pids, r.footprint().PIDs...)
	}
	return pids
}
