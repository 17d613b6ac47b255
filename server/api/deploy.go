package api

import (
	"cmp"
	"fmt"
	"net/url"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/jobspec"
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
	count := 0
	switch job := snap.Job(nil, cluster.JobKey{Namespace: r.namespace, ID: name}); {
	case job != nil && s.readSettings(job, &d):
		count = int(job.TaskGroups[0].Count)
		plan.JobModifyIndex = job.JobModifyIndex
		plan.Running = !job.Stop
	case job != nil && !printOnly:
		return nil, cluster.Errorf(cluster.CodeConflict, "job %[1]q in namespace %[2]q was written or edited by hand, so "+
			"it is left alone: use `rxvision job run` and `rxvision job stop`; `rxvision job stop --purge %[1]s` "+
			"frees the name", name, r.namespace)
	}
	before := d
	if err := d.Set(r.query); err != nil {
		return nil, badRequest("%v", err)
	}
	if plan.Running && !printOnly && d.Alias != before.Alias {
		return nil, cluster.Errorf(cluster.CodeConflict, "job %[1]q serves %[1]s@%[2]s, which another alias would end: "+
			"run `rxvision model undeploy %[1]s` first, or write a second job with --print", name, before.Alias)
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
	case text == "current" || (text == "" && (!plan.Running || namesSettings)):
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
	plan.HCL = d.HCL(count, !printOnly)
	plan.Changed = d != before || count == 0 // a rollout needs a replica to prove the version
	plan.Latest = m.LatestVersion
	plan.Summary = d.String()
	return plan, nil
}

func checkDeployable(m *cluster.Model, v *cluster.ModelVersion, plan *apitype.DeployPlan) error {
	switch {
	case !m.Allows(plan.Namespace):
		return cluster.Errorf(cluster.CodeConflict,
			"model %q belongs to namespace %q: deploy it there, or allow %q with `rxvision model share`",
			m.Name, m.Namespace, plan.Namespace)
	case v == nil:
		return notFound("model %q has no version %d", m.Name, plan.Version)
	case v.Platform == cluster.PlatformFiles:
		return badRequest("version %d of model %q holds weights for another server, and no ONNX file: run a job with "+
			"rx_model for it, such as jobs/examples/llama.nomad.hcl", v.Version, m.Name)
	}
	return nil
}

// readSettings sets d from a job, and reports whether planDeploy wrote that job and nobody has edited it since.
func (s *Server) readSettings(job *cluster.Job, d *jobgen.Deployment) bool {
	settings, err := url.ParseQuery(job.Meta[jobgen.MetaDeploy])
	if err != nil || len(settings) == 0 || len(job.TaskGroups) != 1 || len(job.TaskGroups[0].Tasks) != 1 {
		return false
	}
	group := job.TaskGroups[0]
	read := *d
	read.MemoryMiB = int(group.Tasks[0].Resources.MemoryMB)
	if read.Set(settings) != nil {
		return false
	}

	parsed, _, err := jobspec.Parse("deploy.hcl", []byte(read.HCL(0, true)), jobspec.ParseOptions{})
	if err != nil {
		return false
	}
	s.applyNamespaceDefaults(parsed)
	written, _, err := jobspec.FromAPI(parsed, s.jobOptions())
	if err != nil {
		return false
	}
	// Stopping, scaling and moving the alias are no edits.
	written.Stop = job.Stop
	written.TaskGroups[0].Count = group.Count
	written.TaskGroups[0].Tasks[0].Model = group.Tasks[0].Model
	if !cluster.SpecEqual(written, job) {
		return false
	}
	*d = read
	return true
}

// describeRegion needs no token, because a host learns the CA from it before it can send one safely.
func (s *Server) describeRegion(*request) (any, error) {
	peers, _, err := s.peers()
	if err != nil {
		return nil, err
	}
	out := &apitype.Region{Name: s.cfg.Region, SharedStore: s.cfg.SharedStore, SingleUser: s.cfg.SingleUser}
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
			out.APIs = append(out.APIs, "https://"+p.HTTPAddr)
			out.Raft = append(out.Raft, p.Address)
		}
	}
	return out, nil
}
