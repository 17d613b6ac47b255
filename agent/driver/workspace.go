package driver

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

// Frameworks record absolute paths in their checkpoints, and write there again after a resume. A task without mounts
// therefore gets a home: a directory with the same path in each attempt. Its checkpoint directory is moved there while
// it runs, and leaves a link behind. The home links back to its current owner.
const (
	homeWork  = cluster.WorkDirName
	homeOwner = cluster.HomeOwnerName
)

// ErrHomeInUse means that a task of another job has the home.
var ErrHomeInUse = errors.New("is in use")

// MoveHome moves the checkpoint directory to a home. The holder names the task and its replacements. A previous
// attempt with the same holder must have ended, and is moved out.
func (d Dir) MoveHome(home, holder string) error {
	if err := os.MkdirAll(filepath.Dir(home), 0o711); err != nil {
		return err
	}
	if owner, err := os.Readlink(filepath.Join(home, homeOwner)); err == nil {
		dir, name, _ := strings.Cut(owner, "\n")
		if _, err := os.Stat(dir); err == nil && name != holder {
			return fmt.Errorf("%s %w by %s", home, ErrHomeInUse, name)
		}
		if err := vacate(home, AllocDir(dir)); err != nil {
			return err
		}
	}

	own := filepath.Join(string(d.alloc), cluster.CheckpointDirName)
	if err := os.MkdirAll(home, 0o711); err != nil {
		return err
	}
	if err := os.Symlink(string(d.alloc)+"\n"+holder, filepath.Join(home, homeOwner)); errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("%s %w", home, ErrHomeInUse)
	} else if err != nil {
		return err
	}
	// The link comes first, so that LeaveHome can undo any part of this.
	if err := os.Symlink(filepath.Join(home, homeWork), d.alloc.homeLink()); err != nil {
		return err
	}
	return os.Rename(own, filepath.Join(home, homeWork))
}

func (a AllocDir) homeLink() string { return filepath.Join(string(a), homeName) }

// LeaveHome undoes MoveHome, if the allocation has a home. It first discards the task's views of its data.
func (a AllocDir) LeaveHome() error {
	work, err := os.Readlink(a.homeLink())
	if err != nil {
		return a.discardData(filepath.Join(string(a), cluster.DataDirName))
	}
	return vacate(filepath.Dir(work), a)
}

// vacate moves an allocation out of its home. If the allocation's directory is gone, so are its files.
func vacate(home string, owner AllocDir) error {
	if err := owner.discardData(filepath.Join(home, cluster.DataDirName)); err != nil {
		return err
	}
	err := os.Rename(filepath.Join(home, homeWork), filepath.Join(string(owner), cluster.CheckpointDirName))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := os.Remove(owner.homeLink()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return owner.discard(home)
}

// Data returns the directory with the task's views of its data. Only the agent can write to it.
func (d Dir) Data() string { return filepath.Join(filepath.Dir(d.Checkpoints()), cluster.DataDirName) }

// ViewName returns the name in Dir.Data for the data at a path; see cluster.CheckFolderPath.
func ViewName(path string) string {
	return strings.ReplaceAll(strings.TrimPrefix(path, ".."), "/", "+")
}

// ViewLink returns the target of a link to a directory in Dir.Data. The link's path is relative to the working
// directory. The target is the same with and without mounts.
func ViewLink(path, view string) string {
	depth := strings.Count(filepath.Join(homeWork, path), "/")
	return strings.Repeat("../", depth) + cluster.DataDirName + "/" + view
}

// AddData adds a view of a directory. The task's writes stay in the view, and LeaveHome discards them. The view is an
// overlay if the agent can mount one, and otherwise a copy.
func (c *Config) AddData(ctx context.Context, name, source string) error {
	view := filepath.Join(c.Dir.Data(), name)
	private := filepath.Join(c.Dir.Data(), "."+name)
	upper, work := filepath.Join(private, "upper"), filepath.Join(private, "work")
	if err := c.buildData(); err != nil {
		return err
	}
	if err := os.MkdirAll(upper, 0o700); err != nil {
		return err
	}
	if err := errors.Join(os.Mkdir(view, 0o700), os.Mkdir(work, 0o700)); err != nil {
		return err
	}
	err := errors.Join(os.Chmod(upper, 0o777), os.Chmod(view, 0o777))
	if err != nil {
		return err
	}

	if !c.MountOverlay(view, source, upper, work) {
		if err := copyTree(ctx, source, view); err != nil {
			return fmt.Errorf("copy the data, because the node cannot mount an overlay: %w", err)
		}
	}
	c.mountView(name)
	return nil
}

// buildData creates Dir.Data if it is missing.
func (c *Config) buildData() error {
	if c.Sandbox.OnHost && c.Owner != AgentUser {
		return os.MkdirAll(c.Dir.Data(), 0o711)
	}
	return os.MkdirAll(c.Dir.Data(), 0o700)
}

// mountView shows the task a directory in Dir.Data.
func (c *Config) mountView(name string) {
	if !c.Sandbox.OnHost {
		source := filepath.Join(c.Dir.Data(), name)
		c.Mounts = append(c.Mounts, Mount{Source: source, Target: mountData + "/" + name, SELinuxLabel: "z"})
	}
}

// MountOverlay mounts an overlay on a directory in Dir.Data, and reports whether it could. LeaveHome unmounts it.
func (c *Config) MountOverlay(view, lower, upper, work string) bool {
	escape := strings.NewReplacer(`\`, `\\`, ",", `\,`, ":", `\:`).Replace
	options := fmt.Sprintf("lowerdir=%s,upperdir=%s,workdir=%s", escape(lower), escape(upper), escape(work))
	options += ",index=off,metacopy=off,redirect_dir=off" // the upper directory holds plain, whole files
	mount := func(options string) bool {
		return unix.Mount("overlay", view, "overlay", unix.MS_NOSUID|unix.MS_NODEV, options) == nil
	}

	// Without "volatile", which needs Linux 5.10, unmounting waits until the whole disk has been synced.
	return c.engineSeesMounts() && (mount(options+",volatile") || mount(options))
}

// AddEnvironment shows an isolated task a directory of programs at a path. The task's writes stay in an overlay, as
// with AddData. If the agent cannot mount one, the directory is read-only.
func (c *Config) AddEnvironment(source, target string) error {
	const name = "@environment"
	view := filepath.Join(c.Dir.Data(), name)
	upper, work := filepath.Join(c.Dir.Data(), "."+name, "upper"), filepath.Join(c.Dir.Data(), "."+name, "work")
	for _, dir := range []string{view, upper, work} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
	}
	if err := os.Chmod(upper, 0o777); err != nil {
		return err
	}

	mount := Mount{Source: view, Target: target}
	if !c.MountOverlay(view, source, upper, work) {
		mount = Mount{Source: source, Target: target, ReadOnly: true}
	}
	c.Mounts = append(c.Mounts, mount)
	return nil
}

// engineSeesMounts reports whether a task would get what the agent mounts in the allocation's directory.
func (c *Config) engineSeesMounts() bool {
	var stat unix.Statx_t
	known := unix.Statx(unix.AT_FDCWD, string(c.Dir.alloc), 0, unix.STATX_MNT_ID, &stat) == nil
	return !c.Sandbox.Image || (known && sharedMount(stat.Mnt_id))
}

// copyTree copies the contents of a directory that no task can write, with their modes and times. The file system may
// share the data.
func copyTree(ctx context.Context, from, to string) error {
	return filepath.Walk(from, func(path string, info fs.FileInfo, err error) error {
		target := filepath.Join(to, strings.TrimPrefix(path, from))
		switch {
		case err != nil || path == from:
			return err
		case info.Mode().Type() == fs.ModeSymlink:
			link, err := os.Readlink(path)
			if err != nil {
				return err
			}
			return os.Symlink(link, target)
		case info.IsDir():
			err = os.Mkdir(target, 0o700)
		default:
			err = copyFile(ctx, path, target)
		}
		if err != nil {
			return err
		}
		if err := os.Chmod(target, info.Mode().Perm()); err != nil {
			return err
		}
		return os.Chtimes(target, info.ModTime(), info.ModTime())
	})
}

// copyFile copies a file, and keeps its holes.
func copyFile(ctx context.Context, from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(copyData(ctx, source, target), target.Close())
}

func copyData(ctx context.Context, source, target *os.File) error {
	const step = 64 << 20 // bytes between two looks at ctx
	for end := int64(0); ctx.Err() == nil; {
		start, err := source.Seek(end, unix.SEEK_DATA)
		if errors.Is(err, unix.ENXIO) { // the rest is a hole
			size, _ := source.Seek(0, io.SeekEnd)
			return target.Truncate(max(size, end))
		} else if err != nil {
			return err
		}
		if end, err = source.Seek(start, unix.SEEK_HOLE); err != nil {
			return err
		}
		end = min(end, start+step)

		for _, f := range []*os.File{source, target} {
			if _, err := f.Seek(start, io.SeekStart); err != nil {
				return err
			}
		}
		if _, err := io.CopyN(target, source, end-start); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// discardData unmounts and removes the views in a directory, which need not exist.
func (a AllocDir) discardData(dir string) error {
	views, err := os.ReadDir(dir)
	if err != nil {
		return nil
	}
	for _, view := range views {
		disk.Unmount(filepath.Join(dir, view.Name())) // it may be a copy
	}
	return a.discard(dir)
}

// discard has a tree deleted in the background.
func (a AllocDir) discard(path string) error {
	return disk.Discard(filepath.Join(filepath.Dir(string(a)), disk.TrashName), path)
}

// Footprint returns where the allocation's files are, apart from its directory.
func (a AllocDir) Footprint() disk.Footprint {
	f := disk.Footprint{Seen: []string{"/" + sharedName, "/" + localName, MountCheckpoints, mountParent}}
	data := Dir{alloc: a}.Data()
	if home := filepath.Dir(data); home != string(a) {
		f.Dirs = []string{home}
	}

	views, _ := os.ReadDir(data) // most allocations have none
	for _, view := range views {
		f.Views = append(f.Views, filepath.Join(data, view.Name()))
	}
	return f
}

// A Setup is a shell script that prepares a task.
type Setup struct {
	Args   []string // the script and its arguments
	Env    []string
	Dir    string
	Mounts []Mount // all that it sees of the node, apart from the system's programs
}

// RunSetup runs a script with the user, network, limits and isolation of a task that has not started. It gets neither
// the task's variables nor its files. Its standard error goes to the task's.
func (d *Drivers) RunSetup(ctx context.Context, c *Config, s Setup) error {
	if !c.Sandbox.Installs {
		return errors.New("the task is not admitted to install packages")
	}

	spec := d.spec(c, "/bin/sh", s.Args)
	spec.Env = s.Env
	spec.Dir = s.Dir
	spec.Stdout = proc.LogFiles{}
	spec.StatusFile += ".setup"
	spec.AllowExec = false
	spec.DieWithParent = true
	if !c.Sandbox.OnHost {
		c.setIsolatedUser(&spec)
		spec.Isolation = &proc.Isolation{Mounts: d.hostPaths()}
		for _, m := range s.Mounts {
			mount := proc.Mount{Source: m.Source, Target: m.Target, Writable: true}
			spec.Isolation.Mounts = append(spec.Isolation.Mounts, mount)
		}
		if err := c.mountNetworkFiles(spec.Isolation); err != nil {
			return err
		}
	}

	p, err := proc.Start(spec)
	if err != nil {
		return err
	}
	defer os.Remove(spec.StatusFile)
	defer p.Detach()
	status, err := p.Wait(ctx)
	if err != nil {
		_, stopErr := p.Stop(context.WithoutCancel(ctx), syscall.SIGKILL, 0)
		return errors.Join(err, stopErr)
	}
	if !status.Success() {
		return SetupError{status}
	}
	return nil
}

// A SetupError is the exit of a Setup that has failed.
type SetupError struct{ Exit Exit }

func (e SetupError) Error() string {
	return fmt.Sprintf("it ended with %v; the task's standard error has the reason", e.Exit)
}
