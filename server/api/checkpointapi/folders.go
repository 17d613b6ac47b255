package checkpointapi

import (
	"bufio"
	"context"
	"io"
	"net/http"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
)

const (
	// maxArchiveBytes limits an archive of a checkpoint, which a browser may hold in memory.
	maxArchiveBytes = 4 << 30
	// maxArchiveRanks limits the parts of an archive, whose manifests are held in memory.
	maxArchiveRanks = 8
	archiveBuffer   = 64 << 10 // bytes
)

var errNoCheckpoints = cluster.Errorf(cluster.CodeUnavailable, "this server has no checkpoints: ask an active server")

// readUploadedFolder returns the newest version of a folder, or null. Given a tree.Fingerprint, it prefers the
// version with those very files. If the folder is new, it looks for them or a copy in the namespace's other folders.
func (h *Handlers) readUploadedFolder(r *endpoint.Request) (any, error) {
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	wanted := tree.Fingerprint{Metadata: r.Query.Get("metadata"), Sample: r.Query.Get("sample")}

	snap := h.snapshot()
	key := cluster.FolderKey(r.Namespace, r.Params["name"])
	var version *cluster.StoredCheckpoint
	if own := snap.CheckpointSet(key); own != nil && own.Head() != nil {
		version = own.Head()
		if _, found, same := wanted.Find(own); same {
			version = found
		}
	} else if wanted.Sample != "" && r.Namespace != cluster.AllNamespaces {
		key, version, _ = wanted.Find(snap.CheckpointSets(nil, r.Namespace)...)
	}

	if version == nil {
		return endpoint.Null{}, nil
	}
	return apitype.Checkpoint{ID: version.ID(), CheckpointKey: key, StoredCheckpoint: *version}, nil
}

func (h *Handlers) putFolderObject(r *endpoint.Request) (any, error) {
	switch {
	case h.Files == nil:
		return nil, errNoCheckpoints
	case r.ContentLength < 0:
		return nil, endpoint.BadRequest("the upload has no size: set Content-Length")
	case r.ContentLength > tree.MaxManifestBytes:
		return nil, cluster.Errorf(cluster.CodeTooLarge, "an object can have at most %d bytes", tree.MaxManifestBytes)
	}
	if err := r.AcquireQueued(h.FolderUploads); err != nil {
		return nil, err
	}

	data := make([]byte, r.ContentLength)
	body := r.PacedBody()
	if _, err := io.ReadFull(body, data); body.TooSlow() {
		return nil, endpoint.ErrSlow
	} else if err != nil {
		return nil, endpoint.BadRequest("read request body: %v", err)
	}
	return nil, h.Files.PutFolderObject(r.Context(), r.Namespace, r.Params["name"], r.Params["object"], data)
}

func (h *Handlers) putUploadedFolder(r *endpoint.Request) (any, error) {
	var req apitype.FolderVersion
	if err := r.Decode(&req); err != nil {
		return nil, err
	}
	if h.Files == nil {
		return nil, errNoCheckpoints
	}
	cmd := &state.PutFolder{Namespace: r.Namespace, Name: r.Params["name"], Parts: req.Parts, Bases: req.Bases}
	if err := h.snapshot().Supports(cmd); err != nil {
		return nil, err
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	if err := r.AcquireQueued(h.FolderUploads); err != nil {
		return nil, err
	}
	id, err := h.Files.PutFolder(r.Context(), cmd)
	return apitype.FolderRef{Ref: cluster.FolderPrefix + cmd.Name + "@" + id}, err
}

// readCheckpointArchive returns the files of a checkpoint as a tar archive, for the console.
func (h *Handlers) readCheckpointArchive(r *endpoint.Request) (any, error) {
	key, c, err := h.findCheckpoint(r)
	if err != nil {
		return nil, err
	}
	if h.Files == nil {
		return nil, errNoCheckpoints
	}
	if err := r.Acquire(h.Archives); err != nil {
		return nil, err
	}
	if c.Kind == cluster.KindFolder || c.Ranks > maxArchiveRanks {
		return nil, endpoint.BadRequest("these files are too many for an archive: use `rxvision checkpoint get`")
	}
	source := func(ctx context.Context, name string) ([]byte, error) { return h.Files.Get(ctx, key, name) }
	contents, err := tree.Reader{Source: source, MaxListBytes: tree.SharedListBytes}.Read(r.Context(), c)
	if err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/x-tar")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		buffered := bufio.NewWriterSize(w, archiveBuffer)
		if err := contents.WriteTar(r.Context(), buffered, "checkpoint-"+c.ID(), maxArchiveBytes); err != nil {
			return err
		}
		return buffered.Flush()
	}), nil
}
