// Package daemon runs an agent as a process. It connects package agent to the servers, Consul, certificates and the
// spot provider.
package daemon

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/agent"
	"github.com/rxvision/rxvision/agent/spot"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/pki"
)

// ConsulService is the default name under which agents register in Consul.
const ConsulService = "rxvision-agent"

// Config holds the settings of an agent process. Errors name the corresponding flags of `rxvision agent`.
type Config struct {
	// Agent holds the settings of the node and its tasks. Run fills in what it derives from the settings below.
	Agent agent.Config

	Enrollment bootstrap.Enrollment
	HTTPS      bootstrap.HTTPS // for metrics and health checks
	Consul     bootstrap.Consul
	Spot       spot.Options // the source of interruption notices; optional
	Reload     bootstrap.Reloader
}

// Check validates the settings and reports all errors together.
func (c *Config) Check() error {
	a := &c.Agent
	plain := map[string]string{}
	if !c.HTTPS.Enabled() {
		plain["http-addr"] = a.HTTPAddr
	}
	if !c.Enrollment.TLS() {
		plain["address"] = net.JoinHostPort(a.Address, "0") // workers listen here
	}
	errs := []error{c.Enrollment.Check(a.Servers), bootstrap.LoopbackOnly(plain), a.Containers.Validate()}

	if l := a.ArtifactLimits; l.MaxBytes <= 0 || l.MaxFiles <= 0 || l.Timeout <= 0 {
		errs = append(errs, errors.New("--artifact-max-bytes, --artifact-max-files and --artifact-timeout must be positive"))
	}
	if c.Spot.Provider != "" {
		_, err := spot.Open(c.Spot)
		errs = append(errs, err)
	} else if c.Spot.Endpoint != "" || c.Spot.Path != "" {
		errs = append(errs, errors.New("--spot-endpoint and --spot-file require --spot-provider"))
	}

	errs = append(errs, c.Consul.Check(ConsulService, "server", a.Servers))
	if c.Consul.Register && a.HTTPAddr == "none" {
		errs = append(errs, errors.New("--consul-register needs a port to register: set --http-addr"))
	}
	for _, path := range a.HostPaths {
		if !filepath.IsAbs(path) || filepath.Clean(path) != path {
			errs = append(errs, fmt.Errorf("--host-path %q: want an absolute path without . and .. elements", path))
		}
	}
	return errors.Join(errs...)
}

// Run runs an agent until ctx is done. The settings must have passed Check.
func Run(ctx context.Context, c Config) error {
	conf := c.Agent
	log := conf.Log
	conf.Metrics = bootstrap.NewMetrics()
	conf.HostShuttingDown = hostShuttingDown
	conf.Region = c.Enrollment.Region
	if dir, err := filepath.Abs(conf.DataDir); err == nil {
		conf.DataDir = dir
	}

	// 1. Find the servers.
	if c.Consul.Address != "none" {
		conf.Consul = &c.Consul.Config
		conf.ConsulModels = c.Consul.Register
	}
	servers, err := c.Consul.Find(ctx, c.Enrollment.Search(conf.Servers, conf.DataDir), log)
	if err != nil {
		return err
	}
	conf.FindServers = servers.Addresses

	// 2. Prepare the certificates. The agent calls Identity once it knows its node ID.
	var reloads []func() error
	if c.Enrollment.TLS() {
		conf.Identity = func(nodeID, name string) (*pki.Holder, error) {
			id := pki.Identity{Role: pki.RoleNode, Region: conf.Region, Name: nodeID}
			h, err := c.Enrollment.OpenHolder(id, name, filepath.Join(conf.DataDir, "identity"), servers, 0, log, conf.Metrics)
			if err == nil {
				reloads = append(reloads, h.Material().Reload)
			}
			return h, err
		}
	}
	https, err := c.HTTPS.Load(log, conf.Metrics)
	if err != nil {
		return err
	}
	if https != nil {
		conf.HTTPTLS = https.HTTPS(pki.Peers{})
		reloads = append(reloads, https.Reload)
	}

	// 3. Create the agent.
	if c.Spot.Provider != "" {
		c.Spot.Warn = func(err error) { log.Warn("failed to poll the spot provider", "error", err) }
		if conf.Notices, err = spot.Open(c.Spot); err != nil {
			return err
		}
	}
	if conf.Platform, _ = conf.Notices.(spot.Platform); conf.Platform == nil {
		conf.Platform = spot.DetectPlatform(spot.DMIDir)
	}
	a, err := agent.New(ctx, conf)
	if err != nil {
		return err
	}

	// 4. Run it.
	g, ctx := errgroup.WithContext(ctx)
	ctx = c.Consul.Announce(ctx, g, consulProcess(a, conf), conf.Region, conf.Version, log)
	servers.Follow(ctx, g, func() {})
	c.Reload.Start(ctx, g, log, reloads...)
	if https != nil {
		g.Go(func() error { return https.Run(ctx) })
	}
	g.Go(func() error { return a.Run(ctx) })
	return g.Wait()
}

// hostShuttingDown asks systemd why it stops the agent. It sends the same signal for a restart as for a reboot.
func hostShuttingDown() bool {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	state, _ := exec.CommandContext(ctx, "systemctl", "is-system-running").Output() // fails in all states but "running"
	return strings.TrimSpace(string(state)) == "stopping"
}

// consulProcess describes an agent to Consul. Like its /health endpoint, it stays healthy without a server.
func consulProcess(a *agent.Agent, c agent.Config) consul.Process {
	return consul.Process{
		ID: "agent-" + a.NodeID(), Probe: a.HTTPAddr(),
		Meta: map[string]string{
			"node_id": a.NodeID(), "datacenter": c.Datacenter, "node_pool": c.NodePool,
			"scheme": bootstrap.URLScheme(c.HTTPTLS != nil),
		},
		Endpoints: []consul.Endpoint{{Tag: bootstrap.TagHTTP, Address: a.HTTPAddr()}},
	}
}
