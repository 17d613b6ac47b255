package gateway

import (
	"context"
	"log/slog"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// kind is the type of a request. It appears in metrics as the "call" label.
type kind int

const (
	kindServer kind = iota
	kindLive
	kindReady
	kindMetadata
	kindModelReady
	kindInfer
	kindClassify // any of the routes for images
	kindConfig
	kindStatistics    // for one model
	kindAllStatistics // for all models the caller may read
	kindIndex
	kindModels        // KServe V1 model list
	kindPredict       // KServe V1 inference
	kindControl       // load and unload, always rejected
	kindSettings      // see oip.Settings
	kindModelSettings // the trace settings of one model
	kindFeatures      // Feast's route for reading features
	kindFeatureCatalog
	kindChat // this and the following kinds belong to the OpenAI API
	kindCompletions
	kindResponses
	kindEmbeddings
	kinds
)

var kindNames = [kinds]string{
	"server", "live", "ready", "metadata", "model_ready", "infer", "classify", "config", "statistics", "all_statistics",
	"index", "models", "predict", "control", "settings", "model_settings", "features", "feature_catalog",
	"chat", "completions", "responses", "embeddings",
}

// call is the protocol-independent state of one request, including the fields for its access log line.
type call struct {
	ctx          context.Context
	startedAt    time.Time
	kind         kind
	method, path string
	client       string // remote address, or the address that a trusted proxy reported
	caller       string // identity of the token; empty for anonymous callers
	model        string
	project      string          // of Feast, if the call reads features
	route        *routing.Model  // nil if the model is unknown
	ref          string          // version or alias; empty means the newest served version
	rollout      *canary.Rollout // assigned rollout, or nil
	drawn        bool            // the model has rollouts, and no header chose one
	version      uint64
	rolloutID    string // set if a canary responded
	alloc        string
	attempts     int
	requestID    string        // set if the call is traced
	span         *tracing.Span // nil if not traced

	priority     uint64        // 1 is the highest; 0 means none
	queueTimeout time.Duration // 0 means no separate limit on queueing
	sequence     string        // sequence ID, if any
	suspect      *suspect      // set if the request may have crashed a replica
	usage        *clientUsage
	cache        string // Cache-Status value; empty if the cache was not used

	features  *featureValues    // nil until they have been read
	filledFor *routing.Features // the features in the last attempt, or nil

	tokens openai.Usage

	hasSlot  bool    // holds an in-flight slot
	in, out  *[]byte // request and response buffers
	reserved int64   // bytes charged to the memory limit
}

// infers reports whether the call runs a model.
func (c *call) infers() bool { return c.kind.infers() }

func (k kind) infers() bool {
	return k == kindInfer || k == kindClassify || k == kindPredict || k >= kindChat
}

// traced reports whether the call gets a request ID and a span.
func (c *call) traced() bool { return c.infers() || c.kind == kindFeatures }

// ids returns the IDs for log lines about the call.
func (c *call) ids() tracing.IDs { return tracing.IDs{Request: c.requestID, Span: c.span} }

// level returns the level of the call's access log line.
func (c *call) level(status int, err error) slog.Level {
	switch {
	case c.kind == kindReady && err == nil:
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
	if c.kind >= kindChat {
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
