package consoleapi

import (
	"errors"
	"net/http"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/console"
	"github.com/rxvision/rxvision/server/history"
)

func (h *Handlers) showFile(r *endpoint.Request) (any, error) {
	return endpoint.Stream(func(w http.ResponseWriter) error {
		if !console.ServeFile(w, r.Request, r.Params["file"], endpoint.AcceptsGzip(r.Request)) {
			return endpoint.NotFound("this version of the console has no such file: reload the page")
		}
		return nil
	}), nil
}

// A filter holds the parameters of a view.
type filter struct {
	console.Filter
	seen uint64 // the last index that the console's stream has announced, or 0
}

type showFunc func(h *Handlers, r *endpoint.Request, f filter) (any, error)

// view returns a handler that catches up with the leader, parses the parameters of a list, and calls show.
func view(show showFunc) endpoint.Handler[*Handlers] {
	return func(h *Handlers, r *endpoint.Request) (any, error) {
		offset, offsetErr := query.Int(r.Query, "offset", 0)
		limit, limitErr := query.Int(r.Query, "limit", console.MaxPage)
		seen, seenErr := query.Int(r.Query, "seen", 0)
		text := r.Query.Get("q")
		switch err := errors.Join(offsetErr, limitErr, seenErr); {
		case err != nil:
			return nil, err
		case offset < 0 || limit < 1 || limit > console.MaxPage:
			return nil, endpoint.BadRequest(
				"invalid offset %d or limit %d: use an offset of 0 or more, and a limit from 1 to %d",
				offset, limit, console.MaxPage)
		case len(text) > maxSearchText:
			return nil, endpoint.BadRequest("the search text has %d bytes; at most %d are allowed", len(text), maxSearchText)
		}
		if err := r.CatchUp(); err != nil {
			return nil, err
		}
		r.Writer.Header().Set("Cache-Control", "no-store")
		seenIndex := min(uint64(max(0, seen)), h.snapshot().Index(nil))
		return show(h, r, filter{seen: seenIndex, Filter: console.Filter{
			Text: text, State: r.Query.Get("state"), Offset: int(offset), Limit: int(limit),
		}})
	}
}

// sharedPages holds the responses of the current period of changeSpacing, in which all open consoles reload.
type sharedPages struct {
	mu     sync.Mutex
	period time.Time
	pages  map[pageKey]*sharedPage
}

type pageKey struct {
	route  string
	filter console.Filter
	acl    *acl.ACL
	state  *state.State
}

type sharedPage struct {
	mu    sync.Mutex
	index uint64 // the body has all changes up to here
	body  *endpoint.SharedBody
}

func (p *sharedPages) get(key pageKey) *sharedPage {
	p.mu.Lock()
	defer p.mu.Unlock()
	if period := time.Now().Truncate(changeSpacing); !period.Equal(p.period) || len(p.pages) == maxSharedPages {
		p.period = period
		p.pages = map[pageKey]*sharedPage{}
	}
	if p.pages[key] == nil {
		p.pages[key] = new(sharedPage)
	}
	return p.pages[key]
}

// sharedView is like view, for a response that depends only on the filter and the caller's permissions. Consoles with
// the same policies share it.
func sharedView(show showFunc) endpoint.Handler[*Handlers] {
	return view(func(h *Handlers, r *endpoint.Request, f filter) (any, error) {
		if f.seen == 0 {
			return show(h, r, f)
		}
		page := h.pages.get(pageKey{r.Route, f.Filter, r.Caller.ACL, h.store.State()})
		page.mu.Lock()
		defer page.mu.Unlock()
		if page.index < f.seen {
			value, err := show(h, r, f)
			if err != nil {
				return nil, err
			}
			page.index = f.seen
			page.body = &endpoint.SharedBody{Value: value}
		}
		return page.body, nil
	})
}

func (h *Handlers) showOverview(r *endpoint.Request, f filter) (any, error) {
	var problems []string
	if h.cfg.BackupProblems != nil {
		problems = h.cfg.BackupProblems()
	}
	return h.views.At(f.seen).Overview(r.Context(), r.Caller.ACL, problems)
}

func (h *Handlers) showSearch(r *endpoint.Request, f filter) (any, error) {
	return h.views.At(f.seen).Search(r.Context(), r.Caller.ACL, f.Text)
}

func (h *Handlers) showJobs(r *endpoint.Request, f filter) (any, error) {
	return h.views.At(f.seen).Jobs(r.Context(), r.Caller.ACL, f.Filter)
}

func (h *Handlers) showJob(r *endpoint.Request, f filter) (any, error) {
	snap := h.snapshot()
	j := snap.Job(nil, jobKey(r))
	if j != nil {
		return console.JobPage(snap, r.Caller.ACL, j, f.Filter), nil
	}
	for _, a := range snap.AllocsByJob(nil, jobKey(r)) {
		if a.Occupies() { // the list of jobs still links here
			return nil, endpoint.NotFound("job %q was purged, but is still stopping on node %q", a.JobID, a.NodeName)
		}
	}

	run, err := h.storedRun(r)
	if cluster.CodeOf(err) == cluster.CodeNotFound {
		return nil, endpoint.NotFound("job %q not found in namespace %q",
			errtext.Clip(r.Params["job"]), errtext.Clip(r.Namespace))
	}
	if err != nil {
		return nil, err
	}
	return console.StoredJobPage(snap, r.Caller.ACL, run, f.Filter), nil
}

func (h *Handlers) showNodes(r *endpoint.Request, f filter) (any, error) {
	return h.views.At(f.seen).Nodes(r.Context(), f.Filter)
}

func (h *Handlers) showGPUs(r *endpoint.Request, f filter) (any, error) {
	return h.views.At(f.seen).GPUs(r.Context(), r.Caller.ACL)
}

func (h *Handlers) showNode(r *endpoint.Request, _ filter) (any, error) {
	snap := h.snapshot()
	n := snap.Node(nil, r.Params["id"])
	if n == nil {
		return nil, endpoint.NotFound("node %q not found", errtext.Clip(r.Params["id"]))
	}
	return h.views.NodePage(snap, r.Caller.ACL, n), nil
}

func (h *Handlers) showModels(r *endpoint.Request, f filter) (any, error) {
	return h.views.At(f.seen).Models(r.Context(), r.Caller.ACL, f.Filter)
}

func (h *Handlers) showModel(r *endpoint.Request, _ filter) (any, error) {
	snap := h.snapshot()
	m := snap.Model(nil, r.Params["model"])
	if m == nil {
		return nil, endpoint.NotFound("model %q is not registered", errtext.Clip(r.Params["model"]))
	}
	return console.ModelPage(snap, r.Caller.ACL, m), nil
}

func (h *Handlers) showTenants(r *endpoint.Request, f filter) (any, error) {
	return console.Tenants(h.snapshot(), r.Caller.ACL, f.Filter, time.Now()), nil
}

// showTraffic returns the traffic of the model in the query, or of all models that the caller may read.
func (h *Handlers) showTraffic(r *endpoint.Request, _ filter) (any, error) {
	period := console.Recent
	if text := r.Query.Get("period"); text != "" {
		var err error
		if period, err = time.ParseDuration(text); err != nil || period < console.Recent || period > maxHistory {
			return nil, endpoint.BadRequest("invalid period %q: use a duration from 10m to %.0fh",
				errtext.Clip(text), maxHistory.Hours())
		}
	}
	var models []*cluster.Model
	only := r.Query.Get("model")
	for _, m := range h.snapshot().Models(nil) {
		if (only == "" || only == m.Name) && r.May(acl.ModelRead, "", m.Name) {
			models = append(models, m)
		}
	}

	c := h.cfg
	switch {
	case period == console.Recent && c.Samples == nil:
		return nil, endpoint.NotImplemented("this server receives no measurements from gateways")
	case period == console.Recent:
		return console.RecentTraffic(c.Samples, models, time.Now()), nil
	case !c.HasHistory():
		return nil, endpoint.NotImplemented(
			"servers keep ten minutes of traffic: for more, run `rxvision monitoring start` or set --prometheus-address")
	}
	if err := r.Acquire(h.historyCalls); err != nil {
		return nil, err
	}
	traffic, err := console.PastTraffic(r.Context(), c.History, models, time.Now(), period)
	if err != nil && r.Context().Err() == nil { // the text may include the address of Prometheus
		r.Logger().Warn("cannot read traffic from Prometheus", "error", err)
		return nil, cluster.Errorf(cluster.CodeUnavailable, "Prometheus did not answer: see the server's log")
	}
	return traffic, err
}

func jobKey(r *endpoint.Request) cluster.JobKey {
	return cluster.JobKey{Namespace: r.Namespace, ID: r.Params["job"]}
}

// storedRun returns the last run of the job in the path from the history.
func (h *Handlers) storedRun(r *endpoint.Request) (*history.Run, error) {
	if h.runs == nil {
		return nil, history.ErrNotFound
	}
	if err := r.Acquire(h.runReads); err != nil {
		return nil, err
	}
	return h.runs.Get(r.Context(), jobKey(r), 0)
}
