package runner

import (
	"context"
	"errors"
	"time"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits on the logs that a finished allocation keeps while the disk is nearly full.
const (
	logGrace    = time.Hour
	maxKeptLogs = 256 << 20 // bytes; more than a task's logs take by default
)

// Dir returns the allocation's directory.
func (r *Alloc) Dir() driver.AllocDir { return r.dir }

// build creates the allocation's directories, which belong to its dedicated user.
func (r *Alloc) build() error {
	r.mu.Lock()
	built := r.local.Built || r.local.User != 0
	g := r.group()
	r.mu.Unlock()
	if !built && r.untouched() {
		// Start with an empty directory. Files can exist here only if the agent's state was rebuilt, and they then
		// belong to a user that was assigned before the rebuild.
		if err := r.removeFiles(); err != nil {
			return err
		}
	}
	own, err := r.assignUser()
	if err != nil {
		return err
	}

	// Persist the user ID before it owns any files. Report the tasks only once they have logs.
	r.mu.Lock()
	r.local.Built = true
	if !built && !r.local.Gone {
		err = r.env.Store.SaveLocal(r.id, r.local)
	}
	r.mu.Unlock()
	defer r.update(func() {})
	if err != nil {
		return err
	}
	if err := r.dir.Build(own); err != nil {
		return err
	}
	for _, t := range g.Tasks {
		if logged := t.LogConfig == nil || !t.LogConfig.Disabled; logged && !built {
			_ = r.dir.TouchLogs(t.Name) // the start reports a bad name or a full disk
		}
	}
	if !driver.SharesUser(g) {
		return nil
	}
	return r.dir.Restrict(own)
}

// assignUser returns the ID of the allocation's dedicated user, assigning one on the first call. It returns 0 if the
// agent cannot run tasks as other users.
func (r *Alloc) assignUser() (id int, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.local.User != 0 {
		return r.local.User, nil
	}
	r.local.User, err = r.env.users.take()
	return r.local.User, err
}

// User returns the ID of the allocation's dedicated user, or 0 if it has none.
func (r *Alloc) User() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.local.User
}

// removeFiles removes the allocation's directory, if there is one.
func (r *Alloc) removeFiles() error {
	r.dir.Unmount()
	return disk.Remove(context.Background(), string(r.dir))
}

// discardSecrets frees the secrets directories once no task will use them under this agent. Tasks that the agent
// detaches from keep theirs.
func (r *Alloc) discardSecrets() {
	if r.terminal() || r.env.suspend.Err() != nil {
		r.dir.Unmount()
	}
}

// unsavedLocked reports whether a task has left files that the servers should have stored. The caller must hold mu.
func (r *Alloc) unsavedLocked() bool {
	for _, t := range r.local.Tasks {
		if t.Unsaved {
			return true
		}
	}
	return false
}

// Collect removes the directories of a finished allocation, or sets them aside, and releases its user.
func (r *Alloc) Collect() error {
	r.mu.Lock()
	r.local.DataGone = true // set first, so that a concurrent moveData or ExportData notices the removal
	remove := r.removeFiles
	if r.local.Unclaimed || r.unsavedLocked() {
		remove = r.setAside
	}
	r.mu.Unlock()
	err := remove()
	err = errors.Join(err, driver.RemovePrivate(r.env.statusDir(r.id)))
	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil {
		r.env.users.release(r.local.User)
		// Clear the ID so that a second call cannot release it again. By then, another allocation may be using it.
		r.local.User = 0
	}
	r.local.Collected = true
	if !r.local.Gone {
		err = errors.Join(err, r.env.Store.SaveLocal(r.id, r.local))
	}
	return err
}

// FreeSpace removes the files of a finished allocation, and reports whether there were any. It keeps the logs for
// logGrace, because they may tell why the disk is full, unless they exceed maxKeptLogs.
func (r *Alloc) FreeSpace(ctx context.Context) (removed bool, err error) {
	r.mu.Lock()
	unsaved := r.unsavedLocked()
	r.mu.Unlock()
	if unsaved {
		return false, r.Collect() // files that are set aside are deleted last
	}
	if time.Since(r.finishedAt().Std()) > logGrace {
		return true, r.Collect()
	}
	r.mu.Lock()
	if r.onlyLogs {
		r.mu.Unlock()
		return false, nil
	}
	r.onlyLogs = true
	r.local.DataGone = true // as in Collect
	if !r.local.Gone {
		err = r.env.Store.SaveLocal(r.id, r.local)
	}
	r.mu.Unlock()

	err = errors.Join(err, r.dir.RemoveAllButLogs())
	left, usageErr := disk.Measure(ctx, string(r.dir))
	if left.Bytes > maxKeptLogs || errors.Is(usageErr, taskfs.ErrTooDeep) {
		return true, r.Collect()
	}
	return true, err
}

// Collected reports whether the allocation's directories have been removed.
func (r *Alloc) Collected() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.local.Collected
}

// untouched reports whether no task has begun its setup, under either this agent or a previous one.
func (r *Alloc) untouched() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, t := range r.local.Tasks {
		if len(t.Hooks) > 0 || t.Run != nil || t.State.StartedAt != 0 {
			return false
		}
	}
	return true
}

// prepared reports whether any task has completed its setup, including downloads.
func (r *Alloc) prepared() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, t := range r.local.Tasks {
		if t.Prepared || t.Run != nil || t.State.StartedAt != 0 {
			return true
		}
	}
	return false
}
