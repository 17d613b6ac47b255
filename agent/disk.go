package agent

import (
	"context"
	"log/slog"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/node"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/internal/blob"
)

// maxReliefPause limits how long a tree that is slow to measure can put off the next search for a culprit.
const maxReliefPause = 10 * time.Second

// diskWatcher frees space when the disk is nearly full, and blocks new allocations if that is not enough.
type diskWatcher struct {
	ledger *disk.Ledger
	node   *node.Monitor
	allocs *runner.Manager
	spools *spoolSweeper
	cache  *blob.Cache
	dirs   *dircache.Cache
	store  *store.DB
	log    *slog.Logger
}

// watchSpace monitors free disk space until ctx is canceled.
func (w *diskWatcher) watchSpace(ctx context.Context) {
	tick := time.NewTicker(disk.PollInterval)
	defer tick.Stop()
	var nextRelief time.Time
	for {
		w.checkSpace(ctx)
		if start := time.Now(); w.node.LowDisk() != "" && start.After(nextRelief) {
			w.relieve(ctx)
			nextRelief = time.Now().Add(min(disk.MeasureShare*time.Since(start), maxReliefPause))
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
	if w.missing() != (disk.Amount{}) {
		w.freeSpace(ctx)
	}
	low, _ := w.ledger.Shortage(wasLow)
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

// freeSpace tries to end a shortage. It removes unused models, environments and data, and then the files of
// finished allocations, oldest first. It reports whether that is done, and was not enough.
func (w *diskWatcher) freeSpace(ctx context.Context) (exhausted bool) {
	// Nothing more is removed while discarded files are still being deleted.
	stillShort := func() bool { return w.ledger.Trash.Flush() && w.dirs.Flush() && w.missing() != disk.Amount{} }
	if !stillShort() {
		return false
	}
	if _, err := w.cache.Shrink(w.missing()[disk.Bytes]); err != nil {
		w.log.Warn("cannot remove unused models", "error", err)
	}

	for {
		if !stillShort() {
			return false
		}
		if w.dirs.Shrink(max(w.missing()[disk.Bytes], 1)) == 0 { // for inodes, one entry at a time
			break
		}
	}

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
		if low, _ := w.ledger.Shortage(true); low == "" {
			return false
		}
	}
	return stillShort()
}

// relieve stops whoever has filled the disk. Only if there is nobody does it remove what may have no other copy.
func (w *diskWatcher) relieve(ctx context.Context) {
	if w.ledger.Relieve(ctx) {
		return
	}
	for ctx.Err() == nil && w.freeSpace(ctx) {
		low, missing := w.ledger.Shortage(false)
		if low == "" {
			return
		}
		if !w.allocs.CollectLargestUnclaimed(ctx, missing) {
			w.spools.sweep(time.Now(), 0) // these logs may not have been shipped
			return
		}
	}
}

// missing returns what must be freed for the disk to count as recovered.
func (w *diskWatcher) missing() disk.Amount {
	_, missing := w.ledger.Shortage(w.node.LowDisk() != "")
	return missing
}
