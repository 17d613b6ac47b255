package place

import (
	"fmt"
	"math"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// In each node pool, the first maxReservations blocked evaluations can get a reservation. At most maxReservationScan
// evaluations are scanned to find them.
const (
	maxReservations    = 8
	maxReservationScan = 256
)

// reservations holds the capacity that is reserved for blocked jobs. A reservation begins at the job's predicted start
// time (see Forecast). Jobs further back in the queue may use the capacity only if they will finish by then, which is
// known as backfilling.
//
// Each view computes its reservations from the state. Start times are predicted from run time limits, so there are no
// reservations unless some job has such a limit.
type reservations struct {
	known bool           // already computed
	off   bool           // no job has a run time limit
	pools map[string]int // evaluations considered, by node pool
	list  []*claimSet
}

// reserve computes the reservations on its first call.
func (v *View) reserve(now cluster.Time) {
	r := &v.reservations
	if r.known {
		return
	}
	r.known, r.off = true, !v.reader.RunLimited()
	if r.off {
		return
	}
	r.pools = map[string]int{}
	scanned := 0
	v.reader.EvalsWaitingForCapacity(func(e *cluster.Evaluation) bool {
		v.reserveFor(Input{Job: v.reader.Job(nil, e.JobKey()), Eval: e, Now: now})
		scanned++
		return scanned < maxReservationScan
	})
}

// reserveFor makes a reservation for a job that cannot start now but whose start time can be predicted.
func (v *View) reserveFor(in Input) {
	if in.Job == nil || (v.round != nil && v.reader.TakesTurns(in.Job)) { // such a job collects instead
		return
	}
	pool := nodePool(in.Job.NodePool)
	if v.reservations.pools[pool] >= maxReservations {
		return
	}
	v.reservations.pools[pool]++
	f := v.forecast(in)
	if !f.Known || len(f.Awaits) == 0 {
		return
	}
	s := claimSet{job: in.Eval.JobKey(), priority: in.Eval.Priority, index: queuePosition(in.Eval), from: f.Start}
	for i, slot := range f.Places {
		s.host = slot.host
		v.reservations.list = addClaim(v.reservations.list, s, &cluster.Claim{
			AllocID: fmt.Sprint(in.Eval.ID, " ", i), Name: slot.Name, NodeID: slot.NodeID, Resources: slot.Resources,
			Awaits: slot.Awaits,
		})
	}
}

// queuePosition orders evaluations of equal priority. An evaluation that is not yet stored comes last.
func queuePosition(e *cluster.Evaluation) uint64 {
	if e.CreateIndex == 0 {
		return math.MaxUint64
	}
	return e.CreateIndex
}

// runsUntil returns the latest finish time of in.Job if it starts now, or 0 if any group has no run time limit.
func runsUntil(in Input) (until cluster.Time) {
	if in.Job == nil {
		return 0
	}
	for _, g := range in.Job.TaskGroups {
		if g.MaxLifetime() == 0 {
			return 0
		}
		until = max(until, in.Now.Add(g.MaxLifetime()))
	}
	return until
}

// applyReservations makes capacity unavailable to in.Eval if a job ahead of it in the queue has reserved it. The until
// argument is the latest finish time of in.Job, or 0 if unknown. A reservation that starts at or after that time is
// skipped, because the job will have finished by then.
func (v *View) applyReservations(in Input, until cluster.Time) {
	for _, s := range v.reservations.list {
		before := s.priority > in.Eval.Priority || s.priority == in.Eval.Priority && s.index < queuePosition(in.Eval)
		overlaps := until == 0 || until > s.from
		v.countClaims(s, s.job != in.Eval.JobKey() && before && overlaps)
	}
}

// updateReservation updates the job's reservation after planning. A fully placed job needs none.
func (p *planner) updateReservation() {
	r, key := &p.reservations, p.in.Eval.JobKey()
	if r.off || p.round != nil {
		return
	}
	mine := func(s *claimSet) bool { return s.job == key }
	needsCapacity := len(p.result.Failed) > 0 && p.quota == "" && len(p.claims) == 0
	if needsCapacity && p.result.Empty() && slices.ContainsFunc(r.list, mine) {
		return
	}
	r.list = slices.DeleteFunc(r.list, func(s *claimSet) bool {
		if mine(s) {
			p.countClaims(s, false)
		}
		return mine(s)
	})
	if needsCapacity {
		p.reserveFor(Input{Job: p.job, Eval: p.in.Eval, Now: p.in.Now})
	}
}
