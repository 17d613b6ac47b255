// Package hook implements everything that happens around a task's process, as an ordered list of hooks. Each hook is
// one type in one file and has its own persisted state. The list is in hooks.go; agent/DESIGN.md shows how to add to
// it.
package hook

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
)

// hooks lists all hooks in order. AfterExit and Close run from bottom to top; the other steps run from top to bottom.
// A hook's state is stored under its name, so names must not change.
var hooks = []entry{
	{"dirs", newDirs},
	{"checkpoint_dir", newCheckpointDir},
	{"work_dir", newWorkDir},
	{"checkpoint", newCheckpoint},
	{"env", newEnv},
	{"progress", newProgress},
	{"model", newModel},
	{"program_files", newProgramFiles},
	{"cores", newCores},
	{"mesh", newMesh},
	{"identity", newIdentity},
	{"consultoken", newConsulToken},
	{"taskapi", newTaskAPI},
	{"sources", newSourcesHook},
	{"vault", newVault},
	{"secrets", newSecrets},
	{"payload", newPayload},
	{"artifacts", newArtifacts},
	{"templates", newTemplates},
	{"package_index", newPackageIndex},
	{"python", newPython},
	{"data", newData},
	{"git", newGit},
	{"guest", newGuest},
	{"unstored", newUnstored},
	{"hub_cache", newHubCache},
	{"egress", newEgress},
	{"mlflow", newMLflow},
	{"volumes", newVolumes},
	{"csi_plugin", newCSIPlugin},
	{"devices", newDevices},
	{"certificate", newCertificate},
	{"probe", newProbe},
	{"proxy", newProxy},
	{"program", newProgram},
	{"watchdog", newWatchdog},
	{"usage", newUsage},
	{"notice", newNotice},
}

// An entry pairs a hook's name with its constructor. Each agent process calls the constructor once per task, and the
// constructor must not block. After an agent restart, the hooks of all restored tasks are constructed before any Hook
// method is called.
type entry struct {
	name   string
	create func(base) Hook
}

// A Hook handles one aspect of a task's lifecycle. Its methods are called steps. Embed the base type and override the
// steps you need.
//
// The agent can die at any point, so every step must be safe to repeat. Drain and AfterDrain may run concurrently
// with any other step, and BeforeKill runs concurrently with WhileRunning. The remaining steps never overlap.
type Hook interface {
	// Open runs first, once per agent process, unless the task has already finished. It resumes background work that a
	// previous agent began, and must not block.
	Open()

	// BeforeStart runs before every start and restart, once the task is admitted, and may change c. It does not run for
	// a process that is recovered from a previous agent.
	// An error fails the task permanently unless it was created by retryable().
	BeforeStart(ctx context.Context, c *driver.Config) error

	// WhileRunning runs in its own goroutine once the process has been started or recovered. It must return when ctx is
	// canceled, which happens when the process exits or the agent detaches from the process.
	WhileRunning(ctx context.Context, run driver.Handle)

	// Drain runs when the allocation begins to stop, whether or not the task is running. It returns a deadline for the
	// task to exit on its own, or the zero time if there is no need to wait.
	Drain() time.Time

	// AfterDrain runs once Drain has returned for all tasks of the allocation. Both steps must return promptly, because
	// the allocation cannot react to task exits while they run.
	AfterDrain()

	// BeforeKill runs before the agent stops or restarts the process, ahead of the task's shutdown delay.
	BeforeKill(ctx context.Context)

	// SaveWork runs after the process has exited, before AfterExit, and may take long. It returns ErrNotSaved if it
	// gives up, and another error only if ctx is canceled first. If the agent is shutting down, the next agent then
	// repeats the step. The function stopping reports whether the task has been asked to stop.
	SaveWork(ctx context.Context, exit driver.Exit, stopping func() bool) error

	// AfterExit runs after the process has exited, even if no agent was running at the time, and before the exit
	// is reported. It also runs after a start that failed or was skipped.
	AfterExit()

	// Close runs last, once per agent process, and must stop the hook's goroutines. If finished is false, the agent is
	// shutting down and the next agent takes over the task.
	Close(finished bool)
}

// A Chain holds the hooks of one task.
type Chain []Hook

// NewChain creates the hooks for a task.
func NewChain(t Task, node *Services, log *slog.Logger) Chain {
	chain := make(Chain, len(hooks))
	shared := base{
		task: t, node: node, sources: newSources(t, node), activity: new(activity), reader: new(dirHelper), log: log,
	}
	for i, e := range hooks {
		shared.name = e.name
		chain[i] = e.create(shared)
	}
	return chain
}

// Open calls Open on every hook.
func (c Chain) Open() {
	for _, h := range c {
		h.Open()
	}
}

// BeforeStart prepares a start. It stops at the first failure and returns it, or returns nil.
func (c Chain) BeforeStart(ctx context.Context, config *driver.Config) *Failure {
	for _, h := range c {
		err := h.BeforeStart(ctx, config)
		if err == nil {
			continue
		}
		var failure *Failure
		if errors.As(err, &failure) {
			return failure
		}
		return &Failure{Event: driver.FailureEvent(driver.EventSetupFailure, "setup_error", err), Cause: driver.CauseOf(err)}
	}
	return nil
}

// WhileRunning calls each hook's WhileRunning in a goroutine. The returned function cancels the goroutines and waits
// for them.
func (c Chain) WhileRunning(ctx context.Context, run driver.Handle) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for _, h := range c {
		wg.Go(func() { h.WhileRunning(ctx, run) })
	}
	return func() {
		cancel()
		wg.Wait()
	}
}

// Drain calls Drain on every hook and returns the latest deadline.
func (c Chain) Drain() (deadline time.Time) {
	for _, h := range c {
		if until := h.Drain(); until.After(deadline) {
			deadline = until
		}
	}
	return deadline
}

// AfterDrain calls AfterDrain on every hook.
func (c Chain) AfterDrain() {
	for _, h := range c {
		h.AfterDrain()
	}
}

// BeforeKill calls BeforeKill on every hook.
func (c Chain) BeforeKill(ctx context.Context) {
	for _, h := range c {
		h.BeforeKill(ctx)
	}
}

// SaveWork calls SaveWork on every hook, until one fails.
func (c Chain) SaveWork(ctx context.Context, exit driver.Exit, stopping func() bool) error {
	for _, h := range c {
		if err := h.SaveWork(ctx, exit, stopping); err != nil {
			return err
		}
	}
	return nil
}

// AfterExit calls AfterExit on every hook, in reverse order.
func (c Chain) AfterExit() {
	for _, h := range slices.Backward(c) {
		h.AfterExit()
	}
}

// Close calls Close on every hook, in reverse order.
func (c Chain) Close(finished bool) {
	for _, h := range slices.Backward(c) {
		h.Close(finished)
	}
}
