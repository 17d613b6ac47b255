package vault

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"reflect"
	"strings"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

// maxSettle is the longest delay before new credentials replace ones that still work. AWS needs several seconds to
// accept a new key everywhere.
const maxSettle = 10 * time.Second

// Credentials holds the current version of a secret in memory. The secret may be in a key/value engine, or come from
// an engine that issues leases. Credentials implements blob.Credentials and cache.Credentials, which work only while
// Run is active. It is safe for concurrent use.
type Credentials struct {
	session *Session
	path    string
	log     *slog.Logger

	tried   chan struct{} // closed after the first read, even if it failed
	current atomic.Pointer[readResult]
	refused atomic.Bool

	// The remaining fields belong to Run.
	token   Token     // made the last successful read
	lease   Lease     // of that read
	read    time.Time // time of that read
	checked time.Time // when Vault last confirmed the secret or its lease
}

// A readResult holds the fields of a secret, or the reason why there are none.
type readResult struct {
	fields map[string]any
	err    error
}

// Credentials returns the secret at an API path, such as rxvision-kv/data/redis or aws/creds/models.
func (s *Session) Credentials(path string) *Credentials {
	path = strings.Trim(path, "/")
	return &Credentials{session: s, path: path, log: s.log.With("secret", path), tried: make(chan struct{})}
}

// fields waits for the first read, and returns a function that looks up a field of the current secret.
func (c *Credentials) fields(ctx context.Context) (field func(name string) string, err error) {
	r := c.current.Load()
	if r == nil {
		select {
		case <-c.tried:
			r = c.current.Load()
		case <-ctx.Done():
			return nil, fmt.Errorf("%s has not been read from Vault yet: %w", c.path, ctx.Err())
		}
	}
	return func(name string) string {
		text, _ := r.fields[name].(string) // a field of another type counts as missing
		return text
	}, r.err
}

// AccessKey returns the credentials of a bucket, from the fields that Vault's AWS engine uses.
func (c *Credentials) AccessKey(ctx context.Context) (id, secret, sessionToken string, err error) {
	field, err := c.fields(ctx)
	if err != nil {
		return "", "", "", err
	}
	if field("access_key") == "" || field("secret_key") == "" {
		return "", "", "", fmt.Errorf("the Vault secret %s needs the fields access_key and secret_key", c.path)
	}
	return field("access_key"), field("secret_key"), cmp.Or(field("session_token"), field("security_token")), nil
}

// Login returns the credentials of a database, from the fields that Vault's database engine uses. The user name may
// be empty.
func (c *Credentials) Login(ctx context.Context) (user, password string, err error) {
	field, err := c.fields(ctx)
	if err != nil {
		return "", "", err
	}
	if field("password") == "" {
		return "", "", fmt.Errorf("the Vault secret %s needs the field password", c.path)
	}
	return field("username"), field("password"), nil
}

// Field returns a field of the secret, which must not be empty.
func (c *Credentials) Field(ctx context.Context, name string) (string, error) {
	field, err := c.fields(ctx)
	if err != nil {
		return "", err
	}
	if field(name) == "" {
		return "", fmt.Errorf("the Vault secret %s needs the field %s", c.path, name)
	}
	return field(name), nil
}

// Refused asks for a replacement, because the service does not accept the current credentials. This causes at most one
// read per refresh interval.
func (c *Credentials) Refused() { c.refused.Store(true) }

// Run reads the secret and keeps it current until ctx is done. After a failure, the previous secret stays in use, even
// beyond its lease: a Vault that is down does not revoke it. Only one call of Run is allowed.
func (c *Credentials) Run(ctx context.Context) {
	refresh := c.session.client.cfg.Refresh
	tick := min(tokenInterval, refresh)
	pauses := sleep.Backoff(min(2*tick, refresh), refresh)
	for first := true; ; first = false {
		err := c.step(ctx)
		if err != nil && c.read.IsZero() {
			c.current.Store(&readResult{err: fmt.Errorf("no credentials from Vault: %w", err)})
		}
		if first {
			close(c.tried)
		}
		pause := tick
		if err == nil {
			pauses.Reset()
		} else if ctx.Err() == nil {
			pause = pauses.Next()
			c.log.Warn("failed to obtain or renew credentials; retrying", "again_in", pause, "error", err)
		}
		if !sleep.For(ctx, pause) {
			return
		}
	}
}

// step reads the secret, or renews or checks its lease, if one of these is due.
func (c *Credentials) step(ctx context.Context) error {
	t, err := c.session.token()
	if err != nil {
		return err
	}
	refresh := c.session.client.cfg.Refresh
	due := time.Now().After(c.lease.Due)
	if !c.lease.Expires.IsZero() && !c.lease.Renewable { // earlier than for a task: a replacement restarts nothing
		due = time.Until(c.lease.Expires) < c.lease.TTL/3
	}
	stale := time.Since(c.checked) >= refresh
	switch {
	case t.Value != c.token.Value || c.read.IsZero(): // leases end with the token that obtained them
		return c.replace(ctx, t, 0)
	case c.refused.Load() && time.Since(c.read) >= refresh:
		return c.replace(ctx, t, 0)
	case c.lease.ID == "" && (due || stale):
		return c.replace(ctx, t, 0)
	case due && c.lease.Renewable:
		return c.renew(ctx)
	case due:
		return c.replace(ctx, t, min(maxSettle, time.Until(c.lease.Expires)/4))
	case stale:
		err := c.session.request(ctx, "sys/leases/lookup", map[string]any{"lease_id": c.lease.ID}, nil)
		if hasStatus(err, http.StatusBadRequest) { // it was revoked
			return c.replace(ctx, t, 0)
		}
		c.checked = time.Now()
		return err
	}
	return nil
}

// renew extends the lease. If Vault refuses, the secret becomes due for replacement.
func (c *Credentials) renew(ctx context.Context) error {
	lease, err := c.session.client.RenewLease(ctx, c.token, c.lease)
	switch {
	case Rejected(err):
		c.log.Warn("Vault refused to renew the lease; replacing the credentials", "error", err)
		c.lease = c.lease.Ending()
		c.checked = time.Time{} // find out whether the lease still exists
	case err != nil:
		return explain("sys/leases/renew", err)
	default:
		c.lease = lease
		c.checked = time.Now()
	}
	return nil
}

// replace reads the secret and starts using it after the given delay. The old lease is left to expire, so that
// requests in progress can finish.
func (c *Credentials) replace(ctx context.Context, t Token, delay time.Duration) error {
	resp, err := c.session.client.Do(ctx, t, http.MethodGet, c.path, nil)
	var fields map[string]any
	if err == nil {
		err = decode(resp, &fields)
	}
	if hasStatus(err, http.StatusNotFound) {
		err = fmt.Errorf("%w; a path in version 2 of the key/value engine has the form MOUNT/data/NAME", err)
	}
	if err != nil {
		return explain(c.path, err)
	}
	if inner, ok := fields["data"].(map[string]any); ok && fields["metadata"] != nil { // version 2 of the engine
		fields = inner
	}
	c.lease = LeaseOf(resp)
	sleep.For(ctx, delay)
	delete(fields, "ttl") // the remaining time differs in every response
	if old := c.current.Swap(&readResult{fields: fields}); old == nil || !reflect.DeepEqual(old.fields, fields) {
		c.log.Info("credentials obtained", "lease", c.lease.TTL)
	}
	c.refused.Store(false)
	c.token = t
	c.read = time.Now()
	c.checked = c.read
	return nil
}
