// Package runapi serves the list of runs, and the curves, files and resource use of each.
package runapi

import (
	"cmp"
	"io/fs"
	"math"
	"net/http"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/runs"
)

const (
	maxFileBytes   = 256 << 20
	maxFilterBytes = 256
)

// Handlers holds what the routes need.
type Handlers struct {
	Snapshot func() *state.Snapshot
	Runs     *runs.Service
	History  *history.Service // may be nil

	// Reads limits the requests that read event files, Lists those that read the history, and Files all others.
	Reads, Lists, Files *limit.Limiter
}

var readsFiles = access.Need(access.Request).OrAll(acl.ReadJob, acl.ReadFS)

// Routes lists the routes for runs.
var Routes = []endpoint.Route[*Handlers]{
	endpoint.Get("/v1/runs", (*Handlers).listRuns, access.Need(access.Anywhere, acl.ReadJob)),
	endpoint.Get("/v1/runs/curves/*job", (*Handlers).readRunCurves, readsFiles),
	endpoint.Get("/v1/runs/usage/*job", (*Handlers).readRunUsage, readsFiles),
	endpoint.Get("/v1/runs/files/*job", (*Handlers).listRunFiles, readsFiles),
	endpoint.Get("/v1/runs/file/*job", (*Handlers).readRunFile, readsFiles),
}

// number returns a parameter that must be within a range.
func number(r *endpoint.Request, name string, fallback, least, most int64) (int, error) {
	n, err := query.Int(r.Query, name, fallback)
	if err == nil && (n < least || n > most) {
		err = endpoint.BadRequest("invalid %s %d: use a number from %d to %d", name, n, least, most)
	}
	return int(n), err
}

// A selection holds the parameters q, offset and limit.
type selection struct {
	filter        string
	offset, limit int
}

func parseSelection(r *endpoint.Request, defaultLimit, maxLimit int64) (s selection, err error) {
	s.filter = r.Query.Get("q")
	if len(s.filter) > maxFilterBytes {
		return s, endpoint.BadRequest("the filter has %d bytes; at most %d are allowed", len(s.filter), maxFilterBytes)
	}
	if s.offset, err = number(r, "offset", 0, 0, math.MaxInt32); err != nil {
		return s, err
	}
	s.limit, err = number(r, "limit", defaultLimit, 1, maxLimit)
	return s, err
}

func page[T any](all []T, offset, limit int) []T {
	return all[min(offset, len(all)):min(offset+limit, len(all))]
}

// itemsOf returns the working directories of a job, which may be only in the history.
func (h *Handlers) itemsOf(r *endpoint.Request, key cluster.JobKey) (items []runs.Item, ended bool, _ error) {
	snap := h.Snapshot()
	j := snap.Job(nil, key)
	if j != nil {
		return runs.Items(snap, j, snap.AllocsOf(j)), history.HasEnded(snap, j), nil
	}
	if h.History != nil {
		run, err := h.History.Get(r.Context(), key, 0)
		if err == nil {
			return runs.Items(snap, run.Job, run.Allocs), true, nil
		}
		if cluster.CodeOf(err) != cluster.CodeNotFound {
			return nil, false, err
		}
	}
	return nil, false, endpoint.NotFound("job %.128q not found in namespace %.128q", key.ID, key.Namespace)
}

// open takes a slot, and calls itemsOf for the job in the path.
func (h *Handlers) open(r *endpoint.Request, l *limit.Limiter) (items []runs.Item, ended bool, _ error) {
	if err := r.CatchUp(); err != nil {
		return nil, false, err
	}
	if err := r.AcquireQueued(l); err != nil {
		return nil, false, err
	}
	r.Writer.Header().Set("Cache-Control", "no-store")
	return h.itemsOf(r, cluster.JobKey{Namespace: r.Namespace, ID: r.Params["job"]})
}

// readRunCurves returns the scalars of a run. The parameters q and limit select tags, and offset selects items.
func (h *Handlers) readRunCurves(r *endpoint.Request) (any, error) {
	s, err := parseSelection(r, math.MaxInt32, math.MaxInt32)
	if err != nil {
		return nil, err
	}
	items, ended, err := h.open(r, h.Reads)
	if err != nil {
		return nil, err
	}
	out := apitype.RunCurves{Total: len(items), Ended: ended}
	out.Items, out.Loading = h.Runs.Curves(r.Context(), page(items, s.offset, runs.MaxItems), s.filter, s.limit)
	return out, nil
}

func (h *Handlers) readRunUsage(r *endpoint.Request) (any, error) {
	s, err := parseSelection(r, runs.MaxItems, runs.MaxItems)
	if err != nil {
		return nil, err
	}
	items, _, err := h.open(r, h.Lists)
	if err != nil {
		return nil, err
	}
	return h.Runs.Usage(r.Context(), page(items, s.offset, s.limit)), nil
}

// A place is a path in one of a run's working directories.
type place struct {
	item  *runs.Item
	path  string
	names []string // of all items
}

// locate resolves the parameters item and path. They default to the top of the first item.
func (h *Handlers) locate(r *endpoint.Request) (place, error) {
	p := place{path: cmp.Or(r.Query.Get("path"), ".")}
	if !fs.ValidPath(p.path) {
		return p, endpoint.BadRequest("invalid path %.200q: use a relative path such as plots/loss.png", p.path)
	}
	items, _, err := h.open(r, h.Files)
	if err != nil {
		return p, err
	}
	if len(items) == 0 {
		return p, endpoint.NotFound("the job keeps no files: see meta.%s", cluster.MetaCheckpoint)
	}

	wanted := cmp.Or(r.Query.Get("item"), items[0].Name)
	for i, item := range items {
		p.names = append(p.names, item.Name)
		if item.Name == wanted {
			p.item = &items[i]
		}
	}
	if p.item == nil {
		return p, endpoint.NotFound("the job has no item %.128q", wanted)
	}
	return p, nil
}

func (h *Handlers) listRunFiles(r *endpoint.Request) (any, error) {
	p, err := h.locate(r)
	if err != nil {
		return nil, err
	}
	folder, err := h.Runs.List(r.Context(), p.item, p.path)
	folder.Items = p.names
	return folder, err
}

// readRunFile returns the start of a file. Whatever the file holds, a browser can only save the response.
func (h *Handlers) readRunFile(r *endpoint.Request) (any, error) {
	size, err := number(r, "limit", 0, 1, maxFileBytes) // it has no default, so that no file is cut unnoticed
	if err != nil {
		return nil, err
	}
	stored, err := query.Bool(r.Query, "stored")
	if err != nil {
		return nil, err
	}
	p, err := h.locate(r)
	if err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/octet-stream")
		w.Header().Set("Content-Disposition", "attachment")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		w.Header().Set("Content-Security-Policy", "default-src 'none'; sandbox")
		return h.Runs.Read(r.Context(), w, p.item, p.path, int64(size), stored)
	}), nil
}
