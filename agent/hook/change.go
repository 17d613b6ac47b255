package hook

import (
	"context"
	"fmt"
	"syscall"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// A change describes how to tell a running task that one of its files or tokens has been replaced.
type change struct {
	Reason string // such as "Template with change_mode restart re-rendered"
	Mode   string // a change_mode value; "" means noop
	Signal string
	Script *cluster.ChangeScript
}

// applyChange restarts the task, signals it or runs a script inside it. It reports the outcome as a task event. It does
// not wait for a restart.
func (b base) applyChange(ctx context.Context, run driver.Handle, c change) {
	switch c.Mode {
	case cluster.ChangeRestart:
		b.task.Restart(c.Reason)
	case cluster.ChangeSignal:
		sig, err := driver.ParseSignal(c.Signal, syscall.SIGHUP)
		if err == nil {
			err = run.Signal(sig)
		}
		text := fmt.Sprintf("Task being sent signal %s: %s", c.Signal, c.Reason)
		if err != nil {
			text = fmt.Sprintf("%s, but the task did not get signal %s: %v", c.Reason, c.Signal, err)
		}
		b.task.Emit(driver.NewEvent(driver.EventSignaling, text, "signal", c.Signal))
	case cluster.ChangeRun:
		b.runChangeScript(ctx, run, c)
	}
}

// runChangeScript discards the script's output. It often quotes the rendered file, and anyone who may read the job can
// read events.
func (b base) runChangeScript(ctx context.Context, run driver.Handle, c change) {
	s := c.Script
	limited, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	code, err := run.Exec(limited, driver.Command{Args: append([]string{s.Command}, s.Args...)})
	var text string
	switch {
	case err == nil && code == 0:
		b.task.Emit(driver.MessageEvent(driver.EventTemplate,
			fmt.Sprintf("%s: change_script %s succeeded", c.Reason, s.Command)))
		return
	case ctx.Err() != nil: // the task has exited, and its next run reads the new file
		return
	case limited.Err() != nil:
		text = fmt.Sprintf("did not finish within %v: raise its timeout", s.Timeout)
	case err != nil:
		text = fmt.Sprintf("could not run: %v", err)
	default:
		text = fmt.Sprintf("exited with code %d: run it with `rxvision job shell` to see its output", code)
	}
	event := driver.MessageEvent(driver.EventTemplate, fmt.Sprintf("%s: change_script %s %s", c.Reason, s.Command, text))
	if s.FailOnError {
		b.task.Fail(cluster.CauseExit, event)
	} else {
		b.task.Emit(event)
	}
}
