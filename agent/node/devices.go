package node

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Settings for the self-tests that return failed devices to service.
const (
	// DefaultSelfTestAfter is the delay between a device's fault and its first self-test. Each failed test doubles the
	// delay, up to maxSelfTestPause.
	DefaultSelfTestAfter = 30 * time.Second
	maxSelfTestPause     = 30 * time.Minute
	// maxSelfTests limits the number of tests after one fault. After that, an operator must readmit the device or
	// restart the agent.
	maxSelfTests = 24
	// healthCheckTimeout limits the run time of HealthCheckCommand.
	healthCheckTimeout = 10 * time.Minute
	// maxFaults limits the number of stored device faults.
	maxFaults = 256
)

// watchRetry is the delay before a failed watch of device health is restarted.
const watchRetry = 10 * time.Second

// DeviceConfig configures Devices.
type DeviceConfig struct {
	Source             gpu.Source
	HealthCheckCommand []string // extra check that runs after the self-test; may be empty
	SelfTestAfter      time.Duration
	SelfTests          *prometheus.CounterVec // by result
	Store              *store.DB
	Log                *slog.Logger
}

// DeviceUsers represents the workloads that run on the devices.
type DeviceUsers interface {
	// Holds reports whether one of the devices is in use.
	Holds(uuids []string) bool
	// ReportFault reports a fault to the tasks that use the devices.
	ReportFault(uuids []string, reason string)
	// DeviceUse returns what the running tasks may use of each device.
	DeviceUse() map[string]cluster.DeviceUsage
	// PIDs returns the processes of all tasks.
	PIDs() []int
}

// Devices tracks GPU faults across agent restarts and readmits devices that pass a self-test.
type Devices struct {
	cfg    DeviceConfig
	faults deviceFaults
	faulty chan struct{} // signals that faults changed; capacity 1

	tooFull sync.Map // by UUID; see NoteShortage

	// Set by Monitor.Run.
	users   DeviceUsers
	changed func() // called after a device's health has changed

	mu     sync.Mutex
	warned map[string]bool
	taken  map[string]string // see findTaken
}

// NewDevices restores the faults that a previous agent recorded.
func NewDevices(cfg DeviceConfig) (*Devices, error) {
	d := &Devices{cfg: cfg, faulty: make(chan struct{}, 1), warned: map[string]bool{}}
	if err := d.restoreFaults(); err != nil {
		return nil, err
	}
	return d, nil
}

// inventory lists the devices and records their faults.
func (d *Devices) inventory() (gpu.Inventory, error) {
	inv, err := d.cfg.Source.Inventory()
	if err != nil {
		return inv, err
	}
	d.recordFaults(inv)
	for _, w := range inv.Warnings {
		d.warnOnce(w)
	}
	return inv, nil
}

// MemoryInUse returns the statistics of all devices, or nil if any cannot be read.
func (d *Devices) MemoryInUse() []gpu.Stats {
	all, err := d.cfg.Source.Stats()
	if err != nil {
		d.warnOnce("memory in use: " + err.Error())
		return nil
	}
	return all
}

// Stats returns the available device statistics by UUID.
func (d *Devices) Stats() map[string]gpu.Stats {
	out := map[string]gpu.Stats{}
	all, err := d.cfg.Source.Stats()
	if err != nil {
		d.warnOnce("statistics: " + err.Error())
	}
	for _, s := range all {
		out[s.UUID] = s
	}
	return out
}

// warnOnce logs a warning the first time it occurs.
func (d *Devices) warnOnce(text string) {
	d.mu.Lock()
	known := d.warned[text]
	if len(d.warned) < 100 {
		d.warned[text] = true
	}
	d.mu.Unlock()
	if !known {
		d.cfg.Log.Warn("some GPU information is unavailable", "reason", text)
	}
}

// watch follows health events until ctx is canceled.
func (d *Devices) watch(ctx context.Context) {
	for ctx.Err() == nil {
		err := d.cfg.Source.Watch(ctx, func(e gpu.Event) {
			d.cfg.Log.Warn("GPU health", "device", e.UUID, "healthy", e.Healthy, "reason", e.Reason, "xid", e.XID)
			d.changed()
			if !e.Healthy && !e.Draining {
				d.users.ReportFault(d.faults.partsOf(e.UUID), e.Reason)
			}
		})
		if err != nil {
			d.cfg.Log.Error("cannot watch GPU health", "error", err, "retry_in", watchRetry)
		}
		sleep.For(ctx, watchRetry)
	}
}

// deviceFaults records the devices that have failed and have not yet passed a self-test. Its maps are keyed by the
// UUID of a GPU or MIG slice. Faults persist across agent restarts.
type deviceFaults struct {
	mu     sync.Mutex
	reason map[string]string
	stored map[string]string   // reason without the draining devices, whose state the driver reports again
	parts  map[string][]string // the UUIDs of the device itself and of its slices
	counts map[faultKey]int    // faults since the agent started
}

type faultKey struct{ device, kind string }

// FaultCounts calls report with the number of faults of each kind, for each installed GPU and MIG slice.
func (d *Devices) FaultCounts(report func(device, kind string, n int)) {
	f := &d.faults
	f.mu.Lock()
	parts := f.parts // replaced, but never modified
	counts := maps.Clone(f.counts)
	f.mu.Unlock()
	for id := range parts {
		for _, kind := range gpu.FaultKinds {
			report(id, kind, counts[faultKey{id, kind}])
		}
	}
}

// Nodes returns the device files that a task needs for the GPUs with the given UUIDs.
func (d *Devices) Nodes(ids []string) ([]string, error) {
	if len(ids) == 0 {
		return nil, nil
	}
	inv, err := d.cfg.Source.Inventory()
	if err != nil {
		return nil, fmt.Errorf("find the device nodes of %v: %w", ids, err)
	}
	return inv.Nodes(ids), nil
}

// Indexes returns the NVML indexes of the GPUs with the given UUIDs. It omits MIG slices and GPUs that it cannot find.
func (d *Devices) Indexes(ids []string) (indexes []int) {
	inv, _ := d.cfg.Source.Inventory()
	for _, dev := range inv.Devices {
		if slices.Contains(ids, dev.UUID) {
			indexes = append(indexes, dev.Index)
		}
	}
	return indexes
}

// restoreFaults passes the faults stored by a previous agent to the GPU source.
func (d *Devices) restoreFaults() error {
	faults, err := d.cfg.Store.DeviceFaults()
	if err != nil {
		return err
	}
	d.faults.reason = faults
	d.faults.stored = faults
	d.faults.counts = map[faultKey]int{}
	for _, id := range slices.Sorted(maps.Keys(faults)) {
		d.cfg.Source.Fail(id, faults[id])
	}
	return nil
}

// recordFaults stores device faults before they are reported. A device that is missing from inv keeps its fault,
// because it may reappear.
func (d *Devices) recordFaults(inv gpu.Inventory) {
	f := &d.faults
	f.mu.Lock()
	defer f.mu.Unlock()
	next := map[string]string{}
	maps.Copy(next, f.stored)
	parts := map[string][]string{}
	var draining []string
	note := func(id string, h gpu.Health) {
		delete(next, id)
		if !h.Healthy && len(next) < maxFaults {
			next[id] = h.Reason
			if h.Draining {
				draining = append(draining, id)
			}
			if f.reason[id] != h.Reason {
				f.counts[faultKey{id, gpu.FaultKind(h.Reason)}]++
			}
		}
	}
	for _, dev := range inv.Devices {
		note(dev.UUID, dev.Health)
		parts[dev.UUID] = []string{dev.UUID}
		for _, s := range dev.Slices {
			note(s.UUID, s.Health)
			parts[dev.UUID] = append(parts[dev.UUID], s.UUID)
			parts[s.UUID] = []string{s.UUID}
		}
	}
	f.parts = parts
	maps.DeleteFunc(f.counts, func(k faultKey, _ int) bool { return parts[k.device] == nil })
	if maps.Equal(f.reason, next) {
		return
	}
	f.stored = maps.Clone(next)
	for _, id := range draining {
		delete(f.stored, id)
	}
	if err := d.cfg.Store.SaveDeviceFaults(f.stored); err != nil {
		d.cfg.Log.Error("cannot store device faults; they will be lost when the agent restarts", "error", err)
	}
	f.reason = next
	select {
	case d.faulty <- struct{}{}:
	default:
	}
}

// partsOf returns the UUIDs of a device and its MIG slices. A task may hold any of them.
func (f *deviceFaults) partsOf(id string) []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.parts[id]
}

// present returns the failed devices that are still installed. Each maps to its own UUID and those of its slices.
func (f *deviceFaults) present() map[string][]string {
	f.mu.Lock()
	defer f.mu.Unlock()
	out := map[string][]string{}
	for id := range f.reason {
		if f.parts[id] != nil {
			out[id] = f.parts[id]
		}
	}
	return out
}

// selfTest is the test schedule of one device.
type selfTest struct {
	at    time.Time
	tries int
}

// testDevices tests failed devices with exponential backoff and readmits those that pass.
func (d *Devices) testDevices(ctx context.Context) {
	plans := map[string]*selfTest{}
	for {
		faults := d.faults.present()
		maps.DeleteFunc(plans, func(id string, _ *selfTest) bool { return faults[id] == nil })
		var next time.Time
		for _, id := range slices.Sorted(maps.Keys(faults)) {
			p := plans[id]
			if p == nil {
				p = &selfTest{at: time.Now().Add(d.cfg.SelfTestAfter)}
				plans[id] = p
			}
			if p.tries < maxSelfTests && !time.Now().Before(p.at) {
				d.testDevice(ctx, id, faults[id], p)
			}
			if p.tries < maxSelfTests && (next.IsZero() || p.at.Before(next)) {
				next = p.at
			}
		}
		wait := maxSelfTestPause
		if !next.IsZero() {
			wait = time.Until(next)
		}
		timer := time.NewTimer(wait)
		select {
		case <-timer.C:
		case <-d.faulty:
		case <-ctx.Done():
			timer.Stop()
			return
		}
		timer.Stop()
	}
}

// testDevice tests one device and schedules its next test.
func (d *Devices) testDevice(ctx context.Context, id string, parts []string, p *selfTest) {
	if d.users.Holds(parts) { // tasks that use the device are still stopping or finishing
		p.at = time.Now().Add(d.cfg.SelfTestAfter)
		return
	}
	err := d.cfg.Source.SelfTest(id)
	if err == nil && len(d.cfg.HealthCheckCommand) > 0 {
		if err = d.checkDevice(ctx, id); err == nil {
			err = d.cfg.Source.SelfTest(id) // the command may have triggered new errors
		}
	}
	if ctx.Err() != nil {
		return
	}
	if err == nil {
		d.cfg.SelfTests.WithLabelValues("passed").Inc()
		d.cfg.Log.Info("device passed its self-test and is back in service", "device", id)
		d.cfg.Source.Readmit(id)
		d.changed()
		return
	}
	d.cfg.SelfTests.WithLabelValues("failed").Inc()
	p.tries++
	pause := sleep.Doubled(d.cfg.SelfTestAfter, maxSelfTestPause, p.tries)
	p.at = time.Now().Add(pause)
	log := d.cfg.Log.With("device", id, "error", err, "tries", p.tries)
	if p.tries == maxSelfTests {
		log.Error("device has failed its self-test too often: repair it and restart the agent, " +
			"or readmit it manually (rxvision node gpu uncordon -force)")
		return
	}
	log.Warn("device has failed its self-test", "next_in", pause)
}

// checkDevice runs the operator's command with the device visible.
func (d *Devices) checkDevice(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, healthCheckTimeout)
	defer cancel()
	command := d.cfg.HealthCheckCommand
	_, err := proc.Output(ctx, proc.Spec{Path: command[0], Args: command[1:], Env: []string{
		"PATH=" + os.Getenv("PATH"), "NVIDIA_VISIBLE_DEVICES=" + id, "CUDA_VISIBLE_DEVICES=" + id,
	}})
	return err
}
