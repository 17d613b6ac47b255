package cuda

import (
	"archive/zip"
	"bytes"
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
)

// serve returns an installer for one wheel, which only the second of two private indexes has. The first download is
// cut short.
func serve(t *testing.T, content string) *Installer {
	var wheel bytes.Buffer
	z := zip.NewWriter(&wheel)
	for _, name := range []string{"capi/libonnxruntime.so.1.2.3", "info/LICENSE", "capi/module.py"} {
		if w, err := z.Create(name); err == nil {
			fmt.Fprint(w, content)
		}
	}
	if err := z.Close(); err != nil {
		t.Fatal(err)
	}
	var requests atomic.Int32
	mux := http.NewServeMux()
	mux.HandleFunc("/simple/ort-gpu/", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `<a href="../../files/ort_gpu-0.whl">0</a> <a href="file:///ort_gpu-1.whl">1</a>
<a href="http://%s/files/ort_gpu-1.whl?a=1&amp;b=2#sha256=00">1</a>`, r.Host)
	})
	mux.HandleFunc("/files/ort_gpu-1.whl", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Length", fmt.Sprint(wheel.Len()))
		if requests.Add(1) > 1 && r.FormValue("b") == "2" {
			_, _ = w.Write(wheel.Bytes())
		}
	})
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if user, _, _ := r.BasicAuth(); user != "secret" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		mux.ServeHTTP(w, r)
	}))
	t.Cleanup(s.Close)
	host := "http://secret@" + s.Listener.Addr().String()
	return &Installer{
		Wheels:   []Wheel{{"ort_gpu-1.whl", fmt.Sprintf("%x", sha256.Sum256(wheel.Bytes())), int64(wheel.Len())}},
		Indexes:  func() ([]string, error) { return []string{host + "/other", host + "/simple/"}, nil },
		Progress: func(int) func(int64) { return func(int64) {} },
	}
}

func TestInstall(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "cuda")
	install := func(t *testing.T, in *Installer, problem, want string) {
		t.Helper()
		err := in.Install(t.Context(), dir)
		if (err == nil) != (problem == "") || err != nil && !strings.Contains(err.Error(), problem) {
			t.Errorf("got the error %v, want %q", err, problem)
		}
		if got, _ := os.ReadFile(filepath.Join(dir, Library)); string(got) != want {
			t.Errorf("the library holds %q, want %q", got, want)
		}
		if files, _ := filepath.Glob(dir + "*/*"); len(files) != 3 {
			t.Errorf("got the files %v, want the library, its license and the manifest", files)
		}
		if got := Current(dir, in.Wheels); got != (problem == "") {
			t.Errorf("Current returned %t", got)
		}
	}

	t.Run("download", func(t *testing.T) { install(t, serve(t, "one"), "", "one") })
	t.Run("a wrong digest changes nothing", func(t *testing.T) {
		in := serve(t, "two")
		in.Wheels[0].SHA256 = "00"
		install(t, in, "has the SHA-256 digest", "one")
	})
	t.Run("upgrade from a folder", func(t *testing.T) {
		in, folder := serve(t, "three"), t.TempDir()
		if err := in.Download(t.Context(), folder); err != nil {
			t.Fatal(err)
		}
		in.From = t.TempDir()
		install(t, in, "no such file", "one")
		in.From = folder
		install(t, in, "", "three")
	})
	t.Run("other files are kept", func(t *testing.T) {
		err := serve(t, "four").Install(t.Context(), filepath.Dir(dir))
		if err == nil || !strings.Contains(err.Error(), "holds other files") {
			t.Errorf("got %v, want a refusal", err)
		}
	})
}

func TestCredentialsStayPrivate(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `<a href="http://elsewhere.invalid/a-1.whl">a</a>`)
	}))
	defer s.Close()
	index := "http://secret:secret@" + s.Listener.Addr().String()

	t.Run("link to another host", func(t *testing.T) {
		got, err := Wheel{Name: "a-1.whl"}.find(t.Context(), index)
		if want := "http://elsewhere.invalid/a-1.whl"; got != want {
			t.Errorf("got %q, %v, want %q", got, err, want)
		}
	})
	for name, index := range map[string]string{
		"not listed": index, "unreachable": "http://secret@127.0.0.1:0", "malformed": "http://secret:%secret@host",
	} {
		t.Run(name, func(t *testing.T) {
			_, err := Wheel{Name: "a-2.whl"}.find(t.Context(), index)
			if err == nil || strings.Contains(err.Error(), "secret") {
				t.Errorf("got %v, want an error without the credentials", err)
			}
		})
	}
}

func TestPinsMatchTheShippedRuntime(t *testing.T) {
	shipped, err := os.ReadFile("../../../tools/build/onnxruntime/package.json")
	if err != nil {
		t.Fatal(err)
	}
	for _, arch := range []string{"amd64", "arm64"} {
		wheels, err := Pinned(arch)
		if err != nil {
			t.Fatal(err)
		}
		if version := strings.Split(wheels[0].Name, "-")[1]; !bytes.Contains(shipped, []byte(`"`+version+`"`)) {
			t.Errorf("%s pins ONNX Runtime %s, but tools/build/onnxruntime does not", arch, version)
		}
	}
}
