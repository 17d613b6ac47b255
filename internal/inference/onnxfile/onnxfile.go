// Package onnxfile reads ONNX files without ONNX Runtime: the names of a model's weights files, and saved tensors.
// Field numbers come from onnx.proto.
package onnxfile

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// maxNesting limits the depth of messages. It is the limit of the protobuf library in ONNX Runtime.
const maxNesting = 100

var errMalformed = errors.New("malformed protobuf")

// datatypes maps each TensorProto.DataType to the protocol's data type.
var datatypes = map[int]oip.Datatype{
	1: oip.FP32, 2: oip.UINT8, 3: oip.INT8, 4: oip.UINT16, 5: oip.INT16, 6: oip.INT32, 7: oip.INT64, 8: oip.BYTES,
	9: oip.BOOL, 10: oip.FP16, 11: oip.FP64, 12: oip.UINT32, 13: oip.UINT64, 16: oip.BF16,
}

// Datatype returns the protocol's name for an ONNX element type, or "" if the protocol lacks the type.
func Datatype(element int) oip.Datatype { return datatypes[element] }

// Fields calls visit for each field of a protobuf message. The value is still encoded, but has no length prefix. A
// number therefore looks the same as a packed array of one number.
func Fields(message []byte, visit func(number int, value []byte) error) error {
	for len(message) > 0 {
		number, wire, tagSize := protowire.ConsumeTag(message)
		if tagSize < 0 {
			return errMalformed
		}
		message = message[tagSize:]
		size := protowire.ConsumeFieldValue(number, wire, message)
		if size < 0 {
			return errMalformed
		}

		value := message[:size]
		if wire == protowire.BytesType {
			value, _ = protowire.ConsumeBytes(value)
		}
		if err := visit(int(number), value); err != nil {
			return err
		}
		message = message[size:]
	}
	return nil
}

// children lists, for each message type, the fields that can contain a tensor, with their types.
var children = map[string]map[int]string{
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
func WeightFiles(file string) ([]string, error) {
	found := map[string]bool{}
	isModel, err := walkFile(file, "tensor", func(tensor []byte) error {
		location, err := locationOf(tensor)
		if location != "" {
			found[path.Clean(location)] = true
		}
		return err
	})
	if !isModel {
		return nil, err
	}

	names := slices.Sorted(maps.Keys(found))
	for _, name := range names {
		if !filepath.IsLocal(name) {
			return nil, fmt.Errorf("%s refers to the weights file %q outside its folder: "+
				"export the model with its weights beside it", file, errtext.Clip(name))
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
		return Fields(node, func(number int, value []byte) error {
			const opType = 4
			quantized = quantized || (number == opType && slices.Contains(integerOperators, string(value)))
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
	info, err := f.Stat()
	if err != nil || info.Size() == 0 {
		return false, err
	}
	// Map the file, so that the weights inside it are never read.
	model, err := unix.Mmap(int(f.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_PRIVATE)
	if err != nil {
		return false, fmt.Errorf("read %s: %w", file, err)
	}
	malformed := walk(model, "model", wanted, 0, visit) != nil
	err = unix.Munmap(model)
	return err == nil && !malformed, err
}

func walk(message []byte, kind, wanted string, depth int, visit func([]byte) error) error {
	if depth > maxNesting {
		return errMalformed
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
	return Fields(message, func(number int, value []byte) error {
		if child := inside[number]; child != "" {
			return walk(value, child, wanted, depth+1, visit)
		}
		return nil
	})
}

// locationOf returns the file that holds a tensor's data, or "" if the tensor holds the data itself.
func locationOf(tensor []byte) (location string, err error) {
	external := false
	err = Fields(tensor, func(number int, value []byte) error {
		switch number {
		case 13: // external_data
			entry := map[int]string{}
			err := Fields(value, func(number int, text []byte) error {
				entry[number] = string(text)
				return nil
			})
			if entry[1] == "location" {
				location = entry[2]
			}
			return err
		case 14: // data_location
			where, _ := protowire.ConsumeVarint(value)
			external = where == 1
		}
		return nil
	})
	if !external {
		return "", err
	}
	return location, err
}

// ParseTensor decodes a TensorProto, as written by onnx.save_tensor. The result has passed Tensor.Check.
func ParseTensor(message []byte) (oip.Tensor, error) {
	var t oip.Tensor
	var element uint64
	var dims, integers []byte // varints
	err := Fields(message, func(number int, value []byte) error {
		switch number {
		case 1:
			dims = append(dims, value...)
		case 2:
			element, _ = protowire.ConsumeVarint(value)
		case 4, 9, 10: // float_data, raw_data and double_data are little-endian
			t.Data = append(t.Data, value...)
		case 5, 7, 11: // int32_data, which also holds the bits of 16-bit floats, int64_data and uint64_data
			integers = append(integers, value...)
		case 6:
			t.Data = append(binary.LittleEndian.AppendUint32(t.Data, uint32(len(value))), value...)
		case 8:
			t.Name = string(value)
		}
		return nil
	})
	if t.Datatype = Datatype(int(element)); err != nil || t.Datatype == "" {
		return t, errors.New("expected a tensor of numbers or strings, as written by onnx.save_tensor")
	}

	err = errors.Join(
		varints(dims, func(v uint64) { t.Shape = append(t.Shape, int64(v)) }),
		varints(integers, func(v uint64) {
			t.Data = binary.LittleEndian.AppendUint64(t.Data, v)[:len(t.Data)+t.Datatype.Size()]
		}))
	if err != nil {
		return t, err
	}
	return t, t.Check()
}

// varints calls visit for each number of a packed array.
func varints(packed []byte, visit func(uint64)) error {
	for len(packed) > 0 {
		v, size := protowire.ConsumeVarint(packed)
		if size < 0 {
			return errMalformed
		}
		visit(v)
		packed = packed[size:]
	}
	return nil
}
