package client

import (
	"context"
	"net/http"
	"net/url"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
)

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
