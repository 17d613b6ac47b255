package cluster

import "slices"

// TableVolumeClaims holds the claims on sticky volumes.
const TableVolumeClaims = "volume_claims"

// VolumeClaim ties an allocation and its replacements to the sticky volume that the original allocation used. A claim
// lasts until the job is purged, the volume is deleted, or a user deletes the claim.
type VolumeClaim struct {
	ID            string
	Namespace     string
	JobID         string
	TaskGroupName string
	AllocName     string
	AllocID       string // the allocation that created the claim
	NodeID        string
	VolumeID      string // "" for a static volume
	VolumeName    string
	CreateIndex   uint64
	ModifyIndex   uint64
}

// Covers reports whether the claim is on volume v of the given node.
func (c *VolumeClaim) Covers(nodeID string, v AllocatedVolume) bool {
	return c.NodeID == nodeID && c.VolumeID == v.ID
}

// DeleteVolumeClaim deletes a claim, so that the next allocation may use another volume.
type DeleteVolumeClaim struct {
	Stamp
	Namespace, ID string
}

func (*DeleteVolumeClaim) kind() Kind { return KindDeleteVolumeClaim }

var volumeClaimTable = &Table{
	Name: TableVolumeClaims, Record: 220, New: func() any { return new(VolumeClaim) },
	key: func(v any) string { c := v.(*VolumeClaim); return c.Namespace + sep + c.ID },
	by: map[string]func(any) string{
		"owner": func(v any) string {
			c := v.(*VolumeClaim)
			return c.Namespace + sep + c.JobID + sep + c.TaskGroupName + sep + c.VolumeName + sep + c.AllocName
		},
		"volume": func(v any) string { return v.(*VolumeClaim).VolumeID },
	},
}

// VolumeClaims returns the claims in a namespace ("*" for all), sorted by namespace and ID.
func (s *Snapshot) VolumeClaims(ws WatchSet, namespace string) []*VolumeClaim {
	return listNamespace[VolumeClaim](s, ws, TableVolumeClaims, namespace)
}

// GroupVolumeClaims returns a group's claims on volumes with the given name.
func (s *Snapshot) GroupVolumeClaims(k JobKey, group, source string) []*VolumeClaim {
	return list[VolumeClaim](s.txn, nil, TableVolumeClaims, "owner_prefix", k.Namespace, k.ID, group, source, "")
}

// claimOf returns the claim that ties an allocation to a volume with the given name, or nil.
func (t *tx) claimOf(a *Allocation, source string) *VolumeClaim {
	return first[VolumeClaim](t.txn, nil, TableVolumeClaims, "owner", a.Namespace, a.JobID, a.TaskGroup, source, a.Name)
}

// claimVolumes claims a new allocation's sticky volumes. Allocations of system jobs never move, so they need no claims.
func (t *tx) claimVolumes(a *Allocation, job *Job) {
	if len(a.Volumes()) == 0 || job.PerNode() || t.Job(nil, a.JobKey()) == nil {
		return
	}
	for _, v := range a.Volumes() {
		if !v.IsCSI() && job.sticksTo(a.TaskGroup, v.Source) && t.claimOf(a, v.Source) == nil {
			t.put(TableVolumeClaims, &VolumeClaim{
				ID: t.newID(), Namespace: a.Namespace, JobID: a.JobID, TaskGroupName: a.TaskGroup,
				AllocName: a.Name, AllocID: a.ID, NodeID: a.NodeID, VolumeID: v.ID, VolumeName: v.Source,
				CreateIndex: t.index, ModifyIndex: t.index,
			})
		}
	}
}

// sticksTo reports whether the named group requests a sticky volume with the given source.
func (j *Job) sticksTo(group, source string) bool {
	g := j.Group(group)
	return g != nil && slices.ContainsFunc(g.VolumeRequests(), func(r *VolumeRequest) bool {
		return r.Sticky && r.Source == source
	})
}

// trimVolumeClaims deletes a job's claims, except those that one of the given versions needs.
func (t *tx) trimVolumeClaims(k JobKey, versions []*Job) {
	for _, c := range list[VolumeClaim](t.txn, nil, TableVolumeClaims, "owner_prefix", k.Namespace, k.ID, "") {
		if !slices.ContainsFunc(versions, func(j *Job) bool { return j.sticksTo(c.TaskGroupName, c.VolumeName) }) {
			t.delete(TableVolumeClaims, c)
		}
	}
}

func (t *tx) deleteVolumeClaim(c *DeleteVolumeClaim) *Error {
	claim := first[VolumeClaim](t.txn, nil, TableVolumeClaims, "id", c.Namespace, c.ID)
	if claim == nil {
		return Errorf(CodeNotFound, "volume claim %.200q not found", c.ID)
	}
	t.delete(TableVolumeClaims, claim)
	t.touch(IndexCapacity)
	return nil
}
