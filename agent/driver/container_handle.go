package driver

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/client"

	"github.com/rxvision/rxvision/agent/engine"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// The interval between polls of the engine doubles from minPoll to maxPoll.
	minPoll = 10 * time.Millisecond
	maxPoll = time.Second

	// exitDelay is how long the engine may take to report an exit after the container's output has ended.
	exitDelay = 2 * time.Second
	// recheckInterval is how often a running container is inspected. The inspection detects an exit even if the
	// container's output stream stays open.
	recheckInterval = time.Minute
	// signalTimeout is the time limit for requests that change a running container.
	signalTimeout = 30 * time.Second
)

// containerHandle implements Handle for a container.
type containerHandle struct {
	x     *containerDriver
	log   *slog.Logger
	state State // constant after watch is called
	// relay copies the output to the log files. After watch is called, only the watcher goroutine may use it.
	relay proc.Relay
	first atomic.Pointer[proc.Contained] // the container's first process, once Usage has found it

	attached context.Context // canceled by Detach
	detach   context.CancelFunc
	quit     chan struct{} // closed when the watcher returns
	done     chan struct{}
	exit     Exit
}

func (x *containerDriver) newHandle(s State) *containerHandle {
	return &containerHandle{
		x: x, log: x.log.With("alloc", s.AllocID, "task", s.Task), state: s, relay: s.Container.Relay,
		quit: make(chan struct{}), done: make(chan struct{}),
	}
}

// launch creates the container, connects its output to the logs, and starts it.
func (h *containerHandle) launch(ctx context.Context, req client.ContainerCreateOptions, attempts int) (err error) {
	select {
	case h.x.starts <- struct{}{}:
		defer func() { <-h.x.starts }()
	case <-ctx.Done():
		return ctx.Err()
	}
	// If ctx is canceled, give the requests another abortTimeout to complete. The engine would carry out a canceled
	// request anyway, and we would not learn the outcome.
	call, cancel := context.WithTimeout(context.WithoutCancel(ctx), engine.CallTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(abortTimeout, cancel) })()
	id, err := h.x.create(call, req, attempts)
	if err != nil {
		return fmt.Errorf("create container: %w", err)
	}
	h.state.Container.ID = id
	output, err := h.x.engine.Output(call, id)
	if err != nil {
		return fmt.Errorf("prepare container: %w", err)
	}
	defer output.Close()
	if err := h.relay.Start(output); err != nil {
		return fmt.Errorf("start log relay: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	if _, err := h.x.engine.ContainerStart(call, id, client.ContainerStartOptions{}); err != nil {
		return fmt.Errorf("start container: %w", err)
	}
	return h.findStarted(call)
}

// abort cleans up after a failed start.
func (h *containerHandle) abort() {
	ctx, cancel := context.WithTimeout(context.Background(), abortTimeout)
	defer cancel()
	h.release(ctx)
}

// release removes the container and its relay.
func (h *containerHandle) release(ctx context.Context) {
	if id := h.state.Container.ID; id != "" {
		if err := h.x.remove(ctx, id); err != nil && ctx.Err() == nil {
			h.log.Warn("cannot remove a container; the next cleanup will retry", "error", err)
		}
	}
	h.relay.Clear()
}

// poll inspects the container repeatedly until the want callback returns true. After waiting for the duration given by
// patience, it returns the latest result anyway. The result is nil if the container does not exist.
//
// While the engine is unreachable, poll retries without a time limit. It returns an error only if ctx is done.
func (h *containerHandle) poll(
	ctx context.Context, patience time.Duration, want func(*container.State) bool,
) (*container.InspectResponse, error) {
	name := cmp.Or(h.state.Container.ID, h.state.Container.Name, containerName(h.state.AllocID, h.state.Task, false))
	warned := false
	for pauses := sleep.Backoff(minPoll, maxPoll); ; {
		delay := pauses.Next()
		info, err := h.x.inspect(ctx, name)
		switch {
		case errdefs.IsNotFound(err):
			return nil, nil
		case err != nil:
			if !warned && ctx.Err() == nil {
				h.log.Warn("cannot inspect a container; waiting for the engine", "error", err)
			}
			warned = true
		case info.Config.Labels[labelRun] != h.state.runLabel():
			return nil, nil
		case want(info.State) || patience <= 0:
			return info, nil
		default:
			patience -= delay
		}
		if !sleep.For(ctx, delay) {
			return nil, ctx.Err()
		}
	}
}

func hasStarted(s *container.State) bool { return !engineTime(s.StartedAt).IsZero() }

func hasStopped(s *container.State) bool { return !s.Running && !s.Paused && s.Status != "stopping" }

// engineTime parses a timestamp. It returns the zero time if there is none.
func engineTime(text string) time.Time {
	t, _ := time.Parse(time.RFC3339Nano, text)
	return t
}

// findStarted asks the engine for the container's ID, PID and IP address, and records them in h.state. If the container
// never started, findStarted removes it and returns ErrNotStarted.
func (h *containerHandle) findStarted(ctx context.Context) error {
	info, err := h.poll(ctx, findTimeout, hasStarted)
	if err != nil {
		return err
	}
	if info != nil {
		h.state.Container.ID = info.ID
	}
	if info == nil || !hasStarted(info.State) {
		h.release(ctx)
		return ErrNotStarted
	}
	h.state.Container.PID = info.State.Pid
	h.state.IP = containerIP(info, h.state.Container.IPv6)
	return nil
}

// storedExit returns the exit status that an agent stored before it removed the container.
func (h *containerHandle) storedExit() (Exit, bool) {
	exit, err := proc.Collect(h.state.Identity)
	return exit, err == nil && !exit.Lost
}

// watch starts the watcher goroutine. The watcher waits for the container to exit, stores the exit status and removes
// the container.
func (h *containerHandle) watch() {
	h.attached, h.detach = context.WithCancel(context.Background())
	go func() {
		defer close(h.quit)
		exit, stored := h.storedExit()
		if !stored {
			var err error
			if exit, err = h.awaitExit(h.attached); err != nil {
				return // detached
			}
			if err := proc.WriteJSON(h.state.Identity.StatusFile, exit); err != nil {
				h.log.Warn("cannot store a container's exit status", "error", err)
			}
		}
		h.release(h.attached)
		h.exit = exit
		close(h.done)
	}()
}

// awaitExit waits until the container has exited and its logs are complete. It waits for the container's output to end
// and then inspects the container. The output also ends when the engine restarts. In that case the container may still
// be running, and awaitExit reconnects to it.
func (h *containerHandle) awaitExit(ctx context.Context) (Exit, error) {
	for stopped := false; ; {
		wait, cancel := context.WithTimeout(ctx, recheckInterval)
		ended, err := h.relay.Wait(wait)
		cancel()
		relaying := err != nil
		info, err := h.poll(ctx, exitDelay, func(s *container.State) bool { return relaying || hasStopped(s) })
		switch {
		case err != nil:
			return Exit{}, err
		case info == nil:
			return lostContainer(), nil
		case relaying && !stopped:
			// The relay is still running. If the container has exited, give the relay one more recheckInterval to
			// finish.
			stopped = hasStopped(info.State)
			sleep.For(ctx, maxPoll)
		case hasStopped(info.State):
			exit := containerExit(info.State)
			if exit.Finished.After(ended) {
				h.copyMissedLogs(ctx, ended, time.Now())
			}
			return exit, ctx.Err()
		default:
			if err := h.reconnect(ctx, ended); err != nil && ctx.Err() == nil {
				h.log.Warn("cannot reconnect to a container's output; retrying", "error", err)
			}
		}
	}
}

func lostContainer() Exit { return Exit{Code: -1, Lost: true, Finished: time.Now()} }

func containerExit(s *container.State) Exit {
	exit := Exit{
		Code: s.ExitCode, OOMKilled: s.OOMKilled && s.ExitCode != 0,
		Started: engineTime(s.StartedAt), Finished: engineTime(s.FinishedAt),
	}
	// Treat a container that died in a power failure as lost. Podman reports no exit time for such a container, and
	// Docker reports exit code 255.
	if exit.Finished.IsZero() || exit.Code == 255 && exit.Started.Before(bootTime()) {
		return lostContainer()
	}
	return exit
}

func bootTime() time.Time {
	var info syscall.Sysinfo_t
	_ = syscall.Sysinfo(&info) // fails only for a bad pointer
	return time.Now().Add(-time.Duration(info.Uptime) * time.Second)
}

// reconnect starts a new relay for a container whose output ended at the given time.
func (h *containerHandle) reconnect(ctx context.Context, ended time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, engine.CallTimeout)
	defer cancel()
	output, err := h.x.engine.Output(ctx, h.state.Container.ID)
	if err != nil {
		return err
	}
	defer output.Close()
	h.copyMissedLogs(ctx, ended, time.Now())
	return h.relay.Start(output)
}

// copyMissedLogs recovers the output that the container wrote while no relay was running. It reads that output from the
// engine's own log.
func (h *containerHandle) copyMissedLogs(ctx context.Context, since, until time.Time) {
	if since.IsZero() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, engine.CallTimeout)
	defer cancel()
	logs, err := h.x.engine.ContainerLogs(ctx, h.state.Container.ID, client.ContainerLogsOptions{
		ShowStdout: true, ShowStderr: true, Since: since.Format(time.RFC3339Nano), Until: until.Format(time.RFC3339Nano),
	})
	if err == nil {
		defer logs.Close()
		err = h.relay.Copy(logs)
	}
	if err != nil {
		h.log.Debug("cannot read the engine's log", "error", err) // some logging drivers do not support this
	}
}

func (h *containerHandle) State() State { return h.state }

func (h *containerHandle) Done() <-chan struct{} { return h.done }

func (h *containerHandle) Exit() Exit { return h.exit }

// explain translates the error from an engine request. It returns os.ErrProcessDone if the container has exited, and
// err otherwise.
func (h *containerHandle) explain(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	select {
	case <-h.done:
		return os.ErrProcessDone
	default:
	}
	info, inspectErr := h.x.inspect(ctx, h.state.Container.ID)
	if errdefs.IsNotFound(inspectErr) || inspectErr == nil && hasStopped(info.State) {
		return os.ErrProcessDone
	}
	return err
}

func (h *containerHandle) Signal(sig syscall.Signal) error {
	ctx, cancel := context.WithTimeout(h.attached, signalTimeout)
	defer cancel()
	options := client.ContainerKillOptions{Signal: strconv.Itoa(int(sig))}
	_, err := h.x.engine.ContainerKill(ctx, h.state.Container.ID, options)
	return h.explain(ctx, err)
}

func (h *containerHandle) Stop(ctx context.Context, sig syscall.Signal, grace time.Duration) error {
	err := h.Signal(sig)
	// Retry while the engine is unreachable, so that the grace period does not begin before the signal is delivered.
	for deadline := time.Now().Add(signalTimeout); client.IsErrConnectionFailed(err); err = h.Signal(sig) {
		if time.Now().After(deadline) || !sleep.For(h.attached, maxPoll) {
			return h.x.unreachable(err)
		}
	}
	select {
	case <-h.done:
		return nil
	case <-h.quit:
	case <-time.After(grace):
	case <-ctx.Done():
	}
	err = h.Signal(syscall.SIGKILL)
	select {
	case <-h.done:
		return nil
	case <-h.attached.Done():
		return proc.ErrDetached
	case <-time.After(signalTimeout):
		return fmt.Errorf("the engine has not removed the container yet: %w", cmp.Or(err, os.ErrDeadlineExceeded))
	}
}

// Usage reads the container's resource usage from the kernel. It bypasses the engine, because Docker 20.10 takes up to
// a second to return statistics.
func (h *containerHandle) Usage() (Usage, error) {
	select {
	case <-h.done:
		return Usage{}, os.ErrProcessDone
	default:
	}
	if h.first.Load() == nil {
		first, err := proc.FindContained(h.state.Container.ID, h.state.Container.PID)
		if err != nil {
			return Usage{}, err
		}
		h.first.Store(first)
	}
	return h.first.Load().Usage()
}

// Pin restricts the container to the given CPUs. If the job sets cpuset_cpus and the two sets overlap, Pin uses their
// intersection. For example, CPUs 0-3 and cpuset_cpus 2-5 yield 2-3. If the node grants the allowLimits permission, Pin
// uses cpuset_cpus unchanged.
func (h *containerHandle) Pin(ctx context.Context, cpus []int) error {
	chosen := slices.Clone(h.state.Container.CPUs)
	if !slices.Contains(h.x.d.opts.Containers.Allow, allowLimits) {
		chosen = slices.DeleteFunc(chosen, func(cpu int) bool { return !slices.Contains(cpus, cpu) })
	}
	if len(chosen) > 0 {
		cpus = chosen
	}
	ctx, cancel := context.WithTimeout(ctx, signalTimeout)
	defer cancel()
	return h.explain(ctx, h.x.engine.SetCPUs(ctx, h.state.Container.ID, CPUList(cpus)))
}

func (h *containerHandle) Detach() {
	h.detach()
	<-h.quit
}
