// Package node describes the machine that the agent runs on: host facts, the health of its devices, interruption
// notices and statistics. It knows nothing about allocations.
package node

import (
	"context"
	"log/slog"
	"reflect"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/spot"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
)

// inventoryInterval is how often the record is rebuilt to catch changes that raise no event.
const inventoryInterval = 30 * time.Second

// Config describes a node and the sources of its record. See agent.Config for the operator's settings.
type Config struct {
	ID, Name                        string
	Datacenter, NodePool, NodeClass string
	Meta                            map[string]string
	Address, Interface              string
	HostNetworks                    []cluster.HostNetwork
	Version                         string
	HTTPAddr                        string // of the agent; "" if it has none

	Owned Owned
	Share func() map[string]string // returns the attributes that describe how Owned is enforced

	HostVolumes map[string]*cluster.StaticVolume

	Spot     bool
	Notices  spot.Provider // may be nil
	Platform spot.Platform // may be nil
	Consul   bool          // the agent uses Consul, if there is one
	Vault    bool          // the agent has a Vault address

	Revision uint64 // revision of the first record
	AllocDir string
	Host     Host
	NUMA     NUMA
	Devices  *Devices
	Drivers  Fingerprinter
	Networks func() map[string]string // returns the attributes of the network modes
	Store    *store.DB
	Log      *slog.Logger
}

// A Fingerprinter reports the status of the task drivers and the corresponding node attributes.
type Fingerprinter interface {
	Fingerprints() (map[string]*cluster.DriverInfo, map[string]string)
}

// A Monitor keeps the node record up to date. It is safe for concurrent use.
type Monitor struct {
	cfg     Config
	cpu     *cpuSampler
	spot    bool
	changed chan struct{} // capacity 1

	platformRead bool // see readPlatform

	refreshing   sync.Mutex // keeps an older fingerprint from replacing a newer one; acquired before mu
	applyingMeta sync.Mutex // serializes ApplyMeta; acquired before refreshing

	mu           sync.Mutex
	record       *cluster.Node
	interruption *cluster.Interruption // nil if none is announced
	shutdown     *cluster.Interruption // see AnnounceShutdown
	low          string                // see LowDisk
	consul       map[string]string     // see SetConsul
	consulDown   bool
	platform     map[string]string // see readPlatform
	vault        map[string]string // see SetVault
	csi          []*cluster.CSIInstance
	dynamicMeta  map[string]*string // see ApplyMeta
}

// NewMonitor builds the first node record.
func NewMonitor(ctx context.Context, cfg Config) (*Monitor, error) {
	m := &Monitor{cfg: cfg, cpu: newCPUSampler(), changed: make(chan struct{}, 1)}
	if err := m.detectSpot(ctx); err != nil {
		return nil, err
	}
	if cfg.Consul {
		if err := cfg.Store.Note(consulNote, &m.consul); err != nil {
			return nil, err
		}
	}
	if err := cfg.Store.Note(vaultNote, &m.vault); err != nil {
		return nil, err
	}
	if err := cfg.Store.Note(metaNote, &m.dynamicMeta); err != nil {
		return nil, err
	}
	if cfg.Platform != nil {
		if err := cfg.Store.Note(platformNote, &m.platform); err != nil {
			return nil, err
		}
	}
	m.readPlatform(ctx)
	m.record = m.fingerprint()
	m.record.Revision = cfg.Revision
	return m, nil
}

// Run watches the devices and interruption notices until ctx is canceled.
func (m *Monitor) Run(ctx context.Context, users DeviceUsers) {
	var wg sync.WaitGroup
	defer wg.Wait()
	m.cfg.Devices.users = users
	m.cfg.Devices.changed = m.Refresh
	wg.Go(func() { m.cfg.Devices.watch(ctx) })
	wg.Go(func() { m.cfg.Devices.testDevices(ctx) })
	wg.Go(func() { m.cfg.Devices.watchTaken(ctx) })
	if m.cfg.Notices != nil {
		wg.Go(func() { m.watchNotices(ctx) })
	}
	tick := time.NewTicker(inventoryInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			m.readPlatform(ctx)
			m.Refresh()
		case <-ctx.Done():
			return
		}
	}
}

// Changed returns a channel that receives a value after the record has changed. It supports one receiver.
func (m *Monitor) Changed() <-chan struct{} { return m.changed }

// Record returns the current node record. It is shared and must not be modified.
func (m *Monitor) Record() *cluster.Node {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.record
}

// Refresh rebuilds the node record and signals Changed if it differs.
func (m *Monitor) Refresh() {
	m.refreshing.Lock()
	defer m.refreshing.Unlock()
	n := m.fingerprint()
	m.mu.Lock()
	n.CSIInstances = m.csi
	n.Revision = m.record.Revision
	changed := !reflect.DeepEqual(m.record, n)
	if changed {
		n.Revision++
		m.record = n
	}
	m.mu.Unlock()
	if changed {
		select {
		case m.changed <- struct{}{}:
		default:
		}
	}
}

// LowDisk returns the reason why the disk is too full for new allocations, or "" if there is enough space.
func (m *Monitor) LowDisk() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.low
}

// SetLowDisk sets the reason that LowDisk returns and publishes it in the record.
func (m *Monitor) SetLowDisk(reason string) {
	m.mu.Lock()
	m.low = reason
	m.mu.Unlock()
	m.Refresh()
}

// SetCSI publishes the node's CSI plugins in the record. It retains the slice.
func (m *Monitor) SetCSI(instances []*cluster.CSIInstance) {
	m.mu.Lock()
	m.csi = instances
	m.mu.Unlock()
	m.Refresh()
}
