package client_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestPushesWaitTheirTurn(t *testing.T) {
	const weights = "the weights"
	var arrived atomic.Int32
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if r.Header.Get("Prefer") == "wait=0" {
			http.Error(w, "busy", http.StatusTooManyRequests)
			return
		}
		arrived.Add(int32(strings.Count(string(body), weights)))
		_, _ = io.WriteString(w, "null")
	}))
	defer s.Close()
	c, err := client.New(s.URL, "", s.Client())
	rxtest.Must(t, err)
	notices := 0
	c = c.OnWait(func(time.Duration) { notices++ })

	const size = int64(len(weights))
	var opts client.PushOptions
	_, err = c.Push(t.Context(), "file", opts, strings.NewReader(weights), size, nil)
	rxtest.Must(t, err)
	_, err = c.Push(t.Context(), "stream", opts, io.MultiReader(strings.NewReader(weights)), size, nil)
	rxtest.Must(t, err)

	file := filepath.Join(t.TempDir(), "model.onnx")
	rxtest.Must(t, os.WriteFile(file, []byte(weights), 0o600))
	_, err = c.PushDir(t.Context(), "directory", opts, map[string]string{"1/model.onnx": file}, nil)
	rxtest.Must(t, err)

	folder := client.Folder{Resend: true, Read: func(_ context.Context, _ string, read func(io.Reader) error) error {
		return read(strings.NewReader(weights))
	}}
	folder.Files = []cluster.ModelFile{{Path: "m.gguf", Digest: "d", Size: size}}
	_, err = c.PushFolder(t.Context(), "folder", opts, folder, nil)
	rxtest.Must(t, err)

	if arrived.Load() != 4 || notices != 4 { // the stream has no notice, and the folder has two
		t.Errorf("got %d models and %d notices, want 4 of each", arrived.Load(), notices)
	}
}
