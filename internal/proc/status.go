package proc

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/atomicfile"
)

// ErrGone indicates that a tree is no longer running, possibly because of a reboot. Use Collect to get its exit
// status.
var ErrGone = errors.New("process is gone")

// ErrDetached is returned by Wait after Detach. The tree may still be running.
var ErrDetached = errors.New("detached from process")

// Identity identifies a running tree so that another process can reattach after a restart or upgrade. Store it as
// JSON.
type Identity struct {
	PID        int    `json:"pid"`        // the supervisor, leader of its session
	StartTime  uint64 `json:"start_time"` // supervisor's start in clock ticks since boot (field 22 of /proc/PID/stat)
	TaskPID    int    `json:"task_pid"`   // the command itself
	TaskStart  uint64 `json:"task_start"`
	BootID     string `json:"boot_id"` // /proc/sys/kernel/random/boot_id
	StatusFile string `json:"status_file"`
	Cgroup     string `json:"cgroup,omitempty"`
	ExecSocket string `json:"exec_socket,omitempty"` // set if the supervisor accepts extra commands
}

// BootID returns the ID of the kernel's current run, or "" if it is unknown.
func BootID() string {
	id, _ := bootID()
	return id
}

// ExitStatus describes how a command exited.
type ExitStatus struct {
	Code      int       `json:"code"`   // exit code; 128+Signal if killed by a signal; -1 if Lost
	Signal    int       `json:"signal"` // 0 for a normal exit
	OOMKilled bool      `json:"oom_killed"`
	Lost      bool      `json:"lost,omitempty"` // the supervisor was killed, so the actual status is unknown
	Started   time.Time `json:"started"`
	Finished  time.Time `json:"finished"` // if Lost, the time of detection

	// HostOOM is set with OOMKilled if the command was within its own limit.
	HostOOM bool `json:"host_oom,omitempty"`
	// Shutdown is set if the supervisor itself got SIGTERM, as all processes do when their host shuts down. The exit code
	// is then only the command's reaction to that signal.
	Shutdown bool `json:"shutdown,omitempty"`
	// Synced is set with Shutdown once the file system with the command's logs has been written to its disk.
	Synced bool `json:"synced,omitempty"`
}

// Success reports whether the command exited normally with code 0.
func (s ExitStatus) Success() bool { return s.Code == 0 && s.Signal == 0 && !s.Lost }

// String returns a short description such as "exit code 3" or "terminated by signal 9 (killed)".
func (s ExitStatus) String() string {
	switch {
	case s.Lost:
		return "lost: its supervisor was killed"
	case s.HostOOM:
		return fmt.Sprintf("exit code %d, killed because the host ran out of memory", s.Code)
	case s.OOMKilled:
		return fmt.Sprintf("exit code %d, killed for exceeding its memory limit", s.Code)
	case s.Signal != 0:
		return fmt.Sprintf("terminated by signal %d (%v)", s.Signal, syscall.Signal(s.Signal))
	}
	return fmt.Sprintf("exit code %d", s.Code)
}

// WriteJSON replaces a file atomically and durably. Even after a power failure, the file is never incomplete.
func WriteJSON(path string, value any) error {
	b, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return atomicfile.Write(path, b)
}

// readStatus reads the supervisor's status file, or else its identity file. Without a status, the result is Lost.
func readStatus(path string) (ExitStatus, error) {
	b, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		lines, _ := os.ReadFile(path + identitySuffix) // if it is unreadable, the status is lost
		if _, b, _ = bytes.Cut(lines, []byte("\n")); bytes.HasSuffix(b, []byte("\n")) {
			err = nil
		}
	}
	if errors.Is(err, os.ErrNotExist) {
		return ExitStatus{Code: -1, Lost: true, Finished: time.Now()}, nil
	}
	var s ExitStatus
	if err == nil {
		err = json.Unmarshal(b, &s)
	}
	if err != nil {
		return ExitStatus{Code: -1, Lost: true, Finished: time.Now()}, fmt.Errorf("exit status %s: %w", path, err)
	}
	return s, nil
}
