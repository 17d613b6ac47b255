package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	consulapi "github.com/hashicorp/consul/api"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/rxvision/rxvision/internal/consul/consultest"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/vault/vaulttest"
)

const haproxyProgram = "/usr/sbin/haproxy"

// balancer is jobs/platform/haproxy.nomad.hcl on a real Nomad, with Consul and Vault. Its gateways belong to a
// development platform. Its API leads to a region with TLS, whose CA is also Vault's root.
type balancer struct {
	t         *testing.T
	dev       *platform
	region    *region
	consul    *consultest.Server
	vault     *vaulttest.Server
	nomad     string // URL
	socketDir string
	addr, api string // HAProxy's addresses
	roots     *x509.CertPool
	revision  int
	gateways  []*balancedGateway // all that were started
	closers   []func()           // close the clients' connections
}

// balancedGateway is a gateway process that is registered in Consul.
type balancedGateway struct {
	*os.Process
	addr string
	out  *output
}

func startBalancer(t *testing.T) *balancer {
	rxtest.Require(t, rxtest.Programs(haproxyProgram))
	b := &balancer{t: t, addr: freeAddr(t), api: freeAddr(t), roots: x509.NewCertPool()}
	b.dev = newPlatform(t, "--consul-addr", "none")
	b.dev.launch()
	b.region = newRegion(t, 1, 1)
	b.region.servers[0].start()
	b.consul = consultest.New(t, "ports { dns = 8600 }")
	b.consul.Start()
	b.vault = vaulttest.Start(t)

	ca := tail(b.region.path("ca.pem"), 1<<20)
	b.roots.AppendCertsFromPEM([]byte(ca))
	b.vault.Write("sys/mounts/rxvision-pki", map[string]any{"type": "pki"})
	b.vault.Write("rxvision-pki/config/ca", map[string]any{"pem_bundle": ca + tail(b.region.path("ca-key.pem"), 1<<20)})
	b.vault.Policy("rxvision-haproxy", "rxvision-pki/issue/https", "rxvision-pki/cert/ca")
	b.issueFor("1h")
	b.region.run("tls", "cert", "create", "--gateway", "--name", "gateway", "--additional-dns",
		"rxvision-gateway.service.consul")

	var err error
	if b.socketDir, err = os.MkdirTemp("", "lb"); err != nil { // t.TempDir is too long for a socket
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(b.socketDir) })
	rxtest.Must(t, os.Chmod(b.socketDir, 0o755))
	b.startNomad()
	t.Cleanup(b.closeClients)
	b.region.bootstrapACL()
	b.register("rxvision", strings.TrimPrefix(b.region.url(0), "https://"))
	b.dev.await("dev is up", func() bool { return strings.Contains(b.dev.printed(), "Press Ctrl-C") })
	return b
}

// issueFor sets the lifetime of HAProxy's future certificates.
func (b *balancer) issueFor(ttl string) {
	b.vault.Write("rxvision-pki/roles/https", map[string]any{
		"allow_any_name": true, "key_type": "ec", "ttl": ttl, "not_before_duration": "1s",
	})
}

func (b *balancer) startNomad() {
	t := b.t
	port := freePort(t)
	b.nomad = "http://127.0.0.1:" + port
	data := t.TempDir()
	config := write(t, "nomad.hcl", fmt.Sprintf(`
name = "edge"
data_dir = %q
log_level = "WARN"
disable_update_check = true
ports { http = %s, rpc = %s, serf = %s }
consul { address = %q, auto_advertise = false, server_auto_join = false, client_auto_join = false }
vault { enabled = true, address = %q, token = %q }
client {
  cpu_total_compute = 4000
  max_kill_timeout = "6m"
  options {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean"
    "driver.allowlist" = "raw_exec"
  }
}
plugin "raw_exec" { config { enabled = true, no_cgroups = true } }`,
		data, port, freePort(t), freePort(t), b.consul.Address, b.vault.URL, b.vault.Token()))
	b.region.spawnOn(-1, rxtest.Nomad(t), nil, "agent", "-dev", "-config", config)
	t.Cleanup(func() {
		if logs, _ := filepath.Glob(filepath.Join(data, "alloc/*/alloc/logs/haproxy.std*.0")); t.Failed() {
			for _, log := range logs {
				t.Logf("haproxy:\n%s", tail(log, 6000))
			}
		}
	})
	b.dev.await("Nomad is ready", func() bool {
		_, body, _ := send(http.MethodGet, b.nomad+"/v1/nodes", nil, nil)
		return strings.Contains(body, `"Status":"ready"`)
	})
}

// deploy runs a new revision of the job with the given variables, and waits until only that revision runs.
func (b *balancer) deploy(variables ...string) {
	b.t.Helper()
	b.revision++
	if os.Getuid() != 0 {
		variables = append(variables, "user=")
	}
	args := []string{"job", "run", "-detach", "-address", b.nomad, "-var", "legacy_tokens=true"}
	for _, v := range append(variables,
		"bind=127.0.0.1", "port="+portOf(b.addr), "api_port="+portOf(b.api), "consul_dns="+b.consul.IP+":8600",
		"socket_dir="+b.socketDir, "min_healthy_time=100ms", `nodes=["edge"]`, "revision="+strconv.Itoa(b.revision),
		"check_interval=2s", // on a busy machine, the default can time out for healthy gateways
	) {
		args = append(args, "-var", v)
	}
	cmd := exec.Command(rxtest.Nomad(b.t), append(args, "haproxy.nomad.hcl")...)
	cmd.Dir = filepath.Join(root, "jobs/platform")
	if out, err := cmd.CombinedOutput(); err != nil {
		b.t.Fatalf("nomad job run: %v\n%s", err, out)
	}
	b.dev.await("Nomad has replaced HAProxy", func() bool {
		var allocs []struct {
			JobVersion       int
			ClientStatus     string
			DeploymentStatus struct{ Healthy bool }
			TaskStates       map[string]struct{ Restarts int }
		}
		_, body, _ := send(http.MethodGet, b.nomad+"/v1/job/rxvision-haproxy/allocations", nil, nil)
		done := json.Unmarshal([]byte(body), &allocs) == nil && len(allocs) == b.revision
		for _, a := range allocs {
			if a.ClientStatus == "failed" || a.TaskStates["haproxy"].Restarts > 0 {
				b.t.Fatalf("HAProxy failed: %s", body)
			}
			isNew := a.JobVersion == b.revision-1
			done = done && (a.ClientStatus == "complete" || isNew && a.DeploymentStatus.Healthy)
		}
		return done
	})
}

func portOf(addr string) string { return addr[strings.LastIndexByte(addr, ':')+1:] }

// register adds an instance to Consul. It has no check, so only HAProxy's own checks can find it dead.
func (b *balancer) register(service, addr string) {
	b.t.Helper()
	port, _ := strconv.Atoi(portOf(addr))
	if err := b.consul.Agent().ServiceRegister(&consulapi.AgentServiceRegistration{
		ID: addr, Name: service, Tags: []string{"http"}, Address: strings.TrimSuffix(addr, ":"+portOf(addr)), Port: port,
	}); err != nil {
		b.t.Fatal(err)
	}
}

// startGateways starts n gateways. It registers each once it is ready, which is when a check in Consul would pass.
func (b *balancer) startGateways(n int, drainDelay string) []*balancedGateway {
	for range n {
		g := &balancedGateway{addr: freeAddr(b.t)}
		name := "g" + portOf(g.addr)
		g.Process, g.out = b.region.spawnOn(-1, binary, nil, "gateway", "--name", name, "--data-dir", name,
			"--server", b.dev.addrs["rpc-addr"], "--http-addr", g.addr, "--http-tls-cert", "gateway.pem",
			"--http-tls-key", "gateway-key.pem", "--drain-delay", drainDelay, "--trusted-proxy", "127.0.0.1/32")
		b.t.Cleanup(func() { _ = g.Kill() }) // skips the drain delay
		b.gateways = append(b.gateways, g)
	}
	started := b.gateways[len(b.gateways)-n:]
	probe := b.client("127.0.0.1", 1)
	probe.TLSClientConfig = &tls.Config{RootCAs: b.roots, ServerName: "rxvision-gateway.service.consul"}
	defer probe.CloseIdleConnections()
	for _, g := range started {
		b.dev.await(g.addr+" is ready", func() bool {
			return probe.expect(http.MethodGet, g.addr+"/v2/health/ready", "", "200 ") == nil
		})
		b.register("rxvision-gateway", g.addr)
	}
	return started
}

// stats fetches a page from the private port that the job registered in Consul.
func (b *balancer) stats(path string) string {
	entries, _, err := b.consul.Health().Service("rxvision-haproxy", "metrics", true, nil)
	if err != nil || len(entries) != 1 {
		return ""
	}
	s := entries[0].Service
	_, body, _ := send(http.MethodGet, "http://"+net.JoinHostPort(s.Address, strconv.Itoa(s.Port))+path, nil, nil)
	return body
}

// awaitState waits until the gateways at addrs have the given state in both backends.
func (b *balancer) awaitState(state string, addrs ...string) {
	b.t.Helper()
	b.dev.await(fmt.Sprintf("%v are %s at HAProxy", addrs, state), func() bool {
		table := b.stats(serverTable)
		return !slices.ContainsFunc(addrs, func(addr string) bool {
			return !hasState(table, "rest", addr, state) || !hasState(table, "grpc", addr, state)
		})
	})
}

// serverTable is the path of HAProxy's table of servers, without the unused slots.
const serverTable = "/stats;csv;no-maint"

// hasState reports whether the table of servers shows the server at addr in the given state.
func hasState(table, backend, addr, state string) bool {
	for row := range strings.Lines(table) {
		if strings.HasPrefix(row, backend+",") && strings.Contains(row, ","+addr+",") {
			return strings.Contains(row, ","+state+",")
		}
	}
	return false
}

func addrsOf(gateways []*balancedGateway) (addrs []string) {
	for _, g := range gateways {
		addrs = append(addrs, g.addr)
	}
	return addrs
}

// clientTLS verifies HAProxy's certificate, except for its expiry, because some certificates last only seconds.
func (b *balancer) clientTLS() *tls.Config {
	return &tls.Config{InsecureSkipVerify: true, VerifyConnection: func(s tls.ConnectionState) error {
		leaf := s.PeerCertificates[0]
		_, err := leaf.Verify(x509.VerifyOptions{Roots: b.roots, DNSName: "127.0.0.1", CurrentTime: leaf.NotAfter})
		return err
	}}
}

func dialerFrom(ip string) *net.Dialer {
	return &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}
}

// balancerClient sends HTTP requests to HAProxy.
type balancerClient struct {
	*http.Transport
	header http.Header
}

// client returns a client that connects from the given address, with HTTP/1.1 or HTTP/2.
func (b *balancer) client(from string, major int) *balancerClient {
	c := &balancerClient{header: http.Header{}, Transport: &http.Transport{
		TLSClientConfig: b.clientTLS(), DialContext: dialerFrom(from).DialContext, Protocols: new(http.Protocols),
	}}
	c.Protocols.SetHTTP1(major == 1)
	c.Protocols.SetHTTP2(major == 2)
	b.closers = append(b.closers, c.CloseIdleConnections)
	return c
}

// expect sends a request. It returns an error unless the status and body, joined by a space, contain want.
func (c *balancerClient) expect(method, url, body, want string) error {
	req, err := http.NewRequest(method, "https://"+url, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Header = c.header
	resp, err := c.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	got := fmt.Sprintf("%d %s", resp.StatusCode, text)
	if err == nil && (!strings.Contains(got, want) || c.Protocols.HTTP2() != (resp.ProtoMajor == 2)) {
		err = fmt.Errorf("%s %s: got %.300s over %s, want %s", method, url, got, resp.Proto, want)
	}
	return err
}

// grpcClient returns a gRPC client that connects from the given address.
func (b *balancer) grpcClient(from string) pb.GRPCInferenceServiceClient {
	conn, err := grpc.NewClient(b.addr, grpc.WithTransportCredentials(credentials.NewTLS(b.clientTLS())),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return dialerFrom(from).DialContext(ctx, "tcp", addr)
		}))
	rxtest.Must(b.t, err)
	b.closers = append(b.closers, func() { conn.Close() })
	return pb.NewGRPCInferenceServiceClient(conn)
}

// closeClients closes the connections of all clients. A stopping HAProxy would wait for them to time out.
func (b *balancer) closeClients() {
	for _, f := range b.closers {
		f()
	}
	b.closers = nil
}
