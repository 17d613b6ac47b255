package agent

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	workerCert = "worker.pem"
	workerKey  = "worker-key.pem"

	// latestRenewal is the latest point at which a worker certificate becomes due for renewal, including jitter. It is
	// a fraction of the certificate's lifetime.
	latestRenewal = pki.RenewServingAt + 1./12
)

// serveTLS serves mTLS like a real worker, but reloads its certificate more often to keep tests fast.
func serveTLS(args []string, handler http.Handler) error {
	m, err := pki.Load(pki.Config{
		CA: flagValue(args, "-tls-ca"), Cert: flagValue(args, "-tls-cert"), Key: flagValue(args, "-tls-key"),
		Role: pki.RoleWorker,
	})
	if err != nil {
		return err
	}
	go func() {
		for range time.Tick(20 * time.Millisecond) {
			_ = m.Reload()
		}
	}()
	peers := pki.Only(pki.RoleGateway, pki.RoleNode)
	peers.Is = func(id pki.Identity) error {
		if id.Role == pki.RoleNode && id.Name != flagValue(args, "-tls-node") {
			return errors.New("another node")
		}
		return nil
	}
	l, err := tls.Listen("tcp", flagValue(args, "-listen"), m.Server(peers))
	if err != nil {
		return err
	}
	return http.Serve(l, handler)
}

// secureFleet is a fleetServer behind mTLS that issues certificates to callers with a valid token.
type secureFleet struct {
	*fleetServer
	t          *testing.T
	ca, nodeCA *pki.Authority
	dir        string
	material   *pki.Material
	tokens     map[string]bool // unused tokens; this field and the following are guarded by mu
	purged     bool
	workerLife time.Duration
	signed     int
}

func newSecureFleet(t *testing.T) *secureFleet {
	t.Helper()
	f := newFleetServer(t)
	f.stop()
	s := &secureFleet{fleetServer: f, t: t, dir: t.TempDir(), tokens: map[string]bool{}, workerLife: time.Hour}
	now := time.Now()
	var err error
	s.ca, err = pki.NewCA("global", time.Hour, now)
	rxtest.Must(s.t, err)
	s.nodeCA, err = s.ca.NewNodeCA(time.Hour, now)
	rxtest.Must(s.t, err)
	rxtest.Must(s.t, pki.Create(s.path("ca.pem"), s.ca.CertPEM(), pki.ModeCert))
	s.material = s.issue(s.ca, pki.RoleServer, "s1")
	s.serve(rxtest.FreeAddr(t))
	return s
}

func (s *secureFleet) path(name string) string { return filepath.Join(s.dir, name) }

// issue returns TLS material for an identity in the region.
func (s *secureFleet) issue(by *pki.Authority, role pki.Role, name string) *pki.Material {
	s.t.Helper()
	cert := s.path(string(role) + name + ".pem")
	keyFile := s.path(string(role) + name + "-key.pem")
	key, err := pki.EnsureKey(keyFile)
	rxtest.Must(s.t, err)
	chain, err := by.Issue(pki.Identity{Role: role, Region: "global", Name: name}, pki.Names{}, key.Public(),
		time.Hour, time.Now())
	rxtest.Must(s.t, err)
	rxtest.Must(s.t, pki.Replace(cert, pki.EncodeChain(chain), pki.ModeCert))
	m, err := pki.Load(pki.Config{CA: s.path("ca.pem"), Cert: cert, Key: keyFile, Region: "global", Role: role})
	rxtest.Must(s.t, err)
	return m
}

// serve listens with mTLS. Calling stop and then serve simulates a restart.
func (s *secureFleet) serve(address string) {
	s.t.Helper()
	l, err := net.Listen("tcp", address)
	rxtest.Must(s.t, err)
	s.address = l.Addr().String()
	peers := pki.Only(pki.RoleNode)
	peers.Anonymous = true
	s.grpc = grpc.NewServer(grpc.Creds(credentials.NewTLS(s.material.Server(peers))))
	pb.RegisterFleetServer(s.grpc, s)
	server := s.grpc
	go func() { _ = server.Serve(l) }()
}

// callerIdentity returns the identity in the caller's certificate.
func callerIdentity(ctx context.Context) (pki.Identity, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return pki.Identity{}, errors.New("no peer")
	}
	return pki.PeerIdentity(p.AuthInfo.(credentials.TLSInfo).State)
}

func (s *secureFleet) Attach(stream pb.Fleet_AttachServer) error {
	id, err := callerIdentity(stream.Context())
	s.mu.Lock()
	purged := s.purged
	s.mu.Unlock()
	if err != nil || id.Role != pki.RoleNode || purged {
		return status.Errorf(codes.PermissionDenied, "%v is not enrolled (%v)", id, err)
	}
	return s.fleetServer.Attach(stream)
}

func (s *secureFleet) sign(csr []byte, role pki.Role, name string, life time.Duration) (*pb.Certificate, error) {
	pub, err := pki.CSRKey(csr)
	if err != nil {
		return nil, err
	}
	chain, err := s.nodeCA.Issue(pki.Identity{Role: role, Region: "global", Name: name}, pki.Names{},
		pub, life, time.Now())
	return &pb.Certificate{Chain: chain}, err
}

func (s *secureFleet) Enroll(_ context.Context, r *pb.EnrollRequest) (*pb.Certificate, error) {
	var unused bool
	s.change(func() {
		unused = s.tokens[r.Token]
		delete(s.tokens, r.Token)
		s.purged = s.purged && !unused
	})
	if !unused {
		return nil, status.Error(codes.PermissionDenied, "the token is not known")
	}
	return s.sign(r.Csr, pki.Role(r.Role), r.Name, time.Hour)
}

// ResolveToken answers like a server without access control.
func (*secureFleet) ResolveToken(context.Context, *pb.ResolveTokenRequest) (*pb.ResolveTokenReply, error) {
	return &pb.ResolveTokenReply{Found: true}, nil
}

func (s *secureFleet) SignWorker(ctx context.Context, r *pb.SignWorkerRequest) (*pb.Certificate, error) {
	if id, err := callerIdentity(ctx); err != nil || id.Role != pki.RoleNode {
		return nil, status.Errorf(codes.PermissionDenied, "%v is not authorized", id)
	}
	var life time.Duration
	s.change(func() { s.signed++; life = s.workerLife })
	return s.sign(r.Csr, pki.RoleWorker, r.AllocId, life)
}

// remote enrolls a node with the current token, like the real implementation.
type remote struct {
	s     *secureFleet
	id    string
	token *atomic.Value
}

func (r remote) Enroll(ctx context.Context, wire *tls.Config, csr []byte) ([][]byte, error) {
	conn, err := grpc.NewClient(r.s.address, grpc.WithTransportCredentials(credentials.NewTLS(wire)))
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	c, err := pb.NewFleetClient(conn).Enroll(ctx, &pb.EnrollRequest{
		Token: r.token.Load().(string), Csr: csr, Role: "node", Name: r.id,
	})
	return c.GetChain(), err
}

func (r remote) Renew(context.Context, *tls.Config, []byte, [][]byte) ([][]byte, error) {
	return nil, errors.New("not in this test")
}

func (s *secureFleet) config(token *atomic.Value) Config {
	s.t.Helper()
	cfg := testConfig(s.t, s.fleetServer)
	cfg.Identity = func(nodeID, _ string) (*pki.Holder, error) {
		return pki.OpenHolder(pki.HolderConfig{
			Dir: filepath.Join(cfg.DataDir, "identity"), CA: s.path("ca.pem"),
			Identity: pki.Identity{Role: pki.RoleNode, Region: "global", Name: nodeID},
			Remote:   remote{s, nodeID, token}, Use: "wire",
		})
	}
	return cfg
}

// callWorker sends a request to a worker using cfg and returns the worker's certificate.
func callWorker(address string, cfg *tls.Config) (*x509.Certificate, error) {
	client := &http.Client{
		Timeout: testTimeout, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: cfg},
	}
	scheme := "https"
	if cfg == nil {
		scheme = "http"
	}
	resp, err := client.Get(scheme + "://" + address + "/model")
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK || resp.TLS == nil {
		return nil, fmt.Errorf("status %s", resp.Status)
	}
	return resp.TLS.PeerCertificates[0], nil
}

// TestIdentity enrolls a node and checks that gateways can reach its worker. It then covers certificate renewal, an
// agent restart without servers, and a node purge.
func TestIdentity(t *testing.T) {
	s := newSecureFleet(t)
	s.workerLife = 3 * time.Second
	var token atomic.Value
	token.Store("wrong")
	cfg := s.config(&token)
	cfg.HTTPTLS = s.issue(s.ca, pki.RoleOperator, "host").HTTPS(pki.Peers{})
	a := startAgent(t, cfg)
	rxtest.Await(t, "a rejected enrollment", func() bool { return a.log.count("the token is not known") > 0 })
	if s.node != nil {
		t.Fatal("a node without a certificate attached")
	}
	s.change(func() { s.tokens["right"] = true; token.Store("right") })
	s.wait(t, "the node", func() bool { return s.node != nil })

	j, alloc := service(t, onnxTask("m", s.model("a model")))
	s.run(j, alloc)
	ready := func() bool {
		got := s.reported[allocID]
		return got != nil && got.Serving != nil && got.Serving.Ready
	}
	s.wait(t, "a ready model", ready)
	gateway := s.issue(s.ca, pki.RoleGateway, "g1")
	expect := pki.Exactly(pki.RoleWorker, allocID)
	first, err := callWorker(address(alloc), gateway.Client(expect))
	if err != nil {
		t.Fatal(err)
	}
	for name, wrong := range map[string]*tls.Config{
		"plain text":                         nil,
		"an anonymous client":                gateway.Anonymous(expect),
		"another node":                       s.issue(s.nodeCA, pki.RoleNode, "n2").Client(expect),
		"a server":                           s.material.Client(expect),
		"an operator":                        s.issue(s.ca, pki.RoleOperator, "me").Client(expect),
		"a gateway expecting another worker": gateway.Client(pki.Exactly(pki.RoleWorker, "other")),
	} {
		if _, err := callWorker(address(alloc), wrong); err == nil {
			t.Errorf("%s reached the worker, want a rejection", name)
		}
	}
	wantMetric := fmt.Sprintf(`nv_inference_count{alloc="%s",job="%s",model="m",namespace="%s",task="m",version="3"} 5`,
		allocID, alloc.JobID, alloc.Namespace)
	got := getPage(t, a, "/metrics")
	if !strings.Contains(got, wantMetric) || strings.Contains(got, "of_the_process") ||
		!strings.Contains(got, "rxvision_agent_connected 1") {
		t.Errorf("want agent metrics and %s, but no worker process metrics; got:\n%s", wantMetric, got)
	}
	private := filepath.Join(a.runRoot, allocID, "m", "tls")
	for path, want := range map[string]os.FileMode{
		private: 0o700, filepath.Join(private, workerKey): 0o600, filepath.Join(private, workerCert): 0o600,
	} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != want {
			t.Errorf("%s: mode %v, want %v (%v)", path, info.Mode().Perm(), want, err)
		}
	}
	// The certificate is renewed while the worker is running.
	rxtest.Await(t, "a renewed certificate", func() bool {
		next, err := callWorker(address(alloc), gateway.Client(expect))
		if err != nil {
			t.Fatalf("request during renewal: %v", err)
		}
		return next.SerialNumber.Cmp(first.SerialNumber) != 0
	})
	s.change(func() { s.workerLife = time.Hour })
	rxtest.Await(t, "a longer-lived certificate", func() bool {
		next, err := callWorker(address(alloc), gateway.Client(expect))
		return err == nil && time.Until(next.NotAfter) > time.Minute
	})
	if st := s.alloc(allocID).TaskStates["m"]; st.Restarts != 0 {
		t.Errorf("the worker was restarted %d times", st.Restarts)
	}

	// While the servers are down, a new agent recovers the worker and probes it.
	s.stop()
	a.stop()
	token.Store("used")
	b := startAgent(t, cfg)
	rxtest.Await(t, "the worker to be probed", func() bool {
		r := b.allocs.Get(allocID)
		if r == nil {
			return false
		}
		_, endpoints := r.Status()
		return len(endpoints) == 1 && endpoints[0].Ready
	})
	if _, err := callWorker(address(alloc), gateway.Client(expect)); err != nil {
		t.Errorf("request to the worker during a server outage: %v", err)
	}
	hellos := s.hellos
	s.serve(s.address)
	s.wait(t, "the node to reconnect", func() bool { return s.hellos > hellos })

	// A purged node needs a new token to rejoin.
	s.change(func() { s.purged = true; s.tokens["again"] = true; token.Store("again") })
	s.stop()
	hellos = s.hellos
	s.serve(s.address)
	t.Cleanup(func() { s.grpc.Stop() })
	s.wait(t, "the node to enroll again", func() bool { return !s.purged && len(s.tokens) == 0 })
	s.wait(t, "the node to reconnect", func() bool { return s.hellos > hellos })
	stopTasksOnCleanup(t, s.fleetServer, b)
}

func TestWorkerCertificates(t *testing.T) {
	s := newSecureFleet(t)
	t.Cleanup(func() { s.grpc.Stop() })
	s.tokens["t"] = true
	var token atomic.Value
	token.Store("t")
	a := startAgent(t, s.config(&token))
	s.wait(t, "the node", func() bool { return s.node != nil })
	w := a.hooks.Certifier
	dir := t.TempDir()
	certify := func(alloc string) *x509.Certificate {
		t.Helper()
		paths, err := w.Ensure(t.Context(), alloc, dir, true)
		if err != nil {
			t.Fatal(err)
		}
		if got := paths.Node; got != a.NodeID() {
			t.Errorf("TLSFiles.Node = %q, want the agent's node ID", got)
		}
		certs, err := pki.ReadCerts(paths.Cert)
		rxtest.Must(s.t, err)
		return certs[0]
	}
	signed := func() int { s.mu.Lock(); defer s.mu.Unlock(); return s.signed }
	first := certify("a1")
	if again := certify("a1"); again.SerialNumber.Cmp(first.SerialNumber) != 0 || signed() != 1 {
		t.Error("a fresh certificate was replaced")
	}
	if other := certify("a2"); other.SerialNumber.Cmp(first.SerialNumber) == 0 {
		t.Error("a second allocation got the first allocation's certificate")
	}
	// If the worker replaces its files with a FIFO or a link, the agent must not open or follow them.
	outside := s.path("outside")
	rxtest.Must(s.t, os.WriteFile(outside, []byte("of the host"), 0o600))
	rxtest.Must(s.t, errors.Join(os.Remove(filepath.Join(dir, workerKey)), os.Remove(filepath.Join(dir, workerCert))))
	rxtest.Must(s.t, errors.Join(syscall.Mkfifo(filepath.Join(dir, workerKey), 0o600),
		os.Symlink(outside, filepath.Join(dir, workerCert))))
	if fresh := certify("a2"); fresh.SerialNumber.Cmp(first.SerialNumber) == 0 {
		t.Error("an old certificate was reused")
	}
	if text, err := os.ReadFile(outside); string(text) != "of the host" || err != nil {
		t.Errorf("the host file was modified: %q, %v", text, err)
	}
	// While the servers are down, a certificate that is due for renewal is still used, but an expired one is not.
	s.change(func() { s.workerLife = 5 * time.Second }) // certificate times have one-second resolution
	due := certify("a3")
	s.change(func() { s.workerLife = 0 })
	s.stop()
	rxtest.Await(t, "the agent to disconnect", func() bool { return !a.uplink.Connected() })
	rxtest.Await(t, "the certificate to be due", func() bool { return pki.Due(due, latestRenewal, time.Now()) })
	if time.Now().Before(due.NotAfter) {
		if _, err := w.Ensure(t.Context(), "a3", dir, false); err != nil && time.Now().Before(due.NotAfter) {
			t.Errorf("certificate due for renewal during a server outage: got %v, want no error", err)
		}
	}
	rxtest.Await(t, "the certificate to expire", func() bool { return time.Now().After(due.NotAfter) })
	_, err := w.Ensure(t.Context(), "a3", dir, false)
	if err == nil || !strings.Contains(err.Error(), "no server is connected") {
		t.Errorf("expired certificate during a server outage: got %v, want a connection error", err)
	}
}
