// Package oip implements version 2 of the Open Inference Protocol over REST and gRPC. It provides tensors, the JSON
// messages, the extensions used by Triton and KServe clients, KServe's older V1 protocol, and simple clients. The
// gRPC messages are in internal/inference/oip/pb.
//
// A tensor always stores its elements as raw little-endian bytes in row-major order. Each BYTES element has a
// four-byte length prefix. The binary extension, gRPC raw contents and ONNX Runtime use the same layout, so binary
// requests are decoded without copying. JSON numbers are parsed directly into this layout.
//
// JSON numbers are rounded to the nearest value of their datatype, also for FP16 and BF16, which Triton accepts only as
// binary data. Encoding a byte string as JSON fails if it is not valid UTF-8. Non-finite numbers are spelled NaN,
// Infinity and -Infinity, as in Triton and Python's json module, although strict JSON does not allow them.
//
// Decoding allocates at most a small multiple of the body size, whatever shapes, depths or counts the message
// declares.
//
// Source: https://github.com/kserve/open-inference-protocol and Triton's "Binary Tensor Data Extension".
package oip

import (
	"encoding/binary"
	"math"
	"math/bits"
	"strconv"
	"unsafe"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Datatype is the protocol's name for an element type.
type Datatype string

// The element types defined by the protocol.
const (
	BOOL   Datatype = "BOOL" // one byte, 0 or 1
	UINT8  Datatype = "UINT8"
	UINT16 Datatype = "UINT16"
	UINT32 Datatype = "UINT32"
	UINT64 Datatype = "UINT64"
	INT8   Datatype = "INT8"
	INT16  Datatype = "INT16"
	INT32  Datatype = "INT32"
	INT64  Datatype = "INT64"
	FP16   Datatype = "FP16" // IEEE 754 half precision
	BF16   Datatype = "BF16" // the upper half of an FP32
	FP32   Datatype = "FP32"
	FP64   Datatype = "FP64"
	BYTES  Datatype = "BYTES" // byte strings of any length
)

// unknownDatatype is the error format for an unsupported datatype.
const unknownDatatype = "unknown datatype %s: use BOOL, UINT8, UINT16, UINT32, UINT64, INT8, INT16, INT32, INT64, " +
	"FP16, BF16, FP32, FP64 or BYTES"

// Messages that exceed these limits are rejected.
const (
	MaxRank    = 32      // dimensions per tensor
	MaxTensors = 1024    // inputs or outputs per message
	MaxName    = 4 << 10 // bytes in a tensor name or request ID
)

// Size returns the size of one element in bytes. It returns 0 for the variable-length BYTES type and -1 for an
// unknown type.
func (d Datatype) Size() int {
	switch d {
	case BOOL, UINT8, INT8:
		return 1
	case UINT16, INT16, FP16, BF16:
		return 2
	case UINT32, INT32, FP32:
		return 4
	case UINT64, INT64, FP64:
		return 8
	case BYTES:
		return 0
	}
	return -1
}

// Tensor is one named input or output.
type Tensor struct {
	Name     string
	Datatype Datatype
	Shape    []int64 // no dimension is negative; empty for a scalar
	Data     []byte  // see the package comment; may alias the message that it was decoded from
	// Parameters holds per-tensor parameters such as "content_type". The value types are those of Request.Parameters.
	Parameters map[string]any
}

// Elements returns the number of elements in a tensor of the given shape. It returns an error if a dimension is
// negative, the rank exceeds MaxRank, or the product overflows int64.
func Elements(shape []int64) (int64, error) {
	if len(shape) > MaxRank {
		return 0, badf("shape must have at most %d dimensions, got %d", MaxRank, len(shape))
	}
	n := uint64(1)
	empty := false
	for _, d := range shape {
		if d < 0 {
			return 0, badf("shape %v: a dimension is negative", shape)
		}
		if d == 0 {
			empty = true
			continue
		}
		hi, lo := bits.Mul64(n, uint64(d))
		if hi != 0 || lo > math.MaxInt64 {
			return 0, badf("shape %v: the number of elements overflows 63 bits", shape)
		}
		n = lo
	}
	if empty {
		return 0, nil
	}
	return int64(n), nil
}

// Check returns an error if Data does not match Datatype and Shape. It verifies the size, that BOOL elements are 0 or
// 1, and that BYTES length prefixes add up.
func (t *Tensor) Check() error {
	size := t.Datatype.Size()
	if size < 0 {
		return badf(unknownDatatype, quote(string(t.Datatype)))
	}
	n, err := Elements(t.Shape)
	if err != nil {
		return err
	}
	if size == 0 {
		return t.eachBytes(n, nil)
	}
	if n > math.MaxInt64/int64(size) || n*int64(size) != int64(len(t.Data)) {
		return badf("%s of shape %v: expected %d elements of %d bytes, got %d bytes",
			t.Datatype, t.Shape, n, size, len(t.Data))
	}
	if t.Datatype == BOOL {
		for i, b := range t.Data {
			if b > 1 {
				return badf("a BOOL must be 0 or 1, got %d at element %d", b, i)
			}
		}
	}
	return nil
}

// eachBytes calls visit, if not nil, for each element of a BYTES tensor. It fails unless there are exactly n
// elements.
func (t *Tensor) eachBytes(n int64, visit func([]byte)) error {
	if n > int64(len(t.Data)/4) {
		return badf("BYTES of shape %v: expected %d elements, got %d bytes, too few for the length prefixes",
			t.Shape, n, len(t.Data))
	}
	rest := t.Data
	for i := range n {
		if len(rest) < 4 {
			return badf("BYTES of shape %v: expected %d elements, got %d", t.Shape, n, i)
		}
		size := uint64(binary.LittleEndian.Uint32(rest))
		if size > uint64(len(rest)-4) {
			return badf("BYTES of shape %v: element %d declares %d bytes, but only %d remain", t.Shape, i, size, len(rest)-4)
		}
		if visit != nil {
			visit(rest[4 : 4+size])
		}
		rest = rest[4+size:]
	}
	if len(rest) > 0 {
		return badf("BYTES of shape %v: %d bytes are left over after %d elements", t.Shape, len(rest), n)
	}
	return nil
}

// ByteStrings returns the elements of a BYTES tensor. They alias Data.
func (t *Tensor) ByteStrings() ([][]byte, error) {
	if t.Datatype != BYTES {
		return nil, badf("tensor %q: expected BYTES, got %s", t.Name, t.Datatype)
	}
	n, err := Elements(t.Shape)
	if err != nil {
		return nil, err
	}
	var out [][]byte
	err = t.eachBytes(n, func(b []byte) { out = append(out, b) })
	return out, err
}

// Floats returns the elements of an FP16, BF16, FP32 or FP64 tensor. It returns an error for other types.
func (t *Tensor) Floats() ([]float64, error) {
	switch t.Datatype {
	case FP16, BF16, FP32, FP64:
	default:
		return nil, badf("tensor %q: expected floating-point numbers, got %s", t.Name, t.Datatype)
	}
	if err := t.Check(); err != nil {
		return nil, err
	}
	out := make([]float64, len(t.Data)/t.Datatype.Size())
	for i := range out {
		out[i] = t.number(i)
	}
	return out, nil
}

// Float32s returns the elements of a numeric tensor. For FP32, the result may share its memory with t.
func (t *Tensor) Float32s() ([]float32, error) {
	if t.Datatype == BYTES || t.Datatype == BOOL {
		return nil, badf("tensor %q: expected numbers, got %s", t.Name, t.Datatype)
	}
	if err := t.Check(); err != nil {
		return nil, err
	}
	n := len(t.Data) / t.Datatype.Size()
	if first := unsafe.Pointer(unsafe.SliceData(t.Data)); t.Datatype == FP32 && uintptr(first)%4 == 0 && n > 0 {
		return unsafe.Slice((*float32)(first), n), nil // all supported processors are little-endian
	}

	out := make([]float32, n)
	for i := range out {
		out[i] = float32(t.number(i))
	}
	return out, nil
}

// ElementText formats element i of a numeric or boolean tensor. t must have passed Check.
func (t *Tensor) ElementText(i int) string {
	if t.Datatype == BOOL {
		return strconv.FormatBool(t.Data[i] == 1)
	}
	return string(t.appendNumber(nil, i))
}

// halfToFloat returns the value of the IEEE 754 half-precision number with bits h.
func halfToFloat(h uint16) float64 {
	sign := 1.0
	exp := int(h >> 10 & 31)
	frac := float64(h & 1023)
	if h>>15 == 1 {
		sign = -1
	}
	switch {
	case exp == 31 && frac != 0:
		return math.NaN()
	case exp == 31:
		return math.Inf(int(sign))
	case exp == 0:
		return sign * math.Ldexp(frac, -24)
	}
	return sign * math.Ldexp(1024+frac, exp-25)
}

// Half returns the bits of the IEEE 754 half-precision number nearest to v.
func Half(v float64) uint16 {
	sign := uint16(math.Float64bits(v) >> 48 & 0x8000)
	switch v = math.Abs(v); {
	case math.IsNaN(v):
		return sign | 0x7e00
	case v >= 65520: // rounds to infinity
		return sign | 0x7c00
	case v < 0x1p-14: // subnormal
		return sign | uint16(math.RoundToEven(math.Ldexp(v, 24)))
	}
	fraction, exp := math.Frexp(v) // fraction is in [½, 1)
	return sign | uint16((exp+13)<<10+int(math.RoundToEven(math.Ldexp(fraction, 11))))
}

// bfloat returns the bits of the BF16 number nearest to v.
func bfloat(v float64) uint16 {
	_, exp := math.Frexp(v)
	last := max(exp-8, -133) // exponent of the last of 8 significant bits, or of the smallest subnormal number
	rounded := math.Ldexp(math.RoundToEven(math.Ldexp(v, -last)), last)
	if math.Abs(rounded) > math.MaxFloat32 {
		rounded = math.Copysign(math.Inf(1), v)
	}
	return uint16(math.Float32bits(float32(rounded)) >> 16)
}

// FromFloat32 returns an FP32 tensor with the given values.
func FromFloat32(name string, shape []int64, values []float32) Tensor {
	data := make([]byte, 0, 4*len(values))
	for _, v := range values {
		data = binary.LittleEndian.AppendUint32(data, math.Float32bits(v))
	}
	return Tensor{Name: name, Datatype: FP32, Shape: shape, Data: data}
}

// FromStrings returns a BYTES tensor with the given values.
func FromStrings(name string, shape []int64, values ...string) Tensor {
	var data []byte
	for _, v := range values {
		data = append(binary.LittleEndian.AppendUint32(data, uint32(len(v))), v...)
	}
	return Tensor{Name: name, Datatype: BYTES, Shape: shape, Data: data}
}

func quote(name string) string { return strconv.Quote(errtext.ClipTo(name, 128)) }
