// Package vaulttest runs the pinned vault binary for tests.
package vaulttest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/vault/api"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	rootToken = "root"
	timeout   = 2 * time.Minute
)

// A Server is a Vault server in development mode. It has version 2 of the key/value engine at secret/, and an audit
// log. The embedded client uses the root token.
type Server struct {
	*api.Client
	URL string

	t         testing.TB
	dir       string
	cmd       *exec.Cmd
	unsealKey string
}

var unsealKey = regexp.MustCompile(`Unseal Key: (\S+)\n`)

// Start starts a server on a random loopback address and waits until it is unsealed.
func Start(t testing.TB) *Server {
	t.Helper()
	address := fmt.Sprintf("127.%d.%d.%d:8200", 1+rand.N(254), rand.N(256), 1+rand.N(254))
	s := &Server{URL: "http://" + address, t: t, dir: t.TempDir()}
	log, err := os.Create(filepath.Join(s.dir, "log"))
	rxtest.Must(s.t, err)
	defer log.Close()
	s.cmd = exec.Command(rxtest.Vault(t), "server", "-dev", "-dev-no-store-token", "-dev-root-token-id", rootToken,
		"-dev-listen-address", address, "-log-level", "warn")
	s.cmd.Stdout = log
	s.cmd.Stderr = log
	rxtest.Must(s.t, s.cmd.Start())
	t.Cleanup(s.Kill)
	for deadline := time.Now().Add(timeout); s.unsealKey == ""; time.Sleep(50 * time.Millisecond) {
		text, err := os.ReadFile(log.Name())
		rxtest.Must(s.t, err)
		if m := unsealKey.FindSubmatch(text); m != nil {
			s.unsealKey = string(m[1])
		} else if time.Now().After(deadline) {
			t.Fatalf("vault did not start:\n%s", text)
		}
	}
	transport := &http.Transport{DisableKeepAlives: true}
	s.Client, err = api.NewClient(&api.Config{Address: s.URL, HttpClient: &http.Client{Transport: transport}})
	rxtest.Must(s.t, err)
	s.SetToken(rootToken)
	s.Write("sys/audit/file", map[string]any{
		"type": "file", "options": map[string]any{"file_path": filepath.Join(s.dir, "audit")},
	})
	return s
}

// Write writes to a path with the root token.
func (s *Server) Write(path string, data map[string]any) *api.Secret {
	s.t.Helper()
	secret, err := s.Logical().Write(path, data)
	rxtest.Must(s.t, err)
	return secret
}

// Put stores a secret with one item at secret/NAME.
func (s *Server) Put(name, key, value string) {
	s.t.Helper()
	s.PutAt("secret/data/"+name, map[string]any{key: value})
}

// PutAt stores a secret in version 2 of the key/value engine.
func (s *Server) PutAt(path string, items map[string]any) {
	s.t.Helper()
	// The engine rejects writes for a moment after it was mounted.
	for deadline := time.Now().Add(timeout); ; time.Sleep(50 * time.Millisecond) {
		_, err := s.Logical().Write(path, map[string]any{"data": items})
		if err == nil || time.Now().After(deadline) {
			rxtest.Must(s.t, err)
			return
		}
	}
}

// Policy stores a policy that grants read, list and update on the given paths.
func (s *Server) Policy(name string, paths ...string) {
	s.t.Helper()
	var rules strings.Builder
	for _, path := range paths {
		fmt.Fprintf(&rules, "path %q { capabilities = [\"read\", \"list\", \"update\"] }\n", path)
	}
	rxtest.Must(s.t, s.Sys().PutPolicy(name, rules.String()))
}

// Setup runs jobs/platform/vault/setup.sh with additional environment variables. It returns the name of a file with
// the root certificate.
func (s *Server) Setup(env ...string) (caFile string) {
	s.t.Helper()
	cmd := exec.Command(rxtest.Path("jobs/platform/vault/setup.sh"))
	path := filepath.Dir(s.cmd.Path) + ":" + os.Getenv("PATH")
	cmd.Env = slices.Concat(os.Environ(), []string{"PATH=" + path, "VAULT_ADDR=" + s.URL, "VAULT_TOKEN=" + rootToken}, env)
	if out, err := cmd.CombinedOutput(); err != nil {
		s.t.Fatalf("setup.sh: %v\n%s", err, out)
	}
	return s.CAFile("rxvision-pki")
}

// CAFile returns the name of a file with the certificate of a PKI mount.
func (s *Server) CAFile(mount string) string {
	s.t.Helper()
	ca, err := s.Logical().Read(mount + "/cert/ca")
	rxtest.Must(s.t, err)
	name := filepath.Join(s.t.TempDir(), "ca.pem")
	rxtest.Must(s.t, os.WriteFile(name, fmt.Appendln(nil, ca.Data["certificate"]), 0o600))
	return name
}

// TokenFile returns the name of a file with a new token that has the given policies.
func (s *Server) TokenFile(policies ...string) string {
	s.t.Helper()
	auth := s.Write("auth/token/create", map[string]any{"policies": policies, "ttl": "1h"}).Auth
	name := filepath.Join(s.t.TempDir(), "token")
	rxtest.Must(s.t, os.WriteFile(name, []byte(auth.ClientToken), 0o600))
	return name
}

// Valid reports whether a token exists.
func (s *Server) Valid(token string) bool {
	_, err := s.Auth().Token().Lookup(token)
	return err == nil
}

// Requests returns how many requests for a path the audit log holds. The operation is "read" or "update".
func (s *Server) Requests(operation, path string) (n int) {
	s.t.Helper()
	log, err := os.ReadFile(filepath.Join(s.dir, "audit"))
	rxtest.Must(s.t, err)
	for line := range bytes.Lines(log) {
		var entry struct {
			Type    string
			Request struct{ Operation, Path string }
		}
		isRequest := json.Unmarshal(line, &entry) == nil && entry.Type == "request"
		if isRequest && entry.Request.Operation == operation && entry.Request.Path == path {
			n++
		}
	}
	return n
}

// Seal seals the server.
func (s *Server) Seal() {
	s.t.Helper()
	rxtest.Must(s.t, s.Sys().Seal())
}

// UnsealKey returns the only key that unseals the server.
func (s *Server) UnsealKey() string { return s.unsealKey }

// Unseal unseals the server.
func (s *Server) Unseal() {
	s.t.Helper()
	_, err := s.Sys().Unseal(s.unsealKey)
	rxtest.Must(s.t, err)
}

// Freeze stops the process, so that it accepts connections but does not respond. Call thaw to let it continue.
func (s *Server) Freeze() (thaw func()) {
	rxtest.Freeze(s.t, s.cmd.Process.Pid)
	return func() { rxtest.Must(s.t, s.cmd.Process.Signal(syscall.SIGCONT)) }
}

// Kill kills the server, which loses its data.
func (s *Server) Kill() {
	if s.cmd != nil {
		_ = s.cmd.Process.Kill()
		_ = s.cmd.Wait()
		s.cmd = nil
	}
}
