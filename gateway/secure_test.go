package gateway

import (
	"crypto/tls"
	"net"
	"net/http"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// authority issues test certificates for a region.
type authority struct {
	*testing.T
	ca, node *pki.Authority
	dir      string
}

func newAuthority(t *testing.T) *authority {
	t.Helper()
	ca, err := pki.NewCA("global", time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	node, err := ca.NewNodeCA(time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	a := &authority{t, ca, node, t.TempDir()}
	if err := pki.Create(filepath.Join(a.dir, "ca.pem"), ca.CertPEM(), pki.ModeCert); err != nil {
		t.Fatal(err)
	}
	return a
}

func (a *authority) material(role pki.Role, name string) *pki.Material {
	a.Helper()
	cert := filepath.Join(a.dir, name+".pem")
	keyFile := filepath.Join(a.dir, name+"-key.pem")
	key, err := pki.EnsureKey(keyFile)
	if err != nil {
		a.Fatal(err)
	}
	chain, err := a.node.Issue(pki.Identity{Role: role, Region: "global", Name: name}, pki.Names{}, key.Public(),
		time.Hour, time.Now())
	if err != nil {
		a.Fatal(err)
	}
	if err := pki.Replace(cert, pki.EncodeChain(chain), pki.ModeCert); err != nil {
		a.Fatal(err)
	}
	m, err := pki.Load(pki.Config{
		CA: filepath.Join(a.dir, "ca.pem"), Cert: cert, Key: keyFile, Region: "global", Role: role,
	})
	if err != nil {
		a.Fatal(err)
	}
	return m
}

// secureWorker starts a TLS worker that accepts only gateways.
func (a *authority) secureWorker(addr string, m *pki.Material, handler http.HandlerFunc) (string, *http.Server) {
	a.Helper()
	l, err := net.Listen("tcp", addr)
	if err != nil {
		a.Fatal(err)
	}
	srv := &http.Server{Handler: handler}
	done := make(chan struct{})
	go func() { defer close(done); _ = srv.Serve(tls.NewListener(l, m.Server(pki.Only(pki.RoleGateway)))) }()
	a.Cleanup(func() { srv.Close(); <-done })
	return l.Addr().String(), srv
}

// TestWorkerIdentityIsVerified checks that requests reach only the routed allocation, and never another worker at its
// address.
func TestWorkerIdentityIsVerified(t *testing.T) {
	a := newAuthority(t)
	r := startRegion(t)
	own := a.material(pki.RoleGateway, "g1")
	var requests, impostor atomic.Int64
	count := func(n *atomic.Int64) http.HandlerFunc {
		return func(w http.ResponseWriter, req *http.Request) { n.Add(1); echo(w, req) }
	}
	// The route has two allocations. Another job's worker has taken over the second one's address.
	good, server := a.secureWorker(rxtest.FreeAddr(t), a.material(pki.RoleWorker, "alloc-0"), count(&requests))
	bad, _ := a.secureWorker("127.0.0.1:0", a.material(pki.RoleWorker, "alloc-of-another-job"), count(&impostor))
	g, srv := startGateway(t, r, func(c *Config) {
		c.Hold = 100 * time.Millisecond
		c.WorkerTLS = func(alloc string) *tls.Config { return own.Client(pki.Exactly(pki.RoleWorker, alloc)) }
	})
	r.send(routesFor(nil, good, bad))
	awaitRoutes(t, g, ready(2))
	url := srv.URL + "/v2/models/m/infer"
	for range 20 {
		if status, body, _ := post(t, url, []byte(`{}`)); status != http.StatusOK {
			t.Fatalf("status %d: %s", status, body)
		}
	}
	if requests.Load() != 20 || impostor.Load() != 0 {
		t.Errorf("worker got %d requests and impostor %d, want 20 and 0", requests.Load(), impostor.Load())
	}
	// Replace the worker with another allocation at the same address. The connection pool must not send requests to it.
	server.Close()
	a.secureWorker(good, a.material(pki.RoleWorker, "alloc-2"), count(&impostor))
	if status, _, _ := post(t, url, []byte(`{}`)); status != http.StatusServiceUnavailable || impostor.Load() != 0 {
		t.Errorf("got status %d and %d requests to the impostor, want 503 and 0", status, impostor.Load())
	}
}

// TestWorkerRejectingGatewayIsSkipped checks that requests avoid a worker that rejects the gateway's certificate.
func TestWorkerRejectingGatewayIsSkipped(t *testing.T) {
	a := newAuthority(t)
	otherCA := newAuthority(t)
	r := startRegion(t)
	own := a.material(pki.RoleGateway, "g1")
	var requests atomic.Int64
	echoed := func(w http.ResponseWriter, req *http.Request) { requests.Add(1); echo(w, req) }
	good, _ := a.secureWorker("127.0.0.1:0", a.material(pki.RoleWorker, "alloc-0"), echoed)
	// This worker presents a valid certificate but trusts a different CA.
	shown := a.material(pki.RoleWorker, "alloc-1")
	trusting := otherCA.material(pki.RoleWorker, "x").Server(pki.Only(pki.RoleGateway))
	trusting.GetCertificate = shown.Server(pki.Peers{}).GetCertificate
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	refusing := &http.Server{Handler: http.HandlerFunc(echoed)}
	done := make(chan struct{})
	go func() { defer close(done); _ = refusing.Serve(tls.NewListener(l, trusting)) }()
	t.Cleanup(func() { refusing.Close(); <-done })
	g, srv := startGateway(t, r, func(c *Config) {
		c.WorkerTLS = func(alloc string) *tls.Config { return own.Client(pki.Exactly(pki.RoleWorker, alloc)) }
	})
	r.send(routesFor(nil, good, l.Addr().String()))
	awaitRoutes(t, g, ready(2))
	for range 10 {
		if status, body, _ := post(t, srv.URL+"/v2/models/m/infer", []byte(`{}`)); status != http.StatusOK {
			t.Fatalf("status %d: %s", status, body)
		}
	}
	if requests.Load() != 10 {
		t.Errorf("got %d requests, want 10", requests.Load())
	}
}
