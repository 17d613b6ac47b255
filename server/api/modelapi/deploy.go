package modelapi

import (
	"cmp"
	"net/url"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// planDeploy returns the job that would serve a model. It keeps the settings of an earlier deployment.
func (h *Handlers) planDeploy(r *endpoint.Request) (any, error) {
	name := r.Params["model"]
	printOnly, err := query.Bool(r.Query, "print")
	if err != nil {
		return nil, err
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	snap := h.snapshot()
	if snap.Namespace(nil, r.Namespace) == nil {
		return nil, endpoint.NotFound("namespace %q does not exist", errtext.Clip(r.Namespace))
	}

	d := jobgen.NewDeployment(r.Namespace, name)
	plan := &apitype.DeployPlan{Namespace: r.Namespace}
	count := 0
	switch job := snap.Job(nil, cluster.JobKey{Namespace: r.Namespace, ID: name}); {
	case job != nil && h.readSettings(job, &d):
		count = int(job.TaskGroups[0].Count)
		plan.JobModifyIndex = job.JobModifyIndex
		plan.Running = !job.Stop
	case job != nil && !printOnly && job.Type == cluster.JobTypeBatch:
		return nil, cluster.Errorf(cluster.CodeConflict, "a run or batch job in namespace %[2]q is already named %[1]q: "+
			"give the model another name, or free this one with `rxvision job stop --purge %[1]s`", name, r.Namespace)
	case job != nil && !printOnly:
		return nil, cluster.Errorf(cluster.CodeConflict, "job %[1]q in namespace %[2]q was written or edited by hand, so "+
			"it is left alone: use `rxvision job run` and `rxvision job stop`; `rxvision job stop --purge %[1]s` "+
			"frees the name", name, r.Namespace)
	}
	before := d
	if d.Bridge = d.Bridge || jobgen.NeedsBridge(snap.Namespace(nil, r.Namespace)); d.Bridge && !h.TLS {
		return nil, cluster.Errorf(cluster.CodeConflict, "namespace %q needs bridge mode, in which a model is served only "+
			"with TLS, and this region has none: use another namespace", r.Namespace)
	}
	if err := d.Set(r.Query); err != nil {
		return nil, endpoint.BadRequest("%v", err)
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
		return nil, endpoint.NotFound("model %q is not registered: add the path of its file, folder or hf:// address",
			errtext.Clip(name))
	}
	plan.Current = m.Aliases[d.Alias]
	plan.Version = m.LatestVersion
	namesSettings := r.Query.Get("gpu")+r.Query.Get("replicas")+r.Query.Get("memory") != ""
	switch text := r.Query.Get("version"); {
	case text == "current" || (text == "" && (!plan.Running || namesSettings)):
		plan.Version = cmp.Or(plan.Current, plan.Version)
	case text != "":
		if plan.Version, err = strconv.ParseUint(text, 10, 64); err != nil {
			return nil, endpoint.BadRequest("invalid model version %q: use a whole number", errtext.Clip(text))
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
		return endpoint.NotFound("model %q has no version %d", m.Name, plan.Version)
	case v.Platform == cluster.PlatformFiles:
		return endpoint.BadRequest(
			"version %d of model %q holds weights for another server, and no ONNX file: run a job with "+
				"rx_model for it, such as jobs/examples/llama.nomad.hcl", v.Version, m.Name)
	}
	return nil
}

// readSettings sets d from a job, and reports whether planDeploy wrote that job and nobody has edited it since.
func (h *Handlers) readSettings(job *cluster.Job, d *jobgen.Deployment) bool {
	settings, err := url.ParseQuery(job.Meta[jobgen.MetaDeploy])
	if err != nil || len(settings) == 0 || len(job.TaskGroups) != 1 || len(job.TaskGroups[0].Tasks) != 1 {
		return false
	}
	group := job.TaskGroups[0]
	read := *d
	read.MemoryMiB = int(group.Tasks[0].Resources.MemoryMB)
	read.Bridge = group.Network().Mode == cluster.NetworkBridge
	if read.Set(settings) != nil {
		return false
	}

	written, err := h.ParseJob(read.HCL(0, true))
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
