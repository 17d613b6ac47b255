//go:build !laptop

package main

import (
	"os"
	"strconv"
	"testing"

	"golang.org/x/sys/unix"
)

func TestNoDatagramSocketStaysOpen(t *testing.T) {
	descriptors, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}
	for _, entry := range descriptors {
		fd, _ := strconv.Atoi(entry.Name())
		kind, _ := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_TYPE) // most are no sockets
		address, _ := unix.Getsockname(fd)
		if socket, isUnix := address.(*unix.SockaddrUnix); isUnix && kind == unix.SOCK_DGRAM {
			t.Errorf("the datagram socket %q is open", socket.Name)
		}
	}
}
