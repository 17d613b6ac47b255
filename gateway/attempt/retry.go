package attempt

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// A series holds the state that a request keeps between its attempts.
type series struct {
	Request
	client *Client
	result Result

	// skip lists the replicas to avoid after failed attempts. If no other replica is left, the request waits. The list
	// is then cleared, so that all replicas can be tried again.
	skip       []*routing.Replica
	busy       error // set if the last replica to fail was too busy
	noSequence error // set if a replica does not hold the request's sequence
	started    int   // failed attempts that count towards Max
	doubt      *doubt
	suspect    *suspect  // set if the request may have crashed a replica
	watchdog   *watchdog // of the latest attempt
	awaited    time.Time // when the request last waited for a replica
}

// A doubt is an attempt's failure that may be the fault of the replica or of the request. Servers answer some mistakes
// of clients with status 500, a broken canary may answer everything with 400, and some requests are just slow. Such a
// failure counts against the replica only if another one serves the same request.
type doubt struct {
	at      attempt
	outcome outcome // has no response if the replica was silent
}

var errNoSecondOpinion = errors.New("no other replica can take the request")

// run makes attempts, and returns the one whose outcome the client gets.
func (s *series) run(ctx context.Context, compose Composer) (attempt, outcome) {
	s.Budget.earn()
	for {
		at, err := s.take(ctx)
		if err != nil && s.doubt != nil {
			return s.doubt.at, s.doubt.outcome
		}
		if err == nil {
			err = s.prepare(ctx, &at, compose)
		}
		if err != nil {
			return at, failure(err)
		}

		o := s.try(ctx, at)
		switch {
		case o.next == secondOpinion && s.mayDoubt(ctx, at, o):
			s.doubt = &doubt{at, o}
			s.avoid(at)
		case o.err != nil:
			if err := s.checkRetry(ctx, at, o.verdict); err != nil {
				return at, failure(err)
			}
		case o.next == findSequence:
			s.acquit(at, o.response)
			s.noSequence = o.response.AsError()
			s.skip = append(s.skip, at.replica)
			wire.PutBuffer(o.response.Buffer)
		default:
			s.acquit(at, o.response)
			s.settle(o.response)
			return at, o
		}
	}
}

// close ends the last attempt. If the request was a suspect, the next identical request may then run.
func (s *series) close() {
	s.watchdog.stop()
	s.client.suspects.leave(s.suspect)
}

// take returns an attempt on the next replica. It waits for one, unless an earlier outcome is final without one.
func (s *series) take(ctx context.Context) (attempt, error) {
	for {
		v, e, err := s.Replicas.Take(ctx, s.skip)
		switch {
		case err != nil:
			return attempt{}, err
		case e != nil:
			return attempt{
				model: s.Model, version: v, replica: e, since: time.Now(),
				inSequence: s.InSequence, span: s.IDs.Span, memory: s.Memory,
				// Such an engine only runs a model, and only a second opinion shows whose fault its status 400 is.
				repeatable: s.Repeatable || v.Traits.BlamesClient,
			}, nil
		case s.doubt != nil:
			return attempt{}, errNoSecondOpinion
		case s.busy != nil || s.noSequence != nil:
			return attempt{}, cmp.Or(s.busy, s.noSequence)
		}

		s.skip = nil
		if err := s.Replicas.Await(ctx); err != nil {
			return attempt{}, err
		}
		s.awaited = time.Now()
	}
}

// prepare sets an attempt's message. It delays or rejects a request that is suspected of crashing replicas.
func (s *series) prepare(ctx context.Context, at *attempt, compose Composer) error {
	message, err := compose(at.version, at.replica)
	if err != nil {
		return err
	}
	at.message = message.Addressed(at.version, at.replica)

	if s.suspect == nil && s.client.suspects.active(s.Arrived) {
		s.suspect, err = s.client.suspects.enter(ctx, s.Model, at.resource(), at.message.Body)
	}
	return err
}

// try makes one attempt and counts it.
func (s *series) try(ctx context.Context, at attempt) (o outcome) {
	at.addHeader(tracing.RequestHeader, s.IDs.Request)
	if deadline, ok := s.deadline(ctx, at.replica); ok {
		at.addHeader(oip.HeaderTimeout, formatTimeout(time.Until(deadline)))
	}
	if s.Silence > 0 {
		at.addHeader(oip.HeaderProgress, "1")
		at.addHeader(route.HeaderPatience, formatTimeout(s.Silence))
		s.watchdog.stop()
		ctx, s.watchdog = watch(ctx, s.Silence)
		at.watchdog = s.watchdog
	}

	c := s.client
	switch {
	case s.Hedge && c.cfg.HedgeAfter > 0 && len(at.version.Ready) > 1:
		o = c.hedge(ctx, at, s.Budget)
	case s.Events != nil:
		o = c.open(ctx, at, s.Events)
	default:
		o = c.send(ctx, at)
	}
	if o.next != awaitSlot {
		s.count(at, o)
	}
	return o
}

// count records an attempt in the result, and applies the parts of its verdict that depend on how long it took.
func (s *series) count(at attempt, o outcome) {
	s.result.Version = at.version
	s.result.Replica = at.replica
	s.result.Attempts++
	if s.result.Attempts > 1 {
		s.client.Retries.Add(1)
	}

	took := time.Since(at.since)
	if o.health == late && took > s.Timeout/2 && at.version.OnlySilent(at.replica, at.since) {
		s.client.cfg.Outliers.Failed(at.version, at.replica)
	}
	if s.Generates && o.err == nil {
		took = 0
	}
	o.score.count(at.version.Rollout, took)
}

// deadline returns when a call's time is up, so that an overloaded replica can refuse what it would not finish.
func (s *series) deadline(ctx context.Context, e *routing.Replica) (time.Time, bool) {
	if deadline, ok := ctx.Deadline(); ok || s.Timeout == 0 {
		return deadline, ok
	}
	if e.DoneWithin(s.Timeout / 20) { // a deadline would cost a fast model several percent, for the timer
		return time.Time{}, false
	}
	// The gateway's own limit must end the attempt first. A replica's timeout would pass for the client's.
	const margin = time.Second
	if e.Protocol != "" && !s.awaited.IsZero() { // the start of a server has its own limit
		return s.awaited.Add(s.Timeout + margin), true
	}
	return s.Arrived.Add(s.Timeout + margin), true
}

// avoid keeps the next attempts from a replica. If that is a canary, its version may be at fault.
func (s *series) avoid(at attempt) {
	s.skip = append(s.skip, at.replica)
	if at.version.Rollout != nil {
		s.skip = append(s.skip, at.version.Ready...)
	}
}

// formatTimeout formats d as a value for oip.HeaderTimeout.
func formatTimeout(d time.Duration) string {
	const limit = 99_999_999
	if us := max(1, d.Microseconds()); us <= limit {
		return strconv.FormatInt(us, 10) + "u"
	}
	return strconv.FormatInt(min(d.Milliseconds(), limit), 10) + "m"
}

// mayDoubt reports whether the request gets a second opinion. It gets at most one, and none about the silence of a
// replica that answers others.
func (s *series) mayDoubt(ctx context.Context, at attempt, o outcome) bool {
	justSlow := o.response == nil && at.replica.AnsweredSince(at.since)
	if justSlow || s.doubt != nil {
		return false
	}
	return ctx.Err() == nil && s.Budget.spend()
}

// settle decides the doubt, if any, by another replica's response.
func (s *series) settle(second *wire.Response) {
	if s.doubt == nil {
		return
	}
	at, first := s.doubt.at, s.doubt.outcome.response
	if second.Status >= http.StatusBadRequest {
		s.result.Final = first != nil && first.Status == second.Status
		return
	}

	s.client.cfg.Outliers.Failed(at.version, at.replica)
	if first != nil { // silence has been counted
		failed.count(at.version.Rollout, 0)
	}
}

// checkRetry returns nil if a failed attempt may be retried, or else the error for the client.
func (s *series) checkRetry(ctx context.Context, at attempt, v verdict) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if v.suspect {
		if err := s.checkCrash(at, v.err); err != nil {
			return err
		}
	}

	switch v.next {
	case awaitSlot:
		return nil
	case retryUnstarted:
		s.busy = nil
		s.skip = append(s.skip, at.replica)
		return nil
	case retryBusy:
		s.busy = v.err
		s.skip = append(s.skip, at.replica)
		return s.spendRetry(v.err)
	case retryBroken:
		s.busy = nil
		s.avoid(at)
		return s.spendRetry(oip.Errorf(502, "model %q: %v", s.Model, v.err))
	}
	return v.err
}

// spendRetry returns err unless both the request and its model have a retry left.
func (s *series) spendRetry(err error) error {
	s.started++
	if s.started < Max && s.Budget.spend() {
		return nil
	}
	return err
}

// checkCrash marks a request as a suspect (see suspect.go) if it may have crashed the replica. If the request was
// already a suspect, checkCrash quarantines it and returns an error.
func (s *series) checkCrash(at attempt, err error) error {
	if s.client.suspects.servedBefore(at.replica, at.message.Body) {
		return nil
	}
	if s.suspect != nil && s.client.suspects.quarantine(s.suspect) {
		s.client.cfg.Logger.With(s.IDs.Attr()).Warn("request may have crashed two replicas; quarantining it",
			"model", s.Model, "alloc", at.replica.Alloc, "error", err)
		return oip.Errorf(502, "model %q: this request may have crashed two replicas "+
			"and will not be retried: %v", s.Model, err)
	}
	s.client.suspects.leave(s.suspect)
	s.suspect = s.client.suspects.add(at.resource(), at.message.Body)
	return nil
}

// acquit records that a request got a response, so it is no longer suspected of crashing replicas.
func (s *series) acquit(at attempt, a *wire.Response) {
	if s.suspect != nil {
		s.client.suspects.clear(s.suspect)
	}
	s.client.suspects.recordServed(a.Replica, s.Arrived, at.message.Body)
}
