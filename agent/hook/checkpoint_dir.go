package hook

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/shell"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// checkpointPoll is the pause between looks at the checkpoint directory, and between retries.
	checkpointPoll = 500 * time.Millisecond
	// lastSavePatience is how long the last files are retried once the allocation has been asked to stop.
	lastSavePatience = 5 * time.Minute
	// lastSaveLimit ends the last save of such an allocation, even if it makes progress.
	lastSaveLimit = time.Hour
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
// run. A helper does the work. The hook does nothing unless the task is its group's CheckpointTask.
type checkpointDirHook struct {
	base
	stored   string       // ID of the newest checkpoint that the task's status shows
	reported atomic.Value // the last warning, which is not repeated
}

func newCheckpointDir(b base) Hook {
	h := &checkpointDirHook{base: b}
	h.reader.start = h.startReader
	return h
}

func (h *checkpointDirHook) applies() bool { return hasCheckpointDir(h.task.Spec()) }

func hasCheckpointDir(spec Spec) bool {
	t := spec.Group.CheckpointTask()
	return t != nil && t.Name == spec.Task.Name
}

// startReader starts a helper with the task's rights to the directory, and hands the directory over.
func (h *checkpointDirHook) startReader(ctx context.Context) (*helper.Helper, error) {
	spec := h.task.Spec()
	path := h.task.Dir().Checkpoints()
	o := helper.Options{
		Namespace: spec.Alloc.Namespace, AnyOwner: spec.Sandbox().AnyOwner(), Store: h.store(), Notice: h.notice,
	}
	if !o.AnyOwner { // such a task cannot give its directory away
		info, err := os.Lstat(path)
		if err != nil {
			return nil, err
		}
		stat := info.Sys().(*syscall.Stat_t)
		o.UID, o.GID = int(stat.Uid), int(stat.Gid)
	}

	reader, err := h.node.Helpers.Start(o)
	if err != nil {
		return nil, err
	}
	helper.SaveState.Handle(reader.Conn, func(_ context.Context, state json.RawMessage) (helper.None, error) {
		h.task.SaveState(h.name, state)
		return helper.None{}, nil
	})
	if err := h.handOver(ctx, reader, spec, path); err != nil {
		reader.Close()
		return nil, err
	}
	return reader, nil
}

func (h *checkpointDirHook) handOver(ctx context.Context, reader *helper.Helper, spec Spec, path string) (err error) {
	dir := helper.WorkDir{
		MaxBytes: spec.Group.DiskLimit(), State: h.task.LoadState(h.name),
		Scratch: spec.Group.Scratch(), ResumeIf: spec.Group.Meta[cluster.MetaResumeIf],
	}
	_, dir.Rank, dir.Ranks = cluster.CheckpointKeyOf(spec.Alloc, spec.Group)
	if dir.Attached, err = reader.OpenDir(path); err != nil {
		return err
	}
	defer dir.Close()

	if w := spec.Group.Workspace; w != nil {
		dir.Code = w.Code
		dir.Resume = w.Resume
		dir.Links, _ = linksOf(spec)
		if err := os.MkdirAll(h.task.PrivateDir(), 0o700); err != nil {
			return err
		}
		seed, err := os.OpenFile(filepath.Join(h.task.PrivateDir(), "seed.json"), os.O_RDWR|os.O_CREATE, 0o600)
		if err != nil {
			return err
		}
		dir.Files = append(dir.Files, seed)
	}
	_, err = helper.OpenWorkDir.Call(ctx, reader.Conn, dir)
	return err
}

func (h *checkpointDirHook) notice(m helper.Message) {
	if m.Warning {
		h.warn(m.Text)
	} else {
		h.task.Emit(driver.MessageEvent(driver.EventCheckpoint, m.Text))
	}
}

func (h *checkpointDirHook) warn(text string) {
	if previous := h.reported.Swap(text); previous != text {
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
	to := helper.Ownership{Perm: c.DirPerm()}
	to.UID, to.GID = c.Owner.IDs()
	if err := c.Dir.BuildCheckpoints(to.Perm, c.Owner, c.Group); err != nil {
		return fmt.Errorf("create the checkpoint directory: %w", err)
	}
	if _, err := h.reader.get(ctx); err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", err)
	}
	if !c.Sandbox.OnHost {
		c.Mounts = append(c.Mounts, driver.Mount{Source: path, Target: driver.MountCheckpoints, SELinuxLabel: "z"})
	}

	ended := 0
	for pause := checkpointPoll; ; pause = min(pause*5/4, maxCheckpointRetry) {
		saved, err := ask(ctx, h.reader, helper.Restore, to)
		if errors.Is(err, helper.ErrEnded) {
			ended++
		}
		switch {
		case err == nil:
			h.addResumeArgs(c, saved)
			h.show(saved)
			return nil
		case saved.HostFault, ended == helperAttempts:
			return retryable(driver.EventSetupFailure, "setup_error", fmt.Errorf("cannot restore the checkpoints: %w", err))
		case isPermanent(err):
			return fmt.Errorf("cannot restore the checkpoints: %w", err)
		case ctx.Err() == nil:
			h.warn(fmt.Sprintf("Waiting to restore the checkpoints: %v", err))
		}
		if !sleep.For(ctx, pause) {
			return ctx.Err()
		}
	}
}

// addResumeArgs extends the task's command if there is something to resume from. An event states the outcome, because
// only the script can tell whether it continues its work.
func (h *checkpointDirHook) addResumeArgs(c *driver.Config, restored helper.Saved) {
	g := h.task.Spec().Group
	args := g.ResumeArgs()
	say := func(text string) { h.task.Emit(driver.MessageEvent(driver.EventCheckpoint, text)) }

	switch path := restored.ResumePath; {
	case args != nil && path != "":
		if g.Workspace == nil { // otherwise it is the working directory, whose path is not final yet
			path = h.taskPath(path)
		}
		for _, word := range args {
			c.ExtraArgs = append(c.ExtraArgs, strings.ReplaceAll(word, cluster.CheckpointPlaceholder, path))
		}
		say(fmt.Sprintf("Files were restored, so these arguments are added: %.300s", strings.Join(c.ExtraArgs, " ")))
	case args != nil && restored.Checkpoint != nil:
		say("The restored files hold no checkpoint, so no arguments are added; see --resume-if")
	case path != "" && g.Workspace != nil && runsScript(c.Task):
		say("Files were restored, and the command starts unchanged. If it loads them only with a flag, use --resume-args")
	}
}

// runsScript reports whether a task runs a user's command, and not a batch worker or `rxvision job shell`.
func runsScript(t *cluster.Task) bool {
	var config struct {
		Command string
		Args    []string
	}
	_ = json.Unmarshal(t.Config, &config) // a shell's config always has this form
	return !t.RunsBatch() && !shell.IsShell(append([]string{config.Command}, config.Args...))
}

// isPermanent reports whether another attempt to move a task's files would fail too.
func isPermanent(err error) bool {
	code := cluster.CodeOf(err)
	return code == cluster.CodeInvalid || code == cluster.CodeForbidden || errors.Is(err, fs.ErrNotExist)
}

// show puts a checkpoint in the task's status. The next run starts from it.
func (h *checkpointDirHook) show(saved helper.Saved) {
	h.stored = saved.HeadID
	if c := saved.Checkpoint; c != nil && c.Path != "" {
		c.Path = h.taskPath(c.Path)
	}
	h.task.SetCheckpoint(saved.Checkpoint)
}

// showNew is like show, but only for a state that has been stored since.
func (h *checkpointDirHook) showNew(saved helper.Saved) {
	if saved.HeadID != "" && saved.HeadID != h.stored {
		h.reported.Store("")
		h.activity.note()
		h.show(saved)
	}
}

// taskPath returns the path at which the task sees a file of the directory.
func (h *checkpointDirHook) taskPath(name string) string {
	return filepath.Join(h.task.Dir().CheckpointsFor(h.task.Spec().Sandbox()), name)
}

func (h *checkpointDirHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	if !h.applies() {
		return
	}
	retries := checkpointBackoff()
	for pause := checkpointPoll; sleep.For(ctx, pause); {
		start := time.Now()
		saved, err := ask(ctx, h.reader, helper.Sync, h.announcement())
		h.showNew(saved)
		switch {
		case ctx.Err() != nil:
		case cluster.CodeOf(err) == cluster.CodeForbidden:
			err = fmt.Errorf("stopping, because no checkpoint of this allocation can be stored any more: %w", err)
			h.task.Fail(cluster.CauseNodeLost, driver.FailureEvent(driver.EventCheckpoint, "checkpoint_error", err))
			return
		case err != nil:
			h.warn(fmt.Sprintf("Cannot store the checkpoint directory; retrying: %v", err))
			pause = nextPause(retries, err)
		default: // a directory with many files must not keep the node busy
			retries.Reset()
			pause = min(max(checkpointPoll, time.Since(start)), 2*time.Second)
		}
	}
}

// awaitPause delays a signal until the task's writes have settled, for at most the given time. A task without a handler
// dies of the signal, and its last save is good only if it is known to be over by then.
func (b base) awaitPause(ctx context.Context, limit time.Duration) {
	if spec := b.task.Spec(); !hasCheckpointDir(spec) || spec.Urgent {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, min(limit, maxSignalDelay))
	defer cancel()
	_, _ = ask(ctx, b.reader, helper.AwaitPause, helper.None{}) // the signal follows either way
}

// BeforeKill delays a restart, or a stop together with the agent. At other stops, noticeHook has done so.
func (h *checkpointDirHook) BeforeKill(ctx context.Context) {
	if !h.task.Spec().Alloc.ServerTerminal() {
		h.awaitPause(ctx, maxSignalDelay)
	}
}

func checkpointBackoff() *sleep.Pauses { return sleep.Backoff(2*checkpointPoll, maxCheckpointRetry) }

func nextPause(retries *sleep.Pauses, err error) time.Duration {
	if cluster.CodeOf(err) == cluster.CodeTooLarge {
		return overLimitRetry
	}
	return retries.Next()
}

// SaveWork stores the directory as the task has left it. It retries until that succeeds, unless the allocation has been
// asked to stop. A task that has succeeded fails if its files cannot be stored.
func (h *checkpointDirHook) SaveWork(ctx context.Context, status driver.Exit, stopping func() bool) error {
	if !h.applies() {
		return nil
	}
	exit := exitOf(status, stopping() || status.Shutdown)
	if program, ok := h.programExit(status); ok {
		exit = exitOf(program, true)
	}
	exit.At = status.Finished
	exit.Synced = status.Synced
	exit.Announcement = h.announcement()

	saving, cancel := limitAfterStop(ctx, stopping)
	defer cancel()
	saved, err := h.finish(saving, exit, stopping)
	if err == nil || ctx.Err() != nil {
		return ctx.Err()
	}

	cause := cluster.CauseLimit
	switch {
	case cluster.CodeOf(err) == cluster.CodeForbidden:
		cause = cluster.CauseNodeLost
	case saved.HostFault:
		cause = cluster.CauseHost
	}
	if saved.Partial {
		err = fmt.Errorf("%w. It remains on the node for a week, and the other files are stored", err)
	} else {
		err = fmt.Errorf("%s, and remains on the node for a week: %w", cluster.ReasonNotStored.Text(), err)
	}

	event := driver.FailureEvent(driver.EventCheckpoint, "checkpoint_error", err)
	if !saved.Partial {
		event.Details[cluster.DetailReason] = string(cluster.ReasonNotStored)
	}
	if *saved.Succeeded {
		h.task.FailExit(cause, event)
	} else {
		h.task.Emit(event)
	}
	return ErrNotSaved
}

// limitAfterStop returns a context that ends lastSaveLimit after stopping first reports true.
func limitAfterStop(ctx context.Context, stopping func() bool) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	var timer sync.WaitGroup
	timer.Go(func() {
		for !stopping() {
			if !sleep.For(ctx, time.Second) {
				return
			}
		}
		if sleep.For(ctx, lastSaveLimit) {
			cancel(fmt.Errorf("the upload has not finished %v after the stop", lastSaveLimit))
		}
	})
	return ctx, func() {
		cancel(nil)
		timer.Wait()
	}
}

// finish stores the last files, with retries. The result always has Succeeded. That may differ from exit, because an
// earlier agent may have seen the exit before the request to stop.
func (h *checkpointDirHook) finish(ctx context.Context, exit helper.Exit, stopping func() bool) (helper.Saved, error) {
	succeeded := &exit.Succeeded
	var deadline time.Time
	ended := 0
	for retries := checkpointBackoff(); ; {
		start := time.Now()
		saved, err := ask(ctx, h.reader, helper.Finish, exit)
		h.showNew(saved)
		succeeded = cmp.Or(saved.Succeeded, succeeded)
		saved.Succeeded = succeeded
		if err == nil || isPermanent(err) || ctx.Err() != nil {
			return saved, err
		}

		failingSince := time.Now()
		if errors.Is(err, helper.ErrEnded) {
			ended++
			failingSince = start // it may have stalled
		}
		if deadline.IsZero() && stopping() {
			deadline = failingSince.Add(lastSavePatience)
		}
		late := !deadline.IsZero() && time.Now().After(deadline)
		if late || ended == helperAttempts {
			return saved, err
		}

		h.warn(fmt.Sprintf("The task has exited, and waits until its checkpoint directory is stored: %v", err))
		if !sleep.For(ctx, nextPause(retries, err)) {
			return saved, context.Cause(ctx)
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

// exitOf classifies an exit. A rank may hear of a stop from its peers before its own agent does.
func exitOf(status driver.Exit, asked bool) helper.Exit {
	switch {
	case status.Signal != 0, status.Lost, status.OOMKilled && status.Code != 0:
		return helper.Exit{}
	case asked && status.Code <= 128, status.Code == exitTerminated: // shells report other signals as higher codes
		return helper.Exit{Stopped: true}
	}
	return helper.Exit{Succeeded: status.Code == 0}
}

// announcement returns rx_checkpoint.json, for the helper to parse.
func (h *checkpointDirHook) announcement() (a helper.Announcement) {
	text, info, err := readAnnouncement(h.task.Dir())
	if err != nil {
		h.warn(fmt.Sprintf("%s %v", checkpointFile, err))
	} else if info != nil {
		a.Data = text
		a.Modified = info.ModTime()
	}
	a.Dirs = []string{h.taskPath(""), driver.MountWorkDir}
	return a
}

func (h *checkpointDirHook) AfterExit() { h.reader.close() }

func (h *checkpointDirHook) Close(bool) { h.reader.close() }
