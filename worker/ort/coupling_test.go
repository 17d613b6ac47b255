package ort

import (
	"bytes"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// TestCoupling checks that operators are reported only when they are used in a way that combines rows.
func TestCoupling(t *testing.T) {
	node := func(op string, ints map[string]int64, output string, inputs ...string) onnxtest.Node {
		return onnxtest.Node{Op: op, Inputs: inputs, Outputs: []string{output}, Ints: ints}
	}
	first := map[string]int64{"axis": 0}
	last := map[string]int64{"axis": -1}
	floats := func(name string, dims ...int64) onnxtest.Value {
		return onnxtest.Value{Name: name, Elem: onnxtest.Float, Dims: dims}
	}
	quantize := onnxtest.Node{Op: "DynamicQuantizeLinear", Inputs: []string{"x"}, Outputs: []string{"q", "s", "z"}}
	restore := node("DequantizeLinear", nil, "y", "q", "s", "z")
	yes := onnxtest.Tensor{Name: "yes", Elem: onnxtest.Bool, Dims: []int64{}, Raw: []byte{1}}
	inBranch := func(condition string) onnxtest.Node {
		return onnxtest.Node{
			Op: "If", Inputs: []string{condition}, Outputs: []string{"y"}, Bodies: map[string]onnxtest.Model{
				"then_branch": {
					Nodes:   []onnxtest.Node{quantize, node("DequantizeLinear", nil, "t", "q", "s", "z")},
					Outputs: []onnxtest.Value{floats("t", -1, 2)},
				},
				"else_branch": {
					Nodes: []onnxtest.Node{node("Neg", nil, "e", "x")}, Outputs: []onnxtest.Value{floats("e", -1, 2)},
				},
			},
		}
	}
	for _, tc := range []struct {
		name      string
		nodes     []onnxtest.Node
		functions []onnxtest.Function
		want      []string
	}{
		{"rows", []onnxtest.Node{node("Softmax", last, "y", "x")}, nil, nil},
		{"a ranker", []onnxtest.Node{node("Softmax", first, "y", "x")}, nil, []string{"Softmax"}},
		{"row sums", []onnxtest.Node{node("ReduceSum", nil, "s", "x", "one"), node("Div", nil, "y", "x", "s")}, nil, nil},
		{
			"column sums",
			[]onnxtest.Node{node("ReduceSum", nil, "s", "x", "zero"), node("Div", nil, "y", "x", "s")},
			nil,
			[]string{"ReduceSum"},
		},
		{
			"global maximum",
			[]onnxtest.Node{node("ReduceMax", nil, "s", "x"), node("Div", nil, "y", "x", "s")},
			nil,
			[]string{"ReduceMax"},
		},
		{
			"position-dependent cast",
			[]onnxtest.Node{
				node("Cast", map[string]int64{"to": onnxtest.Uint32}, "u", "x"),
				node("Cast", map[string]int64{"to": onnxtest.Float}, "y", "u"),
			},
			nil,
			[]string{"Cast"},
		},
		{
			"ordinary cast", []onnxtest.Node{
				node("Cast", map[string]int64{"to": onnxtest.Int32}, "i", "x"),
				node("Cast", map[string]int64{"to": onnxtest.Float}, "y", "i"),
			}, nil, nil,
		},
		{"detections", []onnxtest.Node{
			node("NonZero", nil, "at", "x"), node("Transpose", nil, "t", "at"),
			node("Cast", map[string]int64{"to": onnxtest.Float}, "y", "t"),
		}, nil, []string{"NonZero"}},
		{"only the shape", []onnxtest.Node{
			node("Shape", nil, "shape", "x"), node("ReduceProd", map[string]int64{"keepdims": 1}, "n", "shape"),
			node("NonZero", nil, "at", "n"),
			node("Cast", map[string]int64{"to": onnxtest.Float}, "f", "at"), node("Add", nil, "y", "x", "f"),
		}, nil, nil},
		{"shared scale", []onnxtest.Node{quantize, restore}, nil, []string{"DynamicQuantizeLinear"}},
		{"scaled in a branch", []onnxtest.Node{inBranch("yes")}, nil, []string{"DynamicQuantizeLinear"}},
		{
			"scaled in a function",
			[]onnxtest.Node{{Op: "Scale", Domain: "own", Inputs: []string{"x"}, Outputs: []string{"y"}}},
			[]onnxtest.Function{
				{
					Domain: "own", Name: "Scale", Inputs: []string{"x"}, Outputs: []string{"y"},
					Nodes: []onnxtest.Node{quantize, restore},
				},
			},
			[]string{"DynamicQuantizeLinear"},
		},
		{"data-dependent branch", []onnxtest.Node{
			node("ReduceMax", map[string]int64{"keepdims": 0}, "most", "x"),
			node("Cast", map[string]int64{"to": onnxtest.Bool}, "some", "most"), inBranch("some"),
		}, nil, []string{"DynamicQuantizeLinear", "If", "ReduceMax"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := open(t, onnxtest.Model{
				Nodes: tc.nodes, Functions: tc.functions, Inputs: []onnxtest.Value{floats("x", -1, 2)},
				Outputs: []onnxtest.Value{floats("y", -1, 2)},
				Initializers: []onnxtest.Tensor{
					yes,
					{Name: "zero", Elem: onnxtest.Int64, Dims: []int64{1}, Raw: raw([]int64{0})},
					{Name: "one", Elem: onnxtest.Int64, Dims: []int64{1}, Raw: raw([]int64{1})},
				},
			})
			if got := s.Coupling(); !slices.Equal(got, tc.want) {
				t.Errorf("got %v, want %v", got, tc.want)
			}
			if _, err := run(s, []oip.Tensor{oip.FromFloat32("x", []int64{2, 2}, []float32{1, 2, 3, 4})}); err != nil {
				t.Errorf("run failed: %v", err)
			}
		})
	}
}

// FuzzExamine checks that arbitrary files do not make examine panic or hang.
func FuzzExamine(f *testing.F) {
	scale := []onnxtest.Node{{Op: "Scale", Domain: "own", Inputs: []string{"x"}, Outputs: []string{"y"}}}
	loop := []onnxtest.Node{
		{
			Op: "Loop", Inputs: []string{"", "", "x"}, Outputs: []string{"y"},
			Bodies: map[string]onnxtest.Model{"body": onnxtest.Slow(2)},
		},
	}
	for _, nodes := range [][]onnxtest.Node{scale, loop} {
		f.Add(onnxtest.Model{
			Nodes: nodes, Functions: []onnxtest.Function{{Domain: "own", Name: "Scale", Inputs: []string{"x"}, Nodes: nodes}},
		}.Bytes())
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if about, err := examine(bytes.NewReader(b)); err != nil && about.coupling != nil {
			t.Errorf("got %v and %v", about, err)
		}
	})
}
