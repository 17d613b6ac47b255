package hook

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// A task announces a checkpoint by writing a file like this to its NOMAD_TASK_DIR:
//
//	{"step": 1200, "path": "/data/ckpt/1200", "time": "2026-01-02T15:04:05Z"}
//
// The time defaults to the file's modification time.
const (
	checkpointFile     = "rx_checkpoint.json"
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
	c, info, err := readAnnouncement(h.task.Dir(), h.seen)
	h.seen = info
	switch {
	case err != nil && info != nil:
		err = fmt.Errorf("%s %w", checkpointFile, err)
		h.task.Emit(driver.FailureEvent(driver.EventCheckpoint, "checkpoint_error", err))
	case c != nil:
		h.activity.note()
		h.task.SetCheckpoint(c)
	}
}

// readAnnouncement is like readCheckpoint for a task's directory.
func readAnnouncement(dir driver.Dir, seen fs.FileInfo) (*cluster.Checkpoint, fs.FileInfo, error) {
	local, err := dir.Open(dir.Local())
	if err != nil {
		return nil, nil, err // the directory does not exist yet, or the task removed it
	}
	defer local.Close()
	return readCheckpoint(local, seen)
}

// readCheckpoint reads the task's checkpoint file. It returns a nil checkpoint if the file is missing or unchanged
// since the previous read, which the "seen" argument describes.
func readCheckpoint(local *taskfs.Dir, seen fs.FileInfo) (*cluster.Checkpoint, fs.FileInfo, error) {
	info, err := local.Lstat(checkpointFile)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil, nil
	case err != nil:
		return nil, nil, err
	case seen != nil && unchanged(seen, info):
		return nil, seen, nil
	case !info.Mode().IsRegular():
		return nil, info, errors.New("is not a regular file")
	}
	b, err := local.ReadFile(checkpointFile, maxCheckpointBytes)
	if errors.Is(err, taskfs.ErrTooLarge) {
		return nil, info, fmt.Errorf("has more than %d bytes", maxCheckpointBytes)
	}
	if err != nil {
		return nil, info, err
	}
	c, err := parseCheckpoint(b)
	if c != nil && c.Time == 0 {
		c.Time = cluster.TimeOf(info.ModTime())
	}
	return c, info, err
}

// unchanged reports whether a and b describe the same file with the same modification time and size.
func unchanged(a, b fs.FileInfo) bool {
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size()
}

func parseCheckpoint(b []byte) (*cluster.Checkpoint, error) {
	var parsed struct {
		Step *int64     `json:"step"`
		Time *time.Time `json:"time"`
		Path string     `json:"path"`
	}
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	err := d.Decode(&parsed)
	if kind := (*json.UnmarshalTypeError)(nil); errors.As(err, &kind) { // the default message mentions Go types
		err = fmt.Errorf("%s must not be a JSON %s", cmp.Or(kind.Field, "the top-level value"), kind.Value)
	}
	switch {
	case err != nil:
		return nil, fmt.Errorf(`must look like {"step": 1200, "time": "2006-01-02T15:04:05Z", "path": "/data/1200"}: %w`,
			err)
	case parsed.Step == nil || *parsed.Step < 0:
		return nil, errors.New("must have a non-negative step")
	case len(parsed.Path) > cluster.MaxCheckpointPath:
		return nil, fmt.Errorf("has a path of %d bytes; at most %d are allowed",
			len(parsed.Path), cluster.MaxCheckpointPath)
	}
	c := &cluster.Checkpoint{Step: *parsed.Step, Path: parsed.Path}
	if parsed.Time != nil {
		c.Time = cluster.TimeOf(*parsed.Time)
	}
	return c, nil
}
