// Package guest is the part of the node's program that runs inside a run's sandbox, as the run's user. It has no
// rights that the run lacks, and nobody trusts its output. Package internal/shell lists its verbs.
package guest

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"github.com/pkg/sftp"

	"github.com/rxvision/rxvision/internal/shell"
)

// Main returns only if this process is not a guest.
func Main() {
	if len(os.Args) < 3 || os.Args[1] != shell.GuestArgument {
		return
	}
	code, err := dispatch(os.Args[2], os.Args[3:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "rxvision:", err)
		code = 1
	}
	os.Exit(code)
}

func dispatch(verb string, args []string) (code int, _ error) {
	switch {
	case verb == shell.VerbSFTP:
		return 0, serveFiles()
	case verb == shell.VerbConnect && len(args) == 2:
		return 0, connect(args[0], args[1])
	case verb == shell.VerbAttach:
		return 0, attach()
	case verb == shell.VerbRun && len(args) > 0:
		return interact(args, false)
	case verb == shell.VerbShell && len(args) > 0:
		_, err := interact(args, true)
		return 0, err
	}
	return 0, fmt.Errorf("this node does not know %q with %d arguments: upgrade it", verb, len(args))
}

func serveFiles() error {
	server, err := sftp.NewServer(struct {
		io.Reader
		io.WriteCloser
	}{os.Stdin, os.Stdout})
	if err != nil {
		return err
	}
	return server.Serve()
}

func connect(network, address string) error {
	// The node's C library cannot load an image's modules for name lookups.
	dialer := net.Dialer{Timeout: 30 * time.Second, Resolver: &net.Resolver{PreferGo: true}}
	conn, err := dialer.Dial(network, address)
	if err != nil {
		return err
	}
	relay(conn)
	return nil
}

// relay joins the standard streams to conn, until its other end closes. The protocol inside detects truncation.
func relay(conn net.Conn) {
	go func() {
		_, _ = io.Copy(conn, os.Stdin)
		if half, ok := conn.(interface{ CloseWrite() error }); ok {
			_ = half.CloseWrite()
		}
	}()
	_, _ = io.Copy(os.Stdout, conn)
}

// attach connects to the task's interact, which an image's entry point may not have started yet.
func attach() error {
	dir, path, err := openSocketDir()
	if err != nil {
		return err
	}
	defer dir.Close()

	for begun := time.Now(); time.Since(begun) < clientTimeout; time.Sleep(50 * time.Millisecond) {
		if conn, err := net.Dial("unix", path); err == nil {
			relay(conn)
			return nil
		}
	}
	return errors.New("the run does not wait for a terminal")
}

// openSocketDir returns the path of the socket of an interactive run, which is valid while dir is open. The full path
// would exceed the 107 bytes of an address.
func openSocketDir() (dir *os.File, path string, err error) {
	if dir, err = os.Open(os.Getenv("NOMAD_SECRETS_DIR")); err != nil {
		return nil, "", fmt.Errorf("NOMAD_SECRETS_DIR: %w", err)
	}
	return dir, fmt.Sprintf("/proc/self/fd/%d/terminal.sock", dir.Fd()), nil
}
