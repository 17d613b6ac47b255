package proc

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/moby/moby/api/pkg/stdcopy"
	"golang.org/x/sys/unix"
)

const (
	argRelay = "__rx-relay"
	// endSuffix is appended to Relay.Path to name the file that holds the time at which the stream ended.
	endSuffix = ".end"
)

// A Relay copies a container's output to rotated log files. It runs as a process that outlives its starter and exits
// when the stream ends. To call Wait after a restart, the starter can store the Relay as JSON and load it again.
type Relay struct {
	// Path is the absolute path of a FIFO that Start creates. The relay process keeps the FIFO open, so Wait reads EOF
	// when the process exits.
	Path           string
	Cgroup         string   // like Spec.Cgroup
	Stdout, Stderr LogFiles // discarded if zero
	Raw            bool     // the stream is terminal output instead of the Docker Engine API's multiplexed format

	child *os.Process // nil unless this process started the relay
}

// Start passes stream to a new relay process. It does not wait for the process to initialize. The caller should then
// close its own copy of the stream.
func (r *Relay) Start(stream *os.File) error {
	if !mainCalled.Load() {
		return errMainNotCalled
	}
	settings, err := json.Marshal(r)
	if err != nil {
		return err
	}
	// Create the log files now by copying an empty stream, because they must exist as soon as the task is running.
	if err := r.Copy(strings.NewReader("")); err != nil {
		return err
	}
	r.Clear()
	if err := unix.Mkfifo(r.Path, 0o600); err != nil {
		return fmt.Errorf("create %s: %w", r.Path, err)
	}
	alive, err := os.OpenFile(r.Path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer alive.Close()
	attr := &os.ProcAttr{
		Dir: "/", Env: helperEnv(smallHeap), Files: []*os.File{stream, alive, alive}, Sys: &syscall.SysProcAttr{Setsid: true},
	}
	if r.Cgroup != "" {
		if err := os.MkdirAll(r.Cgroup, 0o755); err != nil {
			return err
		}
		dir, err := os.Open(r.Cgroup)
		if err != nil {
			return err
		}
		defer dir.Close()
		attr.Sys.UseCgroupFD = true
		attr.Sys.CgroupFD = int(dir.Fd())
	}
	r.child, err = os.StartProcess(selfExe, []string{filepath.Base(os.Args[0]), argRelay, string(settings)}, attr)
	if err != nil {
		return err
	}
	return joinV1(r.Cgroup, r.child.Pid)
}

// Wait waits until no relay process is running. It returns the time at which the stream ended, or the zero time if
// the process was killed or never started.
func (r *Relay) Wait(ctx context.Context) (ended time.Time, err error) {
	alive, err := os.OpenFile(r.Path, os.O_RDONLY|unix.O_NONBLOCK, 0)
	if errors.Is(err, os.ErrNotExist) {
		return ended, nil
	}
	if err != nil {
		return ended, err
	}
	defer alive.Close()
	defer context.AfterFunc(ctx, func() { _ = alive.SetReadDeadline(time.Now()) })()
	if _, err := io.Copy(io.Discard, alive); err != nil {
		return ended, err
	}
	if text, err := os.ReadFile(r.Path + endSuffix); err == nil {
		ended, _ = time.Parse(time.RFC3339Nano, string(text)) // the file is empty if the disk was full
	}
	return ended, nil
}

// Clear removes the relay's files and cgroup. If Start created a relay process that is still running, Clear kills it.
func (r *Relay) Clear() {
	if r.child != nil {
		_ = r.child.Kill()
		_, _ = r.child.Wait()
		r.child = nil
	}
	if r.Cgroup != "" {
		_ = ClearCgroup(r.Cgroup) // an empty cgroup is harmless
	}
	_ = os.Remove(r.Path)
	_ = os.Remove(r.Path + endSuffix)
}

// Copy appends a stream to the log files directly, without a relay process. It must not be called while a relay process
// is running.
func (r *Relay) Copy(stream io.Reader) (err error) {
	logs := []io.Writer{io.Discard, io.Discard}
	for i, files := range []LogFiles{r.Stdout, r.Stderr} {
		if files.Name == "" {
			continue
		}
		log, err := openLogFiles(files)
		if err != nil {
			return err
		}
		defer log.Close()
		logs[i] = log
	}
	if r.Raw {
		_, err = io.Copy(logs[0], stream)
	} else {
		_, err = stdcopy.StdCopy(logs[0], logs[1], bufio.NewReader(stream))
	}
	return err
}

func relayMain() int {
	var r Relay
	if len(os.Args) != 3 || json.Unmarshal([]byte(os.Args[2]), &r) != nil {
		return 2
	}
	err := r.Copy(os.Stdin)
	now := time.Now().Format(time.RFC3339Nano)
	if errors.Join(err, os.WriteFile(r.Path+endSuffix, []byte(now), 0o600)) != nil {
		return 1
	}
	return 0
}
