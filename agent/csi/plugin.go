package csi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	spec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// SocketName is the name of the socket that a plugin creates in its socket directory.
const SocketName = "csi.sock"

// Limits on calls to plugins.
const (
	callTimeout  = 2 * time.Minute
	probeTimeout = 10 * time.Second
	maxResponse  = 64 << 10 // bytes; parts of a response are stored by the servers
	maxMessage   = 512      // bytes of an error message

	probeStarting = 200 * time.Millisecond // time between probes of a plugin that is not healthy
	probeRunning  = 10 * time.Second
)

// A Task is a task that has a csi_plugin block.
type Task struct {
	AllocID, Name string
	Plugin        *cluster.TaskCSIPlugin
	// Isolated is true if the task sees the mount directory at Plugin.StagePublishBaseDir instead of its host path.
	Isolated bool
}

// plugin is a running Task.
type plugin struct {
	Task
	socketDir string
	instances []*cluster.CSIInstance // one for each role; replaced under Manager.mu, never modified
}

func (m *Manager) socketDir(t Task) string {
	return filepath.Join(m.cfg.Dir, "sockets", fileName(t.AllocID, t.Name))
}

// Prepare creates the directories of a task before it starts, and returns their host paths. They are writable by any
// user that a container image may choose. Their parent keeps the other users of the host out.
func (m *Manager) Prepare(t Task) (socketDir, mountDir string, err error) {
	socketDir = m.socketDir(t)
	mountDir = m.mountDir(t.Plugin.ID)
	if err := m.Cleanup(t); err != nil { // many plugins fail if their socket exists
		return "", "", err
	}
	for _, dir := range []string{socketDir, mountDir} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return "", "", err
		}
		if err := os.Chmod(dir, 0o777); err != nil { //nolint:gosec // see above
			return "", "", err
		}
	}
	return socketDir, mountDir, nil
}

// Cleanup removes the socket directory of a task that has exited.
func (m *Manager) Cleanup(t Task) error {
	parent, name := filepath.Split(m.socketDir(t))
	dir, err := taskfs.Open(parent)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return errors.Join(dir.RemoveAll(name), dir.Close())
}

// Watch probes a running task and lists it among the node's plugins until ctx is canceled. It passes the result of
// each probe to the observe callback.
func (m *Manager) Watch(ctx context.Context, t Task, observe func(error)) {
	p := &plugin{Task: t, socketDir: m.socketDir(t)}
	for _, role := range []string{cluster.CSITypeController, cluster.CSITypeNode} {
		if t.Plugin.Serves(role) {
			p.instances = append(p.instances, &cluster.CSIInstance{PluginID: t.Plugin.ID, Role: role, AllocID: t.AllocID})
		}
	}
	listed := false
	defer m.changePlugins(func() { m.plugins = slices.DeleteFunc(m.plugins, func(q *plugin) bool { return q == p }) })
	for {
		instances, err := p.probe(ctx)
		if ctx.Err() != nil {
			return
		}
		if !listed || instances[0].HealthDescription != p.instances[0].HealthDescription {
			m.changePlugins(func() {
				p.instances = instances
				if !listed {
					m.plugins = append(m.plugins, p)
				}
			})
			listed = true
		}
		observe(err)
		wait := probeRunning
		if err != nil {
			wait = probeStarting
		}
		if !sleep.For(ctx, wait) {
			return
		}
	}
}

// changePlugins runs change under the lock and publishes the result.
func (m *Manager) changePlugins(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	var all []*cluster.CSIInstance
	for _, p := range m.plugins {
		for _, i := range p.instances {
			if _, chosen := m.choose(i.PluginID, i.Role); chosen == i {
				all = append(all, i)
			}
		}
	}
	m.cfg.Publish(all)
}

// choose returns the newest instance of a plugin, preferring healthy ones. An update of the plugin's job briefly runs
// two. The caller must hold mu.
func (m *Manager) choose(id, role string) (best *plugin, instance *cluster.CSIInstance) {
	for _, p := range m.plugins {
		for _, i := range p.instances {
			better := instance == nil || i.Healthy || !instance.Healthy
			if i.PluginID == id && i.Role == role && better {
				best = p
				instance = i
			}
		}
	}
	return best, instance
}

// A client is a connection to one instance of a plugin.
type client struct {
	*grpc.ClientConn
	instance *cluster.CSIInstance
	mountDir string // as the plugin sees it
}

// connect returns a client of a healthy plugin. The caller must close it.
func (m *Manager) connect(id, role string) (*client, error) {
	m.mu.Lock()
	p, instance := m.choose(id, role)
	m.mu.Unlock()
	if p == nil || !instance.Healthy {
		return nil, cluster.Errorf(cluster.CodeUnavailable,
			"the %s plugin %q is not healthy on the node: see `nomad plugin status`", role, id)
	}
	c := &client{instance: instance, mountDir: m.mountDir(id)}
	if p.Isolated {
		c.mountDir = filepath.Join("/", p.Plugin.StagePublishBaseDir)
	}
	var err error
	c.ClientConn, err = p.dial()
	return c, err
}

// dial returns a connection for one operation. A lasting connection would delay the first call after a restart.
func (p *plugin) dial() (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///localhost",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponse)),
		grpc.WithUnaryInterceptor(p.intercept),
		grpc.WithContextDialer(p.openSocket))
}

// openSocket connects through a file descriptor, so that the plugin cannot lead the agent to another socket with a
// link. This also avoids the limit on the length of a socket's path.
func (p *plugin) openSocket(ctx context.Context, _ string) (net.Conn, error) {
	dir, err := taskfs.Open(p.socketDir)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	socket, err := dir.Handle(SocketName)
	if err != nil {
		return nil, err
	}
	defer socket.Close()
	conn, err := new(net.Dialer).DialContext(ctx, "unix", fmt.Sprint("/proc/self/fd/", socket.Fd()))
	if op := new(net.OpError); errors.As(err, &op) {
		err = op.Err // the descriptor's number means nothing to users
	}
	return conn, err
}

// intercept limits the duration of a call and converts its error. The error has cluster.CodeUnavailable if a retry
// may help. It never contains one of the request's secrets, which some plugins repeat in their messages.
func (p *plugin) intercept(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	s := status.Convert(invoke(ctx, method, req, reply, conn, opts...))
	code := cluster.CodeInvalid
	switch s.Code() { // all other codes are permanent
	case codes.OK:
		return nil
	case codes.NotFound:
		code = cluster.CodeNotFound
	case codes.Unavailable, codes.DeadlineExceeded, codes.Aborted, codes.ResourceExhausted, codes.Canceled:
		code = cluster.CodeUnavailable
	}
	text := s.Message()
	for _, secret := range secretsOf(req) {
		text = strings.ReplaceAll(text, secret, "[REDACTED]")
	}
	return cluster.Errorf(code, "plugin %q: %s: %s: %.*s", p.Plugin.ID, filepath.Base(method), s.Code(), maxMessage, text)
}

// secretsOf returns the secrets of a request, longest first, and then the mount flags that have a value.
func secretsOf(req any) (secrets []string) {
	if r, ok := req.(interface{ GetSecrets() map[string]string }); ok {
		for _, value := range r.GetSecrets() {
			secrets = append(secrets, value)
		}
		slices.SortFunc(secrets, func(a, b string) int { return cmp.Compare(len(b), len(a)) })
	}
	if r, ok := req.(interface {
		GetVolumeCapability() *spec.VolumeCapability
	}); ok {
		for _, flag := range r.GetVolumeCapability().GetMount().GetMountFlags() {
			if strings.Contains(flag, "=") {
				secrets = append(secrets, flag)
			}
		}
	}
	return slices.DeleteFunc(secrets, func(s string) bool { return s == "" })
}

// probe returns the plugin's instances with their current health, and the reason if they are unhealthy.
func (p *plugin) probe(ctx context.Context) (instances []*cluster.CSIInstance, err error) {
	for _, old := range p.instances {
		i := *old
		instances = append(instances, &i)
	}
	err = p.describe(ctx, instances)
	for _, i := range instances {
		i.Healthy = err == nil
		i.HealthDescription = "healthy"
		if err != nil {
			i.HealthDescription = err.Error()
		}
		i.UpdateTime = cluster.TimeOf(time.Now())
	}
	return instances, err
}

// describe checks that the plugin is ready, and fills in the instances that were not healthy before.
func (p *plugin) describe(ctx context.Context, instances []*cluster.CSIInstance) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := p.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	probe, err := spec.NewIdentityClient(conn).Probe(ctx, &spec.ProbeRequest{})
	if err != nil {
		return err
	}
	if probe.Ready != nil && !probe.Ready.Value {
		return fmt.Errorf("plugin %q reports that it is not ready", p.Plugin.ID)
	}
	for _, i := range instances {
		if i.Healthy {
			continue
		}
		describeRole := describeNode
		if i.Role == cluster.CSITypeController {
			describeRole = describeController
		}
		if err := describeIdentity(ctx, conn, i); err != nil {
			return err
		}
		i.Capabilities = nil
		if err := describeRole(ctx, conn, i); err != nil {
			return err
		}
	}
	return nil
}

func describeIdentity(ctx context.Context, conn *grpc.ClientConn, i *cluster.CSIInstance) error {
	identity := spec.NewIdentityClient(conn)
	info, err := identity.GetPluginInfo(ctx, &spec.GetPluginInfoRequest{})
	if err != nil {
		return err
	}
	i.Provider = info.Name
	i.Version = info.VendorVersion
	reply, err := identity.GetPluginCapabilities(ctx, &spec.GetPluginCapabilitiesRequest{})
	has := func(service spec.PluginCapability_Service_Type) bool {
		return slices.ContainsFunc(reply.GetCapabilities(), func(c *spec.PluginCapability) bool {
			return c.GetService().GetType() == service
		})
	}
	i.RequiresController = has(spec.PluginCapability_Service_CONTROLLER_SERVICE)
	i.RequiresTopologies = has(spec.PluginCapability_Service_VOLUME_ACCESSIBILITY_CONSTRAINTS)
	return err
}

func describeController(ctx context.Context, conn *grpc.ClientConn, i *cluster.CSIInstance) error {
	if !i.RequiresController { // a monolith need not implement the controller service
		return nil
	}
	reply, err := spec.NewControllerClient(conn).ControllerGetCapabilities(ctx, &spec.ControllerGetCapabilitiesRequest{})
	for _, c := range reply.GetCapabilities() {
		i.Capabilities = append(i.Capabilities, c.GetRpc().GetType().String())
	}
	return err
}

func describeNode(ctx context.Context, conn *grpc.ClientConn, i *cluster.CSIInstance) error {
	node := spec.NewNodeClient(conn)
	info, err := node.NodeGetInfo(ctx, &spec.NodeGetInfoRequest{})
	if err != nil {
		return err
	}
	if info.NodeId == "" {
		return fmt.Errorf("plugin %q reports no node ID: check its arguments", i.PluginID)
	}
	i.ExternalNodeID = info.NodeId
	i.MaxVolumes = max(info.MaxVolumesPerNode, 0)
	i.Topology = info.GetAccessibleTopology().GetSegments()
	reply, err := node.NodeGetCapabilities(ctx, &spec.NodeGetCapabilitiesRequest{})
	for _, c := range reply.GetCapabilities() {
		i.Capabilities = append(i.Capabilities, c.GetRpc().GetType().String())
	}
	return err
}
