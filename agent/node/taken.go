package node

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

// takenInterval is the time between two looks for processes outside rxvision. An allocation that meets one waits for
// longer, so the servers know of it before they place the replacement.
const takenInterval = 3 * time.Second

// watchTaken keeps track of the devices that processes outside rxvision use, until ctx is canceled.
func (d *Devices) watchTaken(ctx context.Context) {
	for {
		taken := d.findTaken()
		d.mu.Lock()
		changed := !maps.Equal(taken, d.taken)
		d.taken = taken
		d.mu.Unlock()

		if changed {
			d.cfg.Log.Info("the use of GPUs outside rxvision has changed", "taken", taken)
			d.changed()
		}
		if !sleep.For(ctx, takenInterval) {
			return
		}
	}
}

// findTaken returns the value of cluster.NodeDevice.TakenBy for each device that has one.
func (d *Devices) findTaken() map[string]string {
	before := d.users.DeviceUse() // a task may start or exit during the measurement
	stats := d.Stats()
	after := d.users.DeviceUse()
	ours := sync.OnceValue(d.users.PIDs)

	taken := map[string]string{}
	for id, s := range stats {
		whole := before[id].Whole+after[id].Whole > 0
		shares := max(before[id].MiB, after[id].MiB)
		if whole || s.ForeignMiB(shares) <= 0 {
			d.tooFull.Delete(id)
			continue
		}

		// A task beyond its share blocks the device only while a task that was refused there would not fit.
		others := slices.DeleteFunc(slices.Clone(s.Processes), func(p gpu.Process) bool {
			return slices.Contains(ours(), p.PID)
		})
		most, refused := d.tooFull.Load(id)
		tooFull := refused && s.UsedMiB != nil && *s.UsedMiB > most.(int64)
		if shares == 0 || (gpu.Stats{Processes: others}).ForeignMiB(0) > 0 {
			taken[id] = describeProcesses(others)
		} else if tooFull {
			taken[id] = "a task beyond its share, or " + describeProcesses(others)
		}
	}
	return taken
}

// NoteShortage records that an allocation lacks memory on a device, until at most usedMiB are in use.
func (d *Devices) NoteShortage(id string, usedMiB int64) { d.tooFull.Store(id, usedMiB) }

// describeProcesses names a few processes. It leaves out their arguments, which may be secret, and their memory, which
// would change the node's record all the time.
func describeProcesses(processes []gpu.Process) string {
	const most = 3
	var pids []int
	for _, p := range processes {
		pids = append(pids, p.PID)
	}

	slices.Sort(pids)
	var names []string
	for _, pid := range pids[:min(len(pids), most)] {
		names = append(names, describeProcess(pid))
	}
	return cmp.Or(strings.Join(names, ", "), "a process that the driver does not list")
}

// describeProcess returns a text such as "ada (python, PID 4711)".
func describeProcess(pid int) string {
	dir := "/proc/" + strconv.Itoa(pid)
	info, err := os.Stat(dir)
	if err != nil {
		return fmt.Sprintf("PID %d", pid)
	}

	owner := strconv.Itoa(int(info.Sys().(*syscall.Stat_t).Uid))
	if account, err := user.LookupId(owner); err == nil {
		owner = account.Username
	}
	program, _ := os.ReadFile(dir + "/comm") // it may have exited
	return cluster.Printable(fmt.Sprintf("%s (%s, PID %d)", owner, strings.TrimSpace(string(program)), pid))
}

// markTaken sets TakenBy in a group's devices. Nomad's clients show only the description of their health.
func (d *Devices) markTaken(g *cluster.NodeDeviceResource) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, device := range g.Instances {
		device.TakenBy = d.taken[device.ID]
		if device.Healthy && device.TakenBy != "" {
			device.HealthDescription = cluster.DeviceTaken + ", by " + device.TakenBy
		}
	}
}
