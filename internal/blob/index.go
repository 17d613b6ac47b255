package blob

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"sync"
)

const indexSuffix = ".index"

// An Index gives names to sets of blobs in a Cache, and survives restarts. It pins nothing, and forgets the names that
// were least recently put. Losing it is harmless, so it is not synced.
type Index struct {
	cache *Cache
	file  string
	limit int

	mu   sync.Mutex
	sets []namedSet // oldest first
}

type namedSet struct {
	Name  string
	Blobs map[string]int64 // sizes by digest
}

// Index opens an index of at most limit names. Open each kind only once.
func (c *Cache) Index(kind string, limit int) *Index {
	x := &Index{cache: c, file: filepath.Join(c.dir, kind+indexSuffix), limit: limit}
	if text, err := os.ReadFile(x.file); err != nil || json.Unmarshal(text, &x.sets) != nil {
		x.sets = nil
	}
	return x
}

// Put names a set of blobs, given as sizes by digest. It retains the map.
func (x *Index) Put(name string, blobs map[string]int64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.sets = slices.DeleteFunc(x.sets, func(s namedSet) bool { return s.Name == name })
	x.sets = append(x.sets, namedSet{name, blobs})
	x.sets = slices.Delete(x.sets, 0, max(0, len(x.sets)-x.limit))

	text, _ := json.Marshal(x.sets) // cannot fail for these types
	if err := os.WriteFile(x.file, text, partialMode); err != nil {
		x.cache.log.Warn("cannot save an index of the blob cache", "error", err)
	}
}

// Get returns the blobs of a name, or nil. They may have been evicted. The caller must not modify the map.
func (x *Index) Get(name string) map[string]int64 {
	x.mu.Lock()
	defer x.mu.Unlock()
	if i := slices.IndexFunc(x.sets, func(s namedSet) bool { return s.Name == name }); i >= 0 {
		return x.sets[i].Blobs
	}
	return nil
}

// Complete returns the names whose blobs are all in the cache.
func (x *Index) Complete() (names []string) {
	x.mu.Lock()
	sets := slices.Clone(x.sets)
	x.mu.Unlock()

	for _, s := range sets {
		if x.cache.holds(s.Blobs) {
			names = append(names, s.Name)
		}
	}
	return names
}

func (c *Cache) holds(blobs map[string]int64) bool {
	for text := range blobs {
		d, err := ParseDigest(text)
		if err == nil {
			_, err = os.Lstat(c.path(d))
		}
		if err != nil {
			return false
		}
	}
	return true
}
