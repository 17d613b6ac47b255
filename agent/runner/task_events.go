package runner

import (
	"fmt"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// terminatedEvent returns the event for an exit. The exit message starts with the given subject, either "worker" or
// "task". The crash argument is an optional explanation from the log.
func terminatedEvent(subject string, exit driver.Exit, crash string) *cluster.TaskEvent {
	text := fmt.Sprintf("Exit Code: %d", exit.Code)
	if exit.Signal != 0 {
		text += fmt.Sprintf(", Signal: %d", exit.Signal)
	}
	e := driver.NewEvent(driver.EventTerminated, "", "exit_code", strconv.Itoa(exit.Code),
		"signal", strconv.Itoa(exit.Signal),
		"oom_killed", strconv.FormatBool(exit.OOMKilled && !exit.HostOOM))
	e.ExitCode = exit.Code
	e.Signal = exit.Signal
	if !exit.Finished.IsZero() {
		e.Time = exit.Finished.UnixNano()
	}
	reason := exitReason(subject, exit)
	if reason == "" {
		reason = crash
	}
	if reason != "" {
		e.Message = reason
		e.Details["exit_message"] = reason
		text += fmt.Sprintf(", Exit Message: %q", reason)
	}
	e.DisplayMessage = text
	return e
}

// exitReason explains an abnormal exit, or returns "" if the exit code is all that is known.
func exitReason(subject string, exit driver.Exit) string {
	switch {
	case exit.Lost:
		return subject + " was lost: its supervisor or container is gone, or the machine was restarted"
	case exit.Shutdown:
		return subject + " was stopped by its host"
	case exit.HostOOM:
		return subject + " was killed, because its host ran out of memory"
	case exit.OOMKilled:
		return subject + " was killed for exceeding its memory limit"
	case exit.Signal != 0:
		return fmt.Sprintf("%s terminated by signal %d (%s)",
			subject, exit.Signal, signalDescription(syscall.Signal(exit.Signal)))
	}
	return ""
}

func signalDescription(s syscall.Signal) string {
	if s == unix.SIGSEGV {
		return "segmentation fault" // better known than "segmentation violation"
	}
	return s.String()
}

func restartingEvent(v decision) *cluster.TaskEvent {
	return driver.NewEvent(driver.EventRestarting, "Task restarting in "+v.delay.Round(time.Millisecond).String(),
		"restart_reason", v.reason, "start_delay", strconv.FormatInt(int64(v.delay), 10))
}

func notRestartingEvent(v decision) *cluster.TaskEvent {
	e := driver.NewEvent(driver.EventNotRestarting, v.reason, "restart_reason", v.reason,
		"fails_task", strconv.FormatBool(v.failed))
	e.FailsTask = v.failed
	return e
}

func killingEvent(sig syscall.Signal, grace time.Duration, reason string) *cluster.TaskEvent {
	name := "interrupt"
	if sig != syscall.SIGINT {
		name = unix.SignalName(sig)
	}
	e := driver.NewEvent(driver.EventKilling,
		fmt.Sprintf("Sent %s. Waiting %s before force killing", name, grace), "kill_timeout", grace.String())
	if reason != "" {
		e.Details["kill_reason"] = reason
	}
	return e
}

// addEvent appends an event, dropping the oldest ones to stay within cluster.MaxTaskEvents.
func addEvent(s *cluster.TaskState, e *cluster.TaskEvent) {
	if n := len(s.Events) + 1 - cluster.MaxTaskEvents; n > 0 {
		s.Events = append(s.Events[:0:0], s.Events[n:]...)
	}
	s.Events = append(s.Events, e)
}
