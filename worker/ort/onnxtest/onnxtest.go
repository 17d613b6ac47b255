// Package onnxtest writes small ONNX models for tests and locates the ONNX Runtime library. It hand-encodes the few
// onnx.proto messages that it needs.
package onnxtest

import (
	"encoding/binary"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// Element types, numbered as in TensorProto.DataType.
const (
	Float   = 1
	Uint8   = 2
	Int8    = 3
	Uint16  = 4
	Int16   = 5
	Int32   = 6
	Int64   = 7
	String  = 8
	Bool    = 9
	Float16 = 10
	Double  = 11
	Uint32  = 12
	Uint64  = 13
	BFloat  = 16
	Float8  = 17 // FLOAT8E4M3FN
)

// Library returns the path of the ONNX Runtime library. It skips the test if the library is unavailable.
func Library(tb testing.TB) string {
	tb.Helper()
	if !hasCgo {
		tb.Skip("built without cgo, so ONNX Runtime cannot be loaded: set CGO_ENABLED=1 and install a C compiler")
	}
	path := os.Getenv("RXVISION_ORT_LIBRARY")
	if path == "" {
		path = rxtest.Path("out/lib/libonnxruntime.so.1")
	}
	if !exists(path) {
		tb.Skipf("no ONNX Runtime at %s: run `make ort`, or set RXVISION_ORT_LIBRARY", path)
	}
	return path
}

// CUDA returns environment variables (KEY=value) that select ONNX Runtime's CUDA provider on a fake CUDA library,
// which needs no GPU. It skips the test if the libraries are missing.
func CUDA(tb testing.TB) []string {
	tb.Helper()
	rxtest.Require(tb, rxtest.Part("cuda"))
	dir := rxtest.Path("out/cuda")
	library := filepath.Join(dir, "libonnxruntime.so.1")
	if !hasCgo || !exists(library) {
		tb.Skipf("no %s: run `make cuda`, on x86-64 and with cgo", library)
	}
	return []string{"LD_LIBRARY_PATH=" + dir, "RXVISION_ORT_LIBRARY=" + library}
}

// Vulkan returns an environment variable (KEY=value) that selects a software Vulkan driver. It skips the test if the
// driver is missing.
func Vulkan(tb testing.TB) string {
	tb.Helper()
	rxtest.Require(tb, rxtest.Integration)
	const driver = "/usr/lib/chromium/vk_swiftshader_icd.json"
	loader, _ := filepath.Glob("/usr/lib/*/libvulkan.so.1")
	if !exists(driver) || len(loader) == 0 {
		tb.Skipf("no %s or no libvulkan.so.1: run `make deps`", driver)
	}
	return "VK_ICD_FILENAMES=" + driver
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// Model is an ONNX model with one graph.
type Model struct {
	IR, Opset       uint64 // default to 8 and 17
	Nodes           []Node
	Inputs, Outputs []Value
	Initializers    []Tensor
	Metadata        [][2]string
	Functions       []Function
}

// Function is an operator defined by the model. Its nodes must be in the default ONNX domain.
type Function struct {
	Domain, Name    string
	Inputs, Outputs []string
	Nodes           []Node
}

// Node is one operator.
type Node struct {
	Op, Domain      string
	Inputs, Outputs []string
	Ints            map[string]int64 // integer attributes
	Bodies          map[string]Model // control-flow subgraphs
}

// Value is an input or output. A dimension of -1 is variable. Nil Dims means unknown rank; empty Dims means a scalar.
type Value struct {
	Name     string
	Elem     uint64
	Dims     []int64
	Sequence bool
}

// Tensor is a constant.
type Tensor struct {
	Name     string
	Elem     uint64
	Dims     []int64
	Raw      []byte
	External string // optional file in the model's directory that holds the data at offset 0
}

// message is a protobuf message being written.
type message []byte

func (m *message) int(field int, v uint64) {
	*m = binary.AppendUvarint(binary.AppendUvarint(*m, uint64(field)<<3), v)
}

func (m *message) bytes(field int, b []byte) {
	*m = binary.AppendUvarint(binary.AppendUvarint(*m, uint64(field)<<3|2), uint64(len(b)))
	*m = append(*m, b...)
}

func (m *message) text(field int, s string) { m.bytes(field, []byte(s)) }

// Bytes encodes the model as a ModelProto.
func (m Model) Bytes() []byte {
	if m.IR == 0 {
		m.IR = 8
	}
	if m.Opset == 0 {
		m.Opset = 17
	}
	var model message
	model.int(1, m.IR)
	model.text(2, "rxvision test")
	model.bytes(7, m.graph())
	domains := []string{""}
	for _, n := range m.Nodes {
		if !slices.Contains(domains, n.Domain) {
			domains = append(domains, n.Domain)
		}
	}
	for _, d := range domains {
		var opset message
		opset.text(1, d)
		opset.int(2, m.Opset)
		if d != "" {
			opset = opset[:0]
			opset.text(1, d)
			opset.int(2, 1)
		}
		model.bytes(8, opset)
	}
	for _, kv := range m.Metadata {
		var entry message
		entry.text(1, kv[0])
		entry.text(2, kv[1])
		model.bytes(14, entry)
	}
	for _, f := range m.Functions {
		model.bytes(25, f.bytes(m.Opset))
	}
	return model
}

// graph encodes the model's GraphProto.
func (m Model) graph() (graph message) {
	for i, n := range m.Nodes {
		graph.bytes(1, n.bytes(i))
	}
	graph.text(2, "test")
	for _, t := range m.Initializers {
		graph.bytes(5, t.Bytes())
	}
	for _, v := range m.Inputs {
		graph.bytes(11, v.bytes())
	}
	for _, v := range m.Outputs {
		graph.bytes(12, v.bytes())
	}
	return graph
}

func (f Function) bytes(opset uint64) (m message) {
	m.text(1, f.Name)
	for _, name := range f.Inputs {
		m.text(4, name)
	}
	for _, name := range f.Outputs {
		m.text(5, name)
	}
	for i, n := range f.Nodes {
		m.bytes(7, n.bytes(i))
	}
	var version message
	version.text(1, "")
	version.int(2, opset)
	m.bytes(9, version)
	m.text(10, f.Domain)
	return m
}

func (n Node) bytes(index int) []byte {
	var m message
	for _, name := range n.Inputs {
		m.text(1, name)
	}
	for _, name := range n.Outputs {
		m.text(2, name)
	}
	m.text(3, fmt.Sprintf("node%d", index))
	m.text(4, n.Op)
	for name, v := range n.Ints {
		var a message
		a.text(1, name)
		a.int(3, uint64(v))
		a.int(20, 2)
		m.bytes(5, a)
	}
	for name, body := range n.Bodies {
		var a message
		a.text(1, name)
		a.bytes(6, body.graph())
		a.int(20, 5)
		m.bytes(5, a)
	}
	m.text(7, n.Domain)
	return m
}

func (v Value) bytes() []byte {
	var tensor, kind, m message
	tensor.int(1, v.Elem)
	if v.Dims != nil {
		var shape message
		for i, d := range v.Dims {
			var dim message
			if d < 0 {
				dim.text(2, fmt.Sprintf("%s_%d", v.Name, i))
			} else {
				dim.int(1, uint64(d))
			}
			shape.bytes(1, dim)
		}
		tensor.bytes(2, shape)
	}
	kind.bytes(1, tensor)
	if v.Sequence {
		var sequence, outer message
		sequence.bytes(1, kind)
		outer.bytes(4, sequence)
		kind = outer
	}
	m.text(1, v.Name)
	m.bytes(2, kind)
	return m
}

// Bytes encodes the tensor as a TensorProto.
func (t Tensor) Bytes() []byte {
	var m message
	for _, d := range t.Dims {
		m.int(1, uint64(d))
	}
	m.int(2, t.Elem)
	m.text(8, t.Name)
	if t.External == "" {
		m.bytes(9, t.Raw)
		return m
	}
	for _, kv := range [][2]string{{"location", t.External}, {"length", fmt.Sprint(len(t.Raw))}} {
		var entry message
		entry.text(1, kv[0])
		entry.text(2, kv[1])
		m.bytes(13, entry)
	}
	m.int(14, 1)
	return m
}

// Identity returns a model that copies input x to output y.
func Identity(elem uint64, dims []int64, metadata ...[2]string) Model {
	return Model{
		Nodes:    []Node{{Op: "Identity", Inputs: []string{"x"}, Outputs: []string{"y"}}},
		Inputs:   []Value{{Name: "x", Elem: elem, Dims: dims}},
		Outputs:  []Value{{Name: "y", Elem: elem, Dims: dims}},
		Metadata: metadata,
	}
}

// Slow returns a model of n chained matrix products, y = x·x·x…, for a square matrix x of any size.
func Slow(n int) Model {
	m := Model{
		Inputs:  []Value{{Name: "x", Elem: Float, Dims: []int64{-1, -1}}},
		Outputs: []Value{{Name: "y", Elem: Float, Dims: []int64{-1, -1}}},
	}
	last := "x"
	for i := range n {
		next := fmt.Sprintf("t%d", i)
		if i == n-1 {
			next = "y"
		}
		m.Nodes = append(m.Nodes, Node{Op: "MatMul", Inputs: []string{last, "x"}, Outputs: []string{next}})
		last = next
	}
	return m
}

// Dense returns a model that multiplies x, of shape [-1 width], by a square matrix whose elements all equal weight.
func Dense(width int64, weight float32) Model {
	element := binary.LittleEndian.AppendUint32(nil, math.Float32bits(weight))
	return Model{
		Nodes:   []Node{{Op: "MatMul", Inputs: []string{"x", "w"}, Outputs: []string{"y"}}},
		Inputs:  []Value{{Name: "x", Elem: Float, Dims: []int64{-1, width}}},
		Outputs: []Value{{Name: "y", Elem: Float, Dims: []int64{-1, width}}},
		Initializers: []Tensor{
			{Name: "w", Elem: Float, Dims: []int64{width, width}, Raw: slices.Repeat(element, int(width*width))},
		},
	}
}

// Write writes the model to a temporary file and returns its path.
func (m Model) Write(tb testing.TB) string { return WriteBytes(tb, m.Bytes()) }

// WriteBytes writes b to model.onnx in a temporary directory and returns the file's path.
func WriteBytes(tb testing.TB, b []byte) string {
	tb.Helper()
	path := filepath.Join(tb.TempDir(), "model.onnx")
	if err := os.WriteFile(path, b, 0o600); err != nil {
		tb.Fatal(err)
	}
	return path
}

// Export returns a writable copy of a folder that a real exporter wrote. The script write.py in
// internal/inference/onnxfile/testdata describes the folders.
func Export(tb testing.TB, name string) string {
	tb.Helper()
	dir := filepath.Join(tb.TempDir(), name)
	if err := os.CopyFS(dir, os.DirFS(rxtest.Path("internal/inference/onnxfile/testdata/"+name))); err != nil {
		tb.Fatal(err)
	}
	return dir
}
