package hook

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// A task announces a checkpoint by writing a file like this to its NOMAD_TASK_DIR:
//
//	{"step": 1200, "path": "/data/ckpt/1200", "time": "2026-01-02T15:04:05Z"}
//
// The time defaults to the file's modification time.
const (
	checkpointFile     = helper.AnnouncementFile
	maxCheckpointBytes = 4 << 10         // maximum file size
	checkpointInterval = 5 * time.Second // how often the file is polled while the task runs
)

// checkpointHook reports the checkpoints that a task announces, and passes the latest one to its next run. That
// checkpoint is persisted in the task's Status. With rx_checkpoint, checkpointDirHook does the reporting instead.
type checkpointHook struct {
	base
	seen fs.FileInfo // metadata of the checkpoint file at the last read
}

func newCheckpoint(b base) Hook { return &checkpointHook{base: b} }

// BeforeStart replaces the checkpoint in c.Alloc with the task's latest one. It must run before envHook, which
// exports the checkpoint to the environment.
func (h *checkpointHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if latest := h.task.Checkpoint(); latest != nil || h.task.Spec().Group.Checkpoints != nil {
		alloc := *c.Alloc
		alloc.Checkpoints = map[string]*cluster.Checkpoint{c.Task.Name: latest}
		c.Alloc = &alloc
	}
	return nil
}

func (h *checkpointHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	tick := time.NewTicker(checkpointInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			h.poll()
		case <-ctx.Done():
			return
		}
	}
}

// AfterExit reads the checkpoint file once more, so that the servers receive the last checkpoint no later than the
// exit.
func (h *checkpointHook) AfterExit() { h.poll() }

// poll reports the checkpoint file if it has changed. An invalid file only causes an event.
func (h *checkpointHook) poll() {
	if h.task.Spec().Group.Checkpoints != nil {
		return
	}
	text, info, err := readAnnouncement(h.task.Dir())
	if info == nil || (h.seen != nil && unchanged(h.seen, info)) {
		return
	}
	h.seen = info

	var c cluster.Checkpoint
	if err == nil {
		c, err = h.parse(text)
	}
	if err != nil {
		err = fmt.Errorf("%s %w", checkpointFile, err)
		h.task.Emit(driver.FailureEvent(driver.EventCheckpoint, "checkpoint_error", err))
		return
	}
	c.Time = cmp.Or(c.Time, cluster.TimeOf(info.ModTime()))
	h.activity.note()
	h.task.SetCheckpoint(&c)
}

// parse has a helper parse the file. If the helper itself fails, the next poll tries again.
func (h *checkpointHook) parse(text []byte) (c cluster.Checkpoint, _ error) {
	parser, err := h.node.Helpers.Start(helper.Options{Namespace: h.task.Spec().Alloc.Namespace})
	if err == nil {
		defer parser.Close()
		c, err = helper.ParseAnnouncement.Call(context.Background(), parser.Conn, helper.Attached{Data: text})
	}
	if parser == nil || errors.Is(err, helper.ErrEnded) {
		h.seen = nil
		return c, fmt.Errorf("was not read: %w", err)
	}
	return c, err
}

func readAnnouncement(dir driver.Dir) ([]byte, fs.FileInfo, error) {
	return readLocal(dir, checkpointFile, maxCheckpointBytes)
}

// readLocal returns the text and the metadata of a file in NOMAD_TASK_DIR. Both are nil if there is no file.
func readLocal(dir driver.Dir, name string, limit int64) ([]byte, fs.FileInfo, error) {
	local, err := dir.Open(dir.Local())
	if err != nil {
		return nil, nil, nil // the directory does not exist yet, or the task removed it
	}
	defer local.Close()

	info, err := local.Lstat(name)
	if err != nil {
		return nil, nil, nil
	}
	if !info.Mode().IsRegular() {
		return nil, info, errors.New("is not a regular file")
	}
	text, err := local.ReadFile(name, limit)
	if errors.Is(err, taskfs.ErrTooLarge) {
		return nil, info, fmt.Errorf("has more than %d bytes", limit)
	}
	return text, info, err
}

// unchanged reports whether a and b describe the same file with the same modification time and size.
func unchanged(a, b fs.FileInfo) bool {
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size()
}
