package api

import (
	"bufio"
	"context"
	"io"
	"net/http"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
)

const (
	// maxFolderUploads limits the concurrent requests that upload folders. Each holds one object in memory.
	maxFolderUploads = 48
	// maxArchiveBytes limits an archive of a checkpoint, which a browser may hold in memory.
	maxArchiveBytes = 4 << 30
)

var errNoCheckpoints = cluster.Errorf(cluster.CodeUnavailable, "this server has no checkpoints: ask an active server")

// readUploadedFolder returns the newest version of a folder, or null.
func (s *Server) readUploadedFolder(r *request) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	set := s.snapshot().CheckpointSet(cluster.FolderKey(r.namespace, r.params["name"]))
	if set == nil || set.Head() == nil {
		return null{}, nil
	}
	return apitype.Checkpoint{ID: set.Head().ID(), CheckpointKey: set.Key, StoredCheckpoint: *set.Head()}, nil
}

func (s *Server) putFolderObject(r *request) (any, error) {
	switch {
	case s.cfg.Checkpoints == nil:
		return nil, errNoCheckpoints
	case r.ContentLength < 0:
		return nil, badRequest("the upload has no size: set Content-Length")
	case r.ContentLength > checkpoint.MaxManifestBytes:
		return nil, cluster.Errorf(cluster.CodeTooLarge, "an object can have at most %d bytes", checkpoint.MaxManifestBytes)
	}
	if _, err := s.acquireQueued(r, s.folderUploads); err != nil {
		return nil, err
	}

	data := make([]byte, r.ContentLength)
	body := limit.NewPacedReader(r.http, r.Body, s.cfg.Limits.UploadRate)
	if _, err := io.ReadFull(body, data); body.TooSlow() {
		return nil, errSlow
	} else if err != nil {
		return nil, badRequest("read request body: %v", err)
	}
	return nil, s.cfg.Checkpoints.PutFolderObject(r.Context(), r.namespace, r.params["name"], r.params["object"], data)
}

func (s *Server) putUploadedFolder(r *request) (any, error) {
	var req apitype.FolderVersion
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if s.cfg.Checkpoints == nil {
		return nil, errNoCheckpoints
	}
	cmd := &state.PutFolder{Namespace: r.namespace, Name: r.params["name"], Parts: req.Parts, Bases: req.Bases}
	if err := s.checkSupported(cmd); err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	if _, err := s.acquireQueued(r, s.folderUploads); err != nil {
		return nil, err
	}
	id, err := s.cfg.Checkpoints.PutFolder(r.Context(), cmd)
	return apitype.FolderRef{Ref: cluster.FolderPrefix + cmd.Name + "@" + id}, err
}

// readCheckpointArchive returns the files of a checkpoint as a tar archive, for the console.
func (s *Server) readCheckpointArchive(r *request) (any, error) {
	key, c, err := s.findCheckpoint(r)
	if err != nil {
		return nil, err
	}
	if s.cfg.Checkpoints == nil {
		return nil, errNoCheckpoints
	}
	if _, err := s.acquire(r, s.archives, ""); err != nil {
		return nil, err
	}
	if c.Kind == cluster.KindFolder || c.Ranks > maxArchiveRanks {
		return nil, badRequest("these files are too many for an archive: use `rxvision checkpoint get`")
	}
	source := func(ctx context.Context, name string) ([]byte, error) { return s.cfg.Checkpoints.Get(ctx, key, name) }
	contents, err := checkpoint.ReadContents(r.Context(), source, c)
	if err != nil {
		return nil, err
	}
	return streamFunc(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/x-tar")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		buffered := bufio.NewWriterSize(w, maxFrame)
		if err := contents.WriteTar(r.Context(), buffered, "checkpoint-"+c.ID(), maxArchiveBytes); err != nil {
			return err
		}
		return buffered.Flush()
	}), nil
}

// Limits on the archives that are written at a time, and on their parts, whose manifests are held in memory.
const (
	maxArchives     = 8
	maxArchiveRanks = 8
)
