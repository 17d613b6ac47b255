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
func interpret(s *PhotoSettings, q Options, shape []int64, values ...float32) (Result, error) {
	outputs := []oip.TensorMetadata{{Name: "y", Datatype: oip.FP32}}
	h, err := Named(Photos, s.Task).Recognize(&Model{Metadata: oip.ModelMetadata{Outputs: outputs}, Photo: s})
	if err != nil {
		return Result{}, err
	}
	photo := Photo{Size: image.Pt(400, 200), Tensor: image.Pt(100, 100), Resized: image.Rect(0, 25, 100, 75), Options: q}
	work, err := h.Prepare(context.Background(), &Input{Photo: photo})
	if err != nil {
		return Result{}, err
	}
	err = work.Runs[0].Interpret([]oip.Tensor{oip.FromFloat32("y", shape, values)})
	return work.Answer().Photo, err
}

func class(label string, probability float64, index int, box ...float32) Class {
	return Class{Label: label, Probability: probability, Index: index, Box: box}
}

func sameClasses(got, want []Class) bool {
	near := func(a, b float32) bool { return math.Abs(float64(a-b)) < 1e-3 }
	return slices.EqualFunc(got, want, func(a, b Class) bool {
		return a.Label == b.Label && a.Index == b.Index && slices.EqualFunc(a.Box, b.Box, near) &&
			math.Abs(a.Probability-b.Probability) < 1e-3
	})
}

func TestClassify(t *testing.T) {
	for _, tc := range []struct {
		activation Activation
		query      Options
		scores     []float32
		want       []Class
	}{
		{"softmax", Options{TopK: 2}, []float32{1000, 1001, 999}, []Class{class("b", 0.665, 1), class("a", 0.245, 0)}},
		{"softmax", Options{TopK: 2}, []float32{0, 0, 0}, []Class{class("a", 0.333, 0), class("b", 0.333, 1)}},
		{"sigmoid", Options{Threshold: new(0.5)}, []float32{2, -4, 3}, []Class{class("c", 0.953, 2), class("a", 0.881, 0)}},
		{"auto", Options{TopK: 1}, []float32{0.1, 0.2, 0.7}, []Class{class("c", 0.464, 2)}}, // logits that sum to 1
		{"auto", Options{TopK: 1}, []float32{0, 0, 2}, []Class{class("c", 0.787, 2)}},
		{"softmax", Options{Classes: []string{"2"}}, []float32{0, 0, 0}, []Class{class("c", 0.333, 2)}},
		{"none", Options{TopK: 1}, []float32{5, 7, 6}, []Class{class("b", 7, 1)}},
	} {
		got, err := interpret(record("classify", tc.activation, "a", "b", "c"), tc.query, []int64{1, 3}, tc.scores...)
		if err != nil || !sameClasses(got.Classes, tc.want) {
			t.Errorf("%s of %v: got %v, %v; want %v", tc.activation, tc.scores, got.Classes, err, tc.want)
		}
	}
}

func TestEmbeddingIsTheFirstToken(t *testing.T) {
	got, err := interpret(record("embed", ""), Options{}, []int64{1, 2, 3}, 1, 2, 3, 4, 5, 6)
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
		{"depth", []int64{1, 1, 2}, []float32{1, nan}, "expected finite numbers"},
		{"semantic", []int64{1, 2, 1, 1}, []float32{1, nan}, "expected finite numbers"},
	} {
		_, err := interpret(record(tc.task, "softmax"), Options{}, tc.shape, tc.values...)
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
		{"softmax", []float32{nan, 1, 3, 1}, []Class{class("2", 0.787, 2), class("1", 0.107, 1), class("3", 0.107, 3)}},
		{
			"softmax",
			[]float32{1, inf, -inf, inf},
			[]Class{class("1", 0.5, 1), class("3", 0.5, 3), class("0", 0, 0), class("2", 0, 2)},
		},
		{
			"softmax",
			[]float32{-inf, -inf, nan, -inf},
			[]Class{class("0", 1.0/3, 0), class("1", 1.0/3, 1), class("3", 1.0/3, 3)},
		},
		{
			"none",
			[]float32{nan, 0.25, inf, -inf},
			[]Class{class("2", math.MaxFloat64, 2), class("1", 0.25, 1), class("3", -math.MaxFloat64, 3)},
		},
	} {
		got, err := interpret(record("classify", tc.activation), Options{}, []int64{1, 4}, tc.scores...)
		if err != nil || !sameClasses(got.Classes, tc.want) {
			t.Errorf("%s of %v: got %v, %v; want %v", tc.activation, tc.scores, got.Classes, err, tc.want)
		}
		if _, err := json.Marshal(got); err != nil {
			t.Error(err)
		}
	}
}
