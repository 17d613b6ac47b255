package place

import (
	"cmp"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/constraint"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// A need is the amount of one resource that a demand requests.
type need struct {
	resource, unit string
	requested      int64
	request        *device.Request // nil for resources other than devices
}

// Units of a Shortage.
const (
	unitMHz     = "MHz"
	unitMiB     = "MiB"
	unitDevices = "devices"
	unitMilli   = "milli"
)

// unifiedMemory names the memory of a node whose GPU takes its memory from there too.
const unifiedMemory = "memory for host and GPU"

// deviceNeeds returns the demand's device needs. Requests for whole devices with the same name are added up into one
// need. Each request for a share of a device is a separate need.
func (d *demand) deviceNeeds() (out []*need) {
	for i := range d.devices {
		a := &d.devices[i]
		n := &need{resource: a.Name, unit: unitDevices, requested: int64(a.Count), request: a}
		switch {
		case a.MiB > 0:
			n.unit = unitMiB
			n.requested = a.MiB
		case a.Milli > 0:
			n.unit = unitMilli
			n.requested = a.Milli
		default:
			if same := slices.IndexFunc(out, func(o *need) bool {
				return o.resource == n.resource && o.unit == unitDevices
			}); same >= 0 {
				out[same].requested += n.requested
				continue
			}
		}
		out = append(out, n)
	}
	return out
}

// A shortfall is a need that a host cannot meet.
type shortfall struct {
	need
	largest, free, total int64
}

// shortfalls returns every need that h cannot meet. In contrast, demand.exhausted returns only the first.
func (d *demand) shortfalls(h *host, devices []*need) (out []shortfall) {
	cpu, memory, disk := h.node.Available()
	memoryName := "memory"
	if d.memoryOn(h.node) > d.memory {
		memoryName = unifiedMemory
	}
	for _, x := range [...]struct {
		resource, unit         string
		requested, used, total int64
	}{
		{"cpu", unitMHz, d.cpuOn(h.node), h.usage.CPU, cpu},
		{memoryName, unitMiB, d.memoryOn(h.node), h.usage.Memory, memory},
		{"disk", unitMiB, d.disk, h.usage.Disk, disk},
	} {
		if free := max(0, x.total-x.used); x.used+x.requested > x.total {
			out = append(out, shortfall{
				need{resource: x.resource, unit: x.unit, requested: x.requested}, free, free, x.total,
			})
		}
	}
	if share := d.exhaustedShare(h); share != "" {
		out = append(out, shortfall{need: need{resource: share}})
	}
	if len(d.ports) > 0 {
		if _, problem := h.takePorts(d.ports, ""); problem != "" {
			out = append(out, shortfall{need: need{resource: problem}})
		}
	}
	if d.missesNUMA(h) {
		out = append(out, shortfall{need: need{resource: exhaustedNUMA}})
	}
	if busy := d.busyVolume(h.node, h.usage); busy != "" {
		out = append(out, shortfall{need: need{resource: busy}})
	}
	short := false
	for _, n := range devices {
		if l := n.availableOn(h, d.matcher); l.largest < l.requested || n.request.Shared() && !l.fits(h, d.matcher) {
			short = true
			out = append(out, l)
		}
	}
	if !short && len(devices) > 0 && !d.assigner.Fits(h.node, h.freeDevices()) {
		out = append(out, shortfall{need: need{resource: "devices: not all at once"}})
	}
	if out == nil && d.strandsGPUs(h) {
		out = append(out, shortfall{need: need{resource: exhaustedGPUShare}})
	}
	return out
}

// availableOn returns h's capacity for the device need n.
func (n *need) availableOn(h *host, matcher constraint.Matcher) shortfall {
	l := shortfall{need: *n}
	devices := h.freeDevices()
	for i := range devices {
		r := &devices[i]
		if g := h.node.NodeResources.Devices[r.Group]; !n.request.Matches(g, matcher) || !n.request.AllowsID(g, r.ID) {
			continue
		}
		switch n.unit {
		case unitDevices:
			l.total++
			if r.Whole {
				l.free++
			}
			l.largest = l.free
		case unitMiB:
			l.total += r.TotalMiB
			l.free += r.MiB
			l.largest = max(l.largest, r.MiB)
		default:
			l.total += cluster.WholeMilli
			l.free += r.Milli
			l.largest = max(l.largest, r.Milli)
		}
	}
	return l
}

// fits reports whether any single device of h can hold the requested share.
func (l *shortfall) fits(h *host, matcher constraint.Matcher) bool {
	devices := h.freeDevices()
	return slices.ContainsFunc(devices, func(r device.Capacity) bool {
		g := h.node.NodeResources.Devices[r.Group]
		return l.request.Matches(g, matcher) && l.request.AllowsID(g, r.ID) && l.request.Fits(&r)
	})
}

// findHolders examines the nodes that are feasible but full. It records which resources are exhausted and which jobs
// hold them.
func (p explainer) findHolders(s *cluster.GroupStatus, search *search) {
	mayReclaim := slices.ContainsFunc(p.missed, func(m unplaced) bool {
		return m.group.Name == s.Name && p.mayReclaim(m.group, len(m.wants))
	})
	d := search.demand
	devices := d.deviceNeeds()
	short := map[string]*cluster.Shortage{}
	holders := map[holderKey]*holderTotal{}
	for i := range search.list {
		k := &search.list[i]
		h := k.host
		if k.exhausted == "" || p.counts.rejection(search, s.Name, h.index) != admitted {
			continue
		}
		shortfalls := d.shortfalls(h, devices)
		for _, l := range shortfalls {
			x := short[l.resource]
			if x == nil {
				x = &cluster.Shortage{What: l.resource, Unit: l.unit, Asked: l.requested}
				short[l.resource] = x
			}
			x.Nodes++
			x.Most = max(x.Most, l.largest)
			x.Free += l.free
			x.Total += l.total
			x.Examples = example(x.Examples, h)
		}
		p.holdersOn(h, d, shortfalls, holders, mayReclaim)
	}
	s.Shortages = slices.SortedFunc(maps.Values(short), func(a, b *cluster.Shortage) int {
		return cmp.Or(cmp.Compare(b.Nodes, a.Nodes), cmp.Compare(a.What, b.What))
	})
	s.Shortages, _ = truncate(s.Shortages)
	list := slices.SortedFunc(maps.Values(holders), func(a, b *holderTotal) int {
		return cmp.Or(cmp.Compare(b.Milli, a.Milli), cmp.Compare(b.Allocs, a.Allocs), cmp.Compare(a.Namespace, b.Namespace),
			cmp.Compare(a.JobID, b.JobID))
	})
	for i, x := range list {
		x.Obstacles = obstacles(x.protections)
		if i < cluster.MaxExplained {
			s.Holders = append(s.Holders, &x.Holder)
			continue
		}
		if s.Others == nil {
			s.Others = &cluster.Holder{}
		}
		s.Others.Join(&x.Holder)
	}
}

type holderKey struct {
	job             cluster.JobKey
	claim, reserved bool
}

// holderTotal accumulates a Holder.
type holderTotal struct {
	cluster.Holder
	protections map[string]*cluster.Obstacle
	last        *host // the most recently counted node
	forever     bool  // some allocation has no known finish time
}

// holdersOn finds the allocations, claims and reservations that use h's exhausted resources, and records them as
// holders.
func (p explainer) holdersOn(
	h *host, d *demand, shortfalls []shortfall, holders map[holderKey]*holderTotal, mayReclaim bool,
) {
	own := p.in.Eval.JobKey()
	add := func(key holderKey, a *cluster.Allocation, n int) *holderTotal {
		part, holds := d.heldBy(h, a, shortfalls)
		if !holds {
			return nil
		}
		x := holders[key]
		if x == nil {
			x = &holderTotal{protections: map[string]*cluster.Obstacle{}}
			x.Namespace = key.job.Namespace
			x.JobID = key.job.ID
			x.Own = key.job == own
			x.Claim = key.claim
			x.Reserved = key.reserved
			holders[key] = x
		}
		x.Allocs += n
		x.Milli += part.Milli
		x.CPU += part.CPU
		x.MemoryMB += part.MemoryMB
		x.DiskMB += part.DiskMB
		x.Ports += part.Ports
		if x.last != h {
			x.last = h
			x.Nodes++
		}
		return x
	}
	run := func(a *cluster.Allocation) {
		x := add(holderKey{job: a.JobKey()}, a, 1)
		if x == nil {
			return
		}
		if started := StartTime(a); x.Since == 0 || started < x.Since {
			x.Since = started
		}
		if d, known := p.departure(a); !known {
			x.forever = true
			x.Until = 0
		} else if !x.forever {
			x.Until = max(x.Until, d.at, p.in.Now)
			if d.at == 0 {
				x.Until = max(x.Until, p.in.Now+cluster.Time(d.duration))
			}
		}
		job := p.reader.JobVersion(nil, a.JobKey(), a.JobVersion)
		if job == nil && x.Own {
			job = p.job
		}
		if job != nil {
			x.Priority = job.Priority
		}
		switch {
		case x.Own:
			countObstacle(x.protections, cluster.ObstacleOwn, 0)
		case a.Terminal() || p.evictions[a.ID] || p.stopping[a.ID]:
			countObstacle(x.protections, cluster.ObstacleEnding, 0)
		case job == nil || job.Group(a.TaskGroup) == nil:
		default:
			kind, until := p.protection(&p.in, p.occupantOf(a), mayReclaim)
			if countObstacle(x.protections, kind, until); kind == "" {
				x.Preemptible++
			}
		}
	}
	for _, a := range p.reader.AllocsHolding(nil, h.node.ID) {
		run(a)
	}
	for _, a := range h.planned {
		if a.JobID != "" {
			run(a)
		}
	}
	for _, st := range p.claimSets {
		if st.counted && st.host == h {
			if x := add(holderKey{job: st.job, claim: true}, st.remainder, len(st.claims)); x != nil {
				x.Priority = st.priority
			}
		}
	}
	for _, st := range p.reservations.list {
		if st.counted && st.host == h {
			if x := add(holderKey{job: st.job, reserved: true}, st.remainder, len(st.claims)); x != nil {
				x.Priority = st.priority
				if x.Since == 0 || st.from < x.Since {
					x.Since = st.from
				}
			}
		}
	}
}

// heldBy returns an allocation's usage of the resources that are exhausted on h.
func (d *demand) heldBy(h *host, a *cluster.Allocation, shortfalls []shortfall) (x cluster.Holder, holds bool) {
	use := cluster.NewNodeUsage(h.node)
	use.Add(a)
	counted := map[string]bool{} // device IDs; two requests may match the same device
	for _, l := range shortfalls {
		switch {
		case l.request != nil:
			for id, held := range use.Devices {
				g := groupOf(h.node, id)
				if g == nil || counted[id] || !l.request.Matches(g, d.matcher) {
					continue
				}
				counted[id] = true
				milli := held.Milli
				if held.Whole > 0 {
					milli = cluster.WholeMilli
				}
				x.Milli += milli
				holds = true
			}
		case l.resource == "cpu", l.resource == exhaustedNUMA:
			x.CPU = use.CPU
		case l.resource == "memory", l.resource == unifiedMemory:
			x.MemoryMB = use.Memory
		case l.resource == "disk":
			x.DiskMB = use.Disk
		case l.resource == d.busyVolume(h.node, use):
			holds = true
		default:
			for _, r := range d.ports {
				if p, problem := r.on(h.node); problem == "" && use.Collides(p) {
					x.Ports++
				}
			}
		}
	}
	return x, holds || x.CPU+x.MemoryMB+x.DiskMB > 0 || x.Ports > 0
}

func groupOf(n *cluster.Node, deviceID string) *cluster.NodeDeviceResource {
	for _, g := range n.NodeResources.Devices {
		if slices.ContainsFunc(g.Instances, func(d *cluster.NodeDevice) bool { return d.ID == deviceID }) {
			return g
		}
	}
	return nil
}
