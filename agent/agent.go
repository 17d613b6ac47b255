package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/csi"
	"github.com/rxvision/rxvision/agent/dataset"
	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/discovery"
	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/agent/uplink"
	"github.com/rxvision/rxvision/agent/volume"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/fleet/dial"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
)

// Agent manages one host. It wires together the subpackages, which do the actual work. Create it with New, then call
// Run once.
type Agent struct {
	cfg       Config
	log       *slog.Logger
	process   *diag.Process
	nodeID    string
	allocRoot string
	runRoot   string
	spoolRoot string

	owned       ownership
	budgetError atomic.Pointer[string] // see unenforced

	store    *store.DB
	holder   *pki.Holder // manages the node's certificate; nil without TLS
	uplink   *uplink.Client
	tokens   *hook.Tokens
	cache    *blob.Cache
	dirs     *dircache.Cache
	ledger   *disk.Ledger
	gpus     gpu.Source
	devices  *node.Devices
	volumes  *volume.Manager
	csi      *csi.Manager
	numa     node.NUMA
	drivers  *driver.Drivers
	networks *network.Manager
	node     *node.Monitor
	consul   *consul.Registry // nil if Consul is disabled
	hooks    *hook.Services
	allocs   *runner.Manager
	metrics  *metrics
	listener net.Listener

	consulReader *consul.Reader // nil if Consul is disabled
}

// New opens the data directory, probes the host and listens on HTTPAddr. It fails if the data directory or the port
// is already in use.
func New(ctx context.Context, cfg Config) (_ *Agent, err error) {
	if err := cfg.defaults(); err != nil {
		return nil, fmt.Errorf("agent configuration: %w", err)
	}
	process := diag.New(cfg.Log)
	cfg.Log = process.Logger()
	a := &Agent{
		cfg:       cfg,
		process:   process,
		gpus:      cfg.GPUs,
		allocRoot: filepath.Join(cfg.DataDir, "alloc"),
		runRoot:   filepath.Join(cfg.DataDir, "run"),
		spoolRoot: filepath.Join(cfg.DataDir, "spool"),
		metrics:   newMetrics(),
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, a.close())
		}
	}()
	revision, err := a.openState()
	if err != nil {
		return nil, err
	}
	a.log = cfg.Log.With("node", a.nodeID)
	host := node.ReadHost(cfg.DataDir)
	if cfg.Share.limitsCPU() { // a lower reading would shrink the share
		if err := host.KeepCoreMHz(a.store); err != nil {
			return nil, err
		}
	}
	if err := a.openShare(host); err != nil {
		return nil, err
	}
	if err := a.openUplink(revision); err != nil {
		return nil, err
	}
	if a.volumes, err = volume.Open(cfg.DataDir, cfg.Volumes); err != nil {
		return nil, err
	}
	a.numa = node.ReadNUMA(cmp.Or(cfg.CPUDir, node.DefaultCPUDir), a.owned.cpus)
	if err := a.openNetworks(); err != nil {
		return nil, err
	}
	if err := a.openDrivers(ctx, host); err != nil {
		return nil, err
	}
	if cfg.HTTPAddr != "none" {
		if a.listener, err = net.Listen("tcp", cfg.HTTPAddr); err != nil {
			return nil, fmt.Errorf("agent HTTP address %s: %w (choose another one)", cfg.HTTPAddr, err)
		}
		if cfg.HTTPTLS != nil {
			a.listener = tls.NewListener(a.listener, cfg.HTTPTLS)
		}
	}
	if err := a.openNode(ctx, host, revision); err != nil {
		return nil, err
	}
	if err := a.openConsul(ctx); err != nil {
		return nil, err
	}
	if err := a.openCSI(); err != nil {
		return nil, err
	}
	a.createManager(host)
	if err := a.openTemplates(); err != nil {
		return nil, err
	}
	collector := &nodeCollector{allocs: a.allocs, node: a.node, gpus: a.gpus, devices: a.devices, stuck: &a.hooks.Stuck}
	if err := a.metrics.register(cfg.Metrics, collector, a.uplink.Pending); err != nil {
		return nil, err
	}
	if err := a.registerHealth(); err != nil {
		return nil, err
	}
	a.exposeMetrics()
	return a, nil
}

// openState opens the data directory and returns the first revision number for this agent process's updates.
func (a *Agent) openState() (revision uint64, err error) {
	for _, dir := range []string{a.cfg.DataDir, a.allocRoot} {
		if err := os.MkdirAll(dir, 0o711); err != nil { // tasks that run as other users must be able to traverse it
			return 0, fmt.Errorf("agent data directory: %w", err)
		}
	}
	if a.store, err = store.Open(filepath.Join(a.cfg.DataDir, stateFile)); err != nil {
		return 0, err
	}
	if a.nodeID, err = a.store.NodeID(knownNodeID(a.cfg.DataDir)); err != nil {
		return 0, err
	}
	if err = saveNodeID(a.cfg.DataDir, a.nodeID); err != nil {
		return 0, err
	}
	run, err := a.store.NextRun(time.Now())
	if err != nil {
		return 0, err
	}
	return cluster.Revision(run, 0), nil
}

func (a *Agent) openUplink(revision uint64) (err error) {
	if a.cfg.Identity != nil {
		if a.holder, err = a.cfg.Identity(a.nodeID, a.cfg.Name); err != nil {
			return err
		}
	}
	epoch, err := dial.OpenEpoch(a.cfg.DataDir, a.log)
	if err != nil {
		return err
	}
	a.uplink = uplink.New(uplink.Config{
		Servers: a.cfg.FindServers, DialOptions: a.cfg.DialOptions, Holder: a.holder, Epoch: epoch,
		Revision: revision, Connected: a.metrics.connected, Log: a.log,
	})
	a.tokens = &hook.Tokens{Dir: a.runRoot, Sign: a.uplink.SignIdentity, API: a.uplink.API(), Log: a.log}
	return nil
}

func (a *Agent) openDrivers(ctx context.Context, host node.Host) (err error) {
	cfg := &a.cfg
	a.cache, err = blob.OpenCache(filepath.Join(cfg.DataDir, "artifacts"), a.owned.cacheBytes, a.log, cfg.Metrics)
	if err != nil {
		return err
	}
	if a.dirs, err = dircache.Open(filepath.Join(cfg.DataDir, "cache"), a.owned.cacheBytes, a.log); err != nil {
		return err
	}
	if a.ledger, err = disk.Open(a.allocRoot, cfg.MinFreeDiskMB<<20, a.log); err != nil {
		return err
	}
	a.dirs.Reserve = a.ledger.Reserve
	var spoolDir string
	if cfg.SpoolLogs {
		spoolDir = a.spoolRoot
	}
	cfg.Engines.Firewall = driver.Firewall{
		LinkPrefix: network.EngineLinkPrefix, Guard: a.networks.GuardEngine, Problem: a.networks.FirewallProblem(),
	}
	cfg.Engines.MayPull = a.mayPull
	_, simulated := cfg.GPUs.(*gpu.Simulated)
	a.drivers = driver.NewDrivers(ctx, driver.Options{
		RawExec: cfg.RawExec, CgroupParent: cfg.Cgroup, Containers: cfg.Containers, CDIDirs: cfg.CDIDirs,
		GPUIndexes: func(uuids []string) []int { return a.devices.Indexes(uuids) }, // openNode sets a.devices later
		HostPaths:  cfg.HostPaths, Users: cfg.Users, HostUsers: cfg.HostUsers, Unisolated: cfg.Unisolated,
		Executable: cfg.Executable, WorkerEnv: cfg.WorkerEnv, ORTLibrary: cfg.ORTLibrary, CoreMHz: host.CoreMHz(),
		Spares: cfg.SpareWorkers, SpareDir: filepath.Join(a.runRoot, "spare"),
		CheckDir: cfg.DataDir, Cache: a.cache, Fetch: a.uplink.Fetch, ModelsChanged: func() { a.node.Refresh() },
		CachedData: func() []string { return dataset.Keys(a.dirs) }, Dirs: a.dirs,
		SharedHost: a.owned.partial, Budgeted: a.owned.limited(), CPUs: a.owned.pinned,
		IdleGPU: a.idleGPU, SpoolDir: spoolDir, NodeName: cfg.Name, SimulatedGPUs: simulated,
		Engines: cfg.Engines, NodeID: a.nodeID, DataDir: cfg.DataDir, Log: a.log,
	})
	if cfg.Drivers != nil {
		cfg.Drivers(a.drivers)
	}
	return nil
}

// idleGPU implements driver.Options.IdleGPU.
func (a *Agent) idleGPU() (g driver.ProbeGPU, err error) {
	g.ID, g.Nodes, err = gpu.Idlest(a.gpus)
	if errors.Is(err, gpu.ErrNoDevices) {
		err = driver.ErrNoGPU
	}
	return g, err
}

// gpusIdle implements hook.Services.GPUsIdle. A GPU that cannot be measured counts as busy.
func (a *Agent) gpusIdle(uuids []string) bool {
	stats := a.devices.Stats()
	return !slices.ContainsFunc(uuids, func(id string) bool {
		percent := stats[id].GPUPercent
		return percent == nil || *percent > 0
	})
}

// gpuUse implements hook.Services.GPUUse.
func (a *Agent) gpuUse(uuids []string) (percent, memoryMiB int64, ok bool) {
	stats := a.devices.Stats()
	for _, id := range uuids {
		s := stats[id]
		if s.GPUPercent == nil || s.UsedMiB == nil {
			return 0, 0, false
		}
		percent += *s.GPUPercent
		memoryMiB += *s.UsedMiB
	}
	return percent / int64(max(1, len(uuids))), memoryMiB, true
}

// mayPull applies the rules for artifacts to an image registry. It also reports whether every namespace passes them.
func (a *Agent) mayPull(ctx context.Context, namespace, registry string) (all bool, err error) {
	targets, err := egress.ResolveRegistry(ctx, registry)
	if err != nil {
		return false, err
	}
	const stranger = "" // no grant or policy can name it
	return a.egressRules(stranger).MayFetch(targets) == nil, a.egressRules(namespace).MayFetch(targets)
}

// egressRules returns the rules for a namespace's downloads.
func (a *Agent) egressRules(namespace string) egress.Rules {
	allowed := a.cfg.ArtifactNetworks.Networks(namespace)
	return egress.Rules{Namespace: namespace, Allowed: allowed, Policy: a.networks.MayConnect}
}

func (a *Agent) openNetworks() (err error) {
	o := network.Options{
		Config: a.cfg.Network, Dir: filepath.Join(a.cfg.DataDir, "network"), NodeID: a.nodeID, Log: a.log,
		FirstUser: a.cfg.Users.First, LastUser: a.cfg.Users.Last,
		AllAddresses: !slices.ContainsFunc(a.cfg.HostNetworks, func(n cluster.HostNetwork) bool {
			return n.Name != cluster.DefaultHostNetwork
		}),
	}
	if a.cfg.Consul != nil { // openConsul sets a.consul later
		o.Forwards = map[int]func(context.Context) (net.Conn, error){
			hook.ConsulHTTPPort: func(ctx context.Context) (net.Conn, error) { return a.consul.DialHTTP(ctx) },
			hook.ConsulGRPCPort: func(ctx context.Context) (net.Conn, error) { return a.consul.DialGRPC(ctx) },
		}
	}
	a.networks, err = network.Open(o)
	return err
}

func (a *Agent) openNode(ctx context.Context, host node.Host, revision uint64) (err error) {
	cfg := &a.cfg
	a.devices, err = node.NewDevices(node.DeviceConfig{
		Source: a.gpus, HealthCheckCommand: cfg.HealthCheckCommand, SelfTestAfter: cfg.SelfTestAfter,
		SelfTests: a.metrics.selfTests, Store: a.store, Log: a.log,
	})
	if err != nil {
		return err
	}
	a.node, err = node.NewMonitor(ctx, node.Config{
		ID: a.nodeID, Name: cfg.Name, Datacenter: cfg.Datacenter, NodePool: cfg.NodePool, NodeClass: cfg.NodeClass,
		Meta: cfg.Meta, Address: cfg.Address, Interface: cfg.Interface, HostNetworks: cfg.HostNetworks, Version: cfg.Version,
		Owned: a.owned.Owned, Share: a.shareAttributes,
		Spot: cfg.Spot, Notices: cfg.Notices, Revision: revision, AllocDir: a.allocRoot, HostVolumes: a.volumes.Static(),
		Consul: cfg.Consul != nil, Vault: cfg.Vault != nil,
		Host: host, Devices: a.devices, Drivers: a.drivers, Store: a.store, Log: a.log,
		Networks: a.networks.Attributes, NUMA: a.numa, Platform: cfg.Platform,
		HTTPAddr: a.HTTPAddr(),
	})
	return err
}

// consulDetectTimeout limits how long an unresponsive Consul agent delays startup.
const consulDetectTimeout = 2 * time.Second

// openConsul creates the Consul registry and looks for the local Consul agent. Doing this at startup ensures that the
// first node record sent to the servers already has the Consul attributes.
func (a *Agent) openConsul(ctx context.Context) (err error) {
	if a.cfg.Consul == nil {
		return nil
	}
	settings := *a.cfg.Consul
	settings.IdentityToken = a.tokens.Token
	if a.consul, err = consul.NewRegistry(settings, a.nodeID, a.node, a.log); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, consulDetectTimeout)
	defer cancel()
	a.consul.Detect(ctx)
	return nil
}

func (a *Agent) openCSI() (err error) {
	a.csi, err = csi.Open(csi.Config{
		Dir: filepath.Join(a.cfg.DataDir, "csi"), Notes: fileNotes(a.cfg.DataDir), Attached: a.uplink.AttachedVolume,
		Active:     func(id string) bool { return a.allocs.Unfinished(id) }, // createManager sets a.allocs later
		Suspending: func() bool { return a.allocs.Suspending() },
		Publish:    a.node.SetCSI, Log: a.log,
	})
	return err
}

func (a *Agent) createManager(host node.Host) {
	cfg := &a.cfg
	a.hooks = &hook.Services{
		Region:       cfg.Region,
		Record:       a.node.Record,
		DeviceNodes:  a.devices.Nodes,
		VolumePath:   a.volumes.Path,
		Drivers:      a.drivers,
		Cores:        hook.NewCorePool(a.owned.cpus, a.numa),
		Disk:         a.ledger,
		Egress:       a.egressRules,
		ProxyUsers:   cfg.ProxyUsers,
		CSI:          a.csi,
		Helpers:      a.drivers.Helpers(),
		Checkpoint:   a.uplink.Checkpoint,
		Data:         dataset.NewFetcher(a.dirs),
		Cache:        a.dirs,
		CacheChanged: a.node.Refresh,
		HomeDir:      cmp.Or(cfg.HomeDir, filepath.Join(cfg.DataDir, "home")),
		Python:       cfg.Python,
		GPUsIdle:     a.gpusIdle,
		GPUUse:       a.gpuUse,
		Downloader: &artifact.Downloader{
			Limits: cfg.ArtifactLimits, Networks: cfg.ArtifactNetworks, Host: a.drivers.Host(), Policy: a.networks.MayConnect,
			KnownHosts: filepath.Join(os.Getenv("HOME"), ".ssh", "known_hosts"), Cache: artifact.NewCache(a.cache, a.log),
			CountMemory: a.drivers.Helpers().Count,
		},
	}
	if a.owned.limited() || a.owned.wasLimited {
		a.hooks.Cores.Repin()
	}
	_, a.hooks.SimulatedGPUs = cfg.GPUs.(*gpu.Simulated)
	a.hooks.API = nodeAPI{a.nodeID, a.tokens.API}
	a.hooks.Tokens = a.tokens
	a.hooks.HasMLflow = a.uplink.HasMLflow
	a.hooks.ListenIn = network.ListenIn
	a.hooks.IdentityToken = a.tokens.Token
	if a.consul != nil {
		a.hooks.Mesh = a.consul
		a.hooks.ClaimName = a.uplink.ClaimConsulName
		a.hooks.ConsulLogout = a.consul.Logout
		a.hooks.ConsulLogin = func(ctx context.Context, allocID, task, name string) (string, error) {
			return a.consul.Login(ctx, consul.Identity{AllocID: allocID, Task: task, Name: name})
		}
	}
	if a.holder != nil {
		a.hooks.Certifier = &hook.Certifier{NodeID: a.nodeID, Holder: a.holder, Sign: a.uplink.SignWorker, Log: a.log}
	}
	services := discovery.Config{
		Consul: a.consul, Claim: a.uplink.ClaimConsulName, Address: cfg.Address, AllowedNetworks: cfg.CheckNetworks,
		Policy: a.networks.MayConnect,
	}
	if cfg.ConsulModels {
		services.ModelMeta = consul.PlatformMeta(cfg.Region, cfg.Version)
	}
	a.allocs = runner.NewManager(runner.Config{
		AllocDir: a.allocRoot, RunDir: a.runRoot, CoreMHz: host.CoreMHz(),
		KeepAllocs: cfg.KeepAllocs, Users: cfg.Users, Networks: a.networks, Share: a.runnerShare(),
		Store: a.store, Drivers: a.drivers, Hooks: a.hooks, Node: a.node, GPUs: a.devices,
		Services: services,
		Reporter: a.uplink, PreviousDisk: a.uplink.PreviousDisk, Restarts: a.metrics.restarts, Log: a.log,
	})
}

// NodeID returns the node's ID, which is stable for the lifetime of the data directory.
func (a *Agent) NodeID() string { return a.nodeID }

// HTTPAddr returns the address that serves /metrics and /health, or "" if there is no listener.
func (a *Agent) HTTPAddr() string {
	if a.listener == nil {
		return ""
	}
	return a.listener.Addr().String()
}

// Run recovers the tasks that a previous agent left running, serves until stop is canceled, and closes the agent.
// Tasks keep running afterwards, unless Config.StopTasksOnExit is set or the host is shutting down.
func (a *Agent) Run(stop context.Context) error {
	ctx, cancel := context.WithCancel(context.WithoutCancel(stop)) // a drain needs the whole agent
	defer cancel()
	if err := a.allocs.Start(); err != nil {
		return errors.Join(err, a.close())
	}
	a.drivers.SweepModels(a.allocs.Unfinished)
	var wg sync.WaitGroup
	if a.listener != nil {
		wg.Go(func() { a.serveHTTP(ctx) })
	}
	if a.holder != nil {
		wg.Go(func() { _ = a.holder.Run(ctx) }) // never fails
	}
	if a.owned.limited() {
		wg.Go(func() { a.keepBudget(ctx) })
	}
	spools := &spoolSweeper{dir: a.spoolRoot, unfinished: a.allocs.Unfinished, log: a.log}
	wg.Go(func() { spools.run(ctx) })
	space := &diskWatcher{
		ledger: a.ledger, node: a.node, allocs: a.allocs,
		spools: spools, cache: a.cache, dirs: a.dirs, store: a.store, log: a.log,
	}
	wg.Go(func() { space.watchSpace(ctx) })
	wg.Go(func() { a.node.Run(ctx, a.allocs) })
	wg.Go(func() { a.allocs.RunGC(ctx) })
	wg.Go(func() { a.networks.Run(ctx, a.node.Refresh) })
	wg.Go(func() { a.csi.Run(ctx) })
	wg.Go(func() { a.drivers.WatchProviders(ctx, a.node.Refresh) })
	wg.Go(func() { a.drivers.KeepSpares(ctx, a.log) })
	wg.Go(func() { a.drivers.WatchEngines(ctx, a.node.Refresh, a.allocs.Runs) })

	// The stream and the Consul registry outlive ctx so that they can report the tasks that stop with the agent.
	streaming, stopStream := context.WithCancel(context.Background())
	calls := &callHandler{
		allocs: a.allocs, node: a.node, drivers: a.drivers, volumes: a.volumes, version: a.cfg.Version,
		csi: a.csi, process: a.process, disableExec: a.cfg.DisableRemoteExec,
	}
	wg.Go(func() { a.uplink.Run(streaming, uplink.Local{Node: a.node, Allocs: a.allocs, Handle: calls.handle}) })
	if v := a.hooks.Sources.Vault; v != nil {
		wg.Go(func() { v.Run(streaming, a.node.SetVault) })
	}
	if a.consul != nil {
		wg.Go(func() { a.consul.Run(streaming) })
	}

	<-stop.Done()
	shutdown := a.cfg.HostShuttingDown != nil && a.cfg.HostShuttingDown()
	if shutdown {
		a.drainForShutdown()
	}
	cancel()
	if shutdown || a.cfg.StopTasksOnExit {
		a.suspendAll()
	} else {
		a.uplink.AnnounceRestart(finalAckTimeout)
	}
	stopStream()
	wg.Wait() // wait before closing the manager, because the stream can still start allocations
	return a.close()
}

// suspendAll stops all tasks and waits briefly for their status to reach a server. The next agent starts them again.
func (a *Agent) suspendAll() {
	a.allocs.Suspend()
	deadline := time.Now().Add(finalAckTimeout)
	for a.uplink.Pending() > 0 && time.Now().Before(deadline) && a.uplink.Connected() {
		time.Sleep(10 * time.Millisecond)
	}
}

// finalAckTimeout limits the wait for the last status update to be acknowledged.
const finalAckTimeout = 2 * time.Second

// close releases everything that New acquired.
func (a *Agent) close() error {
	if a.allocs != nil {
		a.allocs.Close()
	}
	a.closeTemplates()
	if a.networks != nil {
		a.networks.Close()
	}
	var errs []error
	if a.listener != nil {
		if err := a.listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if a.uplink != nil {
		a.uplink.Close()
	}
	if a.gpus != nil {
		errs = append(errs, a.gpus.Close())
	}
	if a.cache != nil {
		errs = append(errs, a.cache.Close())
	}
	if a.dirs != nil {
		a.dirs.Close()
	}
	if a.ledger != nil {
		a.ledger.Close()
	}
	if a.store != nil {
		errs = append(errs, a.store.Close())
	}
	return errors.Join(errs...)
}
