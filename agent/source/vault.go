package source

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/vault"
)

// mountLookup is the prefix of the request that consul-template sends before it reads or writes a secret. The response
// names the secrets engine.
const mountLookup = "sys/internal/ui/mounts/"

// MountLookup returns the request that finds the secrets engine of r's path.
func (r Request) MountLookup() Request {
	target, _, _ := strings.Cut(r.Target, "?")
	return Request{Backend: Vault, Method: http.MethodGet, Target: mountLookup + strings.TrimSuffix(target, "/")}
}

// minLeasePause keeps a very short lease from causing a busy loop.
const minLeasePause = 500 * time.Millisecond

// leaseFile is the content of Task.LeaseFile.
type leaseFile struct {
	Token  string // the token that created the leases
	Leases []*storedLease
}

type storedLease struct {
	Request  Request
	Response *Response
	Lease    vault.Lease
}

// VaultToken returns the token that the Set uses, or "".
func (s *Set) VaultToken() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.token.Value
}

// Denied returns a channel that receives a value when Vault starts to reject a request. The token may have been
// revoked.
func (s *Set) Denied() <-chan struct{} { return s.denied }

// SetVaultToken sets the token for all requests to Vault. It drops the responses to the previous token, whose leases
// end with it. It resumes the leases that an earlier agent stored for the same token.
func (s *Set) SetVaultToken(t vault.Token) error {
	var stored leaseFile
	data, err := os.ReadFile(s.task.LeaseFile)
	if err == nil {
		err = json.Unmarshal(data, &stored)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || t.Value == s.token.Value {
		return nil
	}
	s.token = t
	for _, e := range s.entries {
		if e.request.Backend == Vault {
			s.drop(e)
		}
	}
	notify(s.changed)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read the task's leases: %w", err)
	}
	for _, l := range stored.Leases {
		if stored.Token == t.Value && !l.Lease.Expired() {
			s.start(l.Request, l)
		}
	}
	return nil
}

// saveLeases stores the leased secrets, so that the next agent renews them instead of replacing them.
func (s *Set) saveLeases() error {
	s.saving.Lock()
	defer s.saving.Unlock()
	s.mu.Lock()
	file := leaseFile{Token: s.token.Value}
	for r, e := range s.entries {
		if e.lease != nil {
			file.Leases = append(file.Leases, &storedLease{r, e.state.Response, *e.lease})
		}
	}
	s.mu.Unlock()
	return proc.WriteJSON(s.task.LeaseFile, file)
}

func (s *Set) watchVault(ctx context.Context, e *entry, token vault.Token) {
	r := e.request
	switch {
	case token.Value == "":
		s.report(e, nil, rejectf("cannot read %s: the task has no Vault token; add a vault block", r))
	case strings.HasPrefix(r.Target, mountLookup):
		s.lookUpMount(ctx, e, token)
	case r.Method == http.MethodGet && s.isKeyValue(r.path()):
		s.node.Vault.Poll(ctx, token, r.Target, func(resp *vault.Response, err error) { s.reportVault(e, resp, err) })
	default:
		s.keepLease(ctx, e, token)
	}
}

// reportVault is like report for a result from package vault.
func (s *Set) reportVault(e *entry, resp *vault.Response, err error) {
	failed, _ := errors.AsType[*vault.Error](err) // nil for other errors
	switch {
	case err == nil:
		s.report(e, (*Response)(resp), nil)
	case failed != nil && failed.Status == http.StatusForbidden:
		s.mu.Lock()
		if !Rejected(e.state.Err) {
			notify(s.denied)
		}
		s.mu.Unlock()
		s.report(e, nil, rejectf("permission denied for %s: check the path, and allow it in a policy of the task's "+
			"Vault role", e.request))
	case vault.Rejected(err):
		s.report(e, nil, rejectf("cannot read %s: %w", e.request, err))
	default:
		s.report(e, nil, fmt.Errorf("cannot read %s: %w", e.request, err))
	}
}

// lookUpMount repeats a mount lookup until it succeeds. consul-template continues after a refusal, so the refusal is
// reported as "not found". The request for the secret itself then shows whether the task has access.
func (s *Set) lookUpMount(ctx context.Context, e *entry, token vault.Token) {
	for pauses := Backoff(); ; {
		resp, err := s.node.Vault.Do(ctx, token, http.MethodGet, e.request.Target, nil)
		if vault.Rejected(err) {
			s.report(e, newResponse(http.StatusNotFound, nil), nil)
		} else if ctx.Err() == nil {
			s.reportVault(e, resp, err)
		}
		if err == nil && resp.Status == http.StatusOK || !sleep.For(ctx, pauses.Next()) {
			return
		}
	}
}

// isKeyValue reports whether an earlier mount lookup has shown that a path belongs to a key/value engine.
func (s *Set) isKeyValue(secretPath string) bool {
	if path.Clean(secretPath) != strings.TrimSuffix(secretPath, "/") {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for r, e := range s.entries {
		if r.Backend != Vault || !strings.HasPrefix(r.Target, mountLookup) || e.state.Response == nil {
			continue
		}
		var mount struct{ Data struct{ Type, Path string } }
		if json.Unmarshal(e.state.Response.Body, &mount) != nil || mount.Data.Path == "" {
			continue
		}
		kv := mount.Data.Type == "kv" || mount.Data.Type == "generic"
		if kv && strings.HasPrefix(secretPath, mount.Data.Path) {
			return true
		}
	}
	return false
}

// keepLease obtains a secret for this task alone. It renews the lease for as long as possible, and then replaces the
// secret if a template still depends on it.
func (s *Set) keepLease(ctx context.Context, e *entry, token vault.Token) {
	var lease vault.Lease
	s.mu.Lock()
	if e.lease != nil {
		lease = *e.lease
	}
	s.mu.Unlock()
	pauses := Backoff()
	for pause := time.Until(lease.Due); sleep.For(ctx, pause); {
		next, resp, err := s.advanceLease(ctx, e, token, lease)
		if ctx.Err() != nil {
			return
		}
		lease = next
		if err != nil || resp.Status == http.StatusNotFound {
			s.reportVault(e, resp, err)
			pause = pauses.Next()
			continue
		}
		s.reportVault(e, resp, nil)
		if ctx.Err() != nil { // the response may have been too large to keep
			return
		}
		s.mu.Lock()
		e.lease = &next
		s.mu.Unlock()
		if err := s.saveLeases(); err != nil {
			s.report(e, nil, fmt.Errorf("cannot store the lease of %s: %w", e.request, err))
		}
		pauses.Reset()
		pause = max(time.Until(lease.Due), minLeasePause)
	}
}

// advanceLease renews a lease or replaces the secret, and returns the lease and the secret that are now current. It
// drops the entry, which cancels ctx, if no template needs a replacement.
func (s *Set) advanceLease(
	ctx context.Context, e *entry, token vault.Token, lease vault.Lease,
) (vault.Lease, *vault.Response, error) {
	s.mu.Lock()
	current := (*vault.Response)(e.state.Response)
	s.mu.Unlock()
	if lease.Renewable && !lease.Expired() {
		renewed, err := s.node.Vault.RenewLease(ctx, token, lease)
		if !vault.Rejected(err) {
			return renewed, current, err
		}
		lease.Renewable = false
	}
	s.mu.Lock()
	if e.lease != nil && !e.used {
		s.drop(e)
	}
	s.mu.Unlock()
	var body []byte
	if e.request.Body != "" {
		body = []byte(e.request.Body)
	}
	resp, err := s.node.Vault.Do(ctx, token, e.request.Method, e.request.Target, body)
	if err != nil || resp.Status == http.StatusNotFound {
		return lease, resp, err
	}
	return vault.LeaseOf(resp), resp, nil
}
