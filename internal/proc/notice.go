package proc

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const noticePoll = 50 * time.Millisecond

var shells = []string{"sh", "ash", "bash", "dash", "ksh", "zsh"}

// Root identifies the first process of a task.
type Root struct {
	pid   int
	start uint64
	init  bool // it leads a PID namespace, so it gets only the signals that it handles
}

// Root returns the tree's command.
func (id Identity) Root() Root { return Root{pid: id.TaskPID, start: id.TaskStart} }

// Root returns the container's first process.
func (c *Contained) Root() Root { return Root{pid: c.stat.pid, start: c.stat.start, init: true} }

// Notify delivers a signal to the programs that the root has started, if the root is only a wrapper around them. A
// wrapper is a shell, or any process without a handler for the signal. Its death would end the task while its child
// is still saving its work. Notify therefore pauses the wrappers, signals the outermost programs that have a handler,
// waits until they have exited, and only then signals the wrappers. No process gets the signal twice. The
// task's exit status is then a wrapper's, so Notify first passes the worst status of the programs to exited.
//
// Notify returns false, and signals nothing, if the root itself should get the signal. If ctx is canceled, the
// wrappers stay paused until ResumeNotice is called or the task is killed.
func (r Root) Notify(ctx context.Context, sig syscall.Signal, exited func(syscall.WaitStatus)) (bool, error) {
	tree, err := r.tree()
	if err != nil {
		return false, err
	}
	receivers, wrappers := splitTree(tree, tree[0], sig)
	if len(wrappers) == 0 {
		return false, nil
	}

	for _, st := range wrappers {
		if err := st.signal(unix.SIGSTOP); err != nil {
			r.release(wrappers, 0)
			return false, err
		}
	}
	awaitStops(wrappers)
	for _, st := range receivers {
		err = errors.Join(err, st.signal(sig))
	}
	if awaitExits(ctx, receivers) {
		reportExits(receivers, exited)
		r.release(wrappers, sig)
	}
	return true, err
}

// ResumeNotice finishes a Notify that was canceled. It does nothing if no wrapper is paused.
func (r Root) ResumeNotice(ctx context.Context, sig syscall.Signal, exited func(syscall.WaitStatus)) {
	tree, err := r.tree()
	if err != nil || !tree[0].stopped() {
		return
	}
	receivers, _ := splitTree(tree, tree[0], sig)
	receivers = slices.DeleteFunc(receivers, procStat.stopped)
	if awaitExits(ctx, receivers) {
		reportExits(receivers, exited)
		r.release(slices.DeleteFunc(tree, func(st procStat) bool { return !st.stopped() }), sig)
	}
}

// tree returns the root and its descendants.
func (r Root) tree() ([]procStat, error) {
	st, err := readStat(r.pid)
	if err != nil || st.start != r.start {
		return nil, os.ErrProcessDone
	}
	below, err := descendants(st.pid)
	return append([]procStat{st}, below...), err
}

// release signals paused wrappers and lets them continue. Errors mean that a wrapper has exited.
func (r Root) release(wrappers []procStat, sig syscall.Signal) {
	for _, st := range wrappers {
		immune := r.init && st.pid == r.pid && !st.handles(sig)
		if sig != 0 && immune && st.isShell() { // it would go on to its next command
			_ = st.signal(unix.SIGKILL)
		}
		_ = st.signal(sig)
		_ = st.signal(unix.SIGCONT)
	}
}

// splitTree returns the processes at or below top that get a signal first, and the wrappers above them.
func splitTree(tree []procStat, top procStat, sig syscall.Signal) (receivers, wrappers []procStat) {
	if !top.handles(sig) || top.isShell() {
		for _, st := range tree {
			if st.ppid == top.pid && st.alive() {
				r, w := splitTree(tree, st, sig)
				receivers = append(receivers, r...)
				wrappers = append(wrappers, w...)
			}
		}
	}
	switch {
	case len(receivers) > 0:
		return receivers, append(wrappers, top)
	case top.handles(sig):
		return []procStat{top}, nil
	}
	return nil, nil
}

// awaitStops waits for SIGSTOP to take effect. Until a wrapper has had the CPU, it can still reap its child, whose
// exit status is then lost. The wait is limited, because a process that waits for a disk does not stop.
func awaitStops(wrappers []procStat) {
	const limit = 2 * time.Second
	goesOn := func(st procStat) bool {
		now, err := readStat(st.pid)
		return err == nil && now.start == st.start && now.alive() && !now.stopped()
	}
	for start := time.Now(); slices.ContainsFunc(wrappers, goesOn) && time.Since(start) < limit; {
		time.Sleep(time.Millisecond)
	}
}

// awaitExits waits until the processes have exited. It returns false if ctx is canceled first.
func awaitExits(ctx context.Context, processes []procStat) bool {
	for slices.ContainsFunc(processes, procStat.running) {
		select {
		case <-time.After(noticePoll):
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// reportExits calls exited with the worst status of some processes, if all are known. Their parents are paused, so
// /proc still has it.
func reportExits(processes []procStat, exited func(syscall.WaitStatus)) {
	const exitCodeField = 52 - 3 // see proc_pid_stat(5); the fields after the name begin with the third
	var worst syscall.WaitStatus
	for _, st := range processes {
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", st.pid)) // a failure leaves no fields
		fields := strings.Fields(string(text[bytes.LastIndexByte(text, ')')+1:]))
		if len(fields) <= exitCodeField {
			return
		}
		code, err := strconv.ParseUint(fields[exitCodeField], 10, 32)
		if err != nil {
			return
		}
		if status := syscall.WaitStatus(code); !worst.Signaled() && (status.Signaled() || status > worst) {
			worst = status
		}
	}
	if len(processes) > 0 {
		exited(worst)
	}
}

func (s procStat) handles(sig syscall.Signal) bool { return sig > 0 && s.caught&(1<<(sig-1)) != 0 }

func (s procStat) stopped() bool { return s.state == 'T' }

// running reports whether the process has not exited since s was read.
func (s procStat) running() bool {
	now, err := readStat(s.pid)
	return err == nil && now.start == s.start && now.alive()
}

// isShell looks at the first argument, because the name of a process that runs a script is that of the script.
func (s procStat) isShell() bool {
	f, err := os.Open(fmt.Sprintf("/proc/%d/cmdline", s.pid))
	if err != nil {
		return false
	}
	defer f.Close()
	args := make([]byte, unix.PathMax)
	n, _ := f.Read(args) // a process that has exited has no arguments
	program, _, _ := strings.Cut(string(args[:n]), "\x00")
	return slices.Contains(shells, strings.TrimPrefix(filepath.Base(program), "-"))
}

// signal signals the process, unless it has exited. It never signals a later process with the same PID.
func (s procStat) signal(sig syscall.Signal) error {
	fd, err := unix.PidfdOpen(s.pid, 0)
	if err == nil {
		defer unix.Close(fd)
		if s.running() {
			err = unix.PidfdSendSignal(fd, sig, nil, 0)
		}
	}
	if err != nil && !errors.Is(err, unix.ESRCH) {
		return fmt.Errorf("signal process %d: %w", s.pid, err)
	}
	return nil
}
