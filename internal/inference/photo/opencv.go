package photo

import (
	"math"
	"slices"
)

// The filter "opencv" computes the same bytes as cv2.resize with INTER_LINEAR, which Ultralytics uses. Each output is
// made of 2×2 source pixels, with weights of 11 bits.

// neighbors holds the two source pixels of an output in one direction, and their weights.
// C code relies on its layout.
type neighbors struct {
	at     [2]int32
	weight [2]int16
}

// last returns the source pixel that is stored later.
func (n neighbors) last() int { return int(max(n.at[0], n.at[1])) }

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
			all[i].weight[k] = int16(math.RoundToEven(float64(share) * (1 << 11)))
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

// interpolateStrip computes the output rows that a strip completes. The ring holds only the row before the strip.
func (r *resampler) interpolateStrip(strip []byte, rows int) {
	rowBytes := len(r.ring)
	source := func(y int32) []byte {
		if int(y) < r.got {
			return r.ring
		}
		return strip[(int(y)-r.got)*rowBytes:][:rowBytes]
	}
	for ; r.done < len(r.rows) && r.rows[r.done].last() < r.got+rows; r.done++ {
		y := r.rows[r.done]
		r.interpolate(r.nextRow(), source(y.at[0]), source(y.at[1]), y)
	}
	copy(r.ring, strip[(rows-1)*rowBytes:])
	r.got += rows
}

// interpolate computes one output row from two source rows.
func (r *resampler) interpolate(out, top, bottom []byte, y neighbors) {
	transposed := r.turn.transposed()
	for i := r.interpolateSIMD(out, top, bottom, y); i < len(r.columns); i++ {
		x := r.columns[i]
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
			upper := (int32(a[k])*int32(across[0]) + int32(b[k])*int32(across[1])) >> 4
			lower := (int32(c[k])*int32(across[0]) + int32(d[k])*int32(across[1])) >> 4
			pixel[k] = byte(((upper*int32(down[0]))>>16 + (lower*int32(down[1]))>>16 + 2) >> 2)
		}
	}
}
