package main

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
)

// mlp is a multilayer perceptron: layers of width × width weights with a ReLU between them. Such models benefit most
// from batching, because reading the weights dominates the cost of a run.
type mlp struct{ layers, width int }

// weights returns a layer's matrix in row-major order. The result is deterministic.
func (m mlp) weights(layer int) []float32 {
	r := rand.New(rand.NewPCG(uint64(layer), 1))
	// Scale the weights so that values keep the same magnitude from layer to layer. Each output sums width terms, the
	// unscaled weights have variance 1/12, and ReLU halves the result. Without scaling, each layer would thus multiply
	// the variance by width/24.
	scale := math.Sqrt(24 / float64(m.width))
	w := make([]float32, m.width*m.width)
	for i := range w {
		w[i] = float32((r.Float64() - 0.5) * scale)
	}
	return w
}

// onnx encodes the model as an ONNX ModelProto (IR version 8, opset 17). Input x and output y are FP32 tensors of
// shape [batch, width].
func (m mlp) onnx() []byte {
	graph := make([]byte, 0, m.layers*m.width*m.width*4+64<<10)
	graph = append(graph, protoText(2, "mlp")...)
	last := "x"
	for i := range m.layers {
		name := fmt.Sprintf("w%d", i)
		product := fmt.Sprintf("p%d", i)
		next := fmt.Sprintf("h%d", i)
		if i == m.layers-1 {
			product = "y"
		}
		graph = append(graph, onnxNode("MatMul", product, last, name)...)
		if i < m.layers-1 {
			graph = append(graph, onnxNode("Relu", next, product)...)
		}
		last = next
		head := slices.Concat(protoNumber(1, m.width), protoNumber(1, m.width), protoNumber(2, onnxFloat), protoText(8, name))
		size := 4 * m.width * m.width
		raw := protowire.AppendVarint(protowire.AppendTag(nil, 9, protowire.BytesType), uint64(size))
		graph = protowire.AppendTag(graph, 5, protowire.BytesType)
		graph = protowire.AppendVarint(graph, uint64(len(head)+len(raw)+size))
		graph = append(append(graph, head...), raw...)
		for _, w := range m.weights(i) {
			graph = binary.LittleEndian.AppendUint32(graph, math.Float32bits(w))
		}
	}
	graph = append(append(graph, onnxValue(11, "x", m.width)...), onnxValue(12, "y", m.width)...)
	return onnxModel(graph)
}

// Element types of ONNX.
const onnxFloat, onnxInt64 = 1, 7

func protoMessage(field protowire.Number, parts ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, field, protowire.BytesType), slices.Concat(parts...))
}

func protoText(field protowire.Number, s string) []byte { return protoMessage(field, []byte(s)) }

func protoNumber(field protowire.Number, v int) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, field, protowire.VarintType), uint64(v))
}

func onnxNode(op, output string, inputs ...string) []byte {
	var names []byte
	for _, in := range inputs {
		names = append(names, protoText(1, in)...)
	}
	return protoMessage(1, names, protoText(2, output), protoText(3, output), protoText(4, op))
}

// onnxValue declares an input or an output of FP32, with a batch dimension before dims.
func onnxValue(field protowire.Number, name string, dims ...int) []byte {
	shape := protoMessage(1, protoText(2, "batch"))
	for _, d := range dims {
		shape = append(shape, protoMessage(1, protoNumber(1, d))...)
	}
	tensor := protoMessage(1, protoNumber(1, onnxFloat), protoMessage(2, shape))
	return protoMessage(field, protoText(1, name), protoMessage(2, tensor))
}

func onnxModel(graph []byte) []byte {
	return slices.Concat(protoNumber(1, 8), protoMessage(8, protoText(1, ""), protoNumber(2, 17)), protoMessage(7, graph))
}
