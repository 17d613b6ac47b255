package mirror

import (
	"context"
	"log/slog"
	"net/http"
	"slices"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/fill"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// Policy determines which replays a request allows.
type Policy struct {
	Compare    bool // a canary should give the same answer as the incumbent
	Recheck    bool // no other replica has seen the request if a canary rejects it
	InSequence bool // only the replica that has answered holds the request's state
}

// Request describes a request that has been answered.
type Request struct {
	Policy
	Model    *routing.Model
	Tenant   share.Tenant
	Message  wire.Request // with entity keys instead of features
	Features *fill.Values // what the request has read, or nil
	IDs      tracing.IDs
}

// A Sender sends a copy of a request to a replica. Unless it fails, the caller must release the response.
type Sender func(
	ctx context.Context, r *Request, v *routing.Version, e *routing.Replica,
) (_ *wire.Response, release func(), _ error)

// Mirror replays completed requests in the background and compares the responses. It replays the incumbent's requests
// against canaries, and the requests that a canary rejected against the incumbent.
type Mirror struct {
	send    Sender
	timeout time.Duration
	log     *slog.Logger
	queue   *Queue
}

// New returns a Mirror whose replays have the given timeout. The caller must close it.
func New(send Sender, timeout time.Duration, log *slog.Logger) *Mirror {
	return &Mirror{send: send, timeout: timeout, log: log, queue: NewQueue()}
}

// Close cancels the replays, and waits for them.
func (m *Mirror) Close() { m.queue.Close() }

// shadowRequest is a copy of a request and of the response that its client received.
type shadowRequest struct {
	Request
	canaries         *routing.Version
	incumbent        *routing.Version // set if a canary rejected the request
	response         []byte
	responseEncoding string
}

// Add queues a served request for replay to canaries. Each rollout decides separately whether it gets a copy. Add never
// blocks.
func (m *Mirror) Add(r *Request, a *wire.Response) {
	if r.Recheck && a.Version.Rollout != nil && a.Rejected() {
		m.AddRejected(r, a)
	}
	if !r.Compare || a.Status != http.StatusOK {
		return
	}
	for _, v := range a.Version.Shadows {
		if v.Rollout.ShouldShadow() && !m.enqueue(&shadowRequest{Request: *r, canaries: v}, a) {
			v.Rollout.Count(canary.ShadowDropped)
		}
	}
}

// AddRejected queues a request that a canary rejected, to learn whether the incumbent serves it.
func (m *Mirror) AddRejected(r *Request, a *wire.Response) {
	rollout := a.Version.Rollout
	var incumbent *routing.Version
	for _, v := range r.Model.Versions {
		if v.Number == rollout.Incumbent && len(v.Ready) > 0 {
			incumbent = v
		}
	}
	switch {
	case incumbent != nil && !r.InSequence:
		if !m.enqueue(&shadowRequest{Request: *r, canaries: a.Version, incumbent: incumbent}, a) {
			rollout.Count(canary.ShadowDropped)
		}
	// There is nothing to compare with, so assume that the canary is at fault if the request fits its signature.
	case a.Code() == oip.CodeRejectedInput:
		rollout.Count(canary.Failed)
	default:
		rollout.Count(canary.Answered)
	}
}

// enqueue copies a request and its response into r and queues r. It returns false if the queue is full.
func (m *Mirror) enqueue(r *shadowRequest, a *wire.Response) bool {
	return m.queue.Add(r.Tenant.Name, a.SizeWith(r.Message.Body)+r.Features.Size(), func() Replay {
		r.Message = r.Message.Clone()
		r.response = slices.Clone(a.Body)
		if r.incumbent == nil { // a rejection is never decoded, and has no header if it is the gateway's own
			r.responseEncoding = a.Encoding()
		}
		return func(ctx context.Context) { m.run(ctx, r) }
	})
}

// run replays a request, and counts the outcome.
func (m *Mirror) run(ctx context.Context, r *shadowRequest) {
	replay := m.replay
	if r.incumbent != nil {
		replay = m.recheck
	}
	outcome, difference := replay(ctx, r)
	if ctx.Err() != nil {
		return
	}

	rollout := r.canaries.Rollout
	rollout.Count(outcome)
	if difference != "" && rollout.ShouldLog(time.Now()) {
		m.log.With(r.IDs.Attr()).Info("canary response differs from the incumbent's",
			"trial", rollout.Id, "model", r.canaries.Metadata.Name,
			"version", rollout.Version, "incumbent", rollout.Incumbent, "difference", difference)
	}
}

// recheck sends the incumbent a request that a canary rejected with a 4xx status. If the incumbent serves the request,
// the canary has failed. If it rejects the request or fails too, the canary is no worse.
func (m *Mirror) recheck(ctx context.Context, r *shadowRequest) (canary.Outcome, string) {
	ctx, cancel := context.WithTimeoutCause(ctx, m.timeout, http1.ErrRequestTimeout)
	defer cancel()
	v, e := routing.Pick([]*routing.Version{r.incumbent}, nil, time.Now())
	if e == nil {
		return canary.ShadowDropped, ""
	}
	a, release, err := m.send(ctx, &r.Request, v, e)
	if oip.StatusOf(err)/100 == 4 && !wire.Declined(err) { // the incumbent's features are missing too
		return canary.Answered, ""
	}
	if err != nil {
		return canary.ShadowDropped, ""
	}
	defer release()
	if a.Status == http.StatusOK {
		return canary.Failed, "the canary rejected a request that the incumbent serves: " + errtext.Clip(string(r.response))
	}
	return canary.Answered, ""
}

// replay sends a request to a canary and returns the outcome, with a description if the response differs.
func (m *Mirror) replay(ctx context.Context, r *shadowRequest) (canary.Outcome, string) {
	ctx, cancel := context.WithTimeoutCause(ctx, m.timeout, http1.ErrRequestTimeout)
	defer cancel()
	v, e := routing.Pick([]*routing.Version{r.canaries}, nil, time.Now())
	if e == nil {
		return canary.ShadowDropped, ""
	}
	a, release, err := m.send(ctx, &r.Request, v, e)
	switch {
	case wire.Declined(err):
		return canary.ShadowDropped, ""
	case err != nil:
		return canary.ShadowFailed, err.Error()
	}
	defer release()
	if a.Status != http.StatusOK {
		return canary.ShadowFailed, a.AsError().Error()
	}
	if r.Message.Protocol == wire.OpenAI {
		return compared(canary.DiffJSON(r.response, a.Body))
	}
	got, err := a.Decode()
	if err != nil {
		return canary.ShadowFailed, err.Error()
	}
	want, err := oip.DecodeResponseAs(r.response, r.responseEncoding)
	if err != nil {
		return canary.ShadowDropped, "" // nothing to compare against
	}
	if request, err := r.Message.Decode(); err == nil && vision.HasImage(request) {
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
