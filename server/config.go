package server

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/scheduler"
	"github.com/rxvision/rxvision/scheduler/promquery"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/cost"
	"github.com/rxvision/rxvision/server/fleet"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/logsearch"
	"github.com/rxvision/rxvision/server/mlflow"
	"github.com/rxvision/rxvision/server/registry"
)

// Config holds the settings of a server. Start from DefaultConfig. Most fields correspond to a flag of `rxvision
// server`, which docs/reference/commands.md describes, and errors name that flag.
type Config struct {
	Name       string // identifies the server to operators
	Region     string
	Datacenter string
	DataDir    string // holds the Raft log, snapshots and, for a single server, the models
	SetupFile  string // see package setupsync; "" for none

	HTTP Address // the HTTP API
	RPC  Address // for agents and gateways
	Raft Address // for the other servers

	BootstrapExpect int      // number of servers that create a new region: 1, 3 or 5; 0 only joins an existing one
	RetryJoin       []string // Raft addresses of other servers, or consul://SERVICE

	Dev         bool     // disables TLS and ACLs; all addresses must be on loopback
	SingleUser  bool     // lifts the default limits that keep tenants apart; requires Dev
	TLS         TLSFiles // required unless Dev or Vault.PKI is set
	ACL         bool     // requires ACL tokens; ignored with Dev
	EnableDebug bool     // serves profiles and host details to anyone if ACLs are disabled

	HTTPSCert, HTTPSKey string // the operator's own certificate for the console and the API; optional

	ConsulTaskIdentity bool // adds the identity consul_default to tasks with a consul block

	Blobs         string // URL of the artifact store; "" means a directory in DataDir for a single server, otherwise none
	BlobsSecret   string // path in Vault of the credentials for Blobs
	MaxModelBytes int64

	KeepDeletedModels time.Duration // least time to keep the files of a deleted model version

	Retention    scheduler.Retention
	HeartbeatTTL time.Duration    // time without a heartbeat before a node is disconnected
	LostAfter    time.Duration    // time without a heartbeat before a node is marked down
	CostInterval time.Duration    // interval between updates of the GPU cost report
	Prometheus   string           // URL of the server that evaluates canary queries; "" for none
	GatewayURL   string           // where the console sends requests to try a model; "" for nowhere
	LogStore     logsearch.Config // without a URL, logs cannot be searched
	Limits       api.Limits

	FeatureStores []string // the feature_store.yaml of each Feast project that jobs may name

	Keyring  KeyringConfig
	Audit    AuditConfig
	MLflow   MLflowConfig
	Backup   BackupConfig
	Archives ArchiveConfig
	Consul   bootstrap.Consul
	Vault    bootstrap.VaultConfig

	// The remaining fields connect the server to the program that runs it. All are optional.

	Version string       // the program's version, as the API and the other servers see it
	Logger  *slog.Logger // nil discards the log
	Reload  bootstrap.Reloader
	// TuneGC lets the server schedule the garbage collections of the whole process, which shortens pauses under load.
	TuneGC bool
	// Listening is called with the bound addresses whenever the server starts to serve as a full member. There may be
	// no leader yet.
	Listening func(http, rpc net.Addr)
	// LeaveOn reports whether the server should leave its region before it stops. The argument is the cause with which
	// the context of Run was canceled. By default, a stopped server remains a member.
	LeaveOn func(cause error) bool
}

// Address is a listener's address, as HOST:PORT.
type Address struct {
	Listen    string
	Advertise string // the address that other hosts connect to; "" means Listen
}

func (a Address) advertised() string { return cmp.Or(a.Advertise, a.Listen) }

const (
	// RaftSubdir is the subdirectory of the data directory that holds the log and snapshots.
	RaftSubdir = "raft"
	// consulService is the default name under which servers register in Consul.
	consulService = "rxvision"
	// maxHeartbeatTTL is the longest TTL that agents accept.
	maxHeartbeatTTL = time.Hour
)

// DefaultConfig returns the settings of a single server on loopback. Before it can run, it needs either TLS or Dev.
func DefaultConfig() Config {
	host, err := os.Hostname()
	if err != nil {
		host = "server"
	}
	return Config{
		Name:              host,
		Region:            "global",
		Datacenter:        "dc1",
		DataDir:           filepath.Join(local.DefaultDataDir, "server"),
		HTTP:              Address{Listen: local.DefaultHTTPAddr},
		RPC:               Address{Listen: local.DefaultRPCAddr},
		Raft:              Address{Listen: local.DefaultRaftAddr},
		BootstrapExpect:   1,
		ACL:               true,
		MaxModelBytes:     registry.DefaultMaxModel,
		KeepDeletedModels: registry.DefaultKeepDeleted,
		Retention: scheduler.Retention{
			JobGCInterval:         5 * time.Minute,
			JobGCThreshold:        4 * time.Hour,
			EvalGCThreshold:       time.Hour,
			BatchEvalGCThreshold:  24 * time.Hour,
			DeploymentGCThreshold: time.Hour,
			NodeGCThreshold:       24 * time.Hour,
		},
		HeartbeatTTL: fleet.DefaultTTL,
		LostAfter:    fleet.DefaultLostAfter,
		CostInterval: cost.DefaultInterval,
		LogStore:     logsearch.Config{User: "rxvision"},
		Limits:       api.DefaultLimits,
		MLflow:       MLflowConfig{Upstream: mlflow.Upstream{User: "rxvision"}},
		Keyring:      KeyringConfig{Rotation: identity.DefaultRotation},
		Audit:        defaultAudit,
		Backup:       defaultBackup,
		Archives:     ArchiveConfig{Schedule: defaultArchiveSchedule},
		Consul:       bootstrap.Consul{Service: consulService},
		Vault:        bootstrap.DefaultVaultConfig(),
	}
}

// single reports whether the server is the only one in its region.
func (c *Config) single() bool { return c.BootstrapExpect == 1 }

// problems collects the errors in a configuration.
type problems []error

func (p *problems) add(errs ...error) { *p = append(*p, errs...) }

func (p *problems) addf(format string, args ...any) { p.add(fmt.Errorf(format, args...)) }

func (p *problems) err() error { return errors.Join(*p...) }

// Check validates the settings and the files that they name, and reports all errors together. Run calls it.
func (c *Config) Check() error {
	var p problems
	p.add(c.checkMembership(), c.checkDurations())
	p.add(c.Archives.check(), c.Audit.Check())
	p.add(checkRange("keep-deleted-models", c.KeepDeletedModels, 0, 10*365*24*time.Hour))
	p.add(c.Limits.Problems()...)
	p.add(c.checkLogStore(), c.checkMLflow(), c.Keyring.check(), c.checkVault(), c.Backup.check())
	p.add(c.featureConfig().Check())
	if _, err := c.gatewayURL(); err != nil {
		p.add(err)
	}
	if c.Prometheus != "" {
		if _, err := promquery.New(c.Prometheus); err != nil {
			p.addf("--prometheus-address: %w", err)
		}
	}
	p.add(c.checkTLS(), c.checkHTTPS(), c.HTTP.check("http"), c.RPC.check("rpc"), c.Raft.check("raft"))
	return p.err()
}

// checkMembership validates the settings that identify the server and its peers.
func (c *Config) checkMembership() error {
	var p problems
	if c.Name == "" {
		p.addf("--name is required: it identifies the server to operators")
	}
	if c.DataDir == "" {
		p.addf("--data-dir is required")
	}
	if !slices.Contains([]int{0, 1, 3, 5}, c.BootstrapExpect) {
		p.addf("--bootstrap-expect %d: use 1, 3 or 5, or 0 to join an existing region", c.BootstrapExpect)
	}
	if c.BootstrapExpect > 1 && len(c.RetryJoin) == 0 {
		p.addf("--retry-join is required with --bootstrap-expect %d: specify the Raft address of at least one "+
			"other server", c.BootstrapExpect)
	}
	if err := pki.CheckRegion(c.Region); err != nil {
		p.addf("--region: %w", err)
	}

	p.add(c.Consul.Check(consulService, "retry-join", c.RetryJoin))
	for i, a := range c.RetryJoin {
		if strings.HasPrefix(a, bootstrap.ConsulScheme) {
			continue
		}
		if _, port, err := net.SplitHostPort(a); err != nil || !bootstrap.IsPort(port) {
			p.addf("--retry-join %q (entry %d): want a server's Raft address as HOST:PORT", a, i+1)
		}
	}
	return p.err()
}

func (c *Config) checkDurations() error {
	var p problems
	positive := func(flag string, d time.Duration) {
		if d <= 0 {
			p.addf("--%s %s: want a positive duration", flag, d)
		}
	}
	r := c.Retention
	positive("job-gc-interval", r.JobGCInterval)
	positive("job-gc-threshold", r.JobGCThreshold)
	positive("eval-gc-threshold", r.EvalGCThreshold)
	positive("batch-eval-gc-threshold", r.BatchEvalGCThreshold)
	positive("deployment-gc-threshold", r.DeploymentGCThreshold)
	positive("node-gc-threshold", r.NodeGCThreshold)
	p.add(checkRange("min-heartbeat-ttl", c.HeartbeatTTL, time.Second, maxHeartbeatTTL))
	p.add(checkRange("node-lost-after", c.LostAfter, time.Second, 24*time.Hour))
	p.add(checkRange("cost-interval", c.CostInterval, cost.MinInterval, cost.MaxInterval))
	return p.err()
}

func checkRange(flag string, d, low, high time.Duration) error {
	if d < low || d > high {
		return fmt.Errorf("--%s %s: want a duration from %s to %s", flag, d, low, high)
	}
	return nil
}

// check reports whether other hosts could connect to a. The flags are NAME-addr and NAME-advertise.
func (a Address) check(name string) error {
	flag := name + "-advertise"
	if a.Advertise == "" {
		flag = name + "-addr"
	}
	address := a.advertised()
	host, port, err := net.SplitHostPort(address)
	switch {
	case err != nil:
		return fmt.Errorf("--%s %q: want HOST:PORT", flag, address)
	case !bootstrap.IsPort(port):
		return fmt.Errorf("--%s %q: %q is not a valid port", flag, address, port)
	case host == "" || net.ParseIP(host).IsUnspecified():
		return fmt.Errorf("--%s-advertise is required: other hosts cannot connect to %q", name, address)
	case port == "0" && address != a.Listen:
		return fmt.Errorf("--%s-advertise %q: want a port", name, address)
	}
	return nil
}

func (c *Config) checkLogStore() error {
	s := c.LogStore
	if s.URL == "" {
		return nil
	}
	var p problems
	if _, err := logsearch.New(s); err != nil {
		p.addf("--log-store: %w", err)
	}
	if s.CAFile != "" {
		if _, err := pki.ReadCerts(s.CAFile); err != nil {
			p.addf("--log-store-ca: %w", err)
		}
	}
	if s.PasswordFile != "" {
		if _, err := os.ReadFile(s.PasswordFile); err != nil {
			p.addf("--log-store-password-file: %w", err)
		}
	}
	return p.err()
}

// vaultUsers returns the settings that need Vault, by flag, except for --vault-pki.
func (c *Config) vaultUsers() map[string]string {
	return map[string]string{
		"keyring-transit-key":           c.Keyring.TransitKey,
		"keyring-previous-transit-key":  c.Keyring.PreviousTransitKey,
		"blobs-vault-secret":            c.BlobsSecret,
		"archive-vault-secret":          c.Archives.Secret,
		"backup-vault-secret":           c.Backup.Secret,
		"mlflow-artifacts-vault-secret": c.MLflow.ArtifactsSecret,
		"backup-key-vault-secret":       c.Backup.KeySecret,
	}
}

func (c *Config) checkVault() error {
	var p problems
	t := c.TLS
	replaced := map[string]string{
		"tls-cert": t.Cert, "tls-key": t.Key, "node-ca-cert": t.NodeCACert, "node-ca-key": t.NodeCAKey,
	}
	p.add(c.Vault.Check(t.CA, replaced, c.vaultUsers()))
	if c.SingleUser && !c.Dev {
		p.addf("--single-user requires --dev")
	}
	if c.Dev && c.Vault.PKI != "" {
		p.addf("--vault-pki cannot be combined with --dev, which disables TLS")
	}
	p.add(bootstrap.CheckBucketSecret("blobs-vault-secret", c.BlobsSecret, "blobs", c.Blobs))
	return p.err()
}

func (c *Config) checkTLS() error {
	if c.Dev {
		return bootstrap.LoopbackOnly(map[string]string{
			"http-addr": c.HTTP.Listen, "rpc-addr": c.RPC.Listen, "raft-addr": c.Raft.Listen,
		})
	}
	if c.Vault.PKI != "" {
		return nil
	}
	return c.TLS.check(c.Region)
}
