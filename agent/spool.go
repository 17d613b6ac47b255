package agent

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"
)

// The spools of finished allocations are kept for spoolRetention, unless together they exceed one of the limits.
const (
	spoolRetention = time.Hour
	maxSpoolBytes  = 1 << 30
	maxSpoolFiles  = 1000 // the collector opens every file once per second

	spoolSweepInterval = time.Minute
)

// spoolSweeper removes old copies of task logs; see proc.Spool. They outlive their allocation's directory, so that the
// collector can read the output of a task that was removed immediately.
type spoolSweeper struct {
	dir        string // has one directory per allocation
	unfinished func(allocID string) bool
	log        *slog.Logger
}

// run sweeps periodically until ctx is canceled. It waits first, because the agent is still recovering its tasks.
func (s *spoolSweeper) run(ctx context.Context) {
	tick := time.NewTicker(spoolSweepInterval)
	defer tick.Stop()
	for {
		select {
		case now := <-tick.C:
			s.sweep(now, maxSpoolBytes)
		case <-ctx.Done():
			return
		}
	}
}

// spoolUsage describes one allocation's spool.
type spoolUsage struct {
	dir     string
	written time.Time
	bytes   int64
	files   int
}

// sweep removes the spools of finished allocations, except for the newest that fit in maxBytes and the other limits.
func (s *spoolSweeper) sweep(now time.Time, maxBytes int64) {
	spools := s.finished()
	slices.SortFunc(spools, func(a, b spoolUsage) int { return b.written.Compare(a.written) })
	var total spoolUsage
	for _, u := range spools {
		total.bytes += u.bytes
		total.files += u.files
		if now.Sub(u.written) < spoolRetention && total.bytes <= maxBytes && total.files <= maxSpoolFiles {
			continue
		}
		if err := os.RemoveAll(u.dir); err != nil {
			s.log.Warn("cannot remove the log spool of a finished allocation", "error", err)
		}
	}
}

func (s *spoolSweeper) finished() (spools []spoolUsage) {
	allocs, err := os.ReadDir(s.dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.log.Warn("cannot list the log spools", "error", err)
	}
	for _, alloc := range allocs {
		if s.unfinished(alloc.Name()) {
			continue
		}
		u := spoolUsage{dir: filepath.Join(s.dir, alloc.Name())}
		files, _ := os.ReadDir(u.dir) // an unreadable directory counts as old
		for _, file := range files {
			if info, err := file.Info(); err == nil {
				u.bytes += info.Size()
				u.files++
				if info.ModTime().After(u.written) {
					u.written = info.ModTime()
				}
			}
		}
		spools = append(spools, u)
	}
	return spools
}
