package pki

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func (r *region) browserCA(names Names) *x509.Certificate {
	r.Helper()
	der, err := r.ca.BrowserCA(names)
	rxtest.Must(r, err)
	cert, err := x509.ParseCertificate(der)
	rxtest.Must(r, err)
	return cert
}

// webServer returns a server's certificates, with those for HTTPS.
func (r *region) webServer(dns ...string) *Material {
	r.Helper()
	names := ServerNames(r.name, dns, nil)
	key, err := NewKey()
	rxtest.Must(r, err)
	chain, err := r.ca.Issue(Identity{RoleServer, r.name, "s"}, names, key.Public(), time.Hour, time.Now())
	rxtest.Must(r, err)
	chain, err = r.ca.AppendHTTPS(chain, time.Now(), names.Split()...)
	rxtest.Must(r, err)
	text, err := EncodeKey(key)
	rxtest.Must(r, err)

	certFile, keyFile := r.write("s", EncodeChain(append(chain, r.browserCA(names).Raw)), text)
	m, err := Load(Config{CA: r.caFile, Cert: certFile, Key: keyFile, Role: RoleServer})
	rxtest.Must(r, err)
	return m
}

func TestBrowserCAVouchesOnlyForItsNames(t *testing.T) {
	r := newRegion(t, "eu")
	roots := pool([]*x509.Certificate{r.browserCA(Names{
		DNS: []string{"ai", "org", "GPU.example.org", "*.lab.example.net"},
		IPs: []net.IP{net.ParseIP("10.0.0.1"), net.ParseIP("203.0.113.7")},
	})})
	for name, want := range map[string]bool{
		"ai": true, "gpu.example.org": true, "a.lab.example.net": true, "gateway.eu.rxvision": true,
		"10.9.9.9": true, "203.0.113.7": true,
		"bank.ai": false, "bank.org": false, "example.org": false, "a.gpu.example.org": false, "example.com": false,
		"203.0.113.8": false, "192.168.1.1": false, "2001:db8::1": false,
	} {
		t.Run(name, func(t *testing.T) {
			names := Names{DNS: []string{name}}
			if ip := net.ParseIP(name); ip != nil {
				names = Names{IPs: []net.IP{ip}}
			}
			chain, err := r.ca.IssueHTTPS(names, r.node.Cert.PublicKey, time.Hour, time.Now())
			rxtest.Must(t, err)
			certs, err := ParseChain(chain)
			rxtest.Must(t, err)
			if _, err := certs[0].Verify(x509.VerifyOptions{Roots: roots, DNSName: name}); (err == nil) != want {
				t.Errorf("got the error %v, want accepted = %v", err, want)
			}
		})
	}
}

func TestHTTPSChoosesACertificateThatTheClientAccepts(t *testing.T) {
	r := newRegion(t, "eu")
	public := newRegion(t, "public")
	imported := r.browserCA(Names{DNS: []string{"old"}})
	config := r.webServer("old", "new", "both.example").HTTPSWith(public.webServer("both.example", "own.example"))
	browser := func(ca *x509.Certificate) *tls.Config { return &tls.Config{RootCAs: Trusting(ca).RootCAs} }

	for name, c := range map[string]struct {
		host   string
		client *tls.Config
	}{
		"an import from before a new name, by name":    {"old", browser(imported)},
		"an import from before a new name, by address": {"127.0.0.1", browser(imported)},
		"a login with the new name":                    {"new", Trusting(r.ca.Cert)},
		"a login with the operator's name":             {"both.example", Trusting(r.ca.Cert)},
		"a browser with the operator's name":           {"both.example", browser(public.ca.Cert)},
		"a name that only the operator has":            {"own.example", Trusting(r.ca.Cert, public.ca.Cert)},
	} {
		t.Run(name, func(t *testing.T) {
			near, far := net.Pipe()
			defer near.Close()
			go func() {
				defer far.Close()
				_ = tls.Server(far, config).HandshakeContext(t.Context()) // the client reports a failure
			}()
			rxtest.Must(t, near.SetDeadline(time.Now().Add(time.Minute)))
			c.client.ServerName = c.host
			conn := tls.Client(near, c.client)
			rxtest.Must(t, conn.HandshakeContext(t.Context()))
			if id, err := PeerIdentity(conn.ConnectionState()); err == nil {
				t.Errorf("the certificate identifies %s, want no URI, which Chromium would reject", id)
			}
		})
	}
}

func TestBrowserCAVerifiesPeersWithOtherNames(t *testing.T) {
	r := newRegion(t, "eu")
	rxtest.Must(t, Replace(r.caFile, EncodeChain([][]byte{r.browserCA(Names{}).Raw}), ModeCert))
	if chain := r.webServer("other").Chain(); len(chain) != 1 {
		t.Errorf("peers get %d certificates, want only the identity", len(chain))
	}
}
