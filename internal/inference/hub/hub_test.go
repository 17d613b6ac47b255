package hub

import (
	"crypto/sha1"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

const commit = "751bff37182d3f1213fa05d7196b954e230abad9"

// testHub serves the private repository org/m as the Hugging Face Hub does. It lists one file per page, and redirects
// to another server for the files in onnx/, which are in Git LFS.
type testHub struct {
	*Client
	files    map[string]string
	requests atomic.Int32
	// send, if set, replaces the response with a file's content.
	send func(w http.ResponseWriter, r *http.Request, content string)
}

func newHub(t *testing.T) *testHub {
	model := func(weights string) string {
		return string(onnxtest.Model{Initializers: []onnxtest.Tensor{{External: weights}}}.Bytes())
	}
	h := &testHub{files: map[string]string{
		"config.json": "{}", "model.safetensors": "unused", "text/vocab.txt": "unused", "../marker": "unused",
		"onnx/model.onnx": model("my weights"), "onnx/my weights": "12345", "onnx/test_data_set_0/input_0.pb": "x",
		"onnx/model_q4.onnx": model(""), "bad/lost.onnx": model("w"), "bad/out.onnx": model("../config.json"),
	}}
	send := func(w http.ResponseWriter, r *http.Request) {
		if h.send != nil {
			h.send(w, r, h.files[r.PathValue("file")])
		} else {
			fmt.Fprint(w, h.files[r.PathValue("file")])
		}
	}
	storage := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "" {
			t.Error("the token was sent to another server")
		}
		r.SetPathValue("file", r.URL.Path[1:])
		send(w, r)
	}))
	t.Cleanup(storage.Close)

	mux := http.NewServeMux()
	for _, revision := range []string{"main", "refs%2Fpr%2F7"} {
		mux.HandleFunc("/api/models/org/m/revision/"+revision, func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, `{"sha": %q}`, commit)
		})
	}
	mux.HandleFunc("/api/models/org/m/tree/"+commit, h.page)
	mux.HandleFunc("/org/m/resolve/"+commit+"/{file...}", func(w http.ResponseWriter, r *http.Request) {
		if file := r.PathValue("file"); strings.HasPrefix(file, "onnx/") {
			http.Redirect(w, r, storage.URL+"/"+file, http.StatusFound)
		} else {
			send(w, r)
		}
	})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.requests.Add(1)
		if r.Header.Get("Authorization") != "Bearer secret" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		mux.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)

	t.Setenv("HF_ENDPOINT", server.URL+"/")
	t.Setenv("HF_TOKEN", "secret")
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	var err error
	h.Client, err = FromEnvironment()
	rxtest.Must(t, err)
	h.Progress = func(string) func(int64, int64) { return func(int64, int64) {} }
	return h
}

// page sends one page of the list of files.
func (h *testHub) page(w http.ResponseWriter, r *http.Request) {
	names := slices.Sorted(maps.Keys(h.files))
	i := max(0, slices.Index(names, r.FormValue("cursor")))
	if i+1 < len(names) {
		w.Header().Set("Link", fmt.Sprintf(`<http://%s%s?recursive=true&cursor=%s>; rel="next"`,
			r.Host, r.URL.Path, strings.ReplaceAll(names[i+1], " ", "+")))
	}
	content := h.files[names[i]]
	e := map[string]any{"type": "file", "path": names[i], "size": len(content)}
	if strings.HasPrefix(names[i], "onnx/") {
		e["lfs"] = map[string]string{"oid": fmt.Sprintf("%x", sha256.Sum256([]byte(content)))}
	} else {
		e["oid"] = fmt.Sprintf("%x", sha1.Sum(fmt.Appendf(nil, "blob %d\x00%s", len(content), content)))
	}
	_ = json.NewEncoder(w).Encode([]any{e}) // the client reports a failure
}

func (h *testHub) get(t *testing.T, address string) (string, error) {
	t.Helper()
	from, err := Parse(address)
	if err != nil {
		return "", err
	}
	file, _, err := h.Download(t.Context(), from)
	return file, err
}

func TestDownload(t *testing.T) {
	h := newHub(t)
	progress := map[string]int64{}
	h.Progress = func(name string) func(int64, int64) { return func(done, _ int64) { progress[name] = done } }
	want := map[string]string{
		"1/model.onnx": h.files["onnx/model.onnx"], "1/my weights": "12345", "1/config.json": "{}",
		"1/test_data_set_0/input_0.pb": "x", "1/model.onnx.source": "hf://org/m@" + commit + "/onnx/model.onnx\n",
	}
	check := func(t *testing.T, address string) map[string]string {
		file, err := h.get(t, address)
		rxtest.Must(t, err)
		files, err := modeldir.Files(file)
		rxtest.Must(t, err)
		got := map[string]string{}
		for name, local := range files {
			content, err := os.ReadFile(local)
			rxtest.Must(t, err)
			got[name] = string(content)
		}
		if !maps.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
		return files
	}

	files := check(t, "hf://org/m")
	if len(progress) != 4 || progress["onnx/my weights"] != 5 {
		t.Errorf("got progress %v, want four files, with 5 bytes of weights", progress)
	}
	t.Run("a cached commit needs no network", func(t *testing.T) {
		h.requests.Store(0)
		check(t, "hf://org/m@"+commit)
		if n := h.requests.Load(); n != 0 {
			t.Errorf("got %d requests, want none", n)
		}
	})
	t.Run("a damaged file is downloaded again", func(t *testing.T) {
		rxtest.Must(t, os.WriteFile(files["1/my weights"], []byte("54321"), 0o600))
		check(t, "hf://org/m@refs/pr/7/onnx")
	})
	t.Run("variant", func(t *testing.T) {
		if file, err := h.get(t, "hf://org/m/onnx/model_q4.onnx"); filepath.Base(file) != "model_q4.onnx" {
			t.Errorf("got %q, %v, want model_q4.onnx", file, err)
		}
	})
	t.Run("the folder of sentence-transformers", func(t *testing.T) {
		h = newHub(t)
		for _, name := range []string{"tokenizer.json", "modules.json", "1_Pooling/config.json"} {
			h.files[name] = name
			want["1/"+name] = name
		}
		check(t, "hf://org/m")
	})
}

func TestErrors(t *testing.T) {
	for _, tc := range []struct {
		name, address string
		change        func(*testHub)
		want          string
	}{
		{"no organization", "hf://m", nil, "expected hf://ORG/MODEL"},
		{"dots", "hf://org/..", nil, "expected hf://ORG/MODEL"},
		{"revision", "hf://org/m@v2", nil, "hf://org/m@v2: the hub responded with status 404: check the name"},
		{"no token", "hf://org/m", func(h *testHub) { h.Token = "" }, "private or gated repository, set HF_TOKEN"},
		{"no ONNX file", "hf://org/m/text", nil, "it has no ONNX file: export the model"},
		{"no such file", "hf://org/m/a.onnx", nil, `no "a.onnx"; its ONNX files are ["bad/lost.onnx" "bad/out.onnx" "onnx/`},
		{"path leads out", "hf://org/m/../marker", nil, `the repository has no "../marker"`},
		{"weights lead out", "hf://org/m/bad/out.onnx", nil, `"../config.json" outside its folder`},
		{"weights are missing", "hf://org/m/bad/lost.onnx", nil, `"bad/w", which the repository lacks`},
		{"unreachable", "hf://org/m", func(h *testHub) { h.Endpoint = "http://127.0.0.1:1" }, "cannot reach 127.0.0.1:1"},
		{"wrong large file", "hf://org/m", alter("12345", "54321"), "download onnx/my weights: expected 5 bytes with"},
		{"wrong small file", "hf://org/m", alter("{}", "{}\n"), "download config.json: expected 2 bytes with"},
		{"stalled", "hf://org/m", func(h *testHub) {
			h.Timeout = 200 * time.Millisecond
			h.send = func(_ http.ResponseWriter, r *http.Request, _ string) { <-r.Context().Done() }
		}, "the hub sent nothing for 200ms"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			h := newHub(t)
			if tc.change != nil {
				tc.change(h)
			}
			if _, err := h.get(t, tc.address); !strings.Contains(fmt.Sprint(err), tc.want) {
				t.Errorf("got %v\nwant %s", err, tc.want)
			}
		})
	}
}

// alter makes a hub send other content than it lists.
func alter(from, to string) func(*testHub) {
	return func(h *testHub) {
		h.send = func(w http.ResponseWriter, _ *http.Request, content string) {
			fmt.Fprint(w, strings.ReplaceAll(content, from, to))
		}
	}
}

func TestSavedToken(t *testing.T) {
	home := t.TempDir()
	rxtest.Must(t, os.WriteFile(filepath.Join(home, "token"), []byte("saved\n"), 0o600))
	t.Setenv("HF_HOME", home)
	t.Setenv("HF_TOKEN", "")
	t.Setenv("HF_TOKEN_PATH", "")
	t.Setenv("XDG_CACHE_HOME", home)
	c, err := FromEnvironment()
	rxtest.Must(t, err)
	if c.Token != "saved" {
		t.Errorf("got token %q, want the saved one", c.Token)
	}
}

func TestCacheIsBounded(t *testing.T) {
	h := newHub(t)
	h.CacheBytes = 150_000
	for age, name := range []string{"newer", "older"} {
		rxtest.Must(t, writeText(filepath.Join(h.Cache, name, "file"), strings.Repeat("x", 100_000)))
		used := time.Now().Add(-time.Duration(age) * time.Hour)
		rxtest.Must(t, os.Chtimes(filepath.Join(h.Cache, name), used, used))
	}
	file, err := h.get(t, "hf://org/m")
	rxtest.Must(t, err)
	for name, want := range map[string]bool{file: true, h.Cache + "/newer": true, h.Cache + "/older": false} {
		if _, err := os.Stat(name); (err == nil) != want {
			t.Errorf("%s: got %v, want kept = %t", name, err, want)
		}
	}
}
