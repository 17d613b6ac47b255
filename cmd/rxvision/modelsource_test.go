package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// TestServeExports serves real exports in each kind of folder. The worker compares them with their samples.
func TestServeExports(t *testing.T) {
	root := t.TempDir()
	place := func(dir string) string {
		dir = filepath.Join(root, dir)
		rxtest.Must(t, os.CopyFS(dir, os.DirFS(onnxtest.Export(t, "torch"))))
		return dir
	}

	// Hugging Face's cache keeps each large file in a directory that is named after the file's digest.
	snapshot := place("cache/models--org--cached/snapshots/1a")
	for name, dir := range map[string]string{"model.onnx": "aa", "model.onnx.data": "bb"} {
		blob := filepath.Join(root, "cache/blobs", dir, "digest")
		rxtest.Must(t, os.MkdirAll(filepath.Dir(blob), 0o700))
		rxtest.Must(t, os.Rename(filepath.Join(snapshot, name), blob))
		rxtest.Must(t, os.Symlink(blob, filepath.Join(snapshot, name)))
	}

	for name, path := range map[string]string{
		"model":  filepath.Join(place("torch"), "model.onnx"),
		"hf":     filepath.Dir(place("hf/onnx")),
		"cached": snapshot,
		"triton": filepath.Dir(place("triton/3")),
		"mlflow": onnxtest.Export(t, "mlflow"),
	} {
		t.Run(name, func(t *testing.T) {
			addr := rxtest.FreeAddr(t)
			client := &oip.Client{BaseURL: "http://" + addr}
			startServing(t, client, nil, "serve", "--listen", addr, path)
			if _, err := client.Metadata(t.Context(), name, ""); err != nil {
				t.Error(err)
			}
		})
	}
	if left, _ := filepath.Glob(filepath.Join(root, "cache/*/.rxvision-*")); left != nil {
		t.Errorf("left in the cache: %q", left)
	}
}
