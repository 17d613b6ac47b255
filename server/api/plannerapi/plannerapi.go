// Package plannerapi serves the routes of the planner.
package plannerapi

import (
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/planner"
)

// Handlers holds what the routes need.
type Handlers struct {
	Planner *planner.Planner
	Plans   *limit.Limiter
}

// Routes lists the planner's routes. The last two are the forms that 0.3.0 introduced.
var Routes = []endpoint.Route[*Handlers]{
	endpoint.Put("/v1/planner/check", handle(planner.ToCheck), access.Need(access.Request, acl.SubmitJob)),
	endpoint.Put("/v1/planner/print", handle(planner.ToPrint), access.Need(access.Request, acl.SubmitJob)),
	endpoint.Put("/v1/planner/submit", handle(planner.ToSubmit), access.Need(access.Request, acl.SubmitJob)),
	endpoint.Put("/v1/models/:model/versions/:version/evaluations", (*Handlers).evaluate,
		access.Need(access.Owner).OrAll(acl.ModelRead, acl.SubmitJob)),
	endpoint.Get("/v1/models/:model/deploy", (*Handlers).deployFile,
		access.Need(access.Request).OrAll(acl.ModelRead, acl.ReadJob)),
}

func handle(purpose planner.Purpose) endpoint.Handler[*Handlers] {
	return func(h *Handlers, r *endpoint.Request) (any, error) {
		var req apitype.JobRequest
		if err := r.DecodeStrictly(&req); err != nil {
			return nil, err
		}
		if err := r.CatchUp(); err != nil {
			return nil, err
		}
		return h.serve(r, r.Namespace, &req, purpose)
	}
}

func caller(r *endpoint.Request, namespace string) planner.Caller {
	return planner.Caller{Namespace: namespace, ACL: r.Caller.ACL, Submitter: r.Caller.Submitter(), Admit: r.Admit}
}

func (h *Handlers) serve(
	r *endpoint.Request, namespace string, req *apitype.JobRequest, purpose planner.Purpose,
) (*apitype.JobPlan, error) {
	// The few slots for plans are not held while files or the log are written.
	var plan *planner.Plan
	err := r.WithSlot(h.Plans, func() (err error) {
		plan, err = h.Planner.Plan(r.Context(), caller(r, namespace), req, purpose)
		return err
	})
	if err != nil {
		return nil, err
	}

	out, err := plan.Carry(r.Context())
	if err != nil {
		return nil, err
	}
	if out.Unfit != nil {
		r.Redact(out.Unfit.Explanation)
	}
	return out, nil
}

func (h *Handlers) evaluate(r *endpoint.Request) (any, error) {
	var in apitype.EvaluationRequest
	if err := r.Decode(&in); err != nil {
		return nil, err
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	snap := h.Planner.Store.State().Snapshot()
	number, _ := strconv.ParseUint(r.Params["version"], 10, 64) // no version has the number 0
	v := snap.ModelVersion(nil, r.Params["model"], number)
	if v == nil {
		return nil, endpoint.NotFound("model %.128q has no version %.40s", r.Params["model"], r.Params["version"])
	}
	req, err := planner.RequestFor(v, in.EvaluationSpec)
	if err != nil {
		return nil, err
	}

	purpose := planner.ToSubmit
	if in.Print || in.Optimize != nil {
		purpose = planner.ToPrint
	}
	if in.Optimize != nil {
		req.Optimize = &apitype.OptimizeRequest{EvaluateRequest: *req.Evaluate, Optimization: *in.Optimize}
		req.Evaluate = nil
	}
	plan, err := h.serve(r, snap.Model(nil, v.Model).Owner(), req, purpose)
	if err != nil {
		return nil, err
	}
	return &apitype.EvaluationJob{Namespace: plan.Namespace, JobID: plan.JobID, HCL: plan.HCL}, nil
}

func (h *Handlers) deployFile(r *endpoint.Request) (any, error) {
	printOnly, err := query.Bool(r.Query, "print")
	if err != nil {
		return nil, err
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	purpose := planner.ToCheck
	if printOnly {
		purpose = planner.ToPrint
	}

	var plan *apitype.DeployPlan
	err = r.WithSlot(h.Plans, func() (err error) {
		plan, err = h.Planner.DeployFile(caller(r, r.Namespace), r.Params["model"], r.Query, purpose)
		return err
	})
	return plan, err
}
