package hub

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"path"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestFolder(t *testing.T) {
	h := newHub(t)
	// The first is in Git LFS.
	for from, file := range map[string]string{
		"onnx/my weights": "onnx/my weights", "text": "text/vocab.txt", "config.json": "config.json",
	} {
		t.Run(from, func(t *testing.T) {
			f, err := h.Folder(t.Context(), Address{Repository: "org/m", Revision: "main", Path: from})
			rxtest.Must(t, err)
			if got := f.Names(); !slices.Equal(got, []string{path.Base(file)}) {
				t.Fatalf("got files %q, want only %s", got, file)
			}
			got, _, err := f.Stat(t.Context(), path.Base(file))
			if want := fmt.Sprintf("sha256:%x", sha256.Sum256([]byte(h.files[file]))); got != want || err != nil {
				t.Errorf("got digest %s (error %v), want %s", got, err, want)
			}
		})
	}

	h.send = func(w http.ResponseWriter, _ *http.Request, _ string) { fmt.Fprint(w, "[]") }
	f, err := h.Folder(t.Context(), Address{Repository: "org/m", Revision: "main"})
	rxtest.Must(t, err)
	if _, _, err := f.Stat(t.Context(), "config.json"); err == nil {
		t.Error("a changed file was accepted")
	}
	if _, err := f.Download(t.Context(), "config.json"); err == nil {
		t.Error("a changed file was downloaded")
	}
}
