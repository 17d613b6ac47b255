package proc

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/sleep"
)

// ErrNotStarted indicates that no command was started with the given status file.
var ErrNotStarted = errors.New("nothing was started")

// The identity file is stored next to the status file. The starter creates it and locks it with flock(2). The
// supervisor inherits the lock and writes the identity. The file has three states:
//   - locked and empty: a start is in progress;
//   - locked and not empty: the tree is running;
//   - unlocked: the tree has exited.
//
// If the disk has no room for the status file, the supervisor adds the exit status as a second line. The space for
// that line is allocated at the start.
const (
	identitySuffix = ".id"
	identityLimit  = 64 << 10
	statusReserve  = 512 // bytes; enough for any ExitStatus
	findPoll       = 5 * time.Millisecond
)

// claim creates and locks the identity file for a new start. The lock ensures that only one tree at a time uses a
// status file.
func claim(statusFile string) (*os.File, error) {
	f, err := os.OpenFile(statusFile+identitySuffix, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, fmt.Errorf("identity file: %w", err)
	}
	if err = lock(f, unix.LOCK_EX); err == nil {
		err = f.Truncate(0)
	}
	if err != nil {
		f.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("status file %s belongs to a command that is still running", statusFile)
		}
		return nil, fmt.Errorf("identity file: %w", err)
	}
	return f, nil
}

func lock(f *os.File, how int) error {
	return withFD(f, func(fd int) error { return unix.Flock(fd, how|unix.LOCK_NB) })
}

// save writes the identity to the identity file, which is open as fd. It does not sync the file, because a machine
// crash also ends the processes that the identity describes.
func (id Identity) save(fd int) error {
	b, err := json.Marshal(id)
	if err == nil {
		_, err = unix.Pwrite(fd, append(b, '\n'), 0)
	}
	if err != nil {
		return fmt.Errorf("save identity: %w", err)
	}
	_ = unix.Fallocate(fd, unix.FALLOC_FL_KEEP_SIZE, 0, int64(len(b))+statusReserve) // it rarely needs another block
	return nil
}

// appendTo adds the exit status to the identity file, which is open as fd.
func (s ExitStatus) appendTo(fd int) error {
	b, err := json.Marshal(s)
	if err != nil {
		return err
	}
	end, err := unix.Seek(fd, 0, io.SeekEnd)
	if err == nil {
		_, err = unix.Pwrite(fd, append(b, '\n'), end)
	}
	return errors.Join(err, unix.Fsync(fd))
}

// Started returns the status file paths of all commands started in dir, whether running or exited.
func Started(dir string) ([]string, error) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("find processes: %w", err)
	}
	var out []string
	for _, f := range files {
		if name, ok := strings.CutSuffix(f.Name(), identitySuffix); ok && f.Type().IsRegular() {
			out = append(out, filepath.Join(dir, name))
		}
	}
	return out, nil
}

// Find returns the identity of the last command started with statusFile. Use it if a previous process called Start
// but died before saving the identity. If a start is in progress, Find waits for it. The command may have exited; use
// Attach to check. Find returns ErrNotStarted if there was no start, or if the start failed before running the
// command.
func Find(ctx context.Context, statusFile string) (Identity, error) {
	f, err := os.Open(statusFile + identitySuffix)
	if errors.Is(err, os.ErrNotExist) {
		return Identity{}, ErrNotStarted
	}
	if err != nil {
		return Identity{}, fmt.Errorf("find process: %w", err)
	}
	defer f.Close()
	for {
		// Test the lock before reading. If the file is unlocked, no supervisor is still about to write the identity.
		free := lock(f, unix.LOCK_SH) == nil
		if free {
			_ = lock(f, unix.LOCK_UN)
		}
		b, err := io.ReadAll(io.NewSectionReader(f, 0, identityLimit))
		if err != nil {
			return Identity{}, fmt.Errorf("find process: %w", err)
		}
		if line, _, complete := bytes.Cut(b, []byte("\n")); complete {
			var id Identity
			if err := json.Unmarshal(line, &id); err != nil {
				return Identity{}, fmt.Errorf("identity file of %s: %w", statusFile, err)
			}
			return id, nil
		}
		if free {
			return Identity{}, ErrNotStarted
		}
		if !sleep.For(ctx, findPoll) {
			return Identity{}, ctx.Err()
		}
	}
}
