package api

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/registry"
)

// Limits caps the concurrent work that one server does for API clients. Zero fields use the defaults.
type Limits struct {
	BlockingQueries int // queries that wait for a change
	NodeCalls       int // calls per node: log and file reads, exec sessions, statistics, signals
	Uploads         int // model pushes; excess requests are queued
	Downloads       int // artifact and snapshot downloads, each of which holds an open file
	Plans           int // job plans and explanations; excess requests are queued
	Parses          int // job file evaluations; excess requests are queued
	LogSearches     int // searches of the log store; excess requests are queued
	LogFollows      int // searches that keep following new lines
	Connections     int // open connections; capped at 3/4 of the process's file limit

	// ClientShare and NamespaceShare cap how much of each limit one client or namespace may use. Each is a percentage
	// of the capacity that other clients or namespaces leave free. For example, if the limit is 100 and other clients
	// use 60, a ClientShare of 50 lets one client use 20, half of the remaining 40.
	ClientShare, NamespaceShare int

	// UploadRate is the minimum upload rate in bytes per second. Slower uploads are aborted.
	UploadRate int
}

// DefaultLimits holds the default for each limit.
var DefaultLimits = Limits{
	BlockingQueries: 10_000,
	NodeCalls:       80, // a node accepts a total of 256 concurrent calls from all servers
	Uploads:         registry.DefaultMaxPushes,
	Downloads:       1000,
	Plans:           2, // kept low because planning a very large job is expensive
	Parses:          4,
	LogSearches:     8,
	LogFollows:      64,
	Connections:     16_384,
	ClientShare:     25,
	NamespaceShare:  50,
	UploadRate:      32 << 10,
}

// Problems returns an error for each invalid limit, identified by its flag name.
func (l Limits) Problems() (problems []error) {
	for _, n := range []struct {
		name  string
		value int
	}{
		{"max-blocking-queries", l.BlockingQueries},
		{"max-node-calls", l.NodeCalls},
		{"max-uploads", l.Uploads},
		{"max-downloads", l.Downloads},
		{"max-plans", l.Plans},
		{"max-parses", l.Parses},
		{"max-log-searches", l.LogSearches},
		{"max-log-follows", l.LogFollows},
		{"max-connections", l.Connections},
		{"min-upload-rate", l.UploadRate},
	} {
		if n.value < 1 {
			problems = append(problems, fmt.Errorf("--%s %d: want a number above zero", n.name, n.value))
		}
	}
	for _, n := range []struct {
		name  string
		value int
	}{{"client-share", l.ClientShare}, {"namespace-share", l.NamespaceShare}} {
		if n.value < 1 || n.value > 100 {
			problems = append(problems, fmt.Errorf("--%s %d: want a percentage from 1 to 100", n.name, n.value))
		}
	}
	return problems
}

func (l Limits) withDefaults() Limits {
	d := DefaultLimits
	return Limits{
		BlockingQueries: cmp.Or(l.BlockingQueries, d.BlockingQueries),
		NodeCalls:       cmp.Or(l.NodeCalls, d.NodeCalls),
		Uploads:         cmp.Or(l.Uploads, d.Uploads),
		Downloads:       cmp.Or(l.Downloads, d.Downloads),
		Plans:           cmp.Or(l.Plans, d.Plans),
		Parses:          cmp.Or(l.Parses, d.Parses),
		LogSearches:     cmp.Or(l.LogSearches, d.LogSearches),
		LogFollows:      cmp.Or(l.LogFollows, d.LogFollows),
		Connections:     cmp.Or(l.Connections, d.Connections),
		ClientShare:     cmp.Or(l.ClientShare, d.ClientShare),
		NamespaceShare:  cmp.Or(l.NamespaceShare, d.NamespaceShare),
		UploadRate:      cmp.Or(l.UploadRate, d.UploadRate),
	}
}

const (
	// queueTimeout is how long a queued request waits for a slot.
	queueTimeout = 30 * time.Second
	// maxQueued limits the total number of queued and running plans, parses and uploads.
	maxQueued = 400
)

func (l Limits) limiter(name string, capacity int) *limit.Limiter {
	return limit.New(name, capacity, limit.Shares{Client: l.ClientShare, Tenant: l.NamespaceShare})
}

// acquire takes a slot from l. The slot is held until the returned function is called or the request finishes.
func (s *Server) acquire(r *request, l *limit.Limiter, scope string) (release func(), err error) {
	release, err = l.Acquire(scope, s.requester(r))
	if err == nil {
		r.cleanups = append(r.cleanups, release)
	}
	return release, err
}

// acquireQueued is like acquire, but waits in a bounded queue if no slot is free.
func (s *Server) acquireQueued(r *request, l *limit.Limiter) (release func(), err error) {
	if _, err := s.acquire(r, s.queued, ""); err != nil {
		return nil, err
	}
	release, err = l.Wait(r.Context(), s.requester(r), queueTimeout)
	if err == nil {
		r.cleanups = append(r.cleanups, release)
	}
	return release, err
}

// requester returns the client and tenant that a request is charged to. The client is the token, or the remote
// address if there is no token.
//
// The tenant is the request's target namespace. If there is no target namespace, all tokens with the same policies
// count as one tenant. Management tokens are not charged to any tenant, so operators can still inspect a namespace that
// has reached its limit. All signed URLs for the models of a namespace count as a tenant of their own.
func (s *Server) requester(r *request) limit.Caller {
	token, namespace := r.caller.Token, s.targetNamespace(r)
	policies := r.caller.Policies         // including those of its roles
	if token != nil && token.Key != nil { // more keys must not add to a tenant's share
		snap := s.snapshot()
		if creator := snap.ACLToken(nil, token.Key.Creator); creator != nil && creator.Type == cluster.ACLTokenClient {
			token, policies = creator, snap.TokenPolicies(creator)
		}
	}

	caller := limit.Anonymous(r.RemoteAddr)
	if token != nil {
		caller.Client = "token " + token.AccessorID
	}
	if task := r.caller.Task; task != nil {
		caller.Client = "allocation " + task.AllocID
	}
	switch {
	case r.signedModel != nil:
		caller.Tenant = fmt.Sprintf("the group of signed URLs for namespace %q", r.signedModel.Namespace)
	case token != nil && token.Type == cluster.ACLTokenManagement:
	case namespace != "":
		caller.Tenant = "namespace " + errtext.Clip(namespace)
	case token != nil:
		caller.Tenant = "the group of tokens with policies " + strings.Join(slices.Sorted(slices.Values(policies)), ", ")
	}
	return caller
}

// limitStreams allows only as many concurrent HTTP/2 requests as connections. Otherwise a client could multiply its
// share of the server's memory by maxStreams, even without a token.
func limitStreams(next http.Handler, limits Limits) http.Handler {
	streams := limits.limiter("HTTP/2 requests", limits.Connections)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor > 1 {
			release, err := streams.Acquire("", limit.Anonymous(r.RemoteAddr))
			if err != nil {
				http.Error(&recorder{ResponseWriter: w}, err.Error(), statusOf(err))
				return
			}
			defer release()
		}
		next.ServeHTTP(w, r)
	})
}
