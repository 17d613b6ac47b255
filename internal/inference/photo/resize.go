package photo

import (
	"image"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/vision"
)

// The resampler computes the same bytes as Image.resize of Pillow 13: a horizontal pass and a vertical one, with
// weights in fixed point and the result of each pass rounded to 8 bits. Unlike Pillow, it computes only the pixels that
// survive the crop, and it takes the image in strips, so that a large photo is never in memory.

// precision is the number of fractional bits in a weight.
const precision = 22

// stripRows is the number of rows that the resampler takes at a time.
const stripRows = 16

// filter is a resampling kernel, which is 0 beyond ±support.
type filter struct {
	support float64
	weight  func(x float64) float64
}

func sinc(x float64) float64 {
	if x == 0 {
		return 1
	}
	return math.Sin(math.Pi*x) / (math.Pi * x)
}

// filters holds the kernels of vision.Filters, except "nearest" and "opencv".
var filters = map[string]filter{
	"bilinear": {1, func(x float64) float64 { return max(0, 1-math.Abs(x)) }},
	"box": {0.5, func(x float64) float64 {
		if x > -0.5 && x <= 0.5 {
			return 1
		}
		return 0
	}},
	"hamming": {1, func(x float64) float64 {
		if math.Abs(x) >= 1 {
			return 0
		}
		return sinc(x) * (float64(float32(0.54)) + float64(float32(0.46))*math.Cos(math.Pi*x))
	}},
	"bicubic": {2, func(x float64) float64 { // Keys's kernel with a = -0.5
		switch x = math.Abs(x); {
		case x < 1:
			return (1.5*x-2.5)*x*x + 1
		case x < 2:
			return -0.5 * (((x-5)*x+8)*x - 4)
		}
		return 0
	}},
	"lanczos": {3, func(x float64) float64 {
		if math.Abs(x) >= 3 {
			return 0
		}
		return sinc(x) * sinc(x/3)
	}},
}

// pass holds the weights for one direction. Output i is the weighted sum of the source pixels from first[i] to
// first[i]+taps-1. The values in first never decrease.
type pass struct {
	first   []int32
	taps    int
	stride  int     // taps, rounded up to a multiple of 4
	weights []int32 // stride for each output
}

// line describes one direction of a resize.
type line struct {
	size     int     // source pixels
	extent   float64 // source pixels that the resized image covers; more than size if the decoder dropped a fraction
	resized  int
	from, to int  // range of resized pixels to compute
	reversed bool // the source is stored mirrored; the outputs are then mirrored too
}

func (l *line) keepsSize() bool { return float64(l.resized) == l.extent }

// storedFrom returns the first stored pixel to keep, for a line that keeps its size.
func (l *line) storedFrom() int {
	if l.reversed {
		return l.size - l.to
	}
	return l.from
}

// window returns the first source pixel of resized pixel i, and the weights from there on. The parameter nearest is
// the source position of i for that filter.
func (l *line) window(name string, i int, nearest float64) (first int, weights []float64) {
	f, smooth := filters[name]
	if !smooth || l.keepsSize() {
		return min(int(nearest), l.size-1), []float64{1}
	}
	scale := l.extent / float64(l.resized)
	widen := max(1, scale) // antialiasing
	center := (float64(i) + 0.5) * scale
	first = min(max(0, int(center-f.support*widen+0.5)), l.size-1)
	end := min(l.size, int(center+f.support*widen+0.5))
	sum := 0.0
	weights = make([]float64, 0, max(0, end-first))
	for x := first; x < end; x++ {
		w := f.weight((float64(x) - center + 0.5) * (1 / widen))
		weights = append(weights, w)
		sum += w
	}
	if sum == 0 {
		return first, []float64{1}
	}
	for k := range weights {
		weights[k] /= sum
	}
	return first, weights
}

// torchPrecision returns the fractional bits that PyTorch keeps of each weight: as many as let the largest weight fit
// in an int16. It also looks at pixels that the crop removes.
func (l *line) torchPrecision(filter string) int {
	largest := 0.0
	for i := range min(l.resized, 2*vision.MaxSide) { // further pixels only repeat the weights
		_, weights := l.window(filter, i, 0)
		largest = max(largest, slices.Max(weights))
	}
	bits := 0
	for bits < precision && math.Round(math.Ldexp(largest, bits+1)) <= math.MaxInt16 {
		bits++
	}
	return bits
}

func (l *line) pass(settings *vision.Preprocess) pass {
	filter := settings.Filter
	bits := precision
	if settings.Rounding == "transformers" {
		bits = l.torchPrecision(filter)
	}
	n := l.to - l.from
	firsts := make([]int, n)
	windows := make([][]float64, n)
	// Pillow finds the nearest pixels by repeated addition, and its rounding errors decide ties.
	step := l.extent / float64(l.resized)
	nearest := step / 2
	for range l.from {
		nearest += step
	}
	p := pass{first: make([]int32, n)}
	for i := range n {
		if settings.Rounding == "transformers" { // PyTorch multiplies in single precision
			nearest = float64(float32((float64(l.from+i) + 0.5) * float64(float32(step))))
		}
		firsts[i], windows[i] = l.window(filter, l.from+i, nearest)
		if l.reversed {
			firsts[i] = l.size - firsts[i] - len(windows[i])
			slices.Reverse(windows[i])
		}
		p.taps = max(p.taps, len(windows[i]))
		nearest += step
	}
	if l.reversed {
		slices.Reverse(firsts)
		slices.Reverse(windows)
	}

	p.stride = (p.taps + 3) &^ 3
	p.weights = make([]int32, n*p.stride)
	for i, window := range windows {
		first := min(firsts[i], l.size-p.taps)
		p.first[i] = int32(first)
		for k, w := range window {
			p.weights[i*p.stride+firsts[i]-first+k] = int32(math.Round(w*float64(int(1)<<bits))) << (precision - bits)
		}
	}
	return p
}

func toByte(sum int32) byte { return byte(max(0, min((sum+1<<(precision-1))>>precision, 255))) }

// horizontal resamples rows of RGB pixels from src to dst. Both hold exactly that many rows.
func (p *pass) horizontal(dst, src []byte, rows int) {
	n := len(p.first)
	done := p.horizontalSIMD(dst, src, rows)
	for y := range rows {
		in := src[y*len(src)/rows:]
		out := dst[y*3*n:]
		for i := done; i < n; i++ {
			pixels := in[3*p.first[i]:]
			var r, g, b int32
			for k, w := range p.weights[i*p.stride:][:p.taps] {
				pixel := pixels[3*k : 3*k+3 : 3*k+3]
				r += w * int32(pixel[0])
				g += w * int32(pixel[1])
				b += w * int32(pixel[2])
			}
			out[3*i], out[3*i+1], out[3*i+2] = toByte(r), toByte(g), toByte(b)
		}
	}
}

// vertical computes output row i. The ring holds rows of len(dst) bytes, with source row y at y modulo their number.
func (p *pass) vertical(dst, ring []byte, i int) {
	weights := p.weights[i*p.stride:][:p.taps]
	start := int(p.first[i]) * len(dst) % len(ring)
	done := verticalSIMD(dst, ring, start, weights)
	for x := done; x < len(dst); x++ {
		sum := int32(0)
		at := start + x
		for _, w := range weights {
			sum += w * int32(ring[at])
			if at += len(dst); at >= len(ring) {
				at -= len(ring)
			}
		}
		dst[x] = toByte(sum)
	}
}

// resampler resizes, crops and turns an image that arrives in strips.
type resampler struct {
	x, y          pass            // in the directions of the stored image
	columns, rows []neighbors     // replace x and y for the filter "opencv"
	crop          image.Rectangle // of the stored image; replaces x and y if the size stays
	turn          orientation
	at            vision.Placement
	visible       image.Rectangle // the part of the tensor that the image covers

	ring      []byte // the last source rows, after the horizontal pass if that comes first
	rowBytes  int    // of a row in the ring
	row       []byte // if the vertical pass comes first: one row after it
	pixels    []byte // the result
	out       []byte // the visible part, oriented as stored; it lies in pixels if that is upright
	outSize   image.Point
	outStride int // bytes from one row of out to the next
	got, done int // source rows received, and output rows computed
}

// newResampler returns a resampler for an image whose header is h.
func newResampler(p *vision.Preprocess, h header, w *workspace) *resampler {
	r := &resampler{turn: h.turn, at: p.Place(h.upright())}
	r.visible = r.at.Resized.Intersect(image.Rectangle{Max: r.at.Tensor})
	part := r.visible.Sub(r.at.Resized.Min)
	x := line{resized: r.at.Resized.Dx(), from: part.Min.X, to: part.Max.X}
	y := line{resized: r.at.Resized.Dy(), from: part.Min.Y, to: part.Max.Y}
	if h.turn.transposed() {
		x, y = y, x
	}
	decoded := h.decoded()
	x.size, y.size = decoded.X, decoded.Y
	x.extent, y.extent = float64(h.size.X)/float64(h.shrink), float64(h.size.Y)/float64(h.shrink)
	x.reversed, y.reversed = h.turn.mirrored()

	r.pixels = w.pixels(3 * r.at.Tensor.X * r.at.Tensor.Y)
	r.fillBorder(byte(p.Fill))
	r.outSize = image.Pt(x.to-x.from, y.to-y.from)
	r.out, r.outStride = r.visiblePixels()
	if r.turn != upright {
		r.outStride = 3 * r.outSize.X
		r.out = w.unturned.take(r.outStride * r.outSize.Y)
	}

	switch {
	case x.keepsSize() && y.keepsSize():
		r.crop = image.Rectangle{Max: r.outSize}.Add(image.Pt(x.storedFrom(), y.storedFrom()))
	case p.Filter == "opencv":
		r.columns, r.rows = x.neighbors(!h.turn.transposed()), y.neighbors(h.turn.transposed())
		r.ring = w.ring.take(3 * decoded.X)
	default:
		r.x, r.y = x.pass(p), y.pass(p)
		r.orderPasses(p, h, w)
	}
	return r
}

// orderPasses decides which pass comes first, and makes the ring for it.
func (r *resampler) orderPasses(p *vision.Preprocess, h header, w *workspace) {
	r.rowBytes = 3 * r.outSize.X
	// The order of the passes shows in the result. Pillow starts with the vertical one if that removes far more pixels.
	removed := h.upright().Sub(r.at.Resized.Size())
	verticalFirst := p.Rounding == "pillow" && removed.Y > max(0, 2*removed.X)
	if verticalFirst != h.turn.transposed() {
		r.rowBytes = 3 * h.decoded().X
		r.row = make([]byte, r.rowBytes)
	}
	strips := (r.y.taps+stripRows-1)/stripRows + 1
	r.ring = w.ring.take(strips * stripRows * r.rowBytes)
}

// visiblePixels returns the result from its first visible pixel on, and the bytes from one row to the next.
func (r *resampler) visiblePixels() (pixels []byte, stride int) {
	stride = 3 * r.at.Tensor.X
	return r.pixels[r.visible.Min.Y*stride+3*r.visible.Min.X:], stride
}

// fillBorder sets all pixels of the result that the image does not cover.
func (r *resampler) fillBorder(gray byte) {
	border := slices.Repeat([]byte{gray}, 3*r.at.Tensor.X)
	for y := range r.at.Tensor.Y {
		row := r.pixels[y*len(border):][:len(border)]
		if y < r.visible.Min.Y || y >= r.visible.Max.Y {
			copy(row, border)
			continue
		}
		copy(row[:3*r.visible.Min.X], border)
		copy(row[3*r.visible.Max.X:], border)
	}
}

// nextRow returns the first output row that is not done.
func (r *resampler) nextRow() []byte { return r.out[r.done*r.outStride:][:3*r.outSize.X] }

// write takes the next rows of RGB pixels. Every call but the last must have stripRows rows.
func (r *resampler) write(strip []byte, rows int) {
	switch {
	case !r.crop.Empty():
		r.cropStrip(strip, rows)
	case r.rows != nil:
		r.interpolateStrip(strip, rows)
	default:
		r.filterStrip(strip, rows)
	}
}

func (r *resampler) cropStrip(strip []byte, rows int) {
	for row := range slices.Chunk(strip, len(strip)/rows) {
		if r.got >= r.crop.Min.Y && r.got < r.crop.Max.Y {
			copy(r.nextRow(), row[3*r.crop.Min.X:])
			r.done++
		}
		r.got++
	}
}

func (r *resampler) filterStrip(strip []byte, rows int) {
	slot := r.ring[r.got*r.rowBytes%len(r.ring):][:rows*r.rowBytes]
	r.got += rows
	switch {
	case r.done == len(r.y.first) || r.got <= int(r.y.first[r.done]): // cropped away
		return
	case r.row != nil:
		copy(slot, strip)
	default:
		r.x.horizontal(slot, strip, rows)
	}
	for ; r.done < len(r.y.first) && int(r.y.first[r.done])+r.y.taps <= r.got; r.done++ {
		if r.row == nil {
			r.y.vertical(r.nextRow(), r.ring, r.done)
		} else {
			r.y.vertical(r.row, r.ring, r.done)
			r.x.horizontal(r.nextRow(), r.row, 1)
		}
	}
}

// finish returns the RGB pixels of the tensor, upright and with any border.
func (r *resampler) finish() []byte {
	if r.turn != upright {
		pixels, stride := r.visiblePixels()
		r.turn.copy(pixels, stride, r.out, r.outSize, 0)
	}
	return r.pixels
}

// Resize applies the geometry of p to an image.
func Resize(im Image, p *vision.Preprocess) Image {
	r := newResampler(p, header{size: im.Size, shrink: 1, turn: upright}, new(workspace))
	for strip := range slices.Chunk(im.Pixels, stripRows*3*im.Size.X) {
		r.write(strip, len(strip)/(3*im.Size.X))
	}
	return Image{Pixels: r.finish(), Size: r.at.Tensor, Original: im.Size, Warning: im.Warning}
}
