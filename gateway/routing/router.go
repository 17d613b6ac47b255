package routing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/google/renameio/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/internal/fleet/dial"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Timing of attempts to watch the routes.
const (
	reconnectMin = 50 * time.Millisecond
	reconnectMax = 2 * time.Second
	stableWatch  = 5 * time.Second // a watch that lasts this long resets the backoff
	maxSilence   = 3 * time.Second // the gateway then looks for another server
)

// Router keeps the routing table up to date and saves it to disk.
type Router struct {
	current atomic.Pointer[Table]
	file    string // where to save the latest routes; empty disables saving
	routes  map[string]*pb.ModelRoute
	reuse   map[string]*Replica // by allocation and address

	newState func() any
}

// NewRouter returns a router with the routes saved in file, if any. An empty name disables saving.
// The router calls newState to initialize Model.State when it first sees a model.
func NewRouter(file string, newState func() any) (*Router, error) {
	r := &Router{file: file, newState: newState, routes: map[string]*pb.ModelRoute{}}
	r.current.Store(&Table{changed: make(chan struct{})})
	if file == "" {
		return r, nil
	}
	b, err := os.ReadFile(file)
	if os.IsNotExist(err) {
		return r, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read saved routes: %w", err)
	}
	u := new(pb.RoutesUpdate)
	if err := proto.Unmarshal(b, u); err != nil || !u.Full || r.apply(u) != nil {
		clear(r.routes) // ignore a corrupt or incompatible file; the servers resend all routes
	}
	return r, nil
}

// Table returns the current table without locking.
func (r *Router) Table() *Table { return r.current.Load() }

// Run follows the servers' routes on behalf of the named gateway until ctx ends, reconnecting with backoff.
func (r *Router) Run(ctx context.Context, link *Link, name string, log *slog.Logger) {
	w := watcher{router: r, link: link, cursor: link.pool.Cursor(), gateway: name, log: log}
	defer w.cursor.Stay()
	var pause time.Duration
	for pauses := sleep.Backoff(reconnectMin, reconnectMax); ; {
		server, err := w.cursor.Next(ctx, pause)
		start := time.Now()
		updated := false
		if err == nil {
			updated, err = w.watch(ctx, server)
		}
		if ctx.Err() != nil {
			return
		}
		link.record(err)
		if updated && time.Since(start) > stableWatch {
			pauses.Reset()
			if !errors.Is(err, errMoving) {
				w.cursor.Reset()
			}
		}
		pause = pauses.Next()
		log.Warn("route watch failed; using the last known routes", "error", err, "again_in", pause)
		if link.Rejected != nil && status.Code(err) == codes.PermissionDenied {
			link.Rejected(ctx, err)
		}
	}
}

// apply publishes a new table that includes the update. It closes the old table's Changed channel to wake waiting
// requests.
func (r *Router) apply(u *pb.RoutesUpdate) error {
	if u.Full {
		clear(r.routes)
	}
	for _, m := range u.Models {
		r.routes[m.Name] = m
	}
	for _, name := range u.Gone {
		delete(r.routes, name)
	}
	next := &Table{Models: make(map[string]*Model, len(r.routes)), Loaded: true, changed: make(chan struct{})}
	reuse := map[string]*Replica{}
	for name, route := range r.routes {
		m, err := r.buildModel(route, reuse)
		if err != nil {
			return fmt.Errorf("routes of model %s: %w", name, err)
		}
		next.Models[name] = m
	}
	r.reuse = reuse
	next.Shared = haveSeveralTenants(next.Models)
	old := r.current.Swap(next)
	close(old.changed)
	return nil
}

// save atomically writes the routes to disk.
func (r *Router) save() error {
	if r.file == "" {
		return nil
	}
	u := &pb.RoutesUpdate{Full: true}
	for _, m := range r.routes {
		u.Models = append(u.Models, m)
	}
	b, err := proto.Marshal(u)
	if err != nil {
		return err
	}
	// The next update waits for this write, so the directory is not synced. A power failure may leave older routes.
	return renameio.WriteFile(r.file, b, 0o600, renameio.WithTempDir(filepath.Dir(r.file)))
}

// maxUpdateBytes limits the total size of a multipart update.
const maxUpdateBytes = 256 << 20

// errMoving ends a watch once there is an alternative to its server.
var errMoving = errors.New("the server is slow, fenced or cut off, and another one is reachable")

// A watcher feeds a Router from one server at a time.
type watcher struct {
	router  *Router
	link    *Link
	cursor  *dial.Cursor
	gateway string
	log     *slog.Logger
}

// watch follows a server's routes until the stream breaks, and reports whether it applied any. An update may arrive in
// several parts. watch applies it only after the last part, because the routes in later parts would otherwise appear
// to have been deleted.
func (w *watcher) watch(ctx context.Context, server dial.Choice) (updated bool, err error) {
	defer w.link.use(nil)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	move := func() { cancel(errMoving) }
	w.cursor.Look(ctx, maxSilence, move)
	stream, err := pb.NewFleetClient(server.Conn).Routes(ctx, &pb.RoutesRequest{
		Gateway: w.gateway, Heartbeats: true, Any: server.Again, Epoch: w.link.epoch.Highest(),
	})
	if err != nil {
		return false, cmp.Or(context.Cause(ctx), err)
	}
	var (
		merged *pb.RoutesUpdate
		size   int
		beat   *pb.Heartbeat // the latest; older servers send none
	)
	for {
		u, err := stream.Recv()
		if err != nil {
			return updated, cmp.Or(context.Cause(ctx), err)
		}
		w.cursor.Stay()
		if merged == nil {
			if err := w.link.epoch.Admit(server.Address, u.Epoch); err != nil {
				return updated, err
			}
			w.link.use(server.Conn)
		}
		switch beat = cmp.Or(u.Heartbeat, beat); {
		case beat.GetAlone():
			w.cursor.Look(ctx, 0, move)
		case beat != nil:
			w.cursor.Look(ctx, maxSilence, move)
		}
		if u.Heartbeat != nil {
			continue
		}
		if size += proto.Size(u); size > maxUpdateBytes {
			return updated, fmt.Errorf("route update exceeds %d bytes", maxUpdateBytes)
		}
		if merged == nil {
			merged = u
		} else {
			merged.Models = append(merged.Models, u.Models...)
			merged.Gone = append(merged.Gone, u.Gone...)
		}
		if u.More {
			continue
		}
		w.link.record(nil)
		if err := w.router.apply(merged); err != nil {
			return updated, err
		}
		updated = true
		merged = nil
		size = 0
		if err := w.router.save(); err != nil {
			w.log.Warn("failed to save routes", "error", err)
		}
	}
}
