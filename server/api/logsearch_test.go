package api_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/logsearch"
	"github.com/rxvision/rxvision/server/logsearch/logstest"
)

const readsDefaultLogs = `namespace "default" { capabilities = ["read-logs"] }`

// newLogCluster returns a cluster with ACLs, and a log store with one line for each kind of reader.
func newLogCluster(t *testing.T) (*testCluster, *logstest.Server) {
	t.Helper()
	logs := logstest.Start(t)
	var lines []map[string]string
	sources := [][2]string{{"task", "default"}, {"task", "other"}, {"server", "default"}, {"audit", "default"}}
	for i, source := range sources {
		lines = append(lines, logstest.TaskLine(time.Now().Add(time.Duration(i-10)*time.Second),
			source[0]+" "+source[1], "component", source[0], "namespace", source[1]))
	}
	logs.Insert(lines...)
	store, err := logsearch.New(logsearch.Config{URL: logs.URL, User: logs.User, PasswordFile: logs.PasswordFile})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(store.Close)
	w := newTestCluster(t, func(c *api.Config) {
		c.ACL.Enabled = true
		c.Logs = store
		c.Limits.LogFollows = 2
	})
	w.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "other"}}})
	return w, logs
}

// searchLogs returns the messages and notices of a search, followed by its error, if any.
func (w *testCluster) searchLogs(secret string, search client.LogSearch) <-chan string {
	w.Helper()
	caller, err := client.New(w.url, secret, nil)
	if err != nil {
		w.Fatal(err)
	}
	events := make(chan string, 100)
	ctx, cancel := context.WithTimeout(w.Context(), time.Minute)
	var wg sync.WaitGroup
	wg.Go(func() {
		defer close(events)
		err := caller.SearchLogs(ctx, search, func(e apitype.LogEvent) error {
			if e.Line != nil {
				e.Notice = e.Line.Message
			}
			events <- e.Notice
			return nil
		})
		if err != nil {
			events <- err.Error()
		}
	})
	w.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return events
}

func TestLogSearch(t *testing.T) {
	t.Parallel()
	w, _ := newLogCluster(t)
	root := w.newToken("")
	tenant := w.newToken(readsDefaultLogs)
	operator := w.newToken(`agent { policy = "read" }`)
	allButOne := w.newToken(`namespace "*" { capabilities = ["read-fs"] }
		namespace "default" { policy = "deny" }`)
	type search = client.LogSearch
	for i, c := range []struct {
		secret string
		search search
		want   string
	}{
		{root, search{}, "task default|server default|audit default"},
		{root, search{Namespace: "*", Query: "component=task"}, "task default|task other"},
		{tenant, search{}, "task default"},
		{tenant, search{Namespace: "*", Since: "2d"}, "task default"},
		{tenant, search{Until: "1h"}, ""},
		{
			tenant,
			search{Namespace: "other"},
			needs + `read-logs in namespace "other" (the token has it only in ["default"]), ` +
				`or read-fs in namespace "other", or agent:read`,
		},
		{
			tenant,
			search{Namespace: "*", Query: "namespace=other"},
			`Permission denied: the lines of namespace "other" need read-logs`,
		},
		{tenant, search{Namespace: "*", Query: "namespace=~other"}, ""},
		{tenant, search{Query: "component=server"}, "Permission denied: the platform's lines need agent:read"},
		{tenant, search{Query: "component!=task"}, ""},
		{operator, search{}, "server default"},
		{operator, search{Namespace: "*"}, "server default"},
		{operator, search{Query: "component=audit"}, "Permission denied: audit lines need a management token"},
		{allButOne, search{Namespace: "*"}, "task other"},
		{
			w.newToken(`namespace "*" { policy = "read" }`),
			search{},
			needs + `read-logs in namespace "default", or read-fs in namespace "default", or agent:read`,
		},
		{
			tenant,
			search{Query: "level=loud", Since: "yesterday", Until: "1m", Follow: true, Limit: 10_001},
			"query term `level=loud`: use the level debug, info, warn or error\n" +
				`since "yesterday": use a duration such as 30m, 1h or 2d, or a time such as 2026-12-24T18:00:00Z` + "\n" +
				"limit 10001: use 1 to 10000 lines\nuntil and follow exclude each other: use only one",
		},
		{
			tenant,
			search{Since: "2026-01-02T00:00:00Z", Until: "2026-01-01T01:00:00+01:00"},
			"since (2026-01-02T00:00:00Z) must be before until (2026-01-01T00:00:00Z)",
		},
	} {
		var got []string
		for event := range w.searchLogs(c.secret, c.search) {
			got = append(got, event)
		}
		if got := strings.Join(got, "|"); got != c.want {
			t.Errorf("%d: %+v: got %q, want %q", i, c.search, got, c.want)
		}
	}
	if got := <-w.searchLogs(root, search{Limit: 1}); !strings.HasPrefix(got, "showing only the newest 1 lines") {
		t.Errorf("with a limit: got %q", got)
	}
}

func TestLogSearchWithoutStore(t *testing.T) {
	status, text := newTestCluster(t).request("GET", "/v1/logs", "", "")
	if status != 501 || !strings.Contains(text, "--log-store") {
		t.Errorf("got %d %q", status, text)
	}
}

// TestLogFollowEndsWithAccess follows with two tokens. One is deleted, and the other loses one of its namespaces.
func TestLogFollowEndsWithAccess(t *testing.T) {
	t.Parallel()
	w, logs := newLogCluster(t)
	expect := func(events <-chan string, want string) {
		t.Helper()
		if got := <-events; !strings.Contains(got, want) {
			t.Fatalf("got %q, want %q", got, want)
		}
	}
	deleted := w.searchLogs(w.newToken(readsDefaultLogs), client.LogSearch{Follow: true})
	accessor := fmt.Sprintf("acce5500-0000-4000-8000-%012x", w.tokens)
	expect(deleted, "task default")
	reduced := w.searchLogs(w.newToken(`namespace "*" { capabilities = ["read-logs"] }`),
		client.LogSearch{Follow: true, Namespace: "*"})
	policy := fmt.Sprint("p", w.tokens)
	expect(reduced, "task default")
	expect(reduced, "task other")
	expect(w.searchLogs(w.newToken(""), client.LogSearch{Follow: true}), "2 log follows under way")

	logs.Insert(logstest.TaskLine(time.Now(), "new"))
	expect(deleted, "new")
	expect(reduced, "new")

	w.apply(&state.DeleteACLTokens{AccessorIDs: []string{accessor}})
	w.apply(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{Name: policy, Rules: readsDefaultLogs}}})
	logs.Insert(logstest.TaskLine(time.Now(), "secret"))
	expect(deleted, "ACL token not found")
	expect(reduced, "Permission denied")
}
