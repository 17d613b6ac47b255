package recovery

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/raftstore/datadir"
)

func mustFail(tb testing.TB, err error, want string) {
	tb.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		tb.Fatalf("got error %v, want %q", err, want)
	}
}

func newKeyFiles(t *testing.T) (recoveryKey, backupKey []byte) {
	t.Helper()
	recoveryKey, backupKey, err := NewKeys()
	rxtest.Must(t, err)
	return recoveryKey, backupKey
}

func mustParseKeys(t *testing.T, files ...[]byte) *Keys {
	t.Helper()
	keys, err := ParseKeys(slices.Concat(files...))
	rxtest.Must(t, err)
	return keys
}

// faultyBucket is a bucket in memory whose requests can fail.
type faultyBucket struct {
	*blob.Objects
	// intercept replaces each request if it is set. The method is "get", "put", "create" or "list".
	intercept atomic.Pointer[func(method, key string, request func() error) error]
}

var errOutage = errors.New("the bucket is down")

func newBucket(t *testing.T) *faultyBucket {
	t.Helper()
	objects, err := blob.OpenObjects(t.Context(), "mem://", nil)
	rxtest.Must(t, err)
	t.Cleanup(func() { rxtest.Must(t, objects.Close()) })
	return &faultyBucket{Objects: objects}
}

func (b *faultyBucket) on(f func(method, key string, request func() error) error) {
	b.intercept.Store(&f)
}

func (b *faultyBucket) heal() { b.intercept.Store(nil) }

func (b *faultyBucket) do(method, key string, request func() error) error {
	if f := b.intercept.Load(); f != nil {
		return (*f)(method, key, request)
	}
	return request()
}

func (b *faultyBucket) Get(ctx context.Context, key string) (data []byte, err error) {
	err = b.do("get", key, func() error {
		data, err = b.Objects.Get(ctx, key)
		return err
	})
	return data, err
}

func (b *faultyBucket) List(ctx context.Context, dir string) (list []blob.Object, err error) {
	err = b.do("list", dir, func() error {
		list, err = b.Objects.List(ctx, dir)
		return err
	})
	return list, err
}

func (b *faultyBucket) Put(ctx context.Context, key string, data []byte) error {
	return b.do("put", key, func() error { return b.Objects.Put(ctx, key, data) })
}

func (b *faultyBucket) Create(ctx context.Context, key string, data []byte) error {
	return b.do("create", key, func() error { return b.Objects.Create(ctx, key, data) })
}

func newBackup(t *testing.T) (*Backup, *faultyBucket) {
	t.Helper()
	key, _ := newKeyFiles(t)
	bucket := newBucket(t)
	return New(bucket, mustParseKeys(t, key)), bucket
}

func TestParseKeys(t *testing.T) {
	recoveryKey, backupKey := newKeyFiles(t)
	full := mustParseKeys(t, recoveryKey)
	limited := mustParseKeys(t, backupKey)
	if !full.CanRecover() || limited.CanRecover() {
		t.Errorf("CanRecover: recovery key %t, backup key %t", full.CanRecover(), limited.CanRecover())
	}
	if both := mustParseKeys(t, backupKey, recoveryKey); !both.CanRecover() || len(both.list) != 1 {
		t.Errorf("a pair of keys gives %d keys, CanRecover %t", len(both.list), both.CanRecover())
	}
	if !bytes.Equal(full.BackupKeys(), backupKey) {
		t.Error("the recovery key does not yield its backup key")
	}
	other, _ := newKeyFiles(t)
	if !limited.Proves(full.Proof()) || limited.Proves("") || limited.Proves(mustParseKeys(t, other).Proof()) {
		t.Error("Proves must accept the proof of its own key, and no other")
	}

	_, encoded, _ := strings.Cut(string(recoveryKey), ":")
	for text, want := range map[string]string{
		" \n":                              "contains no key",
		encoded:                            "key 1: not a key",
		backupLabel + ":" + encoded:        "key 1: not a key",
		string(recoveryKey[:50]):           "key 1: not a key",
		string(backupKey) + "x:" + encoded: "key 2: not a key",
	} {
		_, err := ParseKeys([]byte(text))
		mustFail(t, err, want)
		if strings.Contains(err.Error(), encoded[:12]) {
			t.Errorf("the error quotes the key: %v", err)
		}
	}
}

func TestKeyRotation(t *testing.T) {
	ctx := t.Context()
	bucket := newBucket(t)
	oldKey, _ := newKeyFiles(t)
	newKey, _ := newKeyFiles(t)
	before := New(bucket, mustParseKeys(t, oldKey))
	during := New(bucket, mustParseKeys(t, newKey, oldKey))
	after := New(bucket, mustParseKeys(t, newKey))
	rxtest.Must(t, before.PutSecret(ctx, "old", []byte("old")))
	rxtest.Must(t, during.PutSecret(ctx, "new", []byte("new")))
	for _, c := range []struct {
		backup   *Backup
		name     string
		readable bool
	}{
		{during, "old", true}, {during, "new", true}, {after, "new", true}, {after, "old", false}, {before, "new", false},
	} {
		data, err := c.backup.GetSecret(ctx, c.name)
		if !c.readable {
			mustFail(t, err, "encrypted with another key")
			if damageOf(err) != nil {
				t.Errorf("a missing key counts as damage: %v", err)
			}
		} else if err != nil || string(data) != c.name {
			t.Errorf("%s: got %q, error %v", c.name, data, err)
		}
	}
	if !during.Keys().Proves(before.Keys().Proof()) {
		t.Error("the old key's proof is rejected during the rotation")
	}
}

func TestBackupKeyCannotReadSecrets(t *testing.T) {
	ctx := t.Context()
	bucket := newBucket(t)
	recoveryKey, backupKey := newKeyFiles(t)
	server := New(bucket, mustParseKeys(t, backupKey))
	secret := []byte("the private key of the CA")
	rxtest.Must(t, server.PutSecret(ctx, "ca", secret))
	if _, err := server.GetSecret(ctx, "ca"); !errors.Is(err, ErrNeedRecoveryKey) {
		t.Errorf("GetSecret with the backup key: %v", err)
	}
	if inner, err := server.Get(ctx, "ca"); err != nil || bytes.Contains(inner, secret) {
		t.Errorf("Get with the backup key: %q, error %v", inner, err)
	}
	if got, err := New(bucket, mustParseKeys(t, recoveryKey)).GetSecret(ctx, "ca"); !bytes.Equal(got, secret) {
		t.Errorf("GetSecret with the recovery key: %q, error %v", got, err)
	}
}

func TestEveryDamageIsDetected(t *testing.T) {
	ctx := t.Context()
	b, bucket := newBackup(t)
	rxtest.Must(t, b.Put(ctx, "a", []byte("some contents")))
	object, err := bucket.Get(ctx, "a")
	rxtest.Must(t, err)
	read := func(name string, object []byte) error {
		rxtest.Must(t, bucket.Put(ctx, name, object))
		_, err := b.Get(ctx, name)
		return err
	}
	named := func(err error, name string) bool { return damageOf(err) != nil && damageOf(err).Name == name }
	for i := range object {
		if err := read("a", object[:i]); !named(err, "a") {
			t.Errorf("truncated to %d bytes: %v", i, err)
		}
		altered := slices.Clone(object)
		altered[i] ^= 1 << (i % 8)
		if err := read("a", altered); !named(err, "a") {
			t.Errorf("byte %d flipped: %v", i, err)
		}
		// An attacker can repair the checksum.
		if body := altered[:len(altered)-4]; i < len(body) && read("a", datadir.Seal(body)) == nil {
			t.Errorf("byte %d flipped, with a valid checksum: no error", i)
		}
	}
	if err := read("b", object); !named(err, "b") {
		t.Errorf("moved to another name: %v", err)
	}
	rxtest.Must(t, read("a", object))
}

func TestUploadResumes(t *testing.T) {
	ctx := t.Context()
	b, bucket := newBackup(t)
	data := make([]byte, 2*partSize+100)
	for i := 0; i < len(data); i += 4096 {
		data[i] = byte(rand.Uint32())
	}
	var sent []string
	bucket.on(func(method, key string, request func() error) error {
		if method != "put" {
			return request()
		}
		if sent = append(sent, key); len(sent) == 2 {
			return errOutage
		}
		return request()
	})
	if _, err := b.Upload(ctx, "up", bytes.NewReader(data)); !errors.Is(err, errOutage) {
		t.Fatalf("first attempt: %v", err)
	}
	parts, err := b.Upload(ctx, "up", bytes.NewReader(data))
	rxtest.Must(t, err)
	if want := []string{"up/000000", "up/000001", "up/000001", "up/000002"}; !slices.Equal(sent, want) {
		t.Errorf("sent %v, want %v", sent, want)
	}
	var got bytes.Buffer
	if err := b.Download(ctx, parts, &got); err != nil || !bytes.Equal(got.Bytes(), data) {
		t.Errorf("downloaded %d of %d bytes, error %v", got.Len(), len(data), err)
	}

	rxtest.Must(t, b.Put(ctx, "up/000002", []byte("from another upload")))
	mustFail(t, b.Download(ctx, parts, io.Discard), "do not match their checksum")
	rxtest.Must(t, bucket.Delete(ctx, "up/000000"))
	mustFail(t, b.Download(ctx, parts, io.Discard), "up/000000 is missing")
}

func TestPrecedes(t *testing.T) {
	b, _ := newBackup(t)
	for i, id := range []string{"east", "west", "north"} {
		rxtest.Must(t, b.claim(t.Context(), &Epoch{Number: uint64(i + 1), Cluster: id}))
	}
	for _, c := range []struct {
		earlier, current string
		epoch            uint64
		want             bool
	}{
		{"east", "north", 3, true},
		{"north", "west", 2, false},
		{"foreign", "north", 3, false},
		{"east", "foreign", 3, false},
		{"east", "foreign", 0, false},
	} {
		got, err := b.Precedes(t.Context(), c.earlier, &cluster.ClusterMeta{ClusterID: c.current, Epoch: c.epoch})
		if got != c.want || err != nil {
			t.Errorf("%+v: got %t, %v", c, got, err)
		}
	}
}
