// Package ownership decides whether a region's state may delete from the store of models and checkpoints, or add to it.
//
// A state that lacks a file is no evidence that the file is unused: the state may be empty, older than the store, or
// that of another region. The store therefore holds a claim, which names a history of the state and how far it had
// come. Only that history, and a promotion that continues it, may delete. Any other state takes the store over if it
// refers to all files, because nothing can then be lost. Otherwise it waits for an operator; see [Guard.Adopt].
//
// A state that has fallen behind its own history, as after a disk was rolled back, would catch up with the claim over
// time. The first server to notice therefore revokes the claim.
//
// Any state of the region that holds the claim may write. Another region may not, because the owner would delete its
// files; see [Guard.CheckWrite].
package ownership

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	claimKey = "claim"
	// revokedKey holds the ID of a revoked claim. It is a separate object, so that it cannot overwrite a newer claim.
	revokedKey = "revoked"

	// pollInterval is how far the claim may lag behind the state.
	pollInterval = 2 * time.Second
	// retryInterval replaces pollInterval while the state may not delete, because each check then lists the store.
	retryInterval = time.Minute
	warnInterval  = time.Hour
	// verifyTimeout limits how long Verify holds up a write.
	verifyTimeout = 5 * time.Second
)

// A claim names the state that owns a store.
type claim struct {
	ID       string // random; "" if the store has no claim
	Cluster  string
	Timeline string // see state.Snapshot.Timeline
	Index    uint64 // see progress
	Keys     string `json:",omitempty"` // see keysOf
}

// progress returns the log index of the last change to the records that refer to files.
func progress(snap *state.Snapshot) uint64 {
	return snap.Index(nil, state.TableModelVersions, state.TableRetiredArtifacts, state.TableCheckpoints)
}

// Store is the part of the replicated store that this package uses.
type Store interface {
	State() *state.State
	IsLeader() bool
}

// Config configures a Guard. All fields are required, except for Precedes.
type Config struct {
	Store Store
	// Sync returns nil once the state has all committed changes, unless another site may have been promoted.
	Sync func(context.Context) error
	// Precedes reports whether promotions lead from the cluster with the given ID to the current one.
	Precedes func(ctx context.Context, clusterID string, current *cluster.ClusterMeta) (bool, error)

	Claims      *blob.Objects // a directory of the store that only the Guard uses
	Models      *blob.Store
	Checkpoints *blob.Objects
	Logger      *slog.Logger
}

// A Guard keeps the claim of a store. Every server has one, but only the leader's advances the claim. It is safe for
// concurrent use.
type Guard struct {
	cfg Config

	mu       sync.Mutex // not held during I/O
	verified bool       // the state has been compared with the claim
	revoked  string     // ID of a claim that this server has revoked; the store may not know yet
	warned   time.Time
	verdict  verdict
}

// New returns a Guard.
func New(cfg Config) *Guard { return &Guard{cfg: cfg} }

// Run keeps the claim current while this server is the leader, until ctx is done.
func (g *Guard) Run(ctx context.Context) error {
	var checked claim
	var retry time.Time // zero if the last check succeeded
	for ok := true; ok; ok = sleep.For(ctx, pollInterval) {
		snap := g.cfg.Store.State().Snapshot()
		now := claim{Timeline: snap.Timeline(nil), Index: progress(snap), Keys: keysOf("", snap)}
		due := now != checked
		if !retry.IsZero() {
			due = now.Timeline != checked.Timeline || time.Now().After(retry)
		}
		if !due || !g.cfg.Store.IsLeader() {
			continue
		}

		checked = now
		retry = time.Time{}
		if !g.MayDelete(ctx) {
			retry = time.Now().Add(retryInterval)
		}
	}
	return nil
}

// MayDelete reports whether the state is current and owns the store. It logs what an operator needs to know.
func (g *Guard) MayDelete(ctx context.Context) bool {
	problem, err := g.Check(ctx)
	if problem == "" && err == nil {
		return true
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case ctx.Err() != nil || errors.Is(err, errNotCurrent):
	case err != nil:
		g.cfg.Logger.Warn("cannot check which state the blob store belongs to; deleting nothing", "error", err)
	case time.Since(g.warned) > warnInterval:
		g.warned = time.Now()
		g.cfg.Logger.Warn("the state does not own the blob store", "problem", problem)
	}
	return false
}

// Check returns "" if the state may delete files. Otherwise it explains why not, and what an operator can do.
func (g *Guard) Check(ctx context.Context) (problem string, err error) {
	c, snap, owns, err := g.compare(ctx)
	if err != nil {
		return "", err
	}
	if !owns {
		if problem, err = g.objection(ctx, c, snap); problem != "" || err != nil {
			return problem, err
		}
		c = claim{ID: rand.Text()}
	}

	if next := claimOf(c, snap); next != c && g.cfg.Store.IsLeader() {
		// The disk may be full, and then only deleting makes room.
		if err := g.put(ctx, next); !errors.Is(err, blob.ErrNoSpace) {
			return "", err
		}
	}
	return "", nil
}

// Verify compares the state with the claim, unless this server has done so before. Call it before a write that refers
// to files, because that write could hide that the state has fallen behind. A failure does not stop the write.
func (g *Guard) Verify(ctx context.Context) {
	g.mu.Lock()
	verified := g.verified
	g.mu.Unlock()
	if verified {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	if _, _, _, err := g.compare(ctx); err != nil {
		g.cfg.Logger.Debug("cannot compare the state with the blob store", "error", err)
	}
}

// Adopt makes the current state the owner of the store. The files that it does not refer to are then deleted, after
// their usual grace periods.
func (g *Guard) Adopt(ctx context.Context) error {
	snap, err := g.current(ctx)
	if err != nil {
		return err
	}
	if err := g.put(ctx, claimOf(claim{ID: rand.Text()}, snap)); err != nil {
		return err
	}
	g.cfg.Logger.Info("an operator has given the blob store to the current state")
	return nil
}

var errNotCurrent = errors.New("this server's state may be out of date")

// current returns a state that has a cluster ID and all committed changes.
func (g *Guard) current(ctx context.Context) (*state.Snapshot, error) {
	if err := g.cfg.Sync(ctx); err != nil {
		return nil, fmt.Errorf("%w: %w", errNotCurrent, err)
	}
	snap := g.cfg.Store.State().Snapshot()
	if snap.ClusterMeta(nil) == nil {
		return nil, errNotCurrent
	}
	return snap, nil
}

// compare reads the claim and then the state, so that an owner's state is never behind the claim. It revokes a claim
// whose cluster has lost changes.
func (g *Guard) compare(ctx context.Context) (c claim, snap *state.Snapshot, owns bool, err error) {
	c, revoked, err := g.read(ctx)
	if err != nil {
		return c, nil, false, err
	}
	if snap, err = g.current(ctx); err != nil {
		return c, nil, false, err
	}
	meta := snap.ClusterMeta(nil)
	behind := c.Cluster == meta.ClusterID && (c.Timeline != snap.Timeline(nil) || progress(snap) < c.Index)

	g.mu.Lock()
	if behind {
		g.revoked = c.ID
	}
	behind = c.ID != "" && g.revoked == c.ID
	g.verified = true
	g.mu.Unlock()

	switch {
	case c.ID == "" || revoked:
	case behind:
		err = g.cfg.Claims.Put(ctx, revokedKey, []byte(c.ID))
	case c.Cluster == meta.ClusterID:
		owns = true
	case g.cfg.Precedes != nil && !restored(meta):
		owns, err = g.cfg.Precedes(ctx, c.Cluster, meta)
	}
	return c, snap, owns, err
}

// restored reports whether a snapshot was restored since the cluster was formed or promoted.
func restored(meta *cluster.ClusterMeta) bool { return meta.ModifyIndex != meta.CreateIndex }

// objection returns "" if a state that does not own the store may take it over, and otherwise the reason.
func (g *Guard) objection(ctx context.Context, c claim, snap *state.Snapshot) (string, error) {
	u, err := g.findUnknown(ctx, snap)
	if err != nil || u.models+u.checkpoints == 0 {
		return "", err
	}

	// A store has no claim if an older release wrote it, or if a standby filled it from the backup.
	meta := snap.ClusterMeta(nil)
	ownFiles := meta.Epoch > 0 || u.oldest.UnixNano() > meta.CreateTime
	if c.ID == "" && ownFiles && !restored(meta) {
		return "", nil
	}

	owner := "another state"
	if c.Cluster == meta.ClusterID {
		owner = "a later state of this region"
	}
	verbs := "delete"
	if isForeign(c, snap) {
		verbs = "store and delete"
	}
	return fmt.Sprintf("the servers %s no models or checkpoints, because their store (--blobs) was written by %s: "+
		"it has %s and %s that the current state does not know; restore the newest snapshot, correct --blobs, "+
		"or give up those files with `rxvision server adopt-blobs --yes`",
		verbs, owner, errtext.Count(u.models, "model file"), errtext.Count(u.checkpoints, "checkpoint")), nil
}

// claimOf returns the claim with which a state continues an earlier one.
func claimOf(earlier claim, snap *state.Snapshot) claim {
	return claim{
		ID: earlier.ID, Cluster: snap.ClusterMeta(nil).ClusterID, Timeline: snap.Timeline(nil), Index: progress(snap),
		Keys: keysOf(earlier.Keys, snap),
	}
}

// read returns the store's claim, and whether it is revoked. A malformed claim counts as a revoked one.
func (g *Guard) read(ctx context.Context) (c claim, revoked bool, err error) {
	data, err := g.cfg.Claims.Get(ctx, claimKey)
	if errors.Is(err, blob.ErrNotFound) {
		return c, false, nil
	}
	if err != nil {
		return c, false, err
	}
	if valid := json.Unmarshal(data, &c) == nil && c.ID != ""; !valid {
		return claim{ID: "malformed"}, true, nil
	}

	id, err := g.cfg.Claims.Get(ctx, revokedKey)
	if errors.Is(err, blob.ErrNotFound) {
		return c, false, nil
	}
	return c, string(id) == c.ID, err
}

// Owner returns the ID of the cluster that has claimed a store, or "". See Config.Claims for the argument.
func Owner(ctx context.Context, claims *blob.Objects) (string, error) {
	c, _, err := New(Config{Claims: claims}).read(ctx)
	return c.Cluster, err
}

func (g *Guard) put(ctx context.Context, c claim) error {
	data, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return g.cfg.Claims.Put(ctx, claimKey, data)
}
