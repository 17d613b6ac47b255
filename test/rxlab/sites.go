package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/test/swarm"
)

// The values of a server's --backup-mode.
const (
	modeAsync = "async"
	modeSync  = "sync"
)

const (
	bucketName = "backup"
	// nameFile holds the address that the public name resolves to. Promotion hooks replace it.
	nameFile = "public-address"
	// awaitTimeout limits each wait for the servers.
	awaitTimeout = 10 * time.Minute
)

// sites is a region with two sites that share a bucket on an S3 server.
type sites struct {
	active, standby *site
	public          *controlPlane // reaches the active site through the public name
	s3              *proc.Process
	bucketDir       string
	marker          string       // the job that startStandby waited for
	agents          *swarm.Swarm // optional
	detach          func() error // stops the agents
	markedDown      float64      // nodes that either site has marked down
}

// site is one site's servers.
type site struct {
	*controlPlane
	mode string
}

// startSites starts an S3 server and the active site, which ships asynchronously. The standby site is configured to
// ship synchronously once it is promoted, but is not started.
func (c *recoveryFlags) startSites(ctx context.Context, dir string, servers int) (_ *sites, err error) {
	g := &sites{bucketDir: filepath.Join(dir, "s3", bucketName)}
	if err := os.MkdirAll(g.bucketDir, 0o700); err != nil {
		return nil, err
	}
	s3Addr, err := freeport.Addr()
	if err != nil {
		return nil, err
	}
	secret := rand.Text()
	env := []string{
		"ROOT_ACCESS_KEY=bench", "ROOT_SECRET_KEY=" + secret, "AWS_ACCESS_KEY_ID=bench", "AWS_SECRET_ACCESS_KEY=" + secret,
		"NOMAD_CACERT=ca.pem",
	}
	url := fmt.Sprintf("s3://%s?region=us-east-1&use_path_style=true&endpoint=http://%s", bucketName, s3Addr)
	if g.active, err = c.newSite(ctx, dir, modeAsync, servers, env, "--backup", url); err != nil {
		return nil, err
	}
	if g.standby, err = c.newSite(ctx, dir, modeSync, servers, env, "--standby", url); err != nil {
		return nil, err
	}
	if err := g.active.command(ctx, "recovery", "create-key"); err != nil {
		return nil, err
	}
	program, err := filepath.Abs(c.versitygw)
	if err != nil {
		return nil, err
	}
	if g.s3, err = g.active.spawn("versitygw", program, "--quiet", "--port", s3Addr, "posix", "s3"); err != nil {
		return nil, fmt.Errorf("--versitygw: %w", err)
	}
	err = eventually(ctx, func() error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", s3Addr)
		if err != nil {
			return fmt.Errorf("S3 server: %w", err)
		}
		return conn.Close()
	})
	if err == nil {
		err = g.active.boot(ctx)
	}
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, nameFile), []byte(g.active.servers[0].http), 0o600)
	}
	if err != nil {
		return nil, errors.Join(err, g.stop(context.WithoutCancel(ctx)))
	}
	g.public = g.active.throughPublicName()
	return g, nil
}

// newSite configures a site, which is named after its shipping mode.
func (c *recoveryFlags) newSite(
	ctx context.Context, dir, mode string, servers int, env []string, args ...string,
) (*site, error) {
	p, err := c.newControlPlane(ctx, dir, mode, servers)
	if err != nil {
		return nil, err
	}
	p.env = env
	hook := filepath.Join(dir, mode+"-hook")
	script := fmt.Sprintf("#!/bin/sh\necho %s >%q\n", p.servers[0].http, filepath.Join(dir, nameFile))
	if err := os.WriteFile(hook, []byte(script), 0o700); err != nil { //nolint:gosec // it is a program
		return nil, err
	}
	args = append(args, "--site", mode, "--backup-mode", mode, "--backup-key-file", "backup.key",
		"--fencing", c.fencing, "--promote-hook", hook)
	for _, s := range p.servers {
		s.args = append(s.args, args...)
	}
	return &site{p, mode}, nil
}

// throughPublicName returns a client that resolves the public name for each new connection.
func (p *controlPlane) throughPublicName() *controlPlane {
	transport := p.client.Transport.(*http.Transport).Clone()
	transport.DialContext = func(ctx context.Context, network, _ string) (net.Conn, error) {
		addr, err := os.ReadFile(filepath.Join(p.dir, nameFile))
		if err != nil {
			return nil, err
		}
		return new(net.Dialer).DialContext(ctx, network, strings.TrimSpace(string(addr)))
	}
	return &controlPlane{
		launcher: p.launcher, servers: []*benchServer{{http: "localhost"}}, client: &http.Client{Transport: transport},
	}
}

func (g *sites) stop(ctx context.Context) error {
	var errs []error
	if g.detach != nil {
		errs = append(errs, g.detach())
	}
	errs = append(errs, g.standby.stop(ctx), g.active.stop(ctx))
	_, err := g.s3.Stop(ctx, syscall.SIGKILL, 0)
	g.s3.Detach()
	return errors.Join(append(errs, err)...)
}

// storedBytes returns the total size of the bucket's objects.
func (g *sites) storedBytes() (total float64, err error) {
	err = filepath.WalkDir(g.bucketDir, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		if info, err := entry.Info(); err == nil { // retention may have deleted the object
			total += float64(info.Size())
		}
		return nil
	})
	return total, err
}

// removeOldLogs deletes the Raft data that the site's servers have moved aside to become standbys.
func (p *controlPlane) removeOldLogs() error {
	var errs []error
	for _, s := range p.servers {
		dirs, _ := filepath.Glob(filepath.Join(p.dir, s.name, "raft.old-*")) // the pattern is valid
		for _, dir := range dirs {
			errs = append(errs, os.RemoveAll(dir))
		}
	}
	return errors.Join(errs...)
}

// waitSecondBase waits for the base that follows a promotion. The first base is empty, so until then each new standby
// replays the region's whole history.
func (g *sites) waitSecondBase(ctx context.Context) error {
	return g.active.await(ctx, func() error {
		bases, err := os.ReadDir(filepath.Join(g.bucketDir, "bases"))
		if err == nil && len(bases) < 2 {
			err = errors.New("the promoted site has not uploaded a base")
		}
		return err
	})
}

// await calls f until it succeeds. It gives up after awaitTimeout, or when one of the servers exits.
func (p *controlPlane) await(ctx context.Context, f func() error) error {
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()
	for {
		err := f()
		if err == nil {
			return nil
		}
		if fatal := errors.Join(p.checkRunning(), local.Pause(ctx)); fatal != nil {
			return errors.Join(fatal, err)
		}
	}
}

// startStandby starts the standby site and waits until each of its servers has received a new write.
func (g *sites) startStandby(ctx context.Context) error {
	g.standby.token = g.active.token
	if err := g.standby.startAll(); err != nil {
		return err
	}
	g.marker = fmt.Sprintf("marker-%d", jobSerial.Add(1))
	if err := retry(ctx, func() error {
		return g.active.call(ctx, http.MethodPut, g.active.servers[0], "/v1/jobs", benchJob(g.marker, 0, "dc1"), nil)
	}); err != nil {
		return err
	}
	for _, s := range g.standby.servers {
		if err := g.standby.await(ctx, func() error {
			return g.standby.call(ctx, http.MethodGet, s, "/v1/job/"+g.marker+"?stale", "", nil)
		}); err != nil {
			return fmt.Errorf("wait for the standby %s: %w", s.name, err)
		}
	}
	return nil
}

// shortenStabilization lets the servers that join a promoted one become voters after a second instead of ten. It
// shortens only the pauses between the measurements.
func (p *controlPlane) shortenStabilization(ctx context.Context) error {
	const path = "/v1/operator/autopilot/configuration"
	var config map[string]any
	if err := p.call(ctx, http.MethodGet, p.servers[0], path, "", &config); err != nil {
		return err
	}
	config["ServerStabilizationTime"] = "1s"
	body, err := json.Marshal(config)
	if err != nil {
		return err
	}
	return p.call(ctx, http.MethodPut, p.servers[0], path, string(body), nil)
}

// waitSettled waits until the active site has all its voters and agents.
func (g *sites) waitSettled(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()
	if err := g.active.waitHealthy(ctx); err != nil {
		return err
	}
	return g.active.await(ctx, func() error {
		if stats := g.agents.Stats(); stats.Attached < stats.Nodes {
			return errors.Join(fmt.Errorf("%d of %d agents are attached", stats.Attached, stats.Nodes), g.agents.Problem())
		}
		return nil
	})
}

// promote promotes the standby site and swaps the two sites. It returns the time from the start of the command until a
// write through the public name is accepted.
func (g *sites) promote(ctx context.Context) (time.Duration, error) {
	g.active, g.standby = g.standby, g.active
	g.public.token = g.active.token
	job := benchJob(fmt.Sprintf("promoted-%d", jobSerial.Add(1)), 1, "dc1")
	tries, cancel := context.WithCancel(ctx)
	defer cancel()
	started := time.Now()
	done := make(chan error, 1)
	go func() {
		err := g.active.command(ctx, "recovery", "promote", "--old-site-stopped",
			"--address", "https://"+g.active.servers[0].http)
		if err != nil {
			cancel()
		}
		done <- err
	}()
	took, err := firstAccepted(tries, started, []func(context.Context) error{func(ctx context.Context) error {
		return g.public.call(ctx, http.MethodPut, g.public.servers[0], "/v1/jobs", job, nil)
	}})
	return took, errors.Join(<-done, err)
}
