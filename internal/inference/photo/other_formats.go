package photo

import (
	"bytes"
	"fmt"
	"strings"
)

// dicomMagic follows a preamble of 128 bytes, which may be a TIFF header.
var dicomMagic = strings.Repeat("?", 128) + "DICM"

const (
	rawAdvice   = "a camera's raw file: develop it to a JPEG, for example with darktable-cli"
	magickUsage = ": convert it with `magick FILE out.png`"
)

// otherFormats lists formats that are not supported, each with the way to convert it. The first match counts.
var otherFormats = []struct {
	advice string
	magics []string
}{
	{
		"DICOM: convert it to PNG with the window that the model was trained with, for example with pydicom or dcm2pnm",
		[]string{dicomMagic},
	},
	{rawAdvice, []string{"????ftypcrx ", "FUJIFILMCCD-RAW", "IIRO", "IIRS", "MMOR", "IIU\x00", "II*\x00", "MM\x00*"}},
	{"HEIF with another codec than HEVC or AV1: convert it with `heif-convert FILE out.jpg`", []string{"????ftypmif1"}},
	{
		"a video: extract frames with `ffmpeg -i FILE frame%04d.jpg`",
		[]string{"????ftyp", "????moov", "\x1a\x45\xdf\xa3", "RIFF????AVI ", "FLV\x01", "\x00\x00\x01\xba"},
	},
	{"JPEG XL: convert it with `djxl FILE out.png`", []string{"\xff\x0a", "\x00\x00\x00\x0cJXL "}},
	{"JPEG 2000" + magickUsage, []string{"\xff\x4f\xff\x51", "\x00\x00\x00\x0cjP  "}},
	{"PDF: render its pages with `pdftoppm -png FILE page`", []string{"%PDF"}},
	{"SVG or other XML: render it with `rsvg-convert -o out.png FILE`", []string{"<svg", "<?xml"}},
	{"Netpbm" + magickUsage, []string{"P1\n", "P2\n", "P3\n", "P4\n", "P5\n", "P6\n", "P5 ", "P6 ", "P7\n"}},
	{"a Photoshop document" + magickUsage, []string{"8BPS"}},
	{"OpenEXR" + magickUsage, []string{"\x76\x2f\x31\x01"}},
	{"Radiance HDR" + magickUsage, []string{"#?RADIANCE"}},
	{"a NumPy array: save it as an image, or send it as a tensor", []string{"\x93NUMPY"}},
	{"an archive: send each image by itself", []string{"PK\x03\x04", "\x1f\x8b"}},
}

// describeOther names the format of a file that is not supported.
func describeOther(file []byte) string {
	for _, f := range otherFormats {
		if hasAnyMagic(file, f.magics) {
			return f.advice
		}
	}
	return fmt.Sprintf("data starting with %q", file[:min(len(file), 8)])
}

// posesAsTIFF reports whether a file with a TIFF header is DICOM or a camera's raw file. Its first image is then a
// preview, or holds values that are not meant to be seen.
//
// Source: TIFF/EP (ISO 12234-2), and Adobe's DNG specification.
func posesAsTIFF(file []byte) bool {
	const subfileTypeTag, makeTag, subdirectoriesTag, dngTag, reduced = 254, 271, 330, 50706, 1
	kind, _ := tiffTag(file, subfileTypeTag)
	_, fromCamera := tiffTag(file, makeTag)
	_, hasOthers := tiffTag(file, subdirectoriesTag)
	_, isDNG := tiffTag(file, dngTag)
	isPreview := kind&reduced != 0 && hasOthers && fromCamera
	isCanon := len(file) > 8 && bytes.HasPrefix(file[8:], []byte("CR\x02"))
	return hasMagic(file, dicomMagic) || isDNG || isPreview || isCanon
}
