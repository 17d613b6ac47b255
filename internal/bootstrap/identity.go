package bootstrap

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/pki"
)

// IntroTokenEnv is the environment variable for the introduction token. There is no flag, because command lines are
// visible to all users of the host.
const IntroTokenEnv = "RXVISION_INTRO_TOKEN"

// maxTokenFile is the maximum size of an introduction token file, in bytes.
const maxTokenFile = 4096

// Enrollment holds the settings with which an agent or gateway obtains its certificate from the servers.
type Enrollment struct {
	CA        string // PEM file of the region's CA; "" disables TLS
	Region    string
	TokenFile string // holds the introduction token; "" means the token in IntroTokenEnv
	API       string // URL of a server from which to learn the others; "" for none
}

// TLS reports whether connections use TLS.
func (e Enrollment) TLS() bool { return e.CA != "" }

// Check rejects plaintext connections to servers on other machines.
func (e Enrollment) Check(servers []string) error {
	if e.API != "" && (!e.TLS() || !strings.HasPrefix(e.API, "https://")) {
		return fmt.Errorf("--discover %q: want an https URL, and --tls-ca", e.API)
	}
	var errs []error
	fixed, _ := splitServers(servers) // addresses from Consul are checked when they are found
	for _, s := range fixed {
		if !e.TLS() {
			errs = append(errs, LoopbackOnly(map[string]string{"server": s}))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("%w\nSet --tls-ca to the region's CA to enable mTLS", err)
	}
	return nil
}

// Search returns the search for the RPC ports of the given servers.
func (e Enrollment) Search(servers []string, dataDir string) Search {
	return Search{Servers: servers, Tag: TagRPC, Region: e.Region, DataDir: dataDir, TLS: e.TLS(), API: e.API, CA: e.CA}
}

// token reads the current introduction token.
func (e Enrollment) token() (string, error) {
	if e.TokenFile == "" {
		if t := strings.TrimSpace(os.Getenv(IntroTokenEnv)); t != "" {
			return t, nil
		}
		return "", fmt.Errorf("no introduction token: create one with `rxvision node intro` and pass it in "+
			"--intro-token-file or %s", IntroTokenEnv)
	}
	info, err := os.Stat(e.TokenFile)
	if err != nil {
		return "", fmt.Errorf("introduction token: %w", err)
	}
	if !info.Mode().IsRegular() || info.Size() > maxTokenFile {
		return "", fmt.Errorf("introduction token: %s must be a regular file of at most %d bytes",
			e.TokenFile, maxTokenFile)
	}
	if info.Mode().Perm()&0o007 != 0 {
		return "", fmt.Errorf("introduction token: %s can be read by every user of this host (mode %04o): run chmod 600 %s",
			e.TokenFile, info.Mode().Perm(), e.TokenFile)
	}
	b, err := os.ReadFile(e.TokenFile)
	if err != nil {
		return "", fmt.Errorf("introduction token: %w", err)
	}
	token := strings.TrimSpace(string(b))
	if token == "" {
		return "", fmt.Errorf("introduction token: %s is empty", e.TokenFile)
	}
	return token, nil
}

// OpenHolder opens the pki.Holder that manages a node's or gateway's certificate in dir.
func (e Enrollment) OpenHolder(
	id pki.Identity, nodeName, dir string, servers Servers, renewAt float64,
	log *slog.Logger, reg prometheus.Registerer,
) (*pki.Holder, error) {
	return pki.OpenHolder(pki.HolderConfig{
		Dir: dir, CA: e.CA, Identity: id, RenewAt: renewAt, Use: "wire", Logger: log, Registerer: reg,
		Remote: &Remote{
			Servers: servers.Addresses, Role: id.Role, Name: id.Name, NodeName: nodeName, Token: e.token,
		},
	})
}

// HTTPS names the certificate of a user-facing listener. Without one, the listener uses plaintext and is restricted to
// loopback.
type HTTPS struct {
	Cert, Key string
	// Additional means that the listener also has a certificate from the region, and starts even if this one has expired.
	Additional bool
}

// Enabled reports whether a certificate is configured.
func (h HTTPS) Enabled() bool { return h.Cert+h.Key != "" }

// Load loads the certificate. It returns nil if none is configured.
func (h HTTPS) Load(log *slog.Logger, reg prometheus.Registerer) (*pki.Material, error) {
	if !h.Enabled() {
		return nil, nil
	}
	m, err := pki.Load(pki.Config{
		Cert: h.Cert, Key: h.Key, AllowExpired: h.Additional, Use: "https", Logger: log, Registerer: reg,
	})
	if err != nil {
		return nil, fmt.Errorf("--http-tls-cert and --http-tls-key: %w", err)
	}
	return m, nil
}
