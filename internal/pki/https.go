package pki

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"math/big"
	"net"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Split returns one set for the addresses and the names that every region has, and then one for each other name. A
// client rejects a certificate if its CA forbids any name in it, so a new name must not share one with the old names.
func (n Names) Split() []Names {
	sets := []Names{{IPs: n.IPs}}
	for _, name := range n.DNS {
		if name == "localhost" || strings.HasSuffix(name, "."+domain) {
			sets[0].DNS = append(sets[0].DNS, name)
		} else {
			sets = append(sets, Names{DNS: []string{name}})
		}
	}
	return sets
}

// AppendHTTPS appends an HTTPS certificate for each set of names to a chain, with the key and the expiry of its leaf.
// The first set serves clients that ask for no name.
func (a *Authority) AppendHTTPS(chain [][]byte, now time.Time, sets ...Names) ([][]byte, error) {
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return nil, err
	}
	for _, names := range sets {
		more, err := a.IssueHTTPS(names, leaf.PublicKey, leaf.NotAfter.Sub(now), now)
		if err != nil {
			return nil, err
		}
		chain = append(chain, more...)
	}
	return chain, nil
}

// BrowserCA returns the DER-encoded certificate that users import. It has the name and the key of the region's CA, but
// is valid only for these names and for the private networks of these addresses. Equal constraints give equal bytes.
func (a *Authority) BrowserCA(names Names) ([]byte, error) {
	template := &x509.Certificate{
		RawSubject: a.Cert.RawSubject, SubjectKeyId: a.Cert.SubjectKeyId,
		NotBefore: a.Cert.NotBefore, NotAfter: a.Cert.NotAfter,
		KeyUsage: a.Cert.KeyUsage, ExtKeyUsage: usages(RoleServer), IsCA: true, BasicConstraintsValid: true, MaxPathLen: 1,
		PermittedURIDomains: a.Cert.PermittedURIDomains, PermittedEmailAddresses: []string{noNames},
		PermittedDNSDomainsCritical: true,
	}
	names = ServerNames(a.Region, append([]string{"*." + a.Region + "." + domain}, names.DNS...), names.IPs)
	template.PermittedDNSDomains, template.ExcludedDNSDomains = dnsConstraints(names.DNS)
	for _, ip := range names.IPs {
		if !slices.ContainsFunc(template.PermittedIPRanges, func(n *net.IPNet) bool { return n.Contains(ip) }) {
			template.PermittedIPRanges = append(template.PermittedIPRanges, networkOf(ip))
		}
	}

	sum := sha256.Sum256(fmt.Append(nil, a.Cert.SerialNumber, template.PermittedDNSDomains, template.PermittedIPRanges))
	template.SerialNumber = new(big.Int).SetBytes(sum[:16])
	return x509.CreateCertificate(nil, template, template, a.key.Public(), a.key) // nil selects RFC 6979
}

var constraintRe = regexp.MustCompile(`^\.?[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*$`)

// dnsConstraints returns the constraints that permit the names. A permitted name includes its subdomains, so these are
// excluded again: a host called "ai" must not open a top-level domain.
func dnsConstraints(names []string) (permitted, excluded []string) {
	var valid []string
	for _, name := range names {
		if name = strings.ToLower(strings.TrimPrefix(name, "*")); constraintRe.MatchString(name) {
			valid = append(valid, name)
		}
	}
	slices.Sort(valid)
	valid = slices.Compact(valid)

	for _, name := range valid {
		isWildcard := strings.HasPrefix(name, ".")
		isParent := slices.ContainsFunc(valid, func(other string) bool { return strings.HasSuffix(other, "."+name) })
		if isParent && !strings.Contains(name, ".") {
			continue
		}
		permitted = append(permitted, name)
		if !isWildcard && !isParent {
			excluded = append(excluded, "."+name)
		}
	}
	return permitted, excluded
}

// networkOf returns the private network that contains ip, or else only ip. An imported CA therefore also covers the
// region's other servers, and a server's next address.
func networkOf(ip net.IP) *net.IPNet {
	private := []string{"10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"}
	for _, cidr := range private {
		if _, network, _ := net.ParseCIDR(cidr); network.Contains(ip) { // cannot fail
			return network
		}
	}
	if v4 := ip.To4(); v4 != nil {
		ip = v4
	}
	return &net.IPNet{IP: ip, Mask: net.CIDRMask(8*len(ip), 8*len(ip))}
}

func isBrowserCA(c *x509.Certificate) bool {
	return bytes.Equal(c.RawSubject, c.RawIssuer) && len(c.PermittedURIDomains) > 0 && len(c.PermittedIPRanges) > 0
}

// anchorForPeers returns a CA without the constraints of a browser CA. Peers are identified by their URIs alone, so
// either certificate of the region's CA can verify them.
func anchorForPeers(ca *x509.Certificate) *x509.Certificate {
	if !isBrowserCA(ca) {
		return ca
	}
	anchor := *ca
	anchor.PermittedDNSDomains = nil
	anchor.ExcludedDNSDomains = nil
	anchor.PermittedIPRanges = nil
	return &anchor
}

// BrowserCA returns the PEM text of the browser CA in the certificate's file, or "" if there is none.
func (m *Material) BrowserCA() string { return m.current.Load().browserCA }

// forHTTPS returns the certificate for a client, and reports whether it has the name or address that the client uses.
func (l *loaded) forHTTPS(hello *tls.ClientHelloInfo) (cert *tls.Certificate, matches bool) {
	name := hello.ServerName
	if name == "" && hello.Conn != nil {
		name, _, _ = net.SplitHostPort(hello.Conn.LocalAddr().String()) // "" matches nothing
	}
	certs := l.https
	if len(certs) == 0 {
		certs = []*tls.Certificate{l.cert}
	}
	for _, c := range certs {
		if c != nil && c.Leaf.VerifyHostname(name) == nil {
			return c, true
		}
	}
	return certs[0], false
}

// HTTPSWith is like HTTPS without client certificates, but presents the operator's certificate for the names in it.
// Clients from Trusting still get m's certificate if they trust its CA. The argument may be nil.
func (m *Material) HTTPSWith(operator *Material) *tls.Config {
	config := m.HTTPS(Peers{})
	if operator == nil {
		return config
	}
	config.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
		regional, regionMatches := m.current.Load().forHTTPS(hello)
		custom, customMatches := operator.current.Load().forHTTPS(hello)
		trustsRegion := regionMatches && slices.Contains(hello.SupportedProtos, caHint(regional.Leaf.AuthorityKeyId))
		if customMatches && !trustsRegion {
			return custom, nil
		}
		return regional, nil
	}
	return config
}

// caHint returns the ALPN name with which a client announces a CA that it trusts. No server ever selects it. TLS has an
// extension for this purpose, which crypto/tls does not offer to clients.
func caHint(keyID []byte) string { return fmt.Sprintf("rxvision-ca-%.8x", keyID) }

// maxHints limits the CAs that a client announces, since a file may hold all public ones.
const maxHints = 4

// Trusting returns the configuration of an HTTPS client that trusts only these CAs, and announces them to the server.
func Trusting(cas ...*x509.Certificate) *tls.Config {
	config := &tls.Config{RootCAs: pool(cas), MinVersion: tls.VersionTLS12, NextProtos: []string{"http/1.1"}}
	for _, ca := range cas[:min(len(cas), maxHints)] {
		config.NextProtos = append(config.NextProtos, caHint(ca.SubjectKeyId))
	}
	return config
}

// TrustingSystemAnd is like Trusting, but also trusts the system's CAs.
func TrustingSystemAnd(cas ...*x509.Certificate) *tls.Config {
	config := Trusting(cas...)
	if roots, err := x509.SystemCertPool(); err == nil {
		for _, ca := range cas {
			roots.AddCert(ca)
		}
		config.RootCAs = roots
	}
	return config
}
