package gateway

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// Run serves requests and watches routes until ctx is done. It then fails readiness checks for Config.DrainDelay,
// drains in-flight requests and returns nil. The rpc listener may be nil.
//
// Without TLS, both listeners serve REST and gRPC. With TLS, a client that negotiates HTTP/2 gets REST on the web
// listener and gRPC on the rpc listener. Browsers choose HTTP/2 for REST requests, but the gRPC server handles nothing
// else. A proxy can reach gRPC on the web listener by starting HTTP/2 without negotiating it.
func (g *Gateway) Run(ctx context.Context, web, rpc net.Listener) error {
	backgroundCtx, stopBackground := context.WithCancel(context.WithoutCancel(ctx))
	var background sync.WaitGroup
	defer g.cfg.Features.Close()
	defer background.Wait()
	defer stopBackground()
	defer g.observer.ReportTokens(backgroundCtx)
	background.Go(func() { g.router.Run(backgroundCtx, g.cfg.Servers, g.cfg.Name, g.log) })
	background.Go(func() { g.observer.Run(backgroundCtx) })
	background.Go(func() { g.outliers.Run(backgroundCtx, g.router) })
	background.Go(func() { g.records.Run(backgroundCtx) })
	background.Go(func() { g.cfg.Features.Run(backgroundCtx) })
	defer g.attempts.Close()
	defer g.mirror.Close()
	if store, ok := g.cfg.Cache.(io.Closer); ok {
		defer store.Close()
	}

	grpcServer := g.rpcServer()
	var servers []*http1.Server
	served := make(chan error, 4)
	for _, l := range []net.Listener{web, rpc} {
		if l == nil {
			continue
		}
		s := g.httpServer()
		s.FallbackHTTP2 = l == web
		servers = append(servers, s)
		streams := s.HTTP2()
		go func() { served <- grpcServer.Serve(streams) }()
		go func() { served <- s.Serve(l) }()
	}
	running := 2 * len(servers)
	var err error
	select {
	case <-ctx.Done():
		g.stopping.Store(true)
		time.Sleep(g.cfg.DrainDelay)
	case err = <-served:
		running--
	}
	drainCtx, cancel := context.WithTimeoutCause(backgroundCtx, g.cfg.StreamDrain, errShuttingDown)
	defer cancel()
	drainCtx, abort := context.WithCancelCause(drainCtx)
	defer abort(nil)
	background.Go(func() {
		defer abort(errShuttingDown)
		g.awaitDrain(drainCtx, grpcServer.Stop)
	})
	grpcServer.GracefulStop()
	for _, s := range servers {
		if e := s.Shutdown(drainCtx); !errors.Is(e, errShuttingDown) {
			err = errors.Join(err, e)
		}
	}
	for range running {
		err = errors.Join(err, <-served)
	}
	return err
}

// awaitDrain waits for drainTimeout, calls stopRPC, and then waits for the streams. It returns early
// when ctx is done.
func (g *Gateway) awaitDrain(ctx context.Context, stopRPC func()) {
	wait := func(d time.Duration) {
		select {
		case <-time.After(d):
		case <-ctx.Done():
		}
	}
	wait(drainTimeout)
	stopRPC()
	if n := g.streams.Load(); n > 0 && ctx.Err() == nil {
		g.log.Info("waiting for open streams", "streams", n, "limit", g.cfg.StreamDrain)
	}
	for g.streams.Load() > 0 && ctx.Err() == nil {
		wait(200 * time.Millisecond)
	}
}

// errStopping fails readiness checks during Config.DrainDelay.
var errStopping = oip.Errorf(503, "the gateway is shutting down")

// errShuttingDown cancels requests that outlast the drain.
var errShuttingDown = errors.New("request aborted: the gateway is shutting down")

// httpServer returns a server that uses the http1 fast path for everything except metrics and streams.
func (g *Gateway) httpServer() *http1.Server {
	return &http1.Server{
		Match:   func(_, path string) bool { return path != metricsPath && !pathNeedsStream(path) },
		Handler: g.serve, Fallback: g.fallbackHandler(), Streams: pathNeedsStream,
		TLS: g.cfg.TLS, ErrorLog: g.log,
		HeaderTimeout: headerTimeout, BodyTimeout: g.cfg.Timeout, RequestTimeout: g.cfg.Timeout, IdleTimeout: idleTimeout,
		WriteTimeout: g.cfg.Timeout, // a client that stops reading must not pin the response forever
		MaxHeader:    maxHeader, MaxConns: maxConns,
	}
}

func pathNeedsStream(path string) bool {
	m, found := route.Find(path)
	return found && needsStream(m.Route)
}
