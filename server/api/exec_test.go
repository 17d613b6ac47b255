package api_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/gorilla/websocket"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api"
)

// echoSession is a fake command that echoes its input and exits with code 3 when the input ends.
type echoSession struct {
	ctx    context.Context
	cancel func()
	input  chan api.ExecData
}

func (n *fakeNodes) Exec(ctx context.Context, _ string, _ api.ExecRequest) (api.ExecSession, error) {
	ctx, cancel := context.WithCancel(ctx)
	return &echoSession{ctx, cancel, make(chan api.ExecData, 10)}, nil
}

func (s *echoSession) Close() { s.cancel() }

func (s *echoSession) Send(in api.ExecInput) error {
	s.input <- in.Stdin
	return nil
}

func (s *echoSession) Next() (api.ExecOutput, error) {
	select {
	case in := <-s.input:
		if in.Close {
			return api.ExecOutput{Exited: true, Result: &api.ExecResult{ExitCode: 3}}, nil
		}
		return api.ExecOutput{Stdout: in}, nil
	case <-s.ctx.Done():
		return api.ExecOutput{}, s.ctx.Err()
	}
}

const (
	execPath   = "/v1/client/allocation/" + webAlloc + "/exec"
	execCat    = execPath + "?task=t&command=%5B%22cat%22%5D"
	execPolicy = `namespace "default" { capabilities = ["alloc-exec", "alloc-node-exec"] }`
	sendHi     = `{"stdin":{"data":"aGk="}}`
	sendEOF    = `{"stdin":{"close":true}}`
)

func (g *aclServer) dial(path string, header http.Header) (*websocket.Conn, *http.Response, error) {
	server := httptest.NewServer(g.server)
	g.Cleanup(server.Close)
	return websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+path, header)
}

// socket opens a WebSocket and sends the messages.
func (g *aclServer) socket(path, token string, messages ...string) *websocket.Conn {
	g.Helper()
	conn, _, err := g.dial(path, http.Header{"X-Nomad-Token": {token}})
	if err != nil {
		g.Fatalf("%s: %v", path, err)
	}
	g.Cleanup(func() { conn.Close() })
	for _, m := range messages {
		conn.WriteMessage(websocket.TextMessage, []byte(m))
	}
	return conn
}

// expectClose checks the close frame and returns the messages before it, without heartbeats.
func expectClose(t *testing.T, conn *websocket.Conn, code int, reason string) (messages []string) {
	t.Helper()
	for {
		_, message, err := conn.ReadMessage()
		if err != nil {
			var closed *websocket.CloseError
			if !errors.As(err, &closed) || closed.Code != code || closed.Text != reason {
				t.Errorf("got %v, want %d %q", err, code, reason)
			}
			return messages
		}
		if text := strings.TrimSpace(string(message)); text != "{}" {
			messages = append(messages, text)
		}
	}
}

func TestExecMessages(t *testing.T) {
	g := newACLServer(t)
	token := g.token(execPolicy)
	want := []string{
		`{"stdout":{"data":"aGk="}}`, `{"stdout":{"close":true}}`, `{"stderr":{"close":true}}`,
		`{"exited":true,"result":{"exit_code":3}}`,
	}
	for _, conn := range []*websocket.Conn{
		g.socket(execCat, token, "{}", sendHi, sendEOF),
		g.socket(execCat+"&ws_handshake=true", "", `{"version":1,"auth_token":"`+token+`"}`, sendHi, sendEOF),
	} {
		if got := expectClose(t, conn, websocket.CloseNormalClosure, ""); !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// A rejected WebSocket carries the reason in its close frame, because older CLI versions do not display handshake
// errors.
func TestRejectedWebSocket(t *testing.T) {
	g := newACLServer(t)
	token := g.token(execPolicy)
	for _, c := range []struct{ path, token, message, reason string }{
		{execCat, "", sendEOF, needs + "alloc-exec" + noToken},
		{
			strings.Replace(execCat, webAlloc, devAlloc, 1), token, sendEOF,
			needs + `alloc-exec (the token has it only in ["default"])`,
		},
		{strings.Replace(execCat, webAlloc, "x", 1), token, sendEOF, `Unknown allocation "x"`},
		{strings.Replace(execCat, "task=t", "task=x", 1), token, sendEOF, `task "x" is not part of the allocation`},
		{
			execCat, g.token(`namespace "default" { policy = "write" }`), sendEOF,
			"Permission denied: commands in raw_exec tasks also need the alloc-node-exec capability",
		},
		{
			execPath, token, sendEOF,
			"must provide task name\n" + `command must be a JSON array of strings, such as ["ls","-l"]`,
		},
		{execCat, token, "{", "read WebSocket message: unexpected end of JSON input"},
		{execCat + "&ws_handshake=true", "", `{"version":1}`, needs + "alloc-exec" + noToken},
		{
			execCat + "&ws_handshake=true", token, sendEOF,
			`invalid handshake: the first message must be {"version":1,"auth_token":"TOKEN"}`,
		},
		{"/v1/" + strings.Repeat("ü", 100), "", sendEOF, "no such route: GET /v1/" + strings.Repeat("ü", 50)},
	} {
		expectClose(t, g.socket(c.path, c.token, c.message), websocket.ClosePolicyViolation, c.reason)
	}
	expectClose(t, g.socket(execCat+"&region=mars", token), websocket.CloseInternalServerErr, "No path to region")
	expectClose(t, g.socket(execCat, token, strings.Repeat(" ", 300<<10)), websocket.CloseMessageTooBig, "")
}

func TestExecRejectsOtherOrigins(t *testing.T) {
	g := newACLServer(t)
	for _, origin := range []string{"https://evil.example", "http://127.0.0.1:1", "null"} {
		_, resp, err := g.dial(execCat, http.Header{"Origin": {origin}, "X-Nomad-Token": {g.managementToken()}})
		if resp == nil || resp.StatusCode != http.StatusForbidden {
			t.Errorf("%s: got %v, %v; want status 403", origin, resp, err)
		}
	}
}

func TestExecEndsWithItsToken(t *testing.T) {
	g := newACLServer(t)
	token := g.token(execPolicy)
	conn := g.socket(execCat, token, sendHi)
	if _, _, err := conn.ReadMessage(); err != nil {
		t.Fatal(err)
	}
	accessor := g.decodeToken(g.request("GET", "/v1/acl/token/self", "", token)).AccessorID
	g.apply(&state.DeleteACLTokens{AccessorIDs: []string{accessor}})
	expectClose(t, conn, websocket.ClosePolicyViolation, "ACL token not found")
}

func TestTrustedJobWithoutItsEvaluation(t *testing.T) {
	w := newTestServer(t)
	w.node(gpuNode)
	w.registerServer("old", state.CurrentRules-1) // the API must not rely on the state machine
	w.job("web")
	key := cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: "web"}
	j := cluster.Clone(w.store.State().Snapshot().Job(nil, key))
	j.TaskGroups[0].Workspace = &cluster.Workspace{Tenant: cluster.TrustedTenant}
	w.apply(&state.DeregisterJob{Namespace: key.Namespace, JobID: key.ID, Purge: true})
	w.apply(&state.RegisterJob{Job: j})
	w.alloc(allocID(1), "web", gpuNode, "")

	r := w.do("PUT", "/v1/client/allocation/"+allocID(1)+"/signal", `{"Signal":"SIGINT"}`)
	if r.status != http.StatusForbidden {
		t.Errorf("a signal: got %d %s, want 403", r.status, r.body)
	}

	w.do("DELETE", "/v1/job/web", "")
	if r := w.do("PUT", "/v1/job/web/revert", `{"JobID":"web"}`); r.status != http.StatusOK {
		t.Fatalf("a revert: got %d %s, want 200", r.status, r.body)
	}
	if w.store.State().Snapshot().Job(nil, key).Trusted() {
		t.Error("the reverted job is still trusted")
	}
}
