package task

import (
	"context"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// obb returns the oriented bounding boxes that a model of Ultralytics finds.
type obb struct{ unadvertised }

func (obb) Name() string { return "obb" }

func (obb) Traits(post *Postprocess) Traits { return objectTraits(post) }

func (t obb) Recognize(m *Model) (Handler, error) {
	if !m.takesPhotosFor(t) {
		return nil, ErrUnsuited
	}
	f, err := m.newFinder(1)
	f.oriented = true
	if f.export != nil && f.export.hasNMS {
		m.warnings = append(m.warnings, "an export of oriented boxes with nms=True merges objects that are smaller than "+
			"about imgsz/250, even if they do not touch: export it without the argument nms")
	}
	return orientedFinder{f}, err
}

type orientedFinder struct{ *finder }

func (f orientedFinder) Prepare(ctx context.Context, in *Input) (*Work, error) {
	p := &in.Photo
	return photoWork(p, []string{f.Output}, func(outputs []oip.Tensor) (Result, error) {
		table, err := f.table(outputs[0], 1)
		if err != nil {
			return Result{}, err
		}
		found, r, err := f.find(ctx, table, p)
		r.fields = append(r.fields, outOriented)

		scaleX, scaleY := p.scale()
		for _, o := range found {
			c := f.report(o, p)
			c.Oriented = append(p.point(o.x, o.y, false), float32(o.width*scaleX), float32(o.height*scaleY))
			c.Oriented = append(c.Oriented, table.extras(o.row)...)
			if !allFinite(c.Oriented) {
				return r, errNotFinite
			}
			c.Corners = corners(c.Oriented)
			xs := column(c.Corners, func(corner []float32) float32 { return corner[0] })
			ys := column(c.Corners, func(corner []float32) float32 { return corner[1] })
			c.Box = []float32{slices.Min(xs), slices.Min(ys), slices.Max(xs), slices.Max(ys)}
			r.Classes = append(r.Classes, c)
		}
		return r, err
	}), nil
}

// corners returns the corners of Class.Oriented, in the order of Ultralytics.
func corners(box []float32) (all [][]float32) {
	sin, cos := math.Sincos(float64(box[4]))
	for _, side := range [][2]float64{{1, 1}, {1, -1}, {-1, -1}, {-1, 1}} {
		along, across := side[0]*float64(box[2])/2, side[1]*float64(box[3])/2
		all = append(all, []float32{box[0] + float32(along*cos-across*sin), box[1] + float32(along*sin+across*cos)})
	}
	return all
}

// A gaussian has the mean and the covariance of the points in an oriented box.
type gaussian struct{ x, y, xx, yy, xy float64 }

func newGaussian(o object, angle float64) gaussian {
	sin, cos := math.Sincos(angle)
	along, across := o.width*o.width/12, o.height*o.height/12
	return gaussian{
		x: o.x, y: o.y, xx: along*cos*cos + across*sin*sin, yy: along*sin*sin + across*cos*cos,
		xy: (along - across) * sin * cos,
	}
}

func (g *gaussian) determinant() float64 { return max(0, g.xx*g.yy-g.xy*g.xy) }

// isNear reports whether the Bhattacharyya distance of two distributions is below a limit.
func (g *gaussian) isNear(other *gaussian, limit float64) bool {
	const epsilon = 1e-7
	dx, dy := g.x-other.x, g.y-other.y
	sum := gaussian{xx: g.xx + other.xx, yy: g.yy + other.yy, xy: g.xy + other.xy}
	ofMeans := (sum.xx*dy*dy + sum.yy*dx*dx - 2*sum.xy*dx*dy) / (4 * (sum.determinant() + epsilon))
	if ofMeans >= limit {
		return false // the second term is never negative
	}
	ofShapes := math.Log(sum.determinant()/(4*math.Sqrt(g.determinant()*other.determinant())+epsilon)+epsilon) / 2
	return ofMeans+ofShapes < limit
}

// suppressOriented is like suppressOverlaps, with the rules of Ultralytics for oriented boxes. Their overlap is
// ProbIoU, 1 minus the Hellinger distance of their gaussians. A better box suppresses others even if it is suppressed
// itself.
//
// Source: Murrugarra-Llerena and others, "Probabilistic Intersection-over-Union for Training and Evaluation of Oriented
// Object Detectors", 2024.
func suppressOriented(ctx context.Context, t *boxTable, sorted []object, limit int, overlap float64) (kept []object) {
	distance := -math.Log(1 - (1-overlap)*(1-overlap))
	byClass := map[int][]gaussian{}
	for _, o := range sorted {
		if len(kept) == limit || ctx.Err() != nil {
			break
		}
		g := newGaussian(o, t.at(o.row, t.width-1))
		if !slices.ContainsFunc(byClass[o.class], func(better gaussian) bool { return better.isNear(&g, distance) }) {
			kept = append(kept, o)
		}
		byClass[o.class] = append(byClass[o.class], g)
	}
	return kept
}
