package place

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// Evaluation status descriptions, in Nomad's wording where it has one.
const (
	DescQueued    = "created to place remaining allocations"
	DescDelayed   = "created for delayed rescheduling"
	DescStopFirst = "created to place allocations once those they replace have ended"
	DescAwaited   = "created to mark allocations lost if they remain unknown"

	descAfterFailure = "created because the deployment failed"
)

// followupWindow is the interval within which delayed replacements share one follow-up evaluation.
const followupWindow = 5 * time.Second

// finish sets the evaluation's final status.
//
// If allocations remain unplaced, the job needs a blocked evaluation to retry them. If this evaluation is already
// blocked, it stays blocked. Otherwise it completes and creates a new, blocked evaluation. Older blocked evaluations
// are canceled, so a job has at most one.
//
// The plan also completes the job's other pending evaluations, since they would repeat the same work. Those with a
// higher priority than this evaluation stay pending.
func (p *planner) finish() {
	r := p.result
	e := *p.in.Eval
	e.SnapshotIndex = p.index
	e.QueuedAllocations = maps.Clone(r.Queued)
	e.PlanAnnotations = r.Annotations
	e.FailedTGAllocs = nil
	e.QuotaLimitReached = ""
	if len(r.Failed) > 0 {
		e.FailedTGAllocs = r.Failed
	}
	if p.deployment != nil {
		e.DeploymentID = p.deployment.ID
	}
	e.Status = cluster.EvalStatusComplete
	note{}.writeTo(&e)
	e.Claims = nil
	e.FirstSince = 0
	evals := []*cluster.Evaluation{&e}
	blocked := &e
	trigger := cluster.TriggerQueuedAllocs
	why := note{text: DescQueued}
	switch {
	case p.failure.reason != "":
		p.failure.writeTo(&e)
	case p.wait.reason != "" && p.hasQueued():
		why = p.wait
		why.writeTo(&e)
	case p.reconciler.Paused() != nil:
		why = notef(cluster.ReasonPaused, "%s", p.pauseReason())
		why.writeTo(&e)
	case p.deferred:
		trigger = cluster.TriggerRollingUpdate
		why.text = DescStopFirst
	case len(p.claims) > 0:
		why.text = DescClaims
	case p.requeued && len(r.Failed) == 0:
		why.text = DescRequeued
	}
	awaitsStops := p.deferred || p.requeued || len(p.claims) > 0
	onHold := p.reconciler.Paused() != nil || p.wait.reason != "" && p.hasQueued()
	switch {
	case len(r.Failed) == 0 && !awaitsStops && !onHold:
	case p.in.Eval.Status == cluster.EvalStatusBlocked:
		e.Status = cluster.EvalStatusBlocked
		why.writeTo(&e)
		e.Claims = p.claims
	default:
		blocked = p.newEval(trigger, why.text)
		blocked.StatusReason = why.reason
		blocked.Status = cluster.EvalStatusBlocked
		blocked.FailedTGAllocs = e.FailedTGAllocs
		blocked.QueuedAllocations = e.QueuedAllocations
		blocked.Claims = p.claims
		e.BlockedEval = blocked.ID
		evals = append(evals, blocked)
	}
	if blocked.Status == cluster.EvalStatusBlocked {
		blocked.QuotaLimitReached = p.quota
		blocked.FirstSince = p.firstSince
	}
	r.Eval = &e
	if r.More {
		return
	}
	p.setClaims(e.JobKey(), e.Priority, p.claims)
	for _, other := range p.reader.OpenEvalsByJob(e.JobKey()) {
		switch {
		case other.ID == e.ID:
		case other.Status == cluster.EvalStatusBlocked:
			c := *other
			c.Status = cluster.EvalStatusCanceled
			notef(cluster.ReasonSuperseded, "").writeTo(&c)
			evals = append(evals, &c)
		case other.Coalescible() && other.Priority <= e.Priority && len(r.Plan.Answers) < state.MaxCoalescedEvals:
			r.Plan.Answers = append(r.Plan.Answers, other.ID)
		}
	}
	r.Plan.Evals = append(evals, p.followups...)
}

// pauseReason returns why the reconciler has paused a replacement.
func (p *planner) pauseReason() string {
	if p.fleetHold != nil {
		return p.fleetHold.Reason
	}
	return "node " + p.reconciler.Paused().NodeName + " is silent, but may still return"
}

func (p *planner) newEval(trigger, description string) *cluster.Evaluation {
	from := p.in.Eval
	return &cluster.Evaluation{
		ID: p.in.NewID(), Namespace: from.Namespace, Priority: from.Priority, Type: from.Type,
		TriggeredBy: trigger, JobID: from.JobID, JobModifyIndex: from.JobModifyIndex,
		StatusDescription: description, PreviousEval: from.ID, SnapshotIndex: p.index,
		CreateTime: int64(p.in.Now), ModifyTime: int64(p.in.Now),
	}
}

// scheduleRetries creates follow-up evaluations for delayed reschedules.
func (p *planner) scheduleRetries(g *group) {
	p.followUp(g.Delayed, cluster.TriggerAllocFailure, DescDelayed, func(l reconcile.Timer, id string) {
		p.result.Plan.Stop = append(p.result.Plan.Stop, &cluster.AllocStop{AllocID: l.Alloc.ID, FollowupEvalID: id})
	})
}

// markUnknown marks disconnected allocations as unknown, and schedules evaluations for when they become lost.
func (p *planner) markUnknown(g *group) {
	orders := map[string]*cluster.AllocStop{}
	for _, l := range g.Disconnected {
		if l.Alloc.ClientStatus == cluster.AllocClientUnknown {
			continue
		}
		o := &cluster.AllocStop{AllocID: l.Alloc.ID, ClientStatus: cluster.AllocClientUnknown}
		orders[l.Alloc.ID] = o
		p.result.Plan.Stop = append(p.result.Plan.Stop, o)
	}
	timed := slices.DeleteFunc(slices.Clone(g.Disconnected), func(l reconcile.Timer) bool { return l.At == 0 })
	p.followUp(timed, cluster.TriggerMaxDisconnect, DescAwaited, func(l reconcile.Timer, id string) {
		o := orders[l.Alloc.ID]
		if o == nil {
			o = &cluster.AllocStop{AllocID: l.Alloc.ID}
			p.result.Plan.Stop = append(p.result.Plan.Stop, o)
		}
		o.FollowupEvalID = id
	})
}

// followUp creates delayed evaluations for the given timers. Timers within followupWindow of each other share an
// evaluation. Allocations that already have a follow-up are skipped.
func (p *planner) followUp(
	list []reconcile.Timer, trigger, description string, set func(l reconcile.Timer, evalID string),
) {
	slices.SortFunc(list, func(a, b reconcile.Timer) int {
		return cmp.Or(
			cmp.Compare(a.At, b.At),
			cmp.Compare(cluster.IndexOf(a.Alloc.Name), cluster.IndexOf(b.Alloc.Name)),
			cmp.Compare(a.Alloc.ID, b.Alloc.ID),
		)
	})
	var current *cluster.Evaluation
	var until cluster.Time
	for _, l := range list {
		if e := p.reader.Eval(nil, l.Alloc.FollowupEvalID); e != nil && !e.Terminal() && e.ID != p.in.Eval.ID {
			continue // already scheduled
		}
		if current == nil || l.At > until {
			current = p.newEval(trigger, description)
			until = l.At.Add(followupWindow)
			current.Status = cluster.EvalStatusPending
			p.followups = append(p.followups, current)
		}
		current.WaitUntil = l.At
		set(l, current.ID)
	}
}
