package place

import (
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// A host is a node with its resource usage, including this view's placements.
type host struct {
	node          *cluster.Node
	index         int    // index into Cache.hosts
	hash          uint64 // mixed with a search's seed to break ties
	usage         *cluster.NodeUsage
	stale         bool   // usage is out of date
	version       uint32 // incremented when usage changes
	ports         []reservedPorts
	parsed        bool                  // the ports field is set
	planned       []*cluster.Allocation // this view's placements, and placeholders for claimed capacity
	services      room                  // what long-running jobs hold, as of the last round
	reach         reach
	prices        []int64 // per thousandth of a device, by device group; see Cache.price
	fragmentation fragmentation
	devices       []device.Capacity // see freeDevices

	// devicesAt equals version+1 while the devices slice is up to date. Setting it to 0 forces the slice to be
	// recomputed.
	devicesAt uint32

	leaving     []departure // see View.departures
	leavingOf   *occupancy  // the occupancy from which h.leaving was computed
	occupancy   *occupancy  // see View.occupancyOf
	occupancyAt uint64      // value of Cache.written when h.occupancy was last checked
	projection  *projection // see preemptor.project
}

// freeDevices returns the free capacity of each healthy device. The caller must not modify the result.
func (h *host) freeDevices() []device.Capacity {
	if h.devicesAt == h.version+1 {
		return h.devices
	}
	h.devices = device.AppendFree(h.devices[:0], h.node, h.usage)
	h.devicesAt = h.version + 1
	return h.devices
}

// deviceCount returns the number of healthy devices, and how many of them are entirely free.
func (h *host) deviceCount() (healthy, idle int64) {
	devices := h.freeDevices()
	for i := range devices {
		if devices[i].Whole {
			idle++
		}
	}
	return int64(len(devices)), idle
}

// with returns a copy of h with the given usage.
func (h *host) with(use *cluster.NodeUsage) *host {
	c := *h
	c.usage = use
	c.stale = false
	c.devices = nil
	c.devicesAt = 0
	c.fragmentation = fragmentation{}
	c.projection = nil
	return &c
}

// usage computes h's usage from scratch. The caller owns the result.
func (v *View) usage(h *host) *cluster.NodeUsage {
	use := cluster.NewNodeUsage(h.node)
	for _, a := range v.reader.AllocsHolding(nil, h.node.ID) {
		use.Add(a)
	}
	for _, a := range h.planned {
		use.Add(a)
	}
	return use
}
