package api_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"testing"
	"time"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api"
)

// loginTest is a region with the role "ml", which may read jobs, and an identity provider.
type loginTest struct {
	*cli
	idp     *provider
	manager string
	log     lockedBuilder
	cfg     api.Config
	role    nomad.ACLRole
}

func newLoginTest(t *testing.T) *loginTest {
	t.Parallel()
	l := &loginTest{idp: newProvider(t)}
	l.cli = newCLI(t, func(c *api.Config) {
		c.ACL.Enabled = true
		c.Logger = slog.New(slog.NewTextHandler(&l.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
		l.cfg = *c
	})
	l.manager = l.newToken("")
	l.token = l.manager
	l.call("PUT", "policy/read", `{"Name":"read","Rules":"namespace \"default\" { policy = \"read\" }"}`, 200, "")
	l.decode(l.call("PUT", "role", `{"Name":"ml","Policies":[{"Name":"read"}]}`, 200, ""), &l.role)
	return l
}

// as sends a request to an ACL route, or to an absolute path, and checks the response.
func (l *loginTest) as(secret, method, path string, body any, status int, want string) string {
	l.Helper()
	text, ok := body.(string)
	if !ok {
		text = pretty(l.T, body)
	}
	if !strings.HasPrefix(path, "/") {
		path = "/v1/acl/" + path
	}
	got, reply := l.request(method, path, text, secret)
	if got != status || !strings.Contains(reply, want) {
		l.Errorf("%s %s: got %d %s, want %d with %q", method, path, got, reply, status, want)
	}
	return reply
}

func (l *loginTest) call(method, path string, body any, status int, want string) string {
	l.Helper()
	return l.as(l.manager, method, path, body, status, want)
}

func (l *loginTest) decode(text string, v any) {
	l.Helper()
	if err := json.Unmarshal([]byte(text), v); err != nil {
		l.Fatalf("%v: %s", err, text)
	}
}

// wantHidden checks that a secret is neither in the server's log nor in the state.
func (l *loginTest) wantHidden(secret string) {
	l.Helper()
	all := l.log.String()
	err := l.store.State().Snapshot().Records(func(_ *state.Table, _ string, record any) error {
		all += string(cluster.Marshal(record))
		return nil
	})
	if err != nil || strings.Contains(all, secret) {
		l.Errorf("secret %q is in the log or in the state (%v)", secret, err)
	}
}

func TestRoles(t *testing.T) {
	l := newLoginTest(t)
	var token nomad.ACLToken
	l.json("acl token create -role-name ml -json", &token)
	l.run("acl role create -name other -policy read", "Name = other")
	l.fails(1, "acl role create -name other -policy nosuch", "already exists", "cannot find policy nosuch")
	user := token.SecretID
	l.as(user, "GET", "/v1/jobs", "", 200, "[]")
	l.as(user, "GET", "policy/self", "", 200, `"Name":"read"`)
	l.as(user, "GET", "policy/read", "", 200, "")
	l.as(user, "GET", "role/name/ml", "", 200, l.role.ID)
	l.as(user, "GET", "role/name/other", "", 403, "Permission denied")
	l.as(user, "GET", "role/name/nosuch", "", 403, "Permission denied")
	if list := l.as(user, "GET", "roles", "", 200, `"ml"`); strings.Contains(list, "other") {
		t.Errorf("the list has a role that the caller does not hold: %s", list)
	}

	l.call("PUT", "policy/none", `{"Name":"none","Rules":"node { policy = \"read\" }"}`, 200, "")
	l.run("acl role update -no-merge -name renamed -policy none "+l.role.ID, "Name = renamed")
	l.as(user, "GET", "token/self", "", 200, `"Name":"renamed"`)
	l.as(user, "GET", "/v1/jobs", "", 403, "Permission denied")
	l.as(user, "GET", "/v1/nodes", "", 200, "")
	l.run("acl role delete " + l.role.ID)
	l.as(user, "GET", "/v1/nodes", "", 403, "Permission denied")
	l.as(user, "GET", "token/self", "", 200, `"Roles":null`)
	l.wantHidden(user)
}

func TestOneTimeTokens(t *testing.T) {
	l := newLoginTest(t)
	l.as("", "PUT", "token/onetime", "", 403, "Permission denied")
	oneTime, _, err := l.client().ACLTokens().UpsertOneTimeToken(nil)
	if err != nil {
		t.Fatal(err)
	}
	l.wantHidden(l.manager)
	l.wantHidden(oneTime.OneTimeSecretID)
	l.as(oneTime.OneTimeSecretID, "GET", "/v1/jobs", "", 403, "ACL token not found")
	l.as("", "PUT", "token/onetime/exchange", oneTime, 200, `"SecretID":"`+l.manager)
	l.as("", "PUT", "token/onetime/exchange", oneTime, 403, "unknown, used or expired")
}

func TestExpiredTokensAreCollected(t *testing.T) {
	l := newLoginTest(t)
	self, _, err := l.client().ACLTokens().Self(nil)
	if err != nil {
		t.Fatal(err)
	}
	hash := strings.Repeat("a", 64)
	l.apply(&state.CreateOneTimeToken{
		Token: &cluster.OneTimeToken{AccessorID: self.AccessorID, SecretHash: hash, ExpiresTime: 1},
	})
	// The stamp of a command comes from the clock, so the token must outlive the time that it takes to create it.
	token := &cluster.ACLToken{AccessorID: gpuNode, SecretHash: hash, Type: cluster.ACLTokenManagement}
	for ttl := 100 * time.Millisecond; ; ttl *= 2 {
		token.ExpirationTime = time.Now().Add(ttl).UnixNano()
		if _, err := l.store.Apply(t.Context(), &state.UpsertACLTokens{Tokens: []*cluster.ACLToken{token}}); err == nil {
			break
		} else if ttl > time.Minute {
			t.Fatal(err)
		}
	}
	time.Sleep(time.Until(time.Unix(0, token.ExpirationTime)))
	l.call("PUT", "/v1/system/gc", "", 200, "")
	l.waitFor("the expired tokens are deleted", func(s *state.Snapshot) bool {
		return s.ACLToken(nil, gpuNode) == nil && s.OneTimeToken(hash) == nil
	})
}

func TestOwnTokenWithoutACLs(t *testing.T) {
	w := newTestServer(t)
	r := w.get("/v1/acl/token/self")
	if r.status != 200 || !strings.Contains(r.body, `"AccessorID":"acls-disabled"`) {
		t.Errorf("got %d %s", r.status, r.body)
	}
}

func TestJWTLogin(t *testing.T) {
	l := newLoginTest(t)
	idp := l.idp
	l.file("ci.json", pretty(t, map[string]any{
		"JWKSURL": idp.URL + "/keys", "BoundAudiences": []string{clientID},
		"BoundIssuer": []string{idp.URL}, "ClaimMappings": map[string]string{"/repo/team": "team"},
	}))
	l.run("acl auth-method create -name ci -type JWT -token-locality local -max-token-ttl 1h -config @ci.json")
	valid := idp.sign(idp.key, map[string]any{"repo": map[string]any{"team": "ML"}})
	login := func(token string, status int, want string) {
		t.Helper()
		l.as("", "PUT", "login", nomad.ACLLoginRequest{AuthMethodName: "ci", LoginToken: token}, status, want)
	}
	login(valid, 503, "cannot read the provider's keys") // its certificate is not trusted yet
	var method nomad.ACLAuthMethod
	l.decode(l.call("GET", "auth-method/ci", "", 200, ""), &method)
	method.Config.JWKSCACert = idp.caPEM()
	method.TokenNameFormat = "${auth_method_name} for ${value.team}"
	l.call("PUT", "auth-method/ci", &method, 200, "")
	login(valid, 400, "no role or policy bindings matched")
	l.run("acl binding-rule create -auth-method ci -bind-type role -bind-name ${value.team}")
	l.call("PUT", "binding-rule", `{"AuthMethod":"ci","BindType":"management","Selector":"value.team == ops"}`, 200, "")

	l.token = ""
	var token nomad.ACLToken
	l.json("login -method ci -json -login-token "+valid, &token)
	if token.Name != "ci for ML" || token.ExpirationTime.Sub(token.CreateTime) != time.Hour {
		t.Errorf("unexpected token: %+v", token)
	}
	l.as(token.SecretID, "GET", "/v1/jobs", "", 200, "[]")
	l.as(token.SecretID, "GET", "tokens", "", 403, "Permission denied")
	l.wantHidden(token.SecretID)
	l.wantHidden(valid)
	login(idp.sign(idp.key, map[string]any{"repo": map[string]any{"team": "ops"}}), 200, `"Type":"management"`)

	for want, claims := range map[string]map[string]any{
		"expired":        {"exp": time.Now().Add(-time.Hour).Unix()},
		"no exp claim":   {"exp": nil},
		"not valid yet":  {"nbf": time.Now().Add(time.Hour).Unix()},
		"BoundIssuer":    {"iss": "https://other.example"},
		"BoundAudiences": {"aud": "other"},
	} {
		login(idp.sign(idp.key, claims), 403, want)
	}
	login("text", 403, "not a JWT")
	login(strings.Repeat("x", 100_000), 413, "65536 bytes")
	l.as("", "PUT", "oidc/auth-url", `{"AuthMethodName":"ci"}`, 400, "has type JWT")

	// Unknown keys cause at most one fetch per second, and a key is accepted once the provider publishes it.
	next := newSigningKey(t)
	rotated := idp.sign(next, map[string]any{"repo": map[string]any{"team": "ml"}})
	start := time.Now()
	idp.change(func() { idp.keyFetches = 0 })
	for range 30 {
		login(rotated, 403, "not signed by a key of auth method ci")
	}
	idp.change(func() {
		if most := int(time.Since(start)/time.Second) + 1; idp.keyFetches > most {
			t.Errorf("the keys were fetched %d times, want at most %d", idp.keyFetches, most)
		}
		idp.key = next
	})
	time.Sleep(time.Second)
	login(rotated, 200, l.role.ID)
	login(valid, 403, "not signed by a key")

	l.call("DELETE", "auth-method/ci", "", 200, "")
	l.call("GET", "binding-rules", "", 200, "[]")
	login(rotated, 400, "not found")
}

// addOIDC creates the default auth method "sso", which gives the role "ml" to members of the group "ml".
func (l *loginTest) addOIDC(redirect string) *nomad.ACLAuthMethod {
	l.Helper()
	method := &nomad.ACLAuthMethod{
		Name: "sso", Type: "OIDC", TokenLocality: "local", MaxTokenTTL: time.Hour, Default: true,
		Config: &nomad.ACLAuthMethodConfig{
			OIDCDiscoveryURL: l.idp.URL, DiscoveryCaPem: []string{l.idp.caPEM()}, OIDCEnablePKCE: true,
			OIDCClientID: clientID, OIDCClientSecret: clientSecret, AllowedRedirectURIs: []string{redirect},
			ListClaimMappings: map[string]string{"groups": "groups"}, VerboseLogging: true,
		},
	}
	l.call("PUT", "auth-method", method, 200, `"OIDCClientSecret":"redacted"`)
	l.call("PUT", "binding-rule",
		`{"AuthMethod":"sso","Selector":"ml in list.groups","BindType":"role","BindName":"ml"}`, 200, "")
	return method
}

func TestCommandLineOIDCLogin(t *testing.T) {
	l := newLoginTest(t)
	callback := rxtest.FreeAddr(t)
	l.addOIDC("http://" + callback + "/oidc/callback")

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, l.bin, "login", "-oidc-callback-addr", callback, "-t", "secret={{.SecretID}}")
	cmd.Env = []string{"NOMAD_ADDR=" + l.url, "PATH=" + l.dir} // without a browser, the CLI prints the URL
	cmd.Stderr = t.Output()
	stdout, err := cmd.StdoutPipe()
	rxtest.Must(t, err)
	out := bufio.NewScanner(stdout)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	var secret string
	for out.Scan() {
		line := strings.TrimSpace(out.Text())
		if strings.HasPrefix(line, l.idp.URL) {
			res, err := http.Get(l.idp.visit(line).String())
			rxtest.Must(t, err)
			_, _ = io.Copy(io.Discard, res.Body)
			res.Body.Close()
		}
		if text, ok := strings.CutPrefix(line, "secret="); ok {
			secret = text
		}
	}
	if err := cmd.Wait(); err != nil || secret == "" {
		t.Fatalf("nomad login returned no token: %v", err)
	}
	l.as(secret, "GET", "/v1/jobs", "", 200, "[]")
}

func TestOIDCLogin(t *testing.T) {
	const redirect = "http://localhost:4649/oidc/callback"
	l := newLoginTest(t)
	events := follow(t, l.url, "topic=ACLAuthMethod&topic=ACLBindingRule&topic=ACLRole", l.manager)
	method := l.addOIDC(redirect)
	for _, want := range []string{"ACLAuthMethodUpserted", "ACLBindingRuleUpserted"} {
		line := events.line()
		for !strings.Contains(line, want) {
			line = events.line()
		}
		if strings.Contains(line, clientSecret) {
			t.Errorf("an event has the client secret: %s", line)
		}
	}

	// Logins start on another server than the one that completes them.
	l.cfg.Registry = prometheus.NewRegistry()
	other := httptest.NewServer(api.New(l.cfg))
	defer other.Close()
	client, err := nomad.NewClient(&nomad.Config{Address: other.URL})
	rxtest.Must(t, err)
	defer client.Close()
	attempts := 0
	start := func() *nomad.ACLOIDCCompleteAuthRequest {
		t.Helper()
		attempts++
		req := &nomad.ACLOIDCAuthURLRequest{
			AuthMethodName: "sso", RedirectURI: redirect, ClientNonce: fmt.Sprint("client-nonce-", attempts),
		}
		res, _, err := client.ACLAuth().GetAuthURL(req, nil)
		if err != nil || strings.Contains(res.AuthURL, req.ClientNonce) {
			t.Fatalf("got %+v, %v; want a URL without the client's nonce", res, err)
		}
		back := l.idp.visit(res.AuthURL).Query()
		return &nomad.ACLOIDCCompleteAuthRequest{
			AuthMethodName: "sso", RedirectURI: redirect, ClientNonce: req.ClientNonce,
			State: back.Get("state"), Code: back.Get("code"),
		}
	}
	complete := func(req *nomad.ACLOIDCCompleteAuthRequest, status int, want string) string {
		t.Helper()
		return l.as("", "PUT", "oidc/complete-auth", req, status, want)
	}
	good := start()
	complete(good, 200, `"Name":"OIDC-sso"`)
	complete(good, 403, "invalid_grant")

	type request = nomad.ACLOIDCCompleteAuthRequest
	for _, test := range []struct {
		want   string
		change func(*request)
	}{
		{"state does not belong", func(r *request) { r.ClientNonce = "another" }},
		{"state does not belong", func(r *request) { r.RedirectURI += "/other" }},
		{"state does not belong", func(r *request) { r.State = good.State }},
		{"invalid_grant", func(r *request) { r.Code = start().Code }},
		{"another issuer", func(r *request) { r.Iss = "https://other.example" }},
	} {
		req := start()
		test.change(req)
		complete(req, 403, test.want)
	}
	for claim, want := range map[string]string{
		"nonce": "another login", "aud": "another client", "azp": "another client", "iss": "issuer", "sub": "another subject",
	} {
		l.idp.change(func() { l.idp.overrides = map[string]any{claim: "other"} })
		complete(start(), 403, want)
	}
	l.idp.change(func() { l.idp.overrides = nil })
	l.as("", "PUT", "oidc/auth-url", `{"AuthMethodName":"sso","ClientNonce":"n","RedirectURI":"http://localhost:1"}`,
		400, "AllowedRedirectURIs")
	l.as("", "PUT", "login", nomad.ACLLoginRequest{AuthMethodName: "sso"}, 400, "has type OIDC")

	// An update that repeats what a read returned keeps the secret.
	l.decode(l.call("GET", "auth-method/sso", "", 200, "redacted"), method)
	l.call("PUT", "auth-method/sso", method, 200, "")
	complete(start(), 200, l.role.ID)
	method.Config.OIDCDisableUserInfo = true // the groups are only in the user's details
	l.call("PUT", "auth-method/sso", method, 200, "")
	complete(start(), 400, "no role or policy bindings matched")
	method.Config.OIDCDiscoveryURL = "https://other.example"
	l.call("PUT", "auth-method/sso", method, 400, "never sent to a new OIDCDiscoveryURL")
	method.Config.OIDCDiscoveryURL = l.idp.URL
	method.Config.OIDCClientSecret = "an-outdated-secret"
	l.call("PUT", "auth-method/sso", method, 200, "")
	if reply := complete(start(), 403, "invalid_client"); strings.Contains(reply, "an-outdated-secret") {
		t.Errorf("the error has the client secret: %s", reply)
	}
	l.wantHidden(clientSecret)
	l.wantHidden("an-outdated-secret")
}

func TestInvalidAuthMethodsAndRules(t *testing.T) {
	l := newLoginTest(t)
	method := l.addOIDC("http://localhost:4649/oidc/callback")
	method.Name = "second"
	l.call("PUT", "auth-method", method, 400, "default ACL auth method already exists: sso")
	const bad = `{"Name":"a b","Type":"JWT","MaxTokenTTL":"1s","TokenNameFormat":"${value.x}","Config":{
		"JWKSURL":"http://example.com","JWTValidationPubKeys":["x"],"JWKSCACert":"x","SigningAlgs":["HS256"],
		"OIDCClientAssertion":{},"OIDCClientSecret":"s","OIDCEnablePKCE":true}}`
	for _, want := range []string{
		"invalid name", "token locality", "exactly one of", "use https", "JWTValidationPubKeys[0]", "JWKSCACert", "HS256",
		"TokenNameFormat", "MaxTokenTTL", "OIDCClientAssertion", "OIDCClientSecret is only", "OIDCEnablePKCE",
	} {
		l.call("PUT", "auth-method", bad, 400, want)
	}
	for want, fields := range map[string]string{
		"selector is invalid":       `"BindType":"management","Selector":"a =="`,
		"bind name should be empty": `"BindType":"management","BindName":"x"`,
		"invalid bind name":         `"BindType":"role","BindName":"${list.groups}"`,
		"unsupported bind type":     `"BindType":"group"`,
		"method nosuch not found":   `"BindType":"management","AuthMethod":"nosuch"`,
	} {
		l.call("PUT", "binding-rule", `{"AuthMethod":"sso",`+fields+`}`, 400, want)
	}
}

func TestNomadIntroductionTokenIsForOnePool(t *testing.T) {
	l := newLoginTest(t)
	var reply nomad.ACLIdentityClientIntroductionTokenResponse
	l.decode(l.call("PUT", "identity/client-introduction-token", `{"NodePool":"gpu"}`, 200, ""), &reply)
	key := strings.Repeat("a", 64)
	l.apply(&state.UseIntroToken{
		SecretHash: acl.HashSecret(reply.JWT), Role: cluster.RoleNode, Name: gpuNode, KeyHash: key,
	})
	node := cluster.Clone(l.store.State().Snapshot().Node(nil, gpuNode))
	_, err := l.store.Apply(t.Context(), &state.RegisterNode{Node: node, KeyHash: key})
	l.wantError(err, `was introduced to node pool "gpu" and may not join "default"`)
	node.NodePool = "gpu"
	l.apply(&state.RegisterNode{Node: node, KeyHash: key})
}
