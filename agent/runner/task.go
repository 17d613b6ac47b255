package runner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

// MaxKillTimeout limits kill_timeout, the time between a task's kill signal and SIGKILL.
const MaxKillTimeout = 10 * time.Minute

// taskOwner provides the Alloc methods that a task needs. A task accesses its own state through these methods, because
// the allocation stores the state of all its tasks in one record.
type taskOwner interface {
	Dir() driver.AllocDir
	User() int
	spec(name string) hook.Spec
	stopState() stopState
	hostTrouble(ctx context.Context) cluster.Cause
	setUpNetwork(ctx context.Context) (driver.Network, error)
	// flushServices waits briefly until the registered services match the state of the tasks.
	flushServices(ctx context.Context)

	// taskState returns a copy of a task's state.
	taskState(name string) store.Task
	// updateTask changes a task's state, stores it and reports it. The callback runs under the owner's lock.
	updateTask(name string, change func(*store.Task))
	// saveRun stores the identity of a task's process without reporting it.
	saveRun(name string, run driver.State) error
}

// stopState describes whether and why an allocation is stopping.
type stopState struct {
	requested bool
	noDelay   bool            // shutdown delays are skipped
	overLimit bool            // the allocation exceeded its run time, its disk limit or the agent's share
	hurried   context.Context // see Alloc.hurried
	cutOff    bool            // the servers have been unreachable for longer than the disconnect timeout
}

// fails reports whether a task fails by being killed in this state, which means that a limit has cut its work short.
// Sidecars are always killed in the end, and only a deadline or an exceeded disk kills poststop tasks.
func (s stopState) fails(task *cluster.Task) bool {
	if task.Lifecycle.Is(cluster.HookPoststop) {
		return s.hurried != nil && s.hurried.Err() != nil
	}
	return s.overLimit && (task.Lifecycle == nil || task.Lifecycle.Once())
}

// A taskRunner starts, stops and restarts one task, and calls its hooks along the way.
type taskRunner struct {
	env   *environment
	owner taskOwner
	hooks hook.Chain
	name  string
	log   *slog.Logger

	mu     sync.Mutex
	handle driver.Handle // the current process; nil between runs
	stats  usageSample

	noRestart   atomic.Bool // set by DisableRestart
	terminating atomic.Bool // the current run is being stopped
	variables   variables

	turnOnce  sync.Once
	kill      context.Context // canceled when the task must stop
	killNow   context.CancelFunc
	restart   chan restartRequest // requests a restart that bypasses the policy; capacity 1
	unhealthy chan restartRequest // requests a stop that counts as a failure; capacity 1
	turn      chan struct{}       // closed when the lifecycle order allows the task to start
	done      chan struct{}       // closed when the task has finished permanently or the agent has detached
}

// A restartRequest asks for the end of a task's current run.
type restartRequest struct {
	reason string
	group  bool // the other tasks of the group restart too
}

func newTaskRunner(env *environment, owner taskOwner, name string, log *slog.Logger) *taskRunner {
	t := &taskRunner{
		env: env, owner: owner, name: name, log: log.With("task", name),
		restart: make(chan restartRequest, 1), unhealthy: make(chan restartRequest, 1),
		turn: make(chan struct{}), done: make(chan struct{}),
	}
	t.kill, t.killNow = context.WithCancel(context.Background())
	t.variables.path = filepath.Join(t.PrivateDir(), "variables")
	if err := t.variables.load(); err != nil {
		t.log.Warn("cannot read the task's variables; its services may change", "error", err)
	}
	t.hooks = hook.NewChain(t, env.Hooks, t.log)
	return t
}

// state returns a copy of the task's stored state.
func (t *taskRunner) state() store.Task { return t.owner.taskState(t.name) }

// dead reports whether the task has finished permanently.
func (t *taskRunner) dead() bool { return t.state().State.State == cluster.TaskStateDead }

// cutOff reports whether the disconnect timeout has expired and prevents the task from starting. Poststop tasks are
// exempt from the timeout.
func (t *taskRunner) cutOff() bool {
	return t.owner.stopState().cutOff && !t.Spec().Task.Lifecycle.Is(cluster.HookPoststop)
}

// update changes the task's state, then stores and reports it.
func (t *taskRunner) update(change func(l *store.Task)) {
	t.owner.updateTask(t.name, change)
}

// requestKill asks the task to stop, without waiting. The reason argument is an optional event that explains why.
func (t *taskRunner) requestKill(reason *cluster.TaskEvent) {
	t.update(func(l *store.Task) {
		if reason != nil && !l.Stopping && l.State.State != cluster.TaskStateDead {
			addEvent(l.State, reason)
		}
		l.Stopping = true
	})
	t.killNow()
}

// stopCause is the reason why the runner stopped watching a run. A run is one execution of a task, from start to exit.
type stopCause int

const (
	detached  stopCause = iota // the agent is shutting down and the task keeps running
	exited                     // the task exited by itself or never started
	killed                     // a stop was requested
	restarted                  // a restart was requested
	unhealthy                  // a service check failed too often
	suspended                  // the task stops with the agent, and the next agent restarts it
	lost                       // the task vanished while the agent was down, as in a reboot
)

// reasonLost is the restart reason for a lost task. Such a restart bypasses the policy.
const reasonLost = "Task was lost while the agent was down"

// An ending describes how a run, or the attempt to start one, has ended.
type ending struct {
	stop   stopCause
	result outcome
	cause  cluster.Cause
}

// failedStart returns the ending of a run that never started.
func failedStart(result outcome, cause cluster.Cause) ending { return ending{exited, result, cause} }

// exitOf returns the exit of a process, with what an earlier agent has noted about it.
func (t *taskRunner) exitOf(h driver.Handle) driver.Exit {
	exit := h.Exit()
	exit.Shutdown = exit.Shutdown || t.state().LeftGang
	return exit
}

// endingOf classifies the exit of a process, which a previous agent has started if recovered is set.
func (t *taskRunner) endingOf(ctx context.Context, h driver.Handle, stop stopCause, recovered bool) ending {
	exit := t.exitOf(h)
	end := ending{stop, succeeded, cluster.CauseExit}
	if !exit.Success() || stop == unhealthy {
		end.result = retryable
	}
	if stop != exited && !endedByShutdown(h.State(), exit) {
		return end
	}

	spec := t.Spec()
	end.cause = t.causeOfExit(ctx, h.State(), exit)
	vanished := exit.Lost || end.cause == cluster.CauseShutdown
	switch {
	case stop != exited:
		return end
	case spec.Group.Requeues() && end.cause.Requeues(): // another node may be better, and a gang must start together
		end.result = unrecoverable
	case vanished && recovered:
		end.stop = lost
	case vanished:
		end.result = retryable
	case isFinalFailure(spec.Task, exit):
		end.result = unrecoverable
	}
	return end
}

// run runs the task until it has finished permanently or ctx is canceled.
func (t *taskRunner) run(ctx context.Context) {
	defer close(t.done)
	defer t.killNow()
	defer func() { t.hooks.Close(t.dead()) }()
	if !t.dead() {
		t.hooks.Open()
	}
	h, finished := t.recover(ctx)
	for recovered := h != nil; !finished; recovered = false {
		end := ending{stop: exited, result: succeeded}
		if h == nil && !t.awaitTurn(ctx) {
			return // the next agent resumes waiting
		}
		if h == nil && t.kill.Err() == nil && !t.cutOff() {
			if h, end = t.start(ctx); h == nil && (ctx.Err() != nil || t.env.suspend.Err() != nil) {
				return // the next agent starts the task
			}
		}
		var last *cluster.TaskEvent
		if h != nil {
			stop := t.watch(ctx, h)
			if stop == detached {
				return
			}
			end = t.endingOf(ctx, h, stop, recovered)
			last = t.terminated(h.Exit())
			if !t.saveWork(ctx, t.exitOf(h), end.stop, end.result) {
				return // the next agent recovers the exit
			}
			if stop == suspended && t.state().LeftGang {
				return // the next agent stores the rest of its files, and reports the shutdown
			}
		}
		t.env.Hooks.Disk.Account(t.Spec().Alloc.ID).RememberViews()
		t.hooks.AfterExit()
		v := t.conclude(end, last)
		t.variables.remove()
		if h != nil {
			_ = os.Remove(h.State().Identity.StatusFile) // a lost task has no status file
			h = nil
		}
		finished = end.stop == suspended || !v.restart || !t.pause(ctx, v.delay)
	}
}

// saveWork lets the hooks store what a run has left. It returns false if the agent is shutting down and has to leave
// that to the next agent.
func (t *taskRunner) saveWork(ctx context.Context, exit driver.Exit, cause stopCause, result outcome) bool {
	// If the tasks stop with the agent, the servers may be stopping too.
	const suspendPatience = 20 * time.Second
	saving, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.env.suspend, func() { time.AfterFunc(suspendPatience, cancel) })()

	asked := cause != exited && cause != lost
	stopping := func() bool { return asked || t.kill.Err() != nil || t.owner.stopState().requested }
	stopWaiting := func() {}
	if t.isLastRun(cause, result) {
		stopWaiting = t.freeDevicesAfter(slowSave)
	}
	err := t.hooks.SaveWork(saving, exit, stopping)
	stopWaiting()

	if unsaved := err != nil; unsaved != t.state().Unsaved {
		t.update(func(l *store.Task) { l.Unsaved = unsaved })
	}
	if err == nil || errors.Is(err, hook.ErrNotSaved) {
		return true
	}
	return ctx.Err() == nil && cause != exited // a task that has finished is not reported before its files are stored
}

// slowSave is how long a task that has exited keeps its devices while its files are stored.
const slowSave = 3 * time.Second

// isLastRun reports whether a task that has just exited will not be restarted.
func (t *taskRunner) isLastRun(cause stopCause, result outcome) bool {
	if cause != exited {
		return cause == killed
	}
	spec := t.Spec()
	policy := cmp.Or(spec.Task.RestartPolicy, spec.Group.RestartPolicy)
	state := t.state()
	return !decide(policy, restartsAs(spec.Job.Type, spec.Task.Lifecycle), result, &state, time.Now(), 0).restart
}

// freeDevicesAfter lets the servers reassign the task's devices after a delay, unless stop is called first.
func (t *taskRunner) freeDevicesAfter(delay time.Duration) (stop func()) {
	done := make(chan struct{})
	timer := time.AfterFunc(delay, func() {
		defer close(done)
		t.update(func(l *store.Task) { l.Storing = true })
	})
	return func() {
		if !timer.Stop() {
			<-done
		}
	}
}

// terminated returns the event for an exit. A worker that crashes in C code just exits with status 2, so the cause is
// read from the end of its log.
func (t *taskRunner) terminated(exit driver.Exit) *cluster.TaskEvent {
	if t.Spec().Task.Driver != driver.DriverONNX {
		return terminatedEvent("task", exit, "")
	}
	crash := ""
	if exit.Code == goCrash && exit.Signal == 0 {
		if logs, err := t.owner.Dir().OpenLogs(); err == nil {
			crash = crashReason(logs, t.name+".stderr")
			logs.Close()
		}
	}
	return terminatedEvent("worker", exit, crash)
}

// conclude decides whether to restart the task. It stores the decision and the exit event in one write, so an agent
// crash cannot cause the exit to be lost or counted twice.
func (t *taskRunner) conclude(end ending, last *cluster.TaskEvent) (v decision) {
	cause, result := end.stop, end.result
	spec := t.Spec()
	policy := cmp.Or(spec.Task.RestartPolicy, spec.Group.RestartPolicy)
	stop := t.owner.stopState()
	overrun := stop.overLimit
	stopping := t.kill.Err() != nil || t.cutOff() || t.noRestart.Load()
	if stopping || overrun && result != succeeded {
		cause = killed
	}
	if cause == suspended {
		t.update(func(l *store.Task) {
			l.Run = nil
			l.State.State = cluster.TaskStatePending
			addEvent(l.State, last)
		})
		return v
	}
	now := time.Now()
	random := rand.Float64()
	requeues := spec.Group.Requeues() && !overrun
	t.update(func(l *store.Task) {
		s := l.State
		l.Run = nil
		if last != nil {
			addEvent(s, last)
		}
		switch cause {
		case killed:
			addEvent(s, driver.NewEvent(driver.EventKilled, "Task successfully killed"))
			v.failed = l.Failing || stop.fails(spec.Task)
		case restarted:
			v = decision{restart: true}
		case lost:
			v = decision{restart: true, reason: reasonLost}
		default:
			v = decide(policy, restartsAs(spec.Job.Type, spec.Task.Lifecycle), result, l, now, random)
		}
		if v.restart {
			s.State = cluster.TaskStatePending
			s.LastRestart = cluster.TimeOf(now)
			s.Restarts++
			addEvent(s, restartingEvent(v))
			return
		}
		s.State = cluster.TaskStateDead
		s.Failed = v.failed
		s.FinishedAt = cluster.TimeOf(now)
		if last != nil {
			s.FinishedAt = cluster.Time(last.Time)
		}
		if !l.Failing {
			l.Cause = end.cause
		}
		if v.reason != "" {
			addEvent(s, notRestartingEvent(v))
		}
		if requeues && v.failed && l.Cause.Requeues() {
			explainRequeue(l, spec.Alloc)
		}
	})
	if v.restart {
		t.env.Restarts.Inc()
	}
	return v
}

// awaitTurn waits until the task may start or must stop. It returns false if the agent is shutting down.
func (t *taskRunner) awaitTurn(ctx context.Context) bool {
	select {
	case <-t.turn:
	case <-t.kill.Done():
	case <-t.env.suspend.Done():
		return false
	case <-ctx.Done():
		return false
	}
	return true
}

// pause waits for the restart delay, or until a stop or restart is requested. It returns false if the agent is
// shutting down.
func (t *taskRunner) pause(ctx context.Context, delay time.Duration) bool {
	timer := time.NewTimer(delay)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-t.restart:
	case <-t.kill.Done():
	case <-t.env.suspend.Done():
		return false
	case <-ctx.Done():
		return false
	}
	return true
}

// recover reattaches to the process that a previous agent started, if any. The finished result is true if the task has
// finished permanently or the agent is shutting down.
func (t *taskRunner) recover(ctx context.Context) (h driver.Handle, finished bool) {
	stored := t.state()
	if stored.Stopping {
		t.killNow()
	}
	if stored.State.State == cluster.TaskStateDead {
		return nil, true
	}
	run := stored.Run
	if run == nil {
		return nil, false
	}
	drv, err := t.env.Drivers.Get(run.Driver)
	if err == nil {
		h, err = drv.Recover(ctx, *run)
	}
	switch {
	case err == nil:
		t.log.Info("task recovered", "pid", h.State().Identity.TaskPID)
		t.started(h)
		if leaving, group := stored.State.Leaving(); leaving && !stored.Stopping {
			t.requestRestart(restartRequest{"The agent restarted during the task's shutdown_delay", group})
		}
		return h, false
	case ctx.Err() != nil: // the next agent tries again
		return nil, true
	case errors.Is(err, driver.ErrNotStarted):
		t.update(func(l *store.Task) { l.Run = nil })
	default:
		t.log.Error("cannot recover a task from the previous agent", "error", err)
		t.update(func(l *store.Task) {
			l.Run = nil
			l.Serving = nil
			l.Ready = 0
			addEvent(l.State, driver.FailureEvent(driver.EventDriverFailure, "driver_error",
				fmt.Errorf("failed to recover task: %w", err)))
		})
	}
	return nil, false
}

// start prepares and starts a run. On failure, it emits an event and returns a nil Handle with the kind of failure.
func (t *taskRunner) start(ctx context.Context) (driver.Handle, ending) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.env.suspend, cancel)()
	defer context.AfterFunc(t.kill, cancel)() // a download must not delay stopping the task
	if t.state().Storing {
		err := errors.New("the task cannot run again in this allocation, because it has given up its devices")
		t.Emit(driver.FailureEvent(driver.EventSetupFailure, "setup_error", err))
		return nil, failedStart(unrecoverable, cluster.CauseSetup)
	}

	spec := t.Spec()
	drv, err := t.env.Drivers.Get(spec.Task.Driver)
	if err != nil {
		t.Emit(driver.FailureEvent(driver.EventDriverFailure, "driver_error", err))
		return nil, failedStart(unrecoverable, cluster.CauseSetup)
	}
	sandbox, owner, err := t.env.Drivers.Admit(spec.Alloc.Namespace, spec.Group, spec.Task, t.owner.User())
	if err != nil {
		t.Emit(driver.FailureEvent(driver.EventSetupFailure, "setup_error", err))
		t.log.Warn("task is not admitted", "error", err)
		return nil, failedStart(unrecoverable, cluster.CauseInvalid)
	}

	network, err := t.owner.setUpNetwork(ctx)
	if err != nil {
		t.Emit(driver.FailureEvent(driver.EventSetupFailure, "setup_error", err))
		return nil, failedStart(retryable, cluster.CauseSetup)
	}
	spec.Alloc = t.Spec().Alloc // now with its network; the task stays the one that was admitted
	statusDir := t.env.statusDir(spec.Alloc.ID)
	if err := os.MkdirAll(statusDir, 0o700); err != nil {
		t.Emit(driver.FailureEvent(driver.EventDriverFailure, "driver_error", err))
		return nil, failedStart(retryable, cluster.CauseSetup)
	}
	c := &driver.Config{
		Job:         spec.Job,
		Alloc:       spec.Alloc,
		Task:        spec.Task,
		Dir:         t.Dir(),
		Sandbox:     sandbox,
		Owner:       owner,
		Group:       t.owner.User(),
		Private:     t.PrivateDir(),
		Network:     network,
		StatusFile:  filepath.Join(statusDir, t.name+"."+uuid.NewString()[:8]),
		Save:        func(s driver.State) error { return t.owner.saveRun(t.name, s) },
		CPUFallback: spec.Job.CPUFallback(spec.Group),
	}
	c.Notice = func(text string) { t.Emit(c.Env.Redact(driver.MessageEvent(driver.EventDriver, text))) }
	if failure := t.hooks.BeforeStart(ctx, c); failure != nil {
		if ctx.Err() != nil { // the hook was interrupted
			return nil, failedStart(retryable, cluster.CauseStop)
		}
		t.Emit(c.Env.Redact(failure.Event))
		t.log.Warn("task did not start", "error", failure)
		if failure.Retryable {
			return nil, failedStart(retryable, failure.Cause)
		}
		return nil, failedStart(unrecoverable, failure.Cause)
	}
	if !t.state().Prepared {
		t.update(func(l *store.Task) { l.Prepared = true })
	}
	if err := t.variables.save(c.Env.List()); err != nil {
		t.log.Warn("cannot save the task's variables; its services may change if the agent restarts", "error", err)
	}
	h, err := drv.Start(ctx, c)
	if err != nil {
		event := c.Env.Redact(driver.FailureEvent(driver.EventDriverFailure, "driver_error", err))
		t.log.Warn("task did not start", "error", event.Message)
		t.update(func(l *store.Task) {
			l.Run = nil
			addEvent(l.State, event)
		})
		if driver.Transient(err) {
			return nil, failedStart(retryable, driver.CauseOf(err))
		}
		return nil, failedStart(unrecoverable, driver.CauseOf(err))
	}
	t.started(h)
	return h, ending{}
}

// started records that the task is running.
func (t *taskRunner) started(h driver.Handle) {
	t.mu.Lock()
	t.handle = h
	t.stats = usageSample{}
	t.mu.Unlock()
	s := h.State()
	t.update(func(l *store.Task) {
		l.Run = &s
		l.State.Network = s.Network()
		t.terminating.Store(false)
		// Record the start, unless a previous agent has already done so.
		if l.State.State != cluster.TaskStateRunning {
			l.State.State, l.State.StartedAt = cluster.TaskStateRunning, cluster.TimeOf(time.Now())
			addEvent(l.State, driver.NewEvent(driver.EventStarted, "Task started by client"))
		}
	})
}

// watch waits for the process to exit, stopping it on request. If the returned cause is "detached", the process may
// still be running.
func (t *taskRunner) watch(ctx context.Context, h driver.Handle) (cause stopCause) {
	defer h.Detach()
	stopHooks := t.hooks.WhileRunning(ctx, h)
	defer stopHooks()
	select {
	case <-t.unhealthy: // discard a failure from the previous run
	default:
	}
	var request restartRequest
	select {
	case <-h.Done():
		cause = exited
	case <-ctx.Done():
		return detached
	case <-t.kill.Done():
		cause = killed
	case <-t.env.suspend.Done():
		cause = suspended
		if g := t.Spec().Group; g.Requeues() && g.Gang != nil && g.Count > 1 { // it cannot restart alone
			t.update(func(l *store.Task) { l.LeftGang = true })
		}
	case request = <-t.restart:
		cause = restarted
	case request = <-t.unhealthy:
		cause = unhealthy
	}
	if cause == restarted || cause == unhealthy {
		t.Emit(driver.NewEvent(driver.EventRestartSignal, request.reason, "restart_reason", request.reason))
	}
	if cause != exited && !t.terminate(ctx, h, cause, request.group) {
		return detached
	}
	t.log.Info("task exited", "exit", h.Exit().String())
	t.mu.Lock()
	t.handle = nil
	t.mu.Unlock()
	return cause
}

// notifySuspended lets a task that stops with the agent save its work, as it could at any other stop.
func (t *taskRunner) notifySuspended(ctx context.Context, h driver.Handle) {
	spec := t.Spec()
	if !spec.Group.SavesOnStop() || spec.Task.Lifecycle != nil || spec.Task.Server != nil {
		return
	}
	grace := min(spec.Group.PreemptGrace(), MaxKillTimeout)
	t.Emit(driver.MessageEvent(driver.EventSignaling,
		fmt.Sprintf("The agent is shutting down: the task may save its work for %s", grace)))

	saving, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	sig, err := driver.NoticeSignal(spec.Group, spec.Task)
	if err == nil {
		err = driver.Notify(saving, h, sig, hook.RecordProgramExit(t))
	}
	if err != nil && !errors.Is(err, os.ErrProcessDone) {
		t.log.Warn("cannot send the stop notice", "error", err)
	}
	select {
	case <-h.Done():
	case <-saving.Done():
	}
}

// terminate stops the process. It removes the task's services, runs the hooks, waits for the shutdown delay, sends the
// kill signal, and sends SIGKILL after the kill timeout. It returns false if ctx is canceled first.
func (t *taskRunner) terminate(ctx context.Context, h driver.Handle, cause stopCause, groupRestarts bool) bool {
	t.terminating.Store(true)
	hurried := t.owner.stopState().hurried
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(hurried, cancel)()

	delay := t.announceDelay(cause, groupRestarts)
	t.owner.flushServices(waiting)
	t.beforeKill(waiting, cause)
	if ctx.Err() != nil || !t.awaitDelay(ctx, h, delay) {
		return ctx.Err() == nil
	}
	if cause == suspended {
		t.notifySuspended(waiting, h)
	}
	if ctx.Err() != nil {
		return false
	}

	spec := t.Spec().Task
	sig, err := driver.StopSignal(spec, h.State())
	if err != nil {
		t.log.Warn("invalid kill_signal; using SIGTERM", "error", err)
		sig = syscall.SIGTERM
	}
	grace := killGrace(spec)
	if hurried.Err() != nil {
		grace = min(grace, cluster.DefaultKillTimeout)
	}
	switch cause {
	case killed:
		t.Emit(killingEvent(sig, grace, ""))
	case suspended:
		t.Emit(killingEvent(sig, grace, "The agent is shutting down; the task will restart with the agent"))
	}
	// If the agent shuts down in the meantime, detach. The next agent finishes stopping the task.
	release := context.AfterFunc(ctx, h.Detach)
	defer release()

	// The stop may also become urgent during the grace period.
	var watching sync.WaitGroup
	defer watching.Wait()
	patient, kill := context.WithCancel(context.WithoutCancel(ctx))
	defer kill()
	watching.Go(func() {
		select {
		case <-hurried.Done():
			sleep.For(patient, cluster.DefaultKillTimeout)
			kill()
		case <-patient.Done():
		}
	})

	for {
		err := h.Stop(patient, sig, grace)
		if err == nil {
			return true
		}
		if ctx.Err() != nil {
			return false
		}
		t.log.Error("cannot stop task; retrying", "error", err)
		t.Emit(driver.FailureEvent(driver.EventKilling, "kill_error", err))
		select {
		case <-time.After(time.Second):
		case <-h.Done():
		case <-ctx.Done():
			return false
		}
	}
}

// killGrace returns the time between a task's kill signal and SIGKILL.
func killGrace(spec *cluster.Task) time.Duration {
	if spec.KillTimeout <= 0 {
		return cluster.DefaultKillTimeout
	}
	return min(spec.KillTimeout, MaxKillTimeout)
}

// Running returns the current process, or nil.
func (t *taskRunner) Running() driver.Handle {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.handle
}

// requestRestart asks the task to restart now. It returns false if the task is not running.
func (t *taskRunner) requestRestart(request restartRequest) bool {
	select {
	case <-t.done:
		return false
	default:
	}
	if t.Running() == nil {
		return false
	}
	select {
	case t.restart <- request:
	default: // a restart is already pending
	}
	return true
}

// restartUnhealthy stops the current run and counts it as a failure. The restart policy decides what happens next.
func (t *taskRunner) restartUnhealthy(request restartRequest) {
	if t.Running() == nil {
		return
	}
	select {
	case t.unhealthy <- request:
	default: // a restart is already pending
	}
}

// signal sends the named signal to the running task.
func (t *taskRunner) signal(name string) error {
	h := t.Running()
	if h == nil {
		return cluster.Errorf(cluster.CodeInternal, "Task not running")
	}
	sig, err := driver.ParseSignal(name, syscall.SIGINT)
	if err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	t.Emit(driver.NewEvent(driver.EventSignaling, "Task being sent a signal", "signal", name))
	if err := h.Signal(sig); err != nil {
		return cluster.Errorf(cluster.CodeInternal, "send %s to task %q: %v", name, t.name, err)
	}
	return nil
}
