package runner

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	// spacePollInterval is how often free disk space is checked. Each check costs one system call.
	spacePollInterval = time.Second
	// measureInterval is how often an allocation's files are measured even if free space has not dropped.
	measureInterval = 30 * time.Second
	// measureShare limits the cost of measuring disk usage: at most 1/measureShare of the time is spent on it.
	measureShare = 20
)

// watchDisk stops the allocation when its files exceed its group's ephemeral_disk. The default size is a limit only if
// the operator has limited the agent's share of the disk.
//
// Measuring the files is expensive, so watchDisk monitors the disk's free space instead. For example, if the allocation
// is 100 MiB below its limit, the files are measured again once free space has dropped by 100 MiB. They are also
// measured periodically, because deletions elsewhere on the disk can hide the allocation's growth.
func (r *Alloc) watchDisk(ctx context.Context) {
	r.mu.Lock()
	exceeded := r.local.DiskExceeded
	r.mu.Unlock()
	limit := r.diskRequest()
	unwritten := limit == cluster.DefaultDiskMB<<20 && !r.env.Share.Disk
	if exceeded { // recorded by a previous agent
		r.requestStop()
	}
	if exceeded || limit == 0 || unwritten {
		return
	}
	tick := time.NewTicker(spacePollInterval)
	defer tick.Stop()
	var earliest, due time.Time
	var trigger uint64 // measure again when free space drops below this many bytes
	for {
		now := time.Now()
		disk, _ := node.DiskUsage(string(r.dir))
		if now.After(due) || disk.Available < trigger && now.After(earliest) {
			used, err := r.diskUsage(ctx)
			if text := diskViolation(used, limit, err); text != "" {
				r.failDiskLimit(text)
				return
			}
			pause := measureShare * time.Since(now)
			earliest = time.Now().Add(pause)
			due = time.Now().Add(max(pause, measureInterval))
			trigger = disk.Available - min(disk.Available, uint64(limit-used))
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// diskRequest returns the bytes of disk that were reserved for the allocation.
func (r *Alloc) diskRequest() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.alloc.AllocatedResources == nil {
		return 0
	}
	return r.alloc.AllocatedResources.Shared.DiskMB << 20
}

// RelieveDisk stops the allocation whose files are furthest above its request, if there is one. It does nothing while
// another allocation is stopping because of its files.
func (m *Manager) RelieveDisk(ctx context.Context) {
	m.mu.Lock()
	allocs := slices.Collect(maps.Values(m.allocs))
	m.mu.Unlock()

	var worst *Alloc
	var worstExcess int64
	for _, r := range allocs {
		r.mu.Lock()
		ended, exceeded := r.ended, r.local.DiskExceeded
		r.mu.Unlock()
		request := r.diskRequest()
		if ended || request == 0 {
			continue
		}
		if exceeded {
			return
		}
		used, err := r.diskUsage(ctx)
		if errors.Is(err, taskfs.ErrTooDeep) {
			r.failDiskLimit(diskViolation(used, request, err))
			return
		}
		if used-request > worstExcess {
			worst, worstExcess = r, used-request
		}
	}
	if worst != nil {
		request := worst.diskRequest()
		worst.failDiskLimit("The node's disk is nearly full. " + diskViolation(request+worstExcess, request, nil))
	}
}

// diskUsage returns the number of bytes that the allocation's files occupy.
func (r *Alloc) diskUsage(ctx context.Context) (int64, error) {
	dir, err := taskfs.Open(string(r.dir))
	if err != nil {
		return 0, err
	}
	defer dir.Close()
	return dir.Usage(ctx)
}

// diskViolation describes how an allocation violates its disk limit, or returns "" if it does not. Most read errors
// are ignored, because the files are measured again later.
func diskViolation(used, limit int64, err error) string {
	if errors.Is(err, taskfs.ErrTooDeep) {
		return "Cannot measure the allocation's disk usage: " + err.Error()
	}
	if used <= limit {
		return ""
	}
	return fmt.Sprintf("The allocation's files use %d MiB; its ephemeral_disk is %d MiB", (used+1<<20-1)>>20, limit>>20)
}

// failDiskLimit stops the allocation and marks it as failed.
func (r *Alloc) failDiskLimit(text string) {
	r.log.Warn("allocation exceeds its ephemeral_disk", "reason", text)
	r.update(func() {
		r.local.DiskExceeded = true
		r.local.Failure = text
		for _, t := range r.local.Tasks {
			if t.State.State != cluster.TaskStateDead {
				addEvent(t.State, driver.MessageEvent(driver.EventDiskExceeded, text))
			}
		}
	})
	r.requestStop()
}
