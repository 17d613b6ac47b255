package scheduler

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/cron"
	"github.com/rxvision/rxvision/internal/panics"
)

const (
	// maxConcurrentLaunches limits concurrent launch commands. Launches that are due together are written concurrently
	// so that they can share log entries.
	maxConcurrentLaunches = 64
	// maxLaunchWait limits how long the launcher sleeps, and thus how late a job can be if the system clock changes.
	maxLaunchWait = time.Minute
)

// watchPeriodic launches periodic jobs on schedule. The state records each job's last launch, so a new leader can tell
// whether launches were missed. If any were missed, the leader catches up with a single launch.
func (s *Scheduler) watchPeriodic(ctx context.Context) error {
	l := newLauncher(func(j *cluster.Job, err error) {
		s.log.Error("cannot launch periodic job: this server cannot parse its schedule", "job", j.ID, "error", err)
	})
	l.panics = s.panics
	return s.watchState(ctx, 0, func(snap *state.Snapshot, ws state.WatchSet) (next cluster.Time) {
		due, next := l.poll(snap, ws, now(), uuid.NewString)
		if !s.launch(ctx, due) {
			next = earliest(next, now().Add(retryLater))
		}
		return next
	})
}

// launch commits the due launches. It returns false if any must be retried.
func (s *Scheduler) launch(ctx context.Context, due []*state.LaunchJob) bool {
	var g errgroup.Group
	g.SetLimit(maxConcurrentLaunches)
	for _, cmd := range due {
		g.Go(func() error {
			res, err := s.apply(ctx, cmd)
			log := s.log.With("job", cmd.JobID, "due", cluster.Time(cmd.At).Std().UTC())
			switch {
			case err == nil && res.JobID != "":
				s.metrics.launched.Inc()
				log.Info("periodic job launched", "child", res.JobID, "eval", res.EvalID, "index", res.Index)
			case err == nil && res.Skipped != "":
				log.Warn("periodic launch skipped: the namespace does not allow it", "reason", res.Skipped)
			case err == nil:
				log.Info("periodic launch skipped: the previous launch has not finished")
			case ctx.Err() != nil || cluster.CodeOf(err) == cluster.CodeNotFound ||
				cluster.CodeOf(err) == cluster.CodeInvalid:
				// the scheduler or the job was just stopped
			default:
				log.Error("failed to launch periodic job", "error", err)
				return err
			}
			return nil
		})
	}
	return g.Wait() == nil
}

// launcher tracks when periodic jobs are due.
type launcher struct {
	jobs    map[cluster.JobKey]*timetable
	onError func(*cluster.Job, error) // called once per job whose schedule cannot be parsed
	panics  *panics.Guard
}

func newLauncher(broken func(*cluster.Job, error)) *launcher {
	return &launcher{jobs: map[cluster.JobKey]*timetable{}, onError: broken}
}

// timetable is the parsed schedule of one job.
type timetable struct {
	spec  *cluster.PeriodicConfig // unparsed schedule; immutable, so it is compared by pointer
	times *cron.Schedule          // nil if spec cannot be parsed
	after int64                   // time of the last launch, or -1 if not yet read
	due   cluster.Time            // time of the next launch, or 0 if there is none
}

// poll returns the launches that are due now and the time to poll again, or 0 for never.
func (l *launcher) poll(
	snap *state.Snapshot, ws state.WatchSet, now cluster.Time, newID func() string,
) (due []*state.LaunchJob, next cluster.Time) {
	snap.Index(ws, state.TablePeriodicLaunches)
	jobs := map[cluster.JobKey]*timetable{}
	for _, j := range snap.LaunchingJobs(ws) {
		k := j.Key()
		l.panics.Do("periodic jobs", k, func() {
			t := l.jobs[k]
			if t == nil || t.spec != j.Periodic {
				t = l.timetable(j)
			}
			jobs[k] = t
			if t.times == nil {
				return
			}
			if last := snap.Launch(nil, k).Launch; last != t.after {
				t.after, t.due = last, t.next(cluster.Time(last))
			}
			switch {
			case t.due == 0:
			case t.due > now:
				next = earliest(next, min(t.due, now.Add(maxLaunchWait)))
			default:
				due = append(due, &state.LaunchJob{
					Namespace: j.Namespace, JobID: j.ID, At: int64(t.latest(now)), EvalID: newID(),
				})
			}
		})
	}
	l.jobs = jobs
	return due, next
}

func (l *launcher) timetable(j *cluster.Job) *timetable {
	times, err := cron.Parse(j.Periodic.TimeZone, j.Periodic.Crons()...)
	if err != nil {
		l.onError(j, err)
	}
	return &timetable{spec: j.Periodic, times: times, after: -1}
}

// next returns the first scheduled time after the given one, or 0 if there is none.
func (t *timetable) next(after cluster.Time) cluster.Time {
	due := t.times.Next(after.Std())
	if due.IsZero() {
		return 0
	}
	return cluster.TimeOf(due)
}

// latest returns the timestamp for a launch, which is normally the due time. If several launches were missed, it
// returns the current time, so that this launch covers them all.
func (t *timetable) latest(now cluster.Time) cluster.Time {
	if second := t.next(t.due); second != 0 && second <= now {
		return now - now%cluster.Time(time.Second)
	}
	return t.due
}
