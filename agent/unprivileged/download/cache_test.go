package download

import (
	"archive/tar"
	"bytes"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func TestCache(t *testing.T) {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	rxtest.Must(t, w.WriteHeader(&tar.Header{Name: "bin/run", Mode: 0o755, Size: 2}))
	_, _ = w.Write([]byte("hi"))
	rxtest.Must(t, w.WriteHeader(&tar.Header{Name: "link", Typeflag: tar.TypeSymlink, Linkname: "bin/run"}))
	rxtest.Must(t, w.Close())
	var requests atomic.Int64
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests.Add(1)
		_, _ = w.Write(archive.Bytes())
	}))
	defer web.Close()

	log := slog.New(slog.DiscardHandler)
	blobs, err := blob.OpenCache(t.TempDir(), 1<<20, log, nil)
	rxtest.Must(t, err)
	defer blobs.Close()
	d := &artifact.Downloader{Networks: []string{"*=127.0.0.1/32"}, Host: host(), Cache: artifact.NewCache(blobs, log)}
	// get downloads the archive, checks the files, and then modifies them.
	get := func(t *testing.T, change func(*artifact.Request)) {
		r := artifact.Request{
			Source: web.URL + "/a.tar", Options: map[string]string{"checksum": blob.Sum(archive.Bytes()).String()},
			Headers: map[string]string{"Authorization": secret}, Namespace: "a", Scratch: filepath.Join(t.TempDir(), "s"),
		}
		change(&r)
		dest := t.TempDir()
		to, err := taskfs.Open(dest)
		rxtest.Must(t, err)
		defer to.Close()
		rxtest.Must(t, d.Get(t.Context(), r, func(result *taskfs.Dir) error {
			return result.Merge(t.Context(), to, -1, -1, func(string) {})
		}))
		if got, want := describeTree(t, dest), "bin/run*=hi link->bin/run"; got != want {
			t.Errorf("got files %q, want %q", got, want)
		}
		rxtest.Must(t, os.WriteFile(filepath.Join(dest, "bin/run"), []byte("no"), 0))
	}
	same := func(*artifact.Request) {}

	var tasks sync.WaitGroup
	for range 3 {
		tasks.Go(func() { t.Run("at once", func(t *testing.T) { get(t, same) }) })
	}
	tasks.Wait()
	if got := requests.Load(); got != 1 {
		t.Errorf("three tasks made %d requests, want 1", got)
	}

	for _, c := range []struct {
		name   string
		change func(*artifact.Request)
		want   int64 // requests for two tasks
	}{
		{"after a restart", func(*artifact.Request) { d.Cache = artifact.NewCache(blobs, log) }, 0},
		{"another namespace", func(r *artifact.Request) { r.Namespace = "b" }, 1},
		{"other credentials", func(r *artifact.Request) { r.Headers = nil }, 1},
		{"no checksum", func(r *artifact.Request) { r.Options = nil }, 2},
		{"a secret", func(r *artifact.Request) { r.Secret = true }, 2},
		{"evicted", func(*artifact.Request) { _, _ = blobs.Shrink(1 << 20) }, 2},
	} {
		t.Run(c.name, func(t *testing.T) {
			requests.Store(0)
			get(t, c.change)
			get(t, c.change)
			if got := requests.Load(); got != c.want {
				t.Errorf("got %d requests, want %d", got, c.want)
			}
		})
	}
}
