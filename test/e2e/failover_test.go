package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/rxvision/rxvision/internal/consul/consultest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// newConsulSites returns two sites of one server each, with their own root certificates and node CAs. Both trust both
// roots and register in the same Consul.
func newConsulSites(t *testing.T, bucket string) (east, west *consulRegion) {
	c := consultest.New(t)
	c.Start()
	keys := t.TempDir()
	shared := []string{
		"--blobs", "file://" + t.TempDir() + "?shared=true", "--backup-key-file", filepath.Join(keys, "backup.key"),
		"--consul-register", "--consul-addr", c.Address, "--min-heartbeat-ttl", "1m",
	}
	subnet := rand.N(256)
	site := func(octet int, flags ...string) *consulRegion {
		hosts := &loopbackHosts{prefix: fmt.Sprintf("127.%d.%d.", octet, subnet)}
		return &consulRegion{consul: c, region: newRegionOn(t, hosts, binary, nil, 1, 1, append(flags, shared...)...)}
	}
	east = site(181, "--site", "east", "--backup", bucket)
	west = site(182, "--site", "west", "--standby", bucket)
	east.run("recovery", "create-key", "--dir", keys)
	read := func(path string) []byte {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return data
	}
	roots := append(read(east.path("ca.pem")), read(west.path("ca.pem"))...)
	for path, data := range map[string][]byte{
		east.path("ca.pem"): roots, west.path("ca.pem"): roots, west.path("keyring.key"): read(east.path("keyring.key")),
	} {
		if err := os.WriteFile(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return east, west
}

// awaitOnly waits until r's server is the only passing instance of a service with the tag http.
func (r *consulRegion) awaitOnly(service string) {
	r.t.Helper()
	r.await(service+" points at "+r.net.ip(0), func() bool {
		entries, _, err := r.consul.Health().Service(service, "http", true, nil)
		return err == nil && len(entries) == 1 && entries[0].Service.Address == r.net.ip(0)
	})
}

// modelWorker waits until exactly one replica of the model is passing, and returns its allocation and process ID.
func (r *consulRegion) modelWorker() (alloc string, pid int) {
	r.t.Helper()
	model := r.consul.Await(modelService, healthyModel)[0].Service
	return model.Meta["alloc"], listenerOf(r.t, model.Port).Pid
}

// loseSiteAfter calls write and kills the active site. The writes reach neither the bucket nor the standby.
func loseSiteAfter(active, standby *consulRegion, bucket string, write func()) {
	t := active.t
	t.Helper()
	standby.servers[0].pause()
	defer standby.servers[0].resume()
	var saved string
	active.await("the bucket is copied", func() bool { // a temporary file may vanish meanwhile
		active.servers[0].pause()
		defer active.servers[0].resume()
		saved = t.TempDir()
		return os.CopyFS(saved, os.DirFS(bucket)) == nil
	})
	write()
	active.servers[0].kill()
	if err := errors.Join(os.RemoveAll(bucket), os.CopyFS(bucket, os.DirFS(saved))); err != nil {
		t.Fatal(err)
	}
}

// TestNodesSurviveFailOver follows docs/recover/fail-over-nodes.md.
func TestNodesSurviveFailOver(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	ort := ortLibrary(t)
	bucket := t.TempDir()
	east, west := newConsulSites(t, "file://"+bucket)
	var err error
	if east.image, err = os.ReadFile(filepath.Join(root, "examples/fashion/images/0000-9.png")); err != nil {
		t.Fatal(err)
	}
	job, err := os.ReadFile(filepath.Join(root, "jobs/examples/fashion.nomad.hcl"))
	if err != nil {
		t.Fatal(err)
	}
	east.start()
	east.bootstrapACL()
	west.token = east.token
	west.servers[0].start()
	east.awaitOnly("rxvision")
	west.awaitOnly("rxvision-standby")

	// The agent finds both sites in Consul. The gateways have their addresses.
	intro := func(role string) string {
		words := strings.Fields(east.run("node", "intro", "--role", role))
		return words[len(words)-1]
	}
	join := func(token string, args ...string) {
		east.spawnOn(-1, binary, []string{"RXVISION_INTRO_TOKEN=" + token},
			append(args, "--tls-ca", "ca.pem", "--consul-register", "--consul-addr", east.consul.Address)...)
	}
	rpc := func(r *consulRegion) string { return net.JoinHostPort(r.net.ip(0), strconv.Itoa(regionRPC)) }
	startGateway := func(name, token string) string {
		address := freeAddr(t)
		join(token, "gateway", "--name", name, "--data-dir", east.path(name), "--http-addr", address, "--acl=false",
			"--server", rpc(east), "--server", rpc(west))
		return address
	}
	join(intro("node"), "agent", "--data-dir", east.path("agent"), "--http-addr", freeAddr(t), "--stop-tasks-on-exit",
		"--ort-library", ort, "--docker-host", "none", "--podman-host", "none", "--task-addr", "127.0.0.1",
		"--server", "consul://rxvision", "--server", "consul://rxvision-standby?dc=dc1")
	gateway := startGateway("early", intro("gateway"))
	lateToken := intro("gateway")
	east.await("the node is ready", func() bool {
		var nodes []struct{ Status string }
		return east.get(0, "/v1/nodes", &nodes) && len(nodes) == 1 && nodes[0].Status == "ready"
	})
	east.run("model", "push", dottedModel, filepath.Join(root, "examples/fashion/fashion.onnx"))
	job = bytes.Replace(job, []byte(`model = "fashion"`), []byte(`model = "`+dottedModel+`"`), 1)
	east.run("job", "run", "-detach", write(t, "fashion.nomad.hcl", string(job)))
	east.awaitAnswer(gateway)
	alloc, pid := east.modelWorker()
	west.await("the standby has the finished deployment", func() bool {
		var deployments []struct{ Status string }
		return west.get(0, "/v1/deployments?stale", &deployments) && len(deployments) == 1 &&
			deployments[0].Status == "successful"
	})

	// Inference continues while the site is lost, replaced, and comes back as a standby. The enrollment of the second
	// gateway is lost with the site.
	var load sync.WaitGroup
	done := make(chan struct{})
	stopLoad := sync.OnceFunc(func() { close(done); load.Wait() })
	defer stopLoad()
	load.Go(func() {
		for {
			select {
			case <-done:
				return
			case <-time.After(100 * time.Millisecond):
			}
			if status := east.classify(gateway, gateway, nil); status != http.StatusOK {
				t.Errorf("an inference got the status %d", status)
			}
		}
	})
	loseSiteAfter(east, west, bucket, func() { east.awaitAnswer(startGateway("late", lateToken)) })
	west.run("recovery", "promote", "--old-site-stopped")
	west.awaitOnly("rxvision")
	awaitEpoch := func(after string) (epoch string) {
		for _, dir := range []string{"agent", "early", "late"} {
			west.await(dir+" has entered the new epoch", func() bool {
				text, err := os.ReadFile(filepath.Join(east.path(dir), "epoch"))
				epoch = string(text)
				return err == nil && epoch != after
			})
		}
		return epoch
	}
	epoch := awaitEpoch("")
	west.await("the new site reaches the allocation", func() bool {
		return west.get(0, "/v1/client/allocation/"+alloc+"/stats", new(any))
	})
	east.servers[0].start()
	east.awaitOnly("rxvision-standby")
	west.awaitOnly("rxvision")
	west.consul.Await("rxvision-gateway", healthyHTTP, healthyHTTP)
	stopLoad()
	if gotAlloc, gotPID := west.modelWorker(); gotAlloc != alloc || gotPID != pid {
		t.Errorf("the worker changed from %s (process %d) to %s (process %d)", alloc, pid, gotAlloc, gotPID)
	}

	// The new site places a worker, and signs its certificate with its own node CA. The gateway routes to it.
	west.put(0, "/v1/allocation/"+alloc+"/stop")
	west.await("the worker is replaced", func() bool {
		entries, _, err := west.consul.Health().Service(modelService, "", false, nil)
		return err == nil && len(entries) == 1 && entries[0].Service.Meta["alloc"] != alloc
	})
	east.awaitAnswer(gateway)

	// A site that is replaced while it runs leaves the service, and loses its nodes and gateways.
	east.await("the standby has a state", func() bool { return east.get(0, "/v1/allocation/"+alloc+"?stale", new(any)) })
	east.run("recovery", "promote", "--old-site-stopped")
	awaitEpoch(epoch)
	east.awaitOnly("rxvision")
	west.awaitOnly("rxvision-standby")
	east.consul.Await("rxvision-standby", healthyHTTP, "[rpc]"+passingChecks)
	east.await("the replaced site has deregistered", func() bool {
		entries, _, err := east.consul.Health().Service("rxvision", "", false, nil)
		return err == nil && !slices.ContainsFunc(entries, func(e *api.ServiceEntry) bool {
			return e.Service.Address == west.net.ip(0)
		})
	})
}

// TestPlatformJobsForTwoSites lets Nomad evaluate the variables for a fail-over.
func TestPlatformJobsForTwoSites(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	args := func(job string, vars ...string) []string {
		cmd := exec.Command(rxtest.Nomad(t), "job", "run", "-output", "-var", "legacy_tokens=true")
		for _, v := range vars {
			cmd.Args = append(cmd.Args, "-var", v)
		}
		cmd.Args = append(cmd.Args, job+".nomad.hcl")
		cmd.Dir = filepath.Join(root, "jobs/platform")
		out, err := cmd.CombinedOutput()
		var parsed struct {
			Job struct {
				TaskGroups []struct {
					Tasks []struct{ Config struct{ Args []string } }
				}
			}
		}
		if err != nil || json.Unmarshal(out, &parsed) != nil {
			t.Fatalf("%s: %v\n%s", cmd, err, out)
		}
		return parsed.Job.TaskGroups[0].Tasks[0].Config.Args
	}
	const other = "consul://rxvision?dc=west"
	for _, c := range []struct {
		job        string
		vars, want []string
	}{
		{"agents", []string{`other_site=["` + other + `"]`}, []string{"--server=consul://rxvision", "--server=" + other}},
		{"gateways", []string{`other_site=["` + other + `"]`}, []string{"--server=consul://rxvision", "--server=" + other}},
		{
			"servers",
			[]string{"blobs=s3://m", "backup=s3://b", "archives=s3://a", "fencing=strict"},
			[]string{"--backup=s3://b", "--archive-url=s3://a", "--fencing=strict"},
		},
		{
			"servers",
			[]string{"blobs=s3://m", "standby=s3://b", "site=west"},
			[]string{"--standby=s3://b", "--site=west"},
		},
	} {
		got := args(c.job, c.vars...)
		for _, want := range c.want {
			if !slices.Contains(got, want) {
				t.Errorf("%s with %q: the arguments %q lack %s", c.job, c.vars, got, want)
			}
		}
	}
}
