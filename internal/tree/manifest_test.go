package tree

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// FuzzManifest checks that an accepted manifest stays inside its directory and its packs.
func FuzzManifest(f *testing.F) {
	seed, err := json.Marshal(Manifest{
		Packs: []Pack{{"0123456789abcdef-0", 4}},
		Files: []File{{Path: "a", Chunks: []Chunk{{Sum: make([]byte, 32), Size: 4}, {Hole: 9}}}, {Path: "b", Link: "a"}},
	})
	rxtest.Must(f, err)
	f.Add(seed, int64(4))
	f.Fuzz(func(t *testing.T, data []byte, size int64) {
		m, err := ParseManifest(cluster.CheckpointPart{Digest: digest(data), Size: size}, data)
		if err != nil {
			return
		}
		NewUpload(nil).Reuse("", m)
		for _, file := range m.Files {
			if !filepath.IsLocal(file.Path) {
				t.Errorf("accepted the path %q", file.Path)
			}
			for _, c := range file.Chunks {
				if c.Hole == 0 && c.Offset+c.Size > m.Packs[c.Pack].Size {
					t.Errorf("accepted the chunk %+v", c)
				}
			}
		}
	})
}

func TestElementsAreCountedBeforeDecoding(t *testing.T) {
	many := strings.Repeat("{},", MaxManifestBytes/4) + "{}"
	for name, text := range map[string]string{
		"files":  `{"Files":[` + many + `]}`,
		"packs":  `{"Packs":[` + many + `]}`,
		"chunks": `{"Files":[{"Path":"\"]","Chunks":[` + many + `]}]}`,
	} {
		t.Run(name, func(t *testing.T) {
			data := []byte(text)
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			_, err := ParseManifest(cluster.CheckpointPart{Digest: digest(data)}, data)
			runtime.ReadMemStats(&after)

			if !errors.Is(err, ErrDamaged) {
				t.Errorf("got %v, want ErrDamaged", err)
			}
			if used := after.TotalAlloc - before.TotalAlloc; used > 1<<20 {
				t.Errorf("refusing it took %d bytes, want less than 1 MiB", used)
			}
		})
	}
}

func TestLimitsOfATree(t *testing.T) {
	numbered := func(n int, suffix string) (files []File) {
		for i := range n {
			files = append(files, File{Path: fmt.Sprint(i, suffix), Dir: true})
		}
		return files
	}
	for _, c := range []struct {
		name  string
		files []File
		want  string
	}{
		{"names that look like JSON", numbered(100, `,[{"\`), "<nil>"},
		{"a long list", numbered(5000, ""), "its list of files exceeds 1 MiB"},
		{"implied directories", numbered(10, strings.Repeat("/a", 200)), "omit more than 1024 directories"},
		{"a long version", []File{{Path: "a", Version: strings.Repeat("v", 100)}}, "has the wrong contents"},
		{"endless holes", []File{{Path: "a", Chunks: []Chunk{{Hole: maxFileBytes}, {Hole: 1}}}}, "has the wrong contents"},
	} {
		t.Run(c.name, func(t *testing.T) {
			data, err := json.Marshal(Manifest{Files: c.files})
			rxtest.Must(t, err)
			r := Reader{Source: func(context.Context, string) ([]byte, error) { return data, nil }, MaxListBytes: 1 << 20}
			_, err = r.Read(t.Context(), &cluster.StoredCheckpoint{Parts: []cluster.CheckpointPart{{Digest: digest(data)}}})
			if !strings.Contains(fmt.Sprint(err), c.want) {
				t.Errorf("got %v, want %q", err, c.want)
			}
		})
	}
}

func TestMalformedManifests(t *testing.T) {
	parse := func(change func(*Manifest, *File, *Chunk)) error {
		m := &Manifest{
			Packs: []Pack{{packName, 4}, {"0123456789abcdef-1", PackBytes}},
			Files: []File{{Path: strings.Repeat("a", maxPathBytes), Chunks: []Chunk{chunkOf("bcd")}}},
		}
		change(m, &m.Files[0], &m.Files[0].Chunks[0])
		_, err := ParseManifest(encode(t, m))
		return err
	}
	rxtest.Must(t, parse(func(*Manifest, *File, *Chunk) {}))

	for name, change := range map[string]func(*Manifest, *File, *Chunk){
		"pack of another set":   func(m *Manifest, _ *File, _ *Chunk) { m.Packs[1].Name = "../other/" + packName },
		"negative pack size":    func(m *Manifest, _ *File, _ *Chunk) { m.Packs[1].Size = -1 },
		"oversized pack":        func(m *Manifest, _ *File, _ *Chunk) { m.Packs[1].Size++ },
		"path outside":          func(_ *Manifest, f *File, _ *Chunk) { f.Path = "../a" },
		"absolute path":         func(_ *Manifest, f *File, _ *Chunk) { f.Path = "/a" },
		"path of the root":      func(_ *Manifest, f *File, _ *Chunk) { f.Path = "." },
		"path with a NUL":       func(_ *Manifest, f *File, _ *Chunk) { f.Path = "a\x00" },
		"long path":             func(_ *Manifest, f *File, _ *Chunk) { f.Path += "a" },
		"directory with data":   func(_ *Manifest, f *File, _ *Chunk) { f.Dir = true },
		"link with data":        func(_ *Manifest, f *File, _ *Chunk) { f.Link = "b" },
		"short checksum":        func(_ *Manifest, _ *File, c *Chunk) { c.Sum = c.Sum[1:] },
		"negative pack index":   func(_ *Manifest, _ *File, c *Chunk) { c.Pack = -1 },
		"unlisted pack":         func(_ *Manifest, _ *File, c *Chunk) { c.Pack = 2 },
		"hole with data":        func(_ *Manifest, _ *File, c *Chunk) { c.Hole = 1 },
		"negative offset":       func(_ *Manifest, _ *File, c *Chunk) { c.Offset = -1 },
		"empty chunk":           func(_ *Manifest, _ *File, c *Chunk) { c.Size = 0 },
		"chunk beyond its pack": func(_ *Manifest, _ *File, c *Chunk) { c.Size++ },
	} {
		t.Run(name, func(t *testing.T) {
			if err := parse(change); !errors.Is(err, ErrDamaged) {
				t.Errorf("got %v, want ErrDamaged", err)
			}
		})
	}
}

func TestManifestMustMatchItsPart(t *testing.T) {
	part, data := encode(t, &Manifest{Files: []File{{Path: "a"}}})
	for _, other := range []cluster.CheckpointPart{{Digest: digest(nil)}, {Digest: part.Digest, Size: 1}} {
		if _, err := ParseManifest(other, data); !errors.Is(err, ErrDamaged) {
			t.Errorf("part %+v: got %v, want ErrDamaged", other, err)
		}
	}
}
