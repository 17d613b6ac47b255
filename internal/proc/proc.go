package proc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	startTimeout = 30 * time.Second                           // time allowed for the supervisor to report a start
	killTimeout  = reapTimeout + drainTimeout + 5*time.Second // time allowed for the supervisor to exit after Kill
)

// Process is a running tree: one supervisor and the command under it. Its methods may be called from any goroutine.
type Process struct {
	id       Identity
	shim     *os.File // pidfd
	task     *os.File // pidfd; nil if the command exited before Attach
	lifeline *os.File // pipe whose closure kills the tree; set only with DieWithParent

	done    chan struct{} // closed when status is known
	status  ExitStatus
	err     error         // cleanup error
	stopped chan struct{} // closed when the watch goroutine returns
	detach  sync.Once
}

// smallHeap is the GOGC of the processes that last as long as a task.
const smallHeap = "25"

// helperEnv returns the environment of the supervisor and the stage process, tuned for one running thread. It does not
// affect the command, which gets Spec.Env.
func helperEnv(gcPercent string) []string {
	// GORACE avoids a 1 s exit delay in builds with the race detector.
	env := []string{"GOMAXPROCS=1", "GOGC=" + gcPercent, "GORACE=atexit_sleep_ms=0"}
	if v, ok := os.LookupEnv("LD_LIBRARY_PATH"); ok { // may be needed to load this binary
		env = append(env, "LD_LIBRARY_PATH="+v)
	}
	return env
}

// Start starts the command and returns once exec has succeeded. It fails if the program cannot be executed, a limit
// cannot be set, or isolation is not permitted. A failed start leaves nothing behind.
func Start(spec Spec) (*Process, error) {
	if !mainCalled.Load() {
		return nil, errMainNotCalled
	}
	if err := spec.validate(); err != nil {
		return nil, fmt.Errorf("start %s: %w", spec.Path, err)
	}
	p, err := start(spec, nil)
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", spec.Path, err)
	}
	return p, nil
}

// start starts the command, using the given spare if there is one.
func start(spec Spec, spare *Spare) (_ *Process, err error) {
	cfg := shimConfig{Spec: spec}
	if cfg.Spec.Env == nil {
		cfg.Spec.Env = []string{} // nil would mean "inherit"
	}
	if spec.Isolation == nil { // isolated commands are looked up in their own file system
		if cfg.Spec.Path, err = lookPath(spec.Path, spec.Dir, spec.Env); err != nil {
			return nil, err
		}
	}
	if spec.Isolation != nil || spec.NoNetwork {
		if os.Geteuid() != 0 {
			return nil, errors.New("isolation needs root")
		}
	}
	name := spec.User
	if name == "" && spec.Isolation != nil {
		name = "nobody"
	}
	if name != "" {
		if cfg.Cred, err = lookupUser(name); err != nil {
			return nil, err
		}
		if spec.Isolation != nil {
			cfg.Cred.Groups = nil // groups such as "docker" or "disk" are equivalent to root
		}
		cfg.Cred.Groups = append(cfg.Cred.Groups, spec.Groups...)
		if spec.Isolation != nil && cfg.Cred.root() {
			return nil, fmt.Errorf("user %q: an isolated command cannot run as root or in root's group", name)
		}
	}
	cfg.Staged = cfg.Spec.staged(cfg.Cred)
	if spare != nil && !spare.compatible(cfg) {
		return nil, errIncompatible
	}
	identity, err := claim(spec.StatusFile)
	if err != nil {
		return nil, err
	}
	defer identity.Close() // the supervisor's descriptor keeps the lock
	if err := os.Remove(spec.StatusFile); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("remove previous status file: %w", err)
	}
	if spec.Cgroup != "" {
		defer func() {
			if err != nil && !populated(spec.Cgroup) {
				_ = removeCgroup(spec.Cgroup) // the original error is more important
			}
		}()
		if err := createCgroup(spec.Cgroup, spec.Limits); err != nil {
			return nil, err
		}
	}
	p := &Process{done: make(chan struct{}), stopped: make(chan struct{})}
	var h *helper
	if spare != nil {
		h = spare.helper
		// Move the spare's identity file into place. The lock that its supervisor holds on the file survives the
		// rename.
		err = os.Rename(spare.identity.Name(), spec.StatusFile+identitySuffix)
	} else {
		h, err = p.launch(cfg, identity)
	}
	if err == nil {
		err = p.handshake(h, cfg)
	}
	if err != nil {
		if p.lifeline != nil {
			p.lifeline.Close()
		}
		return nil, err
	}
	go p.watch()
	return p, nil
}

// helper is a supervisor that has been launched and is waiting for its configuration.
type helper struct {
	child        *os.Process
	conf, report *os.File
}

// kill kills the supervisor, and with it any command that it has started.
func (h *helper) kill() {
	h.conf.Close()
	h.report.Close()
	_ = h.child.Kill()
	_, _ = h.child.Wait()
}

// launch starts a supervisor.
func (p *Process) launch(cfg shimConfig, identity *os.File) (_ *helper, err error) {
	var open []*os.File
	defer func() {
		for _, f := range open {
			f.Close()
		}
	}()
	pipe := func() (r, w *os.File) {
		if err == nil {
			if r, w, err = os.Pipe(); err == nil {
				open = append(open, r, w)
			}
		}
		return r, w
	}
	confR, confW := pipe()
	repR, repW := pipe()
	null, nullErr := os.OpenFile(os.DevNull, os.O_RDWR, 0)
	if err := errors.Join(err, nullErr); err != nil {
		return nil, err
	}
	open = append(open, null)
	files := []*os.File{null, null, null, confR, repW, identity}
	if cfg.Spec.DieWithParent {
		var r *os.File
		if r, p.lifeline, err = os.Pipe(); err != nil {
			return nil, err
		}
		open = append(open, r)
		files = append(files, r)
	}
	attr := &os.ProcAttr{Dir: "/", Env: helperEnv(smallHeap), Files: files, Sys: &syscall.SysProcAttr{Setsid: true}}
	if cfg.Spec.Isolation != nil {
		attr.Sys.Cloneflags = unix.CLONE_NEWPID // the supervisor becomes PID 1, so its death kills the whole namespace
	}
	if cfg.Spec.Cgroup != "" {
		dir, err := os.Open(filepath.Join(cfg.Spec.Cgroup, leafShim))
		if err != nil {
			return nil, fmt.Errorf("open cgroup: %w", err)
		}
		defer dir.Close()
		attr.Sys.UseCgroupFD = true
		attr.Sys.CgroupFD = int(dir.Fd())
	}
	child, err := os.StartProcess(selfExe, []string{
		filepath.Base(os.Args[0]), argShim, filepath.Base(cfg.Spec.Path),
	}, attr)
	if err != nil {
		return nil, fmt.Errorf("supervisor: %w", err)
	}
	open = slices.DeleteFunc(open, func(f *os.File) bool { return f == confW || f == repR })
	return &helper{child, confW, repR}, nil
}

// handshake sends a supervisor its configuration and waits for its report.
func (p *Process) handshake(h *helper, cfg shimConfig) (err error) {
	defer func() {
		if err != nil {
			h.kill()
		}
	}()
	var rep report
	err = errors.Join(json.NewEncoder(h.conf).Encode(cfg), h.conf.Close(),
		h.report.SetReadDeadline(time.Now().Add(startTimeout)))
	if err == nil {
		if err = json.NewDecoder(h.report).Decode(&rep); err == nil && rep.Error != "" {
			return errors.New(rep.Error)
		}
	}
	if err != nil {
		return fmt.Errorf("supervisor failed to start: %w", err)
	}
	h.report.Close()
	p.id = rep.Identity
	if p.shim, err = openPID(p.id.PID, p.id.StartTime, false); err != nil {
		return err
	}
	p.openTask()
	return h.child.Release() // use only the pidfd from now on, as after Attach
}

// openPID returns a pidfd for the process. It returns ErrGone if the process no longer exists or its PID was reused.
// If the running flag is set, a zombie also counts as gone.
func openPID(pid int, start uint64, running bool) (*os.File, error) {
	fd, err := unix.PidfdOpen(pid, unix.PIDFD_NONBLOCK)
	if errors.Is(err, unix.ESRCH) || errors.Is(err, unix.EINVAL) {
		return nil, ErrGone
	}
	if err != nil {
		return nil, fmt.Errorf("pidfd of %d: %w", pid, err)
	}
	// Read the start time after opening the pidfd. If it equals the expected start time, the PID was not reused, which
	// proves that the pidfd refers to the right process.
	st, err := readStat(pid)
	sameProcess := err == nil && st.start == start
	if !sameProcess || (running && !st.alive()) {
		unix.Close(fd)
		return nil, ErrGone
	}
	return os.NewFile(uintptr(fd), fmt.Sprintf("pidfd %d", pid)), nil
}

func (p *Process) openTask() {
	// Ignore the error. If the command has already exited, no pidfd is needed to signal it, and the supervisor will
	// write the status shortly.
	p.task, _ = openPID(p.id.TaskPID, p.id.TaskStart, true)
}

// Attach reattaches to a tree that an earlier process started. It returns ErrGone if the supervisor is no longer
// running, including after PID reuse or a reboot. In that case, use Collect to get the exit status.
func Attach(id Identity) (*Process, error) {
	boot, err := bootID()
	if err != nil {
		return nil, err
	}
	if id.BootID != boot {
		return nil, fmt.Errorf("attach to %d: the machine was rebooted: %w", id.PID, ErrGone)
	}
	p := &Process{id: id, done: make(chan struct{}), stopped: make(chan struct{})}
	if p.shim, err = openPID(id.PID, id.StartTime, true); err != nil {
		return nil, fmt.Errorf("attach to %d: %w", id.PID, err)
	}
	p.openTask()
	go p.watch()
	return p, nil
}

// Collect returns the exit status of a tree after Attach has returned ErrGone. It also kills any processes left by a
// killed supervisor and removes the cgroup. The status is valid even if reading the status file or cleaning up fails.
func Collect(id Identity) (ExitStatus, error) {
	boot, err := bootID()
	if err != nil {
		return ExitStatus{}, err
	}
	if id.BootID != boot {
		return readStatus(id.StatusFile)
	}
	if f, err := openPID(id.PID, id.StartTime, true); err == nil {
		f.Close()
		return ExitStatus{}, fmt.Errorf("collect %d: process is still running", id.PID)
	}
	return id.finish()
}

// finish reads the exit status and cleans up after the supervisor has exited.
func (id Identity) finish() (ExitStatus, error) {
	status, err := readStatus(id.StatusFile)
	if status.Lost {
		id.killLeftovers()
	}
	if id.ExecSocket != "" {
		_ = os.Remove(id.ExecSocket) // a leftover socket is harmless
	}
	if id.Cgroup != "" {
		err = errors.Join(err, ClearCgroup(id.Cgroup))
	}
	return status, err
}

// killLeftovers kills the processes that survive when a supervisor is killed. The command dies with its supervisor, but
// the command's descendants may not. They are found by their session ID, which equals the command's PID. The kernel
// does not reuse that PID while the session has any members.
func (id Identity) killLeftovers() {
	if st, err := readStat(id.TaskPID); err == nil && st.start != id.TaskStart {
		return // the PID was reused, so the session is empty
	}
	all, _ := allStats()
	for _, st := range all {
		if id.inSession(st) {
			_ = unix.Kill(st.pid, unix.SIGKILL)
		}
	}
}

// inSession reports whether a process belongs to the command's session. An Identity without a command has none:
// session 0 holds processes of the host.
func (id Identity) inSession(st procStat) bool {
	return id.TaskPID > 0 && st.session == id.TaskPID && st.start >= id.TaskStart
}

// watch waits for the supervisor to exit. It polls the pidfd through Go's network poller, so it does not block an OS
// thread.
func (p *Process) watch() {
	defer close(p.stopped)
	conn, err := p.shim.SyscallConn()
	if err != nil {
		return
	}
	err = conn.Read(func(fd uintptr) bool {
		if !exited(fd) {
			return false
		}
		// reap the supervisor if it is our child
		_ = unix.Waitid(unix.P_PIDFD, int(fd), nil, unix.WEXITED|unix.WNOHANG, nil)
		return true
	})
	if err != nil {
		return // detached
	}
	p.status, p.err = p.id.finish()
	close(p.done)
}

// exited reports whether the process that a pidfd refers to has exited. It does not block.
func exited(pidfd uintptr) bool {
	poll := []unix.PollFd{{Fd: int32(pidfd), Events: unix.POLLIN}}
	for {
		// A signal can interrupt poll(2) even if the timeout is zero.
		if n, err := unix.Poll(poll, 0); !errors.Is(err, unix.EINTR) {
			return n > 0
		}
	}
}

// Identity returns the value to save for a later Attach.
func (p *Process) Identity() Identity { return p.id }

// Done returns a channel that is closed when the tree has exited.
func (p *Process) Done() <-chan struct{} { return p.done }

// Wait waits for the tree to exit. The error is ctx.Err(), ErrDetached, or a cleanup error such as a failure to
// remove the cgroup. After a cleanup error, the status is still valid.
func (p *Process) Wait(ctx context.Context) (ExitStatus, error) {
	select {
	case <-p.done:
		return p.status, p.err
	case <-ctx.Done():
		return ExitStatus{}, ctx.Err()
	case <-p.stopped:
	}
	select { // both may be ready
	case <-p.done:
		return p.status, p.err
	default:
		return ExitStatus{}, ErrDetached
	}
}

// Signal sends a signal to the command but not to its children. It returns os.ErrProcessDone if the command has
// exited.
func (p *Process) Signal(sig syscall.Signal) error {
	select {
	case <-p.done:
		// Do not rely on the signal to fail: the command may be a zombie, and signaling a zombie succeeds.
		return os.ErrProcessDone
	default:
		return signalFD(p.task, sig)
	}
}

func signalFD(pidfd *os.File, sig syscall.Signal) error {
	if pidfd == nil {
		return os.ErrProcessDone
	}
	err := withFD(pidfd, func(fd int) error { return unix.PidfdSendSignal(fd, sig, nil, 0) })
	if errors.Is(err, unix.ESRCH) {
		return os.ErrProcessDone
	}
	return err
}

// withFD calls f with the descriptor of a file or connection, which stays open for the duration of the call.
func withFD(c syscall.Conn, f func(fd int) error) error {
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	var result error
	if err := raw.Control(func(fd uintptr) { result = f(int(fd)) }); err != nil {
		return err
	}
	return result
}

// Kill immediately kills the command and its descendants. The supervisor survives to write the exit status.
func (p *Process) Kill() error {
	if p.id.Cgroup != "" {
		_ = killCgroup(filepath.Join(p.id.Cgroup, leafTask)) // the supervisor kills any survivors
	}
	if err := p.Signal(unix.SIGKILL); !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	return nil
}

// Stop sends sig to the command, then kills the tree once the grace period expires or ctx is done. It waits for the
// tree to exit. It returns an error only if the tree cannot be killed or cleaned up.
func (p *Process) Stop(ctx context.Context, sig syscall.Signal, grace time.Duration) (ExitStatus, error) {
	if err := p.Signal(sig); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return ExitStatus{}, fmt.Errorf("signal %v to %d: %w", sig, p.id.TaskPID, err)
	}
	soft, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	if st, err := p.Wait(soft); soft.Err() == nil || !errors.Is(err, soft.Err()) {
		return st, err
	}
	if err := p.Kill(); err != nil {
		return ExitStatus{}, fmt.Errorf("kill %d: %w", p.id.TaskPID, err)
	}
	hard, cancel := context.WithTimeout(context.WithoutCancel(ctx), killTimeout)
	defer cancel()
	if st, err := p.Wait(hard); hard.Err() == nil || !errors.Is(err, hard.Err()) {
		return st, err
	}
	// The supervisor itself is stuck, for example after a SIGSTOP.
	if p.id.Cgroup != "" {
		_ = killCgroup(p.id.Cgroup)
	}
	killTree(p.id.PID)
	if err := signalFD(p.shim, unix.SIGKILL); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return ExitStatus{}, fmt.Errorf("kill supervisor %d: %w", p.id.PID, err)
	}
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), killTimeout)
	defer cancel()
	return p.Wait(last)
}

// Detach releases p and waits for its watch goroutine. The tree keeps running unless DieWithParent is set, and Wait
// returns ErrDetached. Call Detach for every Process, even after it has exited. Extra calls do nothing.
func (p *Process) Detach() {
	p.detach.Do(func() {
		p.shim.Close()
		<-p.stopped
		if p.task != nil {
			p.task.Close()
		}
		if p.lifeline != nil {
			p.lifeline.Close()
		}
	})
}

// Usage is the resource usage of a tree, excluding its supervisor.
type Usage struct {
	CPU       time.Duration // user and system time, including processes that have exited
	RSS       int64         // resident bytes; pages shared within the tree count once per process
	Processes int
	PIDs      []int // also of processes whose first thread has ended
}

// Usage returns the tree's resource usage. It reads the cgroup if there is one, and otherwise walks /proc.
func (p *Process) Usage() (Usage, error) {
	select {
	case <-p.done:
		return Usage{}, os.ErrProcessDone
	default:
	}
	if p.id.Cgroup != "" {
		return cgroupUsage(filepath.Join(p.id.Cgroup, leafTask))
	}
	procs, err := descendants(p.id.PID)
	if err != nil {
		return Usage{}, fmt.Errorf("usage of %d: %w", p.id.PID, err)
	}
	shim, err := readStat(p.id.PID)
	if err != nil || shim.start != p.id.StartTime {
		return Usage{}, os.ErrProcessDone
	}
	u := Usage{CPU: shim.reaped}
	for _, st := range procs {
		u.add(st)
		u.CPU += st.cpu + st.reaped
	}
	return u, nil
}

func (u *Usage) add(st procStat) {
	u.PIDs = append(u.PIDs, st.pid)
	if st.alive() {
		u.RSS += st.rss
		u.Processes++
	}
}

func cgroupUsage(dir string) (Usage, error) {
	micros, err := readKey(filepath.Join(dir, "cpu.stat"), "usage_usec")
	if err != nil {
		return Usage{}, fmt.Errorf("usage: %w", err)
	}
	pids, err := cgroupPIDs(dir)
	if err != nil {
		return Usage{}, fmt.Errorf("usage: %w", err)
	}
	u := Usage{CPU: time.Duration(micros) * time.Microsecond}
	for _, pid := range pids {
		if st, err := readStat(pid); err == nil {
			u.add(st)
		}
	}
	return u, nil
}
