package ort

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"reflect"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"

	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

func TestMain(m *testing.M) {
	if f := children[os.Getenv(childVariable)]; f != nil {
		if err := f(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	goleak.VerifyTestMain(m)
}

// logs collects ONNX Runtime's log output.
var logs struct {
	sync.Mutex
	bytes.Buffer
}

type lockedLog struct{}

func (lockedLog) Write(p []byte) (int, error) {
	logs.Lock()
	defer logs.Unlock()
	return logs.Buffer.Write(p)
}

func load(tb testing.TB) {
	tb.Helper()
	if err := Load(onnxtest.Library(tb), slog.New(slog.NewTextHandler(lockedLog{}, nil))); err != nil {
		tb.Fatal(err)
	}
}

func open(tb testing.TB, m onnxtest.Model) *Session {
	tb.Helper()
	load(tb)
	s, err := Open(m.Write(tb), Options{})
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(s.Close)
	return s
}

// run runs s and returns copies of the outputs.
func run(s *Session, inputs []oip.Tensor, outputs ...string) ([]oip.Tensor, error) {
	r, err := s.Run(context.Background(), inputs, outputs)
	defer r.Release()
	if err != nil {
		return nil, err
	}
	out := slices.Clone(r.Outputs)
	for i := range out {
		out[i].Data = append([]byte{}, out[i].Data...)
	}
	return out, nil
}

func TestTelemetryIsOff(t *testing.T) {
	load(t)
	if !telemetryOff() || os.Getenv("ORT_DISABLE_TELEMETRY") != "1" {
		t.Error("ORT_DISABLE_TELEMETRY is not 1 in the environment that C sees")
	}
	if !strings.HasPrefix(Version(), "1.") {
		t.Errorf("version %q", Version())
	}
}

// TestWarningsAreLogged checks that initializing the binding replaces neither our logger nor its level.
func TestWarningsAreLogged(t *testing.T) {
	m := onnxtest.Identity(onnxtest.Float, []int64{1})
	m.Initializers = []onnxtest.Tensor{{Name: "spare", Elem: onnxtest.Float, Dims: []int64{1}, Raw: make([]byte, 4)}}
	open(t, m)
	logs.Lock()
	defer logs.Unlock()
	if want := `level=WARN msg=onnxruntime text="Removing initializer 'spare'`; !strings.Contains(logs.String(), want) {
		t.Errorf("log lacks %q:\n%s", want, &logs.Buffer)
	}
}

func TestLoadErrors(t *testing.T) {
	if err := Load("", nil); err == nil || err.Error() != "load ONNX Runtime: the library path is empty" {
		t.Error(err)
	}
	if err := Load("/none/lib.so", nil); err == nil || !errors.Is(err, os.ErrNotExist) && Version() == "" {
		t.Error(err)
	}
	load(t)
	load(t) // loading the same path again is fine
	if err := Load("/proc/self/exe", nil); err == nil || !strings.Contains(err.Error(), "already loaded from") {
		t.Error(err)
	}
}

func raw(v any) []byte {
	b, err := binary.Append(nil, binary.LittleEndian, v)
	if err != nil {
		panic(err)
	}
	return b
}

func TestEveryType(t *testing.T) {
	for _, tc := range []struct {
		elem uint64
		d    oip.Datatype
		data []byte
	}{
		{onnxtest.Bool, oip.BOOL, []byte{1, 0}},
		{onnxtest.Uint8, oip.UINT8, []byte{0, 255}},
		{onnxtest.Uint16, oip.UINT16, raw([]uint16{1, 65535})},
		{onnxtest.Uint32, oip.UINT32, raw([]uint32{1, math.MaxUint32})},
		{onnxtest.Uint64, oip.UINT64, raw([]uint64{1, math.MaxUint64})},
		{onnxtest.Int8, oip.INT8, raw([]int8{-128, 127})},
		{onnxtest.Int16, oip.INT16, raw([]int16{-32768, 32767})},
		{onnxtest.Int32, oip.INT32, raw([]int32{math.MinInt32, math.MaxInt32})},
		{onnxtest.Int64, oip.INT64, raw([]int64{math.MinInt64, math.MaxInt64})},
		{onnxtest.Float16, oip.FP16, raw([]uint16{0x3c00, 0x7e01})},
		{onnxtest.BFloat, oip.BF16, raw([]uint16{0x3f80, 0x7fc1})},
		{onnxtest.Float, oip.FP32, raw([]float32{-1.5, math.MaxFloat32})},
		{onnxtest.Double, oip.FP64, raw([]float64{0.1, math.MaxFloat64})},
		{onnxtest.String, oip.BYTES, oip.FromStrings("", nil, "", "a\x00b\xff").Data},
	} {
		t.Run(string(tc.d), func(t *testing.T) {
			half := len(tc.data) / 2
			if tc.d == oip.BYTES {
				half = 4
			}
			for name, shapes := range map[string]struct {
				dims, shape []int64
				data        []byte
			}{
				"fixed":    {[]int64{1, 2}, []int64{1, 2}, tc.data},
				"dynamic":  {[]int64{-1}, []int64{2}, tc.data},
				"any rank": {nil, []int64{2, 1, 1}, tc.data},
				"scalar":   {[]int64{}, []int64{}, tc.data[:half]},
				"empty":    {[]int64{-1, 3}, []int64{0, 3}, []byte{}},
			} {
				s := open(t, onnxtest.Identity(tc.elem, shapes.dims))
				got := s.Inputs()[0]
				described := append([]int64{}, shapes.dims...)
				if name == "scalar" {
					described = []int64{1}
				}
				if got.Datatype != tc.d || !reflect.DeepEqual(append([]int64{}, got.Shape...), described) {
					t.Errorf("%s: described as %+v", name, got)
				}
				// Misalign the data by one byte, as can happen in a binary message.
				data := append([]byte{0}, shapes.data...)[1:]
				out, err := run(s, []oip.Tensor{{Name: "x", Datatype: tc.d, Shape: shapes.shape, Data: data}})
				want := []oip.Tensor{{Name: "y", Datatype: tc.d, Shape: shapes.shape, Data: shapes.data}}
				if err != nil || !reflect.DeepEqual(out, want) {
					t.Errorf("%s: got %+v, %v\nwant %+v", name, out, err, want)
				}
			}
		})
	}
}

// add returns a model with two inputs and two outputs: sum = a + b, copy = a.
func add(dims ...int64) onnxtest.Model {
	return onnxtest.Model{
		Nodes: []onnxtest.Node{
			{Op: "Add", Inputs: []string{"a", "b"}, Outputs: []string{"sum"}},
			{Op: "Identity", Inputs: []string{"a"}, Outputs: []string{"copy"}},
		},
		Inputs: []onnxtest.Value{
			{Name: "a", Elem: onnxtest.Float, Dims: dims}, {Name: "b", Elem: onnxtest.Float, Dims: dims},
		},
		Outputs: []onnxtest.Value{
			{Name: "sum", Elem: onnxtest.Float, Dims: dims}, {Name: "copy", Elem: onnxtest.Float, Dims: dims},
		},
		Metadata: [][2]string{{"rxvision.labels", `["a","b"]`}, {"empty", ""}},
	}
}

func TestInputsInAnyOrderAndChosenOutputs(t *testing.T) {
	s := open(t, add(-1))
	if want := map[string]string{"rxvision.labels": `["a","b"]`, "empty": ""}; !reflect.DeepEqual(s.Properties(), want) {
		t.Errorf("properties %v", s.Properties())
	}
	a := oip.FromFloat32("a", []int64{2}, []float32{1, 2})
	b := oip.FromFloat32("b", []int64{2}, []float32{10, 20})
	sum := oip.FromFloat32("sum", []int64{2}, []float32{11, 22})
	cp := a
	cp.Name = "copy"
	for _, tc := range []struct {
		names []string
		want  []oip.Tensor
	}{
		{nil, []oip.Tensor{sum, cp}},
		{[]string{"copy", "sum"}, []oip.Tensor{cp, sum}},
		{[]string{"copy"}, []oip.Tensor{cp}},
	} {
		got, err := run(s, []oip.Tensor{b, a}, tc.names...)
		if err != nil || !reflect.DeepEqual(got, tc.want) {
			t.Errorf("%v: got %+v, %v", tc.names, got, err)
		}
	}
}

func TestBadInputs(t *testing.T) {
	s := open(t, add(-1, 2))
	ok := oip.FromFloat32("b", []int64{1, 2}, []float32{1, 2})
	a := func(d oip.Datatype, size int, shape ...int64) oip.Tensor {
		return oip.Tensor{Name: "a", Datatype: d, Shape: shape, Data: make([]byte, size)}
	}
	for _, tc := range []struct {
		inputs  []oip.Tensor
		outputs []string
		want    string
	}{
		{
			nil, nil,
			`input "a" is missing: expected FP32 of shape [-1,2]; input "b" is missing: expected FP32 of shape [-1,2]`,
		},
		{
			[]oip.Tensor{{Name: "x"}, ok},
			nil,
			`unknown input "x", the model has "a", "b"; input "a" is missing: expected FP32 of shape [-1,2]`,
		},
		{[]oip.Tensor{a(oip.FP64, 16, 1, 2), ok}, nil, `input "a": expected datatype FP32, got FP64`},
		{[]oip.Tensor{a(oip.FP32, 12, 1, 3), ok}, nil, `input "a": expected shape [-1,2], got [1,3]`},
		{[]oip.Tensor{a(oip.FP32, 8, 2), ok}, nil, `input "a": expected shape [-1,2], got [2]`},
		{
			[]oip.Tensor{a(oip.FP32, 7, 1, 2), ok},
			nil,
			`input "a": FP32 of shape [1 2]: expected 2 elements of 4 bytes, got 7 bytes`,
		},
		{[]oip.Tensor{a(oip.FP32, 8, 1, 2), ok, ok}, nil, `input "b" is given twice`},
		{[]oip.Tensor{a(oip.FP32, 8, 1, 2), ok}, []string{"z"}, `unknown output "z", the model has "sum", "copy"`},
	} {
		_, err := s.Run(context.Background(), tc.inputs, tc.outputs)
		if err == nil || err.Error() != tc.want || oip.StatusOf(err) != 400 {
			t.Errorf("got  %v\nwant %s", err, tc.want)
		}
	}
	_, err := s.Run(context.Background(), []oip.Tensor{
		a(oip.FP32, 16, 2, 2), oip.FromFloat32("b", []int64{3, 2}, make([]float32, 6)),
	}, nil)
	if err == nil || !strings.HasPrefix(err.Error(), "run model: ") || strings.ContainsAny(err.Error(), "\n\x1b") {
		t.Errorf("incompatible shapes: %v", err)
	}
}

func TestBadFiles(t *testing.T) {
	load(t)
	good := onnxtest.Identity(onnxtest.Float, []int64{1}).Bytes()
	foreign := onnxtest.Identity(onnxtest.Float, []int64{1})
	foreign.Nodes[0].Op = "Sorcery"
	foreign.Nodes[0].Domain = "rx"
	unknown := onnxtest.Identity(onnxtest.Float, []int64{1})
	unknown.Nodes[0].Op = "Sorcery"
	opset := onnxtest.Identity(onnxtest.Float, []int64{1})
	opset.Opset = 99
	ir := onnxtest.Identity(onnxtest.Float, []int64{1})
	ir.IR = 99
	sequence := onnxtest.Model{
		Nodes:   []onnxtest.Node{{Op: "SequenceConstruct", Inputs: []string{"x"}, Outputs: []string{"y"}}},
		Inputs:  []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{1}}},
		Outputs: []onnxtest.Value{{Name: "y", Elem: onnxtest.Float, Dims: []int64{1}, Sequence: true}},
	}
	float8 := onnxtest.Identity(onnxtest.Float8, []int64{1})
	float8.Opset = 19
	float8.IR = 9
	external := onnxtest.Model{
		Initializers: []onnxtest.Tensor{
			{Name: "w", Elem: onnxtest.Float, Dims: []int64{2}, External: "model.onnx.data", Raw: make([]byte, 8)},
		},
		Nodes:   []onnxtest.Node{{Op: "Add", Inputs: []string{"x", "w"}, Outputs: []string{"y"}}},
		Inputs:  []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{2}}},
		Outputs: []onnxtest.Value{{Name: "y", Elem: onnxtest.Float, Dims: []int64{2}}},
	}
	wired := onnxtest.Identity(onnxtest.Float, []int64{1})
	wired.Nodes[0].Inputs = []string{"nowhere"}
	v := Version()
	for _, tc := range []struct {
		name  string
		bytes []byte
		is    error
		want  string
	}{
		{"empty", nil, ErrNotModel, `model.onnx: not an ONNX model: the file is empty`},
		{
			"text", []byte("hello, this is text\n"), ErrNotModel,
			`model.onnx: not an ONNX model: byte 2 does not start a valid field`,
		},
		{
			"png", []byte("\x89PNG\r\n\x1a\n0000000000"), ErrNotModel,
			`model.onnx: not an ONNX model: byte 0 does not start a valid field`,
		},
		{
			"zip", []byte("PK\x03\x04aaaaaaaaaaaaaaaaaaaaaa"), ErrNotModel,
			`model.onnx: not an ONNX model: it is a zip archive, possibly from PyTorch or Keras: export the model to ONNX, ` +
				`or unpack the archive`,
		},
		{
			"pointer", []byte("version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1\n"), ErrNotModel,
			`model.onnx: not an ONNX model: it is a Git LFS pointer: run git lfs pull to fetch the file`,
		},
		{
			"web page", []byte("<!DOCTYPE html>"), ErrNotModel,
			`model.onnx: not an ONNX model: it is a web page or XML, probably from a failed download`,
		},
		{
			"ort", []byte("\x1c\x00\x00\x00ORTM\x00\x00\x00\x00"), ErrNotModel,
			`model.onnx: not an ONNX model: it is in ONNX Runtime's own format: serve the original ONNX model`,
		},
		{"zeros", make([]byte, 100), ErrNotModel, `model.onnx: not an ONNX model: byte 0 does not start a valid field`},
		{
			"truncated in the graph", good[:40], ErrTruncated,
			`model.onnx: truncated ONNX model: the field at byte 17 needs 67 bytes, 21 are left`,
		},
		{
			"truncated in a length prefix", good[:18], ErrTruncated,
			`model.onnx: truncated ONNX model: it ends inside the field at byte 17`,
		},
		{"cut before the graph", good[:17], ErrTruncated, `model.onnx: truncated ONNX model: it has no graph`},
		{
			"broken graph", slices.Concat(good[:30], bytes.Repeat([]byte{0xff}, 40), good[70:]), ErrNotModel,
			`model.onnx: not an ONNX model: its protobuf cannot be parsed`,
		},
		{
			"foreign operator", foreign.Bytes(), ErrOperator,
			`model.onnx: operator rx:Sorcery: ONNX Runtime has no such operator (version ` + v + `)`,
		},
		{
			"unknown operator", unknown.Bytes(), ErrOperator,
			`model.onnx: operator Sorcery: ONNX Runtime has no such operator (version ` + v + `)`,
		},
		{"opset", opset.Bytes(), ErrVersion, ""},
		{"ir", ir.Bytes(), ErrVersion, ""},
		{
			"sequence", sequence.Bytes(), ErrUnsupported,
			`model.onnx: output "y" is a sequence, which is not supported by the inference protocol: ` +
				`export the model with tensors only (for scikit-learn: zipmap=False)`,
		},
		{
			"float8", float8.Bytes(), ErrUnsupported,
			`model.onnx: input "x" has element type float8e4m3fn, which is not supported by the inference protocol`,
		},
		{
			"missing weights file", external.Bytes(), ErrWeights,
			`model.onnx: missing external weights file model.onnx.data: ` +
				`put it next to the ONNX file`,
		},
		{
			"undefined node input", wired.Bytes(), nil,
			`model.onnx: Invalid model. Node input 'nowhere' is not a graph input, initializer, ` +
				`or output of a previous node.`,
		},
	} {
		_, err := Open(onnxtest.WriteBytes(t, tc.bytes), Options{})
		t.Logf("%s: %v", tc.name, err)
		switch {
		case err == nil:
			t.Errorf("%s: no error", tc.name)
		case tc.is != nil && !errors.Is(err, tc.is):
			t.Errorf("%s: %v is not %v", tc.name, err, tc.is)
		case tc.want != "" && err.Error() != tc.want:
			t.Errorf("%s: got %v\nwant %s", tc.name, err, tc.want)
		case strings.ContainsAny(err.Error(), "\n\x1b") || len(err.Error()) > maxMessage+100:
			t.Errorf("%s: not one short line: %q", tc.name, err)
		}
	}
	if _, err := Open(t.TempDir(), Options{}); !errors.Is(err, ErrNotModel) {
		t.Errorf("directory: %v", err)
	}
	if _, err := Open("/none", Options{}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("no file: %v", err)
	}
	logs.Lock()
	defer logs.Unlock()
	if strings.Contains(logs.String(), "\\x1b") {
		t.Errorf("color codes in the log: %s", &logs.Buffer)
	}
}

// TestTypesWithoutKernel checks the errors for operators without a kernel for their element type. Models that only
// reshape or cast such types must still open.
func TestTypesWithoutKernel(t *testing.T) {
	load(t)
	cast := func(to int64, in, out string) onnxtest.Node {
		return onnxtest.Node{Op: "Cast", Inputs: []string{in}, Outputs: []string{out}, Ints: map[string]int64{"to": to}}
	}
	op := func(name string, inputs ...string) onnxtest.Node {
		return onnxtest.Node{Op: name, Inputs: inputs, Outputs: []string{"y"}}
	}
	const advice = ": export the model as float32 or float16, or run it on a GPU"
	for _, tc := range []struct {
		name  string
		elem  uint64 // of input x and output y
		nodes []onnxtest.Node
		want  string
	}{
		{
			"bfloat16", onnxtest.BFloat,
			[]onnxtest.Node{op("Erf", "x")},
			"operator Erf with bfloat16: ONNX Runtime cannot run it on the CPU" + advice,
		},
		{
			"float64", onnxtest.Double,
			[]onnxtest.Node{op("Tan", "x")},
			"operator Tan with float64: ONNX Runtime cannot run it on the CPU" + advice,
		},
		{"intermediate tensor", onnxtest.Float, []onnxtest.Node{ // the first Erf is supported, the second is not
			{Op: "Erf", Inputs: []string{"x"}, Outputs: []string{"a"}},
			cast(onnxtest.BFloat, "a", "b"),
			{Op: "Reshape", Inputs: []string{"b", "shape"}, Outputs: []string{"c"}},
			{Op: "Erf", Inputs: []string{"c"}, Outputs: []string{"d"}},
			cast(onnxtest.Float, "d", "y"),
		}, "operator Erf with bfloat16: ONNX Runtime cannot run it on the CPU" + advice},
		{
			"expanded operator", onnxtest.BFloat,
			[]onnxtest.Node{op("Softmax", "x")},
			"operator ReduceMax (a step of Softmax) with bfloat16: ONNX Runtime cannot run it on the CPU" + advice,
		},
		{
			"int32 not defined by ONNX", onnxtest.Int32,
			[]onnxtest.Node{op("Erf", "x")},
			"operator Erf does not support int32 in the model's opset: " +
				"export the model as float32, or with a newer opset",
		},
		{
			"bfloat16 not defined by ONNX", onnxtest.BFloat,
			[]onnxtest.Node{op("Conv", "x", "x")},
			"operator Conv does not support bfloat16 in the model's opset: " +
				"export the model as float32, or with a newer opset",
		},
		{
			"reshape only", onnxtest.BFloat,
			[]onnxtest.Node{{Op: "Reshape", Inputs: []string{"x", "shape"}, Outputs: []string{"y"}}},
			"none",
		},
		{"cast", onnxtest.BFloat, []onnxtest.Node{
			cast(onnxtest.Float, "x", "a"),
			{Op: "Erf", Inputs: []string{"a"}, Outputs: []string{"b"}},
			cast(onnxtest.BFloat, "b", "y"),
		}, "none"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			m := onnxtest.Model{
				Nodes:   tc.nodes,
				Inputs:  []onnxtest.Value{{Name: "x", Elem: tc.elem, Dims: []int64{1, 1, 2, 2}}},
				Outputs: []onnxtest.Value{{Name: "y", Elem: tc.elem}},
				Initializers: []onnxtest.Tensor{
					{Name: "shape", Elem: onnxtest.Int64, Dims: []int64{4}, Raw: raw([]int64{1, 1, 4, 1})},
				},
			}
			s, err := Open(m.Write(t), Options{})
			switch {
			case tc.want == "none":
				if err != nil {
					t.Fatal(err)
				}
				s.Close()
			case err == nil || err.Error() != "model.onnx: "+tc.want:
				t.Errorf("got  %v\nwant %s", err, tc.want)
			}
		})
	}
}

func TestConcurrentRunsAgree(t *testing.T) {
	s := open(t, add(-1))
	var wg sync.WaitGroup
	for g := range 8 {
		wg.Go(func() {
			for i := range 200 {
				n := 1 + (g*31+i)%64
				a := make([]float32, n)
				b := make([]float32, n)
				want := make([]float32, n)
				for k := range a {
					a[k] = float32(g*1000 + k)
					b[k] = float32(i)
					want[k] = a[k] + b[k]
				}
				shape := []int64{int64(n)}
				out, err := run(s, []oip.Tensor{oip.FromFloat32("a", shape, a), oip.FromFloat32("b", shape, b)}, "sum")
				if err != nil || !bytes.Equal(out[0].Data, oip.FromFloat32("", shape, want).Data) {
					t.Errorf("got %+v, %v", out, err)
					return
				}
			}
		})
	}
	wg.Wait()
}

func TestResultLifetime(t *testing.T) {
	s := open(t, add(-1))
	a := oip.FromFloat32("a", []int64{2}, []float32{1, 2})
	b := oip.FromFloat32("b", []int64{2}, []float32{10, 20})
	first, err := s.Run(t.Context(), []oip.Tensor{a, b}, []string{"sum"})
	if err != nil {
		t.Fatal(err)
	}
	x := first.Outputs[0]
	x.Name = "a"
	second, err := s.Run(t.Context(), []oip.Tensor{x, b}, []string{"sum"})
	if err != nil {
		t.Fatal(err)
	}
	s.Close()
	kept := first.Outputs
	first.Release()
	first.Release()
	if first.Outputs != nil || kept[0].Data != nil {
		t.Errorf("outputs were not cleared by Release: %+v, %+v", first.Outputs, kept)
	}
	want := oip.FromFloat32("sum", []int64{2}, []float32{21, 42})
	if !reflect.DeepEqual(second.Outputs, []oip.Tensor{want}) {
		t.Errorf("after Close: %+v", second.Outputs)
	}
	second.Release()
}

// TestUnreleasedResults checks that unreleased results are garbage collected, unless a copy of a tensor is still in
// use.
func TestUnreleasedResults(t *testing.T) {
	s := open(t, add(-1))
	const n = 1 << 20
	a := oip.FromFloat32("a", []int64{n}, make([]float32, n))
	b := oip.FromFloat32("b", []int64{n}, make([]float32, n))
	var held []*Result
	for range 3 {
		r, err := s.Run(t.Context(), []oip.Tensor{a, b}, []string{"sum"})
		if err != nil {
			t.Fatal(err)
		}
		held = append(held, r)
	}
	gone := make(chan struct{}, len(held))
	tensor := held[0].Outputs[0]
	for _, r := range held {
		runtime.AddCleanup(&r.shapes[0], func(c chan struct{}) { c <- struct{}{} }, gone)
	}
	held = nil
	for len(gone) < 2 {
		runtime.GC()
	}
	if !bytes.Equal(tensor.Data, a.Data) || len(gone) != 2 {
		t.Error("the tensor's memory was freed while a copy of the tensor was in use")
	}
	runtime.KeepAlive(tensor.Shape)
}

func TestRunIsCanceledWithContext(t *testing.T) {
	s := open(t, onnxtest.Slow(5000)) // takes minutes unless canceled
	x := []oip.Tensor{oip.FromFloat32("x", []int64{700, 700}, make([]float32, 700*700))}
	cause := errors.New("the caller went away")
	ctx, cancel := context.WithCancelCause(context.Background())
	done := make(chan error)
	go func() {
		_, err := s.Run(ctx, x, nil)
		done <- err
	}()
	for s.mu.TryLock() { // wait for the run to start
		s.mu.Unlock()
	}
	cancel(cause)
	if err := <-done; !errors.Is(err, cause) {
		t.Errorf("got %v", err)
	}
	if _, err := s.Run(ctx, x, nil); !errors.Is(err, cause) {
		t.Errorf("run with a canceled context: %v", err)
	}
	small := []oip.Tensor{oip.FromFloat32("x", []int64{1, 1}, []float32{1})}
	if _, err := s.Run(context.Background(), small, nil); err != nil {
		t.Errorf("the next run: %v", err)
	}
}

func TestClosedSession(t *testing.T) {
	s := open(t, add(1))
	s.Close()
	s.Close()
	one := []float32{1}
	_, err := s.Run(context.Background(), []oip.Tensor{
		oip.FromFloat32("a", []int64{1}, one), oip.FromFloat32("b", []int64{1}, one),
	}, nil)
	if err == nil || err.Error() != "run model: the session is closed" {
		t.Error(err)
	}
}

func FuzzInspect(f *testing.F) {
	f.Add(onnxtest.Identity(onnxtest.Float, []int64{1}).Bytes())
	f.Add([]byte{8, 1, 58, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		err := walk(bytes.NewReader(b), int64(len(b)))
		if err != nil && !errors.Is(err, ErrNotModel) && !errors.Is(err, ErrTruncated) {
			t.Fatal(err)
		}
	})
}

func BenchmarkRun(b *testing.B) {
	load(b)
	fashion, err := Open(fashionPath, Options{})
	if err != nil {
		b.Fatal(err)
	}
	defer fashion.Close()
	one := []int64{1}
	for _, bc := range []struct {
		name    string
		session *Session
		inputs  []oip.Tensor
	}{
		{
			"add", open(b, add(-1)), []oip.Tensor{
				oip.FromFloat32("a", one, []float32{1}), oip.FromFloat32("b", one, []float32{2}),
			},
		},
		{"fashion", fashion, []oip.Tensor{oip.FromFloat32("images", []int64{1, 1, 28, 28}, make([]float32, 28*28))}},
	} {
		b.Run(bc.name, func(b *testing.B) {
			ctx, cancel := context.WithCancel(b.Context())
			defer cancel()
			b.ReportAllocs()
			for b.Loop() {
				r, err := bc.session.Run(ctx, bc.inputs, nil)
				if err != nil {
					b.Fatal(err)
				}
				r.Release()
			}
		})
	}
}

// TestGCWhileRunning uses short-lived inputs under constant garbage collection. The collector crashes the process if
// a run leaves a stale pointer behind.
func TestGCWhileRunning(t *testing.T) {
	s := open(t, add(-1))
	defer debug.SetGCPercent(debug.SetGCPercent(1))
	for i := range 3000 {
		n := int64(1 + i%300)
		x := oip.FromFloat32("a", []int64{n}, make([]float32, n))
		y := oip.FromFloat32("b", []int64{n}, make([]float32, n))
		r, err := s.Run(t.Context(), []oip.Tensor{x, y}, nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Release()
	}
}

// TestSessionOptions uses every provider-independent option, and checks the effect of the optimization level.
func TestSessionOptions(t *testing.T) {
	load(t)
	path := onnxtest.Model{
		Nodes: []onnxtest.Node{
			{Op: "Identity", Inputs: []string{"x"}, Outputs: []string{"same"}},
			{Op: "Add", Inputs: []string{"same", "same"}, Outputs: []string{"y"}},
		},
		Inputs:  []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{2}}},
		Outputs: []onnxtest.Value{{Name: "y", Elem: onnxtest.Float, Dims: []int64{2}}},
	}.Write(t)
	for _, tc := range []struct {
		o     Options
		nodes int
	}{
		{Options{}, 1},
		{Options{Optimize: OptimizeBasic, Parallel: 2, ShrinkCPU: true, ShrinkGPU: true}, 1},
		{Options{Optimize: OptimizeNothing, NoArena: true, NoPattern: true, WeightsOutsideArena: true, ShrinkCPU: true}, 2},
	} {
		s, err := Open(path, tc.o)
		if err != nil {
			t.Fatal(err)
		}
		if got := s.Placement().Nodes; len(got) != 1 || got[0].Count != tc.nodes {
			t.Errorf("%+v: placement %+v, want %d nodes", tc.o, got, tc.nodes)
		}
		for range 3 {
			out, err := run(s, []oip.Tensor{oip.FromFloat32("x", []int64{2}, []float32{1, 2})})
			if err != nil || !slices.Equal(out[0].Data, oip.FromFloat32("", nil, []float32{2, 4}).Data) {
				t.Errorf("%+v: got %v, %v", tc.o, out, err)
			}
		}
		s.Close()
	}
	gpu := Options{ShrinkCPU: true, ShrinkGPU: true}
	if got := gpu.arenas([]Provider{{Name: "tensorrt"}, {Name: "cuda"}}, 1); got != "cpu:0;gpu:1" {
		t.Errorf("arenas %q", got)
	}
}

// TestSessionOnSeveralDevices checks that a run goes to the least busy device. Both devices are the CPU here.
func TestSessionOnSeveralDevices(t *testing.T) {
	s := open(t, onnxtest.Identity(onnxtest.Float, []int64{1}))
	other := open(t, onnxtest.Identity(onnxtest.Float, []int64{1}))
	s.devices = append(s.devices, other.devices...)
	other.devices = nil
	in := []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{5})}
	// Device 0 is busy in the first iteration, and device 1 in the second. The expected run counts are cumulative.
	for busy, want := range [][2]int{{0, 1}, {1, 1}} {
		s.devices[busy].running.Store(1)
		out, err := run(s, in)
		if err != nil || !slices.Equal(out[0].Data, in[0].Data) {
			t.Fatalf("got %v, %v", out, err)
		}
		s.devices[busy].running.Store(0)
		a, b := len(s.devices[0].idle), len(s.devices[1].idle)
		if a != want[0] || b != want[1] || s.devices[1-busy].running.Load() != 0 {
			t.Errorf("device %d was busy: the devices ran %d and %d times, want %v", busy, a, b, want)
		}
	}
}

// TestDeviceThatFails checks that a failing device gets no more runs while a healthy one is free.
func TestDeviceThatFails(t *testing.T) {
	s := open(t, onnxtest.Identity(onnxtest.Float, []int64{-1, -1}))
	broken := open(t, onnxtest.Slow(1))
	s.devices = append(broken.devices, s.devices...)
	broken.devices = nil
	in := []oip.Tensor{oip.FromFloat32("x", []int64{1, 2}, []float32{5, 6})} // cannot be multiplied by itself
	for range 3 {
		if out, err := run(s, in); err != nil || !slices.Equal(out[0].Data, in[0].Data) {
			t.Errorf("got %v, %v", out, err)
		}
	}
	if a, b := s.devices[0].failures.Load(), s.devices[1].failures.Load(); a != 1 || b != 0 {
		t.Errorf("the devices failed %d and %d times, want 1 and 0", a, b)
	}
}
