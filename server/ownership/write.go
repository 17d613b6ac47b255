package ownership

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// maxKeys limits the root keys that a claim remembers.
const maxKeys = 4 * cluster.MaxRootKeys

// ErrForeignStore refuses a write to the store of another region. Tenants read it, so it names no bucket.
var ErrForeignStore error = cluster.Errorf(cluster.CodeInvalid,
	"the servers' storage (--blobs) belongs to another region, which would delete the files: "+
		"have an operator correct --blobs, or see `rxvision server adopt-blobs`")

// A verdict is the last decision about writing.
type verdict struct {
	allowed           bool
	at                time.Time
	claimID, timeline string
}

// CheckWrite returns ErrForeignStore if the store belongs to another region. Call it before each write to the store.
// A permission may be a few seconds old.
func (g *Guard) CheckWrite(ctx context.Context) error {
	if last := g.lastVerdict(); last.allowed && time.Since(last.at) < pollInterval {
		return nil
	}
	return g.ConfirmWrite(ctx)
}

// ConfirmWrite is like CheckWrite, but always reads the claim. Call it before files are acknowledged, because another
// region can take over a store while it is empty. While the claim cannot be read, an earlier permission holds.
func (g *Guard) ConfirmWrite(ctx context.Context) error {
	err := g.decide(ctx)
	if err == nil || errors.Is(err, ErrForeignStore) {
		return err
	}
	if g.lastVerdict().allowed {
		return nil
	}
	g.cfg.Logger.Warn("cannot check which region the blob store belongs to; writing nothing", "error", err)
	return cluster.Errorf(cluster.CodeUnavailable, "the servers cannot use their storage (--blobs); their log says why")
}

func (g *Guard) lastVerdict() verdict {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.verdict
}

// decide reads the claim, and records a verdict.
func (g *Guard) decide(ctx context.Context) error {
	reading, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	c, _, err := g.read(reading)
	if err != nil {
		return err
	}
	snap := g.cfg.Store.State().Snapshot()
	next := verdict{allowed: !isForeign(c, snap), at: time.Now(), claimID: c.ID, timeline: snap.Timeline(nil)}

	if !next.allowed {
		// A refusal has listed the whole store, so it holds for a while.
		last := g.lastVerdict()
		sameCase := !last.allowed && last.claimID == next.claimID && last.timeline == next.timeline
		if sameCase && time.Since(last.at) < retryInterval {
			return ErrForeignStore
		}
		if next.allowed, err = g.takeOver(ctx); err != nil {
			next = verdict{} // no earlier permission holds
		}
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	g.verdict = next
	if err == nil && !next.allowed {
		return ErrForeignStore
	}
	return err
}

// takeOver claims a store that seems to be foreign, if nothing in it can be lost. It reports whether the state may
// write.
func (g *Guard) takeOver(ctx context.Context) (bool, error) {
	c, snap, owns, err := g.compare(ctx)
	if err != nil {
		return false, err
	}
	if owns || !isForeign(c, snap) {
		return true, nil
	}
	if problem, err := g.objection(ctx, c, snap); problem != "" || err != nil {
		return false, err
	}
	return true, g.put(ctx, claimOf(claim{ID: rand.Text()}, snap))
}

// isForeign reports whether a claim is that of another region. The cluster's ID changes when a snapshot is restored on
// new servers, but the root keys come with the snapshot.
func isForeign(c claim, snap *state.Snapshot) bool {
	meta := snap.ClusterMeta(nil)
	switch {
	case c.Cluster == "":
		return false
	case meta == nil:
		return true
	case c.Cluster == meta.ClusterID:
		return false
	case c.Keys == "": // 0.3.0 wrote the claim
		return !restored(meta)
	}
	return !slices.ContainsFunc(snap.RootKeys(nil), func(k *cluster.RootKey) bool {
		return strings.Contains(c.Keys, k.KeyID)
	})
}

// keysOf adds the IDs of a state's root keys to earlier ones, which old snapshots may have. Spaces separate the IDs.
func keysOf(earlier string, snap *state.Snapshot) string {
	ids := strings.Fields(earlier)
	for _, k := range snap.RootKeys(nil) {
		if !slices.Contains(ids, k.KeyID) {
			ids = append(ids, k.KeyID)
		}
	}
	return strings.Join(ids[max(len(ids)-maxKeys, 0):], " ")
}
