package cluster

import (
	"cmp"
	"fmt"
	"slices"
)

// An allocation claims its CSI volumes in the log entry that places it, and gives them up in the entry that finishes
// it. The leader attaches a volume to each node that has a claim, and detaches it from each node that has none left.

// TableCSIAttachments holds the attachments of CSI volumes.
const TableCSIAttachments = "csi_attachments"

// CSIClaim is an allocation's right to use a CSI volume.
type CSIClaim struct {
	AllocID    string
	NodeID     string
	Name       string // key in TaskGroup.Volumes
	Capability CSICapability
	ReadOnly   bool
}

// Claim returns the claim that an allocation needs for the CSI volume v.
func (v AllocatedVolume) Claim(allocID, nodeID string) CSIClaim {
	return CSIClaim{AllocID: allocID, NodeID: nodeID, Name: v.Name, Capability: v.Capability(), ReadOnly: v.ReadOnly}
}

// Restrictive reports whether two allocations with this same claim can conflict.
func (c CSIClaim) Restrictive() bool {
	return c.Capability.OneNode() || !c.ReadOnly && c.Capability.OneWriter()
}

// Conflict returns the rule that keeps c from coexisting with another claim on its volume, or "".
func (c CSIClaim) Conflict(other CSIClaim) string {
	bothWrite := !c.ReadOnly && !other.ReadOnly
	switch {
	case c.AllocID == other.AllocID:
	case bothWrite && (c.Capability.OneWriter() || other.Capability.OneWriter()):
		return "single writer"
	case c.Capability.AttachmentMode != other.Capability.AttachmentMode:
		return "in use with attachment mode " + other.Capability.AttachmentMode
	case c.NodeID != other.NodeID && (c.Capability.OneNode() || other.Capability.OneNode()):
		return "in use on another node"
	}
	return ""
}

// CSIAttachment is the state of one CSI volume on one node. It exists from the first claim until the volume has been
// detached.
type CSIAttachment struct {
	Namespace string
	VolumeID  string
	NodeID    string
	Claims    []CSIClaim

	// Started is set before the first request to the controller, so the volume is detached even if the response is lost.
	Started        bool
	ExternalNodeID string // "" if the volume needs no controller
	Ready          []CSIPublication
	Detaching      bool
	Error          string // why the last attempt failed

	ModifyIndex uint64
}

// CSIPublication records that a node may mount a volume with one capability.
type CSIPublication struct {
	Capability CSICapability
	Context    map[string]string
}

// Publication returns the publication with the given capability, or nil.
func (a *CSIAttachment) Publication(c CSICapability) *CSIPublication {
	if i := slices.IndexFunc(a.Ready, func(p CSIPublication) bool { return p.Capability == c }); i >= 0 {
		return &a.Ready[i]
	}
	return nil
}

// Waiting returns a claim for which the volume has not been attached yet, or nil.
func (a *CSIAttachment) Waiting() *CSIClaim {
	if i := slices.IndexFunc(a.Claims, func(c CSIClaim) bool { return a.Publication(c.Capability) == nil }); i >= 0 {
		return &a.Claims[i]
	}
	return nil
}

// Leaving reports whether the volume must be detached. Once begun, detaching is completed even if a new claim arrives.
func (a *CSIAttachment) Leaving() bool { return a.Detaching || len(a.Claims) == 0 }

// Lingers describes a volume that has not been detached yet. The text continues a sentence about the volume.
func (a *CSIAttachment) Lingers() string {
	return fmt.Sprintf("is still attached to node %.8s: %s", a.NodeID, cmp.Or(a.Error, "detaching is in progress"))
}

func (a *CSIAttachment) checkUnclaimed() *Error {
	if len(a.Claims) == 0 {
		return nil
	}
	return Errorf(CodeConflict, "CSI volume %s is in use by allocation %s: stop it first", a.VolumeID, a.Claims[0].AllocID)
}

// Values of UpdateCSIAttachment.Step.
const (
	CSIAttaching = "attaching"
	CSIAttached  = "attached"
	CSIDetaching = "detaching"
	CSIDetached  = "detached"
	CSIFailed    = "failed"
)

// UpdateCSIAttachment records a step in attaching or detaching a volume.
type UpdateCSIAttachment struct {
	Stamp
	Namespace, VolumeID, NodeID string
	Step                        string
	ExternalNodeID              string         // for CSIAttaching
	Publication                 CSIPublication // for CSIAttached
	Error                       string         // for CSIFailed
}

func (*UpdateCSIAttachment) kind() Kind { return KindUpdateCSIAttachment }

// Update returns the command that records a step for a.
func (a *CSIAttachment) Update(step string) *UpdateCSIAttachment {
	return &UpdateCSIAttachment{Namespace: a.Namespace, VolumeID: a.VolumeID, NodeID: a.NodeID, Step: step}
}

var csiAttachmentTable = &Table{
	Name: TableCSIAttachments, Record: 230, New: func() any { return new(CSIAttachment) },
	key: func(r any) string { a := r.(*CSIAttachment); return a.Namespace + sep + a.VolumeID + sep + a.NodeID },
	by: map[string]func(any) string{
		"unsettled": func(r any) string {
			if a := r.(*CSIAttachment); a.Leaving() || a.Waiting() != nil {
				return a.Namespace + sep + a.VolumeID
			}
			return ""
		},
	},
}

// CSIAttachment returns a volume's attachment to a node.
func (s *Snapshot) CSIAttachment(ws WatchSet, namespace, volumeID, nodeID string) *CSIAttachment {
	return first[CSIAttachment](s.txn, ws, TableCSIAttachments, "id", namespace, volumeID, nodeID)
}

// CSIAttachments returns a volume's attachments, sorted by node ID.
func (s *Snapshot) CSIAttachments(ws WatchSet, namespace, volumeID string) []*CSIAttachment {
	return list[CSIAttachment](s.txn, ws, TableCSIAttachments, "id_prefix", namespace, volumeID, "")
}

// UnsettledCSIAttachments returns the attachments that wait to be attached or detached.
func (s *Snapshot) UnsettledCSIAttachments(ws WatchSet) []*CSIAttachment {
	return list[CSIAttachment](s.txn, ws, TableCSIAttachments, "unsettled_prefix", "")
}

// CSIClaims returns the claims on a volume.
func (s *Snapshot) CSIClaims(namespace, volumeID string) (claims []CSIClaim) {
	for _, a := range s.CSIAttachments(nil, namespace, volumeID) {
		claims = append(claims, a.Claims...)
	}
	return claims
}

// ClaimedCSIVolume returns the volume of an attachment with the mount options of one of its claims, or nil.
func (s *Snapshot) ClaimedCSIVolume(a *CSIAttachment, c CSIClaim) *CSIVolume {
	v := s.CSIVolume(nil, a.Namespace, a.VolumeID)
	alloc := first[Allocation](s.txn, nil, TableAllocs, "id", c.AllocID)
	if v == nil || alloc == nil {
		return nil
	}
	if g := s.groupOf(alloc); g != nil && g.Volumes[c.Name] != nil {
		return v.For(g.Volumes[c.Name])
	}
	return v
}

// plannedClaims holds the claims of a plan's accepted placements, by volume ID.
type plannedClaims map[string][]CSIClaim

// admitClaims reports whether the new allocations among place may claim their CSI volumes. If so, it adds their claims
// to planned.
func (t *tx) admitClaims(place []*Allocation, planned plannedClaims) bool {
	added := plannedClaims{}
	for _, a := range place {
		for _, v := range a.Volumes() {
			if !v.IsCSI() || t.Alloc(nil, a.ID) != nil {
				continue
			}
			claim := v.Claim(a.ID, a.NodeID)
			others := slices.Concat(t.CSIClaims(a.Namespace, v.Source), planned[v.Source], added[v.Source])
			if slices.ContainsFunc(others, func(other CSIClaim) bool { return claim.Conflict(other) != "" }) {
				return false
			}
			added[v.Source] = append(added[v.Source], claim)
		}
	}
	for id, claims := range added { // order does not matter
		planned[id] = append(planned[id], claims...)
	}
	return true
}

// updateClaims adds the claims of an allocation that holds resources, and removes those of one that does not.
func (t *tx) updateClaims(alloc *Allocation) {
	for _, v := range alloc.Volumes() {
		if !v.IsCSI() {
			continue
		}
		a := CSIAttachment{Namespace: alloc.Namespace, VolumeID: v.Source, NodeID: alloc.NodeID}
		if old := t.CSIAttachment(nil, a.Namespace, a.VolumeID, a.NodeID); old != nil {
			a = *old
		}
		claim := v.Claim(alloc.ID, alloc.NodeID)
		a.Claims = slices.DeleteFunc(slices.Clone(a.Claims), func(c CSIClaim) bool { return c == claim })
		if alloc.Occupies() {
			a.Claims = append(a.Claims, claim)
		}
		t.putCSIAttachment(&a)
	}
}

// putCSIAttachment stores an attachment, or deletes it if it has no claims and nothing is attached.
func (t *tx) putCSIAttachment(a *CSIAttachment) {
	a.ModifyIndex = t.index
	if len(a.Claims) == 0 && !a.Started {
		t.delete(TableCSIAttachments, a)
		return
	}
	t.put(TableCSIAttachments, a)
}

func (t *tx) updateCSIAttachment(c *UpdateCSIAttachment) *Error {
	old := t.CSIAttachment(nil, c.Namespace, c.VolumeID, c.NodeID)
	if old == nil {
		return Errorf(CodeNotFound, "CSI volume %.200q is not attached to node %.40q", c.VolumeID, c.NodeID)
	}
	a := *old
	a.Error = c.Error
	switch {
	case c.Step == CSIFailed:
	case c.Step == CSIAttaching && !a.Leaving():
		a.Started = true
		a.ExternalNodeID = c.ExternalNodeID
	case c.Step == CSIAttached && a.Started && !a.Detaching:
		if a.Publication(c.Publication.Capability) == nil {
			a.Ready = append(slices.Clip(a.Ready), c.Publication)
		}
	case c.Step == CSIDetaching:
		if !a.Leaving() {
			return a.checkUnclaimed()
		}
		a.Detaching = true
		a.Ready = nil
	case c.Step == CSIDetached && a.Detaching:
		a = CSIAttachment{Namespace: a.Namespace, VolumeID: a.VolumeID, NodeID: a.NodeID, Claims: a.Claims}
	default:
		return Errorf(CodeConflict, "the attachment of CSI volume %s has changed, so it cannot become %.40q",
			a.VolumeID, c.Step)
	}
	t.putCSIAttachment(&a)
	return nil
}

// checkCSI reports volumes and attachments that refer to missing records, and claims that conflict.
func (s *Snapshot) checkCSI(report func(string, ...any)) {
	for _, v := range s.CSIVolumes(nil, AllNamespaces) {
		if s.Namespace(nil, v.Namespace) == nil {
			report("CSI volume %s: namespace %s is missing", v.ID, v.Namespace)
		}
		claims := s.CSIClaims(v.Namespace, v.ID)
		for _, c := range claims {
			if c.Restrictive() && slices.ContainsFunc(claims, func(other CSIClaim) bool { return c.Conflict(other) != "" }) {
				report("CSI volume %s: the claim of allocation %s conflicts with another", v.ID, c.AllocID)
			}
			if a := first[Allocation](s.txn, nil, TableAllocs, "id", c.AllocID); a == nil || !a.Occupies() {
				report("CSI volume %s: allocation %s has a claim but is finished", v.ID, c.AllocID)
			}
		}
	}
	for _, a := range listNamespace[CSIAttachment](s, nil, TableCSIAttachments, AllNamespaces) {
		if s.CSIVolume(nil, a.Namespace, a.VolumeID) == nil {
			report("attachment to node %s: CSI volume %s is missing", a.NodeID, a.VolumeID)
		}
	}
}

// countCSIVolumes tracks the CSI volumes that the node's allocations use.
func (u *NodeUsage) countCSIVolumes(volumes []AllocatedVolume, by int) {
	for _, v := range volumes {
		if !v.IsCSI() {
			continue
		}
		if u.csi == nil {
			u.csi = map[csiKey]int{}
		}
		key := csiKey{v.PluginID, v.ID}
		if u.csi[key] += by; u.csi[key] == 0 {
			delete(u.csi, key)
		}
	}
}

// csiKey identifies a CSI volume together with its plugin.
type csiKey struct{ pluginID, id string }

// CSIVolumesWith returns how many of a plugin's volumes the node would have after adding the given ones.
func (u *NodeUsage) CSIVolumesWith(pluginID string, added []AllocatedVolume) int64 {
	ids := map[string]bool{}
	for key := range u.csi { // order does not matter
		if key.pluginID == pluginID {
			ids[key.id] = true
		}
	}
	for _, v := range added {
		if v.PluginID == pluginID {
			ids[v.ID] = true
		}
	}
	return int64(len(ids))
}
