package agent

import (
	"bytes"
	"cmp"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/agent/network/networktest"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// networked returns a job in the given network mode, and an allocation with a new ID. Its task t serves the job's name
// on port 80, which the label http maps.
func networked(t *testing.T, name, mode string, others ...*cluster.Task) (*cluster.Job, *cluster.Allocation) {
	web := shell("t", "echo "+name+" > index.html; exec busybox httpd -f -p 80")
	web.KillSignal = "SIGKILL"
	j, alloc := service(t, append(others, web)...)
	j.ID = name
	j.TaskGroups[0].Networks = []*cluster.NetworkResource{{Mode: mode}}
	alloc.ID = uuid.NewString()
	alloc.JobID = name
	alloc.AllocatedResources.Shared.Ports[0].To = 80
	return j, alloc
}

// withPrivatePort makes the task t of a networked job serve port 81 as well, which no label maps.
func withPrivatePort(j *cluster.Job) {
	tasks := j.TaskGroups[0].Tasks
	tasks[len(tasks)-1].Config = shell("t",
		"echo "+j.ID+" > index.html; busybox httpd -p 81; exec busybox httpd -f -p 80").Config
}

// runInHostMode starts an exec task, which sleeps, as a user of the host. "" means the allocation's own user.
func (s *fleetServer) runInHostMode(t *testing.T, namespace, user string) *cluster.Allocation {
	j, alloc := networked(t, namespace+"-exec-"+user, cluster.NetworkHost)
	j.Namespace = namespace
	alloc.Namespace = namespace
	sleeper := j.TaskGroups[0].Tasks[0]
	sleeper.Driver = driver.DriverExec
	sleeper.User = user
	sleeper.Config = shell("t", "exec sleep 600").Config
	s.run(j, alloc)
	s.waitStatus(t, alloc.ID, cluster.AllocClientRunning)
	return alloc
}

// addPort maps a new host port and returns its address.
func addPort(t *testing.T, alloc *cluster.Allocation, label, ip string, to int) string {
	p := cluster.PortMapping{Label: label, HostIP: ip, Value: rxtest.FreePort(t), To: to}
	alloc.AllocatedResources.Shared.Ports = append(alloc.AllocatedResources.Shared.Ports, p)
	return net.JoinHostPort(ip, strconv.Itoa(p.Value))
}

func hostAddress(alloc *cluster.Allocation) string {
	p := alloc.AllocatedResources.Shared.Ports[0]
	return net.JoinHostPort(p.HostIP, strconv.Itoa(p.Value))
}

// runIn runs a script in a task, as `alloc exec` does, and returns its trimmed output.
func (a *testAgent) runIn(t *testing.T, alloc *cluster.Allocation, name, script string) string {
	t.Helper()
	var out bytes.Buffer
	rxtest.Await(t, "task "+name+" to run", func() bool {
		r := a.allocs.Get(alloc.ID)
		if r == nil {
			return false
		}
		_, err := r.Exec(t.Context(), name, driver.Command{Args: []string{"sh", "-c", "exec 2>&1; " + script}, Stdout: &out})
		return err == nil
	})
	return strings.TrimSpace(out.String())
}

// A client runs a script somewhere.
type client func(script string) string

func onNode(t *testing.T) client {
	return func(script string) string { return networktest.Shell(t, script) }
}

func onPeer(t *testing.T, p *networktest.Peer) client {
	return func(script string) string { return networktest.Shell(t, p.Wrap(script)) }
}

func (a *testAgent) client(t *testing.T, alloc *cluster.Allocation, name string) client {
	return func(script string) string { return a.runIn(t, alloc, name, script) }
}

// reaches waits until the address serves the page.
func (c client) reaches(t *testing.T, address, page string) {
	t.Helper()
	rxtest.Await(t, address+" to serve "+page, func() bool { return c(networktest.Fetch(address, 5)) == page })
}

func (c client) cannotReach(t *testing.T, address string) {
	t.Helper()
	if got := c(networktest.Fetch(address, 1)); got != "unreachable" {
		t.Errorf("%s is reachable and serves %q", address, got)
	}
}

func (s *fleetServer) waitNetwork(t *testing.T, alloc *cluster.Allocation) *cluster.NetworkStatus {
	t.Helper()
	status := s.waitStatus(t, alloc.ID, cluster.AllocClientRunning).NetworkStatus
	if status == nil {
		t.Fatal("the allocation has no network status")
	}
	return status
}

// bridgeConfig returns the configuration of an agent whose bridge has a name that no other test uses.
func bridgeConfig(t *testing.T, s *fleetServer, peer *networktest.Peer) Config {
	cfg := testConfig(t, s)
	cfg.Network.Bridge = fmt.Sprint("rxt", peer.Number, "x")
	cfg.Network.Subnets = []netip.Prefix{netip.MustParsePrefix(fmt.Sprint("198.19.", peer.Number, ".128/25"))}
	return cfg
}

// expectNoNetworks waits until nothing is left of an agent's networks.
func expectNoNetworks(t *testing.T, cfg Config) {
	t.Helper()
	rxtest.Await(t, "the networks to be removed", func() bool {
		dirs, _ := filepath.Glob(filepath.Join(cfg.DataDir, "network", "*", "*"))
		return len(dirs) == 0
	})
	host := networktest.Shell(t, "ip -o link; nft list tables; iptables -w -S || true; cat /proc/mounts")
	for _, trace := range []string{cmp.Or(cfg.Network.Bridge, cfg.DataDir+"/network"), cfg.DataDir + "/network"} {
		if strings.Contains(host, trace) {
			t.Errorf("%s is left on the host:\n%s", trace, host)
		}
	}
}

func TestBridgeNetwork(t *testing.T) {
	t.Parallel()
	peer := networktest.NewPeer(t)
	s := newFleetServer(t)
	cfg := bridgeConfig(t, s, peer)
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)

	isolated := shell("isolated", "exec sleep 600")
	isolated.Driver = driver.DriverExec
	model := onnxTask("model", s.model("weights"))
	model.Config = []byte(`{"model": "m", "port": "model"}`)
	j, web := networked(t, "web", cluster.NetworkBridge, isolated, model)
	public := addPort(t, web, "public", peer.NodeIP, 80)
	addPort(t, web, "model", "127.0.0.1", 8000)
	g := j.TaskGroups[0]
	g.Networks[0].DNS = &cluster.DNSConfig{
		Servers: []string{"192.0.2.53"}, Searches: []string{"${node.datacenter}.example"}, Options: []string{"ndots:2"},
	}
	svc := consulService("web", "", scriptCheck("script", "curl -sf --noproxy '*' localhost"),
		&cluster.ServiceCheck{Name: "host", Type: cluster.CheckTCP, PortLabel: "public"},
		&cluster.ServiceCheck{Name: "alloc", Type: cluster.CheckTCP, PortLabel: "80", AddressMode: "alloc"})
	svc.Provider = cluster.ServiceProviderNomad
	g.Services = []*cluster.Service{svc}
	s.run(j, web)
	j, other := networked(t, "other", cluster.NetworkBridge)
	s.run(j, other)
	status := s.waitNetwork(t, web)
	own := status.Address + ":80"

	onNode(t).reaches(t, hostAddress(web), "web")
	onNode(t).reaches(t, hostAddress(other), "other")
	inWeb := a.client(t, web, "isolated")
	inOther := a.client(t, other, "t")
	for _, from := range []client{onNode(t), onPeer(t, peer), inOther, inWeb} {
		from.reaches(t, public, "web")
		from.reaches(t, own, "web")
	}
	inWeb.reaches(t, "localhost:80", "web")
	s.wait(t, "the model to be ready", func() bool { return s.reported[web.ID].ServingReady() })
	rxtest.Await(t, "all checks to pass", func() bool {
		passing := 0
		for _, result := range a.allocs.Get(web.ID).CheckResults() {
			if result.Status == checkSuccess {
				passing++
			}
		}
		return passing == len(svc.Checks)
	})
	got := inWeb(`echo $NOMAD_ALLOC_INTERFACE_http $NOMAD_ALLOC_IP_http $NOMAD_ALLOC_ADDR_http $NOMAD_PORT_http \
		$NOMAD_ADDR_public; cat /etc/resolv.conf; curl -s --noproxy '*' localhost:8000/model`)
	want := fmt.Sprintln("eth0", status.Address, own, 80, public) +
		"nameserver 192.0.2.53\nsearch dc1.example\noptions ndots:2\nweights"
	if got != want || status.DNS.Searches[0] != "dc1.example" {
		t.Errorf("got\n%s\nwant\n%s\nstatus: %+v", got, want, status)
	}

	// Nothing listens for UDP, but the namespace counts the packets that arrive.
	rxtest.Await(t, "a UDP packet to arrive", func() bool {
		onPeer(t, peer)(`bash -c "echo >/dev/udp/` + strings.Replace(public, ":", "/", 1) + `"`)
		return inWeb(`awk '/^Udp: [0-9]/ {print $3}' /proc/net/snmp`) != "0"
	})

	// Other hosts see the node's address, so they need no route to the subnet.
	networktest.Shell(t, peer.Wrap("ip route del default"))
	if out := inOther("busybox ping -c 1 -W 30 " + peer.IP); !strings.Contains(out, "1 packets received") {
		t.Errorf("cannot reach another host: %s", out)
	}

	// Even a task that may change its routes cannot reach the node's loopback interface.
	gateway := inOther(`ip route | awk '/default/ {print $3}'`)
	inOther("echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet; ip address flush dev lo; " +
		"ip route add 127.0.0.1 via " + gateway)
	health := "curl --noproxy '*' -sS -m 1 -o /dev/null " + a.HTTPAddr() + "/health && echo connected"
	if inOther(health) == "connected" {
		t.Error("a task reached the node's loopback interface")
	}
	rxtest.Await(t, "the same request to succeed without the firewall", func() bool {
		networktest.Shell(t, "nft flush chain inet rxvision-"+cfg.Network.Bridge+" guard")
		return inOther(health) == "connected"
	})

	s.stopAlloc(other.ID)
	s.waitStatus(t, other.ID, cluster.AllocClientComplete)
	onPeer(t, peer).reaches(t, public, "web")
	s.stopAlloc(web.ID)
	expectNoNetworks(t, cfg)
}

// placeInTeam closes an allocation's namespace, beside others, and gives it bridge mode whatever its job says.
func (a *testAgent) placeInTeam(t *testing.T, alloc *cluster.Allocation, others ...*cluster.ClosedNamespace) {
	alloc.AllocatedResources.Shared.Networks = []*cluster.NetworkResource{{Mode: cluster.NetworkBridge}}
	team := &cluster.ClosedNamespace{Name: alloc.Namespace}
	for _, p := range alloc.AllocatedResources.Shared.Ports {
		team.Ports = append(team.Ports, cluster.HostPort{IP: p.HostIP, Port: p.Value})
	}
	rxtest.Must(t, a.networks.SetPolicy(&cluster.NetworkPolicy{Closed: append(others, team)}))
}

// servePage serves a page on an address of the node, and returns that address with its port.
func servePage(t *testing.T, ip, page string) string {
	l, err := net.Listen("tcp", net.JoinHostPort(ip, "0"))
	rxtest.Must(t, err)
	server := &httptest.Server{Listener: l, Config: &http.Server{
		ReadHeaderTimeout: time.Minute,
		Handler:           http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, page) }),
	}}
	server.Start()
	t.Cleanup(server.Close)
	return l.Addr().String()
}

func TestJobForHostModeWorksInATeam(t *testing.T) {
	t.Parallel()
	peer := networktest.NewPeer(t)
	s := newFleetServer(t)
	a := startAgent(t, bridgeConfig(t, s, peer))
	stopTasksOnCleanup(t, s, a)

	task := shell("old", "echo old >index.html; busybox httpd -p $NOMAD_ADDR_node; "+
		"busybox httpd -p $(hostname -i):$NOMAD_PORT_name; exec busybox httpd -f -p $NOMAD_PORT_all")
	task.Driver = driver.DriverExec
	j, alloc := networked(t, "web", cluster.NetworkHost, task)
	addresses := map[string]string{}
	for _, label := range []string{"node", "name", "all"} {
		addresses[label] = addPort(t, alloc, label, peer.NodeIP, 0)
	}
	a.placeInTeam(t, alloc)
	s.run(j, alloc)
	inside := a.client(t, alloc, "old")

	for label, address := range addresses {
		t.Run("listening on "+label, func(t *testing.T) {
			for _, from := range []client{onNode(t), onPeer(t, peer), inside} {
				from.reaches(t, address, "old")
			}
		})
	}
	gateway := servePage(t, peer.NodeIP, "gateway")
	t.Run("the node's own servers", func(t *testing.T) {
		inside.reaches(t, gateway, "gateway")
		inside.cannotReach(t, servePage(t, "127.0.0.1", "private"))

		metadata := fmt.Sprint("169.254.", peer.Number, ".10")
		onNode(t)(fmt.Sprintf("ip address add %s/32 dev rxpeer%d", metadata, peer.Number))
		inside.cannotReach(t, servePage(t, metadata, "credentials"))
	})
	t.Run("a range of another team", func(t *testing.T) {
		all := []cluster.HostPort{{IP: peer.NodeIP, First: 1024, Last: 65535}}
		a.placeInTeam(t, alloc, &cluster.ClosedNamespace{Name: "greedy", Ports: all})
		inside.reaches(t, gateway, "unreachable")
		inside.reaches(t, addresses["all"], "old")
	})
}

func TestBridgeCannotTakeTheNodesPorts(t *testing.T) {
	t.Parallel()
	s := newFleetServer(t)
	cfg := bridgeConfig(t, s, networktest.NewPeer(t))
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	udp, err := net.ListenPacket("udp", ":0")
	if err != nil {
		t.Fatal(err)
	}
	defer udp.Close()
	for i, address := range []string{a.HTTPAddr(), udp.LocalAddr().String()} {
		j, alloc := networked(t, fmt.Sprint("web", i), cluster.NetworkBridge)
		alloc.AllocatedResources.Shared.Ports[0].Value = int(netip.MustParseAddrPort(address).Port())
		s.run(j, alloc)
		s.waitEvent(t, alloc.ID, "t", driver.EventSetupFailure, "a program on the node already listens")
	}
	expectNoNetworks(t, cfg)
}

// TestTransparentProxy uses web servers in place of the proxy's two listeners.
func TestTransparentProxy(t *testing.T) {
	t.Parallel()
	peer := networktest.NewPeer(t)
	s := newFleetServer(t)
	cfg := bridgeConfig(t, s, peer)
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	j, outside := networked(t, "outside", cluster.NetworkBridge)
	excluded := addPort(t, outside, "excluded", peer.NodeIP, 80)
	s.run(j, outside)

	var listeners []*cluster.Task
	for name, port := range map[string]string{"inbound": "21000", "outbound": "15001"} {
		listeners = append(listeners, shell(name, "echo "+name+" > index.html; exec busybox httpd -f -p "+port))
		listeners[len(listeners)-1].KillSignal = "SIGKILL"
	}
	j, web := networked(t, "web", cluster.NetworkBridge, listeners...)
	addPort(t, web, "proxy", "127.0.0.1", 21000)
	svc := consulService("web", "")
	svc.Connect = &cluster.Connect{SidecarService: &cluster.SidecarService{
		Port: "proxy", DisableDefaultTCPCheck: true,
		Proxy: &cluster.SidecarProxy{TransparentProxy: &cluster.TransparentProxy{
			UID: "101", OutboundPort: 15001, ExcludeInboundPorts: []string{"15001"},
			ExcludeOutboundPorts: []int{int(netip.MustParseAddrPort(excluded).Port())},
			ExcludeOutboundCIDRs: []string{peer.IP + "/32"},
		}},
	}}
	j.TaskGroups[0].Services = []*cluster.Service{svc}
	s.run(j, web)

	own := s.waitNetwork(t, web).Address
	other := s.waitNetwork(t, outside).Address + ":80"
	inWeb := a.client(t, web, "t")
	onNode(t).reaches(t, hostAddress(web), "inbound")
	onNode(t).reaches(t, own+":15001", "outbound")
	inWeb.reaches(t, "127.0.0.1:80", "web")
	inWeb.reaches(t, other, "outbound")
	inWeb.reaches(t, excluded, "outside")
	inWeb.cannotReach(t, peer.IP) // not redirected, and nothing listens there
	asProxy := func(script string) string { return inWeb("setpriv --reuid 101 " + script) }
	client(asProxy).reaches(t, other, "outside")
}

func TestTransparentProxyDNS(t *testing.T) {
	t.Parallel()
	peer := networktest.NewPeer(t)
	cfg := bridgeConfig(t, newFleetServer(t), peer)
	networks, err := network.Open(network.Options{
		Config: cfg.Network, Dir: cfg.DataDir, NodeID: uuid.NewString(), Log: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	server, err := net.ListenPacket("udp", peer.NodeIP+":0")
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	path, status, err := networks.Setup(t.Context(), network.Request{
		AllocID: allocID, Mode: cluster.NetworkBridge,
		Redirect: &network.Redirect{Inbound: 1, Outbound: 2, DNS: netip.MustParseAddrPort(server.LocalAddr().String())},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer networks.Remove(allocID)
	networktest.Shell(t, "nsenter --net="+path+` bash -c "echo query >/dev/udp/`+status.DNS.Servers[0]+`/53"`)
	_ = server.SetDeadline(time.Now().Add(time.Minute))
	if _, _, err := server.ReadFrom(make([]byte, 16)); err != nil {
		t.Errorf("the query did not reach Consul's port: %v", err)
	}
}

func TestBridgeRecovery(t *testing.T) {
	t.Parallel()
	peer := networktest.NewPeer(t)
	s := newFleetServer(t)
	cfg := bridgeConfig(t, s, peer)
	a := startAgent(t, cfg)
	j, alloc := networked(t, "web", cluster.NetworkBridge)
	s.run(j, alloc)
	before := s.waitNetwork(t, alloc)
	onNode(t).reaches(t, hostAddress(alloc), "web")
	namespace := a.runIn(t, alloc, "t", "readlink /proc/self/ns/net")

	// The network works without an agent. The next one adopts it, and restores rules that someone has removed.
	a.stop()
	onNode(t).reaches(t, hostAddress(alloc), "web")
	dropRules := "nft delete table inet rxvision-" + cfg.Network.Bridge
	networktest.Shell(t, dropRules)
	a = startAgent(t, cfg)
	onNode(t).reaches(t, hostAddress(alloc), "web")
	j, second := networked(t, "second", cluster.NetworkBridge)
	s.run(j, second)
	if after := s.waitNetwork(t, second); after.Address == before.Address {
		t.Errorf("two allocations have the address %s", after.Address)
	}
	if got := a.runIn(t, alloc, "t", "readlink /proc/self/ns/net"); got != namespace {
		t.Errorf("the namespace changed from %s to %s", namespace, got)
	}

	// A reboot removes the processes, mounts, interfaces and rules.
	a.stop()
	if _, err := stopTasks(t.Context(), cfg.DataDir); err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{alloc.ID, second.ID} {
		statuses, _ := filepath.Glob(filepath.Join(cfg.DataDir, "run", id, "t.????????"))
		for _, file := range statuses {
			_ = os.Remove(file)
		}
		if err := syscall.Unmount(filepath.Join(cfg.DataDir, "network", id, "netns"), syscall.MNT_DETACH); err != nil {
			t.Fatal(err)
		}
	}
	networktest.Shell(t, dropRules+"; ip link delete "+cfg.Network.Bridge)
	cfg.StopTasksOnExit = true
	a = startAgent(t, cfg)
	onNode(t).reaches(t, hostAddress(alloc), "web")
	onNode(t).reaches(t, hostAddress(second), "second")

	// Networks stop together with their tasks.
	a.stop()
	expectNoNetworks(t, cfg)
}

// TestBridgeIPv6 also covers a host whose iptables drop forwarded packets, as Docker makes them do.
func TestBridgeIPv6(t *testing.T) {
	t.Parallel()
	if !ownNetworkNamespace(t) {
		return
	}
	peer := networktest.NewPeer(t)
	s := newFleetServer(t)
	cfg := bridgeConfig(t, s, peer)
	networktest.Shell(t, "iptables -P FORWARD DROP; ip6tables -P FORWARD DROP")
	cfg.Network.Subnets = append(cfg.Network.Subnets, netip.MustParsePrefix("fd20::/64"))
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	j, alloc := networked(t, "web", cluster.NetworkBridge)
	public := addPort(t, alloc, "public", peer.NodeIPv6, 80)
	public4 := addPort(t, alloc, "public4", peer.NodeIP, 80)
	s.run(j, alloc)
	own := net.JoinHostPort(s.waitNetwork(t, alloc).AddressIPv6, "80")
	onNode(t).reaches(t, own, "web")
	for _, from := range []client{onNode(t), onPeer(t, peer), a.client(t, alloc, "t")} {
		from.reaches(t, public, "web")
		from.reaches(t, public4, "web")
	}
}

// expectFailedDownload runs a job whose artifact has the wrong checksum, and waits for the reason of its failure.
func (s *fleetServer) expectFailedDownload(t *testing.T, namespace, from, want string) {
	t.Helper()
	j, alloc := networked(t, "download-"+uuid.NewString(), cluster.NetworkHost)
	j.TaskGroups[0].Tasks[0].Artifacts = []*cluster.Artifact{{
		GetterSource: "http://" + from + "/?checksum=" + strings.Repeat("0", 32), GetterMode: "file", RelativeDest: "local/a",
	}}
	j.Namespace = namespace
	alloc.Namespace = namespace
	s.run(j, alloc)
	s.waitEvent(t, alloc.ID, "t", "Failed Artifact Download", want)
}

func TestNetworkPolicy(t *testing.T) {
	t.Parallel()
	peer := networktest.NewPeer(t)
	s := newFleetServer(t)
	cfg := bridgeConfig(t, s, peer)
	cfg.Network.Metadata = []string{"audit"}
	cfg.Network.BridgePorts = []string{"audit"}
	cfg.HostUsers = []string{"shop=daemon"}
	a := startAgent(t, cfg)
	allocs := map[string]*cluster.Allocation{}
	jobs := map[string]*cluster.Job{}
	for name, namespace := range map[string]string{"vault": "bank", "clerk": "bank", "audit": "audit", "guest": "shop"} {
		jobs[name], allocs[name] = networked(t, name, cluster.NetworkBridge)
		jobs[name].Namespace = namespace
		allocs[name].Namespace = namespace
		allocs[name].AllocatedResources.Shared.Ports[0].HostIP = peer.NodeIP
		withPrivatePort(jobs[name])
		s.run(jobs[name], allocs[name])
	}
	in := func(name string) client { return a.client(t, allocs[name], "t") }
	public := hostAddress(allocs["vault"])
	own := s.waitNetwork(t, allocs["vault"]).Address + ":80"
	in("guest").reaches(t, public, "vault")
	in("guest").reaches(t, own, "vault")
	onPeer(t, peer).reaches(t, own, "vault")

	// A port is mapped on the node's other addresses too, but only while no program of the node listens on it.
	_, port, _ := net.SplitHostPort(public)
	other := net.JoinHostPort(cfg.Network.Subnets[0].Addr().Next().String(), port) // the bridge's own address
	onPeer(t, peer).reaches(t, other, "vault")
	onNode(t).reaches(t, "127.0.0.1:"+port, "vault")
	var program net.Listener
	rxtest.Await(t, "a program to listen", func() bool {
		program, _ = net.Listen("tcp", "127.0.0.1:"+port)
		return program != nil
	})
	server := &httptest.Server{Listener: program, Config: &http.Server{
		ReadHeaderTimeout: time.Minute,
		Handler:           http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "program") }),
	}}
	server.Start()
	rxtest.Must(t, a.networks.SetPolicy(&cluster.NetworkPolicy{})) // hastens the next check
	onNode(t).reaches(t, "127.0.0.1:"+port, "program")
	server.Close()

	private := strings.TrimSuffix(own, ":80") + ":81"
	allocs["teller"] = s.runInHostMode(t, "bank", "")
	allocs["shopper"] = s.runInHostMode(t, "shop", "")
	allocs["daemon"] = s.runInHostMode(t, "shop", "daemon")
	expectPrivate := func(t *testing.T) {
		for _, from := range []client{in("clerk"), in("teller"), in("audit"), onNode(t)} {
			from.reaches(t, private, "vault")
		}
		for _, from := range []client{in("guest"), in("shopper"), in("daemon"), onPeer(t, peer)} {
			from.reaches(t, hostAddress(allocs["guest"]), "guest")
			from.cannotReach(t, private)
		}
	}
	t.Run("unpublished ports", expectPrivate)
	s.expectFailedDownload(t, "shop", private, "--allow-bridge-ports shop")
	s.expectFailedDownload(t, "shop", own, "checksums did not match")
	s.expectFailedDownload(t, "bank", private, "checksums did not match")

	// A second link to the peer stands in for the bridge of a namespace's containers.
	t.Run("containers", func(t *testing.T) {
		link := network.EngineLinkPrefix + cfg.Network.Bridge
		gateway := fmt.Sprint("198.19.", peer.Number, ".5")
		container := fmt.Sprint("198.19.", peer.Number, ".6")
		const configure = "ip address add %s/30 dev %s; ip link set %[2]s up"
		onPeer(t, peer)(fmt.Sprintf("ip link add eth1 type veth peer %s netns %d", link, os.Getpid()))
		defer onNode(t)("ip link delete " + link)
		onNode(t)(fmt.Sprintf(configure, gateway, link))
		onPeer(t, peer)(fmt.Sprintf(configure+"; ip route add %s via %s", container, "eth1", cfg.Network.Subnets[0], gateway))
		guard := func(links map[string]string) {
			rxtest.Must(t, a.networks.GuardEngine(t.Context(), cfg.Network.Bridge+"-engine", os.Getpid(), links))
		}
		defer guard(nil)

		guard(map[string]string{link: "bank"})
		onPeer(t, peer).reaches(t, private, "vault")
		if out := in("clerk")("busybox ping -c 1 -W 30 " + container); !strings.Contains(out, "1 packets received") {
			t.Errorf("a group cannot reach its namespace's containers: %s", out)
		}
		guard(map[string]string{link: "shop"})
		onPeer(t, peer).reaches(t, own, "vault")
		onPeer(t, peer).cannotReach(t, private)
		if out := in("clerk")("busybox ping -c 1 -W 1 " + container); !strings.Contains(out, "0 packets received") {
			t.Errorf("a group reaches another namespace's containers: %s", out)
		}
	})

	metadata := fmt.Sprint("169.254.", peer.Number, ".9")
	networktest.Shell(t, peer.Wrap("ip address add "+metadata+"/32 dev lo"))
	networktest.Shell(t, "ip route add "+metadata+" via "+peer.IP)
	if out := in("audit")("busybox ping -c 1 -W 30 " + metadata); !strings.Contains(out, "1 packets received") {
		t.Errorf("a namespace with --allow-metadata cannot reach a link-local address: %s", out)
	}
	if out := in("guest")("busybox ping -c 1 -W 1 " + metadata); !strings.Contains(out, "0 packets received") {
		t.Errorf("a link-local address answers: %s", out)
	}

	// The policy lists no ports, because a node protects its own allocations without that list.
	policy := &cluster.NetworkPolicy{Closed: []*cluster.ClosedNamespace{
		{Name: "bank", Allow: []string{"audit"}},
		{Name: "elsewhere", Ports: []cluster.HostPort{{IP: peer.IP}, {IP: "2001:db8::1", Port: 80}}},
	}}
	s.change(func() {
		s.out <- &pb.ServerMessage{Message: &pb.ServerMessage_Desired{
			Desired: &pb.Desired{NetworkPolicy: cluster.Marshal(policy)},
		}}
	})
	enforced := func() bool {
		return a.node.Record().Attributes[cluster.AttrNetworkPolicy] == "enforced: closed namespaces bank, elsewhere"
	}
	rxtest.Await(t, "the policy to be enforced", enforced)
	for _, name := range []string{"clerk", "audit"} {
		in(name).reaches(t, public, "vault")
		in(name).reaches(t, own, "vault")
	}
	in("vault").reaches(t, hostAddress(allocs["guest"]), "guest")
	in("guest").cannotReach(t, public)
	in("guest").cannotReach(t, own)
	onPeer(t, peer).reaches(t, public, "vault")
	onPeer(t, peer).cannotReach(t, own)
	onPeer(t, peer).cannotReach(t, other) // other nodes do not filter this address
	if out := in("guest")("busybox ping -c 1 -W 1 " + peer.IP); !strings.Contains(out, "0 packets received") {
		t.Errorf("a closed address answers: %s", out)
	}

	// The agent downloads artifacts outside the job's network, but under the same policy.
	for _, from := range []string{public, own, peer.IP} {
		s.expectFailedDownload(t, "shop", from, "belongs to a closed namespace")
	}
	s.expectFailedDownload(t, "audit", own, "checksums did not match")

	// The policy outlasts the agent, and needs no server.
	a.stop()
	networktest.Shell(t, "nft delete table inet rxvision-"+cfg.Network.Bridge)
	a = startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	rxtest.Await(t, "the policy to be enforced again", enforced)
	in("clerk").reaches(t, public, "vault")
	in("guest").cannotReach(t, public)
	t.Run("unpublished ports after a restart", expectPrivate)
}

func TestCNIAndNoneNetworks(t *testing.T) {
	t.Parallel()
	if !ownNetworkNamespace(t) {
		return
	}
	peer := networktest.NewPeer(t)
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.Network.CNIPath = []string{"/usr/lib/cni"}
	cfg.Network.CNIConfigDir = t.TempDir()
	leases := t.TempDir()
	for name, text := range map[string]string{
		"lab.conflist": fmt.Sprintf(`{"cniVersion": "1.0.0", "name": "lab", "plugins": [
			{"type": "ptp", "dns": {"nameservers": ["192.0.2.54"]},
			 "ipam": {"type": "host-local", "subnet": "10.77.0.0/24", "dataDir": %q, "routes": [{"dst": "0.0.0.0/0"}]}},
			{"type": "portmap", "capabilities": {"portMappings": true}}]}`, leases),
		"broken.conf": `{"cniVersion": "1.0.0", "name": "broken", "type": "absent"}`,
	} {
		if err := os.WriteFile(filepath.Join(cfg.Network.CNIConfigDir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	if node := a.node.Record(); node.NetworkProblem("cni/lab") != "" || node.NetworkProblem("cni/other") == "" {
		t.Errorf("wrong attributes: %v", node.Attributes)
	}

	isolated := shell("isolated", "exec sleep 600")
	isolated.Driver = driver.DriverExec
	j, lab := networked(t, "lab", "cni/lab", isolated)
	j.TaskGroups[0].Networks[0].CNI = &cluster.CNIConfig{Args: map[string]string{"IP": "10.77.0.7${NOMAD_ALLOC_INDEX}"}}
	public := addPort(t, lab, "public", peer.NodeIP, 80)
	s.run(j, lab)
	j, none := networked(t, "none", cluster.NetworkNone)
	s.run(j, none)
	j, broken := networked(t, "broken", "cni/broken")
	s.run(j, broken)

	if got := s.waitNetwork(t, lab).Address; got != "10.77.0.70" {
		t.Errorf("got the address %s, want the one in cni.args", got)
	}
	onPeer(t, peer).reaches(t, public, "lab")
	if got := a.runIn(t, lab, "isolated", "cat /etc/resolv.conf"); !strings.Contains(got, "nameserver 192.0.2.54") {
		t.Errorf("the network's DNS server is missing in %q", got)
	}
	a.client(t, none, "t").reaches(t, "localhost", "none")
	a.client(t, none, "t").cannotReach(t, public)
	onNode(t).cannotReach(t, hostAddress(none))
	s.waitEvent(t, broken.ID, "t", driver.EventSetupFailure, "install the plugins in the agent's --cni-path")

	s.stopAlloc(lab.ID)
	s.stopAlloc(none.ID)
	expectNoNetworks(t, cfg)
	if _, err := os.Stat(filepath.Join(leases, "lab", "10.77.0.70")); err == nil {
		t.Error("the address was not released")
	}
}

func TestContainersShareNetwork(t *testing.T) {
	t.Parallel()
	networktest.Require(t)
	enginetest.Each(t, func(t *testing.T, e *enginetest.Engine) {
		s := newFleetServer(t)
		cfg := testConfig(t, s)
		cfg.DataDir = filepath.Join(e.Shared, "data")
		cfg.Engines.Hosts = map[string]string{e.Kind: e.Host}
		a := startAgent(t, cfg)
		stopTasksOnCleanup(t, s, a)
		box := func(options string) *cluster.Task {
			return &cluster.Task{Name: "box", Driver: e.Kind, KillSignal: "SIGKILL", Config: fmt.Appendf(nil,
				`{"image": %q, "command": "sh", "args": ["-c", "hostname > index.html; exec httpd -f -p 81"], %s}`,
				enginetest.Image, options)}
		}
		j, alloc := networked(t, "web", cluster.NetworkBridge,
			box(`"ports": ["box"], "extra_hosts": ["db:192.0.2.9"], "dns_options": ["ndots:3"]`))
		n := j.TaskGroups[0].Networks[0]
		n.Hostname = "shop-${NOMAD_ALLOC_INDEX}"
		n.DNS = &cluster.DNSConfig{Servers: []string{"192.0.2.53"}, Searches: []string{"example"}}
		mapped := addPort(t, alloc, "box", "127.0.0.1", 81)
		s.run(j, alloc)

		onNode(t).reaches(t, mapped, "shop-0")
		a.client(t, alloc, "t").reaches(t, "localhost:81", "shop-0")
		got := a.runIn(t, alloc, "box", "wget -qO- http://shop-0; tail -n 1 /etc/hosts; cat /etc/resolv.conf")
		if want := "web\n192.0.2.9 db\nnameserver 192.0.2.53\nsearch example\noptions ndots:3"; got != want {
			t.Errorf("got\n%s\nwant\n%s", got, want)
		}
		a.runIn(t, alloc, "box", "echo 192.0.2.10 added >>/etc/hosts")
		rxtest.Must(t, a.allocs.Get(alloc.ID).Restart("box"))
		s.wait(t, "the next container", func() bool {
			state := s.reported[alloc.ID].TaskStates["box"]
			return state.Restarts == 1 && state.State == cluster.TaskStateRunning
		})
		if got := a.runIn(t, alloc, "box", "tail -n 2 /etc/hosts"); got != "192.0.2.9 db\n192.0.2.10 added" {
			t.Errorf("the next container's /etc/hosts ends with %q, want the added line", got)
		}
		rxtest.Await(t, "the anchor to be removed", func() bool { return len(e.Containers(t)) == 1 })

		// The dns block also applies in host mode.
		j, plain := networked(t, "plain", cluster.NetworkHost, box(`"args": ["-c", "sleep 600"]`))
		g := j.TaskGroups[0]
		g.Tasks = g.Tasks[:1]
		g.Networks[0].DNS = n.DNS
		s.run(j, plain)
		if got := a.runIn(t, plain, "box", "cat /etc/resolv.conf"); !strings.Contains(got, "nameserver 192.0.2.53") {
			t.Errorf("the group's DNS server is missing in %q", got)
		}

		// A team's job may have been written for host mode, with port_map.
		j, old := networked(t, "old", cluster.NetworkHost, box(`"hostname": "old", "port_map": {"box": 81}`))
		mapped = addPort(t, old, "box", "127.0.0.1", 0)
		a.placeInTeam(t, old)
		s.run(j, old)
		onNode(t).reaches(t, mapped, "old")
	})
}

// ownNetworkNamespace runs the current test again in a process with a new network namespace, and reports whether the
// caller is that process. It is for tests that would leave changes on the host.
func ownNetworkNamespace(t *testing.T) bool {
	const variable = "RXVISION_TEST_OWN_NETWORK"
	if os.Getenv(variable) != "" {
		return true
	}
	networktest.Require(t)
	networktest.Shell(t, fmt.Sprintf(`%s=1 unshare --net sh -ec 'ip link set lo up; exec "$0" -test.run "^%s$"' %q`,
		variable, t.Name(), os.Args[0]))
	return false
}
