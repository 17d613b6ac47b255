// Package planner writes the jobs behind short commands such as `rxvision run` and `rxvision model deploy`.
//
// Each kind of request has one function, which returns a draft. All drafts then take the same steps in [Planner.Plan].
// Errors name the flags of the commands, because most users never see the job.
package planner

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/jobspec"
)

// maxRequest limits a request as JSON, in bytes.
const maxRequest = 256 << 10

var errInactive = cluster.Errorf(cluster.CodeUnavailable, "this server plans no jobs: ask an active server")

// Store is the part of the replicated store that the planner uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
}

// Trees stores and reads trees of files.
type Trees interface {
	StoreFolder(ctx context.Context, namespace, name string, files fs.FS) (ref string, err error)
	Contents(ctx context.Context, key cluster.CheckpointKey, c *cluster.StoredCheckpoint) (*tree.Contents, error)
}

// Scheduler predicts where a job would run.
type Scheduler interface {
	WhatIf(ctx context.Context, snap *state.Snapshot, job *cluster.Job) (*cluster.Explanation, error)
}

// A Planner turns requests into jobs. It is safe for concurrent use.
type Planner struct {
	Store     Store
	Trees     Trees     // nil unless the server is active
	Scheduler Scheduler // likewise
	// Parse converts a job file to its stored form, with what its namespace decides.
	Parse func(hcl string) (*cluster.Job, error)

	SingleUser bool // jobs may run without isolation
	TLS        bool // gateways reach the models over TLS
}

// A Caller is the sender of a request. It must be allowed to submit jobs in its namespace.
type Caller struct {
	Namespace string
	ACL       *acl.ACL
	Submitter cluster.Submitter
	// Admit checks a job as if the caller had written it. It also pins the job's data.
	Admit func(*cluster.Job) (warnings []string, err error)

	keepsScoring bool // the servers repeat a stored evaluation
}

// A Purpose is what a plan is made for.
type Purpose int

// The purposes.
const (
	ToCheck Purpose = iota // folders need not be uploaded yet
	ToPrint                // the job need not fit, and will belong to the user
	ToSubmit
)

// A scope holds what the function for a kind of request may read.
type scope struct {
	Caller
	planner   *Planner
	snap      *state.Snapshot
	purpose   Purpose
	resources apitype.Resources
	queue     bool
}

// A draft is the job for a request, before its driver is chosen.
type draft struct {
	file    jobFile
	drivers []string // best first
	notices []string
	version *cluster.ModelVersion // that the job runs, if it is fixed

	program    *program                    // our own code, if the job runs that
	output     *cluster.JobOutput          // set if the job's files become a model version
	evaluation *state.StartModelEvaluation // set if the job's result is recorded as an evaluation
	workers    []group                     // that predict for the evaluation, in a job of their own
	deploy     *apitype.DeployPlan
	remembered *apitype.JobRequest // replaces the request in the job
	mayWait    bool                // the job is accepted even if it fits on no node
	needs      string              // explains the resources, if the job does not fit
	fromUser   bool                // program is or runs the user's code, so the job is not trusted
}

// A program is code that the servers store for a job. Users can neither enter such a job nor share its caches.
type program struct {
	folder string
	files  fs.FS
}

// draft calls the function for the request's kind.
func (s *scope) draft(req *apitype.JobRequest) (*draft, error) {
	var chosen []func() (*draft, error)
	kind := func(isSet bool, write func() (*draft, error)) {
		if isSet {
			chosen = append(chosen, write)
		}
	}
	kind(req.Run != nil, func() (*draft, error) { return s.run(req.Run) })
	kind(req.Batch != nil, func() (*draft, error) { return s.batch(req.Batch) })
	kind(req.Deploy != nil, func() (*draft, error) { return s.deploy(req.Deploy) })
	kind(req.Evaluate != nil, func() (*draft, error) { return s.evaluate(req.Evaluate) })
	kind(req.Optimize != nil, func() (*draft, error) { return s.optimize(req.Optimize) })
	kind(req.Convert != nil, func() (*draft, error) { return s.convert(req.Convert) })
	kind(req.Package != nil, func() (*draft, error) { return s.pack(req.Package) })

	switch {
	case len(chosen) != 1:
		return nil, invalid("the request has %d kinds of job: set exactly one, such as Run", len(chosen))
	case len(toJSON(req)) > maxRequest:
		return nil, invalid("the request exceeds %d KiB: put long arguments into a file", maxRequest>>10)
	case s.snap.Namespace(nil, s.Namespace) == nil:
		return nil, cluster.Errorf(cluster.CodeNotFound, "--namespace %.128q does not exist", s.Namespace)
	}

	d, err := chosen[0]()
	if err != nil {
		return nil, err
	}
	d.file.Namespace = s.Namespace
	d.file.Driver = d.drivers[0]
	d.file.Bridge = d.file.Bridge || needsBridge(s.snap.Namespace(nil, s.Namespace))
	s.chooseRights(d, req)
	return d, checkResources(d.file.Resources)
}

func (p *Planner) newScope(c Caller, req *apitype.JobRequest, purpose Purpose) *scope {
	return &scope{
		Caller: c, planner: p, snap: p.Store.State().Snapshot(), purpose: purpose,
		resources: req.Resources, queue: req.Queue,
	}
}

// A Plan is a job that has passed all checks.
type Plan struct {
	*scope
	request *apitype.JobRequest
	draft   *draft
	job     *cluster.Job
	unfit   *apitype.UnfitError
}

// Plan writes the job for a request, checks the caller's rights, and chooses the driver with which the job fits. It
// changes nothing. A job that fits on no node is an error only if it is to be submitted.
func (p *Planner) Plan(ctx context.Context, c Caller, req *apitype.JobRequest, purpose Purpose) (*Plan, error) {
	if p.Scheduler == nil {
		return nil, errInactive
	}
	s := p.newScope(c, req, purpose)
	d, err := s.draft(req)
	if err != nil {
		return nil, err
	}
	if (d.program != nil || req.Package != nil) && p.Trees == nil {
		return nil, errInactive
	}

	job, warnings, err := s.admit(d)
	if err != nil {
		return nil, err
	}
	if err := s.checkDataPaths(ctx, job); err != nil {
		return nil, err
	}
	for _, warning := range append(warnings, s.tornInputs(job)...) {
		d.notices = append(d.notices, "warning: "+warning)
	}

	driver, unfit, err := s.chooseDriver(ctx, job, d.drivers)
	if err != nil {
		return nil, err
	}
	if driver == jobspec.DriverRawExec && d.file.Mounts != nil {
		return nil, invalid("--mount needs an isolated run: start `rxvision dev` as root, or read the host's path directly")
	}
	if unfit == nil {
		unfit = s.checkQuota(d, job)
	}
	if req.Queue || d.mayWait || purpose == ToPrint {
		unfit = nil
	}
	if unfit != nil {
		unfit.Text = d.needs + unfit.Text
	}
	if unfit != nil && purpose == ToSubmit {
		return nil, invalid("%s", unfit.Text)
	}

	// This reads a list of files into memory, so it must not be left to Carry, which callers do not limit.
	if req.Convert != nil && purpose == ToSubmit {
		if d.output.Key, err = s.conversionKey(ctx, *req.Convert, d.program.files); err != nil {
			return nil, err
		}
	}

	if req.Package != nil && purpose == ToSubmit {
		if d.output.Key, err = s.packageKey(ctx, *req.Package); err != nil {
			return nil, err
		}
	}

	if driver != d.file.Driver {
		d.file.Driver = driver
		job, _, err = s.admit(d)
	}
	if driver == jobspec.DriverRawExec {
		d.notices = append(d.notices,
			"the run is not isolated, because `rxvision dev` lacks root: it can read and change your files")
	}
	return &Plan{scope: s, request: req, draft: d, job: job, unfit: unfit}, err
}

// admit parses a draft, and checks it like a job that the caller has written.
func (s *scope) admit(d *draft) (job *cluster.Job, warnings []string, err error) {
	job, err = s.planner.Parse(d.file.HCL())
	if err == nil {
		warnings, err = s.Admit(job)
	}
	if err != nil {
		return nil, nil, nameFlags(err)
	}

	job.Output = d.output
	return job, warnings, s.snap.Supports(&state.RegisterJob{Job: job})
}

// Carry carries out the plan for its purpose.
func (p *Plan) Carry(ctx context.Context) (_ *apitype.JobPlan, err error) {
	d := p.draft
	out := &apitype.JobPlan{
		Namespace: p.Namespace, JobID: d.file.Name, Notices: d.notices, Unfit: p.unfit, Deploy: d.deploy,
	}
	if v := d.version; v != nil {
		out.Model, out.Version = v.Model, v.Version
		out.Notices = append(out.Notices, fmt.Sprintf("model %s, version %d", v.Model, v.Version))
		if outcome, _ := v.TrialOutcome(); outcome == cluster.TrialFailed {
			out.Notices = append(out.Notices, "warning: "+v.TrialWarning())
		}
	}

	switch p.purpose {
	case ToPrint:
		err = p.storeProgram(ctx)
		out.HCL = d.file.HCL()
	case ToSubmit:
		out.JobID, out.EvalID, err = p.submit(ctx)
		out.Existing = out.EvalID == ""
	case ToCheck:
	}
	return out, err
}

// storeProgram stores our own code, if the job runs that, and adds it to the job.
func (p *Plan) storeProgram(ctx context.Context) (err error) {
	d := p.draft
	if d.program == nil {
		return nil
	}
	if d.file.Code, err = p.planner.Trees.StoreFolder(ctx, p.Namespace, d.program.folder, d.program.files); err != nil {
		return fmt.Errorf("store the job's program: %w", err)
	}
	if p.job, _, err = p.admit(d); err != nil || d.fromUser {
		return err
	}
	for _, g := range p.job.TaskGroups {
		g.Workspace.Tenant |= cluster.TrustedTenant
	}
	return nil
}

// submit registers the job. If another job does the same work, it returns that job's ID and no evaluation.
func (p *Plan) submit(ctx context.Context) (jobID, evalID string, err error) {
	d := p.draft
	if same := p.sameWork(); same != "" {
		return same, "", nil
	}
	if err := p.storeProgram(ctx); err != nil {
		return "", "", err
	}
	if d.workers != nil {
		if err := p.addPredictor(); err != nil {
			return "", "", err
		}
	}

	p.job.Request = toJSON(cmp.Or(d.remembered, p.request))
	register := &state.RegisterJob{
		Job: p.job, Submission: &cluster.JobSubmission{Source: d.file.HCL(), Format: "hcl2"},
		EnforceIndex: true, EvalID: uuid.NewString(),
	}
	if p.snap.Supports(register) != nil { // during an upgrade
		p.job.Request = ""
	}
	if d.deploy != nil {
		register.JobModifyIndex = d.deploy.JobModifyIndex
	}
	var cmd state.Command = register
	if d.evaluation != nil {
		d.evaluation.Job = p.job
		d.evaluation.EvalID = register.EvalID
		cmd = d.evaluation
	}

	_, err = p.planner.Store.Apply(ctx, cmd)
	if cluster.CodeOf(err) == cluster.CodeConflict {
		if same := p.sameWork(); same != "" {
			return same, "", nil
		}
	}
	return d.file.Name, register.EvalID, err
}

// sameWork returns the ID of a job that makes this one needless, or "".
func (p *Plan) sameWork() string {
	snap := p.planner.Store.State().Snapshot()
	if e := p.draft.evaluation; e != nil {
		return snap.ModelVersion(nil, e.Model, e.Version).EvaluatedBy(&e.Spec)
	}
	return jobWithOutput(snap, p.Namespace, p.draft.output)
}

// flagOfField maps the last part of a problem's path to the flag that sets it.
var flagOfField = map[string]string{
	"id": "--name", "name": "--name", "priority": "--priority", "node_pool": "--node-pool", "count": "--nodes",
	"image": "--image", "env": "--env", "cpu": "--cpu", "cores": "--cores", "memory": "--memory",
	cluster.MetaAfter: "--after", cluster.MetaPython: "--requirements", cluster.MetaResume: "--resume",
	cluster.MetaPythonVersion: "--python", cluster.MetaPythonExtras: "--extra", cluster.MetaPythonWith: "--with",
	cluster.MetaPythonSetup: "--setup",
	cluster.MetaResumeArgs:  "--resume-args", cluster.MetaResumeIf: "--resume-if", cluster.MetaScratch: "--scratch",
	cluster.MetaStuckAfter: "--stuck-after", cluster.MetaMaxParallel: "--parallel", cluster.MetaMaxRunDuration: "--time",
	cluster.MetaData: "data", cluster.MetaCode: "code",
}

// nameFlags replaces the paths in the problems of a generated job by flags. It returns other errors unchanged.
func nameFlags(err error) error {
	problems, ok := errors.AsType[jobspec.Problems](err)
	if !ok {
		return err
	}
	var lines []string
	for _, p := range problems {
		field := p.Path[strings.LastIndex(p.Path, ".")+1:]
		line := cmp.Or(flagOfField[field], field, "job") + ": " + p.Text
		if !slices.Contains(lines, line) { // each item of a sweep has the same problem
			lines = append(lines, line)
		}
	}
	return invalid("%s", strings.Join(lines, "\n"))
}

func invalid(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeInvalid, format, args...)
}

func toJSON(v any) string {
	text, _ := json.Marshal(v) // cannot fail for values that came from JSON
	return string(text)
}
