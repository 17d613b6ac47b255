package jobspec

import (
	"cmp"
	"strings"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// Limits on volumes.
const (
	maxVolumes      = 128 // volume blocks per group, and volume_mount blocks per task
	maxVolumeSource = 255 // bytes
)

// volumes validates a group's volume blocks.
func (c *checker) volumes(
	job *cluster.Job, g *cluster.TaskGroup, group *api.TaskGroup, path string,
) map[string]*cluster.VolumeRequest {
	in := group.Volumes
	if len(in) == 0 {
		return nil
	}
	if len(in) > maxVolumes {
		c.errorf(path, "has %d volumes; at most %d are allowed", len(in), maxVolumes)
	}
	out := map[string]*cluster.VolumeRequest{}
	for _, name := range sortedKeys(in) {
		v := in[name]
		if v == nil {
			continue // reported by rejectUnsupported
		}
		at := join(path, join("volume", name))
		knownType := v.Type == cluster.VolumeTypeHost || v.Type == cluster.VolumeTypeCSI
		if !knownType && !isMounted(group, name) {
			c.warnf(join(at, "type"), `is %s, so the volume is ignored, as in Nomad: use "host" or "csi"`, quote(v.Type))
			continue
		}
		r := &cluster.VolumeRequest{
			Name: name, Type: v.Type, Source: v.Source, ReadOnly: v.ReadOnly, Sticky: v.Sticky, PerAlloc: v.PerAlloc,
			AccessMode: v.AccessMode, AttachmentMode: v.AttachmentMode,
		}
		out[name] = r
		if o := v.MountOptions; o != nil {
			r.MountOptions = &cluster.CSIMountOptions{FSType: o.FSType, MountFlags: o.MountFlags}
		}
		if r.IsCSI() {
			c.checkCSIVolume(g, r, at)
		} else {
			c.checkVolume(r, at)
		}
		c.checkOwnVolume(job, g, r, at)
	}
	return out
}

// isMounted reports whether any task in the group mounts the volume.
func isMounted(group *api.TaskGroup, volume string) bool {
	for _, t := range nonNil(group.Tasks) {
		for _, m := range nonNil(t.VolumeMounts) {
			if or(m.Volume, "") == volume {
				return true
			}
		}
	}
	return false
}

func (c *checker) checkVolume(r *cluster.VolumeRequest, path string) {
	c.oneOf(r.Type, join(path, "type"), cluster.VolumeTypeHost, cluster.VolumeTypeCSI)
	if r.MountOptions != nil {
		c.errorf(join(path, "mount_options"), "applies only to CSI volumes")
	}
	if r.Source == "" || len(r.Source) > maxVolumeSource || strings.ContainsRune(r.Source, 0) {
		c.errorf(join(path, "source"), "is %s; use the name of a host volume", quote(r.Source))
	} else if err := cluster.CheckVolumeName(r.Source); err != nil { // Nomad accepts such jobs, too
		c.warnf(join(path, "source"), "matches no host volume, so the group cannot be placed: %v", err)
	}
	if r.AttachmentMode != "" {
		c.oneOf(r.AttachmentMode, join(path, "attachment_mode"), cluster.AttachFileSystem)
	}
	if r.AccessMode != "" {
		c.oneOf(r.AccessMode, join(path, "access_mode"), cluster.AccessModes...)
	}
	if r.AccessMode == cluster.AccessReader && !r.ReadOnly {
		c.errorf(join(path, "access_mode"), "%s requires read_only = true", quote(r.AccessMode))
	}
}

// checkOwnVolume validates per_alloc and sticky, which tie a volume to an allocation's index.
func (c *checker) checkOwnVolume(job *cluster.Job, g *cluster.TaskGroup, r *cluster.VolumeRequest, path string) {
	switch {
	case r.PerAlloc:
		path = join(path, "per_alloc")
	case r.Sticky:
		path = join(path, "sticky")
	default:
		return
	}
	if g.Gang != nil {
		c.errorf(path, "cannot be used in a gang, whose members get their index after placement")
	}
	if g.Count > cluster.MaxCountWithOwnVolumes {
		c.errorf(path, "allows a count of at most %d, not %d", cluster.MaxCountWithOwnVolumes, g.Count)
	}
	switch {
	case !r.PerAlloc:
	case r.Sticky:
		c.errorf(path, "cannot be combined with sticky")
	case job.PerNode():
		c.errorf(path, "cannot be used in a job of type %s, whose allocations all have index 0", job.Type)
	case g.Update != nil && g.Update.Canary > 0:
		c.errorf(path, "cannot be combined with canaries, which share an index with the allocations they replace")
	}
}

// volumeMounts validates a task's volume_mount blocks.
func (c *checker) volumeMounts(g *cluster.TaskGroup, in *api.Task, path string) (out []*cluster.VolumeMount) {
	mounts := nonNil(in.VolumeMounts)
	if len(mounts) > maxVolumes {
		c.errorf(path, "has %d volume mounts; at most %d are allowed", len(mounts), maxVolumes)
		return nil
	}
	for i, mount := range mounts {
		at := element(join(path, "volume_mount"), i, len(mounts))
		if mount.Volume == nil {
			c.warnf(join(at, "volume"), "is missing, so nothing is mounted, as in Nomad: name one of the group's volumes")
			continue
		}
		m := &cluster.VolumeMount{
			Volume: *mount.Volume, Destination: or(mount.Destination, ""), ReadOnly: or(mount.ReadOnly, false),
			PropagationMode: cmp.Or(or(mount.PropagationMode, ""), cluster.PropagationPrivate),
			SELinuxLabel:    or(mount.SELinuxLabel, ""),
		}
		out = append(out, m)
		if g.Volumes[m.Volume] == nil {
			c.errorf(join(at, "volume"), "the group has no volume block named %s", quote(m.Volume))
		}
		if m.Destination == "" || strings.ContainsRune(m.Destination, 0) {
			c.errorf(join(at, "destination"), "is %s; use a path inside the task", quote(m.Destination))
		}
		c.oneOf(m.PropagationMode, join(at, "propagation_mode"),
			cluster.PropagationPrivate, cluster.PropagationHostToTask, cluster.PropagationBidirectional)
		switch {
		case m.SELinuxLabel == "":
		case in.Driver == "docker", in.Driver == "podman":
			c.oneOf(m.SELinuxLabel, join(at, "selinux_label"), "z", "Z")
		default:
			c.errorf(join(at, "selinux_label"), "requires the docker or podman driver")
		}
		if in.Driver == "raw_exec" { // Nomad also accepts the job and fails the task
			c.warnf(at, "the task will fail, because raw_exec cannot mount volumes: use the host path or the exec driver")
		}
	}
	return out
}

// VolumeConstraints validates and converts the constraints that select the node for a dynamic host volume.
func VolumeConstraints(in []*api.Constraint) ([]*cluster.Constraint, Problems) {
	c := &checker{}
	out := c.constraints(in, "", cluster.LevelGroup)
	for _, k := range out {
		if isDistinct(k.Operand) {
			c.errorf("constraint.operator", "%s applies only to jobs", k.Operand)
		}
	}
	return out, c.problems
}
