package worker

import (
	"math"
	"path/filepath"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

func TestTrial(t *testing.T) {
	library := onnxtest.Library(t)
	node := func(op, out string, in ...string) onnxtest.Node {
		return onnxtest.Node{Op: op, Inputs: in, Outputs: []string{out}}
	}
	// The nodes compute z from x, and the model returns the mean of each channel of z.
	model := func(settings string, nodes ...onnxtest.Node) string {
		m := onnxtest.Model{
			Nodes:    append(nodes, node("GlobalAveragePool", "means", "z"), node("Flatten", "y", "means")),
			Inputs:   []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{-1, 3, -1, -1}}},
			Outputs:  []onnxtest.Value{{Name: "y", Elem: onnxtest.Float, Dims: []int64{-1, 3}}},
			Metadata: [][2]string{{modelconfig.TrialProperty, modelconfig.TrialPassed}},
		}
		if settings != "" {
			m.Metadata = append(m.Metadata, [2]string{"rxvision.preprocess", settings})
		}
		return m.Write(t)
	}
	const square, wide = `{"mean":[0.5],"width":8,"height":8}`, `{"mean":[0.5],"width":16,"height":8}`
	onlySquares := node("MatMul", "z", "x", "x")
	zero, zeroByZero := node("Sub", "zero", "x", "x"), node("Div", "z", "zero", "zero")
	withToken := func(fields string) string {
		return writeLetters(t, "Identity", with(nil, "tokenizer.json",
			`{`+vocabulary+`,"added_tokens":[{"id":4,"content":"new"`+fields+`}]}`))
	}

	for _, tc := range []struct{ name, file, want string }{
		{"photos", model(square, onlySquares), "passed"},
		{"wrong size", model(wide, onlySquares), "failed: a photo, prepared as 16 by 8 pixels, gets no answer: …"},
		{"NaN for photos", model(square, zero, zeroByZero), `failed: …output "y" is NaN…`},
		{"no finite score", model(square, zero, node("Log", "z", "zero")), `failed: …output "y" is NaN or infinite…`},
		{"NaN for tensors", model("", zero, zeroByZero), `inconclusive: output "y" is NaN…`},
		{"NaN only for zeros", model("", node("Div", "z", "x", "x")), "passed"},
		{"a word without an embedding", withToken(""), "failed: its tokenizer has the token ID 4…"},
		{"a special token without one", withToken(`,"special":true`), "passed"},
		{
			"known categories only", filepath.Join(onnxtest.Export(t, "categories"), "model.onnx"),
			"inconclusive: …Unknown Category…",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			m, err := Check(t.Context(), Model{Name: "m", Path: tc.file}, "", library)
			rxtest.Must(t, err)
			if got := m.Properties[modelconfig.TrialProperty]; !matches(got, tc.want) {
				t.Errorf("got %s\nwant %s", got, tc.want)
			}
		})
	}
}

func TestOneNaNAmongManyValues(t *testing.T) {
	values := make([]float32, 2000)
	values[0] = float32(math.NaN())
	if checkNumbers([]oip.Tensor{oip.FromFloat32("scores", []int64{1, 2000, 1, 1}, values)}) == nil {
		t.Error("a class without a score is accepted")
	}
	rxtest.Must(t, checkNumbers([]oip.Tensor{oip.FromFloat32("candidates", []int64{1, 5, 400}, values)}))
}
