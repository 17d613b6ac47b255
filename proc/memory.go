package proc

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// LimitMemory limits this process to its current memory usage plus extra bytes. The limit is relative because the
// baseline depends on the build. Each child process inherits a limit of the same size. It needs no cgroup.
func LimitMemory(extra uint64) error {
	status, err := os.ReadFile("/proc/self/status")
	if err != nil {
		return err
	}
	_, data, _ := strings.Cut(string(status), "\nVmData:")
	var kilobytes uint64
	if _, err := fmt.Sscan(data, &kilobytes); err != nil {
		return fmt.Errorf("read process memory size: %w", err)
	}
	limit := kilobytes<<10 + extra
	return unix.Setrlimit(unix.RLIMIT_DATA, &unix.Rlimit{Cur: limit, Max: limit})
}
