package ort

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/protowalk"
)

// Field numbers of ModelProto, from onnx.proto.
const (
	fieldIRVersion = 1
	fieldGraph     = 7
	lastField      = 26
)

// maxFields limits the number of top-level fields read from a file.
const maxFields = 1 << 20

// Inspect checks that a file looks like an ONNX model, without using ONNX Runtime. It walks the top-level fields and
// skips their contents. The error for an invalid file wraps ErrNotModel or ErrTruncated.
func Inspect(path string) error {
	base := filepath.Base(path)
	info, err := os.Stat(path)
	if err != nil {
		return fmt.Errorf("open model: %w", err)
	}
	if !info.Mode().IsRegular() {
		return fmt.Errorf("%s: %w: not a regular file", base, ErrNotModel)
	}
	f, err := os.Open(path)
	if err != nil {
		return fmt.Errorf("open model: %w", err)
	}
	defer f.Close()
	err = walk(f, info.Size())
	if errors.Is(err, ErrNotModel) {
		if kind := detectFormat(f); kind != "" {
			err = fmt.Errorf("%w: it is %s", ErrNotModel, kind)
		}
	}
	if err != nil {
		return fmt.Errorf("%s: %w", base, err)
	}
	return nil
}

// otherFormats lists the prefixes of files that are often mistaken for ONNX models.
var otherFormats = []struct{ magic, kind string }{
	{"version https://git-lfs", "a Git LFS pointer: run git lfs pull to fetch the file"},
	{"\x1f\x8b", "gzip-compressed: decompress it"},
	{"PK\x03\x04", "a zip archive, possibly from PyTorch or Keras: export the model to ONNX, or unpack the archive"},
	{"\x80", "a Python pickle: export the model to ONNX"},
	{"\x89HDF", "HDF5, possibly from Keras: export the model to ONNX"},
	{"ftrt", "a TensorRT plan: serve the original ONNX model"},
	{"<", "a web page or XML, probably from a failed download"},
	{"{", "JSON"},
}

// detectFormat describes a file that is not an ONNX model. It returns "" if the format is unknown.
func detectFormat(f io.ReaderAt) string {
	magic := make([]byte, 32)
	n, _ := f.ReadAt(magic, 0) // a short read is fine
	for _, m := range otherFormats {
		if strings.HasPrefix(string(magic[:n]), m.magic) {
			return m.kind
		}
	}
	if n >= 8 && string(magic[4:8]) == "ORTM" {
		return "in ONNX Runtime's own format: serve the original ONNX model"
	}
	return ""
}

// walk reads the top-level fields of a ModelProto of the given size.
func walk(f io.Reader, size int64) error {
	if size == 0 {
		return fmt.Errorf("%w: the file is empty", ErrNotModel)
	}
	return onnxfile.Map(f, checkFields)
}

func checkFields(model []byte) error {
	var ir, graph bool
	for n, start := 0, 0; start < len(model); n++ {
		f, rest, err := protowalk.Cut(model[start:])
		known := f.Number <= lastField
		truncated := ir && known && errors.Is(err, protowalk.ErrTruncated)
		switch {
		case truncated && f.Value == 0:
			return fmt.Errorf("%w: it ends inside the field at byte %d", ErrTruncated, start)
		case truncated:
			return fmt.Errorf("%w: the field at byte %d needs %d bytes, %d are left", ErrTruncated, start, f.Value, len(rest))
		case err != nil, !known, n == maxFields:
			return fmt.Errorf("%w: byte %d does not start a valid field", ErrNotModel, start)
		}

		start = len(model) - len(rest)
		ir = ir || (f.Number == fieldIRVersion && f.Type == protowire.VarintType)
		graph = graph || (f.Number == fieldGraph && f.Type == protowire.BytesType)
	}

	switch {
	case !ir:
		return fmt.Errorf("%w: it has no IR version", ErrNotModel)
	case !graph:
		return fmt.Errorf("%w: it has no graph", ErrTruncated)
	}
	return nil
}
