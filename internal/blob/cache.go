package blob

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/lru"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

const (
	partialSuffix = ".partial"
	partialMode   = 0o600
	cacheMode     = 0o700 // models are private; workers see their own files through bind mounts
	lockName      = "lock"
)

// Fetch opens blob d at a byte offset, from a source of the caller's choice. Reads must fail once ctx is done. The
// cache closes the reader and runs only one Fetch per digest at a time.
type Fetch func(ctx context.Context, d Digest, offset int64) (io.ReadCloser, error)

// Cache is a directory of verified blobs. Each blob is a read-only file named after its hex digest. An unfinished
// download is kept as "<hex>.partial", and the next Get resumes it, even after a restart.
//
// The total size never exceeds the limit. A download first reserves its full size, evicting the least recently used
// unpinned files as needed. Get updates a file's modification time, so the LRU order can be rebuilt after a restart.
//
// A file counts as verified only if this process has hashed it and its inode, size and modification time are
// unchanged. After a restart, a machine crash or an external modification, the next Get hashes the file again.
type Cache struct {
	dir   string
	limit int64
	log   *slog.Logger
	lock  *os.File

	hits, downloads, evictions prometheus.Counter

	mu      sync.Mutex
	entries lru.Cache[Digest, *entry] // all of weight zero: reserve does the evicting, since it must skip pinned files
	used    int64                     // total size of all entries, in bytes
}

// entry tracks a blob that has been requested or is at least partly on disk. Cache.mu guards everything except the
// verified field.
type entry struct {
	digest  Digest
	pins    int      // number of callers that are fetching or using the file; nonzero prevents eviction
	bytes   int64    // bytes on disk or reserved for a download
	attempt *attempt // attempt in progress; nil if none

	verified fs.FileInfo // file metadata at verification, or nil; owned by the goroutine running the attempt
}

// attempt is a single try at verifying or downloading a file. Concurrent Gets share it.
type attempt struct {
	done     chan struct{} // closed once the err and canceled fields are set
	err      error
	canceled bool // the caller running the attempt gave up, so a waiter must take over
}

// OpenCache opens the cache in dir and evicts files until it fits in limit bytes. The directory is created if
// necessary and must be used only for the cache. If another process has it open, OpenCache returns ErrLocked. Metrics
// are registered with reg unless it is nil.
func OpenCache(dir string, limit int64, log *slog.Logger, reg prometheus.Registerer) (*Cache, error) {
	if limit <= 0 {
		return nil, fmt.Errorf("blob cache %s: invalid limit of %d bytes: must be positive", dir, limit)
	}
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, fmt.Errorf("blob cache: %w", err)
	}
	c := &Cache{dir: dir, limit: limit, log: log, entries: lru.New[Digest, *entry](0)}
	if err := c.open(reg); err != nil {
		return nil, errors.Join(fmt.Errorf("blob cache %s: %w", dir, wrapNoSpace(err)), c.Close())
	}
	return c, nil
}

func (c *Cache) open(reg prometheus.Registerer) error {
	err := os.MkdirAll(c.dir, cacheMode)
	if err == nil {
		err = os.Chmod(c.dir, cacheMode) // earlier versions made it world-readable
	}
	if err != nil {
		return err
	}
	if c.lock, err = os.OpenFile(filepath.Join(c.dir, lockName), os.O_RDWR|os.O_CREATE, 0o600); err != nil {
		return err
	}
	if err := flock(c.lock, unix.LOCK_EX|unix.LOCK_NB); err != nil {
		if errors.Is(err, unix.EWOULDBLOCK) {
			return fmt.Errorf("%w by another process: stop it or choose another directory", ErrLocked)
		}
		return fmt.Errorf("lock: %w", err)
	}
	if err := c.register(reg); err != nil {
		return err
	}
	if err := c.scan(); err != nil {
		return err
	}
	return c.reserve(nil, 0)
}

// Close releases the lock on the directory. Call it after the last Get has returned. Cached files remain on disk.
func (c *Cache) Close() error {
	if c.lock == nil {
		return nil
	}
	return c.lock.Close()
}

// Get returns the path of a read-only file containing blob d, fetching it if necessary. The size is the blob's
// expected length in bytes. The file is pinned until release is called. Extra calls to release do nothing.
//
// Concurrent Gets for one digest share a single download and its error. If the downloading caller is canceled, a
// waiting caller continues with its own fetch function. The next Get resumes an interrupted download.
//
// Besides errors from fetch, Get can return:
//   - ErrDigest, with the expected and actual digests;
//   - ErrTooLarge if size exceeds the cache's limit;
//   - ErrCacheFull if pinned files leave too little capacity;
//   - ErrNoSpace if the disk is full;
//   - io.ErrUnexpectedEOF if the reader returns too few bytes.
func (c *Cache) Get(ctx context.Context, d Digest, size int64, fetch Fetch) (path string, release func(), err error) {
	switch {
	case d == Digest{}:
		return "", nil, errors.New("get blob: no digest given")
	case size < 0:
		return "", nil, fmt.Errorf("get blob %s: size %d is negative", d, size)
	}
	e := c.pin(d)
	if err := c.ensure(ctx, e, size, fetch); err != nil {
		c.unpin(e)
		return "", nil, fmt.Errorf("get blob %s: %w", d, wrapNoSpace(err))
	}
	return c.path(d), sync.OnceFunc(func() { c.unpin(e) }), nil
}

// Pin protects blobs from eviction until release is called, whether or not they are in the cache yet. It reads no file,
// and skips invalid digests.
func (c *Cache) Pin(digests []string) (release func()) {
	var pinned []*entry
	for _, text := range digests {
		if d, err := ParseDigest(text); err == nil {
			pinned = append(pinned, c.pin(d))
		}
	}
	return sync.OnceFunc(func() {
		for _, e := range pinned {
			c.unpin(e)
		}
	})
}

// Present returns how many bytes of blob d are on disk. They may not be verified yet.
func (c *Cache) Present(d Digest) int64 {
	for _, path := range []string{c.path(d) + partialSuffix, c.path(d)} {
		if info, err := os.Lstat(path); err == nil {
			return info.Size()
		}
	}
	return 0
}

// Limit returns the capacity of the cache in bytes.
func (c *Cache) Limit() int64 { return c.limit }

// ensure blocks until e's file is verified, either by this call or by a concurrent Get.
func (c *Cache) ensure(ctx context.Context, e *entry, size int64, fetch Fetch) error {
	for {
		c.mu.Lock()
		w := e.attempt
		if w == nil {
			w = &attempt{done: make(chan struct{})}
			e.attempt = w
			c.mu.Unlock()
			err := c.load(ctx, e, size, fetch)
			c.mu.Lock()
			w.err, w.canceled, e.attempt = err, err != nil && ctx.Err() != nil, nil
			c.mu.Unlock()
			close(w.done)
			return err
		}
		c.mu.Unlock()
		select {
		case <-w.done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if !w.canceled {
			return w.err
		}
	}
}

// load verifies or downloads e's file. Only one call per entry runs at a time.
func (c *Cache) load(ctx context.Context, e *entry, size int64, fetch Fetch) error {
	cached, err := c.check(ctx, e)
	if err != nil {
		return err
	}
	if cached {
		c.hits.Inc()
	} else {
		c.downloads.Inc()
		if err := c.reserve(e, size); err != nil {
			return err
		}
		err := c.makeRoom(e.digest, size)
		if err == nil {
			err = c.download(ctx, e.digest, size, fetch)
		}
		c.refreshSize(e)
		if err != nil {
			return err
		}
	}
	return c.touch(e)
}

// check reports whether e's file exists and matches its digest. It removes a corrupt file.
func (c *Cache) check(ctx context.Context, e *entry) (bool, error) {
	path := c.path(e.digest)
	info, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		e.verified = nil
		c.refreshSize(e)
		return false, nil
	}
	if err != nil {
		return false, err
	}
	sameFile := e.verified != nil && os.SameFile(e.verified, info)
	if sameFile && e.verified.Size() == info.Size() && e.verified.ModTime().Equal(info.ModTime()) {
		return true, nil
	}
	e.verified = nil
	got, err := hashFile(ctx, path)
	if err != nil {
		return false, err
	}
	if got == e.digest {
		return true, nil
	}
	c.log.Warn("removing corrupt blob from the cache", "digest", e.digest.String(), "found", got.String())
	err = os.Remove(path)
	c.refreshSize(e)
	return false, err
}

// touch marks e's file as verified and most recently used.
func (c *Cache) touch(e *entry) error {
	path := c.path(e.digest)
	now := time.Now()
	if err := errors.Join(os.Chmod(path, blobMode), os.Chtimes(path, now, now)); err != nil {
		return err
	}
	info, err := os.Lstat(path)
	if err != nil {
		return err
	}
	e.verified = info
	c.mu.Lock()
	c.entries.Touch(e.digest)
	c.mu.Unlock()
	return nil
}

// download completes d's partial file, verifies it and renames it to its final name. After a resumable error, it
// keeps the partial file.
func (c *Cache) download(ctx context.Context, d Digest, size int64, fetch Fetch) error {
	partial := c.path(d) + partialSuffix
	f, err := os.OpenFile(partial, os.O_RDWR|os.O_CREATE, partialMode)
	if err != nil {
		return err
	}
	got, err := c.fill(ctx, f, d, size, fetch)
	err = errors.Join(err, f.Close())
	switch {
	case errors.Is(err, errExcess): // either the source or the existing partial file is too long
		err = fmt.Errorf("%w: want %s of %d bytes, got more; deleted", ErrDigest, d, size)
	case errors.Is(wrapNoSpace(err), ErrNoSpace): // remove the partial file to free the space
	case err != nil:
		return err
	case got != d:
		err = fmt.Errorf("%w: want %s, got %s from %d bytes; deleted", ErrDigest, d, got, size)
	default:
		return os.Rename(partial, c.path(d))
	}
	return errors.Join(err, os.Remove(partial))
}

// fill fetches the missing bytes, appends them to f and returns the digest of the whole file.
func (c *Cache) fill(ctx context.Context, f *os.File, d Digest, size int64, fetch Fetch) (got Digest, err error) {
	hash := sha256.New()
	have, err := copyBytes(ctx, hash, f, size)
	if err != nil {
		return got, err
	}
	if have < size {
		if have > 0 {
			c.log.Info("resuming download of blob", "digest", d.String(), "offset", have, "size", size)
		}
		body, err := fetch(ctx, d, have)
		if err != nil {
			return got, fmt.Errorf("fetch at %d: %w", have, err)
		}
		defer body.Close()
		n, err := copyBytes(ctx, io.MultiWriter(f, hash), body, size-have)
		if err == nil && have+n < size {
			err = io.ErrUnexpectedEOF
		}
		if err != nil {
			return got, fmt.Errorf("fetch from offset %d stopped at %d of %d bytes: %w", have, have+n, size, err)
		}
	}
	hash.Sum(got.sum[:0])
	return got, nil
}

func hashFile(ctx context.Context, path string) (d Digest, err error) {
	f, err := os.Open(path)
	if err != nil {
		return d, err
	}
	defer f.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, contextReader{ctx, f}); err != nil {
		return d, err
	}
	hash.Sum(d.sum[:0])
	return d, nil
}

func (c *Cache) path(d Digest) string { return filepath.Join(c.dir, d.Hex()) }

// pin returns d's entry, creating it if necessary, and protects it from eviction until unpin is called.
func (c *Cache) pin(d Digest) *entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entries.Peek(d)
	if e == nil {
		e = c.add(d)
	}
	e.pins++
	return e
}

func (c *Cache) unpin(e *entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries.Touch(e.digest)
	if e.pins--; e.pins == 0 && e.bytes == 0 && e.verified == nil {
		c.drop(e)
	}
}

// add creates an empty entry at the front of the LRU list. The caller must hold c.mu.
func (c *Cache) add(d Digest) *entry {
	e := &entry{digest: d}
	c.entries.Put(d, e, 0)
	return e
}

// setSize sets e's size and updates the total. The caller must hold c.mu.
func (c *Cache) setSize(e *entry, bytes int64) {
	c.used += bytes - e.bytes
	e.bytes = bytes
}

// drop removes e from the index. The caller must hold c.mu.
func (c *Cache) drop(e *entry) {
	c.setSize(e, 0)
	c.entries.Remove(e.digest)
}

// reserve sets e's size, first evicting other entries until the new total fits. If e is nil, it only evicts.
func (c *Cache) reserve(e *entry, size int64) error {
	if size > c.limit {
		return fmt.Errorf("%w: %d bytes, but the cache limit is %d; raise the limit", ErrTooLarge, size, c.limit)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	held := int64(0)
	for _, other := range c.entries.All() {
		if other != e && other.pins > 0 {
			held += other.bytes
		}
	}
	if size > c.limit-held {
		return fmt.Errorf("%w: need %d bytes, but %d of %d are in use; stop a task or raise the limit",
			ErrCacheFull, size, held, c.limit)
	}
	need := size
	if e != nil {
		need -= e.bytes
	}
	for _, victim := range c.entries.All() {
		if c.used+need <= c.limit {
			break
		}
		if victim.pins > 0 {
			continue
		}
		if err := c.evict(victim); err != nil {
			return err
		}
	}
	if e != nil {
		c.setSize(e, size)
	}
	return nil
}

// Shrink frees the given number of bytes by evicting unpinned files, least recently used first. It stops early if
// only pinned files remain.
func (c *Cache) Shrink(bytes int64) (freed int64, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, victim := range c.entries.All() {
		if freed >= bytes {
			break
		}
		if victim.pins > 0 {
			continue
		}
		size := victim.bytes
		if err := c.evict(victim); err != nil {
			return freed, err
		}
		freed += size
	}
	return freed, nil
}

// evict removes an unpinned entry and its files. The caller must hold c.mu.
func (c *Cache) evict(e *entry) error {
	for _, path := range []string{c.path(e.digest), c.path(e.digest) + partialSuffix} {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("evict: %w", err)
		}
	}
	c.log.Debug("evicted blob", "digest", e.digest.String(), "bytes", e.bytes)
	c.evictions.Inc()
	c.drop(e)
	return nil
}

// refreshSize sets e's size to its actual disk usage. It also removes an empty partial file.
func (c *Cache) refreshSize(e *entry) {
	var bytes int64
	complete := c.path(e.digest)
	partial := c.path(e.digest) + partialSuffix
	if info, err := os.Lstat(complete); err == nil {
		bytes += info.Size()
	}
	if info, err := os.Lstat(partial); err == nil {
		bytes += info.Size()
		if info.Size() == 0 {
			_ = os.Remove(partial)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setSize(e, bytes)
}

// scan builds the index from the directory's contents. It runs before the cache is shared, so it needs no lock.
func (c *Cache) scan() error {
	files, err := os.ReadDir(c.dir)
	if err != nil {
		return err
	}
	var all []Info
	for _, file := range files {
		d, ok := fromHex(strings.TrimSuffix(file.Name(), partialSuffix))
		if !ok || !file.Type().IsRegular() {
			if file.Name() != lockName && filepath.Ext(file.Name()) != indexSuffix {
				c.log.Warn("ignoring unknown file in the blob cache", "path", filepath.Join(c.dir, file.Name()))
			}
			continue
		}
		info, err := file.Info()
		if err != nil {
			return err
		}
		all = append(all, Info{d, info.Size(), info.ModTime()})
	}
	slices.SortFunc(all, func(a, b Info) int {
		return cmp.Or(a.ModTime.Compare(b.ModTime), cmp.Compare(a.Digest.Hex(), b.Digest.Hex()))
	})
	for _, info := range all {
		e := c.entries.Peek(info.Digest)
		if e == nil {
			e = c.add(info.Digest)
		}
		c.setSize(e, e.bytes+info.Size)
		c.entries.Touch(e.digest)
	}
	return nil
}

// register creates the cache's metrics and registers them unless reg is nil.
func (c *Cache) register(reg prometheus.Registerer) error {
	locked := func(value func() int64) func() float64 {
		return func() float64 {
			c.mu.Lock()
			defer c.mu.Unlock()
			return float64(value())
		}
	}
	c.hits = metric.BlobCacheHits.New()
	c.downloads = metric.BlobCacheDownloads.New()
	c.evictions = metric.BlobCacheEvictions.New()
	if reg == nil {
		return nil
	}
	for _, m := range []prometheus.Collector{
		c.hits, c.downloads, c.evictions,
		metric.BlobCacheBytes.Func(locked(func() int64 { return c.used })),
		metric.BlobCacheLimitBytes.Func(locked(func() int64 { return c.limit })),
	} {
		if err := reg.Register(m); err != nil {
			return fmt.Errorf("register metrics: %w", err)
		}
	}
	return nil
}
