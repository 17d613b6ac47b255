// Package checkpoints keeps the data of checkpoints in the region's object storage. Nodes reach that storage only
// through a Service or the links that it signs. It confines each allocation to its own checkpoint set, and lets it
// read the inputs that its job names. Users upload folders of code and data to the same storage.
package checkpoints

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/ownership"
)

// maxTransfers limits the objects that a server reads or writes at a time.
const maxTransfers = 32

// maxDecodes limits the uploaded manifests that a server decodes at a time.
const maxDecodes = 2

// Store is the part of the replicated store that this package uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
	IsLeader() bool
}

// Config configures a Service.
type Config struct {
	Store   Store
	Objects *blob.Objects // nil if the server has no object storage
	Links   *blob.Links   // nil if nodes cannot use Objects directly
	// Backup reads an object from the region's backup. It is nil if there is none.
	Backup     func(ctx context.Context, key string) ([]byte, error)
	Logger     *slog.Logger
	Panics     *panics.Guard // may be nil
	Registerer prometheus.Registerer
}

// A Service stores and reads checkpoints. It is safe for concurrent use.
type Service struct {
	cfg       Config
	transfers chan struct{} // semaphore
	decodes   chan struct{} // semaphore
	writing   atomic.Int64  // bytes in the writes that are in progress
	accounts  sync.Map      // *account by namespace
	checks    sync.Map      // *semaphore.Weighted by namespace; see checkStoredManifest
	bytes     *prometheus.CounterVec
	failures  prometheus.Counter

	// Run owns the following fields.
	timeline  string                          // of the state that the others describe
	swept     map[string]cleanDir             // the directories that have no garbage
	rechecked time.Time                       // when the directories of folders were last all swept
	unused    map[string]map[string]time.Time // when each unneeded object was first seen, by directory and name
}

// New returns a Service. It deletes nothing until Run is called.
func New(cfg Config) *Service {
	s := &Service{
		cfg: cfg, transfers: make(chan struct{}, maxTransfers), decodes: make(chan struct{}, maxDecodes),
		bytes: metric.CheckpointTransferred.Vec(), failures: metric.CheckpointStorageErrors.New(),
	}
	cfg.Registerer.MustRegister(s.bytes, s.failures, collector{cfg.Store})
	return s
}

var errNoStorage = cluster.Errorf(cluster.CodeInvalid,
	"this server has no storage for checkpoints: start all servers with --blobs")

// Serve answers a request of the node that runs allocation a, and returns the data of the reply or a link.
func (s *Service) Serve(
	ctx context.Context, a *cluster.Allocation, req *pb.CheckpointRequest,
) ([]byte, *blob.Link, error) {
	snap := s.cfg.Store.State().Snapshot()
	g := snap.CheckpointGroup(a)
	if g == nil {
		return nil, nil, cluster.Errorf(cluster.CodeForbidden, "allocation %s has no checkpoints", a.ID)
	}
	if s.cfg.Objects == nil {
		return nil, nil, errNoStorage
	}
	key, rank, _ := cluster.CheckpointKeyOf(a, g)
	set := snap.CheckpointSet(key)

	var report cluster.CheckpointReport
	if len(req.Report) > 0 {
		if err := cluster.UnmarshalReport(req.Report, &report); err != nil {
			return nil, nil, cluster.Errorf(cluster.CodeInvalid, "decode the report: %v", err)
		}
	}
	if report.Open {
		if rejected := snap.CheckOpen(set, a); rejected != nil { // keeps the retries out of the log
			return nil, nil, rejected
		}
	} else if set == nil || rank < 0 || rank >= len(set.Writers) || set.Writers[rank].AllocID != a.ID {
		return nil, nil, state.ErrReplaced
	}

	switch {
	case req.Input != "":
		return s.serveInput(ctx, snap, a.Namespace, g, req)
	case req.Get != "":
		return s.read(ctx, key, req)
	case req.Offer != nil:
		link, err := s.acceptOffer(ctx, key, g, req.Offer)
		return nil, link, err
	case req.Put != "":
		return nil, nil, s.putPack(ctx, key, g, req.Put, req.Data)
	case len(req.Report) > 0:
		if add := report.Add; !report.Open && add != nil && add.Manifest != "" && !set.Holds(add.Manifest) {
			if err := s.putManifest(ctx, key, add, req.Data); err != nil {
				return nil, nil, err
			}
		}
		if _, err := s.cfg.Store.Apply(ctx, &state.ReportCheckpoint{AllocID: a.ID, Report: report}); err != nil {
			return nil, nil, err
		}
		if set = s.cfg.Store.State().Snapshot().CheckpointSet(key); set == nil {
			return nil, nil, state.ErrReplaced
		}
	}
	if set.ModifyIndex == req.Known {
		return nil, nil, nil
	}
	sent := *set
	sent.Timeline = snap.Timeline(nil)
	return cluster.Marshal(&sent), nil, nil
}

// transfer runs one request to the bucket. A failure has cluster.CodeUnavailable. Its text becomes a task event, so it
// names neither the bucket nor the object: tenants read those events, and only equal ones are merged.
func (s *Service) transfer(ctx context.Context, do func() error) error {
	select {
	case s.transfers <- struct{}{}:
		defer func() { <-s.transfers }()
	case <-ctx.Done():
		return ctx.Err()
	}
	err := do()
	switch {
	case err == nil, errors.Is(err, ownership.ErrForeignStore):
		return err
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, blob.ErrNotFound):
		return cluster.Errorf(cluster.CodeNotFound, "the object is missing from the servers' storage")
	}

	s.failures.Inc()
	s.cfg.Logger.Warn("cannot use the storage for checkpoints", "error", err)
	if errors.Is(err, blob.ErrNoSpace) {
		return cluster.Errorf(cluster.CodeUnavailable, "the servers' storage (--blobs) is full")
	}
	return cluster.Errorf(cluster.CodeUnavailable, "the servers cannot use their storage (--blobs); their log says why")
}

// Get reads an object of a set. After the loss of a site, it first copies the object from the backup. The
// caller may pass the data to bufpool.Put.
func (s *Service) Get(ctx context.Context, key cluster.CheckpointKey, name string) (data []byte, err error) {
	if s.cfg.Objects == nil {
		return nil, errNoStorage
	}
	id, ok := tree.UploadOf(name)
	if !ok {
		return nil, cluster.Errorf(cluster.CodeInvalid, "%.40q is not the name of an object", name)
	}
	object := key.Dir() + "/" + name
	err = s.transfer(ctx, func() (err error) {
		var buffer []byte
		if isPack := id != name; isPack {
			buffer = bufpool.Get()
		}
		data, err = s.cfg.Objects.GetInto(ctx, object, buffer)
		if errors.Is(err, blob.ErrNotFound) && s.cfg.Backup != nil {
			if data, err = s.cfg.Backup(ctx, object); err == nil {
				err = s.write(ctx, object, data)
			}
			if errors.Is(err, blob.ErrExists) || errors.Is(err, blob.ErrNoSpace) || errors.Is(err, ownership.ErrForeignStore) {
				return nil // the data is complete, and the backup can be read again
			}
		}
		return err
	})
	s.bytes.WithLabelValues("restore").Add(float64(len(data)))
	return data, err
}

// create writes an object, but never replaces one. Names are random, so one that exists is from a repeated request.
func (s *Service) create(ctx context.Context, key cluster.CheckpointKey, name string, data []byte) error {
	if err := s.charge(ctx, key, name, max(int64(len(data)), minObjectBytes)); err != nil {
		return err
	}
	return s.transfer(ctx, func() error {
		err := s.write(ctx, key.Dir()+"/"+name, data)
		if err == nil {
			s.bytes.WithLabelValues("upload").Add(float64(len(data)))
		}
		if errors.Is(err, blob.ErrExists) {
			return nil
		}
		return err
	})
}

// write creates an object, unless that would take the reserve of a disk that Raft's log may share.
func (s *Service) write(ctx context.Context, object string, data []byte) error {
	size := int64(len(data))
	defer s.writing.Add(-size)
	if err := s.cfg.Objects.Fits(s.writing.Add(size)); err != nil {
		return err
	}
	return s.cfg.Objects.Create(ctx, object, data)
}

func (s *Service) putPack(
	ctx context.Context, key cluster.CheckpointKey, g *cluster.TaskGroup, name string, data []byte,
) error {
	if err := checkPack(g, name, int64(len(data))); err != nil {
		return err
	}
	return s.create(ctx, key, name, data)
}

// checkPack returns an error unless a task of the group may store a pack with this name and size.
func checkPack(g *cluster.TaskGroup, name string, size int64) error {
	id, ok := tree.UploadOf(name)
	number, err := strconv.Atoi(strings.TrimPrefix(name, id+"-"))
	if !ok || id == name || err != nil || size > tree.PackBytes {
		return cluster.Errorf(cluster.CodeInvalid, "%.40q is not a pack", name)
	}
	if limit := g.DiskLimit() >> 20; int64(number) > limit { // two packs in a row hold more than 2 MiB
		return cluster.Errorf(cluster.CodeTooLarge, "it is larger than the ephemeral_disk of %d MiB", limit)
	}
	return nil
}

// putManifest stores the manifest of a part, if the bucket has all of its packs.
func (s *Service) putManifest(
	ctx context.Context, key cluster.CheckpointKey, part *cluster.CheckpointPart, data []byte,
) error {
	sizes, err := s.objectSizes(ctx, key)
	if err != nil {
		return err
	}
	if err := s.checkManifest(ctx, part, data, sizes); err != nil {
		return err
	}
	return s.create(ctx, key, part.Manifest, data)
}

// objectSizes lists the objects of a set.
func (s *Service) objectSizes(ctx context.Context, key cluster.CheckpointKey) (map[string]int64, error) {
	sizes := map[string]int64{}
	err := s.transfer(ctx, func() error {
		objects, err := s.cfg.Objects.List(ctx, key.Dir())
		for _, o := range objects {
			sizes[o.Name] = o.Size
		}
		return err
	})
	return sizes, err
}

// checkManifest checks that a manifest is that of a part, and that its packs are among the listed objects. It sets
// part.Held, in which a pack counts in full however little of it the files use.
func (s *Service) checkManifest(
	ctx context.Context, part *cluster.CheckpointPart, data []byte, sizes map[string]int64,
) error {
	select {
	case s.decodes <- struct{}{}:
		defer func() { <-s.decodes }()
	case <-ctx.Done():
		return ctx.Err()
	}

	m, err := tree.ParseManifest(*part, data)
	if id, ok := tree.UploadOf(part.Manifest); err != nil || !ok || id != part.Manifest {
		return cluster.Errorf(cluster.CodeInvalid, "manifest %.40q is malformed", part.Manifest)
	}

	part.Held = max(int64(len(data)), minObjectBytes)
	for _, p := range m.Packs {
		size, stored := sizes[p.Name] // a missing pack could be uploaded later, with any size
		if !stored || size != int64(p.Size) {
			return missingObject(p.Name)
		}
		part.Held += max(size, minObjectBytes)
	}
	return nil
}

func missingObject(name string) error {
	return cluster.Errorf(cluster.CodeConflict, "object %.40s is missing from the bucket, or has the wrong size", name)
}
