package explain

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// Limits on what is shown of failing tasks.
const (
	maxFailures      = 3 // tasks
	failureEvents    = 6
	failureLines     = 10      // of each stream
	failureBytes     = 4 << 10 // read from the end of each stream
	failureLogWait   = 5 * time.Second
	failureLineWidth = 400 // characters
)

// TaskFailure is the evidence of why a task failed. Events and logs come from the task, so print them with cli.Escape.
type TaskFailure struct {
	AllocID, Node, Group, Task string
	Events                     []*nomad.TaskEvent
	Stdout, Stderr             []string // the last lines
	LogError                   string   `json:",omitempty"` // why the lines could not be read
}

// failing reports whether a task has failed, or waits for a restart after a failure.
func failing(s *nomad.TaskState) bool {
	if s == nil {
		return false
	}
	for _, e := range slices.Backward(s.Events) {
		switch {
		case s.Failed, e.FailsTask:
			return true
		case e.Type == nomad.TaskStarted, e.Type == nomad.TaskKilled:
			return false
		case e.Type == nomad.TaskTerminated:
			return e.ExitCode != 0 || e.Signal != 0
		case strings.Contains(e.Type, "Fail"), e.Type == "Alloc Unhealthy":
			return true
		}
	}
	return s.Failed
}

// SinceVersion returns the allocations of a job version and of later ones.
func SinceVersion(allocs []*client.AllocationStub, version uint64) []*client.AllocationStub {
	return slices.DeleteFunc(slices.Clone(allocs), func(a *client.AllocationStub) bool { return a.JobVersion < version })
}

// Unresolved drops the allocations that a running or completed one has replaced since.
func Unresolved(allocs []*client.AllocationStub) []*client.AllocationStub {
	good := map[string]int64{}
	for _, a := range allocs {
		if a.ClientStatus == cluster.AllocClientRunning || a.ClientStatus == cluster.AllocClientComplete {
			good[a.Name] = max(good[a.Name], a.CreateTime)
		}
	}
	return slices.DeleteFunc(slices.Clone(allocs), func(a *client.AllocationStub) bool {
		return a.CreateTime < good[a.Name]
	})
}

// NewestFirst orders allocations by the time of their creation, in reverse.
func NewestFirst(a, b *client.AllocationStub) int { return cmp.Compare(b.CreateTime, a.CreateTime) }

// FailureLog collects the newest failure of each task of a job, once.
type FailureLog struct {
	Out   io.Writer
	seen  map[[4]string]bool
	Found []*TaskFailure

	ShowsStarts bool // Report also prints the progress of a replica that starts
	lastLook    time.Time
}

// NewFailureLog returns a FailureLog that prints to out.
func NewFailureLog(out io.Writer) *FailureLog {
	return &FailureLog{Out: out, seen: map[[4]string]bool{}, lastLook: time.Now()}
}

// ReportProviders prints where the running models with a GPU run, and what may make a model slow or wrong.
func (l *FailureLog) ReportProviders(allocs []*client.AllocationStub) {
	for _, a := range allocs {
		for _, task := range slices.Sorted(maps.Keys(a.TaskStates)) {
			s := a.TaskStates[task]
			if s == nil || a.ClientStatus != cluster.AllocClientRunning {
				continue
			}
			for _, e := range s.Events {
				key := [4]string{e.Type, e.DisplayMessage}
				if describesModel(e) && !l.seen[key] {
					l.seen[key] = true
					fmt.Fprintln(l.Out, cli.Escape(e.Type+": "+e.DisplayMessage))
				}
			}
		}
	}
}

// describesModel reports whether an event describes how a model runs now.
func describesModel(e *nomad.TaskEvent) bool {
	if e.Type == vision.EventDecodersBusy {
		return time.Since(time.Unix(0, e.Time)) < vision.DecodersBusyInterval
	}
	return e.Type == cluster.EventProvider || e.Type == cluster.EventCPUFallback
}

// Report prints the failures among allocs that it has not printed yet.
func (l *FailureLog) Report(ctx context.Context, api *client.Client, allocs []*client.AllocationStub) {
	l.ReportProviders(allocs)
	if l.ShowsStarts && len(l.Found) == 0 {
		l.reportStart(ctx, api, allocs)
	}
	for _, a := range slices.SortedFunc(slices.Values(allocs), NewestFirst) {
		for _, task := range slices.Sorted(maps.Keys(a.TaskStates)) {
			key := [4]string{a.Namespace, a.JobID, a.TaskGroup, task}
			s := a.TaskStates[task]
			if l.seen[key] || len(l.Found) == maxFailures || !failing(s) {
				continue
			}
			l.seen[key] = true
			f := &TaskFailure{
				AllocID: a.ID, Node: a.NodeName, Group: a.TaskGroup, Task: task, Events: lastOf(s.Events, failureEvents),
			}
			if !s.StartedAt.IsZero() || slices.ContainsFunc(f.Events, refersToLog) {
				f.readLogs(ctx, api, a.JobID)
			}
			l.Found = append(l.Found, f)
			f.print(l.Out)
		}
	}
}

// refersToLog reports whether an event is the failure of an installation, which writes to the log before any start.
func refersToLog(e *nomad.TaskEvent) bool {
	return e.Type == nomad.TaskSetupFailure && strings.Contains(e.DisplayMessage, "standard error")
}

func lastOf[T any](items []T, n int) []T { return items[max(len(items)-n, 0):] }

func (f *TaskFailure) readLogs(ctx context.Context, api *client.Client, jobID string) {
	ctx, cancel := context.WithTimeout(ctx, failureLogWait)
	defer cancel()
	for stream, lines := range map[string]*[]string{"stdout": &f.Stdout, "stderr": &f.Stderr} {
		log := client.TaskLog{JobID: jobID, AllocID: f.AllocID, Task: f.Task, Stream: stream, Last: failureBytes}
		err := attach.ReadLines(ctx, api, log, func(line string) error {
			*lines = lastOf(append(*lines, line), failureLines)
			return nil
		})
		if err != nil {
			f.LogError = err.Error()
		}
	}
}

// print indents and marks what the task wrote, so that it cannot pass for the command's own output.
func (f *TaskFailure) print(w io.Writer) {
	fmt.Fprintf(w, "\ntask %s of group %s failed in allocation %s on %s\n",
		cli.Escape(f.Task), cli.Escape(f.Group), show.ShortID(f.AllocID), cli.Escape(f.Node))
	for _, e := range f.Events {
		fmt.Fprintf(w, "  %s  %s\n", show.Time(e.Time), cli.Escape(e.Type+": "+e.DisplayMessage))
	}
	lines := func(stream string, lines []string) {
		for _, line := range lines {
			fmt.Fprintf(w, "  %s | %s\n", stream, attach.Clean(show.Truncate(line, failureLineWidth)))
		}
	}
	lines("stdout", f.Stdout)
	lines("stderr", f.Stderr)
	if f.LogError != "" {
		fmt.Fprintf(w, "  its logs cannot be read: %s\n", cli.Escape(f.LogError))
	}
}

// PrintWaits prints the last event of the newest tasks that are still starting or stopping. That event names what they
// wait for, such as an image or the storage for checkpoints.
func PrintWaits(w io.Writer, allocs []*client.AllocationStub, reports Reports) {
	var lines []string
	for _, a := range slices.SortedFunc(slices.Values(allocs), NewestFirst) {
		doing := "starting"
		if a.DesiredStatus != cluster.AllocDesiredRun {
			doing = "stopping"
		}
		if reports[a.ID].ClientReason.Or(a.ClientDescription) == cluster.ReasonStoring {
			doing = "storing its files"
		}
		ending := a.ClientStatus == cluster.AllocClientRunning && doing != "starting"
		if a.ClientStatus != cluster.AllocClientPending && !ending {
			continue
		}
		for _, task := range slices.Sorted(maps.Keys(a.TaskStates)) {
			s := a.TaskStates[task]
			if s == nil || s.State == cluster.TaskStateDead || len(s.Events) == 0 || failing(s) {
				continue
			}
			e := slices.MaxFunc(s.Events, func(a, b *nomad.TaskEvent) int { return cmp.Compare(a.Time, b.Time) })
			lines = append(lines, fmt.Sprintf("\ntask %s is %s in allocation %s on %s\n  %s  %s\n",
				cli.Escape(task), doing, show.ShortID(a.ID), cli.Escape(a.NodeName),
				show.Time(e.Time), cli.Escape(e.Type+": "+e.DisplayMessage)))
		}
	}
	fmt.Fprint(w, strings.Join(lines[:min(len(lines), maxFailures)], ""))
}
