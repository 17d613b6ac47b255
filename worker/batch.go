package worker

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/worker/ort"
)

// runner runs a model. It is usually an ort.Session, or a fake in tests.
type runner interface {
	// Bind validates a request against the model and returns its inputs in the model's order.
	Bind(inputs []oip.Tensor, outputs []string) ([]oip.Tensor, error)
	Run(ctx context.Context, inputs []oip.Tensor, outputs []string) (*ort.Result, error)
	Close()
}

var (
	errQueueFull = oip.Errorf(http.StatusTooManyRequests, "the model's queue is full")
	errTimeout   = oip.Errorf(http.StatusGatewayTimeout, "the request timed out in the queue")
)

var (
	errNoRows   = errors.New("batching needs one output row per input row")
	errPanicked = oip.Errorf(http.StatusInternalServerError,
		"internal error while running the model; see the worker's log")
)

// policy controls how requests are scheduled. The terms follow Triton's model configuration. A run is one execution of
// the model, and an instance performs one run at a time. A row is one item of a batch, such as one image. The first
// dimension of a tensor counts its rows.
type policy struct {
	instances int           // concurrent runs
	maxRows   int64         // rows per run; 1 disables batching; see also tuner
	strict    bool          // reject a request with more than maxRows rows instead of running it alone
	remedy    string        // how to raise maxRows, if the configuration does not determine it
	preferred []int64       // batch sizes that start without delay, ascending
	delay     time.Duration // how long a request may wait for others to join it
	// ordered makes the batcher hand out replies in the order in which the requests arrived. The batcher does not wait
	// for a reply to be sent, so clients may still receive replies out of order.
	ordered bool

	levels []queuePolicy // one per priority, highest first; never empty
	level  int           // index into levels for requests without a priority
	// objective is the longest that one run should take. Automatic batching tries to stay within it. Zero means no
	// limit.
	objective time.Duration
	// unbatched disables batching. It is set for ensembles, because the model of each step does its own batching.
	unbatched bool
}

// queuePolicy configures the queue of one priority level.
type queuePolicy struct {
	size     int           // maximum number of queued requests
	timeout  time.Duration // maximum time in the queue; 0 means no limit
	override bool          // a request may set a shorter timeout
	delayed  bool          // move a timed-out request to batcher.delayed instead of rejecting it
}

// job is a request prepared for the batcher.
type job struct {
	inputs  []oip.Tensor // in the model's order, as returned by Bind
	outputs []string     // requested outputs; empty means all
	rows    int64        // first dimension of all inputs; 0 if the request cannot be batched
	alone   bool         // the request overrides a default value, so it can neither share a run nor be split
	// textRows is the batch size for texts of this length, and 0 for other requests. It replaces the tuned size.
	textRows int64
	priority uint64        // 1 is the highest; 0 means the default
	timeout  time.Duration // the request's own queue timeout; 0 means none
	pos      sequencePos   // position in a sequence
}

// reply is the part of a run's result that belongs to one request. The outputs are valid until release is called.
type reply struct {
	outputs []oip.Tensor
	shared  *shared
	memory  reservation // for outputs that the worker has computed
}

func (a *reply) release() {
	if a.memory.held != 0 {
		a.memory.release()
		a.memory.held = 0
	}
	if a.shared != nil {
		a.shared.drop()
		a.shared = nil
	}
}

// shared holds a run's result and counts the replies that still point into that result.
type shared struct {
	result *ort.Result
	refs   atomic.Int32
}

func (s *shared) drop() {
	if s.refs.Add(-1) == 0 {
		s.result.Release()
	}
}

// call is a queued or running request.
type call struct {
	job
	ctx        context.Context
	arrived    time.Time
	started    time.Time
	deadline   time.Time // of ctx, if the call has had to wait
	level      int
	unbatched  bool // cannot be batched
	next, prev *call
	in         *queue // the call's queue; nil once the call joins a batch
	wake       chan *batch
	reply      reply
	err        error
}

// queue is a list of calls in arrival order.
type queue struct {
	first, last *call
	n           int
}

func (q *queue) push(c *call) {
	c.in = q
	c.prev = q.last
	c.next = nil
	if q.last == nil {
		q.first = c
	} else {
		q.last.next = c
	}
	q.last = c
	q.n++
}

func (q *queue) remove(c *call) {
	if c.prev == nil {
		q.first = c.next
	} else {
		c.prev.next = c.next
	}
	if c.next == nil {
		q.last = c.prev
	} else {
		c.next.prev = c.prev
	}
	c.in = nil
	c.prev = nil
	c.next = nil
	q.n--
}

// batch is a group of calls that share a run. The first call is the leader and runs the model on its own goroutine. A
// request that finds the model idle therefore needs no goroutine switch.
type batch struct {
	calls   []*call
	rows    int64
	size    int64              // rows per run, with padding; 0 runs the rows as they are; see sizer
	clients atomic.Int32       // calls whose client is still waiting
	cancel  context.CancelFunc // cancels the run; nil if the run uses the leader's context
	// prev is closed once the previous batch has handed out its replies. It implements policy.ordered.
	prev <-chan struct{}

	sent chan struct{}
}

// leave records that a call's client has gone away. The run is canceled when the last client leaves.
func (b *batch) leave() {
	if b.clients.Add(-1) == 0 && b.cancel != nil {
		b.cancel()
	}
}

// batcher schedules requests on a model's instances. Requests that arrive while all instances are busy are queued, and
// compatible ones are combined into a batch. A batch waits for more requests only if the policy or the tuner sets a
// delay.
type batcher struct {
	runner runner
	lone   *loneRunner // equals runner if lone requests get several threads; otherwise nil
	policy policy
	tuner  *tuner // nil if the policy sets the batch size
	sizer  *sizer // nil unless the model runs on an NVIDIA GPU, and its rows are independent; guarded by mu
	// turns has one place per instance, which a batch holds while it runs. If it is not nil, one more batch than that
	// may be formed, and copies its inputs while it waits.
	turns    chan struct{}
	stats    *statistics
	log      *slog.Logger
	calls    sync.Pool              // pool of *call
	disabled atomic.Pointer[string] // why batching is disabled; nil if it is enabled
	health   health
	// The requests that are accepted for this batcher. They include those that are still being prepared.
	requests, texts backlog

	mu      sync.Mutex
	waiting []queue          // one queue per priority level
	delayed []queue          // calls that exceeded their timeout, by priority level
	running int              // batches in progress
	ended   time.Time        // when the last batch ended
	inRuns  int              // calls in those runs
	last    int64            // rows in the previous batch
	took    [2]time.Duration // of the last two successful runs
	timer   *time.Timer      // fires when the batching delay expires
	sent    chan struct{}
}

func newBatcher(r runner, p policy, t *tuner, s *statistics, log *slog.Logger) *batcher {
	b := &batcher{
		runner: r, policy: p, tuner: t, stats: s, log: log, waiting: make([]queue, len(p.levels)),
		delayed: make([]queue, len(p.levels)),
	}
	b.requests.instances = p.instances
	b.texts.instances = p.instances
	b.calls.New = func() any { return &call{wake: make(chan *batch, 1)} }
	b.timer = time.AfterFunc(time.Hour, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.dispatch(nil)
	})
	b.timer.Stop()
	return b
}

// infer queues a request and runs it, possibly in a batch. It also returns the queue and compute times.
func (b *batcher) infer(ctx context.Context, j job) (a reply, t timings, err error) {
	c := b.calls.Get().(*call)
	c.job = j
	c.ctx = ctx
	c.arrived = time.Now()
	defer func() {
		*c = call{wake: c.wake}
		b.calls.Put(c)
	}()
	if b.policy.strict && j.rows > b.policy.maxRows {
		return a, t, oip.Errorf(http.StatusBadRequest,
			"a request of %d rows exceeds the limit of %d: send fewer rows, or %s", j.rows, b.policy.maxRows,
			cmp.Or(b.policy.remedy, "raise max_batch_size in the model's configuration"))
	}
	if j.rows == 0 || j.alone {
		// Count the call as a full batch, so that it runs alone.
		c.unbatched = true
		c.rows = max(1, b.policy.maxRows)
	}
	c.level = b.policy.level
	if p := j.priority; p >= 1 && p <= uint64(len(b.policy.levels)) {
		c.level = int(p) - 1
	}
	b.mu.Lock()
	q := &b.waiting[c.level]
	q.push(c)
	own := b.dispatch(c)
	// Check the queue size after dispatch, because a call that runs immediately does not count as queued.
	if c.in != nil && q.n+b.delayed[c.level].n > b.policy.levels[c.level].size {
		q.remove(c)
		b.mu.Unlock()
		return a, t, fmt.Errorf("%w: %d requests are already waiting: try again later, or raise %s",
			errQueueFull, b.policy.levels[c.level].size,
			"max_queue_size in the model's configuration (if unset, --max-queue of rxvision serve)")
	}
	if c.in != nil {
		c.deadline, _ = ctx.Deadline()
	}
	b.mu.Unlock()
	if own == nil {
		own, err = b.wait(c)
	}
	if own != nil {
		b.lead(own)
	}
	if err == nil {
		err = c.err
	}
	t.queue = time.Since(c.arrived)
	if !c.started.IsZero() {
		t.queue = c.started.Sub(c.arrived)
		t.compute = time.Since(c.started)
	}
	return c.reply, t, err
}

// wait blocks while c is queued or while another call runs c's batch. There are three outcomes. If c becomes the leader
// of a batch, wait returns the batch for c to run. If another leader has run c, or form has refused it, wait returns
// nil. If c is canceled or times out in the queue, wait returns an error.
func (b *batcher) wait(c *call) (own *batch, err error) {
	canceled := c.ctx.Done()
	var timeout <-chan time.Time
	if d := b.queueTimeout(c); d > 0 {
		timer := time.NewTimer(d)
		defer timer.Stop()
		timeout = timer.C
	}
	for {
		select {
		case got := <-c.wake:
			if got != nil && got.calls[0] == c {
				return got, nil
			}
			return nil, nil
		case <-canceled:
			if b.withdraw(c, nil) {
				return nil, context.Cause(c.ctx)
			}
			// A running batch is already reading this call's inputs, so keep waiting until the run finishes.
			canceled = nil
			if got := <-c.wake; got != nil && got.calls[0] == c {
				return got, nil
			}
			return nil, nil
		case <-timeout:
			timeout = nil
			if !b.policy.levels[c.level].delayed {
				if b.withdraw(c, nil) {
					return nil, fmt.Errorf("%w: the limit is %s, set by the request parameter %q or by "+
						"default_timeout_microseconds in the model's configuration", errTimeout, b.queueTimeout(c), "timeout")
				}
				continue
			}
			b.withdraw(c, &b.delayed[c.level])
		}
	}
}

// queueTimeout returns how long c may stay queued, or 0 for no limit.
func (b *batcher) queueTimeout(c *call) time.Duration {
	p := &b.policy.levels[c.level]
	shorter := c.timeout > 0 && (p.timeout == 0 || c.timeout < p.timeout)
	if p.override && shorter {
		return c.timeout
	}
	return p.timeout
}

// withdraw removes c from its queue and appends it to the destination queue, if one is given. It reports whether c
// was still queued.
func (b *batcher) withdraw(c *call, to *queue) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.in == nil {
		return false
	}
	c.in.remove(c)
	if to != nil {
		to.push(c)
	}
	return true
}

// load returns the numbers of queued and running requests.
func (b *batcher) load() (waiting, running int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for i := range b.waiting {
		waiting += b.waiting[i].n + b.delayed[i].n
	}
	return waiting, b.inRuns
}

// dispatch assigns batches to free instances and wakes their leaders. The argument is the call that the current
// goroutine has just queued, or nil. That call needs no waking: if it becomes a leader, dispatch returns its batch
// instead. b.mu must be held.
func (b *batcher) dispatch(caller *call) (callerBatch *batch) {
	for b.running < b.policy.instances+min(1, cap(b.turns)) {
		now := time.Now()
		next, wait := b.form(now)
		if next == nil {
			if wait > 0 {
				b.timer.Reset(wait)
			}
			return callerBatch
		}
		if b.running >= b.policy.instances && !b.isFull(next, now) {
			return callerBatch // it can still grow
		}
		b.resize(next, now)
		b.running++
		b.inRuns += len(next.calls)
		b.last = next.rows
		for _, c := range next.calls {
			c.in.remove(c)
		}
		if b.policy.ordered {
			next.prev = b.sent
			next.sent = make(chan struct{})
			b.sent = next.sent
		}
		if leader := next.calls[0]; leader == caller {
			callerBatch = next
		} else {
			leader.wake <- next
		}
	}
	return callerBatch
}

// batchSize returns the target number of rows per run.
func (b *batcher) batchSize() int64 {
	if b.tuner != nil {
		return b.tuner.rows()
	}
	return b.policy.maxRows
}

// summary describes how requests are batched and why. It returns "" if the configuration sets the batch size.
func (b *batcher) summary() string {
	switch why := b.disabled.Load(); {
	case why != nil:
		return *why
	case b.tuner != nil:
		return b.tuner.summary()
	}
	return ""
}

// scanFactor limits the search for calls with matching shapes. Forming a batch examines at most scanFactor × batch
// size queued calls.
const scanFactor = 4

// form selects the calls of the next batch. If the batch should wait for more calls, form returns nil and the time to
// wait. The caller must hold b.mu.
func (b *batcher) form(now time.Time) (*batch, time.Duration) {
	maxRows := b.batchSize()
	if b.disabled.Load() != nil || b.policy.unbatched {
		maxRows = 1
	}
	next := new(batch)
	examined := int64(0)
	oldest := now
	for c := range b.inOrder {
		if c.ctx.Err() != nil {
			continue // canceled; about to leave the queue
		}
		if b.isTooLate(c, now) {
			c.in.remove(c)
			c.err = errTooLate
			c.wake <- nil
			continue
		}
		if next.rows == 0 && c.textRows > 0 {
			maxRows = c.textRows
		}
		if next.rows == 0 || next.rows+c.rows <= maxRows && c.canJoin(next.calls[0]) {
			next.calls = append(next.calls, c)
			next.rows += c.rows
			if c.arrived.Before(oldest) {
				oldest = c.arrived
			}
		} else if b.policy.ordered {
			break
		}
		if examined++; next.rows >= maxRows || examined >= scanFactor*maxRows {
			break
		}
	}
	if next.rows == 0 {
		return nil, 0
	}
	if b.trimToPreferred(next) || next.rows >= maxRows {
		return next, 0
	}
	delay := b.policy.delay
	if b.tuner != nil && b.last > 1 {
		delay = max(delay, b.tuner.wait())
	}
	if wait := delay - now.Sub(oldest); wait > 0 {
		return nil, wait
	}
	return next, 0
}

var errTooLate = fmt.Errorf("%w: the request has waited too long to finish within its timeout", errOverloaded)

// isTooLate reports whether a call has waited for so long that its run would end after its deadline. The margin grows
// with the wait, because the oldest call of a long queue would otherwise always start at the last moment.
func (b *batcher) isTooLate(c *call, now time.Time) bool {
	const marginShare = 10
	return !c.deadline.IsZero() && c.deadline.Sub(now) < min(b.took[0], b.took[1])+now.Sub(c.arrived)/marginShare
}

// inOrder yields the queued calls, highest priority first. The yielded call may leave its queue.
func (b *batcher) inOrder(yield func(*call) bool) {
	for i := range b.waiting {
		for _, q := range []*queue{&b.waiting[i], &b.delayed[i]} {
			for c := q.first; c != nil; {
				next := c.next
				if !yield(c) {
					return
				}
				c = next
			}
		}
	}
}

// trimToPreferred drops calls from the end of a batch until the batch has one of the preferred sizes. If no preferred
// size can be reached, it leaves the batch unchanged and returns false.
func (b *batcher) trimToPreferred(next *batch) bool {
	if len(b.policy.preferred) == 0 {
		return false
	}
	for n, rows := len(next.calls), next.rows; n > 0; n-- {
		if slices.Contains(b.policy.preferred, rows) {
			next.calls = next.calls[:n]
			next.rows = rows
			return true
		}
		rows -= next.calls[n-1].rows
	}
	return false
}

// canJoin reports whether two calls can share a run. They must request the same outputs, and their input shapes may
// differ only in the first dimension.
func (c *call) canJoin(other *call) bool {
	if c.unbatched || other.unbatched || c.textRows != other.textRows || !slices.Equal(c.outputs, other.outputs) {
		return false
	}
	for i := range c.inputs {
		if !slices.Equal(c.inputs[i].Shape[1:], other.inputs[i].Shape[1:]) {
			return false
		}
	}
	return true
}

// kind returns a hash of the call's number of outputs and its input shapes, ignoring the batch dimension. Run times are
// comparable only between calls with the same hash.
func (c *call) kind() uint64 { return c.shapes() + uint64(len(c.outputs))<<32 }

// shapes returns a hash of the call's input shapes, ignoring the batch dimension.
func (c *call) shapes() (hash uint64) {
	for _, in := range c.inputs {
		for _, d := range in.Shape[1:] {
			hash = hash*1099511628211 + uint64(d) // FNV prime
		}
	}
	return hash
}

// lead runs a batch, dispatches the next one, and then hands each call its reply.
func (b *batcher) lead(next *batch) {
	plain := len(next.calls) == 1 && (next.size == 0 || next.size == 1 && next.rows == 1)
	var inputs []oip.Tensor
	var held []*[]byte
	if !plain {
		inputs, held = join(next)
	}

	if b.turns != nil {
		b.turns <- struct{}{}
	}
	started := time.Now()
	for _, c := range next.calls {
		c.started = started
	}
	wideRuns := b.lone.count()
	ok := false
	if plain {
		b.runSingle(next.calls[0])
		ok = next.calls[0].err == nil
	} else {
		ok = b.runBatch(next, inputs)
	}
	took := time.Since(started)
	if b.turns != nil {
		<-b.turns
	}
	releaseJoined(held)

	rows := next.rows
	if next.calls[0].unbatched {
		rows = 1
	}
	b.stats.ran(rows, took)
	tuning := b.tuner != nil && !b.tuner.done.Load() && next.calls[0].textRows == 0
	tuning = tuning && b.lone.count() == wideRuns // several threads would make small batches look faster
	oneRun := next.size == 0 || next.rows <= next.size
	if tuning && ok && oneRun && !next.calls[0].unbatched {
		b.tuner.observe(next.calls[0].kind(), next.rows, took)
	}
	b.mu.Lock()
	if ok {
		b.took = [2]time.Duration{took, b.took[0]}
	}
	b.running--
	b.ended = started.Add(took)
	b.inRuns -= len(next.calls)
	b.dispatch(nil)
	b.mu.Unlock()
	if next.prev != nil {
		<-next.prev
	}
	for _, c := range next.calls[1:] {
		c.wake <- next
	}
	if next.sent != nil {
		close(next.sent)
	}
}

// run runs the model. It converts a panic into an error, because a panic would leave the instance marked as busy
// forever.
func (b *batcher) run(ctx context.Context, inputs []oip.Tensor, outputs []string) (result *ort.Result, err error) {
	defer func() {
		if p := recover(); p != nil {
			b.log.Error("running the model panicked", "panic", p, "stack", string(debug.Stack()))
			result = nil
			err = errPanicked
		}
	}()
	if b.health.lost.Load() {
		return nil, errDeviceLost
	}
	result, err = b.runner.Run(ctx, inputs, outputs)
	if err != nil {
		err = b.health.blame(ctx, inputs, err)
	}
	b.health.observe(ctx, err)
	return result, err
}

// runSingle runs one call.
func (b *batcher) runSingle(c *call) {
	ctx := c.ctx
	if b.policy.unbatched {
		rest := c.job
		if rest.timeout > 0 {
			rest.timeout = max(1, rest.timeout-time.Since(c.arrived))
		}
		ctx = context.WithValue(ctx, parentJobKey{}, &rest)
	}
	result, err := b.run(ctx, c.inputs, c.outputs)
	if err != nil {
		c.err = err
		return
	}
	c.reply = reply{outputs: result.Outputs, shared: &shared{result: result}}
	c.reply.shared.refs.Store(1)
	why := b.disabled.Load()
	settled := why != nil && why != &undecided
	unbatched := c.unbatched || b.policy.unbatched || b.policy.maxRows == 1
	if settled || unbatched {
		return
	}
	// Check that the model returns one output row per input row, even though this call ran alone. Checking batches is
	// not enough: if one call gets a row too many and another a row too few, the batch's total is still right.
	if err := checkRows(result, c.rows); err != nil {
		b.disableBatching(err)
	}
}

// runBatch runs several calls as one batch and reports whether that succeeded. On failure it reruns them one by one,
// so that a bad request does not fail the others.
func (b *batcher) runBatch(next *batch, inputs []oip.Tensor) bool {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	next.cancel = cancel
	next.clients.Store(int32(len(next.calls)))
	for _, c := range next.calls {
		if c.ctx.Done() != nil {
			stop := context.AfterFunc(c.ctx, next.leave)
			defer stop()
		}
	}
	result, err := b.runRows(ctx, next, inputs)
	if err == nil {
		split(next, result)
		return true
	}
	if errors.Is(err, errNoRows) {
		b.disableBatching(err)
	}
	if errors.Is(err, context.Canceled) && next.clients.Load() <= 0 {
		for _, c := range next.calls {
			c.err = context.Cause(c.ctx)
		}
		return false
	}
	// A request that was run in parts may not fit as a whole. After a lost context, nothing can run.
	inParts := len(next.calls) == 1 && next.rows > next.size && !errors.Is(err, errNoRows)
	if inParts || b.health.lost.Load() {
		for _, c := range next.calls {
			c.err = err
		}
		return false
	}
	good := true
	for _, c := range next.calls {
		b.runSingle(c)
		good = good && c.err == nil
	}
	if good && b.tuner != nil && !errors.Is(err, errNoRows) {
		b.tuner.tooLarge(next.rows, err)
	}
	return false
}

// disableBatching makes all future requests run alone.
func (b *batcher) disableBatching(reason error) {
	why := unbatchedReason(reason.Error())
	if before := b.disabled.Swap(&why); before == nil || before == &undecided {
		b.log.Warn("requests are no longer batched", "reason", reason)
	}
}

// join concatenates the inputs of a batch, and pads them to a multiple of its size with copies of the first row. This
// is the only place where a request's tensors are copied.
func join(next *batch) (inputs []oip.Tensor, held []*[]byte) {
	inputs = slices.Clone(next.calls[0].inputs)
	extra := padding(next.rows, next.size)
	if len(next.calls) == 1 && extra == 0 {
		return inputs, nil
	}
	for i := range inputs {
		first := inputs[i].Data[:rowBytes(&inputs[i], 1)]
		size := int(extra) * len(first)
		for _, c := range next.calls {
			size += len(c.inputs[i].Data)
		}
		buffer := joinBuffer(size)
		data := (*buffer)[:0]
		for _, c := range next.calls {
			data = append(data, c.inputs[i].Data...)
		}
		for range extra {
			data = append(data, first...)
		}
		*buffer = data
		held = append(held, buffer)
		inputs[i].Data = data
		inputs[i].Shape = slices.Clone(inputs[i].Shape)
		inputs[i].Shape[0] = next.rows + extra
	}
	return inputs, held
}

// split distributes the output rows among the calls of a batch. Any further rows are padding.
func split(next *batch, result *ort.Result) {
	s := &shared{result: result}
	s.refs.Store(int32(len(next.calls)))
	all := make([]oip.Tensor, len(result.Outputs)*len(next.calls))
	for n, c := range next.calls {
		c.reply = reply{
			outputs: all[n*len(result.Outputs) : (n+1)*len(result.Outputs) : (n+1)*len(result.Outputs)], shared: s,
		}
	}
	for i := range result.Outputs {
		rest := result.Outputs[i]
		for _, c := range next.calls {
			c.reply.outputs[i] = cutRows(&rest, c.rows)
		}
	}
}

// concatRows returns a copy of the rows of all parts. It reports false if their other dimensions differ.
func concatRows(parts []oip.Tensor) (all oip.Tensor, ok bool) {
	all = parts[0]
	all.Shape = slices.Clone(all.Shape)
	data := make([][]byte, len(parts))
	rows := int64(0)
	for i, part := range parts {
		if len(part.Shape) == 0 || !slices.Equal(part.Shape[1:], all.Shape[1:]) {
			return all, false
		}
		data[i] = part.Data
		rows += part.Shape[0]
	}
	all.Shape[0] = rows
	all.Data = slices.Concat(data...)
	return all, true
}

// cutRows removes the given number of rows from the start of a tensor and returns them. The tensor must have passed
// Check.
func cutRows(rest *oip.Tensor, rows int64) oip.Tensor {
	part := *rest
	part.Shape = slices.Clone(rest.Shape)
	part.Shape[0] = rows
	size := rowBytes(rest, rows)
	part.Data, rest.Data = rest.Data[:size:size], rest.Data[size:]
	rest.Shape = slices.Clone(rest.Shape)
	rest.Shape[0] -= rows
	return part
}

// checkRows checks that every output has the given number of rows.
func checkRows(result *ort.Result, rows int64) error {
	for i := range result.Outputs {
		if t := &result.Outputs[i]; len(t.Shape) == 0 || t.Shape[0] != rows {
			return fmt.Errorf("output %q has shape %v for %d rows of input: %w", t.Name, t.Shape, rows, errNoRows)
		}
	}
	return nil
}

// rowBytes returns the size in bytes of the given number of rows at the start of t. The tensor must have passed
// Check.
func rowBytes(t *oip.Tensor, rows int64) int {
	if t.Datatype != oip.BYTES {
		return len(t.Data) / int(t.Shape[0]) * int(rows)
	}
	elements := rows
	at := 0
	for _, d := range t.Shape[1:] {
		elements *= d
	}
	for range elements {
		at += 4 + int(binary.LittleEndian.Uint32(t.Data[at:]))
	}
	return at
}
