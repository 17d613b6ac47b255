package firstboot

import (
	"context"
	"crypto"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/server/identity"
)

const (
	day             = 24 * time.Hour
	rootLife        = 3650 * day
	certificateLife = 90 * day
	// renewAt is the fraction of its lifetime after which a credential is replaced.
	renewAt = 1. / 3
)

// regionKeys is the value of the secret "server". It is written twice: with Operator when the keys are created, and
// with the tokens instead once access control is set up.
type regionKeys struct {
	CA              string        `json:"ca"`
	CAKey           string        `json:"ca_key"`
	KeyringKey      string        `json:"keyring_key"`
	BackupKey       string        `json:"backup_key"`
	Operator        *operatorKeys `json:"operator,omitempty"`
	AutoscalerToken string        `json:"autoscaler_token,omitempty"`
	RenewalToken    string        `json:"renewal_token,omitempty"`
	MetricsToken    string        `json:"metrics_token,omitempty"`
	PasswordSalt    string        `json:"password_salt,omitempty"` // an operator sets it to change the passwords

	version   string
	authority *pki.Authority
}

// operatorKeys is the value of the secret "operator".
type operatorKeys struct {
	Token       string `json:"token"`
	RecoveryKey string `json:"recovery_key"`
}

func newRegionKeys(region string, now time.Time) (*regionKeys, error) {
	ca, err := pki.NewCA(region, rootLife, now)
	if err != nil {
		return nil, err
	}
	caKey, err := ca.KeyPEM()
	if err != nil {
		return nil, err
	}
	recoveryKey, backupKey, err := recovery.NewKeys()
	if err != nil {
		return nil, err
	}
	return &regionKeys{
		CA: string(ca.CertPEM()), CAKey: string(caKey),
		KeyringKey: string(identity.NewKEKText()), BackupKey: string(backupKey),
		Operator: &operatorKeys{Token: uuid.NewString(), RecoveryKey: string(recoveryKey)},
	}, nil
}

// errNoKeys means that no server has created the region's keys yet.
var errNoKeys = errors.New("the region has no keys yet")

func (h *host) readKeys(ctx context.Context) (*regionKeys, error) {
	ref := h.doc.Secrets.Server
	secret, err := h.readSecret(ctx, ref)
	if err != nil {
		return nil, err
	}
	if secret.Value == "" {
		return nil, fmt.Errorf("%w: %w", errNoKeys, errEmpty(ref))
	}
	k := &regionKeys{version: secret.Version}
	if json.Unmarshal([]byte(secret.Value), k) != nil { // the error could quote the value
		return nil, fmt.Errorf("secret %s was not written by first-boot: create it without a value", ref)
	}
	if k.authority, err = pki.DecodeAuthority([]byte(k.CA), []byte(k.CAKey)); err != nil {
		return nil, fmt.Errorf("secret %s: %w", ref, err)
	}
	return k, nil
}

// ensureKeys returns the region's keys. It creates them if necessary, and fills the secrets "ca" and "operator".
func (h *host) ensureKeys(ctx context.Context) (*regionKeys, error) {
	refs := h.doc.Secrets
	// Read in the opposite order of the writes, so that a certificate without keys is never the result of a race.
	ca, err := h.readSecret(ctx, refs.CA)
	if err != nil {
		return nil, err
	}
	k, err := h.readKeys(ctx)
	if errors.Is(err, errNoKeys) && ca.Value == "" {
		if err = h.createKeys(ctx); err == nil {
			k, err = h.readKeys(ctx)
		}
	}
	switch {
	case errors.Is(err, errNoKeys) && ca.Value != "":
		return nil, fmt.Errorf("secret %s is empty, but %s is not: restore the former, or create all secrets again",
			refs.Server, refs.CA)
	case err != nil:
		return nil, err
	case ca.Value == "":
		err = h.writeSecret(ctx, refs.CA, ca.Version, k.CA)
	case !strings.Contains(ca.Value, strings.TrimSpace(k.CA)):
		err = fmt.Errorf("secret %s lacks the root certificate in %s: they belong to different regions", refs.CA, refs.Server)
	}
	if err != nil || k.Operator == nil {
		return k, err
	}
	// All servers write the same value, so a conflict means that the secret was not empty.
	if err = h.writeJSON(ctx, refs.Operator, "", k.Operator); errors.Is(err, ErrConflict) {
		err = fmt.Errorf("secret %s holds the credentials of another region: create it again without a value", refs.Operator)
	}
	return k, err
}

// createKeys stores new keys, unless another server is faster.
func (h *host) createKeys(ctx context.Context) error {
	k, err := newRegionKeys(h.doc.Region, h.now())
	if err != nil {
		return err
	}
	switch err := h.writeJSON(ctx, h.doc.Secrets.Server, "", k); {
	case err == nil:
		h.Logger.Info("created the keys of a new region", "region", h.doc.Region)
	case !errors.Is(err, ErrConflict):
		return err
	}
	return nil
}

// writeKeys writes a server's key files, and renews its certificates if they are due. The root key stays in memory.
func (h *host) writeKeys(k *regionKeys) error {
	return errors.Join(
		h.writeCA(k),
		writeFile(h.file("keyring.key"), k.KeyringKey, modePrivate),
		writeFile(h.file("backup.key"), k.BackupKey, modePrivate),
		h.renewServerCertificate(k.authority), h.renewNodeCA(k.authority), h.writeServerGrant(k),
	)
}

// regionCAFile holds the region's CA on a server from Init or JoinServer, where ca.pem is the browser CA.
const regionCAFile = "region-ca.pem"

// caFile returns the file of the CA that this host's services trust.
func (h *host) caFile() string {
	if _, err := os.Stat(h.etc(regionCAFile)); err == nil {
		return h.etc(regionCAFile)
	}
	return h.etc("ca.pem")
}

// writeCA writes a server's CA files. A renewal never moves the region's CA, because it does not rewrite the settings.
func (h *host) writeCA(k *regionKeys) error {
	path := h.caFile()
	if h.Has(RoleServer) && !h.Renew {
		path = h.etc(regionCAFile)
	}
	if err := writeFile(path, k.CA, modePublic); err != nil || path == h.etc("ca.pem") {
		return err
	}

	browserCA, err := h.browserCA(k.authority)
	if err != nil {
		return err
	}
	return writeFile(h.etc("ca.pem"), browserCA, modePublic)
}

// browserCA returns the PEM text of a CA that is valid only for this server and the gateways.
func (h *host) browserCA(ca *pki.Authority) (string, error) {
	server := h.serverNames()
	gateway := h.gatewayNames()
	der, err := ca.BrowserCA(pki.Names{
		DNS: slices.Concat(server.DNS, gateway.DNS), IPs: slices.Concat(server.IPs, gateway.IPs),
	})
	return string(pki.EncodeChain([][]byte{der})), err
}

func (h *host) serverNames() pki.Names {
	extra := splitNames(slices.Concat([]string{h.address}, h.doc.Names, hostNames()))
	return pki.ServerNames(h.doc.Region, extra.DNS, extra.IPs)
}

// hostNames returns this host's name with and without its domain, if a certificate can hold it.
func hostNames() []string {
	name, _ := os.Hostname() // "" is no DNS name
	name = strings.ToLower(strings.TrimSuffix(name, "."))
	if !pki.IsDNSName(name) {
		return nil
	}
	short, _, _ := strings.Cut(name, ".")
	return slices.Compact([]string{name, short})
}

func (h *host) renewServerCertificate(ca *pki.Authority) error {
	path := h.file("server.pem")
	id := pki.Identity{Role: pki.RoleServer, Region: h.doc.Region, Name: h.serverSetting("name")}
	names := h.serverNames()
	browserCA, err := h.browserCA(ca)
	if err != nil {
		return err
	}
	stored, _ := os.ReadFile(path) // an unreadable certificate is replaced
	suitsBrowsers := strings.Contains(string(stored), browserCA)
	if old := h.current(ca, stored); old != nil && covers(old, names) && suitsBrowsers {
		if oldID, err := pki.IdentityOf(old); err == nil && oldID == id {
			return nil
		}
	}
	text, err := withNewKey(func(pub crypto.PublicKey) ([][]byte, error) {
		chain, err := ca.Issue(id, names, pub, certificateLife, h.now())
		if err != nil {
			return nil, err
		}
		return ca.AppendHTTPS(chain, h.now(), names.Split()...)
	})
	if err != nil {
		return err
	}
	h.Logger.Info("signed a server certificate", "name", id.Name)
	return writeFile(path, text+browserCA, modePrivate)
}

func (h *host) renewNodeCA(ca *pki.Authority) error {
	path := h.file("node-ca.pem")
	if h.currentInFile(ca, path) != nil {
		return nil
	}
	node, err := ca.NewNodeCA(certificateLife, h.now())
	if err != nil {
		return err
	}
	key, err := node.KeyPEM()
	if err != nil {
		return err
	}
	return writeFile(path, string(node.CertPEM())+string(key), modePrivate)
}

// withNewKey returns a certificate and its new key as one PEM text, so that they are replaced together.
func withNewKey(sign func(crypto.PublicKey) ([][]byte, error)) (string, error) {
	key, err := pki.NewKey()
	if err != nil {
		return "", err
	}
	chain, err := sign(key.Public())
	if err != nil {
		return "", err
	}
	keyText, err := pki.EncodeKey(key)
	return string(pki.EncodeChain(chain)) + string(keyText), err
}

// current returns the certificate in text if ca signed it and it is not due for renewal. Otherwise it returns nil.
func (h *host) current(ca *pki.Authority, text []byte) *x509.Certificate {
	certs, err := pki.DecodeCerts("", text)
	if err != nil || certs[0].CheckSignatureFrom(ca.Cert) != nil || pki.Due(certs[0], renewAt, h.now()) {
		return nil
	}
	return certs[0]
}

func (h *host) currentInFile(ca *pki.Authority, path string) *x509.Certificate {
	text, _ := os.ReadFile(path) // an unreadable certificate is replaced
	return h.current(ca, text)
}

func splitNames(all []string) (names pki.Names) {
	for _, name := range all {
		if ip := net.ParseIP(name); ip != nil {
			names.IPs = append(names.IPs, ip)
		} else {
			names.DNS = append(names.DNS, name)
		}
	}
	return names
}

// covers reports whether c has all the names.
func covers(c *x509.Certificate, names pki.Names) bool {
	lacksName := func(name string) bool { return !slices.Contains(c.DNSNames, name) }
	lacksIP := func(ip net.IP) bool { return !slices.ContainsFunc(c.IPAddresses, ip.Equal) }
	return !slices.ContainsFunc(names.DNS, lacksName) && !slices.ContainsFunc(names.IPs, lacksIP)
}
