//go:build !laptop

package main

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/cmd/internal/settings"
	"github.com/rxvision/rxvision/gateway"
	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/daemon"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

func newGateway() *cobra.Command {
	c := daemon.Config{Consul: bootstrap.Consul{Service: daemon.ConsulService}, Vault: bootstrap.DefaultVaultConfig()}
	var (
		proxies  []string
		logLevel string
	)
	cmd := &cobra.Command{
		Use:   "gateway",
		Short: "Run a gateway, which routes inference requests to workers",
		Long: `Runs a gateway, the entry point for inference requests.

With --tls-ca, the gateway uses mTLS with servers and workers. Either provide its certificate
with --tls-cert and --tls-key, or let it enroll under --name with a token from
"rxvision node intro --role gateway". An enrolled gateway renews its own certificate. It keeps
serving for at least two days if the servers are unreachable. With --vault-pki, the certificate
comes from Vault instead, and the gateway needs no introduction token.

Without servers, only the ACL tokens that this gateway has seen before work, for --token-grace.

SIGHUP reloads the certificates and the log level.`,
		Example: "  rxvision gateway --config /etc/rxvision/gateway",
		Args:    cobra.NoArgs,
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if c.Gateway.Logger, c.Reload, err = settings.DaemonLogger(cmd, newGateway, logLevel); err != nil {
			return err
		}
		c.Gateway.Version = cli.Version
		c.Gateway.AccessLog = cmd.ErrOrStderr()
		return daemon.Run(cmd.Context(), c)
	}

	f := cmd.Flags()
	addGatewayFlags(f, &c)
	addGatewayLimitFlags(f, &c.Gateway)
	addGatewayAuthFlags(f, &c)
	addGatewayStorageFlags(f, &c)
	addFeatureFlags(f, &c.Features)
	f.StringVar(&c.Features.ServerCA, "feature-server-ca", "",
		"PEM file of the CA that signed the certificate of --feature-server (default: the system's CAs)")
	f.StringVar(&c.Features.ServerPasswordFile, "feature-server-password-file", "",
		`file with the password of the user "rxvision" at a proxy in front of --feature-server (default: no password)`)
	f.DurationVar(&c.Features.Timeout, "feature-timeout", feast.DefaultTimeout,
		"timeout for reading features from an online store or a Feast server; slower reads get HTTP 503")
	f.StringSliceVar(&proxies, "trusted-proxy", nil,
		"network, in CIDR notation, of load balancers that set X-Forwarded-For to the client's address; "+
			"repeatable (default: none)")
	f.StringVar(&logLevel, "log-level", "info", "log level: debug, info, warn or error")
	settings.AddConfig(cmd, func() error {
		dropDefaultRPCAddr(c.HTTPAddr, &c.GRPCAddr, f.Changed("grpc-addr"))
		return errors.Join(c.Check(), parseNetworks(&c.Gateway.TrustedProxies, "trusted-proxy", proxies))
	}, "log-level")
	return cmd
}

// addGatewayFlags adds the flags for a gateway's identity, listeners and connection to the servers.
func addGatewayFlags(f *pflag.FlagSet, c *daemon.Config) {
	host, err := os.Hostname()
	if err != nil {
		host = "gateway"
	}
	f.StringVar(&c.DataDir, "data-dir", filepath.Join(local.DefaultDataDir, "gateway"),
		"directory for the last known routes and tokens, and the gateway's certificate")
	f.StringVar(&c.Gateway.Name, "name", host, "gateway name, unique within the region")
	f.StringSliceVar(&c.Servers, "server", []string{local.DefaultRPCAddr},
		"RPC address of a server, as host:port or consul://SERVICE[?dc=DATACENTER]; repeatable")
	f.AddFlagSet(consulAddressFlags(&c.Consul.Config))
	addConsulRegisterFlags(f, &c.Consul, "this gateway")
	f.StringVar(&c.SidecarAddr, "consul-sidecar-addr", "",
		"host:port of a service mesh sidecar to register for this gateway (default: no sidecar)")
	f.StringVar(&c.HTTPAddr, "http-addr", local.DefaultGatewayAddr, "listen address of the inference API")
	f.StringVar(&c.GRPCAddr, "grpc-addr", local.DefaultGatewayRPCAddr,
		"additional listen address for gRPC clients, with or without TLS; "+
			"off by default if --http-addr is changed")
	f.StringSliceVar(&c.Origins, "allow-origin", []string{http1.Local}, allowOriginHelp)
	addHTTPSFlags(f, &c.HTTPS, "the inference API")
	f.StringVar(&c.RegionHTTPS, "http-tls-fallback", "",
		"PEM file of a certificate from the region's CA and its key, for logins and for names that --http-tls-cert lacks")
	addEnrollmentFlags(f, &c.Enrollment)
	f.StringVar(&c.TLSCert,
		"tls-cert", "", `PEM file of the gateway's certificate, from "rxvision tls cert create --gateway" (default: `+
			`enroll with an introduction token)`)
	f.StringVar(&c.TLSKey, "tls-key", "", "PEM file of the private key for --tls-cert")
	addProcessVaultFlags(f, &c.Vault)
	f.BoolVar(&c.VaultHTTPS, "vault-pki-https", false,
		"serve the inference API over HTTPS, with the certificate from --vault-pki")
}

func addGatewayLimitFlags(f *pflag.FlagSet, g *gateway.Config) {
	f.Int64Var(&g.MaxBody, "max-body-bytes", gateway.DefaultMaxBody, "maximum size of a request or response, in bytes")
	f.IntVar(&g.MaxInFlight, "max-in-flight", gateway.DefaultMaxInFlight,
		"maximum number of concurrent requests; excess requests get HTTP 429")
	f.IntVar(&g.MaxHeld, "max-held", gateway.DefaultMaxHeld,
		"maximum number of requests waiting for a replica; excess requests get HTTP 503")
	f.DurationVar(&g.Hold, "hold", gateway.DefaultHold,
		"how long to queue a request while replicas are unreachable or cannot be placed; if a replica is starting, "+
			"--timeout applies instead")
	f.DurationVar(&g.Timeout, "timeout", gateway.DefaultTimeout,
		"overall timeout for a request; for the OpenAI API, timeout for the first token and for each pause")
	f.DurationVar(&g.HedgeAfter, "hedge-after", 0,
		"delay before a slow request is also sent to a second replica; the first response wins (default: no hedging)")
	f.Float64Var(&g.ClientRate, "client-rate", 0,
		"maximum requests per second from one client, identified by token or address; "+
			"excess requests get HTTP 429 (default: no limit)")
	f.DurationVar(&g.DrainDelay, "drain-delay", 0,
		"how long to keep serving after SIGTERM while /v2/health/ready fails, so that a load balancer can react "+
			"(default: stop at once)")
	f.DurationVar(&g.StreamDrain, "stream-drain", gateway.DefaultStreamDrain,
		"how long open streams of the OpenAI API may continue after SIGTERM")
	f.Int64Var(&g.ClientTokens, "client-tokens-per-minute", 0,
		"maximum prompt and completion tokens per minute for one client; further requests get HTTP 429 (default: no limit)")
	f.IntVar(&g.ClientBurst, "client-burst", 0, "burst size for --client-rate, in requests (default: one second's worth)")
	f.IntVar(&g.ClientInFlight, "client-in-flight", 0,
		"maximum number of concurrent requests from one client; excess requests get HTTP 429 (default: no limit)")
}

func addGatewayAuthFlags(f *pflag.FlagSet, c *daemon.Config) {
	f.BoolVar(&c.ACL, "acl", true,
		`require an ACL token that permits inference, sent in "Authorization: Bearer" or X-Nomad-Token; `+
			`ignored without --tls-ca`)
	f.DurationVar(&c.TokenGrace, "token-grace", auth.DefaultGrace,
		"how long a known ACL token keeps working while no server can confirm it, also after a restart; 0 saves no tokens")
	f.StringVar(&c.JWT.Issuer,
		"jwt-issuer", "", "issuer whose JWTs are also accepted as tokens; its keys are found by OpenID discovery")
	f.StringVar(&c.JWT.Audience, "jwt-audience", "", "audience that JWTs must be issued for")
	f.StringVar(&c.JWT.Keys, "jwt-keys", "", "URL or file of the issuer's JWK set, for issuers without OpenID discovery")
	f.StringVar(&c.JWT.ModelsClaim, "jwt-models-claim", "models",
		"JWT claim that lists the models the caller may use; * is a wildcard")
	f.StringArrayVar(&c.JWTPolicies, "jwt-policy", nil,
		"rule of the form CLAIM=VALUE:FILE, which grants the ACL policy in FILE to JWTs with that claim value; repeatable")
}

// addGatewayStorageFlags adds the flags for the response cache and for recording.
func addGatewayStorageFlags(f *pflag.FlagSet, c *daemon.Config) {
	f.StringVar(&c.Cache, "cache", "",
		"cache for models that enable response_cache, as redis://[USER:PASSWORD@]HOST:PORT[/DB] (default: "+
			"an in-memory cache)")
	f.StringVar(&c.CacheSecret, "cache-vault-secret", "",
		"path in Vault of the credentials for --cache, such as rxvision-kv/data/redis (default: those in the URL)")
	f.Int64Var(&c.CacheBytes, "cache-bytes", cache.DefaultMemoryBytes, "size of the in-memory response cache, in bytes")
	f.StringVar(&c.Gateway.RecordTo,
		"record-to", "", "bucket in which to record a sample of inferences and their tensors: file:///DIR, "+
			"or s3://BUCKET?region=REGION with credentials from the environment (default: no recording)")
	f.StringVar(&c.RecordSecret, "record-vault-secret", "",
		"path in Vault of the credentials for --record-to, such as rxvision-kv/data/record (default: from the environment)")
	f.Float64Var(&c.Gateway.RecordShare, "record-share", 0.01,
		"fraction of inferences to record with --record-to, from 0 to 1")
}

// addFeatureFlags adds the flags that name Feast projects.
func addFeatureFlags(f *pflag.FlagSet, c *feast.Config) {
	f.StringArrayVar(&c.Files, "feature-store", nil,
		"feature_store.yaml of a Feast project to serve, or its directory; repeatable; the first is the default project")
	f.StringArrayVar(&c.Servers, "feature-server", nil,
		"Feast server for on-demand views and for stores other than Redis and PostgreSQL, as [PROJECT=]URL; repeatable")
}

// dropDefaultRPCAddr disables the gRPC listener if the user changed the HTTP address but did not choose a gRPC address.
// Otherwise, two gateways on one machine would both try to listen on the default gRPC port.
func dropDefaultRPCAddr(web string, rpc *string, chosen bool) {
	if web != local.DefaultGatewayAddr && !chosen {
		*rpc = ""
	}
}
