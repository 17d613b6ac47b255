package gateway

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
	"github.com/rxvision/rxvision/internal/transport/socket"
)

const (
	dialTimeout = 2 * time.Second
	workerIdle  = 90 * time.Second // how long an idle connection stays open
)

// upstream sends single requests to replicas and reports the results to the outlier detector.
type upstream struct {
	client    *http1.Client
	streams   *http.Transport // for events
	outliers  *routing.OutlierDetector
	workerTLS func(allocID string) *tls.Config // nil for plain text
	maxBody   int64
}

func newUpstream(cfg Config, outliers *routing.OutlierDetector) *upstream {
	u := &upstream{outliers: outliers, workerTLS: cfg.WorkerTLS, maxBody: cfg.MaxBody}
	u.client = &http1.Client{Dial: u.dial, MaxIdle: cfg.MaxInFlight, IdleTimeout: workerIdle, MaxHeader: maxHeader}
	u.streams = u.newStreamTransport(cfg.MaxInFlight)
	return u
}

var (
	// errNotStarted means that the replica did no work, so the attempt does not count toward the retry limits.
	errNotStarted = errors.New("not started")
	// errBusy means that other gateways hold all slots of the replica.
	errBusy = fmt.Errorf("no free slot: %w", errNotStarted)
	// errUnreachable means that connecting to the replica failed.
	errUnreachable = errors.New("unreachable")
)

// declined reports whether a replica did not start a request or was too busy for it.
func declined(err error) bool {
	return errors.Is(err, errNotStarted) || oip.StatusOf(err) == http.StatusTooManyRequests
}

// A sender holds what a call adds to an attempt. The zero value suits a request that no client waits for.
type sender struct {
	span     *tracing.Span
	memory   *reservation
	watchdog *watchdog
}

// send sends a request to one replica, and reads the whole response. It fails if the replica is unreachable, breaks the
// connection, is draining (503) or is full (429). Any other status is returned as a response.
func (u *upstream) send(ctx context.Context, from sender, at attempt) (_ *replicaResponse, err error) {
	v, e := at.version, at.replica
	span := from.span.Call("attempt")
	defer func() { span.End(err, slog.String("rxvision.alloc", e.Alloc)) }()
	for name, value := range span.Header {
		// Append to a copy, because a concurrent attempt (see retrier.hedge) may share the slice.
		at.header = append(slices.Clip(at.header), http1.Field{Name: name, Value: value})
	}
	buffer := buffers.Get().(*[]byte)
	call := http1.Call{
		Key: e.Key, Host: e.Address, Method: http.MethodPost, Path: v.InferPath, Header: at.header, Body: at.body,
		MaxResponse: u.maxBody, Buffer: *buffer,
	}
	if at.relay != nil {
		call.Method = at.relay.method
		call.Path = at.relay.path
		call.Progress = func() {
			from.watchdog.progress()
			e.Progressed()
		}
	}

	var reserved int64
	if from.memory != nil {
		call.Reserve = func(more int64) error {
			err := from.memory.reserve(more)
			if err == nil {
				reserved += more
			}
			return err
		}
	}
	defer func() {
		if err != nil {
			putBuffer(buffer)
		}
		if err != nil && reserved > 0 {
			_ = from.memory.reserve(-reserved) // releasing cannot fail
		}
	}()

	startedAt := time.Now()
	reply, err := u.client.Do(ctx, &call)
	if err == nil && call.Reserve != nil { // the buffer's first part is charged only now, when it holds something
		err = call.Reserve(int64(cap(*buffer)))
	}
	if err != nil {
		return nil, u.sendError(ctx, v, e, err)
	}
	if cap(reply.Body) > cap(*buffer) {
		*buffer = reply.Body
	}
	a := &replicaResponse{Reply: reply, version: v, replica: e, buffer: buffer}
	if err := u.checkReply(at.encodedRequest, a, time.Since(startedAt)); err != nil {
		return nil, err
	}
	return a, nil
}

// checkReply records a response in the replica's statistics. It returns an error if the replica declined the request.
func (u *upstream) checkReply(request encodedRequest, a *replicaResponse, took time.Duration) error {
	v, e := a.version, a.replica
	relayed := request.relay != nil
	declined := ""
	if a.Status == http.StatusServiceUnavailable {
		declined = a.Header(route.HeaderDeclined)
	}
	switch {
	case relayed && declined == route.DeclinedBusy:
		e.MarkBusy(time.Now())
		return errBusy
	case relayed && request.relay.opaque && declined == "": // any status is the service's answer
		e.Recovered()
	case a.Status == http.StatusServiceUnavailable:
		return fmt.Errorf("replica %s is not ready: %w: %.2000s", e.Alloc, errNotStarted, a.Body)
	case a.Status == http.StatusTooManyRequests:
		message, _ := openai.ReadFailure(a.Status, a.Body)
		return oip.Errorf(429, "all replicas of model %q are busy: %s", v.Metadata.Name, message)
	case a.Status == http.StatusGatewayTimeout: // the request's own timeout does not count against the replica
	case relayed && a.Status == http.StatusBadGateway: // the server behind the proxy has dropped the request
		u.outliers.Failed(v, e)
		return fmt.Errorf("replica %s: its server did not respond", e.Alloc)
	case relayed && a.Status == http.StatusOK: // the latency depends on the request
		e.Recovered()
	case relayed: // see retrier.doubts
	case a.Status >= http.StatusInternalServerError:
		u.outliers.Failed(v, e)
	default:
		e.Succeeded(took)
		if a.Status == http.StatusOK {
			e.QueueTime.Add(a.Header(oip.HeaderQueueTime))
		}
	}
	return nil
}

// sendError records a transport error against the replica and classifies it for the retrier.
func (u *upstream) sendError(ctx context.Context, v *routing.Version, e *routing.Replica, err error) error {
	var big *http.MaxBytesError
	var refused *net.OpError
	isRefused := errors.As(err, &refused) && refused.Op == opAlert
	if full, ok := errors.AsType[memoryError](err); ok {
		return full
	}
	switch {
	case errors.Is(context.Cause(ctx), errSilent):
		return errSilent
	case ctx.Err() != nil: // cancellation does not count against the replica
	case errors.As(err, &big):
		return oip.Errorf(502, "the model's response exceeds the limit of %d bytes: raise %s", big.Limit, bodySetting)
	case isRefused || errors.Is(err, errUnreachable):
		u.outliers.Unreachable(e)
	default:
		u.outliers.Failed(v, e)
	}
	if isRefused || errors.Is(err, http1.ErrNotSent) {
		return fmt.Errorf("replica %s: %w: %w", e.Alloc, errNotStarted, err)
	}
	return fmt.Errorf("replica %s: %w", e.Alloc, err)
}

// opAlert is the net.OpError.Op that crypto/tls uses for an alert from the peer.
const opAlert = "remote error"

// dial connects to the replica with the given key and, with TLS, verifies its identity. Connections are pooled by key.
// The key holds the allocation ID as well as the address, because another allocation may later use the same address.
func (u *upstream) dial(ctx context.Context, key string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	alloc, address, _ := strings.Cut(key, " ")
	conn, err := dialReplica(ctx, address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errUnreachable, err)
	}
	conn = socket.New(conn)
	if u.workerTLS == nil {
		return conn, nil
	}
	secure := tls.Client(conn, u.workerTLS(alloc))
	if err := secure.HandshakeContext(ctx); err != nil {
		_ = conn.Close() // the handshake error is more useful
		return nil, fmt.Errorf("%w: TLS with %s: %w", errUnreachable, address, err)
	}
	return secure, nil
}
