package agent

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/agent/pyenv"
	"github.com/rxvision/rxvision/agent/spot"
	"github.com/rxvision/rxvision/agent/volume"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/vault"
)

// Default values for Config.
const (
	DefaultDatacenter = "dc1"
	DefaultRegion     = "global"
	DefaultAddress    = "127.0.0.1"
	DefaultHTTPAddr   = "127.0.0.1:7656"
	DefaultCacheBytes = 32 << 30
	// DefaultCgroup is the parent cgroup of all tasks, relative to the cgroup v2 mount.
	DefaultCgroup = "rxvision.slice"
	// DefaultKeepAllocs is the number of finished allocations whose directories are kept.
	DefaultKeepAllocs = 50
)

// DefaultUsers is the range from which each allocation gets a dedicated user ID. Nomad uses the same range.
var DefaultUsers = driver.IDRange{First: 80000, Last: 89999}

// Config configures an Agent. Empty fields take the defaults above.
type Config struct {
	DataDir  string      // holds state.db, artifacts/, alloc/, run/ and spool/; one agent at a time
	Servers  []string    // host:port of the servers' gRPC listeners
	HTTPAddr string      // address for /metrics and /health; "none" disables the listener
	HTTPTLS  *tls.Config // TLS configuration for HTTPAddr; nil means plaintext

	// FindServers replaces Servers if the addresses can change. It must not block.
	FindServers func() []string

	Name       string // node name; defaults to the hostname
	Region     string
	Datacenter string
	NodePool   string
	NodeClass  string
	Meta       map[string]string
	Address    string // IP address on which task ports are bound and advertised
	Interface  string // network interface of Address; informational
	Version    string // program version; informational

	HostNetworks []cluster.HostNetwork // additional addresses for task ports; see node.ParseHostNetworks

	Share         Share
	MinFreeDiskMB int64 // free space required in DataDir for new allocations; 0 means min(1024, 5% of the disk)

	CPUDir string // describes the NUMA topology; "" means node.DefaultCPUDir

	RawExec      bool           // enable raw_exec
	Cgroup       string         // "none" disables cgroups
	HostPaths    []string       // host paths visible to isolated tasks, in addition to the system paths
	Users        driver.IDRange // user IDs to assign, one per allocation
	HostUsers    grant.List     // accounts of the host that exec and java tasks may run as
	Unisolated   bool           // run workers even if the host cannot isolate them
	Executable   string         // worker executable; "" means this program
	WorkerEnv    []string       // extra environment variables for workers, as NAME=value
	ORTLibrary   string         // ONNX Runtime library for workers
	SpareWorkers int            // number of idle workers to start in advance
	CacheBytes   int64          // size limit of the artifact cache, and of that for workspaces
	KeepAllocs   int
	// HomeDir holds the working directories of raw_exec tasks with a workspace. It must be on the file system of DataDir.
	// The agents of one host may share it. The default is DataDir/home.
	HomeDir string
	Python  pyenv.Sources // of the packages for rx_python
	// ArtifactNetworks lists loopback, link-local or multicast networks that artifacts and images may come from.
	ArtifactNetworks grant.List
	// ProxyUsers lists the namespaces whose tasks may use the proxy in the agent's environment, or *.
	ProxyUsers     []string
	ArtifactLimits artifact.Limits
	// StopTasksOnExit stops all tasks when Run's context is canceled; the next agent starts them again. By default they
	// keep running.
	StopTasksOnExit bool
	// HostShuttingDown is called when Run's context is canceled. If it reports true, the agent drains the node before it
	// exits. It may be nil.
	HostShuttingDown func() bool
	// SpoolLogs copies the output of tasks to DataDir/spool, from where a log collector ships it.
	SpoolLogs bool
	// DisableRemoteExec rejects `alloc exec`. It does not affect script checks.
	DisableRemoteExec bool

	Containers driver.ContainerPolicy
	CDIDirs    []string // directories of the CDI specifications that describe GPUs for containers
	Volumes    volume.Config
	Network    network.Config

	Consul        *consul.Config // nil disables Consul
	Vault         *vault.Config  // nil disables Vault
	ConsulModels  bool           // register the served models in Consul
	CheckNetworks grant.List     // networks that service checks may reach, in addition to their allocation's ports

	Engines driver.EngineOptions // the zero value disables containers

	Spot     bool          // the machine may be reclaimed at short notice
	Notices  spot.Provider // source of interruption notices; may be nil
	Platform spot.Platform // source of the cloud's node attributes; may be nil

	// HealthCheckCommand must exit with status 0 before a failed device is returned to service. The command sees only
	// that device. If no command is set, only the NVML self-test applies.
	HealthCheckCommand []string
	SelfTestAfter      time.Duration // 0 means node.DefaultSelfTestAfter
	XIDs               gpu.XIDRules

	// Identity returns the pki.Holder that manages the node's certificate. If Identity is set, all connections use mTLS
	// and workers get certificates too. Otherwise connections use plaintext.
	Identity func(nodeID, name string) (*pki.Holder, error)

	GPUs        gpu.Source        // nil means NVML, if available; Share.GPUs does not filter another source
	NVMLLibrary string            // "" means the installed library
	DialOptions []grpc.DialOption // added to every connection: TLS, keep-alive
	Log         *slog.Logger
	Metrics     *prometheus.Registry // nil means a private registry

	// Drivers lets tests replace or add drivers.
	Drivers func(*driver.Drivers)
}

func (c *Config) defaults() error {
	set := func(s *string, v string) {
		if *s == "" {
			*s = v
		}
	}
	set(&c.HTTPAddr, DefaultHTTPAddr)
	set(&c.Region, DefaultRegion)
	set(&c.Datacenter, DefaultDatacenter)
	set(&c.NodePool, cluster.DefaultNodePool)
	set(&c.Address, DefaultAddress)
	set(&c.Cgroup, DefaultCgroup)
	if c.Cgroup == "none" {
		c.Cgroup = ""
	}
	if c.Users == (driver.IDRange{}) {
		c.Users = DefaultUsers
	}
	if c.Name == "" {
		name, err := os.Hostname()
		if err != nil {
			return fmt.Errorf("no node name given and cannot read the hostname: %w", err)
		}
		c.Name = name
	}
	if c.SelfTestAfter == 0 {
		c.SelfTestAfter = node.DefaultSelfTestAfter
	}
	if c.KeepAllocs == 0 {
		c.KeepAllocs = DefaultKeepAllocs
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Metrics == nil {
		c.Metrics = prometheus.NewRegistry()
	}
	var errs []error
	if c.DataDir == "" {
		errs = append(errs, errors.New("no data directory given (DataDir)"))
	}
	dir, err := filepath.Abs(c.DataDir)
	c.DataDir = dir
	errs = append(errs, err)
	if fixed := c.Servers; c.FindServers == nil {
		c.FindServers = func() []string { return fixed }
		if len(fixed) == 0 {
			errs = append(errs, errors.New("no server given (Servers)"))
		}
	}
	if c.Users.First < 1 || c.Users.Last < c.Users.First || c.Users.Last > math.MaxInt32 {
		errs = append(errs, fmt.Errorf("invalid task user range %d-%d: use a range of unused user IDs such as %d-%d",
			c.Users.First, c.Users.Last, DefaultUsers.First, DefaultUsers.Last))
	}
	if net.ParseIP(c.Address) == nil {
		errs = append(errs, fmt.Errorf("address %q is not an IP address", c.Address))
	}
	return errors.Join(errs...)
}
