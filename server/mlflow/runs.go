package mlflow

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Statuses of a run.
const (
	runRunning  = "RUNNING"
	runFinished = "FINISHED"
	runFailed   = "FAILED"
	runKilled   = "KILLED"
)

// runKey returns a value that is equal for the allocations that share a run. The job is the allocation's version.
//
// MLflow refuses to change a run's parameters. A job with other arguments, variables or meta keys therefore gets a new
// run, and so does each further copy of a group that is not a gang, and each group with a workspace.
func runKey(j *cluster.Job, a *cluster.Allocation) string {
	index := 0
	g := j.Group(a.TaskGroup)
	if g != nil && g.Gang == nil {
		index = cluster.IndexOf(a.Name)
	}
	if g != nil && g.Workspace != nil {
		return fmt.Sprintf("%s-%d-%d", settingsKey(j), index, slices.Index(j.TaskGroups, g))
	}
	return fmt.Sprintf("%s-%d", settingsKey(j), index)
}

// settingsKey returns the first part of a run's key.
func settingsKey(j *cluster.Job) string {
	settings := []any{j.CreateIndex, j.Meta}
	for _, g := range j.TaskGroups {
		settings = append(settings, g.Meta)
		for _, t := range g.Tasks {
			settings = append(settings, t.Config, t.Env, t.Meta, t.Templates)
		}
	}
	text, _ := json.Marshal(settings) // the API encodes jobs too
	return fmt.Sprintf("%.12x", sha256.Sum256(text))
}

// serveTask adapts a task's call, whose body it may modify. It reports whether it has responded.
func (b *Bridge) serveTask(w http.ResponseWriter, r Request, body object) (done bool, err error) {
	a := r.Caller.Alloc
	if err := b.cfg.Store.ReadIndex(r.Context(), false); err != nil { // another rank may just have created the run
		return false, err
	}
	snap := b.cfg.Store.State().Snapshot()
	j := snap.JobOf(a)
	if j == nil {
		return false, nil
	}
	key := runKey(j, a)

	switch r.route {
	case "model-versions/create":
		addTags(body, tag{tagJob, a.JobID}, tag{tagAlloc, a.ID})
		if id := lastCheckpoint(snap, a, time.Now()); id != "" { // it may be deleted before the version is imported
			addTags(body, tag{tagCheckpoint, id})
		}
	case "runs/update":
		run := snap.OpenMLflowRun(a.JobKey(), key)
		if run != nil && (body["run_id"] == run.RunID || body["run_uuid"] == run.RunID) {
			return false, b.holdOpen(r.Context(), run, body)
		}
	case "runs/create":
		if body["experiment_id"], err = b.experiment(r.Context(), j, body["experiment_id"]); err != nil {
			return false, err
		}
		request := runRequest{job: a.JobKey(), key: key, body: body, header: r.Header.Get(cluster.MLflowRunHeader)}
		had := addTags(body, tag{tagNamespace, a.Namespace}, tag{tagJob, a.JobID}, tag{tagGroup, a.TaskGroup})
		if nested := had[tagParent] != ""; nested {
			return false, nil
		}
		release, err := b.opens.admit(r.Context(), r.Namespace, 1)
		if err != nil {
			return false, err
		}
		defer release()
		run, err := b.jobRun(r.Context(), request)
		if err != nil || run == nil {
			return false, err
		}
		w.Header().Set(cluster.MLflowRunHeader, run.Run.Info.ID)
		return true, respond(w, run.raw)
	}
	return false, nil
}

// holdOpen changes an update of the job's run so that it does not end the run. A script reports FINISHED or FAILED when
// it is preempted, and when the first of its ranks ends. The status goes to a tag, for continueRun.
func (b *Bridge) holdOpen(ctx context.Context, run *cluster.MLflowRun, update object) error {
	status, _ := update["status"].(string)
	update["status"] = runRunning
	delete(update, "end_time")
	if status == "" {
		return nil
	}
	return b.setReported(ctx, run, status)
}

// setReported stores the status that a script has given its job's run.
func (b *Bridge) setReported(ctx context.Context, run *cluster.MLflowRun, status string) error {
	body := object{"run_id": run.RunID, "key": tagReported, "value": status}
	err := b.call(ctx, run.Namespace, http.MethodPost, "runs/set-tag", body, nil)
	if hasCode(err, codeMissing, codeInvalid) { // the run is lost or deleted, which the script's own call reports
		return nil
	}
	if hasCode(err, codeNoRoom) { // this must not fail a script that has finished
		return nil
	}
	return err
}

// lastCheckpoint returns the ID of the last stored checkpoint that an allocation or its predecessors had written at a
// time, or "".
func lastCheckpoint(snap *state.Snapshot, a *cluster.Allocation, at time.Time) string {
	j := snap.JobOf(a)
	if j == nil || j.Group(a.TaskGroup) == nil || j.Group(a.TaskGroup).Checkpoints == nil {
		return ""
	}
	key, _, _ := cluster.CheckpointKeyOf(a, j.Group(a.TaskGroup))
	if set := snap.CheckpointSet(key); set != nil {
		for _, c := range slices.Backward(set.Stored) {
			if !c.Written.Std().After(at) && c.Run == set.Run && c.Kind != cluster.KindFailed {
				return c.ID()
			}
		}
	}
	return ""
}

// addTags sets tags in a request's body, and returns the tags that it had.
func addTags(body object, more ...tag) map[string]string {
	had := map[string]string{}
	tags, _ := body["tags"].([]tag)
	tags = slices.DeleteFunc(tags, func(t tag) bool {
		had[t.Key] = t.Value
		return tagValue(more, t.Key) != ""
	})
	body["tags"] = append(tags, more...)
	return had
}

// experiment returns the ID of the experiment for a job's new run. If the script has chosen none, the client asks for
// experiment 0, which workspaces lack. The run then goes to an experiment that is named after the job.
func (b *Bridge) experiment(ctx context.Context, j *cluster.Job, requested any) (any, error) {
	if requested != nil && requested != "0" {
		return requested, nil
	}
	return b.namedExperiment(ctx, j.Namespace, cmp.Or(j.ParentID, j.ID))
}

// namedExperiment returns the ID of an experiment, which it creates if necessary.
func (b *Bridge) namedExperiment(ctx context.Context, namespace, name string) (string, error) {
	var found struct {
		Experiment struct {
			ID string `json:"experiment_id"`
		}
	}
	find := func() error {
		return b.call(ctx, namespace, http.MethodGet, "experiments/get-by-name", object{"experiment_name": name}, &found)
	}
	err := find()
	if hasCode(err, codeMissing) {
		err = b.call(ctx, namespace, http.MethodPost, "experiments/create", object{"name": name}, nil)
		if err == nil || hasCode(err, codeExists) {
			err = find()
		}
	}
	return found.Experiment.ID, err
}

// runResponse is a response with a run.
type runResponse struct {
	Run struct {
		Info struct {
			ID          string `json:"run_id"`
			Stage       string `json:"lifecycle_stage"`
			ArtifactURI string `json:"artifact_uri"`
		}
		Data struct{ Tags []tag }
	}
	raw json.RawMessage // the whole response
}

// runCall makes a call that returns a run.
func (b *Bridge) runCall(ctx context.Context, namespace, method, path string, in object) (run runResponse, err error) {
	if err = b.call(ctx, namespace, method, path, in, &run.raw); err == nil {
		err = json.Unmarshal(run.raw, &run)
	}
	return run, err
}

// readRun returns a run, or nil if it is lost or deleted.
func (b *Bridge) readRun(ctx context.Context, namespace, id string) (*runResponse, error) {
	got, err := b.runCall(ctx, namespace, http.MethodGet, "runs/get", object{"run_id": id})
	if hasCode(err, codeMissing) || got.Run.Info.Stage == "deleted" {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return &got, nil
}

// A runRequest is a task's request for a run that is not nested.
type runRequest struct {
	job    cluster.JobKey
	key    string
	body   object
	header string // the value of cluster.MLflowRunHeader; "" if the process has opened the job's run before
}

// purpose returns a hash of what the script has said about a new run: its experiment, name and tags. It leaves out the
// tags that MLflow's client adds, such as the user and the path of the script.
func purpose(body object) string {
	tags := addTags(body)
	name, _ := body["run_name"].(string)
	name = cmp.Or(name, tags[tagRunName])
	maps.DeleteFunc(tags, func(key, _ string) bool { return strings.HasPrefix(key, "mlflow.") || key == tagPurpose })
	text, _ := json.Marshal([]any{body["experiment_id"], name, tags}) // it was decoded from JSON
	return fmt.Sprintf("%.8x", sha256.Sum256(text))
}

// jobRun returns the job's run, or nil if the request is for a run of the script's own. If the job has no run, or
// MLflow has lost it, it creates one with the request. Of the ranks that do so at once, the first to record its run
// wins, and the others delete theirs.
func (b *Bridge) jobRun(ctx context.Context, r runRequest) (*runResponse, error) {
	wanted := ""
	switch r.header {
	case "":
	case "true":
		wanted = purpose(r.body)
	default: // the task only needs another run if its own is lost
		if got, err := b.readRun(ctx, r.job.Namespace, r.header); got != nil || err != nil {
			return got, err
		}
	}

	const attempts = 3
	for range attempts {
		if known := b.cfg.Store.State().Snapshot().OpenMLflowRun(r.job, r.key); known != nil {
			got, gone, err := b.continueRun(ctx, known, r.header != "", wanted)
			if !gone || err != nil {
				return got, err
			}
			continue
		}
		if r.header == "" {
			return nil, nil
		}

		if wanted != "" {
			addTags(r.body, tag{tagPurpose, wanted})
		}
		got, err := b.runCall(ctx, r.job.Namespace, http.MethodPost, "runs/create", r.body)
		if err != nil {
			return nil, err
		}
		run := &cluster.MLflowRun{Namespace: r.job.Namespace, JobID: r.job.ID, RunID: got.Run.Info.ID, Key: r.key}
		if _, err = b.cfg.Store.Apply(ctx, &state.PutMLflowRun{Run: run}); err == nil {
			return &got, nil
		}
		// A failure leaves an empty run. If the record was committed after all, the next call replaces it.
		_ = b.call(ctx, run.Namespace, http.MethodPost, "runs/delete", object{"run_id": run.RunID}, nil)
		if cluster.CodeOf(err) != cluster.CodeConflict {
			return nil, err
		}
	}
	return nil, cluster.Errorf(cluster.CodeUnavailable, "the run of job %q keeps changing: try again", r.job.ID)
}

// continueRun returns the job's run if a process's first request has the same purpose. An unknown purpose, "", matches
// any other. If the script has instead ended the run and now opens a different one, the first was its own, and gets the
// status that the script gave it. The result gone reports that the job no longer has this run.
func (b *Bridge) continueRun(
	ctx context.Context, known *cluster.MLflowRun, first bool, wanted string,
) (got *runResponse, gone bool, err error) {
	if got, err = b.readRun(ctx, known.Namespace, known.RunID); err != nil {
		return nil, false, err
	}
	end := &state.PutMLflowRun{Run: known, Delete: true}
	if got != nil {
		had := tagValue(got.Run.Data.Tags, tagPurpose)
		reported := tagValue(got.Run.Data.Tags, tagReported)
		same := first && (had == "" || wanted == "" || had == wanted)
		ended := slices.Contains([]string{runFinished, runFailed, runKilled}, reported)
		switch {
		case same && ended:
			return got, false, b.setReported(ctx, known, runRunning)
		case same:
			return got, false, nil
		case !ended:
			return nil, false, nil
		}
		own := *known
		own.Status = reported
		end = &state.PutMLflowRun{Run: &own}
	}

	if _, err = b.cfg.Store.Apply(ctx, end); cluster.CodeOf(err) == cluster.CodeNotFound {
		err = nil // another rank was faster
	}
	return nil, true, err
}

// outcome returns the final status of a run, or "" while its job may still log to it.
func outcome(snap *state.Snapshot, run *cluster.MLflowRun) string {
	key := cluster.JobKey{Namespace: run.Namespace, ID: run.JobID}
	j := snap.Job(nil, key)
	current := j != nil && strings.HasPrefix(run.Key, settingsKey(j))
	if current && j.Status != cluster.JobStatusDead {
		return ""
	}

	last := map[string]*cluster.Allocation{} // by name
	for _, a := range snap.AllocsByJob(nil, key) {
		version := snap.JobOf(a)
		switch {
		case version == nil || runKey(version, a) != run.Key:
		case !a.ClientTerminal():
			return ""
		case last[a.Name] == nil || last[a.Name].CreateIndex < a.CreateIndex:
			last[a.Name] = a
		}
	}
	completed, failed := 0, 0
	for _, a := range last {
		switch {
		case a.ClientStatus != cluster.AllocClientComplete:
			failed++
		case !a.ServerTerminal():
			completed++
		}
	}

	switch {
	case completed > 0 && completed == len(last):
		return runFinished
	case !current || j.Stop:
		return runKilled
	case failed > 0:
		return runFailed
	case completed > 0: // the others were scaled away
		return runFinished
	}
	return runKilled
}

// endRuns sends MLflow the final status of each run whose job has ended. The status is recorded first, because the job
// may be collected before MLflow can be reached.
func (b *Bridge) endRuns(ctx context.Context) {
	snap := b.cfg.Store.State().Snapshot()
	for _, run := range snap.MLflowRuns() {
		if run.Status != "" {
			continue
		}
		ended := *run
		b.cfg.Panics.Do("mlflow", run.RunID, func() { ended.Status = outcome(snap, run) })
		if ended.Status != "" {
			if _, err := b.cfg.Store.Apply(ctx, &state.PutMLflowRun{Run: &ended}); err != nil {
				return // the next round tries again
			}
		}
	}

	for _, run := range b.cfg.Store.State().Snapshot().MLflowRuns() {
		if run.Status == "" {
			continue
		}
		update := object{"run_id": run.RunID, "status": run.Status, "end_time": time.Unix(0, run.EndTime).UnixMilli()}
		err := b.call(ctx, run.Namespace, http.MethodPost, "runs/update", update, nil)
		if err == nil || hasCode(err, codeMissing, codeInvalid) { // the run is lost or deleted
			_, err = b.cfg.Store.Apply(ctx, &state.PutMLflowRun{Run: run, Delete: true})
		}
		if err != nil {
			b.cfg.Logger.Debug("cannot end a run in MLflow; retrying", "job", run.JobID, "error", err)
			if _, refused := errors.AsType[*apiError](err); !refused {
				return
			}
		}
	}
}
