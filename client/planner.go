package client

import (
	"context"
	"net/http"
	"net/url"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

// CheckJob returns what SubmitJob would do, and changes nothing. Call it before you upload the request's folders. If
// the job fits on no node, the error is an [*apitype.UnfitError].
func (c *Client) CheckJob(ctx context.Context, req *apitype.JobRequest) (*apitype.JobPlan, error) {
	return c.plan(ctx, "check", req)
}

// PrintJob returns a plan with the job file for a request, and runs nothing.
func (c *Client) PrintJob(ctx context.Context, req *apitype.JobRequest) (*apitype.JobPlan, error) {
	return c.plan(ctx, "print", req)
}

// SubmitJob lets the servers write and register the job for a request. The work goes on without the client.
func (c *Client) SubmitJob(ctx context.Context, req *apitype.JobRequest) (*apitype.JobPlan, error) {
	return c.plan(ctx, "submit", req)
}

func (c *Client) plan(ctx context.Context, step string, req *apitype.JobRequest) (*apitype.JobPlan, error) {
	plan := new(apitype.JobPlan)
	if err := c.call(ctx, http.MethodPut, []string{"planner", step}, req, plan); err != nil {
		return nil, err
	}
	if plan.Unfit != nil {
		return nil, plan.Unfit
	}
	return plan, nil
}

// JobOutput returns the state of the model version that a conversion or an optimization produces. For any other job,
// it returns nil.
func (c *Client) JobOutput(ctx context.Context, id string) (*cluster.JobOutput, error) {
	var job struct{ Output *cluster.JobOutput }
	err := c.get(ctx, []string{"job", id}, nil, &job)
	return job.Output, err
}

// PlanDeploy returns the job that would serve a model in the client's namespace, and changes nothing. The settings may
// hold version, alias, gpu, replicas and memory. It fails with a conflict if a job of that name was written by hand,
// unless the setting print is true.
func (c *Client) PlanDeploy(ctx context.Context, model string, settings url.Values) (*apitype.DeployPlan, error) {
	out := new(apitype.DeployPlan)
	return out, c.get(ctx, []string{"models", model, "deploy"}, settings, out)
}

// RegisterPlan registers a plan's job. It fails if the job has changed since the plan was made.
func (c *Client) RegisterPlan(ctx context.Context, plan *apitype.DeployPlan) (*Registered, error) {
	job, err := c.ParseJob(ctx, plan.HCL, "")
	if err != nil {
		return nil, err
	}
	in := nomad.JobRegisterRequest{
		Job: job, Submission: &nomad.JobSubmission{Source: plan.HCL, Format: "hcl2"},
		EnforceIndex: true, JobModifyIndex: plan.JobModifyIndex,
	}
	out := new(Registered)
	return out, c.call(ctx, http.MethodPut, []string{"jobs"}, in, out)
}

// Region returns the region's name, CA and addresses.
func (c *Client) Region(ctx context.Context) (*apitype.Region, error) {
	out := new(apitype.Region)
	return out, c.get(ctx, []string{"status", "region"}, nil, out)
}

// AdjustJob changes a run without restarting it.
func (c *Client) AdjustJob(ctx context.Context, id string, change apitype.JobAdjustment) error {
	return c.Call(ctx, http.MethodPut, []string{"job", id, "adjust"}, nil, change, nil)
}

// StopOwnRuns stops the caller's unfinished runs in the client's namespace, and returns their IDs.
func (c *Client) StopOwnRuns(ctx context.Context) (ids []string, err error) {
	err = c.Call(ctx, http.MethodPut, []string{"jobs", "stop-mine"}, nil, nil, &ids)
	return ids, err
}
