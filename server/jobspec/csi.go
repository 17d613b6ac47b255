package jobspec

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// csiPlugin validates a task's csi_plugin block and fills in Nomad's defaults.
func (c *checker) csiPlugin(task *api.Task, path string) *cluster.TaskCSIPlugin {
	in := task.CSIPluginConfig
	if in == nil {
		return nil
	}
	path = join(path, "csi_plugin")
	p := &cluster.TaskCSIPlugin{
		ID: in.ID, Type: string(in.Type), MountDir: cmp.Or(in.MountDir, "/csi"),
		StagePublishBaseDir: cmp.Or(in.StagePublishBaseDir, "/local/csi"),
		HealthTimeout:       cmp.Or(in.HealthTimeout, 30*time.Second),
	}
	if p.ID == "" || len(p.ID) > maxVolumeSource || hasControl(p.ID) {
		c.errorf(join(path, "id"), "is %s; use a name of up to %d bytes, which volumes refer to as plugin_id",
			quote(p.ID), maxVolumeSource)
	}
	c.oneOf(p.Type, join(path, "type"), cluster.CSITypeNode, cluster.CSITypeController, cluster.CSITypeMonolith)
	c.notNegative(p.HealthTimeout, join(path, "health_timeout"))
	switch {
	case task.Driver == "onnx":
		c.errorf(path, "cannot be used with the onnx driver, which only serves models")
	case task.Driver == "exec" && p.Serves(cluster.CSITypeNode): // Nomad also accepts the job
		c.warnf(path, "the task will fail, because exec tasks cannot mount anything: use a container or raw_exec")
	}
	return p
}

// checkCSIVolume validates a volume block of type csi.
func (c *checker) checkCSIVolume(g *cluster.TaskGroup, r *cluster.VolumeRequest, path string) {
	if r.Source == "" || len(r.Source) > maxVolumeSource || strings.ContainsRune(r.Source, 0) {
		c.errorf(join(path, "source"), "is %s; use the ID of a CSI volume", quote(r.Source))
	}
	c.csiMode(r.AttachmentMode, join(path, "attachment_mode"), cluster.AttachFileSystem, cluster.AttachBlockDevice)
	c.csiMode(r.AccessMode, join(path, "access_mode"), cluster.CSIAccessModes...)
	if r.AttachmentMode == cluster.AttachBlockDevice && r.MountOptions != nil {
		c.errorf(join(path, "mount_options"), "cannot be used for a block device, which has no file system")
	}
	if r.Sticky {
		c.errorf(join(path, "sticky"), "applies only to host volumes; use per_alloc")
	}
	mode := r.Capability()
	if !slices.Contains(cluster.CSIAccessModes, r.AccessMode) {
		return
	}
	if mode.ReadOnly() && !r.ReadOnly {
		c.errorf(join(path, "access_mode"), "%s requires read_only = true", quote(r.AccessMode))
	}
	severalWriters := g.Count > 1 && !r.PerAlloc && !r.ReadOnly
	if severalWriters && mode.OneWriter() && !mode.ReadOnly() {
		c.errorf(join(path, "access_mode"), "%s allows one writer, but the count is %d: set per_alloc = true, or use %q",
			quote(r.AccessMode), g.Count, cluster.AccessMultiNodeMultiWriter)
	} else if g.Gang != nil && g.Count > 1 && mode.OneNode() {
		c.errorf(join(path, "access_mode"), "%s allows one node, but a gang may span several: use a multi-node mode",
			quote(r.AccessMode))
	}
}

// csiMode checks the access or attachment mode of a CSI volume. Nomad requires a value but accepts an unknown one.
func (c *checker) csiMode(value, path string, allowed ...string) {
	switch {
	case value == "":
		c.errorf(path, "is required for a CSI volume%s", known(allowed))
	case !slices.Contains(allowed, value):
		c.warnf(path, "no volume offers %s, so the group cannot be placed%s", quote(value), known(allowed))
	}
}

// hideMountSecrets masks the values of mount flags in the diff of a volume block. SMB and Ceph take passwords that way.
func hideMountSecrets(diff *api.ObjectDiff) {
	for _, inner := range diff.Objects {
		hideMountSecrets(inner)
	}
	if diff.Name != "MountFlags" {
		return
	}
	for _, f := range diff.Fields {
		for _, flag := range []*string{&f.Old, &f.New} {
			if name, _, hasValue := strings.Cut(*flag, "="); hasValue {
				*flag = name + "=<redacted>"
			}
		}
	}
}
