package ort

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/onnxfile"
)

// typeNames maps element types to their names. The numbers are those of ONNXTensorElementDataType and
// TensorProto.DataType.
var typeNames = map[int]string{
	1: "float32", 2: "uint8", 3: "int8", 4: "uint16", 5: "int16", 6: "int32", 7: "int64", 8: "string", 9: "bool",
	10: "float16", 11: "float64",
	12: "uint32", 13: "uint64", 14: "complex64", 15: "complex128", 16: "bfloat16", 17: "float8e4m3fn",
	18: "float8e4m3fnuz", 19: "float8e5m2",
	20: "float8e5m2fnuz", 21: "uint4", 22: "int4", 23: "float4e2m1", 24: "uint2", 25: "int2",
}

// messageTypes maps the type names in ONNX Runtime's messages to ours, where they differ.
var messageTypes = map[string]string{"float": "float32", "double": "float64"}

// missingKernel returns the error for a node whose element types the device does not support. ONNX Runtime's message
// omits the types, so they are looked up in the model.
func missingKernel(path, name, node, provider string) error {
	where := "on the CPU"
	advice := ", or run it on a GPU"
	if provider != "cpu" {
		where = "on " + provider + " or the CPU"
		advice = ""
	}
	kind, users := typeOf(path, name, node)
	what := "operator " + name
	if len(users) > 0 { // ONNX Runtime expanded one of the model's operators into simpler ones
		what += " (a step of " + strings.Join(users, " or ") + ")"
	}
	if kind == "" {
		return fmt.Errorf("%s: %w %s for the types of this model: export it as float32%s", what, ErrKernel, where, advice)
	}
	formats := "float32 or float16"
	if kind == "float16" {
		formats = "float32"
	}
	return fmt.Errorf("%s with %s: %w %s: export the model as %s%s", what, kind, ErrKernel, where, formats, advice)
}

// typeOf returns the name of a node's element type, or "" if it is unknown. The node may be missing from the model
// file, because ONNX Runtime expands some operators into simpler ones. In that case typeOf guesses the unsupported
// type, and also returns operators that use this type.
func typeOf(path, name, node string) (kind string, users []string) {
	f, err := os.Open(path)
	if err != nil {
		return "", nil
	}
	defer f.Close()
	p, err := onnxfile.ReadModel(f)
	if err != nil {
		return "", nil
	}
	t := typeTracker{types: p.Types, operators: map[string][]string{}}
	t.walk(p.Main, func(op *onnxfile.Node) bool { return op.Name == name && op.Label == node })
	if t.found != 0 {
		return typeNames[t.found], nil
	}
	for _, suspect := range []int{16, 11} { // bfloat16, float64
		if users = t.operators[typeNames[suspect]]; len(users) > 0 {
			return typeNames[suspect], users[:min(len(users), 3)]
		}
	}
	return "", nil
}

// typeTracker propagates element types through a model.
type typeTracker struct {
	types     map[string]int
	operators map[string][]string // operator names, by element type name
	found     int                 // element type of the wanted node
}

// walk visits the nodes of g, which are in topological order.
func (t *typeTracker) walk(g *onnxfile.Graph, wanted func(*onnxfile.Node) bool) {
	for i := range g.Nodes {
		op := &g.Nodes[i]
		for _, body := range op.Bodies {
			t.walk(body, wanted)
		}
		kind := t.nodeType(op)
		if t.found == 0 && wanted(op) {
			t.found = kind
		}
		if name := typeNames[kind]; !slices.Contains(t.operators[name], op.Name) {
			t.operators[name] = append(t.operators[name], op.Name)
		}
		if to := op.Ints["to"]; op.Name == "Cast" && len(to) == 1 {
			kind = int(to[0])
		}
		for _, out := range op.Outputs {
			t.types[out] = cmp.Or(t.types[out], kind)
		}
	}
}

// nodeType returns the element type of op. It prefers the first floating-point input, because other inputs are often
// indices or conditions.
func (t *typeTracker) nodeType(op *onnxfile.Node) (first int) {
	for _, in := range op.Inputs {
		kind := t.types[in]
		if strings.Contains(typeNames[kind], "float") {
			return kind
		}
		first = cmp.Or(first, kind)
	}
	return first
}
