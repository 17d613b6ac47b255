package fleet

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
)

// policyPause is the minimum time between two updates of the network policy that allocations cause.
const policyPause = 100 * time.Millisecond

// A policyVersion is one version of the region's network policy. It is immutable.
type policyVersion struct {
	encoded  []byte
	replaced chan struct{} // closed when there is a newer version
}

// policyCache computes the network policy once for all sessions.
type policyCache struct {
	mu         sync.Mutex
	current    *policyVersion
	stateID    <-chan struct{} // identifies the state that current was computed from
	namespaces uint64          // index of the namespaces table in that state
}

// run keeps the policy up to date until ctx is canceled.
func (p *policyCache) run(ctx context.Context, store Store, guard *panics.Guard) {
	for {
		ws := state.WatchSet{}
		started := time.Now()
		p.mu.Lock()
		computed := guard.Do("network policy", nil, func() { p.compute(store, ws) })
		p.mu.Unlock()
		pause := max(policyPause, 4*time.Since(started))
		if computed && ws.WatchCtx(ctx) != nil {
			return
		}
		if !sleep.For(ctx, pause) {
			return
		}
	}
}

// compute derives the policy from the latest state. The caller must hold mu.
func (p *policyCache) compute(store Store, ws state.WatchSet) {
	snap := store.State().Snapshot()
	encoded := cluster.Marshal(snap.NetworkPolicy(ws)) // first, so that an old policy never passes for a current one
	p.stateID = snap.Abandoned()
	p.namespaces = snap.Index(ws, state.TableNamespaces)
	ws.Add(p.stateID)
	old := p.current
	if old != nil && bytes.Equal(old.encoded, encoded) {
		return
	}
	p.current = &policyVersion{encoded: encoded, replaced: make(chan struct{})}
	if old != nil {
		close(old.replaced)
	}
}

// get returns the policy for a node with the given allocations, or nil if none of them is subject to it. The policy
// includes all namespace changes in snap, so an allocation never reaches its node before its namespace is closed there.
func (p *policyCache) get(store Store, snap *state.Snapshot, allocs []*cluster.Allocation) *policyVersion {
	if !slices.ContainsFunc(allocs, snap.SubjectToNetworkPolicy) {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stateID != snap.Abandoned() || p.namespaces < snap.Index(nil, state.TableNamespaces) {
		p.compute(store, state.WatchSet{})
	}
	return p.current
}
