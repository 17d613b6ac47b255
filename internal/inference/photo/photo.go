// Package photo converts image files to a model's input, with the same pixels as Pillow gives for
//
//	ImageOps.exif_transpose(Image.open(file)).convert("RGB").resize(size, filter)
//
// Files are decoded by libvips, which is C code that faces untrusted input. It therefore runs only in decoder
// processes: children of the worker that get neither its memory, its environment nor its sockets, and can open no file
// or connection. Each decodes one file at a time. If it crashes or runs out of memory, only that request fails.
package photo

import (
	"image"
	"math"
	"time"
	"unsafe"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// MaxPixels is the size limit of an image. Pillow warns about larger ones.
const MaxPixels = 89_478_485

// Image is an upright image.
type Image struct {
	Pixels   []byte        // RGB, in rows without padding
	Size     image.Point   // of Pixels
	Original image.Point   // before resizing
	Warning  string        // why the pixels may not show what the file does
	Waited   time.Duration // for a free decoder
}

// A flaw is a way in which the conversion to RGB of 8 bits ruins an image.
type flaw int

const (
	flawClipped flaw = iota + 1
	flawDark
	flawOnlyAlpha
)

var warnings = map[flaw]string{
	flawClipped: "the image has gray values of 16 bits, and those above 255 became white, as in Pillow: " +
		"convert it to 8 bits as for training, or give the model --gray16 scale",
	flawDark: "the image has values of 16 bits but uses at most 12, so it became almost black, as in Pillow and OpenCV: " +
		"convert it to 8 bits as for training",
	flawOnlyAlpha: "the image has one color, and its transparency was dropped, as in Pillow and OpenCV: " +
		"put it on a background",
}

// TensorBytes returns the size of the tensor for one image of the given size.
func TensorBytes(p *vision.Preprocess, size image.Point) int {
	return size.X * size.Y * p.Channels * p.Datatype.Size()
}

// Tensor normalizes one or more resized images of the same size, and returns them as a batch.
func Tensor(p *vision.Preprocess, images ...Image) oip.Tensor {
	return TensorIn(make([]byte, len(images)*TensorBytes(p, images[0].Size)), p, images...)
}

// TensorIn is like Tensor, but overwrites the start of data, which must be large enough and aligned for the elements.
func TensorIn(data []byte, p *vision.Preprocess, images ...Image) oip.Tensor {
	e := encoder{Preprocess: p}
	for c := range p.Channels {
		for v := range e.tables[c] {
			e.tables[c][v] = encode(p.Datatype, (float64(v)*p.Scale-p.Mean[c])/p.Std[c])
		}
	}

	size := images[0].Size
	each := TensorBytes(p, size)
	for i, im := range images {
		e.write(data[i*each:][:each], im.Pixels[:3*size.X*size.Y])
	}
	return oip.Tensor{
		Name: p.Input, Datatype: p.Datatype, Shape: p.Shape(int64(len(images)), size), Data: data[:each*len(images)],
	}
}

// An encoder converts pixels to the elements of a tensor.
type encoder struct {
	*vision.Preprocess
	tables [3][256]uint32 // the bits of an element, by the tensor's channel and the pixel's value
}

// source returns the position in an RGB pixel of the tensor's channel c. It is its own inverse.
func (e *encoder) source(c int) int {
	if e.Order == "BGR" {
		return 2 - c
	}
	return c
}

// write converts one image.
func (e *encoder) write(out, pixels []byte) {
	switch e.Datatype.Size() {
	case 4:
		lookUp[uint32](e, out, pixels, e.writeSIMD(out, pixels))
	case 2:
		lookUp[uint16](e, out, pixels, 0)
	default:
		lookUp[uint8](e, out, pixels, 0)
	}
}

// lookUp converts an image from the given pixel on. All supported processors are little-endian, as tensors are.
func lookUp[T uint8 | uint16 | uint32](e *encoder, data, pixels []byte, from int) {
	n := len(pixels) / 3
	out := unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(data))), n*e.Channels)
	r, b := e.source(0), e.source(2)
	red, green, blue := &e.tables[r], &e.tables[1], &e.tables[b]
	switch {
	case e.Channels == 1:
		for i := from; i < n; i++ {
			out[i] = T(e.tables[0][luma(pixels[3*i:])])
		}
	case e.Layout == "NHWC":
		for i := 3 * from; i+2 < len(pixels); i += 3 {
			out[i+r] = T(red[pixels[i]])
			out[i+1] = T(green[pixels[i+1]])
			out[i+b] = T(blue[pixels[i+2]])
		}
	default:
		reds, greens, blues := out[r*n:][:n], out[n:][:n], out[b*n:][:n]
		for i := from; i < n; i++ {
			pixel := pixels[3*i : 3*i+3 : 3*i+3]
			reds[i] = T(red[pixel[0]])
			greens[i] = T(green[pixel[1]])
			blues[i] = T(blue[pixel[2]])
		}
	}
}

// encode returns the bits of v as a tensor element.
func encode(d oip.Datatype, v float64) uint32 {
	switch d {
	case oip.UINT8:
		return uint32(max(0, min(255, math.Round(v))))
	case oip.FP16:
		return uint32(oip.Half(v))
	}
	return math.Float32bits(float32(v))
}

// luma returns the ITU-R BT.601 brightness of a pixel. The fixed-point weights sum to 65536, so gray values are
// unchanged.
func luma(rgb []byte) byte {
	return byte((19595*uint32(rgb[0]) + 38470*uint32(rgb[1]) + 7471*uint32(rgb[2]) + 1<<15) >> 16)
}
