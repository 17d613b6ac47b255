package sim

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Intervals between expensive checks, in log entries.
const (
	checkEvery   = 100
	hashEvery    = 400
	archiveEvery = 300 // interval for saving archives, which fault injection later restores
	maxArchives  = 4
)

// oracle records every committed entry, its result and whether it was acknowledged. Servers are checked against it.
type oracle struct {
	w        *world
	facts    []*fact // by index, from 1
	commands int     // distinct requests
	maxAcked uint64  // highest index acknowledged to any client
	requests map[string]*fact
	jobs     map[cluster.JobKey]uint64    // JobModifyIndex according to command results
	hashes   map[uint64][sha256.Size]byte // state hashes by index
	archives []*image
}

// fact is a committed entry and its result on the first server that applied it.
type fact struct {
	entry *entry
	res   state.Result
	acked bool
	void  bool // undone by a restore
}

func newOracle(w *world) *oracle {
	return &oracle{
		w: w, requests: map[string]*fact{}, jobs: map[cluster.JobKey]uint64{}, hashes: map[uint64][sha256.Size]byte{},
	}
}

// appliedEntry is called for every entry that a server applies.
func (t *oracle) appliedEntry(s *server, e *entry, res state.Result) {
	switch have := uint64(len(t.facts)); {
	case e.index <= have:
		f := t.facts[e.index-1]
		if f.entry != e {
			t.w.failf("%s applied a different entry at %d (term %d) than other servers (term %d)",
				s, e.index, e.term, f.entry.term)
			return
		}
		if !reflect.DeepEqual(f.res, res) {
			t.w.failf("%s applies %s at %d and gets %+v; the first server got %+v",
				s, kindName(e.req.cmd), e.index, res, f.res)
			return
		}
	case e.index > have+1:
		t.w.failf("%s applies %d, but no server has applied %d", s, e.index, have+1)
		return
	default:
		t.learn(s, e, res)
	}
	if e.index%hashEvery == 0 || e.restore != nil {
		t.compareHash(s)
	}
}

// learn records an entry the first time any server applies it.
func (t *oracle) learn(s *server, e *entry, res state.Result) {
	f := &fact{entry: e, res: res}
	t.facts = append(t.facts, f)
	switch {
	case e.restore != nil:
		t.restored(s, e)
	case e.req == nil:
	case t.requests[e.req.id] != nil:
		t.w.coverage.Retries++
		if first := t.requests[e.req.id]; !reflect.DeepEqual(first.res, res) {
			t.w.failf("%s was logged at %d and again at %d with different results: %+v, then %+v",
				kindName(e.req.cmd), first.entry.index, e.index, first.res, res)
		}
		if high := s.state.Snapshot().Index(nil); high >= e.index {
			t.w.failf("duplicate %s at %d changed the state, which now has index %d", kindName(e.req.cmd), e.index, high)
		}
	default:
		t.commands++
		t.requests[e.req.id] = f
		e.req.facts = append(e.req.facts, f)
		t.checkResult(s, e.req.cmd, res)
		kind := kindName(e.req.cmd)
		o := t.w.coverage.Kinds[kind]
		if res.Err != nil {
			o.Refused++
		} else {
			o.Done++
		}
		t.w.coverage.Kinds[kind] = o
		t.w.note("%d %s %s", e.index, kind, summary(e.req.cmd, res))
		if t.commands%checkEvery == 0 {
			t.check(s)
		}
		if t.commands%archiveEvery == 0 {
			t.archives = append(t.archives, &image{index: e.index, term: e.term, state: s.state.Snapshot()})
			t.archives = t.archives[max(0, len(t.archives)-maxArchives):]
		}
	}
}

func summary(c state.Command, res state.Result) string {
	if res.Err != nil {
		return "rejected: " + res.Err.Text
	}
	switch c := c.(type) {
	case *state.RegisterNode:
		return c.Node.Name
	case *state.RegisterJob:
		return fmt.Sprintf("%s version %d", c.Job.ID, res.Version)
	case *state.DeregisterJob:
		return fmt.Sprintf("%s purge %t", c.JobID, c.Purge)
	case *state.DispatchJob, *state.LaunchJob:
		return res.JobID
	case *state.ApplyPlans:
		place := 0
		stop := 0
		refused := 0
		stale := 0
		for i, p := range c.Plans {
			place += len(p.Place)
			stop += len(p.Stop)
			refused += len(res.Plans[i].Refused)
			if res.Plans[i].Stale {
				stale++
			}
		}
		return fmt.Sprintf("%d plans, %d placed, %d stopped, %d nodes rejected, %d stale",
			len(c.Plans), place, stop, refused, stale)
	case *state.UpdateAllocs:
		return fmt.Sprintf("%d allocations", len(c.Allocs))
	case *state.UpdateNodeStatus:
		return fmt.Sprint(c.Updates)
	}
	return ""
}

// checkResult checks a command's result against earlier results. In particular, a compare-and-set must succeed if and
// only if it carries the job's latest index.
func (t *oracle) checkResult(s *server, c state.Command, res state.Result) {
	switch c := c.(type) {
	case *state.RegisterJob:
		k := c.Job.Key()
		have := t.jobs[k]
		conflict := res.Err != nil && res.Err.Code == cluster.CodeConflict
		if c.EnforceIndex {
			switch {
			case conflict && have == c.JobModifyIndex:
				t.w.failf("a compare-and-set of job %s at %d was rejected, but the job is at %d: %v",
					k.ID, c.JobModifyIndex, have, res.Err)
			case res.Err == nil && have != c.JobModifyIndex:
				t.w.failf("a compare-and-set of job %s at %d succeeded, but the job was at %d", k.ID, c.JobModifyIndex, have)
			case conflict:
				t.w.coverage.Conflicts++
			case res.Err == nil:
				t.w.coverage.Swaps++
			}
		}
		if res.Err == nil {
			t.jobs[k] = res.JobModifyIndex
		}
	case *state.DeregisterJob:
		k := cluster.JobKey{Namespace: c.Namespace, ID: c.JobID}
		if _, known := t.jobs[k]; known != (res.JobModifyIndex != 0) {
			t.w.failf("deregistering job %s returned %+v; job exists: %t", k.ID, res, known)
		}
		if c.Purge {
			delete(t.jobs, k)
		} else if res.JobModifyIndex != 0 {
			t.jobs[k] = res.JobModifyIndex
		}
	case *state.ApplyPlans:
		for i, p := range c.Plans {
			t.checkPlan(s, p, res.Plans[i])
			if slices.ContainsFunc(p.DeploymentUpdates, failsDeployment) {
				t.readJobs(s) // the failure may have reverted the job
			}
		}
	case *state.StartModelEvaluation:
		if res.Err == nil {
			t.jobs[c.Job.Key()] = res.Index
		}
	case *state.DispatchJob:
		t.spawned(c.Namespace, res)
	case *state.LaunchJob:
		t.spawned(c.Namespace, res)
	case *state.SetAlias, *state.Reap, *state.ScaleJob, *state.UpdateDeployment, *state.UpdateAllocs:
		// a failed deployment may revert its job
		t.readJobs(s)
	}
}

func failsDeployment(u *cluster.DeploymentStatusUpdate) bool {
	return u.Status == cluster.DeploymentFailed
}

// movedBy reports whether an allocation is movable and the plan claims capacity for it on another node.
func movedBy(p *cluster.Plan, a *cluster.Allocation, job *cluster.Job) bool {
	g := job.Group(a.TaskGroup)
	movable := g.Gang == nil && g.Preempt != nil && g.Preempt.Move
	return movable && slices.ContainsFunc(p.Evals, func(e *cluster.Evaluation) bool {
		return e.JobKey() == a.JobKey() && slices.ContainsFunc(e.Claims, func(c *cluster.Claim) bool {
			return c.Name == a.Name && c.NodeID != a.NodeID
		})
	})
}

// checkPlan checks that a plan places and preempts gangs as a whole, and that preemption respects priorities.
func (t *oracle) checkPlan(s *server, p *cluster.Plan, res state.PlanResult) {
	snap := s.state.Snapshot()
	t.checkPlannedJob(snap, p)
	for _, group := range p.Gangs {
		placed := 0
		members := 0
		for _, a := range p.Place {
			if a.TaskGroup == group {
				members++
				if snap.Alloc(nil, a.ID) != nil {
					placed++
				}
			}
		}
		if placed != 0 && placed != members {
			t.w.failf("gang %s of job %s: only %d of %d members were placed", group, p.JobID, placed, members)
		}
		if placed > 0 {
			t.w.coverage.Gangs++
		}
	}
	for _, stop := range p.Stop {
		a := snap.Alloc(nil, stop.AllocID)
		preempts := stop.PreemptedBy != "" && !res.Stale
		if !preempts || a == nil || a.PreemptedByAllocation != stop.PreemptedBy {
			continue
		}
		t.w.coverage.Preempted++
		preemptor := snap.JobVersion(nil, cluster.JobKey{Namespace: p.Namespace, ID: p.JobID}, p.JobVersion)
		victim := snap.JobVersion(nil, a.JobKey(), a.JobVersion)
		bothKnown := preemptor != nil && victim != nil && victim.CreateIndex == a.JobCreateIndex
		if bothKnown && victim.Priority <= preemptor.Priority && movedBy(p, a, victim) {
			t.w.coverage.Moved++
			continue
		}
		if bothKnown && !mayPreempt(snap, preemptor, victim) {
			t.w.failf("job %s of priority %d has preempted %s of priority %d%s%s", preemptor.ID, preemptor.Priority, a.Name,
				victim.Priority, dumpJob(snap, preemptor.Key()), dumpJob(snap, a.JobKey()))
		}
		if victim == nil || victim.CreateIndex != a.JobCreateIndex || victim.Group(a.TaskGroup).Gang == nil {
			continue
		}
		for _, m := range snap.AllocsByJob(nil, a.JobKey()) {
			sameGang := m.TaskGroup == a.TaskGroup && m.JobVersion == a.JobVersion && m.JobCreateIndex == a.JobCreateIndex
			if sameGang && !m.Terminal() {
				t.w.failf("gang member %s was preempted, but %s was not%s", a.Name, m.Name, dumpJob(snap, a.JobKey()))
			}
		}
	}
}

// spawned records the child job in a result, if any.
func (t *oracle) spawned(namespace string, res state.Result) {
	if res.JobID != "" {
		t.jobs[cluster.JobKey{Namespace: namespace, ID: res.JobID}] = res.JobModifyIndex
	}
}

// readJobs reloads the job indexes after a command that can change jobs without listing them in its result.
func (t *oracle) readJobs(s *server) { t.jobs = jobIndexes(s) }

func jobIndexes(s *server) map[cluster.JobKey]uint64 {
	jobs := map[cluster.JobKey]uint64{}
	for _, j := range s.state.Snapshot().Jobs(nil, "*", "") {
		jobs[j.Key()] = j.JobModifyIndex
	}
	return jobs
}

// restored marks the entries committed after the restored archive as undone.
func (t *oracle) restored(s *server, e *entry) {
	t.w.note("%d the state at %d is restored", e.index, e.restore.index)
	for _, f := range t.facts[e.restore.index:e.index] {
		if f.entry.req != nil {
			f.void = true
			if t.requests[f.entry.req.id] == f {
				delete(t.requests, f.entry.req.id)
			}
		}
	}
	t.archives = slices.DeleteFunc(t.archives, func(i *image) bool { return i.index > e.restore.index })
	t.readJobs(s)
	t.check(s)
}

// acknowledged is called for every response that reaches a client. The response must match a result in the log. Its
// index must exceed every index acknowledged before the request was made.
func (t *oracle) acknowledged(r *request, res state.Result) {
	for _, f := range r.facts {
		if !reflect.DeepEqual(f.res, res) {
			continue
		}
		if res.Index <= r.floor {
			t.w.failf("%s returned index %d, but %d was acknowledged before it was sent", kindName(r.cmd), res.Index, r.floor)
		}
		f.acked = true
		t.maxAcked = max(t.maxAcked, res.Index)
		return
	}
	t.w.failf("%s returned %+v, which matches no log entry", kindName(r.cmd), res)
}

// loaded checks that a state restored from a snapshot has the same hash as the original.
func (t *oracle) loaded(s *server) {
	if s.image.hash == nil {
		h := s.image.state.Hash()
		s.image.hash = &h
	}
	if got, want := s.state.Snapshot().Hash(), *s.image.hash; got != want {
		t.w.failf("%s: the state restored from the snapshot at %d hashes to %x, want %x", s, s.image.index, got, want)
	}
	t.w.coverage.Hashes++
}

// compareHash compares the state of s with that of the first server to reach the same index.
func (t *oracle) compareHash(s *server) {
	got, sums := shortHash(s.state.Snapshot(), s.sums)
	s.sums = sums
	want, known := t.hashes[s.applied]
	if !known {
		t.hashes[s.applied] = got
		return
	}
	t.w.coverage.Hashes++
	if got != want {
		t.w.failf("%s: the state at %d hashes to %x, but the first server got %x", s, s.applied, got, want)
	}
}

func (t *oracle) check(s *server) {
	t.w.coverage.Checks++
	if err := s.state.Snapshot().Check(); err != nil {
		t.w.failf("%s at %d: %w", s, s.applied, err)
	}
}

// recordSums caches record hashes. The key includes the table because a record can be in two tables.
type recordSums map[tableRecord][sha256.Size]byte

type tableRecord struct {
	table  *state.Table
	record any
}

// shortHash hashes all records except the stored command results, which are too numerous. Records are immutable, so
// it reuses their cached hashes. It also returns the updated cache.
func shortHash(snap *state.Snapshot, sums recordSums) (_ [sha256.Size]byte, now recordSums) {
	all := sha256.New()
	now = make(recordSums, len(sums))
	var b []byte
	err := snap.Records(func(t *state.Table, key string, record any) error {
		if t.Name == state.TableResults {
			return nil
		}
		at := tableRecord{t, record}
		sum, known := sums[at]
		if !known || t.Name == state.TableIndex { // index entries are not records and cannot be cached
			b = cluster.AppendStored(append(b[:0], key...), record)
			sum = sha256.Sum256(b)
		}
		now[at] = sum
		all.Write(sum[:])
		return nil
	})
	if err != nil {
		panic(err) // the function above never fails
	}
	return [sha256.Size]byte(all.Sum(nil)), now
}

// finalChecks runs after all work has drained. All servers must have identical states that contain every acknowledged
// result.
func (w *world) finalChecks() error {
	t := w.oracle
	first := w.servers[0]
	want := first.state.Snapshot().Hash()
	for _, s := range w.servers {
		if s.applied != first.applied {
			return fmt.Errorf("%s has applied index %d, but %s has applied %d", s, s.applied, first, first.applied)
		}
		if got := s.state.Snapshot().Hash(); got != want {
			return fmt.Errorf("the state at %d hashes to %x on %s, to %x on %s", s.applied, got, s, want, first)
		}
		w.coverage.Hashes++
		if err := s.state.Snapshot().Check(); err != nil {
			return fmt.Errorf("%s at the end: %w", s, err)
		}
		w.coverage.Checks++
	}
	w.note("all states hash to %x", want)
	if got := jobIndexes(first); !maps.Equal(got, t.jobs) {
		return fmt.Errorf("job indexes are %v, but command results imply %v", got, t.jobs)
	}
	kept := map[string][]byte{}
	err := first.state.Snapshot().Records(func(tab *state.Table, _ string, record any) error {
		if tab.Name != state.TableResults {
			return nil
		}
		var r struct {
			RequestID string
			Result    state.Result
		}
		if err := cluster.Unmarshal(cluster.Marshal(record), &r); err != nil {
			return err
		}
		kept[r.RequestID] = cluster.Marshal(&r.Result)
		return nil
	})
	if err != nil {
		return err
	}
	for _, id := range slices.Sorted(maps.Keys(t.requests)) {
		f := t.requests[id]
		if got, ok := kept[id]; !ok || !bytes.Equal(got, cluster.Marshal(&f.res)) {
			return fmt.Errorf("%s at %d (acknowledged: %t): stored result is missing or differs from %+v",
				kindName(f.entry.req.cmd), f.entry.index, f.acked, f.res)
		}
	}
	for _, f := range t.facts {
		if f.acked && !f.void && t.requests[f.entry.req.id] == nil {
			return fmt.Errorf("%s at %d was acknowledged and is lost", kindName(f.entry.req.cmd), f.entry.index)
		}
	}
	return nil
}
