// Package daemon runs a gateway as a process. It connects package gateway to the servers, Consul, Vault, certificates
// and listeners.
package daemon

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"github.com/rxvision/rxvision/gateway"
	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/consul"
	"github.com/rxvision/rxvision/internal/fleet/dial"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// process holds the running state of a gateway process.
type process struct {
	conf    *Config // never modified
	log     *slog.Logger
	metrics *prometheus.Registry
	vault   *bootstrap.Vault
	servers bootstrap.Servers
	link    *routing.Link
	tokens  *auth.TokenCache // nil without ACLs

	identity  *pki.Material // nil without TLS
	holder    *pki.Holder   // nil unless the gateway enrolls
	fromVault *pki.External // nil unless Vault signs the certificate
	https     *pki.Material // nil if the inference API uses plaintext
	operator  *pki.Material // the operator's own certificate, if https is the region's
}

// Run runs a gateway until ctx is done and its requests have drained. The settings must have passed Check.
func Run(ctx context.Context, c Config) (err error) {
	if err := os.MkdirAll(c.DataDir, 0o700); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	p := &process{conf: &c, log: c.Gateway.Logger, metrics: bootstrap.NewMetrics()}
	p.metrics.MustRegister(bootstrap.ProcessInfo("gateway", c.Gateway.Name, c.Gateway.Version))

	// 1. Obtain credentials and certificates, and find the servers.
	if p.vault, err = bootstrap.OpenVault(ctx, c.Vault, c.vaultUsers(), p.log); err != nil {
		return err
	}
	defer p.vault.Close()
	p.vault.Register(p.metrics)
	if err := p.obtainCertificate(ctx); err != nil {
		return err
	}
	if p.servers, err = c.Consul.Find(ctx, c.Enrollment.Search(c.Servers, c.DataDir), p.log); err != nil {
		return err
	}
	if err := p.loadCertificates(); err != nil {
		return err
	}

	// 2. Create the gateway.
	pool := p.serverPool()
	defer pool.Close()
	conf, err := p.gatewayConfig(ctx, pool)
	if err != nil {
		return err
	}
	if conf.Tracer, err = tracing.Open(ctx, "rxvision-gateway", conf.Version, p.log); err != nil {
		return err
	}
	defer conf.Tracer.Close()
	gw, err := gateway.New(conf)
	if err != nil {
		return err
	}

	// 3. Listen and serve.
	return p.serve(ctx, gw)
}

// gatewayConfig completes the gateway's settings, except for the tracer.
func (p *process) gatewayConfig(ctx context.Context, pool *dial.Pool) (conf gateway.Config, err error) {
	c := p.conf
	conf = c.Gateway
	conf.Registry = p.metrics
	conf.RoutesFile = filepath.Join(c.DataDir, "routes.pb")
	conf.RecordCredentials = p.vault.BucketCredentials(c.RecordSecret)
	if conf.RecordTo == "" {
		conf.RecordShare = 0
	}

	epoch, err := dial.OpenEpoch(c.DataDir, p.log)
	if err != nil {
		return conf, err
	}
	conf.Servers = routing.NewLink(pool, epoch)
	p.link = conf.Servers
	conf.CheckReady = p.checkReady
	if p.holder != nil {
		conf.Servers.Rejected = p.holder.Rejected
	}
	if p.identity != nil {
		conf.WorkerTLS = func(allocID string) *tls.Config { return p.identity.Client(pki.Exactly(pki.RoleWorker, allocID)) }
	}

	if conf.Authorizer, err = p.authorizer(ctx, conf.Servers); err != nil {
		return conf, err
	}
	if conf.Cache, err = p.openCache(); err != nil {
		return conf, fmt.Errorf("--cache: %w", err)
	}

	features := c.Features
	features.DataDir = c.DataDir
	features.Logger = p.log
	if conf.Features, err = feast.Open(features); err != nil {
		return conf, err
	}

	plainAddr := c.HTTPAddr
	if p.https != nil {
		conf.TLS = p.https.HTTPSWith(p.operator)
		plainAddr = ""
	}
	conf.Origins, err = http1.NewOrigins(plainAddr, "--allow-origin", append(c.consulOrigins(), c.Origins...)...)
	return conf, err
}

// serve opens the listeners and runs the gateway until ctx is done.
func (p *process) serve(ctx context.Context, gw *gateway.Gateway) error {
	c := p.conf
	web, err := net.Listen("tcp", c.HTTPAddr)
	if err != nil {
		return fmt.Errorf("listen for inference: %w", err)
	}
	var rpc net.Listener
	if c.GRPCAddr != "" {
		if rpc, err = net.Listen("tcp", c.GRPCAddr); err != nil {
			_ = web.Close() // the Listen error is more useful
			return fmt.Errorf("listen for gRPC inference: %w", err)
		}
	}

	g, ctx := errgroup.WithContext(ctx)
	ctx = c.Consul.Announce(ctx, g, p.consulProcess(gw.Ready, web, rpc), c.Enrollment.Region, c.Gateway.Version, p.log)
	p.servers.Follow(ctx, g, func() {})
	p.keepCertificates(ctx, g)
	g.Go(func() error {
		p.offerMetrics(ctx)
		return nil
	})
	serving, drained := context.WithCancel(context.WithoutCancel(ctx))
	g.Go(func() error {
		defer drained()
		return gw.Run(ctx, web, rpc)
	})
	if p.tokens != nil {
		g.Go(func() error {
			p.tokens.Run(serving)
			return nil
		})
	}
	p.log.Info("gateway is up", "addr", c.HTTPAddr, "grpc_addr", c.GRPCAddr, "servers", c.Servers,
		"tls", p.identity != nil, "version", c.Gateway.Version)
	return g.Wait()
}

// serverPool returns the gateway's connections to the servers.
func (p *process) serverPool() *dial.Pool {
	m := p.identity
	wire := insecure.NewCredentials() // loopback only
	if m != nil {
		wire = credentials.NewTLS(m.Client(pki.Only(pki.RoleServer)))
	}
	return dial.NewPool(p.servers.Addresses, func() ([]grpc.DialOption, error) {
		if m != nil && m.Leaf() == nil {
			// Wait for enrollment. A connection opened without a certificate would stay unauthenticated.
			return nil, errors.New("this gateway has no certificate yet")
		}
		return []grpc.DialOption{
			grpc.WithTransportCredentials(wire),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(pb.MaxRoutes)),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		}, nil
	})
}

// authorizer returns the authorizer for incoming requests, or nil if all requests are allowed.
func (p *process) authorizer(ctx context.Context, servers grpc.ClientConnInterface) (all auth.Authorizer, err error) {
	c := p.conf
	if c.ACL && p.identity != nil {
		file := filepath.Join(c.DataDir, "tokens.json")
		p.tokens = auth.OpenTokenCache(explainedTokens{auth.FleetTokens(servers), p}, p.metrics, file, c.TokenGrace, p.log)
		all = p.tokens
	}

	jwt := c.JWT
	if jwt.Issuer+jwt.Audience+jwt.Keys == "" && len(c.JWTPolicies) == 0 {
		return all, nil
	}
	for _, text := range c.JWTPolicies {
		match, file, ok := strings.Cut(text, ":")
		claim, value, ok2 := strings.Cut(match, "=")
		if !ok || !ok2 {
			return nil, fmt.Errorf("--jwt-policy %q: want CLAIM=VALUE:FILE", text)
		}
		rules, err := os.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("--jwt-policy: %w", err)
		}
		jwt.Policies = append(jwt.Policies, auth.JWTPolicy{Claim: claim, Value: value, Rules: string(rules)})
	}
	return auth.NewJWTs(ctx, jwt, all)
}

// openCache opens the response cache. With TLS, a connection to Redis trusts the region's CA as well as the system's.
func (p *process) openCache() (cache.Store, error) {
	c := p.conf
	if c.Cache == "" {
		return cache.NewMemory(c.CacheBytes), nil
	}

	var opts cache.RedisOptions
	if c.CacheSecret != "" {
		opts.Credentials = p.vault.Credentials(c.CacheSecret)
	}
	if c.Enrollment.TLS() {
		cas, err := pki.ReadCerts(c.Enrollment.CA)
		if err != nil {
			return nil, err
		}
		if opts.Roots, err = x509.SystemCertPool(); err != nil {
			return nil, err
		}
		for _, ca := range cas {
			opts.Roots.AddCert(ca)
		}
	}
	return cache.NewRedis(c.Cache, opts)
}

// consulProcess describes a gateway to Consul. The ID is its address, so that a sidecar's command can name it.
func (p *process) consulProcess(ready func() error, web, rpc net.Listener) consul.Process {
	c := p.conf
	address := bootstrap.BoundAddress(c.HTTPAddr, web)
	meta := map[string]string{"name": c.Gateway.Name, "scheme": bootstrap.URLScheme(p.https != nil)}
	if rpc != nil {
		meta["grpc_port"] = bootstrap.PortOf(rpc)
	}
	return consul.Process{
		ID: "gateway-" + address, Probe: address, Sidecar: c.SidecarAddr, Meta: meta,
		Endpoints: []consul.Endpoint{{Tag: bootstrap.TagHTTP, Address: address, Ready: ready}},
	}
}

// consulOrigins returns the names under which callers reach a registered gateway. A sidecar forwards their Host header,
// which a gateway on loopback would otherwise reject.
func (c *Config) consulOrigins() []string {
	if !c.Consul.Register {
		return nil
	}
	var all []string
	for _, suffix := range []string{"", ".service.consul", ".connect.consul", ".virtual.consul", ".ingress.consul"} {
		all = append(all, "http://"+c.Consul.Service+suffix)
	}
	return all
}
