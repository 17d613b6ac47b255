package console

import (
	"compress/gzip"
	"context"
	"crypto/sha256"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

var update = flag.Bool("update", false, "rewrite dist.sha256")

// TestDistMatchesSources fails if the sources, the API's description or dist have changed since `make console`. It
// needs no npm. `make test-console` also repeats the build.
func TestDistMatchesSources(t *testing.T) {
	hash := sha256.New()
	for _, root := range []string{
		"../../docs/reference/openapi.json", "package-lock.json", "tsconfig.json", "vite.config.ts", "src", "dist",
	} {
		err := filepath.WalkDir(root, func(name string, entry fs.DirEntry, err error) error {
			if err != nil || entry.IsDir() || entry.Name() == "schema.d.ts" || strings.HasPrefix(entry.Name(), ".") {
				return err
			}
			content, err := os.ReadFile(name)
			fmt.Fprintf(hash, "%s %x\n", name, sha256.Sum256(content))
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	got := fmt.Sprintf("%x\n", hash.Sum(nil))
	if *update {
		if err := os.WriteFile("dist.sha256", []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile("dist.sha256"); got != string(want) {
		t.Errorf("dist was not built from these sources: run make console (got %q, want %q, error %v)", got, want, err)
	}
}

func serve(name string, compressed bool) (*httptest.ResponseRecorder, bool) {
	w := httptest.NewRecorder()
	return w, ServeFile(w, httptest.NewRequest("GET", "/ui/"+name, nil), name, compressed)
}

func TestFirstPageIsSmall(t *testing.T) {
	page, _ := serve("", false)
	links := regexp.MustCompile(`"/ui/([^"]+)"`).FindAllStringSubmatch(page.Body.String(), -1)
	if len(links) < 3 {
		t.Fatalf("got links %q, want a script, a style sheet and an icon", links)
	}
	total := page.Body.Len()
	for _, link := range links {
		w, _ := serve(link[1], true)
		total += w.Body.Len()
		z, err := gzip.NewReader(w.Body)
		if err != nil {
			t.Fatal(err)
		}
		got, _ := io.ReadAll(z)
		if want, _ := dist.ReadFile("dist/" + link[1]); string(got) != string(want) {
			t.Errorf("%s differs from the file in dist", link[1])
		}
	}
	if total > 190_000 { // leaves 10 kB for the data
		t.Errorf("the first page has %d bytes, want at most 190,000", total)
	}
}

func TestServeFile(t *testing.T) {
	t.Run("every file has a type", func(t *testing.T) {
		for name := range files() {
			if contentTypes[path.Ext(name)] == "" {
				t.Errorf("contentTypes lacks the extension of %s", name)
			}
		}
	})
	t.Run("a missing asset is not the page", func(t *testing.T) {
		if _, found := serve("assets/gone.js", false); found {
			t.Error("got a file, want none")
		}
	})
	t.Run("only the terminal allows inline styles", func(t *testing.T) {
		for name, want := range map[string]bool{"": false, "jobs/terminal/": false, "terminal/1": true} {
			w, _ := serve(name, false)
			policy := w.Header().Get("Content-Security-Policy")
			if !strings.Contains(policy, "script-src 'self';") || strings.Contains(policy, "unsafe") != want {
				t.Errorf("%q has the policy %s", name, policy)
			}
		}
	})
}

func TestPastTrafficSelectsOnlyTheModels(t *testing.T) {
	var queries []string
	models := []*cluster.Model{{Name: "a.b"}, {Name: "c"}, {Name: "new", CreateTime: time.Now().UnixNano()}}
	history := func(_ context.Context, query string, _ time.Time, _ time.Duration, n int) ([]float64, error) {
		queries = append(queries, query)
		return make([]float64, n), nil
	}
	if _, err := PastTraffic(t.Context(), history, nil, time.Now(), time.Hour); err != nil || queries != nil {
		t.Fatalf("without models: got queries %q and error %v, want neither", queries, err)
	}
	if _, err := PastTraffic(t.Context(), history, models, time.Now(), time.Hour); err != nil {
		t.Fatal(err)
	}
	for _, query := range queries {
		if got, want := strings.Count(query, `{model=~"a\\.b|c",`), strings.Count(query, "rxvision_"); got != want {
			t.Errorf("%s restricts %d of its %d metrics to the models", query, got, want)
		}
	}
}

// The time that a match takes would tell a caller about the names in hidden rows.
func TestHiddenRowsAreNotSearched(t *testing.T) {
	rows := []*watchedRow{{}}
	paginate(rows, Filter{Text: "secret", Limit: 1}, func(*watchedRow) bool { return false })
	if rows[0].read {
		t.Error("the text of a hidden row was read")
	}
}

type watchedRow struct{ read bool }

func (r *watchedRow) keys() (text, status string) {
	r.read = true
	return "secret", ""
}
