// Package dataset brings the data of tasks to a node. Each version of a source becomes one entry of the node's cache,
// which never changes. A new version shares the unchanged files of the previous one, as hard links. A helper lists and
// writes the files.
package dataset

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/lru"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	entryPrefix = "data-"
	listingName = "listing.gz"
	// proofLifetime is how long credentials that have read all files of an entry are tried only on a sample.
	proofLifetime = time.Hour
	maxProofs     = 4096
)

// A Fetcher provides the data on one node. It is safe for concurrent use.
type Fetcher struct {
	cache *dircache.Cache

	mu     sync.Mutex
	proofs lru.Cache[[sha256.Size]byte, time.Time] // when credentials last read all files of an entry
}

// NewFetcher returns a Fetcher that keeps the data in a cache.
func NewFetcher(cache *dircache.Cache) *Fetcher {
	return &Fetcher{cache: cache, proofs: lru.New[[sha256.Size]byte, time.Time](maxProofs)}
}

// A Request asks for the data of one source.
type Request struct {
	Helper  *helper.Helper // a new one
	Tenant  string
	Key     string // cluster.DataSource.CacheKey
	Source  helper.DataSource
	Waiting func() // called if another task is fetching the same data
}

// Fetch returns the entry with the data, which the caller must release. Unless the data is pinned already, the caller
// should then call helper.WritePin. An error with cluster.CodeInvalid is permanent.
func (f *Fetcher) Fetch(ctx context.Context, r Request) (_ *dircache.Entry, pinned bool, _ error) {
	version, err := helper.ListData.Call(ctx, r.Helper.Conn, r.Source)
	if err != nil {
		return nil, false, err
	}

	entry := f.cache.Use(r.Tenant, fmt.Sprintf("%s%s-%x", entryPrefix, r.Key, version.Digest))
	err = f.provide(ctx, r, entry)
	if errors.Is(err, dircache.ErrFull) {
		err = fmt.Errorf("it %w: use a node with a larger disk, or a volume with --mount", err)
	}
	if err != nil {
		entry.Release()
		return nil, false, err
	}
	return entry, version.Pinned, nil
}

// provide fills an entry, or else checks that the request's credentials could have.
func (f *Fetcher) provide(ctx context.Context, r Request, entry *dircache.Entry) error {
	unlock, err := entry.Lock(ctx, r.Waiting)
	if err != nil {
		return err
	}
	defer unlock()

	proof := sha256.Sum256(fmt.Appendf(nil, "%q %q", entry.Dir(), r.Source.Env))
	f.mu.Lock()
	proven := time.Since(f.proofs.Get(proof)) < proofLifetime
	f.mu.Unlock()

	if entry.Ready() {
		_, err = helper.CheckData.Call(ctx, r.Helper.Conn, !proven)
	} else {
		err = f.fill(ctx, r, entry)
	}
	if err != nil {
		r.Helper.Close() // it must stop writing before the next task gets the lock
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if err != nil {
		f.proofs.Remove(proof)
	} else if !proven {
		f.proofs.Put(proof, time.Now(), 1)
	}
	return err
}

func (f *Fetcher) fill(ctx context.Context, r Request, entry *dircache.Entry) error {
	if err := entry.Reset(0o777); err != nil {
		return err
	}
	size, err := f.plan(ctx, r, entry)
	if err != nil {
		return err
	}
	if err := entry.Resize(size.Total, size.Unwritten); err != nil {
		return err
	}

	listing, err := os.OpenFile(entry.Note(listingName), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer listing.Close()
	if _, err := helper.FetchData.Call(ctx, r.Helper.Conn, helper.Attached{Files: []*os.File{listing}}); err != nil {
		return err
	}
	return entry.Commit()
}

// plan hands the entry's directory to the helper, and lets it link files from the previous version.
func (f *Fetcher) plan(ctx context.Context, r Request, entry *dircache.Entry) (helper.DataSize, error) {
	files, err := r.Helper.OpenDir(entry.Dir())
	if err != nil {
		return helper.DataSize{}, err
	}
	defer files.Close()

	if previous := f.cache.UseNewest(r.Tenant, entryPrefix+r.Key+"-"); previous != nil {
		defer previous.Release()
		if listing, err := os.Open(previous.Note(listingName)); err == nil { // without it, all files are fetched
			files.Files = append(files.Files, listing)
		}
		helper.LinkFiles.Handle(r.Helper.Conn, func(_ context.Context, paths helper.Attached) (helper.Attached, error) {
			failed, err := link(previous.Dir(), entry.Dir(), string(paths.Data))
			return helper.Attached{Data: failed}, err
		})
	}
	return helper.PlanData.Call(ctx, r.Helper.Conn, files)
}

// link implements helper.LinkFiles. A helper cannot link files itself, because each directory is a mount to it.
func link(fromDir, toDir, paths string) (failed []byte, _ error) {
	from, err := taskfs.Open(fromDir)
	if err != nil {
		return nil, err
	}
	defer from.Close()
	to, err := taskfs.Open(toDir)
	if err != nil {
		return nil, err
	}
	defer to.Close()

	for name := range strings.SplitSeq(paths, "\x00") {
		if to.Link(from, name) != nil {
			failed = append(failed, name+"\x00"...)
		}
	}
	return failed, nil
}

// Keys returns the Request.Key of the data that a cache has, sorted. It lists the sources that were used last.
func Keys(cache *dircache.Cache) (keys []string) {
	for _, name := range cache.Names() {
		rest, isData := strings.CutPrefix(name, entryPrefix)
		key, _, _ := strings.Cut(rest, "-")
		if isData && len(keys) < cluster.MaxCachedModels && !slices.Contains(keys, key) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}
