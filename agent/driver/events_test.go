package driver

import (
	"fmt"
	"testing"
)

func TestFailureEventMarksASetupAtItsMemoryLimit(t *testing.T) {
	for hostOOM, want := range map[bool]string{false: "true", true: ""} {
		err := fmt.Errorf("install: %w", SetupError{Exit: Exit{Code: 137, OOMKilled: true, HostOOM: hostOOM}})
		if got := FailureEvent(EventSetupFailure, "setup_error", err).Details["oom_killed"]; got != want {
			t.Errorf("with HostOOM = %t: got oom_killed = %q, want %q", hostOOM, got, want)
		}
	}
}
