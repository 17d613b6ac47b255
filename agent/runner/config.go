package runner

import (
	"context"
	"io"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/agent/discovery"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Config holds everything that allocations need from the rest of the agent.
type Config struct {
	AllocDir   string // parent of the allocations' directories
	RunDir     string // parent of the files that tasks must not write: exit statuses, certificates
	CoreMHz    int64
	KeepAllocs int // number of finished allocations whose directories are kept
	Users      driver.IDRange
	Share      Share // recovered allocations that exceed it are stopped

	Store    *store.DB
	Drivers  *driver.Drivers
	Services discovery.Config
	Hooks    *hook.Services
	Networks *network.Manager
	Node     Node
	GPUs     GPUs
	Reporter Reporter
	Restarts prometheus.Counter
	Log      *slog.Logger

	// PreviousDisk downloads the data that an allocation inherits from another node. See uplink.Client.
	PreviousDisk func(ctx context.Context, req *pb.DiskRequest, read func(io.Reader) error) error
}

// Node describes the machine. See node.Monitor.
type Node interface {
	Record() *cluster.Node
	LowDisk() string
	DeviceStats(only map[string]bool) []*node.DeviceGroupStats
}

// GPUs measures the devices. See node.Devices.
type GPUs interface {
	Stats() map[string]gpu.Stats
	MemoryInUse() []gpu.Stats
	NoteShortage(id string, usedMiB int64)
}

// A Reporter sends the status of allocations to the servers. See uplink.Client.
type Reporter interface {
	// Report is called with the allocation locked. It must not block or call back into the runner.
	Report(status *cluster.Allocation)
	Forget(allocID string)
	Flush(ctx context.Context, allocID string, timeout time.Duration)
}

// environment is shared by a Manager and all its allocations and tasks.
type environment struct {
	Config
	users   *users
	suspend context.Context // canceled when the tasks must stop together with the agent
}

// statusDir returns the directory in which an allocation's supervisors record exit statuses.
func (e *environment) statusDir(allocID string) string { return filepath.Join(e.RunDir, allocID) }
