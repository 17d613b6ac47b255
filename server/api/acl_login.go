package api

import (
	"net/http"
	"time"

	"github.com/google/uuid"
	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/login"
	"github.com/rxvision/rxvision/server/identity"
)

// Anyone may call the routes in this file, so their work is limited on each server.
const (
	maxLoginBody = 64 << 10 // bytes
	maxLogins    = 64       // concurrent requests per auth method
	// A valid JWT can be used again and again, and each use adds a token to the state.
	loginsPerSecond = 20
	loginBurst      = 1000
)

// oneTimeTTL is the lifetime of a one-time token. It matches Nomad.
const oneTimeTTL = 10 * time.Minute

var errLoginRate = endpoint.WithStatus(
	http.StatusTooManyRequests,
	cluster.Errorf(cluster.CodeUnavailable, "this server accepts %d logins per second: retry later", loginsPerSecond))

// decodeLogin reads the body of an unauthenticated request and returns the current state. It ignores the stale
// parameter, with which a caller could use an auth method that has been deleted.
func (s *Server) decodeLogin(r *request, v any) (*state.Snapshot, error) {
	r.Body = http.MaxBytesReader(r.http, r.Body, maxLoginBody)
	if err := r.decode(v); err != nil {
		return nil, err
	}
	r.opts.Stale = false
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	return s.cfg.Store.State().Snapshot(), nil
}

// provider returns the provider of an auth method, and holds one of the method's slots until the request ends.
func (s *Server) provider(r *request, snap *state.Snapshot, name, methodType string) (*login.Provider, error) {
	m := snap.AuthMethod(nil, name)
	if m == nil {
		return nil, badRequest("auth-method %.130q not found", name)
	}
	r.login.Method = m.Name
	if m.Type != methodType {
		return nil, badRequest("auth method %s has type %s, but this route is for type %s", name, m.Type, methodType)
	}
	if _, err := s.acquire(r, s.logins, name); err != nil {
		return nil, err
	}
	return s.providers.Get(snap, m, s.log)
}

func (s *Server) loginJWT(r *request) (any, error) {
	var req nomad.ACLLoginRequest
	snap, err := s.decodeLogin(r, &req)
	if err != nil {
		return nil, err
	}
	p, err := s.provider(r, snap, req.AuthMethodName, cluster.AuthMethodJWT)
	if err != nil {
		return nil, err
	}
	claims, err := p.Verify(r.Context(), req.LoginToken)
	if err != nil {
		return nil, err
	}
	return s.issueToken(r, p.Method, claims)
}

func (s *Server) startOIDC(r *request) (any, error) {
	var req nomad.ACLOIDCAuthURLRequest
	snap, err := s.decodeLogin(r, &req)
	if err != nil {
		return nil, err
	}
	p, err := s.provider(r, snap, req.AuthMethodName, cluster.AuthMethodOIDC)
	if err != nil {
		return nil, err
	}
	attempt := login.Attempt{RedirectURI: req.RedirectURI, ClientNonce: req.ClientNonce}
	address, err := p.AuthURL(r.Context(), s.cfg.Keyring, attempt)
	return &nomad.ACLOIDCAuthURLResponse{AuthURL: address}, err
}

func (s *Server) completeOIDC(r *request) (any, error) {
	var req nomad.ACLOIDCCompleteAuthRequest
	snap, err := s.decodeLogin(r, &req)
	if err != nil {
		return nil, err
	}
	p, err := s.provider(r, snap, req.AuthMethodName, cluster.AuthMethodOIDC)
	if err != nil {
		return nil, err
	}
	claims, err := p.Complete(r.Context(), s.cfg.Keyring, snap,
		login.Attempt{RedirectURI: req.RedirectURI, ClientNonce: req.ClientNonce},
		login.Callback{State: req.State, Code: req.Code, Iss: req.Iss})
	if err != nil {
		return nil, err
	}
	return s.issueToken(r, p.Method, claims)
}

// issueToken creates the ACL token for a user with verified claims.
func (s *Server) issueToken(r *request, m *cluster.AuthMethod, claims login.Claims) (any, error) {
	r.login.Subject, _ = claims["sub"].(string) // a JWT need not have one
	user, err := login.MapClaims(&m.Config, claims)
	if m.Config.VerboseLogging {
		s.logger(r).Info("verified claims", "auth_method", m.Name, "claims", claims, "mapped", user)
	}
	if err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	if now := snap.AuthMethod(nil, m.Name); now == nil || now.ModifyIndex != m.ModifyIndex {
		return nil, cluster.Errorf(cluster.CodeConflict, "auth method %s has changed: log in again", m.Name)
	}
	token, err := login.Bind(snap, m, user)
	if err != nil {
		return nil, err
	}
	if !s.loginRate.Allow() {
		return nil, errLoginRate
	}
	secret := uuid.NewString()
	token.AccessorID = uuid.NewString()
	token.AuthMethod = m.Name
	token.Person = login.Person(m, claims, token.Name)
	token.SecretHash = acl.HashSecret(secret)
	token.CreateTime = time.Now().UnixNano()
	token.ExpirationTTL = m.MaxTokenTTL
	token.ExpirationTime = token.CreateTime + m.MaxTokenTTL
	out, err := s.commitToken(r, &state.UpsertACLTokens{Tokens: []*cluster.ACLToken{token}}, token, secret)
	if err == nil {
		r.object = token.AccessorID
		s.logger(r).Info("login", "auth_method", m.Name, "subject", claims["sub"], "accessor", token.AccessorID)
	}
	return out, err
}

func (s *Server) createOneTimeToken(r *request) (any, error) {
	if r.caller.Token == nil {
		return nil, errNeedsToken
	}
	secret := uuid.NewString()
	aead, err := identity.OneTimeCipher(secret)
	if err != nil {
		return nil, err
	}
	expires := time.Now().Add(oneTimeTTL).UTC()
	token := &cluster.OneTimeToken{
		AccessorID: r.caller.Token.AccessorID, SecretHash: acl.HashSecret(secret), ExpiresTime: expires.UnixNano(),
		Data: aead.Seal(nil, nil, []byte(acl.Secret(r.Header)), nil),
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.CreateOneTimeToken{Token: token})
	if err != nil {
		return nil, err
	}
	return &response{index: res.Index, body: map[string]any{"Index": res.Index, "OneTimeToken": &nomad.OneTimeToken{
		OneTimeSecretID: secret, AccessorID: token.AccessorID, ExpiresAt: expires,
		CreateIndex: res.Index, ModifyIndex: res.Index,
	}}}, nil
}

func (s *Server) exchangeOneTimeToken(r *request) (any, error) {
	var req nomad.OneTimeTokenExchangeRequest
	snap, err := s.decodeLogin(r, &req)
	if err != nil {
		return nil, err
	}
	now := time.Now().UnixNano()
	oneTime := snap.OneTimeToken(acl.HashSecret(req.OneTimeSecretID))
	if oneTime == nil || oneTime.ExpiresTime <= now { // guesses must not reach the log
		return nil, cluster.ErrOneTimeToken
	}
	token := snap.ACLToken(nil, oneTime.AccessorID)
	if token == nil || token.Expired(now) {
		return nil, cluster.ErrOneTimeToken
	}
	aead, err := identity.OneTimeCipher(req.OneTimeSecretID)
	if err != nil {
		return nil, err
	}
	secret, err := aead.Open(nil, nil, oneTime.Data, nil)
	if err != nil {
		return nil, err
	}
	cmd := &state.DeleteOneTimeTokens{SecretHashes: []string{oneTime.SecretHash}, Exchange: true}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, err
	}
	r.object = token.AccessorID
	body := map[string]any{"Index": res.Index, "Token": showToken(snap, token, string(secret))}
	return &response{body: body, index: res.Index}, nil
}
