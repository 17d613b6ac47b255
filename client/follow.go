package client

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

// MaxFollowedTasks is the number of tasks whose logs are read at a time.
const MaxFollowedTasks = 8

const (
	// While nothing runs, the wait for a change grows from minWait. The end of a job changes no allocation.
	minWait = 20 * time.Millisecond
	maxWait = 2 * time.Second
	// The reason for waiting is requested after explainDelay, and then at explainInterval.
	explainDelay    = time.Second
	explainInterval = 10 * time.Second
	// callTimeout ends a request whose connection has died in silence, as it does while a laptop sleeps.
	callTimeout = 30 * time.Second
)

// A LogSource identifies a stream of a task's output.
type LogSource struct {
	AllocID, Task, Stream string
	Label                 string `json:"-"` // tells it from the job's other tasks; "" if there are none
}

// FollowOptions configures Follow. Each function may be nil, and may be called concurrently. Tasks control the output
// and parts of the notices, so escape both before you print them to a terminal.
type FollowOptions struct {
	// Output returns the writer for a stream. If that has a method Flush(), Follow calls it at the end of the stream.
	Output func(LogSource) io.Writer
	// Task selects the tasks of that name for Output. "" means all.
	Task string
	// Last limits the earlier output of each log, in bytes. 0 means all.
	Last int64
	// Notice receives a line for each event, such as a placement or a restart.
	Notice func(line string)
	// Explain returns the notices that describe why the job waits.
	Explain func(*cluster.Explanation) []string
}

// FindJob returns a job, from the history if it has been garbage collected.
func (c *Client) FindJob(ctx context.Context, id string) (*nomad.Job, error) {
	job, err := c.Job(ctx, id)
	if cluster.CodeOf(err) == cluster.CodeNotFound {
		if stored, storedErr := c.JobHistory(ctx, id, 0); storedErr == nil {
			return stored.Job, nil
		}
	}
	if err != nil {
		return nil, fmt.Errorf("job %q: %w", id, err)
	}
	return job, nil
}

// Follow returns the result of a job from FindJob, once it has ended and its output is written. A job that is not a
// batch job has an empty result. Follow outlasts any loss of the connection, but fails if the servers refuse it.
func (c *Client) Follow(ctx context.Context, job *nomad.Job, o FollowOptions) (*apitype.JobResult, error) {
	if job.IsPeriodic() || job.IsParameterized() {
		return nil, fmt.Errorf("job %q only starts other jobs: name one of those", *job.ID)
	}
	f := &follower{
		FollowOptions: o, api: c.InNamespace(*job.Namespace), job: job,
		allocs: map[string]*followed{}, slots: make(chan struct{}, MaxFollowedTasks),
	}
	ctx, cancel := context.WithCancel(ctx)
	defer f.copying.Wait()
	defer cancel()

	for offline := false; ; {
		result, err := f.poll(ctx)
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case result != nil:
			f.copying.Wait()
			return result, nil
		case err != nil && !Temporary(err):
			return nil, err
		case err != nil && !offline:
			f.notice("%v; the job goes on, and this command keeps trying", err)
		case err == nil && offline:
			f.notice("connected again")
		}
		if offline = err != nil; offline {
			sleep.For(ctx, retryPause)
		}
		sleep.For(ctx, time.Duration(len(f.allocs))*time.Millisecond) // a long list takes time to send
	}
}

type follower struct {
	FollowOptions
	api     *Client
	job     *nomad.Job
	allocs  map[string]*followed // by ID
	slots   chan struct{}
	copying sync.WaitGroup

	index     uint64
	wait      time.Duration
	explainAt time.Time // zero while the job does not wait
	explained []string
	crowded   bool // the limit on tasks has been reported
}

func (f *follower) notice(format string, args ...any) {
	if f.Notice != nil {
		f.Notice(fmt.Sprintf(format, args...))
	}
}

// followed holds what has been reported of an allocation.
type followed struct {
	skipped, stopping bool
	status            string
	tasks             map[string]*followedTask
}

type followedTask struct {
	adviser   adviser
	lastEvent int64
	ended     chan<- []string // receives the last notices; nil once that has happened
}

// poll waits for a change and reports it. It returns a result once the job has ended.
func (f *follower) poll(parent context.Context) (*apitype.JobResult, error) {
	ctx, cancel := context.WithTimeout(parent, callTimeout)
	defer cancel()
	allocs, index, err := f.api.WatchAllocations(ctx, *f.job.ID, f.index, max(f.wait, minWait))
	if err != nil {
		return nil, err
	}
	first := f.wait == 0
	if f.wait = min(2*f.wait, maxWait); index != f.index || first {
		f.wait = minWait
	}
	f.index = index
	f.update(parent, allocs, first)

	if slices.ContainsFunc(allocs, isActive) {
		f.wait = maxWait
	} else if stored, err := f.ended(ctx); stored != nil || err != nil {
		if err != nil {
			return nil, err
		}
		// Allocations may have come and gone since the list, or remain only in the history.
		if allocs, err = f.api.JobAllocations(ctx, *f.job.ID); err != nil {
			return nil, err
		}
		f.update(parent, allocs, false)
		if len(f.allocs) == 0 {
			f.update(parent, stored.Allocations, true)
		}
		f.endAll()
		return &stored.JobResult, nil
	}
	f.explain(ctx, slices.ContainsFunc(allocs, func(a *AllocationStub) bool {
		return isActive(a) && len(a.TaskStates) > 0
	}))
	return nil, nil
}

func isActive(a *AllocationStub) bool {
	return a.ClientStatus == cluster.AllocClientPending || a.ClientStatus == cluster.AllocClientRunning
}

// ended returns how the job has ended, or nil if it has not.
func (f *follower) ended(ctx context.Context) (*JobHistory, error) {
	isBatch := *f.job.Type == cluster.JobTypeBatch || *f.job.Type == cluster.JobTypeSysBatch
	if isBatch {
		stored, err := f.api.JobHistory(ctx, *f.job.ID, 0)
		if cluster.CodeOf(err) != cluster.CodeNotFound {
			return stored, err
		}
		if f.wait < maxWait { // the rest is rare, and a large job is slow to read
			return nil, nil
		}
	}
	job, err := f.api.Job(ctx, *f.job.ID)
	switch {
	case cluster.CodeOf(err) == cluster.CodeNotFound:
		return nil, cluster.Errorf(cluster.CodeNotFound, "job %q was purged", *f.job.ID)
	case err != nil || *job.Status != cluster.JobStatusDead:
		return nil, err
	case !isBatch:
		return new(JobHistory), nil
	}
	return f.api.JobHistory(ctx, *f.job.ID, 0)
}

func (f *follower) explain(ctx context.Context, running bool) {
	switch {
	case running || f.Explain == nil:
		f.explainAt = time.Time{}
		f.explained = nil
	case f.explainAt.IsZero():
		f.explainAt = time.Now().Add(explainDelay)
	case time.Now().After(f.explainAt):
		f.explainAt = time.Now().Add(explainInterval)
		x, err := f.api.Explain(ctx, *f.job.Namespace, *f.job.ID)
		if err != nil {
			return // the next poll reports a lasting error
		}
		if lines := f.Explain(x); !slices.Equal(lines, f.explained) {
			f.explained = lines
			for _, line := range lines {
				f.notice("%s", line)
			}
		}
	}
}

// update reports the changes in a list. Of the first list, it skips the allocations that were replaced.
func (f *follower) update(ctx context.Context, allocs []*AllocationStub, first bool) {
	slices.SortFunc(allocs, func(a, b *AllocationStub) int {
		return cmp.Or(cmp.Compare(a.CreateIndex, b.CreateIndex), cmp.Compare(a.Name, b.Name))
	})
	newest := map[string]*AllocationStub{}
	listed := map[string]bool{}
	for _, a := range allocs {
		newest[a.Name] = a
		listed[a.ID] = true
	}
	for _, a := range allocs {
		if f.allocs[a.ID] == nil {
			outdated := newest[a.Name] != a || (a.JobVersion < *f.job.Version && !*f.job.Stop)
			f.allocs[a.ID] = &followed{skipped: first && outdated && !isActive(a), tasks: map[string]*followedTask{}}
		}
		if !f.allocs[a.ID].skipped {
			f.report(ctx, a, first)
		}
	}
	for id, seen := range f.allocs {
		if !listed[id] { // garbage collected
			seen.end()
			delete(f.allocs, id)
		}
	}
}

func (f *follower) endAll() {
	for _, seen := range f.allocs {
		seen.end()
	}
}

func (a *followed) end() {
	for _, t := range a.tasks {
		t.end(nil)
	}
}

func (t *followedTask) end(notices []string) {
	if t.ended != nil {
		t.ended <- notices
		t.ended = nil
	}
}

func (f *follower) report(ctx context.Context, a *AllocationStub, first bool) {
	seen := f.allocs[a.ID]
	notice := func(format string, args ...any) {
		f.notice("%s%s", prefix(f.label(a, "")), fmt.Sprintf(format, args...))
	}
	if seen.status == "" {
		notice("placed on %s", a.NodeName)
	}
	switch {
	case a.ClientStatus == cluster.AllocClientLost && seen.status != a.ClientStatus:
		notice("lost its node %s", a.NodeName)
	case a.ClientStatus == cluster.AllocClientUnknown && seen.status != a.ClientStatus:
		notice("its node %s is disconnected", a.NodeName)
	case a.DesiredStatus != cluster.AllocDesiredRun && !seen.stopping:
		notice("stopping: %s", cmp.Or(a.DesiredDescription, a.DesiredStatus))
	}
	seen.stopping = a.DesiredStatus != cluster.AllocDesiredRun
	seen.status = a.ClientStatus

	over := !isActive(a) && a.ClientStatus != cluster.AllocClientUnknown
	for _, name := range slices.Sorted(maps.Keys(a.TaskStates)) {
		state := a.TaskStates[name]
		if state == nil {
			continue
		}
		if seen.tasks[name] == nil {
			advice := newAdviser(f.job, a, name)
			seen.tasks[name] = &followedTask{adviser: advice, ended: f.copyLogs(ctx, a, name, first, advice)}
		}
		t := seen.tasks[name]
		label := prefix(f.label(a, name))
		now, last := t.notices(state.Events, label)
		for _, text := range now {
			f.notice("%s", text)
		}
		if state.State == cluster.TaskStateDead || over {
			t.end(last)
		}
	}
}

// notices returns the texts of the new events. Those about the task's failure come last, after its output.
func (t *followedTask) notices(events []*nomad.TaskEvent, label string) (now, last []string) {
	for i, e := range events {
		if e == nil {
			continue
		}
		text := label + e.DisplayMessage
		isNew := e.Time > t.lastEvent
		t.lastEvent = max(t.lastEvent, e.Time)
		restarted := slices.ContainsFunc(events[i:], func(e *nomad.TaskEvent) bool {
			return e != nil && (e.Type == nomad.TaskRestarting || e.Type == nomad.TaskStarted)
		})
		switch {
		case isRoutine(e):
			continue
		case e.Type == nomad.TaskTerminated:
			text = label + "ended with " + e.DisplayMessage
		case e.Type == nomad.TaskRestarting:
			text = label + e.RestartReason + ": " + e.DisplayMessage
		}
		texts := []string{text}
		if e.Details["oom_killed"] == "true" {
			texts = append(texts, label+t.adviser.outOfMemory())
		}
		isFailure := e.Type == nomad.TaskTerminated || e.FailsTask || strings.Contains(e.Type, "Fail")
		if isFailure && !restarted {
			last = append(last, texts...)
		} else if isNew {
			now = append(now, texts...)
		}
	}
	return now, last
}

func isRoutine(e *nomad.TaskEvent) bool {
	switch e.Type {
	case nomad.TaskReceived, nomad.TaskStarted, nomad.TaskKilled, nomad.TaskNotRestarting:
		return true
	case nomad.TaskKilling:
		return !e.FailsTask
	case nomad.TaskTerminated:
		return e.ExitCode == 0 && e.Signal == 0
	}
	return e.DisplayMessage == nomad.TaskBuildingTaskDir
}

// copyLogs starts to print the output of a task. It ends after the returned channel has received the last notices.
func (f *follower) copyLogs(
	ctx context.Context, a *AllocationStub, task string, first bool, advice adviser,
) chan<- []string {
	last := make(chan []string, 1)
	log := TaskLog{JobID: a.JobID, AllocID: a.ID, Task: task}
	if first {
		log.Last = f.Last
	}
	source := LogSource{AllocID: a.ID, Task: task, Label: f.label(a, task)}
	shown := f.Output != nil && (f.Task == "" || f.Task == task)
	if shown && len(f.slots) == MaxFollowedTasks && isActive(a) && !f.crowded {
		f.crowded = true
		f.notice("showing %d tasks at a time; see `rxvision job logs --alloc` for others", MaxFollowedTasks)
	}

	f.copying.Go(func() {
		ended := make(chan struct{})
		var streams sync.WaitGroup
		var output string
		if shown {
			streams.Go(func() { output = f.copyStreams(ctx, log, source, ended) })
		}
		var notices []string
		select {
		case notices = <-last:
		case <-ctx.Done():
		}
		close(ended)
		streams.Wait()
		for _, text := range notices {
			f.notice("%s", text)
		}
		if len(notices) == 0 { // the task has not failed
			return
		}
		if text := advice.fromOutput(output); text != "" {
			f.notice("%s%s", prefix(source.Label), text)
		}
	})
	return last
}

// copyStreams copies both logs of a task, and returns their ends.
func (f *follower) copyStreams(ctx context.Context, log TaskLog, source LogSource, ended <-chan struct{}) string {
	select {
	case f.slots <- struct{}{}:
		defer func() { <-f.slots }()
	case <-ctx.Done():
		return ""
	}
	var wg sync.WaitGroup
	var errs [2]error
	var ends [2]tail
	for i, name := range []string{"stdout", "stderr"} {
		log.Stream = name
		source.Stream = name
		s := &stream{api: f.api, log: log, out: f.Output(source), notice: f.notice}
		wg.Go(func() {
			errs[i] = s.run(ctx, ended)
			ends[i] = s.end
		})
	}
	wg.Wait()
	if err := cmp.Or(errs[:]...); err != nil && ctx.Err() == nil && cluster.CodeOf(err) != cluster.CodeNotFound {
		f.notice("%sthe rest of the output cannot be read: %v", prefix(source.Label), err)
	}
	return string(ends[0]) + "\n" + string(ends[1])
}

// label returns the words that tell an allocation, or one of its tasks, from the others of the job.
func (f *follower) label(a *AllocationStub, task string) string {
	g := f.job.LookupTaskGroup(a.TaskGroup)
	if g == nil {
		return a.Name
	}
	var words []string
	if len(f.job.TaskGroups) > 1 {
		words = append(words, a.TaskGroup)
	}
	if g.Count != nil && *g.Count > 1 {
		words = append(words, fmt.Sprint("#", cluster.IndexOf(a.Name)))
	}
	if len(g.Tasks) > 1 && task != "" {
		words = append(words, task)
	}
	return strings.Join(words, " ")
}

func prefix(label string) string {
	if label == "" {
		return ""
	}
	return label + ": "
}
