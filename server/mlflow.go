package server

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/transport/http1"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/mlflow"
)

// DefaultMLflowPort is the port of MLflow's proxy.
const DefaultMLflowPort = api.DefaultMLflowPort

// MLflowConfig holds the settings of the bridge to MLflow. Without a URL, the region has no MLflow.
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
	if c.MLflow.URL == "" {
		return p.err()
	}
	if err := c.MLflow.Check(); err != nil {
		p.addf("--mlflow-url: %w", err)
	}
	if _, port, err := net.SplitHostPort(c.mlflowAddress()); err != nil || !bootstrap.IsPort(port) {
		p.addf("--mlflow-addr %q: want HOST:PORT", c.MLflow.Listen)
	} else if c.Dev {
		p.add(bootstrap.LoopbackOnly(map[string]string{"mlflow-addr": c.mlflowAddress()}))
	}
	return p.err()
}

// newBridge returns the bridge to MLflow, or nil if the region has none.
func (a *active) newBridge() *mlflow.Bridge {
	if a.conf.MLflow.URL == "" {
		return nil
	}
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
	return mlflow.New(conf)
}

// listenMLflow opens the listener of MLflow's proxy. It returns nil if the region has no MLflow.
func (a *active) listenMLflow() (net.Listener, error) {
	if a.mlflow == nil {
		return nil, nil
	}
	l, err := net.Listen("tcp", a.conf.mlflowAddress())
	if err != nil {
		return nil, fmt.Errorf("listen for MLflow's proxy: %w", err)
	}
	return l, nil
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
