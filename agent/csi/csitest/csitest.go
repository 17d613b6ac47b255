// Package csitest is a CSI plugin for tests. Its volumes are directories, which it mounts with real bind mounts. It
// refuses calls that arrive out of the order that the specification requires.
//
// All instances keep their state in one directory, which stands for the storage provider:
//
//	volumes/ID         a volume's data
//	attached/ID.NODE   the volume is attached to the node
//	staged/ID.NODE     it is staged there; the directory holds one file for each target path
//	calls              one line for each successful call that changes something
//	shared             while this file exists, volumes can be staged without being attached, as with NFS
//	fail.METHOD        while this file exists, the method fails with a message that repeats the secret
package csitest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	spec "github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Command is the first argument that makes Main run the plugin. The provider's directory and the node's name follow.
const Command = "csi-plugin"

// Secret is the value of the secret "key", which every request that can carry secrets must have.
const Secret = "open-sesame"

// Main runs the plugin and exits if the program was started with Command. Otherwise it returns.
func Main() {
	if len(os.Args) != 4 || os.Args[1] != Command {
		return
	}
	p := &plugin{dir: os.Args[2], node: os.Args[3]}
	listener, err := net.Listen("unix", strings.TrimPrefix(os.Getenv("CSI_ENDPOINT"), "unix://"))
	if err == nil {
		server := grpc.NewServer(grpc.UnaryInterceptor(p.intercept))
		spec.RegisterIdentityServer(server, p)
		spec.RegisterControllerServer(server, p)
		spec.RegisterNodeServer(server, p)
		err = server.Serve(listener)
	}
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1) //nolint:forbidigo // this is the main function of the plugin
}

type plugin struct {
	spec.UnimplementedIdentityServer
	spec.UnimplementedControllerServer
	spec.UnimplementedNodeServer
	dir, node string
}

func (p *plugin) path(parts ...string) string { return filepath.Join(p.dir, filepath.Join(parts...)) }

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func outOfOrder(format string, args ...any) error {
	return status.Errorf(codes.FailedPrecondition, format, args...)
}

// intercept checks secrets, injects failures and records calls.
func (p *plugin) intercept(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	method := filepath.Base(info.FullMethod)
	if r, ok := req.(interface{ GetSecrets() map[string]string }); ok && r.GetSecrets()["key"] != Secret {
		return nil, status.Error(codes.PermissionDenied, "wrong key")
	}
	if exists(p.path("fail." + method)) {
		return nil, status.Errorf(codes.Unavailable, "the provider is busy (key %s)", Secret)
	}
	if r, ok := req.(interface{ GetVolumeId() string }); ok && method != "DeleteVolume" {
		if !exists(p.path("volumes", r.GetVolumeId())) {
			return nil, status.Error(codes.NotFound, "no such volume")
		}
	}
	reply, err := next(ctx, req)
	if err != nil || !strings.HasSuffix(method, "Volume") {
		return reply, err
	}
	node := p.node
	if r, ok := req.(interface{ GetNodeId() string }); ok {
		node = r.GetNodeId()
	}
	calls, err := os.OpenFile(p.path("calls"), os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	_, err = fmt.Fprintln(calls, strings.TrimSuffix(method, "Volume"), node)
	return reply, errors.Join(err, calls.Close())
}

func (*plugin) Probe(context.Context, *spec.ProbeRequest) (*spec.ProbeResponse, error) {
	return &spec.ProbeResponse{}, nil
}

func (*plugin) GetPluginInfo(context.Context, *spec.GetPluginInfoRequest) (*spec.GetPluginInfoResponse, error) {
	return &spec.GetPluginInfoResponse{Name: "dirs.example.com", VendorVersion: "1.2.3"}, nil
}

func (*plugin) GetPluginCapabilities(
	context.Context, *spec.GetPluginCapabilitiesRequest,
) (*spec.GetPluginCapabilitiesResponse, error) {
	service := &spec.PluginCapability_Service{Type: spec.PluginCapability_Service_CONTROLLER_SERVICE}
	return &spec.GetPluginCapabilitiesResponse{
		Capabilities: []*spec.PluginCapability{{Type: &spec.PluginCapability_Service_{Service: service}}},
	}, nil
}

func (*plugin) ControllerGetCapabilities(
	context.Context, *spec.ControllerGetCapabilitiesRequest,
) (*spec.ControllerGetCapabilitiesResponse, error) {
	reply := &spec.ControllerGetCapabilitiesResponse{}
	for _, c := range []spec.ControllerServiceCapability_RPC_Type{
		spec.ControllerServiceCapability_RPC_CREATE_DELETE_VOLUME,
		spec.ControllerServiceCapability_RPC_PUBLISH_UNPUBLISH_VOLUME,
	} {
		reply.Capabilities = append(reply.Capabilities, &spec.ControllerServiceCapability{
			Type: &spec.ControllerServiceCapability_Rpc{Rpc: &spec.ControllerServiceCapability_RPC{Type: c}},
		})
	}
	return reply, nil
}

func (p *plugin) CreateVolume(_ context.Context, r *spec.CreateVolumeRequest) (*spec.CreateVolumeResponse, error) {
	v := &spec.Volume{
		VolumeId: "ext-" + r.Name, CapacityBytes: r.GetCapacityRange().GetRequiredBytes(), VolumeContext: r.Parameters,
		AccessibleTopology: r.GetAccessibilityRequirements().GetRequisite(),
	}
	dir := p.path("volumes", v.VolumeId)
	if source := r.GetVolumeContentSource().GetVolume(); source != nil && !exists(dir) {
		if err := os.CopyFS(dir, os.DirFS(p.path("volumes", source.VolumeId))); err != nil {
			return nil, err
		}
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	return &spec.CreateVolumeResponse{Volume: v}, os.Chmod(dir, 0o777) //nolint:gosec // tasks of any user write to it
}

func (*plugin) ValidateVolumeCapabilities(
	context.Context, *spec.ValidateVolumeCapabilitiesRequest,
) (*spec.ValidateVolumeCapabilitiesResponse, error) {
	return &spec.ValidateVolumeCapabilitiesResponse{}, nil
}

func (p *plugin) attachments(volume string) []string {
	paths, _ := filepath.Glob(p.path("attached", volume+".*"))
	return paths
}

func (p *plugin) DeleteVolume(_ context.Context, r *spec.DeleteVolumeRequest) (*spec.DeleteVolumeResponse, error) {
	if len(p.attachments(r.VolumeId)) > 0 {
		return nil, outOfOrder("the volume is attached")
	}
	return &spec.DeleteVolumeResponse{}, os.RemoveAll(p.path("volumes", r.VolumeId))
}

func (p *plugin) ControllerPublishVolume(
	_ context.Context, r *spec.ControllerPublishVolumeRequest,
) (*spec.ControllerPublishVolumeResponse, error) {
	mark := p.path("attached", r.VolumeId+"."+r.NodeId)
	oneNode := strings.HasPrefix(r.GetVolumeCapability().GetAccessMode().GetMode().String(), "SINGLE_NODE")
	if oneNode && slices.ContainsFunc(p.attachments(r.VolumeId), func(other string) bool { return other != mark }) {
		return nil, outOfOrder("the volume is attached to another node")
	}
	reply := &spec.ControllerPublishVolumeResponse{PublishContext: map[string]string{"node": r.NodeId}}
	return reply, os.MkdirAll(mark, 0o700)
}

// ControllerUnpublishVolume succeeds even if the volume is staged, like a provider whose node has died.
func (p *plugin) ControllerUnpublishVolume(
	_ context.Context, r *spec.ControllerUnpublishVolumeRequest,
) (*spec.ControllerUnpublishVolumeResponse, error) {
	return &spec.ControllerUnpublishVolumeResponse{}, os.RemoveAll(p.path("attached", r.VolumeId+"."+r.NodeId))
}

func (p *plugin) NodeGetInfo(context.Context, *spec.NodeGetInfoRequest) (*spec.NodeGetInfoResponse, error) {
	topology := &spec.Topology{Segments: map[string]string{"zone": "z1", "host": p.node}}
	return &spec.NodeGetInfoResponse{NodeId: p.node, AccessibleTopology: topology}, nil
}

func (*plugin) NodeGetCapabilities(
	context.Context, *spec.NodeGetCapabilitiesRequest,
) (*spec.NodeGetCapabilitiesResponse, error) {
	stage := &spec.NodeServiceCapability_RPC{Type: spec.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME}
	return &spec.NodeGetCapabilitiesResponse{
		Capabilities: []*spec.NodeServiceCapability{{Type: &spec.NodeServiceCapability_Rpc{Rpc: stage}}},
	}, nil
}

func (p *plugin) NodeStageVolume(
	_ context.Context, r *spec.NodeStageVolumeRequest,
) (*spec.NodeStageVolumeResponse, error) {
	attached := exists(p.path("attached", r.VolumeId+"."+p.node)) && r.PublishContext["node"] == p.node
	if !attached && !exists(p.path("shared")) {
		return nil, outOfOrder("the volume is not attached to this node")
	}
	mark := p.path("staged", r.VolumeId+"."+p.node)
	if !exists(mark) {
		if err := unix.Mount(p.path("volumes", r.VolumeId), r.StagingTargetPath, "", unix.MS_BIND, ""); err != nil {
			return nil, err
		}
	}
	return &spec.NodeStageVolumeResponse{}, os.MkdirAll(mark, 0o700)
}

func (p *plugin) NodeUnstageVolume(
	_ context.Context, r *spec.NodeUnstageVolumeRequest,
) (*spec.NodeUnstageVolumeResponse, error) {
	switch err := os.Remove(p.path("staged", r.VolumeId+"."+p.node)); {
	case errors.Is(err, os.ErrNotExist):
		return &spec.NodeUnstageVolumeResponse{}, nil
	case err != nil:
		return nil, outOfOrder("the volume is still published")
	}
	return &spec.NodeUnstageVolumeResponse{}, unix.Unmount(r.StagingTargetPath, 0)
}

// NodePublishVolume honors the mount flag "noexec", and writes the file system type to the volume's file "type". Every
// block device is /dev/zero.
func (p *plugin) NodePublishVolume(
	_ context.Context, r *spec.NodePublishVolumeRequest,
) (*spec.NodePublishVolumeResponse, error) {
	mark := p.path("staged", r.VolumeId+"."+p.node, filepath.Base(r.TargetPath))
	if exists(mark) {
		return &spec.NodePublishVolumeResponse{}, nil
	}
	if err := os.WriteFile(mark, nil, 0o600); err != nil {
		return nil, outOfOrder("the volume is not staged")
	}
	if r.GetVolumeCapability().GetBlock() != nil {
		if err := os.WriteFile(r.TargetPath, nil, 0o600); err != nil {
			return nil, err
		}
		return &spec.NodePublishVolumeResponse{}, unix.Mount("/dev/zero", r.TargetPath, "", unix.MS_BIND, "")
	}
	if kind := r.GetVolumeCapability().GetMount().GetFsType(); kind != "" {
		//nolint:gosec // tasks read it
		if err := os.WriteFile(p.path("volumes", r.VolumeId, "type"), []byte(kind), 0o644); err != nil {
			return nil, err
		}
	}
	flags := uintptr(unix.MS_BIND | unix.MS_REMOUNT)
	if r.Readonly {
		flags |= unix.MS_RDONLY
	}
	if slices.Contains(r.GetVolumeCapability().GetMount().GetMountFlags(), "noexec") {
		flags |= unix.MS_NOEXEC
	}
	if err := os.Mkdir(r.TargetPath, 0o755); err != nil {
		return nil, err
	}
	if err := unix.Mount(r.StagingTargetPath, r.TargetPath, "", unix.MS_BIND, ""); err != nil {
		return nil, err
	}
	return &spec.NodePublishVolumeResponse{}, unix.Mount("", r.TargetPath, "", flags, "")
}

func (p *plugin) NodeUnpublishVolume(
	_ context.Context, r *spec.NodeUnpublishVolumeRequest,
) (*spec.NodeUnpublishVolumeResponse, error) {
	if os.Remove(p.path("staged", r.VolumeId+"."+p.node, filepath.Base(r.TargetPath))) != nil {
		return &spec.NodeUnpublishVolumeResponse{}, nil
	}
	return &spec.NodeUnpublishVolumeResponse{}, errors.Join(unix.Unmount(r.TargetPath, 0), os.Remove(r.TargetPath))
}
