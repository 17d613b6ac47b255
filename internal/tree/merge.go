package tree

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"path"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cluster"
)

// Values for Reader.MaxListBytes.
const (
	// DefaultListBytes allows for cluster.MaxDataFiles files with a terabyte of data.
	DefaultListBytes = 384 << 20
	// SharedListBytes is for processes that serve all tenants. It allows for about 150,000 files.
	SharedListBytes = 64 << 20
)

// maxImplied limits the directories that a tree's paths imply but that it does not list. Our own uploads list all.
const maxImplied = 1024

// A Reader reads the manifests of stored trees.
type Reader struct {
	Source       Source
	Rank         int   // whose version of a file to prefer, if several ranks wrote one
	MaxListBytes int64 // of memory for the list of files; 0 means DefaultListBytes
}

// A StoredFile is a file together with the packs that its chunks refer to.
type StoredFile struct {
	File
	Rank    int // whose part has the file
	packs   []Pack
	holders int  // number of parts that list the path
	rival   bool // another rank has written other contents to the path
}

// Read returns the union of the parts' files. Of several files with one path, it prefers a new one to a stale one, then
// that of r.Rank, and then that of the lowest rank. As on a shared disk, a stale file is gone once any rank has deleted
// it. The error may wrap ErrDamaged, and has cluster.CodeInvalid if the list is too large.
func (r Reader) Read(ctx context.Context, c *cluster.StoredCheckpoint) (*Contents, error) {
	limit := cmp.Or(r.MaxListBytes, DefaultListBytes)
	u := union{rank: r.Rank, index: map[string]int{}}

	const manifestsAtOnce = 2
	for parts := range slices.Chunk(c.Parts, manifestsAtOnce) {
		manifests, err := r.Source.manifests(ctx, parts)
		if err != nil {
			return nil, err
		}
		for i, m := range manifests {
			u.add(parts[i].Rank, m)
		}
		if u.bytes > limit {
			return nil, cluster.Errorf(cluster.CodeInvalid,
				"its list of files exceeds %d MiB: pack small files into shards", limit>>20)
		}
	}

	files, err := u.remaining(c)
	if err != nil {
		return nil, err
	}
	return &Contents{Files: files, source: r.Source}, nil
}

// manifests is like Manifest for several parts, which it reads at the same time.
func (s Source) manifests(ctx context.Context, parts []cluster.CheckpointPart) ([]*Manifest, error) {
	all := make([]*Manifest, len(parts))
	g, ctx := errgroup.WithContext(ctx)
	for i, part := range parts {
		g.Go(func() (err error) {
			all[i], err = s.Manifest(ctx, part)
			return err
		})
	}
	return all, g.Wait()
}

// A union collects the files of several parts.
type union struct {
	rank  int
	files []StoredFile   // parents first
	index map[string]int // in files, by path
	bytes int64          // an estimate of the memory that it holds
}

func (u *union) add(rank int, m *Manifest) {
	const packBytes = 50
	u.bytes += int64(len(m.Packs)) * packBytes

	for _, f := range m.Files {
		f.Version = "" // only the node that wrote it can use it
		next := StoredFile{File: f, Rank: rank, packs: m.Packs, holders: 1}
		i, seen := u.index[f.Path]
		if !seen {
			u.index[f.Path] = len(u.files)
			u.files = append(u.files, next)
			u.bytes += f.memory()
			continue
		}

		chosen := &u.files[i]
		holders := chosen.holders + 1
		bothWrote := !next.Borrowed && !chosen.Borrowed && next.Stale == chosen.Stale
		rival := chosen.rival || (bothWrote && !sameContents(&next.File, &chosen.File))
		if u.precedence(next) > u.precedence(*chosen) {
			u.bytes += next.memory() - chosen.memory()
			*chosen = next
		}
		chosen.holders = holders
		chosen.rival = rival
	}
}

// memory estimates the bytes that a file takes in a union.
func (f *File) memory() int64 {
	const fileBytes, chunkBytes = 250, 120
	return int64(fileBytes + len(f.Path) + len(f.Link) + len(f.Chunks)*chunkBytes)
}

// sameContents reports whether two files have the same type and contents.
func sameContents(a, b *File) bool {
	sameType := a.Dir == b.Dir && a.Executable == b.Executable && a.Link == b.Link
	return sameType && slices.EqualFunc(a.Chunks, b.Chunks, func(a, b Chunk) bool {
		return a.Hole == b.Hole && bytes.Equal(a.Sum, b.Sum)
	})
}

// precedence orders the ranks' versions of one path.
func (u *union) precedence(f StoredFile) (n int) {
	if f.Borrowed {
		return -1
	}
	if !f.Stale {
		n += 2
	}
	if f.Rank == u.rank {
		n++
	}
	return n
}

// remaining returns the files that no rank has deleted, with their directories.
func (u *union) remaining(c *cluster.StoredCheckpoint) ([]StoredFile, error) {
	exists := func(f StoredFile) bool {
		deleted := c.Kind != cluster.KindEntry && f.Stale && f.holders < len(c.Parts)
		return !deleted && !f.Borrowed
	}

	parents := map[string]bool{".": true}
	implied := 0
	for _, f := range u.files {
		if !exists(f) {
			continue
		}
		for parent := path.Dir(f.Path); !parents[parent]; parent = path.Dir(parent) {
			parents[parent] = true
			i, listed := u.index[parent]
			if !listed {
				implied++
			} else if !u.files[i].Dir {
				return nil, fmt.Errorf("%w: %q is a file on one rank and a directory on another", ErrDamaged, parent)
			}
		}
		if implied > maxImplied {
			return nil, fmt.Errorf("%w: its manifests omit more than %d directories", ErrDamaged, maxImplied)
		}
	}
	return slices.DeleteFunc(u.files, func(f StoredFile) bool { return !exists(f) && !parents[f.Path] }), nil
}
