package runner

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Servers that have lost their state, or were restored to an older one, do not know some allocations. That is no
// evidence that the files are unwanted, so the agent moves them to Config.AllocDir/unclaimed/ID.TIME. It does the
// same with checkpoints that it could not store.
const (
	unclaimedDir = "unclaimed"
	// unclaimedRetention is how long those files stay, unless the disk is nearly full.
	unclaimedRetention = 7 * 24 * time.Hour
	unclaimedLayout    = ".20060102T150405Z"

	// timelineNote is the store key for the timeline of the last full state.
	timelineNote = "timeline"
)

// historyChanged reports whether a full state is from another timeline than the last one, also across restarts.
func (m *Manager) historyChanged(timeline string) bool {
	var last string
	err := m.env.Store.Note(timelineNote, &last)
	if last != timeline {
		err = errors.Join(err, m.env.Store.SaveNote(timelineNote, timeline))
	}
	if err != nil {
		m.env.Log.Warn("cannot record the servers' timeline in the agent state", "error", err)
	}
	return last != "" && last != timeline
}

// setAside moves the directory of a finished allocation to unclaimedDir, which only the agent's user can enter.
func (r *Alloc) setAside() error {
	r.dir.Unmount()
	from := filepath.Join(r.env.AllocDir, r.id)
	if _, err := os.Lstat(from); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	to := filepath.Join(r.env.AllocDir, unclaimedDir, r.id+time.Now().UTC().Format(unclaimedLayout))
	if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
		return err
	}
	if err := os.Rename(from, to); err != nil {
		return err
	}
	r.log.Warn("keeping an allocation's files, which the servers may lack", "dir", to, "for", unclaimedRetention)
	return nil
}

// CollectUnclaimed removes the files that were set aside before the cutoff.
func (m *Manager) CollectUnclaimed(cutoff time.Time) {
	for _, dir := range m.unclaimed(cutoff) {
		m.removeUnclaimed(context.Background(), dir)
	}
}

// CollectLargestUnclaimed removes the largest directory that was set aside, and reports whether it has. It removes
// none unless all of them together would free what is missing.
func (m *Manager) CollectLargestUnclaimed(ctx context.Context, missing disk.Amount) bool {
	var largest string
	var most int64
	for _, dir := range m.unclaimed(time.Now()) {
		size, err := disk.Measure(ctx, dir)
		if errors.Is(err, taskfs.ErrTooDeep) { // it could hide anything
			return m.removeUnclaimed(ctx, dir)
		}
		missing[disk.Bytes] -= size.Bytes
		missing[disk.Inodes] -= size.Entries
		if size.Bytes >= most {
			largest, most = dir, size.Bytes
		}
	}

	enough := largest != "" && max(missing[disk.Bytes], missing[disk.Inodes]) <= 0
	return enough && m.removeUnclaimed(ctx, largest)
}

// unclaimed returns the directories that were set aside before the cutoff.
func (m *Manager) unclaimed(cutoff time.Time) (dirs []string) {
	path := filepath.Join(m.env.AllocDir, unclaimedDir)
	entries, _ := os.ReadDir(path) // it rarely exists
	for _, e := range entries {
		since, err := time.Parse(unclaimedLayout, filepath.Ext(e.Name()))
		if err == nil && !since.After(cutoff) {
			dirs = append(dirs, filepath.Join(path, e.Name()))
		}
	}
	return dirs
}

func (m *Manager) removeUnclaimed(ctx context.Context, dir string) bool {
	if err := disk.Remove(ctx, dir); err != nil {
		m.env.Log.Warn("cannot remove the files of an unclaimed allocation", "error", err)
		return false
	}
	m.env.Log.Info("removed the files of an unclaimed allocation", "dir", dir)
	return true
}
