//go:build !laptop

package taskfs

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// descriptors is the directory that lists this process's open files.
var descriptors = "/proc/self/fd/"

// EnterDescriptors makes the list of this process's open files its root directory. From then on, the process reaches
// only what it has open. It needs CAP_SYS_CHROOT, and must precede any other use of the package.
func EnterDescriptors() error {
	if err := unix.Chroot(descriptors); err != nil {
		return fmt.Errorf("chroot: %w", err)
	}
	descriptors = "/"
	return unix.Chdir("/")
}

// FromFile returns the handle of an open directory, which it takes over.
func FromFile(f *os.File) *Dir { return &Dir{f} }

// OpenToOwner grants the owner all rights to the directory itself.
func (d *Dir) OpenToOwner() error {
	info, err := d.f.Stat()
	if err != nil || info.Mode()&0o700 == 0o700 {
		return err
	}
	return d.f.Chmod(info.Mode() | 0o700)
}

// MakeReadable lets the owner read a file or enter a directory. Only a process with no more rights than the task may
// call it, because it could follow a link.
func (d *Dir) MakeReadable(rel string) error {
	info, err := d.Lstat(rel)
	if err != nil {
		return err
	}
	perm := info.Mode().Perm() | 0o400
	if info.IsDir() {
		perm |= 0o100
	}
	return d.withFD(func(fd int) error { return unix.Fchmodat(fd, rel, uint32(perm), 0) })
}

// Link creates rel as a hard link to the file with the same path in another directory. It follows no symlinks.
func (d *Dir) Link(from *Dir, rel string) error {
	dir, base, err := d.parent("link", rel)
	if err != nil {
		return err
	}
	defer dir.Close()
	return Tree{Dir: from}.link("/"+rel, dir, base)
}
