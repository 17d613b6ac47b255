// Package history keeps the results and logs of finished batch jobs in object storage, after the state and the nodes
// have forgotten them.
//
// Each namespace has a directory with objects of three kinds: a run of a job, the logs of an allocation, and a marker
// of a user's deletion. Objects never change, and each name states when the object expires. One listing therefore
// decides what is visible, what is deleted and what the backup lacks, without the replicated state.
//
// The leader writes the objects (record.go), and deletes and copies them (tidy.go). Every server reads them.
package history

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/panics"
)

const (
	retention = 30 * 24 * time.Hour
	// maxListed limits the jobs that List reads from one namespace.
	maxListed = 200
	// parallel limits the concurrent reads of List, and the namespaces that are recorded at once.
	parallel = 8
)

// Store is the part of the replicated store that this package uses.
type Store interface {
	State() *state.State
	IsLeader() bool
}

// Bucket is a place for objects, like blob.Objects.
type Bucket interface {
	Get(ctx context.Context, key string) ([]byte, error)
	Put(ctx context.Context, key string, data []byte) error
	Delete(ctx context.Context, key string) error
	List(ctx context.Context, dir string) ([]blob.Object, error)
}

// Config configures a Service. All fields are required, except for Backup, Panics and Now.
type Config struct {
	Store   Store
	Objects *blob.Objects
	Backup  Bucket
	// Tail returns at most limit bytes from the end of a task's "stdout" or "stderr", or its UsageStream. Its error
	// has CodeNotFound if the node no longer has the log.
	Tail func(ctx context.Context, a *cluster.Allocation, task, stream string, limit int64) ([]byte, error)
	// MayDelete reports whether the server's state is current and owns the storage.
	MayDelete func(context.Context) bool
	Logger    *slog.Logger
	Panics    *panics.Guard // may be nil
	// Now is the clock by which Record skips what has expired. The default is time.Now.
	Now func() time.Time
}

// A Service keeps the history of a region. It is safe for concurrent use.
type Service struct {
	cfg   Config
	limit usage // of each namespace

	recording chan struct{}             // a lock that Record holds; it guards recorded
	recorded  map[cluster.JobKey]uint64 // the log index at which each job had nothing left to store

	mu      sync.Mutex
	changed map[string]bool // directories to tidy
}

// New returns a Service. It does no background work until Run is called.
func New(cfg Config) *Service {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	return &Service{
		cfg: cfg, limit: usage{bytes: 1 << 30, objects: 20_000},
		recording: make(chan struct{}, 1), changed: map[string]bool{},
	}
}

// Kinds of objects.
const (
	kindRun      = "run"
	kindLogs     = "logs"
	kindDeletion = "deleted" // hides the job's objects that expire no later
)

// An entry identifies an object in a namespace's directory.
type entry struct {
	expires int64  // Unix milliseconds
	job     string // see jobHash
	id      string // of the run or the allocation
	kind    string
}

func (e entry) name() string { return fmt.Sprintf("%d.%s.%s.%s", e.expires, e.job, e.id, e.kind) }

func parseEntry(name string) (e entry, ok bool) {
	parts := strings.Split(name, ".")
	if len(parts) != 4 {
		return e, false
	}
	expires, _ := strconv.ParseInt(parts[0], 10, 64) // a malformed number does not survive the round trip
	e = entry{expires, parts[1], parts[2], parts[3]}
	return e, e.name() == name && slices.Contains([]string{kindRun, kindLogs, kindDeletion}, e.kind)
}

func expiry(finished time.Time) int64 { return finished.Add(retention).UnixMilli() }

// jobHash stands for a job's ID, which may contain any character.
func jobHash(id string) string {
	sum := sha256.Sum256([]byte(id))
	return fmt.Sprintf("%x", sum[:16])
}

// A listing holds the size of each object in a directory, in bytes.
type listing map[entry]int64

// list leaves out the objects that it does not recognize, so that they are never deleted.
func list(ctx context.Context, b Bucket, dir string) (listing, error) {
	objects, err := b.List(ctx, dir)
	l := listing{}
	for _, o := range objects {
		if e, ok := parseEntry(o.Name); ok {
			l[e] = o.Size
		}
	}
	return l, err
}

// deletions returns the expiry of each job's newest marker.
func (l listing) deletions() map[string]int64 {
	deleted := map[string]int64{}
	for e := range l {
		if e.kind == kindDeletion {
			deleted[e.job] = max(deleted[e.job], e.expires)
		}
	}
	return deleted
}

// current returns the entries that have neither expired nor been deleted, newest first.
func (l listing) current(now time.Time) (entries []entry) {
	deleted := l.deletions()
	for e := range l {
		newestMarker := e.kind == kindDeletion && e.expires == deleted[e.job]
		if e.expires > now.UnixMilli() && (e.expires > deleted[e.job] || newestMarker) {
			entries = append(entries, e)
		}
	}
	slices.SortFunc(entries, func(a, b entry) int {
		return cmp.Or(cmp.Compare(b.expires, a.expires), cmp.Compare(a.id, b.id))
	})
	return entries
}

// dirOf returns a namespace's directory. A later namespace of the same name may be another tenant's, and gets another.
func dirOf(ns *cluster.Namespace) string { return fmt.Sprintf("%s.%d", ns.Name, ns.CreateIndex) }

// open returns a namespace's directory and its current entries. A namespace that does not exist has none.
func (s *Service) open(ctx context.Context, namespace string) (dir string, entries []entry, err error) {
	ns := s.cfg.Store.State().Snapshot().Namespace(nil, namespace)
	if ns == nil {
		return "", nil, nil
	}
	l, err := list(ctx, s.cfg.Objects, dirOf(ns))
	return dirOf(ns), l.current(time.Now()), unavailable(err)
}

// find returns a job's current entries of one kind.
func (s *Service) find(ctx context.Context, job cluster.JobKey, kind string) (dir string, found []entry, err error) {
	dir, found, err = s.open(ctx, job.Namespace)
	hash := jobHash(job.ID)
	return dir, slices.DeleteFunc(found, func(e entry) bool { return e.job != hash || e.kind != kind }), err
}

// ErrNotFound means that the history lacks a job or a log.
var ErrNotFound = cluster.Errorf(cluster.CodeNotFound, "not found in the history of finished batch jobs")

func unavailable(err error) error {
	if err == nil {
		return nil
	}
	return cluster.Errorf(cluster.CodeUnavailable, "the history of jobs is unavailable: %v", err)
}

// maxResult limits the first line of a run's object, in bytes.
const maxResult = 8 << 10

// encode returns the object for a Run or for allocLogs. A run's first line is its summary, so that a list need not
// read the rest.
func encode(v any) ([]byte, error) {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	var err error
	if run, ok := v.(*Run); ok {
		err = e.Encode(summarize(run.Job, run.JobResult))
	}
	err = cmp.Or(err, e.Encode(v))
	return b.Bytes(), err
}

// read decodes an object into a Run or allocLogs, or the start of a run's object into an apitype.Run.
func (s *Service) read(ctx context.Context, dir string, e entry, v any) (err error) {
	var data []byte
	key := dir + "/" + e.name()
	if _, onlyResult := v.(*apitype.Run); onlyResult {
		data, err = s.cfg.Objects.GetStart(ctx, key, maxResult)
		data, _, _ = bytes.Cut(data, []byte("\n"))
	} else if data, err = s.cfg.Objects.Get(ctx, key); e.kind == kindRun {
		_, data, _ = bytes.Cut(data, []byte("\n"))
	}
	if errors.Is(err, blob.ErrNotFound) {
		return ErrNotFound
	}
	if err == nil {
		err = json.Unmarshal(data, v)
	}
	return unavailable(err)
}

// Get returns a stored run of a job. The newest has the index 0.
func (s *Service) Get(ctx context.Context, job cluster.JobKey, index int) (*Run, error) {
	dir, runs, err := s.find(ctx, job, kindRun)
	if err != nil {
		return nil, err
	}
	if index >= len(runs) {
		return nil, ErrNotFound
	}
	run := new(Run)
	return run, s.read(ctx, dir, runs[index], run)
}

// List returns the last results of a namespace's newest jobs, except for the jobs with the given IDs.
func (s *Service) List(ctx context.Context, namespace string, except []string) ([]apitype.Run, error) {
	dir, entries, err := s.open(ctx, namespace)
	if err != nil {
		return nil, err
	}
	skip := map[string]bool{}
	for _, id := range except {
		skip[jobHash(id)] = true
	}
	var runs []entry
	for _, e := range entries {
		if e.kind == kindRun && !skip[e.job] && len(runs) < maxListed {
			skip[e.job] = true
			runs = append(runs, e)
		}
	}

	results := make([]apitype.Run, len(runs))
	var g errgroup.Group
	g.SetLimit(parallel)
	for i, e := range runs {
		g.Go(func() error {
			if err := s.read(ctx, dir, e, &results[i]); !errors.Is(err, ErrNotFound) {
				return err
			}
			return nil // deleted since the listing
		})
	}
	err = g.Wait()
	return slices.DeleteFunc(results, func(r apitype.Run) bool { return r.ID == "" }), err
}

// UsageStream names the record of a run's use of resources, which is stored like a log of its task.
const UsageStream = "usage"

// allocLogs holds the ends of an allocation's logs, by logKey.
type allocLogs map[string][]byte

func logKey(task, stream string) string { return task + "." + stream }

// Log returns the stored end of a task's "stdout" or "stderr".
func (s *Service) Log(ctx context.Context, job cluster.JobKey, allocID, task, stream string) ([]byte, error) {
	dir, entries, err := s.find(ctx, job, kindLogs)
	if err != nil {
		return nil, err
	}
	var logs allocLogs
	if i := slices.IndexFunc(entries, func(e entry) bool { return e.id == allocID }); i >= 0 {
		err = s.read(ctx, dir, entries[i], &logs)
	}
	data, ok := logs[logKey(task, stream)]
	if !ok {
		return nil, cmp.Or(err, error(ErrNotFound))
	}
	return data, nil
}

// Delete deletes a job's runs and logs. It leaves a marker, which keeps the state and the backup from restoring them.
func (s *Service) Delete(ctx context.Context, job cluster.JobKey) error {
	dir, entries, err := s.open(ctx, job.Namespace)
	if err != nil {
		return err
	}
	marker := entry{expires: expiry(time.Now()), job: jobHash(job.ID), id: "all", kind: kindDeletion}
	entries = slices.DeleteFunc(entries, func(e entry) bool { return e.job != marker.job || e.kind == kindDeletion })
	if len(entries) == 0 {
		return ErrNotFound
	}
	marker.expires = max(marker.expires, entries[0].expires) // the clocks of servers differ
	defer s.markChanged(dir)

	// On a full disk, the marker may fit only after the deletion.
	mark := func() error { return s.cfg.Objects.Put(ctx, dir+"/"+marker.name(), nil) }
	unmarked := mark()
	for _, e := range entries {
		err = cmp.Or(err, s.cfg.Objects.Delete(ctx, dir+"/"+e.name()))
	}
	if unmarked != nil {
		err = cmp.Or(err, mark())
	}
	return unavailable(err)
}
