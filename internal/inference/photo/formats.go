package photo

import (
	"bytes"
	"encoding/binary"
	"errors"
	"image"
	"image/color"
	"image/gif"
	"io"
	"net/http"
	"slices"

	"golang.org/x/image/bmp"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// format is an image file format. libvips has more loaders, but it is never asked to guess which one applies.
type format struct {
	name     string
	magics   []string                   // "?" matches any byte
	brands   []string                   // of a file in the ISO base media format
	loader   string                     // the libvips operation; empty if Go or libheif decodes the format
	metadata func(file []byte) metadata // nil if the decoder turns the image upright

	config func(io.Reader) (image.Config, error)
	decode func(file []byte) (image.Image, error)
}

// Formats names the supported formats.
const Formats = "JPEG, PNG, WebP, TIFF, AVIF, HEIC, GIF or BMP"

var formats = []format{
	{name: "JPEG", magics: []string{"\xff\xd8\xff"}, loader: "jpegload_buffer", metadata: jpegMetadata},
	{name: "PNG", magics: []string{"\x89PNG\r\n\x1a\n"}, loader: "pngload_buffer", metadata: pngMetadata},
	{name: "WebP", magics: []string{"RIFF????WEBP"}, loader: "webpload_buffer", metadata: webpMetadata},
	{
		name: "TIFF", magics: []string{"II*\x00", "MM\x00*", "II+\x00", "MM\x00+"}, loader: "tiffload_buffer",
		metadata: tiffMetadata,
	},
	{name: "AVIF", brands: []string{"avif", "avis"}, loader: "heifload_buffer"},
	{name: "HEIC", brands: []string{"heic", "heix", "heim", "heis", "hevc", "hevx"}},
	{name: "GIF", magics: []string{"GIF8?a"}, config: gif.DecodeConfig, decode: decodeGIF},
	{name: "BMP", magics: []string{"BM"}, config: bmp.DecodeConfig, decode: func(file []byte) (image.Image, error) {
		return bmp.Decode(bytes.NewReader(file))
	}},
}

func hasMagic(file []byte, magic string) bool {
	return len(file) >= len(magic) &&
		slices.EqualFunc(file[:len(magic)], []byte(magic), func(got, want byte) bool { return got == want || want == '?' })
}

// hasBrand reports whether a file in the ISO base media format declares one of the brands.
//
// Source: ISO/IEC 14496-12, section 4.3.
func hasBrand(file []byte, brands []string) bool {
	const maxBox = 256 // bytes
	if !hasMagic(file, "????ftyp????") {
		return false
	}
	end := min(int(binary.BigEndian.Uint32(file)), len(file), maxBox)
	for brand := range slices.Chunk(file[8:max(12, end)], 4) {
		if slices.Contains(brands, string(brand)) {
			return true
		}
	}
	return false
}

func hasAnyMagic(file []byte, magics []string) bool {
	return slices.ContainsFunc(magics, func(magic string) bool { return hasMagic(file, magic) })
}

// formatOf returns the format of a file, or an error with status 415.
func formatOf(file []byte) (*format, error) {
	i := slices.IndexFunc(formats, func(f format) bool { return hasAnyMagic(file, f.magics) || hasBrand(file, f.brands) })
	if i >= 0 && (formats[i].name != "TIFF" || !posesAsTIFF(file)) {
		return &formats[i], nil
	}
	return nil, oip.Errorf(http.StatusUnsupportedMediaType, "expected a %s file, got %s", Formats, describeOther(file))
}

// invalid converts a decoder's error to a client error.
func (f *format) invalid(err error) error {
	return oip.Errorf(http.StatusBadRequest, "cannot decode the %s image: %s", f.name, errtext.Clip(err.Error()))
}

// header describes an image before its pixels are read.
type header struct {
	size   image.Point // as stored
	shrink int         // the decoder divides the size by this, rounding down
	turn   orientation
	flaw   flaw // set once the pixels are read
}

func (h header) decoded() image.Point { return h.size.Div(h.shrink) }

func (h header) upright() image.Point {
	if h.turn.transposed() {
		return image.Pt(h.size.Y, h.size.X)
	}
	return h.size
}

// maxSide limits the width and height of an image. JPEG has the same limit.
const maxSide = 1<<16 - 1

// checkSize returns a client error unless an image of the given size is within the limits.
func checkSize(size image.Point, maxPixels int) error {
	if min(size.X, size.Y) < 1 || max(size.X, size.Y) > maxSide {
		return oip.Errorf(http.StatusBadRequest,
			"the image has %d×%d pixels, but each side must have 1 to %d", size.X, size.Y, maxSide)
	}
	if pixels := size.X * size.Y; pixels > maxPixels {
		return oip.Errorf(http.StatusRequestEntityTooLarge,
			"the image has %d×%d pixels (%.1f million), but the limit is %.1f million",
			size.X, size.Y, float64(pixels)/1e6, float64(maxPixels)/1e6)
	}
	return nil
}

// sink receives an image as strips of stripRows rows of RGB pixels.
type sink interface {
	write(strip []byte, rows int)
	finish() []byte
}

// fullSize is a sink that only turns the image upright.
type fullSize struct {
	header
	pixels []byte
	got    int
}

func (s *fullSize) write(strip []byte, rows int) {
	s.turn.copy(s.pixels, 3*s.upright().X, strip, s.size, s.got)
	s.got += rows
}

func (s *fullSize) finish() []byte { return s.pixels }

// A target describes what to make of a file, and holds the memory for it.
type target struct {
	*workspace
	settings  *vision.Preprocess // nil for the full size
	maxPixels int
}

func (t target) newSink(h header) sink {
	if t.settings == nil {
		return &fullSize{header: h, pixels: t.pixels(3 * h.size.X * h.size.Y)}
	}
	return newResampler(t.settings, h, t.workspace)
}

// decode runs in the decoder process. It returns the RGB pixels that Decoders.Decode describes.
func decode(file []byte, t target) ([]byte, header, error) {
	h := header{shrink: 1, turn: upright}
	f, err := formatOf(file)
	if err != nil {
		return nil, h, err
	}
	method := f.decodeHEIC
	if f.loader != "" {
		method = f.decodeWithVips
	} else if f.decode != nil {
		method = f.decodeInGo
	}
	out, err := method(file, &h, t)
	if err != nil {
		return nil, h, err
	}
	return out.finish(), h, nil
}

// errNoHEIC is why this decoder process cannot decode HEIC, or nil.
var errNoHEIC error

// HEICPackages names what a host needs for HEIC. No release has a decoder for it, because HEVC is patented.
const HEICPackages = "libheif1, and since Debian 13 and Ubuntu 24.04 also libheif-plugin-libde265"

func (f *format) decodeHEIC(file []byte, h *header, t target) (out sink, err error) {
	if errNoHEIC != nil {
		return nil, oip.Errorf(http.StatusUnsupportedMediaType,
			"the replica's host cannot decode HEIC: convert the file to JPEG, or have the operator install %s", HEICPackages)
	}
	var refusal error
	err = readHEIC(file, func(size image.Point) error {
		refusal = checkSize(size, t.maxPixels)
		return refusal
	}, func(size image.Point, stride int, pixels []byte) {
		h.size = size
		out = t.newSink(*h)
		var strip []byte
		for y := range size.Y {
			strip = append(strip, pixels[y*stride:][:3*size.X]...)
			if rows := y%stripRows + 1; rows == stripRows || y == size.Y-1 {
				out.write(strip, rows)
				strip = strip[:0]
			}
		}
	})
	if err != nil && refusal == nil {
		return nil, f.invalid(err)
	}
	return out, refusal
}

func (f *format) decodeWithVips(file []byte, h *header, t target) (sink, error) {
	v, err := openVips(f.loader, file, 1)
	if err != nil {
		return nil, f.invalid(err)
	}
	defer func() { v.close() }()
	h.size = v.size()
	if err := checkSize(h.size, t.maxPixels); err != nil {
		return nil, err
	}
	if f.metadata != nil {
		h.turn = f.metadata(file).orientation()
	}
	p := t.settings
	if f.name == "JPEG" && p != nil && p.Decode == "reduced" {
		h.shrink = shrinkFactor(h.upright(), p)
	}
	if h.shrink > 1 {
		smaller, err := openVips(f.loader, file, h.shrink)
		if err != nil {
			return nil, f.invalid(err)
		}
		v.close()
		v = smaller
	}

	if v.size() != h.decoded() { // missing rows would show the previous image
		return nil, f.invalid(errors.New("its size has changed while it was read"))
	}
	samples, err := samplesOf(v, f, file)
	if err != nil {
		return nil, f.invalid(err)
	}
	samples.clipped = samples.clipped && (p == nil || p.Gray16 != "scale")
	out := t.newSink(*h)
	rgb := t.rgb.take(3 * stripRows * h.decoded().X)
	strip := t.strip.take(samples.pixelBytes() * stripRows * h.decoded().X)
	if err := v.read(strip, func(strip []byte, rows int) { out.write(samples.toRGB(rgb, strip), rows) }); err != nil {
		return nil, f.invalid(err)
	}
	h.flaw = samples.flaw()
	return out, nil
}

// shrinkFactor returns the largest factor by which a JPEG decoder may shrink an image, so that it stays at least twice
// as large as p makes it.
func shrinkFactor(size image.Point, p *vision.Preprocess) int {
	resized := p.Place(size).Resized.Size()
	factor := 8
	for factor > 1 && (size.X/factor < 2*resized.X || size.Y/factor < 2*resized.Y) {
		factor /= 2
	}
	return factor
}

// samples describes the pixels that libvips returns.
type samples struct {
	bands   int
	wide    bool // 16 bits each
	gray    bool
	cmyk    bool
	clipped bool // Pillow reads the values as integers, which converting to RGB limits to 255 instead of scaling them
	limited bool // gray values are from 16 to 235
	dimmed  bool // the colors are premultiplied by alpha

	// What the pixels so far have shown.
	largest      uint16 // of wide samples, without alpha
	first        []byte // the first pixel, if it has an alpha channel
	colorsDiffer bool
	alphasDiffer bool
}

func (s *samples) pixelBytes() int {
	if s.wide {
		return 2 * s.bands
	}
	return s.bands
}

// colors returns the number of bands that are not alpha.
func (s *samples) colors() int {
	switch {
	case s.gray:
		return 1
	case s.cmyk:
		return 4
	}
	return 3
}

// flaw returns how the conversion has ruined the image, or 0.
func (s *samples) flaw() flaw {
	const dark = 1 << 12
	switch {
	case s.clipped && s.largest > 255:
		return flawClipped
	case s.wide && !s.clipped && s.largest > 0 && s.largest < dark:
		return flawDark
	case s.alphasDiffer && !s.colorsDiffer:
		return flawOnlyAlpha
	}
	return 0
}

// narrow converts wide samples to bytes, in place.
func (s *samples) narrow(src []byte) []byte {
	colors := s.colors()
	for i := range len(src) / 2 {
		value := binary.NativeEndian.Uint16(src[2*i:])
		if value > s.largest && i%s.bands < colors {
			s.largest = value
		}
		src[i] = byte(value >> 8)
		if s.clipped {
			src[i] = byte(min(value, 255))
		}
	}
	return src[:len(src)/2]
}

// compareWithFirst notes how pixels with an alpha channel differ, until their colors do.
func (s *samples) compareWithFirst(src []byte) {
	colors := s.colors()
	if s.first == nil {
		s.first = slices.Clone(src[:s.bands])
	}
	for ; len(src) > 0 && !s.colorsDiffer; src = src[s.bands:] {
		s.colorsDiffer = !bytes.Equal(src[:colors], s.first[:colors])
		s.alphasDiffer = s.alphasDiffer || src[colors] != s.first[colors]
	}
}

// isLimitedGray reports whether an AVIF file has only gray values in the limited range, which libvips does not expand.
//
// Source: AV1 Codec ISO Media File Format Binding, section 2.3.3, and ISO/IEC 14496-12, section 12.1.5.
func isLimitedGray(file []byte) bool {
	const monochromeBit, fullRangeBit = 0x10, 0x80
	boxes, _, _ := bytes.Cut(file, []byte("mdat"))
	_, color, _ := bytes.Cut(boxes, []byte("colrnclx"))
	configs := bytes.Split(boxes, []byte("av1C"))[1:] // an alpha channel has its own
	hasColor := slices.ContainsFunc(configs, func(c []byte) bool { return len(c) < 3 || c[2]&monochromeBit == 0 })
	return len(configs) > 0 && !hasColor && len(color) > 6 && color[6]&fullRangeBit == 0
}

func samplesOf(v *vipsImage, f *format, file []byte) (samples, error) {
	// Values of VipsBandFormat and VipsInterpretation.
	const uchar, ushort = 0, 2
	const multiband, gray8, cmyk, rgb, sRGB, rgb16, gray16 = 0, 1, 15, 17, 22, 25, 26

	s := samples{bands: v.field("bands"), wide: v.field("format") == ushort}
	space := v.field("interpretation")
	known := slices.Contains([]int{multiband, gray8, cmyk, rgb, sRGB, rgb16, gray16}, space)
	if !known || v.field("format") != uchar && !s.wide {
		return s, errors.New("expected gray, RGB or CMYK with up to 16 unsigned bits")
	}
	if f.name == "TIFF" && hasRawYCbCr(file) { // libvips would return it as RGB without converting it
		return s, errors.New("YCbCr is supported only with JPEG compression: save it as RGB")
	}
	s.gray = s.bands < 3
	s.cmyk = space == cmyk && s.bands >= 4
	const pngColorType = 25 // offset in the file; 0 is gray without an alpha channel
	s.clipped = s.wide && f.name != "AVIF" && (s.bands == 1 || (f.name == "PNG" && file[pngColorType] == 0))
	s.limited = f.name == "AVIF" && isLimitedGray(file)
	if f.name == "AVIF" && s.bands > s.colors() {
		boxes, _, _ := bytes.Cut(file, []byte("mdat"))
		_, references, _ := bytes.Cut(boxes, []byte("iref"))
		s.dimmed = bytes.Contains(references, []byte("\x00\x00\x00\x0eprem"))
	}
	return s, nil
}

// hasRawYCbCr reports whether a TIFF file holds YCbCr samples that no JPEG decoder converts.
func hasRawYCbCr(file []byte) bool {
	const compressionTag, photometricTag, jpegCompression, ycbcr = 259, 262, 7, 6
	compression, _ := tiffTag(file, compressionTag)
	photometric, _ := tiffTag(file, photometricTag)
	return photometric == ycbcr && compression != jpegCompression
}

// toRGB converts pixels as Pillow's convert("RGB") does: it drops the alpha channel, and ignores color profiles. The
// result is src itself, or the start of dst. It may overwrite src.
func (s *samples) toRGB(dst, src []byte) []byte {
	if s.wide {
		src = s.narrow(src)
	}
	if s.bands > s.colors() {
		s.compareWithFirst(src)
	}
	if s.limited {
		for i, v := range src {
			src[i] = byte(max(0, min(((int(v)-16)*255+109)/219, 255)))
		}
	}
	if s.dimmed {
		for pixel := range slices.Chunk(src, s.bands) {
			alpha := max(1, int(pixel[s.colors()]))
			for c, v := range pixel[:s.colors()] {
				pixel[c] = byte(min((int(v)*255+alpha/2)/alpha, 255))
			}
		}
	}
	if s.bands == 3 {
		return src
	}
	n := len(src) / s.bands
	for i := range n {
		from := src[i*s.bands:]
		to := dst[3*i : 3*i+3 : 3*i+3]
		switch {
		case s.gray:
			to[0], to[1], to[2] = from[0], from[0], from[0]
		case s.cmyk:
			white := 255 - int(from[3])
			for c := range to {
				to[c] = byte(white - (int(from[c])*white+127)/255)
			}
		default:
			*(*[3]byte)(to) = [3]byte(from)
		}
	}
	return dst[:3*n]
}

func (f *format) decodeInGo(file []byte, h *header, t target) (sink, error) {
	config, err := f.config(bytes.NewReader(file))
	if err != nil {
		return nil, f.invalid(err)
	}
	h.size = image.Pt(config.Width, config.Height)
	if err := checkSize(h.size, t.maxPixels); err != nil {
		return nil, err
	}
	im, err := f.decode(file)
	if err != nil {
		return nil, f.invalid(err)
	}
	out := t.newSink(*h)
	var strip []byte
	for y := range h.size.Y {
		for x := range h.size.X {
			c := color.NRGBAModel.Convert(im.At(x, y)).(color.NRGBA)
			strip = append(strip, c.R, c.G, c.B)
		}
		if rows := y%stripRows + 1; rows == stripRows || y == h.size.Y-1 {
			out.write(strip, rows)
			strip = strip[:0]
		}
	}
	return out, nil
}

// decodeGIF returns the first frame on its canvas. Decoders replace the transparent color by black, but Pillow keeps
// it. So this function first marks the frame as opaque, which modifies file.
//
// Source: the GIF89a specification, sections 18 and 23.
func decodeGIF(file []byte) (image.Image, error) {
	const screenBytes, extension, graphicControl = 13, 0x21, 0xf9
	at := screenBytes
	if flags := file[10]; flags&0x80 != 0 { // a global color table follows
		at += 3 << (flags&7 + 1)
	}
	background := byte(0)
	for at+6 < len(file) && file[at] == extension {
		if file[at+1] == graphicControl && file[at+3]&1 != 0 {
			file[at+3] &^= 1
			background = file[at+6]
		}
		for at += 2; at < len(file) && file[at] != 0; {
			at += 1 + int(file[at])
		}
		at++
	}
	first, err := gif.Decode(bytes.NewReader(file))
	frame, ok := first.(*image.Paletted)
	if err != nil || !ok {
		return nil, err
	}
	screen := image.Rect(0, 0, int(binary.LittleEndian.Uint16(file[6:])), int(binary.LittleEndian.Uint16(file[8:])))
	palette := append(frame.Palette, slices.Repeat(color.Palette{color.Black}, 256-len(frame.Palette))...)
	canvas := &image.Paletted{
		Pix: bytes.Repeat([]byte{background}, screen.Dx()*screen.Dy()), Stride: screen.Dx(), Rect: screen, Palette: palette,
	}
	for y := range frame.Rect.Dy() {
		row := frame.Pix[y*frame.Stride:][:frame.Rect.Dx()]
		copy(canvas.Pix[canvas.PixOffset(frame.Rect.Min.X, frame.Rect.Min.Y+y):], row)
	}
	return canvas, nil
}
