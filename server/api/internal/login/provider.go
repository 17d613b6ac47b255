package login

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/origin"
)

const (
	// requestTimeout and maxResponse limit each request to a provider.
	requestTimeout = 10 * time.Second
	maxResponse    = 1 << 20
	// maxKeys limits the signature checks for one token.
	maxKeys = 100
	// refetchPause is the minimum time between two fetches of a document. Anyone can ask for a fetch by sending a token
	// with a bad signature.
	refetchPause = time.Second
	// maxAge is how long a document is used, and so how long a key that the provider has withdrawn is accepted.
	maxAge = 5 * time.Minute
	// defaultClockSkew matches Nomad.
	defaultClockSkew = time.Minute
)

func denied(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeForbidden, "login failed: "+format, args...)
}

// Providers caches one Provider per auth method. The zero value is ready for concurrent use.
type Providers struct {
	mu     sync.Mutex
	byName map[string]*Provider
}

// Get returns the Provider for a method in snap. Changing the method discards what its Provider has cached.
func (ps *Providers) Get(snap *state.Snapshot, m *cluster.AuthMethod, log *slog.Logger) (*Provider, error) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if p := ps.byName[m.Name]; p != nil && p.Method == m {
		return p, nil
	}
	roots, err := rootCAs(&m.Config)
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{
		Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, MaxResponseHeaderBytes: maxResponse,
		TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12},
	}
	p := &Provider{
		Method: m, log: log.With("auth_method", m.Name),
		client: &http.Client{
			Timeout: requestTimeout, Transport: guardedTransport{transport}, CheckRedirect: origin.LeaveHeaders,
		},
	}
	if ps.byName == nil {
		ps.byName = map[string]*Provider{}
	}
	maps.DeleteFunc(ps.byName, func(name string, _ *Provider) bool { return snap.AuthMethod(nil, name) == nil })
	ps.byName[m.Name] = p
	return p, nil
}

// guardedTransport limits the size of responses. It also refuses insecure URLs, which may come from a redirect or a
// discovery document.
type guardedTransport struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (t guardedTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if !secureURL(r.URL) {
		return nil, errors.New("the URL must use https")
	}
	res, err := t.next.RoundTrip(r)
	if err == nil {
		res.Body = http.MaxBytesReader(nil, res.Body, maxResponse)
	}
	return res, err
}

// A Provider talks to the identity provider of one auth method. It is safe for concurrent use.
type Provider struct {
	Method *cluster.AuthMethod

	log       *slog.Logger
	client    *http.Client
	discovery document[*oidc.Provider]
	keys      document[[]jose.JSONWebKey]
}

// A document caches something that is fetched from a provider.
type document[T any] struct {
	mu             sync.Mutex
	value          T
	fetched, tried time.Time
	err            error // of the last attempt
}

// get returns the cached value. It calls fetch first if the value is too old or refresh is set, but not more often
// than refetchPause allows.
func (d *document[T]) get(refresh bool, fetch func() (T, error)) (T, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !refresh && time.Since(d.fetched) < maxAge {
		return d.value, nil
	}
	if time.Since(d.tried) >= refetchPause {
		value, err := fetch()
		d.tried = time.Now()
		if d.err = err; err == nil {
			d.value = value
			d.fetched = d.tried
		}
	}
	return d.value, d.err
}

// unavailable logs why a request to the provider failed. The result omits the cause, because the caller is anonymous.
func (p *Provider) unavailable(what string, cause error) error {
	p.log.Warn("a request to the identity provider failed", "request", what, "error", fmt.Sprintf("%.500s", cause))
	return cluster.Errorf(cluster.CodeUnavailable, "auth method %s cannot %s: see the server's log", p.Method.Name, what)
}

func (p *Provider) discover(ctx context.Context) (*oidc.Provider, error) {
	return p.discovery.get(false, func() (*oidc.Provider, error) {
		// Other logins share the result, so one client must not be able to cancel the fetch.
		ctx := oidc.ClientContext(context.WithoutCancel(ctx), p.client)
		provider, err := oidc.NewProvider(ctx, p.Method.Config.OIDCDiscoveryURL)
		if err != nil {
			return nil, p.unavailable("read the provider's discovery document", err)
		}
		return provider, nil
	})
}

// loadKeys returns the public keys from the method's source.
func (p *Provider) loadKeys(ctx context.Context) (keys []jose.JSONWebKey, err error) {
	c := &p.Method.Config
	for _, text := range c.JWTValidationPubKeys {
		key, err := parseKey(text)
		if err != nil {
			return nil, err
		}
		keys = append(keys, jose.JSONWebKey{Key: key})
	}
	if keys != nil {
		return keys, nil
	}
	var discovered struct {
		URL string `json:"jwks_uri"`
	}
	if c.JWKSURL == "" {
		provider, err := p.discover(ctx)
		if err != nil {
			return nil, err
		}
		if err := provider.Claims(&discovered); err != nil {
			return nil, p.unavailable("read the provider's discovery document", err)
		}
	}
	if keys, err = p.fetchKeys(context.WithoutCancel(ctx), cmp.Or(c.JWKSURL, discovered.URL)); err != nil {
		return nil, p.unavailable("read the provider's keys", err)
	}
	return keys, nil
}

func (p *Provider) fetchKeys(ctx context.Context, address string) (keys []jose.JSONWebKey, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}
	res, err := p.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	var set struct{ Keys []json.RawMessage }
	if res.StatusCode != http.StatusOK || json.NewDecoder(res.Body).Decode(&set) != nil {
		return nil, fmt.Errorf("%s returned status %d and no JWK set of at most %d bytes",
			address, res.StatusCode, maxResponse)
	}
	for _, text := range set.Keys {
		var key jose.JSONWebKey
		if key.UnmarshalJSON(text) == nil && key.Use != "enc" { // RFC 7517 asks to skip keys of unknown types
			keys = append(keys, key)
		}
	}
	return keys, nil
}

// payload returns the content of a token that one of the provider's keys has signed.
func (p *Provider) payload(ctx context.Context, token string) ([]byte, error) {
	var accepted []jose.SignatureAlgorithm
	for _, name := range p.Method.Config.SigningAlgs {
		accepted = append(accepted, jose.SignatureAlgorithm(name))
	}
	if accepted == nil {
		accepted = append(accepted, jose.RS256)
	}
	signed, err := jose.ParseSignedCompact(token, accepted)
	if err != nil {
		return nil, denied("the token is not a JWT that is signed with one of the SigningAlgs %v", accepted)
	}
	keyID := signed.Signatures[0].Header.KeyID
	for _, refresh := range []bool{false, true} { // the provider may have a new key
		keys, err := p.keys.get(refresh, func() ([]jose.JSONWebKey, error) { return p.loadKeys(ctx) })
		if err != nil {
			return nil, err
		}
		checks := 0
		for _, key := range keys {
			named := keyID != "" && key.KeyID != ""
			if named && key.KeyID != keyID {
				continue
			}
			if payload, err := signed.Verify(key.Key); err == nil {
				return payload, nil
			}
			if checks++; checks == maxKeys {
				break
			}
		}
	}
	return nil, denied("the token is not signed by a key of auth method %s", p.Method.Name)
}

// Verify checks a JWT's signature, lifetime, issuer and audience, and returns its claims.
func (p *Provider) Verify(ctx context.Context, token string) (Claims, error) {
	payload, err := p.payload(ctx, token)
	if err != nil {
		return nil, err
	}
	var standard jwt.Claims
	claims, err := decodeClaims(payload)
	if err != nil || json.Unmarshal(payload, &standard) != nil {
		return nil, denied("the token's claims are malformed")
	}
	return claims, checkClaims(p.Method, &standard, time.Now())
}

func decodeClaims(text []byte) (claims Claims, err error) {
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	err = d.Decode(&claims)
	return claims, err
}

func checkClaims(m *cluster.AuthMethod, claims *jwt.Claims, now time.Time) error {
	c := &m.Config
	skew := max(0, cmp.Or(time.Duration(c.ClockSkewLeeway), defaultClockSkew))
	earliest := now.Add(-skew - time.Duration(max(0, c.ExpirationLeeway)))
	latest := now.Add(skew + time.Duration(max(0, c.NotBeforeLeeway)))
	hasAudience := func(name string) bool { return name == anyAudience || claims.Audience.Contains(name) }
	switch {
	case claims.Expiry == nil:
		return denied("the token has no exp claim")
	case claims.Expiry.Time().Before(earliest):
		return denied("the token expired at %s", claims.Expiry.Time().UTC().Format(time.RFC3339))
	case claims.NotBefore.Time().After(latest), claims.IssuedAt.Time().After(latest):
		return denied("the token is not valid yet")
	case c.OIDCDiscoveryURL != "" && claims.Issuer != c.OIDCDiscoveryURL:
		return denied("the token's issuer %.200q is not the OIDCDiscoveryURL", claims.Issuer)
	case len(c.BoundIssuer) > 0 && !slices.Contains(c.BoundIssuer, claims.Issuer):
		return denied("the token's issuer %.200q is not in BoundIssuer", claims.Issuer)
	case m.Type == cluster.AuthMethodJWT && len(c.BoundAudiences) == 0: // an earlier version stored the method
		return denied(needAudiences)
	case len(c.BoundAudiences) > 0 && !slices.ContainsFunc(c.BoundAudiences, hasAudience):
		return denied("none of the token's audiences is in BoundAudiences")
	case m.Type == cluster.AuthMethodOIDC && !claims.Audience.Contains(c.OIDCClientID):
		return denied("the ID token is for another client")
	}
	return nil
}
