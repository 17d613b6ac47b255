package server

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"path/filepath"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/raftstore/transport"
	"github.com/rxvision/rxvision/server/fleet"
)

// TLSFiles names the PEM files of a server's certificates.
type TLSFiles struct {
	CA                    string // the region's CA
	Cert, Key             string // the server's own certificate
	NodeCACert, NodeCAKey string // the CA that signs the certificates of nodes, gateways and workers
}

// Load reads the files, and returns the server's certificate and the issuer of all others. The registerer may be nil.
func (f TLSFiles) Load(region string, log *slog.Logger, reg prometheus.Registerer) (*pki.Material, *pki.Issuer, error) {
	log = log.With("part", "pki")
	m, err := pki.Load(pki.Config{
		CA: f.CA, Cert: f.Cert, Key: f.Key, Region: region, Role: pki.RoleServer, Use: "wire", Logger: log, Registerer: reg,
	})
	if err != nil {
		return nil, nil, err
	}
	issuer, err := pki.NewIssuer(pki.IssuerConfig{Cert: f.NodeCACert, Key: f.NodeCAKey, Material: m, Logger: log})
	return m, issuer, err
}

// check returns an error unless all files are named, readable and fit together.
func (f TLSFiles) check(region string) error {
	var p problems
	require := func(flag, file string) {
		if file == "" {
			p.addf("--%s is required: create certificates with `rxvision tls ca create` and `rxvision tls cert create "+
				"--server`, or use --dev to run on loopback without TLS", flag)
		}
	}
	require("tls-ca", f.CA)
	require("tls-cert", f.Cert)
	require("tls-key", f.Key)
	require("node-ca-cert", f.NodeCACert)
	require("node-ca-key", f.NodeCAKey)
	if len(p) > 0 {
		return p.err()
	}
	_, _, err := f.Load(region, slog.New(slog.DiscardHandler), nil)
	return err
}

// renewals renews a server's certificates from Vault. Both fields are nil without --vault-pki.
type renewals struct{ own, nodeCA *pki.External }

// obtainCertificates sets p.tlsFiles. With --vault-pki, it first stores certificates from Vault in the data directory.
func (p *process) obtainCertificates(ctx context.Context) (err error) {
	c := p.conf
	if c.Vault.PKI == "" {
		p.tlsFiles = c.TLS
		return nil
	}
	ownFile := filepath.Join(c.DataDir, bootstrap.VaultSubdir, "server.pem")
	nodeCAFile := filepath.Join(c.DataDir, bootstrap.VaultSubdir, "node-ca.pem")
	p.tlsFiles = TLSFiles{CA: c.TLS.CA, Cert: ownFile, Key: ownFile, NodeCACert: nodeCAFile, NodeCAKey: nodeCAFile}

	id := pki.Identity{Role: pki.RoleServer, Region: c.Region, Name: c.Name}
	names := c.Vault.HTTPSNames(consulService, c.HTTP.advertised(), c.RPC.advertised(), c.Raft.advertised())
	names.DNS = append(names.DNS, id.URI().Host)
	own := pki.ExternalConfig{CA: c.TLS.CA, File: ownFile, Identity: id, Names: names}
	if p.renewals.own, err = p.vault.Certificate(ctx, own); err != nil {
		return err
	}

	nodeCA := pki.ExternalConfig{CA: c.TLS.CA, File: nodeCAFile, Identity: id, NodeCA: true}
	p.renewals.nodeCA, err = p.vault.Certificate(ctx, nodeCA)
	return err
}

// certificates holds a server's loaded certificates. A nil value means plaintext.
type certificates struct {
	material *pki.Material
	issuer   *pki.Issuer
	operator *pki.Material // nil without --http-tls-cert
}

func (c *Config) operatorHTTPS() bootstrap.HTTPS {
	return bootstrap.HTTPS{Cert: c.HTTPSCert, Key: c.HTTPSKey, Additional: true}
}

func (c *Config) checkHTTPS() error {
	if c.Dev && c.operatorHTTPS().Enabled() {
		return errors.New("--http-tls-cert cannot be combined with --dev, which disables TLS")
	}
	_, err := c.operatorHTTPS().Load(nil, nil)
	return err
}

func (p *process) loadCertificates(reg prometheus.Registerer) (*certificates, error) {
	if p.conf.Dev {
		return nil, nil
	}
	m, issuer, err := p.tlsFiles.Load(p.conf.Region, p.log, reg)
	if err != nil {
		return nil, err
	}
	operator, err := p.conf.operatorHTTPS().Load(p.log, reg)
	if err != nil {
		return nil, err
	}
	return &certificates{m, issuer, operator}, nil
}

// keepCertificates keeps the certificates current until ctx is done. They are reread when their files change, when
// Vault renews them, and when the configuration is reloaded.
func (s *instance) keepCertificates(ctx context.Context, g *errgroup.Group) {
	k := s.certs
	if k == nil {
		s.conf.Reload.Start(ctx, g, s.log)
		return
	}
	reloads := []func() error{k.material.Reload, k.issuer.Reload}
	if k.operator != nil {
		reloads = append(reloads, k.operator.Reload)
		g.Go(func() error { return k.operator.Run(ctx) })
	}
	s.conf.Reload.Start(ctx, g, s.log, reloads...)
	g.Go(func() error { return k.material.Run(ctx) })
	g.Go(func() error { return k.issuer.Run(ctx) })
	if s.renewals.own != nil {
		g.Go(func() error { return s.renewals.own.Run(ctx, k.material.Reload) })
		g.Go(func() error { return s.renewals.nodeCA.Run(ctx, k.issuer.Reload) })
	}
}

// raft returns the TLS configuration for connections between servers.
func (k *certificates) raft() *transport.TLS {
	if k == nil {
		return nil
	}
	servers := pki.Only(pki.RoleServer)
	return &transport.TLS{
		Server: func() *tls.Config { return k.material.Server(servers) },
		Client: func() *tls.Config { return k.material.Client(servers) },
	}
}

// rpc returns the credentials for the port that agents and gateways use. A client without a certificate may only
// enroll. A client with an expired certificate may renew it.
func (k *certificates) rpc() []grpc.ServerOption {
	if k == nil {
		return nil
	}
	return []grpc.ServerOption{grpc.Creds(credentials.NewTLS(k.material.Server(fleet.PeersOf())))}
}

// https wraps the listener of the HTTP API. It offers HTTP/2, since browsers open only six HTTP/1.1 connections.
func (k *certificates) https(l net.Listener) net.Listener {
	if k == nil {
		return l
	}
	return tls.NewListener(l, k.material.HTTPSWith(k.operator))
}
