package place

import (
	"cmp"
	"math"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// maxOccupants limits the occupants that a Cache retains between snapshots. Each takes about 200 bytes.
const maxOccupants = 250_000

// An occupant is an allocation that holds resources on a host, with the details that preemption needs.
type occupant struct {
	*cluster.Allocation
	job      *cluster.Job          // its job version, or nil if that no longer exists
	priority int                   // the job's priority
	ended    bool                  // finished or stopping
	policy   cluster.PreemptPolicy // its group's policy
	gang     bool                  // member of a gang
	system   bool                  // its job runs on every node
	started  cluster.Time          // see StartTime
	saved    cluster.Time          // time of the last checkpoint
	milli    int64                 // thousandths of devices
	usage    *cluster.NodeUsage    // the host's usage if this were its only allocation
	holds    []deviceHold          // its part of each device

	// borrowsView is the View.number of the view that computed the next field. Other views recompute it; see
	// usesBorrowed.
	borrowsView uint64
	borrows     bool
}

// A deviceHold is an occupant's usage of one healthy device, identified by its index in host.freeDevices.
type deviceHold struct {
	at  int
	use cluster.DeviceUsage
}

// newOccupant returns the occupant for an allocation of the given job version. If h is nil, resource usage is
// omitted.
func newOccupant(h *host, a *cluster.Allocation, job *cluster.Job) occupant {
	o := occupant{Allocation: a, started: StartTime(a), milli: devicesOf(a), ended: a.Terminal()}
	if job != nil && job.CreateIndex == a.JobCreateIndex {
		if g := job.Group(a.TaskGroup); g != nil {
			o.job = job
			o.priority = job.Priority
			o.gang = g.Gang != nil
			o.system = job.PerNode()
			if g.Preempt != nil {
				o.policy = *g.Preempt
			}
		}
	}
	o.saved = a.LastCheckpoint()
	if h == nil {
		return o
	}
	o.usage = cluster.NewNodeUsage(h.node)
	o.usage.Add(a)
	if len(o.usage.Devices) == 0 {
		return o
	}
	at := 0
	for _, g := range h.node.NodeResources.Devices {
		for _, d := range g.Instances {
			if !d.Available() {
				continue
			}
			if use, holds := o.usage.Devices[d.ID]; holds {
				o.holds = append(o.holds, deviceHold{at, use})
			}
			at++
		}
	}
	return o
}

// lost returns the seconds of work that evicting o would lose: the time since its last checkpoint or its start.
func (o *occupant) lost(now cluster.Time) int64 {
	return max(0, int64(now-max(o.started, min(o.saved, now)))/1e9)
}

// equivalent reports whether two records of an occupant have the same preemptibility and resources.
func (o occupant) equivalent(now occupant) bool {
	if o.ID != now.ID || o.job != now.job {
		return false
	}
	sameStatus := o.ended == now.ended && o.started == now.started && evicted(o.Allocation) == evicted(now.Allocation)
	sameUsage := o.usage.CPU == now.usage.CPU && o.usage.Memory == now.usage.Memory && o.usage.Disk == now.usage.Disk
	return sameStatus && sameUsage && slices.Equal(o.holds, now.holds)
}

// occupancy lists a host's allocations, including the details that preemption needs. It is rebuilt when any of their
// records changes.
type occupancy struct {
	occupants  []occupant // sorted by ID
	movable    []int32    // indexes of the movable occupants
	byPriority []int32    // indexes of the live occupants with a known job, by ascending priority
	ending     bool       // some occupant is already stopping
}

// occupancyOf returns the cached occupancy of h, rebuilding it if necessary. Unchanged occupants are reused.
func (v *View) occupancyOf(h *host) *occupancy {
	if h.occupancy != nil && h.occupancyAt == v.written {
		return h.occupancy
	}
	list := v.reader.AllocsHolding(nil, h.node.ID)
	h.occupancyAt = v.written
	same := func(o occupant, a *cluster.Allocation) bool { return o.Allocation == a }
	if h.occupancy != nil && slices.EqualFunc(h.occupancy.occupants, list, same) {
		return h.occupancy
	}
	occ := &occupancy{occupants: make([]occupant, 0, len(list))}
	old := h.occupancy
	if old == nil {
		old = &occupancy{}
	}
	i := 0
	for _, a := range list {
		for i < len(old.occupants) && old.occupants[i].ID < a.ID {
			i++
		}
		if i < len(old.occupants) && old.occupants[i].Allocation == a {
			occ.occupants = append(occ.occupants, old.occupants[i])
		} else {
			occ.occupants = append(occ.occupants, newOccupant(h, a, v.reader.JobVersion(nil, a.JobKey(), a.JobVersion)))
		}
		occ.ending = occ.ending || occ.occupants[len(occ.occupants)-1].ended
	}
	for i := range occ.occupants {
		if o := &occ.occupants[i]; o.job != nil && !o.ended {
			occ.byPriority = append(occ.byPriority, int32(i))
			if o.policy.Move && !o.gang && !o.system {
				occ.movable = append(occ.movable, int32(i))
			}
		}
	}
	slices.SortStableFunc(occ.byPriority, func(a, b int32) int {
		return cmp.Compare(occ.occupants[a].priority, occ.occupants[b].priority)
	})
	v.occupants += len(occ.occupants) - len(old.occupants)
	if h.occupancy == nil || !slices.EqualFunc(old.occupants, occ.occupants, occupant.equivalent) {
		v.logChange(h)
	}
	h.occupancy = occ
	return occ
}

// occupantOf returns the occupant for an allocation.
func (v *View) occupantOf(a *cluster.Allocation) *occupant {
	h := v.byID[a.NodeID]
	if h != nil {
		occupants := v.occupancyOf(h).occupants
		i, found := slices.BinarySearchFunc(occupants, a.ID, func(o occupant, id string) int {
			return cmp.Compare(o.ID, id)
		})
		if found && occupants[i].Allocation == a {
			return &occupants[i]
		}
	}
	o := newOccupant(h, a, v.reader.JobVersion(nil, a.JobKey(), a.JobVersion))
	return &o
}

// usesBorrowed reports whether o runs on quota that its namespace has borrowed.
func (v *View) usesBorrowed(o *occupant) bool {
	if o.borrowsView != v.number {
		o.borrowsView = v.number
		o.borrows = slices.ContainsFunc(v.borrowed(o.Namespace), func(b state.Borrowed) bool {
			return b.Of(o.AllocatedResources) > 0
		})
	}
	return o.borrows
}

// lowestPriorities returns the lowest occupant priority on each host, by host index. A host with a stopping occupant
// gets math.MinInt, so that jobs of any priority consider the capacity that is about to be freed.
func (v *View) lowestPriorities() []int {
	if v.lowest == nil {
		v.lowest = make([]int, len(v.hosts))
		for i, h := range v.hosts {
			occ := v.occupancyOf(h)
			v.movers += len(occ.movable)
			switch {
			case occ.ending || v.vacated[i]:
				v.lowest[i] = math.MinInt
			case len(occ.byPriority) == 0:
				v.lowest[i] = math.MaxInt
			default:
				v.lowest[i] = occ.occupants[occ.byPriority[0]].priority
			}
		}
	}
	return v.lowest
}

// StartTime returns an allocation's start time, or its creation time if it has not started.
func StartTime(a *cluster.Allocation) cluster.Time {
	if at := reconcile.StartedAt(a); at != 0 {
		return at
	}
	return cluster.Time(a.CreateTime)
}

// devicesOf returns an allocation's total device usage in thousandths of a device.
func devicesOf(a *cluster.Allocation) (milli int64) {
	if a.AllocatedResources == nil {
		return 0
	}
	for _, r := range a.AllocatedResources.Tasks {
		for _, d := range r.Devices {
			if d.Shared() {
				milli += d.Milli
			} else {
				milli += int64(len(d.DeviceIDs)) * cluster.WholeMilli
			}
		}
	}
	return milli
}
