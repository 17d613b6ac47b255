package runner

import (
	"fmt"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/sleep"
)

// modeDelay is the restart mode that waits for the next interval, instead of failing, once the attempts are used up.
const modeDelay = "delay"

// The restart delay starts at the policy's delay and doubles with each restart in the policy's interval. It is capped
// at maxRestartDelay or the policy's delay, whichever is longer. Up to 25% of jitter keeps tasks that crash together
// from restarting together.
const (
	maxRestartDelay = 5 * time.Minute
	restartJitter   = 0.25
)

// Restart reasons, in Nomad's wording.
const (
	reasonWithinPolicy  = "Restart within policy"
	reasonNoRestarts    = "Policy allows no restarts"
	reasonUnrecoverable = "Error was unrecoverable"
	reasonDelay         = "Exceeded allowed attempts, applying a delay"
)

// decision describes what to do after a run.
type decision struct {
	restart bool
	delay   time.Duration
	reason  string
	failed  bool // the task has failed permanently
}

// outcome classifies the result of a run for the restart policy.
type outcome int

const (
	succeeded     outcome = iota // exit code 0
	retryable                    // the run or its setup failed, and a retry may help
	unrecoverable                // the task could not start or has given up, and a retry will not help
)

// isFinalFailure reports whether a worker has refused its batch, as opposed to being killed or crashing.
func isFinalFailure(t *cluster.Task, exit driver.Exit) bool {
	endedItself := exit.Signal == 0 && !exit.Lost && !exit.OOMKilled
	return endedItself && exit.Code == batch.ExitFinal && t.RunsBatch()
}

// decide applies a restart policy to the outcome of a run and counts the restart in t. A batch task is done when it
// succeeds, but a service is restarted. The random argument sets the jitter and must be in [0,1).
func decide(
	p *cluster.RestartPolicy, jobType string, result outcome, t *store.Task, now time.Time, random float64,
) decision {
	switch {
	case result == succeeded && (jobType == cluster.JobTypeBatch || jobType == cluster.JobTypeSysBatch):
		return decision{}
	case result == unrecoverable:
		return decision{reason: reasonUnrecoverable, failed: true}
	case p == nil || (p.Attempts == 0 && p.Mode != modeDelay):
		return decision{reason: reasonNoRestarts, failed: true}
	}
	window := time.Unix(0, t.Window)
	if t.Window == 0 || now.Sub(window) > p.Interval {
		window = now
		t.Window = now.UnixNano()
		t.Count = 0
	}
	if t.Count >= p.Attempts {
		if p.Mode != modeDelay {
			return decision{
				reason: fmt.Sprintf(`Exceeded allowed attempts %d in interval %s and mode is "fail"`, p.Attempts, p.Interval),
				failed: true,
			}
		}
		t.Window = window.Add(p.Interval).UnixNano()
		t.Count = 0
		wait := max(window.Add(p.Interval).Sub(now), 0)
		return decision{restart: true, delay: addJitter(wait+p.Delay, random), reason: reasonDelay}
	}
	delay := sleep.Doubled(p.Delay, max(maxRestartDelay, p.Delay), t.Count)
	t.Count++
	return decision{restart: true, delay: addJitter(delay, random), reason: reasonWithinPolicy}
}

func addJitter(d time.Duration, random float64) time.Duration {
	return d + time.Duration(float64(d)*restartJitter*random)
}

// restartsAs returns the job type whose restart rules apply to a task. One-shot tasks behave like batch jobs and
// sidecars like services, regardless of the job's type.
func restartsAs(jobType string, l *cluster.TaskLifecycle) string {
	switch {
	case l == nil:
		return jobType
	case l.Once():
		return cluster.JobTypeBatch
	}
	return cluster.JobTypeService
}
