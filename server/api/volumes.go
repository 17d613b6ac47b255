package api

import (
	"errors"
	"strings"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// hostVolume is the API representation of a dynamic host volume.
type hostVolume struct {
	*cluster.HostVolume
	RequestedCapabilities []nomad.HostVolumeCapability
	State                 nomad.HostVolumeState
	Allocations           []*allocStubView `json:",omitempty"`
}

func showVolume(snap *state.Snapshot, v *cluster.HostVolume) *hostVolume {
	out := &hostVolume{HostVolume: v, State: volumeState(snap, v)}
	for _, mode := range v.AccessModes {
		out.RequestedCapabilities = append(out.RequestedCapabilities, nomad.HostVolumeCapability{
			AttachmentMode: cluster.AttachFileSystem, AccessMode: nomad.HostVolumeAccessMode(mode),
		})
	}
	return out
}

// volumeState returns a volume's state. Volumes are never pending, because they are recorded only once they exist.
func volumeState(snap *state.Snapshot, v *cluster.HostVolume) nomad.HostVolumeState {
	if v.Deleting || !nodeConnected(snap, v.NodeID) {
		return nomad.HostVolumeStateUnavailable
	}
	return nomad.HostVolumeStateReady
}

func nodeConnected(snap *state.Snapshot, id string) bool {
	n := snap.Node(nil, id)
	return n != nil && !n.Silent()
}

func volumeNamespace(v *cluster.HostVolume) string { return v.Namespace }

// selects reports whether a query parameter is absent or has the given value.
func (r *request) selects(parameter, value string) bool {
	want := r.query.Get(parameter)
	return want == "" || want == value
}

// findVolumes returns the volumes that the caller may read and whose ID or name starts with prefix.
func findVolumes(r *request, snap *state.Snapshot, prefix string) []*cluster.HostVolume {
	matches := filter(snap.HostVolumes(nil, r.namespace), func(v *cluster.HostVolume) bool {
		return strings.HasPrefix(v.ID, prefix) || strings.HasPrefix(v.Name, prefix)
	})
	return filterVisible(r, acl.HostVolumeRead, matches, volumeNamespace)
}

// searchVolumes returns the volume IDs that start with prefix. It does not match volume names. A volume often has the
// same name as a job, so a search for the job would also find the volume.
func searchVolumes(r *request, snap *state.Snapshot, prefix string) (ids []string) {
	for _, v := range findVolumes(r, snap, prefix) {
		if strings.HasPrefix(v.ID, prefix) {
			ids = append(ids, v.ID)
		}
	}
	return ids
}

func (s *Server) listVolumes(r *request) (any, error) {
	if r.query.Get("type") != cluster.VolumeTypeHost {
		return s.listCSIVolumes(r)
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		volumes := filter(findVolumes(r, snap, r.opts.Prefix), func(v *cluster.HostVolume) bool {
			return r.selects("node_id", v.NodeID) && r.selects("node_pool", v.NodePool)
		})
		stub := func(v *cluster.HostVolume) any {
			return &nomad.HostVolumeStub{
				Namespace: v.Namespace, ID: v.ID, Name: v.Name, PluginID: v.PluginID, NodePool: v.NodePool, NodeID: v.NodeID,
				CapacityBytes: v.CapacityBytes, State: volumeState(snap, v),
				CreateIndex: v.CreateIndex, CreateTime: v.CreateTime, ModifyIndex: v.ModifyIndex, ModifyTime: v.ModifyTime,
			}
		}
		return query.List[*cluster.HostVolume]{
			Items:  volumes,
			Index:  snap.Index(ws, state.TableHostVolumes, state.TableNodes),
			Order:  query.ByName(func(v *cluster.HostVolume) string { return v.Namespace + "." + v.ID }),
			Render: stub,
		}.Page(r.opts)
	})
}

func (s *Server) readVolume(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		v := snap.HostVolume(ws, r.namespace, r.params["id"])
		index := snap.Index(nil, state.TableHostVolumes, state.TableNodes, state.TableAllocs)
		if v == nil {
			return query.Result{Index: index, Err: errNoSuchVolume}
		}
		snap.Node(ws, v.NodeID) // the volume's state depends on its node
		out := showVolume(snap, v)
		out.Allocations = visibleAllocStubs(r, snap, snap.AllocsUsing(ws, v))
		return query.Result{Body: out, Index: index}
	})
}

// visibleAllocStubs returns the stubs of the allocations that the caller may read.
func visibleAllocStubs(r *request, snap *state.Snapshot, allocs []*cluster.Allocation) []*allocStubView {
	stubs := []*allocStubView{}
	for _, a := range redactAll(r, filterVisible(r, acl.ReadJob, allocs, allocNamespace), r.redactor(snap).alloc) {
		stubs = append(stubs, showAllocStub(stubOfAlloc(snap, a, allocFields{states: true})))
	}
	return stubs
}

// nodeVolumes returns a node's volumes, keyed by name. It includes all static volumes, and the dynamic volumes that the
// caller may read. If several volumes have the same name, the one in the request's namespace wins.
func nodeVolumes(r *request, snap *state.Snapshot, n *cluster.Node) map[string]*nomad.HostVolumeInfo {
	out := map[string]*nomad.HostVolumeInfo{}
	for name, v := range n.HostVolumes {
		out[name] = &nomad.HostVolumeInfo{Path: v.Path, ReadOnly: v.ReadOnly}
	}
	for _, v := range filterVisible(r, acl.HostVolumeRead, snap.HostVolumesByNode(nil, n.ID), volumeNamespace) {
		if out[v.Name] == nil || v.Namespace == r.namespace {
			out[v.Name] = &nomad.HostVolumeInfo{Path: v.HostPath, ID: v.ID}
		}
	}
	return out
}

func (s *Server) listVolumeClaims(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		claims := filter(snap.VolumeClaims(ws, r.namespace), func(c *cluster.VolumeClaim) bool {
			ofGroup := r.selects("job_id", c.JobID) && r.selects("task_group", c.TaskGroupName)
			return ofGroup && r.selects("volume_name", c.VolumeName) && strings.HasPrefix(c.ID, r.opts.Prefix)
		})
		claims = filterAllowed(r, claims, func(c *cluster.VolumeClaim) string { return c.Namespace })
		return query.List[*cluster.VolumeClaim]{
			Items: claims,
			Index: snap.Index(ws, state.TableVolumeClaims),
			Order: query.ByName(func(c *cluster.VolumeClaim) string { return c.Namespace + "." + c.ID }),
		}.Page(r.opts)
	})
}

func (s *Server) deleteVolumeClaim(r *request) (any, error) {
	return s.commit(r, &state.DeleteVolumeClaim{Namespace: r.namespace, ID: r.params["id"]})
}

// checkSubmit rejects a job unless the caller may serve its models, run its plugins and mount its volumes.
func (r *request) checkSubmit(snap *state.Snapshot, j *cluster.Job) error {
	problems := []error{r.checkServe(snap, j)}
	for _, g := range j.TaskGroups {
		problems = append(problems, r.checkSubmitCSI(j, g)...)
		for _, v := range g.VolumeRequests() {
			if v.IsCSI() {
				continue
			}
			name, _, _ := strings.Cut(v.Source, "[") // a policy for "data" also governs "data[0]"
			needed := mountCapability(g, v)
			if !r.may(needed, "", name) && !r.may(acl.MountReadWrite, "", name) {
				problems = append(problems, cluster.Errorf(cluster.CodeForbidden,
					"Permission denied: group %s uses host volume %q, which needs %s", g.Name, errtext.Clip(name), needed))
			}
		}
	}
	return errors.Join(problems...)
}

// mountCapability returns the capability that a group needs for a volume. Even a read-only volume needs write access if
// a task uses bidirectional mount propagation or an SELinux label, because both can change the volume.
func mountCapability(g *cluster.TaskGroup, v *cluster.VolumeRequest) acl.Capability {
	if !v.ReadOnly {
		return acl.MountReadWrite
	}
	for _, t := range g.Tasks {
		for _, m := range t.VolumeMounts {
			if m.Volume == v.Name && (m.PropagationMode == cluster.PropagationBidirectional || m.SELinuxLabel != "") {
				return acl.MountReadWrite
			}
		}
	}
	return acl.MountReadOnly
}
