package scheduler

import (
	"context"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// deploymentPause is the pause after a slow scan of deployments. The delay does not matter, because progress deadlines
// are minutes long.
const deploymentPause = time.Second

// watchDeployments fails deployments that miss a group's progress deadline.
func (s *Scheduler) watchDeployments(ctx context.Context) error {
	return s.watchState(ctx, deploymentPause, func(snap *state.Snapshot, ws state.WatchSet) (next cluster.Time) {
		for _, d := range snap.ActiveDeployments(ws) {
			var due cluster.Time
			s.panics.Do("deployments", d.ID, func() { due = snap.ProgressDue(d) })
			if due == 0 {
				continue
			}
			if t := now(); due <= t {
				due = t.Add(retryLater)
				s.failDeployment(ctx, d, cluster.DeploymentDescProgressDeadline)
			}
			next = earliest(next, due)
		}
		return next
	})
}

// retryLater is the delay before retrying after an unexpected error, unless the state changes first.
const retryLater = 30 * time.Second

// earliest returns the earlier of two times, where 0 means never.
func earliest(a, b cluster.Time) cluster.Time {
	if a == 0 || (b != 0 && b < a) {
		return b
	}
	return a
}

func (s *Scheduler) failDeployment(ctx context.Context, d *cluster.Deployment, why string) {
	res, err := s.apply(ctx, failDeploymentCommand(d, why, uuid.NewString))
	log := s.log.With("deployment", d.ID, "job", d.JobID)
	switch {
	case err == nil:
		if res.Reverted != nil {
			log = log.With("reverted_to", *res.Reverted)
		}
		log.Info("deployment failed", "why", why, "eval", res.EvalID, "index", res.Index)
	case ctx.Err() == nil && cluster.CodeOf(err) != cluster.CodeConflict: // conflict: the deployment has just finished
		log.Error("could not mark the deployment as failed", "why", why, "error", err)
	}
}

// failDeploymentCommand returns the command that marks d as failed.
func failDeploymentCommand(d *cluster.Deployment, why string, newID func() string) *state.UpdateDeployment {
	return &state.UpdateDeployment{
		Update: &cluster.DeploymentStatusUpdate{
			DeploymentID: d.ID, Status: cluster.DeploymentFailed, StatusDescription: why,
		},
		EvalID: newID(),
	}
}
