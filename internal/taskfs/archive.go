//go:build !laptop

package taskfs

import (
	"archive/tar"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	// maxLinkBytes limits the memory that Pack uses to remember the paths of hard-linked files. Once the limit is
	// reached, Pack remembers no more files. Each link to an unremembered file is archived as a full copy.
	maxLinkBytes = 16 << 20

	// Unpack counts each entry as at least this many bytes, so that its size limit also limits the number of entries.
	minFileBytes = 512
	minDirBytes  = 4096
)

// Pack writes the directories, regular files and links below d to w, under the given prefix. It skips other files.
func (d *Dir) Pack(ctx context.Context, w *tar.Writer, prefix string, owners OwnerMap) error {
	p := packer{w: w, owners: owners, linked: map[uint64]string{}}
	return d.walk(ctx, prefix, p.add)
}

type packer struct {
	w         *tar.Writer
	owners    OwnerMap
	linked    map[uint64]string // first path of each file with several hard links, by inode
	linkBytes int
}

func (p *packer) add(name string, handle *os.File, info fs.FileInfo) (err error) {
	h := &tar.Header{Name: name, Mode: int64(info.Mode().Perm()), ModTime: info.ModTime(), Format: tar.FormatPAX}
	h.Uid, h.Gid = p.owners(owner(info))
	inode := info.Sys().(*syscall.Stat_t).Ino
	switch {
	case info.IsDir():
		h.Typeflag = tar.TypeDir
	case info.Mode().Type() == fs.ModeSymlink:
		h.Typeflag = tar.TypeSymlink
		if h.Linkname, err = readLink(handle); err != nil {
			return err
		}
	case !info.Mode().IsRegular():
		return nil
	case p.linked[inode] != "":
		h.Typeflag = tar.TypeLink
		h.Linkname = p.linked[inode]
	default:
		h.Typeflag = tar.TypeReg
		h.Size = info.Size()
		if links(info) > 1 && p.linkBytes < maxLinkBytes {
			p.linked[inode] = name
			p.linkBytes += len(name)
		}
	}
	if err := p.w.WriteHeader(h); err != nil || h.Size == 0 {
		return err
	}
	f, err := reopen(handle, unix.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = io.CopyN(p.w, f, h.Size)
	return err
}

func readLink(handle *os.File) (target string, err error) {
	err = (&Dir{handle}).withFD(func(fd int) error {
		buf := make([]byte, unix.PathMax)
		n, err := unix.Readlinkat(fd, "", buf)
		target = string(buf[:max(n, 0)])
		return err
	})
	return target, err
}

// A Tree is a destination for Unpack. Archive entries below Prefix are extracted into Dir.
type Tree struct {
	Prefix string
	Dir    *Dir
	Owners OwnerMap
}

// Unpack extracts an untrusted tar archive of at most limit bytes into trees that no task is using. It fails on special
// files, duplicates, and entries outside the trees or below a symlink. It drops the setuid, setgid and sticky bits.
// After an error, the caller must remove the extracted files.
func Unpack(r io.Reader, trees []Tree, limit int64) error {
	archive := tar.NewReader(r)
	for left := limit; ; {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		size := max(h.Size, minFileBytes)
		if h.Typeflag == tar.TypeDir {
			size = minDirBytes
		}
		if left -= size; left < 0 {
			return fmt.Errorf("the archive %w: over %d bytes", ErrTooLarge, limit)
		}
		if err := unpackEntry(trees, h, archive); err != nil {
			return fmt.Errorf("unpack %.100q: %w", h.Name, err)
		}
	}
}

func unpackEntry(trees []Tree, h *tar.Header, content io.Reader) error {
	if strings.Count(h.Name, "/") >= maxDepth {
		return ErrTooDeep
	}
	for _, t := range trees {
		if rel, ok := strings.CutPrefix(h.Name, t.Prefix+"/"); ok {
			return t.create(rel, h, content)
		}
	}
	return ErrOutside
}

func (t Tree) create(rel string, h *tar.Header, content io.Reader) error {
	dir, base, err := t.Dir.parent("create", rel)
	if err != nil {
		return err
	}
	defer dir.Close()
	perm := fs.FileMode(h.Mode).Perm()
	uid, gid := t.Owners(int(uint32(h.Uid)), int(uint32(h.Gid))) // the kernel would truncate larger IDs
	switch h.Typeflag {
	case tar.TypeDir:
		return dir.Mkdir(base, perm|0o700, uid, gid) // a non-root caller must be able to create files in it
	case tar.TypeSymlink:
		return dir.Symlink(h.Linkname, base, uid, gid)
	case tar.TypeLink:
		return t.link(h.Linkname, dir, base)
	case tar.TypeReg:
		f, err := dir.Create(base, perm, uid, gid)
		if err != nil {
			return err
		}
		_, err = io.Copy(f, content)
		if err := errors.Join(err, f.Close()); err != nil {
			return err
		}
		return dir.SetModTime(base, h.ModTime)
	}
	return ErrNotRegular
}

// link creates a hard link in dir to an earlier entry of the same tree.
func (t Tree) link(entry string, dir *Dir, name string) error {
	rel, ok := strings.CutPrefix(entry, t.Prefix+"/")
	if !ok {
		return ErrOutside
	}
	from, base, err := t.Dir.parent("link", rel)
	if err != nil {
		return err
	}
	defer from.Close()
	return from.withFD(func(source int) error {
		return dir.withFD(func(target int) error { return unix.Linkat(source, base, target, name, 0) })
	})
}
