package api_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/jobspec"
)

// Parts of refusals.
const (
	needs   = "Permission denied: this needs "
	noToken = "; the request has no token: see `rxvision login`"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// TestEveryRouteHasAccessRule compares the route table with the reviewed list in testdata. To add a route, edit that
// list by hand, or run this command and review the diff:
//
//	go test ./server/api -run TestEveryRouteHasAccessRule -update
func TestEveryRouteHasAccessRule(t *testing.T) {
	const file = "testdata/access.txt"
	var got strings.Builder
	for _, r := range api.Routes() {
		fmt.Fprintln(&got, r)
		if r.Scope == "" {
			t.Errorf("%s %s has no access rule", r.Method, r.Pattern)
		}
		noCapabilities := r.Scope == "open" || r.Scope == "own" || r.Scope == "visible"
		if noCapabilities == (len(r.AnyOf) > 0) && r.Scope != "visible" {
			t.Errorf("%s: capabilities do not match the scope", r)
		}
		for _, set := range r.AnyOf {
			for _, c := range set {
				if !acl.Known(c) {
					t.Errorf("%s: unknown capability %q", r, c)
				}
			}
		}
	}
	if *update {
		if err := os.WriteFile(file, []byte(got.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if got.String() != string(want) {
		gotLines := strings.Split(got.String(), "\n")
		wantLines := strings.Split(string(want), "\n")
		for _, line := range gotLines {
			if !slices.Contains(wantLines, line) {
				t.Errorf("missing from the golden file: %s", line)
			}
		}
		for _, line := range wantLines {
			if !slices.Contains(gotLines, line) {
				t.Errorf("missing from the route table: %s", line)
			}
		}
		t.Errorf("the table differs from %s", file)
	}
}

// aclServer is a test server with ACLs enabled and sample objects for routes to refer to.
type aclServer struct {
	*testServer
	tokens int
}

const (
	devAlloc                = "a0000000-0000-4000-8000-00000000de01"
	devEval                 = "e0000000-0000-4000-8000-00000000de01"
	devDeployment           = "d0000000-0000-4000-8000-00000000de01"
	webAlloc, webDeployment = "a0000000-0000-4000-8000-00000000ee01", "d0000000-0000-4000-8000-00000000ee01"
)

func newACLServer(t *testing.T, change ...func(*api.Config)) *aclServer {
	g := &aclServer{testServer: newServer(t, append(change, func(c *api.Config) { c.ACL.Enabled = true })...)}
	g.node(gpuNode)
	g.job("web", func(j *cluster.Job) {
		j.TaskGroups[0].Services = []*cluster.Service{{Name: "shop", Provider: "nomad"}}
		j.TaskGroups[0].Scaling = &cluster.ScalingPolicy{Type: "horizontal", Max: 9}
	})
	g.alloc(webAlloc, "web", gpuNode, webDeployment)
	g.apply(&state.UpdateAllocs{
		Allocs: []*cluster.Allocation{{ID: webAlloc, ClientStatus: cluster.AllocClientRunning}},
	})
	g.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "dev"}}})
	g.copyWeb()
	for _, name := range []string{"fashion", "secret"} {
		if r := g.request("PUT", "/v1/models/"+name, "bytes of "+name, g.managementToken()); r.status != 200 {
			t.Fatalf("push: %d %s", r.status, r.body)
		}
	}
	return g
}

// copyWeb copies the job "web" and its related records into the namespace "dev", under the name "hidden". For
// brevity, it does so by restoring a modified snapshot.
func (g *aclServer) copyWeb() {
	g.Helper()
	restore := state.NewRestore()
	add := func(t *state.Table, record any) {
		g.Helper()
		if err := restore.Add(t, cluster.Marshal(record)); err != nil {
			g.Fatal(err)
		}
	}
	var evals, deployments *state.Table
	err := g.store.State().Snapshot().Records(func(t *state.Table, _ string, record any) error {
		add(t, record)
		switch t.Name {
		case state.TableEvals:
			evals = t
		case state.TableDeployments:
			deployments = t
		}
		switch r := record.(type) {
		case *cluster.Job:
			c := cluster.Clone(r)
			c.Namespace = "dev"
			c.ID = "hidden"
			c.Name = "hidden"
			add(t, c)
		case *cluster.JobSummary:
			c := cluster.Clone(r)
			c.Namespace = "dev"
			c.JobID = "hidden"
			add(t, c)
		case *cluster.Allocation:
			c := cluster.Clone(r)
			c.Namespace = "dev"
			c.JobID = "hidden"
			c.EvalID = devEval
			c.DeploymentID = devDeployment
			c.ID = devAlloc
			add(t, c)
		}
		return nil
	})
	if err != nil {
		g.Fatal(err)
	}
	snap := g.store.State().Snapshot()
	for _, e := range snap.Evals(nil, "") {
		c := cluster.Clone(e)
		c.Namespace = "dev"
		c.JobID = "hidden"
		c.ID = devEval
		add(evals, c)
	}
	for _, d := range snap.Deployments(nil, "") {
		c := cluster.Clone(d)
		c.Namespace = "dev"
		c.JobID = "hidden"
		c.ID = devDeployment
		add(deployments, c)
	}
	st, err := restore.Done()
	if err != nil {
		g.Fatal(err)
	}
	g.store.mu.Lock()
	defer g.store.mu.Unlock()
	g.store.state = st
}

// token creates a token with the given policy rules and returns its secret. Empty rules create a management token.
func (g *aclServer) token(rules string) string {
	g.Helper()
	g.tokens++
	secret := fmt.Sprintf("5ec2e700-0000-4000-8000-%012x", g.tokens)
	t := &cluster.ACLToken{
		AccessorID: fmt.Sprintf("acce5500-0000-4000-8000-%012x", g.tokens), SecretHash: acl.HashSecret(secret),
		Type: cluster.ACLTokenManagement,
	}
	if rules != "" {
		if _, err := acl.Parse(rules); err != nil {
			g.Fatalf("%s\n%v", rules, err)
		}
		name := fmt.Sprintf("p-%d", g.tokens)
		g.apply(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{Name: name, Rules: rules}}})
		t.Type = cluster.ACLTokenClient
		t.Policies = []string{name}
	}
	g.apply(&state.UpsertACLTokens{Tokens: []*cluster.ACLToken{t}})
	return secret
}

// expiredToken creates a management token that expired long ago.
func (g *aclServer) expiredToken() string {
	g.Helper()
	const secret = "5ec2e700-0000-4000-8000-00000000dead"
	cmd := &state.UpsertACLTokens{
		Stamp: state.Stamp{RequestID: "expired", Time: 1e18},
		Tokens: []*cluster.ACLToken{{
			AccessorID: "acce5500-0000-4000-8000-00000000dead", SecretHash: acl.HashSecret(secret),
			Type: cluster.ACLTokenManagement, ExpirationTime: 1e18 + 1,
		}},
	}
	g.store.mu.Lock()
	defer g.store.mu.Unlock()
	g.store.index++
	if res, err := g.store.state.Apply(g.store.index, state.EncodeCommand(cmd)); err != nil || res.Err != nil {
		g.Fatal(err, res.Err)
	}
	return secret
}

func (g *aclServer) managementToken() string { return g.token("") }

// request calls the handler directly with the given token.
func (g *aclServer) request(method, path, body, secret string) reply {
	g.Helper()
	r := httptest.NewRequest(method, "http://127.0.0.1"+path, strings.NewReader(body))
	if secret != "" {
		r.Header.Set("X-Nomad-Token", secret)
	}
	w := httptest.NewRecorder()
	if r.URL.Path == "/v1/event/stream" || r.URL.Path == "/v1/console/stream" {
		g.serveUntilFlush(w, r)
	} else {
		g.server.ServeHTTP(w, r)
	}
	return reply{w.Code, w.Result().Header, w.Body.String()}
}

// allCapabilities lists the capabilities that a policy can grant, by block type.
var allCapabilities = map[string][]string{
	"namespace": {
		"list-jobs", "read-job", "submit-job", "dispatch-job", "scale-job", "parse-job", "read-logs", "read-fs",
		"alloc-exec", "alloc-node-exec",
		"alloc-lifecycle", "read-scaling-policy", "list-scaling-policies", "read-job-scaling", "csi-list-volume",
		"csi-read-volume",
		"csi-write-volume", "csi-mount-volume", "csi-register-plugin", "submit-recommendation", "sentinel-override",
		"host-volume-read", "host-volume-create", "host-volume-register", "host-volume-delete", "host-volume-write",
	},
	"variables": {"list", "read", "write", "destroy"}, "node_pool": {"read", "write", "delete"},
	"model":       {"read", "infer", "push", "alias", "serve", "require"},
	"host_volume": {"mount-readonly", "mount-readwrite"},
	"node":        {"read", "write"}, "agent": {"read", "write"}, "operator": {"read", "write"},
	"quota": {"read", "write"}, "plugin": {"list", "read"},
}

// policyGranting returns a wildcard policy that grants every capability for which the keep function returns true.
func policyGranting(keep func(acl.Capability) bool) string {
	var b strings.Builder
	var variables string
	for _, block := range []string{"variables", "namespace", "node_pool", "model", "host_volume"} {
		var caps []string
		for _, name := range allCapabilities[block] {
			c := acl.Capability(block + ":" + name)
			if block == "namespace" {
				c = acl.Capability(name)
			}
			if keep(c) {
				caps = append(caps, fmt.Sprintf("%q", name))
			}
		}
		list := strings.Join(caps, ", ")
		switch {
		case block == "variables":
			if list != "" {
				variables = fmt.Sprintf("variables {\n path \"*\" { capabilities = [%s] }\n }\n", list)
			}
		case block == "namespace":
			fmt.Fprintf(&b, "namespace \"*\" {\n capabilities = [%s]\n%s}\n", list, variables)
		case list != "":
			fmt.Fprintf(&b, "%s \"*\" { capabilities = [%s] }\n", block, list)
		}
	}
	for _, block := range []string{"node", "agent", "operator", "quota", "plugin"} {
		policy := "" // write implies read
		for _, name := range allCapabilities[block] {
			if !keep(acl.Capability(block + ":" + name)) {
				break
			}
			policy = name
		}
		if policy != "" {
			fmt.Fprintf(&b, "%s { policy = %q }\n", block, policy)
		}
	}
	return b.String()
}

// example returns a request for the route that refers to the sample objects.
func (g *aclServer) example(r api.Route) (method, path, body string) {
	g.Helper()
	method = r.Method
	path = r.Pattern
	if method == "" {
		method = http.MethodPut
	}
	id := map[string]string{"alloc": webAlloc, "eval": evalID(2), "deployment": webDeployment}[r.Scope]
	if id == "" {
		id = gpuNode
	}
	digest := ""
	for _, v := range g.store.State().Snapshot().ModelVersions(nil, "fashion") {
		digest = v.Digest
	}
	path = strings.NewReplacer(
		"*job", "web", ":id", id, ":pool", "default", ":model", "fashion", ":alias", "production", ":version", "1",
		":digest", digest, ":object", "0123456789abcdef",
		":name", "default", ":accessor", "acce5500-0000-4000-8000-00000000ffff", "*path", "a/b", "*what", "x", "*op", "x",
		":what", "x", ":profile", "heap", ":op", "x", ":tag", "t", ":role", "node", "*file", "jobs",
	).Replace(path)
	if strings.Contains(path, "/:") || strings.Contains(path, "/*") {
		g.Fatalf("%s: no example value for a parameter in %s", r, path)
	}
	if method == http.MethodPut {
		body = "{}"
	}
	if r.Scope == "body" {
		body = pretty(g.T, map[string]any{"Job": sleeper("web")})
	}
	return method, path, body
}

// impliedBy lists the capabilities that include another one.
var impliedBy = map[acl.Capability][]acl.Capability{
	acl.HostVolumeRead:     {acl.HostVolumeCreate, acl.HostVolumeRegister, acl.HostVolumeWrite},
	acl.HostVolumeCreate:   {acl.HostVolumeRegister, acl.HostVolumeWrite},
	acl.HostVolumeRegister: {acl.HostVolumeWrite},
	acl.HostVolumeDelete:   {acl.HostVolumeWrite},
}

// TestEveryRouteIsGuarded calls every route with no token, with invalid tokens, with every capability except the
// required ones, and with only the required ones.
func TestEveryRouteIsGuarded(t *testing.T) {
	for _, route := range api.Routes() {
		t.Run(strings.ReplaceAll(route.Method+route.Pattern, "/", "_"), func(t *testing.T) {
			g := newACLServer(t)
			method, path, body := g.example(route)
			needed := map[acl.Capability]bool{}
			for _, set := range route.AnyOf {
				for _, c := range set {
					needed[c] = true
				}
			}
			for c := range maps.Clone(needed) {
				for _, stronger := range impliedBy[c] {
					needed[stronger] = true
				}
			}
			denies := func(what, secret, text string) {
				t.Helper()
				if r := g.request(method, path, body, secret); r.status != 403 || !strings.HasPrefix(r.body, text) {
					t.Errorf("%s: %s %s returned %d %q, want 403 %q", what, method, path, r.status, r.body, text)
				}
			}
			if strings.HasPrefix(path, "/v1/acl/token/onetime/") { // the credential is in the body
				denies("an unknown one-time token", "", cluster.ErrOneTimeToken.Text)
				return
			}
			if strings.HasPrefix(path, "/v1/files/") { // the credential is in the query; see TestSignedURLs
				if r := g.request(method, path, body, g.managementToken()); r.status != 403 {
					t.Errorf("without a signature: got status %d, want 403", r.status)
				}
				return
			}
			passes := func(what, secret string) {
				t.Helper()
				r := g.request(method, path, body, secret)
				if r.status == 403 || r.status == 500 && strings.Contains(r.body, "decision") {
					t.Errorf("%s: %s %s returned %d %q", what, method, path, r.status, r.body)
				}
			}
			if route.Scope != "open" {
				denies("an unknown token", "00000000-0000-4000-8000-000000000000", "ACL token not found")
				denies("a malformed token", "x", "ACL token not found")
				denies("a truncated token", g.managementToken()[:18], "ACL token not found")
				denies("an expired token", g.expiredToken(), "ACL token not found")
			}
			if guarded := route.Scope != "open" && route.Scope != "own" && route.Scope != "visible"; guarded {
				denies("anonymous", "", needs)
				if slices.ContainsFunc(route.AnyOf, func(set []acl.Capability) bool {
					return slices.Contains(set, acl.AnyInNamespace)
				}) {
					denies("no capability in a namespace", g.token(`node { policy = "write" }`), needs)
				} else {
					denies("all other capabilities", g.token(policyGranting(func(c acl.Capability) bool { return !needed[c] })),
						needs)
				}
			} else if route.Scope != "own" && path != "/v1/event/stream" { // the stream checks each topic
				passes("anonymous", "")
			}
			for _, set := range route.AnyOf {
				switch {
				case slices.Contains(set, acl.Management):
					denies("every grantable capability", g.token(policyGranting(func(acl.Capability) bool { return true })),
						needs)
				case slices.Contains(set, acl.AnyInNamespace):
					passes("some capability", g.token(`namespace "default" { capabilities = ["csi-read-volume"] }`))
				default:
					passes(fmt.Sprint("just ", set), g.token(policyGranting(func(c acl.Capability) bool {
						// Granting the write level requires granting the read level too.
						kind, name, _ := strings.Cut(string(c), ":")
						readForWrite := name == "read" && slices.Contains(set, acl.Capability(kind+":write"))
						if c == acl.PluginList && slices.Contains(set, acl.PluginRead) { // likewise
							return true
						}
						return slices.Contains(set, c) || readForWrite && len(allCapabilities[kind]) == 2
					})))
				}
			}
			passes("a management token", g.managementToken())
		})
	}
}

// TestObjectsInOtherNamespaces checks that full access to "default" grants no access to objects in "dev", regardless
// of how the request identifies them.
func TestObjectsInOtherNamespaces(t *testing.T) {
	g := newACLServer(t)
	outsider := g.token(`namespace "default" { policy = "write" } node { policy = "write" }`)
	insider := g.token(`namespace "dev" { policy = "write" } node { policy = "write" }`)
	for _, path := range []string{
		"/v1/allocation/" + devAlloc, "/v1/allocation/" + strings.ToUpper(devAlloc), "/v1/evaluation/" + devEval,
		"/v1/evaluation/" + devEval + "/allocations",
		"/v1/deployment/" + devDeployment, "/v1/deployment/allocations/" + devDeployment,
		"/v1/client/fs/ls/" + devAlloc, "/v1/client/fs/logs/" + devAlloc + "?task=t&type=stdout",
		"/v1/client/allocation/" + devAlloc + "/stats",
		"PUT /v1/allocation/" + devAlloc + "/stop", "PUT /v1/client/allocation/" + devAlloc + "/restart",
		"PUT /v1/client/allocation/" + devAlloc + "/signal",
		"PUT /v1/deployment/fail/" + devDeployment, "PUT /v1/deployment/pause/" + devDeployment,
		"PUT /v1/deployment/promote/" + devDeployment,
	} {
		method, path, ok := strings.Cut(path, " ")
		if !ok {
			method, path = "GET", method
		}
		for _, query := range []string{"", "namespace=default", "namespace=*", "namespace=dev"} {
			at := path
			if query != "" {
				sign := "?"
				if strings.Contains(path, "?") {
					sign = "&"
				}
				at += sign + query
			}
			if r := g.request(method, at, `{"Signal":"SIGHUP"}`, outsider); r.status != 403 {
				t.Errorf("token without access to dev: %s %s returned %d %s", method, at, r.status, r.body)
			} else if strings.Contains(r.body, "dev") {
				t.Errorf("%s %s revealed the namespace: %s", method, at, r.body)
			}
		}
		if r := g.request(method, path, `{"Signal":"SIGHUP"}`, insider); r.status == 403 {
			t.Errorf("token with access to dev: %s %s returned %d %s", method, path, r.status, r.body)
		}
	}
	if g.store.State().Snapshot().Alloc(nil, devAlloc).DesiredTransition.Migrate == nil {
		t.Error("the authorized stop request had no effect")
	}
	if calls := g.nodes.calls(); calls != "restart , signal  SIGHUP" {
		t.Errorf("unexpected node calls: %s", calls)
	}
	for _, path := range []string{
		"/v1/job/hidden", "/v1/job/hidden/allocations", "/v1/job/hidden/evaluations", "/v1/job/hidden/summary",
		"/v1/job/hidden/versions", "/v1/jobs", "/v1/allocations", "/v1/evaluations", "/v1/deployments",
		"/v1/evaluations/count",
	} {
		if r := g.request("GET", path+"?namespace=dev", "", outsider); r.status != 403 {
			t.Errorf("token without access to dev: %s returned %d %s", path, r.status, r.body)
		}
		if r := g.request("GET", path+"?namespace=dev", "", insider); r.status != 200 {
			t.Errorf("token with access to dev: %s returned %d %s", path, r.status, r.body)
		}
	}
}

// TestListsAreFiltered checks that lists across namespaces contain only objects that the caller may see.
func TestListsAreFiltered(t *testing.T) {
	g := newACLServer(t)
	token := g.token(`namespace "default" { policy = "read" } node { policy = "read" } node_pool "all" { policy = ` +
		`"read" } model "fashion" { policy = "read" }`)
	nothing := g.token(`quota { policy = "read" }`)
	for path, want := range map[string]string{
		"/v1/jobs": "web", "/v1/allocations": webAlloc, "/v1/deployments": webDeployment,
		"/v1/node/" + gpuNode + "/allocations": webAlloc,
	} {
		if got := g.ids(g.request("GET", path+"?namespace=*", "", token), "ID"); got != want {
			t.Errorf("%s shows %s, want %s", path, got, want)
		}
	}
	for path, want := range map[string]string{
		"/v1/namespaces": "default", "/v1/node/pools": "all", "/v1/models": "fashion",
	} {
		if got := g.ids(g.request("GET", path, "", token), "Name"); got != want {
			t.Errorf("%s shows %s, want %s", path, got, want)
		}
	}
	for path, want := range map[string]string{"/v1/namespaces": "[]", "/v1/node/pools": "[]", "/v1/vars": "[]"} {
		g.expect(path+" without permission", g.request("GET", path, "", nothing), 200, want)
	}
	g.expect("all jobs without access to any namespace",
		g.request("GET", "/v1/jobs?namespace=*", "", nothing), 403, needs+`list-jobs in namespace "*"`)
	var count struct{ Count int }
	g.decode(g.request("GET", "/v1/evaluations/count?namespace=*", "", token), &count)
	all := count
	g.decode(g.request("GET", "/v1/evaluations/count?namespace=*", "", g.managementToken()), &all)
	if count.Count == 0 || count.Count >= all.Count {
		t.Errorf("wrong evaluation count for a restricted token: got %d out of a total of %d", count.Count, all.Count)
	}
	var found struct{ Matches map[string][]string }
	g.decode(g.request("PUT", "/v1/search?namespace=*", `{"Prefix":"","Context":"all"}`, token), &found)
	m := found.Matches
	if fmt.Sprint(m["jobs"], m["allocs"], m["deployment"], m["namespaces"], m["node_pools"],
		len(m["nodes"])) != fmt.Sprint([]string{"web"}, []string{webAlloc}, []string{webDeployment}, []string{"default"},
		[]string{"all"}, 1) {
		t.Errorf("unexpected search results: %s", pretty(t, m))
	}
	g.decode(g.request("PUT", "/v1/search?namespace=*", `{"Prefix":"","Context":"all"}`, nothing), &found)
	for kind, ids := range found.Matches {
		if len(ids) > 0 {
			t.Errorf("search without permission returned %s %v", kind, ids)
		}
	}
}

// TestWildcardOmitsDeniedNamespaces calls every read route with namespace=*, using a token that can access every
// namespace except "dev". Each route must either reject the wildcard or omit the objects in "dev". As a control, a
// management token must see those objects.
func TestWildcardOmitsDeniedNamespaces(t *testing.T) {
	g := newACLServer(t)
	m := g.managementToken()
	rest := g.token(policyGranting(func(acl.Capability) bool { return true }) + `namespace "dev" { policy = "deny" }`)
	mentionsDev := func(r reply) bool {
		return slices.ContainsFunc([]string{"hidden", `"dev"`, devAlloc, devEval, devDeployment}, func(sign string) bool {
			return strings.Contains(r.body, sign)
		})
	}
	shown := map[string]bool{}
	for _, route := range api.Routes() {
		method, path, body := g.example(route)
		switch route.Pattern {
		case "/v1/service/:name":
			path = "/v1/service/shop"
		case "/v1/scaling/policy/:id":
			path = "/v1/scaling/policy/" + cluster.ScalingPolicyID(cluster.JobKey{Namespace: "dev", ID: "hidden"}, "g")
		case "/v1/search":
			body = `{"Prefix":"","Context":"all"}`
		}
		if method != "GET" && route.Pattern != "/v1/search" {
			continue
		}
		if route.Pattern == "/v1/logs" { // needs a log store; TestLogSearch covers it
			continue
		}
		path += "?namespace=*"
		r := g.request(method, path, body, rest)
		if mentionsDev(r) {
			t.Errorf("%s leaks a denied namespace: %d %s", path, r.status, r.body)
		}
		if route.Scope == "request" || route.Scope == "variable" {
			g.expect(path, r, 400, "namespace=* is only valid for lists: specify a single namespace")
			continue
		}
		if route.Scope == "anywhere" && r.status != 200 && r.status != 404 {
			t.Errorf("%s: %d %s", path, r.status, r.body)
		}
		if !strings.Contains(route.Pattern, "acl") && !strings.Contains(route.Pattern, "operator") &&
			mentionsDev(g.request(method, path, body, m)) {
			shown[route.Pattern] = true
		}
	}
	for _, pattern := range []string{
		"/v1/jobs", "/v1/allocations", "/v1/evaluations", "/v1/deployments", "/v1/services", "/v1/service/:name",
		"/v1/scaling/policies",
		"/v1/scaling/policy/:id", "/v1/search", "/v1/namespaces", "/v1/node/:id/allocations",
	} {
		if !shown[pattern] {
			t.Errorf("control failed: %s hides dev even from a management token", pattern)
		}
	}
}

// TestJobsAreAuthorizedByOwnNamespace registers, plans and validates jobs with different namespaces in the body and
// the query.
func TestJobsAreAuthorizedByOwnNamespace(t *testing.T) {
	g := newACLServer(t)
	writer := g.token(`namespace "default" { policy = "write" }`)
	body := func(namespace *string, id string) string {
		j := sleeper(id)
		j.Namespace = namespace
		return pretty(t, map[string]any{"Job": j})
	}
	dev := "dev"
	def := "default"
	none := ""
	for _, path := range []string{"/v1/jobs", "/v1/job/x", "/v1/job/x/plan", "/v1/validate/job"} {
		for _, test := range []struct {
			query        string
			jobNamespace *string
			want         bool
		}{
			{"", nil, true},
			{"", &def, true},
			{"", &none, true},
			{"", &dev, false},
			{"?namespace=default", &dev, false},
			{"?namespace=dev", nil, false},
			{"?namespace=*", &dev, false},
			{"?namespace=dev", &dev, false},
		} {
			r := g.request("PUT", path+test.query, body(test.jobNamespace, "x"), writer)
			if allowed := r.status != 403; allowed != test.want {
				t.Errorf("%s%s with job namespace %v: got %d %s", path, test.query, test.jobNamespace, r.status, r.body)
			}
		}
	}
	if g.store.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "dev", ID: "x"}) != nil {
		t.Error("a job was registered in dev")
	}
	served := nomad.NewServiceJob("m", "m", region, 50).AddTaskGroup(nomad.NewTaskGroup("g", 1).AddTask(
		nomad.NewTask("t", "onnx").SetConfig("model", "fashion").Require(&nomad.Resources{
			CPU: ptr(100), MemoryMB: ptr(64),
		})))
	text := pretty(t, map[string]any{"Job": served})
	const why = `Permission denied: task t of group g serves model "fashion", which needs model:serve`
	g.expect("a model that may not be served", g.request("PUT", "/v1/jobs", text, writer), 403, why)
	both := g.token(`namespace "default" { policy = "write" } model "fash*" { capabilities = ["serve"] }`)
	if r := g.request("PUT", "/v1/jobs", text, both); r.status != 200 {
		t.Errorf("job with a permitted model: got %d %s", r.status, r.body)
	}
}

// TestJobDefinesEnsemble registers the example job with an inline ensemble. Each distinct graph must create exactly
// one model version.
func TestJobDefinesEnsemble(t *testing.T) {
	g := newACLServer(t)
	const file = "../../jobs/examples/pipeline.nomad.hcl"
	source, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	text := func(width string) string {
		job, _, err := jobspec.Parse(file, []byte(strings.ReplaceAll(string(source), "width=28", "width="+width)),
			jobspec.ParseOptions{})
		if err != nil {
			t.Fatal(err)
		}
		return pretty(t, map[string]any{"Job": job, "Diff": true})
	}
	rules := `namespace "default" { policy = "write" } model "*" { policy = "read" } `
	r := g.request("PUT", "/v1/jobs", text("28"), g.token(rules))
	if r.status != 403 || !strings.Contains(r.body, `serves model "clothes", which needs model:serve`) {
		t.Errorf("without permission to serve: %d %s", r.status, r.body)
	}
	r = g.request("PUT", "/v1/jobs", text("28"), g.token(rules+`model "clothes" { capabilities = ["read", "serve"] }`))
	if r.status != 403 || !strings.Contains(r.body, `registering it as model "clothes" needs model:push`) {
		t.Errorf("without permission to push: %d %s", r.status, r.body)
	}
	writer := g.token(rules + `model "clothes" { capabilities = ["read", "serve", "push"] }`)
	for _, path := range []string{"/v1/job/pipeline/plan", "/v1/jobs/what-if"} {
		if r := g.request("PUT", path, text("28"), writer); r.status != 200 {
			t.Errorf("%s before the model exists: %d %s", path, r.status, r.body)
		}
	}
	for i, c := range []struct {
		width   string
		version uint64 // model version; the job version is one less
	}{{"28", 1}, {"28", 1}, {"30", 2}} {
		if r := g.request("PUT", "/v1/jobs", text(c.width), writer); r.status != 200 {
			t.Fatalf("register %d: %d %s", i, r.status, r.body)
		}
		snap := g.store.State().Snapshot()
		j := snap.Job(nil, cluster.JobKey{Namespace: "default", ID: "pipeline"})
		m := j.TaskGroups[0].Tasks[0].Model
		v := snap.ModelVersion(nil, "clothes", c.version)
		if v == nil {
			t.Fatalf("register %d: model version %d was not recorded", i, c.version)
		}
		step := fmt.Sprintf("register %d: ", i)
		wantEqual(t, step+"job version", j.Version, c.version-1)
		wantEqual(t, step+"model name", m.Name, "clothes")
		wantEqual(t, step+"model version", m.Version, c.version)
		wantEqual(t, step+"model digest", m.Digest, v.Digest)
	}
	for width, want := range map[string]string{"30": `"Type":"None"`, "31": `"Type":"Edited"`} {
		r := g.request("PUT", "/v1/job/pipeline/plan", text(width), writer)
		if r.status != 200 || !strings.Contains(strings.ReplaceAll(r.body, " ", ""), want) {
			t.Errorf("plan with width %s: %d %s", width, r.status, r.body)
		}
	}
	if v := g.store.State().Snapshot().ModelVersion(nil, "clothes", 3); v != nil {
		t.Error("planning registered a model")
	}
}

func TestModelsAndArtifactsAreGuarded(t *testing.T) {
	g := newACLServer(t)
	token := g.token(`model "fashion" { policy = "read" } model "new-*" { capabilities = ["push"] }`)
	digest := func(model string) string {
		return "/v1/artifacts/" + g.store.State().Snapshot().ModelVersion(nil, model, 1).Digest
	}
	for path, want := range map[string]int{
		"GET /v1/models/fashion": 200, "GET /v1/models/secret": 403, "GET /v1/models/nothing": 403,
		"PUT /v1/models/fashion": 403, "PUT /v1/models/new-one": 200, "PUT /v1/models/new-two?format=tar": 403,
		"GET /v1/models/new-one": 403, "PUT /v1/models/fashion/alias/production": 403, "GET " + digest("fashion"): 200,
		"GET " + digest("secret"):                             404,
		"GET /v1/artifacts/sha256:" + strings.Repeat("0", 64): 404,
	} {
		method, path, _ := strings.Cut(path, " ")
		if r := g.request(method, path, `{"Version":1}`, token); r.status != want {
			t.Errorf("%s %s: %d %s, want %d", method, path, r.status, r.body, want)
		}
	}
}

// flushWatcher calls a function when a response is flushed.
type flushWatcher struct {
	*httptest.ResponseRecorder
	flushed func()
}

func (w flushWatcher) Flush() { w.flushed() }

// serveUntilFlush serves an endless stream, and hangs up after its first lines.
func (g *aclServer) serveUntilFlush(w *httptest.ResponseRecorder, r *http.Request) {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer func() {
		if p := recover(); p != nil && p != any(http.ErrAbortHandler) {
			panic(p)
		}
	}()
	g.server.ServeHTTP(flushWatcher{w, cancel}, r.WithContext(ctx))
}
