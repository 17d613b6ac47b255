package driver

import (
	"io/fs"
	"path/filepath"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// A task with mounts gets the layout of a home at mountParent, so that it can write beside its working directory.
const (
	mountParent = "/rx-run"
	mountData   = "/" + cluster.DataDirName
	parentView  = "@parent" // in Dir.Data

	// MountWorkDir is a second path of MountCheckpoints, whose parent is writable.
	MountWorkDir = mountParent + "/" + homeWork
)

// Parent returns the directory that a task sees as the parent of its working directory. LeaveHome discards it.
func (d Dir) Parent(s Sandbox) string {
	if s.OnHost {
		return filepath.Dir(d.Checkpoints())
	}
	return filepath.Join(d.Data(), parentView)
}

// DirPerm returns the mode of the directories that belong to the task.
func (c *Config) DirPerm() fs.FileMode {
	if c.Sandbox.Image {
		return 0o777 // the image may switch to any user; the allocation's directory keeps the host's users out
	}
	return 0o700
}

// OpenWorkParent creates and opens Dir.Parent, and gives it to the task. No task has had access to it yet.
func (c *Config) OpenWorkParent() (*taskfs.Dir, error) {
	if c.Sandbox.OnHost {
		return taskfs.Open(c.Dir.Parent(c.Sandbox))
	}
	dir, err := c.newTaskView(parentView)
	if err != nil {
		return nil, err
	}
	if err := dir.Symlink(mountData, cluster.DataDirName, -1, -1); err != nil {
		dir.Close()
		return nil, err
	}

	c.Mounts = append(c.Mounts,
		Mount{Source: c.Dir.Parent(c.Sandbox), Target: mountParent, SELinuxLabel: "z"},
		Mount{Source: c.Dir.Checkpoints(), Target: MountWorkDir, SELinuxLabel: "z"})
	return dir, nil
}

// AddFiles is like AddData for a few files, which are given by path.
func (c *Config) AddFiles(name string, files map[string][]byte) error {
	dir, err := c.newTaskView(name)
	if err != nil {
		return err
	}
	defer dir.Close()

	for path, content := range files {
		if err := dir.Mkdir(filepath.Dir(path), c.DirPerm(), c.Owner.UID, c.Owner.GID); err != nil {
			return err
		}
		if err := dir.WriteFile(path, content, 0o644, c.Owner.UID, c.Owner.GID); err != nil {
			return err
		}
	}
	c.mountView(name)
	return nil
}

// newTaskView creates and opens a directory in Dir.Data that belongs to the task.
func (c *Config) newTaskView(name string) (*taskfs.Dir, error) {
	if err := c.buildData(); err != nil {
		return nil, err
	}
	data, err := taskfs.Open(c.Dir.Data())
	if err != nil {
		return nil, err
	}
	defer data.Close()

	if err := data.Mkdir(name, c.DirPerm(), c.Owner.UID, c.Owner.GID); err != nil {
		return nil, err
	}
	return data.Sub(name)
}
