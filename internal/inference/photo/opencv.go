package photo

import (
	"math"
	"slices"
)

// The filter "opencv" computes the same bytes as cv2.resize with INTER_LINEAR, which Ultralytics uses. Each output is
// made of 2×2 source pixels, with weights of 11 bits.

// neighbors holds the two source pixels of an output in one direction, and their weights.
type neighbors struct{ at, weight [2]int32 }

// neighbors returns the sources of each output, in stored order. At an edge, OpenCV gives one pixel the entire weight
// in the horizontal direction, but uses it twice in the vertical one.
func (l *line) neighbors(horizontal bool) []neighbors {
	all := make([]neighbors, l.to-l.from)
	last := int32(l.size - 1)
	scale := 1 / (float64(l.resized) / l.extent)
	for i := range all {
		position := float32((float64(l.from+i)+0.5)*scale - 0.5)
		first := int32(math.Floor(float64(position)))
		fraction := position - float32(first)
		if horizontal && (first < 0 || first >= last) {
			fraction = 0
		}
		for k, share := range [2]float32{1 - fraction, fraction} {
			all[i].weight[k] = int32(math.RoundToEven(float64(share) * (1 << 11)))
			if all[i].at[k] = max(0, min(first+int32(k), last)); l.reversed {
				all[i].at[k] = last - all[i].at[k]
			}
		}
	}
	if l.reversed {
		slices.Reverse(all)
	}
	return all
}

// windows returns a pass without weights, which only tells the resampler which source pixels each output needs.
func windows(all []neighbors, size int) pass {
	p := pass{taps: min(2, size)}
	for _, n := range all {
		p.first = append(p.first, min(n.at[0], n.at[1], int32(size-p.taps)))
	}
	return p
}

// interpolate computes one output row from the rows in the ring.
func (r *resampler) interpolate(out []byte, y neighbors) {
	row := func(k int) []byte { return r.ring[int(y.at[k])*r.rowBytes%len(r.ring):][:r.rowBytes] }
	top, bottom := row(0), row(1)
	transposed := r.turn.transposed()
	for i, x := range r.columns {
		left, right := 3*x.at[0], 3*x.at[1]
		a, b := (*[3]byte)(top[left:]), (*[3]byte)(top[right:])
		c, d := (*[3]byte)(bottom[left:]), (*[3]byte)(bottom[right:])
		across, down := x.weight, y.weight
		if transposed {
			b, c = c, b
			across, down = down, across
		}
		pixel := (*[3]byte)(out[3*i:])
		for k := range pixel {
			upper := (int32(a[k])*across[0] + int32(b[k])*across[1]) >> 4
			lower := (int32(c[k])*across[0] + int32(d[k])*across[1]) >> 4
			pixel[k] = byte(((upper*down[0])>>16 + (lower*down[1])>>16 + 2) >> 2)
		}
	}
}
