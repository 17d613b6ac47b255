package scheduler

import (
	"cmp"
	"container/heap"
	"context"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// queue orders the open evaluations. Each evaluation is either waiting (delayed until a given time), blocked (until
// capacity frees up) or ready. Ready evaluations are dequeued by priority, then by namespace share (see fair.go),
// then by age. At most one evaluation per job is in flight, that is, held by a worker.
//
// The sync method reads only the open evaluations that changed since its last call, so its cost is independent of the
// backlog. A finished evaluation is no longer open, so sync never sees it and leaves it in the queue. It stays there
// until a worker dequeues it or until the next sweep, which is a scan of all open evaluations. A sweep runs
// periodically, and whenever the queue has doubled in size since the previous sweep.
type queue struct {
	mu       sync.Mutex
	items    map[string]*item // by evaluation ID
	jobs     map[cluster.JobKey]*jobQueue
	ready    indexedHeap[*class] // excludes jobs with an evaluation in flight
	fair     fair
	waiting  indexedHeap[*item] // ordered by item.until
	blocked  indexedHeap[*item] // ordered by item.tried
	turns    indexedHeap[*item] // those that are planned in rounds, ordered by item.triedAt; see round.go
	inRound  int                // number of items that the current round holds
	hadRound bool               // the last batch was a round, so the other jobs are next
	snap     *state.Snapshot    // from the last call to updateShares, or nil
	released []*item            // released by workers; the next sync requeues them
	inFlight int                // number of items held by workers

	seen     uint64 // highest ModifyIndex observed
	capacity uint64 // last index at which capacity freed up
	now      cluster.Time
	paused   bool
	unswept  bool         // the next sync must sweep
	swept    cluster.Time // time of the last sweep
	open     int          // number of open evaluations at the last sweep
	sweeps   uint64

	changed  chan struct{} // closed and replaced when something may have become ready
	returned chan struct{} // closed and replaced when a sync is needed
	urgent   chan struct{} // signaled when a sync is needed immediately
}

// Thresholds that trigger a sweep.
const (
	sweepEvery = 10 * time.Second // applies only if the state has changed
	sweepSlack = 1024             // sweep when the number of items exceeds 2*queue.open + sweepSlack
)

// item is the queue's entry for one evaluation.
type item struct {
	heapIndex
	eval     *cluster.Evaluation
	attempts int                 // number of rejected plans
	until    cluster.Time        // earliest time to dequeue it
	tried    uint64              // if blocked, the log index of the last failed placement attempt
	in       *indexedHeap[*item] // containing heap; nil if in flight or just released
	inFlight bool                // held by a worker; the eval field does not change until release
	inRound  bool                // it is in flight as part of a round
	fresh    *cluster.Evaluation // newer record seen while the item was in flight, or nil
	sweep    uint64              // last sweep that saw it
	cost     float64             // share charged to its tenant while in flight
	stepped  uint64              // log index of its last committed planning step, or 0
}

// compare orders the items of a namespace by rank, then by how long they have waited. A large job is planned in several
// steps, and its wait starts over after each step. Large jobs therefore take turns.
func (i *item) compare(o *item) int {
	return cmp.Or(
		rankOf(i.eval).compare(rankOf(o.eval)),
		cmp.Compare(max(i.eval.CreateIndex, i.stepped), max(o.eval.CreateIndex, o.stepped)),
		cmp.Compare(i.eval.ID, o.eval.ID),
	)
}

// class holds the ready jobs of one namespace at one rank. It excludes jobs with an evaluation in flight.
type class struct {
	heapIndex
	jobs   indexedHeap[*jobQueue]
	rank   rank
	tenant *tenant
}

// rank holds the sort keys that take precedence over namespace shares. Higher priority goes first. At equal priority,
// replacements go first. A replacement is an evaluation that is waiting for allocations to stop, as in a rolling update
// or a preemption. If it did not go first, another job could take the freed capacity.
type rank struct {
	priority int
	replaces bool
}

func rankOf(e *cluster.Evaluation) rank {
	return rank{
		e.Priority, e.Status == cluster.EvalStatusBlocked && (e.TriggeredBy == cluster.TriggerRollingUpdate ||
			len(e.Claims) > 0),
	}
}

// head returns the next item of the class.
func (c *class) head() *item { return c.jobs.list[0].list[0] }

// jobQueue holds the ready evaluations of one job. It exists while it is non-empty or the job has an evaluation in
// flight.
type jobQueue struct {
	heapIndex
	indexedHeap[*item]
	job      cluster.JobKey
	inFlight bool   // a worker holds one of the job's evaluations; class is then nil
	class    *class // containing class
}

func newJobQueue(job cluster.JobKey) *jobQueue {
	return &jobQueue{job: job, indexedHeap: indexedHeap[*item]{before: func(a, b *item) bool { return a.compare(b) < 0 }}}
}

func newQueue() *queue {
	return &queue{
		items: map[string]*item{}, jobs: map[cluster.JobKey]*jobQueue{}, unswept: true,
		ready:   indexedHeap[*class]{before: func(a, b *class) bool { return a.goesBefore(b) }},
		fair:    fair{tenants: map[string]*tenant{}},
		waiting: indexedHeap[*item]{before: func(a, b *item) bool { return a.until < b.until }},
		blocked: indexedHeap[*item]{before: func(a, b *item) bool { return a.tried < b.tried }},
		turns:   indexedHeap[*item]{before: func(a, b *item) bool { return a.triedAt() < b.triedAt() }},
		changed: make(chan struct{}), returned: make(chan struct{}), urgent: make(chan struct{}, 1),
	}
}

// counts is the number of queued evaluations in each state. It includes finished evaluations that have not been
// dropped yet.
type counts struct{ ready, waiting, blocked int }

// sync updates the queue from the state. It returns the time at which to call it again if the state does not change, or
// 0 for never.
//
// The read function returns the open evaluations modified at or after a log index. The capacity argument is the last
// log index at which capacity freed up.
func (q *queue) sync(
	read func(from uint64) []*cluster.Evaluation, capacity uint64, paused bool, now cluster.Time,
) (next cluster.Time, c counts) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.capacity = capacity
	q.paused = paused
	q.now = now
	swept := q.unswept || now >= q.swept.Add(sweepEvery)
	if !swept {
		q.catchUp(read(q.seen + 1))
		swept = len(q.items) > 2*q.open+sweepSlack
	}
	if swept {
		q.sweep(read(0))
	}
	if q.waiting.Len() > 0 {
		next = q.waiting.list[0].until
	}
	mayBeStale := !swept && len(q.items) > 0
	if at := q.swept.Add(sweepEvery); mayBeStale && (next == 0 || at < next) {
		next = at
	}
	if q.ready.Len() > 0 || q.roundIsDue() {
		q.wake()
	}
	c.waiting, c.blocked = q.waiting.Len(), q.blocked.Len()
	for _, i := range q.turns.list {
		if i.triedAt() >= q.capacity {
			c.blocked++
		}
	}
	c.ready = len(q.items) - q.inFlight - c.waiting - c.blocked
	return next, c
}

// catchUp applies changed evaluations and requeues items that were released, are unblocked or are now due.
func (q *queue) catchUp(changed []*cluster.Evaluation) {
	for _, i := range q.released {
		q.add(i)
	}
	q.released = nil
	for _, e := range changed {
		q.observe(e)
	}
	for q.blocked.Len() > 0 && q.blocked.list[0].tried < q.capacity {
		i := q.blocked.list[0]
		q.remove(i)
		q.add(i)
	}
	for q.waiting.Len() > 0 && q.waiting.list[0].until <= q.now {
		i := q.waiting.list[0]
		q.remove(i)
		q.add(i)
	}
}

// sweep reloads all open evaluations and drops the items that are no longer open.
func (q *queue) sweep(open []*cluster.Evaluation) {
	q.unswept = false
	q.swept = q.now
	q.open = len(open)
	q.sweeps++
	q.catchUp(open)
	for id, i := range q.items {
		if !i.inFlight && i.sweep != q.sweeps {
			q.remove(i)
			delete(q.items, id)
		}
	}
}

// observe records the current version of an evaluation.
func (q *queue) observe(e *cluster.Evaluation) {
	q.seen = max(q.seen, e.ModifyIndex)
	i := q.items[e.ID]
	if i == nil {
		i = &item{tried: e.SnapshotIndex}
		q.items[e.ID] = i
	}
	i.sweep = q.sweeps
	switch {
	case i.inFlight:
		i.fresh = e
	case i.in == nil || i.eval.ModifyIndex != e.ModifyIndex:
		q.remove(i)
		i.set(e)
		q.add(i)
	}
}

func (i *item) set(e *cluster.Evaluation) {
	if i.eval == nil || i.eval.ModifyIndex != e.ModifyIndex {
		i.eval = e
		i.until = max(i.until, e.WaitUntil)
	}
}

// add inserts an item into the blocked heap, the waiting heap, the heap of turns or its job's queue.
func (q *queue) add(i *item) {
	switch {
	case i.until <= q.now && q.takesTurns(i.eval):
		i.in = &q.turns
	case i.eval.Status == cluster.EvalStatusBlocked && i.tried >= q.capacity:
		i.in = &q.blocked
	case i.until > q.now:
		i.in = &q.waiting
	default:
		l := q.jobQueue(i.eval.JobKey())
		i.in = &l.indexedHeap
		heap.Push(i.in, i)
		q.reposition(l)
		return
	}
	heap.Push(i.in, i)
}

// jobQueue returns a job's queue, and creates it if necessary.
func (q *queue) jobQueue(job cluster.JobKey) *jobQueue {
	if q.jobs[job] == nil {
		q.jobs[job] = newJobQueue(job)
	}
	return q.jobs[job]
}

// remove takes an item out of its heap, if any.
func (q *queue) remove(i *item) {
	if i.in == nil {
		return
	}
	heap.Remove(i.in, i.at)
	if i.in != &q.waiting && i.in != &q.blocked && i.in != &q.turns {
		q.reposition(q.jobs[i.eval.JobKey()])
	}
	i.in = nil
}

// reposition restores the heap order after the items of l have changed.
func (q *queue) reposition(l *jobQueue) {
	switch {
	case l.inFlight:
	case l.Len() == 0:
		q.leave(l)
		delete(q.jobs, l.job)
	case l.class != nil && l.class.rank == rankOf(l.list[0].eval):
		heap.Fix(&l.class.jobs, l.at)
		heap.Fix(&q.ready, l.class.at)
	default:
		q.leave(l)
		q.enter(l)
	}
}

// leave removes l from its class, if any.
func (q *queue) leave(l *jobQueue) {
	c := l.class
	if c == nil {
		return
	}
	heap.Remove(&c.jobs, l.at)
	if l.class = nil; c.jobs.Len() > 0 {
		heap.Fix(&q.ready, c.at)
		return
	}
	heap.Remove(&q.ready, c.at)
	delete(c.tenant.classes, c.rank)
}

// enter adds l, which must not be empty, to the class for its namespace and rank.
func (q *queue) enter(l *jobQueue) {
	t := q.fair.tenant(l.job.Namespace)
	r := rankOf(l.list[0].eval)
	c := t.classes[r]
	if l.class = c; c != nil {
		heap.Push(&c.jobs, l)
		heap.Fix(&q.ready, c.at)
		return
	}
	c = &class{
		rank: r, tenant: t, jobs: indexedHeap[*jobQueue]{
			before: func(a, b *jobQueue) bool { return a.list[0].compare(b.list[0]) < 0 },
		},
	}
	l.class = c
	t.classes[r] = c
	heap.Push(&c.jobs, l)
	heap.Push(&q.ready, c)
}

// invalidate forces a sweep and a retry of all blocked evaluations. It is called when the whole state has been
// replaced, for example by restoring a snapshot.
func (q *queue) invalidate() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, i := range q.items {
		// An item that is in no heap is in flight or already in q.released, so it will be requeued anyway.
		if i.tried = 0; i.in != nil {
			q.remove(i)
			q.released = append(q.released, i)
		}
	}
	q.unswept = true
	q.seen = 0
}

// before orders the evaluations of a namespace: by rank, then the oldest first.
func before(a, b *cluster.Evaluation) int {
	return cmp.Or(
		rankOf(a).compare(rankOf(b)),
		cmp.Compare(a.CreateIndex, b.CreateIndex),
		cmp.Compare(a.ID, b.ID),
	)
}

func (q *queue) wake() {
	close(q.changed)
	q.changed = make(chan struct{})
}

// take waits for ready evaluations and returns up to max of them, at most one per job, or else a whole round.
// The caller must release each with finish, block, yield or retry.
func (q *queue) take(ctx context.Context, max int) ([]*item, error) {
	for {
		q.mu.Lock()
		batch := q.takeReady(max)
		changed := q.changed
		q.mu.Unlock()
		if len(batch) > 0 {
			return batch, nil
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-changed:
		}
	}
}

// hasReady reports whether a worker could take an evaluation now.
func (q *queue) hasReady() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return !q.paused && (q.ready.Len() > 0 || q.roundIsDue())
}

func (q *queue) takeReady(max int) (batch []*item) {
	if !q.paused && q.roundIsDue() && (!q.hadRound || q.ready.Len() == 0) {
		batch = q.takeRound()
	}
	q.hadRound = len(batch) > 0
	if q.hadRound {
		return batch
	}

	for !q.paused && q.ready.Len() > 0 && len(batch) < max {
		l := q.ready.list[0].jobs.list[0]
		q.leave(l)
		i := heap.Pop(&l.indexedHeap).(*item)
		i.in = nil
		i.inFlight = true
		l.inFlight = true
		q.inFlight++
		q.charge(i)
		batch = append(batch, i)
	}
	return batch
}

// finish releases an evaluation that is no longer open.
func (q *queue) finish(i *item) {
	q.release(i, func() {
		i.tried = 0
		i.attempts = 0
		i.stepped = 0
	}, true)
}

// block releases an evaluation that was processed but remains open. The tried argument is the log index at which its
// job did not fit.
func (q *queue) block(i *item, tried uint64) {
	q.release(i, func() {
		i.tried = max(i.tried, tried)
		i.attempts = 0
		i.stepped = 0
	}, false)
}

// yield releases an evaluation that needs more planning steps. The stepped argument is the log index at which the
// latest step was committed. The method triggers an immediate sync, which requeues the evaluation behind those that are
// already waiting.
func (q *queue) yield(i *item, stepped uint64) {
	q.release(i, func() {
		i.tried = 0
		i.attempts = 0
		i.until = 0
		i.stepped = stepped
	}, false)
	select {
	case q.urgent <- struct{}{}:
	default:
	}
}

// retry releases an evaluation to be planned again, no earlier than the given time.
func (q *queue) retry(i *item, attempts int, until cluster.Time) {
	q.release(i, func() {
		i.tried = 0
		i.attempts = attempts
		i.until = until
	}, false)
}

func (q *queue) release(i *item, change func(), ended bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	change()
	i.inFlight = false
	q.inFlight--
	if i.inRound {
		i.inRound = false
		q.inRound--
	}
	l := q.jobs[i.eval.JobKey()]
	q.fair.tenant(l.job.Namespace).settled += i.cost
	if l.inFlight = false; l.Len() > 0 {
		q.enter(l)
		q.wake()
	} else {
		delete(q.jobs, l.job)
	}
	if q.roundIsDue() {
		q.wake()
	}
	// Drop a finished evaluation, unless a sync saw it as open while the worker held it (i.fresh is set). Such an
	// evaluation may really be open again, because restoring a snapshot can reopen it. Keep it queued so that a worker
	// checks it once more.
	if ended && i.fresh == nil {
		delete(q.items, i.eval.ID)
		return
	}
	if i.fresh != nil {
		i.set(i.fresh)
		i.fresh = nil
	}
	q.released = append(q.released, i)
	close(q.returned)
	q.returned = make(chan struct{})
}

// releaseCh returns a channel that is closed when a released evaluation needs a sync.
func (q *queue) releaseCh() <-chan struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.returned
}

// indexedHeap is a heap whose elements track their own position.
type indexedHeap[T interface{ setIndex(at int) }] struct {
	list   []T
	before func(a, b T) bool
}

// heapIndex is the position of an element in its indexedHeap.
type heapIndex struct{ at int }

func (s *heapIndex) setIndex(at int) { s.at = at }

func (p *indexedHeap[T]) Len() int           { return len(p.list) }
func (p *indexedHeap[T]) Less(i, j int) bool { return p.before(p.list[i], p.list[j]) }

func (p *indexedHeap[T]) Swap(i, j int) {
	p.list[i], p.list[j] = p.list[j], p.list[i]
	p.list[i].setIndex(i)
	p.list[j].setIndex(j)
}

func (p *indexedHeap[T]) Push(x any) {
	x.(T).setIndex(len(p.list))
	p.list = append(p.list, x.(T))
}

func (p *indexedHeap[T]) Pop() any {
	last := len(p.list) - 1
	x := p.list[last]
	clear(p.list[last:])
	p.list = p.list[:last]
	return x
}
