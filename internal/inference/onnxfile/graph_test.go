package onnxfile

import (
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

func readModelFile(t *testing.T, path string) (*Model, error) {
	t.Helper()
	f, err := os.Open(path)
	rxtest.Must(t, err)
	defer f.Close()
	return ReadModel(f)
}

func TestReadModelOfPyTorch(t *testing.T) {
	m, err := readModelFile(t, "testdata/torch/model.onnx")
	rxtest.Must(t, err)
	g := m.Main

	var operators []string
	for _, n := range g.Nodes {
		operators = append(operators, n.Name)
	}
	if want := []string{"Conv", "Relu", "ReduceMax", "Reshape", "Gemm"}; !slices.Equal(operators, want) {
		t.Fatalf("operators: got %q, want %q", operators, want)
	}
	if !slices.Equal(g.Inputs, []string{"x"}) || !slices.Equal(g.Outputs, []string{"y"}) {
		t.Errorf("got inputs %q and outputs %q, want x and y", g.Inputs, g.Outputs)
	}
	if got := g.Nodes[0].Ints["pads"]; !slices.Equal(got, []int64{1, 1, 1, 1}) {
		t.Errorf("padding: got %v, want 1 on each side", got)
	}
	if got := g.Constants[g.Nodes[3].Inputs[1]]; !slices.Equal(got, []int64{-1, 16}) {
		t.Errorf("flattened shape: got %v, want [-1 16]", got)
	}
	if !g.Weights["0.bias"] || g.Constants["0.bias"] != nil {
		t.Error("a bias must be a weight without values")
	}
}

func TestReadModelLimits(t *testing.T) {
	nested := func(depth int) (m onnxtest.Model) {
		for range depth - 1 {
			m = onnxtest.Model{Nodes: []onnxtest.Node{{Op: "If", Bodies: map[string]onnxtest.Model{"then_branch": m}}}}
		}
		return m
	}
	named := func(length int) onnxtest.Model {
		return onnxtest.Model{Nodes: []onnxtest.Node{{Op: "Relu", Inputs: []string{strings.Repeat("x", length)}}}}
	}
	for _, tc := range []struct {
		name  string
		model onnxtest.Model
		want  error
	}{
		{"deepest", nested(maxGraphDepth), nil},
		{"too deep", nested(maxGraphDepth + 1), ErrBadGraph},
		{"longest name", named(maxName), nil},
		{"name too long", named(maxName + 1), ErrBadGraph},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if _, err := readModelFile(t, tc.model.Write(t)); !errors.Is(err, tc.want) {
				t.Errorf("got %v, want %v", err, tc.want)
			}
		})
	}
}
