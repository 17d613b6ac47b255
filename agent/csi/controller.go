package csi

import (
	"context"

	spec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/rxvision/rxvision/cluster"
)

// Handle serves a request from a server.
func (m *Manager) Handle(ctx context.Context, call *cluster.CSICall) (*cluster.CSIResult, error) {
	v := call.Volume
	if v == nil {
		return nil, cluster.Errorf(cluster.CodeInvalid, "the request names no volume")
	}
	key := volumeKey{v.Namespace, v.ID}
	unlock, err := m.lock(ctx, key)
	if err != nil {
		return nil, err
	}
	defer unlock()
	result := &cluster.CSIResult{}
	if call.Op == cluster.CSIRelease {
		return result, m.release(ctx, key)
	}
	c, err := m.connect(v.PluginID, cluster.CSITypeController)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	controller := spec.NewControllerClient(c)
	switch call.Op {
	case cluster.CSICreate:
		result.Volume, err = create(ctx, controller, v)
	case cluster.CSIValidate:
		err = validate(ctx, controller, v)
	case cluster.CSIDelete:
		_, err = controller.DeleteVolume(ctx, &spec.DeleteVolumeRequest{VolumeId: v.ExternalID, Secrets: v.Secrets})
	case cluster.CSIAttach:
		var reply *spec.ControllerPublishVolumeResponse
		reply, err = controller.ControllerPublishVolume(ctx, &spec.ControllerPublishVolumeRequest{
			VolumeId: v.ExternalID, NodeId: call.ExternalNodeID, VolumeCapability: capability(v, call.Capability),
			Readonly: call.Capability.ReadOnly() && c.instance.Can(cluster.CSICanAttachReadOnly),
			Secrets:  v.Secrets, VolumeContext: v.Context,
		})
		result.PublishContext = reply.GetPublishContext()
	case cluster.CSIDetach:
		_, err = controller.ControllerUnpublishVolume(ctx, &spec.ControllerUnpublishVolumeRequest{
			VolumeId: v.ExternalID, NodeId: call.ExternalNodeID, Secrets: v.Secrets,
		})
		err = ignoreMissing(err)
	default:
		err = cluster.Errorf(cluster.CodeUnsupported, "unknown CSI request %.40q; upgrade the agent", call.Op)
	}
	return result, err
}

// ignoreMissing returns nil if err reports that a volume or node does not exist. Nothing is left to undo then.
func ignoreMissing(err error) error {
	if cluster.CodeOf(err) == cluster.CodeNotFound {
		return nil
	}
	return err
}

// create creates a volume and returns the fields that the provider chooses.
func create(ctx context.Context, controller spec.ControllerClient, v *cluster.CSIVolume) (*cluster.CSIVolume, error) {
	req := &spec.CreateVolumeRequest{
		Name: v.Name, VolumeCapabilities: capabilities(v), Parameters: v.Parameters, Secrets: v.Secrets,
	}
	if v.CapacityMin > 0 || v.CapacityMax > 0 {
		req.CapacityRange = &spec.CapacityRange{RequiredBytes: v.CapacityMin, LimitBytes: v.CapacityMax}
	}
	if len(v.RequiredTopologies)+len(v.PreferredTopologies) > 0 {
		req.AccessibilityRequirements = &spec.TopologyRequirement{
			Requisite: topologies(v.RequiredTopologies), Preferred: topologies(v.PreferredTopologies),
		}
	}
	switch {
	case v.CloneID != "":
		req.VolumeContentSource = &spec.VolumeContentSource{Type: &spec.VolumeContentSource_Volume{
			Volume: &spec.VolumeContentSource_VolumeSource{VolumeId: v.CloneID},
		}}
	case v.SnapshotID != "":
		req.VolumeContentSource = &spec.VolumeContentSource{Type: &spec.VolumeContentSource_Snapshot{
			Snapshot: &spec.VolumeContentSource_SnapshotSource{SnapshotId: v.SnapshotID},
		}}
	}
	reply, err := controller.CreateVolume(ctx, req)
	created := reply.GetVolume()
	out := &cluster.CSIVolume{
		ExternalID: created.GetVolumeId(), Capacity: created.GetCapacityBytes(), Context: created.GetVolumeContext(),
	}
	for _, t := range created.GetAccessibleTopology() {
		out.Topologies = append(out.Topologies, t.GetSegments())
	}
	return out, err
}

// validate checks that a volume exists. As in Nomad, only an error counts as a refusal, because many plugins never
// confirm capabilities.
func validate(ctx context.Context, controller spec.ControllerClient, v *cluster.CSIVolume) error {
	_, err := controller.ValidateVolumeCapabilities(ctx, &spec.ValidateVolumeCapabilitiesRequest{
		VolumeId: v.ExternalID, VolumeContext: v.Context, VolumeCapabilities: capabilities(v),
		Parameters: v.Parameters, Secrets: v.Secrets,
	})
	return err
}

func topologies(in []map[string]string) (out []*spec.Topology) {
	for _, segments := range in {
		out = append(out, &spec.Topology{Segments: segments})
	}
	return out
}

// accessModes maps Nomad's access modes to those of the specification.
var accessModes = map[string]spec.VolumeCapability_AccessMode_Mode{
	cluster.AccessReader:                spec.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY,
	cluster.AccessWriter:                spec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER,
	cluster.AccessSingleWriter:          spec.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER,
	cluster.AccessMultiWriter:           spec.VolumeCapability_AccessMode_SINGLE_NODE_MULTI_WRITER,
	cluster.AccessMultiNodeReader:       spec.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY,
	cluster.AccessMultiNodeSingleWriter: spec.VolumeCapability_AccessMode_MULTI_NODE_SINGLE_WRITER,
	cluster.AccessMultiNodeMultiWriter:  spec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER,
}

func capabilities(v *cluster.CSIVolume) (out []*spec.VolumeCapability) {
	for _, c := range v.Capabilities {
		out = append(out, capability(v, c))
	}
	return out
}

// capability converts one way to use v, including the mount options.
func capability(v *cluster.CSIVolume, c cluster.CSICapability) *spec.VolumeCapability {
	out := &spec.VolumeCapability{AccessMode: &spec.VolumeCapability_AccessMode{Mode: accessModes[c.AccessMode]}}
	if c.AttachmentMode == cluster.AttachBlockDevice {
		out.AccessType = &spec.VolumeCapability_Block{Block: &spec.VolumeCapability_BlockVolume{}}
		return out
	}
	mount := &spec.VolumeCapability_MountVolume{}
	if o := v.MountOptions; o != nil {
		mount.FsType = o.FSType
		mount.MountFlags = o.MountFlags
	}
	out.AccessType = &spec.VolumeCapability_Mount{Mount: mount}
	return out
}
