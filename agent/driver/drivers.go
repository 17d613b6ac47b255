package driver

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"sync/atomic"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/proc"
)

// builtin lists the drivers. To add one, implement Driver in driver_NAME.go and add a line here and to sandboxes.
// Before jobs can use the driver, server/jobspec/drivers.go must also list it and validate its config block.
func (d *Drivers) builtin() map[string]Driver {
	return map[string]Driver{
		DriverDocker:  d.containers[DriverDocker],
		DriverExec:    &isolatedExec{d},
		DriverJava:    &java{isolatedExec{d}, findJava()},
		DriverONNX:    &onnx{d},
		DriverPodman:  d.containers[DriverPodman],
		DriverRawExec: &rawExec{d},
	}
}

// Driver names, as used in a task's `driver` field.
const (
	DriverRawExec = "raw_exec"
	DriverExec    = "exec"
	DriverJava    = "java"
	DriverONNX    = "onnx"
	DriverDocker  = "docker"
	DriverPodman  = "podman"
)

// Options configure the drivers of a node.
type Options struct {
	Containers    ContainerPolicy
	HostUsers     grant.List                 // accounts of the host that exec and java tasks may run as
	CDIDirs       []string                   // directories of CDI specifications
	GPUIndexes    func(uuids []string) []int // returns the NVML indexes of GPUs; may be nil
	SimulatedGPUs bool                       // the GPUs compute nothing, so models run on the CPU
	// IdleGPU returns a GPU on which to probe the execution providers. If it is nil, they are not probed.
	IdleGPU func() (ProbeGPU, error)

	RawExec      bool     // enable raw_exec
	CgroupParent string   // parent cgroup of tasks, relative to the cgroup v2 mount; "" for none
	HostPaths    []string // host paths visible to isolated tasks, in addition to the system paths
	Users        IDRange  // user IDs to assign to allocations
	Unisolated   bool     // run workers and model checks even if the host cannot isolate them
	Executable   string   // rxvision binary for workers; "" means the running binary
	WorkerEnv    []string // extra variables for workers, as NAME=value
	ORTLibrary   string   // path of the ONNX Runtime library for workers
	CoreMHz      int64    // clock speed of one host CPU; 0 if unknown
	Spares       int      // number of idle workers to start in advance; see KeepSpares
	SpareDir     string   // directory for spares; must share a file system with the status files
	// CheckDir holds the files of model checks that run without isolation. It must be on the same file system as the
	// cache. The default is os.TempDir.
	CheckDir string
	Cache    *blob.Cache // cache of model artifacts
	Fetch    blob.Fetch
	// Dirs holds the prepared models. If it is nil, none are prepared.
	Dirs *dircache.Cache
	// ModelsChanged is called when cluster.AttrCachedModels may have a new entry. It may be nil.
	ModelsChanged func()
	// CachedData returns the entries of that attribute for the data of tasks, sorted. It may be nil.
	CachedData func() []string

	SpoolDir string // parent of each allocation's proc.Spool; "" for none
	NodeName string // labels the spools

	SharedHost bool  // the agent owns only a part of the host
	Budgeted   bool  // CgroupParent has a proc.Budget
	CPUs       []int // the cores that the agent owns; nil means all

	Engines EngineOptions
	NodeID  string       // marks this agent's containers
	DataDir string       // directory for the lists of pulled images, and for the tasks' models
	Log     *slog.Logger // may be nil
}

// Drivers holds a node's drivers and the host's capabilities.
type Drivers struct {
	opts   Options
	host   proc.Capabilities
	byName map[string]Driver
	checks atomic.Int32 // the checks of models that hold or fetch files
	spares spares
	mounts modelMounts
	shares cacheShares
	guest  guestCopy

	helpers    *helper.Pool
	providers  providers
	containers map[string]*containerDriver
}

// NewDrivers probes the host, which takes about 100 ms, and creates the drivers.
func NewDrivers(ctx context.Context, o Options) *Drivers {
	d := &Drivers{opts: o}
	d.openModelMounts()
	d.openEngines()
	var probes sync.WaitGroup
	probes.Go(func() { d.host = proc.Probe(ctx, o.CgroupParent) })
	d.eachEngine(func(x *containerDriver) { _ = x.probe(ctx, firstProbeTimeout) }) // Fingerprint reports the error
	probes.Wait()
	if err := o.Users.Usable(); err != nil && d.host.Isolation {
		d.host.Isolation = false
		d.host.IsolateReason = err.Error()
	}
	d.helpers = helper.NewPool(d.host, helper.HostLimits())
	d.spares.taken = make(chan struct{}, 1)
	d.byName = d.builtin()
	d.resetProviders()
	return d
}

// Add adds or replaces a driver. It must be called before any task starts.
func (d *Drivers) Add(name string, driver Driver) { d.byName[name] = driver }

// Host returns the features that this machine supports.
func (d *Drivers) Host() proc.Capabilities { return d.host }

// Helpers returns the pool of the processes that read the tasks' files.
func (d *Drivers) Helpers() *helper.Pool { return d.helpers }

// Get returns the named driver.
func (d *Drivers) Get(name string) (Driver, error) {
	driver := d.byName[name]
	if driver == nil {
		return nil, fmt.Errorf("driver %q is not available on this node", name)
	}
	return driver, nil
}

// Fingerprints returns each driver's status by name, and the node attributes. Each working driver sets the attribute
// driver.NAME. The attributes rx.reattach, rx.limits and rx.isolation describe host capabilities, with a reason for
// each missing capability. So do those of the execution providers; see cluster.AttrProvider.
func (d *Drivers) Fingerprints() (map[string]*cluster.DriverInfo, map[string]string) {
	infos := map[string]*cluster.DriverInfo{}
	attrs := map[string]string{}
	for name, driver := range d.byName {
		info := driver.Fingerprint()
		if info.Detected && info.Healthy {
			maps.Copy(attrs, info.Attributes)
			attrs["driver."+name] = "1"
		}
		infos[name] = info
	}
	for name, can := range map[string]struct {
		ok     bool
		reason string
	}{
		"rx.reattach":  {d.host.Reattach, d.host.ReattachReason},
		"rx.limits":    {d.host.Limits, d.host.LimitsReason},
		"rx.isolation": {d.host.Isolation, d.host.IsolateReason},
	} {
		attrs[name] = fmt.Sprint(can.ok)
		if can.reason != "" {
			attrs[name+".reason"] = can.reason
		}
	}
	d.providers.copyTo(attrs)
	if models := d.cachedModels(); models != "" {
		attrs[cluster.AttrCachedModels] = models
	}
	return infos, attrs
}

// healthy returns the status of a working driver. It includes a note if resource limits are not enforced.
func (d *Drivers) healthy(name string) *cluster.DriverInfo {
	info := &cluster.DriverInfo{
		Detected: true, Healthy: true, HealthDescription: "Healthy",
		Attributes: map[string]string{"driver." + name: "true"},
	}
	if !d.host.Limits {
		info.HealthDescription = "Healthy, but CPU and memory limits are not enforced: " + d.host.LimitsReason
	}
	return info
}

func undetected(reason string) *cluster.DriverInfo {
	return &cluster.DriverInfo{HealthDescription: reason, Attributes: map[string]string{}}
}
