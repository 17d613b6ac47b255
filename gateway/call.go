package gateway

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/gateway/admission"
	"github.com/rxvision/rxvision/gateway/attempt"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/observe"
	"github.com/rxvision/rxvision/gateway/queue"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// call holds what a client has asked for, and what each stage has returned. No stage can see it.
type call struct {
	ctx          context.Context
	timeout      time.Duration // the gateway's limit on ctx; 0 if the call has a stream
	limit        queue.Limit   // extends the timeout; nil for gRPC
	startedAt    time.Time
	route        *route.Route
	method, path string
	part         string // see route.Match
	client       string // remote address, or the address that a trusted proxy reported
	model        string
	ref          string // version or alias; empty means the newest served version
	ids          tracing.IDs
	stream       *clientStream // see needsStream
	in, out      *[]byte       // pooled request and response buffers

	grant       admission.Grant
	reservation admission.Reservation
	features    features
	ticket      queue.Ticket
	attempts    attempt.Result
	result      observe.Result
}

// begin starts a call.
func (g *Gateway) begin(ctx context.Context, m route.Match) *call {
	return &call{
		ctx: ctx, timeout: g.cfg.Timeout, startedAt: time.Now(),
		route: m.Route, model: m.Model, ref: m.Version, part: m.Part,
		reservation: g.capacity.For(share.Tenant{}),
	}
}

// applyTimeout limits the call's context by the value of its timeout header, if any.
func (c *call) applyTimeout(header string) (context.CancelFunc, error) {
	if header == "" {
		return func() {}, nil
	}
	limit, ok := oip.ParseTimeout(header)
	if !ok {
		return nil, oip.Errorf(400, "%s: expected up to 8 digits and one of H, M, S, m, u, n, got %q",
			oip.HeaderTimeout, errtext.Clip(header))
	}
	// Do not use WithTimeoutCause here. The gateway's own timeouts have a custom cause, and package attempt recognizes
	// a client's timeout by the lack of one.
	ctx, cancel := context.WithTimeout(c.ctx, limit)
	c.ctx = ctx
	return cancel, nil
}

func (c *call) forAdmission() admission.Request {
	return admission.Request{Route: c.route, Model: c.model, Ref: c.ref, Client: c.client, Arrived: c.startedAt}
}

func (c *call) forQueue(p queue.Policy) queue.Request {
	return queue.Request{
		Policy: p, Model: c.model, Ref: c.ref, Rollout: c.grant.Rollout, Tenant: c.grant.Tenant, Arrived: c.startedAt,
		Slots: &stateOf(c.grant.Model).slots, Limit: c.limit,
	}
}

func (c *call) forMirror(p mirror.Policy, message wire.Request) *mirror.Request {
	return &mirror.Request{
		Policy: p, Model: c.grant.Model, Tenant: c.grant.Tenant, Message: message, Features: c.features.values, IDs: c.ids,
	}
}

// admit admits a call whose model is known.
func (g *Gateway) admit(c *call, header admission.Header) (err error) {
	if c.route.Needs == nil {
		return nil
	}
	if observe.Traced(c.route) {
		c.ids.Span = g.cfg.Tracer.Start(c.route.Name, c.startedAt, header(tracing.Parent), header(tracing.State))
		c.ids.Span.SetRequest(c.ids.Request)
	}

	if c.grant, err = g.admitter.Admit(c.ctx, c.forAdmission(), header); err != nil {
		return err
	}
	return c.reservation.ChargeTo(c.grant.Tenant)
}

// visibleModels admits a call that lists models, and returns those for which its caller has one of the capabilities.
func (g *Gateway) visibleModels(c *call, header admission.Header, anyOf ...acl.Capability) ([]*routing.Model, error) {
	models, grant, err := g.admitter.VisibleModels(c.ctx, c.forAdmission(), header, anyOf...)
	c.grant = grant
	if err != nil {
		return nil, err
	}
	return models, c.reservation.ChargeTo(grant.Tenant)
}

// reserveAnswer counts the bytes of an answer, which a slow client keeps in memory. A small answer is free, so that
// health checks pass while the memory is in use.
func (c *call) reserveAnswer(bytes int) error {
	const small = 16 << 10
	if bytes <= small {
		return nil
	}
	return c.reservation.Reserve(int64(bytes))
}

// finish counts and logs a completed call.
func (g *Gateway) finish(c *call, status int, err error) {
	g.admitter.Leave(&c.grant)
	c.result.Status = status
	c.result.Err = err
	if answered := err == nil && c.route.Infers(); answered && c.grant.Caller.Accessor != "" {
		stateOf(c.grant.Model).counts.AddRequest(c.account())
	}
	g.observer.Finish(c.ctx, &observe.Request{
		Arrived: c.startedAt, Route: c.route, Method: c.method, Path: c.path, Client: c.client,
		Model: c.model, Target: c.grant.Model, IDs: c.ids, Person: c.grant.Caller.Person, Key: c.grant.Caller.Key,
	}, &c.result)
}

// account returns the account that pays for an admitted call.
func (c *call) account() pb.TokenAccount {
	namespace := c.grant.Model.Namespace // for an answer from the cache
	if replica := c.attempts.Replica; replica != nil {
		namespace = replica.Namespace
	}
	caller := c.grant.Caller
	return pb.TokenAccount{
		Namespace: namespace, Model: c.model, Client: caller.Accessor, Person: caller.Person, Key: caller.Key,
	}
}

// free releases the memory of a finished call. It also releases anything else that the call still holds, such as its
// in-flight slot after a panic.
func (g *Gateway) free(c *call) {
	c.reservation.Release()
	g.admitter.Leave(&c.grant)
	wire.PutBuffer(c.in)
	wire.PutBuffer(c.out)
	c.in = nil
	c.out = nil
}
