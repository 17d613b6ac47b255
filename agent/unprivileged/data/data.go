// Package data lists the files of a task's data, and writes them into a directory of the node's cache.
package data

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"math/rand/v2"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

const (
	// maxListing limits a decompressed listing, in bytes.
	maxListing = 256 << 20
	// maxDepth limits the elements of a path, so that the node can measure the directory.
	maxDepth = 200
	// sampleFiles is how many files Version.Check tries, unless it tries all.
	sampleFiles = 256
	// progressInterval is the pause between two reports on a download.
	progressInterval = 15 * time.Second
	blockBytes       = 4096
)

// A Source provides one version of some data.
type Source interface {
	// Origin returns a text that, with the items, identifies the contents.
	Origin() string
	// Items lists the files.
	Items(ctx context.Context) ([]tree.Item, error)
	// CheckAccess returns an error unless the task may read all files for which wanted returns true.
	CheckAccess(ctx context.Context, wanted func(path string) bool) error
	// Write creates the files for which wanted returns true.
	Write(ctx context.Context, to tree.Target, wanted func(path string) bool) error
}

// A Version holds the files that a source has at one time. Call List, and then either Check, or Plan and Fetch. An
// error with cluster.CodeInvalid is permanent.
type Version struct {
	Source Source
	Label  string // of the pin
	Notice func(text string)
	// Link links files from the previous version into the directory, and returns those that it could not link.
	Link func(ctx context.Context, paths []string) (failed []string, _ error)

	items   []tree.Item
	implied int64 // number of directories that are not among the items
	dir     *taskfs.Dir
	linked  map[string]bool
}

// List lists the files. If it is given an earlier pin with the same label, it keeps exactly those, and reports true.
func (v *Version) List(ctx context.Context, pin io.Reader) (pinned bool, err error) {
	if v.items, err = v.Source.Items(ctx); err != nil {
		return false, err
	}
	if s, ok := v.Source.(*stored); ok && s.Conflicts() != nil {
		v.Notice("has only one rank's version of " + errtext.Clip(errtext.Names(s.Conflicts())))
	}
	if len(v.items) > cluster.MaxDataFiles {
		return false, tooMany("files")
	}

	earlier := decode(pin, v.Label)
	if earlier != nil {
		if v.items, err = v.keepPinned(v.items, earlier); err != nil {
			return false, err
		}
	}
	v.implied, err = impliedDirs(v.items)
	return earlier != nil, err
}

func tooMany(what string) error {
	return cluster.Errorf(cluster.CodeInvalid,
		"it has more than %d %s: pack them into shards, or use a volume with --mount", cluster.MaxDataFiles, what)
}

// impliedDirs counts the directories that the items need, but that are not among them. A bucket lists none.
func impliedDirs(items []tree.Item) (n int64, _ error) {
	known := map[string]bool{".": true}
	for _, item := range items {
		if strings.Count(item.Path, "/") >= maxDepth {
			return 0, cluster.Errorf(cluster.CodeInvalid, "%.100q is nested more than %d deep: move it", item.Path, maxDepth)
		}
		if !item.Regular {
			known[item.Path] = true
		}
		for dir := path.Dir(item.Path); !known[dir]; dir = path.Dir(dir) {
			known[dir] = true
			n++
		}
		if n > cluster.MaxDataFiles {
			return 0, tooMany("folders")
		}
	}
	return n, nil
}

// keepPinned returns the items that an earlier attempt has seen. It fails if one has changed.
func (v *Version) keepPinned(items []tree.Item, pinned map[string]string) (kept []tree.Item, _ error) {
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
		v.Notice(fmt.Sprintf("has %d new files, which this run does not see, because it started without them", added))
	}
	return kept, nil
}

// Digest identifies the contents.
func (v *Version) Digest() [16]byte {
	sum := sha256.New()
	fmt.Fprintln(sum, v.Source.Origin())
	for _, item := range v.items {
		fmt.Fprintf(sum, "%q %q\n", item.Path, item.Version)
	}
	return [16]byte(sum.Sum(nil))
}

// Check returns an error unless the task may read all files, or a random sample. The right to list is not the right to
// read.
func (v *Version) Check(ctx context.Context, all bool) error {
	chosen := map[string]bool{}
	for n, i := range rand.Perm(len(v.items)) {
		if all || n < sampleFiles {
			chosen[v.items[i].Path] = true
		}
	}
	return v.Source.CheckAccess(ctx, func(name string) bool { return chosen[name] })
}

// Plan links the files that the previous version has too, given its listing, into an empty directory. It returns the
// bytes that the directory will take, and how many of them are still to be written.
func (v *Version) Plan(ctx context.Context, dir *taskfs.Dir, listing io.Reader) (total, unwritten int64, _ error) {
	v.dir = dir
	if err := v.linkUnchanged(ctx, decode(listing, v.Source.Origin())); err != nil {
		return 0, 0, err
	}

	total = v.implied * blockBytes
	unwritten = total
	for _, item := range v.items {
		total += diskBytes(item)
		if !v.linked[item.Path] {
			unwritten += diskBytes(item)
		}
	}
	return total, unwritten, nil
}

// diskBytes returns the most space that a file can take. On each side of a hole, a block may be partly used.
func diskBytes(item tree.Item) int64 { return item.Size + blockBytes + 2*item.Holes*blockBytes }

func (v *Version) linkUnchanged(ctx context.Context, had map[string]string) error {
	v.linked = map[string]bool{}
	var paths []string
	for _, item := range v.items {
		if item.Regular && had[item.Path] == item.Version {
			v.linked[item.Path] = true
			paths = append(paths, item.Path)
		}
	}
	if err := v.Source.CheckAccess(ctx, func(name string) bool { return v.linked[name] }); err != nil {
		return err
	}

	const batchFiles = 512
	parent := "."
	for batch := range slices.Chunk(paths, batchFiles) {
		for _, name := range batch {
			if path.Dir(name) != parent {
				parent = path.Dir(name)
				_ = v.dir.Mkdir(parent, 0o777, -1, -1) // otherwise the link fails, and Fetch reports why
			}
		}
		failed, err := v.Link(ctx, batch)
		if err != nil {
			return err
		}
		for _, name := range failed {
			delete(v.linked, name)
		}
	}
	return nil
}

// Fetch creates the remaining files, and writes the listing for the next version. Every user may change the files,
// because tasks get only an overlay or a copy.
func (v *Version) Fetch(ctx context.Context, listing io.Writer) error {
	missing := map[string]bool{}
	var bytes int64
	for _, item := range v.items {
		if !v.linked[item.Path] {
			missing[item.Path] = true
			bytes += item.Size
		}
	}

	var done atomic.Int64
	report := func() {
		v.Notice(fmt.Sprintf("is being fetched: %d of %d MiB, in %d files",
			done.Load()>>20, (bytes+1<<20-1)>>20, len(missing)))
	}
	report()
	reporting, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		for sleep.For(reporting, progressInterval) {
			report()
		}
	}()

	var skipped []string
	to := tree.Target{
		Dir: v.dir, Perm: 0o777, UID: -1, GID: -1,
		Progress: func(n int64) { done.Add(n) },
		SkipLink: func(name, _ string) { skipped = append(skipped, name) },
	}
	if err := v.Source.Write(ctx, to, func(name string) bool { return missing[name] }); err != nil {
		return tree.InputError("the data", err)
	}
	if skipped != nil {
		v.Notice(fmt.Sprintf("lacks %s leading out of it: %.200q",
			errtext.Count(len(skipped), "link"), skipped[:min(len(skipped), 3)]))
	}
	return encode(listing, v.items, v.Source.Origin())
}

// WritePin writes the pin, with which List returns the same files again.
func (v *Version) WritePin(w io.Writer) error { return encode(w, v.items, v.Label) }

// encode writes a compressed text with a label, and then a line for each item.
func encode(out io.Writer, items []tree.Item, label string) error {
	var compressed bytes.Buffer
	compressor, _ := gzip.NewWriterLevel(&compressed, gzip.BestSpeed) // the level is valid
	w := bufio.NewWriter(compressor)
	fmt.Fprintf(w, "%q\n", label)
	for _, item := range items {
		fmt.Fprintf(w, "%s %q\n", item.Version, item.Path)
	}
	w.Flush()
	compressor.Close()
	_, err := compressed.WriteTo(out)
	return err
}

// decode returns the versions in an untrusted result of encode, by path. It returns nil if that has another label.
func decode(listing io.Reader, label string) map[string]string {
	r, err := gzip.NewReader(listing)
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

// Stored returns the Source for an input of an allocation's workspace. Unless part is "", it has only that folder or
// file.
func Stored(servers tree.Inputs, ref, part string) Source {
	return &stored{servers: servers, ref: ref, part: part}
}

type stored struct {
	*tree.Contents
	servers   tree.Inputs
	ref, part string
}

func (s *stored) Items(ctx context.Context) (items []tree.Item, err error) {
	if s.Contents, err = tree.ReadInput(ctx, s.servers, s.ref); err != nil {
		return nil, err
	}
	if s.part != "" && !s.Select(s.part) {
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"%s has no folder or file %.200q: check the path with `rxvision job download`", s.ref, s.part)
	}

	isNote := func(item tree.Item) bool { return tree.IsNote(item.Path) }
	return slices.DeleteFunc(s.Contents.Items(), isNote), nil
}

func (*stored) Origin() string { return "" }

// CheckAccess has nothing to do, because the servers list only the trees that the task may read.
func (*stored) CheckAccess(context.Context, func(string) bool) error { return nil }
