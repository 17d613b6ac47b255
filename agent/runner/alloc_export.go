package runner

import (
	"archive/tar"
	"bufio"
	"context"
	"errors"
	"io"
	"io/fs"
	"math"
	"path"
	"slices"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	// sharedData is the shared directory that a replacement inherits, relative to the allocation's directory.
	sharedData = "alloc/data"
	// archiveUser is a placeholder ID for the allocation's dedicated user in an archive. The real ID differs between
	// nodes.
	archiveUser = math.MaxInt32
	// exportChunk is the size in bytes of the pieces in which an archive is sent.
	exportChunk = 256 << 10
)

// taskData returns the directory that a task inherits, relative to the allocation's directory.
func taskData(name string) string { return path.Join(name, "local") }

// holdsData reports whether the allocation has data that a replacement allocation could inherit.
func (r *Alloc) holdsData() bool {
	prepared := r.prepared()
	r.mu.Lock()
	defer r.mu.Unlock()
	gone := r.local.Collected || r.local.DataGone
	return !gone && (prepared || r.local.Inherited)
}

// awaitsReplacement reports whether a replacement may still claim the finished allocation's data.
func (r *Alloc) awaitsReplacement() bool {
	r.mu.Lock()
	sticky := r.group().StickyDisk()
	succeeded := r.local.ClientStatus == cluster.AllocClientComplete && !r.alloc.ServerTerminal()
	r.mu.Unlock()
	return sticky && !succeeded && r.holdsData()
}

// awaitEnd waits until all tasks have finished, including poststop tasks.
func (r *Alloc) awaitEnd(ctx context.Context) error {
	select {
	case <-r.done:
	case <-ctx.Done():
	}
	if !r.Ended() {
		return cluster.Errorf(cluster.CodeUnavailable, "allocation %s has not stopped", r.id)
	}
	return nil
}

// withData opens a directory below the allocation's directory and passes it to the callback. It does nothing if the
// directory is missing.
func (r *Alloc) withData(rel string, use func(*taskfs.Dir) error) error {
	dir, err := r.openData(rel)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer dir.Close()
	return use(dir)
}

func (r *Alloc) openData(rel string) (*taskfs.Dir, error) {
	return taskfs.OpenBelow(string(r.dir), path.Join(string(r.dir), rel))
}

// ExportData waits for the allocation to finish. It then writes a tar archive of alloc/data and the named tasks' local
// directories. The error has cluster.CodeNotFound if the allocation has no data.
func (r *Alloc) ExportData(ctx context.Context, tasks []string, w io.Writer) error {
	if err := r.awaitEnd(ctx); err != nil {
		return err
	}
	if !r.holdsData() {
		return r.errNoData()
	}
	dirs := []string{sharedData}
	for name := range r.tasks {
		if slices.Contains(tasks, name) && driver.CheckName(name) == nil {
			dirs = append(dirs, taskData(name))
		}
	}
	buffer := bufio.NewWriterSize(w, exportChunk)
	archive := tar.NewWriter(buffer)
	owners := r.replaceUser(r.User(), archiveUser)
	for _, rel := range dirs {
		err := r.withData(rel, func(dir *taskfs.Dir) error { return dir.Pack(ctx, archive, rel, owners) })
		if err != nil {
			return err
		}
	}
	if !r.holdsData() { // removal began in the meantime, so the archive may be incomplete
		return r.errNoData()
	}
	if err := archive.Close(); err != nil {
		return err
	}
	return buffer.Flush()
}

func (r *Alloc) errNoData() error {
	return cluster.Errorf(cluster.CodeNotFound, "the files of allocation %s have been removed", r.id)
}

// replaceUser returns an OwnerMap for inherited files. The map substitutes the new owner (to) for the old owner (from)
// and for any ID that this node reserves for allocations. It keeps other IDs, such as those of users in a container
// image.
func (r *Alloc) replaceUser(from, to int) taskfs.OwnerMap {
	replace := func(id int) int {
		reserved := r.env.Users.First <= id && id <= r.env.Users.Last
		if id != 0 && (id == from || reserved) {
			return to
		}
		return id
	}
	return func(uid, gid int) (int, int) { return replace(uid), replace(gid) }
}
