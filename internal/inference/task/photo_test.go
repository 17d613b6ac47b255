package task

import (
	"context"
	"encoding/json"
	"image"
	"math"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// record returns the settings of a model with the output "y".
func record(task string, activation Activation, labels ...string) *PhotoSettings {
	return &PhotoSettings{Postprocess: Postprocess{Task: task, Output: "y", Activation: activation}, Labels: labels}
}

// interpret interprets the output "y" for a photo of 400×200 pixels, which is padded to 100×100.
func interpret(s *PhotoSettings, q Query, shape []int64, values ...float32) (Result, error) {
	outputs := []oip.TensorMetadata{{Name: "y", Datatype: oip.FP32}}
	h, err := Named(Photos, s.Task).Recognize(&Model{Metadata: oip.ModelMetadata{Outputs: outputs}, Photo: s})
	if err != nil {
		return Result{}, err
	}
	photo := Photo{Size: image.Pt(400, 200), Tensor: image.Pt(100, 100), Resized: image.Rect(0, 25, 100, 75), Query: q}
	work, err := h.Prepare(context.Background(), &Input{Photo: photo})
	if err != nil {
		return Result{}, err
	}
	err = work.Runs[0].Interpret([]oip.Tensor{oip.FromFloat32("y", shape, values)})
	return work.Answer().Photo, err
}

func sameClasses(got, want []Class) bool {
	return slices.EqualFunc(got, want, func(a, b Class) bool {
		return a.Label == b.Label && a.Index == b.Index && slices.Equal(a.Box, b.Box) &&
			math.Abs(a.Probability-b.Probability) < 1e-3
	})
}

func TestClassify(t *testing.T) {
	for _, tc := range []struct {
		activation Activation
		query      Query
		scores     []float32
		want       []Class
	}{
		{"softmax", Query{TopK: 2}, []float32{1000, 1001, 999}, []Class{{"b", 0.665, 1, nil}, {"a", 0.245, 0, nil}}},
		{"softmax", Query{TopK: 2}, []float32{0, 0, 0}, []Class{{"a", 0.333, 0, nil}, {"b", 0.333, 1, nil}}},
		{"sigmoid", Query{Threshold: 0.5}, []float32{2, -4, 3}, []Class{{"c", 0.953, 2, nil}, {"a", 0.881, 0, nil}}},
		{"auto", Query{TopK: 1}, []float32{0.1, 0.2, 0.7}, []Class{{"c", 0.464, 2, nil}}}, // logits that sum to 1
		{"auto", Query{TopK: 1}, []float32{0, 0, 2}, []Class{{"c", 0.787, 2, nil}}},
		{"none", Query{TopK: 1}, []float32{5, 7, 6}, []Class{{"b", 7, 1, nil}}},
	} {
		got, err := interpret(record("classify", tc.activation, "a", "b", "c"), tc.query, []int64{1, 3}, tc.scores...)
		if err != nil || !sameClasses(got.Classes, tc.want) {
			t.Errorf("%s of %v: got %v, %v; want %v", tc.activation, tc.scores, got.Classes, err, tc.want)
		}
	}
}

func TestEmbeddingIsTheFirstToken(t *testing.T) {
	got, err := interpret(record("embed", ""), Query{}, []int64{1, 2, 3}, 1, 2, 3, 4, 5, 6)
	if err != nil || !slices.Equal(got.Embedding, []float32{1, 2, 3}) {
		t.Errorf("got %v, %v; want [1 2 3]", got.Embedding, err)
	}
}

func TestUnexpectedOutputs(t *testing.T) {
	nan := float32(math.NaN())
	for _, tc := range []struct {
		task   string
		shape  []int64
		values []float32
		want   string
	}{
		{"classify", []int64{1}, []float32{1}, "expected one row for one image, got shape [1]"},
		{"classify", []int64{1, 2}, []float32{nan, nan}, "expected scores, got 2 values that are all NaN"},
		{"embed", []int64{1, 2}, []float32{1, nan}, "expected finite numbers"},
		{"detect", []int64{1, 2}, []float32{1, 2}, "expected shape [N, boxes, values] or [N, values, boxes], got [1 2]"},
	} {
		_, err := interpret(record(tc.task, "softmax"), Query{}, tc.shape, tc.values...)
		if want := `output "y": ` + tc.want; err == nil || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

// TestClassifyNonFiniteScores checks that NaN does not mask other classes and that the result can be encoded as JSON.
func TestClassifyNonFiniteScores(t *testing.T) {
	nan := float32(math.NaN())
	inf := float32(math.Inf(1))
	for _, tc := range []struct {
		activation Activation
		scores     []float32
		want       []Class
	}{
		{"softmax", []float32{nan, 1, 3, 1}, []Class{{"2", 0.787, 2, nil}, {"1", 0.107, 1, nil}, {"3", 0.107, 3, nil}}},
		{
			"softmax",
			[]float32{1, inf, -inf, inf},
			[]Class{{"1", 0.5, 1, nil}, {"3", 0.5, 3, nil}, {"0", 0, 0, nil}, {"2", 0, 2, nil}},
		},
		{
			"softmax",
			[]float32{-inf, -inf, nan, -inf},
			[]Class{{"0", 1.0 / 3, 0, nil}, {"1", 1.0 / 3, 1, nil}, {"3", 1.0 / 3, 3, nil}},
		},
		{
			"none",
			[]float32{nan, 0.25, inf, -inf},
			[]Class{{"2", math.MaxFloat64, 2, nil}, {"1", 0.25, 1, nil}, {"3", -math.MaxFloat64, 3, nil}},
		},
	} {
		got, err := interpret(record("classify", tc.activation), Query{}, []int64{1, 4}, tc.scores...)
		if err != nil || !sameClasses(got.Classes, tc.want) {
			t.Errorf("%s of %v: got %v, %v; want %v", tc.activation, tc.scores, got.Classes, err, tc.want)
		}
		if _, err := json.Marshal(got); err != nil {
			t.Error(err)
		}
	}
}

// TestDetect checks that every output layout yields the same two detections.
func TestDetect(t *testing.T) {
	nan := float32(math.NaN())
	rows := map[string]struct {
		shape  []int64
		values []float32
	}{
		"YOLOv5": {[]int64{1, 1001, 7}, append([]float32{
			30, 50, 20, 20, 0.9, 0.1, 1,
			31, 50, 20, 20, 0.8, 0.1, 1, // duplicate
			30, 50, 20, 20, 0.8, 1, nan, // another class
			70, 50, 20, 20, 0.2, 1, 1,
		}, make([]float32, 997*7)...)},
		"RT-DETR": {[]int64{1, 8, 7}, append([]float32{
			0.30, 0.50, 0.20, 0.20, 0.1, 0.9, 0,
			0.30, 0.50, 0.20, 0.20, 0.8, nan, 0,
			0.70, 0.50, 0.20, 0.20, 0.2, 0.2, 0,
		}, make([]float32, 5*7)...)},
		"filtered": {[]int64{1, 8, 6}, append([]float32{
			20, 40, 40, 60, 0.9, 1,
			20, 40, 40, 60, 0.8, 0,
			20, 40, 40, 60, nan, 0,
			60, 40, 80, 60, 0.2, 0,
		}, make([]float32, 4*6)...)},
	}
	columns := make([]float32, 6*9)
	for i, row := range [][]float32{
		{30, 50, 20, 20, 0.1, 0.9}, {31, 50, 20, 20, 0.1, 0.8}, {30, 50, 20, 20, 0.8, nan}, {70, 50, 20, 20, 0.2, 0.2},
	} {
		for k, v := range row {
			columns[k*9+i] = v
		}
	}
	rows["YOLOv8"] = struct {
		shape  []int64
		values []float32
	}{[]int64{1, 6, 9}, columns}
	want := []Class{{"b", 0.9, 1, []int{80, 60, 160, 140}}, {"a", 0.8, 0, []int{80, 60, 160, 140}}}
	for name, out := range rows {
		r := record("detect", "auto", "a", "b")
		if name == "RT-DETR" { // with two classes, the output would look like the [boxes, 6] layout
			r.Labels = []string{"a", "b", "c"}
		}
		got, err := interpret(r, Query{}, out.shape, out.values...)
		if err != nil || !sameClasses(got.Classes, want) {
			t.Errorf("%s: got %v, %v\nwant %v", name, got, err, want)
		}
		for _, q := range []Query{{TopK: 1}, {Threshold: 0.85}} {
			if got, err = interpret(r, q, out.shape, out.values...); err != nil || !sameClasses(got.Classes, want[:1]) {
				t.Errorf("%s with %+v: got %v, %v", name, q, got, err)
			}
		}
	}
	got, err := interpret(record("detect", "auto"), Query{}, []int64{1, 6, 9}, make([]float32, 54)...)
	if err != nil || got.Classes == nil || len(got.Classes) != 0 {
		t.Errorf("no detections: got %v, %v", got, err)
	}
}
