package modeldir

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/smallyaml"
)

// Names in a model directory.
const (
	// ModelFile is the path of the ONNX file in Model.Files, unless the model has Triton's layout and names another.
	ModelFile = "1/" + defaultFile

	defaultFile = "model.onnx"
	onnxDir     = "onnx" // where Hugging Face repositories keep their ONNX files
)

// settingsFiles matches the files in which Hugging Face's libraries describe a model's inputs and outputs.
var settingsFiles = []string{
	"config.json", "preprocessor_config.json", "processor_config.json",
	"tokenizer.json", "tokenizer_config.json", "spiece.model", "chat_template.jinja",
	"modules.json", "sentence_*_config.json", "config_sentence_transformers.json",
	"[1-9]_Pooling/config.json", "[1-9]_Normalize/config.json",
	"[1-9]_Dense/config.json", "[1-9]_Dense/model.safetensors",
}

// ErrNoModel is returned for a folder without an ONNX file.
var ErrNoModel = errors.New("it has no ONNX file")

// Locate returns the ONNX file that a path stands for. The path is the file itself, an MLflow model folder, or another
// folder with ONNX files at its top or in onnx/; see Choose. For a model directory in Triton's layout, it returns "".
func Locate(from string) (file string, err error) {
	info, err := os.Stat(from)
	switch {
	case err != nil:
		return "", err
	case info.Mode().IsRegular():
		return from, nil
	case !info.IsDir():
		return "", fmt.Errorf("%s is not a regular file: expected an ONNX file or a directory", from)
	case exists(filepath.Join(from, modelconfig.Filename)):
		return "", nil
	}

	name, err := mlflowFile(from)
	if errors.Is(err, fs.ErrNotExist) {
		name, err = Choose(glob(from, "*.onnx", onnxDir+"/*.onnx"))
	}
	if errors.Is(err, ErrNoModel) {
		if slices.ContainsFunc(glob(from, "*"), func(name string) bool { return dirVersion(name) > 0 }) {
			return "", nil
		}
		return "", fmt.Errorf("%s is not a model directory: %w at its top or in onnx/, and neither %s nor %s; "+
			"export the model to ONNX, or pass the file's path", from, err, ModelFile, modelconfig.Filename)
	}
	if err != nil {
		return "", fmt.Errorf("%s: %w", from, err)
	}
	return filepath.Join(from, name), CheckInside(from, name)
}

// Choose returns the model among the slash-separated names of a folder's files. That is model.onnx, onnx/model.onnx or
// the only ONNX file. Exporters give variants, such as quantized ones, longer names.
func Choose(names []string) (string, error) {
	names = slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		return path.Ext(name) != ".onnx" || strings.HasPrefix(path.Base(name), ".")
	})
	for _, usual := range []string{defaultFile, onnxDir + "/" + defaultFile} {
		if slices.Contains(names, usual) {
			return usual, nil
		}
	}

	switch len(names) {
	case 0:
		return "", ErrNoModel
	case 1:
		return names[0], nil
	}
	const shown = 20
	return "", fmt.Errorf("it has %d ONNX files and none is named %s: add one to the path, such as one of %q",
		len(names), defaultFile, names[:min(shown, len(names))])
}

// mlflowFile returns the name of the ONNX file in an MLflow model folder. For other folders, the error is
// fs.ErrNotExist.
func mlflowFile(dir string) (string, error) {
	text, err := os.ReadFile(filepath.Join(dir, MLflowManifest))
	if err != nil {
		return "", err
	}
	return MLflowFile(text)
}

// MLflowManifest is the file that describes an MLflow model folder.
const MLflowManifest = "MLmodel"

// ErrOtherFlavor means that an MLflow model has no ONNX file.
var ErrOtherFlavor = errors.New("not onnx")

// MLflowFile returns the relative path of the ONNX file that the text of an MLflowManifest names.
func MLflowFile(text []byte) (string, error) {
	const manifest = MLflowManifest
	var model struct{ Flavors map[string]map[string]any }
	if err := smallyaml.Unmarshal(text, &model); err != nil {
		return "", fmt.Errorf("%s: %w", manifest, err)
	}

	name, _ := model.Flavors["onnx"]["data"].(string)
	if name == "" {
		return "", fmt.Errorf("%s has the flavors %q, but %w: serve it with `rxvision model deploy`",
			manifest, slices.Sorted(maps.Keys(model.Flavors)), ErrOtherFlavor)
	}
	if !filepath.IsLocal(name) {
		return "", fmt.Errorf("%s: expected a file in the folder, got %q", manifest, name)
	}
	return name, nil
}

// Companions returns the files that belong to an ONNX file in dir, apart from its weights: Hugging Face's settings and
// the samples. They are patterns for path.Match, relative to dir. Of two files with one name, the first counts.
func Companions(dir string) []string {
	patterns := append(slices.Clone(settingsFiles), modelconfig.SamplePrefix+"*/[^.]*")
	if filepath.Base(dir) == onnxDir {
		for _, name := range settingsFiles {
			patterns = append(patterns, "../"+name)
		}
	}
	return patterns
}

// Files returns Model.Files for an ONNX file: the file, its weights and its companions, all in version 1.
func Files(file string) (map[string]string, error) {
	dir, err := filepath.Abs(filepath.Dir(file))
	if err != nil {
		return nil, err
	}
	weights, err := onnxfile.WeightFiles(file)
	if err != nil {
		return nil, err
	}

	files := map[string]string{ModelFile: file}
	add := func(as, folder, name string) error {
		files[as] = filepath.Join(folder, name)
		return CheckInside(folder, name)
	}
	for _, name := range weights {
		if name == defaultFile {
			return nil, fmt.Errorf("%s: a weights file must not be named %s", file, name)
		}
		if err := add("1/"+name, dir, name); errors.Is(err, fs.ErrNotExist) {
			return nil, fmt.Errorf("%s needs the weights file %q: copy it from the export into %s", file, name, dir)
		} else if err != nil {
			return nil, err
		}
	}
	for _, pattern := range Companions(dir) {
		folder := dir
		if rest, above := strings.CutPrefix(pattern, "../"); above {
			folder, pattern = filepath.Dir(dir), rest
		}
		for _, name := range glob(folder, pattern) {
			if files["1/"+name] == "" {
				err = errors.Join(err, add("1/"+name, folder, name))
			}
		}
	}
	if source := filepath.Base(file) + modelconfig.SourceSuffix; exists(filepath.Join(dir, source)) {
		err = errors.Join(err, add(ModelFile+modelconfig.SourceSuffix, dir, source))
	}

	if len(files) > modelconfig.MaxFiles {
		return nil, fmt.Errorf("%s has %d files with its weights and samples, but the limit is %d: "+
			"save the weights in one file", file, len(files), modelconfig.MaxFiles)
	}
	return files, err
}

// CheckInside returns an error unless name is a regular file that stays in dir when links are followed. Otherwise a
// downloaded folder could make a push upload any of the user's files. In Hugging Face's cache, links may also lead to
// the blobs.
func CheckInside(dir, name string) error {
	file, err := filepath.Abs(filepath.Join(dir, name))
	if err != nil {
		return err
	}
	target, err := filepath.EvalSymlinks(file)
	if err != nil {
		return err
	}
	if info, err := os.Stat(target); err != nil || !info.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file", file)
	}

	root, err := filepath.Abs(dir)
	if err == nil {
		root, err = filepath.EvalSymlinks(root)
	}
	if err != nil {
		return err
	}
	allowed := []string{root}
	if repository := cachedRepository(root); repository != "" {
		allowed = append(allowed, filepath.Join(repository, "blobs"), filepath.Join(filepath.Dir(repository), "blobs"))
	}
	for _, folder := range allowed {
		if rel, err := filepath.Rel(folder, target); err == nil && filepath.IsLocal(rel) {
			return nil
		}
	}
	return fmt.Errorf("%s is a link to %s, outside the model's folder: replace the link with a copy", file, target)
}

// cachedRepository returns CACHE/models--ORG--NAME for an absolute path in one of its snapshots, and otherwise "".
func cachedRepository(dir string) string {
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		parent := filepath.Dir(dir)
		if filepath.Base(dir) == "snapshots" && strings.HasPrefix(filepath.Base(parent), "models--") {
			return parent
		}
	}
	return ""
}

// FolderName returns the name of the model in a folder. That is the folder's name, except in Hugging Face's cache.
func FolderName(dir string) (string, error) {
	dir, err := filepath.Abs(dir)
	if repository := cachedRepository(dir); repository != "" {
		return repository[strings.LastIndex(repository, "--")+len("--"):], err
	}
	return filepath.Base(dir), err
}

// glob returns the names in dir that match the patterns, relative to dir.
func glob(dir string, patterns ...string) (names []string) {
	for _, pattern := range patterns {
		matches, _ := fs.Glob(os.DirFS(dir), pattern) // fails only for a malformed pattern
		names = append(names, matches...)
	}
	return names
}

func exists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

// Gather returns a path from which ONNX Runtime can load an ONNX file, and a function to call when it is no longer
// needed. Usually the path is the file itself. But Hugging Face's cache spreads large files over several directories,
// and ONNX Runtime 1.31 rejects a link to weights in another directory than the model's. Gather then hard-links the
// model's files into a temporary directory.
func Gather(file string) (gathered string, remove func(), err error) {
	dir, err := filepath.Abs(filepath.Dir(file))
	repository := cachedRepository(dir)
	if err != nil || repository == "" {
		return file, func() {}, err
	}
	weights, err := onnxfile.WeightFiles(file)
	realDir := func(name string) string { return filepath.Dir(resolved(filepath.Join(dir, name))) }
	spread := slices.ContainsFunc(weights, func(name string) bool { return realDir(name) != realDir(filepath.Base(file)) })
	if err != nil || !spread {
		return file, func() {}, err
	}
	files, err := Files(file)
	if err != nil {
		return "", nil, err
	}

	temp, err := os.MkdirTemp(repository, ".rxvision-") // hard links must stay in the file system
	for name, from := range files {
		to := filepath.Join(temp, name)
		if err == nil {
			err = os.MkdirAll(filepath.Dir(to), 0o700)
		}
		if err == nil {
			err = os.Link(resolved(from), to)
		}
	}
	remove = func() { _ = os.RemoveAll(temp) } // only links are left behind
	if err != nil {
		remove()
		return "", nil, fmt.Errorf("link the files of %s into one folder: %w; "+
			"get the model with `hf download --local-dir`, or use its hf:// address", file, err)
	}
	return filepath.Join(temp, ModelFile), remove, nil
}

// resolved returns a path with its links followed, or "" if the file does not exist.
func resolved(file string) string {
	target, _ := filepath.EvalSymlinks(file)
	return target
}
