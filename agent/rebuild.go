package agent

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/csi"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/proc"
)

const (
	stateFile  = "state.db"
	nodeIDFile = "node-id" // plain-text copy of the node's UUID, in case the state file is corrupt
	// rebuildGrace is how long Rebuild waits for a task to exit before killing it.
	rebuildGrace = 10 * time.Second
)

var uuidPattern = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)

// knownNodeID returns the UUID in nodeIDFile, or "" if there is none.
func knownNodeID(dir string) string {
	b, _ := os.ReadFile(filepath.Join(dir, nodeIDFile))
	if id := strings.TrimSpace(string(b)); uuidPattern.MatchString(id) {
		return id
	}
	return ""
}

func saveNodeID(dir, id string) error {
	if knownNodeID(dir) == id {
		return nil
	}
	return os.WriteFile(filepath.Join(dir, nodeIDFile), []byte(id+"\n"), 0o600)
}

// Rebuild moves a corrupt state file aside so that the agent can start with a new one. It first stops all running
// tasks, because the agent would not recognize them and would start duplicates. The node keeps its ID and its
// CSI mounts. Rebuild returns the new path of the corrupt file and the number of tasks that it stopped.
func Rebuild(ctx context.Context, dir string) (moved string, stopped int, err error) {
	path := filepath.Join(dir, stateFile)
	defer func() {
		if err != nil {
			err = fmt.Errorf("rebuild agent state %s: %w", path, err)
		}
	}()
	f, err := os.Open(path)
	if err != nil {
		return "", 0, err
	}
	defer f.Close()
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil { // bbolt's lock
		return "", 0, fmt.Errorf("an agent is using this data directory: %w", err)
	}
	if stopped, err = stopTasks(ctx, dir); err != nil {
		return "", stopped, err
	}
	allocDirs, _ := filepath.Glob(filepath.Join(dir, "alloc", "*")) // stopTasks has used the same pattern
	for _, allocDir := range allocDirs {
		driver.AllocDir(allocDir).Unmount()
	}
	if err := csi.Invalidate(fileNotes(dir)); err != nil {
		return "", stopped, err
	}
	moved = path + ".damaged-" + time.Now().UTC().Format("20060102T150405.000Z")
	return moved, stopped, os.Rename(path, moved)
}

// stopTasks stops every process tree that an agent started from this data directory.
func stopTasks(ctx context.Context, dir string) (stopped int, err error) {
	runDirs, err := filepath.Glob(filepath.Join(dir, "run", "*"))
	if err != nil {
		return 0, err
	}
	var started []string
	for _, runDir := range runDirs {
		files, err := proc.Started(runDir)
		if err != nil {
			return 0, err
		}
		started = append(started, files...)
	}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, statusFile := range started {
		wg.Go(func() { // concurrently, because each task may be slow to exit
			ran, e := stopTask(ctx, statusFile)
			mu.Lock()
			defer mu.Unlock()
			if ran {
				stopped++
			}
			err = errors.Join(err, e)
		})
	}
	wg.Wait()
	return stopped, err
}

// stopTask stops one process tree and reports whether it was running.
func stopTask(ctx context.Context, statusFile string) (bool, error) {
	id, err := proc.Find(ctx, statusFile)
	if errors.Is(err, proc.ErrNotStarted) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	p, err := proc.Attach(id)
	if errors.Is(err, proc.ErrGone) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	defer p.Detach()
	_, err = p.Stop(ctx, syscall.SIGTERM, rebuildGrace)
	return true, err
}
