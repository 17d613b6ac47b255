package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/proc"
)

// benchPlatform is a running `rxvision dev` with its own data directory and ports.
type benchPlatform struct {
	local.Dev
	launcher
	rpcAddr string
	client  *client.Client
	stop    func() error
}

// startPlatform starts `rxvision dev` in dir with any extra flags, and waits until it is ready.
func (b *benchFlags) startPlatform(ctx context.Context, dir string, flags ...string) (_ *benchPlatform, err error) {
	p := &benchPlatform{Dev: local.Dev{DataDir: dir}, launcher: launcher{dir: dir}}
	if p.rxvision, err = b.binary.resolve(); err != nil {
		return nil, err
	}
	var raft string
	for _, addr := range []*string{&p.ServerAddr, &p.rpcAddr, &raft, &p.AgentAddr, &p.GatewayAddr} {
		if *addr, err = freeport.Addr(); err != nil {
			return nil, err
		}
	}
	if p.client, err = client.New("http://"+p.ServerAddr, "", nil); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	dev, err := p.spawn("dev", p.rxvision, append([]string{
		"dev", "--data-dir", dir, "--ort-library", local.ORTLibrary(b.ort),
		"--http-addr", p.ServerAddr, "--rpc-addr", p.rpcAddr, "--raft-addr", raft,
		"--agent-http-addr", p.AgentAddr, "--gateway-addr", p.GatewayAddr, "--log-level", "info",
	}, flags...)...)
	if err != nil {
		return nil, err
	}
	p.stop = func() error {
		defer dev.Detach()
		status, err := dev.Stop(context.WithoutCancel(ctx), syscall.SIGTERM, 2*time.Minute)
		if err == nil && !status.Success() {
			err = fmt.Errorf("rxvision dev exited with %s: %s", status, local.LastLine(filepath.Join(dir, "dev.0")))
		}
		return err
	}
	if err := p.AwaitReady(ctx); err != nil {
		return nil, errors.Join(err, p.stop())
	}
	return p, nil
}

// withBuilds starts a platform of this build and one of the earlier build, and passes them to f by their names.
func (b *benchFlags) withBuilds(ctx context.Context, dir string, f func(map[string]*benchPlatform) error) (err error) {
	ours, err := b.startPlatform(ctx, filepath.Join(dir, "this"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, ours.stop()) }()

	flags := *b
	flags.binary = binaryPath(b.earlier)
	earlier, err := flags.startPlatform(ctx, filepath.Join(dir, "earlier"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, earlier.stop()) }()
	return f(map[string]*benchPlatform{thisBuild: ours, earlierBuild: earlier})
}

// push registers an ONNX file as the next version of a model.
func (p *benchPlatform) push(ctx context.Context, name, file string, flags ...string) error {
	file, err := filepath.Abs(file)
	if err != nil {
		return err
	}
	args := []string{"model", "push", "--address", "http://" + p.ServerAddr, name, file}
	return p.command(ctx, append(args, flags...)...)
}

// run submits a job and waits until it is deployed.
func (p *benchPlatform) run(ctx context.Context, name, text string) error {
	file := filepath.Join(p.DataDir, name+".nomad.hcl")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		return err
	}
	return p.command(ctx, "job", "run", "--address", "http://"+p.ServerAddr, file)
}

// serve runs a model as a job. Its worker keeps running until the platform stops.
func (p *benchPlatform) serve(ctx context.Context, m *serveModel, pushFlags ...string) (*contender, error) {
	if err := p.push(ctx, m.name, m.path, pushFlags...); err != nil {
		return nil, err
	}
	instances := fmt.Sprintf("instance_group { count = %d }", runtime.GOMAXPROCS(0)) // like the other servers
	if m.defaultInstances {
		instances = ""
	}
	if err := p.run(ctx, m.name, fmt.Sprintf(`job %[1]q {
  group "serve" {
    network {
      port "http" {}
    }
    task %[1]q {
      driver = "onnx"
      config {
        model = %[1]q
        %[2]s
      }
      resources {
        cpu    = 200
        memory = 1024
      }
    }
  }
}
`, m.name, instances)); err != nil {
		return nil, err
	}
	var err error
	c := &contender{
		name: ourGateway, speed: map[string]float64{}, base: &url.URL{Scheme: "http", Host: p.GatewayAddr},
		log: p.LogPath("agent"),
	}
	c.stop = func() error {
		for _, r := range []*proc.Process{c.gateway, c.server} {
			if r != nil {
				r.Detach()
			}
		}
		return nil
	}
	if c.gateway, err = p.Attach(ctx, "gateway"); err == nil {
		c.server, err = p.worker(ctx, m.name)
	}
	if err != nil {
		return nil, errors.Join(err, c.stop())
	}
	return c, nil
}

// worker attaches to the process of a task.
func (p *benchPlatform) worker(ctx context.Context, task string) (*proc.Process, error) {
	files, err := filepath.Glob(filepath.Join(p.DataDir, "agent", "run", "*", task+".*.id"))
	if err != nil {
		return nil, fmt.Errorf("cannot identify the process of task %s: %w", task, err)
	}
	if len(files) != 1 {
		return nil, fmt.Errorf("cannot identify the process of task %s: found %d ID files", task, len(files))
	}
	id, err := proc.Find(ctx, strings.TrimSuffix(files[0], ".id"))
	if err != nil {
		return nil, err
	}
	return proc.Attach(id)
}
