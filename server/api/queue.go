package api

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
)

// maxWaiters limits the waiting jobs in a response. The teams' totals include the others.
const maxWaiters = 1000

func (s *Server) readQueue(r *request) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	q, err := withPlanner(s, r, func() (*cluster.Queue, error) { return s.cfg.Planner.Queue(r.Context(), snap) })
	if err != nil {
		return nil, err
	}

	readable := r.visibility(acl.ListJobs)
	q.Waiting = slices.DeleteFunc(q.Waiting, func(w cluster.Waiter) bool {
		isAsked := r.namespace == cluster.AllNamespaces || r.namespace == w.Namespace
		return !isAsked || !readable(w.Namespace)
	})
	q.Waiting = q.Waiting[:min(len(q.Waiting), maxWaiters)]
	q.Teams = redactShares(snap, q.Teams, readable)
	return q, nil
}

// redactShares merges the namespaces that the caller may not know of into one entry without a name. Teams know of each
// other.
func redactShares(snap *state.Snapshot, all []cluster.TeamShare, readable func(string) bool) (out []cluster.TeamShare) {
	inTeam := slices.ContainsFunc(all, func(t cluster.TeamShare) bool { return snap.IsTeam(t.Name) && readable(t.Name) })
	var others cluster.TeamShare
	for _, t := range all {
		isTeam := snap.IsTeam(t.Name)
		switch {
		case !isTeam && t.Quota == nil && t.Used == 0 && t.Waiting == 0:
		case readable(t.Name), inTeam && isTeam:
			out = append(out, t)
		default:
			others.Guaranteed += t.Guaranteed
			others.Used += t.Used
			others.Waiting += t.Waiting
		}
	}
	if others != (cluster.TeamShare{}) {
		out = append(out, others)
	}
	return out
}

func (s *Server) adoptFairShare(r *request) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	meta := snap.ClusterMeta(nil)
	if meta == nil {
		return nil, cluster.Errorf(cluster.CodeUnavailable, "the region is still starting: try again")
	}

	cmd := &state.SetClusterMeta{ClusterID: meta.ClusterID, FairShare: true}
	if err := snap.Supports(cmd); err != nil {
		return nil, rejected(err)
	}
	_, err := s.cfg.Store.Apply(r.Context(), cmd)
	return nil, err
}
