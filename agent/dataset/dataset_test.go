package dataset

import (
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/unprivileged"
	"github.com/rxvision/rxvision/agent/unprivileged/download"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMain(m *testing.M) {
	proc.Main()
	unprivileged.Main(download.OpenBucket)
	os.Exit(m.Run())
}

// A bucket serves files as S3 does. The key "narrow" may list all, but may not read "b".
type bucket struct {
	mu      sync.Mutex
	files   map[string]string
	fetched []string
}

func (b *bucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if r.URL.Query().Has("list-type") {
		fmt.Fprint(w, "<ListBucketResult>")
		for _, name := range slices.Sorted(maps.Keys(b.files)) {
			text := b.files[name]
			fmt.Fprintf(w, "<Contents><Key>%s</Key><Size>%d</Size><ETag>%.1s</ETag></Contents>", name, len(text), text)
		}
		fmt.Fprint(w, "</ListBucketResult>")
		return
	}

	name := strings.TrimPrefix(r.URL.Path, "/data/")
	if name == "b" && strings.Contains(r.Header.Get("Authorization"), "narrow") {
		w.WriteHeader(http.StatusForbidden)
		return
	}
	if r.Method == http.MethodGet {
		b.fetched = append(b.fetched, name)
	}
	w.Header().Set("ETag", b.files[name][:1])
	fmt.Fprint(w, b.files[name])
}

// serve replaces the files, and returns those that have been fetched so far.
func (b *bucket) serve(files map[string]string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	fetched := slices.Sorted(slices.Values(b.fetched))
	b.files = files
	b.fetched = nil
	return fetched
}

func TestFetch(t *testing.T) {
	cache, err := dircache.Open(t.TempDir(), 8<<20, slog.Default())
	rxtest.Must(t, err)
	t.Cleanup(cache.Close)
	fetcher := NewFetcher(cache)
	pool := helper.NewPool(proc.Probe(t.Context(), ""), helper.DefaultLimits)
	store := new(bucket)
	server := httptest.NewServer(store)
	defer server.Close()
	pin, err := os.Create(filepath.Join(t.TempDir(), "pin"))
	rxtest.Must(t, err)
	defer pin.Close()

	type files = map[string]string
	nested := files{}
	for i := range 20 {
		nested[fmt.Sprint(i, strings.Repeat("/d", 100))] = "1"
	}
	for _, step := range []struct {
		name, tenant, key string
		files             files
		want              string
	}{
		{"first", "red", "wide", files{"a": "1", "b": "2"}, "has [a=1 b=2], fetched [a b]"},
		{"cached", "red", "wide", files{"a": "1", "b": "2"}, "has [a=1 b=2], fetched []"},
		{"cached for another key", "red", "rotated", files{"a": "1", "b": "2"}, "has [a=1 b=2], fetched []"},
		{"cached for a narrower key", "red", "narrow", files{"a": "1", "b": "2"}, `cannot read "b"`},
		{"linked for a narrower key", "red", "narrow", files{"a": "5", "b": "2"}, `cannot read "b"`},
		{"other tenant", "blue", "wide", files{"a": "1", "b": "2"}, "fetched [a b]"},
		{"changed", "red", "wide", files{"a": "1", "b": "3"}, "has [a=1 b=3], fetched [b]"},
		{"resumed after a change", "red", "wide", files{"a": "1", "b": "3"}, `"b" has changed`},
		{"resumed after a deletion", "red", "wide", files{"a": "1"}, `"b" was deleted`},
		{"resumed after an addition", "red", "wide", files{"a": "1", "b": "2", "c": "3"}, "has [a=1 b=2],"},
		{"too large", "red", "wide", files{"a": strings.Repeat("9", 7<<20)}, "does not fit on the node"},
		{"too many implied directories", "red", "wide", nested, "does not fit on the node"},
	} {
		t.Run(step.name, func(t *testing.T) {
			store.serve(step.files)
			h, err := pool.Start(helper.Options{Network: &http.Transport{DialContext: new(net.Dialer).DialContext}})
			rxtest.Must(t, err)
			defer h.Close()
			source := helper.DataSource{Location: "s3://data", Env: map[string]string{
				"AWS_ENDPOINT_URL": server.URL, "AWS_ACCESS_KEY_ID": step.key, "AWS_SECRET_ACCESS_KEY": "secret",
			}}
			if strings.HasPrefix(step.name, "resumed") {
				_, err := pin.Seek(0, io.SeekStart)
				rxtest.Must(t, err)
				source.Files = []*os.File{pin}
			}

			entry, _, err := fetcher.Fetch(t.Context(), Request{Helper: h, Tenant: step.tenant, Key: "k", Source: source})
			defer entry.Release()
			got := fmt.Sprint(err)
			if err == nil {
				got = fmt.Sprintf("has %v, fetched %v", contents(t, entry.Dir()), store.serve(nil))
			}
			if !strings.Contains(got, step.want) {
				t.Fatalf("got %s, want %s", got, step.want)
			}
			if step.name == "first" {
				_, err := helper.WritePin.Call(t.Context(), h.Conn, helper.Attached{Files: []*os.File{pin}})
				rxtest.Must(t, err)
			}
		})
	}
}

func contents(t *testing.T, dir string) (files []string) {
	entries, err := os.ReadDir(dir)
	rxtest.Must(t, err)
	for _, e := range entries {
		text, err := os.ReadFile(filepath.Join(dir, e.Name()))
		rxtest.Must(t, err)
		files = append(files, e.Name()+"="+string(text))
	}
	return files
}
