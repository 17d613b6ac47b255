package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"regexp"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// serveHTTP serves /metrics, /health and the API until ctx is canceled. With access control, only a caller with
// operator:read gets the series that name tenants.
func (a *Agent) serveHTTP(ctx context.Context) {
	mux := http.NewServeMux()
	opts := promhttp.HandlerOpts{
		ErrorHandling:       promhttp.ContinueOnError, // serve the agent's metrics even if a worker's are invalid
		MaxRequestsInFlight: maxMetricsRequests,
	}
	all := promhttp.HandlerFor(a.metrics.all, opts)
	public := promhttp.HandlerFor(metric.Public(a.cfg.Metrics), opts)
	readers := newMetricsReaders(a.uplink.MayReadMetrics)
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, r *http.Request) {
		// A region without TLS has no access control either.
		if a.holder == nil || readers.allow(r.Context(), acl.Secret(r.Header)) {
			all.ServeHTTP(w, r)
		} else {
			public.ServeHTTP(w, r)
		}
	})
	mux.HandleFunc("GET /health", a.health)
	mux.Handle("/v1/", a.forwardAPI())
	origins, _ := http1.NewOrigins(a.listener.Addr().String(), "") // cannot fail with an empty list of origins
	guarded := origins.Guard(mux, func(w http.ResponseWriter, why error) {
		http.Error(w, why.Error(), http.StatusForbidden)
	})
	server := &http.Server{
		Handler: guarded, ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 10 * time.Second, MaxHeaderBytes: 16 << 10,
		// Consul's TCP check would otherwise cause a message about a failed TLS handshake every second.
		ErrorLog: slog.NewLogLogger(a.log.Handler(), slog.LevelDebug),
	}
	stop := context.AfterFunc(ctx, func() { server.Close() })
	defer stop()
	if err := server.Serve(a.listener); !errors.Is(err, http.ErrServerClosed) {
		a.log.Error("agent HTTP listener failed", "error", err)
	}
}

// maxForwarded limits the API requests that forwardAPI has under way.
const maxForwarded = 16

// forwardAPI passes the API requests of this host's programs to the servers, which check the token. It makes commands
// such as `nomad node drain -self` work.
func (a *Agent) forwardAPI() http.Handler {
	proxy := &httputil.ReverseProxy{
		Transport: a.hooks.API, Rewrite: func(*httputil.ProxyRequest) {},
		ErrorLog: slog.NewLogLogger(a.log.Handler(), slog.LevelDebug),
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			http.Error(w, err.Error()+"; retry later", http.StatusServiceUnavailable)
		},
	}
	slots := make(chan struct{}, maxForwarded)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		caller, _ := netip.ParseAddrPort(r.RemoteAddr)
		own, _ := netip.ParseAddrPort(fmt.Sprint(r.Context().Value(http.LocalAddrContextKey)))
		if !caller.IsValid() || !caller.Addr().IsLoopback() && caller.Addr() != own.Addr() {
			http.Error(w, "an agent serves the API only to its own host: use a server's address", http.StatusForbidden)
			return
		}
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
			proxy.ServeHTTP(w, r)
		default:
			http.Error(w, "too many API requests are under way: retry later, or use a server's address",
				http.StatusTooManyRequests)
		}
	})
}

// localRoute matches the routes that describe the agent that receives them, unless they name another one.
var localRoute = regexp.MustCompile(`^/v1/(client/(stats|metadata|gc)|agent/(self|health|host|monitor|pprof/.*))$`)

// nodeAPI sends requests to the servers' API. It names this node in those for a localRoute.
type nodeAPI struct {
	nodeID  string
	servers http.RoundTripper
}

func (t nodeAPI) RoundTrip(r *http.Request) (*http.Response, error) {
	if q := r.URL.Query(); localRoute.MatchString(r.URL.Path) && q.Get("node_id")+q.Get("server_id") == "" {
		q.Set("node_id", t.nodeID)
		r = r.Clone(r.Context())
		r.URL.RawQuery = q.Encode()
	}
	return t.servers.RoundTrip(r)
}

// health responds with 200 while the agent is running. A missing server connection is not an agent failure, so it
// only changes the message.
func (a *Agent) health(w http.ResponseWriter, _ *http.Request) {
	message := "ok"
	if !a.uplink.Connected() {
		message = "no server is connected; tasks keep running"
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(map[string]any{"client": map[string]any{"ok": true, "message": message}})
}
