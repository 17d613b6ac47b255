package proc

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// The binary runs as a supervisor (shim) or a stage process if its first argument is argShim or argStage. These
// processes inherit the file descriptors below.
const (
	argShim  = "__rx-shim"
	argStage = "__rx-stage"

	// fdConfig carries the JSON configuration. Truncated JSON means that the starter has died, and aborts the start.
	fdConfig = 3
	// fdReport carries the result of the start. A supervisor writes one report. A stage process writes an error message
	// on failure, and nothing on success.
	fdReport = 4
	// fdIdentity is the supervisor's locked identity file. See Find.
	fdIdentity = 5
	// fdCommand is the pidfd of the tree's main command. Only the stage process of an extra command inherits it.
	fdCommand = 5
	// fdLifeline is a pipe that reaches EOF when the starter is gone. A supervisor inherits it if DieWithParent is set.
	fdLifeline = 6
)

const (
	selfExe      = "/proc/self/exe" // the running binary, even after an upgrade replaces its file
	reapTimeout  = 10 * time.Second // limits the wait for killed processes, which may be stuck in the kernel
	drainTimeout = 5 * time.Second  // wait for remaining log output after the tree exits
	copyChunk    = 32 << 10
)

var mainCalled atomic.Bool

// A supervisor lives as long as its task, so it starts before most other packages are initialized. Those would allocate
// 10 MB. Go initializes this package early, because it imports little.
//
//nolint:gochecknoinits // see above
func init() {
	if len(os.Args) > 1 && (os.Args[1] == argShim || os.Args[1] == argRelay) {
		Main()
	}
}

// Main must be the first call in main and TestMain of every program that uses Start. In a process that Start launched
// as a supervisor, it runs the supervisor and exits.
func Main() {
	mainCalled.Store(true)
	closeJournalSocket()
	if len(os.Args) < 2 {
		return
	}
	switch os.Args[1] {
	case argShim:
		os.Exit(shimMain())
	case argRelay:
		os.Exit(relayMain())
	case argStage:
		stageMain()
	}
}

type shimConfig struct {
	Spec   Spec        `json:"spec"`
	Cred   *credential `json:"cred"`
	Staged bool        `json:"staged"`
	Ahead  bool        `json:"ahead,omitempty"` // start a spare; a second config follows with the actual Spec
}

// report is the only message that the supervisor sends to its starter.
type report struct {
	Identity Identity `json:"identity"`
	Error    string   `json:"error"`
}

func shimMain() int {
	// Stay on one thread. The kernel sends the command its parent-death signal when the thread that forked it exits.
	runtime.LockOSThread()
	unix.CloseOnExec(fdConfig)
	unix.CloseOnExec(fdReport)
	unix.CloseOnExec(fdIdentity)
	var cfg shimConfig
	conf := os.NewFile(fdConfig, "config")
	in := json.NewDecoder(conf)
	s := &shim{pidfd: -1}
	err := in.Decode(&cfg)
	if err == nil && cfg.Ahead {
		if err = s.startSpare(cfg); err == nil {
			cfg = shimConfig{}
			err = in.Decode(&cfg) // EOF if the starter discarded the spare or died
		}
	}
	conf.Close()
	if err != nil {
		fmt.Fprintln(os.Stderr, "this mode is for internal use only:", err)
		return 2
	}
	if cfg.Spec.DieWithParent {
		unix.CloseOnExec(fdLifeline)
	}
	out := os.NewFile(fdReport, "report")
	s.spec = cfg.Spec
	s.cred = cfg.Cred
	var id Identity
	if s.stdin != nil {
		id, err = s.dispatch(cfg.Cred)
	} else {
		id, err = s.launch(cfg)
	}
	rep := report{Identity: id}
	if err != nil {
		rep.Error = err.Error()
	}
	_ = json.NewEncoder(out).Encode(rep) // fails if the starter has died; keep supervising regardless
	out.Close()
	if err != nil {
		return 1
	}
	debug.FreeOSMemory()
	return s.supervise()
}

func readConfig(v any) error {
	f := os.NewFile(fdConfig, "config")
	if f == nil {
		return errors.New("no configuration")
	}
	defer f.Close()
	return json.NewDecoder(f).Decode(v)
}

// shim is the supervisor of one command.
type shim struct {
	spec    Spec
	cred    *credential // the command's user; nil means the supervisor's
	pid     int         // the command's PID in this process's namespace
	pidfd   int
	started time.Time
	logs    sync.WaitGroup
	extra   extraCommands

	terminated chan os.Signal // holds a value once this process has got SIGTERM

	// Set only for spares: the pipes to the command's standard streams, and its initial isolation.
	stdin, stdout, stderr *os.File
	isolation             *Isolation
}

// launch starts the command and the goroutines that serve it.
func (s *shim) launch(cfg shimConfig) (Identity, error) {
	if !cfg.Spec.LeaveOrphans {
		if err := becomeReaper(); err != nil {
			return Identity{}, err
		}
	}
	if err := joinV1(cfg.Spec.Cgroup, os.Getpid()); err != nil {
		return Identity{}, err
	}
	sigs := s.notifySignals()
	null, err := unix.Open("/dev/null", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return Identity{}, fmt.Errorf("open /dev/null: %w", err)
	}
	defer unix.Close(null)
	stdout, err := s.openLog(cfg.Spec.Stdout, null)
	if err != nil {
		return Identity{}, err
	}
	stderr := stdout
	if cfg.Spec.Stderr != cfg.Spec.Stdout {
		if stderr, err = s.openLog(cfg.Spec.Stderr, null); err != nil {
			return Identity{}, err
		}
		defer unix.Close(stderr)
	}
	defer unix.Close(stdout)

	attr := &syscall.ProcAttr{
		Dir: cfg.Spec.Dir, Env: cfg.Spec.Env, Files: []uintptr{uintptr(null), uintptr(stdout), uintptr(stderr)},
		Sys: &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL, PidFD: &s.pidfd},
	}
	release, err := s.useTaskCgroup(attr.Sys)
	if err != nil {
		return Identity{}, err
	}
	defer release()
	if err := pinThread(0, cfg.Spec.CPUs); err != nil { // the command inherits this thread's affinity
		return Identity{}, err
	}
	s.started = time.Now()
	if cfg.Staged {
		s.pid, err = s.forkStage(cfg, attr)
	} else {
		s.pid, err = syscall.ForkExec(cfg.Spec.Path, append([]string{cfg.Spec.Path}, cfg.Spec.Args...), attr)
	}
	if err != nil {
		return Identity{}, fmt.Errorf("start %s: %w", cfg.Spec.Path, err)
	}
	id, err := s.publishIdentity()
	if err != nil {
		return Identity{}, err
	}
	go s.forward(sigs)
	if cfg.Spec.DieWithParent {
		go s.dieWithParent()
	}
	return id, nil
}

// useTaskCgroup makes a new process start in the command's cgroup, if there is one. Call release after the fork.
func (s *shim) useTaskCgroup(attr *syscall.SysProcAttr) (release func(), err error) {
	if s.spec.Cgroup == "" {
		return func() {}, nil
	}
	fd, err := unix.Open(filepath.Join(s.spec.Cgroup, leafTask), unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open cgroup: %w", err)
	}
	attr.UseCgroupFD = true
	attr.CgroupFD = fd
	return func() { unix.Close(fd) }, nil
}

// becomeReaper makes this process adopt the command's orphans.
func becomeReaper() error {
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("become reaper: %w", err)
	}
	return nil
}

// notifySignals returns a channel that receives the signals to forward to the command.
func (s *shim) notifySignals() <-chan os.Signal {
	s.terminated = make(chan os.Signal, 1)
	signal.Notify(s.terminated, unix.SIGTERM)

	sigs := make(chan os.Signal, 16)
	signal.Notify(sigs, unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGUSR1, unix.SIGUSR2, unix.SIGWINCH)
	return sigs
}

// publishIdentity writes the tree's identity to the identity file. On failure it kills the command.
func (s *shim) publishIdentity() (Identity, error) {
	id, err := s.identify()
	if err == nil && s.spec.AllowExec {
		id.ExecSocket, err = s.listenExec(id)
	}
	if err == nil {
		err = id.save(fdIdentity)
	}
	if err != nil {
		_ = unix.PidfdSendSignal(s.pidfd, unix.SIGKILL, nil, 0)
		return Identity{}, err
	}
	return id, nil
}

// identify returns the tree's identity. The identity needs the PIDs as the host sees them. They are read from /proc,
// because this process may have its own PID namespace.
func (s *shim) identify() (Identity, error) {
	id := Identity{StatusFile: s.spec.StatusFile, Cgroup: s.spec.Cgroup}
	self, err := os.Readlink("/proc/self")
	if err == nil {
		id.PID, err = strconv.Atoi(self)
	}
	if err == nil {
		id.TaskPID, err = hostPID(s.pidfd)
	}
	if err == nil {
		id.BootID, err = bootID()
	}
	if err != nil {
		return id, fmt.Errorf("identify process: %w", err)
	}
	shim, err := readStat(id.PID)
	if err != nil {
		return id, err
	}
	task, err := readStat(id.TaskPID) // not reaped yet, so this works even if it has exited
	id.StartTime = shim.start
	id.TaskStart = task.start
	return id, err
}

// hostPID returns the PID under which the process that pidfd refers to appears in /proc.
func hostPID(pidfd int) (int, error) {
	b, err := os.ReadFile("/proc/self/fdinfo/" + strconv.Itoa(pidfd))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(b)) {
		if v, ok := strings.CutPrefix(line, "Pid:"); ok {
			return strconv.Atoi(strings.TrimSpace(v))
		}
	}
	return 0, errors.New("the kernel does not report the PID of a pidfd")
}

// openLog creates a pipe whose output is copied to the log, and returns the pipe's write end. If logging is disabled,
// it returns a descriptor for /dev/null.
func (s *shim) openLog(l LogFiles, null int) (int, error) {
	if l.Name == "" {
		return unix.FcntlInt(uintptr(null), unix.F_DUPFD_CLOEXEC, 0)
	}
	in, out, err := logPipe(l.Name)
	if err != nil {
		return -1, err
	}
	if err := s.copyLog(l, in); err != nil {
		unix.Close(out)
		return -1, err
	}
	return out, nil
}

// logPipe creates a pipe for the command's output.
func logPipe(name string) (in *os.File, out int, err error) {
	var p [2]int
	if err := unix.Pipe2(p[:], unix.O_CLOEXEC); err != nil {
		return nil, -1, fmt.Errorf("log pipe: %w", err)
	}
	if err := unix.SetNonblock(p[0], true); err != nil { // read end only: the command expects blocking writes
		return nil, -1, fmt.Errorf("log pipe: %w", err)
	}
	return os.NewFile(uintptr(p[0]), name), p[1], nil
}

// copyLog starts copying a pipe to the log, or discards the output if logging is disabled. It makes the command's
// user the owner of the pipe so that the command can open /dev/stdout.
func (s *shim) copyLog(l LogFiles, in *os.File) error {
	if s.cred != nil {
		_ = in.Chown(s.cred.UID, s.cred.GID) // not permitted in some containers; most commands do not need it
	}
	var to io.WriteCloser = discard{}
	if l.Name != "" {
		r, err := openLogFiles(l)
		if err != nil {
			in.Close()
			return err
		}
		to = r
	}
	s.logs.Go(func() {
		defer to.Close()
		defer in.Close()
		buf := make([]byte, copyChunk)
		for {
			n, err := in.Read(buf)
			_, _ = to.Write(buf[:n]) // on a full disk, drop output rather than stop the command
			if err != nil {
				return
			}
		}
	})
	return nil
}

// discard is an io.WriteCloser that drops all data.
type discard struct{}

func (discard) Write(b []byte) (int, error) { return len(b), nil }
func (discard) Close() error                { return nil }

// forward relays signals from the supervisor to the command.
func (s *shim) forward(sigs <-chan os.Signal) {
	for sig := range sigs {
		if n, ok := sig.(syscall.Signal); ok {
			_ = unix.PidfdSendSignal(s.pidfd, n, nil, 0) // the command may have exited
		}
	}
}

func (s *shim) dieWithParent() {
	f := os.NewFile(fdLifeline, "lifeline")
	_, _ = f.Read(make([]byte, 1)) // nothing is ever written, so this blocks until EOF
	_ = unix.PidfdSendSignal(s.pidfd, unix.SIGKILL, nil, 0)
}

// supervise waits for the command to exit, kills its remaining descendants and writes the exit status.
func (s *shim) supervise() int {
	ws := s.reap()
	s.extra.close()
	status := ExitStatus{Code: exitCode(ws), Started: s.started, Finished: time.Now()}
	if ws.Signaled() {
		status.Signal = int(ws.Signal())
	}
	if s.spec.Cgroup != "" {
		events := filepath.Join(s.spec.Cgroup, leafTask, "memory.events")
		n, err := readKey(events, "oom_kill")
		survived := s.spec.Limits.KillOne && status.Signal != int(syscall.SIGKILL)
		status.OOMKilled = err == nil && n > 0 && !survived
		atOwnLimit, err := readKey(events, "oom")
		status.HostOOM = status.OOMKilled && err == nil && atOwnLimit == 0
	}
	within(reapTimeout, s.killOrphans)
	within(drainTimeout, s.logs.Wait)

	signal.Stop(s.terminated) // also waits for a signal that is being delivered
	status.Shutdown = len(s.terminated) > 0
	if WriteJSON(s.spec.StatusFile, status) != nil && status.appendTo(fdIdentity) != nil {
		return 1 // waiters will report the status as Lost
	}
	if status.Shutdown && syncFileSystem(s.spec.Stdout.Dir) == nil {
		status.Synced = true
		_ = WriteJSON(s.spec.StatusFile, status) // otherwise the first status holds
	}
	return 0
}

func syncFileSystem(dir string) error {
	fd, err := unix.Open(dir, unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	return unix.Syncfs(fd)
}

// exitCode returns a process's exit code, or 128 plus the number of the signal that killed it.
func exitCode(ws syscall.WaitStatus) int {
	if ws.Signaled() {
		return 128 + int(ws.Signal())
	}
	return ws.ExitStatus()
}

func within(limit time.Duration, f func()) {
	done := make(chan struct{})
	go func() { f(); close(done) }()
	select {
	case <-done:
	case <-time.After(limit):
	}
}

// reap reaps children, including adopted orphans, until the command itself exits.
func (s *shim) reap() syscall.WaitStatus {
	for {
		var ws syscall.WaitStatus
		pid, err := syscall.Wait4(-1, &ws, 0, nil)
		if pid == s.pid {
			return ws
		}
		if err != nil && err != syscall.EINTR {
			return ws // not expected: the command remains a child until it is reaped
		}
		s.extra.exited(pid, ws)
	}
}

// killOrphans kills all processes that the command left running. The supervisor is a subreaper, so each of them
// eventually becomes its child. Once the supervisor has no children, all of them are gone.
func (s *shim) killOrphans() {
	if s.spec.LeaveOrphans || s.killByCgroup() {
		return
	}
	for {
		if s.spec.Cgroup != "" {
			_ = killCgroup(filepath.Join(s.spec.Cgroup, leafTask)) // requires Linux 5.14; the code below is the fallback
		}
		if os.Getpid() == 1 {
			_ = unix.Kill(-1, unix.SIGKILL) // every other process in this PID namespace
		} else {
			killTree(os.Getpid())
		}
		if _, err := syscall.Wait4(-1, nil, 0, nil); err != nil && err != syscall.EINTR {
			return
		}
	}
}

// killByCgroup kills the command's cgroup if the command runs as root without isolation, and reports whether it did.
// As in Nomad, such a command may move processes to other cgroups so that they outlive it. An agent does this.
func (s *shim) killByCgroup() bool {
	privileged := os.Geteuid() == 0 && s.cred == nil && s.spec.Isolation == nil
	dir := filepath.Join(s.spec.Cgroup, leafTask)
	if !privileged || s.spec.Cgroup == "" || killCgroup(dir) != nil {
		return false
	}
	for populated(dir) {
		time.Sleep(emptyPoll)
	}
	for {
		if pid, _ := syscall.Wait4(-1, nil, syscall.WNOHANG, nil); pid <= 0 { // any error means that no child is left
			return true
		}
	}
}

// killTree sends SIGKILL to every descendant of root.
func killTree(root int) {
	procs, _ := descendants(root) // nothing can be done without /proc
	for _, st := range procs {
		_ = unix.Kill(st.pid, unix.SIGKILL)
	}
}
