package pki

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

// A Signer is a CA outside rxvision, such as Vault's PKI engine.
type Signer interface {
	// Sign returns a certificate for the key in csr, both in DER. The template holds the names, constraints and
	// validity period to request. The role is that of the caller. An error whose Temporary method returns true means
	// that the CA is unavailable.
	Sign(ctx context.Context, role string, template *x509.Certificate, csr []byte) ([]byte, error)
	// Advice returns what an operator should do if certificates, or the CA itself, end too early.
	Advice() string
}

// ExternalConfig configures an External.
type ExternalConfig struct {
	Signer Signer
	CA     string // PEM file with the certificate that Signer signs with
	File   string // where the certificate and its key are stored; use it as both files of a Material or an Issuer

	Identity Identity // of this process
	Names    Names
	NodeCA   bool // obtain a node CA for the identity's region instead of a certificate for the identity
	Life     time.Duration
	Logger   *slog.Logger
}

// An External keeps a file filled with a certificate from a Signer. Each certificate has a new key, which never leaves
// the process's host. They share one file, so that they are replaced together.
type External struct {
	cfg ExternalConfig
	log *slog.Logger
	due time.Time // zero at first: each start renews, which reveals broken settings while the old certificate is valid
}

// noNames is a domain that never exists (RFC 6761). Permitting only this domain forbids all real ones. Unlike the
// exclusion of the empty domain, it can be written in a list that is separated by commas.
const noNames = "invalid"

// OpenExternal returns once the file holds a valid certificate. It needs the Signer only if the stored certificate is
// missing, invalid or lacks a name. If there is no valid one, it waits for an unavailable Signer until ctx is done.
func OpenExternal(ctx context.Context, cfg ExternalConfig) (*External, error) {
	if err := cfg.Identity.Check(); err != nil {
		return nil, err
	}
	e := &External{cfg: cfg, log: cfg.Logger.With("file", cfg.File)}
	stored := e.stored()
	if stored != nil && e.missingName(stored) == "" {
		return e, nil
	}
	for pauses := sleep.Backoff(time.Second, maxPause); ; {
		err := e.renew(ctx)
		switch {
		case err == nil:
			return e, nil
		case !temporary(err) || ctx.Err() != nil:
			return nil, err
		case stored != nil:
			e.log.Warn("using the stored certificate, which lacks a name", "name", e.missingName(stored), "error", err)
			return e, nil
		}
		pause := pauses.Next()
		e.log.Error("waiting for the first certificate", "again_in", pause, "error", err)
		if !sleep.For(ctx, pause) {
			return nil, errors.Join(ctx.Err(), err)
		}
	}
}

func temporary(err error) bool {
	var t interface{ Temporary() bool }
	return errors.As(err, &t) && t.Temporary()
}

// stored returns the certificate in the file, or nil if it cannot be used.
func (e *External) stored() *x509.Certificate {
	certs, err1 := ReadCerts(e.cfg.File)
	key, err2 := ReadKey(e.cfg.File)
	cas, err3 := ReadCerts(e.cfg.CA)
	if errors.Join(err1, err2, err3) != nil || !sameKey(certs[0].PublicKey, key.Public()) {
		return nil
	}
	if _, err := e.verify(certs[0], cas); err != nil {
		return nil
	}
	return certs[0]
}

// missingName returns a configured name or address that cert lacks, or "".
func (e *External) missingName(cert *x509.Certificate) string {
	names := slices.Clone(e.cfg.Names.DNS)
	for _, ip := range e.cfg.Names.IPs {
		names = append(names, ip.String())
	}
	for _, name := range names {
		if cert.VerifyHostname(name) != nil {
			return name
		}
	}
	return ""
}

// Run renews the certificate after each third of its lifetime, until ctx is done. It calls reload after replacing the
// file, and again while reload fails. Only one call of Run may be active.
func (e *External) Run(ctx context.Context, reload func() error) error {
	pause := clampDuration(e.cfg.Life/100, minRetry, maxPause)
	for {
		if !sleep.For(ctx, time.Until(e.due)) {
			return nil
		}
		err := e.renew(ctx)
		if err == nil {
			e.load(ctx, reload, pause)
		}
		if err == nil || ctx.Err() != nil {
			continue
		}
		e.due = time.Now().Add(pause)
		if cert := e.stored(); cert != nil {
			left := time.Until(cert.NotAfter).Round(time.Second)
			e.log.Warn("the certificate could not be renewed", "left", left, "again_in", pause, "error", err)
		} else {
			e.log.Error("the certificate is no longer valid and could not be renewed", "again_in", pause, "error", err)
		}
	}
}

// load calls reload until it succeeds, the next renewal is due or ctx is done.
func (e *External) load(ctx context.Context, reload func() error, pause time.Duration) {
	for {
		err := reload()
		if err == nil {
			return
		}
		e.log.Warn("the certificate was renewed, but reloading failed", "again_in", pause, "error", err)
		select {
		case <-time.After(pause):
		case <-time.After(time.Until(e.due)):
			return
		case <-ctx.Done():
			return
		}
	}
}

// renew obtains, verifies and stores a certificate, and schedules its renewal.
func (e *External) renew(ctx context.Context) error {
	cas, err := ReadCerts(e.cfg.CA)
	if err != nil {
		return err
	}
	key, err := NewKey()
	if err != nil {
		return err
	}
	csr, err := NewCSR(key)
	if err != nil {
		return err
	}
	now := time.Now()
	template := e.template(now)
	// A CA refuses to sign beyond its own end. The margin allows for differences between the clocks.
	newest := slices.MaxFunc(cas, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
	if last := newest.NotAfter.Add(-time.Minute); last.Sub(now) > time.Second {
		template.NotAfter = earlier(template.NotAfter, last)
	}
	der, err := e.cfg.Signer.Sign(ctx, string(e.cfg.Identity.Role), template, csr)
	if err != nil {
		return fmt.Errorf("request a certificate for %q: %w", template.Subject.CommonName, err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return err
	}
	ca, err := e.verify(cert, cas)
	if name := e.missingName(cert); err == nil && name != "" {
		err = fmt.Errorf("it lacks the name %s", name)
	}
	if err == nil && !sameKey(cert.PublicKey, key.Public()) {
		err = errors.New("it is for another key")
	}
	if err != nil {
		return fmt.Errorf("the new certificate for %q cannot be used: %w", template.Subject.CommonName, err)
	}
	text, err := EncodeKey(key)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(e.cfg.File), 0o700); err != nil {
		return fmt.Errorf("create certificate directory: %w", err)
	}
	if err := Replace(e.cfg.File, append(EncodeChain([][]byte{der}), text...), ModeKey); err != nil {
		return fmt.Errorf("store the certificate: %w", err)
	}
	granted := cert.NotAfter.Sub(now)
	wait := float64(granted) * (RenewServingAt - renewJitter*rand.Float64())
	e.due = now.Add(max(time.Duration(wait), time.Second))
	e.report(cert, ca, now)
	return nil
}

// report logs a new certificate, and warns if it or its CA ends early.
func (e *External) report(cert, ca *x509.Certificate, now time.Time) {
	e.log.Info("certificate obtained", "subject", cert.Subject.CommonName, "expires", cert.NotAfter.UTC())
	switch granted := cert.NotAfter.Sub(now); {
	case ca.NotAfter.Sub(now) < 2*e.cfg.Life:
		e.log.Warn("the CA expires soon and must be replaced", "ca", ca.Subject.CommonName, "expires", ca.NotAfter.UTC(),
			"advice", e.cfg.Signer.Advice())
	case granted+2*time.Second < e.cfg.Life*9/10: // certificates count whole seconds
		e.log.Warn("the certificate's lifetime was cut short", "requested", e.cfg.Life,
			"granted", granted.Round(time.Second), "advice", e.cfg.Signer.Advice())
	}
}

// template describes the certificate to request.
func (e *External) template(now time.Time) *x509.Certificate {
	id := e.cfg.Identity
	if !e.cfg.NodeCA {
		return &x509.Certificate{
			Subject: pkix.Name{CommonName: host(id.Role, id.Region)}, NotBefore: now.Add(-skew), NotAfter: now.Add(e.cfg.Life),
			URIs: []*url.URL{id.URI()}, DNSNames: e.cfg.Names.DNS, IPAddresses: e.cfg.Names.IPs,
		}
	}
	t := nodeCATemplate(id.Region, now.Add(-skew), now.Add(e.cfg.Life))
	t.PermittedDNSDomains = []string{noNames}
	t.PermittedEmailAddresses = []string{noNames}
	return t
}

// verify checks that cert is valid and grants exactly the requested authority. It returns the CA that signed it.
func (e *External) verify(cert *x509.Certificate, cas []*x509.Certificate) (ca *x509.Certificate, err error) {
	opts := x509.VerifyOptions{Roots: pool(cas), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}}
	chains, err := cert.Verify(opts)
	if err != nil {
		return nil, fmt.Errorf("%w; %s must contain the issuing CA, %q", err, e.cfg.CA, cert.Issuer.CommonName)
	}
	ca = chains[0][len(chains[0])-1]
	if e.cfg.NodeCA {
		if !sameConstraints(cert, e.template(time.Now())) {
			return nil, errors.New("it lacks the name constraints of a node CA, which Vault supports since version 1.19")
		}
		return ca, nil
	}
	id, err := IdentityOf(cert)
	if err != nil {
		return nil, fmt.Errorf("%w; a Vault role needs use_csr_sans=false", err)
	}
	if id != e.cfg.Identity {
		return nil, fmt.Errorf("it is for %s, not for %s", id, e.cfg.Identity)
	}
	for _, usage := range usages(id.Role) {
		if !slices.Contains(cert.ExtKeyUsage, usage) {
			return nil, errors.New("it must allow both server and client authentication")
		}
	}
	return ca, nil
}

// sameConstraints reports whether cert is a CA with the name constraints of want, and cannot sign other CAs.
func sameConstraints(cert, want *x509.Certificate) bool {
	sameRange := func(a, b *net.IPNet) bool { return a.String() == b.String() }
	return !slices.Contains([]bool{
		cert.IsCA, cert.MaxPathLenZero,
		slices.Equal(cert.PermittedURIDomains, want.PermittedURIDomains),
		slices.Equal(cert.PermittedDNSDomains, want.PermittedDNSDomains),
		slices.Equal(cert.PermittedEmailAddresses, want.PermittedEmailAddresses),
		slices.EqualFunc(cert.ExcludedIPRanges, want.ExcludedIPRanges, sameRange),
	}, false)
}
