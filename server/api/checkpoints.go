package api

import (
	"context"
	"fmt"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// Checkpoints reads the data of checkpoints, and stores uploaded folders.
type Checkpoints interface {
	Get(ctx context.Context, key cluster.CheckpointKey, name string) ([]byte, error)
	PutFolderObject(ctx context.Context, namespace, name, object string, data []byte) error
	PutFolder(ctx context.Context, c *state.PutFolder) (id string, err error)
}

// listCheckpoints returns the stored checkpoints of a namespace or, with the parameter job, of one job.
func (s *Server) listCheckpoints(r *request) (any, error) {
	job := r.query.Get("job")
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		visible := r.namespaceFilter(func(namespace string) bool { return r.allow(namespace, "") == nil })
		list := []apitype.Checkpoint{}
		for _, set := range snap.CheckpointSets(ws, r.namespace) {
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

// resumeNotes states for each group with checkpoints whether a submission resumes from them.
func (r *request) resumeNotes(snap *state.Snapshot, j *cluster.Job) (notes []string) {
	hasCheckpoints := func(g *cluster.TaskGroup) bool { return g.Checkpoints != nil }
	if !slices.ContainsFunc(j.TaskGroups, hasCheckpoints) || r.allow(j.Namespace, "") != nil {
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
func (s *Server) findCheckpoint(r *request) (cluster.CheckpointKey, *cluster.StoredCheckpoint, error) {
	if err := s.catchUp(r); err != nil {
		return cluster.CheckpointKey{}, nil, err
	}
	id := r.params["id"]
	for _, set := range s.cfg.Store.State().Snapshot().CheckpointSets(nil, r.namespace) {
		for _, c := range set.Stored {
			if c.ID() == id && set.Key.Namespace == r.namespace {
				return set.Key, c, nil
			}
		}
	}
	return cluster.CheckpointKey{}, nil, cluster.Errorf(cluster.CodeNotFound,
		"checkpoint %.40q not found in namespace %.128q", id, r.namespace)
}

func (s *Server) deleteCheckpoint(r *request) (any, error) {
	key, c, err := s.findCheckpoint(r)
	if err != nil {
		return nil, err
	}
	if model := s.snapshot().RequiredData(c); model != "" {
		return nil, cluster.Errorf(cluster.CodeConflict,
			"an alias of model %q requires an evaluation on these files: see `rxvision model require`", model)
	}
	_, err = s.cfg.Store.Apply(r.Context(), &state.DeleteCheckpoints{Key: key, IDs: []string{r.params["id"]}})
	return nil, err
}

// readCheckpointObject returns a manifest or a pack. The client assembles and verifies the files.
func (s *Server) readCheckpointObject(r *request) (any, error) {
	key, _, err := s.findCheckpoint(r)
	if err != nil {
		return nil, err
	}
	if s.cfg.Checkpoints == nil {
		return nil, errNoCheckpoints
	}
	if _, err := s.acquire(r, s.downloads, ""); err != nil {
		return nil, err
	}
	data, err := s.cfg.Checkpoints.Get(r.Context(), key, r.params["object"])
	if err != nil {
		return nil, err
	}
	return streamFunc(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/octet-stream")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(data)
		bufpool.Put(data)
		return err
	}), nil
}
