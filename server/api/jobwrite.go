package api

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/checkpointapi"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/api/modelapi"
	"github.com/rxvision/rxvision/server/jobspec"
)

// jobWriteReply is the response body for job writes.
type jobWriteReply struct {
	EvalID          string
	EvalCreateIndex uint64
	JobModifyIndex  uint64
	Warnings        string
	Index           uint64
}

// jobWriteResponse builds the response to a job write, including any evaluation that it created.
func jobWriteResponse(res state.Result, warnings string) *response {
	reply := &jobWriteReply{EvalID: res.EvalID, JobModifyIndex: res.JobModifyIndex, Warnings: warnings, Index: res.Index}
	if res.EvalID != "" {
		reply.EvalCreateIndex = res.Index
	}
	return &response{body: reply, index: res.Index}
}

// checkJob validates a submitted job and converts it to its stored form. Validation errors and unknown models are
// reported together in one list.
func (s *Server) checkJob(r *request, in *api.Job, sub *api.JobSubmission) (*cluster.Job, []string, error) {
	j, warnings, err := s.convertJob(in)
	var problems jobspec.Problems
	if err != nil && !errors.As(err, &problems) {
		return nil, nil, rejected(err)
	}
	if j != nil {
		missing, err := s.pinInputs(r, j)
		if err != nil {
			return nil, nil, err
		}
		problems = append(problems, missing...)
	}
	if j != nil && s.cfg.Store.State().Snapshot().Supports(&state.RegisterJob{Job: j}) != nil {
		problems = append(problems, jobspec.Problem{
			Path: "job", Text: "uses features that older servers do not support: upgrade those servers first",
		})
	}
	if j != nil {
		unfit, err := s.pinFeatures(r, j)
		if err != nil {
			return nil, nil, err
		}
		problems = append(problems, unfit...)
	}
	unknown := r.unknownModels(s.cfg.Store.State().Snapshot(), in)
	// Catch up and check again, because a newly pushed model may not have been replicated to this server yet.
	if len(unknown) > 0 {
		if err := s.catchUp(r); err != nil {
			return nil, nil, err
		}
		unknown = r.unknownModels(s.cfg.Store.State().Snapshot(), in)
	}
	if problems = append(problems, unknown...); len(problems) > 0 {
		err = problems
		if sub != nil {
			release, busy := s.acquireQueued(r, s.parses) // parsing a large source is expensive
			if busy != nil {
				return nil, nil, busy
			}
			err = jobspec.Annotate(problems, sub.Source, sub.Format)
			release()
		}
		return nil, nil, rejected(err)
	}
	snap := s.cfg.Store.State().Snapshot()
	warnings = append(warnings, modelapi.QuantizedWarnings(snap, j)...)
	warnings = append(warnings, modelapi.TrialWarnings(snap, j)...)
	warnings = slices.Concat(warnings, emptyPoolWarning(snap, j), memoryMaxWarnings(snap, j))
	if r.allow(j.Namespace, "") == nil {
		warnings = append(warnings, checkpointapi.ResumeNotes(snap, j)...)
		warnings = append(warnings, infiniBandWarning(snap, j)...)
	}
	return j, warnings, nil
}

// convertJob applies the defaults of a job's namespace, and returns the results of jobspec.FromAPI.
func (s *Server) convertJob(in *api.Job) (*cluster.Job, []string, error) {
	name := cluster.DefaultNamespace
	if in.Namespace != nil && *in.Namespace != "" {
		name = *in.Namespace
	}
	n := s.snapshot().Namespace(nil, name)
	if n != nil {
		applyNamespaceDefaults(n, in)
	}
	return jobspec.FromAPI(in, jobspec.Options{
		Drivers: s.cfg.Drivers, Region: s.cfg.Region, ConsulTaskIdentity: s.cfg.ConsulTaskIdentity, TLS: s.cfg.TLS,
		Namespace: n,
	})
}

// infiniBandWarning warns a team whose gang could get nodes with InfiniBand, and would not use it.
func infiniBandWarning(snap *state.Snapshot, j *cluster.Job) []string {
	n := snap.Namespace(nil, j.Namespace)
	isPrivateGang := func(g *cluster.TaskGroup) bool { return g.Gang != nil && g.Count > 1 && g.Network().Private() }
	if !n.PrivateByDefault() || !slices.ContainsFunc(j.TaskGroups, isPrivateGang) {
		return nil
	}
	hasIt := func(node *cluster.Node) bool { return j.Covers(node) && node.Attributes[cluster.AttrInfiniBand] != "" }
	if !slices.ContainsFunc(snap.Nodes(nil, ""), hasIt) {
		return nil
	}

	advice := "use `run --host-network`, or mode = \"host\" in a job file"
	if n.DeniesHostNetwork() {
		advice = n.HostNetworkAdvice() + ", and then " + advice
	}
	return []string{"the nodes have InfiniBand, which the gang cannot use from its private network: " + advice}
}

// applyNamespaceDefaults fills in a job's unset fields from its namespace. It sets the default node pool and caps the
// default priority at the namespace's maximum.
func applyNamespaceDefaults(n *cluster.Namespace, in *api.Job) {
	poolUnset := in.NodePool == nil || *in.NodePool == ""
	if pools := n.NodePoolConfiguration; pools != nil && pools.Default != "" && poolUnset {
		in.NodePool = &pools.Default
	}
	priorityUnset := in.Priority == nil || *in.Priority == 0
	if maxPriority := n.MaxPriority(); maxPriority < cluster.DefaultPriority && priorityUnset {
		in.Priority = &maxPriority
	}
}

// warningText joins warnings in Nomad's format.
func warningText(warnings []string) string {
	if len(warnings) == 0 {
		return ""
	}
	noun := "warnings"
	if len(warnings) == 1 {
		noun = "warning"
	}
	return fmt.Sprintf("%d %s:\n\n* %s", len(warnings), noun, strings.Join(warnings, "\n* "))
}

func submission(sub *api.JobSubmission) *cluster.JobSubmission {
	if sub == nil {
		return nil
	}
	return &cluster.JobSubmission{
		Source: sub.Source, Format: sub.Format, VariableFlags: sub.VariableFlags, Variables: sub.Variables,
	}
}

// authorizeJob checks that the job in the body matches the URL path, and authorizes the request in the job's
// namespace. The job's namespace defaults to the namespace query parameter.
func authorizeJob(r *request, j *api.Job) error {
	if j == nil {
		return badRequest("Job must be specified")
	}
	if j.ID == nil || *j.ID == "" {
		return badRequest("Job ID must be specified")
	}
	r.object = *j.ID
	if id, ok := r.params["job"]; ok && id != *j.ID {
		return badRequest("Job ID does not match")
	}
	return authorizeJobNamespace(r, j)
}

// authorizeJobNamespace is like authorizeJob, but accepts any job ID.
func authorizeJobNamespace(r *request, j *api.Job) error {
	if r.query.Get("namespace") != "" && j.Namespace == nil {
		j.Namespace = &r.namespace
	}
	namespace := cluster.DefaultNamespace
	if j.Namespace != nil && *j.Namespace != "" {
		namespace = *j.Namespace
	}
	return r.allowIn(namespace)
}

func checkEvalPriority(p int) error {
	if p < 0 || p > 100 {
		return badRequest("eval priority must be between 1 and 100 inclusive, or 0 for the job's priority")
	}
	return nil
}

func (s *Server) registerJob(r *request) (any, error) {
	var req api.JobRegisterRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if err := errors.Join(authorizeJob(r, req.Job), checkEvalPriority(req.EvalPriority)); err != nil {
		return nil, err
	}
	if req.PreserveResources {
		if err := s.checkSupported(&state.RegisterJob{PreserveResources: true}); err != nil {
			return nil, err
		}
	}
	j, warnings, err := s.checkJob(r, req.Job, req.Submission)
	if err != nil {
		return nil, err
	}
	denied := errors.Join(r.allowIn(j.Namespace), r.checkSubmit(s.snapshot(), j))
	if err := cmp.Or(denied, s.checkGrants(r, j)); err != nil {
		return nil, err
	}
	j.Submitter = r.caller.Name
	res, err := s.applyRegistration(r, &state.RegisterJob{
		Job: j, Submission: submission(req.Submission), EnforceIndex: req.EnforceIndex, JobModifyIndex: req.JobModifyIndex,
		PreserveCounts: req.PreserveCounts, PreserveResources: req.PreserveResources,
		EvalID: uuid.NewString(), EvalPriority: req.EvalPriority,
	})
	if err != nil {
		return nil, err
	}
	return jobWriteResponse(res, warningText(warnings)), nil
}

// checkGrants rejects a job that needs something which an operator has not given to its namespace.
func (s *Server) checkGrants(r *request, j *cluster.Job) error {
	snap := s.cfg.Store.State().Snapshot()
	if snap.Namespace(nil, j.Namespace) == nil {
		return nil // the registration reports it
	}
	for _, g := range j.TaskGroups {
		if g.Trial != nil && g.Trial.Query != "" && !snap.AllowsCanaryQuery(j.Namespace) {
			return cluster.Errorf(cluster.CodeForbidden,
				"Permission denied: group.%s.meta.rx_canary_query: namespace %q may not query Prometheus: have an operator "+
					`set the namespace's meta.%s to "true"`, g.Name, j.Namespace, cluster.MetaAllowCanaryQuery)
		}
	}
	if r.caller.ACL.IsManagement() {
		return nil
	}
	if snap.Namespace(nil, j.Namespace).Quota != "" && slices.ContainsFunc(j.TaskGroups, pinsShare) {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: namespace %q has a quota, so a share of a GPU "+
			"cannot choose its GPU: remove the condition on ${device.ids}, or request whole GPUs", j.Namespace)
	}
	return checkJobMountFlags(snap, j)
}

// pinsShare reports whether a group selects the device for a share by its ID. Tiny shares on all GPUs would cost almost
// no quota, and leave no whole GPU to other tenants.
func pinsShare(g *cluster.TaskGroup) bool {
	const ids = "${device.ids}"
	pinned := func(d *cluster.RequestedDevice) bool {
		_, milli, mib := d.Share()
		requires := slices.ContainsFunc(d.Constraints, func(c *cluster.Constraint) bool { return c.LTarget == ids })
		prefers := slices.ContainsFunc(d.Affinities, func(a *cluster.Affinity) bool { return a.LTarget == ids })
		return milli+mib > 0 && (requires || prefers)
	}
	return slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool {
		return t.Resources != nil && slices.ContainsFunc(t.Resources.Devices, pinned)
	})
}

func (s *Server) deregisterJob(r *request) (any, error) {
	purge, err := query.Bool(r.query, "purge")
	if err != nil {
		return nil, err
	}
	noDelay, err := query.Bool(r.query, "no_shutdown_delay")
	if err != nil {
		return nil, err
	}
	priority, err := query.Int(r.query, "eval_priority", 0)
	if err != nil {
		return nil, err
	}
	if err := checkEvalPriority(int(priority)); err != nil {
		return nil, err
	}
	if purge {
		s.recordJob(r)
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.DeregisterJob{
		Namespace: r.namespace, JobID: r.params["job"], Purge: purge, NoShutdownDelay: noDelay,
		EvalID: uuid.NewString(), EvalPriority: int(priority),
	})
	if err != nil {
		return nil, rejected(err)
	}
	return jobWriteResponse(res, ""), nil
}

// planReply is the response to `nomad job plan`.
type planReply struct {
	Annotations        *annotationsView
	FailedTGAllocs     map[string]*allocMetric
	JobModifyIndex     uint64
	CreatedEvals       []*evaluation
	Diff               *api.JobDiff
	NextPeriodicLaunch *time.Time
	Warnings           string
	Index              uint64
}

// jobToPlan decodes and validates a job for a dry run. Before validating, it catches up with the leader unless the
// request allows stale reads.
func (s *Server) jobToPlan(r *request, req *api.JobPlanRequest) (*cluster.Job, string, error) {
	if err := r.decode(req); err != nil {
		return nil, "", err
	}
	if err := authorizeJob(r, req.Job); err != nil {
		return nil, "", err
	}
	if err := s.catchUp(r); err != nil {
		return nil, "", err
	}
	j, warnings, err := s.checkJob(r, req.Job, nil)
	if err != nil {
		return nil, "", err
	}
	denied := errors.Join(r.allowIn(j.Namespace), r.checkSubmit(s.snapshot(), j))
	if err := cmp.Or(denied, s.checkGrants(r, j)); err != nil {
		return nil, "", err
	}
	return j, warningText(warnings), rejected(s.cfg.Store.State().Snapshot().Admits(j))
}

func (s *Server) planJob(r *request) (any, error) {
	if s.cfg.Planner == nil {
		return nil, notImplemented("this server cannot plan jobs: it runs without a scheduler")
	}
	var req api.JobPlanRequest
	j, warnings, err := s.jobToPlan(r, &req)
	if err != nil {
		return nil, err
	}
	snap, err := s.previewModels(r, j)
	if err != nil {
		return nil, err
	}
	old := snap.Job(nil, j.Key())
	release, err := s.acquireQueued(r, s.plans)
	if err != nil {
		return nil, err
	}
	dry, err := s.cfg.Planner.DryRun(r.Context(), snap, j)
	release()
	if err != nil {
		return nil, rejected(err)
	}
	redact := r.redactor(snap)
	annotations := redact.annotations(dry.Annotations)
	if annotations == nil {
		annotations = &cluster.PlanAnnotations{DesiredTGUpdates: map[string]*cluster.DesiredUpdates{}}
	}
	reply := &planReply{
		Annotations: showAnnotations(annotations), FailedTGAllocs: metricsOf(dry.Failed),
		Warnings: warnings, NextPeriodicLaunch: nextLaunch(j),
	}
	for _, e := range dry.Evals {
		reply.CreatedEvals = append(reply.CreatedEvals, showEval(redact.eval(e)))
	}
	if old != nil {
		reply.JobModifyIndex = old.JobModifyIndex
	}
	if req.Diff {
		reply.Diff = jobspec.Diff(old, j, true, annotations)
	}
	reply.Index = reply.JobModifyIndex
	return &response{body: reply, index: reply.Index}, nil
}

func (s *Server) validateJob(r *request) (any, error) {
	var req api.JobValidateRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if req.Job == nil {
		return nil, badRequest("Job must be specified")
	}
	if err := authorizeJobNamespace(r, req.Job); err != nil {
		return nil, err
	}
	// As in Nomad, any region can validate a job.
	var elsewhere []string
	local := []string{"", jobspec.DefaultRegion, s.cfg.Region}
	if region := req.Job.Region; region != nil && !slices.Contains(local, *region) {
		elsewhere = []string{fmt.Sprintf("region: the job must be submitted to region %q; this is region %q",
			errtext.Clip(*region), s.cfg.Region)}
		req.Job.Region = nil
	}
	j, warnings, err := s.checkJob(r, req.Job, nil)
	if err == nil {
		_, _, err = s.inlineEnsembles(r, j)
	}
	readsFeatures := err == nil && slices.ContainsFunc(j.TaskGroups, (*cluster.TaskGroup).ReadsFeatures)
	if readsFeatures && r.checkServe(s.snapshot(), j) == nil {
		_, err = s.previewModels(r, j)
	}
	reply := &api.JobValidateResponse{DriverConfigValidated: true, Warnings: warningText(append(elsewhere, warnings...))}
	var problems jobspec.Problems
	switch {
	case errors.As(err, &problems):
		reply.Error, reply.ValidationErrors = err.Error(), problems.Strings()
	case j != nil && cluster.CodeOf(err) == cluster.CodeInvalid: // an invalid step, or features that do not fit
		reply.Error = err.Error()
		reply.ValidationErrors = []string{reply.Error}
	case j != nil && cluster.CodeOf(err) == cluster.CodeForbidden:
		// Report no error. As in unknownModels, validation skips the models that are hidden from the caller.
	case err != nil:
		return nil, err
	}
	return reply, nil
}

func (s *Server) parseJob(r *request) (any, error) {
	var req api.JobsParseRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if req.JobHCL == "" {
		return nil, badRequest("Job spec is empty")
	}
	job, err := s.evaluate(r, &req)
	if cluster.CodeOf(err) == cluster.CodeInvalid {
		return nil, badRequest("Failed to parse job: %v", err)
	}
	return job, err
}

// evaluate parses a job file. Files that might be slow to evaluate go to a separate process, because evaluation in
// this process cannot be canceled.
func (s *Server) evaluate(r *request, req *api.JobsParseRequest) (any, error) {
	source := []byte(req.JobHCL)
	if req.Variables != "" || !jobspec.Constant(source) {
		if s.cfg.JobParser == nil {
			return nil, notImplemented("this server cannot evaluate job files: evaluate the file locally and send the job " +
				"as JSON, as nomad job run does")
		}
		release, err := s.acquireQueued(r, s.parses)
		if err != nil {
			return nil, err
		}
		defer release()
		return s.cfg.JobParser.ParseJob(r.Context(), req.JobHCL, req.Variables, req.Canonicalize)
	}
	j, _, err := jobspec.Parse("input.hcl", source, jobspec.ParseOptions{})
	if err != nil {
		return nil, err
	}
	if req.Canonicalize {
		j.Canonicalize()
	}
	return j, nil
}

func (s *Server) evaluateJob(r *request) (any, error) {
	var req struct {
		JobID       string
		EvalOptions struct{ ForceReschedule bool }
	}
	err := r.decode(&req)
	if errors.Is(err, errEmpty) { // the body is optional
		req.JobID = r.params["job"]
		err = nil
	}
	if err != nil {
		return nil, err
	}
	if err := checkJobID(r, req.JobID); err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	j := snap.Job(nil, r.jobKey())
	switch {
	case j == nil:
		return nil, rejected(notFound("job not found"))
	case j.Parameterized():
		return nil, rejected(badRequest("can't evaluate parameterized job"))
	case j.Spawns():
		return nil, rejected(badRequest("can't evaluate periodic job"))
	}
	if err := r.checkAddsWork(snap); err != nil && req.EvalOptions.ForceReschedule {
		return nil, err
	}
	yes := true
	cmd := &state.UpdateTransitions{
		Transitions: map[string]cluster.DesiredTransition{},
		Evals:       []*cluster.Evaluation{newEval(j, cluster.TriggerJobRegister)},
	}
	for _, a := range snap.AllocsByJob(nil, j.Key()) {
		reschedulable := a.ClientStatus == cluster.AllocClientFailed && !a.ServerTerminal() && a.NextAllocation == ""
		if req.EvalOptions.ForceReschedule && reschedulable {
			cmd.Transitions[a.ID] = cluster.DesiredTransition{ForceReschedule: &yes}
		}
	}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, rejected(err)
	}
	res.EvalID = cmd.Evals[0].ID
	res.JobModifyIndex = j.JobModifyIndex
	return jobWriteResponse(res, ""), nil
}

// newEval returns a pending evaluation for a job.
func newEval(j *cluster.Job, trigger string) *cluster.Evaluation {
	return &cluster.Evaluation{
		ID: uuid.NewString(), Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Priority: j.Priority,
		TriggeredBy: trigger, JobModifyIndex: j.JobModifyIndex, Status: cluster.EvalStatusPending,
	}
}

// checkJobID checks that the job ID in the body matches the path.
func checkJobID(r *request, id string) error {
	switch id {
	case "":
		return badRequest("Job ID must be specified")
	case r.params["job"]:
		return nil
	}
	return badRequest("JobID not same as job name")
}

func (s *Server) revertJob(r *request) (any, error) {
	var req struct {
		JobID               string
		JobVersion          uint64
		EnforcePriorVersion *uint64
	}
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if err := checkJobID(r, req.JobID); err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	key := r.jobKey()
	current := snap.Job(nil, key)
	target := snap.JobVersion(nil, key, req.JobVersion)
	switch {
	case current == nil:
		return nil, rejected(notFound("job %q not found", key.ID))
	case req.JobVersion == current.Version:
		return nil, rejectedf("can't revert to current version")
	case req.EnforcePriorVersion != nil && *req.EnforcePriorVersion != current.Version:
		return nil, rejectedf("Current job has version %d; enforcing version %d", current.Version, *req.EnforcePriorVersion)
	case target == nil || target.CreateIndex != current.CreateIndex: // a purged job can leave versions behind
		return nil, rejectedf("job %q in namespace %q at version %d not found", key.ID, key.Namespace, req.JobVersion)
	}
	if err := cmp.Or(r.checkSubmit(s.snapshot(), target), s.checkGrants(r, target)); err != nil {
		return nil, err
	}
	j := target.Untrusted()
	j.Stop = false
	r.grantPriority(snap, j)
	j.Submitter = r.caller.Name
	for _, g := range j.TaskGroups {
		applyNamespaceLimits(snap.Namespace(nil, j.Namespace), j, g)
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.RegisterJob{
		Job: j, Submission: snap.Submission(nil, key, req.JobVersion), KeepModels: true,
		EnforceIndex: true, JobModifyIndex: current.JobModifyIndex, EvalID: uuid.NewString(),
	})
	if err != nil {
		return nil, rejected(err)
	}
	return jobWriteResponse(res, ""), nil
}

func (s *Server) setStable(r *request) (any, error) {
	var req struct {
		JobID      string
		JobVersion uint64
		Stable     bool
	}
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if err := checkJobID(r, req.JobID); err != nil {
		return nil, err
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.SetJobStability{
		Namespace: r.namespace, JobID: r.params["job"], Version: req.JobVersion, Stable: req.Stable,
	})
	if err != nil {
		return nil, rejected(err)
	}
	return &response{body: struct{ JobModifyIndex, Index uint64 }{res.Index, res.Index}, index: res.Index}, nil
}

// parseGenerated converts a job file that a server has written to its stored form.
func (s *Server) parseGenerated(hcl string) (*cluster.Job, error) {
	parsed, _, err := jobspec.Parse("job.hcl", []byte(hcl), jobspec.ParseOptions{})
	if err != nil {
		return nil, err
	}
	j, _, err := s.convertJob(parsed)
	if err != nil {
		return nil, err
	}
	if n := s.snapshot().Namespace(nil, j.Namespace); n != nil { // otherwise, the registration reports it
		for _, g := range j.TaskGroups {
			applyNamespaceLimits(n, j, g)
		}
	}
	return j, nil
}
