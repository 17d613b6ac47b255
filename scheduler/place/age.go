package place

import (
	"cmp"
	"slices"

	"github.com/rxvision/rxvision/scheduler/place/device"
)

// MetaInstance is the node meta key that names a node's cloud instance. It marks the nodes that the node autoscaler
// removes once they are empty.
const MetaInstance = "cloud.instance"

// AutoscalerNamespace exists in the regions that are set up for the node autoscaler.
const AutoscalerNamespace = "rxvision-autoscaler"

// maxAgePenalty keeps the age score small enough for affinities and penalties to outweigh it.
const maxAgePenalty = thousand / 4

// rankByAge numbers the autoscaled nodes in the order in which they joined, from 1, and returns how many there are.
func rankByAge(list []candidate) int {
	var scaled []*candidate
	for i := range list {
		if k := &list[i]; k.host.node.Meta[MetaInstance] != "" {
			scaled = append(scaled, k)
		}
	}
	slices.SortStableFunc(scaled, func(a, b *candidate) int {
		return cmp.Compare(a.host.node.CreateIndex, b.host.node.CreateIndex)
	})
	for rank, k := range scaled {
		k.rank = int32(rank + 1)
	}
	return len(scaled)
}

// ageScore scores an autoscaled node: -1 for the oldest, -2 for the next, and so on. Work then fills the other nodes
// first and the newest nodes last, so those empty when demand falls. Packing scores would keep refilling every node.
//
// Two kinds of node go ahead of that order:
//
//  1. For a share of a device, those that have room on a device that is already shared.
//  2. For work that can be moved later, those with a device in use, newest first. That leaves the room on old nodes to
//     the work that would keep a new node from being removed.
func (c *candidates) ageScore(k *candidate) int32 {
	d := c.demand
	position, positions := int(k.rank)-1, c.scaled
	if d.movesLater {
		if healthy, idle := k.host.deviceCount(); idle < healthy {
			position = positions - 1 - position
		} else {
			position += positions
		}
		positions *= 2
	}
	if len(d.devices) == 1 && d.devices[0].Shared() {
		fills := func(free device.Capacity) bool { return !free.Whole && d.devices[0].Fits(&free) }
		if !slices.ContainsFunc(k.host.freeDevices(), fills) {
			position += positions
		}
		positions *= 2
	}
	return int32(-1 - position*maxAgePenalty/max(positions, maxAgePenalty))
}
