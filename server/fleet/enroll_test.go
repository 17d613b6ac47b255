package fleet

import (
	"context"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// secure is a running Server that requires mTLS, together with its region's CAs.
type secure struct {
	*fleet
	ca, nodeCA *pki.Authority
	material   *pki.Material // the server's certificates
	caFile     string
	addr       string
	tokens     int
}

// startSecure starts a server whose listener accepts the given peers.
func startSecure(t *testing.T, peers pki.Peers) *secure {
	t.Helper()
	dir := t.TempDir()
	now := time.Now()
	ca, err := pki.NewCA("global", 200*day, now.Add(-100*day)) // backdated, to sign expired certificates
	ok(t, err)
	nodeCA, err := ca.NewNodeCA(200*day, now.Add(-100*day))
	ok(t, err)
	file := func(name string, content []byte) string {
		path := filepath.Join(dir, name)
		ok(t, pki.Create(path, content, pki.ModeKey))
		return path
	}
	text, err := nodeCA.KeyPEM()
	ok(t, err)
	key, err := pki.NewKey()
	ok(t, err)
	own, err := pki.EncodeKey(key)
	ok(t, err)
	chain, err := ca.Issue(pki.Identity{Role: pki.RoleServer, Region: "global", Name: "s1"},
		pki.ServerNames("global", nil, nil), key.Public(), time.Hour, now)
	ok(t, err)
	caFile := file("ca.pem", ca.CertPEM())
	material, err := pki.Load(pki.Config{
		CA: caFile, Cert: file("s1.pem", pki.EncodeChain(chain)), Key: file("s1-key.pem", own), Region: "global",
		Role: pki.RoleServer,
	})
	ok(t, err)
	issuer, err := pki.NewIssuer(pki.IssuerConfig{
		Cert: file("node-ca.pem", nodeCA.CertPEM()), Key: file("node-ca-key.pem", text),
		Material: material,
	})
	ok(t, err)

	store := &memStore{state: state.NewState()}
	s := &secure{ca: ca, nodeCA: nodeCA, material: material, fleet: &fleet{T: t, store: store, Server: NewServer(Config{
		Name: "s1", Store: store, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
		TTL:             time.Hour,
		RequireIdentity: true, Issuer: issuer, Signer: echoSigner{}, Blobs: fakeBlobs{"d": []byte("model")},
	})}}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	ok(t, err)
	s.caFile = caFile
	s.addr = l.Addr().String()
	rpc := grpc.NewServer(grpc.WaitForHandlers(true), grpc.Creds(credentials.NewTLS(material.Server(peers))))
	pb.RegisterFleetServer(rpc, s.Server)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := rpc.Serve(l); err != nil {
			t.Error(err)
		}
	})
	wg.Go(func() {
		if err := s.Server.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(func() {
		rpc.Stop()
		cancel()
		wg.Wait()
		if err := store.State().Snapshot().Check(); err != nil {
			t.Error(err)
		}
	})
	return s
}

var everybody = pki.Peers{Roles: pki.Roles, Anonymous: true}

func ok(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// as returns a client that presents the given certificate chain, which may be nil.
func (s *secure) as(chain [][]byte, key *ecdsa.PrivateKey) *grpc.ClientConn {
	s.Helper()
	cfg := s.material.Anonymous(pki.Only(pki.RoleServer))
	if chain != nil {
		cfg.Certificates = []tls.Certificate{{Certificate: chain, PrivateKey: key}}
	}
	conn, err := grpc.NewClient(s.addr, grpc.WithTransportCredentials(credentials.NewTLS(cfg)))
	ok(s.T, err)
	s.Cleanup(func() { conn.Close() })
	return conn
}

func newKey(t *testing.T) (*ecdsa.PrivateKey, []byte) {
	t.Helper()
	key, err := pki.NewKey()
	ok(t, err)
	csr, err := pki.NewCSR(key)
	ok(t, err)
	return key, csr
}

// signed returns a client that has a valid certificate but is not enrolled.
func (s *secure) signed(by *pki.Authority, role pki.Role, name string) *grpc.ClientConn {
	s.Helper()
	key, _ := newKey(s.T)
	chain, err := by.Issue(pki.Identity{Role: role, Region: "global", Name: name}, pki.Names{}, key.Public(),
		time.Hour, time.Now())
	ok(s.T, err)
	return s.as(chain, key)
}

// token creates an introduction token and returns its secret.
func (s *secure) token(change func(*cluster.IntroToken)) string {
	s.Helper()
	s.tokens++
	secret := rand.Text()
	k := &cluster.IntroToken{
		ID: fmt.Sprintf("%08x-0000-4000-8000-000000000000", s.tokens), SecretHash: IntroHash(secret),
		Role: cluster.RoleNode, Uses: 1, ExpiresTime: 1e9,
	}
	if change != nil {
		change(k)
	}
	s.must(&state.CreateIntroToken{Token: k})
	return secret
}

func enrollment(token, role, name string, csr []byte) *pb.EnrollRequest {
	return &pb.EnrollRequest{Token: token, Csr: csr, Role: role, Name: name, NodeName: "n-" + name}
}

// enroll enrolls an identity and returns a client that presents the new certificate.
func (s *secure) enroll(role, name string) (*grpc.ClientConn, [][]byte, *ecdsa.PrivateKey) {
	s.Helper()
	key, csr := newKey(s.T)
	token := s.token(func(k *cluster.IntroToken) { k.Role = role })
	c, err := pb.NewFleetClient(s.as(nil, nil)).Enroll(s.Context(), enrollment(token, role, name, csr))
	ok(s.T, err)
	return s.as(c.Chain, key), c.Chain, key
}

// attachBy opens a session over conn and waits for the first desired state or an error.
func (s *secure) attachBy(conn *grpc.ClientConn, id string) (*node, error) {
	s.Helper()
	ctx, cancel := context.WithTimeout(s.Context(), testTimeout)
	s.Cleanup(cancel)
	stream, err := pb.NewFleetClient(conn).Attach(ctx)
	ok(s.T, err)
	n := &node{s.fleet, id, stream, cancel}
	_ = stream.Send(&pb.NodeMessage{
		Message: &pb.NodeMessage_Hello{
			Hello: &pb.Hello{Protocol: 1, Node: cluster.Marshal(record(id)), Session: rand.Text()},
		},
	})
	for {
		m, err := stream.Recv()
		if err != nil {
			return n, err
		}
		if m.GetDesired() != nil {
			return n, nil
		}
	}
}

// TestCallersCoversEveryMethod compares the callers table with the service definition.
func TestCallersCoversEveryMethod(t *testing.T) {
	named := map[string]bool{}
	for _, m := range pb.Fleet_ServiceDesc.Methods {
		named[m.MethodName] = true
	}
	for _, m := range pb.Fleet_ServiceDesc.Streams {
		named[m.StreamName] = true
	}
	for name := range named {
		if _, ok := callers[name]; !ok {
			t.Errorf("method %s is missing from the callers table", name)
		}
	}
	for name := range callers {
		if !named[name] {
			t.Errorf("the callers table lists unknown method %s", name)
		}
	}
	peers := PeersOf()
	slices.Sort(peers.Roles)
	if !peers.Anonymous || !slices.Equal(peers.Roles, []pki.Role{pki.RoleGateway, pki.RoleNode}) {
		t.Errorf("listener accepts %+v, want nodes, gateways and anonymous clients", peers)
	}
}

// TestEveryMethodChecksCaller calls every method with every role.
func TestEveryMethodChecksCaller(t *testing.T) {
	s := startSecure(t, everybody)
	node, _, _ := s.enroll(cluster.RoleNode, nodeA)
	gateway, _, _ := s.enroll(cluster.RoleGateway, "g1")
	s.serveTunnels(http.NotFoundHandler())
	clients := map[string]*grpc.ClientConn{
		"node": node, "gateway": gateway, "anonymous": s.as(nil, nil), "server": s.signed(s.ca, pki.RoleServer, "s2"),
		"operator": s.signed(s.ca, pki.RoleOperator, "me"), "worker": s.signed(s.nodeCA, pki.RoleWorker, "alloc"),
		"node that is not enrolled":    s.signed(s.nodeCA, pki.RoleNode, nodeB),
		"CA-signed node":               s.signed(s.ca, pki.RoleNode, nodeB),
		"gateway that is not enrolled": s.signed(s.nodeCA, pki.RoleGateway, "g2"),
		"CA-signed gateway":            s.signed(s.ca, pki.RoleGateway, "g3"),
		"node with the wrong key":      s.signed(s.nodeCA, pki.RoleNode, nodeA),
	}
	for method, roles := range callers {
		if roles == nil {
			continue
		}
		for who, conn := range clients {
			ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
			stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true},
				"/"+pb.Fleet_ServiceDesc.ServiceName+"/"+method)
			if err == nil {
				_ = stream.SendMsg(&pb.Heartbeat{}) // an empty message suffices: the caller is checked first
				_ = stream.CloseSend()
				err = stream.RecvMsg(&pb.Heartbeat{})
			}
			cancel()
			code := status.Code(err)
			if errors.Is(err, io.EOF) {
				code = codes.OK
			}
			refused := code == codes.PermissionDenied || code == codes.Unauthenticated ||
				code == codes.Unavailable && who == "worker" // worker certificates do not allow client authentication
			may := slices.Contains(roles, pki.Role(who)) || roles[0] == pki.RoleGateway && who == "CA-signed gateway"
			if method == "SignWorker" && who == "node" { // authorized, but the empty request is invalid
				may = false
				refused = code == codes.InvalidArgument
			}
			forAlloc := method == "SignIdentity" || method == "ClaimConsulName" || method == "Checkpoint"
			if forAlloc && who == "node" { // authorized, but the empty request names no allocation
				refused = !strings.Contains(err.Error(), "is not live")
			}
			if may == refused {
				t.Errorf("%s called by %s: unexpected authorization result: %v", method, who, err)
			}
		}
	}
}

func TestListenerRejectsOtherRoles(t *testing.T) {
	s := startSecure(t, PeersOf())
	for _, conn := range []*grpc.ClientConn{
		s.signed(s.ca, pki.RoleServer, "s2"), s.signed(s.ca, pki.RoleOperator, "me"),
		s.signed(s.nodeCA, pki.RoleWorker, "alloc"),
	} {
		_, csr := newKey(t)
		_, err := pb.NewFleetClient(conn).Enroll(t.Context(), enrollment("x", "node", nodeA, csr))
		if status.Code(err) != codes.Unavailable {
			t.Errorf("disallowed role reached a handler: %v", err)
		}
	}
	conn, _, _ := s.enroll(cluster.RoleNode, nodeA)
	if _, err := s.attachBy(conn, nodeA); err != nil {
		t.Errorf("attach as a node: %v", err)
	}
}

func TestNodeCannotImpersonateAnother(t *testing.T) {
	s := startSecure(t, everybody)
	conn, _, _ := s.enroll(cluster.RoleNode, nodeA)
	other, _, _ := s.enroll(cluster.RoleNode, nodeB)
	n, err := s.attachBy(conn, nodeA)
	ok(t, err)
	_, err = s.attachBy(other, nodeB)
	ok(t, err)
	if _, err := s.attachBy(other, nodeA); status.Code(err) != codes.PermissionDenied {
		t.Errorf("hello with another node's ID: got %v, want PermissionDenied", err)
	}
	// A node cannot respond to another node's call.
	done := make(chan error, 1)
	go func() {
		b, err := s.callUnary(t.Context(), nodeA, &pb.Call{Request: &pb.Call_NodeStats{NodeStats: &pb.NodeStatsRequest{}}})
		if err == nil && string(b) != "mine" {
			err = fmt.Errorf("got another node's response: %s", b)
		}
		done <- err
	}()
	call := n.next().GetCall()
	if call == nil {
		t.Fatal("node received no call")
	}
	resp := func(conn *grpc.ClientConn, text string) error {
		stream, err := pb.NewFleetClient(conn).Answer(t.Context())
		ok(t, err)
		_ = stream.Send(&pb.AnswerChunk{CallId: call.Id, Data: []byte(text)})
		_ = stream.CloseSend()
		_, err = stream.Recv()
		return err
	}
	if err := resp(other, "theirs"); status.Code(err) != codes.NotFound {
		t.Errorf("response from the wrong node: got %v, want NotFound", err)
	}
	if err := resp(conn, "mine"); err != nil && !errors.Is(err, io.EOF) && status.Code(err) != codes.Canceled {
		t.Errorf("response from the right node: %v", err)
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
	// A node gets worker certificates only for its own allocations.
	alloc := s.place("web", nodeA, nil)
	_, csr := newKey(t)
	for who, c := range map[string]*grpc.ClientConn{"": conn, "another node": other} {
		cert, err := pb.NewFleetClient(c).SignWorker(t.Context(), &pb.SignWorkerRequest{Csr: csr, AllocId: alloc})
		if who != "" {
			if status.Code(err) != codes.PermissionDenied {
				t.Errorf("SignWorker by %s: got %v, want PermissionDenied", who, err)
			}
			continue
		}
		ok(t, err)
		certs, err := pki.ParseChain(cert.Chain)
		ok(t, err)
		id, err := pki.IdentityOf(certs[0])
		if err != nil || (id != pki.Identity{Role: pki.RoleWorker, Region: "global", Name: alloc}) {
			t.Errorf("worker's identity: %v, %v", id, err)
		}
	}
	_, err = pb.NewFleetClient(conn).SignWorker(t.Context(), &pb.SignWorkerRequest{Csr: csr, AllocId: "none"})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("unknown allocation: got %v, want PermissionDenied", err)
	}
	s.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{ID: alloc, ClientStatus: cluster.AllocClientFailed}}})
	_, err = pb.NewFleetClient(conn).SignWorker(t.Context(), &pb.SignWorkerRequest{Csr: csr, AllocId: alloc})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("terminal allocation: got %v, want PermissionDenied", err)
	}
}

// TestTokenIsUsedOnce enrolls many nodes concurrently with one single-use token.
func TestTokenIsUsedOnce(t *testing.T) {
	s := startSecure(t, everybody)
	token := s.token(nil)
	client := pb.NewFleetClient(s.as(nil, nil))
	const many = 32
	type result struct {
		name string
		csr  []byte
		err  error
	}
	results := make(chan result, many)
	var wg sync.WaitGroup
	for i := range many {
		_, csr := newKey(t)
		wg.Go(func() {
			name := fmt.Sprintf("node-%d", i)
			_, err := client.Enroll(t.Context(), enrollment(token, "node", name, csr))
			results <- result{name, csr, err}
		})
	}
	wg.Wait()
	close(results)
	var winner result
	won := 0
	for r := range results {
		switch {
		case r.err == nil:
			winner = r
			won++
		case status.Code(r.err) != codes.PermissionDenied || !strings.Contains(r.err.Error(), "used up"):
			t.Errorf("rejected with unexpected error: %v", r.err)
		}
	}
	if won != 1 {
		t.Fatalf("%d nodes enrolled with a single-use token, want 1", won)
	}
	if _, err := client.Enroll(t.Context(), enrollment(token, "node", winner.name, winner.csr)); err != nil {
		t.Errorf("repeating the successful request: %v", err)
	}
	_, csr := newKey(t)
	for text, req := range map[string]*pb.EnrollRequest{
		"enrolled with another key":  enrollment(s.token(nil), "node", winner.name, csr),
		"unknown introduction token": enrollment("guess", "node", "x", csr),
		"needs an introduction":      enrollment("", "node", "x", csr),
		"for role node, not":         enrollment(s.token(nil), "gateway", "x", csr),
		"use one of":                 enrollment(s.token(nil), "root", "x", csr),
		"not valid in a":             enrollment(s.token(nil), "server", "x", csr),
		`name "../x"`:                enrollment(s.token(nil), "node", "../x", csr),
		"certificate request":        enrollment(s.token(nil), "node", "x", []byte("junk")),
		`is for node "y"`: enrollment(s.token(func(k *cluster.IntroToken) { k.NodeName = "y" }),
			"node", "x", csr),
		"has expired": func() *pb.EnrollRequest {
			token := s.token(func(k *cluster.IntroToken) { k.ExpiresTime = int64(s.store.index) + 2 })
			// each log entry advances the clock
			s.must(&state.SetSchedulerConfig{Config: &cluster.SchedulerConfiguration{}})
			return enrollment(token, "node", "x", csr)
		}(),
	} {
		before := s.store.index
		_, err := client.Enroll(t.Context(), req)
		if err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("%s: %v", text, err)
		}
		if text == "unknown introduction token" && s.store.index != before {
			t.Error("unknown token caused a log entry")
		}
	}
}

func TestRenewal(t *testing.T) {
	s := startSecure(t, everybody)
	conn, chain, key := s.enroll(cluster.RoleNode, nodeA)
	csr, err := pki.NewCSR(key)
	ok(t, err)
	next, err := pb.NewFleetClient(conn).Renew(t.Context(), &pb.RenewRequest{Csr: csr})
	ok(t, err)
	if slices.Equal(next.Chain[0], chain[0]) {
		t.Error("Renew returned the old certificate")
	}
	anonymous := pb.NewFleetClient(s.as(nil, nil))
	id := pki.Identity{Role: pki.RoleNode, Region: "global", Name: nodeA}
	late := func(ago time.Duration, by *pki.Authority, id pki.Identity) [][]byte {
		c, err := by.Issue(id, pki.Names{}, key.Public(), time.Hour, time.Now().Add(-ago-time.Hour))
		ok(t, err)
		return c
	}
	_, err = anonymous.Renew(t.Context(), &pb.RenewRequest{Csr: csr, Expired: late(30*time.Minute, s.nodeCA, id)})
	ok(t, err)
	_, foreign := newKey(t)
	for what, c := range map[string]struct {
		req  *pb.RenewRequest
		code codes.Code
	}{
		"no certificate": {&pb.RenewRequest{Csr: csr}, codes.Unauthenticated},
		"expired for too long": {
			&pb.RenewRequest{Csr: csr, Expired: late(91*day, s.nodeCA, id)}, codes.PermissionDenied,
		},
		"wrong key": {&pb.RenewRequest{Csr: foreign, Expired: chain}, codes.PermissionDenied},
		"no CSR":    {&pb.RenewRequest{Expired: chain}, codes.InvalidArgument},
		"CA-signed, not enrolled": {
			&pb.RenewRequest{
				Csr: csr, Expired: late(-time.Minute, s.ca, pki.Identity{Role: pki.RoleGateway, Region: "global", Name: "g"}),
			}, codes.PermissionDenied,
		},
		"not enrolled": {
			&pb.RenewRequest{
				Csr: csr, Expired: late(-time.Minute, s.nodeCA, pki.Identity{
					Role: pki.RoleNode, Region: "global", Name: nodeB,
				}),
			}, codes.PermissionDenied,
		},
		"a worker": {
			&pb.RenewRequest{
				Csr: csr, Expired: late(-time.Minute, s.nodeCA, pki.Identity{
					Role: pki.RoleWorker, Region: "global", Name: "w",
				}),
			}, codes.PermissionDenied,
		},
		"malformed chain": {&pb.RenewRequest{Csr: csr, Expired: [][]byte{[]byte("junk")}}, codes.InvalidArgument},
	} {
		if _, err := anonymous.Renew(t.Context(), c.req); status.Code(err) != c.code {
			t.Errorf("%s: %v, want %v", what, err, c.code)
		}
	}
	// Purging the node ends its session and makes its certificate useless.
	n, err := s.attachBy(conn, nodeA)
	ok(t, err)
	s.must(&state.DeregisterNode{NodeID: nodeA})
	if err := n.end(); status.Code(err) != codes.Aborted {
		t.Errorf("the session of a purged node ended with %v", err)
	}
	if _, err := s.attachBy(conn, nodeA); status.Code(err) != codes.PermissionDenied {
		t.Errorf("Attach after purge: got %v, want PermissionDenied", err)
	}
	if _, err := pb.NewFleetClient(conn).Renew(
		t.Context(), &pb.RenewRequest{Csr: csr},
	); status.Code(err) != codes.PermissionDenied {
		t.Errorf("Renew after purge: got %v, want PermissionDenied", err)
	}
	if s.store.State().Snapshot().Node(nil, nodeA) != nil {
		t.Error("a purged node came back")
	}
	// The node can enroll again with a new token and its old key.
	_, err = anonymous.Enroll(t.Context(), enrollment(s.token(nil), "node", nodeA, csr))
	ok(t, err)
	if _, err := s.attachBy(conn, nodeA); err != nil {
		t.Errorf("Attach after enrolling again: %v", err)
	}
}

// TestNodeKeepsItsName checks that a node must use the name in its token.
func TestNodeKeepsItsName(t *testing.T) {
	s := startSecure(t, everybody)
	key, csr := newKey(t)
	token := s.token(func(k *cluster.IntroToken) { k.NodeName = "host-1" })
	req := enrollment(token, "node", nodeA, csr)
	req.NodeName = "host-1"
	c, err := pb.NewFleetClient(s.as(nil, nil)).Enroll(t.Context(), req)
	ok(t, err)
	_, err = s.attachBy(s.as(c.Chain, key), nodeA)
	if status.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "introduced as") {
		t.Errorf("Attach under another name: got %v, want PermissionDenied", err)
	}
}

func TestWithoutTLSNothingIsSigned(t *testing.T) {
	f := start(t, Config{})
	_, csr := newKey(t)
	_, err1 := f.client().Enroll(t.Context(), enrollment("x", "node", nodeA, csr))
	_, err2 := f.client().Renew(t.Context(), &pb.RenewRequest{Csr: csr})
	_, err3 := f.client().SignWorker(t.Context(), &pb.SignWorkerRequest{Csr: csr})
	for _, err := range []error{err1, err2, err3} {
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("without TLS: %v", err)
		}
	}
}

// TestHolderEnrollsAndRenews runs a node's Holder against a real server: enrollment, restart, and enrollment after a
// purge.
func TestHolderEnrollsAndRenews(t *testing.T) {
	s := startSecure(t, PeersOf())
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	ok(t, pki.Create(caFile, s.ca.CertPEM(), pki.ModeCert))
	secret := s.token(nil)
	tokens := 0
	gone := rxtest.FreeAddr(t) // unreachable servers are skipped
	servers := []string{gone, s.addr}
	remote := &bootstrap.Remote{
		Servers: func() []string { return servers },
		Role:    pki.RoleNode, Name: nodeA, NodeName: "n-" + nodeA,
		Token: func() (string, error) { tokens++; return secret, nil },
	}
	open := func() *pki.Holder {
		h, err := pki.OpenHolder(pki.HolderConfig{
			Dir: filepath.Join(filepath.Dir(caFile), "id"), CA: caFile,
			Identity: pki.Identity{Role: pki.RoleNode, Region: "global", Name: nodeA}, Remote: remote,
		})
		ok(t, err)
		return h
	}
	h := open()
	ok(t, h.Ensure(t.Context()))
	conn, err := grpc.NewClient(s.addr,
		grpc.WithTransportCredentials(credentials.NewTLS(h.Material().Client(pki.Only(pki.RoleServer)))))
	ok(t, err)
	defer conn.Close()
	n, err := s.attachBy(conn, nodeA)
	ok(t, err)
	again := open() // simulates a restart
	ok(t, again.Ensure(t.Context()))
	if tokens != 1 {
		t.Errorf("Token was called %d times, want 1", tokens)
	}
	key, err := pki.ReadKey(filepath.Join(filepath.Dir(caFile), "id", "key.pem"))
	ok(t, err)
	csr, err := pki.NewCSR(key)
	ok(t, err)
	for _, servers = range [][]string{nil, {gone}, {s.addr}} { // each renewal uses the current addresses
		reachable := slices.Contains(servers, s.addr)
		ctx, cancel := context.WithTimeout(t.Context(), map[bool]time.Duration{true: testTimeout, false: minLag}[reachable])
		_, err := remote.Renew(ctx, h.Material().Client(pki.Only(pki.RoleServer)), csr, nil)
		cancel()
		if (err == nil) != reachable || errors.Is(err, pki.ErrUnreachable) == reachable {
			t.Errorf("renewal through %q: got the error %v", servers, err)
		}
	}
	s.must(&state.DeregisterNode{NodeID: nodeA})
	_ = n.end()
	if err := again.Enroll(t.Context()); err == nil || !strings.Contains(err.Error(), "revoked or purged") {
		t.Errorf("a purged node with its old token: %v", err)
	}
	secret = s.token(nil)
	ok(t, again.Enroll(t.Context()))
	if _, err := s.attachBy(conn, nodeA); err != nil { // the old connection works because the key is unchanged
		t.Errorf("Attach after enrolling again: %v", err)
	}
}

const day = 24 * time.Hour

// TestNodeReturnsAfterMonths renews the certificates of nodes whose records have been collected.
func TestNodeReturnsAfterMonths(t *testing.T) {
	s := startSecure(t, everybody)
	s.must(&state.UpsertNodePools{Pools: []*cluster.NodePool{{Name: "short", NodeIdentityTTL: time.Hour}}})
	anonymous := pb.NewFleetClient(s.as(nil, nil))
	for name, c := range map[string]struct {
		pool      string
		off, life time.Duration // a life of 0 means refused
	}{
		"default-90-days": {"default", 90 * day, pki.DefaultNodeLife},
		"short-6-days":    {"short", 6 * day, time.Hour},
		"short-8-days":    {"short", 8 * day, 0},
	} {
		t.Run(name, func(t *testing.T) {
			key, csr := newKey(t)
			token := s.token(func(k *cluster.IntroToken) { k.NodePool = c.pool })
			_, err := anonymous.Enroll(t.Context(), enrollment(token, cluster.RoleNode, name, csr))
			ok(t, err)
			id := pki.Identity{Role: pki.RoleNode, Region: "global", Name: name}
			old, err := s.nodeCA.Issue(id, pki.Names{}, key.Public(), time.Hour, time.Now().Add(-c.off))
			ok(t, err)

			var life time.Duration
			next, err := anonymous.Renew(t.Context(), &pb.RenewRequest{Csr: csr, Expired: old})
			if err == nil {
				certs, err := pki.ParseChain(next.Chain)
				ok(t, err)
				life = pki.Lifetime(certs[0])
			}
			if life != c.life {
				t.Errorf("got the lifetime %v (error: %v), want %v", life, err, c.life)
			}
		})
	}
}

func TestNodePoolSetsCertificateLifetime(t *testing.T) {
	s := startSecure(t, everybody)
	s.must(&state.UpsertNodePools{Pools: []*cluster.NodePool{
		{Name: "short", NodeIdentityTTL: 10 * time.Minute}, {Name: "own", NodeIdentityTTL: 2 * time.Hour},
	}})
	wantLife := func(chain [][]byte, want time.Duration) {
		t.Helper()
		certs, err := pki.ParseChain(chain)
		ok(t, err)
		if got := pki.Lifetime(certs[0]); got != want {
			t.Errorf("got lifetime %v, want %v", got, want)
		}
	}
	const id = "00000000-0000-4000-8000-000000000001"
	conn, chain, key := s.enroll(cluster.RoleNode, id)
	wantLife(chain, 10*time.Minute) // the node's pool is not known yet

	n := record(id)
	n.NodePool = "own"
	s.must(&state.RegisterNode{Node: n})
	csr, err := pki.NewCSR(key)
	ok(t, err)
	renewed, err := pb.NewFleetClient(conn).Renew(s.Context(), &pb.RenewRequest{Csr: csr})
	ok(t, err)
	wantLife(renewed.Chain, 2*time.Hour)
}

// TestRenewalAtPromotedSite renews a certificate from the old site, which hangs, at a site with another root.
func TestRenewalAtPromotedSite(t *testing.T) {
	old := startSecure(t, PeersOf())
	promoted := startSecure(t, PeersOf())
	_, chain, key := old.enroll("node", nodeA)
	promoted.store.restore(old.store.State())
	ok(t, pki.Replace(promoted.caFile, append(old.ca.CertPEM(), promoted.ca.CertPEM()...), pki.ModeCert))
	ok(t, promoted.material.Reload())
	hangs, err := net.Listen("tcp", "127.0.0.1:0")
	ok(t, err)
	defer hangs.Close()
	remote := &bootstrap.Remote{Servers: func() []string { return []string{hangs.Addr().String(), promoted.addr} }}
	client := promoted.material.Anonymous(pki.Only(pki.RoleServer))
	client.Certificates = []tls.Certificate{{Certificate: chain, PrivateKey: key}}
	csr, err := pki.NewCSR(key)
	ok(t, err)
	renewed, err := remote.Renew(t.Context(), client, csr, nil)
	ok(t, err)
	if slices.Equal(renewed[1], chain[1]) {
		t.Error("the new certificate is from the old site's node CA")
	}
	_, err = pb.NewFleetClient(promoted.as(renewed, key)).Renew(t.Context(), &pb.RenewRequest{Csr: csr})
	ok(t, err)
}
