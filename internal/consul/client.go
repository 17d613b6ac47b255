// Package consul talks to the Consul agent on the local node. It is the only package that imports Consul's client
// library. DESIGN.md explains how the platform uses Consul, and agent/DESIGN.md how the services of jobs do.
package consul

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/rxvision/rxvision/internal/direct"
)

const (
	requestTimeout   = 10 * time.Second // without a leader, Consul holds a write for about 7 s
	maxResponseBytes = 64 << 20

	// While Consul is not running, any task can answer on its port. These limits keep such a task from flooding logs,
	// task events and the node's record with oversized responses.
	maxErrorBytes     = 1 << 10
	maxAttributeBytes = 256
)

// Config locates a Consul agent. Empty fields fall back to the variables that the consul CLI reads, such as
// CONSUL_HTTP_ADDR and CONSUL_HTTP_TOKEN.
type Config struct {
	Address   string // HOST:PORT, or an http, https or unix URL; the default is 127.0.0.1:8500
	TokenFile string // read for every request, so that the token can be rotated
	// TemplateTokenFile holds the token for the reads of templates. It defaults to the agent's own token.
	TemplateTokenFile string
	CAFile            string
	CertFile          string
	KeyFile           string
	ServerName        string        // name in the Consul agent's certificate
	CheckTTL          time.Duration // how long Consul trusts a check result; 0 means DefaultCheckTTL

	AuthMethod string // the JWT auth method for workload identities; "" means DefaultAuthMethod
	// IdentityToken returns a workload identity's JWT. It is required only for Login and for services with an Identity.
	IdentityToken func(ctx context.Context, allocID, task, name string) (string, error)
}

// Validate reports invalid settings and unreadable files. It does not contact Consul.
func (c Config) Validate() error {
	_, err := newClient(c)
	return err
}

// client is a Consul client with limits on time and size.
type client struct {
	*api.Client
	closeIdle func()
	config    *api.Config                  // with all defaults filled in
	socket    string                       // path of the Unix socket, or ""
	mesh      atomic.Pointer[meshSettings] // never nil
}

func newClient(c Config) (*client, error) {
	if c.CheckTTL != 0 && c.CheckTTL < minCheckTTL {
		return nil, fmt.Errorf("the Consul check TTL is %v: use at least %v", c.CheckTTL, minCheckTTL)
	}
	cfg := &api.Config{
		Address: c.Address, TokenFile: c.TokenFile,
		TLSConfig: api.TLSConfig{Address: c.ServerName, CAFile: c.CAFile, CertFile: c.CertFile, KeyFile: c.KeyFile},
	}
	if c.CAFile != "" || c.CertFile != "" || c.ServerName != "" {
		cfg.Scheme = "https"
	}
	cfg.Transport = api.DefaultConfig().Transport
	cfg.Transport.Proxy = direct.Prefer
	inner, err := api.NewClient(cfg) // fills in the rest of cfg
	if err != nil {
		return nil, fmt.Errorf("invalid Consul settings: %w", err)
	}
	original := *cfg.HttpClient
	cfg.HttpClient.Transport = transport{next: original.Transport, tokenFile: cfg.TokenFile}
	cfg.HttpClient.Timeout = requestTimeout
	// Following a redirect would send the token to another server.
	cfg.HttpClient.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	out := &client{Client: inner, closeIdle: original.CloseIdleConnections, config: cfg}
	if path, ok := strings.CutPrefix(cmp.Or(c.Address, os.Getenv(api.HTTPAddrEnvName)), "unix://"); ok {
		out.socket = path
	}
	out.mesh.Store(&meshSettings{})
	return out, nil
}

// transport adds the current token to requests and limits the size of responses.
type transport struct {
	next      http.RoundTripper
	tokenFile string
}

func (t transport) RoundTrip(req *http.Request) (*http.Response, error) {
	if own, _ := req.Context().Value(tokenKey{}).(string); own != "" {
		req = req.Clone(req.Context())
		req.Header.Set("X-Consul-Token", own)
	} else if t.tokenFile != "" {
		token, err := os.ReadFile(t.tokenFile)
		if err != nil {
			return nil, fmt.Errorf("read the Consul token: %w", err)
		}
		req = req.Clone(req.Context())
		req.Header.Set("X-Consul-Token", strings.TrimSpace(string(token)))
	}
	resp, err := t.next.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	limit := int64(maxResponseBytes)
	if resp.StatusCode != http.StatusOK {
		limit = maxErrorBytes
	}
	resp.Body = http.MaxBytesReader(nil, resp.Body, limit)
	return resp, nil
}

func options(ctx context.Context) *api.QueryOptions { return new(api.QueryOptions).WithContext(ctx) }

// unreachable reports whether err is a failure to reach Consul, as opposed to an error response.
func unreachable(err error) bool {
	return err != nil && !errors.As(err, new(api.StatusError)) && !errors.As(err, new(loginError))
}

// list returns all services and checks of the Consul agent, by ID. No value is nil.
func (c *client) list(ctx context.Context) (map[string]*api.AgentService, checksByID, error) {
	services, err := c.Agent().ServicesWithFilterOpts("", options(ctx))
	if err != nil {
		return nil, nil, fmt.Errorf("list services: %w", err)
	}
	checks, err := c.Agent().ChecksWithFilterOpts("", options(ctx))
	if err != nil {
		return nil, nil, fmt.Errorf("list checks: %w", err)
	}
	maps.DeleteFunc(services, func(_ string, s *api.AgentService) bool { return s == nil })
	maps.DeleteFunc(checks, func(_ string, check *api.AgentCheck) bool { return check == nil })
	return services, checks, nil
}

// attributes returns the node attributes that describe the Consul agent, under Nomad's names.
func (c *client) attributes(ctx context.Context) (map[string]string, error) {
	var self struct {
		Config struct {
			Datacenter, NodeName, Revision, Version string
			Server                                  bool
		}
		DebugConfig struct {
			ConnectEnabled        bool
			GRPCPort, GRPCTLSPort int
			DNSAddrs              []string
		}
		Member struct{ Addr string }
		XDS    struct{ SupportedProxies struct{ Envoy []string } }
	}
	_, err := c.Raw().Query("/v1/agent/self", &self, options(ctx)) // Agent.Self takes no context
	if unreachable(err) {
		return nil, err
	}
	if err != nil {
		return nil, fmt.Errorf("read /v1/agent/self, which needs a token with agent:read: %w", err)
	}
	longest := max(len(self.Config.Datacenter), len(self.Config.NodeName), len(self.Config.Revision),
		len(self.Config.Version))
	if self.Config.Version == "" || longest > maxAttributeBytes {
		return nil, errors.New("the server at the Consul address is not a Consul agent")
	}
	mesh := &meshSettings{grpcPort: self.DebugConfig.GRPCPort}
	if port := self.DebugConfig.GRPCTLSPort; port > 0 && (mesh.grpcPort <= 0 || c.config.Scheme == "https") {
		mesh.grpcPort = port
		mesh.grpcTLS = true
	}
	if versions := self.XDS.SupportedProxies.Envoy; len(versions) > 0 && len(versions[0]) <= maxAttributeBytes {
		mesh.envoy = versions[0]
	}
	c.mesh.Store(mesh)
	sku := "oss"
	if strings.Contains(self.Config.Version, "+ent") {
		sku = "ent"
	}
	attributes := map[string]string{
		"consul.version":       self.Config.Version,
		"consul.revision":      self.Config.Revision,
		"consul.datacenter":    self.Config.Datacenter,
		"consul.server":        fmt.Sprint(self.Config.Server),
		"consul.connect":       fmt.Sprint(self.DebugConfig.ConnectEnabled),
		"consul.grpc":          fmt.Sprint(mesh.grpcPort),
		"consul.sku":           sku,
		"consul.ft.namespaces": "false", // rxvision uses only the default namespace
		"unique.consul.name":   self.Config.NodeName,
	}
	if dns := dnsAddress(self.DebugConfig.DNSAddrs, self.Member.Addr); dns.IsValid() {
		attributes["unique.consul.dns.addr"] = dns.Addr().String()
		attributes["consul.dns.port"] = fmt.Sprint(dns.Port())
	}
	return attributes, nil
}
