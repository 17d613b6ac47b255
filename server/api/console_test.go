package api_test

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/console"
)

const consoleTenant = `namespace "default" { policy = "read" } model "fashion" { capabilities = ["read"] }`

// TestConsoleHidesOtherTenants reads each summary as an administrator first, so that the tenant gets a shared one.
func TestConsoleHidesOtherTenants(t *testing.T) {
	g := newACLServer(t)
	admin := g.managementToken()
	tenant := g.token(consoleTenant)
	nodeReader := g.token(consoleTenant + ` node { policy = "read" }`)
	for _, test := range []struct{ path, token, own, hidden string }{
		{"overview", tenant, `"web"`, `"hidden"`},
		{"overview", tenant, `"fashion"`, `"secret"`},
		{"overview", tenant, `"Nodes":null`, `"Nodes":{`},
		{"jobs", tenant, `"Total":1`, `"hidden"`},
		{"jobs?seen=1", tenant, `"Total":1`, `"hidden"`},
		{"overview?seen=1", tenant, `"web"`, `"hidden"`},
		{"jobs?q=HID", tenant, `"States":{}`, `"hidden"`},
		{"models", tenant, `"Total":1`, `"secret"`},
		{"tenants", tenant, `"default"`, `"dev"`},
		{"search?q=e", tenant, `"web"`, `"hidden"`},
		{"search?q=e", tenant, `"default"`, `"secret"`},
		{"search?q=a000", tenant, webAlloc, devAlloc},
		{"search?q=" + gpuNode, tenant, "null", gpuNode},
		{"node/" + gpuNode, nodeReader, webAlloc, devAlloc},
	} {
		t.Run(test.path, func(t *testing.T) {
			if body := g.request("GET", "/v1/console/"+test.path, "", admin).body; !strings.Contains(body, test.hidden) {
				t.Fatalf("an administrator got %s, want %s", body, test.hidden)
			}
			body := g.request("GET", "/v1/console/"+test.path, "", test.token).body
			if !strings.Contains(body, test.own) || strings.Contains(body, test.hidden) {
				t.Errorf("got %s, want %s and not %s", body, test.own, test.hidden)
			}
		})
	}
}

func TestConsolePages(t *testing.T) {
	g := newACLServer(t)
	admin := g.managementToken()
	ids := func(query string) (ids []string) {
		var page console.Page[console.JobRow]
		g.decode(g.request("GET", "/v1/console/jobs?"+query, "", admin), &page)
		for _, j := range page.Rows {
			ids = append(ids, j.ID)
		}
		return ids
	}
	for _, id := range []string{"new-1", "new-2", "new-3"} {
		g.job(id, func(*cluster.Job) {})
		if got := ids("limit=1"); !slices.Equal(got, []string{id}) {
			t.Errorf("right after registering %s, got %q", id, got)
		}
	}
	wantEqual(t, "second page", strings.Join(ids("q=new-&offset=2&limit=2"), " "), "new-1")
	wantEqual(t, "by state and tenant", strings.Join(ids("state=running&q=@default"), " "), "web")
	g.expect("too many rows", g.request("GET", "/v1/console/jobs?limit=201", "", admin), 400,
		"invalid offset 0 or limit 201: use an offset of 0 or more, and a limit from 1 to 200")
}

// TestConsoleJobsFollowChanges compares the list that the server updates and shares with one that is computed anew.
func TestConsoleJobsFollowChanges(t *testing.T) {
	g := newACLServer(t)
	admin := g.managementToken()
	random := rand.New(rand.NewPCG(rxtest.Seed(t), 0))
	for step := range 40 {
		for range random.IntN(4) {
			if id := fmt.Sprint("x", random.IntN(12)); random.IntN(3) > 0 {
				g.job(id, func(j *cluster.Job) { j.Priority = step + 1 })
			} else {
				g.request("DELETE", "/v1/job/"+id+"?purge=true", "", admin)
			}
		}
		if step == 20 { // changes the job's summary
			g.apply(&state.UpdateAllocs{
				Allocs: []*cluster.Allocation{{ID: webAlloc, ClientStatus: cluster.AllocClientFailed}},
			})
		}

		snapshot := g.store.State().Snapshot
		page, err := console.NewViews(snapshot, nil).Jobs(t.Context(), acl.All, console.Filter{Limit: console.MaxPage})
		rxtest.Must(t, err)
		want, _ := json.Marshal(page)
		got := g.request("GET", fmt.Sprint("/v1/console/jobs?seen=", snapshot().Index(nil)), "", admin)
		g.expect(fmt.Sprint("step ", step), got, 200, string(want))
	}
}

func TestConsoleLinksToMLflow(t *testing.T) {
	g := newACLServer(t, func(c *api.Config) { c.Console.MLflowPort = "31145" })
	for forwarded, want := range map[string]string{"": "31145", "192.0.2.1": "7649"} {
		r := httptest.NewRequest(http.MethodGet, "http://127.0.0.1/v1/console/session", nil)
		r.Header.Set("X-Forwarded-For", forwarded)
		w := httptest.NewRecorder()
		g.server.ServeHTTP(w, r)
		if !strings.Contains(w.Body.String(), `"MLflowPort":"`+want) {
			t.Errorf("forwarded for %q: got %s, want the port %s", forwarded, w.Body, want)
		}
	}
}

func TestHead(t *testing.T) {
	g := newACLServer(t)
	for path, want := range map[string]int{"/": 200, "/ui": 302, "/ui/jobs": 200, "/v1/console/stream": 405} {
		if got := g.request("HEAD", path, "", "").status; got != want {
			t.Errorf("%s: got status %d, want %d", path, got, want)
		}
	}
}

func TestConsoleTrafficCoversOnlyReadableModels(t *testing.T) {
	var asked []string
	g := newACLServer(t, func(c *api.Config) {
		c.Console.Samples = func(models []*cluster.Model, _ string, _ time.Time, n int) []float64 {
			asked = nil
			for _, m := range models {
				asked = append(asked, m.Name)
			}
			return make([]float64, n)
		}
	})
	tenant := g.token(consoleTenant)
	for query, want := range map[string]string{"": "fashion", "model=secret": "", "model=fashion": "fashion"} {
		if r := g.request("GET", "/v1/console/traffic?"+query, "", tenant); r.status != 200 {
			t.Fatalf("got %d %s", r.status, r.body)
		}
		wantEqual(t, "models for "+query, strings.Join(asked, " "), want)
	}
}

// streamLines opens a stream over a real connection.
func (g *aclServer) streamLines(t *testing.T, path, token string) *bufio.Scanner {
	t.Helper()
	server := httptest.NewServer(g.server)
	t.Cleanup(server.Close)
	req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, server.URL+path, nil)
	req.Header.Set("X-Nomad-Token", token)
	res, err := server.Client().Do(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { res.Body.Close() })
	lines := bufio.NewScanner(res.Body)
	if !lines.Scan() || res.StatusCode != http.StatusOK {
		t.Fatalf("got status %d and %q, want a first line", res.StatusCode, lines.Text())
	}
	return lines
}

func TestConsoleStream(t *testing.T) {
	g := newACLServer(t)
	admin := g.managementToken()
	tenant := g.token(consoleTenant)
	lines := g.streamLines(t, "/v1/console/stream", tenant)
	g.request("PUT", "/v1/models/secret", "another version", admin)
	g.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "other"}}})
	g.job("mine", func(*cluster.Job) {})

	var line console.Changes
	for len(line.Topics) == 0 && lines.Scan() {
		if err := json.Unmarshal(lines.Bytes(), &line); err != nil {
			t.Fatal(err)
		}
	}
	wantEqual(t, "first topics", strings.Join(line.Topics, " "), "jobs")
}

func TestModelEvents(t *testing.T) {
	g := newACLServer(t)
	admin := g.managementToken()
	const path = "/v1/event/stream?topic=Model"
	g.expect("without model:read", g.request("GET", path, "", g.token(`node { policy = "read" }`)), 403,
		needs+"model:read")

	lines := g.streamLines(t, path, g.token(consoleTenant))
	g.request("PUT", "/v1/models/secret", "another version", admin)
	g.request("PUT", "/v1/models/fashion", "another version", admin)
	lines.Scan()
	for _, want := range []string{`"Topic":"Model","Type":"ModelUpserted","Key":"fashion"`, `"LatestVersion":2`} {
		if !strings.Contains(lines.Text(), want) {
			t.Errorf("got %s, want %s", lines.Text(), want)
		}
	}
}

func TestTryModel(t *testing.T) {
	gateway := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.Header().Set("Content-Type", "text/html")
		if string(body) == "redirect" {
			http.Redirect(w, r, "/elsewhere", http.StatusTemporaryRedirect)
			return
		}
		_, _ = io.WriteString(w, r.URL.Path+" "+r.Header.Get("Authorization")+" "+string(body))
	}))
	defer gateway.Close()
	g := newACLServer(t, func(c *api.Config) {
		c.Console.Gateway, _ = url.Parse(gateway.URL)
		c.Console.GatewayTransport = gateway.Client().Transport
	})
	token := g.token(`model "fashion" { capabilities = ["infer"] }`)
	const path = "/v1/console/model/fashion/try?"

	r := g.request("POST", path+"task=detect&version=2", "photo", token)
	g.expect("a photo", r, 200, "/v1/models/fashion/versions/2/detect Bearer "+token+" photo")
	wantEqual(t, "content type", r.header.Get("Content-Type"), "application/json")
	g.expect("a redirect", g.request("POST", path+"task=infer", "redirect", token), 400,
		"the gateway responded with 307 Temporary Redirect")
	g.expect("a negative version", g.request("POST", path+"task=detect&version=-1", "photo", token), 400,
		"invalid version -1: use a version's number, or 0 for the default")
	g.expect("another task", g.request("POST", path+"task=stats", "", token), 400,
		`unknown task "stats": use one of classify, detect, segment, pose, obb, semantic, depth, zero-shot, embed, `+
			"embeddings, rerank, classify_text, infer, chat, metadata")
	g.expect("a text", g.request("POST", path+"task=embeddings&version=2", `"hi"`, token), 200,
		"/v1/embeddings Bearer "+token+` {"model":"fashion:2","input":["\"hi\""]}`)
	g.expect("a query", g.request("POST", path+"task=rerank", "q\na\n\nb\n", token), 200,
		"/v1/rerank Bearer "+token+` {"model":"fashion","query":"q","documents":["a","b"]}`)
}
