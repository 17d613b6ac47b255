package fleet

import (
	"cmp"
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/pki"
)

// Issuer signs short-lived certificates. It is implemented by pki.Issuer.
type Issuer interface {
	Region() string
	// Issue signs a certificate that binds id to pub. If life is 0, the default lifetime applies.
	Issue(id pki.Identity, pub crypto.PublicKey, life time.Duration) (chain [][]byte, err error)
	// Renewable returns the identity in chain if its certificate is valid or expired recently.
	Renewable(chain []*x509.Certificate) (pki.Identity, error)
	// Enrolled reports whether cert was issued by Enroll or Renew rather than by an operator.
	Enrolled(cert *x509.Certificate) bool
}

const (
	// maxEnrolling limits concurrent enrollments, which unauthenticated clients can request.
	maxEnrolling = 64
	// maxSecret is the maximum length of a token secret, in bytes.
	maxSecret = 256
)

// callers maps each method to the roles that may call it. Methods without roles accept any client and do their own
// authentication.
var callers = map[string][]pki.Role{
	"Attach":       {pki.RoleNode},
	"Answer":       {pki.RoleNode},
	"Artifact":     {pki.RoleNode},
	"PreviousDisk": {pki.RoleNode},
	"SignWorker":   {pki.RoleNode},
	"SignIdentity": {pki.RoleNode},
	"Tunnel":       {pki.RoleNode},
	"Routes":       {pki.RoleGateway},
	"Report":       {pki.RoleGateway},
	"Scrape":       {pki.RoleGateway},
	"ResolveToken": {pki.RoleGateway, pki.RoleNode},
	"Renew":        nil,
	"Enroll":       nil,

	"AttachedVolume":  {pki.RoleNode},
	"ClaimConsulName": {pki.RoleNode},
	"Checkpoint":      {pki.RoleNode},
}

// PeersOf returns the peers that may connect to the Fleet listener. These are the roles in the callers table, plus
// clients that have no certificate yet and need to enroll.
func PeersOf() pki.Peers {
	peers := pki.Peers{Anonymous: true}
	for _, roles := range callers {
		for _, r := range roles {
			if !slices.Contains(peers.Roles, r) {
				peers.Roles = append(peers.Roles, r)
			}
		}
	}
	return peers
}

// caller is an authenticated client. It is the zero value when authentication is disabled.
type caller struct {
	pki.Identity
	key string // SHA-256 of its public key
}

// authorizeNode returns an error if the caller is authenticated as a node other than nodeID.
func (c caller) authorizeNode(nodeID string) error {
	if c.key != "" && c.Name != nodeID {
		return status.Errorf(codes.PermissionDenied, "%s may not act on behalf of node %s", c.Identity, nodeID)
	}
	return nil
}

// peerCerts returns the client's certificates, which package pki has already verified.
func peerCerts(ctx context.Context) []*x509.Certificate {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
			return info.State.PeerCertificates
		}
	}
	return nil
}

// identify authenticates the caller and checks that it may call method.
func (s *Server) identify(ctx context.Context, method string) (caller, error) {
	if !s.cfg.RequireIdentity {
		return caller{}, nil
	}
	certs := peerCerts(ctx)
	if len(certs) == 0 {
		return caller{}, status.Error(codes.Unauthenticated,
			"client certificate required; a client without one can only enroll")
	}
	id, err := pki.IdentityOf(certs[0])
	if err != nil {
		return caller{}, status.Error(codes.Unauthenticated, err.Error())
	}
	if !slices.Contains(callers[method], id.Role) {
		return caller{}, status.Errorf(codes.PermissionDenied, "%s may not call %s: requires role %s",
			id, method, callers[method])
	}
	c := caller{id, pki.KeyHash(certs[0].PublicKey)}
	if id.Role == pki.RoleNode || s.cfg.Issuer == nil || s.cfg.Issuer.Enrolled(certs[0]) {
		if err := s.checkEnrolled(ctx, c); err != nil {
			return caller{}, err
		}
	}
	return c, nil
}

// checkEnrolled returns an error unless the caller is currently enrolled with its key.
func (s *Server) checkEnrolled(ctx context.Context, c caller) error {
	isEnrolled := func() bool {
		e := s.cfg.Store.State().Snapshot().Enrollment(nil, cluster.EnrollmentKey{Role: string(c.Role), Name: c.Name})
		return e != nil && e.KeyHash == c.key
	}
	if isEnrolled() {
		return nil
	}
	if err := s.catchUp.wait(ctx); err != nil { // the caller may have just enrolled through another server
		return toStatus(err)
	}
	if !isEnrolled() {
		return status.Errorf(codes.PermissionDenied,
			"%s is not enrolled with this key: it was revoked, purged or replaced; enroll it with a new introduction token",
			c.Identity)
	}
	return nil
}

// Enroll implements pb.FleetServer. An unknown token causes no log entry.
func (s *Server) Enroll(ctx context.Context, req *pb.EnrollRequest) (*pb.Certificate, error) {
	if s.cfg.Issuer == nil {
		return nil, status.Error(codes.Unimplemented, "this server cannot sign certificates: TLS is disabled")
	}
	select {
	case s.enrolling <- struct{}{}:
		defer func() { <-s.enrolling }()
	default:
		return nil, status.Errorf(codes.Unavailable, "%d enrollments are already in progress; retry later", maxEnrolling)
	}
	pub, err := pki.CSRKey(req.Csr)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	id := pki.Identity{Role: pki.Role(req.Role), Region: s.cfg.Issuer.Region(), Name: req.Name}
	if err := id.Check(); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if req.Token == "" || len(req.Token) > maxSecret {
		return nil, status.Error(codes.PermissionDenied,
			"enrollment needs an introduction token; create one with `rxvision node intro`")
	}
	use := &state.UseIntroToken{
		SecretHash: IntroHash(req.Token), Role: req.Role, Name: req.Name, NodeName: req.NodeName, KeyHash: pki.KeyHash(pub),
	}
	known := func() bool { return s.cfg.Store.State().Snapshot().IntroTokenBySecret(nil, use.SecretHash) != nil }
	if !known() {
		if err := s.catchUp.wait(ctx); err != nil { // the token may have just been created on another server
			return nil, toStatus(err)
		}
		if !known() {
			s.metrics.enrollments.WithLabelValues("refused").Inc()
			return nil, status.Error(codes.PermissionDenied,
				"unknown introduction token (not issued here, deleted or long expired); create one with `rxvision node intro`")
		}
	}
	if _, err := s.cfg.Store.Apply(ctx, use); err != nil {
		s.metrics.enrollments.WithLabelValues("refused").Inc()
		s.log.Warn("enrollment rejected", "identity", id.String(), "error", err)
		if cluster.CodeOf(err) == cluster.CodeConflict {
			return nil, status.Errorf(codes.FailedPrecondition, "%s %s is enrolled with another key. If its host was "+
				"rebuilt, give it a token from `rxvision node intro --role %[1]s --replace`. Otherwise use another name",
				req.Role, req.Name)
		}
		return nil, toStatus(err)
	}
	chain, err := s.cfg.Issuer.Issue(id, pub, s.certificateLife(id))
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	s.metrics.enrollments.WithLabelValues("done").Inc()
	s.log.Info("enrolled", "identity", id.String(), "name", req.NodeName)
	return &pb.Certificate{Chain: chain}, nil
}

// certificateLife returns the lifetime that node pools set for id's next certificate, or 0 for the default. If neither
// the node's record nor its token names the pool, it gets the shortest lifetime of any pool.
func (s *Server) certificateLife(id pki.Identity) time.Duration {
	if id.Role != pki.RoleNode {
		return 0
	}
	snap := s.cfg.Store.State().Snapshot()
	if n := snap.Node(nil, id.Name); n != nil {
		if p := snap.NodePool(nil, n.NodePool); p != nil {
			return p.NodeIdentityTTL
		}
	}
	e := snap.Enrollment(nil, cluster.EnrollmentKey{Role: cluster.RoleNode, Name: id.Name})
	if e != nil && e.NodePool != "" {
		if p := snap.NodePool(nil, e.NodePool); p != nil {
			return p.NodeIdentityTTL
		}
	}

	var shortest time.Duration
	for _, p := range snap.NodePools(nil, "") {
		if ttl := p.NodeIdentityTTL; ttl != 0 && ttl < cmp.Or(shortest, pki.DefaultNodeLife) {
			shortest = ttl
		}
	}
	return shortest
}

// IntroHash returns the hash that the state stores in place of an introduction token's secret.
func IntroHash(secret string) string {
	sum := sha256.Sum256([]byte(secret))
	return hex.EncodeToString(sum[:])
}

// Renew implements pb.FleetServer.
func (s *Server) Renew(ctx context.Context, req *pb.RenewRequest) (*pb.Certificate, error) {
	if s.cfg.Issuer == nil {
		return nil, status.Error(codes.Unimplemented, "this server cannot sign certificates: TLS is disabled")
	}
	certs := peerCerts(ctx)
	if len(req.Expired) > 0 {
		var err error
		if certs, err = pki.ParseChain(req.Expired); err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
	}
	if len(certs) == 0 {
		return nil, status.Error(codes.Unauthenticated, "there is no certificate to renew")
	}
	id, err := s.cfg.Issuer.Renewable(certs)
	if err != nil {
		return nil, status.Error(codes.PermissionDenied, err.Error())
	}
	if !s.cfg.Issuer.Enrolled(certs[0]) {
		return nil, status.Errorf(codes.PermissionDenied,
			"cannot renew the certificate of %s because an operator issued it: use `rxvision tls cert create`", id)
	}
	pub, err := pki.CSRKey(req.Csr)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	c := caller{id, pki.KeyHash(certs[0].PublicKey)}
	// Require the certificate's own key. Otherwise anyone with a copy of the certificate could renew it.
	if pki.KeyHash(pub) != c.key {
		return nil, status.Error(codes.PermissionDenied,
			"the request is not signed with the key of the certificate to renew")
	}
	if err := s.checkEnrolled(ctx, c); err != nil {
		return nil, err
	}

	life := s.certificateLife(id)
	isShort := life != 0 && life < pki.DefaultNodeLife
	if isShort && time.Since(certs[0].NotAfter) > pki.ShortGrace {
		return nil, status.Errorf(codes.PermissionDenied, "the certificate of %s expired more than a week ago, and its "+
			"node pool has a short node_identity_ttl: enroll it with a new token", id)
	}
	chain, err := s.cfg.Issuer.Issue(id, pub, life)
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	return &pb.Certificate{Chain: chain}, nil
}

// SignWorker implements pb.FleetServer.
func (s *Server) SignWorker(ctx context.Context, req *pb.SignWorkerRequest) (*pb.Certificate, error) {
	if s.cfg.Issuer == nil || !s.cfg.RequireIdentity {
		return nil, status.Error(codes.Unimplemented, "this server cannot sign certificates: TLS is disabled")
	}
	c, err := s.identify(ctx, "SignWorker")
	if err != nil {
		return nil, err
	}
	pub, err := pki.CSRKey(req.Csr)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	alloc := s.cfg.Store.State().Snapshot().Alloc(nil, req.AllocId)
	if alloc == nil { // this server may lag behind the one that sent the allocation
		if err := s.catchUp.wait(ctx); err != nil {
			return nil, toStatus(err)
		}
		alloc = s.cfg.Store.State().Snapshot().Alloc(nil, req.AllocId)
	}
	if alloc == nil || alloc.NodeID != c.Name || alloc.ClientTerminal() {
		return nil, status.Errorf(codes.PermissionDenied, "allocation %.40q is not live on node %s", req.AllocId, c.Name)
	}
	chain, err := s.cfg.Issuer.Issue(pki.Identity{
		Role: pki.RoleWorker, Region: s.cfg.Issuer.Region(), Name: alloc.ID,
	}, pub, 0)
	if err != nil {
		return nil, status.Error(codes.Internal, errors.Join(errors.New("sign a worker's certificate"), err).Error())
	}
	return &pb.Certificate{Chain: chain}, nil
}
