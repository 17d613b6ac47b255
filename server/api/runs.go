package api

import (
	"context"
	"errors"
	"io"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/runapi"
	"github.com/rxvision/rxvision/server/runs"
)

// maxRunReads limits the concurrent requests for curves, and those for the files of runs.
const maxRunReads = 8

func (s *Server) newRunHandlers() *runapi.Handlers {
	cfg := &s.cfg
	sources := runs.Config{Node: s.copyFromNode, Object: s.checkpointObject, History: cfg.History, Logger: s.log}
	if cfg.MLflow != nil {
		sources.Tracked = cfg.MLflow.Metrics
	}
	return &runapi.Handlers{
		Snapshot: s.snapshot, History: cfg.History, Lists: s.historyReads,
		Runs:  runs.New(sources),
		Reads: cfg.Limits.limiter("requests for curves", maxRunReads),
		Files: cfg.Limits.limiter("requests for the files of runs", maxRunReads),
	}
}

// PreloadRuns reads the curves of runs as they finish, until ctx is done.
func (s *Server) PreloadRuns(ctx context.Context) error {
	s.runAPI.Runs.Preload(ctx, s.snapshot)
	return nil
}

func (s *Server) checkpointObject(ctx context.Context, key cluster.CheckpointKey, name string) ([]byte, error) {
	if s.cfg.Checkpoints == nil {
		return nil, notImplemented("this server cannot read stored files")
	}
	return s.cfg.Checkpoints.Get(ctx, key, name)
}

// copyFromNode implements runs.Config.Node.
func (s *Server) copyFromNode(ctx context.Context, a *cluster.Allocation, q runs.FileRequest, w io.Writer) error {
	if s.cfg.Nodes == nil {
		return notImplemented("this server cannot forward calls to nodes")
	}
	release, err := s.nodeCalls.Acquire(a.NodeID, limit.Caller{Tenant: "namespace " + a.Namespace})
	if err != nil {
		return err
	}
	defer release()

	req := FileRequest{AllocID: a.ID, Op: q.Op, Path: q.Path, Offset: q.Offset, Limit: q.Limit}
	frames, err := s.cfg.Nodes.File(ctx, a.NodeID, req)
	if err != nil {
		return err
	}
	return CopyFrames(w, frames, q.Limit)
}

// CopyFrames writes at most size bytes of the frames' data, and closes the frames.
func CopyFrames(w io.Writer, frames Frames, size int64) error {
	defer frames.Close()
	for size > 0 {
		f, err := frames.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		n, err := w.Write(f.Data[:min(int64(len(f.Data)), size)])
		if err != nil {
			return err
		}
		size -= int64(n)
	}
	return nil
}
