package draw

import (
	"image"
	"image/color"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

func TestResult(t *testing.T) {
	last := &task.Mask{Size: [2]int{100, 100}, Counts: "_h91"} // only the last pixel
	blue, tinted, black := classColors[0], color.RGBA{0, 57, 89, 0}, color.RGBA{}
	depths := &task.DepthMap{Width: 2, Height: 1, Min: 1, Max: 3, Values: oip.FromFloat32("", nil, []float32{1, 3}).Data}
	object := func(c task.Class) task.Result { return task.Result{Classes: []task.Class{c}} }
	for name, tc := range map[string]struct {
		result task.Result
		want   map[image.Point]color.RGBA
	}{
		"mask":    {object(task.Class{Mask: last}), map[image.Point]color.RGBA{{99, 99}: tinted, {98, 99}: black}},
		"segment": {task.Result{Segments: []task.Segment{{Mask: last}}}, map[image.Point]color.RGBA{{99, 99}: tinted}},
		"corners": {
			object(task.Class{Corners: [][]float32{{50, 50}, {90, 90}, {50, 90}}}),
			map[image.Point]color.RGBA{{70, 70}: blue, {90, 50}: black},
		},
		"keypoints": {
			object(task.Class{Keypoints: [][]float32{{50, 50, 0.9}, {80, 80, 0.1}}}),
			map[image.Point]color.RGBA{{50, 50}: blue, {80, 80}: black},
		},
		"depth": {
			task.Result{Depth: depths}, map[image.Point]color.RGBA{{10, 90}: {0, 0, 0, 255}, {90, 90}: {255, 255, 255, 255}},
		},
	} {
		picture := image.NewRGBA(image.Rect(0, 0, 100, 100))
		Result(picture, &tc.result)
		for at, want := range tc.want {
			if got := picture.RGBAAt(at.X, at.Y); got != want {
				t.Errorf("%s: got %v at %v, want %v", name, got, at, want)
			}
		}
	}
}
