package daemon

import (
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/rxvision/rxvision/gateway"
	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// ConsulService is the default name under which gateways register in Consul.
const ConsulService = "rxvision-gateway"

// Config holds the settings of a gateway process. Errors name the corresponding flags of `rxvision gateway`.
type Config struct {
	// Gateway holds the name, logger and limits. Run fills in what it derives from the settings below.
	Gateway gateway.Config

	DataDir  string   // holds the last known routes and tokens, and the gateway's certificate
	Servers  []string // RPC addresses, or consul://SERVICE
	HTTPAddr string   // the inference API
	GRPCAddr string   // an additional address for gRPC clients; "" for none
	Origins  []string // allowed CORS origins

	// The gateway's identity comes from TLSCert and TLSKey, from Vault, or else from enrollment.
	Enrollment      bootstrap.Enrollment
	TLSCert, TLSKey string
	HTTPS           bootstrap.HTTPS
	RegionHTTPS     string // file of a certificate and key from the region's CA, served beside HTTPS
	VaultHTTPS      bool   // serve HTTPS with the certificate from Vault

	ACL         bool          // require ACL tokens; ignored without TLS
	TokenGrace  time.Duration // how long known tokens work without a server
	JWT         auth.JWTConfig
	JWTPolicies []string // rules of the form CLAIM=VALUE:FILE

	Cache        string // URL of Redis; "" for a cache in memory
	CacheBytes   int64  // size of the cache in memory
	CacheSecret  string // path in Vault of the credentials for Cache
	RecordSecret string // path in Vault of the credentials for Gateway.RecordTo

	Features feast.Config // Run sets the directory and the logger

	Consul      bootstrap.Consul
	SidecarAddr string // a service mesh sidecar to register in Consul; "" for none
	Vault       bootstrap.VaultConfig
	Reload      bootstrap.Reloader
}

// Check validates the settings and reports all errors together.
func (c *Config) Check() error {
	_, originsErr := http1.NewOrigins("", "--allow-origin", c.Origins...)
	errs := []error{
		c.Enrollment.Check(c.Servers),
		c.Consul.Check(ConsulService, "server", c.Servers),
		c.checkSidecar(),
		originsErr,
		c.checkVault(),
		c.Features.Check(),
	}
	if c.TokenGrace < 0 {
		errs = append(errs, fmt.Errorf("--token-grace %s: want a positive duration, or 0", c.TokenGrace))
	}
	if !c.HTTPS.Enabled() && !c.VaultHTTPS {
		plain := map[string]string{"http-addr": c.HTTPAddr}
		if c.GRPCAddr != "" {
			plain["grpc-addr"] = c.GRPCAddr
		}
		errs = append(errs, bootstrap.LoopbackOnly(plain))
	}
	return errors.Join(errs...)
}

// checkSidecar validates --consul-sidecar-addr.
func (c *Config) checkSidecar() error {
	address := c.SidecarAddr
	if address == "" {
		return nil
	}
	var errs []error
	if !c.Consul.Register {
		errs = append(errs, errors.New("--consul-sidecar-addr requires --consul-register"))
	}
	if _, port, err := net.SplitHostPort(address); err != nil || !bootstrap.IsPort(port) || port == "0" {
		errs = append(errs, fmt.Errorf("--consul-sidecar-addr %q: want HOST:PORT", address))
	}
	for _, l := range [][2]string{{"http-addr", c.HTTPAddr}, {"grpc-addr", c.GRPCAddr}} {
		if l[1] != "" && !bootstrap.IsLoopback(l[1]) {
			errs = append(errs, fmt.Errorf("--%s %q: callers could bypass the sidecar and its intentions: "+
				"use a loopback address such as 127.0.0.1", l[0], l[1]))
		}
	}
	return errors.Join(errs...)
}

// vaultUsers returns a gateway's flags that need Vault, except for --vault-pki.
func (c *Config) vaultUsers() map[string]string {
	return map[string]string{"cache-vault-secret": c.CacheSecret, "record-vault-secret": c.RecordSecret}
}

func (c *Config) checkVault() error {
	replaced := map[string]string{
		"tls-cert": c.TLSCert, "tls-key": c.TLSKey, "intro-token-file": c.Enrollment.TokenFile,
	}
	errs := []error{
		c.Vault.Check(c.Enrollment.CA, replaced, c.vaultUsers()),
		bootstrap.CheckBucketSecret("record-vault-secret", c.RecordSecret, "record-to", c.Gateway.RecordTo),
	}
	if c.CacheSecret != "" && c.Cache == "" {
		errs = append(errs, errors.New("--cache-vault-secret needs --cache, the address of Redis"))
	}
	if c.VaultHTTPS && c.Vault.PKI == "" {
		errs = append(errs, errors.New("--vault-pki-https needs --vault-pki"))
	}
	if c.RegionHTTPS != "" && !c.HTTPS.Enabled() && !c.VaultHTTPS {
		errs = append(errs, errors.New("--http-tls-fallback needs --http-tls-cert"))
	}
	if c.VaultHTTPS && c.HTTPS.Enabled() {
		errs = append(errs, errors.New("--http-tls-cert cannot be combined with --vault-pki-https, which replaces it"))
	}
	return errors.Join(errs...)
}
