package network

import (
	"errors"
	"fmt"
	"os"
	"runtime"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

const threadNamespace = "/proc/thread-self/ns/net"

// elsewhere calls f on a thread of its own, whose network namespace f may change.
func elsewhere(f func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread()
		home, err := os.Open(threadNamespace)
		if err != nil {
			runtime.UnlockOSThread()
			done <- err
			return
		}
		defer home.Close()
		err = f()
		// A thread that cannot return stays locked, so that it ends with this goroutine.
		if unix.Setns(int(home.Fd()), unix.CLONE_NEWNET) == nil {
			runtime.UnlockOSThread()
		}
		done <- err
	}()
	return <-done
}

// inside calls f in the network namespace at path. Sockets that f creates stay in that namespace.
func inside(path string, f func() error) error {
	ns, err := os.Open(path)
	if err != nil {
		return err
	}
	defer ns.Close()
	return elsewhere(func() error {
		if err := unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("enter the network namespace: %w", err)
		}
		return f()
	})
}

// probeNamespaces returns an error if this process cannot create network namespaces.
func probeNamespaces() error {
	if os.Geteuid() != 0 {
		return errors.New("the agent does not run as root")
	}
	if err := elsewhere(func() error { return unix.Unshare(unix.CLONE_NEWNET) }); err != nil {
		return fmt.Errorf("the agent cannot create network namespaces: %w", err)
	}
	return nil
}

// createNamespace creates a network namespace with a loopback interface. A mount at path keeps it alive.
func createNamespace(path string) error {
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	return elsewhere(func() error {
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("create a network namespace: %w", err)
		}
		if err := unix.Mount(threadNamespace, path, "", unix.MS_BIND, ""); err != nil {
			return fmt.Errorf("mount the network namespace: %w", err)
		}
		// As in Docker, any user may listen on low ports and use ping. Old kernels lack these settings.
		_ = sysctl("ipv4/ip_unprivileged_port_start", "0")
		_ = sysctl("ipv4/ping_group_range", "0 2147483647")
		lo, err := netlink.LinkByName("lo")
		if err != nil {
			return err
		}
		return netlink.LinkSetUp(lo)
	})
}

// removeNamespace releases the mount of createNamespace.
func removeNamespace(path string) {
	_ = unix.Unmount(path, unix.MNT_DETACH) // fails if nothing is mounted
}

func isNamespace(path string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(path, &fs) == nil && fs.Type == unix.NSFS_MAGIC
}

// sysctl changes a setting of the calling thread's network namespace. It does not write a value that is already set,
// because writing a forwarding setting resets others.
func sysctl(name, value string) error {
	path := "/proc/sys/net/" + name
	if old, _ := os.ReadFile(path); string(old) == value+"\n" {
		return nil
	}
	return os.WriteFile(path, []byte(value), 0)
}
