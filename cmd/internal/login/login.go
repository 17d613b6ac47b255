// Package login saves a region's address and credentials for the client commands, and finds a region's CA by its pin.
package login

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/direct"
	"github.com/rxvision/rxvision/internal/pki"
)

// A Login holds the result of `rxvision login`.
type Login struct {
	Address string // URL of a server
	Gateway string `json:",omitempty"` // URL
	CA      string `json:",omitempty"` // PEM; "" means the system's CAs
	Token   string `json:",omitempty"`
	Team    string `json:",omitempty"` // the default namespace

	SystemCAs bool `json:",omitempty"` // the system's CAs are trusted beside CA
}

// Path returns the file of the saved login.
func Path() (string, error) {
	dir, err := os.UserConfigDir()
	return filepath.Join(dir, "rxvision", "login.json"), err
}

// Load returns the saved login, or the zero value if there is none.
func Load() (Login, error) {
	var l Login
	path, err := Path()
	if err != nil {
		return l, nil //nolint:nilerr // without a home directory, nothing can have been saved
	}
	text, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission): // a task may see another user's HOME
		return l, nil
	case err == nil && json.Unmarshal(text, &l) != nil: // the error could quote the token
		return l, fmt.Errorf("%s is damaged: run `rxvision login` or `rxvision logout`", path)
	}
	return l, err
}

// Save replaces the saved login, and returns the file's path.
func (l Login) Save() (string, error) {
	path, err := Path()
	if err != nil {
		return "", err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return "", err
	}
	text, _ := json.MarshalIndent(l, "", "  ") // strings cannot fail
	return path, pki.Replace(path, text, pki.ModeKey)
}

// For returns the login if it was saved for the server or gateway at this URL, and otherwise the zero value.
func (l Login) For(address string) Login {
	if address = strings.TrimSuffix(address, "/"); address == "" || (address != l.Address && address != l.Gateway) {
		return Login{}
	}
	return l
}

// TLS returns a configuration that trusts the login's CA, or nil if it has none.
func (l Login) TLS() *tls.Config {
	if l.CA == "" {
		return nil
	}
	cas, _ := pki.DecodeCerts("", []byte(l.CA)) // with a damaged CA, nothing is trusted
	if l.SystemCAs {
		return pki.TrustingSystemAnd(cas...)
	}
	return pki.Trusting(cas...)
}

// Client returns a client for short calls to the login's server.
func (l Login) Client() (*client.Client, error) { return newClient(l.Address, l.Token, l.TLS()) }

func newClient(address, token string, config *tls.Config) (*client.Client, error) {
	return client.New(address, token, &http.Client{Transport: newTransport(config), Timeout: 30 * time.Second})
}

func newTransport(config *tls.Config) *http.Transport {
	return &http.Transport{TLSClientConfig: config, Proxy: direct.Prefer, DisableKeepAlives: true}
}

// URL returns the URL of a server that is given as HOST, HOST:PORT or a URL. The defaults are HTTPS and port 7646.
// Plain HTTP is accepted only on loopback.
func URL(address string) (string, error) {
	text := address
	if !strings.Contains(text, "://") {
		if _, _, err := net.SplitHostPort(text); err != nil {
			text = net.JoinHostPort(text, "7646")
		}
		text = "https://" + text
	}
	u, err := url.Parse(strings.TrimSuffix(text, "/"))
	if err != nil || u.Hostname() == "" || u.User != nil {
		return "", fmt.Errorf("invalid address %q: want HOST, HOST:PORT or a URL", address)
	}
	loopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
	if u.Scheme != "https" && (u.Scheme != "http" || !loopback) {
		return "", fmt.Errorf("address %q: use https, because a token is sent to it", address)
	}
	return u.String(), nil
}

// Pin returns the fingerprint of a CA's certificate: the first 128 bits of its SHA-256, in hex.
func Pin(ca *x509.Certificate) string { return fmt.Sprintf("%.16x", sha256.Sum256(ca.Raw)) }

// Discover describes the region at a URL. It fails unless the server has a certificate from the CA with this pin.
func Discover(ctx context.Context, address, pin string) (*apitype.Region, error) {
	// The first request carries no secret, and only the pinned certificate of its answer is used.
	unverified, err := newClient(address, "", &tls.Config{InsecureSkipVerify: true})
	if err != nil {
		return nil, err
	}
	claimed, err := unverified.Region(ctx)
	if err != nil {
		return nil, err
	}
	certs, _ := pki.DecodeCerts("", []byte(claimed.CA+claimed.BrowserCA)) // without a match, the error below applies
	for _, cert := range certs {
		if Pin(cert) != pin {
			continue
		}
		verified, err := Login{Address: address, CA: string(pki.EncodeChain([][]byte{cert.Raw}))}.Client()
		if err != nil {
			return nil, err
		}
		return verified.Region(ctx)
	}
	return nil, fmt.Errorf("%s does not have the CA %.40s: check that the address and the token or pin are of one region",
		address, pin)
}
