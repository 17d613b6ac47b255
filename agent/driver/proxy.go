package driver

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/agent/modelproxy"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/engine"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/proc"
)

// Limits of the proxy in front of a model server. They come on top of the task's resources.
const (
	proxyMemory   = 2 << 30 // bytes; it uses about 20 MiB, plus the bodies of OIP requests
	proxyLogBytes = 1 << 20
)

// proxyAddresses returns the address at which gateways reach a task's proxy, and the proxy's configuration.
//
// The proxy and the server use the same port number on different IP addresses. The scheduler has reserved that number,
// and a server that tries to listen on all addresses fails, instead of bypassing the proxy.
func (c *Config) proxyAddresses() (address string, p modelproxy.Config, err error) {
	t := c.Task
	p = modelproxy.Config{Model: t.Model.Name, Version: t.Model.Version, Server: *t.Server}
	traits, _ := engine.TraitsOf(t.Engine())
	p.StopsAbandoned = traits.StopsAbandoned
	if program := t.Server.Program; program != nil {
		p.Server.Program = nil // its command and environment may hold secrets
		p.HealthIsOptional = program.Health == ""
		p.Trial = program.Trial
		limit, _ := time.ParseDuration(t.Meta[cluster.MetaModelStartTimeout]) // checked at submission
		p.TrialTimeout = cmp.Or(limit, route.DefaultStartTimeout)
	}
	if t.Server.Protocol == cluster.ProtocolHTTP {
		if p.Paths, err = route.ParseServicePaths(t.ServicePaths()); err != nil {
			return "", p, fmt.Errorf("%s: %w", cluster.MetaModelPaths, err)
		}
	}
	if address, p.Listen, err = c.address(t.Server.Port); err != nil {
		return "", p, err
	}
	host, _, _ := net.SplitHostPort(address) // both have just been joined
	_, port, _ := net.SplitHostPort(p.Listen)
	p.Backend = net.JoinHostPort("127.0.0.1", port) // some servers refuse other loopback addresses

	if c.Network.Namespace == "" {
		if c.Certify != nil {
			return "", p, errors.New(`in network mode "host", every task on the node could reach the model server: ` +
				`set mode = "bridge" in the group's network block`)
		}
		if p.Listen == p.Backend {
			p.Listen = net.JoinHostPort("127.0.0.2", port)
		}
		return p.Listen, p, nil
	}

	own := c.Network.Address
	if status := c.Alloc.NetworkStatus; status != nil && status.AddressIPv6 != "" && net.ParseIP(host).To4() == nil {
		own = status.AddressIPv6
	}
	if own == "" {
		return "", p, errors.New("the group's network has no address, so gateways could not reach the model server")
	}
	p.Listen = net.JoinHostPort(own, port)
	return address, p, nil
}

// StartProxy starts the proxy in front of a task's model server, and adds the server's address to the task's
// environment. The State of the task's next run has the proxy's address. The function save stores the proxy's own State
// for RecoverProxy.
func (d *Drivers) StartProxy(ctx context.Context, c *Config, save func(State) error) (Handle, error) {
	address, p, err := c.proxyAddresses()
	if err != nil {
		return nil, err
	}
	config, err := json.Marshal(p)
	if err != nil {
		return nil, err
	}
	spec := proc.Spec{
		Path: d.executable(), Args: []string{"model-proxy", string(config)}, Dir: "/",
		Env:        []string{"GOMAXPROCS=4", "GOMEMLIMIT=" + strconv.Itoa(proxyMemory/2)},
		StatusFile: c.StatusFile + ".proxy", NetNamespace: c.Network.Namespace, CPUs: c.CPUs,
		Stderr: proc.LogFiles{Dir: c.Dir.Logs(), Name: c.Task.Name + ".proxy", MaxFiles: 2, MaxBytes: proxyLogBytes},
		Cgroup: d.cgroup(c.Alloc.ID+"-proxy", c.Task.Name),
	}
	if p.Trial != nil {
		trial, _ := json.Marshal(p.Trial) // cannot fail
		spec.Env = append(spec.Env, modelproxy.TrialVariable+"="+string(trial))
	}
	if spec.Cgroup != "" && d.host.Limits {
		spec.Limits = proc.Limits{MemoryBytes: proxyMemory, PIDs: maxProcesses}
	}
	if owner := d.ProxyOwner(c); owner != AgentUser {
		spec.User = fmt.Sprintf("%d:%d", owner.UID, owner.GID)
		spec.Isolation = &proc.Isolation{}
		if spec.Path != selfProgram {
			spec.Isolation.Mounts = []proc.Mount{hostMount(spec.Path)}
		}
	}
	if c.Certify != nil {
		tls, err := c.Certify(ctx)
		if err != nil {
			return nil, transient{fmt.Errorf("get the proxy's certificate: %w", err)}
		}
		spec.Args = append(spec.Args, "-tls-cert", tls.Cert, "-tls-key", tls.Key, "-tls-ca", tls.CA, "-tls-node", tls.Node)
		if spec.Isolation != nil {
			spec.Isolation.Mounts = append(spec.Isolation.Mounts, proc.Mount{Source: tls.Dir})
		}
	}

	host, port, _ := net.SplitHostPort(p.Backend)
	c.Env.Add(map[string]string{
		"RX_MODEL_HOST": host, "RX_MODEL_PORT": port,
		"RX_MODEL_NAME": p.Server.Name, "RX_MODEL_SLOTS": strconv.Itoa(p.Server.Slots),
	})
	condition := "GET " + p.Server.Health + " succeeds"
	if p.Trial != nil {
		condition = "a trial request to " + p.Trial.Path + " succeeds"
	} else if p.HealthIsOptional {
		condition += " or is not found"
	}
	c.notice("The model server must listen on %s only. It is ready once %s", p.Backend, condition)
	c.proxyAddress = address
	return handle(startProcess(proc.Start, spec, c.state(c.Task.Driver), save, nil))
}

// ProxyOwner returns the user that a task's proxy runs as: the allocation's own, if the host can isolate processes.
func (d *Drivers) ProxyOwner(c *Config) Owner {
	if !d.host.Isolation || c.Group == 0 {
		return AgentUser
	}
	return Owner{c.Group, c.Group}
}

// RecoverProxy is like Driver.Recover for a process from StartProxy.
func RecoverProxy(s State) (Handle, error) { return handle(recoverProcess(s, nil)) }
