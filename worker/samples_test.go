package worker

import (
	"context"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// matches reports whether text equals want, in which "…" stands for any text.
func matches(text, want string) bool {
	return regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(want), "…", ".*") + "$").MatchString(text)
}

// TestSamples checks real exports against the outputs of PyTorch and scikit-learn, as a push and as a worker do.
func TestSamples(t *testing.T) {
	library := onnxtest.Library(t)
	write := func(name, content string) func(*testing.T) {
		return func(t *testing.T) { rxtest.Must(t, os.WriteFile("test_data_set_1/"+name, []byte(content), 0o600)) }
	}
	move := func(from, to string) func(*testing.T) {
		return func(t *testing.T) { rxtest.Must(t, os.Rename(from, to)) }
	}
	for _, tc := range []struct {
		name, export string
		change       func(*testing.T)
		want         string
	}{
		{"right at two sizes", "torch", nil, ""},
		{"TF-IDF with accented capitals, in any locale", "mlflow", nil, ""},
		{
			"wrong at the second size", "wrong-at-other-sizes", nil,
			`model.onnx: test_data_set_1, with "x" of shape [3 3 10 8], on cpu: output "y": element …: expected …, ` +
				`got … (a relative difference of …; tolerance.txt allows 0.01): an earlier sample passed, so the export ` +
				`may be right only at the size of its example; export the model with a fixed size, or replace the ` +
				`operators that depend on the size`,
		},
		{"a file is no sample", "torch", write("../test_data_set_0.zip", ""), ""},
		{"own tolerance", "wrong-at-other-sizes", write("tolerance.txt", "0.9\n"), ""},
		{
			"another output", "torch", move("test_data_set_1/output_0.pb", "test_data_set_0/output_0.pb"),
			`model.onnx: test_data_set_0, with "x" of shape [1 3 8 8], on cpu: output "y": expected shape [3 4], got [1 4]: ` +
				`check that the sample belongs to this model and that the model was exported in evaluation mode`,
		},
		{
			"no output", "torch", move("test_data_set_1/output_0.pb", "gone"),
			"model.onnx: test_data_set_1: expected at least one output, such as output_0.pb",
		},
		{
			"misnamed", "torch", write("outputs_1.pb", ""),
			"model.onnx: test_data_set_1: outputs_1.pb: expected a name such as input_0.pb or output_0.pb",
		},
		{
			"position", "torch", move("test_data_set_1/input_0.pb", "test_data_set_1/input_1.pb"),
			"model.onnx: test_data_set_1: input_1.pb: the model has no input at position 1, only 1 in all",
		},
		{
			"no tensor", "torch", write("input_0.pb", "\x93NUMPY"),
			"model.onnx: test_data_set_1: input_0.pb: expected a tensor of numbers or strings, as written by onnx.save_tensor",
		},
		{
			"bad tolerance", "torch", write("tolerance.txt", "5%"),
			`model.onnx: test_data_set_1: tolerance.txt: expected a number from 0 to less than 1, got "5%"`,
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Chdir(onnxtest.Export(t, tc.export))
			if tc.change != nil {
				tc.change(t)
			}
			m := Model{Name: "m", Path: "model.onnx"}
			_, checkErr := Check(t.Context(), m, "", library)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			c := Config{Models: []Model{m}, Listen: "127.0.0.1:0", Library: library}
			runErr := Run(ctx, c, testLog(t), prometheus.NewRegistry(), func(string) { cancel() })

			for who, err := range map[string]error{"push": checkErr, "worker": runErr} {
				got := ""
				if err != nil {
					got = strings.TrimPrefix(err.Error(), "worker: ")
				}
				if !matches(got, tc.want) {
					t.Errorf("%s: got %s\nwant %s", who, got, tc.want)
				}
			}
		})
	}
}

// TestSampleAsWarmUp checks a model that rejects zeros. Its sample names its tensors, and overrides a default.
func TestSampleAsWarmUp(t *testing.T) {
	integers := func(name string, values ...int64) onnxtest.Tensor {
		return onnxtest.Tensor{Name: name, Elem: onnxtest.Int64, Dims: []int64{int64(len(values))}, Raw: raw(values)}
	}
	file := onnxtest.Model{
		Nodes:        []onnxtest.Node{{Op: "Div", Inputs: []string{"total", "x"}, Outputs: []string{"y"}}},
		Initializers: []onnxtest.Tensor{integers("total", 100)},
		Inputs: []onnxtest.Value{
			{Name: "x", Elem: onnxtest.Int64, Dims: []int64{-1}}, {Name: "total", Elem: onnxtest.Int64, Dims: []int64{1}},
		},
		Outputs: []onnxtest.Value{{Name: "y", Elem: onnxtest.Int64, Dims: []int64{-1}}},
	}.Write(t)
	warnings := func() string {
		m, err := Check(t.Context(), Model{Name: "m", Path: file}, "", onnxtest.Library(t))
		rxtest.Must(t, err)
		if trial := m.Properties[modelconfig.TrialProperty]; trial != modelconfig.TrialPassed {
			return trial
		}
		return m.Properties[modelconfig.WarningsProperty]
	}
	if got := warnings(); !strings.HasPrefix(got, modelconfig.TrialInconclusive) {
		t.Errorf("without a sample: got %q, want an inconclusive trial", got)
	}

	dir := filepath.Join(filepath.Dir(file), "test_data_set_0")
	rxtest.Must(t, os.Mkdir(dir, 0o700))
	for name, tensor := range map[string]onnxtest.Tensor{
		"input_0.pb": integers("total", 12), "input_1.pb": integers("x", 3, 4), "output_0.pb": integers("y", 4, 3),
	} {
		rxtest.Must(t, os.WriteFile(filepath.Join(dir, name), tensor.Bytes(), 0o600))
	}
	if got := warnings(); got != "" {
		t.Errorf("with a sample: got %q, want no warning", got)
	}
}

func TestCompareOutput(t *testing.T) {
	floats := func(v ...float32) oip.Tensor { return oip.FromFloat32("y", []int64{int64(len(v))}, v) }
	integers := func(d oip.Datatype, v any) oip.Tensor {
		return oip.Tensor{Datatype: d, Shape: []int64{2}, Data: raw(v)}
	}
	nan := float32(math.NaN())
	inf := float32(math.Inf(1))
	for _, tc := range []struct {
		name      string
		got, want oip.Tensor
		equal     bool
	}{
		{"rounding", floats(1e-4, 10.05), floats(0, 10), true},
		{"a small value is wrong", floats(0.2, 10), floats(0, 10), false},
		{"the same special values", floats(nan, inf, 1), floats(nan, inf, 1), true},
		{"NaN for a number", floats(nan), floats(1), false},
		{"a number for NaN", floats(1), floats(nan), false},
		{"a number for infinity", floats(1), floats(inf), false},
		{"infinity hides nothing", floats(inf, 2), floats(inf, 1), false},
		{"integer widths", integers(oip.INT64, []int64{1, -2}), integers(oip.INT32, []int32{1, -2}), true},
		{"another class", integers(oip.INT64, []int64{1, 1001}), integers(oip.INT64, []int64{1, 1000}), false},
		{"another text", oip.FromStrings("y", []int64{1}, "a"), oip.FromStrings("y", []int64{1}, "A"), false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if err := compareOutput(&tc.got, &tc.want, sampleTolerance); (err == nil) != tc.equal {
				t.Errorf("got %v, want equal = %t", err, tc.equal)
			}
		})
	}
}

func TestWarnings(t *testing.T) {
	library := onnxtest.Library(t)
	export := func(name string) string { return filepath.Join(onnxtest.Export(t, name), "model.onnx") }
	declaresOne := onnxtest.Identity(onnxtest.Float, []int64{-1}, [2]string{modelconfig.WarningsProperty, "marker"})
	declaresOne.Outputs[0].Dims = []int64{1} // as LightGBM does
	classifier := func(settings string) string {
		return onnxtest.Model{
			Nodes:    []onnxtest.Node{{Op: "Flatten", Inputs: []string{"x"}, Outputs: []string{"y"}}},
			Inputs:   []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{-1, 3, 8, 8}}},
			Outputs:  []onnxtest.Value{{Name: "y", Elem: onnxtest.Float, Dims: []int64{-1, 192}}},
			Metadata: [][2]string{{"rxvision.preprocess", settings}},
		}.Write(t)
	}
	for _, tc := range []struct{ name, file, want string }{
		{"assumed crop", classifier(`{"preset":"photo","mean":[0.5]}`), "--resize is not set…--resize stretch…"},
		{"stated crop", classifier(`{"preset":"photo","resize":"crop"}`), ""},
		{"stated size of the crop", classifier(`{"preset":"photo","crop_pct":0.95}`), ""},
		{"whole photo", classifier(`{"mean":[0.5]}`), ""},
		{"sound", export("torch"), ""},
		{"declares one row but takes more", declaresOne.Write(t), ""},
		{"one row", export("one-row"), "two rows fail: " + oneRowAdvice + " (…Reshape…)"},
		{
			"random", export("random"),
			`output "y" differs between runs on the same input; unless the model should be random, ` +
				`export it in evaluation mode (model.eval() in PyTorch)`,
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			m, err := Check(t.Context(), Model{Name: "m", Path: tc.file}, "", library)
			rxtest.Must(t, err)
			if got := m.Properties[modelconfig.WarningsProperty]; !matches(got, tc.want) {
				t.Errorf("got %s\nwant %s", got, tc.want)
			}
		})
	}
}

// TestServesDespiteFailedWarmUp serves scikit-learn's OneHotEncoder, which rejects an empty string.
func TestServesDespiteFailedWarmUp(t *testing.T) {
	w := start(t, filepath.Join(onnxtest.Export(t, "categories"), "model.onnx"), nil)
	request := &oip.Request{Inputs: []oip.Tensor{oip.FromStrings("city", []int64{2, 1}, "Oslo", "Lima")}}
	response, err := w.Infer(t.Context(), "m", "", request, true)
	rxtest.Must(t, err)
	if got, err := response.Outputs[0].Floats(); fmt.Sprint(got) != "[0 1 1 0]" {
		t.Errorf("got %v, %v, want [0 1 1 0]", got, err)
	}
}
