package tfevents

import "math/bits"

// A Point is one value of a scalar.
type Point struct {
	Step  int64
	Time  int64 // Unix milliseconds
	Value float32
}

// Append adds a point to a curve. As in TensorBoard, it replaces all points at the same or a higher step.
func Append(curve []Point, p Point) []Point {
	for len(curve) > 0 && curve[len(curve)-1].Step >= p.Step {
		curve = curve[:len(curve)-1]
	}
	return append(curve, p)
}

// Sample returns a copy of a curve with at most limit points, which include the first and the last. It divides the
// steps into ranges whose length is a power of two, and keeps the first point of each. A curve that is sampled again
// and again while it grows thus stays even.
func Sample(curve []Point, limit int) []Point {
	// A point starts a range of length 1<<n if its level exceeds n.
	level := func(i int) int { return bits.Len64(uint64(curve[i].Step ^ curve[i-1].Step)) }
	var atLevel [65]int
	last := len(curve) - 1
	for i := 1; i < last; i++ {
		atLevel[level(i)]++
	}
	kept, lowest := len(curve), 0
	for ; kept > max(limit, 2); lowest++ {
		kept -= atLevel[lowest]
	}

	sample := make([]Point, 0, kept)
	for i, p := range curve {
		if i == 0 || i == last || level(i) >= lowest {
			sample = append(sample, p)
		}
	}
	return sample
}
