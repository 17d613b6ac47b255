//go:build !laptop

package local

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// errLocked indicates that another process is using the data directory.
var errLocked = errors.New("stop it with `rxvision dev --stop`, or choose another directory with --data-dir")

// makeDataDir creates the data directory, and lets other users pass through it, because tasks may run as such users.
// They cannot list it, and everything in it but the tasks' directories is private. A directory that holds other
// files keeps its mode.
func makeDataDir(dir string) error {
	if err := os.MkdirAll(dir, 0o711); err != nil {
		return err
	}
	info, err := os.Stat(dir)
	if err != nil || info.Mode()&0o001 != 0 {
		return err
	}
	entries, err := os.ReadDir(dir)
	foreign := func(e os.DirEntry) bool {
		return !slices.Contains([]string{"agent", "dev", "dev.lock", "gateway", "server"}, e.Name()) &&
			!strings.HasPrefix(e.Name(), "simulated-")
	}
	if err != nil || os.Geteuid() != 0 || slices.ContainsFunc(entries, foreign) {
		return err
	}
	return os.Chmod(dir, info.Mode()|0o011)
}

// lock ensures that only one supervisor uses a data directory. The lock file contains the supervisor's PID.
func lock(dataDir string) (unlock func(), err error) {
	if err := makeDataDir(dataDir); err != nil {
		return nil, fmt.Errorf("data directory: %w", err)
	}
	path := filepath.Join(dataDir, "dev.lock")
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("data directory: %w", err)
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		pid, _ := io.ReadAll(io.LimitReader(f, 32))
		f.Close()
		if !errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("lock %s: %w", path, err)
		}
		return nil, fmt.Errorf("another `rxvision dev` (pid %s) is using %s: %w",
			strings.TrimSpace(string(pid)), dataDir, errLocked)
	}
	err = f.Truncate(0)
	if err == nil {
		err = writeAt(f, strconv.Itoa(os.Getpid()))
	}
	if err != nil {
		f.Close()
		return nil, fmt.Errorf("data directory: %w", err)
	}
	return func() { f.Close() }, nil
}

func writeAt(f *os.File, s string) error {
	_, err := f.WriteAt([]byte(s), 0)
	return err
}

// Stop stops the data directory's supervisor and any processes that a killed supervisor left behind.
func Stop(ctx context.Context, cfg Config, out io.Writer) error {
	path := filepath.Join(cfg.DataDir, "dev.lock")
	if _, err := os.Stat(path); errors.Is(err, os.ErrNotExist) {
		fmt.Fprintln(out, "nothing is running in", cfg.DataDir)
		return nil
	}
	signaled := 0 // the last PID that was sent SIGTERM
	unlock, err := lock(cfg.DataDir)
	for errors.Is(err, errLocked) {
		if signaled, err = signalLockHolder(path, signaled); err != nil {
			return err
		}
		if !sleep.For(ctx, 50*time.Millisecond) {
			return ctx.Err()
		}
		unlock, err = lock(cfg.DataDir)
	}
	if err != nil {
		return err
	}
	defer unlock()
	s, err := newSupervisor(cfg, out)
	if err != nil {
		return err
	}
	stopped := 0
	for _, name := range stopOrder(maps.Keys(s.records)) {
		k := s.records[name]
		p, err := s.Attach(ctx, name)
		var waitErr error
		if errors.Is(err, proc.ErrGone) && k.isAgent() {
			// The old agent may have left tasks running. To stop them, start a new agent, let it adopt the tasks, and
			// then shut it down.
			if p, err = s.start(Child{Name: name, Args: k.Args}); err == nil {
				waitErr = s.awaitAgent(ctx, k)
			}
		}
		if errors.Is(err, proc.ErrGone) {
			continue
		}
		if err != nil {
			return err
		}
		if err := errors.Join(waitErr, s.stop(ctx, k, p)); err != nil {
			return err
		}
		stopped++
	}
	if signaled != 0 && stopped == 0 {
		fmt.Fprintln(out, "stopped")
		return nil
	}
	fmt.Fprintf(out, "stopped %d processes left over from an earlier run\n", stopped)
	return nil
}

// signalLockHolder sends SIGTERM to the PID in the lock file, unless that PID was already signaled. It returns the
// last PID signaled. The file is briefly empty while a supervisor starts, and holds a stale PID after one exits.
func signalLockHolder(path string, signaled int) (int, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return signaled, err
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(b)))
	if err != nil || pid <= 0 || pid == signaled {
		return signaled, nil
	}
	if err := syscall.Kill(pid, syscall.SIGTERM); err != nil && !errors.Is(err, syscall.ESRCH) {
		return signaled, fmt.Errorf("signal the supervisor (pid %d): %w", pid, err)
	}
	return pid, nil
}

// awaitAgent waits until an agent responds, which means that it has recovered its tasks. Its address is the last one on
// its command line, because the earlier run may have used another than this one.
func (s *supervisor) awaitAgent(ctx context.Context, k Child) error {
	addr := s.AgentAddr
	for i, arg := range k.Args[:len(k.Args)-1] {
		if arg == "--http-addr" {
			addr = k.Args[i+1]
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	for {
		if _, err := Get(ctx, "http://"+addr+"/health"); err == nil {
			return nil
		}
		if !sleep.For(ctx, 25*time.Millisecond) {
			return fmt.Errorf("the agent is not responding on %s; see %s", addr, s.LogPath(k.Name))
		}
	}
}
