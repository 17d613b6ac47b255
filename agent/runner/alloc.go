package runner

import (
	"context"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/agent/discovery"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
)

// peers provides the Manager methods that an allocation needs.
type peers interface {
	Get(id string) *Alloc
	claim(*Alloc) (other *Alloc, resource string)
	memoryShortage(*Alloc) string
	heartbeatDeadline() time.Time
}

// An Alloc runs one allocation: it starts the tasks in order, watches their health and stops them. Every change is
// stored before it is reported.
type Alloc struct {
	env   *environment
	peers peers
	id    string
	log   *slog.Logger
	dir   driver.AllocDir

	mu    sync.Mutex
	alloc *cluster.Allocation // as the servers sent it; replaced, never modified
	job   *cluster.Job        // the job version that alloc refers to
	local *store.Alloc
	tasks map[string]*taskRunner
	ended bool
	// onlyLogs is set once FreeSpace has removed the other files.
	onlyLogs bool

	changed  chan struct{} // wakes the run loop after a state change; capacity 1
	stop     chan struct{} // closed when the allocation must stop
	stopOnce sync.Once
	done     chan struct{} // closed when all tasks have finished or the agent has detached from them
	// hurried is canceled when a stop may wait no longer, because of its deadline or because the disk is exceeded.
	hurried context.Context
	hurry   context.CancelFunc
	// admitted is set once the tasks are allowed to use the allocated resources. Manager.claim sets it while holding
	// Manager.mu.
	admitted atomic.Bool
	wg       sync.WaitGroup
	services *discovery.Set
}

// newAlloc prepares to run an allocation. The local argument is the state stored by a previous agent, or nil.
func newAlloc(env *environment, p peers, alloc *cluster.Allocation, job *cluster.Job, local *store.Alloc) *Alloc {
	r := &Alloc{
		env: env, peers: p, id: alloc.ID, dir: driver.AllocDir(filepath.Join(env.AllocDir, alloc.ID)),
		log:   env.Log.With("alloc", alloc.ID, "job", alloc.JobID),
		alloc: alloc, job: job, local: local, tasks: map[string]*taskRunner{},
		changed: make(chan struct{}, 1), stop: make(chan struct{}), done: make(chan struct{}),
	}
	r.hurried, r.hurry = context.WithCancel(context.Background())
	r.services = discovery.NewSet(env.Services, r.id, serviceView{r}, r.log)
	if r.local == nil {
		r.local = &store.Alloc{ClientStatus: cluster.AllocClientPending, ClientDescription: describePending}
	}
	if r.local.Tasks == nil {
		r.local.Tasks = map[string]*store.Task{}
	}
	g := r.group()
	if g == nil {
		return r
	}
	for _, t := range g.Tasks {
		if l := r.local.Tasks[t.Name]; l != nil && (l.Run != nil || l.State.State == cluster.TaskStateRunning) {
			r.admitted.Store(true)
		}
		if r.local.Tasks[t.Name] == nil {
			state := &cluster.TaskState{State: cluster.TaskStatePending}
			addEvent(state, driver.NewEvent(driver.EventReceived, "Task received by client"))
			r.local.Tasks[t.Name] = &store.Task{State: state}
		}
		r.tasks[t.Name] = newTaskRunner(env, r, t.Name, r.log)
	}
	return r
}

// ID returns the ID of the allocation.
func (r *Alloc) ID() string { return r.id }

// Desired returns the allocation as the servers last sent it. It must not be modified.
func (r *Alloc) Desired() *cluster.Allocation {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.alloc
}

// group returns the allocation's task group, or nil if it is unknown.
func (r *Alloc) group() *cluster.TaskGroup {
	if r.job == nil {
		return nil
	}
	g := r.job.Group(r.alloc.TaskGroup)
	if g != nil && r.alloc.NetworkMode() == cluster.NetworkBridge {
		return g.WithPrivateNetwork() // see cluster.Namespace.AsPlaced
	}
	return g
}

// run runs the allocation until its tasks have finished or ctx is canceled. Cancellation leaves the tasks running.
func (r *Alloc) run(ctx context.Context) {
	defer close(r.done)
	defer r.discardSecrets()
	defer r.services.Close()
	defer r.services.Flush(ctx)
	if !r.terminal() && !r.awaitAdmission(ctx) || !r.setUp() {
		return
	}
	account := r.openAccount()
	defer account.Close()
	if !r.inheritData(ctx) || !r.confine(ctx, account) {
		return
	}
	// Check the timeouts before any task can start, because they may have expired while the agent was down.
	r.watchContact(time.Now())
	r.watchDeadline(time.Now())
	for _, t := range r.tasks {
		r.wg.Go(func() { t.run(ctx) })
	}
	ended := make(chan struct{})
	r.wg.Go(func() {
		for _, t := range r.tasks {
			<-t.done
		}
		close(ended)
	})
	defer r.wg.Wait()
	stop := r.stop
	watchCtx, stopWatching := context.WithCancel(ctx)
	r.wg.Go(func() { account.Watch(watchCtx) })
	defer stopWatching()
	for {
		r.services.Sync()
		var timer, limit, disconnect, overdue <-chan time.Time
		if wait := r.evaluate(time.Now()); wait > 0 {
			timer = time.After(wait)
		}
		if left := r.watchLimit(time.Now()); left > 0 {
			limit = time.After(left)
		}
		if left := r.watchContact(time.Now()); left > 0 {
			disconnect = time.After(left)
		}
		if left := r.watchDeadline(time.Now()); left > 0 {
			overdue = time.After(left)
		}
		select {
		case <-r.changed:
		case <-overdue:
		case <-timer:
		case <-limit:
		case <-disconnect:
		case <-stop:
			stop = nil
			r.watchDeadline(time.Now()) // the hooks announce the time that is left
			// Drain on this goroutine. Otherwise r.evaluate could kill a task before the task's hooks have been
			// notified.
			deadline := r.drain()
			r.wg.Go(func() { r.shutDown(ctx, deadline) })
		case <-ended:
			// Remove the network before the allocation counts as ended, because the next one may get the same ports.
			if r.allDead() || r.suspended() {
				r.env.Networks.Remove(r.id)
			}
			if r.allDead() {
				r.evaluate(time.Now())
				var status string
				r.update(func() {
					r.ended = true
					status = r.local.ClientStatus
				})
				r.log.Info("allocation finished", "status", status)
			}
			return
		}
	}
}

// setUp creates the allocation's directories and reports whether there is anything to run.
func (r *Alloc) setUp() bool {
	if r.terminal() {
		for _, t := range r.tasks {
			t.hooks.Close(true) // the previous agent may have died before it could do so
		}
		r.mu.Lock()
		r.ended = true
		r.mu.Unlock()
		r.publish()
		return false
	}
	if len(r.tasks) == 0 {
		r.fail(cluster.CauseSetup, "the servers sent no job version with this task group")
		return false
	}
	if low := r.env.Node.LowDisk(); low != "" && !r.prepared() {
		r.fail(cluster.CauseSetup, "the node's disk is nearly full: "+low)
		return false
	}
	err := r.build()
	if err != nil && !r.prepared() {
		r.fail(cluster.CauseSetup, "failed to build allocation directory: "+err.Error())
		return false
	}
	// Tolerate the error, because the tasks may already be running. One of them may have caused the error by replacing
	// a directory with a link.
	if err != nil {
		r.log.Warn("allocation directories have been modified", "error", err)
	}
	return true
}

// fail marks the allocation as failed before any of its tasks has started.
func (r *Alloc) fail(cause cluster.Cause, text string) {
	// If a previous agent had begun to set up a task, let the hooks clean up.
	if !r.untouched() {
		for _, t := range r.tasks {
			t.hooks.AfterExit()
			t.hooks.Close(true)
		}
	}
	r.env.Networks.Remove(r.id)
	r.update(func() {
		for _, t := range r.local.Tasks {
			t.State.State, t.State.Failed, t.State.FinishedAt = cluster.TaskStateDead, true, cluster.TimeOf(time.Now())
			addEvent(t.State, driver.MessageEvent(driver.EventSetupFailure, text))
		}
		r.local.ClientStatus = cluster.AllocClientFailed
		r.local.ClientDescription = text
		r.local.Failure = text
		r.local.Cause = cause
		r.ended = true
	})
}

// addSetupEvent adds an event to every task. The caller must hold mu.
func (r *Alloc) addSetupEvent(text string) {
	for _, t := range r.local.Tasks {
		addEvent(t.State, driver.MessageEvent(driver.EventSetup, text))
	}
}

// wake makes the run loop reevaluate the allocation.
func (r *Alloc) wake() {
	select {
	case r.changed <- struct{}{}:
	default:
	}
}

// evaluate stops or unblocks tasks based on the state of their siblings, and updates the allocation's health. It
// returns the time until the next evaluation, or 0 if none is needed until something changes.
func (r *Alloc) evaluate(now time.Time) time.Duration {
	for _, v := range r.tasksToKill() {
		v.task.requestKill(v.reason)
	}
	r.unblockTasks()
	return r.watchHealth(now)
}

type pendingKill struct {
	task   *taskRunner
	reason *cluster.TaskEvent
}

// tasksToKill returns the tasks that must stop because another task has finished. All tasks stop when one fails or
// when the leader exits. Sidecars stop when no other task is left. Poststop tasks are exempt, because they run after
// the others stop, unless the allocation has exceeded its disk.
func (r *Alloc) tasksToKill() []pendingKill {
	r.mu.Lock()
	defer r.mu.Unlock()
	g := r.group()
	if g != nil && r.local.DiskExceeded { // a poststop task could go on filling the disk, without end
		return r.unfinished(g, true, nil)
	}
	// If a limit or the disconnect timeout is stopping the allocation, leave it to shutDown to stop the tasks in order.
	if g == nil || r.local.OverLimit() || r.local.CutOff {
		return nil
	}
	var reason *cluster.TaskEvent
	for _, name := range slices.Sorted(maps.Keys(r.local.Tasks)) {
		s := r.local.Tasks[name].State
		spec := g.Task(name)
		switch {
		case s.State != cluster.TaskStateDead:
		case s.Failed:
			reason = driver.NewEvent(driver.EventSiblingFailed, "Task's sibling \""+name+"\" failed",
				"failed_sibling", name)
		case spec != nil && spec.Leader && reason == nil:
			reason = driver.NewEvent(driver.EventLeaderDead, "Leader Task in Group dead")
		}
	}
	if reason == nil && r.onlySidecars(g) {
		reason = driver.NewEvent(driver.EventMainDead, "Main tasks in the group died")
	}
	if reason == nil {
		return nil
	}
	return r.unfinished(g, false, reason)
}

// unfinished returns a kill for each poststop task, or for each other task, that is neither dead nor stopping. The
// caller must hold mu.
func (r *Alloc) unfinished(g *cluster.TaskGroup, poststop bool, reason *cluster.TaskEvent) (out []pendingKill) {
	for name, t := range r.tasks {
		if spec := g.Task(name); spec == nil || spec.Lifecycle.Is(cluster.HookPoststop) != poststop {
			continue
		}
		if l := r.local.Tasks[name]; l.State.State != cluster.TaskStateDead && !l.Stopping {
			out = append(out, pendingKill{t, reason})
		}
	}
	return out
}

// allDead reports whether every task has finished permanently.
func (r *Alloc) allDead() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, t := range r.local.Tasks {
		if t.State.State != cluster.TaskStateDead {
			return false
		}
	}
	return true
}

// suspended reports whether the tasks have stopped together with the agent.
func (r *Alloc) suspended() bool { return r.env.suspend.Err() != nil }

// requestStop asks the allocation to stop. It does not wait.
func (r *Alloc) requestStop() { r.stopOnce.Do(func() { close(r.stop) }) }

// shutDown stops the allocation. It removes the services, gives the tasks until deadline to exit, and waits for the
// group's shutdown delay. It then kills the leader, the other main tasks and the sidecars, in that order.
func (r *Alloc) shutDown(ctx context.Context, deadline time.Time) {
	r.mu.Lock()
	var delay time.Duration
	g := r.group()
	if g.ShutdownDelay != nil && !r.noDelay() {
		delay = *g.ShutdownDelay
	}
	r.mu.Unlock()
	r.services.Flush(ctx)
	if r.awaitExit(ctx, deadline); ctx.Err() != nil {
		return
	}
	select {
	case <-time.After(delay):
	case <-r.hurried.Done():
	case <-ctx.Done():
		return
	}
	for step := range cluster.StopSteps {
		for name, t := range r.tasks {
			if spec := g.Task(name); spec != nil && spec.StopStep() == step {
				t.requestKill(nil)
			}
		}
		for name, t := range r.tasks {
			if spec := g.Task(name); spec != nil && spec.StopStep() == step {
				select {
				case <-t.done:
				case <-r.hurried.Done(): // a sidecar must not go on writing while another task's files are stored
				}
			}
		}
	}
}

// drain notifies the hooks that the allocation is stopping. It returns the deadline for the tasks to exit on their
// own.
func (r *Alloc) drain() (deadline time.Time) {
	var idle, running []*taskRunner
	for _, t := range r.tasks {
		if t.Running() != nil {
			running = append(running, t)
		} else if !t.dead() {
			idle = append(idle, t)
		}
	}
	// Drain the tasks that are not running first. Otherwise the exit of a running task could allow a waiting task to
	// start.
	tasks := slices.Concat(idle, running)
	for _, t := range tasks {
		if until := t.hooks.Drain(); until.After(deadline) {
			deadline = until
		}
	}
	for _, t := range tasks {
		t.hooks.AfterDrain()
	}
	return deadline
}

// awaitExit waits until all tasks have finished or the deadline has passed.
func (r *Alloc) awaitExit(ctx context.Context, deadline time.Time) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for _, t := range r.tasks {
		select {
		case <-t.done:
		case <-r.hurried.Done():
		case <-ctx.Done():
			return
		}
	}
}

// noDelay reports whether shutdown delays are skipped. The caller must hold mu.
func (r *Alloc) noDelay() bool {
	skip := r.alloc.DesiredTransition.NoShutdownDelay
	waived := skip != nil && *skip
	return r.local.Gone || r.local.DiskExceeded || r.hurried.Err() != nil || waived
}

// replace applies new desired state from the servers. It ignores state from an older epoch.
func (r *Alloc) replace(alloc *cluster.Allocation, job *cluster.Job) {
	r.mu.Lock()
	if alloc.Epoch < r.alloc.Epoch {
		r.mu.Unlock()
		return
	}
	resend := alloc.ClientStatus != r.local.ClientStatus || alloc.Epoch != r.alloc.Epoch ||
		alloc.DeploymentID != r.alloc.DeploymentID
	r.alloc = alloc
	if job != nil && job.Group(alloc.TaskGroup) != nil {
		r.job = job
	}
	r.local.Interrupted = r.local.Interrupted || alloc.ServerTerminal() && r.unfinishedTraining()
	resend = resend || !alloc.Terminal() && r.serversAreBehind()
	r.mu.Unlock()
	r.wake()
	if alloc.ServerTerminal() {
		r.requestStop()
	}
	// Report the status again if the servers' copy is out of date, for example after a snapshot restore.
	if resend {
		r.update(func() {})
	}
}

// unfinishedTraining reports whether a batch group that saves its work has a main task that has not ended. The caller
// must hold mu.
func (r *Alloc) unfinishedTraining() bool {
	g := r.group()
	return g != nil && g.SavesOnStop() && r.job.Finite() && slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool {
		l := r.local.Tasks[t.Name]
		return t.Lifecycle == nil && l != nil && l.State.State != cluster.TaskStateDead
	})
}

// preempted reports whether the allocation is being evicted. The caller must hold mu.
func (r *Alloc) preempted() bool { return r.alloc.DesiredStatus == cluster.AllocDesiredEvict }
