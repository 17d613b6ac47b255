package task

import (
	"cmp"
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Two results for a photo are equal within these limits, which leave room for the rounding of another device.
const (
	scoreTolerance   = 0.01
	pixelTolerance   = 1
	minMaskOverlap   = 0.99  // intersection over union
	minSemanticShare = 0.999 // of the pixels
	depthTolerance   = 0.001 // of the range of depths
)

// HasPlaces reports whether a result has boxes, segments or depths, and not only scores or an embedding.
func (r *Result) HasPlaces() bool { return r.fields != nil || r.Segments != nil || r.Depth != nil }

// Diff describes the first way in which got differs from r, a result that has places. It returns "" if they are equal.
// Both must come from Decode.
func (r *Result) Diff(got *Result) string {
	switch {
	case !slices.Equal(r.fields, got.fields) || (r.Segments == nil) != (got.Segments == nil) ||
		(r.Depth == nil) != (got.Depth == nil):
		return "the result of another task"
	case r.Depth != nil:
		return r.Depth.diff(got.Depth)
	case r.Segments != nil:
		return diffSegments(r.Segments, got.Segments)
	case len(r.Classes) != len(got.Classes):
		return fmt.Sprintf("%d objects instead of %d", len(got.Classes), len(r.Classes))
	}

	// Objects with similar scores may have changed places.
	const maxShift = 64
	left := slices.Clone(got.Classes)
	for i, want := range r.Classes {
		match := slices.IndexFunc(left[:min(len(left), maxShift)], func(c Class) bool {
			return c.Label == want.Label && math.Abs(c.Probability-want.Probability) <= scoreTolerance && near(c.Box, want.Box)
		})
		if match < 0 {
			return fmt.Sprintf("no object like object %d, with its class, score and box", i)
		}
		if what := want.diff(&left[match]); what != "" {
			return fmt.Sprintf("other %s for object %d", what, i)
		}
		left[match] = left[0]
		left = left[1:]
	}
	return ""
}

func near(a, b []float32) bool {
	return slices.EqualFunc(a, b, func(a, b float32) bool { return max(a, b)-min(a, b) <= pixelTolerance })
}

// diff names the field in which two objects with the same box differ, if any.
func (c *Class) diff(got *Class) string {
	samePoint := func(a, b []float32) bool {
		return near(a, b) && (len(a) < 3 || max(a[2], b[2])-min(a[2], b[2]) <= scoreTolerance)
	}
	switch {
	case !slices.EqualFunc(c.Corners, got.Corners, near):
		return "corners"
	case !slices.EqualFunc(c.Keypoints, got.Keypoints, samePoint):
		return "keypoints"
	case c.Mask != nil && !similar(c.Mask.shared(got.Mask), c.Mask.area()+got.Mask.area()):
		return "pixels in the mask"
	}
	a, b := polygonArea(c.Polygons), polygonArea(got.Polygons)
	if !similar(min(a, b), a+b) { // two outlines of one shape need not have the same corners
		return "areas of the polygons"
	}
	return ""
}

// similar reports whether two areas overlap enough, given their shared part and their sum.
func similar(shared, sum int) bool { return float64(shared) >= minMaskOverlap*float64(sum-shared) }

// polygonArea returns the area of polygons whose edges are horizontal or vertical.
func polygonArea(polygons [][]int32) (area int) {
	for _, p := range polygons {
		for i := 0; i+1 < len(p); i += 2 {
			area += int(p[i]) * int(p[(i+3)%len(p)]-p[i+1])
		}
	}
	return area
}

func (m *Mask) area() (pixels int) {
	for from, to := range m.Runs() {
		pixels += to - from
	}
	return pixels
}

// shared returns the number of pixels that both masks have.
func (m *Mask) shared(other *Mask) (pixels int) {
	if m.Size != other.Size {
		return 0
	}
	next, stop := iter.Pull2(other.Runs())
	defer stop()
	start, end, more := next()
	for from, to := range m.Runs() {
		for more && start < to {
			pixels += max(0, min(to, end)-max(from, start))
			if end > to {
				break
			}
			start, end, more = next()
		}
	}
	return pixels
}

func diffSegments(want, got []Segment) string {
	masks := map[string]*Mask{}
	var same, wanted, found int
	key := func(s Segment) string { return fmt.Sprint(s.Index, " ", s.Label) }
	for _, s := range got {
		masks[key(s)] = s.Mask
		found += s.Mask.area()
	}
	for _, s := range want {
		wanted += s.Mask.area()
		if other := masks[key(s)]; other != nil {
			same += s.Mask.shared(other)
			delete(masks, key(s))
		}
	}
	if all := max(wanted, found); float64(same) < minSemanticShare*float64(all) {
		return fmt.Sprintf("another class at %.1f %% of the pixels", 100-100*float64(same)/float64(all))
	}
	return ""
}

// Floats returns the values of the map. It returns nil if they do not fit its size.
func (m *DepthMap) Floats() []float32 {
	t := oip.Tensor{Datatype: oip.FP32, Shape: []int64{int64(m.Height), int64(m.Width)}, Data: m.Values}
	values, _ := t.Float32s()
	return values
}

func (m *DepthMap) diff(got *DepthMap) string {
	if m.Width != got.Width || m.Height != got.Height {
		return fmt.Sprintf("depths for %d×%d pixels instead of %d×%d", got.Width, got.Height, m.Width, m.Height)
	}
	tolerance := depthTolerance * cmp.Or(m.Max-m.Min, 1)
	values := got.Floats()
	for i, want := range m.Floats() {
		if max(want, values[i])-min(want, values[i]) > tolerance {
			return fmt.Sprintf("depth %g instead of %g at pixel %d,%d", values[i], want, i%m.Width, i/m.Width)
		}
	}
	return ""
}
