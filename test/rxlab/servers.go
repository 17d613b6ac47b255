package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/proc"
)

// contender is a running inference server under test.
type contender struct {
	name    string
	base    *url.URL
	grpc    *url.URL // nil if gRPC is served at the base URL
	noGRPC  bool     // set after a gRPC dial fails
	tls     *tls.Config
	speed   map[string]float64 // last measured requests/s, by body encoding
	server  *proc.Process
	gateway *proc.Process // nil if there is no gateway
	log     string        // path of the error log
	stop    func() error
}

// start starts a server for a model.
func (b *serveBench) start(ctx context.Context, name string, m *serveModel) (*contender, error) {
	if name == ourGateway {
		return b.platform.serve(ctx, m)
	}
	addr, err := freeport.Addr()
	if err != nil {
		return nil, err
	}
	c := &contender{name: name, speed: map[string]float64{}, base: &url.URL{Scheme: "http", Host: addr}}
	library := []string{"--ort-library", local.ORTLibrary(b.ort)}
	spec := proc.Spec{Path: b.self, Env: os.Environ(), Dir: b.dir, DieWithParent: true}
	switch name {
	case peerGo:
		grpc, err := freeport.Addr()
		if err != nil {
			return nil, err
		}
		c.grpc = &url.URL{Scheme: "http", Host: grpc}
		spec.Args = append([]string{
			"bench", "plain-server", "--file", m.path, "--listen", addr, "--grpc-listen", grpc,
		}, library...)
	case peerNode:
		host, port, _ := net.SplitHostPort(addr) // addr is always valid
		packages, err := filepath.Abs(b.peers)
		if err != nil {
			return nil, err
		}
		if !local.FileExists(filepath.Join(packages, "installed.json")) {
			return nil, fmt.Errorf("npm packages in %s: %w: run `make bench-serve` or `tools/install/npm.sh peers/node %s`",
				packages, os.ErrNotExist, b.peers)
		}
		script, err := filepath.Abs(filepath.Join(b.benchFlags.dir, "tools/peers/node/server.js"))
		if err != nil {
			return nil, err
		}
		spec.Path = "node"
		spec.Args = []string{script, m.path, m.name, host, port}
		spec.Env = append(spec.Env, "PEERS_DIR="+packages, "NODE_ENV=production")
	default:
		if spec.Path, err = b.binary.resolve(); err != nil {
			return nil, err
		}
		spec.Args = append([]string{"worker", "--file", m.path, "--model", m.name, "--listen", addr}, library...)
		if size, fixed := strings.CutPrefix(name, fixedSize); fixed {
			spec.Args = append(spec.Args, "--model-config",
				fmt.Sprintf(`{"max_batch_size": %s, "dynamic_batching": {"preferred_batch_size": [%[1]s]}}`, size))
		}
		if name == otherBuild {
			spec.Path = b.otherBinary
		}
		if name == ourTLS {
			args, config, err := workerCertificates(b.dir)
			if err != nil {
				return nil, err
			}
			spec.Args = append(spec.Args, args...)
			c.tls = config
			c.base.Scheme = "https"
		}
	}
	if c.server, c.log, c.stop, err = b.run(ctx, m.name+"-"+name, spec); err != nil {
		return nil, err
	}
	if name == peerNginx {
		if err := b.startNginx(ctx, c, m.name+"-proxy"); err != nil {
			return nil, errors.Join(err, c.stop())
		}
	}
	return c, nil
}

// run starts a process and sends its output to files named after id. It also returns the path of the stderr file.
func (b *serveBench) run(
	ctx context.Context, id string, spec proc.Spec,
) (p *proc.Process, log string, stop func() error, err error) {
	spec.Stdout = proc.LogFiles{Dir: b.dir, Name: id + ".stdout"}
	spec.Stderr = proc.LogFiles{Dir: b.dir, Name: id + ".stderr"}
	spec.StatusFile = filepath.Join(b.dir, id+".status")
	if p, err = proc.Start(spec); err != nil {
		return nil, "", nil, err
	}
	return p, filepath.Join(b.dir, id+".stderr.0"), func() error {
		_, err := p.Stop(context.WithoutCancel(ctx), syscall.SIGTERM, 5*time.Second)
		p.Detach()
		return err
	}, nil
}

// nginxConfig configures nginx as a replacement for the gateway: one process per core, keep-alive connections to the
// worker, an access log, and in-memory bodies. The format arguments are a path prefix for nginx's files, the worker's
// address and the listen address.
const nginxConfig = `daemon off;
worker_processes auto;
pid %[1]q;
events {}
http {
  access_log "%[1]s.access";
  client_body_temp_path "%[1]s.in";
  proxy_temp_path "%[1]s.out";
  client_body_buffer_size 1m;
  client_max_body_size 64m;
  keepalive_requests 1000000000;
  upstream worker {
    server %[2]s;
    keepalive 128;
    keepalive_requests 1000000000;
  }
  server {
    listen %[3]s;
    location / {
      proxy_pass http://worker;
      proxy_http_version 1.1;
      proxy_set_header Connection "";
      proxy_set_header Host %[2]s;
    }
  }
}
`

// startNginx starts nginx in front of c's worker.
func (b *serveBench) startNginx(ctx context.Context, c *contender, id string) error {
	addr, err := freeport.Addr()
	if err != nil {
		return err
	}
	file := filepath.Join(b.dir, id+".conf")
	if err := os.WriteFile(
		file, fmt.Appendf(nil, nginxConfig, filepath.Join(b.dir, id), c.base.Host, addr), 0o600,
	); err != nil {
		return err
	}
	spec := proc.Spec{
		Path: "nginx", Args: []string{"-c", file, "-e", "stderr"}, Env: os.Environ(), Dir: b.dir, DieWithParent: true,
	}
	nginx, _, stopNginx, err := b.run(ctx, id, spec)
	if err != nil {
		return err
	}
	stopWorker := c.stop
	c.stop = func() error { return errors.Join(stopNginx(), stopWorker()) }
	c.gateway = nginx
	c.base.Host = addr
	return nil
}

// workerCertificates creates a CA and certificates in dir. It returns the worker's TLS flags and the client
// configuration for connecting as a gateway.
func workerCertificates(dir string) (args []string, config *tls.Config, err error) {
	const validity = 24 * time.Hour
	now := time.Now()
	ca, err := pki.NewCA("bench", validity, now)
	if err != nil {
		return nil, nil, err
	}
	file := func(name string) string { return filepath.Join(dir, name) }
	if err := pki.Replace(file("ca.pem"), ca.CertPEM(), pki.ModeCert); err != nil {
		return nil, nil, err
	}
	for _, id := range []pki.Identity{
		{Role: pki.RoleWorker, Name: "worker", Region: "bench"}, {Role: pki.RoleGateway, Name: "gateway", Region: "bench"},
	} {
		key, err := pki.NewKey()
		if err != nil {
			return nil, nil, err
		}
		chain, err := ca.Issue(id, pki.Names{}, key.Public(), validity, now)
		if err != nil {
			return nil, nil, err
		}
		text, err := pki.EncodeKey(key)
		if err != nil {
			return nil, nil, err
		}
		err = errors.Join(pki.Replace(file(id.Name+"-key.pem"), text, pki.ModeKey),
			pki.Replace(file(id.Name+".pem"), pki.EncodeChain(chain), pki.ModeCert))
		if err != nil {
			return nil, nil, err
		}
	}
	m, err := pki.Load(pki.Config{
		CA: file("ca.pem"), Cert: file("gateway.pem"), Key: file("gateway-key.pem"), Role: pki.RoleGateway, Use: "bench",
		Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
	})
	if err != nil {
		return nil, nil, err
	}
	args = []string{
		"--tls-ca", file("ca.pem"), "--tls-cert", file("worker.pem"), "--tls-key", file("worker-key.pem"),
		"--tls-node", "bench",
	}
	return args, m.Client(pki.Exactly(pki.RoleWorker, "worker")), nil
}
