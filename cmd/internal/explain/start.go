package explain

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/show"
)

// logInterval is the time between two looks at the log of a server that starts.
const logInterval = 5 * time.Second

// reportStart prints the new events of one replica that is starting, and now and then the last lines of its logs.
func (l *FailureLog) reportStart(ctx context.Context, api *client.Client, allocs []*client.AllocationStub) {
	i := slices.IndexFunc(allocs, isStarting)
	if i < 0 {
		return
	}
	a := allocs[i]

	for task, s := range a.TaskStates {
		if s == nil || failing(s) {
			continue
		}
		for _, e := range s.Events {
			isRoutine := e.Type == nomad.TaskReceived || e.DisplayMessage == nomad.TaskBuildingTaskDir
			if !isRoutine && !describesModel(e) {
				l.printOnce(e.Type + ": " + e.DisplayMessage)
			}
		}
		if time.Since(l.lastLook) < logInterval {
			continue
		}

		l.lastLook = time.Now()
		logs := &TaskFailure{AllocID: a.ID, Task: task}
		logs.readLogs(ctx, api, a.JobID)
		isBlank := func(line string) bool { return strings.TrimSpace(line) == "" }
		for stream, lines := range map[string][]string{"stdout": logs.Stdout, "stderr": logs.Stderr} {
			for _, line := range lastOf(slices.DeleteFunc(lines, isBlank), 1) {
				l.printOnce(stream + " | " + line)
			}
		}
	}
}

// ReportWaiting prints why a job has no new replica yet. It asks the servers only now and then.
func (l *FailureLog) ReportWaiting(ctx context.Context, api *client.Client, namespace, job string) {
	if time.Since(l.lastLook) < logInterval {
		return
	}
	l.lastLook = time.Now()
	x, err := api.Explain(ctx, namespace, job)
	if err != nil {
		return // optional
	}
	for _, line := range WhyWaiting(x, false) {
		l.printOnce(line)
	}
}

func (l *FailureLog) printOnce(line string) {
	if key := [4]string{line}; !l.seen[key] {
		l.seen[key] = true
		fmt.Fprintln(l.Out, " ", show.Printable(attach.Clean(show.Truncate(line, failureLineWidth))))
	}
}

func isStarting(a *client.AllocationStub) bool {
	isActive := a.ClientStatus == cluster.AllocClientPending || a.ClientStatus == cluster.AllocClientRunning
	return isActive && (a.DeploymentStatus == nil || a.DeploymentStatus.Healthy == nil)
}
