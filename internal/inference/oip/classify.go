package oip

import (
	"cmp"
	"encoding/binary"
	"math"
	"slices"
	"strconv"
)

// Classify returns the k highest-scoring classes in t, as requested by the "classification" output parameter. The
// result is a BYTES tensor of "score:index" strings, best first, with ":label" appended if labels has an entry for
// the index. Equal scores keep their order, and NaN sorts last. t must be numeric.
//
// If batched is true, the first dimension holds independent rows and is preserved. The remaining dimensions are
// flattened into one of size min(k, classes).
//
// Source: Triton's "Classification Extension".
func Classify(t Tensor, k int, labels []string, batched bool) (Tensor, error) {
	out := Tensor{Name: t.Name, Datatype: BYTES, Parameters: t.Parameters}
	if err := t.Check(); err != nil {
		return out, badf("classify %s: %s", quote(t.Name), err)
	}
	if t.Datatype == BYTES || t.Datatype == BOOL {
		return out, badf("classify %s: expected numbers, got %s", quote(t.Name), t.Datatype)
	}
	if k < 1 || batched && len(t.Shape) == 0 {
		return out, badf("classify %s: expected at least one class and, if batched, a batch dimension, "+
			"got %d classes and shape %v", quote(t.Name), k, t.Shape)
	}
	size := t.Datatype.Size()
	rows := 1
	classes := len(t.Data) / size
	if batched {
		rows = int(t.Shape[0])
		classes /= max(rows, 1)
		out.Shape = []int64{t.Shape[0]}
	}
	k = min(k, classes)
	out.Shape = append(out.Shape, int64(k))
	if k == 0 {
		return out, nil
	}
	order := make([]int, classes)
	for row := range rows {
		scores := Tensor{Datatype: t.Datatype, Data: t.Data[row*classes*size:][:classes*size]}
		for i := range order {
			order[i] = i
		}
		slices.SortStableFunc(order, func(a, b int) int { return scores.compare(b, a) })
		for _, class := range order[:k] {
			start := len(out.Data)
			out.Data = scores.appendNumber(append(out.Data, 0, 0, 0, 0), class)
			out.Data = strconv.AppendInt(append(out.Data, ':'), int64(class), 10)
			if class < len(labels) {
				out.Data = append(append(out.Data, ':'), labels[class]...)
			}
			binary.LittleEndian.PutUint32(out.Data[start:], uint32(len(out.Data)-start-4))
		}
	}
	return out, nil
}

// compare compares elements i and j of a numeric tensor. NaN is less than any other value.
func (t *Tensor) compare(i, j int) int {
	switch t.Datatype {
	case INT64: // converting to FP64 would lose precision
		return cmp.Compare(int64(binary.LittleEndian.Uint64(t.Data[8*i:])), int64(binary.LittleEndian.Uint64(t.Data[8*j:])))
	case UINT64:
		return cmp.Compare(binary.LittleEndian.Uint64(t.Data[8*i:]), binary.LittleEndian.Uint64(t.Data[8*j:]))
	}
	return cmp.Compare(t.number(i), t.number(j))
}

// number returns element i of a numeric tensor, rounded to FP64.
func (t *Tensor) number(i int) float64 {
	le := binary.LittleEndian
	switch t.Datatype {
	case FP64:
		return math.Float64frombits(le.Uint64(t.Data[8*i:]))
	case FP32:
		return float64(math.Float32frombits(le.Uint32(t.Data[4*i:])))
	case BF16:
		return float64(math.Float32frombits(uint32(le.Uint16(t.Data[2*i:])) << 16))
	case FP16:
		return halfToFloat(le.Uint16(t.Data[2*i:]))
	}
	n, signed := t.integer(i)
	if signed {
		return float64(int64(n))
	}
	return float64(n)
}

// integer returns element i of an integer tensor. Signed values are sign-extended.
func (t *Tensor) integer(i int) (n uint64, signed bool) {
	le := binary.LittleEndian
	switch t.Datatype {
	case UINT8:
		return uint64(t.Data[i]), false
	case UINT16:
		return uint64(le.Uint16(t.Data[2*i:])), false
	case UINT32:
		return uint64(le.Uint32(t.Data[4*i:])), false
	case INT8:
		return uint64(int8(t.Data[i])), true
	case INT16:
		return uint64(int16(le.Uint16(t.Data[2*i:]))), true
	case INT32:
		return uint64(int32(le.Uint32(t.Data[4*i:]))), true
	}
	return le.Uint64(t.Data[8*i:]), t.Datatype == INT64
}

// appendNumber appends the shortest decimal representation of element i of a numeric tensor.
func (t *Tensor) appendNumber(dst []byte, i int) []byte {
	switch t.Datatype {
	case FP64:
		return appendFloat(dst, t.number(i), 64)
	case FP32, FP16, BF16:
		return appendFloat(dst, t.number(i), 32)
	}
	n, signed := t.integer(i)
	if signed {
		return strconv.AppendInt(dst, int64(n), 10)
	}
	return strconv.AppendUint(dst, n, 10)
}
