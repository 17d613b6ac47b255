package gateway

import (
	"context"
	"log/slog"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/fill"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// call is the protocol-independent state of one request, including the fields for its access log line.
type call struct {
	ctx          context.Context
	startedAt    time.Time
	route        *route.Route
	method, path string
	part         string // see route.Match
	client       string // remote address, or the address that a trusted proxy reported
	caller       string // identity of the token; empty for anonymous callers
	model        string
	project      string          // of Feast, if the call reads features
	target       *routing.Model  // nil if the model is unknown
	ref          string          // version or alias; empty means the newest served version
	rollout      *canary.Rollout // assigned rollout, or nil
	drawn        bool            // the model has rollouts, and no header chose one
	requestID    string          // set if the call is traced
	span         *tracing.Span   // nil if not traced

	priority     uint64        // 1 is the highest; 0 means none
	queueTimeout time.Duration // 0 means no separate limit on queueing
	sequence     string        // sequence ID, if any
	suspect      *suspect      // set if the request may have crashed a replica
	usage        *clientUsage
	cache        string // Cache-Status value; empty if the cache was not used
	recorded     bool   // the recorder has sampled the call

	features  *fill.Values      // nil until they have been read
	filledFor *routing.Features // the features in the last attempt, or nil

	// These describe the latest attempt.
	version      uint64
	rolloutID    string // set if a canary responded
	alloc        string
	namespace    string // of the replica
	attempts     int
	replica      *routing.Replica // set while the call adds to its load
	replicaSince time.Time

	// These concern relayed calls.
	stream   *clientStream
	limits   limits
	watchdog *watchdog
	affinity uint64          // ranks the replicas
	request  *openai.Request // nil unless the body names the model
	reply    *openai.Reply   // set once an answer has begun
	tokens   openai.Usage
	final    bool // the client should not repeat the request

	reservation
	in, out *[]byte // request and response buffers
}

// isRelayed reports whether replicas get a route's requests as they are, and not as tensors. Those can take long, so
// net/http serves them, and their time limits start again with each sign of progress.
func isRelayed(r *route.Route) bool { return r.NamesModelInBody() || r.Codec == route.Opaque }

func (c *call) relayed() bool { return c.stream != nil }

// traced reports whether the call gets a request ID and a span.
func (c *call) traced() bool { return c.route.Infers() || c.route.Name == route.Features }

// ids returns the IDs for log lines about the call.
func (c *call) ids() tracing.IDs { return tracing.IDs{Request: c.requestID, Span: c.span} }

// level returns the level of the call's access log line.
func (c *call) level(status int, err error) slog.Level {
	switch {
	case err == nil && c.route.Name == route.Ready:
		return slog.LevelDebug // load balancers ask several times a second
	case c.traced() && status >= http.StatusInternalServerError:
		return slog.LevelError
	}
	return slog.LevelInfo
}

// trace ends the call's span.
func (c *call) trace(status int, err error) {
	if c.span == nil {
		return
	}
	if status < http.StatusInternalServerError { // client errors do not fail the span
		err = nil
	}
	if c.request != nil {
		c.span.End(err, slog.Int("http.response.status_code", status), slog.String("rxvision.model", errtext.Clip(c.model)),
			slog.Uint64("rxvision.version", c.version), slog.String("rxvision.alloc", c.alloc),
			slog.String("rxvision.trial", c.rolloutID), slog.Int64("gen_ai.usage.input_tokens", c.tokens.Prompt),
			slog.Int64("gen_ai.usage.output_tokens", c.tokens.Completion)) //nolint:sloglint // OpenTelemetry's name
		return
	}
	c.span.End(err, slog.Int("http.response.status_code", status), slog.String("rxvision.model", errtext.Clip(c.model)),
		slog.Uint64("rxvision.version", c.version),
		slog.String("rxvision.alloc", c.alloc), slog.String("rxvision.trial", c.rolloutID),
		slog.String("rxvision.cache", c.cache))
}
