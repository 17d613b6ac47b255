package proc

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/seccomp"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// fdParent is a Child's end of the socket to its parent.
const fdParent = 3

// A Confinement limits a Child. No Child can start programs, open connections or signal other processes.
type Confinement struct {
	MemoryBytes uint64 // on top of the memory used at startup

	// Isolate makes the child run as UID and GID, with no files but those that its parent sends. It requires
	// Capabilities.Isolation. Without it, the child has the parent's user and file system.
	Isolate  bool
	UID, GID int
	// AnyOwner lets an isolated child read, change and give away those files, whoever owns them.
	AnyOwner bool

	// Sealed leaves the child nothing but its connection: it cannot open any file. It needs no privileges, and excludes
	// Isolate. A child of root also becomes the user nobody.
	Sealed bool
}

// A Child is a copy of this program that works on untrusted input. It has no supervisor, so it starts in a third of the
// time that an isolated command takes. It must exit when its connection ends.
type Child struct {
	Conn *net.UnixConn

	isolated bool
	process  *os.Process
	done     chan struct{}
	end      string
}

// StartChild starts this program with a first argument, on which it must call EnterChild.
func StartChild(arg string, env []string, c Confinement) (*Child, error) {
	if c.Isolate && c.UID <= 0 {
		return nil, fmt.Errorf("an isolated child cannot run as user %d", c.UID)
	}
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	theirs := os.NewFile(uintptr(pair[1]), "parent")
	defer theirs.Close()
	conn, err := unixConn(pair[0])
	if err != nil {
		return nil, err
	}
	messages, output, err := os.Pipe()
	if err != nil {
		conn.Close()
		return nil, err
	}
	defer output.Close()

	// The child can reopen its descriptors. It therefore gets neither /dev/null nor the files of its cgroup.
	attr := &os.ProcAttr{
		Dir: "/", Files: []*os.File{output, output, output, theirs}, Sys: &syscall.SysProcAttr{Setsid: true},
		Env: slices.Concat(env, []string{
			"GOGC=off", // until EnterChild; collecting would add a quarter to the cost of the start
			"GODEBUG=containermaxprocs=0", "GORACE=atexit_sleep_ms=0", "LD_LIBRARY_PATH=" + os.Getenv("LD_LIBRARY_PATH"),
		}),
	}
	if c.Isolate && c.AnyOwner { // only exec can give capabilities to all threads
		attr.Sys.Credential = &syscall.Credential{Uid: uint32(c.UID), Gid: uint32(c.GID)}
		attr.Sys.AmbientCaps = fileCapabilities()
	}
	settings, _ := json.Marshal(c) // cannot fail
	process, err := os.StartProcess(selfExe, []string{filepath.Base(os.Args[0]), arg, string(settings)}, attr)
	if err != nil {
		conn.Close()
		messages.Close()
		return nil, err
	}

	child := &Child{Conn: conn, isolated: c.Isolate, process: process, done: make(chan struct{})}
	go child.wait(messages)
	return child, nil
}

// fileCapabilities returns the capabilities for Confinement.AnyOwner. The child calls chroot once, and its filter then
// denies that.
func fileCapabilities() []uintptr {
	all := []uintptr{unix.CAP_CHOWN, unix.CAP_DAC_OVERRIDE, unix.CAP_FOWNER, unix.CAP_SYS_CHROOT}
	if has, _ := unix.PrctlRetInt(unix.PR_CAPBSET_READ, unix.CAP_LEASE, 0, 0, 0); has == 1 { // containers often lack it
		all = append(all, unix.CAP_LEASE)
	}
	return all
}

// unixConn takes over the descriptor of a Unix socket.
func unixConn(fd int) (*net.UnixConn, error) {
	f := os.NewFile(uintptr(fd), "socket")
	defer f.Close()
	conn, err := net.FileConn(f)
	if err != nil {
		return nil, err
	}
	return conn.(*net.UnixConn), nil
}

func (c *Child) wait(messages *os.File) {
	defer close(c.done)
	defer messages.Close()
	const maxMessage = 200
	text, _ := io.ReadAll(io.LimitReader(messages, maxMessage)) // the exit status stands in for it
	_, _ = io.Copy(io.Discard, messages)

	state, _ := c.process.Wait() // nothing else waits for the process
	firstLine, _, _ := strings.Cut(string(text), "\n")
	c.end = cmp.Or(firstLine, state.String())
}

// Done returns a channel that is closed once the child has exited.
func (c *Child) Done() <-chan struct{} { return c.done }

// Reason returns the first line that the child printed, or else its exit status. It is valid after Done is closed.
func (c *Child) Reason() string { return c.end }

// Kill ends the child, without waiting.
func (c *Child) Kill() { _ = c.process.Kill() } // it may have exited

// Memory returns the bytes of resident memory that the child shares with no other process.
func (c *Child) Memory() int64 { return PrivateMemory(c.process.Pid) }

// PrivateMemory is like Child.Memory for any process. It returns 0 if the process has exited.
func PrivateMemory(pid int) int64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid)) // it may have exited
	var size, resident, shared int64
	if _, err := fmt.Sscan(string(text), &size, &resident, &shared); err != nil {
		return 0
	}
	return (resident - shared) * int64(os.Getpagesize())
}

// OpenDir opens a directory to send to the child. An isolated child cannot leave it through "..", because it is the top
// of a mount that is attached nowhere. Tasks must not be able to modify the directory's parents.
func (c *Child) OpenDir(path string) (*os.File, error) {
	if !c.isolated {
		return os.OpenFile(path, unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	}
	mount, err := detach(Mount{Source: path, Writable: true})
	if err != nil {
		return nil, err
	}
	defer mount.close()
	fd, err := unix.Openat(mount.fd, ".", unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, &os.PathError{Op: "open", Path: path, Err: err}
	}
	return os.NewFile(uintptr(fd), path), nil
}

// EnterChild applies the Confinement to a process that StartChild has started. It returns the connection to the parent.
func EnterChild() (*net.UnixConn, error) {
	var c Confinement
	if err := json.Unmarshal([]byte(os.Args[len(os.Args)-1]), &c); err != nil {
		return nil, err
	}
	signal.Ignore(unix.SIGINT, unix.SIGTERM) // a parent that shuts down may still need it

	// The child counts toward no task's memory, so it must be the first to go when the node runs out.
	_ = os.WriteFile("/proc/self/oom_score_adj", []byte("1000"), 0) // some sandboxes refuse
	debug.SetGCPercent(100)
	debug.SetMemoryLimit(int64(c.MemoryBytes / 4 * 3))
	if err := LimitMemory(c.MemoryBytes); err != nil {
		return nil, err
	}
	if c.Isolate {
		if err := c.isolate(); err != nil {
			return nil, fmt.Errorf("isolate: %w", err)
		}
	}

	if c.Sealed && os.Geteuid() == 0 {
		const nobodyID = 65534
		_ = (&credential{UID: nobodyID, GID: nobodyID}).apply() // a user namespace may lack it; the filter holds anyway
	}
	conn, err := unixConn(fdParent)
	if err != nil {
		return nil, err
	}

	// Other processes of its user can then read neither its memory nor its descriptors.
	if err := unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0); err != nil {
		return nil, err
	}
	calls := seccomp.RuntimeCalls
	if !c.Sealed {
		calls = slices.Concat(calls, childCalls)
	}
	err = seccomp.AllowOnly(calls)
	optional := !c.Isolate && errors.Is(err, errors.ErrUnsupported)
	if err != nil && !optional {
		return nil, err
	}
	return conn, nil
}

func (c Confinement) isolate() error {
	if err := taskfs.EnterDescriptors(); err != nil {
		return err
	}
	if c.AnyOwner { // it has started as its user
		return nil
	}
	return (&credential{UID: c.UID, GID: c.GID}).apply()
}

// childCalls lists the system calls that a Child needs beyond those of the Go runtime.
var childCalls = []uint32{
	// Open files.
	unix.SYS_FCHMOD, unix.SYS_FCHOWN, unix.SYS_FCNTL, unix.SYS_FSTAT, unix.SYS_FTRUNCATE, unix.SYS_GETDENTS64,
	unix.SYS_GETEUID, unix.SYS_LSEEK, unix.SYS_PREAD64, unix.SYS_PWRITE64, unix.SYS_SYNCFS, unix.SYS_WRITEV,
	// Names in open directories.
	unix.SYS_FCHMODAT, unix.SYS_FCHOWNAT, unix.SYS_MKDIRAT, unix.SYS_NEWFSTATAT, unix.SYS_OPENAT, unix.SYS_OPENAT2,
	unix.SYS_READLINKAT, unix.SYS_RENAMEAT, unix.SYS_SYMLINKAT, unix.SYS_UNLINKAT, unix.SYS_UTIMENSAT,
	unix.SYS_INOTIFY_ADD_WATCH, unix.SYS_INOTIFY_INIT1,
	// Sockets that the parent has opened.
	unix.SYS_ACCEPT4, unix.SYS_GETPEERNAME, unix.SYS_GETSOCKNAME, unix.SYS_GETSOCKOPT, unix.SYS_RECVMSG,
	unix.SYS_SETSOCKOPT, unix.SYS_SHUTDOWN,
}
