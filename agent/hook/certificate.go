package hook

import (
	"bytes"
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"hash/fnv"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Names of a worker's TLS files.
const (
	workerCert = "worker.pem"
	workerKey  = "worker-key.pem"
	workerCA   = "worker-ca.pem"

	maxWorkerFile = 64 << 10 // maximum bytes read from each file
)

const (
	// signTimeout limits how long a new worker waits for a server to sign its certificate.
	signTimeout = 30 * time.Second
	// Minimum and maximum interval between certificate checks.
	minCertPause = 200 * time.Millisecond
	maxCertPause = time.Minute
	// workerJitter spreads renewals over this fraction of the certificate lifetime.
	workerJitter = 1. / 12
)

// certificateHook provides and renews the TLS certificate of a model's worker or proxy, which reloads the files by
// itself. Those files are the hook's persisted state.
type certificateHook struct{ base }

func newCertificate(b base) Hook { return &certificateHook{base: b} }

func (h *certificateHook) dir() string { return filepath.Join(h.task.PrivateDir(), "tls") }

func (h *certificateHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if h.node.Certifier == nil || !c.Task.Serves() {
		return nil
	}
	owner := c.Owner
	if c.Task.Server != nil {
		owner = h.node.Drivers.ProxyOwner(c)
	}
	c.Certify = func(ctx context.Context) (*driver.TLSFiles, error) {
		if err := makePrivate(h.dir(), owner); err != nil {
			return nil, err
		}
		return h.node.Certifier.Ensure(ctx, c.Alloc.ID, h.dir(), true)
	}
	return nil
}

func (h *certificateHook) WhileRunning(ctx context.Context, run driver.Handle) {
	if h.node.Certifier == nil || !run.State().TLS {
		return
	}
	allocID := h.task.Spec().Alloc.ID
	for {
		_, err := h.node.Certifier.Ensure(ctx, allocID, h.dir(), false)
		if ctx.Err() != nil {
			return
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			h.log.Error("worker certificate is no longer valid and cannot be renewed", "error", err)
		}
		pause := min(nextCertCheck(allocID, h.dir()), maxCertPause)
		if !sleep.For(ctx, max(pause, minCertPause)) {
			return
		}
	}
}

// makePrivate creates a directory for files that the task may read. Only the agent can write to it, because an
// isolated task sees it through a read-only mount.
func makePrivate(dir string, owner driver.Owner) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return os.Chown(dir, owner.UID, owner.GID)
}

// A Certifier obtains certificates for the workers of a node.
type Certifier struct {
	NodeID string
	Holder *pki.Holder // the node's own certificate
	Log    *slog.Logger

	// Sign asks a server to sign csr and returns the chain. If the wait flag is set, Sign blocks until a server is
	// connected.
	Sign func(ctx context.Context, allocID string, csr []byte, wait bool) ([][]byte, error)
}

// Ensure makes sure that dir holds a key and a valid certificate for the allocation's worker, renewing the
// certificate when due. If renewal fails, the old certificate is used until it expires, so workers can start without
// a server. If there is no valid certificate and the wait flag is set, Ensure waits for a server.
func (c *Certifier) Ensure(ctx context.Context, allocID, dir string, wait bool) (*driver.TLSFiles, error) {
	files, err := openWorkerFiles(dir)
	if err != nil {
		return nil, err
	}
	defer files.Close()
	own := c.Holder.Material()
	ca, err := os.ReadFile(own.CAFile())
	if err != nil {
		return nil, err
	}
	if current, err := files.ReadFile(workerCA, int64(len(ca))); err != nil || !bytes.Equal(current, ca) {
		if err := writeOwnedFile(files, workerCA, ca, pki.ModeCert); err != nil {
			return nil, err
		}
	}
	key, err := ensureKey(files)
	if err != nil {
		return nil, err
	}
	paths := &driver.TLSFiles{
		Dir:  dir,
		Cert: filepath.Join(dir, workerCert),
		Key:  filepath.Join(dir, workerKey),
		CA:   filepath.Join(dir, workerCA),
		Node: c.NodeID,
	}
	old := c.validCert(files, allocID, key)
	if old != nil && !pki.Due(old, renewFraction(allocID), time.Now()) {
		return paths, nil
	}
	chain, err := c.sign(ctx, allocID, key, wait && old == nil)
	if err == nil {
		err = writeOwnedFile(files, workerCert, pki.EncodeChain(chain), pki.ModeKey)
	}
	if err != nil && old != nil {
		c.Log.Warn("cannot renew worker certificate",
			"alloc", allocID, "left", time.Until(old.NotAfter).Round(time.Second), "error", err)
		return paths, nil
	}
	return paths, err
}

// writeOwnedFile writes a file with the same owner as its directory.
func writeOwnedFile(files *taskfs.Dir, name string, text []byte, perm fs.FileMode) error {
	uid, gid, err := files.Owner()
	if err != nil {
		return err
	}
	return files.WriteFile(name, text, perm, uid, gid)
}

// ensureKey returns the worker's key, generating one if it is missing or unusable.
func ensureKey(files *taskfs.Dir) (crypto.Signer, error) {
	if text, err := files.ReadFile(workerKey, maxWorkerFile); err == nil {
		if key, err := pki.DecodeKey(text); err == nil {
			return key, nil
		}
	}
	key, err := pki.NewKey()
	if err != nil {
		return nil, err
	}
	text, err := pki.EncodeKey(key)
	if err != nil {
		return nil, err
	}
	if err := writeOwnedFile(files, workerKey, text, pki.ModeKey); err != nil {
		return nil, fmt.Errorf("store the key: %w", err)
	}
	return key, nil
}

// renewFraction returns when to renew the allocation's certificate, as a fraction of the certificate's lifetime.
func renewFraction(allocID string) float64 {
	h := fnv.New32a()
	_, _ = h.Write([]byte(allocID)) // never fails
	return pki.RenewServingAt + workerJitter*float64(h.Sum32()%1000)/1000
}

// readCert reads a worker's certificate chain.
func readCert(files *taskfs.Dir) ([]*x509.Certificate, error) {
	text, err := files.ReadFile(workerCert, maxWorkerFile)
	if err != nil {
		return nil, err
	}
	return pki.DecodeCerts(workerCert, text)
}

// validCert returns the stored certificate if it is valid for the allocation and key, or nil otherwise.
func (c *Certifier) validCert(files *taskfs.Dir, allocID string, key crypto.Signer) *x509.Certificate {
	certs, err := readCert(files)
	if err != nil || c.check(certs, allocID, key) != nil {
		return nil
	}
	return certs[0]
}

func (c *Certifier) check(certs []*x509.Certificate, allocID string, key crypto.Signer) error {
	worker := pki.Exactly(pki.RoleWorker, allocID)
	_, err := c.Holder.Material().Verify(certs, worker, x509.ExtKeyUsageServerAuth, time.Now())
	if err == nil && pki.KeyHash(certs[0].PublicKey) != pki.KeyHash(key.Public()) {
		err = errors.New("certificate does not match the key")
	}
	return err
}

// sign asks a server to sign a certificate. If the wait flag is set, it waits up to signTimeout for a connection.
func (c *Certifier) sign(ctx context.Context, allocID string, key crypto.Signer, wait bool) ([][]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, signTimeout)
	defer cancel()
	csr, err := pki.NewCSR(key)
	if err != nil {
		return nil, err
	}
	chain, err := c.Sign(ctx, allocID, csr, wait)
	if err != nil {
		return nil, err
	}
	certs, err := pki.ParseChain(chain)
	if err == nil {
		err = c.check(certs, allocID, key)
	}
	if err != nil {
		return nil, fmt.Errorf("invalid server response: %w", err)
	}
	return chain, nil
}

// openWorkerFiles opens a worker's TLS directory. The directory two levels up belongs to the agent and is trusted. No
// symlinks below that directory are followed.
func openWorkerFiles(dir string) (*taskfs.Dir, error) {
	return taskfs.OpenBelow(filepath.Dir(filepath.Dir(dir)), dir)
}

// nextCertCheck returns the time until a worker's certificate is due for renewal. The minimum is 1% of the
// certificate's lifetime, which spaces out retries after a failed renewal.
func nextCertCheck(allocID, dir string) time.Duration {
	files, err := openWorkerFiles(dir)
	if err != nil {
		return maxCertPause
	}
	defer files.Close()
	certs, err := readCert(files)
	if err != nil {
		return maxCertPause
	}
	return max(time.Until(pki.DueTime(certs[0], renewFraction(allocID))), pki.Lifetime(certs[0])/100)
}
