//go:build !laptop

package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/agent"
	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/daemon"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/agent/pyenv"
	"github.com/rxvision/rxvision/agent/volume"
	"github.com/rxvision/rxvision/cmd/internal/settings"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/vault"
)

const hostNetworkHelp = "host address that a job's ports can select with host_network, as " +
	"NAME[,cidr=CIDR][,interface=NAME][,reserved_ports=22,8000-8100]; repeatable"

const hostVolumeHelp = "host path that jobs may mount as a volume, as NAME,path=PATH[,read_only=true]; repeatable"

const disableExecHelp = `reject "nomad alloc exec" for all tasks on this node`

// agentFlags holds the flags of the agent command. Most set a field of the Config directly. The method parse converts
// the others.
type agentFlags struct {
	daemon.Config

	meta, hostNetworks          []string
	volumes, volumePaths        []string
	users, ortLibrary, logLevel string
	pythonIndex                 string
	simulatedGPUs               int
	engines                     engineFlags
	networks                    networkFlags
	vault                       vault.Config
}

func newAgent() *cobra.Command {
	var a agentFlags
	cmd := &cobra.Command{
		Use:   "agent",
		Short: "Run an agent, which manages this host's GPUs and allocations",
		Long: `Runs the agent for this host.

With --tls-ca, the agent enrolls using a token from "rxvision node intro". It then renews
its own certificate and provides certificates to the workers that it starts.

If the servers are unreachable, allocations keep running and workers remain reachable
for at least two days.

SIGHUP reloads the CA file and the log level.`,
		Example: "  rxvision agent join 10.0.0.1\n  rxvision agent --config /etc/rxvision/agent",
		Args:    cobra.NoArgs,
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		c := a.Config
		if c.Agent.Log, c.Reload, err = settings.DaemonLogger(cmd, newAgent, a.logLevel); err != nil {
			return err
		}
		if !cmd.Flags().Changed("task-addr") && !cmd.Flags().Changed("address") {
			if c.Agent.Address, err = defaultTaskAddress(cmd.Context(), &c); err != nil {
				return err
			}
		}
		if a.Enrollment.API != "" && !bootstrap.IsOwnAddress(c.Agent.Address) {
			return fmt.Errorf("this host does not have the address %s: correct --task-addr, "+
				"or repeat `rxvision agent join` with --advertise", c.Agent.Address)
		}
		if a.simulatedGPUs > 0 {
			c.Agent.GPUs = gpu.NewSimulated(c.Agent.Name, a.simulatedGPUs, filepath.Join(c.Agent.DataDir, faultDir))
		}
		c.Agent.Version = cli.Version
		c.Agent.ORTLibrary = local.ORTLibrary(a.ortLibrary)
		c.Agent.WorkerEnv = tracing.Environ()
		return daemon.Run(cmd.Context(), c)
	}

	f := cmd.Flags()
	a.addProcessFlags(f)
	a.addNodeFlags(f)
	a.addDriverFlags(f)
	a.addNetworkFlags(f)
	a.addStorageFlags(f)
	a.addSpotFlags(f)
	settings.AddConfig(cmd, func() error { return errors.Join(a.Check(), a.parse()) }, "log-level")
	cmd.AddCommand(newAgentJoin(), newAgentToken(), newGrantVolume(), newAgentRebuild())
	return cmd
}

// defaultTaskAddress returns an address that other hosts can reach, unless the region is on this host's loopback.
func defaultTaskAddress(ctx context.Context, c *daemon.Config) (string, error) {
	isRemote := func(server string) bool { return !bootstrap.IsLoopback(server) }
	if !c.Enrollment.TLS() || !slices.ContainsFunc(c.Agent.Servers, isRemote) {
		return agent.DefaultAddress, nil
	}
	if address := bootstrap.OwnAddress(ctx, c.Agent.Servers); address != "" {
		return address, nil
	}
	return "", errors.New("this host has no route to a server, and no default route: set --task-addr")
}

// addProcessFlags adds the flags for the agent itself, and for its connections to the servers, Consul and Vault.
func (a *agentFlags) addProcessFlags(f *pflag.FlagSet) {
	c := &a.Agent
	f.StringVar(&c.DataDir, "data-dir", filepath.Join(local.DefaultDataDir, "agent"),
		"directory for allocations, artifacts and the agent's state")
	f.StringSliceVar(&c.Servers, "server", []string{local.DefaultRPCAddr},
		"RPC address of a server, as host:port or consul://SERVICE[?dc=DATACENTER]; repeatable")
	f.StringVar(&c.HTTPAddr, "http-addr", local.DefaultAgentAddr, "listen address for metrics, health checks and the API")
	f.BoolVar(&c.StopTasksOnExit, "stop-tasks-on-exit", false,
		"stop all tasks when the agent shuts down (default: tasks keep running)")
	f.StringVar(&a.logLevel, "log-level", "info", "log level: debug, info, warn or error")
	addEnrollmentFlags(f, &a.Enrollment)
	addHTTPSFlags(f, &a.HTTPS, "metrics and health checks")

	a.Consul = bootstrap.Consul{Service: daemon.ConsulService, ForJobs: true}
	f.AddFlagSet(consulFlags(&a.Consul.Config))
	addConsulRegisterFlags(f, &a.Consul, "this agent and the models that it serves")
	f.AddFlagSet(vaultFlags(&a.vault))
}

// addNodeFlags adds the flags that describe the node and its hardware to the scheduler.
func (a *agentFlags) addNodeFlags(f *pflag.FlagSet) {
	c := &a.Agent
	f.StringVar(&c.Name, "name", "", "node name (default: the hostname)")
	f.StringVar(&c.Datacenter, "datacenter", agent.DefaultDatacenter, "datacenter of this node")
	f.StringVar(&c.NodePool, "node-pool", "default", "node pool that this node joins")
	f.StringVar(&c.NodeClass, "node-class", "", "node class, for use in constraints")
	f.StringArrayVar(&a.meta, "meta", nil, "node metadata for use in constraints, as KEY=VALUE; repeatable")
	f.StringVar(&c.NVMLLibrary, "nvml-library", "",
		"path of the NVIDIA Management Library (default: libnvidia-ml.so.1, if installed)")
	f.StringSliceVar(&c.HealthCheckCommand, "health-check-command", nil,
		"comma-separated command and arguments that must exit with 0 before a failed GPU returns to service; "+
			"the command sees only that GPU")
	f.IntSliceVar(&c.XIDs.Ignore, "ignore-xids", nil,
		"additional driver errors (XIDs) that leave a GPU in service, unless the driver asks for a reset")
	f.IntSliceVar(&c.XIDs.Fatal, "fatal-xids", nil, "driver errors (XIDs) that always take a GPU out of service")
	addShareFlags(f, &c.Share)
	f.IntVar(&a.simulatedGPUs, "simulated-gpus", 0, `number of GPUs to simulate, for "rxvision dev"`)
	_ = f.MarkHidden("simulated-gpus") // cannot fail: the flag exists
}

// addDriverFlags adds the flags that control how tasks are run and isolated.
func (a *agentFlags) addDriverFlags(f *pflag.FlagSet) {
	c := &a.Agent
	f.BoolVar(&c.RawExec, "raw-exec", false,
		"enable the raw_exec driver, which runs arbitrary commands without isolation")
	f.BoolVar(&c.DisableRemoteExec, "disable-remote-exec", false, disableExecHelp)
	f.StringVar(&a.users, "task-users", fmt.Sprintf("%d-%d", agent.DefaultUsers.First, agent.DefaultUsers.Last),
		"unused user and group IDs from which allocations get their dedicated users, as FIRST-LAST")
	addGrant(f, &c.HostUsers, "allow-user", "accounts of the host that exec and java tasks may run as")
	f.StringArrayVar(&c.HostPaths, "host-path", nil,
		"host file or directory that exec and onnx tasks may read, besides /bin, /etc, /lib, /sbin and /usr; repeatable")
	f.BoolVar(&c.Unisolated, "allow-unisolated", false,
		"serve and check models even if this host cannot isolate them; a malicious model then has the agent's privileges")
	f.StringVar(&c.Cgroup, "cgroup", agent.DefaultCgroup, `parent cgroup (v2) for tasks, or "none" to disable cgroups`)
	f.StringVar(&a.ortLibrary, "ort-library", "",
		"path of the ONNX Runtime library (default: the one in ../lib, relative to this program)")
	f.IntVar(&c.SpareWorkers, "spare-workers", 1,
		"number of idle workers kept ready to shorten cold starts; each uses about 25 MiB")
	a.engines.add(f)
	f.AddFlagSet(containerPolicyFlags(c))
}

func (a *agentFlags) addNetworkFlags(f *pflag.FlagSet) {
	c := &a.Agent
	f.StringVar(&c.Address, "task-addr", agent.DefaultAddress,
		"IP address on which task ports are bound and advertised; with TLS and a server that is not on loopback, "+
			"the default is this host's address on the route to that server")
	f.StringVar(&c.Address, "address", agent.DefaultAddress, "alias for --task-addr")
	_ = f.MarkHidden("address") // cannot fail: the flag exists
	f.StringArrayVar(&a.hostNetworks, "host-network", nil, hostNetworkHelp)
	addGrant(f, &c.ArtifactNetworks, "allow-artifact-network",
		"loopback, link-local or multicast networks that artifacts and images may come from, such as 127.0.0.0/8")
	f.StringSliceVar(&c.ProxyUsers, "allow-proxy", nil,
		"namespaces whose tasks may use the agent's HTTPS_PROXY and HTTP_PROXY, or * for all (default: none)")
	addGrant(f, &c.CheckNetworks, "allow-check-network",
		"networks that service checks may reach in addition to their allocation's ports, such as 10.0.0.0/8")
	a.networks.add(f)
}

// addStorageFlags adds the flags for volumes, logs and artifacts.
func (a *agentFlags) addStorageFlags(f *pflag.FlagSet) {
	c := &a.Agent
	f.StringArrayVar(&a.volumes, "host-volume", nil, hostVolumeHelp)
	f.StringArrayVar(&a.volumePaths, "allow-volume-path", nil,
		"directory in which a namespace may register volumes, as NAMESPACE=DIRECTORY; * means all namespaces; repeatable")
	f.BoolVar(&c.SpoolLogs, "spool-logs", false,
		"copy the output of tasks, with their labels, to DATA_DIR/spool for the log collector")
	f.Int64Var(&c.MinFreeDiskMB, "min-free-disk-mb", 0,
		"free space in the data directory, in MiB, below which the node accepts no new allocations (default: "+
			"1024 or 5% of the disk, whichever is less)")
	f.Int64Var(&c.CacheBytes, "artifact-cache-bytes", 0,
		"maximum size of the artifact cache, and also of the cache of environments and data, in bytes (default: half of "+
			"the disk, at least 32 GiB; with --reserve-disk, half of that, at most 32 GiB)")
	f.StringVar(&a.pythonIndex, "python-index", "",
		"URL of the index for the Python packages of runs; give one with a password in a file or a variable (default: PyPI)")
	f.StringSliceVar(&c.Python.Channels, "conda-channel", nil,
		"names or URLs of the channels for environment.yml and for other versions of Python (default: conda-forge)")
	f.StringVar(&c.HomeDir, "home-dir", "", `directory of the working directories of raw_exec runs, for "rxvision dev"`)
	_ = f.MarkHidden("home-dir") // cannot fail: the flag exists
	f.Int64Var(&c.ArtifactLimits.MaxBytes, "artifact-max-bytes", artifact.DefaultMaxBytes,
		"maximum size of a job's artifact, both packed and unpacked, in bytes")
	f.IntVar(&c.ArtifactLimits.MaxFiles, "artifact-max-files", artifact.DefaultMaxFiles,
		"maximum number of files in a job's artifact")
	f.DurationVar(&c.ArtifactLimits.Timeout, "artifact-timeout", artifact.DefaultTimeout,
		"time limit for downloading and unpacking a job's artifact")
}

func (a *agentFlags) addSpotFlags(f *pflag.FlagSet) {
	f.BoolVar(&a.Agent.Spot, "spot", false,
		"mark this node as a spot instance, which only runs jobs that opt in with the rx_spot meta key")
	f.StringVar(&a.Spot.Provider, "spot-provider", "",
		"source of spot status and interruption notices: aws, gcp, azure or file (default: none)")
	f.StringVar(&a.Spot.Endpoint, "spot-endpoint", "",
		"base URL of the spot provider's metadata service (default: the provider's standard URL)")
	f.StringVar(&a.Spot.Path, "spot-file", "", "file to watch for an interruption notice, with --spot-provider file")
}

// parse converts the flags that need parsing into settings, and reports all errors together.
func (a *agentFlags) parse() error {
	c := &a.Agent
	var errs []error
	if a.simulatedGPUs != 0 && a.Enrollment.TLS() {
		errs = append(errs, errors.New("GPUs can be simulated only under `rxvision dev --simulate-gpus`"))
	}
	if _, err := fmt.Sscanf(a.users, "%d-%d", &c.Users.First, &c.Users.Last); err != nil {
		errs = append(errs, fmt.Errorf("--task-users %q: want FIRST-LAST, two user IDs", a.users))
	}
	errs = append(errs, c.ArtifactNetworks.CheckNetworks("allow-artifact-network"),
		grant.CheckNamespaces("allow-proxy", c.ProxyUsers),
		c.CheckNetworks.CheckNetworks("allow-check-network"), driver.CheckHostUsers(c.HostUsers))

	var err error
	c.HostNetworks, err = node.ParseHostNetworks(a.hostNetworks)
	errs = append(errs, err)
	c.Vault, err = bootstrap.ResolveVault(a.vault)
	errs = append(errs, err)
	c.Network, err = a.networks.config()
	errs = append(errs, err)
	c.Engines, err = a.engines.options()
	errs = append(errs, err)
	c.Volumes, err = volume.ParseConfig(a.volumes, a.volumePaths)
	errs = append(errs, err)

	if err := pyenv.CheckChannels(c.Python.Channels); err != nil {
		errs = append(errs, fmt.Errorf("--conda-channel: %w", err))
	}
	if c.Python.Index, err = pyenv.ParseIndex(a.pythonIndex); err != nil {
		errs = append(errs, fmt.Errorf("--python-index: %w", err))
	}

	c.Meta = map[string]string{}
	for _, kv := range a.meta {
		k, v, ok := strings.Cut(kv, "=")
		if !ok || k == "" {
			errs = append(errs, fmt.Errorf("--meta %q: want KEY=VALUE", kv))
		}
		c.Meta[k] = v
	}
	return errors.Join(errs...)
}

// parseNetworks parses values as CIDR networks and appends them to list. Errors name the given flag.
func parseNetworks(list *[]netip.Prefix, flag string, values []string) error {
	var errs []error
	for _, v := range values {
		prefix, err := netip.ParsePrefix(v)
		if err != nil {
			errs = append(errs, fmt.Errorf("--%s %q: want a network in CIDR notation, such as 127.0.0.0/8", flag, v))
		}
		*list = append(*list, prefix)
	}
	return errors.Join(errs...)
}

func newAgentRebuild() *cobra.Command {
	var dir string
	cmd := &cobra.Command{
		Use:   "rebuild",
		Short: "Recover an agent whose state file is corrupt",
		Long: `Stops any tasks left running by a stopped agent and moves the corrupt state file aside.
Allocation directories and cached models are kept.

Start the agent afterwards. It rejoins as the same node and runs its tasks again.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			moved, stopped, err := agent.Rebuild(cmd.Context(), dir)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(),
				"Stopped %d tasks. Start the agent, and delete %s once the agent is healthy.\n", stopped, moved)
			return err
		},
	}
	cmd.Flags().StringVar(&dir, "data-dir", filepath.Join(local.DefaultDataDir, "agent"), "data directory of the agent")
	return cmd
}
