package hook

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

const (
	// checkpointPoll is the pause between looks at the checkpoint directory, and between retries.
	checkpointPoll = 500 * time.Millisecond
	// lastSavePatience is how long the last files are retried once the allocation has been asked to stop.
	lastSavePatience = 5 * time.Minute
	// maxCheckpointRetry limits the pause after an error.
	maxCheckpointRetry = 10 * time.Second
	// overLimitRetry is the pause after an upload that exceeded the namespace's limit. Each leaves garbage behind.
	overLimitRetry = time.Minute
	// maxSignalDelay limits how long a stop waits for a pause in the writes.
	maxSignalDelay = 3 * time.Second
	// exitTerminated is the exit code with which scripts conventionally answer SIGTERM.
	exitTerminated = 128 + int(syscall.SIGTERM)
)

// ErrNotSaved means that a task's files remain only on the node.
var ErrNotSaved = errors.New("the task's files are not stored")

// checkpointDirHook restores the checkpoint directory before each run, and stores states of it during and after the
// run. It does nothing unless the task is its group's CheckpointTask.
type checkpointDirHook struct {
	base
	writer   *checkpoint.Writer // nil until it is needed
	reported string             // the last warning, which is not repeated
	stored   string             // ID of the newest checkpoint that the task's status shows
}

func newCheckpointDir(b base) Hook { return &checkpointDirHook{base: b} }

func (h *checkpointDirHook) applies() bool { return hasCheckpointDir(h.task.Spec()) }

func hasCheckpointDir(spec Spec) bool {
	t := spec.Group.CheckpointTask()
	return t != nil && t.Name == spec.Task.Name
}

func (h *checkpointDirHook) open() (err error) {
	if h.writer != nil {
		h.writer.Path = h.task.Dir().Checkpoints() // workDirHook may have moved it
		return nil
	}
	spec := h.task.Spec()
	c := checkpoint.Config{
		Path: h.task.Dir().Checkpoints(), Servers: h.node.Checkpoints(spec.Alloc.ID),
		MaxBytes: spec.Group.DiskLimit(),
		Settle:   checkpoint.DefaultSettle,
		Save:     func(s checkpoint.State) { h.save(s) },
		Warn:     h.warn,
		Progress: func(text string) { h.task.Emit(driver.MessageEvent(driver.EventCheckpoint, text)) },
	}
	_, c.Rank, c.Ranks = cluster.CheckpointKeyOf(spec.Alloc, spec.Group)
	if w := spec.Group.Workspace; w != nil {
		c.Code = w.Code
		c.Resume = w.Resume
		c.SeedFile = filepath.Join(h.task.PrivateDir(), "seed.json")
		c.Links = map[string]string{}
		for _, d := range w.Data {
			c.Links[d.Name] = driver.DataLink(d.Name)
		}
	}
	h.load(&c.State)
	h.writer, err = checkpoint.NewWriter(c)
	return err
}

func (h *checkpointDirHook) warn(text string) {
	if text != h.reported {
		h.reported = text
		h.log.Warn("problem with a checkpoint", "reason", text)
		h.task.Emit(driver.MessageEvent(driver.EventCheckpoint, text))
	}
}

// BeforeStart restores the directory. It waits for the previous attempt, the servers and the bucket, because a task
// that started without its checkpoint would repeat all its work. It must run before checkpointHook.
func (h *checkpointDirHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	if !h.applies() {
		return nil
	}
	if err := c.Dir.Alloc().LeaveHome(); err != nil { // the previous agent may have ended during a start
		return fmt.Errorf("clean up the working directory: %w", err)
	}
	path := c.Dir.Checkpoints()
	to := tree.Target{Perm: 0o700, UID: c.Owner.UID, GID: c.Owner.GID}
	if c.Sandbox.Image {
		to.Perm = 0o777 // the image may switch to any user; the allocation's directory keeps the host's users out
	}
	if err := c.Dir.BuildCheckpoints(to.Perm, c.Owner, c.Group); err != nil {
		return fmt.Errorf("create the checkpoint directory: %w", err)
	}
	if err := h.open(); err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", err)
	}
	if !c.Sandbox.OnHost {
		c.Mounts = append(c.Mounts, driver.Mount{Source: path, Target: driver.MountCheckpoints, SELinuxLabel: "z"})
	}

	for pause := checkpointPoll; ; pause = min(pause*5/4, maxCheckpointRetry) {
		resumed, err := h.writer.Start(ctx, to)
		_, local := errors.AsType[*fs.PathError](err)
		switch code := cluster.CodeOf(err); {
		case err == nil:
			h.resume(resumed)
			return nil
		case code == cluster.CodeInvalid, code == cluster.CodeForbidden, local:
			return fmt.Errorf("cannot restore the checkpoints: %w", err)
		case ctx.Err() == nil:
			h.warn(fmt.Sprintf("Waiting to restore the checkpoints: %v", err))
		}
		if !sleep.For(ctx, pause) {
			return ctx.Err()
		}
	}
}

// resume records the checkpoint that the next run starts from.
func (h *checkpointDirHook) resume(r *checkpoint.Resumed) {
	h.stored = ""
	if head := h.writer.Set().Head(); head != nil {
		h.stored = head.ID()
	}
	if r == nil {
		h.task.SetCheckpoint(nil)
		return
	}
	h.task.SetCheckpoint(&cluster.Checkpoint{Step: r.Step, Time: r.Written, Path: h.hintPath(r.Path)})
}

// hintPath is like taskPath, but returns "" for a state without a hint.
func (h *checkpointDirHook) hintPath(name string) string {
	if name == "" {
		return ""
	}
	return h.taskPath(name)
}

// taskPath returns the path at which the task sees a file of the directory.
func (h *checkpointDirHook) taskPath(name string) string {
	return filepath.Join(h.task.Dir().CheckpointsFor(h.task.Spec().Sandbox()), name)
}

func (h *checkpointDirHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	if !h.applies() {
		return
	}
	for pause := checkpointPoll; sleep.For(ctx, pause); {
		start := time.Now()
		err := h.use(func(w *checkpoint.Writer) error { return w.Sync(ctx, h.announcement()) })
		switch {
		case ctx.Err() != nil:
		case cluster.CodeOf(err) == cluster.CodeForbidden:
			err = fmt.Errorf("stopping, because no checkpoint of this allocation can be stored any more: %w", err)
			h.task.Fail(driver.FailureEvent(driver.EventCheckpoint, "checkpoint_error", err))
			return
		case err != nil:
			h.warn(fmt.Sprintf("Cannot store the checkpoint directory; retrying: %v", err))
			pause = nextPause(pause, err)
		default: // a directory with many files must not keep the agent busy
			pause = min(max(checkpointPoll, time.Since(start)), 2*time.Second)
		}
	}
}

// awaitPause delays a signal until the task's writes have settled, for at most the given time. A task without a handler
// dies of the signal, and its last save is good only if it is known to be over by then.
func awaitPause(ctx context.Context, task Task, limit time.Duration) {
	if spec := task.Spec(); !hasCheckpointDir(spec) || spec.Urgent {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, min(limit, maxSignalDelay))
	defer cancel()
	if dir, err := taskfs.Open(task.Dir().Checkpoints()); err == nil {
		defer dir.Close()
		checkpoint.AwaitPause(ctx, dir, checkpoint.DefaultSettle)
	}
}

// BeforeKill delays a restart, or a stop together with the agent. At other stops, noticeHook has done so.
func (h *checkpointDirHook) BeforeKill(ctx context.Context) {
	if !h.task.Spec().Alloc.ServerTerminal() {
		awaitPause(ctx, h.task, maxSignalDelay)
	}
}

func nextPause(pause time.Duration, err error) time.Duration {
	if cluster.CodeOf(err) == cluster.CodeTooLarge {
		return overLimitRetry
	}
	return min(2*pause, maxCheckpointRetry)
}

// SaveWork stores the directory as the task has left it. It retries until that succeeds, unless the allocation has been
// asked to stop. A task that has succeeded fails if its files cannot be stored.
func (h *checkpointDirHook) SaveWork(ctx context.Context, status driver.Exit, stopping func() bool) error {
	if !h.applies() {
		return nil
	}
	exit := checkpoint.Exit{Outcome: outcomeOf(status, stopping()), At: status.Finished}
	if program, ok := h.programExit(status); ok {
		exit.Outcome = outcomeOf(program, true)
	}
	var deadline time.Time
	for pause := checkpointPoll; ; {
		err := h.use(func(w *checkpoint.Writer) error { return w.Finish(ctx, h.announcement(), exit) })
		if err == nil || ctx.Err() != nil {
			return ctx.Err()
		}
		if deadline.IsZero() && stopping() {
			deadline = time.Now().Add(lastSavePatience)
		}

		code := cluster.CodeOf(err)
		permanent := code == cluster.CodeForbidden || code == cluster.CodeInvalid || errors.Is(err, os.ErrNotExist)
		late := !deadline.IsZero() && time.Now().After(deadline)
		if permanent || late {
			h.giveUp(exit, err)
			return ErrNotSaved
		}
		h.warn(fmt.Sprintf("The task has exited, and waits until its checkpoint directory is stored: %v", err))
		pause = nextPause(pause, err)
		if !sleep.For(ctx, pause) {
			return ctx.Err()
		}
	}
}

// programExitKey is the name under which a task's state holds a programExit.
const programExitKey = "program_exit"

// programExit describes how the program behind a task's wrapper script ended after the stop notice.
type programExit struct {
	Status syscall.WaitStatus
	At     time.Time
}

// RecordProgramExit returns the function for driver.Notify that tells whether the program could finish its save.
func RecordProgramExit(task Task) func(syscall.WaitStatus) {
	return func(status syscall.WaitStatus) {
		state, _ := json.Marshal(programExit{status, time.Now()}) // cannot fail
		task.SaveState(programExitKey, state)
	}
}

// programExit returns the exit of the program behind a wrapper, unless the wrapper has gone on with work of its own.
func (h *checkpointDirHook) programExit(wrapper driver.Exit) (program driver.Exit, ok bool) {
	const maxDelay = 5 * time.Second // for the wrapper to die of the signal, on a busy node
	var e programExit
	if json.Unmarshal(h.task.LoadState(programExitKey), &e) != nil {
		return program, false
	}
	if e.Status.Signaled() {
		program.Signal = int(e.Status.Signal())
	}
	program.Code = e.Status.ExitStatus()
	killed := wrapper.Signal != 0 || wrapper.Code > 128
	return program, killed && wrapper.Finished.Sub(e.At).Abs() < maxDelay
}

// outcomeOf classifies an exit. A rank may hear of a stop from its peers before its own agent does.
func outcomeOf(status driver.Exit, asked bool) checkpoint.Outcome {
	switch {
	case status.Signal != 0, status.Lost, status.OOMKilled && status.Code != 0:
		return checkpoint.Failed
	case asked && status.Code <= 128, status.Code == exitTerminated: // shells report other signals as higher codes
		return checkpoint.Stopped
	case status.Code == 0:
		return checkpoint.Succeeded
	}
	return checkpoint.Failed
}

func (h *checkpointDirHook) giveUp(exit checkpoint.Exit, err error) {
	if h.writer != nil && h.writer.State.Exit.Outcome != "" {
		exit = h.writer.State.Exit // an earlier agent may have seen the exit before the request to stop
	}
	err = fmt.Errorf("%s, and remains on the node for a week: %w", cluster.NotStoredText, err)
	event := driver.FailureEvent(driver.EventCheckpoint, "checkpoint_error", err)
	if exit.Outcome == checkpoint.Succeeded {
		h.task.FailExit(event)
		return
	}
	h.task.Emit(event)
}

// use calls the writer, and shows the newest good state in the task's status.
func (h *checkpointDirHook) use(call func(*checkpoint.Writer) error) error {
	if err := h.open(); err != nil {
		return err
	}
	err := call(h.writer)
	if set := h.writer.Set(); set != nil {
		if c := set.Head(); c != nil && c.ID() != h.stored {
			h.stored = c.ID()
			h.reported = ""
			h.activity.note()
			h.task.SetCheckpoint(&cluster.Checkpoint{Step: c.Step, Time: c.Written, Path: h.hintPath(c.Name)})
		}
	}
	return err
}

// announcement returns the checkpoint that rx_checkpoint.json names. Its path may be relative to the directory.
func (h *checkpointDirHook) announcement() (none checkpoint.Announcement) {
	c, info, err := readAnnouncement(h.task.Dir(), nil)
	if err != nil && info != nil && info.Size() > 0 { // an empty file is still being written
		h.warn(fmt.Sprintf("%s %v", checkpointFile, err))
	}
	if c == nil {
		return none
	}
	name := strings.TrimPrefix(filepath.Clean(c.Path), h.taskPath("")+"/")
	if !cluster.ValidCheckpointPath(name) {
		h.warn(fmt.Sprintf("%s names %q, which is not in %s", checkpointFile, c.Path, h.taskPath("")))
		return none
	}
	return checkpoint.Announcement{Path: name, Step: c.Step, At: info.ModTime()}
}

func (h *checkpointDirHook) Close(bool) {
	if h.writer != nil {
		_ = h.writer.Close() // nothing was written through it
		h.writer = nil
	}
}
