package proc

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/seccomp"
)

// stageConfig configures the stage process. This short-lived copy of the current binary does the setup that is needed
// between fork and exec. It applies settings such as the user and the rlimits to itself, and then execs the command.
type stageConfig struct {
	Spec   Spec        `json:"spec"`
	Cred   *credential `json:"cred"`
	Parent int         `json:"parent"` // the supervisor's pid as the stage sees it
	Ahead  bool        `json:"ahead"`  // a spare, which switches users later in Await
	Join   *joinConfig `json:"join"`   // set for an extra command; see Process.Exec
}

// forkStage re-executes this binary as the stage process and waits until it has executed the command.
func (s *shim) forkStage(cfg shimConfig, attr *syscall.ProcAttr) (int, error) {
	conf, err := json.Marshal(stageConfig{Spec: cfg.Spec, Cred: cfg.Cred, Parent: os.Getpid(), Ahead: cfg.Ahead})
	if err != nil {
		return 0, err
	}
	confR, confW, err := os.Pipe()
	if err != nil {
		return 0, err
	}
	defer confR.Close()
	repR, repW, err := os.Pipe()
	if err != nil {
		confW.Close()
		return 0, err
	}
	defer repR.Close()
	staged := *attr
	staged.Dir = "/"
	staged.Env = helperEnv("off") // it is gone before its garbage matters
	staged.Files = append(attr.Files, confR.Fd(), repW.Fd())
	staged.Sys.Cloneflags |= cfg.Spec.namespaces()
	pid, err := syscall.ForkExec(selfExe, []string{filepath.Base(os.Args[0]), argStage}, &staged)
	repW.Close()
	if err != nil {
		confW.Close()
		return 0, fmt.Errorf("prepare: %w", err)
	}
	_, err = confW.Write(conf)
	err = errors.Join(err, confW.Close())
	text, readErr := io.ReadAll(io.LimitReader(repR, 4096))
	if err := errors.Join(err, readErr); err != nil || len(text) > 0 {
		_ = unix.PidfdSendSignal(s.pidfd, unix.SIGKILL, nil, 0)
		_, _ = syscall.Wait4(pid, nil, 0, nil)
		if len(text) > 0 {
			err = errors.New(string(text))
		}
		return 0, err
	}
	return pid, nil
}

// stageMain sets up this process and execs the command. On failure it writes the error to fdReport.
func stageMain() {
	runtime.LockOSThread() // several settings are per thread and must be made on the thread that calls execve
	unix.CloseOnExec(fdConfig)
	unix.CloseOnExec(fdReport)
	var cfg stageConfig
	err := readConfig(&cfg)
	if err == nil {
		err = cfg.exec()
	}
	if cfg.Join != nil {
		_ = sendExecReply(execReply{Error: err.Error()}, nil)
	} else {
		_, _ = os.NewFile(fdReport, "report").WriteString(err.Error())
	}
	os.Exit(1)
}

// exec applies the settings and executes the command. It returns only on error.
func (c *stageConfig) exec() error {
	if c.Spec.OOMScoreAdj != 0 {
		if err := os.WriteFile("/proc/self/oom_score_adj", []byte(strconv.Itoa(c.Spec.OOMScoreAdj)), 0); err != nil {
			return fmt.Errorf("set oom score: %w", err)
		}
	}
	if err := c.enter(); err != nil {
		return err
	}
	if c.Spec.Isolation != nil {
		if err := c.dropPrivileges(); err != nil {
			return fmt.Errorf("isolate: %w", err)
		}
	}
	// Change the directory before switching users, because the command's user may lack access to its parents.
	if c.Spec.Isolation == nil {
		if err := os.Chdir(c.Spec.Dir); err != nil {
			return err
		}
	}
	for _, l := range c.Spec.Rlimits.all() {
		// Use package syscall, not unix, so that the runtime does not restore the inherited RLIMIT_NOFILE on exec.
		if err := syscall.Setrlimit(l.resource, &syscall.Rlimit{Cur: l.soft, Max: l.hard}); err != nil {
			return l.failed(err)
		}
	}
	if c.Cred != nil && !c.Ahead {
		if err := c.Cred.apply(); err != nil {
			return err
		}
	}
	if c.Spec.Isolation != nil && c.Spec.Isolation.LowPorts {
		if err := keepOnly(unix.CAP_NET_BIND_SERVICE); err != nil {
			return fmt.Errorf("allow low ports: %w", err)
		}
	}
	// Set the parent-death signal again, because changing the user clears it.
	if err := unix.Prctl(unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0); err != nil {
		return fmt.Errorf("set parent death signal: %w", err)
	}
	if os.Getppid() != c.Parent {
		return errors.New("the supervisor died")
	}
	if c.Join != nil {
		if err := c.Join.connectStreams(); err != nil {
			return fmt.Errorf("connect standard streams: %w", err)
		}
	}
	path := c.Spec.Path
	if c.Spec.Isolation != nil {
		// Look up the program inside the sandbox and as the command's user, so that a job cannot probe for host files.
		err := os.Chdir(c.Spec.Dir)
		if err == nil {
			path, err = lookPath(path, c.Spec.Dir, c.Spec.Env)
		}
		if err != nil {
			return withVisibilityHint(err)
		}
		if err := seccomp.DenyRisky(); err != nil {
			return err
		}
	}
	err := syscall.Exec(path, append([]string{path}, c.Spec.Args...), c.Spec.Env)
	// The program was found earlier, so the missing file must be its interpreter or dynamic loader.
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("the interpreter or loader of %s: %w", path, err)
	}
	if c.Spec.Isolation != nil {
		err = withVisibilityHint(err)
	}
	return err
}

// withVisibilityHint adds a hint about isolation to a "not found" error.
func withVisibilityHint(err error) error {
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return fmt.Errorf("%w; isolated tasks see only system programs, their own directories and paths exposed with the "+
		"agent's --host-path flag", err)
}

// enter sets up the command's new namespaces, or joins those of a running tree.
func (c *stageConfig) enter() error {
	if c.Join != nil {
		return c.Join.enter(&c.Spec)
	}
	if c.Spec.NetNamespace != "" {
		if err := enterNetwork(c.Spec.NetNamespace); err != nil {
			return fmt.Errorf("enter the network namespace: %w", err)
		}
	}
	if c.Spec.NoNetwork {
		if err := loopbackUp(); err != nil {
			return fmt.Errorf("bring up loopback: %w", err)
		}
	}
	if c.Spec.namespaces()&unix.CLONE_NEWUTS != 0 {
		if err := unix.Sethostname([]byte(c.Spec.Isolation.Hostname)); err != nil {
			return fmt.Errorf("set the host name: %w", err)
		}
	}
	if c.Spec.Isolation != nil {
		if err := c.Spec.Isolation.enter(c.Cred); err != nil {
			return fmt.Errorf("isolate: %w", err)
		}
	}
	return nil
}

// dropPrivileges ensures that the command cannot gain capabilities. A spare keeps CAP_SETUID and CAP_SETGID until it
// switches users.
func (c *stageConfig) dropPrivileges() error {
	var keep []uintptr
	if c.Ahead {
		keep = []uintptr{unix.CAP_SETGID, unix.CAP_SETUID}
	}
	if c.Spec.Isolation.LowPorts {
		keep = append(keep, unix.CAP_NET_BIND_SERVICE)
		if err := unix.Prctl(unix.PR_SET_KEEPCAPS, 1, 0, 0, 0); err != nil { // keepOnly drops the others
			return fmt.Errorf("keep capabilities: %w", err)
		}
	}
	if err := dropCapabilities(keep...); err != nil {
		return err
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("set no_new_privs: %w", err)
	}
	return nil
}

// keepOnly drops all of this thread's capabilities but one, which must be below 32, and passes that one on to the
// command.
func keepOnly(capability uintptr) error {
	bit := uint32(1) << capability
	sets := [2]unix.CapUserData{{Permitted: bit, Inheritable: bit}}
	if err := unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0]); err != nil {
		return err
	}
	return unix.Prctl(unix.PR_CAP_AMBIENT, unix.PR_CAP_AMBIENT_RAISE, capability, 0, 0)
}

// apply permanently switches this process to the user and groups in c.
func (c *credential) apply() error {
	err := syscall.Setgroups(c.Groups)
	if err == nil {
		err = syscall.Setgid(c.GID)
	}
	if err == nil {
		err = syscall.Setuid(c.UID)
	}
	if err != nil {
		return fmt.Errorf("switch to user %d: %w", c.UID, err)
	}
	return nil
}

// rlimit holds the arguments for one setrlimit(2) call.
type rlimit struct {
	name       string
	resource   int
	soft, hard uint64
}

func (l rlimit) failed(err error) error { return fmt.Errorf("limit %s to %d: %w", l.name, l.soft, err) }

// all returns the limits that are set.
func (r Rlimits) all() []rlimit {
	all := []rlimit{
		{"CPU seconds", unix.RLIMIT_CPU, r.CPUSeconds, r.CPUSeconds + 1},
		{"file bytes", unix.RLIMIT_FSIZE, r.FileBytes, r.FileBytes},
		{"open files", unix.RLIMIT_NOFILE, r.OpenFiles, r.OpenFiles},
		{"processes", unix.RLIMIT_NPROC, r.Processes, r.Processes},
	}
	return slices.DeleteFunc(all, func(l rlimit) bool { return l.soft == 0 })
}

// enterNetwork moves this thread into the network namespace at path.
func enterNetwork(path string) error {
	ns, err := os.Open(path)
	if err != nil {
		return err
	}
	defer ns.Close()
	return unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET)
}

func loopbackUp() error {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	ifr, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	if err := unix.IoctlIfreq(fd, unix.SIOCGIFFLAGS, ifr); err != nil {
		return err
	}
	ifr.SetUint16(ifr.Uint16() | unix.IFF_UP)
	return unix.IoctlIfreq(fd, unix.SIOCSIFFLAGS, ifr)
}

// dropCapabilities removes all but the given capabilities from the bounding set.
func dropCapabilities(keep ...uintptr) error {
	for c := uintptr(0); c <= 63; c++ {
		if slices.Contains(keep, c) {
			continue
		}
		err := unix.Prctl(unix.PR_CAPBSET_DROP, c, 0, 0, 0)
		if errors.Is(err, unix.EINVAL) {
			return nil // past the last capability that the kernel supports
		}
		if err != nil {
			return fmt.Errorf("drop capability %d: %w", c, err)
		}
	}
	return nil
}
