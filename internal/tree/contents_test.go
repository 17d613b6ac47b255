package tree

import (
	"archive/tar"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// The only pack of the trees in these tests.
const packName, packData = "0123456789abcdef-0", "abcdef"

// chunkOf returns the chunk for a substring of packData.
func chunkOf(text string) Chunk {
	sum := sha256.Sum256([]byte(text))
	return Chunk{Sum: sum[:], Offset: strings.Index(packData, text), Size: len(text)}
}

func encode(t *testing.T, m *Manifest) (cluster.CheckpointPart, []byte) {
	data, err := json.Marshal(m)
	rxtest.Must(t, err)
	return cluster.CheckpointPart{Manifest: digest(data), Digest: digest(data), Size: m.Size()}, data
}

// readRanks reads a tree that has one part for each list of files.
func readRanks(t *testing.T, ranks ...[]File) (*Contents, error) {
	objects := map[string][]byte{packName: []byte(packData)}
	stored := &cluster.StoredCheckpoint{Kind: cluster.KindSaved}
	for rank, files := range ranks {
		part, data := encode(t, &Manifest{Packs: []Pack{{packName, len(packData)}}, Files: files})
		part.Rank = rank
		objects[part.Manifest] = data
		stored.Parts = append(stored.Parts, part)
	}
	source := func(_ context.Context, name string) ([]byte, error) { return bytes.Clone(objects[name]), nil }
	return Reader{Source: source}.Read(t.Context(), stored)
}

// sparseText is the content of dir/sparse in sampleTree.
const sparseText = "abc\x00\x00def"

func sampleTree(t *testing.T) *Contents {
	c, err := readRanks(t, []File{
		{Path: "dir", Dir: true},
		{Path: "dir/sparse", Chunks: []Chunk{chunkOf("abc"), {Hole: 2}, chunkOf("def")}},
		{Path: "empty", Dir: true},
		{Path: "inside", Link: "dir/sparse"},
		{Path: "outside", Link: "../secret"},
		{Path: "run", Executable: true, Chunks: []Chunk{chunkOf("a")}},
	})
	rxtest.Must(t, err)
	return c
}

func TestCopyRange(t *testing.T) {
	c := sampleTree(t)
	for offset := range len(sparseText) + 1 {
		for limit := range len(sparseText) + 1 {
			var got strings.Builder
			rxtest.Must(t, c.CopyRange(t.Context(), &got, "dir/sparse", int64(offset), int64(limit)))
			if want := sparseText[offset:min(offset+limit, len(sparseText))]; got.String() != want {
				t.Errorf("%d bytes from %d: got %q, want %q", limit, offset, &got, want)
			}
		}
	}
}

func TestReadFile(t *testing.T) {
	c := sampleTree(t)
	const size = int64(len(sparseText))
	if got, err := c.ReadFile(t.Context(), "dir/sparse", size); string(got) != sparseText {
		t.Errorf("got %q (error %v), want %q", got, err, sparseText)
	}
	for path, want := range map[string]cluster.Code{
		"dir/sparse": cluster.CodeTooLarge, // holes count
		"dir":        cluster.CodeNotFound,
		"inside":     cluster.CodeNotFound,
		"missing":    cluster.CodeNotFound,
	} {
		if _, err := c.ReadFile(t.Context(), path, size-1); cluster.CodeOf(err) != want {
			t.Errorf("%s: got %v, want %s", path, err, want)
		}
	}
}

func TestSelect(t *testing.T) {
	for name, want := range map[string]string{
		"dir": "true [sparse]", "dir/sparse": "true [sparse]", "empty": "true []", "inside": "false []", "di": "false []",
	} {
		c := sampleTree(t)
		found := c.Select(name)
		var paths []string
		for _, f := range c.Files {
			paths = append(paths, f.Path)
		}
		if got := fmt.Sprint(found, paths); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}

func TestOnlyRegularFilesBecomeModels(t *testing.T) {
	c := sampleTree(t)
	if got := c.Regular(); len(got) != 2 {
		t.Errorf("got the regular files %+v, want dir/sparse and run", got)
	}
	if got := c.Renamed(func(path string) (string, bool) { return path, path != "run" }); len(got.Files) != 1 {
		t.Errorf("got the renamed files %+v, want dir/sparse", got.Files)
	}
}

func TestWriteTar(t *testing.T) {
	c := sampleTree(t)
	const size = int64(len(sparseText + "a"))
	var archive bytes.Buffer
	if err := c.WriteTar(t.Context(), &archive, "p", size-1); cluster.CodeOf(err) != cluster.CodeTooLarge {
		t.Errorf("above the limit: got %v, want %s", err, cluster.CodeTooLarge)
	}
	rxtest.Must(t, c.WriteTar(t.Context(), &archive, "p", size))

	var got []string
	r := tar.NewReader(&archive)
	for h, err := r.Next(); !errors.Is(err, io.EOF); h, err = r.Next() {
		rxtest.Must(t, err)
		data, err := io.ReadAll(r)
		rxtest.Must(t, err)
		got = append(got, fmt.Sprintf("%s %s=%s%s", h.FileInfo().Mode(), h.Name, h.Linkname, data))
	}
	want := []string{
		"drwxr-xr-x p/dir=", "drwxr-xr-x p/empty=", "Lrw-r--r-- p/inside=dir/sparse",
		"-rw-r--r-- p/dir/sparse=" + sparseText, "-rwxr-xr-x p/run=a",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestCreate(t *testing.T) {
	path := t.TempDir()
	dir, err := taskfs.Open(path)
	rxtest.Must(t, err)
	defer dir.Close()
	target := Target{
		Dir: dir, Perm: 0o700, UID: -1, GID: -1,
		Skip: func(path string) bool { return path == "empty" }, SkipLink: func(_, _ string) {},
	}

	got, err := target.Create(t.Context(), sampleTree(t), time.Now())
	rxtest.Must(t, err)
	if want := []string{"dir", "inside", "run"}; !slices.Equal(got, want) {
		t.Errorf("created %q, want %q", got, want)
	}

	// A failed restore must not remove what was there before.
	if _, err := target.Create(t.Context(), sampleTree(t), time.Now()); !errors.Is(err, fs.ErrExist) {
		t.Errorf("a second restore: got %v, want ErrExist", err)
	}
	if data, err := os.ReadFile(filepath.Join(path, "inside")); string(data) != sparseText {
		t.Errorf("got %q (error %v), want %q", data, err, sparseText)
	}
}

func TestNoFileIsBelowALink(t *testing.T) {
	_, err := readRanks(t, []File{{Path: "a", Link: "/etc"}}, []File{{Path: "a", Dir: true}, {Path: "a/passwd"}})
	if !errors.Is(err, ErrDamaged) {
		t.Errorf("got %v, want ErrDamaged", err)
	}
}

func TestConflicts(t *testing.T) {
	a, b := []Chunk{chunkOf("a")}, []Chunk{chunkOf("b")}
	c, err := readRanks(t,
		[]File{{Path: "same", Chunks: a}, {Path: "data", Chunks: a}, {Path: "mode"}, {Path: "updated", Stale: true}},
		[]File{
			{Path: "same", Chunks: a},
			{Path: "data", Chunks: b},
			{Path: "mode", Executable: true},
			{Path: "updated", Chunks: b},
		})
	rxtest.Must(t, err)
	if got, want := c.Conflicts(), []string{"data", "mode"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestChangedPackIsDetected(t *testing.T) {
	c := sampleTree(t)
	c.source = func(context.Context, string) ([]byte, error) { return []byte(strings.ToUpper(packData)), nil }
	if _, err := c.ReadFile(t.Context(), "run", 1); !errors.Is(err, ErrDamaged) {
		t.Errorf("got %v, want ErrDamaged", err)
	}
}

func TestRestoredFilesAreNotFromTheFuture(t *testing.T) {
	now := time.Unix(1e9, 0)
	c, err := readRanks(t, []File{
		{Path: "older", ModTime: now.UnixNano()}, {Path: "newer", ModTime: now.Add(time.Hour).UnixNano()},
	})
	rxtest.Must(t, err)
	path := t.TempDir()
	dir, err := taskfs.Open(path)
	rxtest.Must(t, err)
	defer dir.Close()
	_, err = Target{Dir: dir, Perm: 0o700, UID: -1, GID: -1}.Create(t.Context(), c, now)
	rxtest.Must(t, err)

	for name, want := range map[string]time.Time{"older": now.Add(-time.Hour), "newer": now} {
		info, err := os.Stat(filepath.Join(path, name))
		rxtest.Must(t, err)
		if !info.ModTime().Equal(want) {
			t.Errorf("%s: got the time %s, want %s", name, info.ModTime(), want)
		}
	}
}

func TestStaleFileIsGoneOnceARankDeletesIt(t *testing.T) {
	c, err := readRanks(t,
		[]File{{Path: "deleted", Stale: true}, {Path: "kept", Stale: true, Borrowed: true}, {Path: "new"}},
		[]File{{Path: "kept", Stale: true, Chunks: []Chunk{chunkOf("a")}}})
	rxtest.Must(t, err)
	if got, want := c.Regular(), []cluster.ModelFile{{Path: "kept", Size: 1}, {Path: "new"}}; !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
