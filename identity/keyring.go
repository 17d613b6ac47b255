// Package identity manages a region's keyring, which signs workload identities and encrypts variables.
//
// The keys are part of the replicated state, so they reach every server and every snapshot. Their private parts are
// encrypted with a key-encryption key (KEK), which is not. DESIGN.md explains the decisions.
package identity

import (
	"cmp"
	"context"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
)

// DefaultRotation is the default for Config.Rotation. It matches Nomad.
const DefaultRotation = 720 * time.Hour

const rsaBits = 2048

// Store is the part of the replicated store that a Keyring uses.
type Store interface {
	Apply(ctx context.Context, cmd cluster.Command) (cluster.Result, error)
	State() *cluster.State
	IsLeader() bool
}

// Config configures a Keyring. Store, Region and Logger are required.
type Config struct {
	Store  Store
	Region string
	Logger *slog.Logger

	// KEKs holds the keys that may decrypt root keys. The first one also encrypts them. Without any, the Keyring
	// returns errors that explain how to configure one.
	KEKs []KEK
	// Issuer is the iss claim of tokens, or "" for none.
	Issuer string
	// Rotation is how long a key stays active. Its successor is published after half that time.
	Rotation time.Duration
}

// A Keyring signs tokens and encrypts variables with the keys in a Store. It is safe for concurrent use.
type Keyring struct {
	cfg      Config
	creating chan struct{} // held while the first key is generated; capacity 1

	mu     sync.Mutex
	opened map[string]*secrets // by key ID
}

// secrets holds the decrypted parts of a root key.
type secrets struct {
	plain   []byte // the AES key, followed by the RSA key in PKCS #1
	signer  *rsa.PrivateKey
	encrypt cipher.AEAD
}

// New returns a Keyring. It does no background work until Run is called.
func New(cfg Config) *Keyring {
	cfg.Rotation = cmp.Or(cfg.Rotation, DefaultRotation)
	return &Keyring{cfg: cfg, creating: make(chan struct{}, 1), opened: map[string]*secrets{}}
}

// Issuer returns the iss claim of the region's tokens, or "" if they have none.
func (k *Keyring) Issuer() string { return k.cfg.Issuer }

func (k *Keyring) snapshot() *cluster.Snapshot { return k.cfg.Store.State().Snapshot() }

var errNoKEK = cluster.Errorf(cluster.CodeUnavailable,
	"this server has no key-encryption key, which variables and workload identities need: "+
		"create one with `rxvision keyring create-key`, and pass the same file to every server with --keyring-key-file")

// Rotate adds a key and returns it. The key becomes active at the given time, or at once if that time is zero.
func (k *Keyring) Rotate(ctx context.Context, at time.Time) (*cluster.RootKey, error) {
	key := &cluster.RootKey{PublishTime: int64(cluster.TimeOf(at))}
	if err := k.add(ctx, &cluster.AddRootKey{Key: key}); err != nil {
		return nil, err
	}
	if stored := k.snapshot().RootKey(nil, key.KeyID); stored != nil {
		return stored, nil
	}
	return nil, cluster.Errorf(cluster.CodeConflict, "another rotation replaced root key %s", key.KeyID)
}

// add generates the material of cmd.Key and applies the command.
func (k *Keyring) add(ctx context.Context, cmd *cluster.AddRootKey) error {
	if len(k.cfg.KEKs) == 0 {
		return errNoKEK
	}
	if err := k.snapshot().Supports(cmd); err != nil { // checked first, because generating a key is slow
		return err
	}
	signer, err := rsa.GenerateKey(rand.Reader, rsaBits)
	if err != nil {
		return err
	}
	key := cmd.Key
	key.KeyID = uuid.NewString()
	key.PublicKey = x509.MarshalPKCS1PublicKey(&signer.PublicKey)
	key.Wrapped, key.WrappedBy = k.wrap(key.KeyID, append(randomKey(), x509.MarshalPKCS1PrivateKey(signer)...))
	_, err = k.cfg.Store.Apply(ctx, cmd)
	return err
}

func (k *Keyring) wrap(keyID string, plain []byte) (wrapped []byte, by string) {
	kek := k.cfg.KEKs[0]
	return kek.aead.Seal(nil, nil, plain, []byte(keyID)), kek.fingerprint
}

// active returns the active key. In a new region, it creates that key.
func (k *Keyring) active(ctx context.Context) (*cluster.RootKey, error) {
	if key := k.snapshot().RootKeyIn(cluster.RootKeyActive); key != nil {
		return key, nil
	}
	select {
	case k.creating <- struct{}{}:
		defer func() { <-k.creating }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if k.snapshot().RootKeyIn(cluster.RootKeyActive) == nil {
		if err := k.add(ctx, &cluster.AddRootKey{Key: new(cluster.RootKey), First: true}); err != nil {
			return nil, err
		}
	}
	if key := k.snapshot().RootKeyIn(cluster.RootKeyActive); key != nil {
		return key, nil
	}
	return nil, cluster.Errorf(cluster.CodeUnavailable, "the keyring is not ready: retry")
}

// unwrap decrypts a root key.
func unwrap(keks []KEK, key *cluster.RootKey) ([]byte, error) {
	i := slices.IndexFunc(keks, func(kek KEK) bool { return kek.fingerprint == key.WrappedBy })
	if i < 0 {
		return nil, cluster.Errorf(cluster.CodeUnavailable,
			"root key %s is encrypted with the key-encryption key %s, but this server has %v: "+
				"add the missing key to the file in --keyring-key-file and restart the server", key.KeyID, key.WrappedBy, keks)
	}
	plain, err := keks[i].aead.Open(nil, nil, key.Wrapped, []byte(key.KeyID))
	if err != nil || len(plain) < keySize {
		return nil, fmt.Errorf("root key %s is corrupt: restore a snapshot, or rotate the keyring", key.KeyID)
	}
	return plain, nil
}

// open returns the secrets of a root key.
func (k *Keyring) open(key *cluster.RootKey) (*secrets, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if s := k.opened[key.KeyID]; s != nil {
		return s, nil
	}
	plain, err := unwrap(k.cfg.KEKs, key)
	if err != nil {
		return nil, err
	}
	s := &secrets{plain: plain}
	if s.encrypt, err = newAEAD(plain[:keySize]); err != nil {
		return nil, err
	}
	if s.signer, err = x509.ParsePKCS1PrivateKey(plain[keySize:]); err != nil {
		return nil, fmt.Errorf("root key %s: %w", key.KeyID, err)
	}
	snap := k.snapshot()
	maps.DeleteFunc(k.opened, func(id string, _ *secrets) bool { return snap.RootKey(nil, id) == nil })
	k.opened[key.KeyID] = s
	return s, nil
}

// openActive returns the ID and the secrets of the active key.
func (k *Keyring) openActive(ctx context.Context) (keyID string, s *secrets, err error) {
	key, err := k.active(ctx)
	if err != nil {
		return "", nil, err
	}
	s, err = k.open(key)
	return key.KeyID, s, err
}

// location binds a variable's data to its path, so that the data cannot be moved to a path with other readers.
func location(v *cluster.Variable) []byte { return []byte(v.Namespace + "\x00" + v.Path) }

// Encrypt sets the KeyID and Data of a variable whose Namespace and Path are already set.
func (k *Keyring) Encrypt(ctx context.Context, v *cluster.Variable, items map[string]string) error {
	keyID, s, err := k.openActive(ctx)
	if err != nil {
		return err
	}
	plain, err := json.Marshal(items)
	if err != nil {
		return err
	}
	v.KeyID = keyID
	v.Data = s.encrypt.Seal(nil, nil, plain, location(v))
	return nil
}

// Decrypt returns the items of a variable from snap.
func (k *Keyring) Decrypt(snap *cluster.Snapshot, v *cluster.Variable) (items map[string]string, err error) {
	key := snap.RootKey(nil, v.KeyID)
	if key == nil {
		return nil, fmt.Errorf("cannot decrypt variable %q: root key %s is not in the keyring", v.Path, v.KeyID)
	}
	s, err := k.open(key)
	if err != nil {
		return nil, fmt.Errorf("cannot decrypt variable %q: %w", v.Path, err)
	}
	plain, err := s.encrypt.Open(nil, nil, v.Data, location(v))
	if err != nil || json.Unmarshal(plain, &items) != nil {
		return nil, fmt.Errorf("variable %q is corrupt: write it again", v.Path)
	}
	return items, nil
}

// CheckRestore returns an error if the KEKs cannot decrypt all variables in a snapshot that is about to be restored.
func CheckRestore(keks []KEK, snap *cluster.Snapshot) error {
	for _, key := range snap.RootKeys(nil) {
		if _, err := unwrap(keks, key); err != nil && len(snap.VariablesEncryptedBy(key.KeyID, 1)) > 0 {
			return cluster.Errorf(cluster.CodeInvalid, "the snapshot was not restored, because its variables cannot be "+
				"decrypted: %v; if that key is lost, start the servers with --keyring-allow-lost-keys", err)
		}
	}
	return nil
}

// Adopt replaces the active and the prepublished key if this server cannot decrypt them. Call it after restoring a
// snapshot of another region. Tokens that the old keys signed remain valid.
func (k *Keyring) Adopt(ctx context.Context) error {
	foreign := slices.ContainsFunc(k.snapshot().RootKeys(nil), func(key *cluster.RootKey) bool {
		_, err := unwrap(k.cfg.KEKs, key)
		return err != nil && key.State != cluster.RootKeyInactive
	})
	if !foreign || len(k.cfg.KEKs) == 0 {
		return nil
	}
	k.cfg.Logger.Warn("the restored keyring needs another key-encryption key; rotating to a new root key")
	_, err := k.Rotate(ctx, time.Time{})
	return err
}
