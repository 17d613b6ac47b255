//go:build !laptop

package taskfs

import (
	"context"
	"crypto/rand"
	"io/fs"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

// The kernel's interface to projects, by which XFS and ext4 count and limit disk usage. See linux/fs.h.
const (
	getAttributes  = 0x801c581f // FS_IOC_FSGETXATTR
	setAttributes  = 0x401c5820 // FS_IOC_FSSETXATTR
	inheritProject = 0x200      // FS_XFLAG_PROJINHERIT
)

// attributes is struct fsxattr.
type attributes struct {
	flags   uint32
	_       [2]uint32
	project uint32
	_       [3]uint32
}

func (a *attributes) ioctl(f *os.File, request uintptr) error {
	return (&Dir{f}).withFD(func(fd int) error {
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(unsafe.Pointer(a))); errno != 0 {
			return errno
		}
		return nil
	})
}

// Project returns the ID of the directory's project, or 0.
func (d *Dir) Project() (uint32, error) {
	var a attributes
	err := a.ioctl(d.f, getAttributes)
	return a.project, err
}

// SetProject assigns the directory itself to a project. New files in it inherit that.
func (d *Dir) SetProject(id uint32) error { return setProject(d.f, id, inheritProject) }

// SpreadProject assigns the existing files below d to a project, except special files. No task may be using them.
func (d *Dir) SpreadProject(ctx context.Context, id uint32) error {
	return d.walk(ctx, "", func(name string, handle *os.File, info fs.FileInfo) error {
		switch info.Mode().Type() {
		case fs.ModeDir:
			return setProject(handle, id, inheritProject)
		case 0:
			return setProject(handle, id, 0)
		case fs.ModeSymlink: // it cannot be changed, and could not be renamed with another project than its directory's
			return d.recreateLink(name, handle, info)
		}
		return nil
	})
}

func setProject(handle *os.File, id, flags uint32) error {
	f, err := reopen(handle, unix.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()

	var a attributes
	if err := a.ioctl(f, getAttributes); err != nil {
		return err
	}
	a.project = id
	a.flags |= flags
	return a.ioctl(f, setAttributes)
}

// recreateLink atomically replaces a symlink by an equal one.
func (d *Dir) recreateLink(rel string, handle *os.File, info fs.FileInfo) error {
	target, err := readLink(handle)
	if err != nil {
		return err
	}
	dir, base, err := d.parent("symlink", rel)
	if err != nil {
		return err
	}
	defer dir.Close()

	partial := rand.Text() + partialSuffix
	uid, gid := owner(info)
	if err := dir.Symlink(target, partial, uid, gid); err != nil {
		return err
	}
	if err := dir.withFD(func(fd int) error { return unix.Renameat(fd, partial, fd, base) }); err != nil {
		return err
	}
	return dir.SetModTime(base, info.ModTime())
}
