package api

import (
	"fmt"
	"net/netip"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
)

// maxSuggestionCandidates limits the job names considered for a "did you mean" hint.
const maxSuggestionCandidates = 10_000

// withPlanner waits for a free slot (see Limits.Plans) and then calls the run function.
func withPlanner[T any](s *Server, r *request, run func() (*T, error)) (*T, error) {
	if s.cfg.Planner == nil {
		return nil, notImplemented("this server cannot explain jobs: it runs without a scheduler")
	}
	release, err := s.acquireQueued(r, s.plans)
	if err != nil {
		return nil, err
	}
	defer release()
	return run()
}

func (s *Server) explainJob(r *request) (any, error) {
	if !r.opts.Stale {
		if err := s.catchUp(r); err != nil {
			return nil, err
		}
	}
	snap := s.cfg.Store.State().Snapshot()
	key := r.jobKey()
	if snap.Job(nil, key) == nil {
		return nil, notFound("job %q not found in namespace %q%s",
			errtext.Clip(key.ID), errtext.Clip(key.Namespace), suggestJob(r, snap, key))
	}
	x, err := withPlanner(s, r, func() (*cluster.Explanation, error) {
		return s.cfg.Planner.Explain(r.Context(), snap, key)
	})
	if err != nil {
		return nil, err
	}
	redactExplanation(r, x)
	x.Waits = append(x.Waits, s.unreachableReplicas(snap, key)...)
	return &response{body: x, index: x.Index, read: true}, nil
}

// unreachableReplicas names the first few replicas of a job to which a gateway has failed to connect.
func (s *Server) unreachableReplicas(snap *state.Snapshot, key cluster.JobKey) (waits []*cluster.Wait) {
	const maxListed = 5
	if s.cfg.Unreachable == nil {
		return nil
	}
	for _, a := range snap.AllocsByJob(nil, key) {
		if len(waits) == maxListed || !a.ServingReady() || a.Terminal() || !s.cfg.Unreachable(a.ID) {
			continue
		}
		advice := "check the firewall and the routes to that address, or set the agent's --task-addr"
		if address, err := netip.ParseAddrPort(a.Serving.Address); err == nil && address.Addr().IsLoopback() {
			advice = "other hosts cannot reach a loopback address: set the agent's --task-addr"
		}
		waits = append(waits, &cluster.Wait{Kind: cluster.WaitUnreachable, Group: a.TaskGroup, Why: fmt.Sprintf(
			"a gateway cannot connect to allocation %.8s on node %s at %s; %s", a.ID, a.NodeName, a.Serving.Address, advice)})
	}
	return waits
}

// suggestJob returns a hint about the job that the caller may have meant. It considers only jobs that the caller may
// read.
func suggestJob(r *request, snap *state.Snapshot, key cluster.JobKey) string {
	jobs := filterVisible(r, acl.ReadJob, snap.Jobs(nil, "*", ""), func(j *cluster.Job) string { return j.Namespace })
	var names []string
	for _, j := range jobs {
		switch {
		case j.ID == key.ID:
			return fmt.Sprintf("; namespace %q has it", j.Namespace)
		case j.Namespace == key.Namespace && len(names) < maxSuggestionCandidates:
			names = append(names, j.ID)
		}
	}
	return errtext.DidYouMean(key.ID, names)
}

func (s *Server) whatIf(r *request) (any, error) {
	j, warnings, err := s.jobToPlan(r, new(api.JobPlanRequest))
	if err != nil {
		return nil, err
	}
	snap, err := s.previewModels(r, j)
	if err != nil {
		return nil, err
	}
	x, err := withPlanner(s, r, func() (*cluster.Explanation, error) {
		return s.cfg.Planner.WhatIf(r.Context(), snap, j)
	})
	if err != nil {
		return nil, rejected(err)
	}
	redactExplanation(r, x)
	return &response{body: &apitype.WhatIf{Explanation: x, Warnings: warnings}, index: x.Index, read: true}, nil
}

// redactExplanation removes details that the caller may not see. For namespaces that the caller may not read, jobs and
// quota usage appear only as counts. If the caller lacks node:read, the explanation names only the nodes that the job
// itself uses.
func redactExplanation(r *request, x *cluster.Explanation) {
	if r.caller.ACL.IsManagement() {
		return
	}
	visible := r.visibility(acl.ReadJob)
	victims := func(list []*cluster.Victim) {
		for _, v := range list {
			if !visible(v.Namespace) {
				*v = cluster.Victim{Hidden: true, For: v.For, Priority: v.Priority, LostSeconds: v.LostSeconds, Milli: v.Milli}
			}
		}
	}
	victims(x.Preempts)
	for _, w := range x.Waits {
		victims(w.Awaits)
	}
	for _, g := range x.Groups {
		g.Holders = redactHolders(g.Holders, visible)
		if g.Start != nil {
			g.Start.Because = redactHolders(g.Start.Because, visible)
		}
		if g.Preempt != nil {
			victims(g.Preempt.Victims)
		}
		if !r.may(acl.NodeRead, "", "") {
			g.MoreUnfit += len(g.Unfit)
			g.Unfit = nil
			for _, f := range g.Filters {
				f.Examples = nil
			}
			for _, short := range g.Shortages {
				short.Examples = nil
			}
		}
	}
	if x.Quota == nil {
		return
	}
	for _, u := range x.Quota.Namespaces {
		if u.Namespace != x.Namespace && !r.may(acl.AnyInNamespace, u.Namespace, "") {
			u.Namespace = ""
			u.Quota = ""
			u.Hidden = true
		}
	}
}

// redactHolders takes a list of jobs that hold resources. It merges the jobs that the caller may not see into one
// anonymous entry.
func redactHolders(list []*cluster.Holder, visible func(namespace string) bool) []*cluster.Holder {
	var out []*cluster.Holder
	var hidden *cluster.Holder
	for _, h := range list {
		if visible(h.Namespace) {
			out = append(out, h)
			continue
		}
		if hidden == nil {
			hidden = &cluster.Holder{Hidden: true}
			out = append(out, hidden)
		}
		hidden.Join(h)
	}
	return out
}
