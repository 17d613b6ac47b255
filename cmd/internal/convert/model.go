// Package convert recognizes the models of transformers, timm, sentence-transformers and Ultralytics that a job can
// export to ONNX. It gathers the files for that job. The programs themselves are in internal/jobgen.
package convert

import (
	"context"
	"encoding/json"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/internal/cli"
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
	Kind           string // as convert.py names it
	Title          string // such as "an image classifier of transformers"
	LibraryVersion string // see apitype.ConvertRequest
	WeightBytes    int64
	Files          *modelfiles.Listing

	names []string // of the files that a conversion gets
}

// Recognize returns the model in some files, of which it reads only the descriptions. It returns nil if they hold an
// ONNX model, or no model of these libraries. For one that cannot be converted, the error is an Unsupported.
func Recognize(ctx context.Context, files *modelfiles.Listing) (*Model, error) {
	if files.HasONNX(ctx) || files.Size(modeldir.MLflowManifest) > 0 {
		return nil, nil
	}
	if m, err := recognizePretrained(ctx, files); m != nil || err != nil {
		return m, err
	}
	return recognizeUltralytics(ctx, files)
}

// Generates reports whether the files describe a model that generates text, and have no ONNX file at their top.
func Generates(ctx context.Context, files *modelfiles.Listing) bool {
	m := &Model{Files: files, names: files.Names()}
	var c config
	if len(matching(m.names, []string{"*.onnx", modulesFile})) > 0 || m.readJSON(ctx, configFile, &c) != nil {
		return false
	}
	return c.HasSuffix("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")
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

func recognizePretrained(ctx context.Context, files *modelfiles.Listing) (*Model, error) {
	m := &Model{Files: files, names: matching(files.Names(), settingsFiles)}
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
	if m.Files.Size(name) > maxSettings {
		return Unsupported(fmt.Sprintf("%s is larger than %s", name, cli.FormatBytes(maxSettings)))
	}
	text, err := m.Files.Head(ctx, name, maxSettings)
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
		file, err := m.Files.Download(ctx, name)
		if err != nil {
			return err
		}
		if err := project.LinkOrCopy(file, filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return nil
}
