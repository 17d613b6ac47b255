package jobspec

import (
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
)

// level identifies the scope in which a block appears.
type level string

const (
	levelJob       level = "job"
	levelGroup     level = "group"
	levelTask      level = "task"
	levelDevice    level = "device"
	levelNamespace level = "namespace"

	levelJobOrGroup level = "job or group" // the job's value is the default for its groups
)

// covers reports whether a key defined for l may appear at the given level.
func (l level) covers(at level) bool {
	jobOrGroup := at == levelJob || at == levelGroup
	return l == at || l == levelJobOrGroup && jobOrGroup
}

// metaPrefix marks the meta keys that configure rxvision's extensions to Nomad. All other keys are user-defined.
const metaPrefix = "rx_"

// metaKeys maps each rx_ key to the level where it is allowed. Exceeding an rx_canary_max_ limit fails the
// deployment.
var metaKeys = map[string]level{
	// "X-Track: beta": routes matching requests to canaries; the value is optional
	"rx_canary_header":         levelGroup,
	"rx_canary_max_difference": levelGroup, // "0.5%": maximum share of shadow responses that differ
	"rx_canary_max_errors":     levelGroup, // "1%": maximum canary error rate
	"rx_canary_max_latency":    levelGroup, // "p99 250ms": at most 1% of canary responses may take longer
	// PromQL query sent to --prometheus-address; the canaries fail if the result is 0
	"rx_canary_query": levelGroup,
	// "10%": share of non-canary requests to mirror to canaries; the canaries' responses are only used for comparison
	"rx_canary_shadow": levelGroup,
	// "5% 10m, 25% 10m, 50%": traffic share and duration per step; the last step may run until promotion
	"rx_canary_steps":             levelGroup,
	"rx_checkpoint":               levelGroup, // "true": RX_CHECKPOINT_DIR follows the group; see checkpoint.go
	"rx_checkpoint_continue":      levelGroup, // "true": resume even if the job has changed or finished
	"rx_checkpoint_interval":      levelGroup, // time without a checkpoint that raises an alert, default 2h
	"rx_checkpoint_keep":          levelGroup, // number of states to keep, default 3
	"rx_checkpoint_retention":     levelGroup, // age at which a checkpoint is deleted, default 720h
	cluster.MetaCode:              levelGroup, // an uploaded folder for the working directory; see workspace.go
	cluster.MetaData:              levelGroup,
	cluster.MetaPython:            levelGroup,
	cluster.MetaResume:            levelGroup,
	cluster.MetaResumeArgs:        levelGroup,
	cluster.MetaResumeIf:          levelGroup,
	cluster.MetaScratch:           levelGroup,
	cluster.MetaRequeue:           levelGroup,
	cluster.MetaStuckAfter:        levelGroup,
	cluster.MetaStuckRestart:      levelGroup,
	"rx_gang":                     levelGroup, // "true": place all of the group's allocations or none; see gang.go
	"rx_max_run_duration":         levelGroup, // time limit from the start of the main tasks; then the allocation fails
	"rx_model":                    levelTask,  // the model that the task's own server serves; see modelserver.go
	"rx_model_drain":              levelTask,
	"rx_model_health":             levelTask,
	"rx_model_name":               levelTask,
	cluster.MetaModelPaths:        levelTask,
	cluster.MetaModelTimeout:      levelTask,
	cluster.MetaModelQueueTimeout: levelTask,
	"rx_model_port":               levelTask,
	"rx_model_protocol":           levelTask,
	"rx_model_slots":              levelTask,
	"rx_model_source":             levelTask,
	"rx_worker":                   levelTask,  // the model for a command that starts its own workers
	"rx_movable":                  levelGroup, // whether an allocation may be moved to another node to free capacity
	"rx_min_runtime":              levelGroup, // how long a newly started allocation is protected from preemption
	"rx_preempt_grace":            levelGroup, // time between the preemption notice and the kill, default 30s
	"rx_preempt_signal":           levelGroup, // signal sent as the preemption notice, default SIGTERM
	// "false": never preempted; "true": may run on borrowed quota, which even jobs of equal priority can take back
	"rx_preemptible": levelGroup,
	// "node, ${meta.rack}": attributes that gang members should share, narrowest first
	"rx_topology":                levelGroup,
	"rx_topology_required":       levelGroup,      // "true": the gang waits until rx_topology can be satisfied
	cluster.MetaMaxParallel:      levelJob,        // maximum concurrent children, or groups of a batch job
	cluster.MetaAfter:            levelJob,        // jobs that must succeed first
	cluster.MetaMaxGPUIdle:       levelNamespace,  // how long a batch task may hold GPUs without using them
	cluster.MetaCohort:           levelNamespace,  // namespaces in the same cohort lend each other unused quota
	cluster.MetaBorrowPercent:    levelNamespace,  // percent by which the quota may be exceeded, default unlimited
	cluster.MetaLendPercent:      levelNamespace,  // percent of the quota that may be lent, default 100
	cluster.MetaMaxPriority:      levelNamespace,  // highest allowed job priority, default 100
	cluster.MetaNetwork:          levelNamespace,  // "closed": other namespaces' allocations cannot connect
	cluster.MetaNetworkAllow:     levelNamespace,  // "a, b": namespaces that may connect to a closed one
	cluster.MetaMaxJobs:          levelNamespace,  // most jobs in the state, default 200,000
	cluster.MetaMaxStateMB:       levelNamespace,  // most MiB of records in the state, default 128
	cluster.MetaMaxCheckpointGB:  levelNamespace,  // most GiB of checkpoints, default 1,024
	cluster.MetaMaxModelGB:       levelNamespace,  // most GiB of model files, default 4,096
	cluster.MetaConsulServices:   levelNamespace,  // "web, shop-*": names in Consul that an operator assigns
	cluster.MetaCSIExternalIDs:   levelNamespace,  // "ebs:vol-1": volumes and snapshots that users may name
	cluster.MetaCSIOptions:       levelNamespace,  // "ebs:type=gp*": options that users may pass to CSI plugins
	cluster.MetaAllowCanaryQuery: levelNamespace,  // "true": jobs may use rx_canary_query
	cluster.MetaCPUFallback:      levelJobOrGroup, // "true": a model with a GPU may run on the CPU instead
	cluster.MetaSpot:             levelJobOrGroup, // use of spot nodes: never (default), allow or require
}

// MetaKeys returns the rx_ keys that users may set, each with the block whose meta it belongs in.
func MetaKeys() map[string]string {
	blocks := map[string]string{}
	for key, at := range metaKeys {
		blocks[key] = string(at)
	}
	return blocks
}

var spotValues = []string{cluster.SpotNever, cluster.SpotAllow, cluster.SpotRequire}

func (c *checker) meta(in map[string]string, path string, at level) map[string]string {
	for _, key := range sortedKeys(in) {
		if !strings.HasPrefix(key, metaPrefix) {
			continue
		}
		belongs, ok := metaKeys[key]
		switch {
		case !ok:
			names := sortedKeys(metaKeys)
			c.errorf(join(path, key), "unknown key %s%s%s", quote(key), errtext.DidYouMean(key, names), known(names))
		case !belongs.covers(at):
			c.errorf(join(path, key), "belongs in the meta block of the %s, not of the %s", belongs, at)
		case (key == cluster.MetaCPUFallback || key == cluster.MetaRequeue) && in[key] != "true" && in[key] != "false":
			c.errorf(join(path, key), "unknown value %s; known: true, false", quote(in[key]))
		case key == cluster.MetaSpot && !slices.Contains(spotValues, in[key]):
			c.errorf(join(path, key), "unknown value %s%s%s",
				quote(in[key]), errtext.DidYouMean(in[key], spotValues), known(spotValues))
		}
	}
	return cloneMap(in)
}

// namespaceMeta validates the rx_ keys in a namespace's metadata and returns a message per problem. The state machine
// validates the values.
func namespaceMeta(in map[string]string) (problems []string) {
	c := &checker{}
	c.meta(in, "meta", levelNamespace)
	for _, f := range c.problems {
		problems = append(problems, f.Path+": "+f.Text)
	}
	return problems
}

// checkMaxParallel validates the limit on a job's concurrent children or groups.
func (c *checker) checkMaxParallel(j *cluster.Job) {
	text, ok := j.Meta[cluster.MetaMaxParallel]
	if !ok {
		return
	}
	at := join("meta", cluster.MetaMaxParallel)
	if n, err := strconv.Atoi(text); err != nil || n < 1 || n > cluster.MaxParallel {
		c.errorf(at, "%s must be a number between 1 and %d", quote(text), cluster.MaxParallel)
	}
	if j.ParameterizedJob == nil && (j.Type != cluster.JobTypeBatch || j.Periodic != nil) {
		c.errorf(at, "limits the children of a parameterized job, or the groups of a batch job that is not periodic")
	}
}
