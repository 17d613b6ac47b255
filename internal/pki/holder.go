package pki

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/sleep"
)

// File names in a Holder's directory.
const (
	certName = "cert.pem"
	keyName  = "key.pem"
)

// DefaultRenewAt is the fraction of a certificate's lifetime after which it is renewed.
const DefaultRenewAt = 2. / 3

const (
	// renewJitter spreads renewals over this fraction of the lifetime, so that nodes started together do not renew
	// together.
	renewJitter = 1. / 12
	// A failed renewal is retried after 1% of the lifetime, clamped to this range.
	minRetry = 200 * time.Millisecond
	maxRetry = 5 * time.Minute
	maxPause = 30 * time.Second // maximum backoff in Keep

	reenrollInterval = 30 * time.Second // between the enrollment attempts of a rejected Holder
)

// ErrUnreachable is wrapped by the error of a Remote that has waited in vain for a server. The request cost no server
// any work, so the caller may repeat it without a backoff.
var ErrUnreachable = errors.New("no server is reachable")

// Remote requests certificates from a server on behalf of a Holder.
type Remote interface {
	// Enroll uses an introduction token to obtain the first certificate for the key in csr. It connects with tlsConfig.
	Enroll(ctx context.Context, tlsConfig *tls.Config, csr []byte) (chain [][]byte, err error)
	// Renew requests the next certificate. Normally the current certificate authenticates the connection, and the
	// expired argument is nil. If the certificate has expired, the connection is anonymous and that argument holds the
	// old chain. The server accepts the old chain as identification during a grace period.
	Renew(ctx context.Context, tlsConfig *tls.Config, csr []byte, expired [][]byte) (chain [][]byte, err error)
}

// HolderConfig configures a Holder.
type HolderConfig struct {
	Dir      string // created with mode 0700; contains cert.pem and key.pem; the key never changes
	CA       string // PEM file of the region's CA
	Identity Identity
	Remote   Remote
	RenewAt  float64 // fraction of the lifetime; 0 means DefaultRenewAt

	Use        string // metric label
	Logger     *slog.Logger
	Registerer prometheus.Registerer // may be nil
}

// Holder maintains a key and a short-lived certificate signed by the servers. It is safe for concurrent use.
type Holder struct {
	cfg      HolderConfig
	log      *slog.Logger
	key      crypto.Signer
	material *Material
	fetchMu  sync.Mutex
	rejected time.Time // when Rejected last tried to enroll
}

// OpenHolder opens or creates the directory. The key is stored before its first use, so an interrupted enrollment
// resumes with the same key.
func OpenHolder(cfg HolderConfig) (*Holder, error) {
	if err := cfg.Identity.Check(); err != nil {
		return nil, fmt.Errorf("TLS: %w", err)
	}
	if cfg.RenewAt == 0 {
		cfg.RenewAt = DefaultRenewAt
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("create certificate directory: %w", err)
	}
	h := &Holder{cfg: cfg, log: cfg.Logger}
	keyFile := filepath.Join(cfg.Dir, keyName)
	var err error
	if h.key, err = EnsureKey(keyFile); err != nil {
		return nil, fmt.Errorf("TLS: key: %w", err)
	}
	h.material, err = Load(Config{
		CA: cfg.CA, Cert: filepath.Join(cfg.Dir, certName), Key: keyFile, Region: cfg.Identity.Region,
		Role: cfg.Identity.Role,
		Name: cfg.Identity.Name, AllowMissing: true, Use: cfg.Use, Logger: cfg.Logger, Registerer: cfg.Registerer,
	})
	if err != nil {
		return nil, err
	}
	return h, nil
}

// Material returns the Material that tracks the latest certificate.
func (h *Holder) Material() *Material { return h.material }

// Valid reports whether the Holder has an unexpired certificate.
func (h *Holder) Valid() bool {
	leaf := h.material.Leaf()
	return leaf != nil && time.Now().Before(leaf.NotAfter)
}

// Ensure obtains a certificate unless the Holder has a valid one. It renews a recently expired certificate and
// enrolls otherwise.
func (h *Holder) Ensure(ctx context.Context) error {
	h.fetchMu.Lock()
	defer h.fetchMu.Unlock()
	if h.Valid() {
		return nil
	}
	var renewErr error
	if expired := h.material.Chain(); expired != nil {
		renewErr = h.fetch(ctx, func(csr []byte) ([][]byte, error) {
			return h.cfg.Remote.Renew(ctx, h.anonymous(), csr, expired)
		})
		if renewErr == nil {
			h.log.Info("an expired certificate was renewed", "identity", h.cfg.Identity.String())
			return nil
		}
		renewErr = fmt.Errorf("the certificate expired at %s and could not be renewed: %w",
			h.material.Leaf().NotAfter.UTC().Format(time.DateTime), renewErr)
	}
	if err := h.enroll(ctx); err != nil {
		return errors.Join(renewErr, err)
	}
	return nil
}

// Enroll enrolls even if the certificate is valid. Use it when the servers no longer recognize the identity.
func (h *Holder) Enroll(ctx context.Context) error {
	h.fetchMu.Lock()
	defer h.fetchMu.Unlock()
	return h.enroll(ctx)
}

// Rejected enrolls again after the servers have rejected a valid certificate. Either the identity was purged, or its
// enrollment was lost in a fail-over. Enrolling needs an introduction token that is still valid. Attempts are
// rate-limited, and failures are logged. Only one goroutine may call Rejected.
func (h *Holder) Rejected(ctx context.Context, refusal error) {
	if !h.Valid() || time.Since(h.rejected) < reenrollInterval {
		return
	}
	h.rejected = time.Now()
	if err := h.Enroll(ctx); err != nil && ctx.Err() == nil {
		h.log.Error("the servers rejected this certificate and re-enrollment failed",
			"identity", h.cfg.Identity.String(), "refusal", refusal, "error", err)
	}
}

// enroll implements Enroll. The caller must hold fetchMu.
func (h *Holder) enroll(ctx context.Context) error {
	err := h.fetch(ctx, func(csr []byte) ([][]byte, error) { return h.cfg.Remote.Enroll(ctx, h.anonymous(), csr) })
	if err != nil {
		return fmt.Errorf("enroll as %s: %w", h.cfg.Identity, err)
	}
	h.log.Info("enrolled", "identity", h.cfg.Identity.String(), "expires", h.material.Leaf().NotAfter.UTC())
	return nil
}

// anonymous returns a configuration for connecting to servers without a client certificate.
func (h *Holder) anonymous() *tls.Config { return h.material.Anonymous(Only(RoleServer)) }

// fetch requests a certificate, verifies it, stores it and starts using it.
func (h *Holder) fetch(ctx context.Context, request func(csr []byte) ([][]byte, error)) error {
	csr, err := NewCSR(h.key)
	if err != nil {
		return err
	}
	chain, err := request(csr)
	if err != nil {
		return err
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	certs, err := ParseChain(chain)
	if err != nil {
		return fmt.Errorf("server response: %w", err)
	}
	if !sameKey(certs[0].PublicKey, h.key.Public()) {
		return errors.New("server response: the certificate is for another key")
	}
	want := h.cfg.Identity
	if _, err := h.material.Verify(certs, Exactly(want.Role, want.Name), x509.ExtKeyUsageAny, time.Now()); err != nil {
		return fmt.Errorf("server response: %w", err)
	}
	if err := Replace(filepath.Join(h.cfg.Dir, certName), EncodeChain(chain), ModeKey); err != nil {
		return fmt.Errorf("store the certificate: %w", err)
	}
	return h.material.Reload()
}

// Keep is like Run but also obtains the first certificate, so the caller need not call Ensure.
func (h *Holder) Keep(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { _ = h.Run(ctx) }) // never fails
	for pauses := sleep.Backoff(time.Second, maxPause); ; {
		err := h.Ensure(ctx)
		if err == nil || ctx.Err() != nil {
			return nil
		}
		pause := pauses.Next()
		if errors.Is(err, ErrUnreachable) {
			pauses.Reset()
			pause = minRetry
		}
		h.log.Error("failed to obtain a certificate", "identity", h.cfg.Identity.String(), "again_in", pause, "error", err)
		if !sleep.For(ctx, pause) {
			return nil
		}
	}
}

// Run keeps renewing the certificate until ctx is done. The caller must obtain the first certificate with Ensure.
func (h *Holder) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { _ = h.material.Run(ctx) }) // never fails
	retryDelay := time.Duration(0)            // nonzero after a failed renewal
	for {
		wait := minRetry
		if leaf := h.material.Leaf(); leaf != nil {
			wait = max(untilRenewal(leaf, h.cfg.RenewAt, time.Now()), retryDelay)
		}
		timer := time.NewTimer(wait)
		select {
		case <-ctx.Done():
			timer.Stop()
			return nil
		case <-timer.C:
		}
		leaf := h.material.Leaf()
		if leaf == nil || !Due(leaf, h.cfg.RenewAt, time.Now()) { // Ensure or Enroll may have replaced it
			continue
		}
		if err := h.renew(ctx); err != nil && ctx.Err() == nil {
			retryDelay = clampDuration(Lifetime(leaf)/100, minRetry, maxRetry)
			if errors.Is(err, ErrUnreachable) {
				retryDelay = minRetry
			}
			left := time.Until(leaf.NotAfter).Round(time.Second)
			h.log.Warn("the certificate could not be renewed",
				"identity", h.cfg.Identity.String(), "left", left, "again_in", retryDelay, "error", err)
			continue
		}
		retryDelay = 0
	}
}

// renew obtains the next certificate, authenticating with the current one. If that has expired, renew falls back to
// Ensure.
func (h *Holder) renew(ctx context.Context) error {
	if !h.Valid() {
		return h.Ensure(ctx)
	}
	h.fetchMu.Lock()
	defer h.fetchMu.Unlock()
	err := h.fetch(ctx, func(csr []byte) ([][]byte, error) {
		return h.cfg.Remote.Renew(ctx, h.material.Client(Only(RoleServer)), csr, nil)
	})
	if err != nil {
		return err
	}
	h.log.Info("certificate renewed", "identity", h.cfg.Identity.String(), "expires", h.material.Leaf().NotAfter.UTC())
	return nil
}

// Lifetime returns a certificate's validity period, excluding backdating.
func Lifetime(c *x509.Certificate) time.Duration { return c.NotAfter.Sub(c.NotBefore.Add(skew)) }

// untilRenewal returns how long to wait before renewing c, including jitter.
func untilRenewal(c *x509.Certificate, fraction float64, now time.Time) time.Duration {
	jitter := rand.N(max(1, time.Duration(float64(Lifetime(c))*renewJitter)))
	return max(0, DueTime(c, fraction).Add(jitter).Sub(now))
}

// DueTime returns when c reaches the given fraction of its lifetime.
func DueTime(c *x509.Certificate, fraction float64) time.Time {
	return c.NotBefore.Add(skew).Add(time.Duration(float64(Lifetime(c)) * fraction))
}

// Due reports whether c has reached the given fraction of its lifetime.
func Due(c *x509.Certificate, fraction float64, now time.Time) bool {
	return !now.Before(DueTime(c, fraction))
}

func clampDuration(d, low, high time.Duration) time.Duration { return max(low, min(d, high)) }

// ParseChain parses a chain of one to four DER certificates, leaf first.
func ParseChain(chain [][]byte) ([]*x509.Certificate, error) {
	if len(chain) == 0 || len(chain) > 4 {
		return nil, fmt.Errorf("chain has %d certificates; want 1 to 4", len(chain))
	}
	var certs []*x509.Certificate
	for _, der := range chain {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, err
		}
		certs = append(certs, c)
	}
	return certs, nil
}
