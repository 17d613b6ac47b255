// Package onnxfile reads ONNX files without ONNX Runtime: a model's graphs, the names of its weights files, and saved
// tensors. Field numbers come from onnx.proto.
package onnxfile

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"runtime/debug"
	"slices"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/protowalk"
)

// maxNesting limits the depth of messages. It is the limit of the protobuf library in ONNX Runtime.
const maxNesting = 100

var errTooDeep = errors.New("messages are nested too deeply")

// datatypes maps each TensorProto.DataType to the protocol's data type.
var datatypes = map[int]oip.Datatype{
	1: oip.FP32, 2: oip.UINT8, 3: oip.INT8, 4: oip.UINT16, 5: oip.INT16, 6: oip.INT32, 7: oip.INT64, 8: oip.BYTES,
	9: oip.BOOL, 10: oip.FP16, 11: oip.FP64, 12: oip.UINT32, 13: oip.UINT64, 16: oip.BF16,
}

// Datatype returns the protocol's name for an ONNX element type, or "" if the protocol lacks the type.
func Datatype(element int) oip.Datatype { return datatypes[element] }

// Field is a field of a message in an ONNX file.
type Field = protowalk.Field[[]byte]

// Map calls read with the contents of r, which are valid only during the call. A file is mapped into memory, so that
// the weights inside it are never read.
func Map(r io.Reader, read func(model []byte) error) (err error) {
	f, isFile := r.(*os.File)
	if !isFile {
		model, err := io.ReadAll(r)
		if err != nil {
			return err
		}
		return read(model)
	}

	info, err := f.Stat()
	if err != nil {
		return err
	}
	if info.Size() == 0 { // cannot be mapped
		return read(nil)
	}
	model, err := unix.Mmap(int(f.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_PRIVATE)
	if err != nil {
		return fmt.Errorf("read %s: %w", f.Name(), err)
	}
	defer func() { _ = unix.Munmap(model) }() // fails only for a wrong address

	// A file that shrinks while it is mapped causes a memory fault.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		cause := recover()
		if _, isFault := cause.(interface{ Addr() uintptr }); isFault {
			err = fmt.Errorf("read %s: the file has shrunk, or its disk has failed", f.Name())
		} else if cause != nil {
			panic(cause)
		}
	}()
	return read(model)
}

// children lists, for each message type, the fields that can contain a tensor, with their types.
var children = map[string]map[protowire.Number]string{
	"model":     {7: "graph", 25: "function"},
	"graph":     {1: "node", 5: "tensor", 15: "sparse"},
	"function":  {7: "node", 11: "attribute"},
	"node":      {5: "attribute"},
	"attribute": {5: "tensor", 6: "graph", 10: "tensor", 11: "graph", 22: "sparse", 23: "sparse"},
	"sparse":    {1: "tensor", 2: "tensor"},
}

// WeightFiles returns the sorted names of the files in which a model keeps tensors, including those of subgraphs,
// functions and attributes. The names are relative to the model's directory. It is an error if one leads out of that
// directory. A file that is not a model has no weights files; loading it explains what it is.
func WeightFiles(file string) (names []string, _ error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	err = Map(f, func(model []byte) (err error) {
		if names, err = WeightFilesOf(model); err != nil {
			return fmt.Errorf("%s %w", file, err)
		}
		return nil
	})
	return names, err
}

// WeightFilesOf is like WeightFiles for a file's content. The text of its error follows the file's name.
func WeightFilesOf(model []byte) ([]string, error) {
	found := map[string]bool{}
	err := walk(model, "model", "tensor", 0, func(tensor []byte) error {
		entries, err := externalData(tensor)
		if location := entries["location"]; location != "" {
			found[path.Clean(location)] = true
		}
		return err
	})
	if err != nil {
		return nil, nil //nolint:nilerr // it is not a model
	}

	names := slices.Sorted(maps.Keys(found))
	for _, name := range names {
		if !filepath.IsLocal(name) {
			return nil, fmt.Errorf("refers to the weights file %q outside its folder: "+
				"export the model with its weights beside it", errtext.Clip(name))
		}
	}
	return names, nil
}

// integerOperators lists the operators that quantization to 8 bits adds.
var integerOperators = []string{
	"QuantizeLinear", "DynamicQuantizeLinear", "DynamicQuantizeMatMul", "MatMulInteger", "ConvInteger", "QLinearConv",
	"QLinearMatMul",
}

// IsQuantized reports whether a model computes with integers of 8 bits.
func IsQuantized(file string) (quantized bool, err error) {
	_, err = walkFile(file, "node", func(node []byte) error {
		return protowalk.Each(node, func(f Field) error {
			const opType = 4
			quantized = quantized || (f.Number == opType && slices.Contains(integerOperators, string(f.Data)))
			return nil
		})
	})
	return quantized, err
}

// walkFile calls visit for each message of the wanted type in a model. It reports false if the file is not a model.
func walkFile(file, wanted string, visit func(message []byte) error) (isModel bool, _ error) {
	f, err := os.Open(file)
	if err != nil {
		return false, err
	}
	defer f.Close()

	err = Map(f, func(model []byte) error {
		isModel = len(model) > 0 && walk(model, "model", wanted, 0, visit) == nil
		return nil
	})
	return isModel, err
}

func walk(message []byte, kind, wanted string, depth int, visit func([]byte) error) error {
	if depth > maxNesting {
		return errTooDeep
	}
	if kind == wanted {
		if err := visit(message); err != nil {
			return err
		}
	}
	inside := children[kind]
	if inside == nil {
		return nil
	}
	return protowalk.Each(message, func(f Field) error {
		if child := inside[f.Number]; child != "" {
			return walk(f.Data, child, wanted, depth+1, visit)
		}
		return nil
	})
}

// externalData returns the keys and values that locate a tensor's data, or nil if the tensor holds the data itself.
func externalData(tensor []byte) (map[string]string, error) {
	entries := map[string]string{}
	external := false
	err := protowalk.Each(tensor, func(f Field) error {
		switch f.Number {
		case fieldExternalData:
			key, value, err := readEntry(f.Data)
			if key == "location" || len(entries) < maxConstants {
				entries[key] = value
			}
			return err
		case 14: // data_location
			external = f.Value == 1
		}
		return nil
	})
	if !external {
		return nil, err
	}
	return entries, err
}

// readEntry decodes a StringStringEntryProto.
func readEntry(message []byte) (key, value string, err error) {
	err = protowalk.Each(message, func(f Field) error {
		switch f.Number {
		case 1:
			key = string(f.Data)
		case 2:
			value = string(f.Data)
		}
		return nil
	})
	return key, value, err
}

// ParseTensor decodes a TensorProto, as written by onnx.save_tensor. The result has passed Tensor.Check.
func ParseTensor(message []byte) (oip.Tensor, error) {
	var t oip.Tensor
	var element uint64
	var integers []uint64
	err := protowalk.Each(message, func(f Field) error {
		switch f.Number {
		case 1:
			return f.EachVarint(func(size uint64) error {
				t.Shape = append(t.Shape, int64(size))
				return nil
			})
		case 2:
			element = f.Value
		case 4, 9, 10: // float_data, raw_data and double_data
			t.Data = appendLittleEndian(t.Data, f)
		case 5, 7, 11: // int32_data, which also holds the bits of 16-bit floats, int64_data and uint64_data
			return f.EachVarint(func(v uint64) error {
				integers = append(integers, v)
				return nil
			})
		case 6:
			t.Data = append(binary.LittleEndian.AppendUint32(t.Data, uint32(len(f.Data))), f.Data...)
		case 8:
			t.Name = string(f.Data)
		}
		return nil
	})
	t.Datatype = Datatype(int(element))
	if err != nil || t.Datatype == "" {
		return t, errors.New("expected a tensor of numbers or strings, as written by onnx.save_tensor")
	}

	for _, v := range integers {
		t.Data = binary.LittleEndian.AppendUint64(t.Data, v)[:len(t.Data)+t.Datatype.Size()]
	}
	return t, t.Check()
}

// appendLittleEndian appends the bytes of a repeated field of fixed-size numbers, packed or not.
func appendLittleEndian(dst []byte, f Field) []byte {
	switch f.Type {
	case protowire.Fixed32Type:
		return binary.LittleEndian.AppendUint32(dst, uint32(f.Value))
	case protowire.Fixed64Type:
		return binary.LittleEndian.AppendUint64(dst, f.Value)
	}
	return append(dst, f.Data...)
}
