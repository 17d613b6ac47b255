package gateway

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const (
	streamBuffer   = 8 << 10  // bytes per read of a stream
	maxFailureBody = 64 << 10 // bytes of a replica's error
	// headerDeclined marks the responses of a node's proxy that has not passed the request on.
	headerDeclined = "Rx-Replica"
)

var (
	errBusy       = errors.New("no free slot")
	errClientGone = errors.New("the client has stopped reading")
)

// generation is the state of a request to the OpenAI API.
type generation struct {
	gateway *Gateway
	call    *call
	request *openai.Request
	retries retryState
	silence *time.Timer // cancels the call

	client    http.ResponseWriter
	control   *http.ResponseController
	extended  time.Time // when the write deadline was last set
	streaming bool      // the client has received the head of a stream
	final     bool      // the client should not repeat the request

	// These describe the current attempt.
	reply      *openai.Reply
	sentAt     time.Time
	firstToken time.Duration // 0 until the replica has begun its answer, after which there are no retries
}

// rejection is an error response of a model's server.
type rejection struct {
	error
	body []byte // in OpenAI's format
	at   attempt
}

func (r *rejection) Unwrap() error { return r.error }

func newRejection(at attempt, status int, body []byte) *rejection {
	message, body := openai.ReadFailure(status, body)
	return &rejection{oip.Errorf(status, "%s", message), body, at}
}

// run tries replicas until one has begun its answer, and relays that.
//
// Servers answer some mistakes of clients with status 500, and a broken canary may answer everything with 400. So such
// a rejection counts against a replica only if another replica serves the same request.
func (n *generation) run() error {
	g, c := n.gateway, n.call
	prefix := rand.Uint64()
	if beginning := n.request.Beginning(); len(beginning) > 0 {
		prefix = routing.Hash(beginning)
	}
	s := &n.retries
	defer g.held.leave(&s.ticket)
	var doubted *rejection
	g.retrier.budget.earn()
	for {
		at, err := g.takeSlot(c, s, prefix, doubted == nil)
		switch {
		case doubted != nil && at.replica == nil:
			return doubted
		case err != nil:
			return err
		}
		err = n.try(&at)

		var rejected *rejection
		switch {
		case n.firstToken > 0:
			if doubted != nil {
				g.outliers.Failed(doubted.at.version, doubted.at.replica)
				countGeneration(doubted.at.version, canary.Failed)
			}
			n.judge(at, err)
			return err
		case errors.Is(err, errBusy):
		case errors.As(err, &rejected):
			status := oip.StatusOf(err)
			if doubted != nil {
				n.final = status == oip.StatusOf(doubted)
				return err
			}
			suspicious := status >= http.StatusInternalServerError || at.version.Rollout != nil
			if !suspicious || status == http.StatusTooManyRequests || !g.retrier.budget.spend() {
				return err
			}
			if s.skip = append(s.skip, at.replica); at.version.Rollout != nil {
				s.skip = append(s.skip, at.version.Ready...)
			}
			doubted = rejected
		default:
			if oip.StatusOf(err) == 0 && !errors.Is(err, errNotStarted) {
				n.judge(at, err)
			}
			if err := g.retrier.checkRetry(c, s, at, err); err != nil {
				return err
			}
		}
	}
}

// judge records the outcome of an attempt that the replica has worked on. A canary's latency is that of its first
// token, because the rest depends on the request.
func (n *generation) judge(at attempt, err error) {
	cause := context.Cause(n.call.ctx)
	abandoned := errors.Is(err, errClientGone) || cause != nil && !errors.Is(cause, http1.ErrRequestTimeout)
	rollout := at.version.Rollout
	switch {
	case err != nil && !abandoned:
		countGeneration(at.version, canary.Failed)
	case n.firstToken == 0:
	case rollout != nil && rollout.SlowUs > 0 && n.firstToken.Microseconds() > rollout.SlowUs:
		rollout.Count(canary.Slow)
	default:
		countGeneration(at.version, canary.Answered)
	}
}

func countGeneration(v *routing.Version, outcome canary.Outcome) {
	if v.Rollout != nil {
		v.Rollout.Count(outcome)
	}
}

// try sends the request to the replica whose slot it holds, relays the answer, and releases the slot.
func (n *generation) try(at *attempt) (err error) {
	g, c, e := n.gateway, n.call, at.replica
	defer releaseSlot(c, e)
	name := cmp.Or(e.ServedName, c.model)
	if e.Protocol == "" {
		name = c.model + ":" + strconv.FormatUint(at.version.Number, 10)
	}
	at.body = [][]byte{n.request.Encode(name)}
	if err := g.retrier.screen(c, *at); err != nil {
		return err
	}

	span := c.span.Call("attempt")
	defer func() { span.End(err, slog.String("rxvision.alloc", e.Alloc)) }()
	n.sentAt = time.Now()
	response, err := g.upstream.open(c, span, *at)
	if err == nil {
		defer response.Body.Close()
		if response.Header.Get(headerDeclined) == "busy" {
			_, _ = io.CopyN(io.Discard, response.Body, maxFailureBody) // keeps the connection
			e.MarkBusy(time.Now())
			return errBusy
		}
	}
	if c.attempts++; c.attempts > 1 {
		g.retrier.retries.Add(1)
	}
	c.version = at.version.Number
	c.rolloutID = at.version.RolloutID()
	c.alloc = e.Alloc
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return n.refusal(*at, response)
	}

	defer e.MarkFree()
	n.reply = openai.NewReply(n.request)
	if strings.HasPrefix(response.Header.Get("Content-Type"), "text/event-stream") {
		err = n.relay(*at, response.Body)
	} else {
		err = n.relayWhole(*at, response.Body)
	}
	if n.firstToken == 0 {
		return err
	}
	c.tokens = n.reply.Usage()
	g.chargeTokens(c, e)
	if oip.StatusOf(err) == 0 && err != nil && c.ctx.Err() == nil && !errors.Is(err, errClientGone) {
		return oip.Errorf(http.StatusBadGateway, "the answer of model %q broke off: %v", c.model, err)
	}
	return err
}

// refusal returns the error for a response whose status is not 200.
func (n *generation) refusal(at attempt, response *http.Response) error {
	body, _ := io.ReadAll(io.LimitReader(response.Body, maxFailureBody)) // the status matters most
	status := response.StatusCode
	if status < http.StatusBadRequest {
		status = http.StatusInternalServerError
	}
	r := newRejection(at, status, body)
	switch status {
	case http.StatusServiceUnavailable: // draining, loading, or not listening
		return fmt.Errorf("replica %s is not ready: %w: %s", at.replica.Alloc, errNotStarted, r.Error())
	case http.StatusBadGateway: // the server behind the proxy has dropped the request
		return n.gateway.upstream.sendError(n.call.ctx, at.version, at.replica, errors.New(r.Error()))
	}
	return r
}

// begin records that the replica has begun its answer.
func (n *generation) begin(at attempt) {
	c := n.call
	n.firstToken = max(1, time.Since(n.sentAt))
	n.gateway.held.leave(&n.retries.ticket)
	at.replica.Recovered()
	at.replica.QueueTime.Add(strconv.FormatInt(n.sentAt.Sub(c.startedAt).Microseconds(), 10))
	n.gateway.retrier.succeeded(c, at, &replicaResponse{replica: at.replica})
	n.gateway.retrier.release(c)
	countsOf(c.route).firstToken.add(http.StatusOK, time.Since(c.startedAt))
}

// relay passes on the events of a stream as they arrive, or assembles them into one response.
func (n *generation) relay(at attempt, body io.Reader) error {
	g, c, reply := n.gateway, n.call, n.reply
	in := make([]byte, streamBuffer)
	var out []byte
	var held, reserved int64
	for {
		size, err := body.Read(in)
		before := reply.Events()
		out = reply.Feed(out[:0], in[:size])
		if len(out) > 0 || reply.Events() > before || reply.Complete() {
			if n.firstToken == 0 {
				n.begin(at)
			}
			n.silence.Reset(g.cfg.Timeout)
		}
		// A complete answer is good even if the connection then breaks, unless more choices were due.
		complete := err != nil && reply.Complete() && (err == io.EOF || reply.Done())
		if complete && n.request.Stream {
			out = reply.End(out)
		}
		if len(out) > 0 {
			if err := n.writeEvents(out); err != nil {
				return err
			}
		}

		switch {
		case reply.Failure != nil:
			return newRejection(at, http.StatusBadGateway, reply.Failure)
		case complete && n.request.Stream:
			return nil
		case complete:
			if whole := reply.Assembled(); whole != nil {
				return n.respond(http.StatusOK, whole)
			}
			return io.ErrUnexpectedEOF
		case err == io.EOF:
			return g.upstream.sendError(c.ctx, at.version, at.replica, io.ErrUnexpectedEOF)
		case err != nil:
			return g.upstream.sendError(c.ctx, at.version, at.replica, err)
		}

		// The assembled response is no larger than its events.
		if held += int64(size); n.request.Stream {
			held = int64(reply.Buffered())
		}
		if held > g.cfg.MaxBody {
			return g.upstream.sendError(c.ctx, at.version, at.replica, &http.MaxBytesError{Limit: g.cfg.MaxBody})
		}
		if held > reserved {
			if err := g.reserve(c, held-reserved); err != nil {
				return err
			}
			reserved = held
		}
	}
}

// relayWhole passes on a response that the replica has not streamed.
func (n *generation) relayWhole(at attempt, body io.Reader) error {
	g, c := n.gateway, n.call
	var whole bytes.Buffer
	for body = http.MaxBytesReader(nil, io.NopCloser(body), g.cfg.MaxBody); ; {
		size, err := io.CopyN(&whole, body, 1<<20)
		if err != nil && !errors.Is(err, io.EOF) {
			return g.upstream.sendError(c.ctx, at.version, at.replica, err)
		}
		if err := g.reserve(c, 2*size); err != nil { // renaming the model makes a copy
			return err
		}
		if err != nil {
			break
		}
	}
	if n.request.Stream { // the client would read the response as an empty stream
		return oip.Errorf(http.StatusBadGateway, `the server of model %q does not stream: remove "stream"`, c.model)
	}
	n.begin(at)
	return n.respond(http.StatusOK, n.reply.Whole(whole.Bytes()))
}

// respond sends the client a whole response.
func (n *generation) respond(status int, body []byte) error {
	n.client.Header().Set("Content-Type", "application/json")
	n.client.Header().Set("Content-Length", strconv.Itoa(len(body)))
	n.client.WriteHeader(status)
	return n.write(body)
}

// writeEvents sends the client a part of a stream.
func (n *generation) writeEvents(events []byte) error {
	if !n.streaming {
		n.streaming = true
		n.client.Header().Set("Content-Type", "text/event-stream")
		n.client.Header().Set("Cache-Control", "no-store")
		n.client.Header().Set("X-Accel-Buffering", "no") // for nginx
	}
	return n.write(events)
}

func (n *generation) write(b []byte) error {
	// With HTTP/2, the deadline also ends a stream that is not being written, so it must outlast any pause.
	if timeout := n.gateway.cfg.Timeout; time.Since(n.extended) > timeout/2 {
		n.extended = time.Now()
		_ = n.control.SetWriteDeadline(n.extended.Add(2*timeout + time.Second)) // if this fails, so does the write
	}
	_, err := n.client.Write(b)
	if err == nil {
		err = n.control.Flush()
	}
	if err != nil {
		return fmt.Errorf("%w: %w", errClientGone, err)
	}
	return nil
}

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

// open sends a request of the OpenAI API to a replica, and returns when the response's head has arrived. Canceling the
// call closes the connection, which stops the generation. The replica sees none of the client's headers.
func (u *upstream) open(c *call, span *tracing.Span, at attempt) (*http.Response, error) {
	e := at.replica
	ctx := context.WithValue(c.ctx, replicaKey{}, e.Key)
	host := strconv.FormatUint(routing.Hash([]byte(e.Key)), 16) // connections are pooled by host
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+host+c.path, bytes.NewReader(at.body[0]))
	if err != nil {
		return nil, err
	}
	r.Host = e.Address
	r.Header.Set("Content-Type", "application/json")
	r.Header.Set(tracing.RequestHeader, c.requestID)
	r.Header["Idempotency-Key"] = nil // not sent; lets net/http replace an idle connection that has just closed
	for name, value := range span.Header {
		r.Header.Set(name, value)
	}
	response, err := u.streams.RoundTrip(r)
	if err != nil {
		return nil, u.sendError(ctx, at.version, e, err)
	}
	return response, nil
}
