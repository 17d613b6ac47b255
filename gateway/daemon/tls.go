package daemon

import (
	"context"
	"errors"
	"path/filepath"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/internal/pki"
)

// vaultFile returns the file that holds the certificate from Vault and its key.
func (c *Config) vaultFile() string {
	return filepath.Join(c.DataDir, bootstrap.VaultSubdir, "gateway.pem")
}

func (c *Config) identity() pki.Identity {
	return pki.Identity{Role: pki.RoleGateway, Region: c.Enrollment.Region, Name: c.Gateway.Name}
}

// obtainCertificate stores a certificate from Vault in the data directory, if Vault signs the gateway's certificate.
func (p *process) obtainCertificate(ctx context.Context) (err error) {
	c := p.conf
	if c.Vault.PKI == "" {
		return nil
	}
	request := pki.ExternalConfig{CA: c.Enrollment.CA, File: c.vaultFile(), Identity: c.identity()}
	if c.VaultHTTPS {
		request.Names = c.Vault.HTTPSNames(ConsulService, c.HTTPAddr, c.GRPCAddr)
	}
	p.fromVault, err = p.vault.Certificate(ctx, request)
	return err
}

// loadCertificates loads the gateway's identity and the certificate of the inference API.
func (p *process) loadCertificates() (err error) {
	c := p.conf
	cert, key := c.TLSCert, c.TLSKey
	if p.fromVault != nil {
		cert, key = c.vaultFile(), c.vaultFile()
	}
	if err := p.loadIdentity(cert, key); err != nil {
		return err
	}

	https := c.HTTPS
	if c.VaultHTTPS {
		https = bootstrap.HTTPS{Cert: cert, Key: key}
	}
	if c.RegionHTTPS == "" || c.RegionHTTPS == https.Cert {
		p.https, err = https.Load(p.log, p.metrics)
		return err
	}

	https.Additional = true
	if p.operator, err = https.Load(p.log, p.metrics); err != nil {
		return err
	}
	p.https, err = pki.Load(pki.Config{
		Cert: c.RegionHTTPS, Key: c.RegionHTTPS, Use: "https-fallback", Logger: p.log, Registerer: p.metrics,
	})
	return err
}

// loadIdentity loads the certificate in the given files. Without files, it prepares the gateway to enroll.
func (p *process) loadIdentity(cert, key string) (err error) {
	c := p.conf
	e := c.Enrollment
	hasFiles := cert+key != ""
	switch {
	case !e.TLS() && !hasFiles:
		return nil
	case !e.TLS():
		return errors.New("--tls-cert and --tls-key need --tls-ca, the region's CA")
	case hasFiles:
		p.identity, err = pki.Load(pki.Config{
			CA: e.CA, Cert: cert, Key: key, Region: e.Region, Role: pki.RoleGateway, Use: "wire",
			Logger: p.log, Registerer: p.metrics,
		})
		return err
	}

	dir := filepath.Join(c.DataDir, "identity")
	if p.holder, err = e.OpenHolder(c.identity(), "", dir, p.servers, pki.RenewServingAt, p.log, p.metrics); err != nil {
		return err
	}
	p.identity = p.holder.Material()
	return nil
}

// keepCertificates renews and rereads the certificates until ctx is done.
func (p *process) keepCertificates(ctx context.Context, g *errgroup.Group) {
	p.conf.Reload.Start(ctx, g, p.log, p.reloadCertificates)
	if p.holder != nil {
		g.Go(func() error { return p.holder.Keep(ctx) })
	} else if p.identity != nil {
		g.Go(func() error { return p.identity.Run(ctx) })
	}
	for _, m := range []*pki.Material{p.https, p.operator} {
		if m != nil {
			g.Go(func() error { return m.Run(ctx) })
		}
	}
	if p.fromVault != nil {
		renewed := p.identity.Reload
		if p.conf.VaultHTTPS { // HTTPS uses the same file
			renewed = p.reloadCertificates
		}
		g.Go(func() error { return p.fromVault.Run(ctx, renewed) })
	}
}

func (p *process) reloadCertificates() error {
	var errs []error
	for _, m := range []*pki.Material{p.identity, p.https, p.operator} {
		if m != nil {
			errs = append(errs, m.Reload())
		}
	}
	return errors.Join(errs...)
}
