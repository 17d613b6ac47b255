package gateway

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
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const (
	streamBuffer      = 8 << 10 // bytes per read of a stream
	maxRecordedEvents = 1 << 20 // bytes of a stream that a record keeps
)

var errClientGone = errors.New("the client has stopped reading")

// replicaKey is the context key under which upstream.open passes routing.Replica.Key to the dialer.
type replicaKey struct{}

// newStreamTransport returns the transport for upstream.open.
func (u *upstream) newStreamTransport(maxIdle int) *http.Transport {
	return &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			key, _ := ctx.Value(replicaKey{}).(string)
			conn, err := u.dial(ctx, key) // adds TLS
			if err != nil {
				return nil, fmt.Errorf("%w: %w", http1.ErrNotSent, err)
			}
			return conn, nil
		},
		MaxIdleConnsPerHost: maxIdle, IdleConnTimeout: workerIdle, MaxResponseHeaderBytes: maxHeader,
		DisableCompression: true,
	}
}

// open is like send for a request that asks for events. It returns when the first has arrived, and the caller must
// then close the response's events. Closing the connection stops the generation.
func (u *upstream) open(ctx context.Context, c *call, at attempt) (a *replicaResponse, err error) {
	span := c.span.Call("attempt")
	defer func() {
		if a == nil || a.events == nil {
			span.End(err, slog.String("rxvision.alloc", at.replica.Alloc))
		}
	}()
	response, err := u.roundTrip(ctx, span, at)
	if err != nil {
		return nil, u.sendError(ctx, at.version, at.replica, err)
	}
	a = &replicaResponse{
		Reply: &http1.Reply{Status: response.StatusCode}, header: response.Header, version: at.version, replica: at.replica,
	}
	if a.Status == http.StatusOK && strings.HasPrefix(a.Header("Content-Type"), "text/event-stream") {
		s := &eventStream{upstream: u, call: c, at: at, ctx: ctx, span: span, body: response.Body}
		return s.begin(a)
	}

	defer response.Body.Close()
	if a.Body, err = http1.ReadAll(response.Body, u.maxBody, c.reserve); err != nil {
		return nil, u.sendError(ctx, at.version, at.replica, err)
	}
	if err := u.checkReply(at.encodedRequest, a, 0); err != nil {
		return nil, err
	}
	if a.Status == http.StatusOK && c.request.Stream { // the client would read the response as an empty stream
		return nil, oip.Errorf(http.StatusBadGateway, `the server of model %q does not stream: remove "stream"`, c.model)
	}
	return a, nil
}

func (u *upstream) roundTrip(ctx context.Context, span *tracing.Span, at attempt) (*http.Response, error) {
	e := at.replica
	ctx = context.WithValue(ctx, replicaKey{}, e.Key)
	host := strconv.FormatUint(routing.Hash([]byte(e.Key)), 16) // connections are pooled by host
	r, err := http.NewRequestWithContext(ctx, at.relay.method, "http://"+host+at.relay.path, nil)
	if err != nil {
		return nil, err
	}

	// The transport may still read the body after a response, so a relayed call's body is not from the pool.
	r.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(new(net.Buffers(slices.Clone(at.body)))), nil }
	r.Body, _ = r.GetBody()
	for _, part := range at.body {
		r.ContentLength += int64(len(part))
	}
	r.Host = e.Address
	r.Header["Idempotency-Key"] = nil // not sent; lets net/http replace an idle connection that has just closed
	for _, f := range at.header {
		r.Header.Set(f.Name, f.Value)
	}
	for name, value := range span.Header {
		r.Header.Set(name, value)
	}
	return u.streams.RoundTrip(r)
}

// An eventStream is a replica's answer that arrives as server-sent events.
type eventStream struct {
	upstream *upstream
	call     *call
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
func (s *eventStream) begin(a *replicaResponse) (_ *replicaResponse, err error) {
	s.in = make([]byte, streamBuffer)
	s.reply = openai.NewReply(s.call.request)
	for progressed := false; !progressed && err == nil; {
		if progressed, err = s.read(); progressed || err != nil {
			break
		}
		if s.reply.Failure != nil {
			a.Status = http.StatusBadGateway
			a.Body = s.reply.Failure
			return a, s.body.Close()
		}
		err = s.broken()
	}
	if err != nil {
		_ = s.body.Close() // nothing was written through it
		return nil, err
	}
	s.first = time.Since(s.call.replicaSince)
	a.events = s
	return a, nil
}

// read consumes the next bytes, and reports whether they were progress. It leaves the client's events in s.out.
func (s *eventStream) read() (progressed bool, _ error) {
	var size int
	size, s.ended = s.body.Read(s.in)
	before := s.reply.Events()
	s.out = s.reply.Feed(s.out[:0], s.in[:size])
	progressed = len(s.out) > 0 || s.reply.Events() > before || s.reply.Complete()
	if progressed {
		s.call.watchdog.progress()
		s.at.replica.Recovered()
	}

	held := s.reply.Memory() + int64(cap(s.out))
	if held > s.upstream.maxBody {
		return false, s.upstream.sendError(s.ctx, s.at.version, s.at.replica, &http.MaxBytesError{Limit: s.upstream.maxBody})
	}
	if held > s.reserved {
		if err := s.call.reserve(held - s.reserved); err != nil {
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
	if s.ended == nil {
		return nil
	}
	err := s.ended
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return s.upstream.sendError(s.ctx, s.at.version, s.at.replica, err)
}

// deliver passes the events on as they arrive. If the client wants none, it returns the assembled answer. Otherwise it
// returns the first events, if the call is recorded.
func (s *eventStream) deliver() (body []byte, err error) {
	c := s.call
	defer func() {
		_ = s.body.Close() // nothing was written through it
		s.span.End(err, slog.String("rxvision.alloc", s.at.replica.Alloc))
	}()
	for {
		if s.complete() && c.request.Stream {
			s.out = s.reply.End(s.out)
		}
		if c.recorded && len(body) < maxRecordedEvents {
			body = append(body, s.out...)
		}
		if err := c.stream.writeEvents(s.out); err != nil {
			return nil, err
		}

		switch {
		case s.reply.Failure != nil:
			return nil, newRejection(http.StatusBadGateway, s.reply.Failure)
		case s.complete() && c.request.Stream:
			return body, nil
		case s.complete():
			if body = s.reply.Assembled(); body == nil {
				return nil, s.brokeOff(io.ErrUnexpectedEOF)
			}
			return body, nil
		case s.ended != nil:
			return nil, s.brokeOff(s.broken())
		}
		if _, err := s.read(); err != nil {
			return nil, err
		}
	}
}

func (s *eventStream) brokeOff(err error) error {
	if s.ctx.Err() != nil {
		return s.call.watchdog.explain(context.Cause(s.ctx))
	}
	return oip.Errorf(http.StatusBadGateway, "the answer of model %q broke off: %v", s.call.model, err)
}

// A clientStream answers a relayed call. Unlike an http1.Exchange, it can send events, and its time limit applies to
// each write.
type clientStream struct {
	w         http.ResponseWriter
	control   *http.ResponseController
	timeout   time.Duration
	extended  time.Time // when the write deadline was last set
	streaming bool      // the client has received the head of a stream
}

func newClientStream(x *http1.Exchange, timeout time.Duration) *clientStream {
	s := &clientStream{w: x.Stream(), timeout: timeout}
	s.control = http.NewResponseController(s.w)
	_ = s.control.SetWriteDeadline(time.Time{}) // write sets its own
	return s
}

func (s *clientStream) SetHeader(name, value string) { s.w.Header().Set(name, value) }

func (s *clientStream) RespondCompressed(parts ...[]byte) error {
	return s.Respond(http.StatusOK, parts...)
}

func (s *clientStream) Respond(status int, parts ...[]byte) error {
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	s.SetHeader("Content-Length", strconv.Itoa(size))
	s.w.WriteHeader(status)
	return s.write(parts...)
}

// writeEvents sends the client a part of a stream, unless that is empty.
func (s *clientStream) writeEvents(events []byte) error {
	if len(events) == 0 {
		return nil
	}
	if !s.streaming {
		s.streaming = true
		s.SetHeader("Content-Type", "text/event-stream")
		s.SetHeader("Cache-Control", "no-store")
		s.SetHeader("X-Accel-Buffering", "no") // for nginx
	}
	return s.write(events)
}

func (s *clientStream) write(parts ...[]byte) (err error) {
	// With HTTP/2, the deadline also ends a stream that is not being written, so it must outlast any pause.
	if time.Since(s.extended) > s.timeout/2 {
		s.extended = time.Now()
		_ = s.control.SetWriteDeadline(s.extended.Add(2*s.timeout + time.Second)) // if this fails, so does the write
	}
	for _, part := range parts {
		if err == nil && len(part) > 0 {
			_, err = s.w.Write(part)
		}
	}
	if err == nil {
		err = s.control.Flush()
	}
	if err != nil {
		return fmt.Errorf("%w: %w", errClientGone, err)
	}
	return nil
}
