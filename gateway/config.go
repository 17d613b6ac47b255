package gateway

import (
	"crypto/tls"
	"io"
	"log/slog"
	"net/netip"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// Limits. A request that exceeds one is rejected immediately, with the reason.
const (
	DefaultMaxBody     = 64 << 20         // bytes per request or response
	DefaultMaxBodies   = 1 << 30          // total bytes of all bodies; further requests get 429
	DefaultMaxInFlight = 4096             // concurrent requests; further ones get 429, unless they have a priority
	DefaultMaxHeld     = 2048             // requests waiting for a replica; further ones get 503
	DefaultHold        = 10 * time.Second // how long to wait for a replica if none is starting
	DefaultTimeout     = 60 * time.Second // per request; for OpenAI and HTTP services, between signs of progress
	DefaultStreamDrain = 5 * time.Minute  // for open streams at shutdown

	headerTimeout = 10 * time.Second
	idleTimeout   = 2 * time.Minute
	drainTimeout  = 10 * time.Second // for in-flight requests at shutdown
	maxHeader     = 64 << 10
	maxConns      = 64 << 10
)

// bodiesLimit returns the default of Config.MaxBodies for a process whose GOMEMLIMIT is memoryLimit. A gateway with
// little memory then rejects requests before the kernel kills it. All values are in bytes.
func bodiesLimit(maxBody, memoryLimit int64) int64 {
	return max(min(DefaultMaxBodies, memoryLimit/2), 2*maxBody)
}

// Config configures a Gateway. Limits left at zero take their defaults.
type Config struct {
	Name       string
	Version    string // rxvision version, for GET /v2
	Servers    *routing.Link
	RoutesFile string // where to save the latest routes; empty disables saving
	// WorkerTLS returns the TLS configuration for an allocation's worker. It must present the gateway's certificate and
	// accept only that worker. If WorkerTLS is nil, connections use plain text.
	WorkerTLS func(allocID string) *tls.Config
	// TLS secures client connections. If nil, they use plain text.
	TLS *tls.Config

	MaxBody, MaxBodies   int64
	MaxInFlight, MaxHeld int
	Hold, Timeout        time.Duration

	// DrainDelay is how long the gateway keeps serving after it was told to stop. Readiness checks fail during that
	// time, so that a load balancer can take the gateway out of rotation.
	DrainDelay time.Duration
	// StreamDrain limits how long a stopping gateway waits for requests of the OpenAI API and to HTTP services.
	StreamDrain time.Duration
	// TrustedProxies lists the networks whose X-Forwarded-For header is taken as the client's address.
	TrustedProxies []netip.Prefix

	// HedgeAfter is how long to wait before also sending a request to a second replica. The first response wins. Zero
	// disables hedging.
	HedgeAfter time.Duration
	// Per-client limits on requests per second, burst size and concurrent requests. For ClientRate and ClientInFlight,
	// zero means unlimited. ClientBurst defaults to one second's worth of requests. A client is identified by its
	// token, or by its address if it has no token.
	ClientRate                  float64
	ClientBurst, ClientInFlight int
	// ClientTokens limits each client's prompt and completion tokens per minute. Zero means unlimited.
	ClientTokens int64

	// Cache stores the responses of models that enable caching. The default is an in-process store.
	// Run closes it when it is an io.Closer.
	Cache cache.Store

	// Features holds the Feast projects, or is nil. Run follows their changes, and closes them.
	Features *feast.Projects

	// RecordTo is the URL of a bucket (see blob.OpenBucket) that receives a sample of inferences, including tensors.
	RecordTo    string
	RecordShare float64 // fraction to record, from 0 to 1
	// RecordCredentials signs the requests to RecordTo. If it is nil, the credentials come from the environment.
	RecordCredentials blob.Credentials

	// Authorizer controls access to models. If nil, all requests are allowed. With ACLs enabled it is an
	// auth.TokenCache.
	Authorizer auth.Authorizer
	// CheckReady, if not nil, returns an error while requests would fail for a reason other than missing routes.
	CheckReady func() error
	// Origins, if not nil, checks each HTTP request first. Rejected requests get 403.
	Origins *http1.Origins

	// Tracer traces inferences. If nil, no spans are recorded.
	Tracer    *tracing.Tracer
	Logger    *slog.Logger
	AccessLog io.Writer // optional; receives one JSON line per request if Logger has LevelInfo enabled
	Registry  *prometheus.Registry
}
