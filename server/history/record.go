package history

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	recordInterval = time.Second
	retryInterval  = 10 * time.Second
	// turn is how long one namespace may start new work in a round, so that it cannot hold up the others.
	turn = 5 * time.Second
	// A round of one namespace may take roundTimeout, and the logs of one allocation logTimeout.
	roundTimeout = time.Minute
	logTimeout   = 10 * time.Second
	// logPatience is how long after an allocation's end its node is asked again for the logs.
	logPatience = 24 * time.Hour

	// Limits on stored logs, in bytes.
	maxStreamLog = 256 << 10
	maxAllocLogs = 1 << 20
)

// Run records finished jobs and tidies the storage until ctx is done. Call it on every server.
func (s *Service) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { s.keepTidy(ctx) }) // a slow backup must not delay the logs

	var warned time.Time
	for pause := recordInterval; sleep.For(ctx, pause); {
		pause = recordInterval
		if !s.cfg.Store.IsLeader() {
			continue
		}
		err := s.cfg.Panics.Catch("history", nil, func() error { return s.Record(ctx) })
		if err != nil && ctx.Err() == nil {
			pause = retryInterval
			if time.Since(warned) > time.Minute {
				warned = time.Now()
				s.cfg.Logger.Warn("cannot store the history of finished jobs; retrying", "error", err)
			}
		}
	}
	return nil
}

// Record stores the finished runs and the logs of finished allocations that the history lacks. What it has no time for,
// or cannot get from a node, is left to the next call.
func (s *Service) Record(ctx context.Context) error {
	select {
	case s.recording <- struct{}{}:
		defer func() { <-s.recording }()
	case <-ctx.Done():
		return ctx.Err()
	}

	snap := s.cfg.Store.State().Snapshot()
	recorded := map[cluster.JobKey]uint64{}
	due := map[string][]*cluster.Job{}
	for _, j := range snap.Jobs(nil, cluster.AllNamespaces, "") {
		if !j.Finite() || j.Spawns() {
			continue
		}
		index := lastChange(snap, j)
		unchanged := s.recorded[j.Key()] == index
		if unchanged || (j.Status != cluster.JobStatusDead && len(withLogs(snap, j)) == 0) {
			recorded[j.Key()] = index
		} else {
			due[j.Namespace] = append(due[j.Namespace], j)
		}
	}
	s.recorded = recorded

	var mu sync.Mutex // guards recorded
	var g errgroup.Group
	g.SetLimit(parallel)
	for namespace, jobs := range due {
		g.Go(func() error {
			var done []*cluster.Job
			err := s.cfg.Panics.Catch("history", namespace, func() (err error) {
				done, err = s.recordNamespace(ctx, snap, namespace, jobs)
				return err
			})
			mu.Lock()
			defer mu.Unlock()
			for _, j := range done {
				recorded[j.Key()] = lastChange(snap, j)
			}
			return err
		})
	}
	return g.Wait()
}

// RecordJob is like Record for one batch job that has finished, and does nothing for other jobs. Call it before the job
// is purged or its history is deleted, because the next round may be too late.
func (s *Service) RecordJob(ctx context.Context, key cluster.JobKey) error {
	snap := s.cfg.Store.State().Snapshot()
	j := snap.Job(nil, key)
	if j == nil || !j.Finite() || j.Spawns() || j.Status != cluster.JobStatusDead {
		return nil
	}
	select {
	case s.recording <- struct{}{}:
		done := s.recorded[key] == lastChange(snap, j)
		<-s.recording
		if done {
			return nil
		}
	default: // do not wait for other namespaces; writing an object twice does no harm
	}
	ctx, cancel := context.WithTimeout(ctx, logTimeout)
	defer cancel()
	_, err := s.recordNamespace(ctx, snap, key.Namespace, []*cluster.Job{j})
	return err
}

// lastChange returns a log index that grows when a job or the status of one of its allocations changes.
func lastChange(snap *state.Snapshot, j *cluster.Job) uint64 {
	if summary := snap.Summary(nil, j.Key()); summary != nil {
		return max(j.ModifyIndex, summary.ModifyIndex)
	}
	return j.ModifyIndex
}

// withLogs returns the finished allocations of a job whose logs are to be stored.
func withLogs(snap *state.Snapshot, j *cluster.Job) []*cluster.Allocation {
	return notable(slices.DeleteFunc(snap.AllocsOf(j), func(a *cluster.Allocation) bool { return !a.ClientTerminal() }))
}

// A writer adds objects to one namespace's directory, for one round.
type writer struct {
	*Service
	dir         string
	used        usage
	stored      map[string][]entry // by job
	deleted     map[string]int64   // see listing.deletions
	unreachable map[string]bool    // by node
	until       time.Time          // end of the namespace's turn
}

// recordNamespace returns the jobs that have nothing left to store.
func (s *Service) recordNamespace(
	ctx context.Context, snap *state.Snapshot, namespace string, jobs []*cluster.Job,
) (done []*cluster.Job, err error) {
	ns := snap.Namespace(nil, namespace)
	if ns == nil {
		return jobs, nil
	}
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	l, err := list(ctx, s.cfg.Objects, dirOf(ns))
	if err != nil {
		return nil, err
	}
	w := &writer{
		Service: s, dir: dirOf(ns), stored: map[string][]entry{}, deleted: l.deletions(),
		unreachable: map[string]bool{}, until: time.Now().Add(turn),
	}
	for e, size := range l {
		w.used.add(size)
		w.stored[e.job] = append(w.stored[e.job], e)
	}

	// Results come first, because they need no node.
	aside := map[*cluster.Job]bool{}
	for _, j := range jobs {
		err := s.cfg.Panics.Try("history", j.Key(), func() error { return w.storeRun(ctx, snap, j) })
		aside[j] = errors.Is(err, panics.ErrSetAside)
		if err != nil && !aside[j] {
			return nil, err
		}
	}
	for _, j := range jobs {
		complete := !aside[j] && time.Now().Before(w.until)
		for _, a := range withLogs(snap, j) {
			err := s.cfg.Panics.Try("history", a.ID, func() error { return w.storeLogs(ctx, snap, a) })
			if errors.Is(err, errLater) || errors.Is(err, panics.ErrSetAside) {
				complete = false
			} else if err != nil {
				return done, err
			}
		}
		if complete {
			done = append(done, j)
		}
	}
	return done, nil
}

// lacks reports whether an object is missing, and has neither expired nor been deleted.
func (w *writer) lacks(e entry) bool {
	same := func(old entry) bool { return old.id == e.id && old.kind == e.kind }
	return e.expires > max(w.cfg.Now().UnixMilli(), w.deleted[e.job]) && !slices.ContainsFunc(w.stored[e.job], same)
}

func (w *writer) storeRun(ctx context.Context, snap *state.Snapshot, j *cluster.Job) error {
	run := Describe(snap, j)
	if run == nil || time.Now().After(w.until) {
		return nil
	}
	// The newest allocation identifies a run, so stopping a finished job does not change its result.
	e := entry{expires: expiry(run.Finished.Std()), job: jobHash(j.ID), kind: kindRun}
	e.id = fmt.Sprintf("%d-", j.CreateIndex)
	if allocs := snap.AllocsOf(j); len(allocs) > 0 {
		e.id += allocs[0].ID
	} else if slices.ContainsFunc(w.stored[e.job], func(old entry) bool { return strings.HasPrefix(old.id, e.id) }) {
		return nil // its allocations were garbage collected
	}
	if !w.lacks(e) {
		return nil
	}
	run.Items = Items(snap, j)
	run.Expires = run.Finished.Add(retention)
	return w.put(ctx, e, run)
}

var errLater = errors.New("left to a later round")

func (w *writer) storeLogs(ctx context.Context, snap *state.Snapshot, a *cluster.Allocation) error {
	started, finished := times(a) // a failed installation of packages has logs, but no start
	e := entry{expires: expiry(finished.Std()), job: jobHash(a.JobID), id: a.ID, kind: kindLogs}
	if (started == 0 && a.ClientStatus != cluster.AllocClientFailed) || !w.lacks(e) {
		return nil
	}
	if time.Now().After(w.until) {
		return errLater
	}

	node := snap.Node(nil, a.NodeID)
	if node != nil && node.Status == cluster.NodeStatusReady && !w.unreachable[a.NodeID] {
		logs, err := w.fetchLogs(ctx, a, measuredTask(snap, a))
		if err == nil {
			return w.put(ctx, e, logs)
		}
		w.unreachable[a.NodeID] = true
		w.cfg.Logger.Debug("cannot read the logs of a finished allocation", "alloc", a.ID, "error", err)
	}
	if node == nil || time.Since(finished.Std()) > logPatience {
		return nil
	}
	return errLater
}

// fetchLogs reads the logs that an allocation's node still has.
func (s *Service) fetchLogs(ctx context.Context, a *cluster.Allocation, measured string) (allocLogs, error) {
	ctx, cancel := context.WithTimeout(ctx, logTimeout)
	defer cancel()
	tasks := taskStates(a) // none if the allocation failed before its node knew the tasks
	logs := allocLogs{}
	for task, t := range tasks {
		limit := min(maxStreamLog, maxAllocLogs/int64(2*len(tasks)))
		if t.StartedAt == 0 && !t.Failed {
			continue
		}
		for _, stream := range []string{"stdout", "stderr"} {
			data, err := s.cfg.Tail(ctx, a, task, stream, limit)
			if err == nil {
				logs[logKey(task, stream)] = data
			} else if cluster.CodeOf(err) != cluster.CodeNotFound {
				return nil, err
			}
		}
	}
	if measured != "" { // the task can spoil this file, which must not cost it its logs
		if data, err := s.cfg.Tail(ctx, a, measured, UsageStream, workdir.MaxUsageBytes); err == nil {
			logs[logKey(measured, UsageStream)] = data
		}
	}
	return logs, nil
}

// measuredTask returns the name of the task that has a UsageStream, or "".
func measuredTask(snap *state.Snapshot, a *cluster.Allocation) string {
	if j := snap.JobOf(a); j != nil {
		if g := j.Group(a.TaskGroup); g != nil && g.CheckpointTask() != nil {
			return g.CheckpointTask().Name
		}
	}
	return ""
}

func (w *writer) put(ctx context.Context, e entry, v any) error {
	defer w.markChanged(w.dir)
	// Tidying keeps a directory within the limit. It needs a moment, and may be forbidden to delete.
	if w.used.exceeds(usage{bytes: w.limit.bytes * 5 / 4, objects: w.limit.objects * 5 / 4}) {
		return fmt.Errorf("the history in %s is full until its oldest objects are deleted", w.dir)
	}
	data, err := encode(v)
	if err = cmp.Or(err, w.cfg.Objects.Fits(int64(len(data)))); err != nil {
		return err
	}
	w.used.add(int64(len(data)))
	return w.cfg.Objects.Put(ctx, w.dir+"/"+e.name(), data)
}
