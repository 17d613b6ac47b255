package pki

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/rxvision/rxvision/internal/atomicfile"
)

// maxFile is the maximum size of a PEM file, in bytes.
const maxFile = 1 << 20

// PEM block types.
const (
	pemCert = "CERTIFICATE"
	pemKey  = "PRIVATE KEY"
)

// EncodeChain encodes DER certificates as PEM.
func EncodeChain(chain [][]byte) []byte {
	var out []byte
	for _, der := range chain {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: pemCert, Bytes: der})...)
	}
	return out
}

// DecodeKey parses a private key created by NewKey and encoded by EncodeKey. It rejects other key types, which can be
// slow to use.
func DecodeKey(text []byte) (*ecdsa.PrivateKey, error) {
	block, _ := pem.Decode(text)
	if block == nil || block.Type != pemKey {
		return nil, errors.New("contains no PEM-encoded PKCS #8 private key")
	}
	key, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return nil, err
	}
	own, ok := key.(*ecdsa.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("contains a key of type %T, not ECDSA", key)
	}
	return own, nil
}

// EncodeKey encodes a private key as PEM (PKCS #8).
func EncodeKey(key crypto.PrivateKey) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	return pem.EncodeToMemory(&pem.Block{Type: pemKey, Bytes: der}), nil
}

// CertPEM returns the authority's certificate as PEM.
func (a *Authority) CertPEM() []byte { return EncodeChain([][]byte{a.Cert.Raw}) }

// KeyPEM returns the authority's private key as PEM.
func (a *Authority) KeyPEM() ([]byte, error) { return EncodeKey(a.key) }

// File modes for keys and certificates.
const (
	ModeKey  os.FileMode = 0o600
	ModeCert os.FileMode = 0o644
)

// Create writes and syncs a new file. If the file already exists, Create fails and leaves it unchanged.
func Create(path string, content []byte, mode os.FileMode) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		if errors.Is(err, os.ErrExist) {
			return fmt.Errorf("%s already exists and will not be overwritten; move it or choose another directory", path)
		}
		return err
	}
	_, err = f.Write(content)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return errors.Join(err, os.Remove(path))
	}
	return nil
}

// Replace atomically replaces the file at path. If the process runs as root, the new file gets the same owner as its
// directory.
func Replace(path string, content []byte, mode os.FileMode) error {
	return atomicfile.WriteWith(path, content, func(f *os.File) error {
		if err := f.Chmod(mode); err != nil {
			return err
		}
		return chownAs(f, filepath.Dir(path))
	})
}

// chownAs changes the owner of f to the owner of dir.
func chownAs(f *os.File, dir string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}
	if owner, ok := info.Sys().(*syscall.Stat_t); ok && owner.Uid != 0 {
		return f.Chown(int(owner.Uid), int(owner.Gid))
	}
	return nil
}

// readPEM reads the blocks of a file.
func readPEM(path string) ([]*pem.Block, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() || info.Size() > maxFile {
		return nil, fmt.Errorf("%s must be a regular file of at most %d bytes", path, maxFile)
	}
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return decodePEM(path, raw)
}

// decodePEM returns the PEM blocks in raw, or an error if there are none. The name appears in errors.
func decodePEM(name string, raw []byte) (blocks []*pem.Block, err error) {
	for {
		var b *pem.Block
		if b, raw = pem.Decode(raw); b == nil {
			break
		}
		blocks = append(blocks, b)
	}
	if len(blocks) == 0 {
		return nil, fmt.Errorf("%s contains no PEM data: want text that starts with -----BEGIN", name)
	}
	return blocks, nil
}

// ReadCerts returns the certificates in a PEM file, or an error if there are none.
func ReadCerts(path string) ([]*x509.Certificate, error) {
	blocks, err := readPEM(path)
	if err != nil {
		return nil, err
	}
	return decodeCerts(path, blocks)
}

// DecodeCerts is like ReadCerts but parses text. The name appears in errors.
func DecodeCerts(name string, text []byte) ([]*x509.Certificate, error) {
	blocks, err := decodePEM(name, text)
	if err != nil {
		return nil, err
	}
	return decodeCerts(name, blocks)
}

func decodeCerts(name string, blocks []*pem.Block) (certs []*x509.Certificate, err error) {
	for _, b := range blocks {
		if b.Type != pemCert {
			continue
		}
		c, err := x509.ParseCertificate(b.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		certs = append(certs, c)
	}
	if len(certs) == 0 {
		return nil, fmt.Errorf("%s contains a %s, but no certificate", name, strings.ToLower(blocks[0].Type))
	}
	return certs, nil
}

// ReadKey reads a private key from a PEM file, which must not be world-readable.
func ReadKey(path string) (crypto.Signer, error) {
	blocks, err := readPEM(path)
	if err != nil {
		return nil, err
	}
	for _, b := range blocks {
		var key any
		var err error
		switch b.Type {
		case pemKey:
			key, err = x509.ParsePKCS8PrivateKey(b.Bytes)
		case "EC PRIVATE KEY":
			key, err = x509.ParseECPrivateKey(b.Bytes)
		case "RSA PRIVATE KEY":
			key, err = x509.ParsePKCS1PrivateKey(b.Bytes)
		default:
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		s, ok := key.(crypto.Signer)
		if !ok {
			continue
		}
		if info, err := os.Stat(path); err == nil && info.Mode().Perm()&0o007 != 0 {
			return nil, fmt.Errorf("%s can be read by every user of this host (mode %04o): run chmod 600 %s; "+
				"if others may have read it, create a new key", path, info.Mode().Perm(), path)
		}
		return s, nil
	}
	return nil, fmt.Errorf("%s contains no unencrypted signing key: want PEM-encoded PKCS #8, SEC 1 or PKCS #1", path)
}

// LoadAuthority reads an authority from its files and reports all problems together. It recognizes a node CA by its
// name constraints.
func LoadAuthority(certFile, keyFile string) (*Authority, error) {
	certs, err1 := ReadCerts(certFile)
	key, err2 := ReadKey(keyFile)
	if err := errors.Join(err1, err2); err != nil {
		return nil, fmt.Errorf("CA: %w", err)
	}
	return newAuthority(certs[0], key, certFile, keyFile)
}

// DecodeAuthority is like LoadAuthority but parses the results of CertPEM and KeyPEM.
func DecodeAuthority(certText, keyText []byte) (*Authority, error) {
	const certName, keyName = "the certificate", "the private key"
	certs, err1 := DecodeCerts(certName, certText)
	key, err2 := DecodeKey(keyText)
	if err := errors.Join(err1, err2); err != nil {
		return nil, fmt.Errorf("CA: %w", err)
	}
	return newAuthority(certs[0], key, certName, keyName)
}

// newAuthority checks a certificate and its key. The file names appear in errors.
func newAuthority(cert *x509.Certificate, key crypto.Signer, certFile, keyFile string) (*Authority, error) {
	a := &Authority{Cert: cert, key: key}
	var errs []error
	if !cert.IsCA || cert.KeyUsage&x509.KeyUsageCertSign == 0 {
		errs = append(errs, fmt.Errorf("%s is not a CA", certFile))
	}
	if !sameKey(cert.PublicKey, key.Public()) {
		errs = append(errs, fmt.Errorf("%s is not the key of %s", keyFile, certFile))
	}
	const want = "%s is not an rxvision CA: its name constraints specify no region"
	switch d := cert.PermittedURIDomains; {
	case len(d) == 0:
		errs = append(errs, fmt.Errorf(want, certFile))
	case strings.HasPrefix(d[0], "."):
		a.Region = strings.TrimSuffix(strings.TrimPrefix(d[0], "."), "."+domain)
	default:
		a.Node = true
		a.chain = []*x509.Certificate{cert}
		_, rest, _ := strings.Cut(d[0], ".")
		a.Region = strings.TrimSuffix(rest, "."+domain)
	}
	if len(errs) == 0 && CheckRegion(a.Region) != nil {
		errs = append(errs, fmt.Errorf(want, certFile))
	}
	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("CA: %w", err)
	}
	return a, nil
}

// EnsureKey reads a key file, creating it first if it does not exist.
func EnsureKey(path string) (crypto.Signer, error) {
	if !exists(path) {
		key, err := NewKey()
		if err != nil {
			return nil, err
		}
		text, err := EncodeKey(key)
		if err != nil {
			return nil, err
		}
		if err := Replace(path, text, ModeKey); err != nil {
			return nil, fmt.Errorf("store the key: %w", err)
		}
	}
	return ReadKey(path)
}
