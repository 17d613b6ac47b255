package tree

import (
	"archive/tar"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Contents lists the files of all parts of a stored tree.
type Contents struct {
	Files  []StoredFile // parents first
	source Source
}

// Size returns the bytes in the files, without their holes.
func (c *Contents) Size() (size int64) {
	for _, f := range c.Files {
		for _, chunk := range f.Chunks {
			size += int64(chunk.Size)
		}
	}
	return size
}

// Select keeps only what is in a folder, with paths relative to it. Given a regular file, it keeps that under its base
// name. It reports whether there is such a folder or file, and follows no links.
func (c *Contents) Select(name string) (found bool) {
	var kept []StoredFile
	for _, f := range c.Files {
		switch inside, ok := strings.CutPrefix(f.Path, name+"/"); {
		case ok:
			f.Path = inside
			kept = append(kept, f)
		case f.Path == name && f.Dir:
			found = true
		case f.Path == name && f.Link == "":
			f.Path = path.Base(name)
			c.Files = []StoredFile{f}
			return true
		}
	}
	c.Files = kept
	return found || kept != nil
}

// Renamed returns the regular files that rename accepts, under the paths that it returns.
func (c *Contents) Renamed(rename func(path string) (string, bool)) *Contents {
	selected := &Contents{source: c.source}
	for _, f := range c.Files {
		isRegular := !f.Dir && f.Link == ""
		if path, ok := rename(f.Path); ok && isRegular {
			f.Path = path
			selected.Files = append(selected.Files, f)
		}
	}
	return selected
}

// Conflicts returns the paths to which several ranks have written different contents. Only one version is listed.
func (c *Contents) Conflicts() (paths []string) {
	for _, f := range c.Files {
		if f.rival && !IsNote(f.Path) {
			paths = append(paths, f.Path)
		}
	}
	return paths
}

// An Item describes a regular file, a directory or a link.
type Item struct {
	Path    string
	Size    int64  // bytes of data
	Version string // changes with the contents, and only then
	Regular bool
	Holes   int64 // their number
}

// Items returns the files, parents first.
func (c *Contents) Items() []Item {
	items := make([]Item, len(c.Files))
	for i, f := range c.Files {
		items[i] = Item{Path: f.Path, Version: f.fingerprint(), Regular: !f.Dir && f.Link == ""}
		for _, chunk := range f.Chunks {
			items[i].Size += int64(chunk.Size)
			if chunk.Hole > 0 {
				items[i].Holes++
			}
		}
	}
	return items
}

// fingerprint returns a digest of a file's type and contents.
func (f *File) fingerprint() string {
	sum := sha256.New()
	fmt.Fprintf(sum, "%t %t %q", f.Dir, f.Executable, f.Link)
	for _, c := range f.Chunks {
		fmt.Fprintf(sum, " %d %s", c.Hole, c.Sum)
	}
	return fmt.Sprintf("%x", sum.Sum(nil)[:16])
}

// Write creates the files for which wanted returns true, with their modification times. That must include their
// directories, unless they exist. The error may wrap ErrDamaged.
func (c *Contents) Write(ctx context.Context, to Target, wanted func(path string) bool) error {
	files := slices.DeleteFunc(to.WithoutSkipped(c.Files), func(f StoredFile) bool { return !wanted(f.Path) })
	return to.fill(ctx, c.source, files, 0)
}

// WriteTar writes the files as an archive, below the directory prefix. It leaves out the links that lead out of the
// tree, and fills holes with zeros. If that would take more than limit bytes, it fails before it writes any.
func (c *Contents) WriteTar(ctx context.Context, w io.Writer, prefix string, limit int64) error {
	for _, f := range c.Files {
		for _, chunk := range f.Chunks {
			if limit -= int64(chunk.Size) + chunk.Hole; limit < 0 {
				return cluster.Errorf(cluster.CodeTooLarge, "the files are too large for an archive: use `rxvision job download`")
			}
		}
	}

	// Files of one pack follow each other, so that few packs are read twice.
	firstPack := func(f StoredFile) string {
		if len(f.Chunks) == 0 || f.Chunks[0].Hole > 0 {
			return ""
		}
		return f.packs[f.Chunks[0].Pack].Name
	}
	files := slices.SortedStableFunc(slices.Values(c.Files), func(a, b StoredFile) int {
		return cmp.Compare(firstPack(a), firstPack(b))
	})

	archive := &archiver{Writer: tar.NewWriter(w), packReader: packReader{source: c.source}}
	for _, f := range files {
		if f.Link == "" || taskfs.StaysInside(f.Path, f.Link) {
			if err := archive.add(ctx, prefix, f); err != nil {
				return err
			}
		}
	}
	return archive.Close()
}

// ReadFile returns a regular file. The error has cluster.CodeNotFound if there is none, and cluster.CodeTooLarge if it
// has more than limit bytes.
func (c *Contents) ReadFile(ctx context.Context, path string, limit int64) ([]byte, error) {
	f, err := c.regularFile(path)
	if err != nil {
		return nil, err
	}
	var size int64
	for _, chunk := range f.Chunks {
		if size += int64(chunk.Size) + chunk.Hole; size > limit {
			return nil, cluster.Errorf(cluster.CodeTooLarge, "%s has more than %d bytes", path, limit)
		}
	}
	data := bytes.NewBuffer(make([]byte, 0, size))
	err = (&packReader{source: c.source}).copy(ctx, data, f)
	return data.Bytes(), err
}

// Stream calls read with the content of a regular file, and returns its error. If read stops early, the rest of the
// file is not fetched.
func (c *Contents) Stream(ctx context.Context, path string, read func(io.Reader) error) error {
	f, err := c.regularFile(path)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	r, w := io.Pipe()
	defer r.Close()
	go func() { w.CloseWithError((&packReader{source: c.source}).copy(ctx, w, f)) }()
	return read(r)
}

// CopyRange writes at most limit bytes of a regular file, from an offset. It fetches only the packs that hold them.
func (c *Contents) CopyRange(ctx context.Context, w io.Writer, path string, offset, limit int64) error {
	f, err := c.regularFile(path)
	if err != nil {
		return err
	}
	r := &packReader{source: c.source}
	defer func() { bufpool.Put(r.pack) }()
	return r.copyRange(ctx, w, f, offset, limit)
}

// Length returns the size of a file in bytes, including its holes.
func (f *File) Length() (n int64) {
	for _, c := range f.Chunks {
		n += int64(c.Size) + c.Hole
	}
	return n
}

func (c *Contents) regularFile(path string) (StoredFile, error) {
	i := slices.IndexFunc(c.Files, func(f StoredFile) bool { return f.Path == path && !f.Dir && f.Link == "" })
	if i < 0 {
		return StoredFile{}, cluster.Errorf(cluster.CodeNotFound, "there is no file %.200q", path)
	}
	return c.Files[i], nil
}

// Regular returns the paths of the regular files, and their sizes including holes.
func (c *Contents) Regular() (files []cluster.ModelFile) {
	for _, f := range c.Files {
		if !f.Dir && f.Link == "" {
			files = append(files, cluster.ModelFile{Path: f.Path, Size: f.Length()})
		}
	}
	return files
}

type archiver struct {
	*tar.Writer
	packReader
}

type packReader struct {
	source   Source
	packName string // of the pack that was read last
	pack     []byte
}

func (a *archiver) add(ctx context.Context, prefix string, f StoredFile) error {
	h := &tar.Header{Typeflag: tar.TypeReg, Name: prefix + "/" + f.Path, Mode: 0o644, ModTime: time.Unix(0, f.ModTime)}
	switch {
	case f.Dir:
		h.Typeflag = tar.TypeDir
	case f.Link != "":
		h.Typeflag = tar.TypeSymlink
		h.Linkname = f.Link
	}
	if f.Dir || f.Executable {
		h.Mode = 0o755
	}
	h.Size = f.Length()
	if err := a.WriteHeader(h); err != nil {
		return err
	}
	return a.copy(ctx, a.Writer, f)
}

// copy writes the contents of a file.
func (r *packReader) copy(ctx context.Context, w io.Writer, f StoredFile) error {
	return r.copyRange(ctx, w, f, 0, f.Length())
}

func (r *packReader) copyRange(ctx context.Context, w io.Writer, f StoredFile, offset, limit int64) (err error) {
	for _, c := range f.Chunks {
		length := int64(c.Size) + c.Hole
		skip := min(offset, length)
		take := min(limit, length-skip)
		offset -= skip
		limit -= take
		if take == 0 {
			continue
		}

		if c.Hole > 0 {
			if _, err := io.CopyN(w, zeros{}, take); err != nil {
				return err
			}
			continue
		}
		if name := f.packs[c.Pack].Name; name != r.packName {
			bufpool.Put(r.pack)
			r.packName = name
			if r.pack, err = r.source.get(ctx, name); err != nil {
				return err
			}
		}
		data, err := c.in(r.pack, r.packName, f.Path)
		if err != nil {
			return err
		}
		if _, err := w.Write(data[skip:][:take]); err != nil {
			return err
		}
	}
	return nil
}

type zeros struct{}

func (zeros) Read(p []byte) (int, error) {
	clear(p)
	return len(p), nil
}
