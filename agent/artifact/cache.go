package artifact

import (
	"archive/tar"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// maxCached limits the artifacts that a Cache remembers.
const maxCached = 1024

// A Cache keeps the results of downloads that have a checksum, as tar archives. Each task gets its own copy, which it
// may modify.
//
// A checksum is often public, so it must not be enough to get the files. An entry serves only requests of the same
// namespace with the same source, options and headers, which include all credentials.
type Cache struct {
	blobs *blob.Cache
	index *blob.Index
	log   *slog.Logger

	mu   sync.Mutex
	busy map[string]chan struct{} // by key; closed when the key is unlocked
}

// NewCache returns a cache that shares the space of blobs.
func NewCache(blobs *blob.Cache, log *slog.Logger) *Cache {
	return &Cache{blobs: blobs, index: blobs.Index("artifacts", maxCached), log: log, busy: map[string]chan struct{}{}}
}

// cacheKey returns the name of a request's result, or "" if the result may change or must not be kept.
func cacheKey(r Request, src *Source) string {
	checksum := src.URL.Query().Get("checksum")
	fixed := checksum != "" && !strings.HasPrefix(checksum, "file:") // a list of sums can change
	if !fixed || r.Secret || src.Getter == GetterFile || src.Getter == GetterGit {
		return ""
	}
	text, _ := json.Marshal([]any{r.Namespace, r.Source, r.Options, r.Headers, r.Mode, r.Name, r.Insecure})
	return blob.Sum(text).Hex()
}

// lock waits until no other task downloads or reads the same artifact.
func (c *Cache) lock(ctx context.Context, key string) (unlock func(), err error) {
	for {
		c.mu.Lock()
		other, busy := c.busy[key]
		if !busy {
			c.busy[key] = make(chan struct{})
		}
		c.mu.Unlock()
		if !busy {
			break
		}
		select {
		case <-other:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}

	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		close(c.busy[key])
		delete(c.busy, key)
	}, nil
}

// fill creates ResultDir in scratch, from the cache or else by calling download.
func (c *Cache) fill(ctx context.Context, key string, scratch *taskfs.Dir, download func() error) error {
	unlock, err := c.lock(ctx, key)
	if err != nil {
		return err
	}
	defer unlock()

	if path, release, ok := c.find(ctx, key); ok {
		defer release()
		return unpackResult(path, scratch)
	}
	if err := download(); err != nil {
		return err
	}
	if err := c.add(ctx, key, scratch); err != nil && ctx.Err() == nil {
		c.log.Warn("cannot cache an artifact; the next task downloads it again", "error", err)
	}
	return nil
}

// find returns the verified archive of a key. It stays in the cache until release is called.
func (c *Cache) find(ctx context.Context, key string) (path string, release func(), ok bool) {
	gone := func(context.Context, blob.Digest, int64) (io.ReadCloser, error) { return nil, blob.ErrNotFound }
	blobs := c.index.Get(key)
	for digest, size := range blobs { // there is only one
		if d, err := blob.ParseDigest(digest); err == nil && c.blobs.Present(d) == size {
			if path, release, err = c.blobs.Get(ctx, d, size, gone); err == nil {
				c.index.Put(key, blobs)
				return path, release, true
			}
		}
	}
	return "", nil, false
}

func unpackResult(path string, scratch *taskfs.Dir) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := scratch.Mkdir(ResultDir, 0o700, -1, -1); err != nil {
		return err
	}
	result, err := scratch.Sub(ResultDir)
	if err != nil {
		return err
	}
	defer result.Close()

	agent := func(int, int) (int, int) { return -1, -1 }
	// The download has checked the size.
	return taskfs.Unpack(f, []taskfs.Tree{{Prefix: ResultDir, Dir: result, Owners: agent}}, math.MaxInt64)
}

// add stores the result in scratch. It packs the files twice, because the cache needs the digest and the size first.
func (c *Cache) add(ctx context.Context, key string, scratch *taskfs.Dir) error {
	result, err := scratch.Sub(ResultDir)
	if err != nil {
		return err
	}
	defer result.Close()
	var packers sync.WaitGroup
	defer packers.Wait()
	pack := func(ctx context.Context, _ blob.Digest, offset int64) (io.ReadCloser, error) {
		r, w := io.Pipe()
		packers.Go(func() {
			archive := tar.NewWriter(w)
			err := result.Pack(ctx, archive, ResultDir, func(int, int) (int, int) { return 0, 0 })
			w.CloseWithError(errors.Join(err, archive.Close()))
		})
		_, _ = io.CopyN(io.Discard, r, offset) // the next read repeats an error
		return r, nil
	}

	sum := sha256.New()
	r, _ := pack(ctx, blob.Digest{}, 0)
	size, err := io.Copy(sum, r)
	if err != nil {
		return err
	}
	d, _ := blob.ParseDigest(fmt.Sprintf("sha256:%x", sum.Sum(nil))) // always valid
	_, release, err := c.blobs.Get(ctx, d, size, pack)
	if err != nil {
		return err
	}
	release()
	c.index.Put(key, map[string]int64{d.String(): size})
	return nil
}
