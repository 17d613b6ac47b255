package download

import (
	"archive/tar"
	"archive/zip"
	"bufio"
	"compress/bzip2"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	getter "github.com/hashicorp/go-getter/v2"
	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/internal/errtext"
)

// budget counts files and bytes against the limits.
type budget struct {
	artifact.Limits
	files int
	bytes int64
}

func (b *budget) addFile() error {
	if b.files++; b.files > b.MaxFiles {
		return b.TooMany()
	}
	return nil
}

// write creates a file below root, with any missing parents.
func (b *budget) write(root *os.Root, name string, perm fs.FileMode, content io.Reader) error {
	if err := root.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	f, err := root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	n, err := io.Copy(f, io.LimitReader(content, b.MaxBytes-b.bytes+1))
	if b.bytes += n; b.bytes > b.MaxBytes {
		err = b.TooLarge()
	}
	return errors.Join(err, f.Chmod(perm), f.Close())
}

// An entry is a member of an archive.
type entry struct {
	name     string
	mode     fs.FileMode
	modified time.Time
	hardLink string    // the entry that this one is another name for
	content  io.Reader // for a symbolic link, the target
}

// A format is a kind of archive or compressed file. It replaces go-getter's decompressors, which unpack links as empty
// files.
type format struct {
	limits  artifact.Limits
	expand  func(io.Reader) (io.Reader, error)
	entries func(r io.Reader, visit func(entry) error) error // nil for a single compressed file
}

// decompressors returns go-getter's formats, by file extension.
func decompressors(l artifact.Limits) map[string]getter.Decompressor {
	unchanged := func(r io.Reader) (io.Reader, error) { return r, nil }
	all := map[string]getter.Decompressor{"tar": format{l, unchanged, tarEntries}, "zip": format{l, unchanged, zipEntries}}
	for name, expand := range map[string]func(io.Reader) (io.Reader, error){
		"gz":  func(r io.Reader) (io.Reader, error) { return gzip.NewReader(r) },
		"bz2": func(r io.Reader) (io.Reader, error) { return bzip2.NewReader(r), nil },
		"xz":  func(r io.Reader) (io.Reader, error) { return xz.NewReader(bufio.NewReader(r)) },
		"zst": func(r io.Reader) (io.Reader, error) { return zstd.NewReader(r, zstd.WithDecoderConcurrency(1)) },
	} {
		all[name] = format{l, expand, nil}
		all["tar."+name] = format{l, expand, tarEntries}
		all["t"+name] = all["tar."+name]
	}
	return all
}

// Decompress unpacks src into the directory dst or, unless dir is set, into the file dst.
func (f format) Decompress(dst, src string, dir bool, _ os.FileMode) error {
	if dir && f.entries == nil {
		return errors.New(`the source is a single compressed file: set mode = "file" and a destination, ` +
			`or options { archive = false }`)
	}
	file, err := os.Open(src)
	if err != nil {
		return err
	}
	defer file.Close()
	top := dst
	if !dir {
		top = filepath.Dir(dst)
	}
	if err := os.MkdirAll(top, 0o755); err != nil {
		return err
	}
	root, err := os.OpenRoot(top)
	if err != nil {
		return err
	}
	defer root.Close()
	r, err := f.expand(file)
	if err != nil {
		return damaged(err)
	}
	b := &budget{Limits: f.limits}
	if f.entries == nil {
		return b.write(root, filepath.Base(dst), 0o644, r)
	}
	return f.entries(r, func(e entry) error {
		if !dir {
			if b.files > 0 || !e.mode.IsRegular() {
				return errors.New(`the archive is not a single file: remove mode = "file", or set options { archive = false }`)
			}
			e.name = filepath.Base(dst)
		}
		if err := b.unpack(root, e); err != nil {
			return fmt.Errorf("unpack %q: %w", errtext.Clip(e.name), err)
		}
		return nil
	})
}

func damaged(err error) error {
	return fmt.Errorf("cannot read the archive: %w: check the source, or set options { archive = false }", err)
}

func (b *budget) unpack(root *os.Root, e entry) error {
	name := filepath.Clean(strings.TrimLeft(e.name, "/"))
	if !filepath.IsLocal(name) {
		return errors.New("the path leads out of the destination: pack the archive with relative paths")
	}
	if name == "." {
		return nil
	}
	if err := b.addFile(); err != nil {
		return err
	}
	if err := root.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	if e.mode.IsDir() {
		return root.MkdirAll(name, 0o755)
	}
	if err := root.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) { // a later entry replaces an earlier one
		return err
	}
	switch {
	case e.hardLink != "":
		return root.Link(e.hardLink, name)
	case e.mode.Type() == fs.ModeSymlink:
		const maxTarget = 4096
		target, err := io.ReadAll(io.LimitReader(e.content, maxTarget))
		if err != nil {
			return err
		}
		return root.Symlink(string(target), name)
	case !e.mode.IsRegular():
		return errors.New("it is a device or a FIFO: remove it from the archive")
	}
	if err := b.write(root, name, e.mode.Perm()|0o400, e.content); err != nil {
		return err
	}
	return root.Chtimes(name, time.Time{}, e.modified)
}

func tarEntries(r io.Reader, visit func(entry) error) error {
	archive := tar.NewReader(r)
	for {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return damaged(err)
		}
		e := entry{name: h.Name, mode: h.FileInfo().Mode(), modified: h.ModTime, content: archive}
		switch h.Typeflag {
		case tar.TypeXGlobalHeader:
			continue
		case tar.TypeLink:
			e.hardLink = h.Linkname
		case tar.TypeSymlink:
			e.content = strings.NewReader(h.Linkname)
		}
		if err := visit(e); err != nil {
			return err
		}
	}
}

// zipEntries requires r to be a file.
func zipEntries(r io.Reader, visit func(entry) error) error {
	archive, err := zip.OpenReader(r.(*os.File).Name())
	if err != nil {
		return damaged(err)
	}
	defer archive.Close()
	for _, f := range archive.File {
		content, err := f.Open()
		if err != nil {
			return damaged(err)
		}
		err = visit(entry{name: f.Name, mode: f.Mode(), modified: f.Modified, content: content})
		if err := errors.Join(err, content.Close()); err != nil {
			return err
		}
	}
	return nil
}
