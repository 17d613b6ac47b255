package gateway

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// maxAttempts limits the attempts per request. An attempt does not count if it fails with errNotStarted.
const maxAttempts = 4

// retrier retries requests while replicas fail, drain and start. Inference has no side effects, so any request
// whose answer has not begun to reach the client can be sent to another replica.
type retrier struct {
	queue      *replicaQueue
	upstream   *upstream
	log        *slog.Logger
	hedgeAfter time.Duration // 0 disables hedging
	timeout    time.Duration

	suspects        suspects
	retries, hedges atomic.Int64
}

func newRetrier(cfg Config, router *routing.Router, u *upstream, held *holdQueue) *retrier {
	return &retrier{
		queue:      &replicaQueue{router: router, held: held},
		upstream:   u,
		log:        cfg.Logger,
		hedgeAfter: cfg.HedgeAfter,
		timeout:    cfg.Timeout,
		suspects:   newSuspects(),
	}
}

// composer returns the request for an attempt.
type composer func() (encodedRequest, error)

// attempt is a request addressed to one replica.
type attempt struct {
	version *routing.Version
	replica *routing.Replica
	caller  encodedRequest // as composed: with entity keys instead of features
	encodedRequest
}

// resource identifies what the attempt asks for, apart from its body.
func (at attempt) resource() string {
	if at.relay == nil {
		return at.version.InferPath
	}
	return at.version.InferPath + " " + errtext.ClipTo(at.relay.path, maxLogError)
}

// retryState holds the state that a request keeps between attempts.
type retryState struct {
	// skip lists the replicas to avoid after failed attempts. If no other replica is left, the request waits in the
	// hold queue. The list is then cleared, so that all replicas can be tried again.
	skip []*routing.Replica

	// unknown is the last response of a replica that does not hold the request's sequence. Such replicas are in skip.
	unknown error

	doubt    *doubt
	lastErr  error
	started  int // failed attempts that count towards maxAttempts
	ticket   holdTicket
	queuedAt time.Time // when the request began to wait for a slot
}

// avoid keeps the next attempts from a replica. If that is a canary, its version may be at fault.
func (s *retryState) avoid(at attempt) {
	s.skip = append(s.skip, at.replica)
	if at.version.Rollout != nil {
		s.skip = append(s.skip, at.version.Ready...)
	}
}

// do tries replicas until one responds or the request may no longer be retried. It returns the response and its
// attempt. The function fill may change each attempt's request. The caller must call c.releaseReplica.
func (r *retrier) do(
	c *call, compose composer, fill func(*call, attempt) (encodedRequest, error),
) (a *replicaResponse, at attempt, err error) {
	var s retryState
	defer r.queue.held.leave(&s.ticket)
	c.budget().earn()
	for {
		c.releaseReplica()
		at.version, at.replica, err = r.queue.take(c, &s)
		if err != nil && s.doubt != nil {
			return s.doubt.response, s.doubt.at, c.watchdog.explain(s.doubt.err)
		}
		if err == nil {
			at.caller, err = compose()
			at.caller = at.caller.addressed(at.version, at.replica)
		}
		if err == nil {
			at.encodedRequest, err = fill(c, at)
		}
		if err == nil {
			err = r.screen(c, at)
		}
		if err != nil {
			return nil, at, err
		}
		if c.relayed() { // the queue is for requests that wait, and this one may run for long
			r.queue.held.leave(&s.ticket)
		}

		a, err = r.try(c, at)
		switch {
		case s.doubt == nil && r.doubts(c, at, a, err):
			s.doubt = &doubt{at, a, err}
			s.avoid(at)
		case err != nil:
			if err = r.checkRetry(c, &s, at, err); err != nil {
				return nil, at, err
			}
		case lacksSequence(c, a): // the sequence may have started before this replica did, so ask the next one
			r.succeeded(c, at, a)
			s.unknown = a.asError()
			s.skip = append(s.skip, at.replica)
			putBuffer(a.buffer)
		default:
			r.succeeded(c, at, a)
			r.settle(c, s.doubt, a)
			return a, at, nil
		}
	}
}

// lacksSequence reports whether a replica rejected a request because it does not hold the request's sequence.
func lacksSequence(c *call, a *replicaResponse) bool {
	return c.sequence != "" && a.Status == http.StatusBadRequest && a.code() == oip.CodeUnknownSequence
}

// A doubt is an attempt's failure that may be the fault of the replica or of the request. Servers answer some mistakes
// of clients with status 500, a broken canary may answer everything with 400, and some requests are just slow. Such a
// failure counts against the replica only if another one serves the same request.
type doubt struct {
	at       attempt
	response *replicaResponse // nil if the replica was silent
	err      error
}

var errNoSecondOpinion = errors.New("no other replica can take the request")

// doubts reports whether the outcome of an attempt calls for a second opinion.
func (r *retrier) doubts(c *call, at attempt, a *replicaResponse, err error) bool {
	if !c.relayed() || !at.repeatable() {
		return false
	}
	stuck := errors.Is(err, errSilent) && !at.replica.AnsweredSince(c.replicaSince)
	rejected := err == nil && (a.Status >= http.StatusInternalServerError || (a.rejected() && at.version.Rollout != nil))
	return (stuck || rejected) && c.ctx.Err() == nil && c.budget().spend()
}

// settle decides a doubt, which may be nil, by another replica's response.
func (r *retrier) settle(c *call, d *doubt, a *replicaResponse) {
	switch {
	case d == nil:
	case a.Status >= http.StatusBadRequest:
		c.final = d.response != nil && d.response.Status == a.Status
	default:
		r.upstream.outliers.Failed(d.at.version, d.at.replica)
		if rollout := d.at.version.Rollout; rollout != nil && d.response != nil { // silence has been counted
			rollout.Count(canary.Failed)
		}
	}
}

// checkRetry is the retry policy. It returns nil if a failed attempt may be retried, or else the error for the client.
func (r *retrier) checkRetry(c *call, s *retryState, at attempt, err error) error {
	if c.ctx.Err() != nil {
		return context.Cause(c.ctx)
	}
	status := oip.StatusOf(err)
	busy := status == http.StatusTooManyRequests && !errors.As(err, new(memoryError))
	switch {
	case errors.Is(err, errBusy): // the request waits for a slot again
		return nil
	case errors.Is(err, errSilent):
		return c.watchdog.explain(err)
	case status != 0 && !busy:
		return err
	}
	s.lastErr = err
	s.skip = append(s.skip, at.replica)
	if errors.Is(err, errNotStarted) {
		return nil // the replica did no work, so this attempt does not count
	}
	if !at.repeatable() {
		return oip.Errorf(502, "the request may have taken effect, although model %q did not answer: %v", c.model, err)
	}
	if !busy { // the connection broke
		if err := r.checkCrash(c, at, err); err != nil {
			return err
		}
		s.avoid(at)
	}
	s.started++
	switch {
	case s.started < maxAttempts && c.budget().spend():
		return nil
	case busy:
		return err
	}
	return oip.Errorf(502, "model %q: %v", c.model, err)
}

// screen delays or rejects a request that is suspected of crashing replicas.
func (r *retrier) screen(c *call, at attempt) (err error) {
	if c.suspect == nil && r.suspects.active(c.startedAt) {
		c.suspect, err = r.suspects.enter(c.ctx, c.model, at.resource(), at.body)
	}
	return err
}

// checkCrash marks a request as a suspect (see suspect.go) if it may have crashed the replica. If the request was
// already a suspect, checkCrash quarantines it and returns an error.
func (r *retrier) checkCrash(c *call, at attempt, err error) error {
	if errors.Is(err, http1.ErrUnread) || r.suspects.servedBefore(at.replica, at.body) {
		return nil
	}
	if c.suspect != nil && r.suspects.quarantine(c.suspect) {
		r.log.With(c.ids().Attr()).Warn("request may have crashed two replicas; quarantining it",
			"model", c.model, "alloc", at.replica.Alloc, "error", err)
		return oip.Errorf(502, "model %q: this request may have crashed two replicas "+
			"and will not be retried: %v", c.model, err)
	}
	r.suspects.leave(c.suspect)
	c.suspect = r.suspects.add(at.resource(), at.body)
	return nil
}

// succeeded records that a request got a response, so it is no longer suspected of crashing replicas.
func (r *retrier) succeeded(c *call, at attempt, a *replicaResponse) {
	if c.suspect != nil {
		r.suspects.clear(c.suspect)
	}
	r.suspects.recordServed(a.replica, c.startedAt, at.body)
	if !c.relayed() || a.Status != http.StatusOK {
		return
	}
	waited := strconv.FormatInt(c.replicaSince.Sub(c.startedAt).Microseconds(), 10)
	a.replica.QueueTime.Add(cmp.Or(a.Header(oip.HeaderQueueTime), waited))
	if c.request != nil {
		countsOf(c.target).firstToken.add(http.StatusOK, time.Since(c.startedAt))
	}
}

// release must be called when c ends. Identical suspect requests run one at a time, so if c was a suspect, release lets
// the next such request run.
func (r *retrier) release(c *call) {
	r.suspects.leave(c.suspect)
	c.suspect = nil
}

// try makes one attempt and records it in the call.
func (r *retrier) try(c *call, at attempt) (a *replicaResponse, err error) {
	v := at.version
	at.header = append(at.header, http1.Field{Name: tracing.RequestHeader, Value: c.requestID})
	if deadline, ok := r.deadline(c, at.replica); ok {
		at.header = append(at.header, http1.Field{Name: oip.HeaderTimeout, Value: formatTimeout(time.Until(deadline))})
	}
	if c.relayed() {
		at.header = append(at.header, http1.Field{Name: oip.HeaderProgress, Value: "1"},
			http1.Field{Name: route.HeaderPatience, Value: formatTimeout(c.limits.silence)})
	}

	ctx := c.watch()
	from := sender{c.span, &c.reservation, c.watchdog}
	switch {
	case c.request != nil && c.request.Events:
		a, err = r.upstream.open(ctx, c, at)
	case r.hedgeAfter > 0 && len(v.Ready) > 1 && c.sequence == "" && !c.route.Streams && at.repeatable():
		a, err = r.hedge(ctx, from, at, c.budget())
	default:
		a, err = r.upstream.send(ctx, from, at)
	}
	if errors.Is(err, errBusy) {
		return nil, err
	}

	c.attempts++
	if c.attempts > 1 {
		r.retries.Add(1)
	}
	c.servedBy(v, at.replica)
	r.judge(ctx, c, at, a, err)
	return a, err
}

// deadline returns when a call's time is up, so that an overloaded replica can refuse what it would not finish.
func (r *retrier) deadline(c *call, e *routing.Replica) (time.Time, bool) {
	if deadline, ok := c.ctx.Deadline(); ok || c.relayed() {
		return deadline, ok
	}
	if e.DoneWithin(r.timeout / 20) { // a deadline would cost a fast model several percent, for the timer
		return time.Time{}, false
	}
	// The gateway's own limit must end the attempt first. A replica's timeout would pass for the client's.
	const margin = time.Second
	return c.startedAt.Add(r.timeout + margin), true
}

func (c *call) servedBy(v *routing.Version, e *routing.Replica) {
	c.version = v.Number
	c.rolloutID = v.RolloutID()
	c.alloc = e.Alloc
	c.namespace = e.Namespace
}

// judge counts the outcome of an attempt for or against its replica, unless that is left to a later step.
func (r *retrier) judge(ctx context.Context, c *call, at attempt, a *replicaResponse, err error) {
	if err == nil && a.Status == http.StatusOK && at.version.Rollout == nil {
		return
	}
	took := time.Since(c.replicaSince)
	timedOut := (err != nil && ctx.Err() != nil) || (err == nil && a.Status == http.StatusGatewayTimeout)
	// Tensors have no time left for a second opinion. The other replicas' answers to other requests stand in for one.
	if !c.relayed() && timedOut && took > r.timeout/2 && at.version.OnlySilent(at.replica, c.replicaSince) {
		r.upstream.outliers.Failed(at.version, at.replica)
	}

	switch {
	case err != nil:
	case a.events != nil, lacksSequence(c, a):
		return
	case c.relayed() && at.repeatable() && a.Status >= http.StatusBadRequest: // see doubts
		return
	case c.route.Streams: // the time depends on the length of the answer
		took = 0
	}
	countCanary(ctx, at.version.Rollout, took, a, err)
}

// hedge sends the request to at.replica. If there is no response within r.hedgeAfter, it also sends the request to a
// second replica. It returns whichever response arrives first.
func (r *retrier) hedge(ctx context.Context, from sender, at attempt, budget *retryBudget) (*replicaResponse, error) {
	type outcome struct {
		*replicaResponse
		error
	}
	ctx, cancel := context.WithCancel(ctx)
	outcomes := make(chan outcome, 2)
	running := 0
	start := func(e *routing.Replica) {
		running++
		to := at
		to.replica = e
		to.encodedRequest = at.addressed(at.version, e)
		go func() {
			if e != at.replica {
				e.InFlight.Add(1)
				defer e.InFlight.Add(-1)
			}
			a, err := r.upstream.send(ctx, from, to)
			outcomes <- outcome{a, err}
		}()
	}
	defer func() { // wait for the losing attempt, which still uses the request's buffer
		cancel()
		for range running {
			if late := <-outcomes; late.replicaResponse != nil {
				putBuffer(late.buffer)
			}
		}
	}()
	start(at.replica)
	timer := time.NewTimer(r.hedgeAfter)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
			_, other := routing.Pick([]*routing.Version{at.version}, []*routing.Replica{at.replica}, time.Now())
			takesSame := at.version.FeaturesOf(other).Same(at.version.FeaturesOf(at.replica))
			if other != nil && takesSame && budget.spend() {
				r.hedges.Add(1)
				start(other)
			}
		case o := <-outcomes:
			running--
			if o.error == nil || running == 0 {
				return o.replicaResponse, o.error
			}
		}
	}
}

// countCanary records the outcome of an attempt, if r is not nil. It ignores requests that the canary declined or never
// received. If the client canceled or timed out, the attempt is not a failure. It counts as slow if it had already
// exceeded the latency limit, and is ignored otherwise.
func countCanary(ctx context.Context, r *canary.Rollout, took time.Duration, a *replicaResponse, err error) {
	if r == nil {
		return
	}
	slow := r.SlowUs > 0 && took.Microseconds() > r.SlowUs
	ended := context.Cause(ctx)
	//nolint:errorlint // Gateway timeouts wrap DeadlineExceeded; client timeouts do not.
	gatewayTimeout := errors.Is(ended, context.DeadlineExceeded) && ended != context.DeadlineExceeded
	clientGaveUp := errors.Is(err, errClientGone) || (err != nil && ended != nil && !gatewayTimeout)
	switch {
	case declined(err):
	case clientGaveUp, err == nil && a.Status == http.StatusGatewayTimeout:
		if slow {
			r.Count(canary.Slow)
		}
	case err != nil || a.Status >= http.StatusInternalServerError:
		r.Count(canary.Failed)
	case a.rejected(): // see shadower.recheck
	case slow:
		r.Count(canary.Slow)
	default:
		r.Count(canary.Answered)
	}
}

// retryBudget limits one model's retries and hedges to a share of its requests, so that they cannot make an outage
// worse. Each request adds a fifth of a retry to the budget, and each retry or hedge spends a whole one. The zero value
// is full.
type retryBudget struct{ spent atomic.Int64 } // in thousandths of a retry

const (
	retryShare = 200       // budget added per request, in thousandths of a retry
	retryBurst = 1_000_000 // cap of 1,000 retries, enough for all requests in flight on a crashed replica
)

func (c *call) budget() *retryBudget { return &countsOf(c.target).retries }

func (b *retryBudget) earn() {
	if b.spent.Load() > 0 {
		b.spent.Add(-retryShare)
	}
}

func (b *retryBudget) spend() bool {
	if b.spent.Add(1000) <= retryBurst {
		return true
	}
	b.spent.Add(-1000)
	return false
}
