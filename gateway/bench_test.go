package gateway

import (
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/loadtest"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// BenchmarkInfer forwards small requests to a no-op worker, with tokens and the access log enabled. Client, gateway
// and worker share one process. In a CPU profile, the gateway's cost appears under (*Gateway).serve.
func BenchmarkInfer(b *testing.B) {
	r := startRegion(b)
	r.tokens = map[string]*pb.ResolveTokenReply{acl.HashSecret("good"): {Found: true, Management: true}}
	null, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0)
	if err != nil {
		b.Fatal(err)
	}
	defer null.Close()
	g, front := startGateway(b, r, func(c *Config) {
		c.Authorizer = auth.NewTokenCache(auth.FleetTokens(c.Servers), c.Registry)
		c.Logger = slog.New(slog.NewJSONHandler(null, nil))
		c.AccessLog = null
	})
	answer := []byte(`{"model_name":"m","outputs":[]}`)
	var served atomic.Int64
	s := &http1.Server{Match: func(string, string) bool { return true }, Handler: func(x *http1.Exchange) {
		if _, err := x.ReadBody(nil, 1<<20, nil); err == nil {
			served.Add(1)
			x.SetHeader("Content-Type", "application/json")
			_ = x.Respond(http.StatusOK, answer)
		}
	}}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- s.Serve(l) }()
	defer func() { _ = s.Shutdown(b.Context()); <-done }()
	r.send(routesFor(nil, l.Addr().String()))
	awaitRoutes(b, g, ready(1))
	target, err := url.Parse(front.URL + "/v2/models/m/infer")
	if err != nil {
		b.Fatal(err)
	}
	for _, clients := range []int{1, 32} {
		b.Run(map[int]string{1: "1", 32: "32"}[clients], func(b *testing.B) {
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			served.Store(0)
			result, err := loadtest.Closed(b.Context(), loadtest.HTTP(target, nil, http.Header{"X-Nomad-Token": {"good"}},
				make([]byte, 3136)), clients, 100*time.Millisecond, 2*time.Second)
			if err != nil {
				b.Fatal(err)
			}

			runtime.ReadMemStats(&after)
			b.ReportMetric(result.Rate, "requests/s")
			b.ReportMetric(float64(after.Mallocs-before.Mallocs)/float64(served.Load()), "allocs/request")
			b.ReportMetric(float64(after.TotalAlloc-before.TotalAlloc)/float64(served.Load()), "B/request")
		})
	}
}
