package runner

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func TestDecide(t *testing.T) {
	now := time.Unix(1_000_000, 0)
	policy := func(attempts int, mode string) *cluster.RestartPolicy {
		return &cluster.RestartPolicy{Attempts: attempts, Interval: time.Minute, Delay: time.Second, Mode: mode}
	}
	ago := func(d time.Duration, count int) store.Task {
		return store.Task{Window: now.Add(-d).UnixNano(), Count: count}
	}
	for _, c := range []struct {
		name   string
		policy *cluster.RestartPolicy
		kind   string
		result outcome
		local  store.Task
		want   decision
		count  int
	}{
		{"batch succeeds", policy(3, "fail"), "batch", succeeded, store.Task{}, decision{}, 0},
		{
			"batch fails", policy(3, "fail"), "batch", retryable,
			store.Task{},
			decision{true, time.Second, reasonWithinPolicy, false},
			1,
		},
		{
			"service succeeds", policy(3, "fail"), "service", succeeded,
			store.Task{},
			decision{true, time.Second, reasonWithinPolicy, false},
			1,
		},
		{
			"delays grow", policy(9, "fail"), "service", retryable, ago(time.Second, 3),
			decision{true, 8 * time.Second, reasonWithinPolicy, false},
			4,
		},
		{
			"delay is capped", policy(99, "fail"), "service", retryable, ago(time.Second, 60),
			decision{true, maxRestartDelay, reasonWithinPolicy, false},
			61,
		},
		{
			"no restarts", policy(0, "fail"), "service", retryable,
			store.Task{},
			decision{reason: reasonNoRestarts, failed: true},
			0,
		},
		{"no policy", nil, "service", retryable, store.Task{}, decision{reason: reasonNoRestarts, failed: true}, 0},
		{
			"attempts exhausted", policy(2, "fail"), "service", retryable, ago(time.Second, 2),
			decision{reason: `Exceeded allowed attempts 2 in interval 1m0s and mode is "fail"`, failed: true},
			2,
		},
		{
			"attempts reset after the interval", policy(2, "fail"), "service", retryable, ago(time.Hour, 2),
			decision{true, time.Second, reasonWithinPolicy, false},
			1,
		},
		{
			"attempts exhausted in delay mode", policy(2, "delay"), "service", retryable, ago(20*time.Second, 2),
			decision{true, 41 * time.Second, reasonDelay, false},
			0,
		},
		{
			"zero attempts in delay mode", policy(0, "delay"), "service", retryable,
			store.Task{},
			decision{true, 61 * time.Second, reasonDelay, false},
			0,
		},
		{
			"unrecoverable", policy(9, "delay"), "service", unrecoverable,
			store.Task{},
			decision{reason: reasonUnrecoverable, failed: true},
			0,
		},
	} {
		local := c.local
		if got := decide(c.policy, c.kind, c.result, &local, now, 0); got != c.want {
			t.Errorf("%s: got %+v, want %+v", c.name, got, c.want)
		}
		if local.Count != c.count {
			t.Errorf("%s: count %d, want %d", c.name, local.Count, c.count)
		}
	}
	p := &cluster.RestartPolicy{Attempts: 1, Interval: time.Hour, Delay: 20 * time.Minute, Mode: "fail"}
	if got := decide(p, "service", retryable, &store.Task{}, now, 0.5); got.delay != 20*time.Minute+150*time.Second {
		t.Errorf("long delay with jitter = %s, want 22m30s", got.delay)
	}
}

func TestCrashReason(t *testing.T) {
	for log, want := range map[string]string{
		"loading\nSIGSEGV: segmentation violation\nPC=0x1 m=0 sigcode=1 addr=0x0\n" +
			"signal arrived during cgo execution\n": "worker terminated by signal 11 (segmentation fault)",
		"fatal error: unexpected signal during runtime execution\n[signal SIGBUS: " +
			"bus error code=0x1]\n\ngoroutine 1 [running]:\n": "worker terminated by signal 7 (bus error)",
		"panic: runtime error: invalid memory address\n" +
			"[signal SIGSEGV: segmentation violation code=0x1]\n": "worker crashed: " +
			"panic: runtime error: invalid memory address",
		"SIGSEGV: segmentation violation\n… restarted\n" +
			"fatal error: out of memory\n": "worker crashed: fatal error: out of memory",
		"all is well\nSIGNAL: none\n": "",
		"":                            "",
	} {
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, "m.stderr.3"), []byte(log), 0o644); err != nil {
			t.Fatal(err)
		}
		logs, err := taskfs.Open(dir)
		if err != nil {
			t.Fatal(err)
		}
		if got := crashReason(logs, "m.stderr"); got != want {
			t.Errorf("%q: got %q, want %q", log, got, want)
		}
		if got := crashReason(logs, "other.stderr"); got != "" {
			t.Errorf("missing log: got %q, want no reason", got)
		}
		logs.Close()
	}
}

func TestTerminatedEvent(t *testing.T) {
	for _, c := range []struct {
		exit  driver.Exit
		crash string
		want  string
	}{
		{driver.Exit{Code: 3}, "", "Exit Code: 3"},
		{
			driver.Exit{Code: 129, Signal: 1},
			"",
			`Exit Code: 129, Signal: 1, Exit Message: "worker terminated by signal 1 (hangup)"`,
		},
		{
			driver.Exit{Code: 137, Signal: 9, OOMKilled: true},
			"",
			`Exit Code: 137, Signal: 9, Exit Message: "worker was killed for exceeding its memory limit"`,
		},
		{driver.Exit{Code: 2}, "worker crashed", `Exit Code: 2, Exit Message: "worker crashed"`},
		{
			driver.Exit{Code: -1, Lost: true},
			"",
			`Exit Code: -1, Exit Message: "worker was lost: its supervisor or container is gone, or the machine was restarted"`,
		},
	} {
		e := terminatedEvent("worker", c.exit, c.crash)
		if e.DisplayMessage != c.want || e.Details["signal"] != fmt.Sprint(c.exit.Signal) {
			t.Errorf("%+v: %s, %v", c.exit, e.DisplayMessage, e.Details)
		}
	}
	state := &cluster.TaskState{}
	for i := range 2 * cluster.MaxTaskEvents {
		addEvent(state, driver.NewEvent("n", fmt.Sprint(i)))
	}
	if n := len(state.Events); n != cluster.MaxTaskEvents || state.Events[n-1].DisplayMessage != fmt.Sprint(2*n-1) {
		t.Errorf("%d events, last %s", n, state.Events[n-1].DisplayMessage)
	}
}

func TestStopStateFails(t *testing.T) {
	hurried, hurry := context.WithCancel(t.Context())
	hurry()
	stops := [3]stopState{{requested: true}, {overLimit: true}, {overLimit: true, hurried: hurried}}
	for _, c := range []struct {
		lifecycle *cluster.TaskLifecycle
		want      [3]bool // for each of stops
	}{
		{nil, [3]bool{false, true, true}},
		{&cluster.TaskLifecycle{Hook: cluster.HookPrestart}, [3]bool{false, true, true}},
		{&cluster.TaskLifecycle{Hook: cluster.HookPoststart}, [3]bool{false, true, true}},
		{&cluster.TaskLifecycle{Hook: cluster.HookPoststop}, [3]bool{false, false, true}},
		{&cluster.TaskLifecycle{Hook: cluster.HookPrestart, Sidecar: true}, [3]bool{}},
		{&cluster.TaskLifecycle{Hook: cluster.HookPoststart, Sidecar: true}, [3]bool{}},
	} {
		for i, stop := range stops {
			if got := stop.fails(&cluster.Task{Lifecycle: c.lifecycle}); got != c.want[i] {
				t.Errorf("lifecycle %+v, stop %+v: got %v, want %v", c.lifecycle, stop, got, c.want[i])
			}
		}
	}
}
