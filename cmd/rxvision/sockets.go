//go:build !laptop

package main

import (
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// Package journal of go-systemd, which raft-wal imports but never calls, opens an abstract datagram socket when it is
// initialized. A task in the host's network could send deleted files there, and they would stay on the disk until this
// process exits. So the socket is closed. Its number stays taken, because that package still holds it.
func init() {
	const earlyDescriptors = 64
	for fd := 3; fd < earlyDescriptors; fd++ {
		if !isOwnDatagramSocket(fd) {
			continue
		}
		if null, err := unix.Open(os.DevNull, unix.O_RDONLY|unix.O_CLOEXEC, 0); err == nil {
			_ = unix.Dup3(null, fd, unix.O_CLOEXEC) // cannot fail: both are open
			_ = unix.Close(null)
		}
	}
}

// isOwnDatagramSocket reports whether fd is an abstract datagram socket that this process has not inherited.
func isOwnDatagramSocket(fd int) bool {
	if kind, _ := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_TYPE); kind != unix.SOCK_DGRAM {
		return false
	}
	if flags, _ := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0); flags&unix.FD_CLOEXEC == 0 {
		return false
	}
	address, _ := unix.Getsockname(fd)
	socket, isUnix := address.(*unix.SockaddrUnix)
	return isUnix && strings.HasPrefix(socket.Name, "@")
}
