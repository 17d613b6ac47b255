package place

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/device"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// A turn is one task group's chance to get capacity in a round: a run, an item of a sweep, or a model's replicas.
type turn struct {
	*waiter
	group     *group
	members   int   // allocations that must start together
	gpus      int64 // that those need, where a share counts as one
	wholeGPUs int64 // of one allocation
	firm      bool  // it may not borrow
	standing  *cluster.Standing

	collection
}

func (w *waiter) newTurn(g *group) *turn {
	t := &turn{waiter: w, group: g, members: 1}
	if g.Spec.Gang != nil {
		t.members = g.Spec.Count
	}
	t.gpus, t.wholeGPUs = requestedGPUs(g.Spec)
	t.gpus *= int64(t.members)

	if len(g.Wants) > 0 {
		t.standing = t.standingAfter(g.Wants[0].Prev)
	}
	t.firm = w.team.isFirm(w.job, t.standing, t.gpus)
	g.minUsage = minUsage(w.job, g.Spec)
	return t
}

// requestedGPUs returns the GPUs of one allocation, with and without those of which it needs only a share.
func requestedGPUs(g *cluster.TaskGroup) (all, whole int64) {
	for _, task := range g.Tasks {
		for _, r := range device.Requests(task) {
			if state.DeviceNamed(r.Name).Type != "gpu" || r.SelectsSlices() {
				continue
			}
			all += int64(r.Count)
			if !r.Shared() {
				whole += int64(r.Count)
			}
		}
	}
	return all, whole
}

// standingAfter returns the standing of the attempt that follows prev. Both may be nil.
func (t *turn) standingAfter(prev *cluster.Allocation) *cluster.Standing {
	var s cluster.Standing
	if prev != nil && prev.Standing != nil {
		s = *prev.Standing
	}
	s.FirstSince = t.since

	if prev != nil && evicted(prev) {
		s.Preempted++
		if lastSave(t.group.Spec, inheritedCheckpoints(t.group, prev), t.in.Now) <= cluster.Time(prev.CreateTime) {
			s.LostAll++
		}
	}
	if s == (cluster.Standing{}) {
		return nil
	}
	return &s
}

// lastSave returns when a group has last saved work from which it can continue, or 0. A stored folder in which nothing
// looks like a checkpoint does not count.
func lastSave(g *cluster.TaskGroup, checkpoints map[string]*cluster.Checkpoint, now cluster.Time) (at cluster.Time) {
	if slices.ContainsFunc(g.Tasks, (*cluster.Task).RunsBatch) {
		return now // it stores its rows as it goes
	}
	for _, c := range checkpoints { // order does not matter
		if c.Path != "" || c.Step > 0 {
			at = max(at, min(c.Time, now))
		}
	}
	return at
}

// take places the group, or makes room for it, or leaves it waiting.
func (t *turn) take() {
	p, r := t.planner, t.round
	p.turn = t
	defer func() { p.turn = nil }()
	r.dropGaps(t.job.Key())
	defer t.applyHolds()()

	if wait := p.checkParallelLimit(); wait.reason != "" && !p.hasStarted { // a sibling has started in this round
		p.wait, t.group.wait = wait, wait
	}
	t.delayMoves()
	p.planAndCount(t.group)
	p.countChildStart()
	p.preemptForUnplaced()
	p.rollPastWaiting(t.group)
	if len(p.claims) > 0 {
		p.setClaims(t.job.Key(), t.in.Eval.Priority, p.claims)
	}
	if len(t.group.Delayed) > 0 {
		r.keepGapsOf(t.job, t.group.Wants)
	}

	if p.result.Queued[t.group.Name] > 0 && t.waits == nil {
		t.waits = t
		r.behind = append(r.behind, t.waiter)
	}
	if failure := p.result.Failed[t.group.Name]; failure != nil {
		t.failed(failure)
		t.lastFailed = t
		t.failedAt = r.changes
	}
}

// siblingFailure returns why an equal item of the same sweep has just found no room, or nil if the turn must search for
// itself. t may be nil.
func (t *turn) siblingFailure() *cluster.AllocMetric {
	if t == nil || t.lastFailed == nil || t.failedAt != t.round.changes {
		return nil
	}
	other := t.lastFailed
	areItems := t.isPlainItem() && other.isPlainItem()
	if !areItems || t.firm != other.firm || !sameNeeds(t.group.Spec, other.group.Spec) {
		return nil
	}
	return t.result.Failed[other.group.Name]
}

// isPlainItem reports whether the turn is for one allocation of a command's run, with no claim or volume, and no
// earlier attempt that still holds resources.
func (t *turn) isPlainItem() bool {
	g := t.group
	isRun := t.job.Finite() && t.job.FromCommand()
	isSingle := g.Spec.Count == 1 && len(g.Wants) == 1
	if !isRun || !isSingle || len(g.Spec.Volumes) > 0 {
		return false
	}
	w := g.Wants[0]
	return t.held[w.Name] == nil && (w.Prev == nil || w.Prev.ClientTerminal())
}

// sameNeeds reports whether two items of a sweep have the same resources, constraints and time limit. The commands
// write everything else that decides where an item fits from one template.
func sameNeeds(a, b *cluster.TaskGroup) bool {
	sameResources := slices.EqualFunc(a.Tasks, b.Tasks, func(x, y *cluster.Task) bool {
		return reflect.DeepEqual(x.Resources, y.Resources)
	})
	return sameResources && a.MaxLifetime() == b.MaxLifetime() && reflect.DeepEqual(a.Constraints, b.Constraints)
}

// placed counts a tentative allocation of the turn.
func (t *turn) placed(a *cluster.Allocation) {
	a.Standing = t.standing
	t.team.add(t.round.holderOf(t.job, a))
}

// guaranteed reports whether the turn's GPUs are within its team's guarantee, so that it may take them from borrowers.
//
// A run that collects does not count its team's runs that it displaces. If its team holds nothing else, it is also
// entitled to the whole stated quota. A run that exceeds a shrunken guarantee would otherwise never start.
func (t *turn) guaranteed() bool {
	team := t.team
	switch {
	case t.gpus == 0:
		return false
	case team.used()+t.gpus <= team.Guaranteed:
		return true
	case t.since == 0:
		return false
	}

	held := team.gpusOf(func(h *holder) bool { return !t.displaces(h) })
	runs := team.gpusOf(func(h *holder) bool { return !t.displaces(h) && h.job.Finite() })
	return held+t.gpus <= team.Guaranteed || (runs == 0 && held+t.gpus <= valueOr(team.Quota, 0))
}

// admitGuaranteed is like guaranteed. A run that has to wait for the borrowers' phase keeps its place in its own team.
func (t *turn) admitGuaranteed() bool {
	if t.guaranteed() {
		return true
	}
	if t.gpus > 1 {
		t.becomeHead()
	}
	return false
}

// setAside stops counting the allocation that w replaces, until the returned function is called. t may be nil.
func (t *turn) setAside(w reconcile.Want) (restore func()) {
	if t == nil || w.Stop == "" {
		return func() {}
	}
	h := t.team.remove(w.Prev.ID)
	return func() {
		if !t.stopping[w.Prev.ID] {
			t.team.add(h)
		}
	}
}

// AwaitsRoom reports whether an allocation must keep running until its replacement has room.
func AwaitsRoom(a *cluster.Allocation) bool {
	waits := a.DesiredTransition.AwaitRoom
	return waits != nil && *waits && !a.Terminal()
}

// delayMoves makes the stop of each replica that awaits room depend on its replacement, as in an update.
func (t *turn) delayMoves() {
	g := t.group
	for i, w := range g.Wants {
		if !w.Moves || w.Prev == nil || !AwaitsRoom(w.Prev) {
			continue
		}
		g.Wants[i].Stop = cluster.ReasonMigrating
		g.Stops = slices.DeleteFunc(g.Stops, func(s reconcile.Stop) bool { return s.Alloc.ID == w.Prev.ID })
	}
}

// awaitsQuota reports whether a claim must wait for the team's stopping allocations, on any node. t may be nil.
func (t *turn) awaitsQuota(c *cluster.Claim) bool {
	return t != nil && t.team.leaving > 0 && t.lacksQuotaNow(c)
}

func (t *turn) lacksQuotaNow(c *cluster.Claim) bool {
	by := new(state.Usage)
	by.Add(state.NewUsage(t.team.Name, c.Resources, t.job.Preemptible()), int64(t.members))
	return t.allowance(t.team.Name).Exceeded(by) != nil
}

// sharesGPUs reports whether the turn asks for shares of GPUs. t may be nil.
func (t *turn) sharesGPUs() bool { return t != nil && t.gpus > t.wholeGPUs*int64(t.members) }

// sharesExhausted is the reason why a share of a GPU waits although the quota has thousandths left.
const sharesExhausted = "nvidia/gpu exhausted (the team's shares already block as many GPUs as it may hold)"

// confineShares keeps the shares of a demand on the GPUs that the team already blocks, if it may block no more.
func (t *turn) confineShares(d *demand) {
	for _, l := range t.limits() {
		if len(l.held) == 0 || int64(len(l.held)) < l.most {
			continue
		}
		var ids []string
		for _, id := range slices.Sorted(maps.Keys(l.held)) {
			_, deviceID, _ := strings.Cut(id, "/")
			ids = append(ids, deviceID)
		}

		d.confined = true
		own := &cluster.Constraint{LTarget: "${device.ids}", Operand: "set_contains_any", RTarget: strings.Join(ids, ",")}
		for i := range d.devices {
			if r := &d.devices[i]; r.Shared() {
				r.Constraints = append(slices.Clip(r.Constraints), own)
			}
		}
		d.assigner = device.NewAssigner(d.devices, d.matcher)
	}
}

// reason returns why the turn's group waits, in a few words.
func (t *turn) reason() string {
	failure := t.result.Failed[t.group.Name]
	hasClaim := slices.ContainsFunc(t.claims, func(c *cluster.Claim) bool { return c.TaskGroup == t.group.Name })
	switch {
	case t.group.wait.reason != "":
		return t.group.wait.text
	case failure == nil && hasClaim:
		return "starts when other work has stopped"
	case failure == nil:
		return "its last attempt is still stopping"
	case beyondQuota(t.reader, t.job, t.group.Spec) != "" || (t.firm && t.gpus > t.team.firmLimit):
		return "larger than the team's quota"
	case len(failure.QuotaExhausted) > 0:
		return "the team's quota is in use"
	case !t.canEverStart():
		return "would not fit even if all runs ended"
	case t.heldBack:
		return "room is kept for an earlier run"
	case t.since != 0:
		return "collecting room"
	case t.gpus > 0 && !t.seesFreeGPU():
		return "no free GPU"
	}

	others := slices.DeleteFunc(slices.Sorted(maps.Keys(failure.DimensionExhausted)), func(what string) bool {
		return what == exhaustedDevices || strings.HasPrefix(what, "gang")
	})
	return "not enough " + cmp.Or(append(others, "free GPUs")...)
}
