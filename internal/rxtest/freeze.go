package rxtest

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
)

// Freeze stops a process, and waits until all its threads have stopped. After the signal alone, the other threads go on
// until one has handled it, and may still answer a request.
func Freeze(tb testing.TB, pid int) {
	tb.Helper()
	Must(tb, syscall.Kill(pid, syscall.SIGSTOP))
	Await(tb, "the process has stopped", func() bool {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // the pattern is valid
		return !slices.ContainsFunc(threads, func(file string) bool {
			status, err := os.ReadFile(file) // fails if the thread has exited
			return err == nil && !bytes.Contains(status, []byte("\nState:\tT"))
		})
	})
}
