// Package photo converts image files to a model's input, with the same pixels as Pillow gives for
//
//	ImageOps.exif_transpose(Image.open(file)).convert("RGB").resize(size, filter)
//
// Files are decoded by libvips, which is C code that faces untrusted input. It therefore runs only in decoder
// processes: children of the worker that get neither its memory, its environment nor its sockets, and can open no file
// or connection. Each decodes one file at a time. If it crashes or runs out of memory, only that request fails.
package photo

import (
	"encoding/binary"
	"image"
	"math"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// MaxPixels is the size limit of an image. Pillow warns about larger ones.
const MaxPixels = 89_478_485

// Image is an upright image.
type Image struct {
	Pixels   []byte      // RGB, in rows without padding
	Size     image.Point // of Pixels
	Original image.Point // before resizing
	Warning  string      // why the pixels may not show what the file does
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
	size := images[0].Size
	each := TensorBytes(p, size)
	t := oip.Tensor{
		Name: p.Input, Datatype: p.Datatype, Shape: p.Shape(int64(len(images)), size), Data: make([]byte, each*len(images)),
	}
	width := p.Datatype.Size()
	pixelStep, channelStep := width, width*size.X*size.Y
	if p.Layout == "NHWC" {
		pixelStep, channelStep = width*p.Channels, width
	}
	for c := range p.Channels {
		var encoded [256]uint32
		for v := range encoded {
			encoded[v] = encode(p.Datatype, (float64(v)*p.Scale-p.Mean[c])/p.Std[c])
		}
		source := c
		if p.Order == "BGR" {
			source = 2 - c
		}
		for i, im := range images {
			out := t.Data[i*each+c*channelStep:]
			if p.Channels == 3 && pixelStep == 4 { // the usual case
				encodePlane(out[:4*size.X*size.Y], im.Pixels[source:], &encoded)
				continue
			}
			for from, to := 0, 0; from < len(im.Pixels); from, to = from+3, to+pixelStep {
				v := im.Pixels[from+source]
				if p.Channels == 1 {
					v = luma(im.Pixels[from:])
				}
				switch width {
				case 4:
					binary.LittleEndian.PutUint32(out[to:], encoded[v])
				case 2:
					binary.LittleEndian.PutUint16(out[to:], uint16(encoded[v]))
				default:
					out[to] = byte(encoded[v])
				}
			}
		}
	}
	return t
}

// encodePlane looks up every third byte of pixels, and writes the results as words.
func encodePlane(out, pixels []byte, encoded *[256]uint32) {
	for i := range len(out) / 4 {
		binary.LittleEndian.PutUint32(out[4*i:4*i+4], encoded[pixels[3*i]])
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
