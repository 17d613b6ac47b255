package tree

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// openFiles is how many files a restore writes at a time.
const openFiles = 256

// A Target is a directory into which checkpoints are restored. Nothing else may write to it in the meantime.
type Target struct {
	Dir      *taskfs.Dir
	Perm     fs.FileMode // of directories and executable files; other files lack the execute bits
	UID, GID int         // -1: the caller's
	// Skip, unless it is nil, reports whether to leave out a path. It must also do so for all paths below that.
	Skip func(path string) bool
	// SkipLink, unless it is nil, is called instead of creating a link that leads out of the directory.
	SkipLink func(path, target string)
	// Progress, unless it is nil, is called with the bytes of each write. The calls may overlap.
	Progress func(bytes int64)
}

// Create writes the files of a tree, and returns the entries that it created. No file ends up with a modification time
// after notAfter. After an error, which may wrap ErrDamaged, the entries are removed again.
func (t Target) Create(ctx context.Context, c *Contents, notAfter time.Time) (entries []string, err error) {
	files := t.WithoutSkipped(c.Files)
	tops := map[string]bool{}
	var newest int64
	for _, f := range files {
		newest = max(newest, f.ModTime)
		if top, _, _ := strings.Cut(f.Path, "/"); !tops[top] {
			if _, err := t.Dir.Lstat(top); err == nil {
				return nil, &fs.PathError{Op: "restore", Path: top, Err: fs.ErrExist}
			}
			tops[top] = true
			entries = append(entries, top)
		}
	}

	if err := t.fill(ctx, c.source, files, max(newest-notAfter.UnixNano(), 0)); err != nil {
		for _, name := range entries {
			err = errors.Join(err, t.Dir.RemoveAll(name))
		}
		return nil, err
	}
	return entries, nil
}

// WithoutSkipped applies t.Skip and t.SkipLink.
func (t Target) WithoutSkipped(files []StoredFile) []StoredFile {
	return slices.DeleteFunc(slices.Clone(files), func(f StoredFile) bool {
		if t.Skip != nil && t.Skip(f.Path) {
			return true
		}
		skip := t.SkipLink != nil && f.Link != "" && !taskfs.StaysInside(f.Path, f.Link)
		if skip {
			t.SkipLink(f.Path, f.Link)
		}
		return skip
	})
}

// fill creates files, and sets their modification times back by shift nanoseconds. Directories may exist already.
func (t Target) fill(ctx context.Context, source Source, files []StoredFile, shift int64) error {
	var small, large []StoredFile
	for _, f := range files {
		switch {
		case f.Dir:
			if err := t.Dir.Mkdir(f.Path, t.Perm, t.UID, t.GID); err != nil {
				return err
			}
		case f.small():
			small = append(small, f)
		case f.Link == "":
			large = append(large, f)
		}
	}
	if err := t.write(ctx, source, small); err != nil {
		return err
	}
	for batch := range slices.Chunk(large, openFiles) {
		if err := t.write(ctx, source, batch); err != nil {
			return err
		}
	}

	for _, f := range files { // links come last, so that nothing is written through them
		if f.Link != "" {
			if err := t.Dir.Symlink(f.Link, f.Path, t.UID, t.GID); err != nil {
				return err
			}
		}
	}
	for _, f := range files {
		if err := t.Dir.SetModTime(f.Path, time.Unix(0, f.ModTime-shift)); err != nil {
			return err
		}
	}
	return nil
}

// small reports whether a file is a single range of one pack. It then need not stay open.
func (f *File) small() bool { return len(f.Chunks) == 1 && f.Chunks[0].Hole == 0 }

// write creates regular files. It reads each of their packs once.
func (t Target) write(ctx context.Context, source Source, files []StoredFile) (err error) {
	type destination struct {
		*Chunk
		of   *File
		file *os.File // nil for a small file
		at   int64
	}
	byPack := map[string][]destination{}
	var order []string
	for i := range files {
		f := &files[i]
		var file *os.File
		if !f.small() {
			if file, err = t.createFile(&f.File); err != nil {
				return err
			}
			defer func() { err = errors.Join(err, file.Close()) }()
		}

		var at int64
		for n, c := range f.Chunks {
			if c.Hole > 0 {
				at += c.Hole
				if err := file.Truncate(at); err != nil {
					return err
				}
				continue
			}
			name := f.packs[c.Pack].Name
			if byPack[name] == nil {
				order = append(order, name)
			}
			byPack[name] = append(byPack[name], destination{&f.Chunks[n], &f.File, file, at})
			at += int64(c.Size)
		}
	}

	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallel)
	for _, name := range order {
		g.Go(func() error {
			if err := context.Cause(ctx); err != nil {
				return err
			}
			pack, err := source.get(ctx, name)
			if err != nil {
				return err
			}
			defer bufpool.Put(pack)
			for _, d := range byPack[name] {
				data, err := d.in(pack, name, d.of.Path)
				switch {
				case err != nil:
				case d.file == nil:
					err = t.writeSmall(d.of, data)
				default:
					_, err = d.file.WriteAt(data, d.at)
				}
				if err != nil {
					return err
				}
				if t.Progress != nil {
					t.Progress(int64(len(data)))
				}
			}
			return nil
		})
	}
	return g.Wait()
}

// in returns the verified data of a chunk. The names of its pack and its file are for the error.
func (c *Chunk) in(pack []byte, name, file string) ([]byte, error) {
	data := pack[min(c.Offset, len(pack)):min(c.Offset+c.Size, len(pack))]
	if sum := sha256.Sum256(data); len(data) != c.Size || !bytes.Equal(sum[:], c.Sum) {
		return nil, fmt.Errorf("%w: object %s has the wrong contents for %q", ErrDamaged, name, path.Base(file))
	}
	return data, nil
}

func (t Target) createFile(f *File) (*os.File, error) {
	perm := t.Perm
	if !f.Executable {
		perm &^= 0o111
	}
	return t.Dir.Create(f.Path, perm, t.UID, t.GID)
}

func (t Target) writeSmall(f *File, data []byte) error {
	file, err := t.createFile(f)
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	return errors.Join(err, file.Close())
}
