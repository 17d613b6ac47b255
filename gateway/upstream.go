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
	streams   *http.Transport // for the OpenAI API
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
	// errUnreachable means that connecting to the replica failed.
	errUnreachable = errors.New("unreachable")
)

// declined reports whether a replica did not start a request or was too busy for it.
func declined(err error) bool {
	return errors.Is(err, errNotStarted) || oip.StatusOf(err) == http.StatusTooManyRequests
}

// send sends a request to one replica. It fails if the replica is unreachable, breaks the connection, is draining
// (503) or is full (429). Any other status is returned as a response.
func (u *upstream) send(
	ctx context.Context, request *tracing.Span, v *routing.Version, e *routing.Replica,
	header []http1.Field, body [][]byte,
) (_ *replicaResponse, err error) {
	e.InFlight.Add(1)
	defer e.InFlight.Add(-1)
	span := request.Call("attempt")
	defer func() { span.End(err, slog.String("rxvision.alloc", e.Alloc)) }()
	for name, value := range span.Header {
		// Append to a copy, because a concurrent attempt (see retrier.hedge) may share the slice.
		header = append(slices.Clip(header), http1.Field{Name: name, Value: value})
	}
	buffer := buffers.Get().(*[]byte)
	defer func() {
		if err != nil {
			putBuffer(buffer)
		}
	}()
	startedAt := time.Now()
	reply, err := u.client.Do(ctx, &http1.Call{
		Key: e.Key, Host: e.Address, Method: http.MethodPost, Path: v.InferPath, Header: header, Body: body,
		MaxResponse: u.maxBody, Buffer: *buffer,
	})
	if err != nil {
		return nil, u.sendError(ctx, v, e, err)
	}
	if cap(reply.Body) > cap(*buffer) {
		*buffer = reply.Body
	}
	if err := u.checkReply(v, e, reply, time.Since(startedAt)); err != nil {
		return nil, err
	}
	return &replicaResponse{reply, v, e, buffer}, nil
}

// checkReply records a reply in the replica's statistics. It returns an error if the replica declined the request.
func (u *upstream) checkReply(v *routing.Version, e *routing.Replica, reply *http1.Reply, took time.Duration) error {
	switch {
	case reply.Status == http.StatusServiceUnavailable:
		return fmt.Errorf("replica %s is not ready: %w: %s", e.Alloc, errNotStarted, reply.Body)
	case reply.Status == http.StatusTooManyRequests:
		return oip.Errorf(429, "all replicas of model %q are busy: %s",
			v.Metadata.Name, (&replicaResponse{Reply: reply}).asError())
	case reply.Status == http.StatusGatewayTimeout: // the request's own timeout does not count against the replica
	case reply.Status >= http.StatusInternalServerError:
		u.outliers.Failed(v, e)
	default:
		e.Succeeded(took)
		if reply.Status == http.StatusOK {
			e.QueueTime.Add(reply.Header(oip.HeaderQueueTime))
		}
	}
	return nil
}

// sendError records a transport error against the replica and classifies it for the retrier.
func (u *upstream) sendError(ctx context.Context, v *routing.Version, e *routing.Replica, err error) error {
	var big *http.MaxBytesError
	var refused *net.OpError
	isRefused := errors.As(err, &refused) && refused.Op == opAlert
	switch {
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
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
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
