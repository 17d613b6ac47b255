package task

import (
	"iter"
	"slices"
)

// Mask is a set of pixels in COCO's compressed run-length encoding (RLE), as pycocotools reads it.
type Mask struct {
	Size   [2]int `json:"size"` // height and width
	Counts string `json:"counts"`
}

// A run is a range of pixels. They are numbered down the columns, so that pixel (x, y) is x·height + y.
type run struct{ from, to int }

// runs lists the pixels of a mask in ascending order.
type runs []run

// add appends a range that starts at or after the end of the last.
func (r *runs) add(from, to int) {
	if n := len(*r); n > 0 && (*r)[n-1].to == from {
		(*r)[n-1].to = to
	} else if from < to {
		*r = append(*r, run{from, to})
	}
}

func (r runs) area() (pixels int) {
	for _, one := range r {
		pixels += one.to - one.from
	}
	return pixels
}

// The text of a mask lists the lengths of alternating ranges, starting with one outside the mask. From the fourth on,
// each is stored as the difference from the one before the last. A number is written in groups of five bits, lowest
// first, in two's complement.
const (
	digitBase = '0'
	digitBits = 5
	signBit   = 1 << (digitBits - 1)
	moreBit   = 1 << digitBits
)

// encode returns the mask of a photo with the given size.
func (r runs) encode(width, height int) *Mask {
	var text []byte
	var earlier [2]int
	count, at := 0, 0
	write := func(end int) {
		length := end - at
		v := length
		if count > 2 {
			v -= earlier[count%2]
		}
		earlier[count%2] = length
		count++
		at = end
		for ; v < -signBit || v >= signBit; v >>= digitBits {
			text = append(text, byte(digitBase+moreBit+v&(moreBit-1)))
		}
		text = append(text, byte(digitBase+v&(moreBit-1)))
	}

	for _, one := range r {
		write(one.from)
		write(one.to)
	}
	if at < width*height {
		write(width * height)
	}
	return &Mask{Size: [2]int{height, width}, Counts: string(text)}
}

// Runs yields the start and the end of each range of pixels in the mask. Pixel (x, y) has the number x·height + y. It
// stops at a range that is outside the photo.
func (m *Mask) Runs() iter.Seq2[int, int] {
	return func(yield func(from, to int) bool) {
		var earlier [2]int
		count, at, v, shift := 0, 0, 0, 0
		for _, c := range []byte(m.Counts) {
			digit := int(c - digitBase)
			v |= digit & (moreBit - 1) << shift
			shift += digitBits
			if digit&moreBit != 0 {
				continue
			}
			if digit&signBit != 0 {
				v |= -1 << shift
			}
			if count > 2 {
				v += earlier[count%2]
			}
			if v < 0 || v > m.Size[0]*m.Size[1]-at || (count%2 == 1 && !yield(at, at+v)) {
				return
			}
			earlier[count%2] = v
			at += v
			count++
			v, shift = 0, 0
		}
	}
}

// outlines returns the outer border of each part of a mask, as x1, y1, x2, y2, … along the edges of its pixels. Pixels
// that touch at a corner belong to one part. Holes are left out, because COCO's polygons have none.
func (r runs) outlines(height int) (polygons [][]int32) {
	// Split the ranges by column. Each piece has one upper edge, and each border has at least one such edge.
	columns := map[int][]run{}
	var tops [][2]int
	for _, one := range r {
		for x := one.from / height; x*height < one.to; x++ {
			piece := run{max(0, one.from-x*height), min(height, one.to-x*height)}
			columns[x] = append(columns[x], piece)
			tops = append(tops, [2]int{x, piece.from})
		}
	}
	inside := func(x, y int) bool {
		column := columns[x]
		i, _ := slices.BinarySearchFunc(column, y+1, func(piece run, end int) int { return piece.to - end })
		return i < len(column) && column[i].from <= y
	}

	visited := map[[2]int]bool{}
	for _, top := range tops {
		if visited[top] {
			continue
		}
		if polygon, area := trace(top, inside, visited); area > 0 {
			polygons = append(polygons, polygon)
		}
	}
	return polygons
}

// trace walks along a border with the mask on its right, starting on the upper edge of a pixel. It returns the corners
// and the enclosed area, which is negative for a hole. It marks the pixels whose upper edge it passes.
func trace(start [2]int, inside func(x, y int) bool, visited map[[2]int]bool) (polygon []int32, area int) {
	x, y := start[0], start[1]
	dx, dy := 1, 0
	// touches reports whether the mask has the pixel that lies diagonally from the current corner.
	touches := func(sx, sy int) bool { return inside(x+(sx-1)/2, y+(sy-1)/2) }
	for {
		if dx == 1 {
			if visited[[2]int{x, y}] {
				return polygon, area
			}
			visited[[2]int{x, y}] = true
		}
		x += dx
		y += dy
		area += x * dy

		switch {
		case touches(dx+dy, dy-dx): // ahead on the left
			dx, dy = dy, -dx
		case !touches(dx-dy, dy+dx): // ahead on the right
			dx, dy = -dy, dx
		default:
			continue
		}
		polygon = append(polygon, int32(x), int32(y))
	}
}
