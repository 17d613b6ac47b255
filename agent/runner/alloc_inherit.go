package runner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits of the backoff between attempts to download a predecessor's data.
const (
	minDownloadDelay = 250 * time.Millisecond
	maxDownloadDelay = 10 * time.Second
)

// inheritData takes over the data of the previous allocation if the group has a sticky disk, and reports whether to
// proceed. If the data is unavailable, the tasks start with empty directories. Tasks start only after the outcome is
// stored. If the agent dies during the transfer, no task has used the data yet, so the next agent can safely try again.
func (r *Alloc) inheritData(ctx context.Context) bool {
	r.mu.Lock()
	g := r.group()
	previous := r.alloc.PreviousAllocation
	decided := r.local.Inherited || r.local.StartedEmpty
	r.mu.Unlock()
	wanted := g.StickyDisk() && previous != ""
	if !wanted || decided || r.prepared() {
		return true
	}
	r.update(func() { r.addSetupEvent("Waiting for the data of previous allocation " + previous) })

	waitCtx, cancel := r.untilStopped(ctx, cluster.DiskHandoverTimeout)
	defer cancel()
	source, err := r.localSource(waitCtx, previous)
	switch {
	case err != nil:
	case source != nil:
		// Use ctx instead of waitCtx. A stop request would otherwise interrupt the move and leave the data split
		// between two allocations.
		err = r.moveData(ctx, g, source)
	case g.MigratesDisk():
		err = r.downloadWithRetries(waitCtx, g)
	default:
		err = errors.New("it is not on this node; set migrate = true in ephemeral_disk to copy it between nodes")
	}
	if ctx.Err() != nil || r.env.suspend.Err() != nil {
		return false
	}

	stopped := r.stopState().requested
	if stopped {
		for _, t := range r.tasks {
			t.requestKill(nil)
		}
	}
	if err != nil {
		return r.startEmpty(previous, err, stopped)
	}
	r.update(func() {
		r.local.Inherited = true
		r.addSetupEvent("Received the data of previous allocation " + previous)
	})
	if source != nil {
		source.update(func() { source.local.DataGone = true })
	}
	return true
}

// startEmpty removes partial data after a failed attempt, and reports whether to proceed.
func (r *Alloc) startEmpty(previous string, cause error, stopped bool) bool {
	if err := r.clearFiles(); err != nil {
		r.fail(cluster.CauseSetup, "failed to remove the incomplete data of the previous allocation: "+err.Error())
		return false
	}
	if stopped {
		r.update(func() { r.local.DataGone = true }) // make the next allocation skip this one as a data source
		return true
	}
	text := fmt.Sprintf("Starting without the data of previous allocation %s: %.400s", previous, cause)
	r.log.Warn("cannot inherit data", "reason", text)
	r.update(func() {
		r.local.StartedEmpty = true
		r.addSetupEvent(text)
	})
	return true
}

// clearFiles replaces the allocation's directories with empty ones.
func (r *Alloc) clearFiles() error {
	if err := r.removeFiles(); err != nil {
		return err
	}
	return r.build()
}

// untilStopped returns a context that is canceled after timeout, or when the allocation or the agent stops.
func (r *Alloc) untilStopped(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	go func() {
		defer cancel()
		select {
		case <-r.stop:
		case <-r.env.suspend.Done():
		case <-ctx.Done():
		}
	}()
	return ctx, cancel
}

// localSource returns the allocation on this node that holds the data to inherit, after waiting for it to finish. The
// search starts at the given ID. If that allocation never received the data, the search continues with its predecessor.
// The result is nil if the data is on another node.
func (r *Alloc) localSource(ctx context.Context, id string) (*Alloc, error) {
	for range cluster.MaxDiskSources {
		source := r.peers.Get(id)
		if source == nil {
			return nil, nil
		}
		if !source.terminal() {
			if err := source.awaitEnd(ctx); err != nil {
				return nil, err
			}
		}
		if source.holdsData() {
			return source, nil
		}
		id = source.Desired().PreviousAllocation
		if id == "" || source.Collected() && source.prepared() {
			return nil, source.errNoData()
		}
	}
	return nil, fmt.Errorf("none of the last %d allocations received it", cluster.MaxDiskSources)
}

// moveData moves the data of source, a finished allocation on this node, into this allocation. It changes the owners of
// all files first and then moves them. If the move is interrupted, the moved files already have the right owners, and a
// second call only has to handle the rest.
func (r *Alloc) moveData(ctx context.Context, g *cluster.TaskGroup, source *Alloc) error {
	return r.fillData(g, source.User(), func(trees []taskfs.Tree) error {
		var size int64
		for _, t := range trees {
			err := source.withData(t.Prefix, func(dir *taskfs.Dir) error {
				used, err := dir.Usage(ctx)
				size += used
				return errors.Join(err, dir.Chown(ctx, cmp.Or(source.User(), -1), t.Owners))
			})
			if err != nil {
				return err
			}
		}
		// Reject data that does not fit. Otherwise this allocation would fail for exceeding its disk limit, and so
		// would each replacement that inherits the data.
		if size > r.diskLimit(g) {
			return errDiskTooSmall(g)
		}
		for _, t := range trees {
			err := source.withData(t.Prefix, func(dir *taskfs.Dir) error { return dir.MoveInto(ctx, t.Dir) })
			if err != nil {
				return err
			}
		}
		if !source.holdsData() { // removal began in the meantime
			return source.errNoData()
		}
		return nil
	})
}

// downloadWithRetries repeats downloadData while the servers or the other node are temporarily unavailable.
func (r *Alloc) downloadWithRetries(ctx context.Context, g *cluster.TaskGroup) error {
	for pauses := sleep.Backoff(minDownloadDelay, maxDownloadDelay); ; {
		err := r.downloadData(ctx, g)
		if err == nil || cluster.CodeOf(err) != cluster.CodeUnavailable {
			return err
		}
		r.log.Info("retrying the download of the previous allocation's data", "error", err)
		if !sleep.For(ctx, pauses.Next()) {
			return fmt.Errorf("gave up after %s: %w", cluster.DiskHandoverTimeout, err)
		}
	}
}

// downloadData copies the predecessor's data from another node, through the servers.
func (r *Alloc) downloadData(ctx context.Context, g *cluster.TaskGroup) error {
	if err := r.clearFiles(); err != nil { // an earlier attempt may have been interrupted
		return err
	}
	request := &pb.DiskRequest{AllocId: r.id, Tasks: slices.Collect(maps.Keys(r.tasks))}
	err := r.fillData(g, archiveUser, func(trees []taskfs.Tree) error {
		return r.env.PreviousDisk(ctx, request, func(archive io.Reader) error {
			return taskfs.Unpack(archive, trees, r.diskLimit(g))
		})
	})
	if errors.Is(err, taskfs.ErrTooLarge) {
		return errDiskTooSmall(g)
	}
	return err
}

// diskLimit returns the bytes that the allocation's files may use.
func (r *Alloc) diskLimit(g *cluster.TaskGroup) int64 {
	if r.env.Share.Disk {
		return int64(g.EphemeralDisk.SizeMB) << 20
	}
	return g.DiskLimit()
}

func errDiskTooSmall(g *cluster.TaskGroup) error {
	return fmt.Errorf("it is larger than %d MiB; increase size in ephemeral_disk", g.EphemeralDisk.SizeMB)
}

// fillData creates the directories for the inherited data, calls fill to populate them, and syncs them to disk. Files
// that belong to previousUser are reassigned to this allocation's dedicated user.
func (r *Alloc) fillData(g *cluster.TaskGroup, previousUser int, fill func([]taskfs.Tree) error) error {
	owners := r.replaceUser(previousUser, r.User())
	if os.Geteuid() != 0 {
		owners = ownedBy(driver.AgentUser)
	}
	trees := []taskfs.Tree{{Prefix: sharedData, Owners: owners}}
	users := map[driver.Owner]bool{}
	for _, t := range g.Tasks {
		_, owner, err := r.env.Drivers.Admit(r.Desired().Namespace, g, t, r.User())
		if err != nil {
			return err
		}
		if err := r.dir.Task(t.Name).Build(owner); err != nil {
			return err
		}
		users[owner] = true
		tree := taskfs.Tree{Prefix: taskData(t.Name), Owners: owners}
		// Make the task's user the owner of all files in local/. The task may have run as a different user before.
		if owner != driver.AgentUser {
			tree.Owners = ownedBy(owner)
		}
		trees = append(trees, tree)
	}
	// If all tasks run as the same user, the shared files (trees[0]) get the same owner as the tasks' own files.
	if len(users) == 1 {
		trees[0].Owners = trees[1].Owners
	}
	for i := range trees {
		dir, err := r.openData(trees[i].Prefix)
		if err != nil {
			return err
		}
		defer dir.Close()
		trees[i].Dir = dir
	}
	if err := fill(trees); err != nil {
		return err
	}
	return trees[0].Dir.SyncAll()
}

func ownedBy(owner driver.Owner) taskfs.OwnerMap {
	return func(_, _ int) (int, int) { return owner.UID, owner.GID }
}
