// Package dircache keeps directories that the tasks of one tenant share on a node: Python environments, data,
// downloads and prepared models. No directory is ever shared between tenants.
//
// An entry is ROOT/TENANT/NAME, with its contents in files/ and a record of its size beside that. Only the agent's user
// can enter ROOT, so tasks reach an entry only through a mount.
package dircache

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	filesName  = "files"
	recordName = "record.json"
	// minEntryBytes limits the number of entries.
	minEntryBytes = 1 << 20
)

// ErrFull means that an entry does not fit, even without the entries that nothing uses.
var ErrFull = errors.New("does not fit on the node")

// A Cache holds entries up to a total size, of which one tenant may take three quarters. It is safe for concurrent use.
type Cache struct {
	// Reserve holds the space that entries must leave free on the disk. Set it before the first use.
	Reserve disk.Amount

	root  string
	limit int64
	boot  string
	log   *slog.Logger
	trash *disk.Trash

	ctx        context.Context // of the background work
	cancel     context.CancelFunc
	background sync.WaitGroup
	counting   sync.Mutex // see queueRecount
	syncing    sync.Mutex // see syncCommitted

	mu      sync.Mutex
	entries map[string]*Entry // by path
	// The following fields hold the background work that has not begun. One installation adds a hundred entries.
	uncounted map[string]bool // tenants
	unsynced  map[*Entry]int  // with their resets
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
	resets int // how often the files have been replaced or changed
	used   time.Time
}

// A record is stored for each entry that is ready.
type record struct {
	Bytes   int64
	Spilled int64  `json:",omitempty"` // see Entry.Overflow
	Linked  bool   `json:",omitempty"` // it shares files with other entries
	Boot    string // the boot ID while the files may not have reached the disk, and then ""
}

// Open reads the entries below root. The limit is in bytes.
func Open(root string, limit int64, log *slog.Logger) (*Cache, error) {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return nil, err
	}
	c := &Cache{
		root: root, limit: limit, boot: string(boot), log: log,
		entries: map[string]*Entry{}, uncounted: map[string]bool{}, unsynced: map[*Entry]int{},
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.trash = disk.OpenTrash(filepath.Join(root, disk.TrashName), log)
	c.mu.Lock()
	defer c.mu.Unlock()

	tenants, _ := os.ReadDir(root) // it is created with the first entry
	for _, tenant := range slices.DeleteFunc(tenants, func(e fs.DirEntry) bool { return e.Name() == disk.TrashName }) {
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
	return c, nil
}

// Close ends the background work.
func (c *Cache) Close() {
	c.cancel()
	c.background.Wait()
	c.trash.Close()
}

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
	return cmp.Or(c.UseRecent(tenant, prefix, 1)...)
}

// UseRecent is like UseNewest for up to n entries, the last used first.
func (c *Cache) UseRecent(tenant, prefix string, n int) (recent []*Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range slices.Backward(c.byAge()) {
		if len(recent) < n && e.ready && e.tenant == tenant && strings.HasPrefix(e.name, prefix) {
			e.users++
			recent = append(recent, e)
		}
	}
	return recent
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

// remove evicts entries. The caller must hold mu.
func (c *Cache) remove(entries ...*Entry) {
	for _, e := range entries {
		delete(c.entries, e.path())
		e.discardFiles()
	}
}

// discardFiles moves the entry's files to the trash. The caller must hold mu.
func (e *Entry) discardFiles() {
	c := e.cache
	c.DiscardTree(e.path())
	if e.Linked {
		c.queueRecount(e.tenant)
	}
}

// DiscardTree is like RemoveTree, but deletes the files in the background.
func (c *Cache) DiscardTree(path string) {
	if err := c.trash.Put(path); err != nil {
		c.log.Warn("cannot remove a directory", "error", err)
	}
}

// RemoveTree removes a directory that a task has filled, even if parts of it are read-only.
func RemoveTree(path string) error { return disk.Remove(context.Background(), path) }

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
	c.mu.Lock()
	defer c.mu.Unlock()
	e.users--
	e.used = time.Now()
	_ = os.Chtimes(e.path(), e.used, e.used) // it only orders the evictions of the next agent
	if e.users == 0 && (!e.ready || e.Spilled > 0) {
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
	e.discardFiles()
	e.record = record{}
	c.mu.Unlock()
	if err := os.MkdirAll(e.Dir(), 0o700); err != nil {
		return err
	}
	return os.Chmod(e.Dir(), perm)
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

	c.unsynced[e] = e.resets
	c.background.Go(c.syncCommitted)
	c.background.Go(func() {
		if size, _ := disk.Measure(c.ctx, e.path()); size.Shared > 0 { // it may have been evicted
			c.mu.Lock()
			defer c.mu.Unlock()
			c.queueRecount(e.tenant)
		}
	})
	return nil
}

// syncCommitted waits until the committed entries have reached the disk, and records that.
func (c *Cache) syncCommitted() {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	c.mu.Lock()
	committed := c.unsynced
	c.unsynced = map[*Entry]int{}
	c.mu.Unlock()
	if len(committed) == 0 {
		return
	}

	dir, err := taskfs.Open(c.root)
	if err != nil || errors.Join(dir.SyncAll(), dir.Close()) != nil {
		return
	}
	for e, resets := range committed {
		c.mu.Lock()
		if e.unchangedSince(resets) {
			e.Boot = ""
			_ = e.save() // otherwise, the entry is filled again after a reboot
		}
		c.mu.Unlock()
	}
}

// Fill empties the entry, has a function fill it, and makes it ready. The caller must hold the lock.
func (e *Entry) Fill(ctx context.Context, fill func() error) error {
	if err := e.Reset(0o755); err != nil {
		return err
	}
	if err := fill(); err != nil {
		return err
	}
	if err := e.MeasureOwn(ctx); err != nil {
		return err
	}
	return e.Commit()
}

// FillOnce takes the lock as Lock does, and calls Fill unless the entry is ready.
func (e *Entry) FillOnce(ctx context.Context, waiting func(), fill func() error) error {
	unlock, err := e.Lock(ctx, waiting)
	if err != nil {
		return err
	}
	defer unlock()
	if e.Ready() {
		return nil
	}
	return e.Fill(ctx, fill)
}

// unchangedSince reports whether the entry is ready, and has the files that it had at a value of Entry.resets. The
// caller must hold mu.
func (e *Entry) unchangedSince(resets int) bool {
	return e.ready && e.resets == resets && e.cache.entries[e.path()] == e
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
