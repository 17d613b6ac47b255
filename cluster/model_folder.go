package cluster

import (
	"bytes"
	"encoding/json"
	"path"
	"slices"
	"strings"
	"unicode/utf8"
)

// Limits on a folder of weights.
const (
	MaxFolderFiles = 1024
	maxFolderPath  = 255 // bytes
)

// ValidFolder returns an error unless the paths and sizes of files can form a folder of weights.
func ValidFolder(files []ModelFile) error {
	if len(files) == 0 || len(files) > MaxFolderFiles {
		return Errorf(CodeInvalid, "the folder has %d files: select 1 to %d with --include", len(files), MaxFolderFiles)
	}

	isFile := map[string]bool{}
	for _, f := range files {
		odd := func(element string) bool { return element == "" || element == "." || element == ".." }
		readable := utf8.ValidString(f.Path) && !strings.ContainsFunc(f.Path, func(r rune) bool { return r < ' ' })
		switch {
		case !readable || len(f.Path) > maxFolderPath || slices.ContainsFunc(strings.Split(f.Path, "/"), odd):
			return Errorf(CodeInvalid, "%.100q is not a valid path in a folder: use a relative path of at most %d bytes",
				f.Path, maxFolderPath)
		case f.Size < 0:
			return Errorf(CodeInvalid, "%q has the negative size %d", f.Path, f.Size)
		case isFile[f.Path]:
			return Errorf(CodeInvalid, "%q appears twice in the folder", f.Path)
		}
		isFile[f.Path] = true
	}
	for _, f := range files {
		for dir := path.Dir(f.Path); dir != "."; dir = path.Dir(dir) {
			if isFile[dir] {
				return Errorf(CodeInvalid, "%q is both a file and a directory", dir)
			}
		}
	}
	return nil
}

// MountsModel reports whether the task gets the files of its model in a directory. An onnx task has a worker instead.
func (t *Task) MountsModel() bool { return t.Model != nil && t.Driver != "onnx" }

// AttrCachedModels is the node attribute that lists the model versions and the data that the node has for tasks to
// mount. It holds the CacheKey of at most MaxCachedModels of each, sorted and separated by commas.
const AttrCachedModels = "unique.rx.cached_models"

// MaxCachedModels limits AttrCachedModels to the versions that the node has used last.
const MaxCachedModels = 32

// CacheKey abbreviates a model version's digest for AttrCachedModels.
func CacheKey(digest string) string {
	const digits = 12
	digest = strings.TrimPrefix(digest, "sha256:")
	return digest[:min(len(digest), digits)]
}

// BatchKey is the key in an onnx task's config with the inputs that it runs its model over.
const BatchKey = "batch"

// RunsBatch reports whether the task runs its model over a list of inputs, and then ends.
func (t *Task) RunsBatch() bool {
	if t.Driver != "onnx" || !bytes.Contains(t.Config, []byte(`"`+BatchKey+`":`)) {
		return false
	}
	var config map[string]json.RawMessage
	return json.Unmarshal(t.Config, &config) == nil && config[BatchKey] != nil
}

// Serves reports whether the task is a replica of a model.
func (t *Task) Serves() bool { return t.Model != nil && !t.RunsBatch() && !t.StartsWorkers() }

// StartsWorkers reports whether the task's command starts workers of its own, which get no requests from gateways.
func (t *Task) StartsWorkers() bool { return t.Meta[MetaWorker] != "" }
