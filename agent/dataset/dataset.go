// Package dataset brings the data of tasks to a node. Each version of a source becomes one entry of the node's cache,
// which never changes. A new version shares the unchanged files of the previous one, as hard links.
package dataset

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

const (
	entryPrefix = "data-"
	listingName = "listing.gz"
	// maxListing limits a decompressed listing, in bytes.
	maxListing = 256 << 20
	// progressInterval is the pause between two reports on a download.
	progressInterval = 15 * time.Second
	blockBytes       = 4096
)

// A Source provides one version of some data.
type Source interface {
	// Items lists the files. It proves that the task may read them.
	Items(ctx context.Context) ([]tree.Item, error)
	// Write creates the files for which wanted returns true.
	Write(ctx context.Context, to tree.Target, wanted func(path string) bool) error
}

// A Request asks for the data of one source.
type Request struct {
	Cache  *dircache.Cache
	Tenant string
	Key    string // cluster.DataSource.CacheKey
	Origin string // with the items, it identifies the contents
	Source Source

	// Pin is an earlier result, or nil. If it has the same Label, the result has exactly those files.
	Pin    []byte
	Label  string
	Notice func(text string)
}

// Fetch returns the entry with the data, which the caller must release, and the pin that lists its files. An error with
// cluster.CodeInvalid is permanent.
func Fetch(ctx context.Context, r Request) (_ *dircache.Entry, pin []byte, err error) {
	items, err := r.Source.Items(ctx)
	if err != nil {
		return nil, nil, err
	}
	if s, ok := r.Source.(*stored); ok && s.Conflicts() != nil {
		r.Notice("has only one rank's version of " + errtext.Clip(errtext.Names(s.Conflicts())))
	}
	if len(items) > cluster.MaxDataFiles {
		return nil, nil, cluster.Errorf(cluster.CodeInvalid,
			"it has more than %d files: pack them into shards, or use a volume", cluster.MaxDataFiles)
	}
	if pinned := decode(r.Pin, r.Label); pinned != nil {
		pin = r.Pin
		if items, err = r.keepPinned(items, pinned); err != nil {
			return nil, nil, err
		}
	} else {
		pin = encode(items, r.Label)
	}

	sum := sha256.New()
	fmt.Fprintln(sum, r.Origin)
	for _, item := range items {
		fmt.Fprintf(sum, "%q %q\n", item.Path, item.Version)
	}
	entry := r.Cache.Use(r.Tenant, fmt.Sprintf("%s%s-%x", entryPrefix, r.Key, sum.Sum(nil)[:16]))
	unlock, err := entry.Lock(ctx, func() { r.Notice("is being fetched for another task") })
	if err == nil {
		if !entry.Ready() {
			err = r.fill(ctx, entry, items)
		}
		unlock()
	}
	if errors.Is(err, dircache.ErrFull) {
		err = cluster.Errorf(cluster.CodeInvalid, "it %v: use a node with a larger disk, or a volume", err)
	}
	if err != nil {
		entry.Release()
		return nil, nil, err
	}
	return entry, pin, nil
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

// keepPinned returns the items that an earlier attempt has seen. It fails if one has changed.
func (r Request) keepPinned(items []tree.Item, pinned map[string]string) (kept []tree.Item, _ error) {
	changed := func(name, how string) error {
		return cluster.Errorf(cluster.CodeInvalid, "%.300q %s since the run started: put it back, or accept the present "+
			"files by adding a label such as #2 to the source", name, how)
	}
	for _, item := range items {
		version, known := pinned[item.Path]
		if !known {
			continue
		}
		if version != item.Version {
			return nil, changed(item.Path, "has changed")
		}
		kept = append(kept, item)
		delete(pinned, item.Path)
	}
	for name := range pinned {
		return nil, changed(name, "was deleted")
	}
	if added := len(items) - len(kept); added > 0 {
		r.Notice(fmt.Sprintf("has %d new files, which this run does not see, because it started without them", added))
	}
	return kept, nil
}

// fill creates the files of an entry. Every user may change them, because tasks get only an overlay or a copy.
func (r Request) fill(ctx context.Context, entry *dircache.Entry, items []tree.Item) error {
	if err := entry.Reset(0o777); err != nil {
		return err
	}
	dir, err := taskfs.Open(entry.Dir())
	if err != nil {
		return err
	}
	defer dir.Close()

	missing := r.linkUnchanged(dir, entry, items)
	var bytes, unwritten, files int64
	for _, item := range items {
		bytes += item.Size + blockBytes
		if missing[item.Path] {
			unwritten += item.Size + blockBytes
			files++
		}
	}
	if err := entry.Resize(bytes, unwritten); err != nil {
		return err
	}

	var done atomic.Int64
	report := func() {
		r.Notice(fmt.Sprintf("is being fetched: %d of %d MiB, in %d files",
			done.Load()>>20, (unwritten-files*blockBytes+1<<20-1)>>20, files))
	}
	report()
	reporting, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		for sleep.For(reporting, progressInterval) {
			report()
		}
	}()
	to := tree.Target{Dir: dir, Perm: 0o777, UID: -1, GID: -1, Progress: func(n int64) { done.Add(n) }}
	to.SkipLink = func(name, _ string) { r.Notice(fmt.Sprintf("lacks the link %.200q, which leads out of it", name)) }
	if err := r.Source.Write(ctx, to, func(name string) bool { return missing[name] }); err != nil {
		return tree.InputError("the data", err)
	}
	if err := os.WriteFile(entry.Note(listingName), encode(items, r.Origin), 0o600); err != nil {
		return err
	}
	return entry.Commit()
}

// linkUnchanged links the files that the previous version has too, and returns the paths of the others.
func (r Request) linkUnchanged(dir *taskfs.Dir, entry *dircache.Entry, items []tree.Item) map[string]bool {
	var had map[string]string
	previous := r.Cache.UseNewest(r.Tenant, entryPrefix+r.Key+"-")
	defer previous.Release()
	if previous != nil {
		listing, _ := os.ReadFile(previous.Note(listingName)) // without it, all files are fetched
		had = decode(listing, r.Origin)
	}

	missing := map[string]bool{}
	parent := "."
	for _, item := range items {
		linked := item.Regular && had[item.Path] == item.Version && had != nil
		if linked && path.Dir(item.Path) != parent {
			parent = path.Dir(item.Path)
			linked = dir.Mkdir(parent, 0o777, -1, -1) == nil
		}
		// The previous version has this path as a regular file, so no link is on the way to it.
		if !linked || os.Link(filepath.Join(previous.Dir(), item.Path), filepath.Join(entry.Dir(), item.Path)) != nil {
			missing[item.Path] = true
		}
	}
	return missing
}

// encode returns a compressed text with a label, and then a line for each item.
func encode(items []tree.Item, label string) []byte {
	var out bytes.Buffer
	compressor, _ := gzip.NewWriterLevel(&out, gzip.BestSpeed) // the level is valid
	w := bufio.NewWriter(compressor)
	fmt.Fprintf(w, "%q\n", label)
	for _, item := range items {
		fmt.Fprintf(w, "%s %q\n", item.Version, item.Path)
	}
	_ = errors.Join(w.Flush(), compressor.Close()) // they write to memory
	return out.Bytes()
}

// decode returns the versions in an untrusted result of encode, by path. It returns nil if that has another label.
func decode(listing []byte, label string) map[string]string {
	r, err := gzip.NewReader(bytes.NewReader(listing))
	if err != nil {
		return nil
	}
	lines := bufio.NewScanner(io.LimitReader(r, maxListing))
	if !lines.Scan() || lines.Text() != strconv.Quote(label) {
		return nil
	}
	versions := map[string]string{}
	for lines.Scan() && len(versions) < cluster.MaxDataFiles {
		version, quoted, _ := strings.Cut(lines.Text(), " ")
		name, _ := strconv.Unquote(quoted) // a damaged line is reported as a deleted file
		versions[name] = version
	}
	return versions
}

// Stored returns the Source for an input of an allocation's workspace.
func Stored(servers checkpoint.Servers, ref string) Source {
	return &stored{servers: servers, ref: ref}
}

type stored struct {
	*tree.Contents
	servers checkpoint.Servers
	ref     string
}

func (s *stored) Items(ctx context.Context) (items []tree.Item, err error) {
	if s.Contents, err = tree.ReadInput(ctx, s.servers, s.ref); err != nil {
		return nil, err
	}
	isNote := func(item tree.Item) bool { return tree.IsNote(item.Path) }
	return slices.DeleteFunc(s.Contents.Items(), isNote), nil
}
