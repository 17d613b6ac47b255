package hook

import (
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/csi"
	"github.com/rxvision/rxvision/agent/dataset"
	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/pyenv"
	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/agent/source"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Spec is the servers' current description of a task. It is shared and must not be modified.
type Spec struct {
	Alloc *cluster.Allocation
	Job   *cluster.Job
	Group *cluster.TaskGroup
	Task  *cluster.Task

	Urgent  bool // the allocation must stop without time to save its work, for example because it fills the disk
	NoDelay bool // shutdown delays are skipped

	SignalBy cluster.Time // when the deadline of a stop ends all waiting, or 0
}

// loginsEnded reports whether the task may get no more credentials for other systems, which cannot tell that it is
// stopping. In a namespace that does not limit stops, only a purge has this effect, so that poststop tasks work as in
// Nomad.
func (s Spec) loginsEnded() bool {
	return s.Alloc.Purged || (s.Alloc.ServerTerminal() && s.Alloc.MaxStopTime > 0)
}

// Sandbox returns the task's sandbox, for the steps that get no driver.Config.
func (s Spec) Sandbox() driver.Sandbox { return driver.SandboxOf(s.Task) }

// Task is a hook's view of its task. It is safe for concurrent use.
type Task interface {
	Status
	Control
	Spec() Spec
	Dir() driver.Dir
	// PrivateDir returns a directory that the task cannot write to. It may not exist yet.
	PrivateDir() string

	// LoadState returns the named hook's most recently saved state, or nil.
	LoadState(hook string) json.RawMessage
	// SaveState stores the state of the named hook and the events in a single write.
	SaveState(hook string, state json.RawMessage, events ...*cluster.TaskEvent)
}

// Status is the part of a task's state that is reported to the servers. It survives agent restarts.
type Status interface {
	Emit(*cluster.TaskEvent)
	Serving() *cluster.Serving
	SetServing(*cluster.Serving)
	Checkpoint() *cluster.Checkpoint
	SetCheckpoint(*cluster.Checkpoint)
	SetProgress(*cluster.Progress)
	// Flush waits up to timeout for a server to acknowledge the status. Without a server it returns immediately.
	Flush(ctx context.Context, timeout time.Duration)
}

// Control lets a hook act on the task's process.
type Control interface {
	// Running returns the current process, or nil.
	Running() driver.Handle
	// FailExit fails a task whose process has exited, even if the task has been asked to stop.
	FailExit(cluster.Cause, *cluster.TaskEvent)
	// Kill asks the runner to stop the task permanently. It does not wait for the exit.
	Kill()
	// Fail is like Kill, but also records the event and marks the task as failed.
	Fail(cluster.Cause, *cluster.TaskEvent)
	// Restart asks the runner to restart the current process, if any. The restart policy does not count the restart.
	Restart(reason string)
	// RestartUnhealthy stops the current run and counts it as a failure. The restart policy decides what happens next.
	RestartUnhealthy(reason string)
	// DisableRestart prevents any further restart, regardless of the restart policy. This setting is not persisted.
	DisableRestart()
}

// Services holds the dependencies shared by all hooks on a node.
type Services struct {
	Region      string
	Record      func() *cluster.Node                   // returns the current node record
	DeviceNodes func(uuids []string) ([]string, error) // returns the device files of GPUs
	VolumePath  func(namespace string, v cluster.AllocatedVolume) (string, error)
	Drivers     *driver.Drivers
	Downloader  *artifact.Downloader
	Disk        *disk.Ledger
	Egress      func(namespace string) egress.Rules
	ProxyUsers  []string // the namespaces whose tasks may use the agent's proxy, or *
	CSI         *csi.Manager
	Cores       *CorePool
	Sources     *source.Node
	Renderer    *render.Pool
	Certifier   *Certifier   // nil without TLS
	Mesh        Mesh         // nil if Consul is disabled
	ClaimName   consul.Claim // nil if Consul is disabled

	Helpers *helper.Pool
	// Checkpoint sends a request about an allocation's stored trees to the servers.
	Checkpoint func(context.Context, *pb.CheckpointRequest) ([]byte, error)

	// The following fields serve the tasks with a workspace or a watchdog.
	Cache         *dircache.Cache
	Data          *dataset.Fetcher
	CacheChanged  func() // the cache may have new data
	HomeDir       string // see driver.Dir.MoveHome
	Python        pyenv.Sources
	SimulatedGPUs bool
	GPUsIdle      func(uuids []string) bool // reports whether all are known to do nothing
	Stuck         sync.Map                  // the cluster.JobKey of each task that is stuck
	// GPUUse returns the mean utilization of GPUs and the sum of their used memory, if all can be measured.
	GPUUse func(uuids []string) (percent, memoryMiB int64, ok bool)

	Tokens *Tokens
	// IdentityToken returns a currently valid token of a task's named identity, from a cache or from the servers.
	IdentityToken func(ctx context.Context, allocID, task, name string) (string, error)
	// API sends a request to the servers' HTTP API. The URL's host is ignored, and authority comes only from the
	// request's X-Nomad-Token.
	API http.RoundTripper
	// HasMLflow reports whether the last attached server proxies MLflow. It may be nil.
	HasMLflow func() bool
	// ListenIn listens on a TCP address in the network namespace at a path, or in the node's if the path is "".
	ListenIn func(namespace, address string) (net.Listener, error)
	// ConsulLogin exchanges a task's named identity for a Consul token, or for "" if Consul has no ACLs. ConsulLogout
	// revokes the token. Both are nil if Consul is disabled.
	ConsulLogin  func(ctx context.Context, allocID, task, name string) (string, error)
	ConsulLogout func(ctx context.Context, token string)

	probeConnections sync.Map // see keepProbeConnection
}

// base is embedded in every hook. It provides access to the task and to persisted state, and a no-op default for each
// Hook method.
type base struct {
	name     string
	task     Task
	node     *Services
	sources  *source.Set // shared by the hooks of the task
	activity *activity   // likewise
	reader   *dirHelper  // likewise
	log      *slog.Logger
}

func (base) Open()                                                    {}
func (base) BeforeStart(context.Context, *driver.Config) error        { return nil }
func (base) WhileRunning(context.Context, driver.Handle)              {}
func (base) Drain() time.Time                                         { return time.Time{} }
func (base) AfterDrain()                                              {}
func (base) BeforeKill(context.Context)                               {}
func (base) SaveWork(context.Context, driver.Exit, func() bool) error { return nil }
func (base) Close(bool)                                               {}
func (base) AfterExit()                                               {}

// load decodes the hook's persisted state into its argument. If no state was saved, the argument is unchanged.
func (b base) load(state any) {
	data := b.task.LoadState(b.name)
	if data == nil {
		return
	}
	if err := json.Unmarshal(data, state); err != nil {
		b.log.Error("cannot decode hook state", "hook", b.name, "error", err)
	}
}

// save persists the hook's state as JSON and adds the events to the task's history in the same write.
func (b base) save(state any, events ...*cluster.TaskEvent) {
	data, err := json.Marshal(state)
	if err != nil {
		b.log.Error("cannot encode hook state", "hook", b.name, "error", err)
		return
	}
	b.task.SaveState(b.name, data, events...)
}

// A Failure explains why a hook prevented a start.
type Failure struct {
	Event     *cluster.TaskEvent
	Cause     cluster.Cause
	Retryable bool // the restart policy applies; otherwise the task fails permanently
}

func (f *Failure) Error() string { return f.Event.Message }

// retryable returns a BeforeStart error that is subject to the restart policy. The arguments describe the task event
// that reports the error.
func retryable(kind, key string, err error) *Failure {
	return &Failure{Event: driver.FailureEvent(kind, key, err), Cause: cluster.CauseSetup, Retryable: true}
}
