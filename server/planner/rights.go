package planner

import (
	"fmt"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place"
)

// chooseRights decides how the fair-share policy treats a job.
func (s *scope) chooseRights(d *draft, req *apitype.JobRequest) {
	if !s.snap.FairShare() {
		return
	}

	f := &d.file
	switch {
	case req.Run != nil:
		isSession := req.Run.Interactive || req.Run.Listens
		f.Borrows = !req.Run.NoBorrow && !isSession
	case req.Batch != nil:
		f.Borrows = !req.Batch.NoBorrow
	case req.Optimize != nil:
		f.Borrows = true
	case req.Evaluate != nil:
		f.ForRelease = len(value(s.snap.Model(nil, d.evaluation.Model)).Requirements) > 0
		f.Borrows = !f.ForRelease
	case req.Convert != nil, req.Package != nil:
		f.ForRelease = true
	}
}

// checkQuota returns the reason why a job could not start even if its team ran nothing else, or nil. It adds a notice
// for a job that may borrow GPUs.
func (s *scope) checkQuota(d *draft, job *cluster.Job) *apitype.UnfitError {
	g := job.TaskGroups[0]
	if problem := place.NeverWithinQuota(s.snap, job, g); problem != "" {
		text := problem + ": ask for less, or ask an operator for more, and add --queue to wait for that"
		return &apitype.UnfitError{Text: text, Explanation: new(cluster.Explanation)}
	}

	gpus := value(d.file.Resources.GPUs)
	if g.Gang != nil {
		gpus *= float64(g.Count)
	}
	quota, most := s.snap.GPULimits(s.Namespace)
	isCapped := quota != nil && most != nil && *most <= *quota
	switch {
	case !d.file.Borrows || gpus == 0 || isCapped || !s.snap.IsTeam(s.Namespace):
		return nil
	case quota != nil && gpus > float64(*quota):
		d.notices = append(d.notices, fmt.Sprintf("warning: the job needs more GPUs than the team's quota of %d. It runs "+
			"only on GPUs that others leave idle, and is interrupted when they want them back", *quota))
	default:
		d.notices = append(d.notices, "the job may borrow idle GPUs, and can then be interrupted; --no-borrow prevents that")
	}
	return nil
}
