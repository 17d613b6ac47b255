package planner

import (
	"cmp"
	"encoding/json"
	"net/url"
	"path"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/jobspec"
)

// batch returns a job that runs a model over many inputs, with one group for each worker.
func (s *scope) batch(r *apitype.BatchRequest) (*draft, error) {
	const (
		priority = 20  // below that of other jobs
		rowsMiB  = 256 // for the inputs that are being read, and the rows that are being written
	)
	spec, stored := batchSpec(r)
	spec.Layout = s.batchLayout()
	if err := checkBatch(r, &spec); err != nil {
		return nil, err
	}
	if err := s.checkOtherWriters(r); err != nil {
		return nil, err
	}
	data, err := s.dataList(stored...)
	if err != nil {
		return nil, err
	}

	m, v, err := s.findVersion(r.Model)
	if err != nil {
		return nil, err
	}
	if outcome, reason := v.TrialOutcome(); outcome == cluster.TrialFailed {
		return nil, invalid("version %d of model %q has failed its trial, so its rows would be wrong: %s",
			v.Version, m.Name, reason)
	}
	served := cmp.Or(m.Aliases[apitype.DefaultAlias], v.Version)
	if served != v.Version && !strings.ContainsAny(r.Model, ":@") {
		return nil, invalid("%s could mean two versions: name %[1]s@%s, which is version %d, or the newest, %[1]s:%[4]d",
			m.Name, apitype.DefaultAlias, served, v.Version)
	}

	f, err := s.userJob(r.JobOptions, "batch-"+v.Model)
	if err != nil {
		return nil, err
	}
	f.Priority = cmp.Or(f.Priority, min(priority, s.snap.Namespace(nil, s.Namespace).MaxPriority()))
	f.Resources = withDefaults(s.resources, batchCPU, workerMemory(v, s.resources)+rowsMiB)
	meta := map[string]string{cluster.MetaRequeue: "true", cluster.MetaData: data}
	if spec.NeedsWorkDir() {
		meta[cluster.MetaCheckpoint] = "true"
	}
	for spec.Shard = range spec.Shards {
		f.Groups = append(f.Groups, group{
			Name: numbered("worker", spec.Shard, spec.Shards), Task: "main", Count: 1, Meta: meta, Env: r.Env,
			Config: "model = " + quote(versionRef(v)) + block("batch", spec.Block()), Restarts: true,
		})
	}
	return &draft{file: f, drivers: []string{jobspec.DriverONNX}, version: v}, nil
}

// checkOtherWriters refuses a bucket to which a job with another number of workers still writes. Each job would delete
// the other's files.
func (s *scope) checkOtherWriters(r *apitype.BatchRequest) error {
	if r.Output == "" || s.purpose == ToPrint {
		return nil
	}
	output, _ := cluster.ParseLocation(r.Output) // checked before
	for _, j := range s.snap.Jobs(nil, s.Namespace, "") {
		if !j.Finite() || slices.Contains(r.After, j.ID) || history.HasEnded(s.snap, j) {
			continue
		}
		other := batchOf(j.TaskGroups[0].Tasks[0])
		theirs, _ := batch.Locate(other.Output) // the zero value for other jobs
		if theirs == output && other.Shards != cmp.Or(r.Workers, 1) {
			return cluster.Errorf(cluster.CodeConflict,
				"job %q still writes to this output, with --workers %d: stop it, or add --after %[1]s", j.ID, other.Shards)
		}
	}
	return nil
}

// batchOf returns the work of a task that runs a model over many inputs, or an empty Spec.
func batchOf(t *cluster.Task) *batch.Spec {
	var config struct{ Batch map[string]string }
	if t.RunsBatch() && json.Unmarshal(t.Config, &config) == nil {
		if spec, err := batch.Parse(config.Batch); err == nil {
			return spec
		}
	}
	return new(batch.Spec)
}

// batchLayout returns the newest layout of an output that all servers and nodes know.
func (s *scope) batchLayout() int {
	const level cluster.FeatureLevel = 33                                             // released together with layout 1
	if s.snap.Supports(&state.RegisterJob{Job: &cluster.Job{Request: "{}"}}) != nil { // both came after 0.3.0
		return 0
	}
	for _, n := range s.snap.Nodes(nil, "") {
		if n.Status != cluster.NodeStatusDown && !n.Supports(level) {
			return 0
		}
	}
	return 1
}

// batchSpec returns the work of the tasks, and the stored folders that they need in their working directory.
func batchSpec(r *apitype.BatchRequest) (spec batch.Spec, stored []cluster.DataSource) {
	spec = batch.Spec{
		Input: r.Input, Output: cmp.Or(r.Output, apitype.BatchOutputDir), Format: cmp.Or(r.Format, batch.Parquet),
		Task: r.Task, Options: r.Options, Columns: r.Columns, ID: r.ID,
		Shards: cmp.Or(r.Workers, 1), MaxErrors: *cmp.Or(r.MaxErrors, new(batch.DefaultMaxErrors)),
	}
	if !batch.InBucket(r.Input) {
		spec.Input = path.Join("input", r.Table)
		spec.Source = cmp.Or(r.Source, r.Input)
		stored = append(stored, cluster.DataSource{Name: "input", Source: r.Input})
	}
	if r.Previous != "" {
		spec.Previous = "previous"
		stored = append(stored, cluster.DataSource{Name: spec.Previous, Source: r.Previous})
	}
	return spec, stored
}

func checkBatch(r *apitype.BatchRequest, spec *batch.Spec) error {
	switch {
	case spec.Shards < 1 || spec.Shards > batch.MaxShards:
		return invalid("--workers %d: use 1 to %d", spec.Shards, batch.MaxShards)
	case spec.Format != batch.Parquet && spec.Format != batch.JSONLines:
		return invalid("--output-format %.40q: use %s or %s", spec.Format, batch.Parquet, batch.JSONLines)
	case spec.MaxErrors < 0 || spec.MaxErrors > 100:
		return invalid("--max-errors %d: use 0 to 100 percent", spec.MaxErrors)
	case r.Output != "" && !batch.InBucket(r.Output):
		return invalid("the output %.200q is not in a bucket: use s3://BUCKET/PREFIX or a local folder", r.Output)
	}

	query, _ := url.ParseQuery(r.Options) // Check reports the error
	_, optionsErr := task.ParseOptions(query)
	if err := cmp.Or(spec.Check(), optionsErr); err != nil {
		return invalid("%v", err)
	}
	return checkSize(spec.Shards, len(toJSON(r)))
}
