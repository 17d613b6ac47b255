package mlflow

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Final statuses of a run.
const (
	runFinished = "FINISHED"
	runFailed   = "FAILED"
	runKilled   = "KILLED"
)

// runKey returns a value that is equal for the allocations that share a run. The job is the allocation's version.
//
// MLflow refuses to change a run's parameters. A job with other arguments, variables or meta keys therefore gets a new
// run, and so does each further copy of a group that is not a gang.
func runKey(j *cluster.Job, a *cluster.Allocation) string {
	index := 0
	if g := j.Group(a.TaskGroup); g != nil && g.Gang == nil {
		index = cluster.IndexOf(a.Name)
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

// jobOf returns the version of the job that an allocation runs, or nil.
func jobOf(snap *state.Snapshot, a *cluster.Allocation) *cluster.Job {
	if j := snap.JobVersion(nil, a.JobKey(), a.JobVersion); j != nil && j.CreateIndex == a.JobCreateIndex {
		return j
	}
	return nil
}

// serveTask adapts a task's call, whose body it may modify. It reports whether it has responded.
func (b *Bridge) serveTask(w http.ResponseWriter, r Request, body object) (done bool, err error) {
	a := r.Caller.Alloc
	if err := b.cfg.Store.ReadIndex(r.Context(), false); err != nil { // another rank may just have created the run
		return false, err
	}
	snap := b.cfg.Store.State().Snapshot()
	j := jobOf(snap, a)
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
		// A script reports FINISHED or FAILED when it is preempted, and when the first of its ranks ends.
		run := snap.OpenMLflowRun(a.JobKey(), key)
		if run != nil && (body["run_id"] == run.RunID || body["run_uuid"] == run.RunID) {
			body["status"] = "RUNNING"
			delete(body, "end_time")
		}
	case "runs/create":
		nested := addTags(body, tag{tagNamespace, a.Namespace}, tag{tagJob, a.JobID})["mlflow.parentRunId"]
		if body["experiment_id"], err = b.experiment(r.Context(), j, body["experiment_id"]); err != nil {
			return false, err
		}
		if nested || r.Header.Get(cluster.MLflowRunHeader) == "" {
			return false, nil
		}
		run, err := b.jobRun(r.Context(), a.JobKey(), key, body)
		if refusal, ok := errors.AsType[*apiError](err); ok {
			w.WriteHeader(refusal.Status)
			return true, json.NewEncoder(w).Encode(refusal)
		}
		var got runResponse
		if err := cmp.Or(err, json.Unmarshal(run, &got)); err != nil {
			return false, err
		}
		w.Header().Set(cluster.MLflowRunHeader, got.Run.Info.ID)
		return true, respond(w, run)
	}
	return false, nil
}

// lastCheckpoint returns the ID of the last stored checkpoint that an allocation or its predecessors had written at a
// time, or "".
func lastCheckpoint(snap *state.Snapshot, a *cluster.Allocation, at time.Time) string {
	j := jobOf(snap, a)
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

// addTags sets tags in a request's body, and returns the keys of the tags that it had.
func addTags(body object, more ...tag) map[string]bool {
	had := map[string]bool{}
	tags, _ := body["tags"].([]any)
	tags = slices.DeleteFunc(tags, func(t any) bool {
		fields, _ := t.(object)
		key, _ := fields["key"].(string)
		had[key] = true
		return tagValue(more, key) != ""
	})
	for _, t := range more {
		tags = append(tags, t)
	}
	body["tags"] = tags
	return had
}

// experiment returns the ID of the experiment for a job's new run. If the script has chosen none, the client asks for
// experiment 0, which workspaces lack. The run then goes to an experiment that is named after the job.
func (b *Bridge) experiment(ctx context.Context, j *cluster.Job, requested any) (any, error) {
	if requested != nil && requested != "0" {
		return requested, nil
	}
	name := cmp.Or(j.ParentID, j.ID)
	var found struct {
		Experiment struct {
			ID string `json:"experiment_id"`
		}
	}
	find := func() error {
		return b.call(ctx, j.Namespace, http.MethodGet, "experiments/get-by-name", object{"experiment_name": name}, &found)
	}
	err := find()
	if hasCode(err, codeMissing) {
		err = b.call(ctx, j.Namespace, http.MethodPost, "experiments/create", object{"name": name}, nil)
		if err == nil || hasCode(err, codeExists) {
			err = find()
		}
	}
	return found.Experiment.ID, err
}

// runResponse is the part of a response with a run that the bridge reads.
type runResponse struct {
	Run struct {
		Info struct {
			ID          string `json:"run_id"`
			Stage       string `json:"lifecycle_stage"`
			ArtifactURI string `json:"artifact_uri"`
		}
		Data struct{ Tags []tag }
	}
}

// runCall makes a call that returns a run. It returns the response both decoded and as it is.
func (b *Bridge) runCall(
	ctx context.Context, namespace, method, path string, in object,
) (run runResponse, raw json.RawMessage, err error) {
	if err = b.call(ctx, namespace, method, path, in, &raw); err == nil {
		err = json.Unmarshal(raw, &run)
	}
	return run, raw, err
}

// jobRun returns a job's run. If there is none, or MLflow has lost it, it creates one with the given request. Of the
// ranks that do so at once, the first to record its run wins, and the others delete theirs.
func (b *Bridge) jobRun(ctx context.Context, job cluster.JobKey, key string, create object) (json.RawMessage, error) {
	const attempts = 3
	for range attempts {
		if known := b.cfg.Store.State().Snapshot().OpenMLflowRun(job, key); known != nil {
			got, raw, err := b.runCall(ctx, job.Namespace, http.MethodGet, "runs/get", object{"run_id": known.RunID})
			if lost := hasCode(err, codeMissing) || got.Run.Info.Stage == "deleted"; !lost {
				return raw, err
			}
			_, err = b.cfg.Store.Apply(ctx, &state.PutMLflowRun{Run: known, Delete: true})
			if err != nil && cluster.CodeOf(err) != cluster.CodeNotFound {
				return nil, err
			}
			continue
		}

		got, raw, err := b.runCall(ctx, job.Namespace, http.MethodPost, "runs/create", create)
		if err != nil {
			return nil, err
		}
		run := &cluster.MLflowRun{Namespace: job.Namespace, JobID: job.ID, RunID: got.Run.Info.ID, Key: key}
		if _, err = b.cfg.Store.Apply(ctx, &state.PutMLflowRun{Run: run}); err == nil {
			return raw, nil
		}
		// A failure leaves an empty run. If the record was committed after all, the next call replaces it.
		_ = b.call(ctx, job.Namespace, http.MethodPost, "runs/delete", object{"run_id": run.RunID}, nil)
		if cluster.CodeOf(err) != cluster.CodeConflict {
			return nil, err
		}
	}
	return nil, cluster.Errorf(cluster.CodeUnavailable, "the run of job %q keeps changing: try again", job.ID)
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
		version := jobOf(snap, a)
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
		if ended.Status = outcome(snap, run); ended.Status != "" {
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
