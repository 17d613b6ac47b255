package api

import (
	"context"
	"encoding/json"
	"strings"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/jobspec"
)

func (s *Server) scaleJob(r *request) (any, error) {
	var req api.ScalingRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	switch {
	case req.Target["Job"] != "" && req.Target["Job"] != r.params["job"]:
		return nil, badRequest("JobID not same as job name")
	case req.Target["Group"] == "":
		return nil, badRequest("missing task group name for scaling action")
	case req.Count != nil && (*req.Count < 0 || *req.Count > jobspec.MaxCount):
		return nil, badRequest("count %d is not between 0 and %d", *req.Count, jobspec.MaxCount)
	}
	if req.Count != nil {
		if err := s.checkServeRegistered(r); err != nil {
			return nil, err
		}
		if err := r.checkAddsWork(s.snapshot()); err != nil {
			return nil, err
		}
	}
	cmd := &state.ScaleJob{
		Namespace: r.namespace, JobID: r.params["job"], Group: req.Target["Group"], Count: req.Count,
		Message: req.Message, Error: req.Error, JobModifyIndex: req.JobModifyIndex, EvalID: uuid.NewString(),
	}
	if len(req.Meta) > 0 {
		meta, err := json.Marshal(req.Meta)
		if err != nil {
			return nil, badRequest("cannot encode meta: %v", err)
		}
		cmd.Meta = meta
	}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	switch cluster.CodeOf(err) {
	case cluster.CodeInvalid, cluster.CodeNotFound: // respond with 400 or 404; most job writes use 500
		return nil, err
	}
	if err != nil {
		return nil, rejected(err)
	}
	return jobWriteResponse(res, ""), nil
}

// scaleGroup is one group in the response of scaleStatus.
type scaleGroup struct {
	Desired, Placed, Running, Healthy, Unhealthy int
	Events                                       []*scalingEvent
}

// scalingEvent is the API representation of a scaling event.
type scalingEvent struct {
	*cluster.ScalingEvent
	EvalID *string
	Meta   json.RawMessage
}

type scaleReply struct {
	JobID, Namespace               string
	JobStopped                     bool
	JobCreateIndex, JobModifyIndex uint64
	TaskGroups                     map[string]*scaleGroup
}

func (s *Server) scaleStatus(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		j := snap.Job(ws, r.jobKey())
		if j == nil {
			return missing(snap, ws, state.TableJobs, "job not found")
		}
		reply := &scaleReply{
			JobID: j.ID, Namespace: j.Namespace, JobStopped: j.Stop, JobCreateIndex: j.CreateIndex,
			JobModifyIndex: j.JobModifyIndex, TaskGroups: map[string]*scaleGroup{},
		}
		index := max(j.ModifyIndex, snap.Index(ws, state.TableAllocs))
		scaling := snap.Scaling(ws, j.Key())
		if scaling != nil {
			index = max(index, scaling.ModifyIndex)
		}
		for _, g := range j.TaskGroups {
			reply.TaskGroups[g.Name] = &scaleGroup{Desired: g.Count}
			if scaling == nil || scaling.Groups[g.Name] == nil {
				continue
			}
			for _, e := range scaling.Groups[g.Name].Events {
				shown := &scalingEvent{ScalingEvent: e, Meta: e.Meta}
				if e.EvalID != "" {
					shown.EvalID = &e.EvalID
				}
				reply.TaskGroups[g.Name].Events = append(reply.TaskGroups[g.Name].Events, shown)
			}
		}
		for _, a := range snap.AllocsByJob(ws, j.Key()) {
			g := reply.TaskGroups[a.TaskGroup]
			if g == nil || a.Terminal() || a.JobCreateIndex != j.CreateIndex {
				continue
			}
			g.Placed++
			if a.ClientStatus == cluster.AllocClientRunning {
				g.Running++
			}
			if d := a.DeploymentStatus; d != nil && d.Healthy != nil {
				if *d.Healthy {
					g.Healthy++
				} else {
					g.Unhealthy++
				}
			}
		}
		return query.Result{Body: reply, Index: index}
	})
}

// scalingPolicy is the API representation of a group's scaling policy.
type scalingPolicy struct {
	ID          string
	Namespace   string
	Type        string
	Enabled     bool
	Min, Max    int64
	Policy      json.RawMessage
	Target      map[string]string
	CreateIndex uint64
	ModifyIndex uint64

	// rxvision extension: the built-in autoscaler's latest result for this policy. See cluster.ScalingStatus.
	Status            string `json:",omitempty"`
	StatusDescription string `json:",omitempty"`
	Wanted            *int   `json:",omitempty"` // the count that the autoscaler computed
	builtin           bool   // handled by the built-in autoscaler
}

// scalingPolicies returns the scaling policies in the request's namespaces, skipping stopped jobs.
func scalingPolicies(r *request, snap *state.Snapshot, ws state.WatchSet, prefix string) (list []*scalingPolicy) {
	for _, j := range filterAllowed(r, snap.Jobs(ws, r.namespace, ""), func(j *cluster.Job) string {
		return j.Namespace
	}) {
		for _, g := range j.TaskGroups {
			id := cluster.ScalingPolicyID(j.Key(), g.Name)
			if p := g.Scaling; p != nil && !j.Stop && strings.HasPrefix(id, prefix) {
				list = append(list, &scalingPolicy{
					ID: id, Namespace: j.Namespace, Type: p.Type, Enabled: p.Enabled, Min: p.Min, Max: p.Max, Policy: p.Policy,
					Target:      scalingTarget(j, g),
					CreateIndex: j.CreateIndex, ModifyIndex: j.JobModifyIndex, builtin: len(p.Checks) > 0,
				})
			}
		}
	}
	return list
}

func (s *Server) listScalingPolicies(r *request) (any, error) {
	job := r.query.Get("job")
	kind := r.query.Get("type")
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		list := filter(scalingPolicies(r, snap, ws, r.opts.Prefix), func(p *scalingPolicy) bool {
			jobMatches := job == "" || p.Target["Job"] == job
			typeMatches := kind == "" || p.Type == kind
			return jobMatches && typeMatches
		})
		return query.List[*scalingPolicy]{
			Items: list,
			Index: snap.Index(ws, state.TableJobs),
			Order: query.ByIndex(func(p *scalingPolicy) (uint64, string) { return p.CreateIndex, p.ID }),
		}.Page(r.opts)
	})
}

// statusTimeout is the timeout for fetching a policy's status from the leader.
const statusTimeout = 2 * time.Second

func (s *Server) readScalingPolicy(r *request) (any, error) {
	out, err := s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		for _, p := range scalingPolicies(r, snap, ws, r.params["id"]) {
			if p.ID == r.params["id"] {
				return query.Result{Body: p, Index: p.ModifyIndex}
			}
		}
		return missing(snap, ws, state.TableJobs, "policy not found")
	})
	if a, ok := out.(*response); ok && err == nil {
		if p, ok := a.body.(*scalingPolicy); ok && p.builtin && s.cfg.Autoscaler != nil {
			own := *p // other requests may share p
			s.addScalingStatus(r.Context(), &own)
			a.body = &own
			a.shared = nil
		}
	}
	return out, err
}

// addScalingStatus adds the autoscaler's status to p. If the status is unavailable, it puts the reason in p instead of
// failing the request.
func (s *Server) addScalingStatus(ctx context.Context, p *scalingPolicy) {
	if !p.Enabled {
		p.Status = cluster.ScalingDisabled
		p.StatusDescription = "enabled is false"
		return
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	switch status, err := s.cfg.Autoscaler.ScalingStatus(ctx, p.ID); {
	case err != nil:
		p.Status = cluster.ScalingUnknown
		p.StatusDescription = "cannot get the status from the leader: " + err.Error()
	case status == nil:
		p.Status = cluster.ScalingUnknown
		p.StatusDescription = "the leader has not evaluated this policy yet"
	default:
		p.Status = status.State
		p.StatusDescription = status.Reason
		p.Wanted = &status.Count
	}
}
