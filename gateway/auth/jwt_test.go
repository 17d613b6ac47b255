package auth

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// issuer is a fake identity provider that signs tokens.
type issuer struct {
	key  *ecdsa.PrivateKey
	keys []byte // the JWK set
}

func newIssuer(t *testing.T) *issuer {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	keys, err := json.Marshal(jose.JSONWebKeySet{
		Keys: []jose.JSONWebKey{{Key: key.Public(), KeyID: "1", Algorithm: "ES256", Use: "sig"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	return &issuer{key, keys}
}

func (i *issuer) sign(t *testing.T, claims map[string]any) string {
	t.Helper()
	all := map[string]any{
		"iss": "https://id.example", "aud": "rxvision", "sub": "someone", "exp": time.Now().Add(time.Hour).Unix(),
	}
	for k, v := range claims {
		all[k] = v
	}
	signer, err := jose.NewSigner(jose.SigningKey{
		Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: i.key, KeyID: "1"},
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	b, err := json.Marshal(all)
	if err != nil {
		t.Fatal(err)
	}
	signed, err := signer.Sign(b)
	if err != nil {
		t.Fatal(err)
	}
	text, err := signed.CompactSerialize()
	if err != nil {
		t.Fatal(err)
	}
	return text
}

// TestJWT checks valid and invalid JWTs against keys from a file and from a URL. ACL tokens must keep working.
func TestJWT(t *testing.T) {
	id := newIssuer(t)
	forger := newIssuer(t)
	file := filepath.Join(t.TempDir(), "keys.json")
	if err := os.WriteFile(file, id.keys, 0o600); err != nil {
		t.Fatal(err)
	}
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(id.keys) }))
	defer web.Close()
	tokens, _ := newCache(t)
	for _, keys := range []string{file, web.URL} {
		j, err := NewJWTs(t.Context(), JWTConfig{
			Issuer: "https://id.example", Audience: "rxvision", Keys: keys, ModelsClaim: "models",
			Policies: []JWTPolicy{{Claim: "groups", Value: "ml", Rules: `model "team-*" { policy = "write" }`}},
		}, tokens)
		if err != nil {
			t.Fatal(err)
		}
		for what, test := range map[string]struct {
			token, model string
			want         int
		}{
			"a named model":         {id.sign(t, map[string]any{"models": []string{"a", "ocr-*"}}), "ocr-2", 200},
			"space-separated names": {id.sign(t, map[string]any{"models": "a b"}), "b", 200},
			"another model":         {id.sign(t, map[string]any{"models": []string{"a"}}), "b", 403},
			"no claim":              {id.sign(t, nil), "a", 403},
			"a group":               {id.sign(t, map[string]any{"groups": []string{"ml", "x"}}), "team-1", 200},
			"another group":         {id.sign(t, map[string]any{"groups": []string{"x"}}), "team-1", 403},
			"policy injection": {
				id.sign(t, map[string]any{"models": []string{`a" { policy = "write" } model "*`}}), "b", 403,
			},
			"wrong audience": {id.sign(t, map[string]any{"aud": "other", "models": "a"}), "a", 401},
			"wrong issuer":   {id.sign(t, map[string]any{"iss": "https://other.example", "models": "a"}), "a", 401},
			"expired": {
				id.sign(t, map[string]any{"exp": time.Now().Add(-time.Minute).Unix(), "models": "a"}), "a", 401,
			},
			"untrusted key": {forger.sign(t, map[string]any{"models": "a"}), "a", 401},
			"malformed":     {"a.b.c", "a", 401},
			"an ACL token":  {"good", "m", 200},
			"no token":      {"", "m", 403},
		} {
			for range 2 { // the second call hits the cache
				identity, err := j.Authorize(t.Context(), test.token, test.model, acl.ModelInfer)
				got := 200
				if err != nil {
					got = oip.StatusOf(err)
				}
				leaksToken := err != nil && strings.Contains(err.Error(), test.token) && len(test.token) > 10
				if got != test.want || leaksToken {
					t.Errorf("%s: %d %v, want %d", what, got, err, test.want)
				}
				if got == 200 && test.token != "good" && identity.Accessor != "https://id.example someone" {
					t.Errorf("%s: got identity %q, want issuer and subject", what, identity.Accessor)
				}
			}
		}
	}
	web.Close()
	j, err := NewJWTs(t.Context(), JWTConfig{
		Issuer: "https://id.example", Audience: "rxvision", Keys: web.URL, ModelsClaim: "models",
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	_, err = j.Authorize(t.Context(), id.sign(t, nil), "a", acl.ModelInfer)
	if oip.StatusOf(err) != 503 ||
		err.Error() != "the signed token cannot be checked: the issuer's keys are unavailable; retry later" {
		t.Errorf("without the keys: %v", err)
	}
	_, err = NewJWTs(t.Context(), JWTConfig{}, nil)
	if err == nil || !strings.Contains(err.Error(), "audience") || !strings.Contains(err.Error(), "allow nothing") {
		t.Errorf("an empty configuration: %v", err)
	}
}

// TestForgedTokensFetchKeysOnce checks that bad signatures do not each trigger a key fetch.
func TestForgedTokensFetchKeysOnce(t *testing.T) {
	id := newIssuer(t)
	forger := newIssuer(t)
	var asked atomic.Int64
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		asked.Add(1)
		_, _ = w.Write(id.keys)
	}))
	defer web.Close()
	j, err := NewJWTs(t.Context(), JWTConfig{
		Issuer: "https://id.example", Audience: "rxvision", Keys: web.URL, ModelsClaim: "models",
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	for range 20 {
		_, err := j.Authorize(t.Context(), forger.sign(t, map[string]any{"models": "a"}), "a", acl.ModelInfer)
		if oip.StatusOf(err) != 401 || !strings.HasPrefix(err.Error(), "invalid signed token: ") {
			t.Errorf("a forged token: %v", err)
		}
	}
	if n, limit := asked.Load(), 1+int64(time.Since(start)/lookupBackoff); n < 1 || n > limit {
		t.Errorf("got %d key fetches, want at most %d", n, limit)
	}
	if _, err := j.Authorize(t.Context(), id.sign(t, map[string]any{"models": "a"}), "a", acl.ModelInfer); err != nil {
		t.Errorf("valid token after forged ones: %v", err)
	}
}
