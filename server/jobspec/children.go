package jobspec

import (
	"slices"
	"strings"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/cron"
)

// Limits for periodic and parameterized jobs.
const (
	MaxCrons        = 64  // cron expressions per job
	MaxDispatchMeta = 256 // keys in each of meta_required and meta_optional
)

// rejectChild rejects a child job, because only the state machine may create those.
func (c *checker) rejectChild(in *api.Job) {
	if parent := or(in.ParentID, ""); parent != "" || in.Dispatched || len(in.Payload) > 0 {
		c.errorf(jobPath, "is a child of job %s and cannot be registered directly: dispatch or launch the parent, "+
			"or omit ParentID, Dispatched and Payload", quote(parent))
	}
}

// periodic validates a periodic block and fills in Nomad's defaults.
func (c *checker) periodic(jobType string, in *api.PeriodicConfig) *cluster.PeriodicConfig {
	if in == nil {
		return nil
	}
	const path = "periodic"
	c.requireBatch(jobType, path)
	p := &cluster.PeriodicConfig{
		Enabled: or(in.Enabled, true), SpecType: or(in.SpecType, cluster.PeriodicSpecCron), Spec: or(in.Spec, ""),
		Specs:           slices.Clone(in.Specs),
		ProhibitOverlap: or(in.ProhibitOverlap, false), TimeZone: or(in.TimeZone, ""),
	}
	if p.TimeZone == "" {
		p.TimeZone = "UTC"
	}
	if len(p.Specs) == 0 {
		p.Specs = nil
	}
	c.oneOf(p.SpecType, join(path, "SpecType"), cluster.PeriodicSpecCron)
	if _, err := cron.Zone(p.TimeZone); err != nil {
		c.errorf(join(path, "time_zone"), "%v", err)
	}
	one := join(path, "cron")
	several := join(path, "crons")
	switch {
	case p.Spec != "" && p.Specs != nil:
		c.errorf(one, "cannot be combined with crons; list all expressions in crons")
	case p.Spec == "" && p.Specs == nil:
		c.errorf(path, "has neither cron nor crons; set one of them")
	case len(p.Specs) > MaxCrons:
		c.errorf(several, "has %d expressions; at most %d are allowed", len(p.Specs), MaxCrons)
		return p
	}
	if p.Spec != "" {
		c.cron(p.Spec, one)
	}
	for _, expr := range p.Specs {
		c.cron(expr, several)
	}
	return p
}

func (c *checker) cron(expr, path string) {
	schedule, err := cron.Parse("", expr)
	switch {
	case err != nil:
		c.errorf(path, "%v", err)
	case schedule.Empty():
		c.warnf(path, "%s never matches any time: the job runs only when it is forced", quote(expr))
	case schedule.RepeatsWithinMinute():
		c.warnf(path, "%s launches the job several times per minute: "+
			"in a seven-field expression, the first field sets the seconds", quote(expr))
	}
}

// parameterized validates a parameterized block and fills in Nomad's defaults.
func (c *checker) parameterized(jobType string, in *api.ParameterizedJobConfig) *cluster.ParameterizedJobConfig {
	if in == nil {
		return nil
	}
	const path = "parameterized"
	c.requireBatch(jobType, path)
	p := &cluster.ParameterizedJobConfig{Payload: in.Payload}
	if p.Payload == "" {
		p.Payload = cluster.PayloadOptional
	}
	c.oneOf(p.Payload, join(path, "payload"), cluster.PayloadOptional, cluster.PayloadRequired, cluster.PayloadForbidden)
	seen := map[string]string{}
	p.MetaRequired = c.dispatchMeta(in.MetaRequired, path, "meta_required", seen)
	p.MetaOptional = c.dispatchMeta(in.MetaOptional, path, "meta_optional", seen)
	return p
}

// dispatchMeta checks the keys in meta_required or meta_optional. The seen map records which list each earlier key
// came from.
func (c *checker) dispatchMeta(keys []string, path, list string, seen map[string]string) []string {
	at := join(path, list)
	if len(keys) > MaxDispatchMeta {
		c.errorf(at, "has %d keys; at most %d are allowed", len(keys), MaxDispatchMeta)
		return nil
	}
	for _, key := range keys {
		switch other := seen[key]; {
		case key == "" || hasControl(key):
			c.errorf(at, "%s is not a valid meta key", quote(key))
		case strings.HasPrefix(key, cluster.MetaPrefix):
			c.errorf(at, "%s cannot be set at dispatch: the prefix %s is reserved for rxvision", quote(key), cluster.MetaPrefix)
		case other != "" && other != list:
			c.errorf(at, "%s is already listed in %s", quote(key), other)
		}
		seen[key] = list
	}
	if len(keys) == 0 {
		return nil
	}
	return slices.Clone(keys)
}

// dispatchPayload validates a task's dispatch_payload block.
func (c *checker) dispatchPayload(
	j *cluster.Job, in *api.DispatchPayloadConfig, path string,
) *cluster.DispatchPayloadConfig {
	if in == nil {
		return nil
	}
	if in.File == "" {
		c.errorf(join(path, "file"), "is missing")
	} else {
		c.checkLocalPath("local", in.File, join(path, "file"))
	}
	switch {
	case j.ParameterizedJob == nil:
		c.warnf(path, "has no effect in a job without a parameterized block")
	case j.ParameterizedJob.Payload == cluster.PayloadForbidden:
		c.warnf(path, "has no effect when parameterized { payload } is forbidden")
	}
	return &cluster.DispatchPayloadConfig{File: in.File}
}

// requireBatch reports a problem at the given path unless the job is a batch or sysbatch job.
func (c *checker) requireBatch(jobType, path string) {
	if jobType == cluster.JobTypeService || jobType == cluster.JobTypeSystem {
		c.errorf(path, "only jobs of type batch and sysbatch can have a %s block", path)
	}
}
