package sim

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/scheduler"
)

// Limits of a random day.
const (
	busyTime       = 4 * labHour    // in which runs arrive and failures begin
	maxModelWait   = 3 * labMinute  // while nothing is stopping
	maxStall       = 30 * labMinute // in which runs wait, and none runs; it covers the delay after a lost node
	maxPreemptions = 15             // of one item
)

// A randomDay checks the promises of the fair-share policy. It reads only records, and calls none of the policy's code.
type randomDay struct {
	*lab
	quotas, caps map[string]int // by team; missing if there is none
	modelWaits   map[*labModel]int64
	unclaimed    int // GPUs that are in no quota
	stalled      int64
}

func TestFairSharePromises(t *testing.T) {
	t.Parallel()
	first := firstSeed(t)
	for seed := first; seed < first+rxtest.ByTier[uint64](2, 5, 500); seed++ {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			d := newRandomDay(t, seed)
			for d.now < busyTime+2*labHour || len(d.items) > 0 {
				must(t, d.runUntil(t.Context(), d.now+labTick))
				snap := d.state.Snapshot()
				for _, check := range []func(*state.Snapshot) error{d.checkModels, d.checkLimits, d.checkProgress} {
					if err := check(snap); err != nil {
						t.Fatalf("after %d s, with quotas %v and caps %v: %v", d.now, d.quotas, d.caps, err)
					}
				}
				if d.now%labHour == 0 {
					must(t, snap.Check())
				}
			}
			checkRest(t, d.lab)
		})
	}
}

// checkRest checks that the scheduler stops writing plans once nothing happens.
func checkRest(t *testing.T, l *lab) {
	t.Helper()
	must(t, l.runUntil(t.Context(), l.now+10*labMinute))
	before := l.report.Plans
	must(t, l.runUntil(t.Context(), l.now+20*labMinute))
	if plans := l.report.Plans - before; plans > 0 {
		t.Errorf("got %d plans in a cluster at rest, want none", plans)
	}
	must(t, l.state.Snapshot().Check())
}

func newRandomDay(t *testing.T, seed uint64) *randomDay {
	l, err := newLab(seed, true, 4, 4, 4, 2)
	must(t, err)
	d := &randomDay{
		lab: l, quotas: map[string]int{}, caps: map[string]int{},
		modelWaits: map[*labModel]int64{}, unclaimed: 4 + 4 + 4 + 2,
	}
	l.planned = d.checkVictims

	teams := []string{"red", "green", "blue"}
	for _, team := range teams {
		d.addRandomTeam(t, team)
	}
	for _, team := range teams {
		for range 3 + d.rnd.IntN(12) {
			r := d.randomRun(team)
			d.at(d.rnd.Int64N(busyTime), func(ctx context.Context) error { return d.submit(ctx, r) })
		}
	}
	for range 8 {
		d.addFailure(d.rnd.Int64N(busyTime))
	}
	return d
}

// addRandomTeam adds a team whose model needs up to two replicas while the day is busy, and then none.
func (d *randomDay) addRandomTeam(t *testing.T, team string) {
	var quota *int64
	if d.rnd.IntN(4) > 0 {
		d.quotas[team] = 2 + d.rnd.IntN(8)
		d.unclaimed -= d.quotas[team]
		quota = new(int64(d.quotas[team]))
	}
	must(t, d.addTeam(t.Context(), team, quota))
	if quota != nil && d.rnd.IntN(3) == 0 {
		d.caps[team] = d.quotas[team] + d.rnd.IntN(3)
		n := cluster.Clone(d.state.Snapshot().Namespace(nil, team))
		n.Meta[cluster.MetaMaxGPUs] = strconv.Itoa(d.caps[team])
		must(t, d.applyAll(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{n}}))
	}

	replicas := 1
	scale := func(at int64, to int) {
		d.at(at, func(context.Context) error {
			replicas = to
			return nil
		})
	}
	for range 5 {
		scale(d.rnd.Int64N(busyTime), d.rnd.IntN(3))
	}
	scale(busyTime+labHour, 0)
	gpus := []float64{0.5, 1, 1}[d.rnd.IntN(3)]
	must(t, d.deploy(t.Context(), team, apitype.Resources{GPUs: &gpus}, func() int { return replicas }))
}

// randomRun returns a run that its team's limits allow.
func (d *randomDay) randomRun(team string) *labRun {
	r := &labRun{
		team: team, person: fmt.Sprint(team, d.rnd.IntN(3)), resumes: d.rnd.IntN(3) > 0,
		gpus: []float64{0.25, 0.5, 1, 1, 1, 2, 4}[d.rnd.IntN(7)], members: 1,
		options: apitype.JobOptions{Priority: []int{10, 30, 50, 50}[d.rnd.IntN(4)], NoBorrow: d.rnd.IntN(5) == 0},
	}
	items := 1
	if r.gpus > 1 {
		r.members += d.rnd.IntN(2)
	} else if d.rnd.IntN(3) == 0 {
		items += d.rnd.IntN(10)
	}
	for range items {
		r.lengths = append(r.lengths, labMinute+d.rnd.Int64N(90*labMinute))
	}

	limit, isLimited := d.caps[team]
	if r.options.NoBorrow {
		limit, isLimited = cmp.Or(d.quotas[team], d.unclaimed), true
	}
	if isLimited && r.size() > float64(limit) {
		return d.randomRun(team)
	}
	return r
}

// addFailure schedules a lost node, a drain, a crash of a replica or a change of leader.
func (d *randomDay) addFailure(at int64) {
	lasts := labMinute + d.rnd.Int64N(labHour)
	switch d.rnd.IntN(4) {
	case 0:
		d.loseNode(at, lasts)
	case 1:
		id := d.nodes[d.rnd.IntN(len(d.nodes))].ID
		d.applyAt(at, &state.UpdateDrain{NodeID: id, Strategy: &cluster.DrainStrategy{Deadline: 20 * time.Minute}})
		d.applyAt(at+lasts, &state.UpdateDrain{NodeID: id, MarkEligible: true})
	case 2:
		m := d.models[d.rnd.IntN(len(d.models))]
		d.at(at, func(context.Context) error {
			snap := d.state.Snapshot()
			ready := m.replicas(d.holding(snap))
			if len(ready) == 0 {
				return nil
			}
			return d.sendUpdates([]*cluster.Allocation{d.update(snap, ready[0], cluster.AllocClientFailed)})
		})
	default:
		d.at(at, func(context.Context) error {
			d.steps = scheduler.NewSteps(scheduler.Retention{}, d.newID)
			return nil
		})
	}
}

// checkVictims checks that no model is preempted, and that a run with --no-borrow yields only to its own team.
func (d *randomDay) checkVictims(cmd *state.ApplyPlans) error {
	snap := d.state.Snapshot()
	for _, p := range cmd.Plans {
		for _, stop := range p.Stop {
			if stop.PreemptedBy == "" {
				continue
			}
			victim := snap.Job(nil, snap.Alloc(nil, stop.AllocID).JobKey())
			isProtected := victim.Namespace != p.Namespace && !victim.Preemptible()
			if victim.Type == cluster.JobTypeService || isProtected {
				return fmt.Errorf("%s of team %s has preempted %v", p.JobID, p.Namespace, victim.Key())
			}
		}
	}
	return nil
}

// gpusOf counts the GPUs of which a team holds any share.
func gpusOf(team string, allocs []*cluster.Allocation) int {
	held := map[string]bool{}
	for _, a := range allocs {
		if a.Namespace == team && !a.Terminal() {
			a.AllocatedResources.Devices(func(id string) bool {
				held[id] = true
				return true
			})
		}
	}
	return len(held)
}

// checkLimits checks the hard caps.
func (d *randomDay) checkLimits(snap *state.Snapshot) error {
	for team, limit := range d.caps {
		if held := gpusOf(team, d.holding(snap)); held > limit {
			return fmt.Errorf("team %s holds %d GPUs, above its cap", team, held)
		}
	}
	return nil
}

// checkModels checks that no model waits while a run that it may preempt holds a whole GPU.
func (d *randomDay) checkModels(snap *state.Snapshot) error {
	allocs := d.holding(snap)
	for _, m := range d.models {
		victim := slices.IndexFunc(allocs, func(a *cluster.Allocation) bool { return d.mayPreempt(snap, m, a, allocs) })
		if victim < 0 || !lacksPlacement(snap, m) {
			d.modelWaits[m] = 0
			continue
		}
		if !slices.ContainsFunc(allocs, (*cluster.Allocation).ServerTerminal) {
			d.modelWaits[m] += labTick
		}
		if d.modelWaits[m] > maxModelWait {
			return fmt.Errorf("%s waits while %v holds a GPU%s", m.key.ID, allocs[victim].JobKey(), dumpJob(snap, m.key))
		}
	}
	return nil
}

// lacksPlacement reports whether a model has too few allocations, other than during the delay after a crash.
func lacksPlacement(snap *state.Snapshot, m *labModel) bool {
	missing := snap.Job(nil, m.key).TaskGroups[0].Count
	for _, a := range snap.AllocsByJob(nil, m.key) {
		retry := snap.Eval(nil, a.FollowupEvalID)
		isDelayed := retry != nil && !retry.Terminal()
		if !a.Terminal() || isDelayed {
			missing--
		}
	}
	return missing > 0
}

// mayPreempt reports whether a model is certainly entitled to the GPU of allocation a.
func (d *randomDay) mayPreempt(
	snap *state.Snapshot, m *labModel, a *cluster.Allocation, all []*cluster.Allocation,
) bool {
	runsOnWholeGPU := a.Serving == nil && !a.Terminal() && state.MilliGPUs(a.AllocatedResources) >= cluster.WholeMilli
	if !runsOnWholeGPU || !snap.Node(nil, a.NodeID).Ready() {
		return false
	}
	team := m.key.Namespace
	if a.Namespace == team {
		return true
	}
	quota, hasQuota := d.quotas[a.Namespace]
	borrows := hasQuota && gpusOf(a.Namespace, all) > quota && snap.Job(nil, a.JobKey()).Preemptible()
	return borrows && gpusOf(team, all) < d.quotas[team]
}

// checkProgress checks that preemptions do not loop, and that the cluster works until every run has finished.
func (d *randomDay) checkProgress(snap *state.Snapshot) error {
	d.stalled += labTick
	if len(d.items) == 0 || d.now < busyTime+labHour {
		d.stalled = 0
	}
	for _, i := range d.items {
		if i.attempt != nil {
			d.stalled = 0
		}
		if i.preempted > maxPreemptions {
			return fmt.Errorf("%+v was preempted %d times%s", *i.labRun, i.preempted, dumpJob(snap, i.key()))
		}
	}
	if d.stalled > maxStall || d.now > weekLength {
		return fmt.Errorf("%+v starves%s", *d.items[0].labRun, dumpJob(snap, d.items[0].key()))
	}
	return nil
}
