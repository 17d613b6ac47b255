package api

import (
	"cmp"
	"fmt"
	"net/url"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// planDeploy returns the job that would serve a model. It keeps the settings of an earlier deployment.
func (s *Server) planDeploy(r *request) (any, error) {
	name := r.params["model"]
	printOnly, err := query.Bool(r.query, "print")
	if err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.snapshot()
	if snap.Namespace(nil, r.namespace) == nil {
		return nil, notFound("namespace %q does not exist", errtext.Clip(r.namespace))
	}

	d := jobgen.NewDeployment(r.namespace, name)
	plan := &apitype.DeployPlan{Namespace: r.namespace}
	switch job := snap.Job(nil, cluster.JobKey{Namespace: r.namespace, ID: name}); {
	case job != nil && readDeployment(snap, job, &d):
		plan.JobModifyIndex = job.JobModifyIndex
		plan.Running = !job.Stop
	case job != nil && !printOnly:
		return nil, cluster.Errorf(cluster.CodeConflict, "job %[1]q in namespace %[2]q was written or edited by hand, so "+
			"it is left alone: change it with `rxvision job run`, or remove it with `rxvision job stop --purge %[1]s`",
			name, r.namespace)
	}
	before := d
	if err := d.Set(r.query); err != nil {
		return nil, badRequest("%v", err)
	}
	if d.MilliGPUs != before.MilliGPUs || d.FixedMemory != before.FixedMemory {
		d.ResetMemory()
	}

	m := snap.Model(nil, name)
	if m == nil {
		return nil, notFound("model %q is not registered: add the path of its file, folder or hf:// address",
			errtext.Clip(name))
	}
	plan.Current = m.Aliases[d.Alias]
	plan.Version = m.LatestVersion
	namesSettings := r.query.Get("gpu")+r.query.Get("replicas")+r.query.Get("memory") != ""
	switch text := r.query.Get("version"); {
	case text == "current" || (text == "" && plan.Running && namesSettings):
		plan.Version = cmp.Or(plan.Current, plan.Version)
	case text != "":
		if plan.Version, err = strconv.ParseUint(text, 10, 64); err != nil {
			return nil, badRequest("invalid model version %q: use a whole number", errtext.Clip(text))
		}
	}
	v := snap.ModelVersion(nil, name, plan.Version)
	if err := checkDeployable(m, v, plan); err != nil {
		return nil, err
	}

	d.MakeRoom(v)
	if current := snap.ModelVersion(nil, name, plan.Current); current != nil && plan.Running {
		d.MakeRoom(current) // it runs with the new settings until the alias moves
	}
	plan.Alias = d.Alias
	plan.HCL = d.HCL(!printOnly)
	plan.Changed = d != before
	plan.PreserveCounts = plan.Running && d.Min == before.Min && d.Max == before.Max
	plan.Summary = d.String()
	return plan, nil
}

func checkDeployable(m *cluster.Model, v *cluster.ModelVersion, plan *apitype.DeployPlan) error {
	switch {
	case v == nil:
		return notFound("model %q has no version %d", m.Name, plan.Version)
	case v.Platform == cluster.PlatformFiles:
		return badRequest("version %d of model %q holds weights for another server, and no ONNX file: run a job with "+
			"rx_model for it, such as jobs/examples/llama.nomad.hcl", v.Version, m.Name)
	case !m.Allows(plan.Namespace):
		return badRequest("model %q belongs to namespace %q: deploy it there, or allow %q with `rxvision model share`",
			m.Name, m.Namespace, plan.Namespace)
	}
	return nil
}

// readDeployment sets d from a job, and reports whether planDeploy wrote that job and nobody has edited it since.
func readDeployment(snap *state.Snapshot, job *cluster.Job, d *jobgen.Deployment) bool {
	const maxVersions = 100 // more than are kept
	settings, err := url.ParseQuery(job.Meta[jobgen.MetaDeploy])
	if err != nil || len(settings) == 0 || len(job.TaskGroups) != 1 || len(job.TaskGroups[0].Tasks) != 1 {
		return false
	}
	// Scaling and moving an alias make versions without a source.
	for back := range min(job.Version+1, maxVersions) {
		if source := snap.Submission(nil, job.Key(), job.Version-back); source != nil {
			if !jobgen.Unchanged(source.Source) {
				return false
			}
			break
		}
	}
	d.MemoryMiB = int(job.TaskGroups[0].Tasks[0].Resources.MemoryMB)
	return d.Set(settings) == nil
}

// describeRegion needs no token, because a host learns the CA from it before it can send one safely.
func (s *Server) describeRegion(*request) (any, error) {
	peers, _, err := s.peers()
	if err != nil {
		return nil, err
	}
	out := &apitype.Region{Name: s.cfg.Region, SharedStore: s.cfg.SharedStore}
	if s.cfg.CA != nil {
		if out.CA, err = s.cfg.CA(); err != nil {
			return nil, fmt.Errorf("read the CA: %w", err)
		}
	}
	if gateway := s.cfg.Console.Gateway; gateway != nil {
		out.Gateway = gateway.String()
	}
	for _, p := range peers {
		if p.Member && p.RPCAddr != "" {
			out.Servers = append(out.Servers, p.RPCAddr)
			out.Raft = append(out.Raft, p.Address)
		}
	}
	return out, nil
}
