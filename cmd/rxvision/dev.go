//go:build !laptop

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/agent"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/vault"
	"github.com/rxvision/rxvision/server"
)

// devConfig holds the settings of the dev command.
type devConfig struct {
	dataDir                                 string
	http, rpc, raft, agentHTTP, gatewayAddr string
	gatewayRPC                              string // "" for none
	ortLibrary, nvmlLibrary, logLevel       string
	hostNetworks                            []string
	demo                                    bool
	agentArgs                               []string // passed to the agent unchanged
	serverArgs                              []string // passed to the server unchanged
	features                                feast.Config
	hostVolumes                             []string
	python                                  string
	disableExec, enableDebug                bool
	simulate                                simulation
	stop                                    bool

	mlflow        bool
	mlflowProgram string
	proxy         server.MLflowConfig
}

func newDev() *cobra.Command {
	var c devConfig
	var node agent.Config
	policy := containerPolicyFlags(&node)
	var engines engineFlags
	engines.add(policy)
	new(networkFlags).add(policy)
	var catalog consul.Config
	catalogFlags := consulFlags(&catalog)
	var secrets vault.Config
	catalogFlags.AddFlagSet(vaultFlags(&secrets))
	auditing := server.DefaultConfig().Audit
	auditSet := auditFlags(&auditing)
	c.proxy = server.DefaultConfig().MLflow
	proxyFlags := pflag.NewFlagSet("mlflow", pflag.ContinueOnError)
	addMLflowFlags(proxyFlags, &c.proxy)
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run the whole platform on this machine",
		Long: `Runs a server, an agent and a gateway as separate processes, and restarts them if they exit.
Ctrl-C stops everything. Jobs, models and history are kept for the next run.

If dev itself is killed, its processes keep running. Run "rxvision dev" again to take them
over, or "rxvision dev --stop" to stop them.`,
		Example: "  rxvision dev --demo\n  rxvision dev --simulate-gpus 2x4",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			dir, err := filepath.Abs(c.dataDir)
			if err != nil {
				return err
			}
			c.dataDir = dir
			grantToAll(&node.Containers)
			c.agentArgs = listArgs(policy)
			args, err := changedArgs(catalogFlags, &catalog.TokenFile, &catalog.TemplateTokenFile, &catalog.CAFile,
				&catalog.CertFile, &catalog.KeyFile, &secrets.CAFile, &secrets.CertFile, &secrets.KeyFile)
			if err != nil {
				return err
			}
			c.agentArgs = append(c.agentArgs, args...)
			if err := c.usePython(cmd.Context()); err != nil {
				return err
			}
			if err := local.UseOwnIndex(cli.EnvName("python-index")); err != nil {
				return err
			}
			if err := auditing.Check(); err != nil {
				return err
			}
			if auditing.File != "" {
				if auditing.File, err = filepath.Abs(auditing.File); err != nil {
					return err
				}
			}
			c.serverArgs = listArgs(auditSet)
			if args, err = changedArgs(proxyFlags, &c.proxy.CAFile, &c.proxy.PasswordFile); err != nil {
				return err
			}
			c.serverArgs = append(c.serverArgs, args...)
			if err := c.resolveMLflow(); err != nil {
				return err
			}
			for i, file := range c.features.Files {
				if c.features.Files[i], err = filepath.Abs(file); err != nil {
					return err
				}
			}
			dropDefaultRPCAddr(c.gatewayAddr, &c.gatewayRPC, cmd.Flags().Changed("gateway-grpc-addr"))
			return runDev(cmd.Context(), c, cmd.OutOrStdout())
		},
	}
	f := cmd.Flags()
	f.StringVar(&c.dataDir, "data-dir", local.DefaultDataDir, "directory for all persistent data")
	f.StringVar(&c.http, "http-addr", local.DefaultHTTPAddr,
		"listen address of the HTTP API (the address in $NOMAD_ADDR)")
	f.StringVar(&c.rpc, "rpc-addr", local.DefaultRPCAddr, "listen address for agents and gateways")
	f.StringVar(&c.raft, "raft-addr", local.DefaultRaftAddr, "listen address for Raft")
	f.StringVar(&c.agentHTTP, "agent-http-addr", local.DefaultAgentAddr,
		"listen address for the agent's metrics and health checks")
	f.StringArrayVar(&c.hostNetworks, "host-network", nil, hostNetworkHelp)
	f.StringVar(&c.gatewayAddr, "gateway-addr", local.DefaultGatewayAddr, "listen address of the inference API")
	f.StringVar(&c.gatewayRPC, "gateway-grpc-addr", local.DefaultGatewayRPCAddr,
		"additional listen address for gRPC clients; off by default if --gateway-addr is changed")
	f.StringVar(&c.ortLibrary, "ort-library", "",
		"path of the ONNX Runtime library (default: the one in ../lib, relative to this program)")
	f.StringVar(&c.nvmlLibrary, "nvml-library", "",
		"path of the NVIDIA Management Library (default: libnvidia-ml.so.1, if installed)")
	f.StringVar(&c.logLevel, "log-level", "info", "log level: debug, info, warn or error")
	f.BoolVar(&c.enableDebug, "enable-debug", false, enableDebugUsage)
	f.AddFlagSet(auditSet)
	f.BoolVar(&c.mlflow, "mlflow", false, "also run MLflow; the first run installs a pinned version with pip")
	f.StringVar(&c.mlflowProgram, "mlflow-program", "",
		"path of an installed mlflow program to run instead of the pinned one; implies --mlflow")
	f.AddFlagSet(proxyFlags)
	addFeatureFlags(f, &c.features)
	f.AddFlagSet(policy)
	f.AddFlagSet(catalogFlags)
	f.StringArrayVar(&c.hostVolumes, "host-volume", nil, hostVolumeHelp)
	f.StringVar(&c.python, "python", "",
		"Python environment to show to exec tasks and to put on the PATH of all tasks, together with this program")
	f.BoolVar(&c.disableExec, "disable-remote-exec", false, disableExecHelp)
	f.BoolVar(&c.demo, "demo", false,
		"serve two sample models and start a small training; the first run downloads 47 MB from Hugging Face")
	f.Var(&c.simulate, "simulate-gpus", "nodes with simulated GPUs to add, as NODESxGPUS such as 2x4 (default: none)")
	f.BoolVar(&c.stop, "stop", false, "stop the processes that use --data-dir, then exit")
	cmd.AddCommand(newDevFailGPU())
	return cmd
}

// demoDir returns the directory into which the demo writes its files.
func (c devConfig) demoDir() string { return filepath.Join(c.dataDir, "dev", "demo") }

// resolveMLflow completes the settings for MLflow. Afterward, c.proxy.Listen is empty if there is no MLflow.
func (c *devConfig) resolveMLflow() (err error) {
	dev := local.Dev{DataDir: c.dataDir}
	switch c.mlflow = c.mlflow || c.mlflowProgram != ""; {
	case c.mlflow && c.proxy.URL != "":
		return errors.New("--mlflow runs a new MLflow, and --mlflow-url names an existing one: use only one of them")
	case c.mlflow:
		c.proxy.URL = (&url.URL{Scheme: "unix", Path: dev.MLflowSocket()}).String()
		c.serverArgs = append(c.serverArgs, "--mlflow-url", c.proxy.URL)
		if c.mlflowProgram, err = filepath.Abs(cmp.Or(c.mlflowProgram, dev.MLflowProgram())); err != nil {
			return err
		}
	case c.proxy.URL == "":
		c.proxy.Listen = ""
		return nil
	}
	c.proxy.Listen = c.proxy.Address(c.http)
	if err := c.proxy.Check(); err != nil {
		return fmt.Errorf("--mlflow-url: %w", err)
	}
	return nil
}

// children lists the processes in the order in which they start.
func (c devConfig) children() []local.Child {
	common := []string{"--log-level", c.logLevel}
	node := append([]string{
		"agent", "--data-dir", filepath.Join(c.dataDir, "agent"), "--server", c.rpc,
		"--http-addr", c.agentHTTP, "--raw-exec", "--stop-tasks-on-exit", "--allow-unisolated",
		"--home-dir", filepath.Join(c.dataDir, "home"),
		// These restrictions would protect nothing: there is one user, whose raw_exec tasks can already reach every
		// address and path.
		"--allow-artifact-network", "*=127.0.0.0/8,*=::1/128", "--allow-check-network", "*=0.0.0.0/0,*=::/0",
		"--allow-volume-path", "*=/", "--allow-user", "*=*", "--allow-metadata", "*", "--allow-bridge-ports", "*",
		"--container-allow", "*=unpinned-mounts", "--container-allow-network", "*=*", "--allow-proxy", "*",
	}, common...)
	node = append(node, c.agentArgs...)
	for _, volume := range c.hostVolumes {
		node = append(node, "--host-volume", volume)
	}
	if c.disableExec {
		node = append(node, "--disable-remote-exec")
	}
	if c.ortLibrary != "" {
		node = append(node, "--ort-library", c.ortLibrary)
	}
	for _, network := range c.hostNetworks {
		node = append(node, "--host-network", network)
	}
	if c.nvmlLibrary != "" {
		node = append(node, "--nvml-library", c.nvmlLibrary)
	}
	server := []string{
		"server", "--dev", "--single-user", "--data-dir", filepath.Join(c.dataDir, "server"),
		"--http-addr", c.http, "--rpc-addr", c.rpc, "--raft-addr", c.raft, "--gateway-url", "http://" + c.gatewayAddr,
	}
	if c.enableDebug {
		server = append(server, "--enable-debug")
	}
	gateway := []string{
		"gateway", "--data-dir", filepath.Join(c.dataDir, "gateway"), "--server", c.rpc,
		"--http-addr", c.gatewayAddr, "--grpc-addr", c.gatewayRPC,
	}
	for _, file := range c.features.Files {
		gateway = append(gateway, "--feature-store", file)
		server = append(server, "--feature-store", file)
	}
	for _, address := range c.features.Servers {
		gateway = append(gateway, "--feature-server", address)
	}
	children := []local.Child{
		{Name: "server", Args: slices.Concat(server, c.serverArgs, common)},
		{Name: "agent", Args: node},
		{Name: "gateway", Args: append(gateway, common...)},
	}
	children = append(children, c.simulate.children(c.dataDir, c.agentHTTP, node)...)
	if c.mlflow {
		children = append(children, local.Dev{DataDir: c.dataDir}.MLflowChild(c.mlflowProgram))
	}
	return children
}

// usePython applies --python.
func (c *devConfig) usePython(ctx context.Context) error {
	if c.python == "" {
		return nil
	}
	paths, err := local.UsePython(ctx, c.python)
	if err != nil {
		return fmt.Errorf("--python %s: %w", c.python, err)
	}
	for _, path := range paths {
		c.agentArgs = append(c.agentArgs, "--host-path", path)
	}
	return nil
}

// checkAgentFlags runs the agent's own validation, so that invalid flags are reported before any process starts.
func (c devConfig) checkAgentFlags() error {
	cmd := newAgent()
	children := c.children()
	i := slices.IndexFunc(children, func(child local.Child) bool { return child.Name == cmd.Name() })
	if err := cmd.ParseFlags(children[i].Args[1:]); err != nil {
		return err
	}
	return cmd.PersistentPreRunE(cmd, nil)
}

// ports returns a child's listen addresses, keyed by flag name.
func (c devConfig) ports(child string) map[string]string {
	switch child {
	case "server":
		all := map[string]string{"http-addr": c.http, "rpc-addr": c.rpc, "raft-addr": c.raft}
		if c.proxy.Listen != "" {
			all["mlflow-addr"] = c.proxy.Listen
		}
		return all
	case "agent":
		return map[string]string{"agent-http-addr": c.agentHTTP}
	case "gateway":
		all := map[string]string{"gateway-addr": c.gatewayAddr}
		if c.gatewayRPC != "" {
			all["gateway-grpc-addr"] = c.gatewayRPC
		}
		return all
	}
	return nil
}

// checkPorts reports each listen address of the children that is in use, and a command that avoids them all.
func (c devConfig) checkPorts(children []string) error {
	var errs []error
	var flags []string
	tried := map[string]bool{}
	for _, child := range children {
		ports := c.ports(child)
		for _, flag := range slices.Sorted(maps.Keys(ports)) {
			if err := checkPortFree(flag, ports[flag]); err != nil {
				errs = append(errs, err)
				flags = append(flags, "--"+flag, freePortNear(ports[flag], tried))
			}
		}
	}
	if errs == nil {
		return nil
	}

	command := show.ShellWords(slices.Concat([]string{show.ShortSelf()}, os.Args[1:], flags))
	if own, fromMake := os.LookupEnv("RUNFLAGS"); fromMake {
		command = "make run RUNFLAGS=" + show.ShellWords([]string{strings.TrimSpace(own + " " + strings.Join(flags, " "))})
	}
	return fmt.Errorf("%w\nThis command uses free ports:\n  %s", errors.Join(errs...), command)
}

// check validates the settings before any process starts.
func (c devConfig) check() error {
	all := map[string]string{}
	for _, k := range c.children() {
		maps.Copy(all, c.ports(k.Name))
	}
	if err := bootstrap.LoopbackOnly(all); err != nil {
		return err
	}
	return errors.Join(c.checkAgentFlags(), c.features.Check())
}

func runDev(ctx context.Context, c devConfig, out io.Writer) error {
	started := time.Now()
	platform := local.Config{
		Dev: local.Dev{
			DataDir: c.dataDir, ServerAddr: c.http, AgentAddr: c.agentHTTP, GatewayAddr: c.gatewayAddr,
		},
		Children:       c.children(),
		Version:        cli.Version,
		MaxKillTimeout: 2*runner.MaxKillTimeout + time.Minute, // a notice, the kill signal and the last upload
		CheckPorts:     c.checkPorts,
	}
	if c.mlflow {
		platform.MLflowAddr = c.proxy.Listen
	}
	if c.mlflowProgram == platform.MLflowProgram() {
		platform.Prepare = func(ctx context.Context) error { return platform.InstallMLflow(ctx, out) }
	}
	if c.stop {
		return local.Stop(ctx, platform, out)
	}
	if err := c.check(); err != nil {
		return err
	}

	return local.Supervise(ctx, platform, out, func(ctx context.Context) error {
		fmt.Fprintf(out, "ready after %.1f s: server, agent and gateway are up\n", time.Since(started).Seconds())
		if why := platform.ONNXProblem(ctx); why != "" {
			fmt.Fprintf(out,
				"but models cannot be served here: %s\nrun `make ort` to install ONNX Runtime, or set --ort-library\n", why)
		}
		api, err := client.New("http://"+c.http, "", nil)
		if err != nil {
			return err
		}
		if err := c.simulate.await(ctx, api, out); err != nil {
			return err
		}
		if c.demo {
			if err := runDemo(ctx, c, api, started, out); err != nil {
				return fmt.Errorf("demo: %w", err)
			}
		}
		c.printAddresses(out)
		return nil
	})
}

func (c devConfig) printAddresses(out io.Writer) {
	fmt.Fprintf(out, "\n  console                     http://%s/ui/", c.http)
	if c.proxy.Listen != "" {
		fmt.Fprintf(out, "\n  MLflow                      http://%s", c.proxy.Listen)
	}
	fmt.Fprintf(out, `
  Nomad-compatible HTTP API   http://%s
  inference API               http://%s
  agent metrics               http://%s/metrics

There is no access control: every user of this machine can run jobs as you.

Try:
`, c.http, c.gatewayAddr, c.agentHTTP)
	if c.demo {
		fmt.Fprintf(out, "  curl --data-binary @%s http://%s/v1/models/fashion/classify\n",
			show.ShortPath(filepath.Join(c.demoDir(), "fashion/images/0000-9.png")), c.gatewayAddr)
	}
	fmt.Fprintf(out, `  %[1]s model deploy NAME MODEL.onnx
  %[1]s job status

Press Ctrl-C to stop everything.
`, c.command())
	if usual := new(connect.Flags).Addr(); usual != "http://"+c.http {
		fmt.Fprintf(out, "Commands go to %s, not here, unless you run: export NOMAD_ADDR=http://%s RXVISION_GATEWAY=%s\n",
			usual, c.http, c.gatewayAddr)
	}
}

// command returns the start of a command line that calls this platform.
func (c devConfig) command() string {
	if new(connect.Flags).Addr() != "http://"+c.http {
		return "NOMAD_ADDR=http://" + c.http + " " + show.ShortSelf()
	}
	return show.ShortSelf()
}
