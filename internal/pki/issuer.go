package pki

import (
	"cmp"
	"context"
	"crypto"
	"crypto/x509"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Lifetimes of certificates signed by servers. Gateways and workers must survive a server outage, so they renew early,
// after a third of the lifetime. Their certificates then have two days left in case the servers are unreachable.
const (
	DefaultNodeLife    = 24 * time.Hour
	DefaultGatewayLife = 72 * time.Hour
	DefaultWorkerLife  = 72 * time.Hour
	// DefaultGrace is how long after expiry a node certificate can still be renewed. A node that was off for a summer
	// therefore rejoins automatically.
	DefaultGrace = 90 * 24 * time.Hour
	// ShortGrace replaces DefaultGrace in node pools that shorten the lifetime.
	ShortGrace = 7 * 24 * time.Hour
	// RenewServingAt is the fraction of the lifetime after which gateway and worker certificates are renewed.
	RenewServingAt = 1. / 3
)

// IssuerConfig configures an Issuer. Zero durations select the defaults.
type IssuerConfig struct {
	Cert, Key string    // PEM files of the node CA
	Material  *Material // the server's Material, whose CA must have signed the node CA

	NodeLife, GatewayLife, WorkerLife, Grace time.Duration

	Logger *slog.Logger
}

// Issuer signs short-lived certificates with a node CA, which it reloads when the files change. It is safe for
// concurrent use.
type Issuer struct {
	cfg     IssuerConfig
	current atomic.Pointer[Authority]
	mu      sync.Mutex
	seen    []stamp
}

// NewIssuer loads the node CA and reports all problems together. It adds its metrics to those of the Material.
func NewIssuer(cfg IssuerConfig) (*Issuer, error) {
	cfg.NodeLife = cmp.Or(cfg.NodeLife, DefaultNodeLife)
	cfg.GatewayLife = cmp.Or(cfg.GatewayLife, DefaultGatewayLife)
	cfg.WorkerLife = cmp.Or(cfg.WorkerLife, DefaultWorkerLife)
	cfg.Grace = cmp.Or(cfg.Grace, DefaultGrace)
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	i := &Issuer{cfg: cfg}
	if err := i.Reload(); err != nil {
		return nil, err
	}
	if reg := cfg.Material.cfg.Registerer; reg != nil {
		return i, reg.Register(issuerExpiry{expiry{cfg.Material}, i})
	}
	return i, nil
}

// issuerExpiry exports when the node CA expires.
type issuerExpiry struct {
	expiry
	issuer *Issuer
}

// Collect implements prometheus.Collector.
func (e issuerExpiry) Collect(ch chan<- prometheus.Metric) {
	e.collect(ch, "node-ca", e.issuer.current.Load().Cert)
}

// Reload reloads the node CA. On error, the previous CA stays in use.
func (i *Issuer) Reload() error {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.seen = stamps([]string{i.cfg.Cert, i.cfg.Key})
	a, err := LoadAuthority(i.cfg.Cert, i.cfg.Key)
	if err != nil {
		return fmt.Errorf("node CA: %w", err)
	}
	if !a.Node {
		return fmt.Errorf("node CA: %s is the region's CA itself, whose key should not be stored on servers: "+
			"use node-ca.pem", i.cfg.Cert)
	}
	if want := i.cfg.Material.region(); a.Region != want {
		return fmt.Errorf("node CA: %s is for region %s; this is region %s", i.cfg.Cert, a.Region, want)
	}
	if _, err := a.Cert.Verify(x509.VerifyOptions{
		Roots: i.cfg.Material.current.Load().pool, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}); err != nil {
		return fmt.Errorf("node CA: %s is not signed by the CA in %s: %w", i.cfg.Cert, i.cfg.Material.cfg.CA, err)
	}
	i.current.Store(a)
	return nil
}

// Run reloads the node CA whenever its files change, until ctx is done.
func (i *Issuer) Run(ctx context.Context) error {
	tick := time.NewTicker(checkEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		i.mu.Lock()
		changed := !slices.Equal(i.seen, stamps([]string{i.cfg.Cert, i.cfg.Key}))
		i.mu.Unlock()
		if !changed {
			continue
		}
		if err := i.Reload(); err != nil {
			i.cfg.Logger.Error("failed to reload the node CA; keeping the previous one", "error", err)
		}
	}
}

// Region returns the region that the Issuer signs certificates for.
func (i *Issuer) Region() string { return i.current.Load().Region }

// Issue signs a node, worker or gateway certificate. If life is 0, it uses the lifetime configured for the role.
func (i *Issuer) Issue(id Identity, pub crypto.PublicKey, life time.Duration) (chain [][]byte, err error) {
	switch {
	case life != 0:
	case id.Role == RoleGateway:
		life = i.cfg.GatewayLife
	case id.Role == RoleWorker:
		life = i.cfg.WorkerLife
	default:
		life = i.cfg.NodeLife
	}
	return i.current.Load().Issue(id, Names{}, pub, life, time.Now())
}

// Renewable checks that a certificate chain may be renewed and returns its identity. The leaf must be a node or
// gateway certificate from this region's CA, and must be valid or within the grace period.
func (i *Issuer) Renewable(chain []*x509.Certificate) (Identity, error) {
	peers := Only(RoleNode, RoleGateway)
	peers.Grace = map[Role]time.Duration{RoleNode: i.cfg.Grace, RoleGateway: i.cfg.Grace}
	return i.cfg.Material.Verify(chain, peers, x509.ExtKeyUsageClientAuth, time.Now())
}

// Enrolled reports whether cert comes from an enrollment, that is, from a node CA rather than directly from the
// region's CA.
func (i *Issuer) Enrolled(cert *x509.Certificate) bool {
	return !slices.ContainsFunc(i.cfg.Material.current.Load().cas, func(ca *x509.Certificate) bool {
		return cert.CheckSignatureFrom(ca) == nil
	})
}
