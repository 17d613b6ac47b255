package api_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/gorilla/websocket"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/audit"
	"github.com/rxvision/rxvision/server/jobspec"
)

type auditEvent struct {
	RequestID string `json:"request_id"`
	TraceID   string `json:"trace_id"`
	Payload   struct {
		ID, Stage string
		Auth      struct {
			Type     string
			Accessor string `json:"accessor_id"`
			Policies []string
			Method   string `json:"auth_method"`
		}
		Login struct {
			Method  string `json:"auth_method"`
			Subject string
		}
		Request struct {
			Operation, Endpoint, Route, Object string
			Namespace                          struct{ ID string }
			Meta                               struct {
				ForwardedFor string `json:"forwarded_for"`
			} `json:"request_meta"`
		}
		Response struct {
			Status int `json:"status_code"`
			Error  string
		}
	}
}

// String summarizes an event. It shortens accessors to their last digit.
func (e auditEvent) String() string {
	p := e.Payload
	accessor := strings.TrimPrefix(p.Auth.Accessor, "acce5500-0000-4000-8000-00000000000")
	text := fmt.Sprintln(p.Auth.Type, accessor, p.Auth.Policies, p.Request.Operation, p.Request.Endpoint,
		p.Request.Namespace.ID, p.Request.Object, p.Response.Status, p.Response.Error)
	return strings.Join(strings.Fields(text), " ")
}

// auditedServer is an aclServer with an enforced audit log. The server's own log, at the debug level, is also a file.
type auditedServer struct {
	*aclServer
	file, serverLog string
	closeLog        func() error
	calls           int
}

func newAuditedServer(t *testing.T, dir string, exclude ...string) *auditedServer {
	g := &auditedServer{file: filepath.Join(dir, "audit.log"), serverLog: filepath.Join(t.TempDir(), "server.log")}
	out, err := os.Create(g.serverLog)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { out.Close() })
	logger := slog.New(slog.NewTextHandler(out, &slog.HandlerOptions{Level: slog.LevelDebug}))
	log, err := audit.Open(audit.Config{Path: g.file, Delivery: audit.Written, Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	g.closeLog = sync.OnceValue(log.Close)
	t.Cleanup(func() { _ = g.closeLog() })
	g.aclServer = newACLServer(t, func(c *api.Config) {
		c.Logger = logger
		c.Audit = log
		for _, text := range exclude {
			f, err := api.ParseAuditFilter(text)
			if err != nil {
				t.Fatal(err)
			}
			c.AuditFilters = append(c.AuditFilters, f)
		}
	})
	return g
}

// call sends a request whose client hangs up once the server flushes a stream.
func (g *auditedServer) call(method, path, body string, header ...string) (reply, string) {
	r := httptest.NewRequest(method, path, strings.NewReader(body))
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	w := httptest.NewRecorder()
	g.serveUntilFlush(w, r)
	g.calls++
	return reply{w.Code, w.Header(), w.Body.String()}, w.Header().Get("X-Request-Id")
}

func (g *auditedServer) readFile(name string) []byte {
	g.Helper()
	text, err := os.ReadFile(name)
	if err != nil {
		g.Fatal(err)
	}
	return text
}

// events returns the events that are in the file now, by request ID.
func (g *auditedServer) events() map[string][]auditEvent {
	g.Helper()
	text := g.readFile(g.file)
	events := map[string][]auditEvent{}
	for line := range bytes.Lines(text[:bytes.LastIndexByte(text, '\n')+1]) {
		var e auditEvent
		if err := json.Unmarshal(line, &e); err != nil {
			g.Fatalf("%v in %s", err, line)
		}
		events[e.RequestID] = append(events[e.RequestID], e)
	}
	return events
}

// finish closes the log and returns its events.
func (g *auditedServer) finish() map[string][]auditEvent {
	g.Helper()
	if err := g.closeLog(); err != nil {
		g.Fatal(err)
	}
	return g.events()
}

// completed checks that events are the two stages of one call, and returns the second.
func completed(t *testing.T, what string, events []auditEvent) auditEvent {
	t.Helper()
	if len(events) != 2 {
		t.Fatalf("%s has the events %v", what, events)
	}
	first, second := events[0].Payload, events[1].Payload
	if first.Stage != "OperationReceived" || second.Stage != "OperationComplete" || first.ID != second.ID {
		t.Errorf("%s has the events %+v and %+v", what, first, second)
	}
	return events[1]
}

var routeParam = regexp.MustCompile(`[:*][a-z]+`)

// sampleRequest returns a method and path for a route, with the given value for each parameter.
func sampleRequest(r api.Route, param string) (method, path string) {
	if r.Method == "" {
		r.Method = "PUT"
	}
	return r.Method, routeParam.ReplaceAllLiteralString(r.Pattern, param)
}

// The namespace in the log is also the one whose share of the server's limits the request uses.
func TestModelRequestsBelongToTheOwner(t *testing.T) {
	t.Parallel()
	g := newAuditedServer(t, t.TempDir())
	g.decode(g.request("PUT", "/v1/models/owned?namespace=dev", "weights", g.managementToken()), new(any))

	_, id := g.call("PUT", "/v1/models/owned/retention?namespace=default", "{}", "X-Nomad-Token", g.managementToken())

	if got := completed(t, "the request", g.finish()[id]).Payload.Request.Namespace.ID; got != "dev" {
		t.Errorf("the request belongs to the namespace %q, want dev", got)
	}
}

func TestAuditCoversEveryRoute(t *testing.T) {
	t.Parallel()
	g := newAuditedServer(t, t.TempDir())
	type sent struct {
		route  api.Route
		status int
	}
	all := map[string]sent{}
	for _, token := range []string{g.managementToken(), "", "unknown"} {
		for _, route := range api.Routes() {
			method, path := sampleRequest(route, "x")
			r, id := g.call(method, path, "{}", "X-Nomad-Token", token)
			all[id] = sent{route, r.status}
		}
	}
	events := g.finish()
	if len(all) != g.calls {
		t.Errorf("%d calls have %d IDs", g.calls, len(all))
	}
	for id, want := range all {
		got := completed(t, want.route.String(), events[id]).Payload
		hungUp := got.Response.Status == 499
		if got.Request.Route != want.route.Pattern || got.Response.Status != want.status && !hungUp {
			t.Errorf("%s responded with %d, but the log has %+v", want.route, want.status, got)
		}
	}
}

func TestAuditEvents(t *testing.T) {
	t.Parallel()
	g := newAuditedServer(t, t.TempDir())
	reader := g.token(`namespace "default" { policy = "read" }`)
	manager := g.managementToken()
	const asReader, asManager = "client 3 [p-3] ", "management 4 [] "
	const job = `{"Job":{"ID":"train","Namespace":"dev","Datacenters":["dc1"],"TaskGroups":[{"Name":"g","Tasks":[
		{"Name":"t","Driver":"exec","Config":{"command":"true"}}]}]}}`
	want := map[string]string{}
	for _, c := range []struct{ request, body, token, want string }{
		{"GET /v1/job/web", "", reader, asReader + "GET /v1/job/web default 200"},
		{"POST /v1/jobs", job, manager, asManager + "POST /v1/jobs dev train 200"},
		{"PUT /v1/namespace", `{"Name":"lab"}`, manager, asManager + "PUT /v1/namespace default lab 200"},
		{"PUT /v1/node/pools", `{"Name":"gpu"}`, manager, asManager + "PUT /v1/node/pools default gpu 200"},
		{"PUT /v1/jobs", "{", manager, asManager + "PUT /v1/jobs default 400 invalid"},
		{
			"DELETE /v1/job/web?purge=true&x=y", "", reader,
			asReader + "DELETE /v1/job/web?purge=true&REDACTED default 403 Permission denied",
		},
		{
			"GET /v1/allocation/" + devAlloc, "", reader,
			asReader + "GET /v1/allocation/" + devAlloc + " dev 403 Permission denied",
		},
		{"GET /v1/jobs", "", "", "anonymous anonymous [anonymous] GET /v1/jobs default 403 Permission denied"},
		{"GET /v1/jobs", "", "guess", "[] GET /v1/jobs default 403 ACL token not found"},
		{"GET /v1/regions", "", reader, asReader + "GET /v1/regions default 200"},
		{"GET /v1/jobs?wait=soon", "", reader, asReader + "GET /v1/jobs?wait=soon default 400 invalid"},
		{"GET /v1/acl/nothing", "", reader, asReader + "GET /v1/acl/REDACTED default 404 Not Found"},
		{"PATCH /v1/jobs", "", reader, asReader + "PATCH /v1/jobs default 405 invalid"},
		{"GET /v1/event/stream", "", manager, asManager + "GET /v1/event/stream default 499 canceled"},
		{
			"GET /v1/job/surveyJob-of-the-night%3Fpurge", "", reader,
			asReader + "GET /v1/job/surveyJob-of-the-night%3Fpurge default 404 not-found",
		},
		{
			"GET /v1/job/" + manager + "/summary", "", reader,
			asReader + "GET /v1/job/REDACTED/summary default 404 not-found",
		},
	} {
		method, path, _ := strings.Cut(c.request, " ")
		_, id := g.call(method, path, c.body, "X-Nomad-Token", c.token)
		want[id] = c.want
	}
	r, id := g.call("PUT", "/v1/acl/token", `{"Type":"management"}`, "X-Nomad-Token", manager)
	var created struct{ AccessorID string }
	g.decode(r, &created)
	want[id] = asManager + "PUT /v1/acl/token default " + created.AccessorID + " 200"
	events := g.finish()
	for id, want := range want {
		if got := completed(t, want, events[id]).String(); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
}

// TestAuditOfLongCalls checks that the first event does not wait for the end of the call.
func TestAuditOfLongCalls(t *testing.T) {
	t.Parallel()
	g := newAuditedServer(t, t.TempDir())
	token := g.token(execPolicy)
	conn, res, err := g.dial(execCat+"&ws_handshake=true", nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session := res.Header.Get("X-Request-Id")
	send := func(message string) {
		if err := conn.WriteMessage(websocket.TextMessage, []byte(message)); err != nil {
			t.Fatal(err)
		}
	}
	send(`{"version":1,"auth_token":"` + token + `"}`)
	manager := g.managementToken()
	var query sync.WaitGroup
	blocking := fmt.Sprint("/v1/jobs?index=", g.store.index)
	query.Go(func() { g.call("GET", blocking, "", "X-Nomad-Token", manager, "X-Request-Id", "query") })
	rxtest.Await(g, "both calls have their first event", func() bool {
		events := g.events()
		return len(events[session]) == 1 && len(events["query"]) == 1
	})
	g.job("another")
	query.Wait()
	send(sendEOF)
	expectClose(t, conn, websocket.CloseNormalClosure, "")
	rxtest.Await(g, "the session has its second event", func() bool { return len(g.events()[session]) == 2 })
	events := g.finish()
	completed(t, "the blocking query", events["query"])
	want := "client 3 [p-3] GET " + execPath + "?task=t&command=REDACTED&ws_handshake=true default 101"
	if got := completed(t, "the session", events[session]).String(); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

// TestAuditKeepsSecrets sends secrets to every route, in every part of a request. Neither log may contain one.
func TestAuditKeepsSecrets(t *testing.T) {
	t.Parallel()
	g := newAuditedServer(t, t.TempDir())
	manager := g.managementToken()
	create := func(path, body, field string) string {
		// A token of its own keeps later calls from replacing the one-time token.
		r, _ := g.call("PUT", path, body, "X-Nomad-Token", g.managementToken())
		found := regexp.MustCompile(`"` + field + `":"([^"]+)"`).FindStringSubmatch(r.body)
		if found == nil {
			t.Fatalf("%s: %d %s", path, r.status, r.body)
		}
		return found[1]
	}
	// The server recognizes these secrets even in the place of a name.
	known := []string{
		manager, g.expiredToken(), create("/v1/acl/token", `{"Type":"management"}`, "SecretID"),
		create("/v1/acl/token/onetime", "", "OneTimeSecretID"), create("/v1/intro-tokens", "{}", "Secret"),
		"eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJodW50ZXIyIn0.hunter2", "hvs.CAESIhunter2hunter2",
	}
	const mark = "hunter2" // an arbitrary secret
	query := "?token=M&X-Nomad-Token=M&ott=M&code=M&state=M&M&M=1&filter=M&command=M&idempotency_token=M&stale=1;token=M"
	body := `{"Job":{"ID":"j","Type":"M","Meta":{"k":"M"}},"JobHCL":"M","Items":{"k":"M"},"Context":"M","Rules":"M",
		"LoginToken":"M","OneTimeSecretID":"M","BootstrapSecret":"M","Code":"M","AuthMethodName":"M","TTL":"M"}`
	marked := strings.NewReplacer("=M", "="+mark, "&M", "&"+mark, `"M"`, `"`+mark+`"`)
	echoes := 0
	for i, route := range api.Routes() {
		method, path := sampleRequest(route, "web")
		for _, token := range []string{manager, mark} {
			r, _ := g.call(method, path+marked.Replace(query), marked.Replace(body), "X-Nomad-Token", token,
				"Authorization", "Bearer "+mark, "Cookie", mark, "X-Nomad-CSI-Secrets", "k="+mark, "Referer", mark,
				"Traceparent", mark, "X-Request-Id", mark+" "+mark)
			if r.status >= 400 && strings.Contains(r.body, mark) {
				echoes++
			}
		}
		g.call(mark, path, "")
		g.call(method, "/v1/"+mark+path, "")
		for _, secret := range []string{known[i%len(known)], known[(i+3)%len(known)]} {
			method, path := sampleRequest(route, secret)
			escaped := strings.ReplaceAll(url.QueryEscape(secret), "-", "%2D")
			g.call(method, path+"?prefix="+escaped+"&namespace="+secret, `{"Job":{"ID":"`+secret+`"}}`,
				"X-Nomad-Token", manager, "User-Agent", "tool/1 ("+secret+")", "X-Request-Id", secret)
		}
	}
	g.call("GET", "/v1/acl/token/"+mark, "", "X-Nomad-Token", manager)
	g.call("GET", "/v1/job/"+strings.Repeat(mark, 3), "", "Authorization", "Bearer "+strings.Repeat(mark, 3))
	if echoes < 5 {
		t.Errorf("only %d errors quote the request, so the test proves little", echoes)
	}
	g.finish()
	for _, name := range []string{g.file, g.serverLog} {
		text := string(g.readFile(name))
		if lines := strings.Count(text, "\n"); lines < g.calls {
			t.Errorf("%s has %d lines for %d calls", name, lines, g.calls)
		}
		for _, secret := range append(known, mark) {
			if i := strings.Index(text, secret); i >= 0 {
				line, _, _ := strings.Cut(text[strings.LastIndexByte(text[:i], '\n')+1:], "\n")
				t.Errorf("%s contains %s:\n%s", filepath.Base(name), secret, line)
			}
		}
	}
}

func TestAuditOnAFullDisk(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	t.Parallel()
	dir := t.TempDir()
	if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"); err != nil {
		t.Skipf("cannot mount a small file system (%v): run the test as root", err)
	}
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	g := newAuditedServer(t, dir)
	manager := g.managementToken()
	filler := filepath.Join(dir, "filler")
	if err := os.WriteFile(filler, make([]byte, 1<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("fill the disk: %v", err)
	}
	create := func(name string) (reply, string) {
		return g.call("PUT", "/v1/namespace/"+name, `{"Name":"`+name+`"}`, "X-Nomad-Token", manager)
	}
	var refused, refusedID string
	for i := 0; refused == ""; i++ { // until the file's last page is full
		name := fmt.Sprint("n", i)
		r, id := create(name)
		if exists := g.store.State().Snapshot().Namespace(nil, name) != nil; exists != (r.status == 200) || i > 100 {
			t.Fatalf("call %d: status %d, but the namespace exists: %v", i, r.status, exists)
		}
		if r.status != 200 {
			refused, refusedID = name, id
		} else if len(g.events()[id]) == 0 {
			t.Fatalf("call %d has no event", i)
		}
	}

	const refusal = "this server refuses calls because it cannot write its audit log (full disk): " +
		"try another server, or see this server's log"
	index := g.store.index
	for _, route := range api.Routes() {
		if route.Pattern == "/v1/metrics" || route.Pattern == "/v1/agent/health" {
			continue
		}
		method, path := sampleRequest(route, "web")
		for _, token := range []string{manager, "guess"} {
			r, _ := g.call(method, path, "{}", "X-Nomad-Token", token)
			g.expect(route.String(), r, 503, refusal)
		}
	}
	if g.store.index != index || g.nodes.calls() != "" {
		t.Error("a refused call had an effect")
	}
	r, _ := g.call("GET", "/v1/agent/health", "")
	g.expect("health", r, 500, `{"server":{"ok":false,"message":"`+refusal+`"}}`)
	r, scrape := g.call("GET", "/v1/metrics?format=prometheus", "")
	if !strings.Contains(r.body, `rxvision_audit_failing{cause="full disk"} 1`) {
		t.Errorf("metrics: %d %s", r.status, r.body)
	}

	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	rxtest.Await(g, "the server is healthy", func() bool {
		return g.request("GET", "/v1/agent/health", "", "").status == 200
	})
	if r, _ := create(refused); r.status != 200 {
		t.Errorf("after the recovery: %d %s", r.status, r.body)
	}
	events := g.finish()
	completed(t, "the scrape", events[scrape])
	// The call has events if its own write was the first to fail.
	if e := events[refusedID]; e != nil && completed(t, "the refused call", e).Payload.Response.Status != 503 {
		t.Errorf("the refused call has the events %v", e)
	}
	if n := bytes.Count(g.readFile(g.serverLog), []byte("cannot write")); n != 1 {
		t.Errorf("the server's log reports the failure %d times", n)
	}
}

func TestAuditFilters(t *testing.T) {
	t.Parallel()
	g := newAuditedServer(t, t.TempDir(),
		"GET /v1/job/*/summary", "/v1/status/*", "OperationReceived GET /v1/jobs", "OperationComplete /v1/regions")
	want := map[string]string{
		"GET /v1/job/web/summary": "", "GET /v1/status/leader": "",
		"GET /v1/jobs": "OperationComplete", "GET /v1/regions": "OperationReceived",
		"PUT /v1/jobs":              "OperationReceived OperationComplete",
		"GET /v1/job/web%2Fsummary": "OperationReceived OperationComplete", // reads the job "web/summary"
	}
	ids := map[string]string{}
	for request := range want {
		method, path, _ := strings.Cut(request, " ")
		_, ids[request] = g.call(method, path, "")
	}
	events := g.finish()
	for request, want := range want {
		var stages []string
		for _, e := range events[ids[request]] {
			stages = append(stages, e.Payload.Stage)
		}
		if got := strings.Join(stages, " "); got != want {
			t.Errorf("%s has the events %q, want %q", request, got, want)
		}
	}
	for text, want := range map[string]string{
		"": "want", "get /v1/jobs": "want", "/v1/job/web": "matches no route", "DELETE /v1/metrics": "matches no route",
	} {
		if _, err := api.ParseAuditFilter(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("filter %q: %v, want %q", text, err, want)
		}
	}
}

func TestRequestIDs(t *testing.T) {
	t.Parallel()
	g := newAuditedServer(t, t.TempDir())
	const trace = "4bf92f3577b34da6a3ce929d0e0e4736"
	parent := func(id string) string { return "00-" + id + "-00f067aa0ba902b7-01" }
	for range 2 {
		_, id := g.call("GET", "/v1/regions", "", "X-Request-Id", "deploy-42", "Traceparent", parent(trace))
		if id != "deploy-42" {
			t.Errorf("the client's ID became %q", id)
		}
	}
	var replaced []string
	for _, invalid := range []string{"a b", "a\x1b", "é", strings.Repeat("a", 129)} {
		_, id := g.call("GET", "/v1/regions", "", "X-Request-Id", invalid, "Traceparent", parent(strings.Repeat("z", 32)))
		if id == invalid || id == "" {
			t.Errorf("the ID %q became %q", invalid, id)
		}
		replaced = append(replaced, id)
	}
	events := g.finish()
	if e := events["deploy-42"]; len(e) != 4 || e[0].TraceID != trace || e[0].Payload.ID == e[3].Payload.ID {
		t.Errorf("two calls with one request ID have the events %#v", e)
	}
	for _, id := range replaced {
		if e := completed(t, id, events[id]); e.TraceID != "" {
			t.Errorf("an invalid traceparent became %q", e.TraceID)
		}
	}
	if text := string(g.readFile(g.serverLog)); !strings.Contains(text, "request_id=deploy-42 trace_id="+trace) {
		t.Errorf("the server's log lacks the IDs:\n%s", text)
	}
}

// BenchmarkAudit reads a job from many goroutines, without a network. The differences are the log's cost per call.
func BenchmarkAudit(b *testing.B) {
	for _, mode := range []string{"off", "best-effort", "enforced"} {
		b.Run(mode, func(b *testing.B) {
			store := &memStore{tb: b, state: state.NewState(), leader: "me"}
			c := api.Config{
				Store: store, Region: region, Drivers: jobspec.Drivers(), ACL: api.ACL{Enabled: true},
				Logger: slog.New(slog.DiscardHandler), Registry: prometheus.NewRegistry(),
			}
			const secret = "5ec2e700-0000-4000-8000-000000000001"
			job, _, err := jobspec.FromAPI(sleeper("web"), jobspec.Options{Drivers: c.Drivers, Region: region})
			_, jobErr := store.Apply(b.Context(), &state.RegisterJob{Job: job, EvalID: evalID(1)})
			_, tokenErr := store.Apply(b.Context(), &state.UpsertACLTokens{Tokens: []*cluster.ACLToken{
				{AccessorID: evalID(2), SecretHash: acl.HashSecret(secret), Type: cluster.ACLTokenManagement},
			}})
			if err := errors.Join(err, jobErr, tokenErr); err != nil {
				b.Fatal(err)
			}
			if mode != "off" {
				config := audit.Config{Path: filepath.Join(b.TempDir(), "audit.log"), Logger: c.Logger}
				if mode == "enforced" {
					config.Delivery = audit.Written
				}
				if c.Audit, err = audit.Open(config); err != nil {
					b.Fatal(err)
				}
				defer c.Audit.Close()
			}
			server := api.New(c)
			b.ReportAllocs()
			b.SetParallelism(8)
			b.ResetTimer()
			b.RunParallel(func(pb *testing.PB) {
				r := httptest.NewRequest("GET", "/v1/job/web", nil)
				r.Header = http.Header{"X-Nomad-Token": {secret}, "User-Agent": {"Go-http-client/1.1"}}
				for pb.Next() {
					w := httptest.NewRecorder()
					if server.ServeHTTP(w, r); w.Code != http.StatusOK {
						b.Errorf("%d %s", w.Code, w.Body)
						return
					}
				}
			})
		})
	}
}
