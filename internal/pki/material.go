package pki

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

const (
	// checkEvery is how often files are checked for changes.
	checkEvery = 10 * time.Second
	// warnEvery is the interval between expiry warnings.
	warnEvery = 6 * time.Hour
	// warnAhead is the remaining validity at which expiry warnings start. For short-lived certificates, warnings start
	// in the last tenth of the lifetime instead.
	warnAhead = 30 * 24 * time.Hour
	// rejectLogEvery is the minimum interval between log messages about rejected peers.
	rejectLogEvery = time.Second
)

// Config configures a Material.
type Config struct {
	CA   string // PEM file of the region's CA; contains several certificates during a rotation
	Cert string // PEM file of this process's certificate, followed by the issuing node CA, if any
	Key  string // PEM file of the private key

	Region string
	Role   Role   // required role; if empty, any HTTPS certificate from any CA is accepted
	Name   string // required name; if empty, any name is accepted
	// AllowMissing lets the certificate and key be provided later. Until then, clients present no certificate and
	// servers reject handshakes.
	AllowMissing bool
	// AllowExpired accepts an expired certificate, for a process that must also run without a valid one.
	AllowExpired bool

	Use        string // metric label, such as "wire" or "https"; unique per Registerer
	Logger     *slog.Logger
	Registerer prometheus.Registerer // may be nil
}

// Material holds one process's CA, certificate and key. It is safe for concurrent use.
type Material struct {
	cfg     Config
	log     *slog.Logger
	current atomic.Pointer[loaded]

	mu     sync.Mutex // serializes Reload
	seen   []stamp
	warned time.Time

	reloads *prometheus.CounterVec
	refused prometheus.Counter
	lastLog atomic.Int64 // when a rejected peer was last logged, in Unix nanoseconds
}

// loaded is a snapshot of the files' contents.
type loaded struct {
	pool *x509.CertPool
	cas  []*x509.Certificate
	cert *tls.Certificate // nil if not yet available
	id   Identity

	https     []*tls.Certificate // replace cert for HTTPS; may be empty
	browserCA string             // PEM; may be empty
}

// Load reads the files and reports all problems together.
func Load(cfg Config) (*Material, error) {
	m := &Material{
		cfg: cfg, log: cfg.Logger,
		reloads: metric.TLSReloads.Vec(cfg.Use),
		refused: metric.TLSPeersRefused.New(cfg.Use),
	}
	if m.log == nil {
		m.log = slog.New(slog.DiscardHandler)
	}
	m.seen = stamps(m.files())
	now, err := m.read(time.Now())
	if err != nil {
		return nil, fmt.Errorf("TLS: %w", err)
	}
	m.current.Store(now)
	if cfg.Registerer != nil {
		for _, c := range []prometheus.Collector{m.reloads, m.refused, expiry{m}} {
			if err := cfg.Registerer.Register(c); err != nil {
				return nil, err
			}
		}
	}
	m.warn(time.Now())
	return m, nil
}

func (m *Material) files() []string { return []string{m.cfg.CA, m.cfg.Cert, m.cfg.Key} }

// read loads and checks the files.
func (m *Material) read(now time.Time) (*loaded, error) {
	var errs []error
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	l := &loaded{pool: x509.NewCertPool()}
	switch cas, err := ReadCerts(m.cfg.CA); {
	case m.cfg.CA == "" && m.cfg.Role == "":
	case m.cfg.CA == "":
		addError("CA: no file configured")
	case err != nil:
		addError("CA: %w", err)
	default:
		for _, c := range cas {
			if !c.IsCA {
				addError("CA: %s contains the certificate of %q, which is not a CA", m.cfg.CA, c.Subject.CommonName)
				continue
			}
			l.pool.AddCert(anchorForPeers(c))
			l.cas = append(l.cas, c)
		}
		if !slices.ContainsFunc(l.cas, func(c *x509.Certificate) bool { return now.Before(c.NotAfter) }) && len(l.cas) > 0 {
			addError("CA: %s expired at %s", m.cfg.CA, l.cas[0].NotAfter.UTC().Format(time.DateTime))
		}
	}
	if m.cfg.AllowMissing && !exists(m.cfg.Cert) {
		return l, errors.Join(errs...)
	}
	certs, err := ReadCerts(m.cfg.Cert)
	if m.cfg.Cert == "" {
		err = errors.New("no file configured")
	}
	if err != nil {
		addError("certificate: %w", err)
	}
	key, err := ReadKey(m.cfg.Key)
	if m.cfg.Key == "" {
		err = errors.New("no file configured")
	}
	if err != nil {
		addError("key: %w", err)
	}
	if certs != nil {
		errs = append(errs, m.checkOwn(l, certs, now)...)
	}
	if certs != nil && key != nil {
		if !sameKey(certs[0].PublicKey, key.Public()) {
			addError("key: %s is not the key of %s", m.cfg.Key, m.cfg.Cert)
		}
		l.cert = &tls.Certificate{PrivateKey: key, Leaf: certs[0]}
		for i, c := range certs {
			switch {
			case i > 0 && isBrowserCA(c):
				l.browserCA = string(EncodeChain([][]byte{c.Raw}))
			case !c.Equal(certs[0]) && sameKey(c.PublicKey, key.Public()):
				l.https = append(l.https, &tls.Certificate{PrivateKey: key, Leaf: c, Certificate: [][]byte{c.Raw}})
			default:
				l.cert.Certificate = append(l.cert.Certificate, c.Raw)
			}
		}
	}
	return l, errors.Join(errs...)
}

// checkOwn checks the identity, validity period and signature of this process's certificate.
func (m *Material) checkOwn(l *loaded, certs []*x509.Certificate, now time.Time) (errs []error) {
	addError := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("certificate: %s: "+format, append([]any{m.cfg.Cert}, args...)...))
	}
	leaf := certs[0]
	mayBeExpired := m.cfg.AllowExpired || m.cfg.AllowMissing // a Holder will renew it
	switch {
	case now.After(leaf.NotAfter) && !mayBeExpired:
		addError("it expired at %s", leaf.NotAfter.UTC().Format(time.DateTime))
	case now.Before(leaf.NotBefore):
		addError("it is not valid until %s, and this host's clock reads %s",
			leaf.NotBefore.UTC().Format(time.DateTime), now.UTC().Format(time.DateTime))
	}
	if m.cfg.Role == "" {
		return errs
	}
	id, err := IdentityOf(leaf)
	if err != nil {
		addError("%w", err)
	} else {
		l.id = id
		if id.Role != m.cfg.Role {
			addError("it is for role %s; role %s is needed here", id.Role, m.cfg.Role)
		}
		if m.cfg.Region != "" && id.Region != m.cfg.Region {
			addError("it is for region %s; this is region %s", id.Region, m.cfg.Region)
		}
		if m.cfg.Name != "" && id.Name != m.cfg.Name {
			addError("it is for %q; this is %q", id.Name, m.cfg.Name)
		}
	}
	if len(l.cas) == 0 {
		return errs
	}
	at := clamp(now, leaf.NotBefore, leaf.NotAfter) // the validity period was checked above
	_, err = leaf.Verify(x509.VerifyOptions{
		Roots: l.pool, Intermediates: pool(certs[1:]), CurrentTime: at, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	if err != nil {
		addError("it is not signed by the CA in %s: %w", m.cfg.CA, err)
	}
	return errs
}

// CAFile returns the path of the region's CA file.
func (m *Material) CAFile() string { return m.cfg.CA }

// Identity returns this process's identity, or the zero value if it has no certificate yet.
func (m *Material) Identity() Identity { return m.current.Load().id }

// Leaf returns this process's certificate, or nil if it has none yet.
func (m *Material) Leaf() *x509.Certificate {
	if c := m.current.Load().cert; c != nil {
		return c.Leaf
	}
	return nil
}

// Chain returns this process's DER-encoded certificate chain, or nil if it has none yet.
func (m *Material) Chain() [][]byte {
	if c := m.current.Load().cert; c != nil {
		return c.Certificate
	}
	return nil
}

// Reload rereads the files. On error, the previous certificates stay in use.
func (m *Material) Reload() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.seen = stamps(m.files())
	l, err := m.read(time.Now())
	if err != nil {
		m.reloads.WithLabelValues("failed").Inc()
		return fmt.Errorf("TLS: ignoring the changed files: %w", err)
	}
	m.reloads.WithLabelValues("done").Inc()
	m.current.Store(l)
	m.warned = time.Time{}
	if l.cert != nil {
		m.log.Info("certificates reloaded", "use", m.cfg.Use, "file", m.cfg.Cert, "expires", l.cert.Leaf.NotAfter.UTC())
	}
	return nil
}

// Run reloads changed files and warns about expiring certificates until ctx is done.
func (m *Material) Run(ctx context.Context) error {
	tick := time.NewTicker(checkEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case now := <-tick.C:
			m.check(now)
		}
	}
}

// check is one step of Run.
func (m *Material) check(now time.Time) {
	m.mu.Lock()
	changed := !slices.Equal(m.seen, stamps(m.files()))
	m.mu.Unlock()
	if changed {
		if err := m.Reload(); err != nil {
			m.log.Error("failed to reload certificates; keeping the previous ones", "use", m.cfg.Use, "error", err)
		}
	}
	m.warn(now)
}

// warn logs certificates that expire soon, at most once per warnEvery.
func (m *Material) warn(now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if now.Sub(m.warned) < warnEvery {
		return
	}
	l := m.current.Load()
	certs := slices.Clone(l.cas)
	if l.cert != nil && !m.cfg.AllowMissing { // a Holder logs its own warnings
		certs = append(certs, l.cert.Leaf)
	}
	for _, c := range certs {
		if left := c.NotAfter.Sub(now); left < min(warnAhead, c.NotAfter.Sub(c.NotBefore)/10) {
			m.warned = now
			m.log.Warn("a certificate expires soon", "use", m.cfg.Use, "certificate", c.Subject.CommonName,
				"expires", c.NotAfter.UTC(), "left", left.Round(time.Minute))
		}
	}
}

// Server returns a TLS 1.3 server configuration that presents the latest certificate and accepts only clients that
// match peers.
func (m *Material) Server(peers Peers) *tls.Config {
	c := &tls.Config{
		MinVersion: tls.VersionTLS13, GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			return m.own()
		},
		ClientAuth: tls.RequireAnyClientCert, SessionTicketsDisabled: true, // resumption would skip client authentication
		VerifyConnection: func(state tls.ConnectionState) error {
			return m.verify(state, peers, x509.ExtKeyUsageClientAuth)
		},
	}
	if peers.Anonymous {
		c.ClientAuth = tls.RequestClientCert
	}
	return c
}

// HTTPS returns a configuration for user-facing listeners. Unlike Server, it allows TLS 1.2 and offers HTTP/2. It
// requests client certificates only if peers.Roles is not empty.
func (m *Material) HTTPS(peers Peers) *tls.Config {
	if len(peers.Roles) == 0 {
		return &tls.Config{
			MinVersion: tls.VersionTLS12, NextProtos: []string{"h2", "http/1.1"},
			GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
				cert, _ := m.current.Load().forHTTPS(hello) // nil fails the handshake
				return cert, nil
			},
		}
	}
	c := m.Server(peers)
	c.MinVersion = tls.VersionTLS12
	c.NextProtos = []string{"h2", "http/1.1"}
	return c
}

// Client returns a client configuration that presents the latest certificate, if any, and accepts only servers that
// match peers.
func (m *Material) Client(peers Peers) *tls.Config {
	c := m.Anonymous(peers)
	c.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		if own := m.current.Load().cert; own != nil {
			return own, nil
		}
		return &tls.Certificate{}, nil // send no certificate
	}
	return c
}

// Anonymous is like Client but presents no certificate.
func (m *Material) Anonymous(peers Peers) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		// Servers are authenticated by identity, not by address. Skip the standard verification, which would check the
		// host name. VerifyConnection checks the chain and the identity instead.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			return m.verify(state, peers, x509.ExtKeyUsageServerAuth)
		},
	}
}

func (m *Material) own() (*tls.Certificate, error) {
	if c := m.current.Load().cert; c != nil {
		return c, nil
	}
	return nil, errors.New("there is no certificate yet")
}

// verify authenticates the peer during a handshake.
func (m *Material) verify(state tls.ConnectionState, peers Peers, usage x509.ExtKeyUsage) error {
	if len(state.PeerCertificates) == 0 && peers.Anonymous {
		return nil
	}
	_, err := m.Verify(state.PeerCertificates, peers, usage, time.Now())
	if err == nil {
		return nil
	}
	m.refused.Inc()
	last := m.lastLog.Load()
	now := time.Now().UnixNano()
	if now-last > int64(rejectLogEvery) && m.lastLog.CompareAndSwap(last, now) {
		m.log.Warn("rejected a peer's certificate", "use", m.cfg.Use, "error", err)
	}
	return err
}

// Verify checks that a certificate chain (leaf first) is signed by the CA and belongs to an allowed peer. It returns
// the leaf's identity.
func (m *Material) Verify(
	chain []*x509.Certificate, peers Peers, usage x509.ExtKeyUsage, now time.Time,
) (Identity, error) {
	if len(chain) == 0 {
		return Identity{}, fmt.Errorf("the peer's certificate: %w: none was presented", ErrNoIdentity)
	}
	leaf := chain[0]
	id, err := IdentityOf(leaf)
	if err != nil {
		return Identity{}, fmt.Errorf("the peer's certificate %q: %w", leaf.Subject.CommonName, err)
	}
	at := now
	if now.After(leaf.NotAfter) && now.Sub(leaf.NotAfter) <= peers.Grace[id.Role] {
		at = leaf.NotAfter
	}
	if _, err := leaf.Verify(x509.VerifyOptions{
		Roots: m.current.Load().pool, Intermediates: pool(chain[1:]), CurrentTime: at, KeyUsages: []x509.ExtKeyUsage{usage},
	}); err != nil {
		return Identity{}, fmt.Errorf("the peer's certificate, which claims to be %s: %w", id, err)
	}
	if err := peers.check(id, m.region()); err != nil {
		return Identity{}, fmt.Errorf("the peer's certificate: %w", err)
	}
	return id, nil
}

func (m *Material) region() string {
	if m.cfg.Region != "" {
		return m.cfg.Region
	}
	return m.current.Load().id.Region
}

func pool(certs []*x509.Certificate) *x509.CertPool {
	p := x509.NewCertPool()
	for _, c := range certs {
		p.AddCert(c)
	}
	return p
}

func clamp(t, low, high time.Time) time.Time { return earlier(later(t, low), high) }

// stamp detects changes to a file without reading it.
type stamp struct {
	size  int64
	mtime time.Time
}

func stamps(files []string) []stamp {
	out := make([]stamp, len(files))
	for i, f := range files {
		if info, err := os.Stat(f); err == nil {
			out[i] = stamp{info.Size(), info.ModTime()}
		}
	}
	return out
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// expiry exports the seconds until each certificate expires. The value is negative after expiry.
type expiry struct{ m *Material }

// Describe implements prometheus.Collector. It sends no descriptor, so that one registry can hold several uses.
func (expiry) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (e expiry) Collect(ch chan<- prometheus.Metric) {
	l := e.m.current.Load()
	if l.cert != nil {
		e.collect(ch, "own", l.cert.Leaf)
	}
	newest := (*x509.Certificate)(nil)
	for _, c := range l.cas {
		if newest == nil || c.NotAfter.After(newest.NotAfter) {
			newest = c
		}
	}
	if newest != nil {
		e.collect(ch, "ca", newest)
	}
}

func (e expiry) collect(ch chan<- prometheus.Metric, which string, c *x509.Certificate) {
	life := Lifetime(c)
	if life <= 0 { // another issuer, which does not backdate as far
		life = c.NotAfter.Sub(c.NotBefore)
	}
	ch <- metric.TLSCertificateExpirySeconds.Sample(time.Until(c.NotAfter).Seconds(), e.m.cfg.Use, which)
	ch <- metric.TLSCertificateLifetime.Sample(life.Seconds(), e.m.cfg.Use, which)
}
