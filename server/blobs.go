package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/raftstore"
	"github.com/rxvision/rxvision/server/fleet"
	"github.com/rxvision/rxvision/server/ownership"
	"github.com/rxvision/rxvision/server/registry"
)

// openBlobs opens the artifact store. A region with several servers needs a shared store. If no shared store is
// configured, openBlobs returns nil and models cannot be pushed.
func (p *process) openBlobs(ctx context.Context) (*blob.Store, error) {
	c := p.conf
	at := c.Blobs
	if at == "" {
		if !c.single() {
			return nil, nil
		}
		dir, err := filepath.Abs(filepath.Join(c.DataDir, "blobs"))
		if err != nil {
			return nil, err
		}
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, err
		}
		at = "file://" + dir
	}
	blobs, err := blob.OpenStore(ctx, at, p.blobKeys)
	if err != nil {
		return nil, fmt.Errorf("--blobs: open the model store: %w", err)
	}
	if !c.single() && !blobs.Shared() {
		return nil, errors.Join(fmt.Errorf(
			"--blobs %s: all servers in a region must share one store; add ?shared=true if this directory is shared", at),
			blobs.Close())
	}
	return blobs, nil
}

func (a *active) newOwner() *ownership.Guard {
	conf := ownership.Config{
		Store: a.store, Sync: a.confirmLead, Claims: a.claims, Models: a.blobs, Checkpoints: a.checkpointData,
		Logger: a.log.With("part", "ownership"),
	}
	if a.backup != nil {
		conf.Precedes = a.backup.Precedes
	}
	return ownership.New(conf)
}

// mayDelete reports whether the state may delete what it does not refer to. See package ownership.
func (a *active) mayDelete(ctx context.Context) bool { return a.owner == nil || a.owner.MayDelete(ctx) }

// verifiedStore is the store for the parts whose commands refer to files.
type verifiedStore struct {
	*raftstore.Store
	owner *ownership.Guard // may be nil
}

func (s verifiedStore) Apply(ctx context.Context, cmd state.Command) (state.Result, error) {
	if s.owner != nil {
		s.owner.Verify(ctx)
	}
	if s.owner != nil && addsFiles(cmd) {
		if err := s.owner.ConfirmWrite(ctx); err != nil {
			return state.Result{}, err
		}
	}
	return s.Store.Apply(ctx, cmd)
}

// addsFiles reports whether a command acknowledges new files, or starts a task whose work would be lost without them.
func addsFiles(cmd state.Command) bool {
	switch c := cmd.(type) {
	case *state.CreateModelVersion, *state.PutFolder:
		return true
	case *state.ReportCheckpoint:
		return c.Report.Open || c.Report.Add != nil
	}
	return false
}

// noBlobs is the placeholder for a server without an artifact store.
type noBlobs struct{}

func (noBlobs) Open(_ context.Context, digest string, _ int64) (io.ReadCloser, int64, error) {
	return nil, 0, cluster.Errorf(cluster.CodeNotFound, "artifact %s: this server has no artifact store (--blobs)",
		digest)
}

// lateBlobs lets the fleet server refer to the registry, which is created later.
type lateBlobs struct{ fleet.Blobs }

// sweepInterval is how often the leader checks for unreferenced artifacts.
const sweepInterval = time.Hour

// sweep deletes unreferenced artifacts while this server is the leader. A follower must not sweep: it may not have
// applied the latest log entries, so it could delete an artifact that is in use.
func sweep(ctx context.Context, store *raftstore.Store, models *registry.Registry, log *slog.Logger) error {
	ticker := time.NewTicker(sweepInterval)
	defer ticker.Stop()
	changes := store.LeaderCh(ctx)
	isLeader := false
	open := true
	for {
		select {
		case isLeader, open = <-changes:
		case <-ticker.C:
		}
		if !open {
			return nil
		}
		if !isLeader {
			continue
		}
		if err := models.Sweep(ctx); err != nil && ctx.Err() == nil {
			log.Warn("failed to delete unreferenced model artifacts", "error", err)
		}
	}
}
