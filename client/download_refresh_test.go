package client

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/tree"
)

// storedTree returns a tree from words of the forms FILE=TEXT, LINK>TARGET and FOLDER.
func storedTree(t *testing.T, words string) *StoredFiles {
	var m tree.Manifest
	objects := map[string]string{}
	for word := range strings.FieldsSeq(words) {
		name, text, isFile := strings.Cut(word, "=")
		name, link, isLink := strings.Cut(name, ">")
		f := tree.File{Path: name, Link: link, Dir: !isFile && !isLink}
		if isFile {
			sum, pack := sha256.Sum256([]byte(text)), fmt.Sprintf("%016d", len(m.Packs))
			f.Chunks = []tree.Chunk{{Sum: sum[:], Pack: len(m.Packs), Size: len(text)}}
			m.Packs = append(m.Packs, tree.Pack{Name: pack, Size: len(text)})
			objects[pack] = strings.TrimPrefix(text, "damaged")
		}
		m.Files = append(m.Files, f)
	}
	encoded, _ := json.Marshal(m)
	objects["manifest"] = string(encoded)

	part := cluster.CheckpointPart{Manifest: "manifest", Digest: fmt.Sprintf("%x", sha256.Sum256(encoded)), Size: m.Size()}
	source := func(_ context.Context, name string) ([]byte, error) { return []byte(objects[name]), nil }
	stored := &cluster.StoredCheckpoint{Parts: []cluster.CheckpointPart{part}}
	contents, err := tree.Reader{Source: source}.Read(t.Context(), stored)
	rxtest.Must(t, err)
	return contents
}

func describeFiles(t *testing.T, dir string) string {
	var words []string
	rxtest.Must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() && name != downloadRecord {
			text, _ := os.ReadFile(filepath.Join(dir, name))
			words = append(words, name+"="+string(text))
		}
		return err
	}))
	return strings.Join(words, " ")
}

func TestRefresh(t *testing.T) {
	for name, c := range map[string]struct{ first, edited, second, only, job, want, problem string }{
		"changes":         {first: "a=1 b=1 old=1", second: "a=1 b=2 d d/c=2", want: "a=1 b=2 d/c=2 old=1"},
		"edit is kept":    {first: "a=1 b=1", edited: "a", second: "a=1 b=2", want: "a=mine b=2"},
		"both changed":    {first: "a=1 b=1", edited: "b", second: "a=2 b=2", want: "a=1 b=mine", problem: "move it"},
		"user's own file": {edited: "a", second: "a=2", want: "a=mine", problem: "move it"},
		"another job":     {first: "a=1", job: "other", second: "a=2", want: "a=1", problem: "not empty"},
		"damaged data":    {first: "a=1", second: "a=2 b=damaged", want: "a=1", problem: "damaged"},
		"through a link":  {first: "d l>d", second: "l/x=2", problem: "move it"},
		"link for folder": {first: "d d/a=1", second: "d>e", want: "d/a=1", problem: "move it"},
		"forged record":   {first: ".rxvision>d d", second: ".RXvision/Download/files.json=2"},
		"folded name":     {second: ".rxvi\u017fion/download/files.json=2"},
		"Git in two steps": {
			first: "d d/HEAD=1", second: "d d/refs d/config=2", want: "d/HEAD=1", problem: "Git repository",
		},
		"pick by name":  {second: "a.pt=1 b=1 d d/c.pt=1", only: "*.pt", want: "a.pt=1 d/c.pt=1"},
		"pick by path":  {second: "a=1 d d/a=1 e e/f=1", only: "./a e/", want: "a=1 e/f=1"},
		"pick nothing":  {second: "a=1", only: "b", problem: "no stored file matches"},
		"wrong pattern": {second: "a=1", only: "[", problem: "syntax error"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			download := func(words, only, job string) error {
				r := &downloadReport{DownloadOptions: DownloadOptions{Refresh: true, Only: strings.Fields(only)}}
				contents := storedTree(t, words)
				if err := r.choose(contents); err != nil {
					return err
				}
				return r.write(t.Context(), contents, apitype.Checkpoint{CheckpointKey: cluster.CheckpointKey{JobID: job}}, dir)
			}
			rxtest.Must(t, download(c.first, "", ""))
			if c.edited != "" {
				rxtest.Must(t, os.WriteFile(filepath.Join(dir, c.edited), []byte("mine"), 0o600))
			}

			err := download(c.second, c.only, c.job)
			if (err == nil) != (c.problem == "") || !strings.Contains(fmt.Sprint(err), c.problem) {
				t.Errorf("got the error %v, want %q", err, c.problem)
			}
			if got := describeFiles(t, dir); got != c.want {
				t.Errorf("got the files %q, want %q", got, c.want)
			}
		})
	}
}

func TestRefreshRefusesOtherWorkAndASecondWriter(t *testing.T) {
	dir := t.TempDir()
	download := func(work, files string) error {
		r := &downloadReport{DownloadOptions: DownloadOptions{Refresh: true}}
		from := apitype.Checkpoint{StoredCheckpoint: cluster.StoredCheckpoint{Work: work}}
		return r.write(t.Context(), storedTree(t, files), from, dir)
	}
	rxtest.Must(t, download("first", "a=1"))
	if err := download("second", "a=2"); !strings.Contains(fmt.Sprint(err), "not empty") {
		t.Errorf("other work: got error %v, want a refusal of the folder", err)
	}

	unlock, err := lockFolder(dir)
	rxtest.Must(t, err)
	defer unlock()
	if err := download("first", "a=2"); !strings.Contains(fmt.Sprint(err), "another download") {
		t.Errorf("locked folder: got error %v, want one that names the other download", err)
	}
}
