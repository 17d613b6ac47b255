// Package dircache keeps directories that the tasks of one tenant share on a node: Python environments, data and
// downloads. No directory is ever shared between tenants.
//
// An entry is ROOT/TENANT/NAME, with its contents in files/ and a record of its size beside that. Only the agent's user
// can enter ROOT, so tasks reach an entry only through a mount.
package dircache

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	filesName  = "files"
	recordName = "record.json"
	trashName  = ".trash"
	// minEntryBytes limits the number of entries.
	minEntryBytes = 1 << 20
)

// ErrFull means that an entry does not fit, even without the entries that nothing uses.
var ErrFull = errors.New("does not fit on the node")

// A Cache holds entries up to a total size, of which one tenant may take three quarters. It is safe for concurrent use.
type Cache struct {
	root     string
	limit    int64
	boot     string
	log      *slog.Logger
	syncs    sync.WaitGroup
	emptying sync.Mutex

	mu      sync.Mutex
	entries map[string]*Entry // by path
}

// An Entry is one directory. It is not evicted between Cache.Use and Release.
type Entry struct {
	cache        *Cache
	tenant, name string
	lock         chan struct{}

	// Cache.mu guards the following fields.
	record
	ready  bool
	users  int
	resets int // calls of Reset
	used   time.Time
}

// A record is stored for each entry that is ready.
type record struct {
	Bytes int64
	Boot  string // the boot ID while the files may not have reached the disk, and then ""
}

// Open reads the entries below root. The limit is in bytes.
func Open(root string, limit int64, log *slog.Logger) (*Cache, error) {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return nil, err
	}
	c := &Cache{root: root, limit: limit, boot: string(boot), log: log, entries: map[string]*Entry{}}

	tenants, _ := os.ReadDir(root) // it is created with the first entry
	for _, tenant := range slices.DeleteFunc(tenants, func(e fs.DirEntry) bool { return e.Name() == trashName }) {
		names, _ := os.ReadDir(filepath.Join(root, tenant.Name()))
		for _, name := range names {
			e := c.entry(tenant.Name(), name.Name())
			text, _ := os.ReadFile(filepath.Join(e.path(), recordName))
			e.ready = json.Unmarshal(text, &e.record) == nil && (e.Boot == "" || e.Boot == c.boot)
			if info, err := name.Info(); err == nil {
				e.used = info.ModTime()
			}
			if !e.ready { // an agent ended while it filled the entry
				c.remove(e)
			}
		}
	}
	c.emptyTrash()
	return c, nil
}

// Close waits for the background work.
func (c *Cache) Close() { c.syncs.Wait() }

// entry returns an entry, and adds it if necessary. The caller must hold mu.
func (c *Cache) entry(tenant, name string) *Entry {
	e := &Entry{cache: c, tenant: tenant, name: name, lock: make(chan struct{}, 1)}
	if c.entries[e.path()] == nil {
		c.entries[e.path()] = e
	}
	return c.entries[e.path()]
}

// Use returns an entry, which may not be ready. Both arguments must be plain file names. Call Release afterward.
func (c *Cache) Use(tenant, name string) *Entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entry(tenant, name)
	e.users++
	return e
}

// UseNewest is like Use for the ready entry with a prefix that was used last. It returns nil if there is none.
func (c *Cache) UseNewest(tenant, prefix string) *Entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range slices.Backward(c.byAge()) {
		if e.ready && e.tenant == tenant && strings.HasPrefix(e.name, prefix) {
			e.users++
			return e
		}
	}
	return nil
}

// Names returns the names of the ready entries of all tenants, the last used first.
func (c *Cache) Names() (names []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range slices.Backward(c.byAge()) {
		if e.ready {
			names = append(names, e.name)
		}
	}
	return names
}

// byAge returns the entries, the last used last. The caller must hold mu.
func (c *Cache) byAge() (entries []*Entry) {
	for _, e := range c.entries {
		entries = append(entries, e)
	}
	slices.SortFunc(entries, func(a, b *Entry) int { return cmp.Or(a.used.Compare(b.used), cmp.Compare(a.name, b.name)) })
	return entries
}

// Shrink evicts unused entries until it has freed the given number of bytes, and returns how many it has freed.
func (c *Cache) Shrink(bytes int64) (freed int64) {
	defer c.emptyTrash()
	c.mu.Lock()
	defer c.mu.Unlock()
	for freed < bytes {
		victim := c.victim("")
		if victim == nil {
			break
		}
		freed += victim.Bytes
		c.remove(victim)
	}
	return freed
}

// usage returns the bytes of each tenant and of all. The caller must hold mu.
func (c *Cache) usage() (byTenant map[string]int64, total int64) {
	byTenant = map[string]int64{}
	for _, e := range c.entries {
		byTenant[e.tenant] += e.Bytes
		total += e.Bytes
	}
	return byTenant, total
}

// victim returns the oldest unused entry of a tenant, or nil. For "", it takes the largest tenant that has one. The
// caller must hold mu.
func (c *Cache) victim(tenant string) (found *Entry) {
	byTenant, _ := c.usage()
	for _, e := range c.byAge() {
		evictable := e.users == 0 && (tenant == "" || e.tenant == tenant)
		if evictable && (found == nil || byTenant[e.tenant] > byTenant[found.tenant]) {
			found = e
		}
	}
	return found
}

// remove moves an entry to the trash. The caller must hold mu, and call emptyTrash later.
func (c *Cache) remove(e *Entry) {
	delete(c.entries, e.path())
	c.discard(e.path())
}

func (c *Cache) discard(path string) {
	if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
		return
	}
	trash := filepath.Join(c.root, trashName)
	if err := errors.Join(os.MkdirAll(trash, 0o700), os.Rename(path, filepath.Join(trash, rand.Text()))); err != nil {
		c.log.Warn("cannot evict a cached directory", "error", err)
	}
}

func (c *Cache) emptyTrash() {
	if !c.emptying.TryLock() { // the next call removes what this one has added
		return
	}
	defer c.emptying.Unlock()
	trash := filepath.Join(c.root, trashName)
	entries, _ := os.ReadDir(trash) // it may not exist
	for _, e := range entries {
		if err := RemoveTree(filepath.Join(trash, e.Name())); err != nil && !errors.Is(err, fs.ErrNotExist) {
			c.log.Warn("cannot remove a cached directory", "error", err)
		}
	}
}

// RemoveTree removes a directory that a task has filled, even if parts of it are read-only.
func RemoveTree(path string) error {
	if os.Geteuid() != 0 { // the task has then run as this user, so its links lead nowhere else
		_ = filepath.WalkDir(path, func(name string, e fs.DirEntry, _ error) error {
			if e != nil && e.IsDir() {
				_ = os.Chmod(name, 0o700) // the removal reports what matters
			}
			return nil
		})
	}
	parent, err := taskfs.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	return errors.Join(parent.RemoveAll(filepath.Base(path)), parent.Close())
}

func (e *Entry) path() string { return filepath.Join(e.cache.root, e.tenant, e.name) }

// Name returns the name of the entry.
func (e *Entry) Name() string { return e.name }

// Dir returns the directory with the entry's contents. Tasks cannot replace it.
func (e *Entry) Dir() string { return filepath.Join(e.path(), filesName) }

// Note returns the path of a file that belongs to the entry, but that tasks do not see.
func (e *Entry) Note(name string) string { return filepath.Join(e.path(), name) }

// Release ends a use. The entry may be nil. One that has not become ready is removed with its last use.
func (e *Entry) Release() {
	if e == nil {
		return
	}
	c := e.cache
	defer c.emptyTrash()
	c.mu.Lock()
	defer c.mu.Unlock()
	e.users--
	e.used = time.Now()
	_ = os.Chtimes(e.path(), e.used, e.used) // it only orders the evictions of the next agent
	if e.users == 0 && !e.ready {
		c.remove(e)
	}
}

// Lock waits until no other user holds the entry's lock. If it has to wait, it calls waiting first.
func (e *Entry) Lock(ctx context.Context, waiting func()) (unlock func(), err error) {
	unlock = func() { <-e.lock }
	select {
	case e.lock <- struct{}{}:
		return unlock, nil
	default:
		waiting()
	}
	select {
	case e.lock <- struct{}{}:
		return unlock, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Ready reports whether Commit has followed the last Reset.
func (e *Entry) Ready() bool {
	e.cache.mu.Lock()
	defer e.cache.mu.Unlock()
	return e.ready
}

// Reset replaces the entry's Dir by an empty one with the given mode. The caller must hold the lock.
func (e *Entry) Reset(perm fs.FileMode) error {
	c := e.cache
	c.mu.Lock()
	e.ready = false
	e.resets++
	e.record = record{}
	c.discard(e.path())
	c.mu.Unlock()
	c.emptyTrash()
	if err := os.MkdirAll(e.Dir(), 0o700); err != nil {
		return err
	}
	return os.Chmod(e.Dir(), perm)
}

// Resize records the size of the entry, of which unwritten bytes are still to come. It evicts other entries to make
// room. If the error wraps ErrFull, the size is unchanged.
func (e *Entry) Resize(bytes, unwritten int64) error {
	c := e.cache
	defer c.emptyTrash()
	c.mu.Lock()
	defer c.mu.Unlock()

	bytes = max(bytes, minEntryBytes)
	share := c.limit / 4 * 3
	if bytes > share {
		return fmt.Errorf("%w: it has %d MiB, and a namespace may cache %d MiB there (--artifact-cache-bytes)",
			ErrFull, bytes>>20, share>>20)
	}
	var disk unix.Statfs_t
	if err := unix.Statfs(e.path(), &disk); err != nil {
		return err
	}
	free := int64(disk.Bavail) * disk.Bsize

	for growth := bytes - e.Bytes; growth > 0; {
		byTenant, total := c.usage()
		tenant := ""
		if byTenant[e.tenant]+growth > share {
			tenant = e.tenant
		} else if total+growth <= c.limit && unwritten <= free {
			break
		}
		victim := c.victim(tenant)
		if victim == nil {
			room := min(share-byTenant[e.tenant], c.limit-total, free+bytes-unwritten-e.Bytes) + e.Bytes
			return fmt.Errorf("%w: it has %d MiB, and the disk and the running tasks leave %d MiB",
				ErrFull, bytes>>20, max(room, 0)>>20)
		}
		free += victim.Bytes
		c.remove(victim)
	}
	e.Bytes = bytes
	if !e.ready {
		return nil
	}
	return e.save()
}

// Measure is like Resize, with the space that the entry takes now.
func (e *Entry) Measure(ctx context.Context) error {
	dir, err := taskfs.Open(e.path())
	if err != nil {
		return err
	}
	defer dir.Close()
	bytes, err := dir.Usage(ctx)
	if errors.Is(err, taskfs.ErrTooDeep) {
		return fmt.Errorf("%w: %w", ErrFull, err)
	}
	if err != nil {
		return err
	}
	return e.Resize(bytes, 0)
}

// Discard has the entry removed with its last use.
func (e *Entry) Discard() {
	e.cache.mu.Lock()
	defer e.cache.mu.Unlock()
	e.ready = false
	_ = os.Remove(e.Note(recordName)) // it may have none
}

// Commit makes the entry ready. It counts as ready after a reboot only once its files have reached the disk.
func (e *Entry) Commit() error {
	c := e.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	e.Bytes = max(e.Bytes, minEntryBytes)
	e.Boot = c.boot
	e.used = time.Now()
	if err := e.save(); err != nil {
		return err
	}
	e.ready = true

	resets := e.resets
	c.syncs.Go(func() {
		dir, err := taskfs.Open(c.root)
		if err != nil || errors.Join(dir.SyncAll(), dir.Close()) != nil {
			return
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		if e.ready && e.resets == resets && c.entries[e.path()] == e {
			e.Boot = ""
			_ = e.save() // otherwise, the entry is filled again after a reboot
		}
	})
	return nil
}

// save stores the record. The caller must hold mu.
func (e *Entry) save() error {
	dir, err := taskfs.Open(e.path())
	if err != nil {
		return err
	}
	text, _ := json.Marshal(e.record) // cannot fail
	return errors.Join(dir.WriteFile(recordName, text, 0o600, -1, -1), dir.Close())
}
