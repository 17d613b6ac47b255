package attempt

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const (
	streamBuffer      = 8 << 10 // bytes per read of a stream
	maxRecordedEvents = 1 << 20 // bytes of a stream that a record keeps
)

// replicaKey is the context key under which Client.open passes routing.Replica.Key to the dialer.
type replicaKey struct{}

// newStreamTransport returns the transport for Client.open.
func (c *Client) newStreamTransport() *http.Transport {
	return &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			key, _ := ctx.Value(replicaKey{}).(string)
			conn, err := c.dial(ctx, key) // adds TLS
			if err != nil {
				return nil, fmt.Errorf("%w: %w", http1.ErrNotSent, err)
			}
			return conn, nil
		},
		MaxIdleConnsPerHost: c.cfg.MaxIdle, IdleConnTimeout: workerIdle, MaxResponseHeaderBytes: int64(c.cfg.MaxHeader),
		MaxIdleConns: c.cfg.MaxIdle, DisableCompression: true,
	}
}

// open is like send for a request that asks for events. It returns when the first has arrived. Closing the connection
// stops the generation.
func (c *Client) open(ctx context.Context, at attempt, to *Events) (o outcome) {
	span := at.span.Call("attempt")
	defer func() {
		if o.events == nil {
			span.End(o.err, slog.String("rxvision.alloc", at.replica.Alloc))
		}
	}()
	response, err := c.roundTrip(ctx, span, at)
	if err != nil {
		return c.judge(ctx, &at, facts{err: err}, 0)
	}

	a := &wire.Response{
		Reply: &http1.Reply{Status: response.StatusCode}, Fields: response.Header, Version: at.version, Replica: at.replica,
	}
	s := &eventStream{client: c, to: to, at: at, ctx: ctx, span: span, response: a, body: response.Body}
	isService := to.Request == nil
	switch {
	case isService && a.Status/100 == 2 && response.ContentLength < 0:
		return s.beginParts()
	case !isService && a.Status == http.StatusOK && strings.HasPrefix(a.Header("Content-Type"), "text/event-stream"):
		return s.begin()
	}

	defer response.Body.Close()
	a.Body, err = http1.ReadAll(response.Body, c.cfg.MaxBody, at.memory.Reserve)
	wantsEvents := !isService && to.Request.Stream
	if err == nil && a.Status == http.StatusOK && wantsEvents { // the client would read an empty stream
		err = oip.Errorf(http.StatusBadGateway, `the server of model %q does not stream: remove "stream"`, at.model)
	}
	return c.judge(ctx, &at, facts{response: a, err: err}, 0)
}

func (c *Client) roundTrip(ctx context.Context, span *tracing.Span, at attempt) (*http.Response, error) {
	e := at.replica
	ctx = context.WithValue(ctx, replicaKey{}, e.Key)
	host := strconv.FormatUint(routing.Hash([]byte(e.Key)), 16) // connections are pooled by host
	r, err := http.NewRequestWithContext(ctx, at.message.Method, "http://"+host+at.message.Path, nil)
	if err != nil {
		return nil, err
	}

	// The transport may still read the body after a response, so the body must not be from the pool.
	r.GetBody = func() (io.ReadCloser, error) {
		return io.NopCloser(new(net.Buffers(slices.Clone(at.message.Body)))), nil
	}
	r.Body, _ = r.GetBody()
	for _, part := range at.message.Body {
		r.ContentLength += int64(len(part))
	}
	if r.ContentLength == 0 {
		r.Body = http.NoBody
	}
	r.Host = e.Address
	if at.repeatable {
		r.Header["Idempotency-Key"] = nil // not sent; lets net/http replace an idle connection that has just closed
	}
	for _, f := range at.message.Header {
		r.Header.Set(f.Name, f.Value)
	}
	for name, value := range span.Header {
		r.Header.Set(name, value)
	}
	return c.streams.RoundTrip(r)
}

// An eventStream is a replica's answer that arrives as server-sent events, or in parts.
type eventStream struct {
	client   *Client
	to       *Events
	response *wire.Response
	at       attempt
	ctx      context.Context // of the attempt
	span     *tracing.Span
	body     io.ReadCloser
	reply    *openai.Reply

	in, out  []byte
	ended    error         // of the last read; io.EOF at the end
	reserved int64         // bytes
	first    time.Duration // until the first event
}

// begin waits for the first event. Until then, another replica can still take the request.
func (s *eventStream) begin() outcome {
	s.in = make([]byte, streamBuffer)
	s.reply = openai.NewReply(s.to.Request)
	f := facts{response: s.response}
	for f.err == nil && !f.errorEvent {
		progressed, err := s.read()
		switch {
		case err != nil:
			f.err = err
		case progressed:
			s.first = time.Since(s.at.since)
			return outcome{response: s.response, events: s}
		case s.reply.Failure != nil:
			s.response.Status = openai.StatusOfEvent(s.reply.Failure)
			s.response.Body = s.reply.Failure
			f.errorEvent = true
		default:
			f.err = s.broken()
		}
	}

	_ = s.body.Close() // nothing was written through it
	return s.client.judge(s.ctx, &s.at, f, 0)
}

// read consumes the next bytes, and reports whether they were progress. It leaves the client's events in s.out.
func (s *eventStream) read() (progressed bool, _ error) {
	var size int
	size, s.ended = s.body.Read(s.in)
	before := s.reply.Events()
	s.out = s.reply.Feed(s.out[:0], s.in[:size])
	progressed = len(s.out) > 0 || s.reply.Events() > before || s.reply.Complete()
	if progressed {
		s.at.watchdog.progress()
		s.at.replica.Recovered()
	}

	held := s.reply.Memory() + int64(cap(s.out))
	if held > s.client.cfg.MaxBody {
		return false, &http.MaxBytesError{Limit: s.client.cfg.MaxBody}
	}
	if held > s.reserved {
		if err := s.at.memory.Reserve(held - s.reserved); err != nil {
			return false, err
		}
		s.reserved = held
	}
	return progressed, nil
}

// complete reports whether the answer has arrived. It is good even if the connection has then broken, unless more
// choices were due.
func (s *eventStream) complete() bool {
	return s.ended != nil && s.reply.Complete() && (errors.Is(s.ended, io.EOF) || s.reply.Done())
}

// broken returns an error if the stream has ended. The caller has checked that it is not complete.
func (s *eventStream) broken() error {
	if errors.Is(s.ended, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return s.ended
}

// deliver passes the events on as they arrive, and judges the attempt. If the client wants no events, it returns the
// assembled answer. Otherwise it returns the first events, if keep is set.
func (s *eventStream) deliver(keep bool) ([]byte, error) {
	defer s.body.Close()
	body, err := s.copyEvents(keep)
	o := s.client.judge(s.ctx, &s.at, facts{response: s.response, err: err}, 0)
	o.score.count(s.at.version.Rollout, s.first)

	switch {
	case o.err == nil, oip.StatusOf(o.err) != 0, errors.Is(o.err, wire.ErrClientGone):
		err = o.err
	case s.ctx.Err() != nil:
		err = context.Cause(s.ctx)
	default: // it is too late for a retry
		err = s.brokeOff(o.err)
	}
	s.span.End(err, slog.String("rxvision.alloc", s.at.replica.Alloc))
	return body, err
}

// roomToRecord reports whether s.out can join the bytes that are already kept, and reserves memory for it.
func (s *eventStream) roomToRecord(kept int) bool {
	return kept < maxRecordedEvents && s.at.memory.Reserve(int64(len(s.out))) == nil
}

func (s *eventStream) copyEvents(keep bool) (body []byte, _ error) {
	if s.reply == nil {
		return s.copyParts(keep)
	}
	for {
		if s.complete() && s.to.Request.Stream {
			s.out = s.reply.End(s.out)
		}
		keep = keep && s.roomToRecord(len(body))
		if keep {
			body = append(body, s.out...)
		}
		if err := s.to.Write(s.out); err != nil {
			return nil, err
		}

		switch {
		case s.reply.Failure != nil:
			return nil, wire.NewRejection(openai.StatusOfEvent(s.reply.Failure), s.reply.Failure)
		case s.complete() && s.to.Request.Stream:
			return body, nil
		case s.complete():
			if body = s.reply.Assembled(); body == nil {
				return nil, s.brokeOff(io.ErrUnexpectedEOF)
			}
			return body, nil
		case s.ended != nil:
			return nil, s.broken()
		}
		if _, err := s.read(); err != nil {
			return nil, err
		}
	}
}

func (s *eventStream) brokeOff(err error) error {
	return oip.Errorf(http.StatusBadGateway, "the answer of model %q broke off: %v", s.at.model, err)
}
