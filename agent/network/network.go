// Package network gives allocations network namespaces of their own, connects them to the node, and enforces the
// network policy between tenants. agent/DESIGN.md explains the design.
package network

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

const (
	// repairInterval is how often the firewall rules are written again, in case someone has flushed them.
	repairInterval = 10 * time.Second
	// commandTimeout limits each run of nft, iptables or a chain of CNI plugins.
	commandTimeout = time.Minute

	// interfaceName is the name of the interface inside a namespace.
	interfaceName = "eth0"

	recordFile    = "network.json"
	namespaceFile = "netns"
	policyFile    = "policy.json"
)

// Config holds the operator's settings. The zero value chooses a free name and subnet, and finds no CNI networks.
type Config struct {
	Bridge       string         // name of the gateway's interface; "" means the first free one of rxv0 to rxv63
	Subnets      []netip.Prefix // at most one per IP version; the default is a free part of 172.25.0.0/16 and no IPv6
	CNIConfigDir string         // directory of CNI network configurations
	CNIPath      []string       // directories of CNI plugins
	Metadata     []string       // namespaces that may reach link-local addresses and metadata services, or "*"
	BridgePorts  []string       // namespaces that may reach the unpublished ports of all groups in bridge mode, or "*"
}

// bridgeName leaves room for a suffix within the kernel's limit of 15 bytes.
var bridgeName = regexp.MustCompile(`^[a-z][a-z0-9]{0,9}$`)

// Validate reports all invalid settings.
func (c Config) Validate() error {
	errs := []error{
		grant.CheckNamespaces("allow-metadata", c.Metadata), grant.CheckNamespaces("allow-bridge-ports", c.BridgePorts),
	}
	if c.Bridge != "" && !bridgeName.MatchString(c.Bridge) {
		errs = append(errs, fmt.Errorf("--bridge-name %q: want up to 10 lower-case letters and digits", c.Bridge))
	}
	seen := map[bool]bool{}
	for _, s := range c.Subnets {
		if s != s.Masked() || s.Addr().BitLen()-s.Bits() < 2 || !s.Addr().IsGlobalUnicast() {
			errs = append(errs, fmt.Errorf("--bridge-subnet %s: want a network of at least 4 unicast addresses", s))
		}
		if seen[s.Addr().Is4()] {
			errs = append(errs, fmt.Errorf("--bridge-subnet %s: want at most one subnet per IP version", s))
		}
		seen[s.Addr().Is4()] = true
	}
	return errors.Join(errs...)
}

// A Request describes the network of one allocation.
type Request struct {
	AllocID   string
	Namespace string // the tenant
	Mode      string // any mode but cluster.NetworkHost
	Ports     []cluster.PortMapping
	CNIArgs   [][2]string
	Forward   bool      // make Options.Forwards available inside the namespace
	Redirect  *Redirect // may be nil
	Gang      *Gang     // may be nil

	Resolver      netip.Addr // a DNS server on the node's loopback interface that the tasks need; may be invalid
	HostAddresses bool       // the tasks may want to listen on the node's addresses of their ports
}

// A record is the stored state of one allocation's network. It is saved before each step that leaves something on the
// host, so that the next agent can undo a setup that was interrupted.
type record struct {
	Request
	Status *cluster.NetworkStatus // nil until the setup is complete
	Link   *link                  // in bridge mode
	CNI    []byte                 // in a CNI mode: the configuration that was applied
	Wide   []int                  // in a CNI mode: the host ports that are mapped on all addresses
}

// A sandbox is one allocation's network.
type sandbox struct {
	dir string

	mu sync.Mutex // held during setup and removal; acquired before Manager.bridge.mu
	record
	stopForwarding func() // may be nil
}

func (s *sandbox) path() string { return filepath.Join(s.dir, namespaceFile) }
func (s *sandbox) save() error  { return proc.WriteJSON(filepath.Join(s.dir, recordFile), s.record) }

// Options holds what a Manager needs from the rest of the agent.
type Options struct {
	Config
	Dir    string // holds the Manager's files
	NodeID string
	// AllAddresses maps host ports on all of the node's addresses; see widePorts.
	AllAddresses bool
	// FirstUser and LastUser bound the user IDs of isolated tasks.
	FirstUser, LastUser int
	// Forwards connects loopback ports inside a namespace to services of the node. See Request.Forward.
	Forwards map[int]func(context.Context) (net.Conn, error)
	Log      *slog.Logger
}

// A Manager owns the network namespaces of a node. It is safe for concurrent use, except that the calls for one
// allocation must not race with its Remove.
type Manager struct {
	opts     Options
	bridge   *bridge
	engines  engineTables
	senders  senders
	guarding sync.Mutex // held during GuardUsers
	// noNamespaces and noBridge explain why the host lacks these features, or are nil.
	noNamespaces, noBridge error
	plugins                map[string]string // see pluginVersions

	policy atomic.Pointer[cluster.NetworkPolicy]
	wake   chan struct{} // signals a new policy; capacity 1

	mu        sync.Mutex
	sandboxes map[string]*sandbox // by allocation ID
	failed    map[string]bool     // allocations whose network could not be removed
}

// Open probes the host and adopts the networks that a previous agent left. Call Prune next.
func Open(o Options) (*Manager, error) {
	m := &Manager{opts: o, sandboxes: map[string]*sandbox{}, failed: map[string]bool{}, wake: make(chan struct{}, 1)}
	m.bridge = newBridge(o, &m.policy, &m.senders)
	m.senders.bridges = map[string][]endpoint{}
	m.senders.users = map[string]HostUsers{}
	m.engines.byName = map[string]engineTable{}
	if err := os.MkdirAll(o.Dir, 0o700); err != nil {
		return nil, err
	}
	policy := &cluster.NetworkPolicy{}
	if err := readJSON(filepath.Join(o.Dir, policyFile), policy); err != nil {
		return nil, err
	}
	m.policy.Store(policy)
	m.plugins = pluginVersions(o.CNIPath)
	m.noNamespaces = probeNamespaces()
	m.noBridge = BridgeProblem()
	if m.noBridge != nil && os.Geteuid() == 0 {
		o.Log.Warn("this node cannot run the jobs of teams, which need private networks", "error", m.noBridge)
	}
	entries, err := os.ReadDir(o.Dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if !e.IsDir() {
			continue
		}
		s := m.sandbox(e.Name())
		if err := readJSON(filepath.Join(s.dir, recordFile), &s.record); err != nil {
			return nil, err
		}
		if !isNamespace(s.path()) {
			s.Status = nil // the host has rebooted
		}
		if s.Status != nil && s.Link != nil {
			m.bridge.adopt(s.Request, s.Link)
		}
	}
	return m, nil
}

// BridgeProblem returns the reason why this process cannot provide bridge mode, or nil.
func BridgeProblem() error {
	if err := probeNamespaces(); err != nil {
		return err
	}
	return probeFirewall()
}

// Closes reports whether the latest policy closes a namespace to the others, as it does for a team.
func (m *Manager) Closes(namespace string) bool { return closes(m.policy.Load(), namespace) }

// readJSON decodes a file into v. A missing file leaves v unchanged.
func readJSON(path string, v any) error {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = json.Unmarshal(data, v)
	}
	if err != nil {
		return fmt.Errorf("read the network state %s: %w; drain the node and remove the file", path, err)
	}
	return nil
}

// sandbox returns an allocation's sandbox, which is empty if it has not been set up.
func (m *Manager) sandbox(allocID string) *sandbox {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.sandboxes[allocID] == nil {
		m.sandboxes[allocID] = &sandbox{dir: filepath.Join(m.opts.Dir, allocID)}
	}
	return m.sandboxes[allocID]
}

func (m *Manager) all() map[string]*sandbox {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.sandboxes)
}

// Prune removes the networks of allocations that are not wanted, and resumes the others. Call it once, before Setup.
func (m *Manager) Prune(wanted func(allocID string) bool) {
	for id, s := range m.all() {
		var err error
		switch {
		case !wanted(id):
			m.Remove(id)
		case s.Status == nil:
			err = m.tearDown(s) // Setup tries again
		default:
			err = m.forward(s)
		}
		if err != nil {
			m.opts.Log.Error("cannot recover an allocation's network", "alloc", id, "error", err)
		}
	}
}

// Setup creates an allocation's network, unless it exists. It returns the path of the namespace.
func (m *Manager) Setup(ctx context.Context, req Request) (path string, status cluster.NetworkStatus, err error) {
	s := m.sandbox(req.AllocID)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.Status != nil {
		return s.path(), *s.Status, nil
	}
	if err := m.tearDown(s); err != nil {
		return "", status, fmt.Errorf("remove the previous network: %w", err)
	}
	s.record = record{Request: req}
	if err := m.create(ctx, s); err != nil {
		return "", status, errors.Join(fmt.Errorf("network mode %s: %w", req.Mode, err), m.tearDown(s))
	}
	return s.path(), *s.Status, nil
}

func (m *Manager) create(ctx context.Context, s *sandbox) (err error) {
	if m.noNamespaces != nil {
		return m.noNamespaces
	}
	if s.Mode != cluster.NetworkNone {
		if err := checkUnbound(s.Ports); err != nil {
			return err
		}
	}
	if err := os.Mkdir(s.dir, 0o700); err != nil {
		return err
	}
	if err := s.save(); err != nil {
		return err
	}
	if err := createNamespace(s.path()); err != nil {
		return err
	}
	switch {
	case s.Mode == cluster.NetworkNone:
		s.Status = &cluster.NetworkStatus{}
	case s.Mode != cluster.NetworkBridge:
		s.Status, err = m.attachCNI(ctx, s)
	case m.noBridge != nil:
		err = m.noBridge
	default:
		s.Status, err = m.bridge.attach(ctx, s)
	}
	if err != nil {
		return err
	}
	if s.Redirect != nil && s.Redirect.DNS.IsValid() {
		s.Status.DNS = &cluster.DNSConfig{Servers: []string{s.Redirect.DNS.Addr().String()}}
	}
	if err := s.joinGang(); err != nil {
		return err
	}
	if s.HostAddresses {
		if err := s.lendHostAddresses(ctx); err != nil { // few tasks need it, and those say why they fail
			m.opts.Log.Warn("tasks cannot listen on the node's address", "alloc", s.AllocID, "error", err)
		}
	}
	if err := s.redirect(ctx); err != nil {
		return err
	}
	if err := m.forward(s); err != nil {
		return err
	}
	return s.save()
}

// Remove deletes an allocation's network, if it has one. After a failure, which is logged, Run tries again.
func (m *Manager) Remove(allocID string) {
	m.senders.setUsers(allocID, HostUsers{}) // the next repair removes their rules
	m.mu.Lock()
	s := m.sandboxes[allocID]
	m.mu.Unlock()
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	err := m.tearDown(s)
	m.mu.Lock()
	defer m.mu.Unlock()
	if err != nil {
		m.failed[allocID] = true
		m.opts.Log.Warn("cannot remove an allocation's network; retrying", "alloc", allocID, "error", err)
		return
	}
	delete(m.failed, allocID)
	delete(m.sandboxes, allocID)
}

// tearDown undoes a complete or partial setup. The caller must hold s.mu.
func (m *Manager) tearDown(s *sandbox) error {
	// Do not give up when the agent or the task stops: the result would be a leak.
	ctx := context.Background()
	s.Status = nil
	if s.stopForwarding != nil {
		s.stopForwarding()
		s.stopForwarding = nil
	}
	if s.Mode == cluster.NetworkBridge {
		if err := m.bridge.detach(ctx, s); err != nil {
			return err
		}
	}
	if s.CNI != nil {
		if err := m.detachCNI(ctx, s); err != nil {
			return err
		}
	}
	s.record = record{}
	removeNamespace(s.path())
	return os.RemoveAll(s.dir)
}

// SetPolicy stores the region's network policy. It applies to all networks that are set up afterwards, and Run applies
// it to the existing ones.
func (m *Manager) SetPolicy(p *cluster.NetworkPolicy) error {
	m.policy.Store(p)
	select {
	case m.wake <- struct{}{}:
	default:
	}
	return proc.WriteJSON(filepath.Join(m.opts.Dir, policyFile), p)
}

// Run keeps the firewall rules in place until ctx is canceled. It calls changed when the Attributes may have changed.
func (m *Manager) Run(ctx context.Context, changed func()) {
	var wg sync.WaitGroup
	defer wg.Wait()
	if m.noBridge == nil {
		wg.Go(func() { m.bridge.shareFlows(ctx) })
	}

	repair := time.NewTicker(repairInterval)
	defer repair.Stop()
	m.repair(ctx)
	for {
		select {
		case <-m.bridge.changed:
			changed()
		case <-m.wake:
			m.repair(ctx)
		case <-repair.C:
			m.repair(ctx)
			m.mu.Lock()
			failed := slices.Collect(maps.Keys(m.failed))
			m.mu.Unlock()
			for _, id := range failed {
				m.Remove(id)
			}
		case <-ctx.Done():
			return
		}
	}
}

// Close stops forwarding. The networks stay in place for the next agent.
func (m *Manager) Close() {
	m.engines.mu.Lock()
	defer m.engines.mu.Unlock()
	for _, e := range m.engines.byName {
		e.netns.Close()
	}
	clear(m.engines.byName)

	for _, s := range m.all() {
		s.mu.Lock()
		if s.stopForwarding != nil {
			s.stopForwarding()
			s.stopForwarding = nil
		}
		s.mu.Unlock()
	}
}

// Attributes returns the node attributes that describe the available network modes and the network policy.
func (m *Manager) Attributes() map[string]string {
	attrs := maps.Clone(m.plugins)
	for mode, err := range map[string]error{cluster.NetworkNone: m.noNamespaces, cluster.NetworkBridge: m.noBridge} {
		if err != nil {
			attrs[cluster.AttrNetworkProblem+mode] = err.Error()
		} else {
			attrs[cluster.AttrNetworkMode+mode] = "true"
		}
	}
	if m.noNamespaces == nil {
		for name := range m.cniNetworks() {
			attrs[cluster.AttrNetworkMode+cluster.NetworkCNIPrefix+name] = "true"
		}
	}
	if m.noBridge == nil {
		attrs["nomad.bridge.hairpin_mode"] = "true"
		attrs[cluster.AttrBridgeAddresses] = strconv.Itoa(m.bridge.candidate(0).lastSlot() - 1)
		attrs[cluster.AttrNetworkPolicy] = *m.bridge.enforced.Load()
		if slices.ContainsFunc(m.opts.Subnets, func(p netip.Prefix) bool { return p.Addr().Is6() }) {
			attrs[cluster.AttrBridgeIPv6] = "true"
		}
	}
	if devices, _ := os.ReadDir("/sys/class/infiniband"); len(devices) > 0 { // most hosts lack the directory
		attrs[cluster.AttrInfiniBand] = "true"
	}
	return attrs
}
