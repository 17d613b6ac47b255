//go:build !cgo || !unix

package photo

import (
	"errors"
	"image"
)

var errNoCgo = errors.New("this program was built without cgo: build it with CGO_ENABLED=1 and a C compiler")

func loadLibrary(string) error { return errNoCgo }

type vipsImage struct{}

func openVips(string, []byte, int) (*vipsImage, error) { return nil, errNoCgo }

func (*vipsImage) field(string) int                     { return 0 }
func (*vipsImage) size() image.Point                    { return image.Point{} }
func (*vipsImage) read([]byte, func([]byte, int)) error { return errNoCgo }
func (*vipsImage) close()                               {}

func loadHEIC(string) error { return errNoCgo }

func readHEIC([]byte, func(image.Point) error, func(image.Point, int, []byte)) error { return errNoCgo }
