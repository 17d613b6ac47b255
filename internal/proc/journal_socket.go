package proc

import (
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// closeJournalSocket closes the abstract datagram socket that go-systemd opens at startup; raft-wal imports that
// library but never calls it. A task in the host's network could send deleted files there, and they would stay on
// the disk until this process exits. The descriptor's number stays taken, because the library still holds it.
func closeJournalSocket() {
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
