// Package draw shows the result of a vision task in its photo.
package draw

import (
	"bytes"
	"context"
	"fmt"
	"image"
	"image/color"
	"image/png"
	"math"
	"os"
	"slices"

	"golang.org/x/image/draw"
	"golang.org/x/image/font"
	"golang.org/x/image/font/basicfont"
	"golang.org/x/image/math/fixed"

	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/inference/photo"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// classColors are dark enough for white text.
var classColors = []color.RGBA{
	{0, 114, 178, 255}, {213, 94, 0, 255}, {0, 138, 100, 255}, {170, 68, 153, 255}, {153, 119, 0, 255}, {204, 34, 51, 255},
}

func colorOf(class int) color.RGBA { return classColors[uint(class)%uint(len(classColors))] }

// File writes a PNG file of the upright image with its result.
func File(ctx context.Context, to string, file []byte, r *task.Result) error {
	decoders := photo.NewDecoders(vision.DecoderLibrary(local.ORTLibrary(os.Getenv("RXVISION_ORT_LIBRARY"))), 1)
	defer decoders.Close()
	im, err := decoders.Decode(ctx, file, nil, photo.MaxPixels, nil)
	if err == nil && im.Warning != "" { // it may have 16 bits, which are better scaled than clipped
		scaled := vision.DefaultPreprocess()
		scaled.Width, scaled.Height = im.Size.X, im.Size.Y
		scaled.Gray16 = "scale"
		im, err = decoders.Decode(ctx, file, &scaled, photo.MaxPixels, nil)
	}
	if err != nil {
		return err
	}
	picture := image.NewRGBA(image.Rectangle{Max: im.Size})
	for i := range im.Size.X * im.Size.Y {
		copy(picture.Pix[4*i:], im.Pixels[3*i:3*i+3])
		picture.Pix[4*i+3] = 255
	}
	Result(picture, r)

	var encoded bytes.Buffer
	if err := (&png.Encoder{CompressionLevel: png.BestSpeed}).Encode(&encoded, picture); err != nil {
		return err
	}
	return os.WriteFile(to, encoded.Bytes(), 0o666)
}

// A canvas is a photo that is being drawn on.
type canvas struct {
	*image.RGBA
	zoom int // of lines and text
	next int // height of the next label without a box
}

// Result draws a result on its photo. Depths replace the photo, from dark for the lowest to bright for the highest.
func Result(picture *image.RGBA, r *task.Result) {
	c := &canvas{RGBA: picture, zoom: 1 + max(picture.Rect.Dx(), picture.Rect.Dy())/800}
	if r.Depth != nil {
		c.depths(r.Depth)
	}
	for _, s := range r.Segments {
		c.tint(s.Mask, colorOf(s.Index))
	}
	for _, object := range slices.Backward(r.Classes) {
		c.tint(object.Mask, colorOf(object.Index))
	}
	for _, object := range slices.Backward(r.Classes) {
		c.object(&object)
	}

	for _, s := range r.Segments {
		c.label(s.Label, colorOf(s.Index), nil)
	}
	for _, object := range r.Classes {
		c.label(fmt.Sprintf("%s %.0f %%", object.Label, 100*object.Probability), colorOf(object.Index), object.Box)
	}
}

func (c *canvas) depths(m *task.DepthMap) {
	values := m.Floats()
	if len(values) == 0 {
		return
	}
	shades := image.NewGray(image.Rect(0, 0, m.Width, m.Height))
	for i, v := range values {
		if m.Max > m.Min {
			shades.Pix[i] = byte(255 * (v - m.Min) / (m.Max - m.Min))
		}
	}
	draw.NearestNeighbor.Scale(c.RGBA, c.Rect, shades, shades.Rect, draw.Src, nil)
	c.label(fmt.Sprintf("%.4g (dark) to %.4g (bright)", m.Min, m.Max), colorOf(0), nil)
}

// tint mixes a color into the pixels of a mask, which may be nil.
func (c *canvas) tint(mask *task.Mask, ink color.RGBA) {
	height := c.Rect.Dy()
	if mask == nil || mask.Size != [2]int{height, c.Rect.Dx()} {
		return
	}
	for from, to := range mask.Runs() {
		for i := from; i < to; i++ {
			pixel := c.Pix[c.PixOffset(i/height, i%height):]
			for k, v := range []byte{ink.R, ink.G, ink.B} {
				pixel[k] = pixel[k]/2 + v/2
			}
		}
	}
}

func (c *canvas) object(o *task.Class) {
	const minProbability = 0.5 // of a keypoint that is shown
	ink := colorOf(o.Index)
	if o.Corners != nil {
		c.outline(slices.Concat(o.Corners...), ink)
	} else if b := o.Box; len(b) == 4 {
		c.outline([]float32{b[0], b[1], b[2], b[1], b[2], b[3], b[0], b[3]}, ink)
	}
	for _, polygon := range o.Polygons {
		var points []float32
		for _, v := range polygon {
			points = append(points, float32(v))
		}
		c.outline(points, ink)
	}
	for _, point := range o.Keypoints {
		if len(point) == 2 || (len(point) > 2 && point[2] >= minProbability) {
			c.dot(point[0], point[1], 4, color.White)
			c.dot(point[0], point[1], 3, ink)
		}
	}
}

// outline draws a closed line through the points x1, y1, x2, y2, …
func (c *canvas) outline(points []float32, ink color.Color) {
	n := len(points) / 2 * 2
	for i := 0; i < n; i += 2 {
		x, y := points[i], points[i+1]
		dx, dy := points[(i+2)%n]-x, points[(i+3)%n]-y
		steps := max(1, min(float32(math.Hypot(float64(dx), float64(dy))), 4*float32(c.Rect.Dx()+c.Rect.Dy())))
		for step := float32(0); step < steps; step++ {
			c.dot(x+dx*step/steps, y+dy*step/steps, 1, ink)
		}
	}
}

// dot draws a square around a point.
func (c *canvas) dot(x, y float32, radius int, ink color.Color) {
	center := image.Pt(int(math.Round(float64(x))), int(math.Round(float64(y))))
	square := image.Rectangle{center, center}.Inset(-radius * c.zoom)
	draw.Draw(c.RGBA, square, image.NewUniform(ink), image.Point{}, draw.Src)
}

// label draws white text above a box, or in a list at the upper left if there is none.
func (c *canvas) label(text string, background color.Color, box []float32) {
	const margin, maxWidth = 2, 1024 // pixels
	face := basicfont.Face7x13
	width := min(maxWidth, font.MeasureString(face, text).Ceil())
	label := image.NewRGBA(image.Rect(0, 0, width+2*margin, face.Height+margin))
	draw.Draw(label, label.Rect, image.NewUniform(background), image.Point{}, draw.Src)
	(&font.Drawer{Dst: label, Src: image.White, Face: face, Dot: fixed.P(margin, face.Ascent+margin/2)}).DrawString(text)

	size := label.Rect.Size().Mul(c.zoom)
	at := image.Pt(0, c.next)
	if len(box) == 4 {
		at = image.Pt(max(0, min(int(box[0]), c.Rect.Dx()-size.X)), max(0, int(box[1])-size.Y))
	} else {
		c.next += size.Y
	}
	draw.NearestNeighbor.Scale(c.RGBA, image.Rectangle{at, at.Add(size)}, label, label.Rect, draw.Src, nil)
}
