package task

import (
	"fmt"
	"image"
	"math"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// A grid is an output that covers the model's input, usually at a lower resolution.
type grid struct {
	width, height int
	values        []float32 // plane by plane, row by row
}

// gridOf reads a row of an output with the shape [1, planes, height, width] or [1, height, width].
func gridOf(t oip.Tensor) (g grid, err error) {
	n := len(t.Shape)
	if (n != 3 && n != 4) || len(t.Data) == 0 {
		return g, fmt.Errorf("expected shape [N, values, height, width] or [N, height, width], got %v", t.Shape)
	}
	g.width, g.height = int(t.Shape[n-1]), int(t.Shape[n-2])
	g.values, err = t.Float32s()
	return g, err
}

func (g *grid) planes() int { return len(g.values) / (g.width * g.height) }

func (g *grid) plane(i int) []float32 {
	size := g.width * g.height
	return g.values[i*size:][:size]
}

// An axis relates the pixels of a photo to the cells of a grid, in one direction.
type axis struct {
	pixels         int
	offset, extent float64 // the cells that the photo covers
}

// axes returns both axes of a grid with the given size.
func (p *Photo) axes(width, height int) (x, y axis, err error) {
	if !p.Resized.In(image.Rectangle{Max: p.Tensor}) {
		return x, y, unprocessable("the model does not see the entire photo: set --resize to stretch or pad")
	}
	along := func(pixels, cells, input, offset, extent int) axis {
		return axis{pixels, float64(offset*cells) / float64(input), float64(extent*cells) / float64(input)}
	}
	x = along(p.Size.X, width, p.Tensor.X, p.Resized.Min.X, p.Resized.Dx())
	y = along(p.Size.Y, height, p.Tensor.Y, p.Resized.Min.Y, p.Resized.Dy())
	return x, y, nil
}

// position returns where the center of a pixel lies, counted from the center of the first cell.
func (a axis) position(pixel int) float64 {
	return a.offset + (float64(pixel)+0.5)*a.extent/float64(a.pixels) - 0.5
}

// clamp returns the nearest cell that the photo covers.
func (a axis) clamp(cell int) int {
	return max(int(a.offset), min(cell, int(math.Ceil(a.offset+a.extent))-1))
}

// A tap is the two cells between which a pixel is interpolated.
type tap struct {
	first, second int
	weight        float32 // of the second
}

func (t tap) mix(first, second float32) float32 { return first + (second-first)*t.weight }

func (a axis) tapAt(position float64) tap {
	position = max(position, float64(a.clamp(0)))
	first := a.clamp(int(position))
	return tap{first, a.clamp(first + 1), float32(position - float64(first))}
}

// linear returns the taps of a range of pixels, as PyTorch's bilinear mode chooses them without align_corners.
func (a axis) linear(from, to int) []tap {
	taps := make([]tap, max(0, to-from))
	for i := range taps {
		taps[i] = a.tapAt(a.position(from + i))
	}
	return taps
}

// nearest returns the cell of each pixel, as PyTorch's mode "nearest" chooses it.
func (a axis) nearest() []tap {
	taps := make([]tap, a.pixels)
	scale := float32(a.extent) / float32(a.pixels)
	for i := range taps {
		cell := a.clamp(int(a.offset + float64(float32(float32(i)*scale))))
		taps[i] = tap{first: cell, second: cell}
	}
	return taps
}

// spans divides taps into ranges that have the same cells. Within each, an interpolated value is linear, so its two
// ends often decide for all pixels.
func spans(taps []tap) (all []run) {
	for i, t := range taps {
		if i == 0 || t.first != taps[i-1].first {
			all = append(all, run{from: i})
		}
		all[len(all)-1].to = i + 1
	}
	return all
}
