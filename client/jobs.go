package client

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

// Registered is the response to registering or stopping a job. EvalID is empty for parameterized and periodic jobs,
// which need no evaluation.
type Registered struct {
	EvalID         string
	JobModifyIndex uint64
	Warnings       string
}

// ParseJob asks the server to parse a job file in HCL. The variables, which may be empty, are the text of a variables
// file. The job is not registered.
func (c *Client) ParseJob(ctx context.Context, hcl, variables string) (*nomad.Job, error) {
	out := new(nomad.Job)
	in := nomad.JobsParseRequest{JobHCL: hcl, Variables: variables}
	return out, c.call(ctx, http.MethodPut, []string{"jobs", "parse"}, in, out)
}

// RegisterJob submits a job together with its source, which may be nil. The server stores the source and uses it to add
// line numbers to errors.
func (c *Client) RegisterJob(ctx context.Context, job *nomad.Job, source *nomad.JobSubmission) (*Registered, error) {
	out := new(Registered)
	in := nomad.JobRegisterRequest{Job: job, Submission: source}
	return out, c.call(ctx, http.MethodPut, []string{"jobs"}, in, out)
}

// StopJob stops a job and, if purge is set, deletes it. If the job does not exist, JobModifyIndex is 0 and EvalID is
// empty. EvalID is also empty for parameterized and periodic jobs, whose children keep running.
func (c *Client) StopJob(ctx context.Context, id string, purge bool) (*Registered, error) {
	query := url.Values{}
	if purge {
		query.Set("purge", "true")
	}
	res, err := c.do(ctx, http.MethodDelete, []string{"job", id}, query, nil, 0)
	if err != nil {
		return nil, err
	}
	out := new(Registered)
	return out, decodeResponse(res, out)
}

// Jobs lists the jobs in the client's namespace whose IDs start with prefix.
// A dead or purged job has cluster.JobStatusStopping until its tasks have ended.
func (c *Client) Jobs(ctx context.Context, prefix string) ([]*nomad.JobListStub, error) {
	var out []*nomad.JobListStub
	return out, c.get(ctx, []string{"jobs"}, url.Values{"prefix": {prefix}, "stopping": {"true"}}, &out)
}

// Job returns the current version of a job.
func (c *Client) Job(ctx context.Context, id string) (*nomad.Job, error) {
	out := new(nomad.Job)
	return out, c.get(ctx, []string{"job", id}, nil, out)
}

// JobAllocations lists a job's allocations.
func (c *Client) JobAllocations(ctx context.Context, id string) ([]*nomad.AllocationListStub, error) {
	var out []*nomad.AllocationListStub
	return out, c.get(ctx, []string{"job", id, "allocations"}, nil, &out)
}

// WatchAllocations is like JobAllocations, but first waits for a change after the given index, at most for wait. It
// also returns the index for the next call. Index 0 does not wait.
func (c *Client) WatchAllocations(
	ctx context.Context, id string, index uint64, wait time.Duration,
) (allocs []*AllocationStub, next uint64, _ error) {
	query := url.Values{"index": {strconv.FormatUint(index, 10)}, "wait": {wait.String()}}
	res, err := c.do(ctx, http.MethodGet, []string{"job", id, "allocations"}, query, nil, 0)
	if err != nil {
		return nil, index, err
	}
	next, _ = strconv.ParseUint(res.Header.Get("X-Nomad-Index"), 10, 64) // without it, the next call does not wait
	err = decodeResponse(res, &allocs)
	return allocs, next, err
}

// JobItems returns the groups of a job with their values and results, and optionally their metrics from MLflow.
func (c *Client) JobItems(ctx context.Context, id string, metrics bool) (*apitype.JobItems, error) {
	out := new(apitype.JobItems)
	return out, c.get(ctx, []string{"job", id, "items"}, url.Values{"metrics": {strconv.FormatBool(metrics)}}, out)
}

// JobDeployment returns a job's latest deployment, or nil if it has none.
func (c *Client) JobDeployment(ctx context.Context, id string) (*nomad.Deployment, error) {
	var out *nomad.Deployment
	return out, c.get(ctx, []string{"job", id, "deployment"}, nil, &out)
}

// Evaluation returns the evaluation with the given ID.
func (c *Client) Evaluation(ctx context.Context, id string) (*nomad.Evaluation, error) {
	out := new(nomad.Evaluation)
	return out, c.get(ctx, []string{"evaluation", id}, nil, out)
}

// Deployment returns the deployment with the given ID.
func (c *Client) Deployment(ctx context.Context, id string) (*nomad.Deployment, error) {
	out := new(nomad.Deployment)
	return out, c.get(ctx, []string{"deployment", id}, nil, out)
}

// AllocationStub is the summary of an allocation in a list.
type AllocationStub = nomad.AllocationListStub

// JobStub is an entry in a list of jobs.
type JobStub = nomad.JobListStub

// Explain returns a job's status, the resources it is waiting for, and the jobs that hold those resources. An empty
// namespace means the default namespace.
func (c *Client) Explain(ctx context.Context, namespace, id string) (*cluster.Explanation, error) {
	query := url.Values{}
	if namespace != "" {
		query.Set("namespace", namespace)
	}
	out := new(cluster.Explanation)
	return out, c.get(ctx, []string{"job", id, "explain"}, query, out)
}

// Queue returns the use of the region's GPUs, and the waiting jobs that the caller may read. A team without a name is
// the sum of the namespaces that the caller may not know of.
func (c *Client) Queue(ctx context.Context) (*cluster.Queue, error) {
	out := new(cluster.Queue)
	return out, c.get(ctx, []string{"queue"}, url.Values{"namespace": {cluster.AllNamespaces}}, out)
}

// AdoptFairShare makes a region from 0.4.0 follow the fair-share policy. It fails until all servers are upgraded.
func (c *Client) AdoptFairShare(ctx context.Context) error {
	return c.Call(ctx, http.MethodPut, []string{"queue", "policy"}, nil, nil, nil)
}

// WhatIf predicts how a job would be scheduled without registering it.
func (c *Client) WhatIf(ctx context.Context, namespace string, job *nomad.Job) (*apitype.WhatIf, error) {
	if namespace != "" && job.Namespace == nil {
		job.Namespace = &namespace
	}
	out := new(apitype.WhatIf)
	return out, c.call(ctx, http.MethodPut, []string{"jobs", "what-if"}, &nomad.JobPlanRequest{Job: job}, out)
}

// Costs returns a month's GPU costs in a namespace ("*" for all). An empty month means the current one.
func (c *Client) Costs(ctx context.Context, month, namespace string) (*apitype.CostReport, error) {
	var out apitype.CostReport
	return &out, c.get(ctx, []string{"costs"}, url.Values{"month": {month}, "namespace": {namespace}}, &out)
}
