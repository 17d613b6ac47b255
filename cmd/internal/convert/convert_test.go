package convert

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const classifier = `{"architectures": ["ResNetForImageClassification"]}`

// write writes files to a folder, and returns it. The arguments alternate between paths and contents.
func write(t *testing.T, dir string, files ...string) string {
	for file := range slices.Chunk(files, 2) {
		path := filepath.Join(dir, file[0])
		rxtest.Must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		rxtest.Must(t, os.WriteFile(path, []byte(file[1]), 0o644))
	}
	return dir
}

func list(t *testing.T, dir string) string {
	var names []string
	rxtest.Must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			names = append(names, name)
		}
		return err
	}))
	return strings.Join(names, " ")
}

func recognize(t *testing.T, path string) (*Model, error) {
	files, err := modelfiles.ListLocal(path, modeldir.Selection{})
	if err != nil {
		return nil, err
	}
	return Recognize(t.Context(), files)
}

func TestGenerates(t *testing.T) {
	const llama = `{"architectures": ["LlamaForCausalLM"]}`
	for _, c := range []struct {
		config, export string
		want           bool
	}{{llama, "onnx/model.onnx", true}, {llama, "model.onnx", false}, {classifier, "onnx/model.onnx", false}} {
		files, err := modelfiles.ListLocal(write(t, t.TempDir(), configFile, c.config, c.export, ""), modeldir.Selection{})
		rxtest.Must(t, err)
		if got := Generates(t.Context(), files); got != c.want {
			t.Errorf("%s with %s: got %t, want %t", c.config, c.export, got, c.want)
		}
	}
}

func TestUltralytics(t *testing.T) {
	const (
		archive = "PK\x03\x04best/data.pkl\x80\x02"
		class   = "cultralytics.nn.tasks\nDetectionModel\n"
		version = "X\x07\x00\x00\x00versionr\xff\x0a\x00\x00X\x06\x00\x00\x008.4.12r"
	)
	dir := write(t, t.TempDir(), "best.pt", archive+class+version, "old.pt", archive+class, "state.pt", archive+version)
	for name, want := range map[string]string{
		"best.pt": `ultralytics "8.4.12"`, "old.pt": `ultralytics ""`, "state.pt": "<nil>", ".": `add one of ["best.pt"`,
	} {
		m, err := recognize(t, filepath.Join(dir, name))
		got := fmt.Sprint(err)
		if m != nil {
			got = fmt.Sprintf("%s %q", m.Kind, m.LibraryVersion)
		}
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}

func TestRecognize(t *testing.T) {
	class := func(name, modelType string) string {
		return fmt.Sprintf(`{"architectures": [%q], "model_type": %q}`, name, modelType)
	}
	modules := func(last string) []string {
		return []string{modulesFile, `[{"type": "sentence_transformers.models.Transformer"}, ` +
			`{"type": "sentence_transformers.models.Pooling"}, {"path": "2_Dense", "type": "` + last + `"}]`}
	}
	program, err := fs.ReadFile(jobgen.Converter(), "convert.py")
	rxtest.Must(t, err)

	for _, c := range []struct {
		name, config  string
		files         []string
		kind, refusal string
	}{
		{name: "classifier", config: classifier, kind: "classify"},
		{name: "timm", config: `{"architecture": "resnet18", "pretrained_cfg": {}}`, kind: "timm"},
		{name: "detector", config: class("DetrForObjectDetection", "detr"), kind: "detect"},
		{name: "semantic", config: class("SegformerForSemanticSegmentation", "segformer"), kind: "semantic"},
		{name: "depth", config: class("DPTForDepthEstimation", "dpt"), kind: "depth"},
		{name: "image embeddings", config: class("Dinov2Model", "dinov2"), kind: "embed"},
		{name: "SigLIP without a class", config: `{"model_type": "siglip"}`, kind: "zero-shot"},
		{name: "reranker", config: class("BertForSequenceClassification", "bert"), kind: "text-scores"},
		{
			name: "sentences", config: class("MPNetForMaskedLM", "mpnet"),
			files: modules("sentence_transformers.models.Normalize"), kind: "text-embeddings",
		},
		{name: "with an export", config: classifier, files: []string{"onnx/model.onnx", ""}},
		{name: "language model", config: class("LlamaForCausalLM", "llama"), refusal: "LlamaForCausalLM"},
		{name: "bare encoder", config: class("BertModel", "bert"), refusal: "BertModel"},
		{name: "unserved detector", config: class("OwlViTForObjectDetection", "owlvit"), refusal: "OwlViT"},
		{name: "empty", config: `{}`, refusal: "no architecture"},
		{name: "broken", config: `{`, refusal: "cannot be read"},
		{name: "own code", config: `{"auto_map": {},` + classifier[1:], refusal: "code from its own repository"},
		{name: "quantized", config: `{"quantization_config": {},` + classifier[1:], refusal: "quantized"},
		{name: "own module", config: `{}`, files: modules("own.Normalize"), refusal: "own.Normalize"},
		{name: "pickled layer", config: `{}`, files: modules("sentence_transformers.models.Dense"), refusal: "2_Dense"},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := write(t, t.TempDir(), append(c.files, configFile, c.config, "model.safetensors", "weights")...)
			m, err := recognize(t, dir)
			refusal, _ := err.(Unsupported) //nolint:errorlint // it is not wrapped
			if (err == nil) != (c.refusal == "") || !strings.Contains(string(refusal), c.refusal) {
				t.Fatalf("got error %v, want refusal %q", err, c.refusal)
			}
			if (m == nil) != (c.kind == "") {
				t.Fatalf("got model %+v, want kind %q", m, c.kind)
			}
			if m != nil && (m.Kind != c.kind || !strings.Contains(string(program), `"`+m.Kind+`": `)) {
				t.Errorf("got kind %q, want %q, which convert.py must know", m.Kind, c.kind)
			}
		})
	}
}

func TestLargeWeightsAreNotConverted(t *testing.T) {
	dir := write(t, t.TempDir(), configFile, classifier, "model.safetensors", "")
	rxtest.Must(t, os.Truncate(filepath.Join(dir, "model.safetensors"), maxWeights+1))
	if _, err := recognize(t, dir); !strings.Contains(fmt.Sprint(err), "the limit is") {
		t.Errorf("got error %v, want one about the size", err)
	}
}

func TestLinkOutOfTheFolderIsRefused(t *testing.T) {
	secret := filepath.Join(write(t, t.TempDir(), "secret", "x"), "secret")
	dir := write(t, t.TempDir(), configFile, classifier, "model.safetensors", "")
	rxtest.Must(t, os.Symlink(secret, filepath.Join(dir, "vocab.txt")))
	if _, err := recognize(t, dir); !strings.Contains(fmt.Sprint(err), "outside") {
		t.Errorf("got error %v, want one about the link", err)
	}
}

func TestGather(t *testing.T) {
	dir := write(t, t.TempDir(), configFile, classifier, "model.safetensors", "weights", "pytorch_model.bin", "",
		"modeling.py", "", "credentials.json", "", "checkpoint-5/config.json", "", "1_Pooling/config.json", "")
	m, err := recognize(t, dir)
	rxtest.Must(t, err)
	to := t.TempDir()
	rxtest.Must(t, m.Gather(t.Context(), to))

	if got, want := list(t, to), "1_Pooling/config.json config.json model.safetensors"; got != want {
		t.Errorf("the job gets %s, want %s", got, want)
	}
}
