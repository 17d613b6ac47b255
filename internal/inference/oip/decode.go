package oip

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Parameters defined by the binary tensor extension.
const (
	paramSize   = "binary_data_size"
	paramBinary = "binary_data"
	paramOutput = "binary_data_output"
)

// Tensor parameters defined by other extensions.
const (
	paramClasses = "classification"
	paramRegion  = "shared_memory_region"
)

const noSharedMemory = "shared memory is not supported: send the data in the message"

// DecodeRequest decodes the body of an inference request. headerLen is the value of the HeaderLength header, or
// negative if the header is absent and the entire body is JSON. Binary tensors alias body; everything else is copied.
//
// Any error is an *Error with status 400 that names the tensor and the expected and actual values.
func DecodeRequest(body []byte, headerLen int) (*Request, error) {
	var r Request
	var seen keySet
	m, err := newMessage(body, headerLen)
	if err != nil {
		return nil, err
	}
	outputs := []requestedOutput{}
	s := &m.scanner
	s.object("an inference request", func(key []byte) {
		seen.add(s, key, "id", "parameters", "inputs", "outputs")
		switch string(key) {
		case "id":
			r.ID = s.name("id")
		case "parameters":
			r.Parameters = s.parameters("parameters", func(key string, value any) bool {
				if key != paramOutput {
					return false
				}
				r.BinaryOutput = asBool(s, key, value)
				return true
			})
		case "inputs":
			r.Inputs = m.tensors("input")
		case "outputs":
			outputs = decodeOutputs(s)
		default:
			s.skip(0)
		}
	})
	s.end()
	if s.err == nil && r.Inputs == nil {
		s.fail(`"inputs" is missing: expected an array of objects with name, datatype, shape and data`)
	}
	m.attach(r.Inputs)
	if s.err != nil {
		return nil, s.err
	}
	for _, w := range outputs {
		o := Output{Name: w.name, Binary: r.BinaryOutput, Classes: w.classes}
		if w.binary != nil {
			o.Binary = *w.binary
		}
		r.Outputs = append(r.Outputs, o)
	}
	if err := r.checkParameters(); err != nil {
		return nil, err
	}
	return &r, nil
}

// DecodeResponse decodes the body of an inference response. See DecodeRequest for headerLen, aliasing and errors.
func DecodeResponse(body []byte, headerLen int) (*Response, error) {
	return decodeResponse(body, headerLen, false)
}

func decodeResponse(body []byte, headerLen int, foreign bool) (*Response, error) {
	var r Response
	var seen keySet
	m, err := newMessage(body, headerLen)
	if err != nil {
		return nil, err
	}
	s := &m.scanner
	s.foreign = foreign
	s.object("an inference response", func(key []byte) {
		seen.add(s, key, "model_name", "model_version", "id", "parameters", "outputs")
		switch string(key) {
		case "model_name":
			r.ModelName = s.name("model_name")
		case "model_version":
			r.ModelVersion = s.name("model_version")
		case "id":
			r.ID = s.name("id")
		case "parameters":
			r.Parameters = s.parameters("parameters", nil)
		case "outputs":
			r.Outputs = m.tensors("output")
		default:
			s.skip(0)
		}
	})
	s.end()
	if s.err == nil && r.Outputs == nil {
		s.fail(`"outputs" is missing`)
	}
	m.attach(r.Outputs)
	if s.err != nil {
		return nil, s.err
	}
	return &r, nil
}

// message is a request or response body: JSON, followed by the data of any binary tensors.
type message struct {
	scanner
	kind  string  // "input" or "output", for error messages
	raw   []byte  // the bytes after the JSON
	sizes []int64 // binary size of each tensor, or -1 if its data is in the JSON
}

func newMessage(body []byte, headerLen int) (*message, error) {
	if headerLen < 0 {
		headerLen = len(body)
	}
	if headerLen > len(body) {
		return nil, badf("%s is %d, but the body has %d bytes", HeaderLength, headerLen, len(body))
	}
	return &message{scanner: scanner{b: body[:headerLen]}, raw: body[headerLen:]}, nil
}

// attach assigns each binary tensor its slice of the body, in order.
func (m *message) attach(tensors []Tensor) {
	if m.err != nil {
		return
	}
	left := int64(len(m.raw))
	for i, size := range m.sizes {
		if size > left {
			m.fail("%s %s: %s is %d, but only %d bytes remain in the body",
				m.kind, quote(tensors[i].Name), paramSize, size, left)
			return
		}
		left -= max(size, 0)
	}
	if left > 0 {
		m.fail("the body has %d extra bytes after the JSON and binary tensors", left)
		return
	}
	for i, size := range m.sizes {
		if size < 0 {
			continue
		}
		t := &tensors[i]
		t.Data = m.raw[:size:size]
		m.raw = m.raw[size:]
		if err := t.Check(); err != nil {
			m.fail("%s %s: %s", m.kind, quote(t.Name), err)
			return
		}
	}
}

// fewTensors is the limit up to which duplicate tensor names are found by linear search. This avoids allocating a
// map.
const fewTensors = 16

// tensors consumes the array of inputs or outputs.
func (m *message) tensors(kind string) []Tensor {
	m.kind = kind
	out := []Tensor{}
	var names map[string]bool
	m.array(kind, func(i int) {
		if i == MaxTensors {
			m.fail("message has more than %d %ss", MaxTensors, kind)
			return
		}
		t, size := m.tensor(kind, i)
		duplicate := names[t.Name]
		switch {
		case i < fewTensors:
			duplicate = slices.ContainsFunc(out, func(o Tensor) bool { return o.Name == t.Name })
		case i == fewTensors:
			names = make(map[string]bool, len(out))
			for _, o := range out {
				names[o.Name] = true
			}
			duplicate = names[t.Name]
		}
		if m.err == nil && duplicate {
			m.fail("%s %s is given twice", kind, quote(t.Name))
		}
		if names != nil {
			names[t.Name] = true
		}
		out = append(out, t)
		m.sizes = append(m.sizes, size)
	})
	return out
}

// tensor consumes one tensor. size is the length of its binary data, or -1 if the data is in the JSON.
func (m *message) tensor(kind string, index int) (t Tensor, size int64) {
	s := &m.scanner
	size = -1
	dataAt := -1
	var seen keySet
	s.object("an "+kind, func(key []byte) {
		seen.add(s, key, "name", "shape", "datatype", "parameters", "data")
		switch string(key) {
		case "name":
			t.Name = s.name("name")
		case "datatype":
			t.Datatype = Datatype(s.name("datatype"))
		case "shape":
			t.Shape = s.shape()
		case "parameters":
			t.Parameters = s.parameters("parameters", func(key string, value any) bool {
				if key == paramRegion {
					s.fail(noSharedMemory)
				}
				if key != paramSize {
					return false
				}
				n, ok := value.(int64)
				if !ok || n < 0 {
					s.fail("%s: expected a number of bytes, got %v", paramSize, value)
				}
				size = n
				return true
			})
		case "data":
			// Parsing the elements requires the shape and datatype. Well-behaved clients send those first.
			dataAt = s.i
			if t.Shape != nil && t.Datatype != "" {
				s.data(&t)
			} else {
				s.skip(0)
			}
		default:
			s.skip(0)
		}
	})
	if s.err == nil {
		s.complete(&t, size, dataAt)
	}
	if s.err != nil {
		where := Errorf(400, "%ss[%d]: %s", kind, index, s.err)
		if t.Name != "" {
			where = badf("%s %s: %s", kind, quote(t.Name), s.err)
		}
		s.err = where
	}
	return t, size
}

// complete checks that t has all required fields. It also parses data that preceded the shape or datatype.
func (s *scanner) complete(t *Tensor, size int64, dataAt int) {
	switch {
	case t.Name == "":
		s.fail(`"name" is missing`)
	case t.Datatype == "":
		s.fail(`"datatype" is missing`)
	case t.Datatype.Size() < 0:
		s.fail(unknownDatatype, quote(string(t.Datatype)))
	case t.Shape == nil:
		s.fail(`"shape" is missing`)
	case size >= 0 && dataAt >= 0:
		s.fail("has both data and %s", paramSize)
	case size < 0 && dataAt < 0:
		s.fail("has neither data nor %s", paramSize)
	case dataAt >= 0 && t.Data == nil:
		end := s.i
		s.i = dataAt
		s.data(t)
		s.i = end
	}
}

// shape consumes a shape. On success, the result is not nil.
func (s *scanner) shape() []int64 {
	shape := []int64{}
	s.array("shape", func(i int) {
		n := s.number()
		d, ok := n.signed(64)
		switch {
		case s.err != nil:
		case i == MaxRank:
			s.fail("shape has more than %d dimensions", MaxRank)
		case !ok || d < -1 || (d == -1 && !s.foreign):
			s.fail("shape: expected a non-negative integer, got %s", errtext.ClipTo(string(n.text), 32))
		}
		shape = append(shape, d)
	})
	return shape
}

// data consumes the elements of t, given either as a flat array or as nested arrays that match the shape.
func (s *scanner) data(t *Tensor) {
	if s.err != nil {
		return
	}
	size := t.Datatype.Size()
	if size < 0 {
		s.fail(unknownDatatype, quote(string(t.Datatype)))
		return
	}
	if s.foreign {
		s.inferDimension(t.Shape)
	}
	n, err := Elements(t.Shape)
	if err != nil {
		s.fail("%s", err)
		return
	}
	// Each element takes at least one byte plus a comma. Check that the body is long enough before allocating memory
	// for the declared shape.
	if limit := int64(len(s.b)-s.i)/2 + 1; n > limit {
		got := s.count(0)
		s.fail("shape %v: expected %d elements, got %d", t.Shape, n, got)
		return
	}
	if size == 0 {
		size = 4 + 4 // length prefix plus estimated size
	}
	e := elements{scanner: s, datatype: t.Datatype, out: make([]byte, 0, int(n)*size)}
	start := s.i
	if !s.take('[', "data") {
		return
	}
	nested := len(t.Shape) > 1 && s.peek() == '['
	s.i = start
	if nested {
		e.nested(t.Shape)
	} else {
		e.flat(n)
	}
	t.Data = e.out
}

// count consumes a value and returns its number of elements, including those in nested arrays.
func (s *scanner) count(depth int) (n int64) {
	if s.peek() != '[' || depth > maxDepth { // s.skip rejects excessive nesting
		s.skip(depth)
		return 1
	}
	s.array("data", func(int) { n += s.count(depth + 1) })
	return n
}

// elements scans tensor elements of one datatype and appends them to its out field.
type elements struct {
	*scanner
	datatype Datatype
	out      []byte
	count    int // elements so far
}

// nested consumes nested arrays that match shape.
func (e *elements) nested(shape []int64) {
	if len(shape) == 1 {
		e.flat(shape[0])
		return
	}
	got := int64(0)
	e.array("an array for each dimension", func(i int) {
		if got++; got > shape[0] {
			e.skip(0)
			return
		}
		e.nested(shape[1:])
	})
	if got != shape[0] {
		e.fail("data: expected %d arrays for a dimension, got %d", shape[0], got)
	}
}

// flat consumes an array of exactly n elements.
func (e *elements) flat(n int64) {
	got := int64(0)
	if !e.take('[', "elements") {
		return
	}
	if e.peek() == ']' {
		e.i++
	} else {
		for {
			got += e.scanFast(n - got)
			if got++; got > n {
				e.skip(0)
			} else {
				e.element()
			}
			if !e.more(']') {
				break
			}
			e.count++
		}
	}
	if got != n {
		e.fail("data: expected %d elements, got %d", n, got)
	}
}

// element consumes one element.
func (e *elements) element() {
	le := binary.LittleEndian
	switch d := e.datatype; d {
	case BOOL:
		b := byte(0)
		if e.boolean() {
			b = 1
		}
		e.out = append(e.out, b)
	case BYTES:
		b := e.text("a BYTES element")
		if uint64(len(b)) > math.MaxUint32 {
			e.fail("a BYTES element must be at most %d bytes", uint32(math.MaxUint32))
			return
		}
		e.out = append(le.AppendUint32(e.out, uint32(len(b))), b...)
	case FP32:
		n := e.float()
		f, ok := n.float32()
		e.check(&n, ok)
		e.out = le.AppendUint32(e.out, math.Float32bits(f))
	case FP16, BF16:
		n := e.float()
		f, ok := n.float64()
		bits, infinity := Half(f), uint16(0x7c00)
		if d == BF16 {
			bits, infinity = bfloat(f), 0x7f80
		}
		overflows := bits&0x7fff == infinity && !math.IsInf(f, 0)
		e.check(&n, ok && !overflows)
		e.out = le.AppendUint16(e.out, bits)
	case FP64:
		n := e.float()
		f, ok := n.float64()
		e.check(&n, ok)
		e.out = le.AppendUint64(e.out, math.Float64bits(f))
	default:
		n := e.number()
		size := d.Size()
		var v uint64
		var ok bool
		if d[0] == 'U' {
			v, ok = n.unsigned(8 * size)
		} else {
			var i int64
			i, ok = n.signed(8 * size)
			v = uint64(i)
		}
		e.check(&n, ok)
		switch size {
		case 1:
			e.out = append(e.out, byte(v))
		case 2:
			e.out = le.AppendUint16(e.out, uint16(v))
		case 4:
			e.out = le.AppendUint32(e.out, uint32(v))
		case 8:
			e.out = le.AppendUint64(e.out, v)
		}
	}
}

// check records an error if ok is false, meaning that n does not fit the datatype.
func (e *elements) check(n *number, ok bool) {
	if !ok {
		e.fail("data: %s is not a valid %s at element %d", errtext.ClipTo(string(n.text), 32), e.datatype, e.count)
	}
}

// requestedOutput is an entry in a request's "outputs" array.
type requestedOutput struct {
	name    string
	binary  *bool
	classes int
}

func decodeOutputs(s *scanner) (outputs []requestedOutput) {
	names := map[string]bool{}
	s.array(`"outputs"`, func(i int) {
		if i == MaxTensors {
			s.fail("message has more than %d outputs", MaxTensors)
			return
		}
		var w requestedOutput
		var seen keySet
		s.object("an output", func(key []byte) {
			seen.add(s, key, "name", "parameters")
			switch string(key) {
			case "name":
				w.name = s.name("name")
			case "parameters":
				s.parameters("parameters", func(key string, value any) bool {
					switch key {
					case paramBinary:
						b := asBool(s, key, value)
						w.binary = &b
					case paramClasses:
						var err error
						if w.classes, err = parseClassCount(value); err != nil {
							s.fail("outputs[%d]: %s", i, err)
						}
					case paramRegion:
						s.fail("outputs[%d]: %s", i, noSharedMemory)
					}
					return false
				})
			default:
				s.skip(0)
			}
		})
		switch {
		case s.err != nil:
		case w.name == "":
			s.fail(`outputs[%d]: "name" is missing`, i)
		case names[w.name]:
			s.fail("output %s is requested twice", quote(w.name))
		}
		names[w.name] = true
		outputs = append(outputs, w)
	})
	return outputs
}

// maxParameters is the maximum number of parameters per object.
const maxParameters = 64

// parameters consumes an object of scalars. Parameters are left out of the result if the handle callback returns true
// for them.
func (s *scanner) parameters(what string, handle func(key string, value any) bool) map[string]any {
	var out map[string]any
	count := 0
	s.object(what, func(key []byte) {
		name := string(key)
		if count++; count > maxParameters || len(name) > MaxName {
			s.fail("more than %d %s, or a name longer than %d bytes", maxParameters, what, MaxName)
			return
		}
		if s.peek() == 'n' && s.literal("null") {
			return
		}
		if s.foreign && (s.peek() == '[' || s.peek() == '{') {
			s.skip(0)
			return
		}
		value := s.scalar()
		if s.err != nil || handle != nil && handle(name, value) {
			return
		}
		if _, duplicate := out[name]; duplicate {
			s.fail("parameter %s is given twice", quote(name))
			return
		}
		if out == nil {
			out = map[string]any{}
		}
		out[name] = value
	})
	return out
}

// parseClassCount parses the value of the "classification" parameter.
func parseClassCount(value any) (int, error) {
	n, ok := asUint(value)
	if !ok || n == 0 || n > math.MaxInt32 {
		return 0, badf("%s: expected a positive number of classes, got %v", paramClasses, value)
	}
	return int(n), nil
}

func asBool(s *scanner, key string, value any) bool {
	b, ok := value.(bool)
	if !ok {
		s.fail("%s: expected true or false, got %v", key, value)
	}
	return b
}

// keySet is a bit set of the known keys seen so far in an object.
type keySet uint8

// add records key if it is one of the known keys. It fails the scan if the key is a duplicate.
func (o *keySet) add(s *scanner, key []byte, known ...string) {
	for i, k := range known {
		if string(key) == k {
			if *o&(1<<i) != 0 {
				s.fail("%q is given twice", k)
			}
			*o |= 1 << i
		}
	}
}
