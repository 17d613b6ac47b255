package server

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/transport/http1"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/mlflow"
)

// DefaultMLflowPort is the port of MLflow's proxy.
const DefaultMLflowPort = api.DefaultMLflowPort

// MLflowConfig holds the settings of the bridge to MLflow. Without a URL, the bridge leads to the add-on.
type MLflowConfig struct {
	mlflow.Upstream
	Listen string // address of the proxy; "" means DefaultMLflowPort on the host of the HTTP API

	Artifacts       string // URL of the bucket with MLflow's artifacts; "" leaves them out of the backup
	ArtifactsSecret string // path in Vault of its credentials
}

func (c *Config) mlflowAddress() string { return c.MLflow.Address(c.HTTP.Listen) }

// Address returns the listen address of the proxy, given that of the HTTP API.
func (c MLflowConfig) Address(httpAddress string) string {
	if c.Listen != "" {
		return c.Listen
	}
	host, _, _ := net.SplitHostPort(httpAddress) // Check reports an invalid address
	return net.JoinHostPort(host, DefaultMLflowPort)
}

func (c *Config) checkMLflow() error {
	var p problems
	p.add(bootstrap.CheckBucketSecret("mlflow-artifacts-vault-secret", c.MLflow.ArtifactsSecret,
		"mlflow-artifacts", c.MLflow.Artifacts))
	if c.MLflow.Artifacts != "" && c.Backup.url() == "" {
		p.addf("--mlflow-artifacts needs --backup or --standby")
	}
	if u, err := url.Parse(c.MLflow.Artifacts); err == nil && c.MLflow.Artifacts != "" {
		if prefix := u.Query().Get("prefix"); u.Scheme == "file" || prefix != "" && !strings.HasSuffix(prefix, "/") {
			p.addf("--mlflow-artifacts: want a bucket, not a directory, and a slash at the end of any prefix")
		}
	}
	if c.MLflow.URL == "" && c.MLflow.Listen == "" {
		return p.err()
	}
	if err := c.MLflow.Check(); err != nil && c.MLflow.URL != "" {
		p.addf("--mlflow-url: %w", err)
	}
	if _, port, err := net.SplitHostPort(c.mlflowAddress()); err != nil || !bootstrap.IsPort(port) {
		p.addf("--mlflow-addr %q: want HOST:PORT", c.MLflow.Listen)
	} else if c.Dev {
		p.add(bootstrap.LoopbackOnly(map[string]string{"mlflow-addr": c.mlflowAddress()}))
	}
	return p.err()
}

// maxAddonArtifact limits an artifact in the add-on, which keeps everything on one node's disk. It is in bytes.
const maxAddonArtifact = 20 << 30

// newBridge returns the bridge to the operator's MLflow, or else to the add-on.
func (a *active) newBridge() *mlflow.Bridge {
	conf := mlflow.Config{
		Upstream: a.conf.MLflow.Upstream, Store: a.store, MaxFile: a.conf.MaxModelBytes,
		Await: a.evaluations.Await, Logger: a.log.With("part", "mlflow"), Panics: a.panics,
		Package: func(ctx context.Context, namespace, key string, r *apitype.PackageRequest) (string, error) {
			return a.planner.PackageForLink(ctx, namespace, key, r) // it is created later
		},
	}
	if a.models != nil {
		conf.Registry = a.models
	}
	if conf.Upstream.URL == "" {
		conf.Upstream = mlflow.Upstream{URL: "http://localhost"}
		conf.MaxFile = min(conf.MaxFile, maxAddonArtifact)
		conf.Job = &mlflow.Job{
			Started: func() bool { return hasAddon(a.store.State().Snapshot(), nil, addon.MLflow) },
			Dial:    func(ctx context.Context) (net.Conn, error) { return a.dialAddon(ctx, addon.MLflow) },
		}
	}
	return mlflow.New(conf)
}

// listenMLflow opens the listener of MLflow's proxy. It returns nil unless the operator has set MLflow's URL.
func (a *active) listenMLflow() (net.Listener, error) {
	if a.conf.MLflow.URL == "" {
		return nil, nil
	}
	l, err := net.Listen("tcp", a.conf.mlflowAddress())
	if err != nil {
		return nil, fmt.Errorf("listen for MLflow's proxy: %w", err)
	}
	return l, nil
}

// followMLflowAddon runs the bridge and its proxy whenever the region has the add-on, until ctx is done.
func (a *active) followMLflowAddon(ctx context.Context, s *api.Server) error {
	for {
		a.nodes.OfferMLflow(a.mlflow.Enabled())
		if !a.awaitAddon(ctx, addon.MLflow, true) {
			return nil
		}
		a.nodes.OfferMLflow(true)

		running, stop := context.WithCancel(ctx)
		g, running := errgroup.WithContext(running)
		g.Go(func() error { return a.mlflow.Run(running) })
		g.Go(func() error { return a.serveAddonProxy(running, s) })
		a.awaitAddon(running, addon.MLflow, false)
		stop()
		if err := g.Wait(); err != nil {
			return err
		}
	}
}

// serveAddonProxy serves MLflow's proxy until ctx is done. It retries after errors, because a job must not be able to
// stop a server whose port is taken.
func (a *active) serveAddonProxy(ctx context.Context, s *api.Server) error {
	const retry = 10 * time.Second
	for ctx.Err() == nil {
		l, err := net.Listen("tcp", a.conf.mlflowAddress())
		if err == nil {
			err = api.Serve(ctx, a.certs.https(l), a.mlflowHandler(s), a.conf.Limits)
		}
		if err != nil {
			a.log.Warn("cannot serve MLflow's proxy: free its port, or set --mlflow-addr", "error", err)
		}
		sleep.For(ctx, retry)
	}
	return nil
}

// mlflowHandler returns the handler of MLflow's proxy. A browser remembers the token for this origin, so other pages
// are kept out even with TLS and ACLs.
func (a *active) mlflowHandler(s *api.Server) http.Handler {
	address := "0.0.0.0:0" // with TLS, any host name is safe
	if a.conf.Dev {
		address = a.conf.mlflowAddress()
	}
	origins, _ := http1.NewOrigins(address, "") // cannot fail: there are no origins to parse
	return origins.Guard(http.HandlerFunc(s.ServeMLflow), func(w http.ResponseWriter, why error) {
		http.Error(w, why.Error(), http.StatusForbidden)
	})
}

// tunnelHandler returns the handler for connections from nodes. No browser reaches it, so it serves MLflow too.
func tunnelHandler(s *api.Server, next http.Handler) http.Handler {
	proxy := http.StripPrefix(cluster.MLflowPrefix, http.HandlerFunc(s.ServeMLflow))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, cluster.MLflowPrefix+"/") {
			proxy.ServeHTTP(w, r)
		} else {
			next.ServeHTTP(w, r)
		}
	})
}
