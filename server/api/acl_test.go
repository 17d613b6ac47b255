package api_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api"
)

const unknownUUID = "00000000-0000-4000-8000-000000000000"

// TestPolicyCalls checks that the policy routes respond as Nomad does.
func TestPolicyCalls(t *testing.T) {
	g := newACLServer(t)
	m := g.managementToken()
	const bad = "policy 0 invalid: 2 errors occurred:\n\t* failed to parse rules: line 1: unknown block \"nod\"; " +
		"did you mean \"node\"?\n\t  line 2: invalid policy \"raed\" in block quota: use read, write, " +
		"deny\n\t* invalid name 'a_b'\n\n"
	for _, test := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{"PUT", "/v1/acl/policy/a", `{"Name":"b","Rules":""}`, 400, "ACL policy name does not match request path"},
		{"PUT", "/v1/acl/policy/a", ``, 400, "Request body is empty"},
		{"PUT", "/v1/acl/policy/a_b", `{"Name":"a_b","Rules":"nod {}\nquota { policy = \"raed\" }"}`, 400, bad},
		{
			"PUT", "/v1/acl/policy/a", `{"Name":"a","Description":"` + strings.Repeat("d", 257) + `"}`, 400,
			"policy 0 invalid: 1 error occurred:\n\t* description longer than 256\n\n",
		},
		{
			"PUT", "/v1/acl/policy/a", `{"Name":"a","JobACL":{"JobID":"web"}}`, 400,
			"policy 0 invalid: 1 error occurred:\n\t* namespace must be set to attach the policy to workloads\n\n",
		},
		{
			"PUT", "/v1/acl/policy/readers",
			`{"Name":"readers","Description":"d","Rules":"namespace \"default\" { policy = \"read\" }"}`, 200, "",
		},
		{"GET", "/v1/acl/policy/nosuch", "", 404, "ACL policy not found"},
		{"DELETE", "/v1/acl/policy/nosuch", "", 200, ""},
		{"POST", "/v1/acl/policies", "", 405, "Invalid method"},
		{"GET", "/v1/acl/roles", "", 200, "[]"},
	} {
		t.Run(test.method+" "+test.path, func(t *testing.T) {
			g := g.in(t)
			g.expect("body "+test.body, g.request(test.method, test.path, test.body, m), test.status, test.want)
		})
	}

	t.Run("read", func(t *testing.T) {
		g := g.in(t)
		var p struct {
			Name, Rules, Hash string
			RulesJSON         struct {
				Raw        string
				Namespaces []struct{ Capabilities []string }
			}
		}
		r := g.request("GET", "/v1/acl/policy/readers", "", m)
		g.decode(r, &p)

		wantEqual(t, "Name", p.Name, "readers")
		wantSet(t, "Hash", p.Hash)
		wantEqual(t, "RulesJSON.Raw", p.RulesJSON.Raw, p.Rules)
		requireLen(t, "namespaces", p.RulesJSON.Namespaces, 1)
		requireLen(t, "capabilities", p.RulesJSON.Namespaces[0].Capabilities, 9)
		wantEqual(t, "X-Nomad-KnownLeader", r.header.Get("X-Nomad-KnownLeader"), "true")
		if index := r.header.Get("X-Nomad-Index"); index == "0" {
			t.Errorf("X-Nomad-Index: got %s, want a positive index", index)
		}
	})

	t.Run("list", func(t *testing.T) {
		g := g.in(t)
		names := func(query string) string { return g.ids(g.request("GET", "/v1/acl/policies?"+query, "", m), "Name") }
		wantEqual(t, "by prefix", names("prefix=re"), "readers")
		wantEqual(t, "by filter", names("filter=Description+%3D%3D+d"), "readers")
		if body := g.request("GET", "/v1/acl/policies", "", m).body; strings.Contains(body, "Rules") {
			t.Errorf("got %s, want a list without rules", body)
		}
	})

	t.Run("list in pages", func(t *testing.T) {
		g := g.in(t)
		for i := range 3 {
			g.apply(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{Name: fmt.Sprintf("zz-%d", i)}}})
		}
		const path = "/v1/acl/policies?prefix=zz&per_page=2"
		first := g.request("GET", path, "", m)
		second := g.request("GET", path+"&next_token="+first.header.Get("X-Nomad-NextToken"), "", m)
		wantEqual(t, "first page", g.ids(first, "Name"), "zz-0 zz-1")
		wantEqual(t, "second page", g.ids(second, "Name"), "zz-2")
	})
}

// TestTokenCalls checks that the token routes respond as Nomad does.
func TestTokenCalls(t *testing.T) {
	g := newACLServer(t)
	m := g.managementToken()
	token := func(body string) string { return `{"Type":"client","Policies":["readers"],` + body + `}` }
	invalid := func(texts ...string) string {
		noun := "error"
		if len(texts) > 1 {
			noun = "errors"
		}
		return fmt.Sprintf("token 0 invalid: %d %s occurred:\n\t* %s\n\n", len(texts), noun, strings.Join(texts, "\n\t* "))
	}
	for _, test := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{"PUT", "/v1/acl/token", `{"Type":"client"}`, 400, invalid("client token missing policies or roles")},
		{
			"PUT", "/v1/acl/token", `{"Type":"bogus","Policies":["readers"]}`, 400,
			invalid("token type must be client or management"),
		},
		{
			"PUT", "/v1/acl/token", `{"Type":"management","Policies":["readers"]}`, 400,
			invalid("management token cannot be associated with policies or roles"),
		},
		{"PUT", "/v1/acl/token", token(`"Name":"` + strings.Repeat("x", 257) + `"`), 400, invalid("token name too long")},
		{
			"PUT", "/v1/acl/token", token(`"ExpirationTTL":"1s"`), 400,
			invalid("expiration time cannot be less than 1m0s in the future (was 1s)"),
		},
		{
			"PUT", "/v1/acl/token", token(`"ExpirationTTL":"99999h"`), 400,
			invalid("expiration time cannot be more than 24h0m0s in the future (was 99999h0m0s)"),
		},
		{
			"PUT", "/v1/acl/token", token(`"ExpirationTTL":"-1h"`), 400,
			invalid("token expiration TTL '-1h0m0s' should not be negative", "expiration time cannot be before create time",
				"expiration time cannot be less than 1m0s in the future (was -1h0m0s)"),
		},
		{"PUT", "/v1/acl/token", token(`"AccessorID":"` + unknownUUID + `"`), 400, "cannot find token " + unknownUUID},
		{
			"PUT", "/v1/acl/token/" + unknownUUID, token(`"AccessorID":"` + unknownUUID + `"`), 400,
			"cannot find token " + unknownUUID,
		},
		{
			"PUT", "/v1/acl/token/" + unknownUUID, token(`"AccessorID":"x"`), 400,
			"ACL token accessor does not match request path",
		},
		{
			"PUT", "/v1/acl/token", `{"Type":"client","Roles":[{"Name":"r"}]}`, 400,
			"cannot find role r",
		},
		{"PUT", "/v1/acl/token", ``, 400, "Request body is empty"},
		{"GET", "/v1/acl/token/nosuch", "", 500, "acl token lookup failed: index error: UUID must be 36 characters"},
		{"GET", "/v1/acl/token/" + unknownUUID, "", 404, "ACL token not found"},
		{"DELETE", "/v1/acl/token/" + unknownUUID, "", 400, "Cannot delete nonexistent tokens: " + unknownUUID},
		{
			"DELETE", "/v1/acl/token/x", "", 400,
			"token lookup failed: acl token lookup failed: index error: UUID must be 36 characters",
		},
		{
			"GET", "/v1/acl/tokens?prefix=f9a", "", 500,
			"acl token lookup failed: index error: Input (without hyphens) must be even length",
		},
	} {
		t.Run(test.method+" "+test.path, func(t *testing.T) {
			g := g.in(t)
			g.expect("body "+test.body, g.request(test.method, test.path, test.body, m), test.status, test.want)
		})
	}

	// The remaining subtests follow one token through its life.
	created := g.decodeToken(g.request("PUT", "/v1/acl/token",
		token(`"Name":"t","ExpirationTTL":"1h0m0s","SecretID":"`+unknownUUID+`"`), m))
	secret := created.SecretID
	path := "/v1/acl/token/" + created.AccessorID
	managerPath := "/v1/acl/token/" + g.decodeToken(g.request("GET", "/v1/acl/token/self", "", m)).AccessorID

	t.Run("create", func(t *testing.T) {
		wantSet(t, "SecretID", secret)
		if secret == unknownUUID {
			t.Error("SecretID: got the one from the request, want a generated one")
		}
		wantEqual(t, "ExpirationTTL", created.ExpirationTTL, time.Hour)
		wantEqual(t, "lifetime", created.ExpirationTime.Sub(created.CreateTime), time.Hour)
		wantSet(t, "CreateIndex", created.CreateIndex)
	})

	t.Run("a missing policy grants nothing until it is created", func(t *testing.T) {
		g := g.in(t)
		g.expect("before", g.request("GET", "/v1/jobs", "", secret), 403, needs+`list-jobs in namespace "default"`)
		g.apply(&state.UpsertACLPolicies{
			Policies: []*cluster.ACLPolicy{{Name: "readers", Rules: `namespace "default" { policy = "read" }`}},
		})
		wantEqual(t, "status after", g.request("GET", "/v1/jobs", "", secret).status, 200)
	})

	t.Run("update", func(t *testing.T) {
		g := g.in(t)
		update := func(fields string) reply {
			return g.request("PUT", path, token(`"AccessorID":"`+created.AccessorID+`",`+fields), m)
		}
		g.expect("changing Global", update(`"Global":true`), 400, invalid("cannot toggle global mode"))
		g.expect("changing the TTL", update(`"ExpirationTTL":"2h"`), 400, invalid("cannot update expiration TTL"))

		updated := g.decodeToken(update(`"Name":"n","ExpirationTTL":"1h0m0s"`))
		wantEqual(t, "Name", updated.Name, "n")
		wantEqual(t, "SecretID", updated.SecretID, secret)
		if updated.ModifyIndex <= updated.CreateIndex {
			t.Errorf("ModifyIndex: got %d, want more than %d", updated.ModifyIndex, updated.CreateIndex)
		}
		if !updated.ExpirationTime.Equal(*created.ExpirationTime) {
			t.Errorf("ExpirationTime: got %v, want %v", updated.ExpirationTime, created.ExpirationTime)
		}
	})

	t.Run("the holder and managers see the secret", func(t *testing.T) {
		g := g.in(t)
		self := g.decodeToken(g.request("GET", "/v1/acl/token/self", "", secret))
		wantEqual(t, "AccessorID of token/self", self.AccessorID, created.AccessorID)
		wantEqual(t, "SecretID of token/self", self.SecretID, secret)

		byHolder := g.decodeToken(g.request("GET", path, "", secret))
		wantEqual(t, "SecretID for the holder", byHolder.SecretID, secret)

		byManager := g.decodeToken(g.request("GET", path, "", m))
		wantEqual(t, "SecretID for a manager", byManager.SecretID, secret)
		wantEqual(t, "Name for a manager", byManager.Name, "n")
	})

	t.Run("the list has no secrets", func(t *testing.T) {
		g := g.in(t)
		list := g.request("GET", "/v1/acl/tokens", "", m).body
		if !strings.Contains(list, created.AccessorID) {
			t.Errorf("got %s, want it to contain %s", list, created.AccessorID)
		}
		for _, hidden := range []string{"Secret", secret} {
			if strings.Contains(list, hidden) {
				t.Errorf("got %s, want it not to contain %s", list, hidden)
			}
		}
	})

	t.Run("a client sees only its own token and policies", func(t *testing.T) {
		g := g.in(t)
		g.expect("another token", g.request("GET", managerPath, "", secret), 403, needs+"a management token")
		g.expect("another policy", g.request("GET", "/v1/acl/policy/other", "", secret), 403,
			needs+"a management token")
		wantEqual(t, "policies", g.ids(g.request("GET", "/v1/acl/policies", "", secret), "Name"), "readers")
	})

	t.Run("anonymous", func(t *testing.T) {
		g := g.in(t)
		self := g.decodeToken(g.request("GET", "/v1/acl/token/self", "", ""))
		wantEqual(t, "AccessorID", self.AccessorID, "anonymous")
		wantEqual(t, "Policies", strings.Join(self.Policies, " "), "anonymous")
		g.expect("policy/self", g.request("GET", "/v1/acl/policy/self", "", ""), 403, needs+"a token")
	})

	t.Run("delete", func(t *testing.T) {
		g := g.in(t)
		g.expect("deletion", g.request("DELETE", path, "", m), 200, "")
		g.expect("a deleted token", g.request("GET", "/v1/jobs", "", secret), 403, "ACL token not found")
		// As in Nomad, the last management token can be deleted.
		g.expect("the last management token", g.request("DELETE", managerPath, "", m), 200, "")
	})
}

// in returns a handle on the same server that reports failures to the subtest t.
func (g *aclServer) in(t *testing.T) *aclServer {
	server := *g.testServer
	server.T = t
	return &aclServer{testServer: &server, tokens: g.tokens}
}

func (g *aclServer) decodeToken(r reply) *nomad.ACLToken {
	g.Helper()
	out := new(nomad.ACLToken)
	g.decode(r, out)
	return out
}

func TestBootstrap(t *testing.T) {
	var reset any
	g := &aclServer{testServer: newServer(t, func(c *api.Config) {
		c.ACL = api.ACL{Enabled: true, BootstrapReset: func() string { return fmt.Sprint(reset) }}
	})}
	g.expect("anonymous", g.request("GET", "/v1/jobs", "", ""), 403,
		needs+`list-jobs in namespace "default"`+noToken)
	for _, secret := range []string{
		"x", strings.ToUpper("abcdefab-0000-4000-8000-000000000000"), unknownUUID + "0", strings.Repeat("0", 36),
	} {
		r := g.request("PUT", "/v1/acl/bootstrap", `{"BootstrapSecret":"`+secret+`"}`, "")
		if r.status != 400 || !strings.Contains(r.body, "invalid acl token") {
			t.Errorf("secret %s: %d %s", secret, r.status, r.body)
		}
	}
	first := g.decodeToken(g.request("PUT", "/v1/acl/bootstrap", "", ""))
	wantEqual(t, "Type", first.Type, "management")
	wantEqual(t, "Global", first.Global, true)
	wantEqual(t, "Name", first.Name, "Bootstrap Token")
	wantEqual(t, "length of SecretID", len(first.SecretID), 36)
	if r := g.request("GET", "/v1/jobs", "", first.SecretID); r.status != 200 {
		t.Errorf("with the token: %d %s", r.status, r.body)
	}
	done := fmt.Sprintf("ACL bootstrap already done (reset index: %d)", first.CreateIndex)
	g.expect("again", g.request("PUT", "/v1/acl/bootstrap", "", ""), 400, done)
	reset = first.CreateIndex + 1
	g.expect("with a wrong index", g.request("PUT", "/v1/acl/bootstrap", "", ""), 400, done)
	reset = first.CreateIndex
	const chosen = "c405e000-0000-4000-8000-000000000001"
	second := g.decodeToken(g.request("POST", "/v1/acl/bootstrap", `{"BootstrapSecret":"`+chosen+`"}`, ""))
	if second.SecretID != chosen {
		t.Errorf("chosen secret: %+v", second)
	}
	if r := g.request("GET", "/v1/jobs", "", chosen); r.status != 200 {
		t.Errorf("with the chosen secret: %d %s", r.status, r.body)
	}

	const replacement = "c405e000-0000-4000-8000-000000000002"
	reset = acl.HashSecret(replacement)
	g.expect("with another secret than the operator's", g.request("PUT", "/v1/acl/bootstrap", "", ""), 400,
		fmt.Sprintf("ACL bootstrap already done (reset index: %d)", second.CreateIndex))
	g.decodeToken(g.request("PUT", "/v1/acl/bootstrap", `{"BootstrapSecret":"`+replacement+`"}`, ""))
	g.expect("the replaced token", g.request("GET", "/v1/jobs", "", chosen), 403, "ACL token not found")
}

func TestAnonymousPolicy(t *testing.T) {
	g := newACLServer(t)
	g.expect("before", g.request("GET", "/v1/jobs", "", ""), 403,
		needs+`list-jobs in namespace "default"`+noToken)
	g.apply(&state.UpsertACLPolicies{
		Policies: []*cluster.ACLPolicy{{Name: "anonymous", Rules: `namespace "default" { policy = "read" }`}},
	})
	if r := g.request("GET", "/v1/jobs", "", ""); r.status != 200 {
		t.Errorf("with the policy: %d %s", r.status, r.body)
	}
	g.expect("request not covered by the policy", g.request("DELETE", "/v1/job/web", "", ""), 403,
		needs+`submit-job in namespace "default"`+noToken)
	if got := g.ids(g.request("GET", "/v1/acl/policy/self", "", ""), "Name"); got != "anonymous" {
		t.Errorf("anonymous policies: %s", got)
	}
	g.expect("an invalid token is not anonymous",
		g.request("GET", "/v1/jobs", "", unknownUUID), 403, "ACL token not found")
	g.apply(&state.DeleteACLPolicies{Names: []string{"anonymous"}})
	g.expect("after", g.request("GET", "/v1/jobs", "", ""), 403,
		needs+`list-jobs in namespace "default"`+noToken)
}

// TestPolicyChangesApplyImmediately checks that updating or deleting a policy invalidates the cached copy. A snapshot
// restore must invalidate it too, even if the policy's rules change but its index does not.
func TestPolicyChangesApplyImmediately(t *testing.T) {
	g := newACLServer(t)
	token := g.token(`namespace "default" { policy = "read" }`)
	name := g.decodeToken(g.request("GET", "/v1/acl/token/self", "", token)).Policies[0]
	listStatus := func() int { return g.request("GET", "/v1/jobs", "", token).status }
	if got := listStatus(); got != 200 {
		t.Fatal(got)
	}
	g.apply(&state.UpsertACLPolicies{
		Policies: []*cluster.ACLPolicy{{Name: name, Rules: `namespace "default" { policy = "deny" }`}},
	})
	if got := listStatus(); got != 403 {
		t.Errorf("after changing the policy to deny: got %d, want 403", got)
	}
	denied := g.store.State().Snapshot().ACLPolicy(nil, name)
	restore := state.NewRestore()
	err := g.store.State().Snapshot().Records(func(t *state.Table, _ string, record any) error {
		if p, ok := record.(*cluster.ACLPolicy); ok && p.Name == name {
			other := cluster.Clone(denied)
			other.Rules = `namespace "default" { policy = "write" }`
			record = other
		}
		return restore.Add(t, cluster.Marshal(record))
	})
	if err != nil {
		t.Fatal(err)
	}
	st, err := restore.Done()
	if err != nil {
		t.Fatal(err)
	}
	g.store.mu.Lock()
	g.store.state = st
	g.store.mu.Unlock()
	if got := listStatus(); got != 200 {
		t.Errorf("after a restore with another policy at the same index: %d", got)
	}
	g.apply(&state.DeleteACLPolicies{Names: []string{name}})
	if got := listStatus(); got != 403 {
		t.Errorf("after the policy was deleted: %d", got)
	}
}

// TestTokenDeletedDuringBlockingQuery checks that a blocking query fails if its token is deleted while it waits.
func TestTokenDeletedDuringBlockingQuery(t *testing.T) {
	g := newACLServer(t)
	token := g.token(`namespace "default" { policy = "read" }`)
	accessor := g.decodeToken(g.request("GET", "/v1/acl/token/self", "", token)).AccessorID
	index := g.request("GET", "/v1/jobs", "", token).header.Get("X-Nomad-Index")
	replies := make(chan reply, 1)
	go func() { replies <- g.request("GET", "/v1/jobs?index="+index, "", token) }()
	waitBlocked(t, g.server)
	g.apply(&state.DeleteACLTokens{AccessorIDs: []string{accessor}})
	g.job("news")
	g.expect("after the wait", <-replies, 403, "ACL token not found")
}

// waitBlocked polls the metrics until a blocking query is waiting.
func waitBlocked(t *testing.T, server http.Handler) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	for ctx.Err() == nil {
		w := httptest.NewRecorder()
		server.ServeHTTP(w, httptest.NewRequest("GET", "http://127.0.0.1/v1/metrics?format=prometheus", nil))
		if strings.Contains(w.Body.String(), "rxvision_http_blocking_queries 1") {
			return
		}
	}
	t.Fatal("timed out waiting for a query to block")
}

func TestBearerToken(t *testing.T) {
	g := newACLServer(t)
	token := g.managementToken()
	for header, want := range map[string]int{
		"Bearer " + token: 200, "bearer " + token: 200, "Bearer  " + token: 200, token: 403, "Basic " + token: 403,
		"Bearer": 403, "Bearer ": 403, "Bearer " + token + "x": 403,
	} {
		r := httptest.NewRequest("GET", "http://127.0.0.1/v1/jobs", nil)
		r.Header.Set("Authorization", header)
		w := httptest.NewRecorder()
		g.server.ServeHTTP(w, r)
		if w.Code != want {
			t.Errorf("%q: %d %s", strings.ReplaceAll(header, token, "TOKEN"), w.Code, w.Body)
		}
	}
}

// TestSecretsStaySecret checks that no secret leaks into logs, metrics or the state.
func TestSecretsStaySecret(t *testing.T) {
	var log lockedBuilder
	g := &aclServer{testServer: newServer(t, func(c *api.Config) {
		c.ACL.Enabled = true
		c.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	})}
	first := g.decodeToken(g.request("PUT", "/v1/acl/bootstrap", "", ""))
	token := g.decodeToken(g.request("PUT", "/v1/acl/token", `{"Type":"management"}`, first.SecretID))
	g.request("GET", "/v1/acl/token/self", "", token.SecretID)
	g.request("PUT", "/v1/acl/token/"+token.AccessorID,
		`{"AccessorID":"`+token.AccessorID+`","Type":"management","SecretID":"`+token.SecretID+`"}`, first.SecretID)
	const typo = "5ec2e700-dead-4000-8000-000000000000"
	g.request("GET", "/v1/jobs", "", typo)
	where := map[string]string{
		"log": log.String(), "metrics": g.request("GET", "/v1/metrics?format=prometheus", "", "").body,
	}
	err := g.store.State().Snapshot().Records(func(t *state.Table, key string, record any) error {
		b, err := json.Marshal(record)
		where["table "+t.Name] += key + string(b) + string(cluster.Marshal(record))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for what, text := range where {
		for _, secret := range []string{first.SecretID, token.SecretID, typo} {
			if strings.Contains(text, secret) {
				t.Errorf("secret leaked into the %s", what)
			}
		}
	}
	if !strings.Contains(where["log"], "/v1/acl/bootstrap") ||
		!strings.Contains(where["table acl_tokens"], token.AccessorID) {
		t.Error("control failed: the log or token table lacks the expected entries")
	}
}

type lockedBuilder struct {
	mu sync.Mutex
	b  strings.Builder
}

func (l *lockedBuilder) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *lockedBuilder) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}
