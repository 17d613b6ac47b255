package cluster

import (
	"fmt"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// TableHostVolumes holds the dynamic host volumes.
const TableHostVolumes = "host_volumes"

// PluginMkdir is the only volume plugin. It creates a directory that the agent manages.
const PluginMkdir = "mkdir"

// Limits on dynamic host volumes.
const (
	MaxNamespaceVolumes = 10_000
	maxVolumeBytes      = 16 << 10 // size of one encoded record
)

// HostVolume is a dynamic host volume (https://developer.hashicorp.com/nomad/docs/other-specifications/volume/host).
// Its name is unique within its namespace and node. The record is kept even if the node is removed, because the node
// may return with the data.
type HostVolume struct {
	Namespace   string
	ID          string
	Name        string
	PluginID    string // "" for a registered volume
	NodePool    string
	NodeID      string
	HostPath    string
	Constraints []*Constraint     `json:",omitempty"` // used to select the node
	Parameters  map[string]string `json:",omitempty"` // see Permissions
	AccessModes []string
	Deleting    bool // no new allocation may use the volume

	// The capacities are recorded but not enforced.
	RequestedCapacityMinBytes int64
	RequestedCapacityMaxBytes int64
	CapacityBytes             int64

	CreateIndex uint64
	ModifyIndex uint64
	CreateTime  int64 // unix nanoseconds
	ModifyTime  int64
}

// Registered reports whether the volume was registered with an existing path rather than created by a plugin. Deleting
// a registered volume leaves its data untouched.
func (v *HostVolume) Registered() bool { return v.PluginID == "" }

// UpsertHostVolume records a volume that exists on its node. To update a volume, set Volume.ModifyIndex to the
// ModifyIndex of the stored record.
type UpsertHostVolume struct {
	Stamp
	Volume *HostVolume
}

// DeleteHostVolume deletes the record of a volume that is not in use, along with its claims.
type DeleteHostVolume struct {
	Stamp
	Namespace, ID string
	// MarkOnly keeps the record and sets its Deleting field. New allocations then cannot use the volume, so the node
	// can safely remove the data.
	MarkOnly bool
}

func (*UpsertHostVolume) kind() Kind { return KindUpsertHostVolume }
func (*DeleteHostVolume) kind() Kind { return KindDeleteHostVolume }

var hostVolumeTable = &Table{
	Name: TableHostVolumes, Record: 31, New: func() any { return new(HostVolume) },
	key: func(r any) string { v := r.(*HostVolume); return v.Namespace + sep + v.ID },
	by: map[string]func(any) string{
		"name":      func(r any) string { v := r.(*HostVolume); return v.Namespace + sep + v.Name + sep + v.NodeID },
		"namespace": func(r any) string { return r.(*HostVolume).Namespace },
		"node":      func(r any) string { return r.(*HostVolume).NodeID },
	},
}

// HostVolume returns a dynamic volume by its full ID.
func (s *Snapshot) HostVolume(ws WatchSet, namespace, id string) *HostVolume {
	return first[HostVolume](s.txn, ws, TableHostVolumes, "id", namespace, id)
}

// HostVolumes returns the dynamic volumes in a namespace ("*" for all), sorted by namespace and ID.
func (s *Snapshot) HostVolumes(ws WatchSet, namespace string) []*HostVolume {
	return listNamespace[HostVolume](s, ws, TableHostVolumes, namespace)
}

// listNamespace returns the records in a namespace ("*" for all). The table's key must start with the namespace.
func listNamespace[T any](s *Snapshot, ws WatchSet, table, namespace string) []*T {
	if namespace == AllNamespaces {
		return list[T](s.txn, ws, table, "id_prefix", "")
	}
	return list[T](s.txn, ws, table, "id_prefix", namespace, "")
}

// HostVolumesByName returns a namespace's dynamic volumes of that name, sorted by node ID.
func (s *Snapshot) HostVolumesByName(namespace, name string) []*HostVolume {
	return list[HostVolume](s.txn, nil, TableHostVolumes, "name_prefix", namespace, name, "")
}

// HostVolumeOn returns a namespace's dynamic volume of that name on a node.
func (s *Snapshot) HostVolumeOn(namespace, name, nodeID string) *HostVolume {
	return first[HostVolume](s.txn, nil, TableHostVolumes, "name", namespace, name, nodeID)
}

// HostVolumesByNode returns a node's dynamic volumes.
func (s *Snapshot) HostVolumesByNode(ws WatchSet, nodeID string) []*HostVolume {
	return list[HostVolume](s.txn, ws, TableHostVolumes, "node", nodeID)
}

// AllocsUsing returns the allocations that hold a dynamic volume.
func (s *Snapshot) AllocsUsing(ws WatchSet, v *HostVolume) (allocs []*Allocation) {
	for _, a := range s.AllocsHolding(ws, v.NodeID) {
		if slices.ContainsFunc(a.Volumes(), func(held AllocatedVolume) bool { return held.ID == v.ID }) {
			allocs = append(allocs, a)
		}
	}
	return allocs
}

// countVolumes returns the number of a namespace's volumes in TableHostVolumes or TableCSIVolumes.
func (s *Snapshot) countVolumes(table, namespace string) int {
	q := newQuery(table, "namespace", nil)
	return s.txn.rows[q.table.number].Count(q.Index, namespace)
}

var volumeName = regexp.MustCompile(`^[a-zA-Z0-9_.-]{1,128}(\[[0-9]{1,6}\])?$`)

// CheckVolumeName returns an error if name is not a valid name for a static or dynamic volume.
func CheckVolumeName(name string) error {
	if volumeName.MatchString(name) {
		return nil
	}
	return fmt.Errorf("invalid name %.200q: use up to 128 letters, digits, dots, dashes and underscores, "+
		"optionally followed by an index such as [0]", name)
}

// VolumePermissions holds the mode and owner of a new volume's directory. A UID or GID of -1 selects the agent's own
// user or group.
type VolumePermissions struct {
	Mode     fs.FileMode
	UID, GID int
}

// Permissions parses the parameters of the mkdir plugin. By default, every task that mounts the volume may write to it.
// If the uid parameter is set, the default mode gives access to that user only.
func (v *HostVolume) Permissions() (p VolumePermissions, problems []string) {
	p = VolumePermissions{Mode: 0o777, UID: -1, GID: -1}
	if v.Parameters["uid"] != "" {
		p.Mode = 0o700
	}
	for _, name := range sortedKeys(v.Parameters) {
		parse := func(base, bits int, want string) uint64 {
			n, err := strconv.ParseUint(v.Parameters[name], base, bits)
			if err != nil {
				problems = append(problems, fmt.Sprintf("parameters.%s: is %.200q; use %s", name, v.Parameters[name], want))
			}
			return n
		}
		switch name {
		case "mode":
			p.Mode = fs.FileMode(parse(8, 9, "an octal mode up to 0777"))
		case "uid":
			p.UID = int(parse(10, 31, "a numeric user ID"))
		case "gid":
			p.GID = int(parse(10, 31, "a numeric group ID"))
		default:
			problems = append(problems, fmt.Sprintf("parameters: unknown parameter %.200q; use mode, uid or gid", name))
		}
	}
	return p, problems
}

// Problems returns the volume's validation errors.
func (v *HostVolume) Problems() []string {
	_, problems := v.Permissions()
	report := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	if err := CheckVolumeName(v.Name); err != nil {
		report("name: %v", err)
	}
	if v.Registered() {
		if !path.IsAbs(v.HostPath) {
			report("host_path: is %.200q; use an absolute path", v.HostPath)
		}
		if v.NodeID == "" {
			report("node_id: is required to register a volume")
		}
		if len(v.Parameters) > 0 {
			report("parameters: have no effect on a registered volume; leave them out")
		}
	} else if v.PluginID != PluginMkdir {
		report("plugin_id: plugin %.200q is not supported; use %q", v.PluginID, PluginMkdir)
	}
	for _, mode := range v.AccessModes {
		if !slices.Contains(AccessModes, mode) {
			report("capability.access_mode: is %.200q; use one of %s", mode, strings.Join(AccessModes, ", "))
		}
	}
	if min(v.RequestedCapacityMinBytes, v.RequestedCapacityMaxBytes, v.CapacityBytes) < 0 {
		report("capacity: must not be negative")
	}
	if limit := v.RequestedCapacityMaxBytes; limit > 0 && limit < v.RequestedCapacityMinBytes {
		report("capacity_max: is %d bytes; it must not be less than capacity_min", limit)
	}
	if size := len(Marshal(v)); size > maxVolumeBytes {
		report("the specification has %d bytes; at most %d are allowed", size, maxVolumeBytes)
	}
	return problems
}

// AdmitsVolume returns the reason why a new volume cannot be added to its namespace and node, or nil. The error has
// CodeConflict if another node might accept the volume.
func (s *Snapshot) AdmitsVolume(v *HostVolume) *Error {
	n := s.Node(nil, v.NodeID)
	switch namespace := s.Namespace(nil, v.Namespace); {
	case namespace == nil:
		return Errorf(CodeInvalid, "namespace %.200q does not exist", v.Namespace)
	case s.countVolumes(TableHostVolumes, v.Namespace) >= MaxNamespaceVolumes:
		return Errorf(CodeTooLarge, "namespace %q is at its limit of %d host volumes", v.Namespace, MaxNamespaceVolumes)
	case n == nil:
		return Errorf(CodeConflict, "node %.200q does not exist", v.NodeID)
	case !namespace.allowsPool(poolOrDefault(n.NodePool)):
		return Errorf(CodeConflict, "the node's pool is not allowed in namespace %q", v.Namespace)
	case n.HostVolumes[v.Name] != nil, s.HostVolumeOn(v.Namespace, v.Name, n.ID) != nil:
		return Errorf(CodeConflict, "the node already has a volume named %q", v.Name)
	}
	// Volumes must not be nested. A task that mounts the outer volume could read the inner volume's data, or replace
	// the inner volume's path with a link.
	overlaps := func(other *HostVolume) bool { return PathsOverlap(v.HostPath, other.HostPath) }
	if v.Registered() && slices.ContainsFunc(s.HostVolumesByNode(nil, n.ID), overlaps) {
		return Errorf(CodeConflict, "host path %q overlaps another volume on the node", v.HostPath)
	}
	return nil
}

func (t *tx) upsertHostVolume(c *UpsertHostVolume) *Error {
	v := c.Volume
	if v == nil || v.ID == "" {
		return Errorf(CodeInvalid, "a host volume with an ID is required")
	}
	if rejected := tenantError("host volume", v.Name, v.Problems()); rejected != nil {
		return rejected
	}
	switch old := t.HostVolume(nil, v.Namespace, v.ID); {
	case old == nil && v.ModifyIndex == 0:
		if rejected := t.AdmitsVolume(v); rejected != nil {
			return rejected
		}
		v.CreateIndex = t.index
		v.CreateTime = t.stamp.Time
	case old == nil || old.ModifyIndex != v.ModifyIndex:
		return Errorf(CodeConflict, "host volume %s was changed by another request; retry", v.ID)
	default:
		if rejected := t.checkVolumeUpdate(old, v); rejected != nil {
			return rejected
		}
		v.CreateIndex = old.CreateIndex
		v.CreateTime = old.CreateTime
	}
	t.putHostVolume(v)
	t.touch(IndexCapacity)
	if n := t.Node(nil, v.NodeID); n != nil {
		t.evalSystem([]*Node{n})
	}
	return nil
}

func (t *tx) checkVolumeUpdate(old, v *HostVolume) *Error {
	if old.Deleting {
		return Errorf(CodeConflict, "host volume %s is being deleted", v.ID)
	}
	changed := map[string]bool{
		"name":       v.Name != old.Name,
		"plugin_id":  v.PluginID != old.PluginID,
		"node_id":    v.NodeID != old.NodeID,
		"node_pool":  v.NodePool != old.NodePool,
		"host_path":  v.HostPath != old.HostPath,
		"parameters": !maps.Equal(v.Parameters, old.Parameters),
	}
	maps.DeleteFunc(changed, func(_ string, differs bool) bool { return !differs })
	if len(changed) > 0 {
		return Errorf(CodeInvalid, "cannot change %s of host volume %s: create a new volume instead",
			strings.Join(sortedKeys(changed), ", "), v.ID)
	}
	if !slices.Equal(v.AccessModes, old.AccessModes) {
		return t.checkVolumeUnused(old)
	}
	return nil
}

func (t *tx) checkVolumeUnused(v *HostVolume) *Error {
	if allocs := t.AllocsUsing(nil, v); len(allocs) > 0 {
		return Errorf(CodeConflict, "host volume %s is in use by allocation %s: stop job %q first",
			v.ID, allocs[0].ID, allocs[0].JobID)
	}
	return nil
}

func (t *tx) putHostVolume(v *HostVolume) {
	v.ModifyIndex = t.index
	v.ModifyTime = t.stamp.Time
	t.put(TableHostVolumes, v)
}

func (t *tx) deleteHostVolume(c *DeleteHostVolume) *Error {
	v := t.HostVolume(nil, c.Namespace, c.ID)
	if v == nil {
		return Errorf(CodeNotFound, "host volume %.200q not found", c.ID)
	}
	if rejected := t.checkVolumeUnused(v); rejected != nil {
		return rejected
	}
	if c.MarkOnly {
		marked := *v
		marked.Deleting = true
		t.putHostVolume(&marked)
		return nil
	}
	for _, claim := range list[VolumeClaim](t.txn, nil, TableVolumeClaims, "volume", v.ID) {
		t.delete(TableVolumeClaims, claim)
	}
	t.delete(TableHostVolumes, v)
	t.touch(IndexCapacity) // allocations that had claimed the volume may now use another one
	return nil
}

// checkVolumes reports volumes and claims that refer to missing records.
func (s *Snapshot) checkVolumes(report func(string, ...any)) {
	for _, v := range s.HostVolumes(nil, AllNamespaces) {
		if s.Namespace(nil, v.Namespace) == nil {
			report("host volume %s: namespace %s is missing", v.ID, v.Namespace)
		}
	}
	for _, c := range s.VolumeClaims(nil, AllNamespaces) {
		volumeMissing := c.VolumeID != "" && s.HostVolume(nil, c.Namespace, c.VolumeID) == nil
		if volumeMissing || s.Job(nil, JobKey{c.Namespace, c.JobID}) == nil {
			report("volume claim %s: job %s or volume %s is missing", c.ID, c.JobID, c.VolumeName)
		}
	}
}
