//go:build !laptop

package taskfs

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"

	"golang.org/x/sys/unix"
)

// Listen creates a Unix socket with the given name in the directory, replacing any file of that name. The length of the
// directory's path does not matter. Closing the listener leaves the socket's file in place.
func (d *Dir) Listen(name string, perm fs.FileMode) (net.Listener, error) {
	if err := d.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var l *net.UnixListener
	err := d.withFD(func(dir int) (err error) {
		// If the task has created a link in the meantime, bind fails instead of following it.
		l, err = net.ListenUnix("unix", &net.UnixAddr{Name: fmt.Sprintf("/proc/self/fd/%d/%s", dir, name)})
		return err
	})
	if err != nil {
		return nil, err
	}
	l.SetUnlinkOnClose(false) // the descriptor in its path may be reused
	if err := d.chmodSocket(name, perm); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// chmodSocket sets the mode of a socket, unless the task has replaced the socket with a link or another kind of file.
func (d *Dir) chmodSocket(name string, perm fs.FileMode) error {
	handle, err := d.openat("chmod", name, unix.O_PATH|unix.O_NOFOLLOW, followNone)
	if err != nil {
		return err
	}
	defer handle.Close()
	info, err := handle.Stat()
	if err != nil {
		return err
	}
	if info.Mode().Type() != fs.ModeSocket || links(info) != 1 {
		return fmt.Errorf("%s was replaced by another file", name)
	}
	return os.Chmod(fmt.Sprintf("/proc/self/fd/%d", handle.Fd()), perm)
}
