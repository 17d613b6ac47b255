package gateway

import (
	"context"
	"maps"
	"net/http"
	"strings"
	"time"

	"github.com/rxvision/rxvision/gateway/attempt"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/record"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// forward takes an admitted call through the queue and its attempts, which deliver any events. Afterwards, the request
// may be recorded or replayed to a canary. The response is valid until the call is freed.
func (g *Gateway) forward(c *call, p policy, encode encoder) (*wire.Response, error) {
	if err := c.reservation.Enter(c.ctx, p.priority, p.queue.Timeout); err != nil {
		return nil, err
	}
	c.ticket = g.queue.Ticket(c.forQueue(p.queue))
	defer c.ticket.Close()

	var message wire.Request // with entity keys instead of features
	compose := func(v *routing.Version, e *routing.Replica) (_ wire.Request, err error) {
		if message, err = encode(); err != nil {
			return message, err
		}
		return g.fillAttempt(c, p, message, v, e)
	}
	recorded := g.records.Sample()
	result, err := g.attempts.Do(c.ctx, attempt.Request{
		Policy: p.attempt, Model: c.model, Arrived: c.startedAt, IDs: c.ids, KeepEvents: recorded,
		Replicas: &c.ticket, Memory: &c.reservation, Budget: &stateOf(c.grant.Model).retries,
	}, compose, c.answering)
	c.attempted(result)
	if err != nil {
		return nil, err
	}

	if recorded {
		g.records.Add(recordOf(c, result.Sent, result.Response))
	}
	g.mirror.Add(c.forMirror(p.mirror, message), result.Response)
	return result.Response, nil
}

// answering notes that a replica has begun to serve the call. Events may follow at once.
func (c *call) answering(a *wire.Response) {
	c.ticket.Answering(a)
	if c.route.NamesModelInBody() && !c.route.OnlyCounts() {
		stateOf(c.grant.Model).counts.AddFirstToken(time.Since(c.startedAt))
		c.result.Version = a.Version.Number
		c.describeAnswer(c.stream)
	}
}

// attempted keeps the result of the call's attempts.
func (c *call) attempted(r attempt.Result) {
	c.attempts = r
	if r.Attempts > 0 {
		c.result.Attempts = r.Attempts
		c.result.Version = r.Version.Number
		c.result.Rollout = r.Version.RolloutID()
		c.result.Alloc = r.Replica.Alloc
	}
	if a := r.Response; a != nil {
		c.out = a.Buffer
		if a.Status == http.StatusOK {
			c.ticket.Answered(a)
		}
	}
}

func recordOf(c *call, sent wire.Request, a *wire.Response) record.Record {
	rec := record.Record{
		Time: c.startedAt, Model: c.model, Version: a.Version.Number, Alloc: a.Replica.Alloc, Status: a.Status,
		Took:     time.Since(c.startedAt),
		Request:  record.Body{Parts: sent.Body, Encoding: sent.Encoding()},
		Response: record.Body{Parts: [][]byte{a.Body}, Encoding: a.Encoding()},
	}
	if c.features.sent != nil {
		rec.Features = c.features.values.Record(c.features.sent)
	}
	if sent.Path != "" {
		path, _, _ := strings.Cut(sent.Path, "?")
		rec.Route = sent.Method + " " + path
	}
	return rec
}

// replay implements mirror.Sender.
func (g *Gateway) replay(
	ctx context.Context, r *mirror.Request, v *routing.Version, e *routing.Replica,
) (_ *wire.Response, release func(), err error) {
	memory := g.capacity.For(r.Tenant)
	defer func() {
		if err != nil {
			memory.Release()
		}
	}()

	message, err := g.fillCopy(ctx, r, featuresFor(r.Message, v, e), memory.ReserveForFeatures)
	if err != nil {
		return nil, nil, err
	}
	message.Header = append(message.Header, http1.Field{Name: tracing.RequestHeader, Value: r.IDs.Request})
	a, err := g.attempts.Once(ctx, v, e, message, &memory)
	return a, func() {
		wire.PutBuffer(a.Buffer)
		memory.Release()
	}, err
}

// An encoder returns the client's request for the next attempt.
type encoder func() (wire.Request, error)

func unchanged(r wire.Request) encoder { return func() (wire.Request, error) { return r, nil } }

// binary returns an encoder for the binary form of r. It reduces r's queue timeout by the time already spent.
func (c *call) binary(r *oip.Request) encoder {
	return func() (wire.Request, error) {
		adjusted := *r // change a copy, because each retry subtracts from the original timeout
		if timeout := r.Timeout(); timeout > 0 {
			left := max(time.Microsecond, timeout-time.Since(c.startedAt))
			adjusted.Parameters = maps.Clone(r.Parameters)
			adjusted.Parameters["timeout"] = uint64(left.Microseconds())
		}
		return wire.EncodeBinary(&adjusted)
	}
}

// run sends a decoded request to a replica. The response aliases the call's buffer.
func (g *Gateway) run(c *call, p policy, r *oip.Request) (*oip.Response, error) {
	a, err := g.forward(c, p, c.binary(wire.WithBinaryOutputs(r)))
	if err != nil {
		return nil, err
	}
	if a.Status != http.StatusOK {
		return nil, a.AsError()
	}
	return a.Decode()
}
