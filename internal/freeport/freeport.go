// Package freeport reserves TCP ports for the servers that tests and benchmarks start.
//
// Listening on port 0 and closing the socket is not enough. The kernel may give that port to the next caller, or to an
// outgoing connection, before the server binds it or while the server restarts.
package freeport

import (
	"fmt"
	"math/rand/v2"
	"syscall"
)

// The range lies below the ports of the guides, the dynamic ports of allocations and the kernel's ephemeral ports.
const (
	first = 10_000
	count = 7_000
)

// Reserve returns a port on which nothing listens. No other call, in any process, returns that port until this process
// exits. Each call keeps one file open. It fails if the range is used up.
func Reserve() (int, error) {
	var err error
	start := rand.N(count)
	for i := range count {
		port := first + (start+i)%count
		if err = reserve(port); err == nil {
			return port, nil
		}
	}
	return 0, fmt.Errorf("no port from %d to %d is free: %w", first, first+count-1, err)
}

// Addr is like Reserve, but returns the loopback address with that port.
func Addr() (string, error) {
	port, err := Reserve()
	if err != nil {
		return "", err
	}
	return fmt.Sprint("127.0.0.1:", port), nil
}

func reserve(port int) error {
	// The probe does not listen, so a copy in a child process that is just starting cannot block the server.
	probe, err := bind(syscall.AF_INET, &syscall.SockaddrInet4{Port: port})
	if err != nil {
		return err
	}
	_ = syscall.Close(probe) // nothing was written

	// An abstract socket is the lock. Like a port, it belongs to the network namespace and leaves no file behind.
	_, err = bind(syscall.AF_UNIX, &syscall.SockaddrUnix{Name: fmt.Sprint("@rxvision-port-", port)})
	return err
}

// bind returns the file descriptor of a new socket with the given address.
func bind(family int, address syscall.Sockaddr) (int, error) {
	fd, err := syscall.Socket(family, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	if err = syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1); err == nil {
		err = syscall.Bind(fd, address)
	}
	if err != nil {
		_ = syscall.Close(fd) // nothing was written
		return 0, err
	}
	return fd, nil
}
