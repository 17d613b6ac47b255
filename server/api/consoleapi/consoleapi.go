// Package consoleapi serves the web console: its files, the data of its pages, the stream of changes, and the relay
// with which users try a model.
package consoleapi

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/console"
	"github.com/rxvision/rxvision/server/history"
)

// Config holds what the console needs besides the state. Every field is optional.
type Config struct {
	Utilization    console.Utilization
	Samples        console.Samples
	History        console.History
	BackupProblems func() []string
	// Gateway receives the requests with which users try a model, through GatewayTransport.
	Gateway          *url.URL
	GatewayTransport http.RoundTripper
	MLflowPort       func() string // of this server's proxy; "" while the region has no MLflow
	HasPrometheus    func() bool   // whether History can be used now; nil means always
}

// HasHistory reports whether charts can reach back further than the servers' own samples.
func (c Config) HasHistory() bool {
	return c.History != nil && (c.HasPrometheus == nil || c.HasPrometheus())
}

// Limits of the console's routes.
const (
	changeSpacing   = 500 * time.Millisecond // a stream has at most one line in each such period
	changeHeartbeat = 3 * time.Second
	maxSearchText   = 256 // bytes
	maxHistory      = 31 * 24 * time.Hour
	maxHistoryCalls = 8
	maxTries        = 16                 // concurrent requests to the gateway
	maxTryRequest   = 64 << 20           // bytes
	maxTryResponse  = 2 * task.MaxAnswer // bytes
	maxTryText      = 256 << 10          // bytes
	maxTryTokens    = 256                // of a language model's answer
	maxSharedPages  = 256
	tryTimeout      = 2 * time.Minute
)

// Store is the part of the replicated store that the handlers use.
type Store interface {
	State() *state.State
	Leader() (id, address string)
	ReadIndex(ctx context.Context, verify bool) error
}

// Limiters holds the limiters that the console shares with other routes, and creates its own.
type Limiters struct {
	Streams, RunReads *limit.Limiter
	New               func(name string, capacity int) *limit.Limiter
}

// Handlers holds what the routes need.
type Handlers struct {
	cfg   Config
	store Store
	runs  *history.Service
	views *console.Views
	pages sharedPages

	streams, runReads, tries, historyCalls *limit.Limiter
}

// New returns the handlers of one server. The history of finished jobs, runs, may be nil.
func New(cfg Config, store Store, runs *history.Service, limiters Limiters) *Handlers {
	h := &Handlers{
		cfg: cfg, store: store, runs: runs, streams: limiters.Streams, runReads: limiters.RunReads,
		tries:        limiters.New("requests to try a model", maxTries),
		historyCalls: limiters.New("queries for charts", maxHistoryCalls),
	}
	h.views = console.NewViews(h.snapshot, cfg.Utilization)
	return h
}

func (h *Handlers) snapshot() *state.Snapshot { return h.store.State().Snapshot() }

// PageRoutes lists the routes that serve the console's files.
var PageRoutes = []endpoint.Route[*Handlers]{
	endpoint.Get("/ui", (*Handlers).toConsole, access.Need(access.Open)),
	endpoint.Get("/ui/", (*Handlers).showFile, access.Need(access.Open)),
	endpoint.Get("/ui/*file", (*Handlers).showFile, access.Need(access.Open)),
}

// Routes lists the routes that the console's pages call.
var Routes = []endpoint.Route[*Handlers]{
	endpoint.Get("/v1/console/stream", (*Handlers).showChanges, access.Need(access.Visible)),
	endpoint.Get("/v1/console/overview", sharedView((*Handlers).showOverview), access.Need(access.Visible)),
	endpoint.Get("/v1/console/search", view((*Handlers).showSearch), access.Need(access.Visible)),
	endpoint.Get("/v1/console/traffic", view((*Handlers).showTraffic), access.Need(access.Visible)),
	endpoint.Get("/v1/console/tenants", view((*Handlers).showTenants), access.Need(access.Visible)),
	endpoint.Get("/v1/console/jobs", sharedView((*Handlers).showJobs), access.Need(access.Visible)),
	endpoint.Get("/v1/console/job/*job", view((*Handlers).showJob), access.Need(access.Request, acl.ReadJob)),
	endpoint.Get("/v1/console/gpus", sharedView((*Handlers).showGPUs), access.Need(access.Region, acl.NodeRead)),
	endpoint.Get("/v1/console/nodes", sharedView((*Handlers).showNodes), access.Need(access.Region, acl.NodeRead)),
	endpoint.Get("/v1/console/node/:id", view((*Handlers).showNode), access.Need(access.Region, acl.NodeRead)),
	endpoint.Get("/v1/console/models", sharedView((*Handlers).showModels), access.Need(access.Visible)),
	endpoint.Get("/v1/console/model/:model", view((*Handlers).showModel), access.Need(access.Model, acl.ModelRead)),
	endpoint.Put("/v1/console/model/:model/try", (*Handlers).tryModel, access.Need(access.Model, acl.ModelInfer)),
}

func (h *Handlers) toConsole(r *endpoint.Request) (any, error) { return Redirect(r.Request), nil }

// Redirect redirects to the console. It keeps the query, where `nomad ui -authenticate` puts a one-time token.
func Redirect(r *http.Request) endpoint.Stream {
	return func(w http.ResponseWriter) error {
		w.Header().Set("Cache-Control", "no-store")
		http.Redirect(w, r, (&url.URL{Path: "/ui/", RawQuery: r.URL.RawQuery}).String(), http.StatusFound)
		return nil
	}
}
