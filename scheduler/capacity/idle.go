package capacity

import (
	"slices"
	"time"
)

// Policy holds the planner's settings.
type Policy struct {
	// IdleTimeout is how long a node must have had no work before it is removed.
	IdleTimeout time.Duration
	// LookAhead is the time for whose expected jobs a pool keeps room. With 0, nodes start only for work that waits.
	LookAhead time.Duration
	// LaunchTimeout is how long a group may take to deliver an instance before other groups are tried.
	LaunchTimeout time.Duration
	// JoinTimeout is how long an instance may run without a node, or with a node that is down.
	JoinTimeout time.Duration
	// GPUTimeout is how long a node may have missing or unhealthy GPUs before it counts as broken.
	GPUTimeout time.Duration
}

// DefaultPolicy returns the default settings.
func DefaultPolicy() Policy {
	return Policy{
		IdleTimeout: 5 * time.Minute, LaunchTimeout: 2 * time.Minute, JoinTimeout: 10 * time.Minute,
		GPUTimeout: time.Minute, LookAhead: 3 * time.Minute,
	}
}

// expendable returns the idle instances to remove, in order of preference. No waiting work fits on any of the
// candidates. The caller stops at the minimum sizes.
func (p *planner) expendable(candidates []*instance) []*instance {
	candidates = slices.DeleteFunc(candidates, func(in *instance) bool {
		return p.Now.Sub(in.idleSince) < p.Policy.IdleTimeout || p.recentlyNeeded(in)
	})
	slices.Reverse(candidates) // most expensive first
	return candidates
}

// recentlyNeeded keeps a wavering forecast from removing a node and ordering it again.
func (p *planner) recentlyNeeded(in *instance) bool {
	return p.Now.Sub(in.needed) < p.Policy.IdleTimeout
}
