// Package observe is the gateway's last stage. It counts, logs and traces finished requests, and sends the servers the
// measurements that drive autoscaling, canary analysis and the cost report.
package observe

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// Request describes what a client has asked for.
type Request struct {
	Arrived      time.Time
	Route        *route.Route
	Method, Path string
	Client       string
	Person, Key  string // see auth.Caller
	Model        string
	Target       *routing.Model // nil if the model is unknown
	IDs          tracing.IDs
}

// Result describes how a request was answered.
type Result struct {
	Status   int
	Err      error
	Version  uint64
	Rollout  string // set if a canary responded
	Alloc    string
	Attempts int
	Cache    string // Cache-Status value; empty if the cache was not used
	Project  string // of Feast, if the request has read features
	Tokens   openai.Usage
}

// Queue shows the requests that wait for a replica.
type Queue interface {
	Counts() map[string]int  // by model
	Demand() <-chan struct{} // signaled when a model gets its first waiting request
}

// Config configures an Observer.
type Config struct {
	Name      string // of the gateway
	Servers   grpc.ClientConnInterface
	Table     func() *routing.Table
	Queue     Queue
	Totals    []prometheus.Collector // the metrics of other stages
	Logger    *slog.Logger
	AccessLog io.Writer // optional
}

// Observer receives finished requests. It is a prometheus.Collector, and is safe for concurrent use.
type Observer struct {
	cfg           Config
	access        *accessLog
	unknownModels *Counts // requests that name no known model

	mu     sync.Mutex   // serializes ReportTokens
	unsent []*pb.Sample // tokens that no server has received
}

// New returns an Observer. Start it with Run.
func New(cfg Config) *Observer {
	o := &Observer{cfg: cfg, access: newAccessLog(cfg.AccessLog), unknownModels: NewCounts()}
	lost := metric.GatewayLogLinesLost.Func(func() float64 { return float64(o.access.lost.Load()) })
	o.cfg.Totals = append(o.cfg.Totals, lost)
	return o
}

// Run writes the access log and reports to the servers until ctx ends.
func (o *Observer) Run(ctx context.Context) {
	var writer sync.WaitGroup
	writer.Go(func() { o.access.run(ctx) })
	o.report(ctx)
	writer.Wait()
}

// Finish counts and logs a request, and ends its span.
func (o *Observer) Finish(ctx context.Context, r *Request, res *Result) {
	now := time.Now()
	took := now.Sub(r.Arrived)
	endSpan(r, res)

	all := o.unknownModels // an unknown name must not become a label
	if r.Target != nil {
		all = countsOf(r.Target)
	}
	all.calls[r.Route.ID].add(res.Status, took)
	if o.cfg.AccessLog != nil && o.cfg.Logger.Enabled(ctx, level(r, res)) {
		o.access.add(now, r, res, took)
	}
}

// Traced reports whether a route's requests get an ID and a span.
func Traced(r *route.Route) bool { return r.Infers() || r.Name == route.Features }

// level returns the level of a line in the access log.
func level(r *Request, res *Result) slog.Level {
	switch {
	case res.Err == nil && r.Route.Name == route.Ready:
		return slog.LevelDebug // load balancers ask several times a second
	case Traced(r.Route) && res.Status >= http.StatusInternalServerError:
		return slog.LevelError
	}
	return slog.LevelInfo
}

func endSpan(r *Request, res *Result) {
	if r.IDs.Span == nil {
		return
	}
	err := res.Err
	if res.Status < http.StatusInternalServerError { // client errors do not fail the span
		err = nil
	}

	attrs := []slog.Attr{
		slog.Int("http.response.status_code", res.Status), slog.String("rxvision.model", errtext.Clip(r.Model)),
		slog.Uint64("rxvision.version", res.Version), slog.String("rxvision.alloc", res.Alloc),
		slog.String("rxvision.trial", res.Rollout), slog.String("rxvision.cache", res.Cache),
	}
	if r.Route.NamesModelInBody() {
		attrs = append(attrs,
			slog.Int64("gen_ai.usage.input_tokens", res.Tokens.Prompt),      //nolint:sloglint // OpenTelemetry's name
			slog.Int64("gen_ai.usage.output_tokens", res.Tokens.Completion)) //nolint:sloglint // OpenTelemetry's name
	}
	r.IDs.Span.End(err, attrs...)
}
