package recovery

import (
	"bytes"
	"context"
	"crypto/hpke"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/raftstore/datadir"
)

// Bucket is the part of blob.Objects that this package uses. A read must see every write that has completed.
type Bucket interface {
	Get(ctx context.Context, key string) ([]byte, error)
	Put(ctx context.Context, key string, data []byte) error
	Create(ctx context.Context, key string, data []byte) error
	Delete(ctx context.Context, key string) error
	List(ctx context.Context, dir string) ([]blob.Object, error)
}

// An object consists of objectMagic, the ID of its key, the compressed and encrypted contents, and a CRC-32C of all
// that. The checksum tells a damaged object from a wrong key. The object's name is authenticated too, so an object
// cannot stand in for another.
const (
	objectMagic = "RXB1"
	// maxObject limits the uncompressed size of an object, in bytes.
	maxObject = 32 << 20
	// partSize is the uncompressed size of the parts of a large upload, in bytes.
	partSize = 8 << 20
	// A request to the bucket may take requestTimeout, plus the time to transfer its data at minRate bytes per second.
	requestTimeout = 10 * time.Second
	minRate        = 128 << 10
)

var (
	compressor = sync.OnceValue(func() *zstd.Encoder {
		e, _ := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(2), zstd.WithEncoderCRC(false)) // the options are valid
		return e
	})
	decompressor = sync.OnceValue(func() *zstd.Decoder {
		d, _ := zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxObject)) // the options are valid
		return d
	})
)

// ErrOtherKey means that none of the keys opens an object.
var ErrOtherKey = errors.New("encrypted with another key")

// DamageError reports that an object in the bucket is missing, truncated or altered.
type DamageError struct {
	Name   string // the object's key in the bucket
	Reason string // completes the sentence that starts with the name, such as "is missing"
}

// Error implements error.
func (e *DamageError) Error() string { return fmt.Sprintf("backup object %s %s", e.Name, e.Reason) }

func damageOf(err error) *DamageError {
	damage, _ := errors.AsType[*DamageError](err)
	return damage
}

// Backup reads and writes the encrypted objects in a bucket. It is safe for concurrent use.
type Backup struct {
	bucket Bucket
	keys   *Keys
	stored atomic.Uint64 // bytes written

	failures *prometheus.CounterVec // of requests, by cause
}

// New returns the backup in a bucket.
func New(bucket Bucket, keys *Keys) *Backup {
	failures := metric.BucketFailures.Vec()
	for _, cause := range []blob.Cause{blob.CauseFull, blob.CauseDenied, blob.CauseUnreachable, blob.CauseOther} {
		failures.WithLabelValues(string(cause)) // a series that starts at 0 shows its first increase
	}
	return &Backup{bucket: timedBucket{bucket, failures}, keys: keys, failures: failures}
}

// Bucket returns the backup's bucket. Every request to it has a timeout.
func (b *Backup) Bucket() Bucket { return b.bucket }

// Keys returns the backup's keys.
func (b *Backup) Keys() *Keys { return b.keys }

func (b *Backup) seal(name string, plain []byte) []byte {
	k := b.keys.list[0]
	head := slices.Concat([]byte(objectMagic), k.id[:])
	return datadir.Seal(k.aead.Seal(head, nil, compressor().EncodeAll(plain, nil), []byte(name)))
}

func (b *Backup) unseal(name string, object []byte) ([]byte, *key, error) {
	body, err := datadir.Unseal(object)
	if err != nil || len(body) < len(objectMagic)+keyIDSize {
		return nil, nil, &DamageError{name, "is truncated or altered: its checksum does not match"}
	}
	body, ok := bytes.CutPrefix(body, []byte(objectMagic))
	if !ok {
		return nil, nil, fmt.Errorf("backup object %s has an unknown format; use a newer version of rxvision", name)
	}
	k := b.keys.find([keyIDSize]byte(body))
	if k == nil {
		return nil, nil, fmt.Errorf("backup object %s is %w (%x); add that key to the key file",
			name, ErrOtherKey, body[:keyIDSize])
	}
	compressed, err := k.aead.Open(nil, nil, body[keyIDSize:], []byte(name))
	if err != nil {
		return nil, nil, &DamageError{name, "is altered: it fails authentication"}
	}
	plain, err := decompressor().DecodeAll(compressed, nil)
	if err != nil {
		return nil, nil, &DamageError{name, fmt.Sprintf("cannot be decompressed: %v", err)}
	}
	return plain, k, nil
}

// write seals data, stores it with the given method of the bucket, and returns the number of bytes stored.
func (b *Backup) write(
	ctx context.Context, store func(context.Context, string, []byte) error, name string, data []byte,
) (int, error) {
	if len(data) > maxObject {
		return 0, fmt.Errorf("backup object %s has %d bytes, over the limit of %d", name, len(data), maxObject)
	}
	object := b.seal(name, data)
	if err := store(ctx, name, object); err != nil {
		return 0, err
	}
	b.stored.Add(uint64(len(object)))
	return len(object), nil
}

// Put compresses and encrypts up to 32 MiB of data, and stores it under name.
func (b *Backup) Put(ctx context.Context, name string, data []byte) error {
	_, err := b.write(ctx, b.bucket.Put, name, data)
	return err
}

// Create is like Put, but returns blob.ErrExists if the name is taken.
func (b *Backup) Create(ctx context.Context, name string, data []byte) error {
	_, err := b.write(ctx, b.bucket.Create, name, data)
	return err
}

// Get returns what Put stored. Its errors include blob.ErrNotFound and *DamageError.
func (b *Backup) Get(ctx context.Context, name string) ([]byte, error) {
	data, _, err := b.read(ctx, name)
	return data, err
}

func (b *Backup) read(ctx context.Context, name string) ([]byte, *key, error) {
	object, err := b.bucket.Get(ctx, name)
	if err != nil {
		return nil, nil, err
	}
	return b.unseal(name, object)
}

// PutSecret is like Put, but only the recovery key can read the data.
func (b *Backup) PutSecret(ctx context.Context, name string, data []byte) error {
	sealed, err := hpke.Seal(b.keys.list[0].public, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(name), data)
	if err != nil {
		return err
	}
	return b.Put(ctx, name, sealed)
}

// GetSecret returns what PutSecret stored. It fails like Get, or with ErrNeedRecoveryKey.
func (b *Backup) GetSecret(ctx context.Context, name string) ([]byte, error) {
	sealed, k, err := b.read(ctx, name)
	if err != nil {
		return nil, err
	}
	if k.private == nil {
		return nil, fmt.Errorf("backup object %s: %w", name, ErrNeedRecoveryKey)
	}
	data, err := hpke.Open(k.private, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(name), sealed)
	if err != nil {
		return nil, &DamageError{name, "was not encrypted for the recovery key"}
	}
	return data, nil
}

// PutJSON is like Put for a value that it encodes as JSON.
func (b *Backup) PutJSON(ctx context.Context, name string, v any) error {
	data, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return b.Put(ctx, name, data)
}

// GetJSON decodes what PutJSON stored into v. It fails like Get.
func (b *Backup) GetJSON(ctx context.Context, name string, v any) error {
	data, err := b.Get(ctx, name)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(data, v); err != nil {
		return &DamageError{name, fmt.Sprintf("cannot be decoded: %v", err)}
	}
	return nil
}

// Parts describes data that Upload has stored.
type Parts struct {
	Dir    string
	Count  int
	Size   int64  // bytes before compression
	SHA256 string // of the data, in hex
}

func partName(dir string, n int) string { return fmt.Sprintf("%s/%06d", dir, n) }

// Upload stores data of any size as numbered objects in dir. It skips the parts that already exist, so calling it
// again resumes a failed upload. The same directory must therefore never be used for different data.
func (b *Backup) Upload(ctx context.Context, dir string, r io.Reader) (Parts, error) {
	listed, err := b.bucket.List(ctx, dir)
	if err != nil {
		return Parts{}, err
	}
	exists := map[string]bool{}
	for _, o := range listed {
		exists[dir+"/"+o.Name] = true
	}
	parts := Parts{Dir: dir}
	sum := sha256.New()
	var part bytes.Buffer
	for ; ; parts.Count++ {
		part.Reset()
		n, err := part.ReadFrom(io.LimitReader(r, partSize))
		if err != nil {
			return Parts{}, err
		}
		if n == 0 {
			parts.SHA256 = hex.EncodeToString(sum.Sum(nil))
			return parts, nil
		}
		sum.Write(part.Bytes())
		parts.Size += n
		if name := partName(dir, parts.Count); !exists[name] {
			if err := b.Put(ctx, name, part.Bytes()); err != nil {
				return Parts{}, err
			}
		}
	}
}

// Download writes what Upload stored to w. If a part is missing or damaged, the error is a *DamageError.
func (b *Backup) Download(ctx context.Context, parts Parts, w io.Writer) error {
	sum := sha256.New()
	for n := range parts.Count {
		name := partName(parts.Dir, n)
		data, err := b.Get(ctx, name)
		if errors.Is(err, blob.ErrNotFound) {
			return &DamageError{name, "is missing"}
		}
		if err != nil {
			return err
		}
		sum.Write(data)
		if _, err := w.Write(data); err != nil {
			return err
		}
	}
	if hex.EncodeToString(sum.Sum(nil)) != parts.SHA256 {
		return &DamageError{parts.Dir, "has parts that do not match their checksum"}
	}
	return nil
}

// DeleteDir deletes the objects in dir, but not those in its subdirectories.
func (b *Backup) DeleteDir(ctx context.Context, dir string) error {
	listed, err := b.bucket.List(ctx, dir)
	if err != nil {
		return err
	}
	for _, o := range listed {
		if o.Dir {
			continue
		}
		if err := b.bucket.Delete(ctx, dir+"/"+o.Name); err != nil {
			return err
		}
	}
	return nil
}

// timedBucket limits the duration of each request, so that a connection that hangs is replaced.
// It also counts the requests that fail.
type timedBucket struct {
	Bucket
	failures *prometheus.CounterVec
}

// count returns err, and counts it unless it is a regular answer or the caller has given up.
func (t timedBucket) count(err error) error {
	answered := err == nil || errors.Is(err, blob.ErrNotFound) || errors.Is(err, blob.ErrExists)
	if !answered && !errors.Is(err, context.Canceled) {
		t.failures.WithLabelValues(string(blob.CauseOf(err))).Inc()
	}
	return err
}

func withTimeout(ctx context.Context, bytes int) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, requestTimeout+time.Duration(bytes)*time.Second/minRate)
}

func (t timedBucket) Get(ctx context.Context, key string) ([]byte, error) {
	ctx, cancel := withTimeout(ctx, partSize)
	defer cancel()
	data, err := t.Bucket.Get(ctx, key)
	return data, t.count(err)
}

func (t timedBucket) Put(ctx context.Context, key string, data []byte) error {
	ctx, cancel := withTimeout(ctx, len(data))
	defer cancel()
	return t.count(t.Bucket.Put(ctx, key, data))
}

func (t timedBucket) Create(ctx context.Context, key string, data []byte) error {
	ctx, cancel := withTimeout(ctx, len(data))
	defer cancel()
	return t.count(t.Bucket.Create(ctx, key, data))
}

func (t timedBucket) Delete(ctx context.Context, key string) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	return t.count(t.Bucket.Delete(ctx, key))
}

func (t timedBucket) List(ctx context.Context, dir string) ([]blob.Object, error) {
	ctx, cancel := withTimeout(ctx, partSize)
	defer cancel()
	objects, err := t.Bucket.List(ctx, dir)
	return objects, t.count(err)
}
