package e2e

import (
	"bufio"
	"bytes"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/rxvision/rxvision/internal/consul/consultest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// The model's name needs to be changed for DNS. docs/operate/use-consul.md has the same example.
const (
	dottedModel  = "fashion.v2"
	modelService = "rxvision-model-fashion-v2--bf6db186"
)

// Descriptions of healthy instances, for consultest.Server.Await.
const (
	passingChecks = " passing listening=passing ready=passing"
	healthyHTTP   = "[http]" + passingChecks
	healthyModel  = "[v1 namespace-default] passing listening=passing model=passing"
)

// loopbackHosts is a network whose hosts are loopback addresses with a common prefix. It cannot be cut.
type loopbackHosts struct {
	proxies
	prefix string
}

func (l *loopbackHosts) ip(i int) string         { return l.prefix + strconv.Itoa(i+1) }
func (l *loopbackHosts) advertised(i int) string { return l.ip(i) }
func (l *loopbackHosts) registerPID(int, int)    {}

// consulRegion is a region with TLS whose processes know only the address of a Consul agent with ACLs.
type consulRegion struct {
	*region
	consul *consultest.Server
	image  []byte
}

// consulToken creates a Consul token and returns its secret.
func (r *consulRegion) consulToken(token *api.ACLToken) string {
	created, _, err := r.consul.ACL().TokenCreate(token, nil)
	if err != nil {
		r.t.Fatal(err)
	}
	return created.SecretID
}

// writeTokens writes the files Server, Agent and Gateway. Their tokens have the policies of the guide.
func (r *consulRegion) writeTokens() {
	guide, err := os.ReadFile(filepath.Join(root, "docs/operate/use-consul.md"))
	if err != nil {
		r.t.Fatal(err)
	}
	for _, m := range regexp.MustCompile("# (Server|Agent|Gateway)\n([^`]+)").FindAllStringSubmatch(string(guide), -1) {
		policy, _, err := r.consul.ACL().PolicyCreate(&api.ACLPolicy{Name: m[1], Rules: m[2]}, nil)
		if err != nil {
			r.t.Fatal(err)
		}
		secret := r.consulToken(&api.ACLToken{Policies: []*api.ACLLink{{ID: policy.ID}}})
		if err := os.WriteFile(r.path(m[1]), []byte(secret), 0o600); err != nil {
			r.t.Fatal(err)
		}
	}
}

func (r *consulRegion) consulFlags(tokenFile string) []string {
	return []string{"--consul-register", "--consul-addr", r.consul.Address, "--consul-token-file", r.path(tokenFile)}
}

// startServers starts all servers, with the given port for agents and the next one for Raft.
func (r *consulRegion) startServers(port int) {
	var want []string
	for i, s := range r.servers {
		raft := net.JoinHostPort(r.net.ip(i), strconv.Itoa(port+1))
		s.flags = slices.Concat(s.flags[:slices.Index(s.flags, "--retry-join")], []string{
			"--retry-join", "consul://rxvision", "--raft-addr", raft, "--raft-advertise", raft,
			"--rpc-addr", net.JoinHostPort(r.net.ip(i), strconv.Itoa(port)),
		}, r.consulFlags("Server"))
		want = append(want, healthyHTTP, "[rpc]"+passingChecks, "[raft]"+passingChecks)
	}
	r.start()
	for _, e := range r.consul.Await("rxvision", want...) {
		s := e.Service
		ports := map[string]int{"http": regionHTTP, "rpc": port, "raft": port + 1}
		if s.Port != ports[s.Tags[0]] || s.Meta["region"] != "global" || s.Meta["version"] == "" {
			r.t.Errorf("unexpected registration %+v", s)
		}
	}
}

// join starts an agent or a gateway. It enrolls with the given role, unless that is "".
func (r *consulRegion) join(role, tokenFile string, args ...string) *os.Process {
	var env []string
	if role != "" {
		words := strings.Fields(r.run("node", "intro", "--role", role)) // the token comes last
		env = []string{"RXVISION_INTRO_TOKEN=" + words[len(words)-1]}
	}
	args = append(args, "--tls-ca", "ca.pem", "--server", "consul://rxvision")
	process, _ := r.spawnOn(-1, binary, env, append(args, r.consulFlags(tokenFile)...)...)
	return process
}

func (r *consulRegion) gateway(role, name, address string, args ...string) *os.Process {
	return r.join(role, "Gateway", append([]string{
		"gateway", "--name", name, "--data-dir", r.path(name), "--http-addr", address, "--acl=false",
	}, args...)...)
}

// classify sends an image over a new connection, and returns the status or 0. It calls midway before it sends the body.
func (r *consulRegion) classify(address, host string, midway func()) int {
	conn, err := net.Dial("tcp", address)
	if err != nil {
		return 0
	}
	defer conn.Close()
	fmt.Fprintf(conn, "POST /v1/models/%s/classify HTTP/1.1\r\nHost: %s\r\nContent-Type: image/png\r\n"+
		"Content-Length: %d\r\n\r\n", dottedModel, host, len(r.image))
	if midway != nil {
		midway()
	}
	_, _ = conn.Write(r.image) // a failure also fails the read
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return 0
	}
	defer resp.Body.Close()
	return resp.StatusCode
}

func (r *consulRegion) awaitAnswer(address string) {
	r.t.Helper()
	r.await(address+" classifies an image", func() bool { return r.classify(address, address, nil) == http.StatusOK })
}

// inRotation returns the number of passing instances of a service, or -1.
func (r *consulRegion) inRotation(service string) int {
	entries, _, err := r.consul.Health().Service(service, "", true, nil)
	if err != nil {
		return -1
	}
	return len(entries)
}

func (r *consulRegion) signal(p *os.Process, sig syscall.Signal) {
	r.t.Helper()
	if err := p.Signal(sig); err != nil {
		r.t.Fatal(err)
	}
}

// TestPlatformInConsul follows docs/operate/use-consul.md.
func TestPlatformInConsul(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	ort := ortLibrary(t)
	c := consultest.New(t, "connect { enabled = true }", fmt.Sprintf(
		`acl { enabled = true, default_policy = "deny", tokens { initial_management = %q, agent = %[1]q } }`,
		consultest.RootToken))
	c.Start()
	hosts := &loopbackHosts{prefix: fmt.Sprintf("127.79.%d.", rand.N(256))}
	r := &consulRegion{consul: c}
	r.region = newRegionOn(t, hosts, binary, nil, 3, 3, "--blobs", "file://"+t.TempDir()+"?shared=true")
	var err error
	if r.image, err = os.ReadFile(filepath.Join(root, "examples/fashion/images/0000-9.png")); err != nil {
		t.Fatal(err)
	}
	job, err := os.ReadFile(filepath.Join(root, "jobs/examples/fashion.nomad.hcl"))
	if err != nil {
		t.Fatal(err)
	}
	r.writeTokens()

	// The servers find each other. An agent and two gateways find them and enroll.
	r.startServers(regionRPC)
	r.bootstrapACL()
	plain := freeAddr(t)
	meshed := freeAddr(t)
	agent := r.join("node", "Agent", "agent", "--data-dir", r.path("agent"), "--http-addr", freeAddr(t),
		"--stop-tasks-on-exit", "--ort-library", ort, "--docker-host", "none", "--podman-host", "none",
		"--task-addr", "127.0.0.1")
	first := r.gateway("gateway", "plain", plain)
	second := r.gateway("gateway", "meshed", meshed, "--consul-sidecar-addr", freeAddr(t), "--consul-tag", "mesh")
	c.Await("rxvision-agent", healthyHTTP)
	r.run("model", "push", dottedModel, filepath.Join(root, "examples/fashion/fashion.onnx"))
	job = bytes.Replace(job, []byte(`model = "fashion"`), []byte(`model = "`+dottedModel+`"`), 1)
	r.run("job", "run", "-detach", write(t, "fashion.nomad.hcl", string(job)))
	c.Await("rxvision-gateway", healthyHTTP, "[http mesh]"+passingChecks)
	model := c.Await(modelService, healthyModel)[0].Service
	if model.Meta["model"] != dottedModel || model.Meta["region"] != "global" {
		t.Errorf("the model has the metadata %v", model.Meta)
	}
	r.awaitAnswer(plain)
	r.checkIntentions(meshed)
	r.checkFrozenWorker(model.Port)

	// While Consul is down, requests succeed, and a gateway without routes finds the servers after a restart.
	c.ForgetServices()
	r.signal(first, syscall.SIGKILL)
	_, _ = first.Wait() // the port and the data directory must be free
	if err := os.Remove(r.path("plain/routes.pb")); err != nil {
		t.Fatal(err)
	}
	first = r.gateway("", "plain", plain)
	r.awaitAnswer(plain)
	c.Start()
	r.await("Consul's agent has all services again", func() bool {
		services, err := c.Agent().Services()
		return err == nil && len(services) == 9+1+2+1+1 // servers, agent, gateways, sidecar, model
	})

	// All servers move. The agent and the gateway follow them, and so learn about a new worker.
	for _, s := range r.servers {
		s.stop(syscall.SIGTERM)
	}
	c.Await("rxvision")
	r.startServers(regionRPC + 10)
	r.put(0, "/v1/allocation/"+model.Meta["alloc"]+"/stop")
	r.await("the worker is replaced", func() bool {
		entries, _, err := c.Health().Service(modelService, "", false, nil)
		return err == nil && len(entries) == 1 && entries[0].Service.Meta["alloc"] != model.Meta["alloc"]
	})
	r.awaitAnswer(plain)

	// A crashed gateway turns critical. One that stops leaves Consul before it finishes its requests.
	r.signal(second, syscall.SIGKILL)
	r.await("one gateway is in rotation", func() bool {
		return r.inRotation("rxvision-gateway") == 1 && r.inRotation("rxvision-gateway-sidecar-proxy") == 0
	})
	if status := r.classify(plain, plain, func() {
		r.awaitAnswer(plain) // by now, the gateway has accepted the earlier connection
		r.signal(first, syscall.SIGTERM)
		r.await("the gateway has left Consul", func() bool {
			entries, _, err := c.Health().Service("rxvision-gateway", "", false, nil)
			return err == nil && len(entries) == 1
		})
	}); status != http.StatusOK {
		t.Errorf("a request to the stopping gateway got the status %d", status)
	}
	r.signal(agent, syscall.SIGTERM)
	c.Await("rxvision-agent")
	c.Await(modelService)
}

// checkIntentions calls the gateway at the given address through two of Consul's built-in proxies.
func (r *consulRegion) checkIntentions(gateway string) {
	proxy := func(service string, args ...string) {
		token := r.consulToken(&api.ACLToken{ServiceIdentities: []*api.ACLServiceIdentity{{ServiceName: service}}})
		r.spawnOn(-1, rxtest.Consul(r.t), []string{"CONSUL_HTTP_ADDR=" + r.consul.Address, "CONSUL_HTTP_TOKEN=" + token},
			append([]string{"connect", "proxy"}, args...)...)
	}
	upstream := freeAddr(r.t)
	proxy("rxvision-gateway", "-sidecar-for", "_rxvision-gateway-"+gateway+"-http")
	proxy("shop", "-service", "shop", "-upstream", "rxvision-gateway:"+upstream)
	const host = "rxvision-gateway.virtual.consul"
	for _, step := range []struct {
		action api.IntentionAction
		status int
	}{{api.IntentionActionAllow, http.StatusOK}, {api.IntentionActionDeny, 0}, {api.IntentionActionAllow, http.StatusOK}} {
		_, _, err := r.consul.ConfigEntries().Set(&api.ServiceIntentionsConfigEntry{
			Kind: api.ServiceIntentions, Name: "rxvision-gateway",
			Sources: []*api.SourceIntention{{Name: "shop", Action: step.action}},
		}, nil)
		if err != nil {
			r.t.Fatal(err)
		}
		r.await("the intention is "+string(step.action), func() bool {
			return r.classify(upstream, host, nil) == step.status
		})
	}
	if status := r.classify(gateway, "elsewhere.example", nil); status != http.StatusForbidden {
		r.t.Errorf("a request for an unknown host got the status %d", status)
	}
}

// checkFrozenWorker suspends the worker on the given port, and measures how long it stays in rotation.
func (r *consulRegion) checkFrozenWorker(port int) {
	var worker *os.Process
	r.await("the worker's process is found", func() bool {
		worker = listenerOf(r.t, port)
		return worker != nil
	})
	defer r.signal(worker, syscall.SIGCONT)
	rounds := 1
	limit := 30 * time.Second
	if rxtest.InLongTier() {
		rounds = 30
		limit = 2 * time.Second
	}
	var times []time.Duration
	for range rounds {
		time.Sleep(rand.N(500 * time.Millisecond)) // any moment between two checks
		start := time.Now()
		r.signal(worker, syscall.SIGSTOP)
		r.await("the worker is out of rotation", func() bool { return r.inRotation(modelService) == 0 })
		times = append(times, time.Since(start).Round(time.Millisecond))
		r.signal(worker, syscall.SIGCONT)
		r.consul.Await(modelService, healthyModel)
	}
	slices.Sort(times)
	median := times[rounds/2]
	fmt.Printf("MEASURED frozen worker out of rotation in Consul: median %v, worst of %d %v\n",
		median, rounds, times[rounds-1])
	if median > limit { // the worst time depends on what else the machine runs
		r.t.Errorf("the worker stayed in rotation for a median of %v, want at most %v", median, limit)
	}
}

// listenerOf returns the process that listens on a port of 127.0.0.1, or nil. It can miss the process while other
// sockets open and close.
func listenerOf(t testing.TB, port int) *os.Process {
	table, err := os.ReadFile(tcpTable)
	if err != nil {
		t.Fatal(err)
	}
	m := regexp.MustCompile(fmt.Sprintf(`0100007F:%04X 00000000:0000 0A(?: +\S+){5} +(\d+)`, port)).FindSubmatch(table)
	files, _ := filepath.Glob("/proc/[0-9]*/fd/*") // the pattern is valid
	for _, file := range files {
		if target, _ := os.Readlink(file); m != nil && target == "socket:["+string(m[1])+"]" {
			pid, _ := strconv.Atoi(strings.Split(file, "/")[2])
			p, _ := os.FindProcess(pid) // never fails on Linux
			return p
		}
	}
	return nil
}

// nomadServiceJob registers a server's RPC port in the way a job for that server would. The argument is the port.
const nomadServiceJob = `
job "servers" {
  group "g" {
    network {
      port "rpc" {
        static = %s
      }
    }
    service {
      name    = "by-nomad"
      tags    = ["rpc"]
      address = "127.0.0.1"
      port    = "rpc"
    }
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
    }
  }
}`

// TestConsulSharedWithNomad checks that rxvision and a real Nomad keep each other's registrations, and that an agent
// finds a server that Nomad has registered.
func TestConsulSharedWithNomad(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	c := consultest.New(t)
	c.Start()
	r := &region{t: t, dir: t.TempDir()}
	port := freePort(t)
	r.spawnOn(-1, rxtest.Nomad(t), nil, "agent", "-dev", "-config", write(t, "nomad.hcl", fmt.Sprintf(`
		ports { http = %s, rpc = %s, serf = %s }
		consul { address = %q }
		disable_update_check = true
		client {
			cpu_total_compute = 4000
			options {
				"fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,vault"
				"driver.allowlist"     = "raw_exec"
			}
		}
		plugin "raw_exec" { config { enabled = true, no_cgroups = true } }`, port, freePort(t), freePort(t), c.Address)))
	rpc := freeAddr(t)
	common := []string{"--consul-register", "--consul-addr", c.Address, "--http-addr"}
	r.spawn(nil, slices.Concat([]string{
		"server", "--dev", "--data-dir", "server", "--rpc-addr", rpc, "--raft-addr", freeAddr(t),
		"--retry-join", "consul://rxvision",
	}, common, []string{freeAddr(t)})...)
	agent, out := r.spawnOn(-1, binary, nil, slices.Concat([]string{
		"agent", "--data-dir", "agent", "--server", "consul://by-nomad", "--docker-host", "none", "--podman-host", "none",
		"--spare-workers", "0",
	}, common, []string{freeAddr(t)})...)
	c.Await("rxvision-agent", healthyHTTP)
	servers := []string{healthyHTTP, "[rpc]" + passingChecks, "[raft]" + passingChecks}
	before := c.Await("rxvision", servers...)

	nomad := func(verb, job string) bool {
		return exec.Command(rxtest.Nomad(t), "job", verb, "-detach", "-address", "http://127.0.0.1:"+port, job).Run() == nil
	}
	_, rpcPort, _ := net.SplitHostPort(rpc)
	job := write(t, "servers.nomad.hcl", fmt.Sprintf(nomadServiceJob, rpcPort))
	r.await("Nomad accepts the job", func() bool { return nomad("run", job) })
	theirs := c.Await("by-nomad", "[rpc] passing")[0].Service
	r.await("the agent has found the server", func() bool { return strings.Contains(out.String(), "attached to server") })

	// Each side removes services when something of its own stops.
	if err := agent.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	c.Await("rxvision-agent")
	if now := c.Await("by-nomad", "[rpc] passing")[0].Service; now.CreateIndex != theirs.CreateIndex {
		t.Errorf("Nomad's service was replaced: %+v, was %+v", now, theirs)
	}
	if !nomad("stop", "servers") {
		t.Fatal("cannot stop Nomad's job")
	}
	c.Await("by-nomad")
	for i, e := range c.Await("rxvision", servers...) {
		if e.Service.CreateIndex != before[i].Service.CreateIndex {
			t.Errorf("our service was replaced: %+v, was %+v", e.Service, before[i].Service)
		}
	}
}
