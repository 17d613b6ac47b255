package auth

import (
	"bytes"
	"context"
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/go-jose/go-jose/v4"

	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/lru"
)

// JWTConfig defines which signed tokens (RFC 7519) a gateway accepts and what they permit.
type JWTConfig struct {
	// Issuer is the required value of the iss claim. If Keys is empty, the keys are located from this URL by OpenID
	// Connect Discovery.
	Issuer string

	Audience string // must appear in the aud claim
	Keys     string // URL or path of the JWK set (RFC 7517)

	// ModelsClaim is the name of the claim that lists the permitted models. The claim is an array or a space-separated
	// string; * is a wildcard.
	ModelsClaim string
	// Policies are granted based on claim values, such as group membership.
	Policies []JWTPolicy
}

// JWTPolicy grants a policy to tokens whose Claim contains Value.
type JWTPolicy struct {
	Claim, Value string
	Rules        string // in ACL policy syntax
}

// JWTs is an Authorizer for signed tokens. It passes any other kind of token to the next Authorizer.
type JWTs struct {
	cfg      JWTConfig
	next     Authorizer // if nil, only signed tokens are accepted
	verifier *oidc.IDTokenVerifier
	policies []*acl.Policy // parsed from cfg.Policies

	mu    sync.Mutex
	known lru.Cache[string, *Holder] // verified tokens, keyed by hash
}

// jwtAlgorithms lists the accepted signature algorithms. All of them use public keys. A shared key can sign as well as
// verify, so it would let any gateway issue tokens.
var jwtAlgorithms = []string{
	oidc.RS256, oidc.RS384, oidc.RS512, oidc.PS256, oidc.PS384, oidc.PS512, oidc.ES256, oidc.ES384,
	oidc.ES512, oidc.EdDSA,
}

// NewJWTs returns an Authorizer for signed tokens. If cfg.Keys is empty, it contacts the issuer immediately to
// discover the key URL. Remote keys are fetched on first use, and again when a token names an unknown key.
func NewJWTs(ctx context.Context, cfg JWTConfig, next Authorizer) (*JWTs, error) {
	var errs []error
	if cfg.Issuer == "" || cfg.Audience == "" {
		errs = append(errs, errors.New("signed tokens require an issuer and an audience"))
	}
	if cfg.ModelsClaim == "" && len(cfg.Policies) == 0 {
		errs = append(errs, errors.New("signed tokens would allow nothing: configure a models claim or claim policies"))
	}
	j := &JWTs{cfg: cfg, next: next, known: lru.New[string, *Holder](MaxTokens)}
	for _, p := range cfg.Policies {
		policy, err := acl.Parse(p.Rules)
		if err != nil {
			errs = append(errs, fmt.Errorf("policy for %s=%s: %w", p.Claim, p.Value, err))
		}
		j.policies = append(j.policies, policy)
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
	// Detach the context from cancellation. The oidc package keeps it and uses it later to fetch new keys.
	ctx = oidc.ClientContext(context.WithoutCancel(ctx), &http.Client{
		Timeout: lookupTimeout, Transport: new(throttledTransport),
	})
	rules := &oidc.Config{ClientID: cfg.Audience, SupportedSigningAlgs: jwtAlgorithms}
	switch {
	case cfg.Keys == "":
		provider, err := oidc.NewProvider(ctx, cfg.Issuer)
		if err != nil {
			return nil, fmt.Errorf("discover the JWT issuer's keys: %w", err)
		}
		j.verifier = provider.VerifierContext(ctx, rules)
	case strings.HasPrefix(cfg.Keys, "https://"), strings.HasPrefix(cfg.Keys, "http://"):
		j.verifier = oidc.NewVerifier(cfg.Issuer, oidc.NewRemoteKeySet(ctx, cfg.Keys), rules)
	default:
		keys, err := readKeys(cfg.Keys)
		if err != nil {
			return nil, fmt.Errorf("read JWT keys: %w", err)
		}
		j.verifier = oidc.NewVerifier(cfg.Issuer, keys, rules)
	}
	return j, nil
}

// throttledTransport fetches a URL at most once per lookupBackoff and replays the last response in between. The oidc
// package refetches the keys when it cannot verify a token. Without throttling, any client could trigger one fetch per
// request by sending bad signatures.
type throttledTransport struct {
	client http.Client // follows redirects, so the cached response contains the keys

	mu        sync.Mutex
	url       string
	fetchedAt time.Time
	response  *http.Response
	body      []byte
	err       error
}

// maxKeySetBytes limits the size of a JWK set.
const maxKeySetBytes = 1 << 20

// RoundTrip implements http.RoundTripper.
func (s *throttledTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if url := r.URL.String(); url != s.url || time.Since(s.fetchedAt) >= lookupBackoff {
		s.url = url
		s.fetchedAt = time.Now()
		if s.response, s.err = s.client.Do(r); s.err == nil {
			s.body, s.err = io.ReadAll(io.LimitReader(s.response.Body, maxKeySetBytes))
			_ = s.response.Body.Close() // already read
		}
	}
	if s.err != nil {
		return nil, s.err
	}
	clone := *s.response
	clone.Body = io.NopCloser(bytes.NewReader(s.body))
	return &clone, nil
}

// readKeys reads the public keys of a JWK set.
func readKeys(file string) (*oidc.StaticKeySet, error) {
	b, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var set jose.JSONWebKeySet
	if err := json.Unmarshal(b, &set); err != nil {
		return nil, fmt.Errorf("%s is not a JWK set: %w", file, err)
	}
	keys := new(oidc.StaticKeySet)
	for _, k := range set.Keys {
		if !k.IsPublic() {
			return nil, fmt.Errorf("%s: key %q is not a public key", file, k.KeyID)
		}
		keys.PublicKeys = append(keys.PublicKeys, k.Key.(crypto.PublicKey))
	}
	if len(keys.PublicKeys) == 0 {
		return nil, fmt.Errorf("%s has no keys", file)
	}
	return keys, nil
}

// Authorize implements Authorizer. The identity consists of the token's issuer and subject.
func (j *JWTs) Authorize(ctx context.Context, secret, model string, anyOf ...acl.Capability) (Caller, error) {
	if strings.Count(secret, ".") != 2 {
		if j.next == nil {
			return Caller{}, oip.Errorf(http.StatusUnauthorized,
				"a signed token is required: send it as Authorization: Bearer TOKEN")
		}
		return j.next.Authorize(ctx, secret, model, anyOf...)
	}
	hash := acl.HashSecret(secret)
	j.mu.Lock()
	h := j.known.Get(hash)
	j.mu.Unlock()
	if h == nil || !time.Now().Before(h.Expires) {
		token, err := j.verifier.Verify(ctx, secret)
		switch {
		case err != nil && strings.Contains(err.Error(), "fetching keys"): // the library has no typed error for this
			return Caller{}, oip.Errorf(http.StatusServiceUnavailable,
				"the signed token cannot be checked: the issuer's keys are unavailable; retry later")
		case err != nil:
			return Caller{}, oip.Errorf(http.StatusUnauthorized, "invalid signed token: %s", err)
		}
		if h, err = j.holder(token); err != nil {
			return Caller{}, err
		}
		j.mu.Lock()
		j.known.Put(hash, h, 1)
		j.mu.Unlock()
	}
	return h.allow(model, anyOf)
}

var modelPattern = regexp.MustCompile(`^[A-Za-z0-9._*-]+$`)

// holder builds a Holder from the claims of a verified token.
func (j *JWTs) holder(token *oidc.IDToken) (*Holder, error) {
	claims := map[string]json.RawMessage{}
	if err := token.Claims(&claims); err != nil {
		return nil, oip.Errorf(http.StatusUnauthorized, "cannot parse the signed token's claims")
	}
	var policies []*acl.Policy
	if j.cfg.ModelsClaim != "" {
		for _, name := range claimValues(claims[j.cfg.ModelsClaim]) {
			if !modelPattern.MatchString(name) {
				continue // not a valid model name
			}
			p, err := acl.Parse(fmt.Sprintf(`model %q { capabilities = ["read", "infer"] }`, name))
			if err != nil {
				return nil, oip.Errorf(http.StatusUnauthorized, "the signed token's claim %s is not a list of models: %s",
					j.cfg.ModelsClaim, err)
			}
			policies = append(policies, p)
		}
	}
	for i, p := range j.cfg.Policies {
		if slices.Contains(claimValues(claims[p.Claim]), p.Value) {
			policies = append(policies, j.policies[i])
		}
	}
	return &Holder{
		Caller: Caller{Accessor: token.Issuer + " " + token.Subject}, ACL: acl.Compile(policies...), Expires: token.Expiry,
	}, nil
}

// claimValues parses a claim that is either a string array or a space-separated string.
func claimValues(claim json.RawMessage) (list []string) {
	var text string
	if json.Unmarshal(claim, &list) != nil && json.Unmarshal(claim, &text) == nil {
		list = strings.Fields(text)
	}
	return list
}
