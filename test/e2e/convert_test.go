package e2e

import (
	"encoding/json"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestConvert deploys published models without an ONNX file, and compares their answers with their libraries'.
func TestConvert(t *testing.T) {
	rxtest.Require(t, rxtest.Part("convert"))
	p := newPlatform(t)
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http(), "RXVISION_GATEWAY=" + p.gateway()})
	python := f.with(pinnedPython(), "HF_HUB_DISABLE_TELEMETRY=1")
	f.env = append(f.env, "XDG_CACHE_HOME="+t.TempDir())

	type class struct {
		Label       string
		Probability float64
	}
	var want struct {
		Classes    map[string][]class
		Texts      []string
		Embeddings [][]float64
	}
	printed := python.run(0, "-B", rxtest.Path("test/e2e/testdata/convert/answers.py"))
	rxtest.Must(t, json.Unmarshal([]byte(printed.find(t, `\{"classes".*`)), &want))

	for name, address := range map[string]string{"r50": "hf://microsoft/resnet-50", "r18": "hf://timm/resnet18.a1_in1k"} {
		f.run(0, "model deploy", name, address).has(t, "a job converts it", "3/3 exporting", "serves version 1")
		f.run(0, "model show", name).has(t, address+"@")
		var got []struct{ Classes []class }
		rxtest.Must(t, json.Unmarshal([]byte(f.run(0, "infer --json --top-k 5", name, "photo.png").text), &got))
		if !slices.EqualFunc(got[0].Classes, want.Classes[name], func(a, b class) bool {
			return a.Label == b.Label && math.Abs(a.Probability-b.Probability) < 0.005
		}) {
			t.Errorf("%s: got %v, want %v", name, got[0].Classes, want.Classes[name])
		}
	}

	f.run(0, "model deploy minilm minilm").has(t, "a model of sentence-transformers")
	request, _ := json.Marshal(map[string]any{"model": "minilm", "input": want.Texts})
	_, body, err := send("POST", p.gateway()+"/v1/embeddings", map[string]string{"Content-Type": "application/json"},
		strings.NewReader(string(request)))
	rxtest.Must(t, err)
	var got struct {
		Data []struct{ Embedding []float64 }
	}
	if json.Unmarshal([]byte(body), &got) != nil || len(got.Data) != len(want.Texts) {
		t.Fatalf("got %.300s, want %d embeddings", body, len(want.Texts))
	}
	for i, d := range got.Data {
		if !slices.EqualFunc(d.Embedding, want.Embeddings[i], func(a, b float64) bool { return math.Abs(a-b) < 1e-4 }) {
			t.Errorf("text %d: got %.4f, want %.4f", i, d.Embedding, want.Embeddings[i])
		}
	}

	// A second push needs no job, whatever the local cache has.
	f.with(binary, "XDG_CACHE_HOME="+t.TempDir()).run(0, "model push minilm minilm").has(t, "the same work", "version 1")

	python.run(0, "-B", rxtest.Path("internal/jobgen/convert/test_convert.py"), "--write-wrong", "wrong")
	f.run(1, "model push wrong wrong").has(t, "3/3 exporting", "no version was registered", "test_data_set_")
	f.run(1, "model show wrong").has(t, "not registered")
}

// TestConvertRefusals checks what a push and a deploy do if no conversion can run.
func TestConvertRefusals(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Root)
	t.Parallel()
	r := newRunRegion(t)
	env := append(r.addTenant("red", ""), "XDG_CACHE_HOME="+t.TempDir())
	allow := func(namespacePolicy string) {
		r.nomad(0, 0, "acl", "policy", "apply", "red", write(t, "policy.hcl",
			"namespace \"red\" { policy = \""+namespacePolicy+"\" }\nmodel \"*\" { policy = \"write\" }"))
	}
	f := newFolder(t, env,
		"vit/config.json", `{"architectures": ["ViTForImageClassification"]}`, "vit/model.safetensors", "weights",
		"llm/config.json", `{"architectures": ["LlamaForCausalLM"]}`, "llm/model.safetensors", "weights",
		"bert/config.json", `{"architectures": ["BertModel"], "model_type": "bert"}`, "bert/model.safetensors", "weights")

	allow("write")
	f.run(1, "model push vit vit").has(t, "no node can run the conversion", "--files")
	f.run(0, "model push vit vit --files").has(t, "stored as files")
	f.run(0, "model push llm llm").has(t, "not converting", "LlamaForCausalLM", "stored as files")
	f.run(1, "model deploy other bert --queue").has(t, "cannot be converted", "BertModel")

	allow("read")
	f.run(1, "model push vit vit").has(t, `needs the policy "write" in the namespace`)
}
