package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/vault"
)

const (
	firstTimeout     = 10 * time.Second // of a request that does not block
	blockingWait     = 5 * time.Minute
	blockingTimeout  = 6 * time.Minute        // the server adds jitter to blockingWait
	querySpacing     = 100 * time.Millisecond // least time between the starts of two queries
	unindexedPoll    = 5 * time.Second        // for queries that cannot block
	maxResponseBytes = 16 << 20
)

// A Node holds a node's connections to the backends, and the queries that its tasks share. Do not change the exported
// fields after the first use.
type Node struct {
	Consul  http.RoundTripper // nil if Consul is disabled
	Claim   consul.Claim      // decides who gets a service's certificate
	Servers http.RoundTripper
	Vault   *vault.Client // nil if the agent has no Vault address

	mu      sync.Mutex // acquired before Set.mu
	queries map[queryKey]*query
	budgets map[Backend]*budget
}

// queryKey identifies the tasks that share a query. The scope is empty for those that read from Consul with the
// node's token.
type queryKey struct {
	request Request
	scope   string
}

// A query is a series of blocking queries for one request. Node.mu guards its mutable fields.
type query struct {
	request Request
	stop    context.CancelFunc
	done    chan struct{}

	subscribers map[*subscriber]bool
	latest      State // unlike in a Set, a failure clears the response, so that new tasks wait
}

type subscriber struct {
	task   Task
	report func(*Response, error)
	late   bool // it subscribed after the request to stop, and so shares no identity
	served bool // it has had a result
}

// deliver reports a result. A stopping task keeps the result from before its stop. The caller must hold Node.mu.
func (s *subscriber) deliver(result State) {
	if s.served && !s.late && s.task.stopping() {
		return
	}
	s.served = true
	s.report(result.Response, result.Err)
}

// subscribe passes the results of a request to report until ctx is canceled.
func (n *Node) subscribe(ctx context.Context, t Task, r Request, report func(*Response, error)) {
	sub := &subscriber{task: t, report: report, late: t.stopping()}
	key := queryKey{request: r}
	if r.Backend == Servers {
		key.scope = t.Scope
		if sub.late {
			key.scope += t.AllocID // it must not read with the identity of its replacement
		}
	} else if t.ConsulToken != nil {
		key.scope = t.Scope + t.AllocID // the token ends with the task's run
	}

	n.mu.Lock()
	q := n.queries[key]
	if q == nil {
		running, stop := context.WithCancel(context.Background())
		q = &query{request: r, stop: stop, done: make(chan struct{}), subscribers: map[*subscriber]bool{}}
		if n.queries == nil {
			n.queries = map[queryKey]*query{}
		}
		n.queries[key] = q
		go n.run(running, q)
	}
	q.subscribers[sub] = true
	if !q.latest.Pending() {
		sub.deliver(q.latest)
	}
	n.mu.Unlock()

	<-ctx.Done()

	n.mu.Lock()
	delete(q.subscribers, sub)
	last := len(q.subscribers) == 0
	if last {
		delete(n.queries, key)
	}
	n.mu.Unlock()
	if last {
		q.stop()
		<-q.done
	}
}

// run repeats a blocking query until ctx is canceled. While the budget is used up, it polls instead.
func (n *Node) run(ctx context.Context, q *query) {
	defer close(q.done)
	var index uint64
	pauses := Backoff()
	reserved := false
	for {
		began := time.Now()
		sub := n.anySubscriber(q)
		if sub == nil {
			return
		}
		resp, next, err := n.fetch(ctx, sub.task, q.request, index)
		// Retry a failed blocking query once before reporting it. The connection may have moved to another server, or
		// the task whose identity was used may have ended.
		if err == nil || index == 0 {
			n.publish(q, resp, err)
		}
		if next != 0 && !reserved {
			b := n.budget(q.request.Backend)
			if reserved = b.reserve(sub.task.Namespace); reserved {
				defer b.release(sub.task.Namespace) // happens at most once
			} else {
				next = 0
			}
		}
		// A server that is at its limit rejects only blocking queries, so other queries do not end the backoff.
		if index != 0 && err == nil || time.Since(began) > firstTimeout+maxBackoff {
			pauses.Reset()
		}
		pause := querySpacing - time.Since(began)
		switch {
		case err != nil:
			pause = pauses.Next()
		case next == 0:
			pause = unindexedPoll
		}
		if next < index { // after a restore, the index can go backwards
			next = 0
		}
		index = next
		if !sleep.For(ctx, pause) {
			return
		}
	}
}

// anySubscriber returns a subscriber whose identity can serve the query, or nil. It avoids stopping tasks.
func (n *Node) anySubscriber(q *query) (found *subscriber) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for sub := range q.subscribers {
		if !sub.task.stopping() {
			return sub
		}
		found = sub
	}
	return found
}

func (n *Node) publish(q *query, resp *Response, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	q.latest = State{Response: resp, Err: err}
	for sub := range q.subscribers {
		sub.deliver(q.latest)
	}
}

// fetch sends one query. If index is not 0, the server responds once its data is newer than that index.
func (n *Node) fetch(ctx context.Context, t Task, r Request, index uint64) (_ *Response, next uint64, _ error) {
	timeout := firstTimeout
	if index != 0 {
		timeout = blockingTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if index == 0 {
		immediate := n.budget(r.Backend).immediate
		if immediate.acquire(ctx) != nil {
			return nil, 0, fmt.Errorf("cannot read %s: no response within %v", r, timeout)
		}
		defer immediate.release()
	}
	resp, err := n.send(ctx, t, r, index)
	var body []byte
	if err == nil {
		defer resp.Body.Close()
		body, err = io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes+1))
	}
	switch {
	case Rejected(err):
		return nil, 0, err
	case errors.Is(err, context.DeadlineExceeded):
		return nil, 0, fmt.Errorf("cannot read %s: no response within %v", r, timeout)
	case err != nil:
		return nil, 0, fmt.Errorf("cannot read %s: %w", r, err)
	case len(body) > maxResponseBytes:
		return nil, 0, rejectf("cannot read %s: the response is larger than %d MiB", r, maxResponseBytes>>20)
	case resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusNotFound:
		return nil, 0, statusError(t, r, resp.StatusCode, body)
	}
	header := cmp.Or(resp.Header.Get("X-Nomad-Index"), resp.Header.Get("X-Consul-Index"))
	next, _ = strconv.ParseUint(header, 10, 64) // 0 if the endpoint does not block
	out := newResponse(resp.StatusCode, body)
	if r.Backend == Servers && strings.HasPrefix(r.Target, "service/") {
		out.Version = newResponse(resp.StatusCode, modifyIndex.ReplaceAll(body, nil)).Version
	}
	return out, next, nil
}

// modifyIndex matches a field of a service registration that changes with every task event, and that templates cannot
// see. If it counted, a template with random output that lists its own group would never stop restarting.
var modifyIndex = regexp.MustCompile(`"ModifyIndex":\d+`)

func (n *Node) send(ctx context.Context, t Task, r Request, index uint64) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost/v1/"+r.Target, nil)
	if err != nil {
		return nil, rejectf("cannot read %s: %w", r, err)
	}
	params := req.URL.Query()
	if index != 0 {
		params.Set("index", strconv.FormatUint(index, 10))
		params.Set("wait", blockingWait.String())
	} else if r.Backend == Consul && !strings.HasPrefix(r.Target, "agent/") {
		// By default, a restarted leader answers before it has replayed its log, so a value could return to an old one.
		params.Set("consistent", "")
	}
	transport := n.Consul
	if r.Backend == Servers {
		transport = n.Servers
		if err := authorize(req, params, t); err != nil {
			return nil, err
		}
	} else if t.ConsulToken != nil {
		token, err := t.ConsulToken()
		if err != nil {
			return nil, err
		}
		req = req.WithContext(consul.WithToken(ctx, token))
	}
	if transport == nil {
		return nil, rejectf("cannot read %s: Consul is disabled on this node; set the agent's --consul-addr", r)
	}
	req.URL.RawQuery = params.Encode()
	return transport.RoundTrip(req)
}

// authorize adds a task's identity and default namespace to a request for the servers.
func authorize(req *http.Request, params url.Values, t Task) error {
	token, err := t.Identity(req.Context())
	if err != nil {
		return fmt.Errorf("no workload identity: %w", err)
	}
	req.Header.Set("X-Nomad-Token", token)
	if params.Get("namespace") == "" {
		params.Set("namespace", t.Namespace)
	}
	return nil
}

func statusError(t Task, r Request, status int, body []byte) error {
	text := errtext.Clip(strings.TrimSpace(string(body)))
	switch {
	case status == http.StatusForbidden && t.stopping():
		return rejectf("cannot read %s: %s", r, text)
	case status == http.StatusForbidden && r.Backend == Servers:
		return rejectf("permission denied for %s: a task may read the variables at nomad/jobs/JOB/GROUP/TASK and its "+
			"parents; grant more with `nomad acl policy apply -job`", r)
	case status == http.StatusForbidden && t.ConsulToken != nil:
		return rejectf("permission denied for %s: extend what Consul's binding rules grant to the task's identity", r)
	case status == http.StatusForbidden:
		return rejectf("permission denied for %s: extend the policy of the agent's Consul token, or of the one in "+
			"--consul-template-token-file", r)
	case status/100 == 4 && status != http.StatusTooManyRequests:
		return rejectf("cannot read %s: status %d: %s", r, status, text)
	}
	return fmt.Errorf("cannot read %s: status %d: %s", r, status, text)
}
