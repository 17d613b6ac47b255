package planner

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/engine"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/server/jobspec"
)

// Limits of a deployment.
const (
	maxReplicas   = 10_000
	minReplicaMiB = 64
)

// The default resources of a replica. The CPU is only its weight when the node is busy.
const (
	replicaMHz      = 200
	smallReplicaMHz = 100
	smallReplicaMiB = 256
)

// What runs a version. A job can serve only versions of one kind.
const (
	inWorker    = "the ONNX worker"
	inSandbox   = "its own server"
	inContainer = "a container"
)

func runtimeOf(p *cluster.ModelProgram) string {
	switch {
	case p == nil:
		return inWorker
	case p.Image == "":
		return inSandbox
	}
	return inContainer
}

// A deployment holds the settings of a job that serves a model.
type deployment struct {
	model, alias string
	min, max     int               // replicas
	resources    apitype.Resources // as the user has chosen them
	memoryMiB    int               // unless the user has chosen it; it grows with the versions
	cpuMHz       int               // likewise
	bridge       bool

	runtime string   // such as inWorker
	gpuMiB  int      // that the versions' programs need on all GPUs of a replica
	secrets []string // paths of variables
}

// deploy returns the job that serves a model, with the settings of an earlier deployment that r does not name.
func (s *scope) deploy(r *apitype.DeployRequest) (*draft, error) {
	if err := s.needForModel(acl.ModelRead, r.Model); err != nil {
		return nil, err
	}
	if !s.ACL.Allow(acl.ReadJob, s.Namespace, "") {
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: a deployment needs %s in namespace %q", acl.ReadJob, s.Namespace)
	}

	before, job, err := s.deployed(r.Model)
	if err != nil {
		return nil, err
	}
	plan := &apitype.DeployPlan{Namespace: s.Namespace}
	count := 0
	if job != nil {
		count = job.TaskGroups[0].Count
		plan.JobModifyIndex = job.JobModifyIndex
		plan.Running = !job.Stop
	}

	d, err := before.with(r, s.resources)
	d.bridge = d.bridge || needsBridge(s.snap.Namespace(nil, s.Namespace))
	endsAlias := plan.Running && s.purpose != ToPrint && d.alias != before.alias
	switch {
	case err != nil:
		return nil, err
	case endsAlias:
		return nil, cluster.Errorf(cluster.CodeConflict, "job %[1]q serves %[1]s@%[2]s, which another alias would end: "+
			"run `rxvision model undeploy %[1]s` first, or write a second job with --print", r.Model, before.alias)
	}

	plan.Alias = d.alias
	v, err := s.chooseVersion(r, plan)
	if err != nil {
		return nil, err
	}
	if err := d.checkRuntime(v, plan.Running && s.purpose != ToPrint); err != nil {
		return nil, err
	}
	if runtime := runtimeOf(v.Program()); runtime != d.runtime {
		d.runtime = runtime
		d.memoryMiB, d.cpuMHz = 0, 0
	}
	d.gpuMiB = 0
	d.growFor(v)
	if current := s.snap.ModelVersion(nil, r.Model, plan.Current); current != nil && plan.Running {
		d.growFor(current) // it runs until the alias moves
	}

	f, old := d.file(count, s.planner.TLS), before.file(count, s.planner.TLS)
	plan.Changed = toJSON(f) != toJSON(old) || count == 0 // a rollout needs a replica to prove the version
	plan.Summary = summary(f)
	plan.GPUs = value(f.Resources.GPUs)
	if s.purpose == ToPrint {
		f.Meta = nil
	}
	written := &draft{
		file: f, drivers: []string{jobspec.DriverONNX}, deploy: plan, remembered: d.request(),
		mayWait: plan.Running && toJSON(f.Resources) == toJSON(old.Resources), // it needs nothing new
	}
	if p := v.Program(); p != nil {
		written.drivers = s.programDrivers(p)
		written.needs = fmt.Sprintf("the model needs %d MiB of memory and %d MiB on GPUs, and ", p.MemoryMiB, p.GPUMemoryMiB)
		written.notices = d.programWarnings(p)
	}
	return written, s.checkSecrets(d.secrets)
}

// checkRuntime returns an error if the job cannot serve a version.
func (d deployment) checkRuntime(v *cluster.ModelVersion, isRunning bool) error {
	p := v.Program()
	isUnknown := v.Version == 0 && p == nil // the client has not looked at the files yet
	switch {
	case isUnknown:
		return nil
	case isRunning && runtimeOf(p) != d.runtime:
		return cluster.Errorf(cluster.CodeConflict, "job %[1]q serves the model with %[2]s, but this version needs %[3]s: "+
			"run `rxvision model undeploy %[1]s` first, or use another name", d.model, d.runtime, runtimeOf(p))
	case p == nil && len(d.secrets) > 0:
		return invalid(`--secrets applies only to a model with its own server: remove them with --secrets ""`)
	case p == nil:
		return nil
	case p.GPUMemoryMiB > 0 && value(d.resources.GPUs) == 0:
		return invalid("this version has %s for GPUs: add --gpus, or deploy the model from its path again", p.Engine)
	}
	return checkProgram(p)
}

// programWarnings returns the resources that the user has chosen, and that do not suit a program.
func (d deployment) programWarnings(p *cluster.ModelProgram) (warnings []string) {
	isEstimated := p.Engine != engine.Command && p.Engine != engine.MLflow
	if mib := d.resources.MemoryMiB; isEstimated && mib != nil && *mib < p.MemoryMiB {
		warnings = append(warnings, fmt.Sprintf("warning: --memory is %d MiB, but %s may take %d: lower --context or --slots",
			*mib, p.Engine, p.MemoryMiB))
	}
	if isEstimated && p.GPUMemoryMiB == 0 && value(d.resources.GPUs) > 0 {
		warnings = append(warnings, "warning: this version was made for CPUs: to use the GPU, deploy it from its path again")
	}
	return warnings
}

// growFor raises the default resources to what a version needs.
func (d *deployment) growFor(v *cluster.ModelVersion) {
	mhz, mib := replicaMHz, workerMemory(v, d.resources)
	if p := v.Program(); p != nil {
		mhz, mib = batchCPU, max(p.MemoryMiB, smallReplicaMiB)
		d.gpuMiB = max(d.gpuMiB, p.GPUMemoryMiB)
	} else if isSmall(v) && value(d.resources.GPUs) == 0 {
		mhz, mib = smallReplicaMHz, smallReplicaMiB
	}
	d.cpuMHz = max(d.cpuMHz, mhz)
	d.memoryMiB = max(d.memoryMiB, mib)
}

// isSmall reports whether a version needs little more memory than a worker without a model.
func isSmall(v *cluster.ModelVersion) bool {
	const (
		maxBytes   = 4 << 20
		maxPeakMiB = 144 // of which 60 are the programs, which all workers share
	)
	// The check has not seen how large such images are.
	isImageOfAnySize := func(in cluster.TensorSpec) bool { return len(in.Shape) > 3 && slices.Min(in.Shape[1:]) < 0 }
	if v.Platform == modelconfig.Ensemble || slices.ContainsFunc(v.Inputs, isImageOfAnySize) {
		return false
	}
	peak, err := strconv.Atoi(v.Properties[modelconfig.MemoryProperty])
	if err != nil {
		return v.Version == 0 // before a push, only what cannot fit at all is refused
	}
	return v.Bytes() <= maxBytes && peak <= maxPeakMiB
}

// deployed returns the job that the planner has written for a model, and its settings. If there is none, it returns the
// default settings and nil.
func (s *scope) deployed(model string) (deployment, *cluster.Job, error) {
	defaults := deployment{model: model, alias: apitype.DefaultAlias, min: 1, max: 1, runtime: inWorker}
	job := s.snap.Job(nil, cluster.JobKey{Namespace: s.Namespace, ID: model})
	if job == nil {
		return defaults, nil, nil
	}
	if d, ok := s.readDeployment(job, defaults); ok {
		return d, job, nil
	}

	switch {
	case s.purpose == ToPrint:
		return defaults, nil, nil
	case job.Type == cluster.JobTypeBatch:
		return defaults, nil, cluster.Errorf(cluster.CodeConflict, "a run or batch job in namespace %[2]q is already "+
			"named %[1]q: give the model another name, or free this one with `rxvision job stop --purge %[1]s`",
			model, s.Namespace)
	}
	return defaults, nil, cluster.Errorf(cluster.CodeConflict, "job %[1]q in namespace %[2]q was written or edited by "+
		"hand, so it is left alone: use `rxvision job run` and `rxvision job stop`; `rxvision job stop --purge %[1]s` "+
		"frees the name", model, s.Namespace)
}

// readDeployment returns the settings of a job, and reports whether it is a deployment that nobody has edited.
func (s *scope) readDeployment(job *cluster.Job, defaults deployment) (deployment, bool) {
	req := requestOf(job)
	if job.Request == "" {
		req = requestInMeta(job)
	}
	if req.Deploy == nil {
		return defaults, false
	}

	d, err := defaults.with(req.Deploy, req.Resources)
	d.memoryMiB = int(job.TaskGroups[0].Tasks[0].Resources.MemoryMB)
	d.cpuMHz = int(job.TaskGroups[0].Tasks[0].Resources.CPU)
	if job.Request == "" { // an earlier release has written it
		d.cpuMHz = replicaMHz
	}
	d.bridge = job.TaskGroups[0].Network().Mode == cluster.NetworkBridge
	if t := job.TaskGroups[0].ProgramTask(); t != nil {
		d.runtime = runtimeOf(t.Server.Program)
		d.gpuMiB = value(t.Server.Program).GPUMemoryMiB
		d.bridge = needsBridge(s.snap.Namespace(nil, s.Namespace))
	}
	return d, err == nil && (job.Request != "" || s.matchesTemplate(job, d))
}

// requestOf returns the request that a job remembers, or an empty one.
func requestOf(job *cluster.Job) (req apitype.JobRequest) {
	_ = json.Unmarshal([]byte(job.Request), &req) // only the planner writes it
	return req
}

// chooseVersion sets the versions in a plan that has its alias, and returns the version to serve.
func (s *scope) chooseVersion(r *apitype.DeployRequest, plan *apitype.DeployPlan) (*cluster.ModelVersion, error) {
	m := s.snap.Model(nil, r.Model)
	switch {
	case m != nil && !m.Allows(s.Namespace):
		return nil, cluster.Errorf(cluster.CodeConflict,
			"model %q belongs to namespace %q: deploy it there, or allow %q with `rxvision model share`",
			m.Name, m.Namespace, s.Namespace)
	case r.Version == apitype.VersionNext && s.purpose != ToSubmit:
		next := &cluster.ModelVersion{Manifest: &cluster.ModelManifest{Program: r.Program}}
		return next, cmp.Or(s.needForModel(acl.ModelPush, r.Model), s.mayMoveAlias(r.Model))
	case m == nil:
		return nil, cluster.Errorf(cluster.CodeNotFound,
			"model %q is not registered: add the path of its file, folder or hf:// address", r.Model)
	}

	plan.Current = m.Aliases[plan.Alias]
	plan.Latest = m.LatestVersion
	namesSettings := r.Replicas != "" || r.Secrets != nil || s.resources != apitype.Resources{}
	switch isRollout := plan.Running && !namesSettings; {
	case r.Version == "" && isRollout:
		plan.Version = plan.Latest
	case r.Version == "" || r.Version == apitype.VersionCurrent:
		plan.Version = cmp.Or(plan.Current, plan.Latest)
	default:
		var err error
		if plan.Version, err = strconv.ParseUint(r.Version, 10, 64); err != nil {
			return nil, invalid("invalid model version %.40q: use a whole number", r.Version)
		}
	}

	v := s.snap.ModelVersion(nil, r.Model, plan.Version)
	if v == nil {
		return nil, cluster.Errorf(cluster.CodeNotFound, "model %q has no version %d", m.Name, plan.Version)
	}
	if v.Platform == cluster.PlatformFiles && v.Program() == nil {
		return nil, invalid("version %d of model %q holds only files, and no server for them: give their path to "+
			"`rxvision model deploy %[2]s`, or run a job with rx_model", v.Version, m.Name)
	}
	if outcome, _ := v.TrialOutcome(); outcome == cluster.TrialFailed && v.Version != plan.Current {
		return nil, invalid("%s", v.TrialWarning())
	}
	return v, nil
}

func (s *scope) mayMoveAlias(model string) error {
	if s.purpose == ToPrint {
		return nil
	}
	return s.needForModel(acl.ModelAlias, model)
}

// with returns the settings after a request.
func (d deployment) with(r *apitype.DeployRequest, changes apitype.Resources) (deployment, error) {
	old := d.resources
	d.resources = updated(old, changes)
	if value(d.resources.GPUs) != value(old.GPUs) || old.MemoryMiB != nil {
		d.memoryMiB = 0
	}
	if value(d.resources.GPUs) != value(old.GPUs) || old.CPU != nil || old.Cores != nil {
		d.cpuMHz = 0
	}
	if memory := d.resources.MemoryMiB; memory != nil && *memory < minReplicaMiB {
		return d, invalid(`--memory %d: use at least %d MiB, or "auto"`, *memory, minReplicaMiB)
	}

	if r.Secrets != nil {
		d.secrets = slices.DeleteFunc(slices.Clone(r.Secrets), func(path string) bool { return path == "" })
	}
	d.alias = cmp.Or(r.Alias, d.alias)
	if err := cluster.ValidAlias(d.alias); err != nil {
		return d, invalid("--alias: %v", err)
	}
	if r.Replicas == "" {
		return d, nil
	}

	low, high, isRange := strings.Cut(r.Replicas, ":")
	if !isRange {
		high = low
	}
	var lowErr, highErr error
	d.min, lowErr = strconv.Atoi(low)
	d.max, highErr = strconv.Atoi(high)
	inOrder := 0 <= d.min && max(1, d.min) <= d.max && d.max <= maxReplicas
	if cmp.Or(lowErr, highErr) != nil || !inOrder {
		return d, invalid("--replicas %.40q: use a number from 1 to %d, or a range such as 0:10", r.Replicas, maxReplicas)
	}
	return d, nil
}

// request returns a request that names all settings.
func (d deployment) request() *apitype.JobRequest {
	return &apitype.JobRequest{
		Resources: d.resources,
		Deploy: &apitype.DeployRequest{
			Model: d.model, Alias: d.alias, Replicas: fmt.Sprintf("%d:%d", d.min, d.max), Secrets: d.secrets,
		},
	}
}

// file returns the job file, with the allowed number of replicas that is nearest to count, and at least one.
func (d deployment) file(count int, hasTLS bool) jobFile {
	f := jobFile{
		Name: d.model, Meta: map[string]string{metaDeploy: deployQuery(d.request())},
		Resources: withDefaults(d.resources, d.cpuMHz, d.memoryMiB), Driver: jobspec.DriverONNX, Bridge: d.bridge,
		// A canary could wait for a spare GPU or core for ever.
		Service: &service{Min: d.min, Max: d.max, Canary: d.resources.GPUs == nil && d.resources.Cores == nil},
		Groups: []group{{
			Name: "serve", Task: "serve", Count: min(max(1, d.min, count), d.max),
			Config: "model = " + quote(d.model+"@"+d.alias),
		}},
	}
	if d.runtime == inWorker {
		return f
	}

	f.Groups[0].Config = ""
	f.Groups[0].TaskMeta = map[string]string{cluster.MetaModel: d.model + "@" + d.alias, cluster.MetaModelProgram: "true"}
	f.Service.Program = true
	f.Secrets = d.secrets
	f.Bridge = f.Bridge || hasTLS || d.runtime == inContainer // only the proxy may reach the server
	if gpus := value(d.resources.GPUs); d.gpuMiB > 0 && gpus > 0 {
		f.Resources.GPUMemoryMiB = new(max(value(f.Resources.GPUMemoryMiB), int(float64(d.gpuMiB)/gpus), minGPUMiB))
	}
	return f
}

func summary(f jobFile) string {
	replicas := errtext.Count(f.Service.Max, "replica")
	if f.Service.Min != f.Service.Max {
		replicas = fmt.Sprintf("%d to %d replicas", f.Service.Min, f.Service.Max)
	}
	gpus := fmt.Sprintf("%g GPUs", value(f.Resources.GPUs))
	if value(f.Resources.GPUs) == 1 {
		gpus = "1 GPU"
	}
	return fmt.Sprintf("%s, each with %d MiB and %s", replicas, *f.Resources.MemoryMiB, gpus)
}
