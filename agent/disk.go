package agent

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/internal/blob"
)

const (
	// spacePollInterval is how often free disk space is checked. Each check costs one system call.
	spacePollInterval = time.Second

	// By default, the minimum free space for new allocations is the smaller of 1 GiB and the disk size divided by
	// minFreeShare.
	defaultMinFree  = 1 << 30
	minFreeShare    = 20
	maxInodePercent = 99
)

// diskWatcher frees space when the disk is nearly full, and blocks new allocations if that is not enough.
type diskWatcher struct {
	dir       string
	minFreeMB int64 // 0 selects the default
	node      *node.Monitor
	allocs    *runner.Manager
	spools    *spoolSweeper
	cache     *blob.Cache
	dirs      *dircache.Cache
	store     *store.DB
	log       *slog.Logger
}

// minFree returns the number of bytes that must stay free on a disk of the given size.
func (w *diskWatcher) minFree(size uint64) int64 {
	if w.minFreeMB > 0 {
		return w.minFreeMB << 20
	}
	return min(defaultMinFree, int64(size/minFreeShare))
}

// watchSpace monitors free disk space until ctx is canceled.
func (w *diskWatcher) watchSpace(ctx context.Context) {
	tick := time.NewTicker(spacePollInterval)
	defer tick.Stop()
	var nextRelief time.Time
	for {
		w.checkSpace(ctx)
		if start := time.Now(); w.node.LowDisk() != "" && start.After(nextRelief) {
			if _, missing := w.shortage(false); missing > 0 {
				w.allocs.RelieveDisk(ctx)
				nextRelief = time.Now().Add(20 * time.Since(start)) // measuring files is expensive
			}
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// checkSpace frees space when the disk is nearly full. If it cannot free enough, the node reports low disk space and
// receives no new allocations until the disk recovers.
func (w *diskWatcher) checkSpace(ctx context.Context) {
	wasLow := w.node.LowDisk() != ""
	low, missing := w.shortage(wasLow)
	if missing > 0 && w.freeSpace(ctx, missing) {
		low, _ = w.shortage(wasLow)
	}
	if (low != "") == wasLow {
		return // keep the original text, or every change in the numbers would cause a node update
	}
	if low == "" {
		w.log.Info("disk space has recovered")
		if err := w.store.Reserve(); err != nil {
			w.log.Warn("cannot reserve disk space for the agent state", "error", err)
		}
	} else {
		w.log.Warn("disk is nearly full; rejecting new allocations", "reason", low)
	}
	w.node.SetLowDisk(low)
}

// shortage describes the lack of space or inodes, if any, and returns the number of bytes to free. If the previous
// check found a shortage (wasLow), 25% more free space is required. This prevents flapping.
func (w *diskWatcher) shortage(wasLow bool) (text string, missing int64) {
	d, ok := node.DiskUsage(w.dir)
	if !ok {
		return "", 0
	}
	threshold := w.minFree(d.Size)
	if wasLow {
		threshold += threshold / 4
	}
	if free := int64(d.Available); free < threshold {
		return fmt.Sprintf("%d MiB free, at least %d MiB needed", free>>20, threshold>>20), threshold - free
	}
	if d.InodesUsedPercent > maxInodePercent {
		return fmt.Sprintf("%.1f%% of the inodes in use", d.InodesUsedPercent), 0
	}
	return "", 0
}

// freeSpace tries to free the given number of bytes. It removes unused models, environments and data, and then the
// files of finished allocations, oldest first. It reports whether it removed anything.
func (w *diskWatcher) freeSpace(ctx context.Context, bytes int64) bool {
	freed, err := w.cache.Shrink(bytes)
	if err != nil {
		w.log.Warn("cannot remove unused models", "error", err)
	}
	freed += w.dirs.Shrink(bytes - freed)
	if freed >= bytes {
		return true
	}
	removed := freed > 0
	for _, r := range w.allocs.Collectable() {
		log := w.log.With("alloc", r.ID(), "job", r.Desired().JobID)
		hadFiles, err := r.FreeSpace(ctx)
		if err != nil {
			log.Warn("cannot remove the files of a finished allocation", "error", err)
		}
		if err != nil || !hadFiles {
			continue
		}
		log.Info("removed the files of a finished allocation because the disk is nearly full")
		removed = true
		if _, missing := w.shortage(true); missing == 0 {
			return true
		}
	}
	removed = w.allocs.CollectUnclaimed(time.Now()) || removed
	return w.spools.sweep(time.Now(), 0) || removed // last, because these logs may not have been shipped
}
