package vault

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/cache/redistest"
	"github.com/rxvision/rxvision/internal/blob"
	_ "github.com/rxvision/rxvision/internal/blob/s3store" // registers s3://
	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/vault/vaulttest"
)

// A keyList holds the keys that a bucket accepts.
type keyList struct {
	mu      sync.Mutex
	expires map[string]time.Time // by access key ID followed by session token
	last    string               // the key of the latest request
}

func (k *keyList) set(key string, expires time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.expires[key] = expires
}

func (k *keyList) accept(id, sessionToken string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.last = id + sessionToken
	return time.Now().Before(k.expires[k.last])
}

func (k *keyList) lastUsed() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.last
}

// openBucket returns a bucket's keys, and a function that writes to the bucket with a secret from Vault.
func openBucket(t *testing.T, creds *Credentials) (keys *keyList, put func() error) {
	keys = &keyList{expires: map[string]time.Time{}}
	store, err := blob.OpenStore(t.Context(), s3test.StartWith(t, "models", keys.accept)+"&prefix=eu/", creds)
	rxtest.Must(t, err)
	t.Cleanup(func() { rxtest.Must(t, store.Close()) })
	return keys, func() error {
		_, _, err := store.Put(t.Context(), strings.NewReader("weights"), 100)
		return err
	}
}

// TestCredentials uses real secrets engines, with the policies of jobs/platform/vault.
func TestCredentials(t *testing.T) {
	t.Parallel()
	s := vaulttest.Start(t)
	s.Setup()
	var wg sync.WaitGroup // the subtests mostly wait for leases, so they all run at once
	wg.Go(func() { t.Run("Redis users", func(t *testing.T) { testRedisUsers(t, s) }) })
	wg.Go(func() { t.Run("AWS sessions", func(t *testing.T) { testAWSSessions(t, s) }) })
	wg.Go(func() { t.Run("token renewal", func(t *testing.T) { testTokenRenewal(t, s) }) })
	wg.Wait()
	t.Run("stored keys", func(t *testing.T) { testStoredKeys(t, s) }) // seals Vault
}

func testRedisUsers(t *testing.T, s *vaulttest.Server) {
	const adminPassword = "only-for-vault"
	server := redistest.Start(t, redistest.RandomHost(), "--requirepass", adminPassword)
	admin := redis.NewClient(&redis.Options{Addr: server.Addr, Password: adminPassword, ReadTimeout: time.Minute})
	defer admin.Close()
	s.Write("sys/mounts/rxvision-database", map[string]any{"type": "database"})
	s.Write("rxvision-database/config/redis", map[string]any{
		"plugin_name": "redis-database-plugin", "host": server.Host, "port": redistest.Port, "username": "default",
		"password": adminPassword, "allowed_roles": "redis",
	})
	role := map[string]any{
		"db_name": "redis", "default_ttl": "9s", "max_ttl": "12s",
		"creation_statements": `["~rxvision:*", "+get", "+set", "+@connection"]`,
	}
	s.Write("rxvision-database/roles/redis", role)
	tokenFile := s.TokenFile("rxvision-gateway")
	session, log := newSession(t, s, tokenFile)
	creds := session.Credentials("rxvision-database/creds/redis")
	run(t, creds.Run)
	store, err := cache.NewRedis("redis://"+server.Addr, cache.RedisOptions{Credentials: creds})
	rxtest.Must(t, err)
	defer store.(io.Closer).Close()
	login := func() (user, password string) {
		user, password, err := creds.Login(t.Context())
		rxtest.Must(t, err)
		return user, password
	}
	put := func() error { return store.Put(t.Context(), "key", []byte("value")) }

	// No operation fails while the lease is renewed, the user is replaced, and Vault deletes the old user.
	first, password := login()
	rxtest.Await(t, "Vault deletes the first user", func() bool {
		err := put()
		timeout, isNetwork := errors.AsType[net.Error](err)
		slow := isNetwork && timeout.Timeout() || errors.Is(err, context.DeadlineExceeded)
		if err != nil && !slow && !strings.HasPrefix(err.Error(), "bypassing") { // a slow machine is not a failure
			t.Fatal(err)
		}
		users, err := admin.Do(t.Context(), "ACL", "USERS").StringSlice()
		rxtest.Must(t, err)
		return !slices.Contains(users, first)
	})
	if s.Requests("update", "sys/leases/renew") == 0 {
		t.Error("the lease was never renewed")
	}
	if log.has(password) {
		t.Error("the log contains the password")
	}

	// With long leases, only the event itself can cause a replacement.
	role["default_ttl"] = "1h"
	role["max_ttl"] = "1h"
	s.Write("rxvision-database/roles/redis", role)
	for _, event := range []struct {
		name  string
		cause func()
	}{
		{"the token is replaced", func() { rxtest.Must(t, os.Rename(s.TokenFile("rxvision-gateway"), tokenFile)) }},
		{"the lease is revoked", func() { rxtest.Must(t, s.Sys().RevokePrefix("rxvision-database/creds")) }},
		{"Redis restarts", server.Restart},
	} {
		old, _ := login()
		event.cause()
		rxtest.Await(t, "there is a new user after "+event.name, func() bool {
			if user, _ := login(); user == old && event.name != "Redis restarts" {
				return false // do not let a refusal cause the replacement
			}
			works := put() == nil
			user, _ := login()
			return works && user != old
		})
	}
}

// testAWSSessions lets Vault's AWS engine issue keys that cannot be renewed. Only Amazon's token service is faked.
func testAWSSessions(t *testing.T, s *vaulttest.Server) {
	session, _ := newSession(t, s, s.TokenFile("rxvision-server"))
	creds := session.Credentials("rxvision-aws/creds/blobs")
	keys, put := openBucket(t, creds)
	var issued atomic.Int32
	sts := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("Action") != "GetSessionToken" { // Vault checks the endpoint first
			return
		}
		id := fmt.Sprint("KEY", issued.Add(1))
		expires := time.Now().Add(12 * time.Second)
		keys.set(id+"session", expires)
		fmt.Fprintf(w, `<GetSessionTokenResponse><GetSessionTokenResult><Credentials><AccessKeyId>%s</AccessKeyId>
			<SecretAccessKey>secret</SecretAccessKey><SessionToken>session</SessionToken><Expiration>%s</Expiration>
			</Credentials></GetSessionTokenResult></GetSessionTokenResponse>`, id, expires.UTC().Format(time.RFC3339))
	}))
	defer sts.Close()
	s.Write("sys/mounts/rxvision-aws", map[string]any{"type": "aws"})
	s.Write("rxvision-aws/config/root", map[string]any{
		"access_key": "ROOT", "secret_key": "root", "region": "us-east-1", "sts_region": "us-east-1", "sts_endpoint": sts.URL,
	})
	s.Write("rxvision-aws/roles/blobs", map[string]any{"credential_type": "session_token"})
	run(t, creds.Run)
	rxtest.Await(t, "the second key is used", func() bool {
		rxtest.Must(t, put())
		return keys.lastUsed() == "KEY2session"
	})
	if n := issued.Load(); n != 2 {
		t.Errorf("Vault issued %d keys, want 2", n)
	}
}

func testTokenRenewal(t *testing.T, s *vaulttest.Server) {
	auth := s.Write("auth/token/create", map[string]any{"policies": "rxvision-server", "period": "8s"}).Auth
	file := filepath.Join(t.TempDir(), "token")
	rxtest.Must(t, os.WriteFile(file, []byte(auth.ClientToken+"\n"), 0o600))
	session, _ := newSession(t, s, file)
	run(t, session.Run)
	rxtest.Await(t, "the token is renewed repeatedly", func() bool {
		time.Sleep(minRefresh) // counting is slow
		return s.Requests("update", "auth/token/renew-self") >= 3
	})
	if !s.Valid(auth.ClientToken) {
		t.Error("the token has expired")
	}
}

func testStoredKeys(t *testing.T, s *vaulttest.Server) {
	const path = "rxvision-kv/data/blobs"
	tokenFile := filepath.Join(t.TempDir(), "token")
	session, log := newSession(t, s, tokenFile)
	creds := session.Credentials(path)
	keys, put := openBucket(t, creds)
	run(t, creds.Run)
	fails := func(text string) {
		t.Helper()
		rxtest.Await(t, "an upload fails with "+text, func() bool { return strings.Contains(fmt.Sprint(put()), text) })
	}
	fails("no Vault token")
	rxtest.Must(t, os.Rename(s.TokenFile("rxvision-gateway"), tokenFile))
	fails("check that the token is valid and that its policies allow")
	rxtest.Must(t, os.Rename(s.TokenFile("rxvision-server"), tokenFile))
	fails("has the form MOUNT/data/NAME")
	s.PutAt(path, map[string]any{"user": "x"})
	fails("needs the fields access_key and secret_key")

	keys.set("OLD", time.Now().Add(time.Hour))
	keys.set("NEW", time.Now().Add(time.Hour))
	s.PutAt(path, map[string]any{"access_key": "OLD", "secret_key": s3test.Secret})
	rxtest.Await(t, "an upload succeeds", func() bool { return put() == nil })
	s.PutAt(path, map[string]any{"access_key": "NEW", "secret_key": s3test.Secret})
	rxtest.Await(t, "the new key is used", func() bool {
		rxtest.Must(t, put())
		return keys.lastUsed() == "NEW"
	})
	s.Seal()
	rxtest.Await(t, "the outage is reported", func() bool { return log.has("Vault is sealed") })
	rxtest.Must(t, put())
	if log.has(s3test.Secret) {
		t.Error("the log contains the secret key")
	}
}
