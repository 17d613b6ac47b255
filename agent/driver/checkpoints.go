package driver

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// MountCheckpoints is where an isolated task sees its checkpoint directory. Frameworks record that path in their
// checkpoints, so it is the same on every node, and is not a link.
const MountCheckpoints = "/checkpoints"

// Checkpoints returns the allocation's checkpoint directory. No task can replace it, because its parent belongs to the
// agent. Its path changes with MoveHome.
func (d Dir) Checkpoints() string {
	if moved, err := os.Readlink(d.alloc.homeLink()); err == nil {
		return moved
	}
	return filepath.Join(string(d.alloc), cluster.CheckpointDirName)
}

// CheckpointsFor returns the checkpoint directory as a task in a sandbox sees it; see also MountWorkDir.
func (d Dir) CheckpointsFor(s Sandbox) string {
	if s.OnHost {
		return d.Checkpoints()
	}
	return MountCheckpoints
}

// BuildCheckpoints creates the checkpoint directory if it is missing. If perm admits other users, it first closes the
// allocation's directory to all but the given group; see [AllocDir.Restrict].
func (d Dir) BuildCheckpoints(perm fs.FileMode, owner Owner, gid int) error {
	if perm&0o077 != 0 {
		if err := d.alloc.Restrict(gid); err != nil {
			return err
		}
	}
	root, err := taskfs.Open(string(d.alloc))
	if err != nil {
		return err
	}
	return errors.Join(root.Mkdir(cluster.CheckpointDirName, perm, owner.UID, owner.GID), root.Close())
}
