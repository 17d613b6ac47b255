package server

import (
	"bytes"
	"context"
	"path"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/history"
)

func (a *active) newHistory() *history.Service {
	conf := history.Config{
		Store: a.store, Objects: a.historyData, Tail: nodeCaller{a.nodes}.tail, MayDelete: a.mayDelete,
		Logger: a.log.With("part", "history"), Panics: a.panics,
	}
	if a.backup != nil {
		conf.Backup = historyBackup{a.backup}
	}
	return history.New(conf)
}

// tail implements history.Config.Tail.
func (n nodeCaller) tail(ctx context.Context, a *cluster.Allocation, task, stream string, limit int64) ([]byte, error) {
	var frames api.Frames
	var err error
	if stream == history.UsageStream {
		frames, err = n.File(ctx, a.NodeID, api.FileRequest{AllocID: a.ID, Op: "read", Path: workdir.UsagePath, Limit: limit})
	} else {
		req := api.LogsRequest{AllocID: a.ID, Task: task, Type: stream, Origin: "end", Offset: limit}
		frames, err = n.Logs(ctx, a.NodeID, req)
	}
	if err != nil {
		return nil, err
	}
	var data bytes.Buffer
	err = api.CopyFrames(&data, frames, limit)
	return data.Bytes(), err
}

// historyBackup is the directory of the backup that holds the history of jobs.
type historyBackup struct{ backup *recovery.Backup }

func (historyBackup) key(name string) string { return path.Join("history", name) }

func (h historyBackup) Get(ctx context.Context, name string) ([]byte, error) {
	return h.backup.Get(ctx, h.key(name))
}

func (h historyBackup) Put(ctx context.Context, name string, data []byte) error {
	return h.backup.Put(ctx, h.key(name), data)
}

func (h historyBackup) Delete(ctx context.Context, name string) error {
	return h.backup.Bucket().Delete(ctx, h.key(name))
}

func (h historyBackup) List(ctx context.Context, dir string) ([]blob.Object, error) {
	return h.backup.Bucket().List(ctx, h.key(dir))
}

// recordTimeout limits how long the history may delay a forced garbage collection.
const recordTimeout = 10 * time.Second

// recordingCollector stores the jobs that have just finished before a forced garbage collection deletes them.
type recordingCollector struct{ *active }

func (c recordingCollector) ForceGC(ctx context.Context) error {
	recordCtx, cancel := context.WithTimeout(ctx, recordTimeout)
	defer cancel()
	if err := c.history.Record(recordCtx); err != nil { // the operator may be collecting because the disk is full
		c.log.Warn("collecting garbage although the history of jobs is incomplete", "error", err)
	}
	return c.sched.ForceGC(ctx)
}
