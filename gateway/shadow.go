package gateway

import (
	"context"
	"log/slog"
	"net/http"
	"slices"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/fill"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// shadower replays completed requests in the background and compares the responses. It replays the incumbent's requests
// against canaries, and the requests that a canary rejected against the incumbent.
type shadower struct {
	upstream *upstream
	projects *feast.Projects
	timeout  time.Duration
	log      *slog.Logger
	queue    *mirror.Queue
	capacity *capacity
}

// shadowRequest is a copy of a request and of the response that its client received.
type shadowRequest struct {
	canaries         *routing.Version
	incumbent        *routing.Version // set if a canary rejected the request
	request          encodedRequest
	response         []byte
	memory           reservation  // for the features and the response of the replay
	responseEncoding string       // see bodyEncoding
	features         *fill.Values // what the original request read, or nil
	ids              tracing.IDs
}

// add queues a served request for replay to canaries. Each rollout decides separately whether it gets a copy. add never
// blocks.
func (s *shadower) add(c *call, request encodedRequest, a *replicaResponse) {
	if a.version.Rollout != nil && a.rejected() && request.relay == nil { // a relayed one had its second opinion
		s.addRejected(c, request, a)
	}
	// Requests in a sequence are not replayed, because only the incumbent has the sequence's state.
	// Generated answers differ anyway, and a plain HTTP service's have no known format.
	canCompare := request.relay == nil || (c.route.Codec == route.JSON && !c.route.Streams)
	if c.sequence != "" || a.Status != http.StatusOK || !canCompare {
		return
	}
	for _, v := range a.version.Shadows {
		if v.Rollout.ShouldShadow() && !s.enqueue(&shadowRequest{canaries: v}, c, request, a) {
			v.Rollout.Count(canary.ShadowDropped)
		}
	}
}

// addRejected queues a request that a canary rejected, for s.recheck.
func (s *shadower) addRejected(c *call, request encodedRequest, a *replicaResponse) {
	rollout := a.version.Rollout
	var incumbent *routing.Version
	for _, v := range c.target.Versions {
		if v.Number == rollout.Incumbent && len(v.Ready) > 0 {
			incumbent = v
		}
	}
	switch {
	case incumbent != nil && c.sequence == "":
		if !s.enqueue(&shadowRequest{canaries: a.version, incumbent: incumbent}, c, request, a) {
			rollout.Count(canary.ShadowDropped)
		}
	// There is nothing to compare with, so assume that the canary is at fault if the request fits its signature.
	case a.code() == oip.CodeRejectedInput:
		rollout.Count(canary.Failed)
	default:
		rollout.Count(canary.Answered)
	}
}

// enqueue copies a request and its response into r and queues r. It returns false if the queue is full.
func (s *shadower) enqueue(r *shadowRequest, c *call, request encodedRequest, a *replicaResponse) bool {
	return s.queue.Add(c.tenant.name, a.sizeWith(request.body)+c.features.Size(), func() mirror.Replay {
		r.memory = reservation{capacity: s.capacity, tenant: c.tenant}
		r.request = request.clone()
		r.features = c.features
		r.response = slices.Clone(a.Body)
		if r.incumbent == nil { // a rejection is never decoded, and has no header if it is the gateway's own
			r.responseEncoding = bodyEncoding(a.Header)
		}
		r.ids = c.ids()
		return func(ctx context.Context) { s.run(ctx, r) }
	})
}

// run replays a request, and counts the outcome.
func (s *shadower) run(ctx context.Context, r *shadowRequest) {
	defer r.memory.release()
	replay := s.replay
	if r.incumbent != nil {
		replay = s.recheck
	}
	outcome, difference := replay(ctx, r)
	if ctx.Err() != nil {
		return
	}

	rollout := r.canaries.Rollout
	rollout.Count(outcome)
	if difference != "" && rollout.ShouldLog(time.Now()) {
		s.log.With(r.ids.Attr()).Info("canary response differs from the incumbent's",
			"trial", rollout.Id, "model", r.canaries.Metadata.Name,
			"version", rollout.Version, "incumbent", rollout.Incumbent, "difference", difference)
	}
}

// send sends a copy of a request to a replica, with the features that the replica takes. If they are those that the
// original request read, both get the same values.
func (s *shadower) send(
	ctx context.Context, v *routing.Version, e *routing.Replica, r *shadowRequest,
) (*replicaResponse, error) {
	request := r.request.addressed(v, e)
	if f := v.FeaturesOf(e); f != nil && request.relay == nil {
		reserve := r.memory.reserveForFeatures
		values := r.features
		decoded, err := request.decode()
		if err == nil && !values.Serves(f) {
			values, err = fill.Read(ctx, s.projects, f, decoded, reserve)
		}
		if err == nil {
			decoded, err = values.Fill(f, decoded, reserve)
		}
		if err == nil {
			request, err = encodeBinary(decoded)
		}
		if err != nil && isTemporary(err) {
			err = errNotStarted
		}
		if err != nil {
			return nil, err
		}
	}
	request.header = append(request.header, http1.Field{Name: tracing.RequestHeader, Value: r.ids.Request})
	e.InFlight.Add(1)
	defer e.InFlight.Add(-1)
	return s.upstream.send(ctx, sender{memory: &r.memory}, attempt{version: v, replica: e, encodedRequest: request})
}

// recheck sends the incumbent a request that a canary rejected with a 4xx status. If the incumbent serves the request,
// the canary has failed. If it rejects the request or fails too, the canary is no worse.
func (s *shadower) recheck(ctx context.Context, r *shadowRequest) (canary.Outcome, string) {
	ctx, cancel := context.WithTimeoutCause(ctx, s.timeout, http1.ErrRequestTimeout)
	defer cancel()
	v, e := routing.Pick([]*routing.Version{r.incumbent}, nil, time.Now())
	if e == nil {
		return canary.ShadowDropped, ""
	}
	a, err := s.send(ctx, v, e, r)
	if oip.StatusOf(err)/100 == 4 && !declined(err) { // the incumbent's features are missing too
		return canary.Answered, ""
	}
	if err != nil {
		return canary.ShadowDropped, ""
	}
	defer putBuffer(a.buffer)
	if a.Status == http.StatusOK {
		return canary.Failed, "the canary rejected a request that the incumbent serves: " + errtext.Clip(string(r.response))
	}
	return canary.Answered, ""
}

// replay sends a request to a canary and returns the outcome, with a description if the response differs.
func (s *shadower) replay(ctx context.Context, r *shadowRequest) (canary.Outcome, string) {
	ctx, cancel := context.WithTimeoutCause(ctx, s.timeout, http1.ErrRequestTimeout)
	defer cancel()
	v, e := routing.Pick([]*routing.Version{r.canaries}, nil, time.Now())
	if e == nil {
		return canary.ShadowDropped, ""
	}
	a, err := s.send(ctx, v, e, r)
	switch {
	case declined(err):
		return canary.ShadowDropped, ""
	case err != nil:
		return canary.ShadowFailed, err.Error()
	}
	defer putBuffer(a.buffer)
	if a.Status != http.StatusOK {
		return canary.ShadowFailed, a.asError().Error()
	}
	if r.request.relay != nil {
		return compared(canary.DiffJSON(r.response, a.Body))
	}
	got, err := a.decode()
	if err != nil {
		return canary.ShadowFailed, err.Error()
	}
	want, err := decodeResponse(r.response, r.responseEncoding)
	if err != nil {
		return canary.ShadowDropped, "" // nothing to compare against
	}
	if request, err := r.request.decode(); err == nil && vision.HasImage(request) {
		return compared(canary.DiffPhoto(want.Outputs, got.Outputs))
	}
	return compared(canary.Diff(want.Outputs, got.Outputs))
}

func compared(difference string) (canary.Outcome, string) {
	if difference != "" {
		return canary.ShadowDifferent, difference
	}
	return canary.ShadowSame, ""
}
