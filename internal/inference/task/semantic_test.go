package task

import (
	"fmt"
	"image"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestSemanticModelWithOneClass(t *testing.T) {
	logits, probabilities := []float32{-1, -1, -1, 0.2}, []float32{0.1, 0.2, 0.4, 0.6}
	for name, tc := range map[string]struct {
		operator   string
		activation Activation
		classes    []string
		values     []float32
		want       string
	}{
		"logits":               {"Conv", "", nil, logits, "0 background 3, 1 crack 1, 0 warnings"},
		"a final sigmoid":      {"Sigmoid", "", nil, probabilities, "0 background 3, 1 crack 1, 0 warnings"},
		"the flag":             {"Resize", None, nil, probabilities, "0 background 3, 1 crack 1, 0 warnings"},
		"a hidden sigmoid":     {"Resize", "", nil, probabilities, "1 crack 4, 1 warnings"},
		"the index of a class": {"Conv", "", []string{"1"}, logits, "1 crack 1, 0 warnings"},
		"the background":       {"Conv", "", []string{"background"}, logits, "0 background 3, 0 warnings"},
	} {
		t.Run(name, func(t *testing.T) {
			h, err := semantic{}.Recognize(&Model{
				Metadata:     oip.ModelMetadata{Outputs: []oip.TensorMetadata{{Name: "y", Datatype: oip.FP32}}},
				Photo:        record("semantic", tc.activation, "crack"),
				LastOperator: func(string) string { return tc.operator },
			})
			rxtest.Must(t, err)
			size := image.Pt(2, 2)
			photo := Photo{Size: size, Tensor: size, Resized: image.Rectangle{Max: size}, Options: Options{Classes: tc.classes}}
			work, err := h.Prepare(t.Context(), &Input{Photo: photo})
			rxtest.Must(t, err)
			rxtest.Must(t, work.Runs[0].Interpret([]oip.Tensor{oip.FromFloat32("y", []int64{1, 1, 2, 2}, tc.values)}))

			r, got := work.Answer().Photo, ""
			for _, s := range r.Segments {
				got += fmt.Sprintf("%d %s %d, ", s.Index, s.Label, s.Area)
			}
			if got += fmt.Sprint(len(r.Warnings), " warnings"); got != tc.want {
				t.Errorf("got %s, want %s", got, tc.want)
			}
		})
	}
}
