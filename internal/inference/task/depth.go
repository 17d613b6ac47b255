package task

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// depthModels lists the model types of transformers whose depths need only be resized.
var depthModels = []string{"dpt", "depth_anything"}

// depth returns a value for each pixel. Its meaning is the model's: a distance, or the inverse of one in no fixed unit.
type depth struct{ unadvertised }

func (depth) Name() string { return "depth" }

func (depth) Traits(*Postprocess) Traits { return Traits{Framing: Stretch, Unlabeled: true} }

func (t depth) fromHub(c *HubModel, _ int, _ []oip.TensorMetadata) *Postprocess {
	if c.HasSuffix("ForDepthEstimation") && slices.Contains(depthModels, c.Type) {
		return &Postprocess{Task: t.Name()}
	}
	return nil
}

func (t depth) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	out, err := m.findResult([]string{"predicted_depth", "output0"}, func(o oip.TensorMetadata) bool {
		return len(o.Shape) >= 3
	})
	if err != nil {
		return nil, err
	}
	if err := checkDepths(out.Shape); err != nil {
		return nil, fmt.Errorf("output %q: %w", out.Name, err)
	}
	return depthEstimator{m.Photo}, nil
}

func checkDepths(shape []int64) error {
	if len(shape) == 0 || len(shape) == 3 || (len(shape) == 4 && shape[1] <= 1) {
		return nil
	}
	return fmt.Errorf("expected shape [N, height, width] or [N, 1, height, width], got %v", shape)
}

type depthEstimator struct{ *PhotoSettings }

func (e depthEstimator) Prepare(_ context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return photoWork(p, []string{e.Output}, func(outputs []oip.Tensor) (r Result, err error) {
		if err := checkDepths(outputs[0].Shape); err != nil {
			return r, err
		}
		g, err := gridOf(outputs[0])
		if err != nil {
			return r, err
		}
		x, y, err := p.axes(g.width, g.height)
		if err != nil {
			return r, err
		}

		divisor := 1
		for ; 4*x.pixels*y.pixels > MaxAnswer; divisor++ {
			x.pixels, y.pixels = max(1, p.Size.X/(divisor+1)), max(1, p.Size.Y/(divisor+1))
		}
		if divisor > 1 {
			r.Warnings = []string{fmt.Sprintf("the map has 1/%d of the photo's width and height, to fit into %d MiB",
				divisor, MaxAnswer>>20)}
		}
		kernel := axis.cubic
		if e.export != nil {
			kernel = axis.alignedLinear
		}
		r.Depth, err = resizeDepths(g, kernel(x), kernel(y))
		return r, err
	}), nil
}

// A kernel is the four cells that make up a pixel, with their weights.
type kernel struct {
	cells   [4]int
	weights [4]float32
}

// cubic returns the kernels of PyTorch's bicubic mode, which transformers uses.
//
// Source: Keys, "Cubic Convolution Interpolation for Digital Image Processing", 1981, with a = -0.75.
func (a axis) cubic() []kernel {
	const slope = -0.75
	kernels := make([]kernel, a.pixels)
	for pixel := range kernels {
		position := a.position(pixel)
		for i := range 4 {
			cell := int(math.Floor(position)) - 1 + i
			d := math.Abs(position - float64(cell))
			weight := ((slope+2)*d-(slope+3))*d*d + 1
			if d > 1 {
				weight = slope * (((d-5)*d+8)*d - 4)
			}
			kernels[pixel].cells[i], kernels[pixel].weights[i] = a.clamp(cell), float32(weight)
		}
	}
	return kernels
}

// alignedLinear returns the kernels of PyTorch's bilinear mode with align_corners, which Ultralytics uses.
func (a axis) alignedLinear() []kernel {
	kernels := make([]kernel, a.pixels)
	for pixel := range kernels {
		t := a.tapAt(a.offset + float64(pixel)*(a.extent-1)/float64(max(1, a.pixels-1)))
		kernels[pixel] = kernel{[4]int{t.first, t.second, t.first, t.first}, [4]float32{1 - t.weight, t.weight}}
	}
	return kernels
}

func resizeDepths(g grid, columns, rows []kernel) (*DepthMap, error) {
	m := &DepthMap{
		Width: len(columns), Height: len(rows), Min: math.MaxFloat32, Max: -math.MaxFloat32,
		Values: make([]byte, 0, 4*len(columns)*len(rows)),
	}
	line, resized := make([]float32, g.width), make([]float32, len(columns))
	for _, r := range rows {
		clear(line)
		for i, weight := range r.weights {
			for x, v := range g.values[r.cells[i]*g.width:][:g.width] {
				line[x] += weight * v
			}
		}
		for x := range columns {
			at, w := &columns[x].cells, &columns[x].weights
			resized[x] = w[0]*line[at[0]] + w[1]*line[at[1]] + w[2]*line[at[2]] + w[3]*line[at[3]]
			m.Values = binary.LittleEndian.AppendUint32(m.Values, math.Float32bits(resized[x]))
		}
		if !allFinite(resized) {
			return nil, errNotFinite
		}
		m.Min, m.Max = min(m.Min, slices.Min(resized)), max(m.Max, slices.Max(resized))
	}
	return m, nil
}
