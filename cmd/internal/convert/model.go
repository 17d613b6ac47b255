// Package convert recognizes the models of transformers, timm and sentence-transformers that a job can export to ONNX.
// It gathers the files for that job. The program itself is in internal/jobgen/convert.
package convert

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cmd/internal/private"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/hub"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// Limits on a model, in bytes.
const (
	maxWeights  = 4 << 30 // larger models are usually meant for a server such as vLLM
	maxSettings = 16 << 20
)

const (
	configFile  = "config.json"
	modulesFile = "modules.json"
)

// Patterns of the files that a conversion gets. Code and anything else in the folder stay behind.
var (
	settingsFiles = []string{
		configFile, "preprocessor_config.json", "processor_config.json",
		"tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "chat_template.jinja",
		"vocab.txt", "vocab.json", "merges.txt", "spiece.model", "spm.model", "sentencepiece.bpe.model", "tokenizer.model",
		modulesFile, "sentence_*_config.json", "config_sentence_transformers.json",
		"[1-9]_*/config.json", "[1-9]_Dense/model.safetensors",
	}
	// weightsFiles lists the formats, with the preferred ones first.
	weightsFiles = [][]string{
		{"model.safetensors"},
		{"model-*-of-*.safetensors", "model.safetensors.index.json"},
		{"pytorch_model.bin"},
		{"pytorch_model-*-of-*.bin", "pytorch_model.bin.index.json"},
	}
)

// Unsupported is the error for a model of these libraries that cannot be converted. Its text follows "because".
type Unsupported string

func (u Unsupported) Error() string { return string(u) }

// A Model is a folder with weights that can be converted.
type Model struct {
	Kind        string // as convert.py names it
	Title       string // such as "an image classifier of transformers"
	Address     string // on the hub, with the commit; empty for a local folder
	WeightBytes int64

	names []string // of the files that a conversion gets
	files folder
}

// folder holds the files of a model. Their names are slash-separated.
type folder interface {
	Names() []string
	Size(name string) int64
	// Download returns the local path of a file.
	Download(ctx context.Context, name string) (string, error)
}

type localFolder struct {
	dir   string
	names []string
}

func (f localFolder) Names() []string { return f.names }

func (f localFolder) Size(name string) int64 {
	info, err := os.Stat(filepath.Join(f.dir, name))
	if err != nil {
		return 0 // reading the file reports the error
	}
	return info.Size()
}

func (f localFolder) Download(_ context.Context, name string) (string, error) {
	return filepath.Join(f.dir, name), nil
}

// InFolder returns the model at a local path. It returns nil if the path holds an ONNX model, or no model of these
// libraries. For one that cannot be converted, the error is an Unsupported.
func InFolder(ctx context.Context, dir string) (*Model, error) {
	_, configErr := os.Stat(filepath.Join(dir, configFile))
	if _, err := modeldir.Locate(dir); configErr != nil || !errors.Is(err, modeldir.ErrNoModel) {
		return nil, nil //nolint:nilerr // the push reports other errors
	}
	if err := private.Check(dir); err != nil {
		return nil, err
	}
	_, names, err := modeldir.ListFolder(dir, modeldir.Selection{})
	if err != nil {
		return nil, err
	}
	return recognize(ctx, localFolder{dir, names})
}

// OnHub is InFolder for an address on the hub. It downloads only the files that describe the model.
func OnHub(ctx context.Context, c *hub.Client, from hub.Address) (*Model, error) {
	remote, err := c.Folder(ctx, from)
	if err != nil || slices.ContainsFunc(remote.Names(), func(name string) bool { return path.Ext(name) == ".onnx" }) {
		return nil, err
	}
	m, err := recognize(ctx, remote)
	if m != nil {
		m.Address = remote.Address.String()
	}
	return m, err
}

// config holds the keys of configFile that decide whether and how a model is converted.
type config struct {
	task.HubModel
	Timm         any `json:"pretrained_cfg"`
	OwnCode      any `json:"auto_map"`
	Quantization any `json:"quantization_config"`
}

// module is an entry of modulesFile.
type module struct{ Type, Path string }

func recognize(ctx context.Context, files folder) (*Model, error) {
	m := &Model{files: files, names: matching(files.Names(), settingsFiles)}
	var weights []string
	for i := 0; i < len(weightsFiles) && len(weights) == 0; i++ {
		weights = matching(files.Names(), weightsFiles[i])
	}
	if len(weights) == 0 || !slices.Contains(m.names, configFile) {
		return nil, nil
	}
	m.names = append(m.names, weights...)
	for _, name := range weights {
		m.WeightBytes += files.Size(name)
	}

	var c config
	var modules []module
	if err := m.readJSON(ctx, configFile, &c); err != nil {
		return nil, err
	}
	if err := m.readJSON(ctx, modulesFile, &modules); err != nil {
		return nil, err
	}
	if err := m.chooseKind(&c, modules); err != nil {
		return nil, err
	}
	switch {
	case c.OwnCode != nil:
		return nil, Unsupported("it needs code from its own repository, which is never run")
	case c.Quantization != nil:
		return nil, Unsupported("its weights are quantized")
	case m.WeightBytes > maxWeights:
		return nil, Unsupported(fmt.Sprintf("its weights have %s, and the limit is %s",
			cli.FormatBytes(m.WeightBytes), cli.FormatBytes(maxWeights)))
	}
	if err := m.checkModules(modules); err != nil {
		return nil, err
	}
	return m, nil
}

func matching(names, patterns []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		return !slices.ContainsFunc(patterns, func(pattern string) bool {
			matches, _ := path.Match(pattern, name) // the patterns are valid
			return matches
		})
	})
}

// readJSON parses one of the model's files, unless it is missing.
func (m *Model) readJSON(ctx context.Context, name string, into any) error {
	if !slices.Contains(m.names, name) {
		return nil
	}
	if m.files.Size(name) > maxSettings {
		return Unsupported(fmt.Sprintf("%s is larger than %s", name, cli.FormatBytes(maxSettings)))
	}
	file, err := m.files.Download(ctx, name)
	if err != nil {
		return err
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(text, into); err != nil {
		return Unsupported(fmt.Sprintf("%s cannot be read (%.200s)", name, err))
	}
	return nil
}

// photoTitles holds the tasks for photos that convert.py knows, by the name that both it and the worker use.
var photoTitles = map[string]string{
	"classify": "an image classifier", "detect": "an object detector", "semantic": "a model for semantic segmentation",
	"depth": "a model for depth", "embed": "a model for image embeddings", "zero-shot": "a model for images and texts",
}

// chooseKind sets Kind and Title.
func (m *Model) chooseKind(c *config, modules []module) error {
	switch photoTask := c.photoTask(); {
	case c.Timm != nil && len(c.Architectures) == 0:
		m.Kind, m.Title = "timm", "an image model of timm"
	case c.HasSuffix("ForSequenceClassification") && len(modules) <= 1:
		m.Kind, m.Title = "text-scores", "a text classifier or reranker of transformers"
	case len(modules) > 1:
		m.Kind, m.Title = "text-embeddings", "a model of sentence-transformers"
	case photoTitles[photoTask] != "":
		m.Kind, m.Title = photoTask, photoTitles[photoTask]+" of transformers"
	case len(c.Architectures) == 0:
		return Unsupported(configFile + " names no architecture")
	default:
		return Unsupported(fmt.Sprintf("its architecture %.80q is not among those that are converted", c.Architectures[0]))
	}
	return nil
}

// photoTask returns the task that a worker would choose for the export, or "" if there is none.
func (c *config) photoTask() string {
	post, _, _ := c.Settings([]oip.TensorMetadata{{Name: "logits_per_image"}}) // an error means that there is none
	if post == nil {
		return ""
	}
	// Most classes without a head take no photos, or have no trained output for the whole photo.
	if post.Task == "embed" && !c.HasSuffix("Dinov2Model", "Dinov2WithRegistersModel", "DINOv3ViTModel") {
		return ""
	}
	return post.Task
}

// checkModules returns an error for modules of sentence-transformers that a worker cannot apply.
func (m *Model) checkModules(modules []module) error {
	for _, one := range modules {
		class := strings.TrimPrefix(path.Ext(one.Type), ".")
		isKnown := slices.Contains([]string{"Transformer", "Pooling", "Dense", "Normalize"}, class)
		if !isKnown || !strings.HasPrefix(one.Type, "sentence_transformers.") {
			return Unsupported(fmt.Sprintf("%s lists the module %.100q, which workers lack", modulesFile, one.Type))
		}
		if class == "Dense" && !slices.Contains(m.names, path.Join(one.Path, "model.safetensors")) {
			return Unsupported(fmt.Sprintf("its module %.100q has no model.safetensors", one.Path))
		}
	}
	return nil
}

// Gather links or copies the files that a conversion gets into a folder. It downloads them if necessary.
func (m *Model) Gather(ctx context.Context, dir string) error {
	for _, name := range m.names {
		file, err := m.files.Download(ctx, name)
		if err != nil {
			return err
		}
		if err := project.LinkOrCopy(file, filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return nil
}
