// Package server assembles a server from its parts: the replicated store, the scheduler, the sessions of agents and
// gateways, the model registry, the keyring and the HTTP API.
//
// Config holds the settings, and Run runs a server with them:
//
//	c := server.DefaultConfig()
//	c.Dev = true
//	err := server.Run(ctx, c)
//
// A running server is in one of three modes. An active server is a full member of its region (active.go). A standby
// follows the backup of another site until its own is promoted (standby.go). A read-only server answers stale reads
// while its disk is not writable. Run, in server.go, moves between them.
//
// The parts do not import each other. Each declares the interfaces that it needs, and adapt.go connects them.
//
// This package makes no promise of compatibility. Programs that only talk to a server use package client.
package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"time"
	_ "time/tzdata" // periodic jobs need time zone data, which the host may lack

	"github.com/prometheus/client_golang/prometheus"
	cloud "gocloud.dev/blob"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/internal/transport/http1"
	"github.com/rxvision/rxvision/raftstore"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/audit"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/jobspec"
	"github.com/rxvision/rxvision/server/jobspec/evaluator"
	"github.com/rxvision/rxvision/server/logsearch"
)

// Run runs a server until ctx is done, or until the server leaves its region. It then returns nil. It returns an error
// if the settings are invalid, if the server cannot start, or if its store fails.
//
// A server parses job files and runs the promotion hook in child processes, which are copies of the running program. A
// program that calls Run must therefore call proc.Main, tfevents.Main and evaluator.Main first.
func Run(ctx context.Context, c Config) error {
	if err := c.Check(); err != nil {
		return err
	}
	if c.TuneGC {
		defer startGC(ctx)()
	}

	p := newProcess(c)
	defer p.close()
	if err := p.open(ctx); err != nil {
		return c.withAdvice(err)
	}

	for {
		again, err := p.runOnce(ctx)
		if !again {
			return c.withAdvice(err)
		}
	}
}

// process holds what a server keeps from start to exit, in all its modes: standby, read-only and active.
type process struct {
	conf   *Config // never modified
	log    *slog.Logger
	diag   *diag.Process
	panics *panics.Guard

	// open sets the following fields, in this order.
	audit        *audit.Log // nil if the audit log is off
	auditFilters []api.AuditFilter
	vault        *bootstrap.Vault
	blobKeys     blob.Credentials
	keks         []identity.KEK // key-encryption keys; the first one encrypts
	tlsFiles     TLSFiles       // those in conf, or those from Vault
	renewals     renewals
	peers        bootstrap.Servers
	backup       *recovery.Backup // nil if the server keeps no backup
	bucket       *blob.Objects    // of the backup
	mlflowFiles  *cloud.Bucket    // nil unless MLflow's artifacts are in the backup
	member       *recovery.Member // nil if the server keeps no backup

	closers []func() // close calls them in reverse order
	// standbys registers the standby in Consul. A promotion does not wait for it to deregister.
	standbys errgroup.Group
}

func newProcess(c Config) *process {
	d := diag.New(cmp.Or(c.Logger, slog.New(slog.DiscardHandler)))
	return &process{conf: &c, log: d.Logger(), diag: d, panics: panics.NewGuard(d.Logger())}
}

// open acquires everything that outlives the store. The caller must call close, even after an error.
func (p *process) open(ctx context.Context) (err error) {
	c := p.conf
	if err := p.openAudit(); err != nil {
		return err
	}

	if p.vault, err = bootstrap.OpenVault(ctx, c.Vault, c.vaultUsers(), p.log); err != nil {
		return err
	}
	p.onClose(p.vault.Close)
	p.blobKeys = p.vault.BucketCredentials(c.BlobsSecret)

	if p.keks, err = c.Keyring.load(c.DataDir, c.single(), p.vault.Session); err != nil {
		return err
	}
	if err := p.obtainCertificates(ctx); err != nil {
		return err
	}

	search := bootstrap.Search{
		Servers: c.RetryJoin, Tag: bootstrap.TagRaft, Region: c.Region, DataDir: c.DataDir, TLS: !c.Dev,
	}
	if p.peers, err = c.Consul.Find(ctx, search, p.log); err != nil {
		return err
	}
	return p.openBackup(ctx)
}

func (p *process) onClose(f func()) { p.closers = append(p.closers, f) }

func (p *process) close() {
	_ = p.standbys.Wait() // fails only for settings that Check rejects
	for _, f := range slices.Backward(p.closers) {
		f()
	}
}

// instance holds what a server keeps while its store is open. A server starts a new instance when its disk recovers and
// when another site takes over.
type instance struct {
	*process
	metrics  *prometheus.Registry
	certs    *certificates     // nil with Dev
	shipper  *recovery.Shipper // nil if the server keeps no backup
	promoted bool              // this server has just taken over the region
}

// runOnce opens the store and serves from it. It reports whether the server should start over.
func (p *process) runOnce(ctx context.Context) (again bool, err error) {
	s := &instance{process: p, metrics: p.newMetrics()}
	s.metrics.MustRegister(metric.RaftExpectedVoters.Func(func() float64 { return float64(p.conf.BootstrapExpect) }))
	if s.certs, err = p.loadCertificates(s.metrics); err != nil {
		return false, err
	}
	raft := s.raftConfig()

	// 1. While another site is active, follow its backup as a standby.
	if p.member != nil {
		if err := s.awaitActive(ctx, &raft); err != nil || ctx.Err() != nil {
			return false, err
		}
		s.shipper = p.member.NewShipper()
		s.metrics.MustRegister(s.shipper.Metrics()...)
		s.promoted = raft.Seed != nil
		raft.Gate = s.shipper
		raft.NoCluster = p.member.JoinAdvice()
	}

	// 2. While the disk is not writable, serve stale reads.
	store, err := raftstore.Open(raft)
	if broken, ok := errors.AsType[*raftstore.Unwritable](err); ok {
		p.log.Error("data directory is not writable; serving only stale reads until it recovers", "error", err)
		if err := s.serveReadOnly(ctx, raft, broken); err != nil || ctx.Err() != nil {
			return false, err
		}
		p.log.Info("data directory is writable again")
		return true, nil
	}
	if err != nil {
		return false, err
	}

	// 3. Serve as a full member, until the server stops or another site takes over.
	err = serveUntilFatal(ctx, store, fatalTimeout, func(ctx context.Context) error { return s.serveActive(ctx, store) })
	return errors.Is(err, recovery.ErrDeposed), err
}

func (s *instance) raftConfig() raftstore.Config {
	c := s.conf
	return raftstore.Config{
		Dir:             filepath.Join(c.DataDir, RaftSubdir),
		Bind:            c.Raft.Listen,
		Advertise:       c.Raft.advertised(),
		Name:            c.Name,
		Version:         c.Version,
		SingleUser:      c.SingleUser,
		Region:          c.Region,
		Datacenter:      c.Datacenter,
		HTTPAddr:        c.HTTP.advertised(),
		RPCAddr:         c.RPC.advertised(),
		BootstrapExpect: c.BootstrapExpect,
		RetryJoin:       s.peers.Fixed,
		Discover:        s.peers.Discover(),
		TLS:             s.certs.raft(),
		CheckRestore:    s.checkRestore,
		Logger:          s.log.With("part", "raftstore"),
		Registerer:      s.metrics,
	}
}

// fatalTimeout limits the shutdown time after a store failure, since disk I/O may hang forever.
const fatalTimeout = 10 * time.Second

// serveUntilFatal calls the serve function. If the store fails, serveUntilFatal cancels that call and returns the
// store's error. After canceling, it waits at most the given limit for serve to return.
func serveUntilFatal(
	ctx context.Context, store interface{ Fatal() <-chan error }, limit time.Duration, serve func(context.Context) error,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- serve(ctx) }()
	var reason error
	select {
	case err := <-done:
		return err
	case reason = <-store.Fatal():
	}
	cancel()
	select {
	case err := <-done:
		if err != nil {
			reason = err // nothing is lost: serve closes the store, and Close returns the store's error
		}
	case <-time.After(limit):
		reason = fmt.Errorf("%w; shutdown did not finish within %v", reason, limit)
	}
	return fmt.Errorf("fatal store error: %w", reason)
}

// serveReadOnly serves stale reads until the disk recovers or ctx is done.
func (s *instance) serveReadOnly(ctx context.Context, raft raftstore.Config, broken *raftstore.Unwritable) (err error) {
	store, err := raftstore.OpenReadOnly(raft, broken)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, store.Close()) }()

	web, err := s.listenHTTP()
	if err != nil {
		return err
	}
	handler := s.handler(api.Config{
		Store: store, Servers: readOnlyServers{store, s.conf}, ID: store.ID(), Keyring: s.newKeyring(store, nil),
		Archives: readOnlyArchives{store}, Registry: s.metrics,
	})

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	g, ctx := errgroup.WithContext(ctx)
	s.keepCertificates(ctx, g)
	g.Go(func() error { return api.Serve(ctx, s.certs.https(web), handler, s.conf.Limits) })
	g.Go(func() error {
		defer cancel()
		select {
		case <-store.Recovered():
		case <-ctx.Done():
		}
		return nil
	})
	return g.Wait()
}

func (p *process) listenHTTP() (net.Listener, error) {
	l, err := net.Listen("tcp", p.conf.HTTP.Listen)
	if err != nil {
		return nil, fmt.Errorf("listen for the HTTP API: %w", err)
	}
	return l, nil
}

// handler fills in the fields of conf that are the same in every mode, and returns the HTTP API's handler.
func (p *process) handler(conf api.Config) http.Handler { return p.guard(p.newAPI(conf)) }

func (p *process) newAPI(conf api.Config) *api.Server {
	c := p.conf
	conf.Name = c.Name
	conf.Address = c.HTTP.advertised()
	conf.Region = c.Region
	conf.Datacenter = c.Datacenter
	conf.Version = c.Version
	conf.Limits = c.Limits
	conf.SingleUser = c.SingleUser
	conf.EnableDebug = c.EnableDebug
	conf.ConsulTaskIdentity = c.ConsulTaskIdentity
	conf.TLS = !c.Dev
	conf.ACL.Enabled = c.ACL && !c.Dev
	conf.Logger = p.log.With("part", "api")
	conf.Process = p.diag
	conf.Audit = p.audit
	conf.AuditFilters = p.auditFilters
	conf.JobParser = evaluator.New()
	conf.Drivers = jobspec.Drivers()
	if len(c.FeatureStores) > 0 {
		conf.Features = p.openFeatures
	}
	if c.LogStore.URL != "" {
		conf.Logs, _ = logsearch.New(c.LogStore) // fails only for settings that Check rejects
	}

	return api.New(conf)
}

// guard adds the checks that precede the API.
func (p *process) guard(server *api.Server) http.Handler {
	c := p.conf
	if !c.Dev {
		// A browser that opens the console trusts this server. Without ACLs, any other page could then send writes.
		protection := http.NewCrossOriginProtection()
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if err := protection.Check(r); err != nil {
				server.Forbid(w, r, err)
				return
			}
			server.ServeHTTP(w, r)
		})
	}
	origins, _ := http1.NewOrigins(c.HTTP.Listen, "") // cannot fail: there are no origins to parse
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		origins.Guard(server, func(w http.ResponseWriter, why error) { server.Forbid(w, r, why) }).ServeHTTP(w, r)
	})
}

// newMetrics returns a registry with the metrics that a server has in every mode.
func (p *process) newMetrics() *prometheus.Registry {
	reg := bootstrap.NewMetrics()
	reg.MustRegister(bootstrap.ProcessInfo("server", p.conf.Name, p.conf.Version), diag.NewDisk(p.conf.DataDir))
	reg.MustRegister(metric.ItemsSetAside.Func(func() float64 { return float64(p.panics.Count()) }))
	p.vault.Register(reg)
	return reg
}
