package checkpointapi

import (
	"fmt"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// listCheckpoints returns the stored checkpoints of a namespace or, with the parameter job, of one job. With the
// parameter location, it returns the checkpoint that job/RUN/PATH stands for.
func (h *Handlers) listCheckpoints(r *endpoint.Request) (any, error) {
	if r.Query.Has("location") {
		return h.locateCheckpoint(r)
	}
	job := r.Query.Get("job")
	return r.Read(func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		visible := r.Visible()
		list := []apitype.Checkpoint{}
		for _, set := range snap.CheckpointSets(ws, r.Namespace) {
			if job != "" && job != set.Key.JobID || !visible(set.Key.Namespace) {
				continue
			}
			for _, c := range set.Stored {
				list = append(list, apitype.Checkpoint{ID: c.ID(), CheckpointKey: set.Key, StoredCheckpoint: *c})
			}
		}
		return query.Result{Body: list, Index: snap.Index(ws, state.TableCheckpoints)}
	})
}

func (h *Handlers) locateCheckpoint(r *endpoint.Request) ([]apitype.Checkpoint, error) {
	if err := r.Allow(r.Namespace, ""); err != nil {
		return nil, err
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	snap, location := h.snapshot(), r.Query.Get("location")
	l, err := snap.Locate(r.Namespace, location)
	if err != nil {
		return nil, endpoint.BadRequest("location: %v", err)
	}
	key, c, err := snap.Data(r.Namespace, location)
	if err != nil {
		return nil, err
	}
	l.Version = c.ID()
	return []apitype.Checkpoint{{ID: c.ID(), CheckpointKey: key, StoredCheckpoint: *c, Location: l.String()}}, nil
}

// ResumeNotes states for each group with checkpoints whether a submission resumes from them.
func ResumeNotes(snap *state.Snapshot, j *cluster.Job) (notes []string) {
	hasCheckpoints := func(g *cluster.TaskGroup) bool { return g.Checkpoints != nil }
	if !slices.ContainsFunc(j.TaskGroups, hasCheckpoints) {
		return nil
	}
	if old := snap.Job(nil, j.Key()); old != nil && old.Status == cluster.JobStatusDead && cluster.SpecEqual(old, j) {
		return []string{"nothing runs, because the job has ended and is unchanged. Stop it and submit it again: it then " +
			"resumes if it has failed, and starts afresh if it has succeeded, unless meta." +
			cluster.MetaCheckpointContinue + " is set"}
	}
	stored := map[string]bool{} // by group
	for _, set := range snap.CheckpointSets(nil, j.Namespace) {
		g := j.Group(set.Key.Group)
		if set.Key.JobID != j.ID || g == nil || g.Checkpoints == nil || len(set.Stored) == 0 {
			continue
		}
		stored[g.Name] = true
		if note := fmt.Sprintf("group %q %s", g.Name, resumeNote(set, j, g)); !slices.Contains(notes, note) {
			notes = append(notes, note)
		}
	}
	for _, g := range j.TaskGroups {
		if hasCheckpoints(g) && g.Workspace == nil && !stored[g.Name] {
			notes = append(notes, fmt.Sprintf("group %q starts afresh, because it has no checkpoints yet. "+
				"To resume after a later change, set meta.%s", g.Name, cluster.MetaCheckpointContinue))
		}
	}
	return notes
}

func resumeNote(set *cluster.CheckpointSet, j *cluster.Job, g *cluster.TaskGroup) string {
	const key = "meta." + cluster.MetaCheckpointContinue
	switch c := set.ResumeFrom(j, g); {
	case c == nil:
		return "starts afresh when it next runs, because it has no checkpoint of the same, unfinished work. " +
			"The old files are kept; to resume from them, set " + key + ` = "true"`
	case g.Checkpoints.Continue:
		return "resumes from its checkpoint, because " + key + " is set. Saved settings may override new ones"
	case c.Kind == cluster.KindEntry:
		return "resumes from a checkpoint that does not record its job, as if " + key + " were set"
	}
	return "resumes from its checkpoint, because the work is unfinished and the same. After a change, it would need " + key
}

// findCheckpoint returns the request's checkpoint, and the key of its set.
func (h *Handlers) findCheckpoint(r *endpoint.Request) (cluster.CheckpointKey, *cluster.StoredCheckpoint, error) {
	if err := r.CatchUp(); err != nil {
		return cluster.CheckpointKey{}, nil, err
	}
	id := r.Params["id"]
	for _, set := range h.snapshot().CheckpointSets(nil, r.Namespace) {
		for _, c := range set.Stored {
			if c.ID() == id && set.Key.Namespace == r.Namespace {
				return set.Key, c, nil
			}
		}
	}
	return cluster.CheckpointKey{}, nil, cluster.Errorf(cluster.CodeNotFound,
		"checkpoint %.40q not found in namespace %.128q", id, r.Namespace)
}

func (h *Handlers) deleteCheckpoint(r *endpoint.Request) (any, error) {
	key, c, err := h.findCheckpoint(r)
	if err != nil {
		return nil, err
	}
	if model := h.snapshot().RequiredData(c); model != "" {
		return nil, cluster.Errorf(cluster.CodeConflict,
			"an alias of model %q requires an evaluation on these files: see `rxvision model require`", model)
	}
	_, err = h.Store.Apply(r.Context(), &state.DeleteCheckpoints{Key: key, IDs: []string{r.Params["id"]}})
	return nil, err
}

// readCheckpointObject returns a manifest or a pack. The client assembles and verifies the files.
func (h *Handlers) readCheckpointObject(r *endpoint.Request) (any, error) {
	key, _, err := h.findCheckpoint(r)
	if err != nil {
		return nil, err
	}
	if h.Files == nil {
		return nil, errNoCheckpoints
	}
	if err := r.Acquire(h.Downloads); err != nil {
		return nil, err
	}
	data, err := h.Files.Get(r.Context(), key, r.Params["object"])
	if err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/octet-stream")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(data)
		bufpool.Put(data)
		return err
	}), nil
}
