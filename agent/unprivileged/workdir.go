package unprivileged

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// A workDir is the checkpoint directory of one task.
type workDir struct {
	agent    *agent
	dir      *taskfs.Dir
	resumeIf string

	mu     sync.Mutex // a canceled call may still run when the next one arrives
	writer *checkpoint.Writer
}

func offerWorkDir(a *agent, boot string) {
	helper.OpenWorkDir.Handle(a.Conn, func(_ context.Context, in helper.WorkDir) (helper.None, error) {
		w, err := openWorkDir(a, boot, in)
		if err != nil {
			return helper.None{}, err
		}
		helper.Restore.Handle(a.Conn, w.restore)
		helper.Sync.Handle(a.Conn, w.sync)
		helper.AwaitPause.Handle(a.Conn, w.awaitPause)
		helper.Finish.Handle(a.Conn, w.finish)
		offerProject(w, w.writer)
		return helper.None{}, nil
	})
}

func openWorkDir(a *agent, boot string, in helper.WorkDir) (*workDir, error) {
	c := checkpoint.Config{
		Boot: boot, Servers: a, Rank: in.Rank, Ranks: in.Ranks, MaxBytes: in.MaxBytes, Settle: checkpoint.DefaultSettle,
		Code: in.Code, Resume: in.Resume, Links: in.Links, Scratch: in.Scratch,
		Warn: a.warn, Progress: a.notice, Moved: func(int64) { a.progress() },
		Save: func(s checkpoint.State) {
			state, _ := json.Marshal(s) // cannot fail
			tell(a, helper.SaveState, state)
		},
	}
	if len(in.Files) > 1 {
		c.SeedFile = in.Files[1]
	}
	if in.State != nil {
		if err := json.Unmarshal(in.State, &c.State); err != nil {
			return nil, err
		}
	}
	dir := taskfs.FromFile(in.Files[0])
	return &workDir{agent: a, dir: dir, resumeIf: in.ResumeIf, writer: checkpoint.NewWriter(dir, c)}, nil
}

// permanent marks an error that another attempt would repeat.
func permanent(err error) error { return cluster.Errorf(cluster.CodeInvalid, "%v", err) }

func (w *workDir) restore(ctx context.Context, in helper.Ownership) (helper.Saved, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	resumed, err := w.writer.Start(ctx, tree.Target{Perm: in.Perm, UID: in.UID, GID: in.GID})
	saved := helper.Saved{HeadID: w.saved().HeadID, HostFault: proc.IsHostFault(err)}
	if _, local := errors.AsType[*fs.PathError](err); local {
		err = permanent(err)
	}

	if resumed != nil {
		saved.ResumePath = w.writer.ResumePath(resumed.Path, w.resumeIf)
		saved.Checkpoint = &cluster.Checkpoint{Step: resumed.Step, Time: resumed.Written, Path: resumed.Path}
	}
	return saved, err
}

func (w *workDir) sync(ctx context.Context, in helper.Announcement) (helper.Saved, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.writer.State.Exit.Outcome != "" { // finish has overtaken this call
		return w.saved(), nil
	}
	err := w.writer.Sync(ctx, w.announced(in))
	return w.saved(), err
}

func (w *workDir) awaitPause(ctx context.Context, _ helper.None) (helper.None, error) {
	w.writer.AwaitPause(ctx)
	return helper.None{}, nil
}

func (w *workDir) finish(ctx context.Context, in helper.Exit) (helper.Saved, error) {
	exit := checkpoint.Exit{Outcome: checkpoint.Failed, At: in.At, Synced: in.Synced}
	if in.Succeeded {
		exit.Outcome = checkpoint.Succeeded
	} else if in.Stopped {
		exit.Outcome = checkpoint.Stopped
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	err := w.writer.Finish(ctx, w.announced(in.Announcement), exit)
	if errors.Is(err, fs.ErrNotExist) {
		err = permanent(err)
	}

	saved := w.saved()
	saved.HostFault = errors.Is(err, checkpoint.ErrRebooted)
	saved.Partial = errors.As(err, new(checkpoint.OverfullError))
	return saved, err
}

// saved describes the checkpoints. The caller must hold mu.
func (w *workDir) saved() (s helper.Saved) {
	if outcome := w.writer.State.Exit.Outcome; outcome != "" {
		s.Succeeded = new(outcome == checkpoint.Succeeded)
	}
	if set := w.writer.Set(); set != nil && set.Head() != nil {
		head := set.Head()
		s.HeadID = head.ID()
		s.Checkpoint = &cluster.Checkpoint{Step: head.Step, Time: head.Written, Path: head.Name}
	}
	return s
}

// announced returns the checkpoint that the task has announced. Its path may be relative to the directory.
func (w *workDir) announced(in helper.Announcement) (none checkpoint.Announcement) {
	if len(in.Data) == 0 { // an empty file is still being written
		return none
	}
	c, err := parseAnnouncement(in.Data)
	if err != nil {
		w.agent.warn(fmt.Sprintf("%s %v", helper.AnnouncementFile, err))
		return none
	}
	name := path.Clean(c.Path)
	for _, dir := range in.Dirs {
		name = strings.TrimPrefix(name, dir+"/")
	}
	if !cluster.ValidCheckpointPath(name) {
		w.agent.warn(fmt.Sprintf("%s names %q, which is not in %s", helper.AnnouncementFile, c.Path, in.Dirs[0]))
		return none
	}
	return checkpoint.Announcement{Path: name, Step: c.Step, At: in.Modified}
}
