package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/proc"
)

// peer is a three-server Nomad or Consul cluster, measured for comparison. The servers are real processes with
// on-disk state and default settings, so TLS and ACLs are off.
type peer struct {
	name, path string
	setup      string   // how the setup differs from rxvision's
	version    string   // reported by the servers after startup
	args       []string // arguments that precede the configuration file
	// config returns a server's configuration file. The ports are HTTP, RPC, Serf and one spare.
	config func(name, dir string, ports [4]string, join string) string
	// write returns the request for one durable write. Nomad registers the job, while Consul stores it as a KV value.
	write func(id, job string) (path, body string)

	dir     string
	servers []*peerServer
	client  *http.Client
}

type peerServer struct {
	name, config, base, rpc string
	proc                    *proc.Process
}

const (
	peerServers = 3
	peerTrials  = 10 // maximum number of failovers, since each takes seconds
)

// nomadPeer returns a Nomad cluster that runs the given binary.
func nomadPeer(path string) *peer {
	return &peer{
		name: "nomad", setup: "TLS and ACL off", path: path, args: []string{"agent", "-config"},
		config: func(name, dir string, ports [4]string, join string) string {
			return fmt.Sprintf("name = %q\ndata_dir = %q\nbind_addr = \"127.0.0.1\"\nlog_level = "+
				"\"WARN\"\ndisable_update_check = true\nadvertise {\n  http = \"127.0.0.1\"\n  rpc = \"127.0.0.1\"\n  serf "+
				"= \"127.0.0.1\"\n}\nports {\n  http = %s\n  rpc = %s\n  serf = %s\n}\nserver {\n  enabled = true\n  "+
				"bootstrap_expect = %d\n  server_join {\n    retry_join = [%s]\n    retry_interval = \"1s\"\n  "+
				"}\n}\nlimits {\n  http_max_conns_per_client = 0\n  rpc_max_conns_per_client = 0\n}\n",
				name, dir, ports[0], ports[1], ports[2], peerServers, join)
		},
		write: func(_, job string) (string, string) { return "/v1/jobs", job },
	}
}

// peers returns the peers whose binaries were given on the command line.
func (c *controlFlags) peers() []*peer {
	var out []*peer
	if c.nomad != "" {
		out = append(out, nomadPeer(c.nomad))
	}
	if c.consul != "" {
		out = append(out, &peer{
			name: "consul", setup: "KV, values of the same size, TLS and ACL off", path: c.consul,
			args: []string{"agent", "-config-file"},
			config: func(name, dir string, ports [4]string, join string) string {
				return fmt.Sprintf("node_name = %q\ndata_dir = %q\nbind_addr = \"127.0.0.1\"\nlog_level = "+
					"\"WARN\"\ndisable_update_check = true\nports {\n  http = %s\n  server = %s\n  serf_lan = %s\n  serf_wan = "+
					"-1\n  dns = -1\n  grpc_tls = %s\n}\nserver = true\nbootstrap_expect = %d\nretry_join = "+
					"[%s]\nretry_interval = \"1s\"\nlimits {\n  http_max_conns_per_client = 1000\n  rpc_max_conns_per_client "+
					"= 1000\n}\n",
					name, dir, ports[0], ports[1], ports[2], ports[3], peerServers, join)
			},
			write: func(id, job string) (string, string) { return "/v1/kv/" + id, job },
		})
	}
	return out
}

// String returns the peer's name, version and setup for use in reports.
func (n *peer) String() string { return fmt.Sprintf("%s %s, %s", n.name, n.version, n.setup) }

// startCluster starts the peer's servers in dir and waits for a leader.
func (n *peer) startCluster(ctx context.Context, dir string) (err error) {
	if n.path, err = filepath.Abs(n.path); err != nil {
		return err
	}
	n.dir = dir
	n.client = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 128}}
	defer func() {
		if err != nil {
			err = errors.Join(err, n.stop(context.WithoutCancel(ctx)))
		}
	}()
	var ports [peerServers][4]string
	var join []string
	for i := range ports {
		if err := freePorts(ports[i][:]); err != nil {
			return err
		}
		join = append(join, strconv.Quote("127.0.0.1:"+ports[i][2]))
	}
	for i := range ports {
		name := fmt.Sprintf("%s%d", filepath.Base(n.path), i+1)
		s := &peerServer{
			name: name, config: filepath.Join(dir, name+".hcl"), base: "http://127.0.0.1:" + ports[i][0],
			rpc: "127.0.0.1:" + ports[i][1],
		}
		text := n.config(name, filepath.Join(dir, name), ports[i], strings.Join(join, ", "))
		if err := os.WriteFile(s.config, []byte(text), 0o600); err != nil {
			return err
		}
		if err := n.start(s); err != nil {
			return err
		}
		n.servers = append(n.servers, s)
	}
	leader, err := n.leader(ctx)
	if err == nil {
		n.version, err = leader.version(ctx)
	}
	return err
}

// freePorts fills ports with the numbers of unused loopback ports.
func freePorts(ports []string) error {
	for i := range ports {
		addr, err := freeport.Addr()
		if err != nil {
			return err
		}
		_, ports[i], _ = net.SplitHostPort(addr) // addr is always valid
	}
	return nil
}

// version queries a server's version. Nomad nests the version in an object; Consul returns a plain string.
func (s *peerServer) version(ctx context.Context) (string, error) {
	response, err := local.Get(ctx, s.base+"/v1/agent/self")
	if err != nil {
		return "", err
	}
	var self struct{ Config struct{ Version any } }
	if err := json.Unmarshal(response, &self); err != nil {
		return "", err
	}
	version := self.Config.Version
	if release, ok := version.(map[string]any); ok {
		version = release["Version"]
	}
	if text, ok := version.(string); ok {
		return text, nil
	}
	return "", fmt.Errorf("%s did not report its version: %.200s", s.name, response)
}

func (n *peer) start(s *peerServer) (err error) {
	logs := proc.LogFiles{Dir: n.dir, Name: s.name}
	s.proc, err = proc.Start(proc.Spec{
		Path: n.path, Args: append(slices.Clone(n.args), s.config), Env: os.Environ(), Dir: n.dir,
		Stdout: logs, Stderr: logs,
		StatusFile: filepath.Join(n.dir, s.name+".status"), DieWithParent: true,
	})
	return err
}

func (n *peer) stop(ctx context.Context) error {
	n.client.CloseIdleConnections()
	var errs []error
	for _, s := range n.servers {
		if s.proc != nil {
			_, err := s.proc.Stop(ctx, syscall.SIGINT, 10*time.Second)
			s.proc.Detach()
			s.proc = nil
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// leader waits until all servers agree on a leader, and returns that server.
func (n *peer) leader(ctx context.Context) (*peerServer, error) {
	for {
		votes := map[string]int{}
		for _, s := range n.servers {
			if response, err := local.Get(ctx, s.base+"/v1/status/leader"); err == nil {
				votes[strings.Trim(string(response), "\"\n")]++
			}
		}
		for _, s := range n.servers {
			if votes[s.rpc] == len(n.servers) {
				return s, nil
			}
		}
		if err := local.Pause(ctx); err != nil {
			return nil, fmt.Errorf("wait for a leader of %s: %w", n.name, err)
		}
	}
}

// put sends one durable write to s.
func (n *peer) put(ctx context.Context, s *peerServer, id, job string) error {
	path, body := n.write(id, job)
	return requestOnce(ctx, n.client, http.MethodPut, s.base+path, http.Header{}, []byte(body))
}

// writes measures write throughput in the same way as benchWrites.
func (n *peer) writes(ctx context.Context, each time.Duration, dir string) (_ map[int]sample, err error) {
	if err := n.startCluster(ctx, dir); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, n.stop(context.WithoutCancel(ctx))) }()
	return registrations(ctx, each, "nowhere", func(ctx context.Context, i int, id, job string) error {
		return n.put(ctx, n.servers[i%len(n.servers)], id, job)
	})
}

// failovers measures failover time in the same way as benchFailover.
func (n *peer) failovers(ctx context.Context, trials int, dir string, out io.Writer) (_ []time.Duration, err error) {
	if err := n.startCluster(ctx, dir); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, n.stop(context.WithoutCancel(ctx))) }()
	return failovers(ctx, min(trials, peerTrials), out, func(ctx context.Context) (time.Duration, error) {
		dead, err := n.leader(ctx)
		if err != nil {
			return 0, err
		}
		started := time.Now()
		if err := dead.proc.Signal(syscall.SIGKILL); err != nil {
			return 0, err
		}
		_, err = dead.proc.Wait(ctx)
		dead.proc.Detach()
		dead.proc = nil
		if err != nil {
			return 0, err
		}
		id := fmt.Sprintf("failover-%d", jobSerial.Add(1))
		job := benchJob(id, 1, "nowhere")
		var survivors []func(context.Context) error
		for _, s := range n.servers {
			if s != dead {
				survivors = append(survivors, func(ctx context.Context) error { return n.put(ctx, s, id, job) })
			}
		}
		took, err := firstAccepted(ctx, started, survivors)
		if err != nil {
			return 0, err
		}
		if err := n.start(dead); err != nil {
			return 0, err
		}
		return took, n.waitHealthy(ctx)
	})
}

// waitHealthy waits until the leader reports every server as a healthy voter.
func (n *peer) waitHealthy(ctx context.Context) error {
	for {
		if leader, err := n.leader(ctx); err != nil {
			return err
		} else if response, err := local.Get(ctx, leader.base+"/v1/operator/autopilot/health"); err == nil &&
			strings.Contains(string(response), `"FailureTolerance":1`) {
			return nil
		}
		if err := local.Pause(ctx); err != nil {
			return fmt.Errorf("wait for %s's servers to be healthy: %w", n.name, err)
		}
	}
}
