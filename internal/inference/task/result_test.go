package task

import (
	"encoding/json"
	"fmt"
	"image"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// runsOf returns the pixels that are 1 in a picture.
func runsOf(rows ...string) (pixels runs) {
	for i := range len(rows) * len(rows[0]) {
		if rows[i%len(rows)][i/len(rows)] == '1' {
			pixels.add(i, i+1)
		}
	}
	return pixels
}

func TestMaskText(t *testing.T) {
	if got := runsOf("0110", "0110", "0011").encode(4, 3); got.Counts != "32111N" { // as pycocotools writes it
		t.Errorf("got %q, want 32111N", got.Counts)
	}

	random := rand.New(rand.NewPCG(1, 2))
	var want, got runs
	for at := 0; at < 1e6; {
		length := 1 + random.IntN(1<<random.IntN(17))
		want.add(at, at+length)
		at += length + 1 + random.IntN(1<<random.IntN(17))
	}
	for from, to := range want.encode(2000, 1000).Runs() {
		got.add(from, to)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestOutlines(t *testing.T) {
	for want, picture := range map[string][]string{
		"[[3 0 3 3 0 3 0 0]]":                   {"111", "101", "111"},
		"[[1 0 1 1 2 1 2 2 1 2 1 1 0 1 0 0]]":   {"10", "01"},
		"[[1 0 1 1 0 1 0 0] [3 0 3 1 2 1 2 0]]": {"101"},
	} {
		if got := fmt.Sprint(runsOf(picture...).outlines(len(picture))); got != want {
			t.Errorf("%v: got %s, want %s", picture, got, want)
		}
	}
}

func TestAnswersAreBounded(t *testing.T) {
	interpretFor := func(task string, size image.Point, outputs ...oip.Tensor) (Result, error) {
		work := prepare(t, task, Photo{Size: size, Tensor: image.Pt(8, 8), Resized: image.Rect(0, 0, 8, 8)}, outputs)
		err := work.Runs[0].Interpret(outputs)
		return work.Answer().Photo, err
	}
	stripes := oip.FromFloat32("stripes", []int64{1, 1, 512, 1}, slices.Repeat([]float32{1, -1}, 256))

	t.Run("depth", func(t *testing.T) {
		got, err := interpretFor("depth", image.Pt(4000, 3000), stripes)
		rxtest.Must(t, err)
		if got.Depth.Width != 1333 || len(got.Depth.Values) > MaxAnswer || len(got.Warnings) != 1 {
			t.Errorf("got width %d and warnings %q, want a third of the photo's, and a warning", got.Depth.Width, got.Warnings)
		}
	})
	t.Run("semantic", func(t *testing.T) {
		if _, err := interpretFor("semantic", image.Pt(4000, 512), stripes); oip.StatusOf(err) != 422 {
			t.Errorf("got %v, want status 422", err)
		}
	})
	t.Run("segment", func(t *testing.T) {
		boxes := oip.FromFloat32("output0", []int64{1, 6, 7}, slices.Repeat([]float32{0, 0, 8, 8, 0.9, 0, 1}, 6))
		got, err := interpretFor("segment", image.Pt(4000, 512), boxes, stripes)
		if err != nil || len(got.Classes) != 4 || !strings.Contains(fmt.Sprint(got.Warnings), "limit of 8 MiB") {
			t.Errorf("got %d masks of 2 MB, %q, %v; want 4 and a warning", len(got.Classes), got.Warnings, err)
		}
	})
}

// prepare returns the work of a task for a model with the given outputs.
func prepare(tb testing.TB, task string, p Photo, outputs []oip.Tensor) *Work {
	s := &PhotoSettings{Postprocess: Postprocess{Task: task, Detector: YOLO}}
	if outputs[0].Shape[len(outputs[0].Shape)-1] == 7 {
		s.Detector = YOLOFiltered
	}
	declared := column(outputs, func(t oip.Tensor) oip.TensorMetadata {
		return oip.TensorMetadata{Name: t.Name, Datatype: t.Datatype, Shape: t.Shape}
	})
	h, err := Named(Photos, task).Recognize(&Model{Metadata: oip.ModelMetadata{Outputs: declared}, Photo: s})
	rxtest.Must(tb, err)
	work, err := h.Prepare(tb.Context(), &Input{Photo: p})
	rxtest.Must(tb, err)
	return work
}

// samples returns a result of each kind.
func samples() map[string]*Result {
	object := func(field string, change func(*Class)) *Result {
		c := class("a", 0.5, 7, 0.25, 2, 30, 40)
		change(&c)
		return &Result{Classes: []Class{c}, Truncated: true, Warnings: []string{"why"}, fields: []string{outBox, field}}
	}
	depths := oip.FromFloat32("", []int64{2}, []float32{1, 3}).Data
	return map[string]*Result{
		"classes":   {Classes: []Class{class("a", 0.5, 7)}},
		"nothing":   {Classes: []Class{}, fields: []string{outBox, outMask}},
		"embedding": {Embedding: []float32{0.1, -2}},
		"depth":     {Depth: &DepthMap{Width: 2, Height: 1, Min: 1, Max: 3, Values: depths}},
		"segments":  {Segments: []Segment{{Label: "a", Index: 1, Area: 2000, Mask: runs{{0, 2000}}.encode(50, 50)}}},
		"mask":      object(outMask, func(c *Class) { c.Mask = runs{{0, 2000}}.encode(50, 50) }),
		"polygons":  object(outPolygons, func(c *Class) { c.Polygons = [][]int32{{0, 0, 9, 0, 9, 9, 0, 9}} }),
		"keypoints": object(outKeypoints, func(c *Class) { c.Keypoints = [][]float32{{1, 2, 0.5}, {3, 4, 1}} }),
		"obb": object(outOriented, func(c *Class) {
			c.Oriented = []float32{1, 2, 3, 4, 0.5}
			c.Corners = corners(c.Oriented)
		}),
	}
}

func TestResultsTravel(t *testing.T) {
	for name, want := range samples() {
		t.Run(name, func(t *testing.T) {
			outputs := want.Tensors()
			if got, ok := Decode(outputs); !ok || !reflect.DeepEqual(&got, want) {
				t.Errorf("got %+v, %t; want %+v", got, ok, want)
			}

			// A replica may send anything.
			for i, out := range outputs {
				if out.Name == outTruncated || name == "nothing" {
					continue
				}
				damaged := slices.Clone(outputs)
				damaged[i].Data = out.Data[:len(out.Data)-1]
				if _, ok := Decode(damaged); ok {
					t.Errorf("a damaged output %q was accepted", out.Name)
				}
			}
		})
	}
}

func TestBoxesOfOlderWorkers(t *testing.T) {
	outputs := append(samples()["classes"].Tensors(), wordTensor(outBox, oip.INT64, []int64{-1, 2, 3, 4}))
	if got, ok := Decode(outputs); !ok || !slices.Equal(got.Classes[0].Box, []float32{-1, 2, 3, 4}) {
		t.Errorf("got %+v, %t; want the box", got, ok)
	}
}

func TestDiff(t *testing.T) {
	mask := func(pixels int) *Mask { return runs{{0, pixels}}.encode(50, 50) }
	for _, tc := range []struct {
		sample string
		change func(*Result)
		want   string
	}{
		{"mask", func(r *Result) { r.Classes[0].Mask, r.Classes[0].Box[0] = mask(1990), 1 }, ""},
		{"mask", func(r *Result) { r.Classes[0].Mask = mask(1900) }, "other pixels in the mask for object 0"},
		{"mask", func(r *Result) { r.Classes[0].Box[0] = 2 }, "no object like object 0, with its class, score and box"},
		{"mask", func(r *Result) { r.Classes = nil }, "0 objects instead of 1"},
		{"mask", func(r *Result) { *r = *samples()["depth"] }, "the result of another task"},
		{"polygons", func(r *Result) { r.Classes[0].Polygons = nil }, "other areas of the polygons for object 0"},
		{"keypoints", func(r *Result) { r.Classes[0].Keypoints[1][2] = 0.9 }, "other keypoints for object 0"},
		{"obb", func(r *Result) { r.Classes[0].Corners[0][0] += 2 }, "other corners for object 0"},
		{"segments", func(r *Result) { r.Segments[0].Mask = mask(1999) }, ""},
		{"segments", func(r *Result) { r.Segments[0].Mask = mask(1900) }, "another class at 5.0 % of the pixels"},
		{"depth", func(r *Result) { r.Depth.Values[0] = 1 }, ""},
		{"depth", func(r *Result) { r.Depth.Values[2] = 0 }, "depth 0.5 instead of 1 at pixel 0,0"},
	} {
		changed := samples()[tc.sample]
		tc.change(changed)
		if got := samples()[tc.sample].Diff(changed); got != tc.want {
			t.Errorf("%s: got %q, want %q", tc.sample, got, tc.want)
		}
	}
}

// BenchmarkInterpret measures the way from a model's outputs to the JSON for a photo of 1920×1080 pixels. `make
// bench-tasks` supplies the outputs, and checks the answer.
func BenchmarkInterpret(b *testing.B) {
	dir := os.Getenv("RXVISION_BENCH_OUTPUTS")
	if dir == "" {
		b.Skip("run `make bench-tasks`")
	}
	read := func(name string) []byte {
		content, err := os.ReadFile(filepath.Join(dir, name))
		rxtest.Must(b, err)
		return content
	}
	var c struct {
		Task   string
		Shapes [][]int64
	}
	rxtest.Must(b, json.Unmarshal(read("case.json"), &c))
	var outputs []oip.Tensor
	for i, shape := range c.Shapes {
		name := fmt.Sprint(i)
		outputs = append(outputs, oip.Tensor{Name: name, Datatype: oip.FP32, Shape: shape, Data: read(name)})
	}
	p := Photo{Size: image.Pt(1920, 1080), Tensor: image.Pt(640, 640), Resized: image.Rect(0, 140, 640, 500)}
	if c.Task == "semantic" {
		p.Resized = image.Rectangle{Max: p.Tensor}
	}

	var text []byte
	for b.Loop() {
		work := prepare(b, c.Task, p, outputs)
		rxtest.Must(b, work.Runs[0].Interpret(outputs))
		result := work.Answer().Photo
		result, _ = Decode(result.Tensors())
		text, _ = json.Marshal(result)
	}
	rxtest.Must(b, os.WriteFile(filepath.Join(dir, "answer.json"), text, 0o600))
}
