package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/containerd/errdefs"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

// Driver starts tasks of one kind. Its methods may be called concurrently.
type Driver interface {
	// Fingerprint reports whether the driver works on this node and, if not, why.
	Fingerprint() *cluster.DriverInfo

	// Enabled returns an error if the node's settings or its host forbid the driver's tasks.
	Enabled() error

	// Start starts the task and returns once its program is running. It calls c.Save before starting the process, so
	// that the process can be found even if the agent crashes during the start. Canceling the context aborts the
	// preparation but does not stop a running task.
	Start(ctx context.Context, c *Config) (Handle, error)

	// Recover reattaches to a task, given the last State passed to Save. If the task has exited, the Handle is already
	// done and holds the exit status. If the process never started, Recover returns ErrNotStarted.
	Recover(ctx context.Context, s State) (Handle, error)
}

// ErrNotStarted indicates that a State was saved but its process never started.
var ErrNotStarted = errors.New("the task was never started")

// transient marks a start error as retryable.
type transient struct{ error }

func (t transient) Unwrap() error { return t.error }

// Transient reports whether err is a temporary failure to start a task. Such a start is worth retrying.
func Transient(err error) bool {
	var t transient
	return errors.As(err, &t)
}

// CauseOf classifies an error that has prevented a start. A missing or forbidden image is the job's fault, although the
// restart policy applies to it, as in Nomad.
func CauseOf(err error) cluster.Cause {
	refused := errdefs.IsNotFound(err) || errdefs.IsUnauthorized(err) || errdefs.IsPermissionDenied(err)
	if proc.IsHostFault(err) || (Transient(err) && !refused) {
		return cluster.CauseSetup
	}
	return cluster.CauseInvalid
}

// Handle is one run of a task. Its methods may be called concurrently.
type Handle interface {
	// State returns the complete State, which the caller should store.
	State() State
	// Done returns a channel that is closed once the task has exited and its resources are released.
	Done() <-chan struct{}
	// Exit returns the exit status. It is valid only after Done is closed.
	Exit() Exit
	// Signal sends a signal to the task's program. It returns os.ErrProcessDone if the task has exited.
	Signal(sig syscall.Signal) error
	// Stop sends sig, then kills the task once the grace period expires or ctx is done. It waits for the task to exit.
	// An error means that the task could not be stopped.
	Stop(ctx context.Context, sig syscall.Signal, grace time.Duration) error
	// Usage samples the task's resource usage. It returns os.ErrProcessDone if the task has exited.
	Usage() (Usage, error)
	// Pin restricts all of the task's threads to the given CPUs.
	Pin(ctx context.Context, cpus []int) error
	// Exec runs cmd as the task's user, with the task's environment, file system and limits. It returns the exit code
	// once the command has exited and its output is written. If a signal killed the command, the code is 128 plus the
	// signal's number. Canceling the context kills the command. Exec returns os.ErrProcessDone if the task has exited.
	Exec(ctx context.Context, cmd Command) (int, error)
	// Detach releases the Handle and waits for its goroutines, leaving the task running. Call it once for every Handle,
	// even if the task has exited.
	Detach()
}

// A Command describes a program to run inside a task.
type Command = proc.Command

// TerminalSize is the size of a terminal in characters.
type TerminalSize = proc.TerminalSize

// Exit is a task's exit status.
type Exit = proc.ExitStatus

// Usage holds a task's current RSS and process count, and its cumulative CPU time.
type Usage = proc.Usage

// State holds the data needed to reattach to a task. It is stored as JSON, so never remove or rename a field.
type State struct {
	Driver   string
	Identity proc.Identity // before the start, only Cgroup and StatusFile are set
	AllocID  string
	Task     string
	Digest   string `json:",omitempty"` // onnx: the artifact in use
	Size     int64  `json:",omitempty"`
	Manifest bool   `json:",omitempty"` // onnx: the artifact is a manifest
	Tenant   string `json:",omitempty"` // onnx: the namespace whose share of the cache it uses
	Address  string `json:",omitempty"` // host:port of the model's worker or proxy
	TLS      bool   `json:",omitempty"` // the worker or proxy uses TLS
	IP       string `json:",omitempty"` // containers: the address on the engine's network
	// Comparison names the file that records that the worker's answers have matched the CPU's; see RecordComparison.
	Comparison string `json:",omitempty"`
	// Prepared names the cache entries that the worker has mapped; see preparedModels.
	Prepared []string `json:",omitempty"`

	BootID     string         `json:",omitempty"` // containers: they have no Identity of a process
	StopSignal syscall.Signal `json:",omitempty"` // replaces the driver's default stop signal
	Container  ContainerState `json:",omitzero"`
}

// Rebooted reports whether the host is known to have booted since the task started.
func (s State) Rebooted() bool {
	boot := cmp.Or(s.Identity.BootID, s.BootID)
	return boot != "" && boot != proc.BootID()
}

// Network returns the task's own network, or nil if the task uses the node's address.
func (s State) Network() *cluster.TaskNetwork {
	if s.IP == "" {
		return nil
	}
	return &cluster.TaskNetwork{IP: s.IP, Advertise: s.Container.Advertise, PortMap: s.Container.PortMap}
}

// A Mount exposes a host path inside a task.
type Mount struct {
	Source       string // absolute path on the host
	Target       string // absolute path as the task sees it
	ReadOnly     bool
	Propagation  string // "private" (the default), "host-to-task" or "bidirectional"
	SELinuxLabel string // "", "z" or "Z"
}

// TLSFiles locates a worker's certificate.
type TLSFiles struct {
	Dir           string // contains the files; mounted read-only into an isolated worker
	Cert, Key, CA string // absolute paths
	Node          string // ID of the only node that the worker accepts as a client
}

// Config describes one start of a task. The runner and the hooks fill it in for the driver.
type Config struct {
	Job         *cluster.Job
	Alloc       *cluster.Allocation
	Task        *cluster.Task
	Dir         Dir
	Env         *Env
	WorkDir     string            // the default working directory, as the task sees it; "" means the driver's
	ModelDir    string            // on the host; see Drivers.MountModel
	ExtraArgs   []string          // follow the arguments in the config block
	Sandbox     Sandbox           // from Drivers.Admit
	Owner       Owner             // user that the task runs as
	Group       int               // the allocation's dedicated group; 0 if none
	Private     string            // agent-only directory for this task; may not exist yet
	Devices     []string          // device nodes of the task's GPUs
	Mounts      []Mount           // the task's volumes
	Network     Network           // shared with the other tasks of the group
	StatusFile  string            // absolute path, new for each start
	CPUs        []int             // CPUs that the task may run on; nil means all
	Exclusive   bool              // the listed CPUs are reserved for this task
	NewSecrets  bool              // the secrets directory has lost the files of earlier runs, if there were any
	Save        func(State) error // stores the State durably
	Notice      func(text string) // reports progress to the user; may be nil
	CPUFallback bool              // a model or PyTorch with a GPU may run on the CPU instead

	// Certify obtains a model worker's certificate. If Certify is nil, the worker does not use TLS. The driver calls
	// Certify after fetching the model, because a certificate obtained earlier could expire during the fetch.
	Certify func(context.Context) (*TLSFiles, error)
	// Proxy holds the variables for the relay to the agent's proxy. A batch worker gets these, and never the job's.
	Proxy map[string]string

	proxyAddress string // see StartProxy
}

func (c *Config) notice(format string, args ...any) {
	if c.Notice != nil {
		c.Notice(fmt.Sprintf(format, args...))
	}
}

// ParseSignal parses a case-insensitive signal name with an optional SIG prefix. It returns fallback if name is
// empty.
func ParseSignal(name string, fallback syscall.Signal) (syscall.Signal, error) {
	if name == "" {
		return fallback, nil
	}
	full := strings.ToUpper(name)
	if !strings.HasPrefix(full, "SIG") {
		full = "SIG" + full
	}
	if s := unix.SignalNum(full); s != 0 {
		return s, nil
	}
	return 0, fmt.Errorf("unknown signal %q", name)
}

// StopSignal returns the signal that stops a task gracefully. It is the task's KillSignal if set, and otherwise the
// default of the container image or the driver.
func StopSignal(t *cluster.Task, run State) (syscall.Signal, error) {
	fallback := syscall.SIGINT // same as Nomad's exec drivers
	if t.Driver == DriverONNX || IsContainer(t.Driver) {
		fallback = cmp.Or(run.StopSignal, syscall.SIGTERM) // SIGTERM makes a worker drain
	}
	return ParseSignal(t.KillSignal, fallback)
}

func (c *Config) state(driver string) State {
	return State{
		Driver: driver, AllocID: c.Alloc.ID, Task: c.Task.Name,
		Address: c.proxyAddress, TLS: c.proxyAddress != "" && c.Certify != nil,
	}
}
