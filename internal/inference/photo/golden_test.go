package photo

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"image"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// The files in testdata are written by the reference libraries; see tools/models/golden.py.

func newDecoders(tb testing.TB, n int) *Decoders {
	d := NewDecoders(vision.DecoderLibrary(rxtest.Path("out/lib/libonnxruntime.so.1")), n)
	tb.Cleanup(d.Close)
	return d
}

func testFile(tb testing.TB, name string) []byte {
	tb.Helper()
	file, err := os.ReadFile(filepath.Join("testdata", name))
	rxtest.Must(tb, err)
	return file
}

func goldenCases[T any](t *testing.T, name string) (cases []T) {
	rxtest.Must(t, json.Unmarshal(testFile(t, name), &cases))
	if len(cases) == 0 {
		t.Fatalf("%s has no cases", name)
	}
	return cases
}

// settings returns the default settings, changed by fields of rxvision.preprocess.
func settings(tb testing.TB, text string) *vision.Preprocess {
	tb.Helper()
	p := vision.DefaultPreprocess()
	var fields map[string]json.RawMessage
	rxtest.Must(tb, json.Unmarshal([]byte(text), &fields))
	for name, value := range fields {
		rxtest.Must(tb, json.Unmarshal(value, p.Fields()[name]))
	}
	return &p
}

func TestPixelsEqualPillows(t *testing.T) {
	d := newDecoders(t, 1)
	for _, tc := range goldenCases[struct {
		File, SHA256 string
		Settings     json.RawMessage
		Size         [2]int
	}](t, "pixels.json") {
		t.Run(tc.File, func(t *testing.T) {
			var p *vision.Preprocess
			if string(tc.Settings) != "null" {
				p = settings(t, string(tc.Settings))
			}
			im, err := d.Decode(t.Context(), testFile(t, tc.File), p, MaxPixels, nil)
			if tc.SHA256 == "" {
				if oip.StatusOf(err) != 400 {
					t.Errorf("got error %v, want status 400 because Pillow refuses the file", err)
				}
				return
			}
			rxtest.Must(t, err)
			check := func(how string, im Image) {
				if want := image.Pt(tc.Size[0], tc.Size[1]); im.Size != want {
					t.Errorf("%s with %s: got size %v, want %v", how, tc.Settings, im.Size, want)
				} else if got := fmt.Sprintf("%x", sha256.Sum256(im.Pixels)); !strings.HasPrefix(got, tc.SHA256) {
					t.Errorf("%s with %s: got pixels with hash %.16s, want %s", how, tc.Settings, got, tc.SHA256)
				}
			}
			check("decoded", im)
			if p == nil {
				return
			}

			full, err := d.Decode(t.Context(), testFile(t, tc.File), nil, MaxPixels, nil)
			rxtest.Must(t, err)
			defer func(before bool) { useSIMD = before }(useSIMD)
			useSIMD = false
			check("resized without SIMD", Resize(full, p))
		})
	}
}

// goldenModel describes a model by the files beside it and its metadata.
type goldenModel struct {
	Name       string
	Files      map[string]json.RawMessage
	Properties map[string]string
	Input      []int64 // by default, all sizes are variable
}

func (g *goldenModel) record(t *testing.T, outputs ...oip.TensorMetadata) *vision.Record {
	t.Helper()
	if g.Input == nil {
		g.Input = []int64{-1, 3, -1, -1}
	}
	m := oip.ModelMetadata{
		Inputs: []oip.TensorMetadata{{Name: "x", Datatype: oip.FP32, Shape: g.Input}}, Outputs: outputs,
		Properties: g.Properties,
	}
	r, err := vision.Resolve(&m, func(name string) ([]byte, error) {
		if g.Files[name] == nil {
			return nil, fs.ErrNotExist
		}
		return g.Files[name], nil
	}, nil)
	if r == nil {
		t.Fatalf("no image settings: %v %s", err, m.Properties[vision.KeyRefusal])
	}
	return r
}

func TestTensorsEqualTheLibraries(t *testing.T) {
	d := newDecoders(t, 1)
	for _, tc := range goldenCases[struct {
		goldenModel
		Tensors []struct {
			File   string
			Shape  []int64
			Values []float64
		}
	}](t, "tensors.json") {
		t.Run(tc.Name, func(t *testing.T) {
			p := &tc.record(t, oip.TensorMetadata{Name: "y", Datatype: oip.FP32}).Preprocess
			const tolerance = 1e-4 // of the recorded values
			for _, want := range tc.Tensors {
				im, err := d.Decode(t.Context(), testFile(t, want.File), p, MaxPixels, nil)
				rxtest.Must(t, err)
				got := Tensor(p, im)
				if !slices.Equal(got.Shape[1:], want.Shape) {
					t.Fatalf("%s: got shape %v, want %v", want.File, got.Shape[1:], want.Shape)
				}
				for i, value := range want.Values {
					at := (i + 1) * 1_000_003 % (len(got.Data) / 4)
					one := oip.Tensor{Datatype: oip.FP32, Shape: []int64{1}, Data: got.Data[4*at:][:4]}
					if v, _ := one.Floats(); math.Abs(v[0]-value) > tolerance {
						t.Fatalf("%s: element %d is %.4f, want %.4f ± %.4f", want.File, at, v[0], value, tolerance)
					}
				}
			}
		})
	}
}

func TestDetectionsEqualTheLibraries(t *testing.T) {
	for _, tc := range goldenCases[struct {
		goldenModel
		Outputs map[string]struct {
			Shape  []int64
			Values []float32
		}
		Found []struct {
			Index       int
			Probability float64
			Box         []float64
		}
	}](t, "detections.json") {
		t.Run(tc.Name, func(t *testing.T) {
			var declared []oip.TensorMetadata
			outputs := map[string]oip.Tensor{}
			for name, o := range tc.Outputs {
				declared = append(declared, oip.TensorMetadata{Name: name, Datatype: oip.FP32, Shape: o.Shape})
				outputs[name] = oip.FromFloat32(name, o.Shape, o.Values)
			}
			r := tc.record(t, declared...)
			tasks := task.Recognize(&task.Model{Metadata: oip.ModelMetadata{Outputs: declared}, Photo: r.PhotoSettings()})
			handler, err := tasks.Handler("detect")
			rxtest.Must(t, err)
			photo := r.Photo(oip.Tensor{}, image.Pt(1000, 601), task.Query{})
			work, err := handler.Prepare(t.Context(), &task.Input{Photo: photo})
			rxtest.Must(t, err)
			var inOrder []oip.Tensor
			for _, name := range work.Outputs {
				inOrder = append(inOrder, outputs[name])
			}
			rxtest.Must(t, work.Runs[0].Interpret(inOrder))
			result := work.Answer().Photo
			if len(result.Classes) != len(tc.Found) || len(tc.Found) == 0 {
				t.Fatalf("got %v, want %v", result.Classes, tc.Found)
			}
			for i, want := range tc.Found {
				got := result.Classes[i]
				sameBox := slices.EqualFunc(got.Box, want.Box, func(a int, b float64) bool { return math.Abs(float64(a)-b) < 0.6 })
				if got.Index != want.Index || math.Abs(got.Probability-want.Probability) > 1e-3 || !sameBox {
					t.Errorf("detection %d: got %v, want %v", i, got, want)
				}
			}
		})
	}
}
