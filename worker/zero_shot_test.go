package worker

import (
	"encoding/json"
	"strings"
	"sync"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// colorMatcher writes a SigLIP that embeds a photo as its mean color, and a text as the sum of its words' colors. Each
// padding token adds 1/63 of green. The logit is 4 × cosine − 2.
func colorMatcher(t *testing.T) string {
	node := func(op, output string, inputs ...string) onnxtest.Node {
		return onnxtest.Node{Op: op, Inputs: inputs, Outputs: []string{output}}
	}
	with := func(n onnxtest.Node, attribute string, value int64) onnxtest.Node {
		n.Ints = map[string]int64{attribute: value}
		return n
	}
	table := []float32{0, 0, 0, 0, 1.0 / 63, 0, 0, 0, 0, 1, 0, 0, 0, 0, 1, 1, -2, 1, 1, 0, -3}
	path := onnxtest.Model{
		Nodes: []onnxtest.Node{
			node("GlobalAveragePool", "mean", "pixel_values"),
			node("Flatten", "color", "mean"),
			node("Add", "tinted", "color", "tint"), // a blank photo needs a direction too
			node("LpNormalization", "image_embeds", "tinted"),
			node("Gather", "words", "table", idsInput),
			with(node("ReduceSum", "sum", "words", "axes"), "keepdims", 0),
			node("LpNormalization", "text_embeds", "sum"),
			node("Mul", "scaled", "image_embeds", "scale"),
			with(node("Gemm", "logits_per_image", "scaled", "text_embeds", "bias"), "transB", 1),
		},
		Initializers: []onnxtest.Tensor{
			{Name: "table", Elem: onnxtest.Float, Dims: []int64{7, 3}, Raw: raw(table)},
			{Name: "tint", Elem: onnxtest.Float, Dims: []int64{3}, Raw: raw([]float32{1e-5, 0, 0})},
			{Name: "axes", Elem: onnxtest.Int64, Dims: []int64{1}, Raw: raw(int64(1))},
			{Name: "scale", Elem: onnxtest.Float, Dims: []int64{1}, Raw: raw(float32(4))},
			{Name: "bias", Elem: onnxtest.Float, Dims: []int64{1}, Raw: raw(float32(-2))},
		},
		Inputs: []onnxtest.Value{
			{Name: idsInput, Elem: onnxtest.Int64, Dims: []int64{-1, -1}},
			{Name: "pixel_values", Elem: onnxtest.Float, Dims: []int64{-1, 3, 4, 4}},
		},
		Outputs: []onnxtest.Value{
			{Name: "logits_per_image", Elem: onnxtest.Float, Dims: []int64{-1, -1}},
			{Name: "text_embeds", Elem: onnxtest.Float, Dims: []int64{-1, 3}},
			{Name: "image_embeds", Elem: onnxtest.Float, Dims: []int64{-1, 3}},
		},
	}.Write(t)
	writeBeside(t, path, map[string]string{
		"config.json":              `{"model_type":"siglip"}`,
		"preprocessor_config.json": `{"image_processor_type":"SiglipImageProcessor","size":{"height":4,"width":4}}`,
		"tokenizer_config.json":    `{"pad_token":"</s>"}`,
		"tokenizer.json": `{"model":{"type":"Unigram","vocab":[["<pad>",0],["</s>",0],["<unk>",0],` +
			`["▁red",-1],["▁blue",-1],["▁cat",-1],["▁black",-1]]}}`,
	})
	return path
}

func (w *testWorker) runs(t *testing.T) int {
	var stats struct {
		Models []struct {
			Runs int `json:"execution_count"`
		} `json:"model_stats"`
	}
	_, _, body := send(t, w.Client, "GET", "/v2/models/m/stats", "")
	rxtest.Must(t, json.Unmarshal([]byte(body), &stats))
	return stats.Models[0].Runs
}

func TestZeroShot(t *testing.T) {
	file := colorMatcher(t)
	w := start(t, file, nil)
	const zeroShot = "/v1/models/m/zero-shot?template={}&labels="

	t.Run("labels are embedded once", func(t *testing.T) {
		before := w.runs(t)
		var clients sync.WaitGroup
		for range 4 {
			clients.Go(func() {
				// Magenta is (1, -1, 1), and "cat" is (1, -1, 1) with its padding: sigmoid(4 - 2) is 0.881.
				_, _, got := send(t, w.Client, "POST", zeroShot+"Red!,cat", magenta)
				for _, want := range []string{`[{"label":"cat","probability":0.880`, `{"label":"Red!","probability":0.119`} {
					if !strings.Contains(got, want) {
						t.Errorf("got %s, want %s", got, want)
					}
				}
			})
		}
		clients.Wait()
		if got := w.runs(t) - before; got != 5 {
			t.Errorf("got %d runs, want one for each photo and one for the labels", got)
		}
	})

	t.Run("an export that cannot be used", func(t *testing.T) {
		writeBeside(t, file, map[string]string{"tokenizer_config.json": "{}"})
		_, _, got := send(t, start(t, file, nil).Client, "POST", zeroShot+"cat", magenta)
		want := `model \"m\" does not answer the task zero-shot: tokenizer_config.json names no pad_token`
		if !strings.Contains(got, want) {
			t.Errorf("got %s, want %s", got, want)
		}
	})

	for path, want := range map[string]string{
		"/v1/models/m/embed":                       `"embedding":[0.577`,
		"/v1/models/m/embed?labels=red":            "option labels does not apply to the task embed",
		"/v1/models/m/classify?labels=red&top_k=1": `"label":"red"`,
		"/v1/models/m/zero-shot":                   "the model has no labels of its own: add the option labels",
		zeroShot + "red,RED.":                      `makes the labels \"red\" and \"RED.\" equal`,
		zeroShot + strings.Repeat("red+", 64):      "label 0: with its template, it must be UTF-8 of at most 64 tokens",
	} {
		if _, _, got := send(t, w.Client, "POST", path, magenta); !strings.Contains(got, want) {
			t.Errorf("%.60s: got %s, want %s", path, got, want)
		}
	}
	_, _, got := send(t, w.Client, "POST", embeddingsPath, `{"model":"m","input":["blue","red"]}`)
	if want := `"index":1,"embedding":[0.7071`; !strings.Contains(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}
