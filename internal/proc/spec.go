package proc

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Spec describes a command to start. Unless noted otherwise, the command inherits the caller's setting for each
// optional field that is left unset.
type Spec struct {
	Path   string   // program path, or a bare name to look up in Env's PATH
	Args   []string // arguments, without the program's name
	Env    []string // complete environment as "KEY=value"; nothing is added
	Dir    string   // working directory; required, absolute
	Stdout LogFiles // log for standard output; discarded if zero
	Stderr LogFiles // log for standard error; discarded if zero

	// StatusFile is the absolute path where the supervisor writes the ExitStatus as JSON. The Identity goes to the same
	// path plus ".id". StatusFile is required and must be unique among running commands.
	StatusFile string

	// LeaveOrphans lets the command's descendants keep running after it exits. By default they are killed. Set it for a
	// command that supervises other processes and reattaches to them after a restart.
	LeaveOrphans bool

	// AllowExec enables Process.Exec. The supervisor then listens on a socket in the directory of StatusFile, which
	// must be inaccessible to other users.
	AllowExec bool

	DieWithParent bool // kill the tree when the starter dies or detaches
	// User is a user name, a UID or UID:GID. It defaults to "nobody" if Isolation is set, and to the caller's user
	// otherwise.
	User string
	// Groups lists supplementary GIDs and requires User to be set. An isolated command gets only these groups. Other
	// commands also get the groups that the user belongs to.
	Groups []int

	Cgroup      string // cgroup v2 directory to create under Capabilities.CgroupParent; "" for none
	Limits      Limits // requires Cgroup
	Rlimits     Rlimits
	OOMScoreAdj int   // -1000..1000; 0 inherits
	CPUs        []int // CPUs that the tree may run on; nil inherits

	Isolation *Isolation // nil disables isolation
	NoNetwork bool       // use a private network namespace with only a loopback interface
	// NetNamespace is the path of an existing network namespace to run in. It requires root.
	NetNamespace string
}

// LogFiles describes a series of rotated files named Dir/Name.0, Dir/Name.1, and so on, as in Nomad's alloc/logs.
// When a file reaches MaxBytes, logging moves to the next index. Only the newest MaxFiles files are kept. A restarted
// command appends to the newest file.
type LogFiles struct {
	Dir      string
	Name     string // e.g. "web.stdout"
	MaxFiles int    // 0 means DefaultLogFiles
	MaxBytes int64  // per file; 0 means DefaultLogBytes

	Spool Spool `json:",omitzero"`
}

// Defaults for LogFiles. They match those of Nomad's logs block.
const (
	DefaultLogFiles = 10
	DefaultLogBytes = 10 << 20
)

// Limits apply to the whole tree and are enforced by cgroup v2. Zero means no limit. See
// Documentation/admin-guide/cgroup-v2.rst in the kernel sources.
type Limits struct {
	MemoryBytes int64 // memory.max, without swap; exceeding it kills the whole tree and sets OOMKilled
	MemoryLow   int64 // memory.low; bytes that the kernel reclaims only after unprotected memory; needs MemoryBytes
	CPUShares   int64 // relative weight under contention, in MHz as in Nomad (cpu.weight)
	CPUMillis   int64 // hard limit in thousandths of a CPU (cpu.max)
	PIDs        int64 // processes and threads (pids.max)

	// KillOne makes the kernel kill only one process if the tree exceeds MemoryBytes (memory.oom.group).
	KillOne bool `json:",omitempty"`
}

// Rlimits are per-process limits; see setrlimit(2). Zero keeps the inherited limit. There is deliberately no address
// space limit, because inference runtimes reserve far more memory than they use.
type Rlimits struct {
	CPUSeconds uint64 // SIGXCPU at the limit, SIGKILL a second later
	FileBytes  uint64 // largest file a process may write
	OpenFiles  uint64
	// Processes limits the user's processes and threads across the whole machine. Set it only if the command has a
	// dedicated user.
	Processes uint64
}

// errMainNotCalled is returned if the program never called Main. The process started as a supervisor would otherwise
// run as another copy of the whole program.
var errMainNotCalled = errors.New("proc: Main was not called: call proc.Main() first in main or TestMain")

func (s *Spec) validate() error {
	var errs []error
	need := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	need(s.Path != "", "no program given (Path)")
	need(filepath.IsAbs(s.Dir), "working directory %q is not absolute", s.Dir)
	need(filepath.IsAbs(s.StatusFile), "status file %q is not absolute", s.StatusFile)
	need(s.Cgroup == "" || filepath.IsAbs(s.Cgroup), "cgroup %q is not an absolute directory", s.Cgroup)
	need(s.NetNamespace == "" || !s.NoNetwork, "NetNamespace cannot be combined with NoNetwork")
	need(s.User != "" || len(s.Groups) == 0, "groups need a user (User)")
	need(s.Limits == Limits{} || s.Cgroup != "", "limits need a cgroup (Cgroup)")
	need(s.OOMScoreAdj >= -1000 && s.OOMScoreAdj <= 1000, "oom score adjustment %d is not within -1000..1000",
		s.OOMScoreAdj)
	need(!slices.ContainsFunc(s.CPUs, func(cpu int) bool { return cpu < 0 || cpu >= maxCPUs }),
		"CPUs %v are not within 0..%d", s.CPUs, maxCPUs-1)
	need(!s.LeaveOrphans || s.Cgroup == "" && s.Isolation == nil,
		"LeaveOrphans cannot be combined with a cgroup or isolation, which kill all processes on exit")
	for _, v := range append(append([]string{s.Path}, s.Args...), s.Env...) {
		need(!strings.ContainsRune(v, 0), "argument or variable %q contains a NUL byte", v)
	}
	for _, l := range []LogFiles{s.Stdout, s.Stderr} {
		need(l.Name == "" || filepath.IsAbs(l.Dir), "log directory %q is not absolute", l.Dir)
		need(l.Name == filepath.Base(l.Name) || l.Name == "", "log name %q is not a plain file name", l.Name)
		need(l.Spool.Dir == "" || filepath.IsAbs(l.Spool.Dir), "spool directory %q is not absolute", l.Spool.Dir)
		need(l.MaxFiles >= 0 && l.MaxBytes >= 0, "log limits of %q are negative", l.Name)
	}
	if s.Isolation != nil {
		errs = append(errs, s.Isolation.validate())
	}
	return errors.Join(errs...)
}

// staged reports whether the command needs a stage process to do setup between fork and exec.
func (s *Spec) staged(cred *credential) bool {
	limits := s.Rlimits != Rlimits{} || s.OOMScoreAdj != 0
	return s.namespaces() != 0 || s.NetNamespace != "" || limits || cred != nil
}

// namespaces returns the clone flags of the namespaces that the command does not share with its supervisor.
func (s *Spec) namespaces() (flags uintptr) {
	if s.Isolation != nil {
		flags |= unix.CLONE_NEWNS | unix.CLONE_NEWIPC
	}
	if s.Isolation != nil && s.Isolation.Hostname != "" {
		flags |= unix.CLONE_NEWUTS
	}
	if s.NoNetwork {
		flags |= unix.CLONE_NEWNET
	}
	return flags
}

// credential holds a user's numeric IDs.
type credential struct {
	UID    int   `json:"uid"`
	GID    int   `json:"gid"`
	Groups []int `json:"groups"`
}

// root reports whether the user or one of its groups is root.
func (c *credential) root() bool { return c.UID == 0 || c.GID == 0 || slices.Contains(c.Groups, 0) }

// lookupUser resolves a user name, a UID or UID:GID. If a UID has no passwd entry, the GID is set to the same number.
func lookupUser(name string) (*credential, error) {
	if uidText, gidText, ok := strings.Cut(name, ":"); ok {
		uid, uidErr := strconv.ParseUint(uidText, 10, 31)
		gid, gidErr := strconv.ParseUint(gidText, 10, 31)
		if err := errors.Join(uidErr, gidErr); err != nil {
			return nil, fmt.Errorf("user %q: %w", name, err)
		}
		return &credential{UID: int(uid), GID: int(gid)}, nil
	}
	u, err := user.Lookup(name)
	if err != nil {
		if u, err = user.LookupId(name); err != nil {
			if id, numErr := strconv.ParseUint(name, 10, 31); numErr == nil {
				return &credential{UID: int(id), GID: int(id)}, nil
			}
			return nil, fmt.Errorf("user %q: %w", name, err)
		}
	}
	c := &credential{}
	if c.UID, err = strconv.Atoi(u.Uid); err != nil {
		return nil, fmt.Errorf("user %q has uid %q: %w", name, u.Uid, err)
	}
	if c.GID, err = strconv.Atoi(u.Gid); err != nil {
		return nil, fmt.Errorf("user %q has gid %q: %w", name, u.Gid, err)
	}
	groups, err := u.GroupIds()
	if err != nil {
		return nil, fmt.Errorf("groups of user %q: %w", name, err)
	}
	for _, g := range groups {
		if id, err := strconv.Atoi(g); err == nil {
			c.Groups = append(c.Groups, id)
		}
	}
	return c, nil
}

// defaultPath is searched when Env has no PATH.
const defaultPath = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

// lookPath finds the program like execvp, but uses the PATH from the command's environment.
func lookPath(name, dir string, env []string) (string, error) {
	if strings.ContainsRune(name, '/') {
		if !filepath.IsAbs(name) {
			name = filepath.Join(dir, name)
		}
		return name, executable(name)
	}
	path := defaultPath
	for _, kv := range env {
		if v, ok := strings.CutPrefix(kv, "PATH="); ok {
			path = v
		}
	}
	for _, d := range filepath.SplitList(path) {
		if !filepath.IsAbs(d) {
			d = filepath.Join(dir, d)
		}
		if p := filepath.Join(d, name); executable(p) == nil {
			return p, nil
		}
	}
	return "", fmt.Errorf("program %q: %w in PATH %q", name, os.ErrNotExist, path)
}

func executable(path string) error {
	fi, err := os.Stat(path)
	switch {
	case err != nil:
		return fmt.Errorf("program: %w", err)
	case fi.IsDir() || fi.Mode()&0o111 == 0:
		return fmt.Errorf("program %s is not executable: %w", path, os.ErrPermission)
	}
	return nil
}
