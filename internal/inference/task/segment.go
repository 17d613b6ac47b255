package task

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// segment returns the objects that a YOLO finds, each with its mask in the photo. The masks are those of Ultralytics
// with retina_masks.
type segment struct{ unadvertised }

func (segment) Name() string { return "segment" }

func (segment) Traits(post *Postprocess) Traits { return objectTraits(post, optionMasks) }

// findPrototypes returns the output [N, prototypes, height, width] of which each mask is a weighted sum, or nil.
func findPrototypes(outputs []oip.TensorMetadata) *oip.TensorMetadata {
	if len(outputs) == 2 && len(outputs[1].Shape) == 4 {
		return &outputs[1]
	}
	return nil
}

func (t segment) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	prototypes := findPrototypes(m.Metadata.Outputs)
	if prototypes == nil {
		return nil, fmt.Errorf("the task segment needs the two outputs of a YOLO, with boxes and prototypes of masks, "+
			"got %s; for a class per pixel, set --task semantic", describeOutputs(m.Metadata.Outputs))
	}
	f, err := m.newFinder(int(prototypes.Shape[1]))
	return segmenter{f, prototypes.Name}, err
}

type segmenter struct {
	*finder
	prototypes string
}

func (s segmenter) Prepare(ctx context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return photoWork(p, []string{s.Output, s.prototypes}, func(outputs []oip.Tensor) (Result, error) {
		prototypes, err := gridOf(outputs[1])
		if err != nil {
			return Result{}, err
		}
		painter, err := newMaskPainter(prototypes, p)
		if err != nil {
			return Result{}, err
		}
		table, err := s.table(outputs[0], prototypes.planes())
		if err != nil {
			return Result{}, err
		}
		found, r, err := s.find(ctx, table, p)
		asPolygons := p.Options.Masks == "polygons"
		r.fields = append(r.fields, map[bool]string{false: outMask, true: outPolygons}[asPolygons])

		var size answerSize
		for _, o := range found {
			if ctx.Err() != nil { // thousands of large masks take many seconds
				return r, ctx.Err()
			}
			c := s.report(o, p)
			pixels := painter.paint(table.extras(o.row), c.Box)
			if len(pixels) == 0 {
				continue // as in Ultralytics
			}
			bytes := 0
			if asPolygons {
				const perRun = 8 * 6 // at most four corners, with two numbers each
				bytes = len(pixels) * perRun
			} else {
				c.Mask = pixels.encode(p.Size.X, p.Size.Y)
				bytes = len(c.Mask.Counts)
			}
			if !size.admits(&r, bytes) {
				break
			}
			if asPolygons {
				c.Polygons = pixels.outlines(p.Size.Y)
			}
			r.Classes = append(r.Classes, c)
		}
		return r, err
	}), nil
}

// A maskPainter enlarges masks to the photo. It computes only the pixels in an object's box.
//
// The prototypes are first enlarged by the least factor that makes the border around the photo a whole number of cells.
// The border is then cut off, and the rest is resized to the photo. Both steps are bilinear.
type maskPainter struct {
	prototypes grid
	height     int  // of the photo
	factor     int  // of the first step
	x, y       axis // of the second step
}

func newMaskPainter(prototypes grid, p *Photo) (m *maskPainter, err error) {
	const maxFactor = 4
	m = &maskPainter{prototypes: prototypes, height: p.Size.Y}
	isWhole := func(a axis) bool { return a.offset == math.Floor(a.offset) && a.extent == math.Floor(a.extent) }
	for m.factor = 1; ; m.factor *= 2 {
		m.x, m.y, err = p.axes(m.factor*prototypes.width, m.factor*prototypes.height)
		if err != nil || m.factor == maxFactor || (isWhole(m.x) && isWhole(m.y)) {
			return m, err
		}
	}
}

// paint returns the pixels in a box at which the weighted sum of the prototypes is positive.
func (m *maskPainter) paint(weights, box []float32) (pixels runs) {
	edge := func(i int) int { return int(math.Ceil(float64(box[i]))) }
	left, top := edge(0), edge(1)
	columns, rows := m.x.linear(left, edge(2)), m.y.linear(top, edge(3))
	if len(columns) == 0 || len(rows) == 0 {
		return nil
	}
	cellsX := run{columns[0].first, columns[len(columns)-1].second + 1}
	cellsY := run{rows[0].first, rows[len(rows)-1].second + 1}
	cells := m.enlarge(weights, cellsX, cellsY)

	ranges := spans(rows)
	values := make([]float32, cellsY.to-cellsY.from)
	for i, c := range columns {
		first, second := cells[c.first-cellsX.from], cells[c.second-cellsX.from]
		for k := range values {
			values[k] = c.mix(first[k], second[k])
		}
		start := (left+i)*m.height + top
		for _, span := range ranges {
			above, below := values[rows[span.from].first-cellsY.from], values[rows[span.from].second-cellsY.from]
			if above > 0 && below > 0 {
				pixels.add(start+span.from, start+span.to)
			} else if above > 0 || below > 0 {
				for y := span.from; y < span.to; y++ {
					if rows[y].mix(above, below) > 0 {
						pixels.add(start+y, start+y+1)
					}
				}
			}
		}
	}
	return pixels
}

// enlarge returns a part of a mask after the first step, column by column.
func (m *maskPainter) enlarge(weights []float32, cellsX, cellsY run) [][]float32 {
	g := &m.prototypes
	columns := axis{pixels: m.factor * g.width, extent: float64(g.width)}.linear(cellsX.from, cellsX.to)
	rows := axis{pixels: m.factor * g.height, extent: float64(g.height)}.linear(cellsY.from, cellsY.to)
	left, top := columns[0].first, rows[0].first
	width, height := columns[len(columns)-1].second+1-left, rows[len(rows)-1].second+1-top

	sum := make([]float32, width*height)
	for i, weight := range weights {
		plane := g.plane(i)
		for y := range height {
			to := sum[y*width:][:width]
			for x, v := range plane[(top+y)*g.width+left:][:width] {
				to[x] += weight * v
			}
		}
	}

	cells := slices.Collect(slices.Chunk(make([]float32, len(columns)*len(rows)), len(rows)))
	for y, r := range rows {
		above, below := sum[(r.first-top)*width:], sum[(r.second-top)*width:]
		for x, c := range columns {
			first, second := c.first-left, c.second-left
			cells[x][y] = r.mix(c.mix(above[first], above[second]), c.mix(below[first], below[second]))
		}
	}
	return cells
}
