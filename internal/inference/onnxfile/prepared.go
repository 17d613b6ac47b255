package onnxfile

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/protowalk"
)

// The files of a prepared model, which ONNX Runtime has optimized for one host and can map into memory.
const (
	PreparedGraph   = "prepared.onnx"
	PreparedWeights = "prepared.weights"
)

// alignment is that of ONNX Runtime's own buffers, in bytes.
const alignment = 64

// fieldExternalData is the field of a tensor with the keys and values that locate its data.
const fieldExternalData = 13

// AlignPrepared aligns the weights of the prepared model in dir as they would be in memory. It appends a copy of
// those that are misaligned. Both files are changed in place, and are invalid after an error.
func AlignPrepared(dir string) (err error) {
	weights, err := os.OpenFile(filepath.Join(dir, PreparedWeights), os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) { // the graph holds them all
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, weights.Close()) }()

	file := filepath.Join(dir, PreparedGraph)
	graph, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	a := aligner{weights: weights, moved: map[[2]int64]int64{}}
	if graph, err = a.rewrite(graph, "model", 0); err != nil {
		return fmt.Errorf("align the weights: %w", err)
	}
	return os.WriteFile(file, graph, 0o600)
}

type aligner struct {
	weights *os.File
	moved   map[[2]int64]int64 // new offsets, by old offset and length
}

// rewrite returns a message of a kind in children, with the offsets of its tensors aligned.
func (a *aligner) rewrite(message []byte, kind string, depth int) (out []byte, _ error) {
	if depth > maxNesting {
		return nil, errTooDeep
	}
	for rest := message; len(rest) > 0; {
		f, after, err := protowalk.Cut(rest)
		if err != nil {
			return nil, err
		}
		switch child := children[kind][f.Number]; {
		case child != "":
			f.Data, err = a.rewrite(f.Data, child, depth+1)
			out = appendField(out, f.Number, f.Data)
		case kind == "tensor" && f.Number == fieldExternalData:
			key, value, _ := readEntry(f.Data) // entry reports the error
			value, err = a.entry(message, key, value)
			out = appendField(out, f.Number, appendField(appendField(nil, 1, []byte(key)), 2, []byte(value)))
		default:
			out = append(out, rest[:len(rest)-len(after)]...)
		}
		if err != nil {
			return nil, err
		}
		rest = after
	}
	return out, nil
}

func appendField(message []byte, number protowire.Number, data []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(message, number, protowire.BytesType), data)
}

// entry returns the new value for a key of a tensor's external data.
func (a *aligner) entry(tensor []byte, key, value string) (string, error) {
	entries, err := externalData(tensor)
	switch {
	case err != nil:
		return "", err
	case entries["location"] != PreparedWeights:
		return "", fmt.Errorf("a tensor is in the file %q", errtext.Clip(entries["location"]))
	case key == "offset":
		return a.move(value, entries["length"])
	case !strings.HasPrefix(key, "prepacked"):
		return value, nil
	}

	parts := strings.Split(value, "|") // a name, and OFFSET;LENGTH;CHECKSUM for each buffer
	for i, part := range parts[1:] {
		offset, rest, _ := strings.Cut(part, ";")
		length, _, _ := strings.Cut(rest, ";")
		if offset, err = a.move(offset, length); err != nil {
			return "", err
		}
		parts[i+1] = offset + ";" + rest
	}
	return strings.Join(parts, "|"), nil
}

// move returns an aligned offset at which the file has the given range.
func (a *aligner) move(offsetText, lengthText string) (string, error) {
	offset, offsetErr := strconv.ParseInt(offsetText, 10, 64)
	length, lengthErr := strconv.ParseInt(lengthText, 10, 64)
	if err := errors.Join(offsetErr, lengthErr); err != nil || offset%alignment == 0 {
		return offsetText, err
	}

	old := [2]int64{offset, length}
	if _, done := a.moved[old]; !done {
		end, err := a.weights.Seek(0, io.SeekEnd)
		if err != nil {
			return "", err
		}
		a.moved[old] = (end + alignment - 1) / alignment * alignment
		to := io.NewOffsetWriter(a.weights, a.moved[old])
		if _, err := io.CopyN(to, io.NewSectionReader(a.weights, offset, length), length); err != nil {
			return "", err
		}
	}
	return strconv.FormatInt(a.moved[old], 10), nil
}
