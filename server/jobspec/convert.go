package jobspec

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
)

// Options holds the cluster settings that a job is validated against.
type Options struct {
	// Drivers lists the task drivers that a job may use.
	Drivers []string
	// Region is the local region and the default for jobs. Jobs for other regions are rejected. If Region is empty, any
	// region is accepted and the default is DefaultRegion.
	Region string
	// ConsulTaskIdentity adds the identity consul_default to tasks that have a consul block, or whose group has one.
	ConsulTaskIdentity bool
	// TLS is false in development mode, where every process on the host can reach the models anyway.
	TLS bool
	// Namespace is the job's namespace, which chooses the default network mode. It may be nil.
	Namespace *cluster.Namespace
}

// DefaultRegion is used when neither the job nor Options specifies a region.
const DefaultRegion = "global"

// FromAPI validates a submitted job and converts it to its stored form. It fills in Nomad's documented defaults and
// merges the job's update, reschedule and migrate blocks into each group. It also adds a serving port to groups with
// a model. The conversion is deterministic, and resubmitting a marshaled result yields the same result. FromAPI does
// not modify job.
//
// If the job is invalid, the error has type Problems and lists every problem. Otherwise FromAPI also returns any
// warnings for the user.
func FromAPI(job *api.Job, o Options) (*cluster.Job, []string, error) {
	if job == nil {
		return nil, nil, Problems{{Path: jobPath, Text: "there is no job"}}
	}
	if err := new(shape).check("Job", reflect.ValueOf(job)); err != nil {
		return nil, nil, Problems{{Path: jobPath, Text: err.Error()}}
	}

	c := &checker{options: o}
	out := c.job(job)
	c.rejectUnsupported(reflect.ValueOf(job).Elem(), nil)
	if len(c.problems) > 0 {
		return nil, nil, c.problems
	}
	return out, c.warnings, nil
}

// checker converts a job and collects problems and warnings along the way.
type checker struct {
	options  Options
	problems Problems
	warnings []string

	templateBytes int // parsed so far
	conditions    conditionCost
}

// Limits on the messages about one job. Without them, many short mistakes could each repeat a long value.
const (
	maxMessages     = 1000
	maxMessageBytes = 4 << 10
)

func message(format string, args ...any) string {
	return errtext.ClipTo(fmt.Sprintf(format, args...), maxMessageBytes)
}

func (c *checker) errorf(path, format string, args ...any) {
	if len(c.problems) < maxMessages {
		c.problems = append(c.problems, Problem{Path: orJob(path), Text: message(format, args...)})
	}
}

func (c *checker) warnf(path, format string, args ...any) {
	if len(c.warnings) < maxMessages {
		c.warnings = append(c.warnings, path+": "+message(format, args...))
	}
}

// suggest returns the end of a message about an unknown name, with the names that are declared.
func (c *checker) suggest(name string, declared []string) string {
	if len(c.problems) >= MaxProblems { // comparing is expensive, and the message is hardly ever shown
		return ""
	}
	return errtext.DidYouMean(name, declared) + known(declared)
}

// deprecated warns about a field that Nomad still accepts but ignores, if the field is set.
func (c *checker) deprecated(set bool, path string) {
	if set {
		c.warnf(path, "is deprecated and has no effect, as in Nomad")
	}
}

func or[T any](p *T, def T) T {
	if p == nil {
		return def
	}
	return *p
}

// nonNil returns the non-nil elements of a list. Nil elements are reported separately, by rejectUnsupported.
func nonNil[T any](list []*T) []*T {
	return slices.DeleteFunc(slices.Clone(list), func(p *T) bool { return p == nil })
}

func (c *checker) job(in *api.Job) *cluster.Job {
	out := &cluster.Job{
		Region:      or(in.Region, ""),
		Namespace:   or(in.Namespace, cluster.DefaultNamespace),
		ID:          or(in.ID, ""),
		Name:        or(in.Name, or(in.ID, "")),
		Type:        or(in.Type, cluster.JobTypeService),
		Priority:    cmp.Or(or(in.Priority, 0), cluster.DefaultPriority),
		AllAtOnce:   or(in.AllAtOnce, false),
		Datacenters: slices.Clone(in.Datacenters),
		NodePool:    or(in.NodePool, ""),
		Meta:        c.meta(in.Meta, "meta", cluster.LevelJob),
	}
	if out.Region == "" || out.Region == DefaultRegion { // as in Nomad, "global" means the local region
		out.Region = cmp.Or(c.options.Region, DefaultRegion)
	}
	if out.Namespace == "" {
		out.Namespace = cluster.DefaultNamespace
	}
	if out.NodePool == "" {
		out.NodePool = cluster.DefaultNodePool
	}
	if len(out.Datacenters) == 0 {
		out.Datacenters = []string{"*"}
	}
	c.jobNames(out)
	c.rejectChild(in)
	if namespace := or(in.VaultNamespace, ""); hasControl(namespace) {
		c.errorf("VaultNamespace", "%s must not contain control characters", quote(namespace))
	}
	c.consulNamespace(or(in.ConsulNamespace, ""), "ConsulNamespace")
	out.UI = c.ui(in.UI)
	out.Periodic = c.periodic(out.Type, in.Periodic)
	out.ParameterizedJob = c.parameterized(out.Type, in.ParameterizedJob)
	c.checkMaxParallel(out)
	out.After = c.after(out)
	c.conditions.groups = len(in.TaskGroups)
	out.Constraints = c.constraints(in.Constraints, "", cluster.LevelJob)
	out.Affinities = c.affinities(in.Affinities, "", cluster.LevelJob)
	c.conditions.groups = 1
	out.Spreads = c.spreads(in.Spreads, "")
	if out.AllAtOnce && out.PerNode() {
		c.warnf("all_at_once", "has no effect in a job of type %s, which is placed on each node independently", out.Type)
		out.AllAtOnce = false
	}

	groups := nonNil(in.TaskGroups)
	if len(groups) == 0 {
		c.errorf(jobPath, "has no task group")
	}
	if len(groups) > MaxGroups {
		c.errorf(jobPath, "has %d task groups; at most %d are allowed", len(groups), MaxGroups)
		return out
	}
	seen := map[string]bool{}
	for _, g := range groups {
		path := join("group", or(g.Name, ""))
		c.groupName(or(g.Name, ""), path, seen)
		out.TaskGroups = append(out.TaskGroups, c.group(in, out, g, path))
	}
	c.checkAutoPromote(out)
	c.checkSize(out)
	c.checkConditionCount(out)
	return out
}

// checkAutoPromote warns if only some groups with canaries set auto_promote. The other groups then block automatic
// promotion for the whole job.
func (c *checker) checkAutoPromote(j *cluster.Job) {
	auto := slices.ContainsFunc(j.TaskGroups, func(g *cluster.TaskGroup) bool {
		return g.Update != nil && g.Update.AutoPromote
	})
	for _, g := range j.TaskGroups {
		manual := g.Update != nil && g.Update.Canary > 0 && !g.Update.AutoPromote
		if auto && manual {
			c.warnf(join("group", g.Name)+".update.auto_promote",
				"is not set, but another group sets it: canaries are promoted automatically only if every group with "+
					"canaries enables it")
		}
	}
}

func (c *checker) group(job *api.Job, out *cluster.Job, in *api.TaskGroup, path string) *cluster.TaskGroup {
	longRunning := out.Type == cluster.JobTypeService || out.Type == cluster.JobTypeSystem
	in = c.withMeshTasks(out, c.withDefaultMode(in, path), path)
	g := &cluster.TaskGroup{
		Name:             or(in.Name, ""),
		Count:            groupCount(in),
		Constraints:      c.constraints(in.Constraints, path, cluster.LevelGroup),
		RestartPolicy:    c.restart(longRunning, in.RestartPolicy, nil, join(path, "restart")),
		ReschedulePolicy: c.reschedule(out.Type, job.Reschedule, in.ReschedulePolicy, join(path, "reschedule")),
		EphemeralDisk:    c.disk(in.EphemeralDisk, join(path, "ephemeral_disk")),
		Networks:         c.networks(in.Networks, path, cluster.LevelGroup),
		Meta:             c.meta(in.Meta, join(path, "meta"), cluster.LevelGroup),
		ShutdownDelay:    in.ShutdownDelay,
		Affinities:       c.affinities(in.Affinities, path, cluster.LevelGroup),
		Spreads:          c.spreads(in.Spreads, path),
	}
	g.Constraints = c.consul(in.Consul, g.Constraints, path)
	if g.Count < 0 {
		c.errorf(join(path, "count"), "must not be negative")
	}
	if g.Count > MaxCount {
		c.errorf(join(path, "count"), "is %d; at most %d are allowed", g.Count, MaxCount)
	}
	if in.ShutdownDelay != nil {
		c.notNegative(*in.ShutdownDelay, join(path, "shutdown_delay"))
	}
	g.Update = c.update(out.Type, job.Update, in.Update, g.Count, join(path, "update"))
	g.Scaling = c.scaling(in.Scaling, g.Count, join(path, "scaling"))
	g.Disconnect = c.disconnect(in, path)
	if out.PerNode() {
		c.checkPerNode(job, out.Type, in, path)
	}
	g.Migrate = c.migrate(out.Type, job.Migrate, in.Migrate, join(path, "migrate"))
	g.Gang = c.gang(out, g, join(path, "meta"))
	groupRestart := in.RestartPolicy
	if g.Gang != nil {
		groupRestart = c.restartAsGang(job, out.Type, g, in, path)
	}
	if g.Gang != nil && g.StickyDisk() && !g.MigratesDisk() {
		c.errorf(join(path, "ephemeral_disk.sticky"), "cannot keep the members of a gang on their nodes; "+
			"set migrate = true so that their data follows them")
	}
	g.Checkpoints = c.checkpoints(out, g, join(path, "meta"))
	defer c.checkCheckpointTask(g, path) // needs the tasks
	g.Workspace = c.workspace(g, join(path, "meta"))
	defer c.checkWorkspaceTask(g, join(path, "meta"))
	if g.Meta[cluster.MetaRequeue] == "true" && out.PerNode() {
		c.errorf(join(path, "meta."+cluster.MetaRequeue), "the allocations of a %s job never move to another node", out.Type)
	}
	g.Watchdog = c.watchdog(g, join(path, "meta"))
	g.Preempt = c.preempt(g.Meta, join(path, "meta"))
	g.MaxRunDuration = metaDuration(g.Meta, cluster.MetaMaxRunDuration)
	g.Volumes = c.volumes(out, g, in, path)

	tasks := nonNil(in.Tasks)
	if len(tasks) == 0 {
		c.errorf(path, "has no task")
	}
	if len(tasks) > MaxTasks {
		c.errorf(path, "has %d tasks; at most %d are allowed", len(tasks), MaxTasks)
		return g
	}
	c.checkDeviceCount(tasks, path)
	seen := map[string]bool{}
	leader := ""
	for _, t := range tasks {
		at := join(path, join("task", t.Name))
		c.taskName(t.Name, at, seen)
		task := c.task(longRunning, g, c.withConsulIdentity(in, t), groupRestart, at)
		task.DispatchPayload = c.dispatchPayload(out, t.DispatchPayload, join(at, "dispatch_payload"))
		if task.Vault != nil && task.Vault.Namespace == "" {
			task.Vault.Namespace = or(job.VaultNamespace, "")
		}
		g.Tasks = append(g.Tasks, task)
		if task.Leader {
			if leader != "" {
				c.errorf(join(at, "leader"), "task %s is already the leader; a group can have only one", quote(leader))
			}
			leader = t.Name
		}
	}
	c.fitLogs(g, join(path, "ephemeral_disk.size"))
	c.checkMainTask(g, path)
	c.gangNetwork(g, in, path)
	c.checkModelServer(g, path)
	c.servingPorts(g, path)
	c.checkScalingMetrics(g, join(path, "scaling"))
	g.Trial = c.canaryAnalysis(out, g, join(path, "meta"))
	c.services(out, g, in, path)
	c.checkPorts(g, path)
	c.checkNetworkUsers(g, path)
	return g
}

// groupCount returns a group's count, which defaults to the minimum of its scaling block.
func groupCount(in *api.TaskGroup) int {
	if in.Count == nil && in.Scaling != nil {
		return int(max(or(in.Scaling.Min, 1), 0))
	}
	return or(in.Count, 1)
}

// fitLogs checks that each task's logs fit on the group's disk, as Nomad does. Unlike Nomad, rxvision enforces a size
// that the job sets. If the logs of all tasks together would not fit, fitLogs therefore increases it, with a warning.
func (c *checker) fitLogs(g *cluster.TaskGroup, path string) {
	size := g.EphemeralDisk.SizeMB
	total := 0
	for _, t := range g.Tasks {
		if t.LogConfig.Disabled {
			continue
		}
		logs := t.LogConfig.MaxFiles * t.LogConfig.MaxFileSizeMB
		if logs > size {
			c.errorf(path, "the logs of task %s may take %d MB, more than the group's %d MB of disk", quote(t.Name), logs, size)
		}
		total += logs
	}
	if total > size && size != cluster.DefaultDiskMB {
		g.EphemeralDisk.SizeMB = min(size+total, maxAmount)
		c.warnf(path, "was raised from %d to %d MB, because the tasks' logs may take %d MB",
			size, g.EphemeralDisk.SizeMB, total)
	}
}

func (c *checker) task(
	longRunning bool, g *cluster.TaskGroup, in *api.Task, groupRestart *api.RestartPolicy, path string,
) *cluster.Task {
	t := &cluster.Task{
		Name:          in.Name,
		Driver:        in.Driver,
		User:          in.User,
		Kind:          in.Kind,
		Env:           c.env(in.Env, join(path, "env")),
		Constraints:   c.constraints(in.Constraints, path, cluster.LevelTask),
		Affinities:    c.affinities(in.Affinities, path, cluster.LevelTask),
		Resources:     c.resources(in.Resources, join(path, "resources")),
		RestartPolicy: copyOf(g.RestartPolicy),
		Meta:          c.meta(in.Meta, join(path, "meta"), cluster.LevelTask),
		KillTimeout:   or(in.KillTimeout, cluster.DefaultKillTimeout),
		KillSignal:    c.signal(in.KillSignal, join(path, "kill_signal")),
		LogConfig:     c.logs(in.LogConfig, join(path, "logs")),
		Leader:        in.Leader,
		Vault:         c.vault(in.Vault, join(path, "vault")),
		Secrets:       c.secrets(in, path),
		Lifecycle:     c.lifecycle(in, path),
		VolumeMounts:  c.volumeMounts(g, in, path),
		ShutdownDelay: in.ShutdownDelay,
	}
	c.identities(t, in, path)
	t.Constraints = c.consul(in.Consul, t.Constraints, path)
	if in.RestartPolicy != nil {
		t.RestartPolicy = c.restart(longRunning, groupRestart, in.RestartPolicy, join(path, "restart"))
	}
	t.CSIPluginConfig = c.csiPlugin(in, path)
	t.Actions = c.actions(in.Actions, path)
	c.notNegative(t.KillTimeout, join(path, "kill_timeout"))
	c.notNegative(t.ShutdownDelay, join(path, "shutdown_delay"))
	if metaBool(t.Meta, cluster.MetaModelProgram) {
		c.programDriver(g, t, in.Config, path)
	} else {
		c.driver(g, t, in.Config, path)
	}
	c.modelServer(t, path)
	artifacts := nonNil(in.Artifacts)
	for i, a := range artifacts {
		t.Artifacts = append(t.Artifacts, c.artifact(a, element(join(path, "artifact"), i, len(artifacts))))
	}
	templates := nonNil(in.Templates)
	for i, tmpl := range templates {
		at := element(join(path, "template"), i, len(templates))
		t.Templates = append(t.Templates, c.template(tmpl, at))
		if t.Driver == DriverONNX && t.Templates[i].ChangeMode == cluster.ChangeRun {
			c.errorf(join(at, "change_mode"), `a script cannot run in an onnx task, which only serves models: use "restart"`)
		}
	}
	c.checkGPURequest(t, path)
	return t
}

const minRestartInterval = 5 * time.Second

// restart builds a restart policy. The task's restart block overrides the group's block, which overrides the
// defaults.
func (c *checker) restart(longRunning bool, group, task *api.RestartPolicy, path string) *cluster.RestartPolicy {
	r := &cluster.RestartPolicy{Attempts: 3, Interval: 24 * time.Hour, Delay: 15 * time.Second, Mode: "fail"}
	if longRunning {
		r.Attempts = 2
		r.Interval = 30 * time.Minute
	}
	for _, in := range []*api.RestartPolicy{group, task} {
		if in != nil {
			r.Attempts = or(in.Attempts, r.Attempts)
			r.Interval = or(in.Interval, r.Interval)
			r.Delay = or(in.Delay, r.Delay)
			r.Mode = or(in.Mode, r.Mode)
		}
	}
	if r.Attempts < 0 {
		c.errorf(join(path, "attempts"), "must not be negative")
	}
	c.notNegative(r.Delay, join(path, "delay"))
	c.oneOf(r.Mode, join(path, "mode"), "fail", "delay")
	report := c.errorf
	if task != nil { // Nomad applies the following rules to groups only
		report = c.warnf
	}
	if r.Attempts == 0 && r.Mode == "delay" {
		report(join(path, "mode"), `mode "delay" requires attempts to be at least 1`)
	}
	switch {
	case r.Interval < minRestartInterval && task != nil:
		c.warnf(join(path, "interval"), "was raised from %v to the minimum of %v", r.Interval, minRestartInterval)
		r.Interval = minRestartInterval
	case r.Interval < minRestartInterval:
		c.errorf(join(path, "interval"), "is %v; it must be at least %v", r.Interval, minRestartInterval)
	case r.Attempts > 0 && r.Delay > r.Interval/time.Duration(r.Attempts):
		report(join(path, "interval"), "is %v, too short for %d attempts with a delay of %v each",
			r.Interval, r.Attempts, r.Delay)
	}
	return r
}

func (c *checker) reschedule(jobType string, job, group *api.ReschedulePolicy, path string) *cluster.ReschedulePolicy {
	r := &cluster.ReschedulePolicy{
		Delay: 30 * time.Second, DelayFunction: "exponential", MaxDelay: time.Hour, Unlimited: true,
	}
	if jobType == cluster.JobTypeSystem || jobType == cluster.JobTypeSysBatch {
		return nil // checkPerNode reports the block
	}
	if jobType == cluster.JobTypeBatch {
		r = &cluster.ReschedulePolicy{
			Attempts: 1, Interval: 24 * time.Hour, Delay: 5 * time.Second, DelayFunction: "constant",
		}
	}
	for _, in := range []*api.ReschedulePolicy{job, group} {
		if in != nil {
			r.Attempts = or(in.Attempts, r.Attempts)
			r.Interval = or(in.Interval, r.Interval)
			r.Delay = or(in.Delay, r.Delay)
			r.DelayFunction = or(in.DelayFunction, r.DelayFunction)
			r.MaxDelay = or(in.MaxDelay, r.MaxDelay)
			r.Unlimited = or(in.Unlimited, r.Unlimited)
		}
	}
	if r.Attempts < 0 {
		c.errorf(join(path, "attempts"), "must not be negative")
	}
	switch {
	case r.Attempts > 0 && r.Unlimited:
		c.errorf(join(path, "attempts"), "has no effect while attempts are unlimited; set unlimited = false")
	case r.Attempts > 0 && r.Interval <= 0:
		c.errorf(join(path, "interval"), "must be positive when attempts is set")
	}
	if r.Attempts == 0 && !r.Unlimited {
		return r // never rescheduled, so the delays are irrelevant
	}
	c.oneOf(r.DelayFunction, join(path, "delay_function"), "constant", "exponential", "fibonacci")
	if r.Delay < time.Second {
		c.errorf(join(path, "delay"), "is %v; it must be at least 1s", r.Delay)
	}
	if r.DelayFunction != "constant" && r.MaxDelay < r.Delay {
		c.errorf(join(path, "max_delay"), "is %v; it must not be less than the delay of %v", r.MaxDelay, r.Delay)
	}
	return r
}

// hasUpdate reports whether u is an update block that a user wrote. Jobs exported from Nomad have a placeholder block
// with every field set to zero. A user's block can look empty too, as in update { max_parallel = 0 }. Stagger tells the
// two apart: it is zero in the placeholder and nil in the user's block.
func hasUpdate(u *api.UpdateStrategy) bool { return u != nil && (!u.Empty() || u.Stagger == nil) }

func (c *checker) update(
	jobType string, job, group *api.UpdateStrategy, count int, path string,
) *cluster.UpdateStrategy {
	switch {
	case jobType == cluster.JobTypeSystem || jobType == cluster.JobTypeSysBatch:
		return c.stagger(job, group, path)
	case jobType != cluster.JobTypeService:
		if jobType == cluster.JobTypeBatch && (!job.Empty() || !group.Empty()) {
			c.errorf(path, "jobs of type batch cannot have an update block")
		}
		return nil
	}
	u := &cluster.UpdateStrategy{
		Stagger: 30 * time.Second, MaxParallel: 1, HealthCheck: "checks",
		MinHealthyTime: 10 * time.Second, HealthyDeadline: 5 * time.Minute, ProgressDeadline: 10 * time.Minute,
	}
	given := false
	for _, in := range []*api.UpdateStrategy{job, group} {
		if hasUpdate(in) {
			u.Stagger = or(in.Stagger, u.Stagger)
			u.MaxParallel = or(in.MaxParallel, u.MaxParallel)
			u.HealthCheck = or(in.HealthCheck, u.HealthCheck)
			u.MinHealthyTime = or(in.MinHealthyTime, u.MinHealthyTime)
			u.HealthyDeadline = or(in.HealthyDeadline, u.HealthyDeadline)
			u.ProgressDeadline = or(in.ProgressDeadline, u.ProgressDeadline)
			u.Canary = or(in.Canary, u.Canary)
			u.AutoRevert = or(in.AutoRevert, u.AutoRevert)
			u.AutoPromote = or(in.AutoPromote, u.AutoPromote)
			given = given || in.MaxParallel != nil
		}
	}
	switch {
	case u.MaxParallel < 0:
		c.errorf(join(path, "max_parallel"), "must not be negative")
	case u.MaxParallel == 0 && (u.Canary > 0 || u.AutoRevert):
		c.warnf(join(path, "max_parallel"), "is 0, which disables deployments: canary and auto_revert have no effect")
		u.Canary = min(u.Canary, 0)
		u.AutoPromote = false
		u.AutoRevert = false
	case given && count > 0 && u.MaxParallel > count:
		c.warnf(join(path, "max_parallel"), "is %d with a count of %d: an update replaces all allocations at the same time",
			u.MaxParallel, count)
	}
	if u.Canary < 0 || u.Canary > MaxCount {
		c.errorf(join(path, "canary"), "is %d; it must be between 0 and %d", u.Canary, MaxCount)
	}
	if u.AutoPromote && u.Canary == 0 {
		c.errorf(join(path, "auto_promote"), "needs canaries to promote: set canary")
	}
	c.oneOf(u.HealthCheck, join(path, "health_check"), "checks", "task_states", "manual")
	c.notNegative(u.MinHealthyTime, join(path, "min_healthy_time"))
	if u.Stagger <= 0 {
		c.errorf(join(path, "stagger"), "must be positive")
	}
	if u.MinHealthyTime >= u.HealthyDeadline {
		c.errorf(join(path, "healthy_deadline"), "is %v; it must be longer than min_healthy_time, which is %v",
			u.HealthyDeadline, u.MinHealthyTime)
	}
	if u.ProgressDeadline != 0 && u.HealthyDeadline >= u.ProgressDeadline {
		c.errorf(join(path, "progress_deadline"), "is %v; it must be 0 or longer than healthy_deadline, which is %v",
			u.ProgressDeadline, u.HealthyDeadline)
	}
	return u
}

func (c *checker) migrate(jobType string, job, group *api.MigrateStrategy, path string) *cluster.MigrateStrategy {
	if jobType != cluster.JobTypeService {
		if (job != nil || group != nil) &&
			slices.Contains([]string{cluster.JobTypeBatch, cluster.JobTypeSystem, cluster.JobTypeSysBatch}, jobType) {
			c.errorf(path, "only jobs of type service can have a migrate block")
		}
		return nil
	}
	m := &cluster.MigrateStrategy{
		MaxParallel: 1, HealthCheck: "checks", MinHealthyTime: 10 * time.Second, HealthyDeadline: 5 * time.Minute,
	}
	for _, in := range []*api.MigrateStrategy{job, group} {
		if in != nil {
			m.MaxParallel = or(in.MaxParallel, m.MaxParallel)
			m.HealthCheck = or(in.HealthCheck, m.HealthCheck)
			m.MinHealthyTime = or(in.MinHealthyTime, m.MinHealthyTime)
			m.HealthyDeadline = or(in.HealthyDeadline, m.HealthyDeadline)
		}
	}
	if m.MaxParallel < 0 {
		c.errorf(join(path, "max_parallel"), "must not be negative")
	}
	c.oneOf(m.HealthCheck, join(path, "health_check"), "checks", "task_states")
	c.notNegative(m.MinHealthyTime, join(path, "min_healthy_time"))
	if m.MinHealthyTime > m.HealthyDeadline {
		c.errorf(join(path, "healthy_deadline"), "is %v; it must not be less than min_healthy_time, which is %v",
			m.HealthyDeadline, m.MinHealthyTime)
	}
	return m
}

// disconnect converts a group's disconnect block. It returns nil if the block has no effect. It also accepts Nomad's
// deprecated group attributes:
//   - max_client_disconnect for lost_after
//   - stop_after_client_disconnect for stop_on_client_after
//   - prevent_reschedule_on_lost for replace = false
func (c *checker) disconnect(in *api.TaskGroup, path string) *cluster.DisconnectStrategy {
	d := &cluster.DisconnectStrategy{Replace: true, Reconcile: cluster.ReconcileBestScore}
	at := join(path, "disconnect")
	lostAfter := in.MaxClientDisconnect              //nolint:staticcheck // deprecated, but still supported
	stopAfter := in.StopAfterClientDisconnect        //nolint:staticcheck // deprecated, but still supported
	prevent := or(in.PreventRescheduleOnLost, false) //nolint:staticcheck // deprecated, but still supported
	for _, old := range []struct {
		name, now string
		set       bool
	}{
		{"max_client_disconnect", "lost_after", lostAfter != nil},
		{"stop_after_client_disconnect", "stop_on_client_after", stopAfter != nil},
		{"prevent_reschedule_on_lost", "replace", prevent},
	} {
		if old.set && in.Disconnect != nil {
			c.warnf(join(path, old.name), "has no effect beside a disconnect block; use disconnect { %s }", old.now)
		} else if old.set {
			c.warnf(join(path, old.name), "is deprecated; use disconnect { %s }", old.now)
		}
	}
	if lostAfter != nil {
		d.LostAfter = *lostAfter
		c.notNegative(d.LostAfter, join(path, "max_client_disconnect"))
	}
	if prevent {
		d.Replace = false
	}
	d.StopOnClientAfter = stopAfter
	if b := in.Disconnect; b != nil {
		d.StopOnClientAfter = b.StopOnClientAfter
		d.LostAfter = or(b.LostAfter, 0)
		d.Replace = or(b.Replace, true)
		d.Reconcile = or(b.Reconcile, cluster.ReconcileBestScore)
		c.notNegative(d.LostAfter, join(at, "lost_after"))
		c.oneOf(d.Reconcile, join(at, "reconcile"), cluster.ReconcileBestScore, cluster.ReconcileKeepOriginal,
			cluster.ReconcileKeepReplacement, cluster.ReconcileLongestRunning)
	}
	if d.StopOnClientAfter != nil {
		c.notNegative(*d.StopOnClientAfter, join(at, "stop_on_client_after"))
		if d.LostAfter != 0 {
			c.errorf(join(at, "stop_on_client_after"),
				"cannot be combined with lost_after: an allocation is lost once its node stops it")
		}
		return d
	}
	if d.LostAfter == 0 && d.Replace {
		if in.Disconnect != nil {
			c.warnf(at, "has no effect without lost_after or replace = false")
		}
		return nil
	}
	return d
}

func (c *checker) disk(in *api.EphemeralDisk, path string) *cluster.EphemeralDisk {
	d := &cluster.EphemeralDisk{SizeMB: cluster.DefaultDiskMB}
	if in != nil {
		d.SizeMB = or(in.SizeMB, d.SizeMB)
		d.Sticky = or(in.Sticky, false)
		d.Migrate = or(in.Migrate, false)
	}
	if d.SizeMB < 10 {
		c.errorf(join(path, "size"), "is %d MB; it must be at least 10", d.SizeMB)
	}
	if d.SizeMB > maxAmount {
		c.errorf(join(path, "size"), "is %d MB; at most %d are allowed", d.SizeMB, maxAmount)
	}
	return d
}

func (c *checker) logs(in *api.LogConfig, path string) *cluster.LogConfig {
	l := &cluster.LogConfig{MaxFiles: 10, MaxFileSizeMB: 10}
	if in != nil {
		l.MaxFiles = or(in.MaxFiles, l.MaxFiles)
		l.MaxFileSizeMB = or(in.MaxFileSizeMB, l.MaxFileSizeMB)
		l.Disabled = or(in.Disabled, false)
		c.deprecated(!or(in.Enabled, true) && !l.Disabled, join(path, "enabled"))
	}
	if l.MaxFiles < 1 || l.MaxFiles > MaxLogFiles {
		c.errorf(join(path, "max_files"), "is %d; it must be between 1 and %d", l.MaxFiles, MaxLogFiles)
	}
	if l.MaxFileSizeMB < 1 || l.MaxFileSizeMB > MaxLogFileMB {
		c.errorf(join(path, "max_file_size"), "is %d MB; it must be between 1 and %d", l.MaxFileSizeMB, MaxLogFileMB)
	}
	return l
}

func (c *checker) resources(in *api.Resources, path string) *cluster.Resources {
	r := &cluster.Resources{CPU: 100, MemoryMB: 300}
	if in == nil {
		return r
	}
	if r.Cores = or(in.Cores, 0); r.Cores != 0 {
		r.CPU = 0
	}
	r.CPU = or(in.CPU, r.CPU)
	for _, d := range nonNil(in.Devices) {
		r.Devices = append(r.Devices, c.device(d, join(path, join("device", d.Name))))
	}
	r.MemoryMB = or(in.MemoryMB, defaultMemoryMB(r, or(in.MemoryMaxMB, 0)))
	switch {
	case r.Cores < 0 || r.Cores > maxCores:
		c.errorf(join(path, "cores"), "is %d; it must be between 1 and %d", r.Cores, maxCores)
	case r.Cores > 0 && r.CPU != 0:
		c.errorf(join(path, "cores"), "cannot be combined with cpu: a reserved core includes all of its MHz")
	case r.Cores == 0 && r.CPU < 1:
		c.errorf(join(path, "cpu"), "is %d MHz; it must be at least 1", r.CPU)
	}
	if r.CPU > maxAmount {
		c.errorf(join(path, "cpu"), "is %d MHz; at most %d are allowed", r.CPU, maxAmount)
	}
	if r.MemoryMB < 10 {
		c.errorf(join(path, "memory"), "is %d MB; it must be at least 10", r.MemoryMB)
	}
	if r.MemoryMB > maxAmount {
		c.errorf(join(path, "memory"), "is %d MB; at most %d are allowed", r.MemoryMB, maxAmount)
	}
	switch r.MemoryMaxMB = or(in.MemoryMaxMB, 0); {
	case r.MemoryMaxMB == 0, r.MemoryMaxMB == cluster.MemoryNoLimit:
	case r.MemoryMaxMB < r.MemoryMB:
		c.errorf(join(path, "memory_max"), "is %d MB; it must not be less than memory, which is %d MB",
			r.MemoryMaxMB, r.MemoryMB)
	case r.MemoryMaxMB > maxAmount:
		c.errorf(join(path, "memory_max"), "is %d MB; at most %d are allowed", r.MemoryMaxMB, maxAmount)
	}
	c.checkShares(r.Devices, path)
	r.NUMA = c.numa(in.NUMA, r, join(path, "numa"))
	r.SecretsMB = c.secretsSize(in.SecretsMB, r, join(path, "secrets"))
	c.deprecated(or(in.IOPS, 0) != 0, join(path, "iops"))
	c.deprecated(or(in.DiskMB, 0) != 0, join(path, "disk"))
	r.Networks = c.networks(in.Networks, path, cluster.LevelTask)
	return r
}

func copyOf[T any](p *T) *T {
	v := *p
	return &v
}
