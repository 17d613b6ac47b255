package oip

import (
	"encoding/base64"
	"encoding/binary"
	"math"
	"slices"
	"strings"
)

// PredictSuffix is the path suffix of a KServe V1 request: POST /v1/models/{model}:predict.
const PredictSuffix = ":predict"

// ModelList is the response to GET /v1/models.
type ModelList struct {
	Models []string `json:"models"`
}

// DecodePredict decodes a KServe V1 request for a model with the given inputs. The body has the form {"instances":
// […]}, where "inputs" is accepted as an alias. Each instance becomes one row of the returned tensors.
//
// An instance is an object that maps input names to values, or just the value if the model has a single input. A
// value is a scalar or nested arrays. Bytes may be written as {"b64": "…"}.
//
// Source: KServe's "Data Plane (V1)", which refers to the row format of TensorFlow Serving's REST API.
func DecodePredict(body []byte, inputs []TensorMetadata) (*Request, error) {
	s := &scanner{b: body}
	var columns []*column
	for _, in := range inputs {
		columns = append(columns, &column{elements: elements{scanner: s, datatype: in.Datatype}, name: in.Name, rank: -1})
	}
	rows := -1
	s.object("a request", func(key []byte) {
		name := string(key)
		if name != "instances" && name != "inputs" {
			s.skip(0)
			return
		}
		if rows >= 0 {
			s.fail(`expected exactly one "instances" or "inputs" field`)
			return
		}
		rows = 0
		s.array("the instances", func(int) {
			rows++
			scanInstance(s, columns, rows)
			if s.err != nil {
				s.err = badf("%s[%d]: %s", name, rows-1, s.err)
			}
		})
	})
	s.end()
	if rows <= 0 {
		s.fail(`"instances" is missing or empty`)
	}
	if s.err != nil {
		return nil, s.err
	}
	r := new(Request)
	for _, c := range columns {
		r.Inputs = append(r.Inputs, Tensor{
			Name: c.name, Datatype: c.datatype, Shape: slices.Insert(c.shape, 0, int64(rows)), Data: c.out,
		})
	}
	return r, nil
}

// column collects the values of one input across all instances.
type column struct {
	elements
	name  string
	rows  int
	shape []int64 // shape of the first row; -1 for dimensions not yet known
	rank  int     // nesting depth of the elements; -1 until the first is seen
}

// scanInstance consumes one instance and adds a row to each column. The instance must have a value for every column.
func scanInstance(s *scanner, columns []*column, row int) {
	if s.peek() != '{' {
		if len(columns) != 1 {
			s.fail("expected an object with the model's inputs %s", names(columns))
			return
		}
		columns[0].row(false)
		return
	}
	s.object("an instance", func(key []byte) {
		i := slices.IndexFunc(columns, func(c *column) bool { return c.name == string(key) })
		plain := i < 0 && string(key) == "b64" && len(columns) == 1
		switch {
		case plain:
			columns[0].row(true)
		case i < 0:
			s.fail("unknown input %s: the model's inputs are %s", quote(string(key)), names(columns))
		default:
			columns[i].row(false)
		}
	})
	for _, c := range columns {
		switch {
		case s.err != nil || c.rows == row:
		case c.rows < row:
			s.fail("input %s is missing: the model's inputs are %s", quote(c.name), names(columns))
		default:
			s.fail("input %s is given twice", quote(c.name))
		}
	}
}

func names(columns []*column) string {
	var list []string
	for _, c := range columns[:min(len(columns), fewTensors)] {
		list = append(list, quote(c.name))
	}
	return strings.Join(list, ", ")
}

// row consumes a row. If isBase64 is true, the row is a single base64 string.
func (c *column) row(isBase64 bool) {
	c.rows++
	if isBase64 {
		c.leaf(0, c.base64)
	} else {
		c.value(0)
	}
	if c.err != nil {
		c.err = badf("input %s: %s", quote(c.name), c.err)
	}
}

// value consumes an element or an array. Arrays must match the depth and length of earlier ones.
func (c *column) value(depth int) {
	switch next := c.peek(); {
	case next == '{' && c.datatype == BYTES:
		before := c.count
		c.object("bytes", func(key []byte) {
			if string(key) == "b64" {
				c.leaf(depth, c.base64)
			} else {
				c.skip(0)
			}
		})
		if c.count != before+1 {
			c.fail(`expected {"b64": "…"}`)
		}
		return
	case next != '[':
		c.leaf(depth, c.element)
		return
	}
	if depth == c.rank || depth == MaxRank-1 {
		c.fail("expected arrays of equal depth, at most %d", MaxRank-1)
		return
	}
	if depth == len(c.shape) {
		c.shape = append(c.shape, -1)
	}
	n := int64(0)
	c.array("an array", func(int) {
		if c.rank == depth+1 {
			n += c.scanFast(math.MaxInt64)
		}
		c.value(depth + 1)
		n++
	})
	if c.shape[depth] < 0 {
		c.shape[depth] = n
	}
	if want := c.shape[depth]; n != want {
		c.fail("expected arrays of equal length: one has %d elements, another %d", want, n)
	}
}

// leaf consumes an element at the given nesting depth.
func (c *column) leaf(depth int, element func()) {
	if c.rank < 0 {
		c.rank = depth
	}
	if c.rank != depth || depth < len(c.shape) {
		c.fail("expected arrays of equal depth")
		return
	}
	element()
	c.count++
}

// base64 consumes a base64-encoded element.
func (c *column) base64() {
	text := c.text("bytes in base64")
	if c.datatype != BYTES {
		c.fail("expected %s, got bytes in base64", c.datatype)
		return
	}
	at := len(c.out)
	out, err := base64.StdEncoding.AppendDecode(append(c.out, 0, 0, 0, 0), text)
	if err != nil {
		c.fail("b64: %s", err)
		return
	}
	binary.LittleEndian.PutUint32(out[at:], uint32(len(out)-at-4))
	c.out = out
}

// maxPredictionsOverhead limits PredictionsOverhead.
const maxPredictionsOverhead = 16 << 20

// PredictionsOverhead returns about how many bytes of brackets and names EncodePredictions writes. They can far exceed
// the data, because even an empty tensor may have any number of rows.
func (r *Response) PredictionsOverhead() int64 {
	size := 0.0 // an integer could overflow
	for _, t := range r.Outputs {
		if len(t.Shape) == 0 {
			continue
		}
		if len(r.Outputs) > 1 {
			size += float64(max(t.Shape[0], 0)) * float64(len(appendString(nil, t.Name)))
		}
		arrays := 1.0
		for _, n := range t.Shape[:len(t.Shape)-1] {
			arrays = min(arrays*float64(max(n, 0)), maxPredictionsOverhead)
			size += arrays * float64(len("[],"))
		}
	}
	return int64(min(size, maxPredictionsOverhead))
}

// EncodePredictions encodes r as a KServe V1 response: {"predictions": […]}, with one entry per row. If the model has
// several outputs, each entry is an object keyed by output name.
func (r *Response) EncodePredictions() ([]byte, error) {
	all := make([]rowWriter, len(r.Outputs))
	for i := range r.Outputs {
		t := &r.Outputs[i]
		if err := t.Check(); err != nil {
			return nil, badf("output %s: %s", quote(t.Name), err)
		}
		if len(t.Shape) == 0 || t.Shape[0] != r.Outputs[0].Shape[0] {
			return nil, badf("output %s of shape %v does not have one row per instance: use /v2/models/%s/infer",
				quote(t.Name), t.Shape, r.ModelName)
		}
		all[i] = rowWriter{t, t.Data}
	}
	if r.PredictionsOverhead() >= maxPredictionsOverhead {
		return nil, badf("the outputs have too many rows for this protocol: use /v2/models/%s/infer", r.ModelName)
	}

	dst := []byte(`{"predictions":[`)
	if len(all) > 0 {
		for i := range r.Outputs[0].Shape[0] {
			if i > 0 {
				dst = append(dst, ',')
			}
			for j := range all {
				if len(all) > 1 {
					dst = append(appendString(append(dst, "{,"[min(j, 1)]), all[j].tensor.Name), ':')
				}
				var err error
				if dst, err = all[j].append(dst, all[j].tensor.Shape[1:]); err != nil {
					return nil, badf("output %s: %s", quote(all[j].tensor.Name), err)
				}
			}
			if len(all) > 1 {
				dst = append(dst, '}')
			}
		}
	}
	return append(dst, `]}`...), nil
}

// rowWriter writes a tensor row by row.
type rowWriter struct {
	tensor *Tensor
	rest   []byte // data not yet written
}

// append appends the next elements as nested arrays of the given shape.
func (r *rowWriter) append(dst []byte, shape []int64) (_ []byte, err error) {
	if len(shape) == 0 {
		return appendData(dst, r.take(1))
	}
	dst = append(dst, '[')
	if len(shape) == 1 {
		dst, err = appendData(dst, r.take(shape[0]))
		return append(dst, ']'), err
	}
	for i := range shape[0] {
		if i > 0 {
			dst = append(dst, ',')
		}
		if dst, err = r.append(dst, shape[1:]); err != nil {
			return nil, err
		}
	}
	return append(dst, ']'), nil
}

// take returns the next n elements as a tensor.
func (r *rowWriter) take(n int64) *Tensor {
	size := n * int64(r.tensor.Datatype.Size())
	if r.tensor.Datatype == BYTES {
		for range n {
			size += 4 + int64(binary.LittleEndian.Uint32(r.rest[size:]))
		}
	}
	part := &Tensor{Datatype: r.tensor.Datatype, Shape: []int64{n}, Data: r.rest[:size]}
	r.rest = r.rest[size:]
	return part
}
