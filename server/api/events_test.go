package api_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api"
)

// eventReader reads an event stream line by line.
type eventReader struct {
	t      *testing.T
	header http.Header
	lines  *bufio.Scanner
}

// follow opens an event stream and consumes the first heartbeat.
func follow(t *testing.T, url, params, secret string) *eventReader {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	t.Cleanup(cancel)
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/v1/event/stream?"+params, nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("X-Nomad-Token", secret)
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { resp.Body.Close() })
	e := &eventReader{t, resp.Header, bufio.NewScanner(resp.Body)}
	e.lines.Buffer(nil, 1<<20)
	if line := e.line(); resp.StatusCode != http.StatusOK || line != "{}" {
		t.Fatalf("%s: %s: %s", params, resp.Status, line)
	}
	return e
}

func (e *eventReader) line() string {
	e.t.Helper()
	if !e.lines.Scan() {
		e.t.Fatalf("the stream ended: %v", e.lines.Err())
	}
	return e.lines.Text()
}

func (e *eventReader) next() (events nomad.Events) {
	e.t.Helper()
	if line := e.line(); json.Unmarshal([]byte(line), &events) != nil {
		e.t.Fatalf("invalid line %s", line)
	}
	return events
}

// expect checks the next lines. Each is described by its index and by the topic, type and key of each event.
func (e *eventReader) expect(lines ...string) {
	e.t.Helper()
	for _, want := range lines {
		events := e.next()
		got := fmt.Sprint(events.Index)
		for _, event := range events.Events {
			got += fmt.Sprintf(" %s/%s/%.8s", event.Topic, event.Type, event.Key)
		}
		if got != want {
			e.t.Errorf("got  %s\nwant %s", got, want)
		}
	}
}

// keepEvents makes a store keep its history, as api.KeepEvents does.
func keepEvents(t *testing.T, store api.Store) {
	_, subscription := store.State().Subscribe(4096)
	t.Cleanup(subscription.Close)
}

func TestEventTopicsAndKeys(t *testing.T) {
	w := newTestServer(t)
	keepEvents(t, w.store)
	all := follow(t, w.url, "", "")
	byJob := follow(t, w.url, "topic=Evaluation:web&topic=Allocation:web&topic=Service:api", "")
	other := follow(t, w.url, "namespace=other", "")
	w.node(gpuNode)
	w.job("db")
	w.job("web", func(j *cluster.Job) {
		j.TaskGroups[0].Services = []*cluster.Service{{Name: "api", Provider: cluster.ServiceProviderNomad}}
	})
	w.alloc(allocID(1), "web", gpuNode, "")
	report := func(status string) {
		w.apply(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{
			ID: allocID(1), NodeID: gpuNode, ClientStatus: status, Revision: w.store.index,
			Epoch: w.store.State().Snapshot().Alloc(nil, allocID(1)).Epoch,
		}}})
	}
	report(cluster.AllocClientRunning)
	report(cluster.AllocClientComplete)
	w.do("DELETE", "/v1/job/db?purge=true", "")
	w.apply(&state.UpdateEligibility{NodeID: gpuNode, Eligibility: "ineligible"})

	node := gpuNode[:8]
	all.expect("1 Node/NodeRegistration/"+node, "2 Job/JobRegistered/db Evaluation/JobRegistered/e0000000")
	other.expect("1 Node/NodeRegistration/"+node, "8 Node/NodeEligibility/"+node)
	byJob.expect(
		"3 Evaluation/JobRegistered/e0000000",
		"4 Allocation/PlanResult/a0000000 Evaluation/PlanResult/e0000000",
		"5 Allocation/AllocationUpdated/a0000000 Service/ServiceRegistration/_nomad-t",
		// A service that exits is rescheduled, which needs an evaluation.
		"6 Allocation/AllocationUpdated/a0000000 Service/ServiceDeregistration/_nomad-t "+
			"Evaluation/AllocationUpdated/caff5d9c",
	)

	// A new reader starts in the past, and the Go client can decode each payload.
	events := follow(t, w.url, "index=4&topic=Allocation", "").next()
	alloc, err := events.Events[0].Allocation()
	if err != nil || events.Index != 4 || alloc.ID != allocID(1) || alloc.Job != nil {
		t.Errorf("at index %d, got allocation %+v, %v", events.Index, alloc, err)
	}
	purge := follow(t, w.url, "index=7&topic=Job:db", "").next().Events[0]
	deleted := purge.Type == "JobDeregistered" && purge.Payload["Deleted"] == true
	if job, err := purge.Job(); err != nil || *job.ID != "db" || !deleted {
		t.Errorf("got %+v, %v for a purged job", purge, err)
	}
	w.expect("bad topic", w.get("/v1/event/stream?topic=a:b:c"), 400,
		"Invalid topic query: Invalid key value pair for topic, topic: a:b:c")
}

func TestEventReplayIsLimited(t *testing.T) {
	w := newTestServer(t)
	w.job("forgotten")
	keepEvents(t, w.store)
	for i := range 150 {
		w.job(fmt.Sprint("j", i))
	}
	follow(t, w.url, "topic=Job", "").expect("52 Job/JobRegistered/j50")
	old := follow(t, w.url, "topic=Job&index=1", "")
	old.expect("2 Job/JobRegistered/j0")
	if got := old.header.Get(apitype.OldestEventHeader); got != "2" {
		t.Errorf("the oldest index is %q, want 2", got)
	}
}

// stalledWriter blocks its first write until release is closed.
type stalledWriter struct {
	*httptest.ResponseRecorder
	stall   func()
	release chan struct{}
}

func (s *stalledWriter) Write(p []byte) (int, error) {
	s.stall()
	<-s.release
	return s.ResponseRecorder.Write(p)
}

func TestSlowEventReaderIsTold(t *testing.T) {
	w := newServer(t)
	stalled := make(chan struct{})
	out := &stalledWriter{httptest.NewRecorder(), sync.OnceFunc(func() { close(stalled) }), make(chan struct{})}
	var wg sync.WaitGroup
	wg.Go(func() { w.server.ServeHTTP(out, httptest.NewRequest("GET", "/v1/event/stream", nil)) })
	<-stalled
	for i := range 4097 { // these writes would hang if the reader held them up
		w.apply(&state.UpsertNodePools{Pools: []*cluster.NodePool{{Name: "p", Description: fmt.Sprint(i)}}})
	}
	close(out.release)
	wg.Wait()
	const want = "{}\n" + `{"Err":"events were lost, because this reader fell too far behind: ` +
		`read the state again and resubscribe"}` + "\n"
	if got := out.Body.String(); got != want {
		t.Errorf("got %.300s", got)
	}
}

func TestEventStreamAcrossRestore(t *testing.T) {
	w := newTestCluster(t)
	w.background(func(ctx context.Context) error { return api.KeepEvents(ctx, w.store) })
	_, archive := w.request("GET", "/v1/operator/snapshot", "", "")
	e := follow(t, w.url, "topic=NodePool:ml", "")
	if status, text := w.request("PUT", "/v1/operator/snapshot", archive, ""); status != 200 {
		t.Fatalf("restore: %d %s", status, text)
	}
	if line := e.line(); !strings.Contains(line, `{"Err":"the server's state was restored`) {
		t.Errorf("after a restore, got %s", line)
	}
	// The history is kept again, even while nobody reads.
	for deadline := time.Now().Add(time.Minute); ; {
		pool := &cluster.NodePool{Name: "ml", Description: fmt.Sprint(time.Now())}
		index := w.apply(&state.UpsertNodePools{Pools: []*cluster.NodePool{pool}}).Index
		_, subscription := w.store.State().Subscribe(1)
		history := subscription.History()
		subscription.Close()
		if len(history) > 0 && history[len(history)-1].Index >= index {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal("no history is kept after a restore")
		}
	}
}

func TestEventAccess(t *testing.T) {
	w := newTestCluster(t, func(c *api.Config) { c.ACL.Enabled = true })
	admin := w.newToken("")
	reader := w.newToken(`namespace "default" { policy = "read" }`)
	for _, params := range []string{"", "topic=Node", "topic=ACLToken", "topic=NodePool", "topic=Job&namespace=other"} {
		if status, _ := w.request("GET", "/v1/event/stream?"+params, "", reader); status != 403 {
			t.Errorf("%q: status %d, want 403", params, status)
		}
	}
	jobs := follow(t, w.url, "topic=Job&namespace=*", reader)
	tokens := follow(t, w.url, "topic=ACLToken", admin)
	put := func(path string, body any) string {
		text, _ := json.Marshal(body)
		status, reply := w.request("PUT", path, string(text), admin)
		if status != 200 {
			t.Fatalf("PUT %s: %d %s", path, status, reply)
		}
		return reply
	}
	put("/v1/namespace", nomad.Namespace{Name: "other"})
	hidden := sleeper("hidden")
	hidden.Namespace = ptr("other")
	put("/v1/jobs", nomad.JobRegisterRequest{Job: hidden})
	put("/v1/jobs", nomad.JobRegisterRequest{Job: sleeper("shown")})
	if key := jobs.next().Events[0].Key; key != "shown" {
		t.Errorf("the first event is for job %q", key)
	}

	var token nomad.ACLToken
	if err := json.Unmarshal([]byte(put("/v1/acl/token", nomad.ACLToken{Type: "management"})), &token); err != nil {
		t.Fatal(err)
	}
	line := tokens.line()
	leaks := strings.Contains(line, token.SecretID) || strings.Contains(line, "SecretHash")
	if !strings.Contains(line, token.AccessorID) || leaks {
		t.Errorf("the event for a new token is %s", line)
	}

	w.apply(&state.DeleteACLPolicies{Names: []string{"p2"}})
	put("/v1/jobs", nomad.JobRegisterRequest{Job: sleeper("later")})
	for line := jobs.line(); !strings.HasPrefix(line, `{"Err":"`+needs+"read-job"); line = jobs.line() {
		if strings.Contains(line, "later") {
			t.Fatalf("a token without a policy got %s", line)
		}
	}
}

// TestNoClientSpins follows the index of every read, as a client's loop does.
func TestNoClientSpins(t *testing.T) {
	w := newTestServer(t, func(c *api.Config) { c.ACL.Enabled = true })
	var root nomad.ACLToken
	w.decode(w.do("PUT", "/v1/acl/bootstrap", ""), &root)
	get := func(path string) reply { return w.do("GET", path, "", "X-Nomad-Token", root.SecretID) }
	checked := 0
	for _, route := range api.Routes() {
		if route.Method != http.MethodGet || strings.HasSuffix(route.Pattern, "/stream") {
			continue
		}
		var path []string
		for segment := range strings.SplitSeq(route.Pattern, "/") {
			if strings.HasPrefix(segment, ":") || strings.HasPrefix(segment, "*") {
				segment = allocID(1)
			}
			path = append(path, segment)
		}
		url := strings.Join(path, "/") + "?type=csi&wait=20ms"
		first := get(url)
		index := first.header.Get("X-Nomad-Index")
		if first.header.Get("X-Nomad-KnownLeader") == "" {
			continue
		}
		checked++
		began := time.Now()
		if get(url + "&index=" + index); index == "0" || time.Since(began) < 20*time.Millisecond {
			t.Errorf("%s returns index %s and does not block on it", route.Pattern, index)
		}
	}
	if checked < 50 {
		t.Errorf("only %d routes were checked", checked)
	}
	// A client that does not even ask to wait gets a usable index after a few requests.
	for i := 0; get("/v1/allocations").header.Get("X-Nomad-Index") == "0"; i++ {
		if i > 100 {
			t.Fatal("a client can spin on /v1/allocations")
		}
	}
}

// TestBlockingQueriesShareNothingAcrossTokens checks that equal queries with different permissions get their own
// results.
func TestBlockingQueriesShareNothingAcrossTokens(t *testing.T) {
	w := newTestCluster(t, func(c *api.Config) { c.ACL.Enabled = true })
	admin := w.newToken("")
	stranger := w.newToken(`namespace "other" { policy = "read" }`)
	body, _ := json.Marshal(nomad.JobRegisterRequest{Job: sleeper("private")})
	w.request("PUT", "/v1/jobs", string(body), admin)
	var wg sync.WaitGroup
	for i := range 200 {
		wg.Go(func() {
			secret := []string{admin, stranger}[i%2]
			status, text := w.request("GET", "/v1/jobs?namespace=*&index=1", "", secret)
			if status != 200 || strings.Contains(text, "private") != (secret == admin) {
				t.Errorf("request %d: %d %s", i, status, text)
			}
		})
	}
	wg.Wait()
}
