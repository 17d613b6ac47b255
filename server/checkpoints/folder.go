package checkpoints

import (
	"context"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// checkFolder returns the key of a folder that a user may upload to.
func (s *Service) checkFolder(namespace, name string) (key cluster.CheckpointKey, _ error) {
	switch {
	case s.cfg.Objects == nil:
		return key, errNoStorage
	case !cluster.ValidFolderName(name):
		return key, cluster.Errorf(cluster.CodeInvalid,
			"%.120q is not the name of a folder: use up to 100 letters, digits, dots, dashes and underscores", name)
	case s.cfg.Store.State().Snapshot().Namespace(nil, namespace) == nil:
		return key, cluster.Errorf(cluster.CodeNotFound, "namespace %.128q does not exist", namespace)
	}
	return cluster.FolderKey(namespace, name), nil
}

// PutFolderObject stores a pack or a manifest of a folder. It is deleted again unless PutFolder follows.
func (s *Service) PutFolderObject(ctx context.Context, namespace, name, object string, data []byte) error {
	key, err := s.checkFolder(namespace, name)
	if err != nil {
		return err
	}
	if _, ok := checkpoint.UploadOf(object); !ok || len(data) == 0 {
		return cluster.Errorf(cluster.CodeInvalid, "%.40q is neither a pack nor a manifest", object)
	}
	return s.create(ctx, key, object, data)
}

// PutFolder records a version of a folder, if the store has all its objects, and returns its ID.
func (s *Service) PutFolder(ctx context.Context, c *state.PutFolder) (id string, _ error) {
	key, err := s.checkFolder(c.Namespace, c.Name)
	if err != nil {
		return "", err
	}
	if len(c.Parts) > cluster.MaxFolderParts || len(c.Bases) > 2*cluster.MaxFolderParts {
		return "", cluster.Errorf(cluster.CodeInvalid, "a folder can have at most %d parts", cluster.MaxFolderParts)
	}
	held := map[string]cluster.CheckpointPart{}
	if set := s.cfg.Store.State().Snapshot().CheckpointSet(key); set != nil {
		for _, p := range set.Parts() {
			held[p.Manifest] = p
		}
	}

	var sizes map[string]int64
	for i, part := range c.Parts {
		if known, ok := held[part.Manifest]; ok {
			c.Parts[i] = known
			if !slices.Contains(c.Bases, part.Manifest) {
				c.Bases = append(c.Bases, part.Manifest)
			}
			continue
		}
		if sizes == nil {
			if sizes, err = s.objectSizes(ctx, key); err != nil {
				return "", err
			}
		}
		if sizes[part.Manifest] == 0 {
			return "", missingObject(part.Manifest)
		}
		data, err := s.Get(ctx, key, part.Manifest)
		if err != nil {
			return "", err
		}
		if err := checkManifest(part, data, sizes); err != nil {
			return "", err
		}
	}
	_, err = s.cfg.Store.Apply(ctx, c)
	return c.ID(), err
}

// serveInput returns an object of a tree that a group's workspace names, or else a set with only that tree.
func (s *Service) serveInput(
	ctx context.Context, snap *state.Snapshot, namespace string, g *cluster.TaskGroup, req *pb.CheckpointRequest,
) ([]byte, error) {
	if !slices.Contains(g.Workspace.Inputs(), req.Input) {
		return nil, cluster.Errorf(cluster.CodeForbidden, "the job does not name %.200q", req.Input)
	}
	key, c, err := snap.Input(namespace, req.Input)
	switch {
	case err != nil:
		return nil, err
	case req.Get != "":
		return s.Get(ctx, key, req.Get)
	}
	return cluster.Marshal(&cluster.CheckpointSet{Key: key, Stored: []*cluster.StoredCheckpoint{c}}), nil
}

// inputsInUse returns the trees that unfinished jobs name.
func inputsInUse(snap *state.Snapshot) map[*cluster.StoredCheckpoint]bool {
	used := map[*cluster.StoredCheckpoint]bool{}
	for _, j := range snap.Jobs(nil, cluster.AllNamespaces, "") {
		if j.Status == cluster.JobStatusDead {
			continue
		}
		for _, g := range j.TaskGroups {
			for _, ref := range g.Workspace.Inputs() {
				if _, c, err := snap.Input(j.Namespace, ref); err == nil {
					used[c] = true
				}
			}
		}
	}
	return used
}
