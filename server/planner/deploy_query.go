package planner

import (
	"encoding/json"
	"fmt"
	"net/url"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

// Clients of 0.3.0 ask for a deployment with a URL query, and register the job file themselves. Such a job has no
// Request. It holds the query under the meta key metaDeploy, and counts as edited if it differs from the template.
const metaDeploy = "rxvision_model_deploy"

// DeployFile returns the steps and the job file for a query. It checks neither the fit nor the right to submit.
func (p *Planner) DeployFile(c Caller, model string, query url.Values, purpose Purpose) (*apitype.DeployPlan, error) {
	req, err := parseDeployQuery(model, query)
	if err != nil {
		return nil, err
	}
	d, err := p.newScope(c, &req, purpose).draft(&req)
	if err != nil {
		return nil, err
	}
	d.deploy.HCL = d.file.HCL()
	return d.deploy, nil
}

func parseDeployQuery(model string, query url.Values) (apitype.JobRequest, error) {
	req := apitype.JobRequest{Deploy: &apitype.DeployRequest{
		Model: model, Alias: query.Get("alias"), Replicas: query.Get("replicas"), Version: query.Get("version"),
	}}
	r := &req.Resources
	for _, f := range []struct {
		name string
		to   any
	}{{"other", r}, {"gpu", &r.GPUs}, {"memory", &r.MemoryMiB}} {
		text := query.Get(f.name)
		if f.name == "memory" && text == "auto" {
			text = "0"
		}
		if text != "" && json.Unmarshal([]byte(text), f.to) != nil {
			return apitype.JobRequest{}, invalid("--%s %.40q: use a number", f.name, text)
		}
	}
	return req, nil
}

// deployQuery returns the query that parseDeployQuery reads.
func deployQuery(req *apitype.JobRequest) string {
	r := req.Resources
	query := url.Values{
		"alias": {req.Deploy.Alias}, "replicas": {req.Deploy.Replicas},
		"gpu": {fmt.Sprint(value(r.GPUs))}, "memory": {"auto"},
	}
	if r.MemoryMiB != nil {
		query.Set("memory", strconv.Itoa(*r.MemoryMiB))
	}

	r.GPUs, r.MemoryMiB = nil, nil
	if r != (apitype.Resources{}) {
		query.Set("other", toJSON(r))
	}
	return query.Encode()
}

// requestInMeta returns the request in a job's meta block, or an empty one.
func requestInMeta(job *cluster.Job) (req apitype.JobRequest) {
	if query, err := url.ParseQuery(job.Meta[metaDeploy]); err == nil && len(query) > 0 {
		req, _ = parseDeployQuery(job.ID, query)
	}
	return req
}

// matchesTemplate reports whether a job has only the settings. Stopping, scaling and moving the alias are no edits.
func (s *scope) matchesTemplate(job *cluster.Job, d deployment) bool {
	f := d.file(0, s.planner.TLS)
	f.Namespace = s.Namespace
	written, err := s.planner.Parse(f.HCL())
	if err != nil {
		return false
	}
	written.Stop = job.Stop
	written.TaskGroups[0].Count = job.TaskGroups[0].Count
	written.TaskGroups[0].Tasks[0].Model = job.TaskGroups[0].Tasks[0].Model
	return cluster.SpecEqual(written, job)
}
