package modeldir

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// maxListed limits the files that ListFolder looks at.
const maxListed = 100_000

// IsWeights reports whether a file holds weights for a server other than the ONNX worker.
func IsWeights(name string) bool { return isSafetensors(name) || isGGUF(name) }

// MayBeWeights reports whether a file has an extension that is usual for the weights of any library.
func MayBeWeights(name string) bool {
	const others = ".onnx .onnx_data .pt .pt2 .pth .ckpt .bin .pkl .pickle .joblib .skops .h5 .keras .pb .tflite " +
		".npz .ubj .cbm .model"
	return IsWeights(name) || strings.HasSuffix(name, ".onnx.data") ||
		slices.Contains(strings.Fields(others), path.Ext(name))
}

func isSafetensors(name string) bool { return path.Ext(name) == ".safetensors" }
func isGGUF(name string) bool        { return path.Ext(name) == ".gguf" }

// A Selection chooses among the files of a folder, with patterns as for `hf download`: * also matches a slash, and
// DIR/ stands for DIR/*.
type Selection struct{ Include, Exclude []string }

// Select returns the selected names among the slash-separated ones of a folder. Hidden files are never selected.
func (s Selection) Select(names []string) ([]string, error) {
	for _, pattern := range slices.Concat(s.Include, s.Exclude) {
		if _, err := path.Match(pattern, ""); err != nil {
			return nil, fmt.Errorf("pattern %q: %w", pattern, err)
		}
	}
	for _, pattern := range s.Include {
		if !slices.ContainsFunc(names, func(name string) bool { return matchesAny(name, pattern) }) {
			return nil, fmt.Errorf("--include %q matches no file; there are %s", pattern, Summary(names))
		}
	}
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		included := len(s.Include) == 0 || matchesAny(name, s.Include...)
		return !included || matchesAny(name, s.Exclude...) || strings.Contains("/"+name, "/.")
	}), nil
}

func matchesAny(name string, patterns ...string) bool {
	const slash = "\x00" // path.Match treats it as any other character
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		if strings.HasSuffix(pattern, "/") {
			pattern += "*"
		}
		matches, _ := path.Match(strings.ReplaceAll(pattern, "/", slash), strings.ReplaceAll(name, "/", slash))
		return matches
	})
}

var (
	// otherFormats matches what a repository holds beside its safetensors: the same weights again, and training logs.
	otherFormats = []string{
		"*.bin", "*.bin.index.json", "*.pt", "*.pth", "*.ckpt", "*.h5", "*.msgpack", "*.ot", "*.tflite", "*.gguf",
		"*.onnx", "*.onnx_data", "onnx/", "openvino/", "coreml/", "original/", "runs/",
	}
	ggufShard = regexp.MustCompile(`-\d+-of-\d+\.gguf$`)
)

// OneFormat returns the names that a server needs from a repository with several copies of its weights. It prefers
// safetensors. It fails if there are several GGUF models instead, which usually differ in their quantization.
func OneFormat(names []string) ([]string, error) {
	if slices.ContainsFunc(names, isSafetensors) {
		return Selection{Exclude: otherFormats}.Select(names)
	}

	var models []string
	for _, name := range names {
		if isGGUF(name) && !strings.Contains(name, "mmproj") { // a projector accompanies a model
			models = append(models, ggufShard.ReplaceAllString(name, "-*"))
		}
	}
	if models = slices.Compact(models); len(models) > 1 {
		return nil, fmt.Errorf("it has %d GGUF models: choose with --include among %s", len(models), Summary(models))
	}
	return names, nil
}

// Summary quotes the first of many names.
func Summary(names []string) string {
	const shown = 30
	if len(names) > shown {
		return fmt.Sprintf("%q and %d more", names[:shown], len(names)-shown)
	}
	return fmt.Sprintf("%q", names)
}

// ListFolder returns the selected files below a path, or the file that the path names. The names are slash-separated
// and relative to dir. A link in a folder must not lead out of it, except in Hugging Face's cache.
func ListFolder(from string, s Selection) (dir string, names []string, err error) {
	info, err := os.Stat(from)
	switch {
	case err != nil:
		return "", nil, err
	case info.Mode().IsRegular():
		return filepath.Dir(from), []string{filepath.Base(from)}, nil
	}

	err = fs.WalkDir(os.DirFS(from), ".", func(name string, e fs.DirEntry, err error) error {
		switch {
		case err != nil || name == ".":
			return err
		case len(names) == maxListed:
			return fmt.Errorf("it has more than %d files: name the folder of the model", maxListed)
		case !e.IsDir():
			names = append(names, name)
		case e.Name()[0] == '.':
			return fs.SkipDir
		}
		return nil
	})
	if err == nil {
		names, err = s.Select(names)
	}
	if err != nil {
		return "", nil, fmt.Errorf("%s: %w", from, err)
	}
	for _, name := range names {
		if err := CheckInside(from, name); err != nil {
			return "", nil, err
		}
	}
	return from, names, nil
}
