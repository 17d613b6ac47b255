package checkpoints

import (
	"context"
	"io/fs"
	"os"
	"slices"

	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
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
	if _, ok := tree.UploadOf(object); !ok || len(data) == 0 {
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
		if err := s.checkStoredManifest(ctx, key, &c.Parts[i], sizes); err != nil {
			return "", err
		}
	}
	_, err = s.cfg.Store.Apply(ctx, c)
	return c.ID(), err
}

// checkStoredManifest is like checkManifest for one in the store. A namespace's uploads take turns, so that they
// neither pile up in memory nor keep other namespaces waiting.
func (s *Service) checkStoredManifest(
	ctx context.Context, key cluster.CheckpointKey, part *cluster.CheckpointPart, sizes map[string]int64,
) error {
	stored, _ := s.checks.LoadOrStore(key.Namespace, semaphore.NewWeighted(1))
	turn := stored.(*semaphore.Weighted)
	if err := turn.Acquire(ctx, 1); err != nil {
		return err
	}
	defer turn.Release(1)

	data, err := s.Get(ctx, key, part.Manifest)
	if err != nil {
		return err
	}
	return s.checkManifest(ctx, part, data, sizes)
}

// serveInput returns an object of a tree that a group's workspace names, or else a set with only that tree.
func (s *Service) serveInput(
	ctx context.Context, snap *state.Snapshot, namespace string, g *cluster.TaskGroup, req *pb.CheckpointRequest,
) ([]byte, *blob.Link, error) {
	if !slices.Contains(g.Workspace.Inputs(), req.Input) {
		return nil, nil, cluster.Errorf(cluster.CodeForbidden, "the job does not name %.200q", req.Input)
	}
	key, c, err := snap.Input(namespace, req.Input)
	switch {
	case err != nil:
		return nil, nil, err
	case req.Get != "":
		return s.read(ctx, key, req)
	}
	return cluster.Marshal(&cluster.CheckpointSet{Key: key, Stored: []*cluster.StoredCheckpoint{c}}), nil, nil
}

// StoreFolder stores files as a new version of a folder, and returns its reference. It shares nothing with earlier
// versions, which users may have written.
func (s *Service) StoreFolder(ctx context.Context, namespace, name string, files fs.FS) (ref string, _ error) {
	temp, err := os.MkdirTemp("", "rxvision-folder-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(temp)
	if err := os.CopyFS(temp, files); err != nil {
		return "", err
	}

	u := tree.FolderUpload{Put: func(ctx context.Context, object string, data []byte) error {
		return s.PutFolderObject(ctx, namespace, name, object, data)
	}}
	if u.Files, err = tree.ListFiles(temp); err != nil {
		return "", err
	}
	if u.Dir, err = taskfs.Open(temp); err != nil {
		return "", err
	}
	defer u.Dir.Close()

	done, err := tree.UploadFolder(ctx, u)
	if err != nil {
		return "", err
	}
	id, err := s.PutFolder(ctx, &state.PutFolder{Namespace: namespace, Name: name, Parts: done.Parts})
	return cluster.FolderPrefix + name + "@" + id, err
}

// Contents lists the files of a stored tree.
func (s *Service) Contents(
	ctx context.Context, key cluster.CheckpointKey, c *cluster.StoredCheckpoint,
) (*tree.Contents, error) {
	source := func(ctx context.Context, name string) ([]byte, error) { return s.Get(ctx, key, name) }
	return tree.Reader{Source: source, MaxListBytes: tree.SharedListBytes}.Read(ctx, c)
}

// ReadFile returns a regular file of a stored tree, if it has at most limit bytes.
func (s *Service) ReadFile(
	ctx context.Context, key cluster.CheckpointKey, c *cluster.StoredCheckpoint, path string, limit int64,
) ([]byte, error) {
	contents, err := s.Contents(ctx, key, c)
	if err != nil {
		return nil, err
	}
	return contents.ReadFile(ctx, path, limit)
}

// inputsInUse returns the trees that unfinished jobs, the requirements of aliases and the evaluations of models name.
func inputsInUse(snap *state.Snapshot) map[*cluster.StoredCheckpoint]bool {
	used := map[*cluster.StoredCheckpoint]bool{}
	use := func(namespace string, refs ...string) {
		for _, ref := range refs {
			if _, c, err := snap.Data(namespace, ref); err == nil {
				used[c] = true
			}
		}
	}
	for _, j := range snap.Jobs(nil, cluster.AllNamespaces, "") {
		for _, g := range j.TaskGroups {
			if j.Status != cluster.JobStatusDead {
				use(j.Namespace, g.Workspace.Inputs()...)
			}
		}
	}
	for _, m := range snap.Models(nil) {
		for _, r := range m.Requirements {
			use(m.Owner(), r.Spec.Data)
		}
	}
	for _, v := range snap.AllModelVersions(nil) {
		for _, e := range v.Evaluations {
			if e.Result != nil {
				use(e.Namespace, e.Result.Files)
			}
		}
	}
	return used
}
