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
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// The files in testdata are written by the reference libraries; see tools/models/vision/golden.py.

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
			if p == nil || p.Gray16 == "scale" { // that happens before the resampler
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
		Levels  float64 // of gray by which the library's tensor may differ
		Tensors []struct {
			File   string
			Shape  []int64
			Values []float64
		}
	}](t, "tensors.json") {
		t.Run(tc.Name, func(t *testing.T) {
			p := &tc.record(t, oip.TensorMetadata{Name: "y", Datatype: oip.FP32}).Preprocess
			tolerance := 1e-4 + tc.Levels*p.Scale/slices.Min(p.Std)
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

// TestModernFormats allows for other rounding, and for another interpolation of subsampled colors.
func TestModernFormats(t *testing.T) {
	d := newDecoders(t, 1)
	for name, tolerance := range map[string]float64{
		"444.avif": 0.5, "turned.avif": 3, "mirrored.avif": 0.5, "limited-gray.avif": 0.5,
		"premultiplied.avif": 1, "turned.heic": 3, "mirrored.heic": 0.5,
	} {
		t.Run(name, func(t *testing.T) {
			if filepath.Ext(name) == ".heic" {
				rxtest.Require(t, rxtest.Integration) // it needs the host's libheif
			}
			got, err := d.Decode(t.Context(), testFile(t, name), nil, MaxPixels, nil)
			rxtest.Must(t, err)
			want, err := d.Decode(t.Context(), testFile(t, name+".png"), nil, MaxPixels, nil)
			rxtest.Must(t, err)
			if got.Size != want.Size {
				t.Fatalf("got size %v, want %v", got.Size, want.Size)
			}
			sum := 0
			for i, v := range want.Pixels {
				sum += int(max(v, got.Pixels[i]) - min(v, got.Pixels[i]))
			}
			if mean := float64(sum) / float64(len(want.Pixels)); mean > tolerance {
				t.Errorf("got a mean difference of %.2f levels, want at most %g", mean, tolerance)
			}

			_, err = d.Decode(t.Context(), testFile(t, name), nil, 100, nil)
			if oip.StatusOf(err) != 413 {
				t.Errorf("with a limit of 100 pixels: got %v, want status 413", err)
			}
		})
	}
}

// goldenAnswer holds the outputs of a model for a photo, and what the model's library makes of them.
type goldenAnswer struct {
	goldenModel
	Size     [2]int // of the photo
	Integers bool   // the outputs are UINT8
	Outputs  []struct {
		Name   string
		Shape  []int64
		Values []float32
	}
	Want struct {
		Classes  []task.Class
		Segments []task.Segment
		Depth    struct{ Samples []float32 }
	}
}

// interpret returns the result as a client gets it.
func (g *goldenAnswer) interpret(t *testing.T) task.Result {
	var declared []oip.TensorMetadata
	outputs := map[string]oip.Tensor{}
	for _, o := range g.Outputs {
		tensor := oip.FromFloat32(o.Name, o.Shape, o.Values)
		if g.Integers {
			tensor = oip.Tensor{Name: o.Name, Datatype: oip.UINT8, Shape: o.Shape}
			for _, v := range o.Values {
				tensor.Data = append(tensor.Data, byte(v))
			}
		}
		declared = append(declared, oip.TensorMetadata{Name: o.Name, Datatype: tensor.Datatype, Shape: o.Shape})
		outputs[o.Name] = tensor
	}
	r := g.record(t, declared...)
	tasks := task.Recognize(&task.Model{Metadata: oip.ModelMetadata{Outputs: declared}, Photo: r.PhotoSettings()})
	handler, err := tasks.Handler(r.Postprocess.Task)
	rxtest.Must(t, err)
	photo := r.Photo(oip.Tensor{}, image.Pt(g.Size[0], g.Size[1]), task.Options{})
	work, err := handler.Prepare(t.Context(), &task.Input{Photo: photo})
	rxtest.Must(t, err)

	var inOrder []oip.Tensor
	for _, name := range work.Runs[0].Outputs {
		inOrder = append(inOrder, outputs[name])
	}
	rxtest.Must(t, work.Runs[0].Interpret(inOrder))
	result := work.Answer().Photo
	result, ok := task.Decode(result.Tensors())
	if !ok {
		t.Fatal("the result cannot be decoded")
	}
	return result
}

func TestAnswersEqualTheLibraries(t *testing.T) {
	near := func(a, b []float32) bool {
		return slices.EqualFunc(a, b, func(a, b float32) bool { return math.Abs(float64(a-b)) < 0.01 })
	}
	sameClass := func(got, want task.Class) bool {
		return got.Index == want.Index && math.Abs(got.Probability-want.Probability) < 1e-3 && near(got.Box, want.Box) &&
			slices.EqualFunc(got.Corners, want.Corners, near) && slices.EqualFunc(got.Keypoints, want.Keypoints, near) &&
			reflect.DeepEqual(got.Mask, want.Mask)
	}
	sameSegment := func(got, want task.Segment) bool { return got.Index == want.Index && *got.Mask == *want.Mask }

	for _, tc := range goldenCases[goldenAnswer](t, "answers.json") {
		t.Run(tc.Name, func(t *testing.T) {
			got, want := tc.interpret(t), tc.Want
			if len(want.Classes)+len(want.Segments)+len(want.Depth.Samples) == 0 {
				t.Fatal("the library found nothing")
			}
			if !slices.EqualFunc(got.Classes, want.Classes, sameClass) {
				t.Errorf("got %s\nwant %s", asJSON(got.Classes), asJSON(want.Classes))
			}
			slices.SortFunc(got.Segments, func(a, b task.Segment) int { return a.Index - b.Index })
			if !slices.EqualFunc(got.Segments, want.Segments, sameSegment) {
				t.Errorf("got %s\nwant %s", asJSON(got.Segments), asJSON(want.Segments))
			}
			var samples []float32
			for i := range want.Depth.Samples {
				samples = append(samples, got.Depth.Floats()[i*1_000_003%(tc.Size[0]*tc.Size[1])])
			}
			if !near(samples, want.Depth.Samples) {
				t.Errorf("got depths %v, want %v", samples, want.Depth.Samples)
			}
		})
	}
}

func asJSON(v any) []byte {
	text, _ := json.Marshal(v)
	return text
}
