package proc

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// errIncompatible is returned for a Spec with settings that cannot be applied to a running spare.
var errIncompatible = errors.New(
	"incompatible spare: cannot change the CPUs, isolation, log sharing or program of a running process")

// Spare is a command and its supervisor, started in advance so that they are ready when needed. The command's program
// must call Await. An unused spare exits when its starter does.
type Spare struct {
	path      string
	isolation *Isolation
	helper    *helper
	identity  *os.File
}

// assignment holds the settings that a spare's command receives and applies in Await. The supervisor applies the rest
// of the Spec.
type assignment struct {
	Args []string    `json:"args"`
	Env  []string    `json:"env"`
	Dir  string      `json:"dir"`
	Cred *credential `json:"cred,omitempty"` // user to switch to
}

// Prepare starts a spare, using only the Path, Args, Env and Isolation fields of spec. An unused spare keeps its
// identity file in dir, which must be on the same file system as the status file that is later passed to Spare.Start.
// An isolated spare retains the capability to switch users until Spare.Start assigns it a user.
func Prepare(spec Spec, dir string) (_ *Spare, err error) {
	if !mainCalled.Load() {
		return nil, errMainNotCalled
	}
	s := &Spare{path: spec.Path, isolation: spec.Isolation}
	if s.isolation == nil {
		s.path, err = lookPath(spec.Path, "/", spec.Env)
	} else {
		err = errors.Join(s.isolation.validate(), s.isolation.checkSources())
	}
	if err != nil {
		return nil, fmt.Errorf("prepare %s: %w", spec.Path, err)
	}
	if s.identity, err = os.CreateTemp(dir, "spare-*"); err != nil {
		return nil, fmt.Errorf("prepare %s: identity file: %w", spec.Path, err)
	}
	cfg := shimConfig{Ahead: true, Spec: Spec{
		Path: s.path, Args: spec.Args, Env: append([]string{}, spec.Env...), Dir: "/", Isolation: s.isolation,
	}}
	if s.isolation != nil {
		cfg.Cred = &credential{}
	}
	if err = lock(s.identity, unix.LOCK_EX); err == nil {
		s.helper, err = new(Process).launch(cfg, s.identity)
	}
	if err == nil {
		err = json.NewEncoder(s.helper.conf).Encode(cfg)
	}
	if err != nil {
		s.Close()
		return nil, fmt.Errorf("prepare %s: %w", spec.Path, err)
	}
	return s, nil
}

// Start runs spec on the spare, which receives Args, Env and Dir through Await. On error the spare is closed, and the
// caller can fall back to the package-level Start.
func (s *Spare) Start(spec Spec) (*Process, error) {
	defer s.identity.Close()
	err := spec.validate()
	if err == nil {
		var p *Process
		if p, err = start(spec, s); err == nil {
			return p, nil
		}
	}
	s.Close()
	return nil, fmt.Errorf("start %s: %w", spec.Path, err)
}

// compatible reports whether the spare can run cfg.
func (s *Spare) compatible(cfg shimConfig) bool {
	spec := cfg.Spec
	customLifetime := spec.DieWithParent || spec.LeaveOrphans
	ownNetwork := spec.NoNetwork || spec.NetNamespace != ""
	needsSetup := spec.CPUs != nil || ownNetwork || spec.OOMScoreAdj != 0
	if spec.Path != s.path || customLifetime || needsSetup {
		return false
	}
	// A spare has separate pipes for stdout and stderr, so it cannot keep their output in order in a combined log.
	if spec.Stdout.Name != "" && spec.Stdout == spec.Stderr {
		return false
	}
	if s.isolation == nil {
		return !cfg.Staged
	}
	return spec.Isolation != nil && spec.Isolation.extends(s.isolation)
}

// Close kills an unused spare.
func (s *Spare) Close() {
	if s.helper != nil {
		s.helper.kill()
	}
	s.identity.Close()
	_ = os.Remove(s.identity.Name()) // already renamed if the spare was used
}

// startSpare starts a command that waits for its assignment.
func (s *shim) startSpare(cfg shimConfig) error {
	if err := becomeReaper(); err != nil {
		return err
	}
	var in [2]int
	if err := unix.Pipe2(in[:], unix.O_CLOEXEC); err != nil {
		return err
	}
	defer unix.Close(in[0])
	s.stdin = os.NewFile(uintptr(in[1]), "orders")
	var out, errs int
	var err error
	if s.stdout, out, err = logPipe("stdout"); err != nil {
		return err
	}
	defer unix.Close(out)
	if s.stderr, errs, err = logPipe("stderr"); err != nil {
		return err
	}
	defer unix.Close(errs)
	attr := &syscall.ProcAttr{
		Dir: "/", Env: cfg.Spec.Env, Files: []uintptr{uintptr(in[0]), uintptr(out), uintptr(errs)},
		Sys: &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL, PidFD: &s.pidfd},
	}
	if s.isolation = cfg.Spec.Isolation; s.isolation != nil {
		s.pid, err = s.forkStage(cfg, attr)
	} else {
		s.pid, err = syscall.ForkExec(cfg.Spec.Path, append([]string{cfg.Spec.Path}, cfg.Spec.Args...), attr)
	}
	return err
}

// addMounts adds mounts to the running command's mount namespace.
func (s *shim) addMounts(mounts []Mount) error {
	if len(mounts) == 0 {
		return nil
	}
	trees, err := detachAll(mounts)
	if err != nil {
		return err
	}
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlock: the thread changes namespaces, so it must exit with this goroutine
		done <- attachIn(s.pidfd, trees)
	}()
	return <-done
}

// attachIn moves this thread into the mount namespace of a process, and mounts trees there.
func attachIn(pidfd int, trees []tree) error {
	err := unix.Unshare(unix.CLONE_FS)
	if err == nil {
		err = unix.Setns(pidfd, unix.CLONE_NEWNS)
	}
	if err != nil {
		return fmt.Errorf("enter the mount namespace: %w", err)
	}
	unix.Umask(isolatedUmask) // affects only this thread after unshare(CLONE_FS)
	root, err := unix.Open("/", unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(root)
	return attach(root, trees)
}

// setRlimits applies the rlimits to the running command.
func (s *shim) setRlimits() error {
	for _, l := range s.spec.Rlimits.all() {
		if err := unix.Prlimit(s.pid, l.resource, &unix.Rlimit{Cur: l.soft, Max: l.hard}, nil); err != nil {
			return l.failed(err)
		}
	}
	return nil
}

// dispatch sends a spare its assignment and starts supervising it.
func (s *shim) dispatch(cred *credential) (Identity, error) {
	sigs := s.notifySignals()
	if err := errors.Join(s.copyLog(s.spec.Stdout, s.stdout), s.copyLog(s.spec.Stderr, s.stderr)); err != nil {
		return Identity{}, err
	}
	if s.spec.Cgroup != "" {
		for leaf, pid := range map[string]int{leafShim: os.Getpid(), leafTask: s.pid} {
			if err := writeControl(filepath.Join(s.spec.Cgroup, leaf), "cgroup.procs", strconv.Itoa(pid)); err != nil {
				return Identity{}, fmt.Errorf("enter cgroup: %w", err)
			}
		}
	}
	if err := joinV1(s.spec.Cgroup, os.Getpid(), s.pid); err != nil {
		return Identity{}, err
	}
	if s.isolation != nil {
		known := s.isolation.mounts()
		more := slices.DeleteFunc(s.spec.Isolation.mounts(), func(m Mount) bool { return slices.Contains(known, m) })
		if err := s.addMounts(more); err != nil {
			return Identity{}, err
		}
		if err := s.setRlimits(); err != nil {
			return Identity{}, err
		}
	}
	s.started = time.Now()
	id, err := s.publishIdentity()
	if err != nil {
		return Identity{}, err
	}
	err = errors.Join(json.NewEncoder(s.stdin).Encode(assignment{s.spec.Args, s.spec.Env, s.spec.Dir, cred}),
		s.stdin.Close())
	if err != nil {
		return Identity{}, fmt.Errorf("send assignment to spare: %w", err)
	}
	go s.forward(sigs)
	return id, nil
}

// Await is called by a program that was started as a Spare, and blocks until the program's assignment arrives. It
// sets the user, environment, working directory and standard input as Start would have, and returns the arguments. It
// returns io.EOF if the spare is no longer needed.
func Await() (args []string, err error) {
	var o assignment
	if err := json.NewDecoder(os.Stdin).Decode(&o); err != nil {
		return nil, err
	}
	null, err := os.Open(os.DevNull)
	if err != nil {
		return nil, err
	}
	defer null.Close()
	if err := unix.Dup3(int(null.Fd()), 0, 0); err != nil {
		return nil, err
	}
	os.Clearenv()
	for _, kv := range o.Env {
		name, value, _ := strings.Cut(kv, "=")
		if err := os.Setenv(name, value); err != nil {
			return nil, fmt.Errorf("environment: %w", err)
		}
	}
	if o.Cred != nil {
		if err := o.Cred.apply(); err != nil {
			return nil, err
		}
		// Restore the dumpable flag, which the kernel clears when the user changes. Without the flag, this process
		// cannot access its own /proc/self.
		if err := unix.Prctl(unix.PR_SET_DUMPABLE, 1, 0, 0, 0); err != nil {
			return nil, fmt.Errorf("make /proc/self readable: %w", err)
		}
	}
	return o.Args, os.Chdir(o.Dir)
}
