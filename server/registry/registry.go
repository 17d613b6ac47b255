// Package registry implements model pushes. It stores the uploaded file (the artifact), checks that a node can load it,
// and records the version in the replicated state. Models with more than one file are pushed as a directory; see
// [Registry.PushDir]. Weights for other servers are stored unchecked; see [Registry.PushFiles].
//
// An artifact is durable before any version refers to it. A model that fails its check is not recorded, and its
// artifacts are deleted. If servers share the blob store, or if it had the same file before, deletion waits for Sweep.
// Servers never load a model.
package registry

import (
	"context"
	"errors"
	"io"
	"iter"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/server/ownership"
)

// DefaultMaxModel is the default size limit for the files of a version, in bytes.
const DefaultMaxModel = 1 << 40

// DefaultMaxPushes is the default limit on concurrent pushes per server.
const DefaultMaxPushes = 8

// Store is the part of the replicated store that the registry uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
}

// Blobs is the part of [blob.Store] that the registry uses.
type Blobs interface {
	PutAfter(ctx context.Context, r io.Reader, limit int64, prepare func(blob.Digest) error) (blob.Digest, int64, error)
	Open(ctx context.Context, d blob.Digest, offset int64) (io.ReadCloser, int64, error)
	Stat(ctx context.Context, d blob.Digest) (blob.Info, error)
	Delete(ctx context.Context, d blob.Digest) error
	List(ctx context.Context) iter.Seq2[blob.Info, error]
	Shared() bool
	Fits(size int64) error
}

// Checker loads a model in a sandboxed process on a node and returns its platform, inputs, outputs and properties.
// Error messages are a single sentence.
type Checker interface {
	CheckModel(ctx context.Context, m *cluster.ModelRef) (*cluster.ModelVersion, error)
}

// Config configures a Registry. If zero, MaxModel and MaxPushes default to DefaultMaxModel and DefaultMaxPushes.
type Config struct {
	Store     Store
	Blobs     Blobs
	Receipts  *blob.Objects // of uploads, shared by all servers; needed for folders and budgets
	Checker   Checker
	MaxModel  int64
	MaxPushes int
	Logger    *slog.Logger
	Backup    Backup // may be nil
	// MayDelete reports whether the state is current and owns the blob store. If it is nil, the state always does.
	MayDelete func(context.Context) bool

	// The files of a deleted version stay for KeepDeleted, and until every restore point is later than the deletion.
	KeepDeleted   time.Duration
	RestorePoints []RestorePoint
}

// RestorePoint returns the time of the oldest state that can be restored from one place.
type RestorePoint func(context.Context) (time.Time, error)

// Backup keeps copies of artifacts in another region.
type Backup interface {
	// BeforeRecord is called before a version is recorded or reported as pushed. An error fails the push.
	BeforeRecord(ctx context.Context, v *cluster.ModelVersion) error
	// Restore copies an artifact into the blob store. It returns blob.ErrNotFound if there is no copy.
	Restore(ctx context.Context, d blob.Digest) error
	// Forget deletes the copy of an artifact, if there is one.
	Forget(ctx context.Context, d blob.Digest) error
}

// Registry stores models and serves their artifacts.
type Registry struct {
	cfg   Config
	slots *semaphore.Weighted

	// An artifact is never in both pending and deleting. The lock is not held during I/O.
	mu       sync.Mutex
	pending  map[blob.Digest]int           // number of holds on each artifact; a hold prevents deletion during a push
	deleting map[blob.Digest]chan struct{} // artifacts that may be being deleted; the channel is closed afterward
	fresh    map[blob.Digest]bool          // held artifacts that are new to the store, and that no upload leaves there
	queues   map[string]*queue             // by namespace
	inDoubt  time.Time                     // time of the last write with an unknown outcome

	unused unusedList // owned by Sweep
}

// New returns a Registry.
func New(cfg Config) *Registry {
	if cfg.MaxModel == 0 {
		cfg.MaxModel = DefaultMaxModel
	}
	if cfg.MaxPushes == 0 {
		cfg.MaxPushes = DefaultMaxPushes
	}
	return &Registry{
		cfg:      cfg,
		slots:    semaphore.NewWeighted(int64(cfg.MaxPushes)),
		queues:   map[string]*queue{},
		pending:  map[blob.Digest]int{},
		deleting: map[blob.Digest]chan struct{}{},
		fresh:    map[blob.Digest]bool{},
	}
}

// Push stores an ONNX file as the next version of a model. If the model does not exist, Push creates it in namespace.
// The origin identifies the workload that produced the file and may be nil. Pushing identical content again returns
// the existing version.
//
// Push changes nothing if:
//   - the body exceeds the size limit or the namespace's budget (CodeTooLarge)
//   - the body is not a model that a node can load (CodeInvalid)
//   - no node is available to check the model (CodeUnavailable)
//   - the origin is unknown (CodeNotFound)
func (r *Registry) Push(
	ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, body io.Reader,
) (*cluster.ModelVersion, error) {
	done, err := r.startPush(ctx, name, namespace)
	if err != nil {
		return nil, err
	}
	defer done()
	b, err := r.budgetOf(ctx, name, namespace)
	if err != nil {
		return nil, err
	}
	digest, size, err := r.putWithin(ctx, b, body, r.cfg.MaxModel)
	if err != nil {
		return nil, err
	}
	defer r.release(digest)
	if size == 0 {
		return nil, cluster.Errorf(cluster.CodeInvalid, "the model file is empty")
	}
	return r.record(ctx, &cluster.ModelVersion{Model: name, Digest: digest.String(), Size: size, Origin: origin},
		namespace, description)
}

// put stores an artifact, subject to the given size limit in bytes. It takes a hold on the artifact, which prevents
// deletion until the caller calls r.release.
func (r *Registry) put(ctx context.Context, body io.Reader, limit int64) (blob.Digest, int64, error) {
	return r.putCharged(ctx, new(budget), body, limit)
}

// putHeld takes a hold on an artifact and then stores it, so that no deletion can come in between.
func (r *Registry) putHeld(ctx context.Context, body io.Reader, limit int64) (blob.Digest, int64, error) {
	var held *blob.Digest
	digest, size, err := r.cfg.Blobs.PutAfter(ctx, body, limit, func(d blob.Digest) error {
		first, err := r.hold(ctx, d)
		if err != nil {
			return err
		}
		held = &d
		if !first || r.cfg.Blobs.Shared() {
			return nil
		}
		if _, err := r.cfg.Blobs.Stat(ctx, d); !errors.Is(err, blob.ErrNotFound) {
			r.keep(d) // it belongs to another upload, or to a state that this server does not know
		}
		return nil
	})
	if err != nil && held != nil {
		r.release(*held)
	}
	return digest, size, err
}

// storeError explains an error of the blob store.
func (r *Registry) storeError(err error) error {
	switch {
	case errors.Is(err, ownership.ErrForeignStore):
		return err
	case errors.Is(err, blob.ErrTooLarge):
		return cluster.Errorf(cluster.CodeTooLarge,
			"the model exceeds the limit of %d bytes: raise the server's --max-model-bytes", r.cfg.MaxModel)
	case errors.Is(err, blob.ErrNoSpace):
		r.cfg.Logger.Warn("not enough disk space to store a model", "error", err)
		return cluster.Errorf(cluster.CodeUnavailable,
			"the disk of the server's model store is full: nothing was stored; free some space and try again")
	}
	return cluster.Errorf(cluster.CodeUnavailable, "the model could not be stored: %v", err)
}

// check loads v on a node and fills in v's metadata. The caller must have a hold on each of v's artifacts; see r.put.
func (r *Registry) check(ctx context.Context, v *cluster.ModelVersion) error {
	if v.Platform == cluster.PlatformFiles {
		return nil
	}
	ref := &cluster.ModelRef{Name: v.Model}
	ref.Pin(v)
	read, err := r.cfg.Checker.CheckModel(ctx, ref)
	if err != nil {
		return err
	}
	v.Platform = read.Platform
	v.Inputs = read.Inputs
	v.Outputs = read.Outputs
	v.Properties = read.Properties
	return nil
}

type submitterKey struct{}

// WithSubmitter returns a context whose pushes record name as their version's submitter.
func WithSubmitter(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, submitterKey{}, name)
}

// record checks v on a node and adds v to the state. The caller must have a hold on each of v's artifacts; see r.put.
func (r *Registry) record(
	ctx context.Context, v *cluster.ModelVersion, namespace, description string,
) (*cluster.ModelVersion, error) {
	if known := r.cfg.Store.State().Snapshot().VersionByDigest(v.Model, v.Digest); known != nil {
		return known, r.backUp(ctx, known)
	}
	if err := r.check(ctx, v); err != nil {
		return nil, err
	}
	if err := r.backUp(ctx, v); err != nil {
		return nil, err
	}
	v.Submitter, _ = ctx.Value(submitterKey{}).(string)
	cmd := &state.CreateModelVersion{Version: v, Namespace: namespace, Description: description}
	res, err := r.apply(ctx, cmd)
	if err != nil {
		return nil, err
	}
	recorded := r.cfg.Store.State().Snapshot().ModelVersion(nil, v.Model, res.Version)
	if recorded == nil {
		return nil, cluster.Errorf(cluster.CodeInternal, "version %d of model %q is not in the state after it was recorded",
			res.Version, v.Model)
	}
	r.cfg.Logger.Info("model version recorded", "model", v.Model, "version", recorded.Version, "digest", recorded.Digest,
		"bytes", recorded.Size)
	return recorded, nil
}

// backUp passes v to the backup, if there is one. The caller must have a hold on each of v's artifacts.
func (r *Registry) backUp(ctx context.Context, v *cluster.ModelVersion) error {
	if r.cfg.Backup == nil {
		return nil
	}
	if err := r.cfg.Backup.BeforeRecord(ctx, v); err != nil {
		return cluster.Errorf(cluster.CodeUnavailable,
			"the model could not be copied to the backup, which --backup-mode sync requires: %v", err)
	}
	return nil
}

// Open opens an artifact for reading at the given offset. It also returns the artifact's total size. The artifact
// must belong to a version that is recorded or is being checked. If the blob store lacks it, Open restores it from the
// backup.
func (r *Registry) Open(ctx context.Context, digest string, offset int64) (io.ReadCloser, int64, error) {
	d, err := blob.ParseDigest(digest)
	if err != nil {
		return nil, 0, cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	rc, size, err := r.cfg.Blobs.Open(ctx, d, offset)
	if errors.Is(err, blob.ErrNotFound) && r.cfg.Backup != nil && r.recorded(digest) {
		if err = r.cfg.Backup.Restore(ctx, d); err == nil {
			rc, size, err = r.cfg.Blobs.Open(ctx, d, offset)
		}
	}
	switch {
	case errors.Is(err, blob.ErrNotFound):
		return nil, 0, cluster.Errorf(cluster.CodeNotFound, "no artifact %s", digest)
	case errors.Is(err, blob.ErrRange):
		return nil, 0, cluster.Errorf(cluster.CodeInvalid, "offset %d is outside artifact %s", offset, digest)
	}
	return rc, size, err
}

// apply commits a command that refers to newly stored artifacts. If the state machine rejects the command, it has
// definitely failed. After any other error, the command may still commit later. In that case apply sets r.inDoubt, so
// that r.release keeps the artifacts.
func (r *Registry) apply(ctx context.Context, cmd state.Command) (state.Result, error) {
	res, err := r.cfg.Store.Apply(ctx, cmd)
	if err != nil && res.Err == nil {
		r.mu.Lock()
		r.inDoubt = time.Now()
		r.mu.Unlock()
	}
	return res, err
}
