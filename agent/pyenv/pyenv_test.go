package pyenv

import (
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func TestReadProject(t *testing.T) {
	for requirements, want := range map[string]string{
		"torch\nlib":             "[requirements.txt] [-r ./requirements.txt]",
		"-r more/base.txt\n../x": "[more/base.txt more/pins.txt requirements.txt] [-r ./requirements.txt]",
		"-e ./lib":               "[lib/setup.py requirements.txt] [-r ./requirements.txt]",
		"-e .[train] # it":       "[pyproject.toml requirements.txt] [-r ./requirements.txt -r pyproject.toml --extra=train]",
	} {
		path := t.TempDir()
		rxtest.Must(t, os.CopyFS(path, fstest.MapFS{
			"requirements.txt": {Data: []byte(requirements)}, "more/base.txt": {Data: []byte("-c pins.txt")},
			"more/pins.txt": {}, "lib/setup.py": {}, "train.py": {}, "pyproject.toml": {Data: []byte("[project]")},
		}))
		dir, err := taskfs.Open(path)
		rxtest.Must(t, err)
		p, err := ReadProject(dir, "requirements.txt")
		rxtest.Must(t, err)
		rxtest.Must(t, dir.Close())
		if got := fmt.Sprint(slices.Sorted(maps.Keys(p.files)), p.args); got != want {
			t.Errorf("%q: got %s, want %s", requirements, got, want)
		}
	}
}

func TestIndexProxyHidesCredentials(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, password, _ := r.BasicAuth()
		w.Header().Set("Content-Type", "text/html")
		fmt.Fprintf(w, "%t http://%s/file", password == "hidden", r.Host)
	}))
	defer server.Close()
	index, err := ParseIndex(strings.Replace(server.URL, "//", "//user:hidden@", 1) + "/simple")
	rxtest.Must(t, err)
	address, stop, err := serveIndex(index, "red", func(string) (net.Listener, error) {
		return net.Listen("tcp", "127.0.0.1:0")
	})
	rxtest.Must(t, err)
	defer stop()
	_, local, _ := strings.Cut(address, "@")
	if strings.Contains(address, "hidden") {
		t.Errorf("the address %s has the password", address)
	}

	for request, want := range map[string]string{
		"GET " + address:      "200 true http://" + strings.TrimSuffix(local, "/simple") + "/file",
		"GET http://" + local: "401 ",
		"POST " + address:     "405 ",
	} {
		method, url, _ := strings.Cut(request, " ")
		req, err := http.NewRequestWithContext(t.Context(), method, url, nil)
		rxtest.Must(t, err)
		res, err := server.Client().Do(req)
		rxtest.Must(t, err)
		body, _ := io.ReadAll(res.Body)
		res.Body.Close()
		if got := fmt.Sprintf("%d %s", res.StatusCode, body); got != want {
			t.Errorf("%s: got %q, want %q", request, got, want)
		}
	}
}
