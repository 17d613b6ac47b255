package place

import (
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// filterCSI starts the reason for a node on which a CSI volume cannot be mounted.
const filterCSI = "CSI volume"

// csiNeed returns the need for a CSI volume. It ignores the claims of the allocation with the ID without.
func (v *View) csiNeed(namespace string, r *cluster.VolumeRequest, source, without string) *volumeNeed {
	need := &volumeNeed{request: r, source: source, csi: v.reader.CSIVolume(nil, namespace, source)}
	version := uint64(0)
	if need.csi != nil {
		version = need.csi.ModifyIndex
	}
	own := need.claimOn("")
	claims := v.reader.CSIClaims(namespace, source)
	if own.Restrictive() {
		claims = append(claims, v.plannedClaims(namespace, source)...)
	}
	// Keep one claim of each kind that could conflict. The key then stays the same while a group shares the volume.
	for _, c := range claims {
		if c.AllocID == without || own.Conflict(c) == "" {
			continue
		}
		c.AllocID = "other"
		c.Name = ""
		if !slices.Contains(need.rivals, c) {
			need.rivals = append(need.rivals, c)
		}
	}
	need.key = fmt.Sprintf("csi %q %q %d %v %v", namespace, source, version, own.Capability, own.ReadOnly)
	need.key += fmt.Sprint(need.rivals)
	return need
}

// plannedClaims returns the claims that this view's placements will make on a volume.
func (v *View) plannedClaims(namespace, source string) (claims []cluster.CSIClaim) {
	for _, h := range v.planned {
		for _, a := range h.planned {
			for _, volume := range a.Volumes() {
				if volume.IsCSI() && volume.Source == source && a.Namespace == namespace {
					claims = append(claims, volume.Claim(a.ID, a.NodeID))
				}
			}
		}
	}
	return claims
}

// claimOn returns the claim that a new allocation would make on a node.
func (x *volumeNeed) claimOn(nodeID string) cluster.CSIClaim {
	return cluster.CSIClaim{NodeID: nodeID, Capability: x.request.Capability(), ReadOnly: x.request.ReadOnly}
}

// claimsRestrictively reports whether placing one allocation of g can rule out nodes for the next one.
func claimsRestrictively(g *cluster.TaskGroup) bool {
	return slices.ContainsFunc(g.VolumeRequests(), func(r *cluster.VolumeRequest) bool {
		return r.IsCSI() && (&volumeNeed{request: r}).claimOn("").Restrictive()
	})
}

// choosesVolumeNode reports whether the allocation would be the first to claim a single-node volume that its group
// shares. The group's other allocations must then run on the same node.
func (d *demand) choosesVolumeNode() bool {
	return slices.ContainsFunc(d.volumes, func(x *volumeNeed) bool {
		return x.csi != nil && !x.request.PerAlloc && x.request.Capability().OneNode() && len(x.rivals) == 0
	})
}

// busyCSIVolume returns the reason why one more allocation cannot claim its CSI volumes on n, or "".
func (d *demand) busyCSIVolume(n *cluster.Node, use *cluster.NodeUsage) string {
	for _, need := range d.volumes {
		if need.csi == nil {
			continue
		}
		for _, rival := range need.rivals {
			if rule := need.claimOn(n.ID).Conflict(rival); rule != "" {
				return filterCSI + " " + need.source + ": " + rule
			}
		}
		plugin := n.CSIInstance(need.csi.PluginID, cluster.CSITypeNode)
		if plugin == nil || plugin.MaxVolumes == 0 {
			continue
		}
		if use.CSIVolumesWith(plugin.PluginID, d.volumesOn(n)) > plugin.MaxVolumes {
			return fmt.Sprintf("CSI plugin %s: at most %d volumes per node", plugin.PluginID, plugin.MaxVolumes)
		}
	}
	return ""
}

// fitsWithoutClaims reports whether the named allocation would fit on some node once prev has exited and given up its
// CSI volumes. The caller must already have removed prev from p.counts.
func (p *planner) fitsWithoutClaims(g *group, search *search, name string, prev *cluster.Allocation) bool {
	if !slices.ContainsFunc(prev.Volumes(), cluster.AllocatedVolume.IsCSI) {
		return false
	}
	freed := p.searchFor(p.demandWithout(search.demand.job, search.demand.group, name, prev.ID))
	if h := p.byID[prev.NodeID]; h != nil && h.node.Ready() && p.fitsWithout(g, freed, h, prev) {
		return true
	}
	if p.job.PerNode() {
		return false
	}
	h, _ := freed.best(nil, p.counts.onJob, p.counts.onGroup[g.Name])
	return h != nil
}
