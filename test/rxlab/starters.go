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
	"runtime"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/cli/local"
)

// The resources of each container. They are small so that hundreds fit on one node.
const (
	containerMHz = 10
	containerMiB = 16
)

// jsonAPI is a client for the HTTP API of an engine or a scheduler.
type jsonAPI struct {
	client *http.Client
	base   string
}

// call sends a request and decodes the response into out, unless out is nil.
func (a jsonAPI) call(ctx context.Context, method, path, body string, out any) error {
	req, err := http.NewRequestWithContext(ctx, method, a.base+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := a.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if resp.StatusCode >= http.StatusBadRequest {
		return fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, text)
	}
	if err != nil || out == nil {
		return err
	}
	return json.Unmarshal(text, out)
}

// benchEngine starts containers directly, and observes those that the schedulers start.
type benchEngine struct {
	jsonAPI
	flags *containerFlags
}

func newBenchEngine(c *containerFlags) *benchEngine {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", strings.TrimPrefix(c.host, "unix://"))
	}
	return &benchEngine{jsonAPI{&http.Client{Transport: &http.Transport{DialContext: dial}}, "http://engine"}, c}
}

func (e *benchEngine) String() string { return "engine" }

type containerID struct{ ID string }

func (e *benchEngine) start(ctx context.Context, count int) (remove func() error, err error) {
	config := fmt.Sprintf(`{"Image": %q, "Cmd": ["/bin/sleep", "3600"],
		"HostConfig": {"NetworkMode": %q, "CpuShares": %d, "Memory": %d}}`,
		e.flags.image, e.flags.network, containerMHz, containerMiB<<20)
	created := make([]containerID, count)
	forEach := func(f func(*containerID) error) error {
		var g errgroup.Group
		g.SetLimit(4 * runtime.NumCPU()) // enough to keep the engine busy
		for i := range created {
			g.Go(func() error { return f(&created[i]) })
		}
		return g.Wait()
	}
	remove = func() error {
		return forEach(func(c *containerID) error { return e.call(ctx, "DELETE", "/containers/"+c.ID+"?force=1", "", nil) })
	}
	return remove, forEach(func(c *containerID) error {
		if err := e.call(ctx, "POST", "/containers/create", config, c); err != nil {
			return err
		}
		return e.call(ctx, "POST", "/containers/"+c.ID+"/start", "", nil)
	})
}

// containers lists all containers, including stopped ones.
func (e *benchEngine) containers(ctx context.Context) (all []containerID, err error) {
	err = e.call(ctx, "GET", "/containers/json?all=1", "", &all)
	return all, err
}

// lastStart checks that exactly count containers are running, and returns the latest start time.
func (e *benchEngine) lastStart(ctx context.Context, count int) (last time.Time, err error) {
	var running []containerID
	if err := e.call(ctx, "GET", "/containers/json", "", &running); err != nil {
		return last, err
	}
	if len(running) != count {
		return last, fmt.Errorf("%d containers are running, want %d", len(running), count)
	}
	for _, c := range running {
		var details struct{ State struct{ StartedAt time.Time } }
		if err := e.call(ctx, "GET", "/containers/"+c.ID+"/json", "", &details); err != nil {
			return last, err
		}
		if details.State.StartedAt.After(last) {
			last = details.State.StartedAt
		}
	}
	return last, nil
}

// benchScheduler is the API of rxvision or Nomad.
type benchScheduler struct {
	jsonAPI
	name string
}

func newBenchScheduler(name, address string) *benchScheduler {
	return &benchScheduler{jsonAPI{http.DefaultClient, "http://" + address}, name}
}

func (s *benchScheduler) String() string { return s.name }

// containerScheduler starts containers by submitting a job.
type containerScheduler struct {
	*benchScheduler
	flags *containerFlags
}

func (s containerScheduler) start(ctx context.Context, count int) (remove func() error, err error) {
	id := fmt.Sprintf("containers-%d", jobSerial.Add(1))
	job := fmt.Sprintf(`{"Job": {"ID": %q, "Datacenters": ["dc1"], "TaskGroups": [{
		"Name": "g", "Count": %d, "EphemeralDisk": {"SizeMB": 10}, "Tasks": [{
			"Name": "t", "Driver": "docker", "KillSignal": "SIGKILL", "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
			"Config": {"image": %q, "command": "/bin/sleep", "args": ["3600"], "network_mode": %q},
			"Resources": {"CPU": %d, "MemoryMB": %d}}]}]}}`,
		id, count, s.flags.image, s.flags.network, containerMHz, containerMiB)
	if err := s.call(ctx, "PUT", "/v1/jobs", job, nil); err != nil {
		return nil, err
	}
	remove = func() error {
		if err := s.call(ctx, "DELETE", "/v1/job/"+id, "", nil); err != nil {
			return err
		}
		return s.awaitRunning(ctx, id, 0)
	}
	return remove, s.awaitRunning(ctx, id, count)
}

// awaitRunning waits until the job has exactly the given number of running allocations.
func (s *benchScheduler) awaitRunning(ctx context.Context, id string, count int) error {
	var job struct {
		ModifyIndex uint64
		Summary     map[string]struct{ Queued, Starting, Running, Failed, Lost int }
	}
	for {
		err := s.call(ctx, "GET", fmt.Sprintf("/v1/job/%s/summary?index=%d", id, job.ModifyIndex), "", &job)
		switch group := job.Summary["g"]; {
		case err != nil:
			return fmt.Errorf("job %s is at %+v: %w", id, group, err)
		case group.Running == count:
			return nil
		case count > 0 && group.Failed+group.Lost > 0:
			return fmt.Errorf("job %s has failed or lost allocations: %+v", id, group)
		}
	}
}

// nomadConfig configures a Nomad agent as both server and client. It prevents garbage collection and missed heartbeats
// during a measurement.
const nomadConfig = `
data_dir             = %q
log_level            = "WARN"
disable_update_check = true
bind_addr            = "127.0.0.1"
advertise { http = "127.0.0.1", rpc = "127.0.0.1", serf = "127.0.0.1" }
ports { http = %s, rpc = %s, serf = %s }
consul { auto_advertise = false, server_auto_join = false, client_auto_join = false }
server { enabled = true, bootstrap_expect = 1, heartbeat_grace = "10m" }
client {
  enabled                 = true
  network_interface       = "lo"
  gc_max_allocs           = 100000
  gc_disk_usage_threshold = 100
  options { "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce" }
}
`

// nomadDocker keeps Nomad from removing the shared image, and from removing containers that others started.
const nomadDocker = `
plugin "docker" {
  config {
    endpoint = %q
    gc {
      image = false
      dangling_containers { enabled = false }
    }
  }
}
`

// startNomad starts a Nomad agent in dir with extra configuration, and waits until its node is ready.
func (b *benchFlags) startNomad(
	ctx context.Context, dir, extra string,
) (_ *benchScheduler, stop func() error, err error) {
	var ports [3]string
	if err := freePorts(ports[:]); err != nil {
		return nil, nil, err
	}
	config := fmt.Sprintf(nomadConfig, filepath.Join(dir, "nomad"), ports[0], ports[1], ports[2]) + extra
	program, err := filepath.Abs(b.nomad)
	if err != nil {
		return nil, nil, err
	}
	if err := os.WriteFile(filepath.Join(dir, "nomad.hcl"), []byte(config), 0o600); err != nil {
		return nil, nil, err
	}
	agent, err := (&launcher{dir: dir}).spawn("nomad", program, "agent", "-config", "nomad.hcl")
	if err != nil {
		return nil, nil, err
	}
	stop = func() error {
		defer agent.Detach()
		_, err := agent.Stop(context.WithoutCancel(ctx), syscall.SIGINT, 10*time.Second)
		dirs, _ := filepath.Glob(filepath.Join(dir, "nomad", "alloc", "*", "t", "*")) // the pattern is valid
		for _, path := range dirs {
			_ = syscall.Unmount(path, syscall.MNT_DETACH) // Nomad leaves a tmpfs on some task directories
		}
		return err
	}
	s := newBenchScheduler("nomad", "127.0.0.1:"+ports[0])
	ready, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	var nodes []struct{ Status, Version string }
	for s.call(ready, "GET", "/v1/nodes", "", &nodes) != nil || len(nodes) == 0 || nodes[0].Status != "ready" {
		if err := local.Pause(ready); err != nil {
			return nil, nil, errors.Join(fmt.Errorf("wait for Nomad's node: %w", err), stop())
		}
	}
	s.name += " " + nodes[0].Version
	return s, stop, nil
}
