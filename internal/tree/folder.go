package tree

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash/fnv"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// A folder is cut into parts, so that an edit replaces one small manifest.
const (
	minPartFiles = 256 // on average
	usualParts   = 48  // beyond that, the parts grow instead
	// partListBytes limits the estimated size of a part's manifest, unless it has only one file.
	partListBytes = MaxManifestBytes / 2
)

// A LocalFile is a regular file, a directory or a link in a folder.
type LocalFile struct {
	Path string // relative to the folder, with slashes
	Info fs.FileInfo
	Link string // target
}

// ListFiles returns everything below a folder, for a FolderUpload.
func ListFiles(dir string) (files []LocalFile, err error) {
	folder := os.DirFS(dir)
	err = fs.WalkDir(folder, ".", func(path string, e fs.DirEntry, err error) error {
		if err != nil || path == "." {
			return err
		}
		if e.Type()&^(fs.ModeDir|fs.ModeSymlink) != 0 {
			return fmt.Errorf("%q is not a file, folder or link", path)
		}

		file := LocalFile{Path: path}
		file.Info, err = e.Info()
		if err == nil && e.Type() == fs.ModeSymlink {
			file.Link, err = fs.ReadLink(folder, path)
		}
		files = append(files, file)
		return err
	})
	return files, err
}

// A FolderUpload stores a folder as the next version in its set.
type FolderUpload struct {
	Dir   *taskfs.Dir
	Files []LocalFile // in a repeatable order, parents first

	Base *cluster.StoredCheckpoint // the previous version, or nil
	Get  Source                    // of the objects of Base
	Put  func(ctx context.Context, name string, data []byte) error
	// Progress receives the bytes that have been read, of those that may have to be. It may be nil.
	Progress func(done, total int64)
}

// Uploaded describes the result of a FolderUpload, which the servers must then accept.
type Uploaded struct {
	Parts []cluster.CheckpointPart
	Bases []string // the manifests of the previous version that it needs
	Sent  int64    // bytes
}

// UploadFolder uploads what the previous version lacks. It does not read the files that have not been touched since.
// A file gets a new modification time if its contents differ from the previous version's, and only then.
func UploadFolder(ctx context.Context, f FolderUpload) (*Uploaded, error) {
	trees, err := splitFolder(f.Files)
	if err != nil {
		return nil, err
	}
	outdated := map[string]cluster.CheckpointPart{} // by digest of the files' metadata
	if f.Base != nil {
		for _, p := range f.Base.Parts {
			outdated[p.Tree.All] = p
		}
	}

	result := &Uploaded{Parts: make([]cluster.CheckpointPart, len(trees))}
	var done, total int64
	for i, t := range trees {
		if p, unchanged := outdated[t.metadataDigest()]; unchanged {
			result.Parts[i] = p
			result.Bases = append(result.Bases, p.Manifest)
			delete(outdated, p.Tree.All)
		} else {
			total += t.Bytes
		}
	}

	u := NewUpload(f.Put)
	report := func(bytes int64) {
		done += bytes
		if f.Progress != nil {
			f.Progress(done, total)
		}
	}
	u.Progress = report
	previous, err := f.reuse(ctx, u, outdated)
	if err != nil {
		return nil, err
	}
	for i, t := range trees {
		if result.Parts[i].Manifest != "" {
			continue
		}
		end := done + t.Bytes
		if result.Parts[i], err = f.uploadPart(ctx, u, t, previous); err != nil {
			return nil, err
		}
		result.Sent += result.Parts[i].Uploaded
		report(end - done) // the files that needed no reading
	}
	result.Bases = append(result.Bases, u.bases...)
	return result, nil
}

// reuse lets an upload share the data of some parts of the previous version. It returns their files by path.
func (f FolderUpload) reuse(
	ctx context.Context, u *Upload, parts map[string]cluster.CheckpointPart,
) (map[string]*File, error) {
	files := map[string]*File{}
	for _, part := range parts {
		m, err := f.Get.Manifest(ctx, part)
		if errors.Is(err, ErrDamaged) || cluster.CodeOf(err) == cluster.CodeForbidden {
			continue
		}
		if err != nil {
			return nil, err
		}
		u.Reuse(part.Manifest, m)
		for i := range m.Files {
			files[m.Files[i].Path] = &m.Files[i]
		}
	}
	return files, nil
}

func (f FolderUpload) uploadPart(
	ctx context.Context, u *Upload, t *Listing, previous map[string]*File,
) (part cluster.CheckpointPart, _ error) {
	u.nextManifest()
	m, _, err := u.Run(ctx, f.Dir, t, (*Scanned).Entry)
	if errors.Is(err, ErrChanged) {
		return part, fmt.Errorf("%w: try again once nothing writes to it, or leave it out", err)
	}
	if err != nil {
		return part, err
	}
	for i := range m.Files {
		now := &m.Files[i]
		switch old := previous[now.Path]; {
		case old == nil:
		case sameContents(old, now):
			now.ModTime = old.ModTime
		case now.ModTime/int64(time.Second) <= old.ModTime/int64(time.Second): // some readers see only whole seconds
			now.ModTime = old.ModTime + int64(time.Second)
		}
	}

	encoded, _ := json.Marshal(m) // Run has encoded it once
	if err := f.Put(ctx, u.id, encoded); err != nil {
		return part, err
	}
	part = u.Part(m, encoded)
	part.Tree = f.digests(t)
	return part, nil
}

// splitFolder cuts a folder at paths that depend only on their own names. Adding a file then changes only one part.
func splitFolder(files []LocalFile) (trees []*Listing, _ error) {
	average := uint32(minPartFiles)
	for len(files) > usualParts*int(average) {
		average *= 2
	}

	trees = []*Listing{new(Listing)}
	listBytes := 0
	for _, local := range files {
		f := &Scanned{Stat: StatOf(local.Info), Path: local.Path, Link: local.Link}
		if err := f.CheckName(); err != nil {
			return nil, err
		}
		const entryBytes, chunkEntryBytes = 200, 100
		bytes := entryBytes + len(f.Path) + int(f.Size/chunkBytes)*chunkEntryBytes
		name := fnv.New32a()
		name.Write([]byte(f.Path))

		t := trees[len(trees)-1]
		cut := (name.Sum32()>>8)%average == 0 || listBytes+bytes > partListBytes
		if cut && len(t.Files) > 0 {
			t = new(Listing)
			trees = append(trees, t)
			listBytes = 0
		}
		listBytes += bytes
		t.Files = append(t.Files, f)
		if f.Mode.IsRegular() {
			t.Bytes += f.Size
		}
	}
	if len(trees) > cluster.MaxFolderParts {
		return nil, errors.New("it has too many large files: put them in a bucket, or use a volume with --mount")
	}
	return trees, nil
}

// metadataDigest returns a text that changes whenever a file is touched. It is new each time while a file is so fresh
// that a further write could leave the same times.
func (t *Listing) metadataDigest() string {
	sum := sha256.New()
	for _, f := range t.Files {
		fmt.Fprintf(sum, "%q", f.Path)
		if !f.Mode.IsDir() {
			fmt.Fprintln(sum, f.Stat)
		}
	}
	if slices.ContainsFunc(t.Files, func(f *Scanned) bool { return f.Mode.IsRegular() && f.fresh() }) {
		fmt.Fprintln(sum, time.Now().UnixNano())
	}
	return fmt.Sprintf("%x", sum.Sum(nil)[:16])
}
