package onnxfile

import (
	"encoding/hex"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

func TestWeightFiles(t *testing.T) {
	weights := func(location string) onnxtest.Model {
		return onnxtest.Model{Initializers: []onnxtest.Tensor{{Name: "w", External: location}}}
	}
	inFunction := onnxtest.Model{Functions: []onnxtest.Function{{
		Nodes: []onnxtest.Node{{Op: "If", Bodies: map[string]onnxtest.Model{"then_branch": weights("./a/b")}}},
	}}}
	for _, tc := range []struct {
		name, file string
		want       []string
	}{
		{"PyTorch", "testdata/torch/model.onnx", []string{"model.onnx.data"}},
		{"unused weights file", "testdata/random/model.onnx", nil},
		{"subgraph and attribute", "testdata/scattered/model.onnx", []string{"in_attribute", "in_branch", "in_graph"}},
		{"function", inFunction.Write(t), []string{"a/b"}},
		{"no model", "testdata/write.py", nil},
		{"empty", onnxtest.WriteBytes(t, nil), nil},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if got, err := WeightFiles(tc.file); err != nil || !slices.Equal(got, tc.want) {
				t.Errorf("got %q, %v, want %q", got, err, tc.want)
			}
		})
	}

	for _, location := range []string{"../marker", "/marker", "a/../../marker"} {
		t.Run(location, func(t *testing.T) {
			_, err := WeightFiles(weights(location).Write(t))
			if want := `marker" outside its folder`; !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("got %v, want %s", err, want)
			}
		})
	}
}

func TestIsQuantized(t *testing.T) {
	for op, want := range map[string]bool{"MatMulInteger": true, "MatMul": false} {
		branch := onnxtest.Model{Nodes: []onnxtest.Node{{Op: op, Outputs: []string{"QuantizeLinear"}}}}
		model := onnxtest.Model{Nodes: []onnxtest.Node{{Op: "If", Bodies: map[string]onnxtest.Model{"then_branch": branch}}}}
		if got, err := IsQuantized(model.Write(t)); got != want || err != nil {
			t.Errorf("%s: got %t (%v), want %t", op, got, err, want)
		}
	}
}

// TestParseTensor reads the two encodings that the onnx package writes for each type.
func TestParseTensor(t *testing.T) {
	text, err := os.ReadFile("testdata/tensors.txt")
	rxtest.Must(t, err)
	for line := range strings.Lines(string(text)) {
		columns := strings.Fields(line)
		want := "3 -2"
		switch kind := columns[0]; {
		case kind == "BOOL":
			want = "true false"
		case kind == "STRING":
			want = `["é" ""]`
		case kind[0] == 'U':
			want = "3 0"
		}
		for i, encoding := range []string{"typed", "raw"} {
			t.Run(columns[0]+" "+encoding, func(t *testing.T) {
				message, err := hex.DecodeString(columns[1+i])
				rxtest.Must(t, err)
				tensor, err := ParseTensor(message)
				rxtest.Must(t, err)
				if tensor.Name != "t" || !slices.Equal(tensor.Shape, []int64{1, 2}) {
					t.Errorf("got %q of shape %v, want t of shape [1 2]", tensor.Name, tensor.Shape)
				}
				if got := elements(t, &tensor); got != want {
					t.Errorf("got %s, want %s", got, want)
				}
				if _, err := ParseTensor(message[:len(message)-4]); err == nil {
					t.Error("a truncated tensor was accepted")
				}
			})
		}
	}
}

func elements(t *testing.T, tensor *oip.Tensor) string {
	if tensor.Datatype != oip.BYTES {
		return tensor.ElementText(0) + " " + tensor.ElementText(1)
	}
	values, err := tensor.ByteStrings()
	rxtest.Must(t, err)
	return fmt.Sprintf("%q", values)
}
