package scheduler

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/cron"
)

// Metrics provides recent measurements of allocations and models. They are best effort and kept for a limited time.
type Metrics interface {
	// Mean returns the average over the last window, or false if the window has no samples. Values from several
	// sources, such as gateways, are summed. For MetricQueueTime, the maximum is used instead.
	Mean(of, metric string, window time.Duration) (float64, bool)
	// Latest returns the most recent sample that is no older than age, summed over all sources.
	Latest(of, metric string, age time.Duration) (float64, bool)
	// Total returns the number of events in the given interval, computed from a per-second rate and summed over all
	// sources. Use interval lengths that are multiples of 5 s, so that consecutive intervals neither skip nor repeat a
	// sample.
	Total(of, metric string, from time.Time, over time.Duration) float64
	// Waits returns a channel that is signaled when a request starts waiting for a model with no replicas.
	Waits() <-chan struct{}
}

const (
	scaleEvery     = 2 * time.Second  // interval between policy evaluations
	heldAge        = 5 * time.Second  // maximum age of a report of waiting requests
	idleWindow     = time.Minute      // idle time required before scaling to zero
	retryScale     = 30 * time.Second // backoff after a rejected count change
	maxReasonBytes = 512              // far below the size limit of scaling events

	// placedWithin is how soon the policies are evaluated again after a group is scaled up from zero. The delay leaves
	// the scheduler time to plan the group's allocations.
	placedWithin = 100 * time.Millisecond
)

// autoscaler holds the leader's in-memory state for all scaling policies.
type autoscaler struct {
	*Scheduler
	started cluster.Time
	groups  map[string]*policyState // by policy ID
}

// policyState is the autoscaler's state for one policy.
type policyState struct {
	history   []recommendation // within the stabilization window, oldest first
	missing   cluster.Time     // when a metric went missing, or 0
	reported  bool             // the missing metric was recorded as an event
	rejection string           // why the last change was rejected
	retry     cluster.Time     // earliest time of the next attempt
	used      cluster.Time     // when the group last had requests

	// freedAt is when idle groups were last scaled to zero to make room for this group. It is reset to 0 once this
	// group stops waiting for capacity.
	freedAt cluster.Time
}

type recommendation struct {
	at    cluster.Time
	count int
}

// autoscale adjusts group counts according to their scaling policies until ctx is done.
func (s *Scheduler) autoscale(ctx context.Context) error {
	a := &autoscaler{Scheduler: s, started: now(), groups: map[string]*policyState{}}
	s.scalings.Store(&map[string]*cluster.ScalingStatus{})
	defer s.scalings.Store(nil)
	defer s.metrics.scaling.Reset()
	if s.measured == nil {
		<-ctx.Done()
		return ctx.Err()
	}
	every := time.NewTicker(scaleEvery)
	defer every.Stop()
	var soon <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-every.C:
		case <-s.measured.Waits(): // a request is waiting for a replica
		case <-soon:
		}
		soon = nil
		if a.evaluate(ctx, s.store.State().Snapshot(), now()) {
			soon = time.After(placedWithin)
		}
	}
}

// ScalingStatus returns the result of a policy's last evaluation, or nil if it was not evaluated. It fails with
// CodeNoLeader if this server is not running the scheduler.
func (s *Scheduler) ScalingStatus(id string) (*cluster.ScalingStatus, error) {
	all := s.scalings.Load()
	if all == nil {
		return nil, cluster.Errorf(cluster.CodeNoLeader, "this server is not running the scheduler")
	}
	return (*all)[id], nil
}

// evaluate applies every enabled policy once. It reports whether any group was scaled up from zero.
func (a *autoscaler) evaluate(ctx context.Context, snap *state.Snapshot, now cluster.Time) (woke bool) {
	all := map[string]*cluster.ScalingStatus{}
	states := map[string]int{}
	var crowd contenders
	for _, j := range snap.ScaledJobs(nil) {
		for _, g := range j.TaskGroups {
			if g.Scaling == nil || len(g.Scaling.Checks) == 0 || !g.Scaling.Enabled {
				continue
			}
			id := cluster.ScalingPolicyID(j.Key(), g.Name)
			m := a.groups[id]
			if m == nil {
				m = &policyState{}
				a.groups[id] = m
			}
			a.panics.Do("autoscaling", j.Key(), func() {
				o := a.gather(snap, j, g, now)
				if m.used == 0 || !o.idle {
					m.used = now
				}
				crowd.classify(&scaledGroup{j, g, max(m.used, o.changed), m}, &o)
				d := a.act(ctx, j, g, m, decide(m, o), now)
				woke = woke || o.count == 0 && d.count > 0
				all[id] = &cluster.ScalingStatus{State: d.state, Reason: d.reason, Check: d.check, Count: d.count}
				states[d.state]++
			})
		}
	}
	for id := range a.groups {
		if all[id] == nil {
			delete(a.groups, id)
		}
	}
	a.scalings.Store(&all)
	for _, label := range []string{
		cluster.ScalingSteady, cluster.ScalingChanged, cluster.ScalingHeld, cluster.ScalingMissing,
	} {
		a.metrics.scaling.WithLabelValues(label).Set(float64(states[label]))
	}
	a.panics.Do("autoscaling", nil, func() { a.displace(ctx, snap, crowd, now) })
	return woke
}

// observation is the input to a scaling decision.
type observation struct {
	policy    *cluster.ScalingPolicy
	count     int
	running   int // number of running allocations
	now       cluster.Time
	started   cluster.Time // when this server became leader and began recording history
	changed   cluster.Time // when the count last changed for any reason, or 0 if unknown
	grew      bool         // the last count change was an increase
	deploying bool
	held      float64 // requests waiting for a replica
	busy      bool    // requests are in flight, or the metric is missing
	idle      bool    // the group serves a model that had no requests for minIdleTime
	values    []checkValue
}

// checkValue is the current value of one check.
type checkValue struct {
	sum       float64 // sum over the allocations that reported; for MetricHeld, the group's total
	reporting int     // number of allocations that reported
	active    bool    // the check is a schedule that is in effect
}

// decision is the count chosen for a group and the reason for it.
type decision struct {
	count  int
	state  string
	check  string // the check that determined the count
	reason string
}

// gather collects the measurements that a group's checks need.
func (a *autoscaler) gather(
	snap *state.Snapshot, j *cluster.Job, g *cluster.TaskGroup, now cluster.Time,
) observation {
	o := observation{policy: g.Scaling, count: g.Count, now: now, started: a.started}
	if d := snap.LatestDeployment(nil, j.Key()); d != nil && d.Active() && d.JobCreateIndex == j.CreateIndex {
		o.deploying = true
	}
	if h := snap.Scaling(nil, j.Key()); h != nil && h.Groups[g.Name] != nil {
		for _, e := range h.Groups[g.Name].Events { // newest first
			if e.Count != nil && *e.Count != e.PreviousCount {
				o.changed = cluster.Time(e.Time)
				o.grew = *e.Count > e.PreviousCount
				break
			}
		}
	}
	var running []string
	for _, alloc := range snap.AllocsByJob(nil, j.Key()) {
		if alloc.TaskGroup == g.Name && alloc.ClientStatus == cluster.AllocClientRunning && !alloc.ServerTerminal() {
			running = append(running, alloc.ID)
		}
	}
	o.running = len(running)
	heldKnown := false
	serves := false
	for _, t := range g.Tasks {
		if t.Serves() {
			held, known := a.measured.Latest(t.Model.Name, cluster.MetricHeld, heldAge)
			o.held += held
			heldKnown = heldKnown || known
			serves = true
		}
	}
	usedWithin := func(within time.Duration) bool {
		return slices.ContainsFunc(running, func(id string) bool {
			n, known := a.measured.Mean(id, cluster.MetricInFlight, within)
			return !known || n > 0
		})
	}
	if serves {
		o.busy, o.idle = usedWithin(min(idleWindow, g.Scaling.Window)), heldKnown && o.held == 0 && !usedWithin(minIdleTime)
	}
	for _, c := range g.Scaling.Checks {
		var v checkValue
		switch {
		case c.Query == "":
			v.active = scheduleActive(c, now)
		case c.Query == cluster.MetricHeld && heldKnown:
			v.sum = o.held
			v.reporting = max(g.Count, 1)
		case c.Query == cluster.MetricHeld:
		default:
			for _, id := range running {
				if x, ok := a.measured.Mean(id, c.Query, c.Window); ok {
					v.sum += x
					v.reporting++
				}
			}
		}
		o.values = append(o.values, v)
	}
	return o
}

// scheduleActive reports whether the schedule check c is in effect at the given time.
func scheduleActive(c *cluster.ScalingCheck, now cluster.Time) bool {
	s, err := cron.Parse(c.TimeZone, c.Start)
	if err != nil {
		return false // jobspec rejects invalid schedules
	}
	started := s.Next(now.Std().Add(-c.Duration))
	return !started.IsZero() && !started.After(now.Std())
}

// decide returns the next count of a group. If there are several checks, the highest count wins.
//
// Scaling up is immediate. Scaling down is restricted:
//   - The count never drops below the highest count recommended during the stabilization window, a recent period whose
//     length the policy sets.
//   - A new leader has no past recommendations, so it first waits one full window.
//   - A group never scales down while a metric is missing.
//   - A group never scales to zero while it has requests.
func decide(m *policyState, o observation) decision {
	d := o.evaluateChecks()
	want := o.limit(&d)
	stable := m.stabilize(want, o)
	delay := o.delay(want, stable)

	switch {
	case want != o.count && delay == "":
		if want < o.count {
			want = stable
		}
		return decision{want, cluster.ScalingChanged, d.check, d.reason}
	case d.noData != nil:
		reason := fmt.Sprintf("check %s: no data for %s in the last %s", d.noData.Name, d.noData.Query, d.noData.Window)
		return decision{o.count, cluster.ScalingMissing, "", reason}
	case delay != "":
		reason := fmt.Sprintf("%s; scaling to %d is delayed until %s", d.reason, want, delay)
		return decision{o.count, cluster.ScalingHeld, d.check, reason}
	case d.notRunning != nil:
		reason := fmt.Sprintf("check %s: none of %d allocations is running yet", d.notRunning.Name, o.count)
		return decision{o.count, cluster.ScalingHeld, "", reason}
	}
	return decision{o.count, cluster.ScalingSteady, d.check, d.reason}
}

// checkResults holds what a policy's checks ask for.
type checkResults struct {
	count         int // the highest recommendation; -1 if there is none
	check, reason string
	// A check that has no value although allocations run, and one that has none because none runs. Either may be nil.
	noData, notRunning *cluster.ScalingCheck
}

// raise records a recommendation, unless an earlier one is as high.
func (r *checkResults) raise(count int, check, format string, args ...any) {
	if count > r.count {
		r.count = count
		r.check = check
		r.reason = fmt.Sprintf(format, args...)
	}
}

func (o *observation) evaluateChecks() checkResults {
	r := checkResults{count: -1}
	for i, c := range o.policy.Checks {
		v := o.values[i]
		if c.Query == "" {
			if v.active {
				r.raise(c.Count, c.Name, "check %s: the schedule requires a count of %d", c.Name, c.Count)
			}
			continue
		}

		target := float64(c.Target) / 1000
		switch {
		case c.Query == cluster.MetricHeld && v.reporting > 0:
			r.raise(recommend(c, o.count, v), c.Name,
				"check %s: %.4g requests are waiting for a replica, target %.4g per allocation", c.Name, v.sum, target)
		case o.count == 0:
			continue // no allocations, so no metrics
		case v.reporting > 0:
			r.raise(recommend(c, o.count, v), c.Name, "check %s: %s is %.4g per allocation, target %.4g",
				c.Name, c.Query, v.sum/float64(v.reporting), target)
		case o.running == 0 && c.Query != cluster.MetricHeld:
			r.notRunning = c
		default:
			r.noData = c
		}
	}
	if o.held > 0 && o.count == 0 {
		r.raise(1, "", "requests are waiting for a replica")
	}
	return r
}

// limit returns the count that the checks ask for, within the policy's range. It keeps the allocations that have
// requests or no metrics, and updates the reason.
func (o *observation) limit(r *checkResults) int {
	want := min(max(r.count, int(o.policy.Min)), int(o.policy.Max))
	if r.count < 0 && max(o.count, int(o.policy.Min)) == 0 {
		r.reason = "no demand"
	}
	hasRequests := o.busy || o.held > 0
	if want == 0 && o.count > 0 && hasRequests {
		want = 1
		r.reason = "keeping the last allocation while requests are in flight or waiting"
	}
	if r.noData != nil || r.notRunning != nil {
		want = max(want, o.count)
	}
	return want
}

// stabilize records a recommendation, and returns the highest one of the stabilization window.
func (m *policyState) stabilize(want int, o observation) (highest int) {
	from := o.now.Add(-o.policy.Window)
	for len(m.history) > 0 && m.history[0].at < from {
		m.history = m.history[1:]
	}
	if n := len(m.history); n > 0 && m.history[n-1].count == want {
		m.history = m.history[:n-1] // if the count repeats, keep only its latest entry
	}
	m.history = append(m.history, recommendation{o.now, want})

	for _, r := range m.history {
		highest = max(highest, r.count)
	}
	return highest
}

// delay returns the event that a change to the wanted count must wait for, or "" if there is none.
func (o *observation) delay(want, stable int) string {
	cooldown := o.policy.Cooldown
	if o.grew && o.policy.CooldownUp > 0 {
		cooldown = o.policy.CooldownUp
	}
	changedWithin := func(d time.Duration) bool { return o.changed != 0 && o.now < o.changed.Add(d) }
	wakes := o.count == 0 && o.held > 0

	switch {
	case want == o.count:
		return ""
	case changedWithin(cooldown) && !wakes:
		return "the cooldown ends"
	case o.deploying:
		return "the current deployment finishes"
	case want > o.count:
		return ""
	case o.now < o.started.Add(o.policy.Window):
		return "the new leader has observed a full stabilization window"
	case stable >= o.count || changedWithin(o.policy.Window):
		return "the stabilization window ends"
	}
	return ""
}

// recommend returns the count that brings a check's metric to its target.
//
// An allocation may have no metrics because it is unplaced, has just started or is unreachable. The missing values must
// not cause a change. The test for scaling up therefore assumes that they are 0, and the test for scaling down assumes
// that they equal the target.
func recommend(c *cluster.ScalingCheck, count int, v checkValue) int {
	target := float64(c.Target) / 1000
	slack := float64(c.Tolerance) / 1000
	silent := float64(max(count-v.reporting, 0))
	all := (float64(v.reporting) + silent) * target
	n := count
	switch upper := v.sum + silent*target; {
	case v.sum > all*(1+slack), count == 0:
		n = ceilCount(v.sum / target)
	case upper < all*(1-slack):
		n = ceilCount(upper / target)
	}
	if c.MaxUp > 0 {
		n = min(n, count+c.MaxUp)
	}
	if c.MaxDown > 0 {
		n = max(n, count-c.MaxDown)
	}
	return max(n, 0)
}

// ceilCount rounds x up, ignoring floating-point error.
func ceilCount(x float64) int { return int(math.Ceil(min(x-1e-9, math.MaxInt32))) }

// act applies a decision and returns the decision that actually took effect. It also records a single error event when
// a metric has been missing for longer than missingGrace allows.
func (a *autoscaler) act(
	ctx context.Context, j *cluster.Job, g *cluster.TaskGroup, m *policyState, d decision, now cluster.Time,
) decision {
	cmd := &state.ScaleJob{
		Namespace: j.Namespace, JobID: j.ID, Group: g.Name, Message: truncateReason(d.reason),
		JobModifyIndex: j.JobModifyIndex,
	}
	if d.state != cluster.ScalingMissing {
		m.missing = 0
		m.reported = false
	} else if m.missing == 0 {
		m.missing = now
	}
	switch {
	case d.state == cluster.ScalingChanged && now < m.retry:
		return decision{
			g.Count, cluster.ScalingHeld, d.check,
			fmt.Sprintf("%s; the change to %d was rejected: %s", d.reason, d.count, m.rejection),
		}
	case d.state == cluster.ScalingChanged:
		count := int64(d.count)
		cmd.Count = &count
		cmd.EvalID = uuid.NewString()
		meta, _ := json.Marshal(map[string]string{"rxvision.check": d.check}) // cannot fail for strings
		cmd.Meta = meta
	case d.state == cluster.ScalingMissing && !m.reported && now >= max(m.retry, m.missing.Add(missingGrace(g.Scaling))):
		cmd.Error = true
	default:
		return d
	}
	log := a.log.With("job", j.ID, "namespace", j.Namespace, "group", g.Name)
	_, err := a.store.Apply(ctx, cmd)
	switch {
	case err == nil:
		log.Info("scaling", "from", g.Count, "to", d.count, "state", d.state, "reason", d.reason)
		m.reported = cmd.Error
		m.retry = 0
	case ctx.Err() == nil && cluster.CodeOf(err) != cluster.CodeConflict: // conflict: the job has just changed
		log.Warn("failed to change the group's count; will retry",
			"count", d.count, "reason", d.reason, "in", retryScale, "error", err)
		m.rejection, m.retry = err.Error(), now.Add(retryScale)
		if cmd.Count != nil {
			return decision{
				g.Count, cluster.ScalingHeld, d.check,
				fmt.Sprintf("%s; the change to %d was rejected: %v", d.reason, d.count, err),
			}
		}
	}
	return d
}

// truncateReason shortens reason to at most maxReasonBytes.
func truncateReason(reason string) string {
	if len(reason) > maxReasonBytes {
		return strings.ToValidUTF8(reason[:maxReasonBytes], "")
	}
	return reason
}

// missingGrace returns how long a metric may be missing before an event is recorded. New allocations need this time
// to start reporting.
func missingGrace(p *cluster.ScalingPolicy) (d time.Duration) {
	for _, c := range p.Checks {
		d = max(d, c.Window)
	}
	return d
}
