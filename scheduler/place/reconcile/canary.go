package reconcile

import (
	"cmp"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Canaries are allocations of a new job version that run alongside the old allocations (see the canary setting in
// Nomad's update block). A canary has the same name as the allocation that it will replace. After promotion, the two
// are treated like any allocations with the same name: the newer version stays and the older one stops.

// desiredCanaries returns how many canaries should run beside the old version. Canaries are used only if the new
// version has not run yet and the update is destructive, meaning that it cannot be applied in place. Gangs never have
// canaries.
func (r *Reconciler) desiredCanaries(g *Group, allocs []*cluster.Allocation) int {
	if g.Spec.Gang != nil {
		return 0
	}
	if r.in.Deployment != nil {
		if s := r.in.Deployment.TaskGroups[g.Name]; s.Unpromoted() {
			return s.DesiredCanaries
		}
		return 0
	}
	if !g.Rolling() || r.in.Job.Type != cluster.JobTypeService || slices.ContainsFunc(allocs, r.Current) {
		return 0
	}
	if slices.ContainsFunc(allocs, func(a *cluster.Allocation) bool {
		i := cluster.IndexOf(a.Name)
		inGroup := i >= 0 && i < g.Spec.Count && a.JobCreateIndex == r.in.Job.CreateIndex
		if !inGroup || a.Canary() {
			return false
		}
		return r.stateOf(a) == running && !r.updatable(g, a)
	}) {
		return g.Spec.Update.Canary
	}
	return 0
}

// servesUntilPromotion reports whether an allocation runs an older version that stays in service until the canaries
// are promoted. If such an allocation fails, its replacement runs the same version.
func (r *Reconciler) servesUntilPromotion(a *cluster.Allocation) bool {
	if !slices.Contains(r.canarying, a.TaskGroup) {
		return false
	}
	return a.JobCreateIndex == r.in.Job.CreateIndex && !r.Current(a) && !a.Canary()
}

// canarySet holds a group's canaries.
type canarySet struct {
	holders []named
	left    map[string]*cluster.Allocation // newest stopped canary awaiting replacement, by name
}

func newCanarySet() *canarySet { return &canarySet{left: map[string]*cluster.Allocation{}} }

// classifyCanary adds the active deployment's canaries to the set. It stops canaries of failed or older deployments.
func (r *Reconciler) classifyCanary(g *Group, t *canarySet, c named) {
	active := r.inActiveDeployment(c.Allocation) && g.Canaries > 0
	switch {
	case c.state == ignored:
	case c.state == leaving:
		if old := t.left[c.Name]; active && (old == nil || old.CreateIndex < c.CreateIndex) {
			t.left[c.Name] = c.Allocation
		}
	case active:
		t.holders = append(t.holders, c)
	default:
		r.drop(g, c, nil)
	}
}

// reconcileCanaries keeps, replaces and adds canaries, as reconcileGroup does for regular allocations.
func (r *Reconciler) reconcileCanaries(g *Group, t *canarySet, others []*cluster.Allocation) {
	holding := map[string]*cluster.Allocation{}
	var offline []named
	for _, h := range sortHolders(g.Spec.Disconnect, t.holders) {
		switch {
		case h.state == disconnected:
			offline = append(offline, h)
		case holding[h.Name] != nil:
			r.drop(g, h, holding[h.Name])
		default:
			holding[h.Name] = h.Allocation
			r.keep(g, h)
		}
	}
	for _, h := range offline {
		r.keepDisconnected(g, h, holding[h.Name] != nil, t.left[h.Name])
		holding[h.Name] = h.Allocation
	}
	if Halted(r.in.Deployment) {
		return
	}
	for name, prev := range t.left {
		if holding[name] != nil {
			continue
		}
		w := Want{Name: name, Prev: prev}
		if prev.StopReason() == cluster.ReasonRescheduled {
			w.rescheduled = r.rescheduleEvent(prev)
		}
		g.Wants = append(g.Wants, w)
		holding[name] = prev
	}
	for _, name := range r.canaryNames(g, g.Canaries-len(holding), holding, others) {
		g.Wants = append(g.Wants, Want{Name: name, Canary: true})
	}
}

// holdGang handles a canary deployment that turns a gang into a regular group. It cancels the planned replacements of
// old gang members. Replacing single members would leave a partial gang. Restarting the whole gang is not possible
// either, because the canaries are using its allocation names.
func (r *Reconciler) holdGang(g *Group) {
	had := len(g.Wants)
	g.Wants = slices.DeleteFunc(g.Wants, func(w Want) bool {
		job := r.JobFor(g, w)
		return job != r.in.Job && job.Group(g.Name).Gang != nil
	})
	g.held = g.held || len(g.Wants) < had
}

// canaryNames returns names for n new canaries. Each canary takes the name of an allocation that it will replace. If
// there are more canaries than such allocations, the rest get unused names.
func (r *Reconciler) canaryNames(
	g *Group, n int, taken map[string]*cluster.Allocation, others []*cluster.Allocation,
) (names []string) {
	old := slices.Clone(g.Destructive)
	slices.SortFunc(old, func(a, b *cluster.Allocation) int {
		return cmp.Compare(cluster.IndexOf(a.Name), cluster.IndexOf(b.Name))
	})
	for _, a := range old {
		if len(names) < n && taken[a.Name] == nil {
			names = append(names, a.Name)
		}
	}
	for i := 0; len(names) < n; i++ {
		name := g.AllocName(r.in.Job.ID, i)
		if taken[name] == nil && (i >= len(others) || others[i] == nil) {
			names = append(names, name)
		}
	}
	return names
}

// JobFor returns the job version to place w with. Until canaries are promoted, a replacement keeps the version of the
// allocation it replaces.
func (r *Reconciler) JobFor(g *Group, w Want) *cluster.Job {
	if g.Canaries == 0 || w.Prev == nil {
		return r.in.Job
	}
	if w.Prev.Canary() || r.Current(w.Prev) || w.Prev.JobCreateIndex != r.in.Job.CreateIndex {
		return r.in.Job
	}
	v := r.cluster.JobVersion(w.Prev.JobKey(), w.Prev.JobVersion)
	if v != nil && v.CreateIndex == r.in.Job.CreateIndex && v.Group(g.Name) != nil {
		return v
	}
	return r.in.Job
}
