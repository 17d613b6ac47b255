package oip

import (
	"bytes"
	"slices"
)

// Other servers take and send JSON that a worker refuses. MLServer, for example, has null for a missing value, -1 in
// shapes, and lists as parameters. The functions in this file let such messages pass.

// Outline returns a request without its tensors, and with only its scalar parameters. It returns nil unless the request
// can pass to another server unchanged: both it and its response must be plain JSON. See DecodeRequest for headerLen.
func Outline(body []byte, headerLen int) *Request {
	if headerLen >= 0 && headerLen != len(body) {
		return nil
	}
	var r Request
	s := &scanner{b: body, foreign: true}
	plain := true
	inspect := func(key string, value any) bool {
		asksBinary := (key == paramOutput || key == paramBinary) && value != false
		plain = plain && !asksBinary && key != paramSize && key != paramRegion
		return false
	}
	s.object("an inference request", func(key []byte) {
		switch string(key) {
		case "id":
			r.ID = s.name("id")
		case "parameters":
			r.Parameters = s.parameters("parameters", inspect)
		case "inputs", "outputs":
			s.array("tensors", func(int) {
				s.object("a tensor", func(key []byte) {
					if string(key) == "parameters" {
						s.parameters("parameters", inspect)
					} else {
						s.skip(0)
					}
				})
			})
		default:
			s.skip(0)
		}
	})
	s.end()
	if s.err != nil || !plain || r.checkParameters() != nil {
		return nil
	}
	return &r
}

// Rename returns a JSON response with another model's name and version. It also sets the ID, unless that is "".
func Rename(body []byte, model, version, id string) ([]byte, error) {
	out := appendString(append(make([]byte, 0, len(body)+MaxName), `{"model_name":`...), model)
	out = appendString(append(out, `,"model_version":`...), version)
	replaced := []string{"model_name", "model_version"}
	if id != "" {
		out = appendString(append(out, `,"id":`...), id)
		replaced = append(replaced, "id")
	}

	s := &scanner{b: body}
	hasOutputs := false
	s.object("an inference response", func(key []byte) {
		name, start := string(key), s.i
		s.skip(0)
		hasOutputs = hasOutputs || name == "outputs"
		if s.err == nil && !slices.Contains(replaced, name) {
			out = append(appendString(append(out, ','), name), ':')
			out = append(out, bytes.TrimSpace(body[start:s.i])...)
		}
	})
	s.end()
	if s.err == nil && !hasOutputs {
		s.fail(`"outputs" is missing`)
	}
	if s.err != nil {
		return nil, s.err
	}
	return append(out, '}'), nil
}

// DecodeForeignResponse is like DecodeResponse, but reads a missing float as NaN, computes a dimension of -1, and
// leaves out the parameters that are not scalars.
func DecodeForeignResponse(body []byte, headerLen int) (*Response, error) {
	return decodeResponse(body, headerLen, true)
}

// skipNull consumes a null in another server's message, and reports whether there was one.
func (s *scanner) skipNull() bool { return s.foreign && s.peek() == 'n' && s.literal("null") }

// float consumes an element of a floating-point tensor.
func (s *scanner) float() number {
	if s.foreign && s.skipNull() {
		return number{text: nanText}
	}
	return s.number()
}

var nanText = []byte("NaN")

// inferDimension replaces a dimension of -1 by the size that the next value gives it. It consumes nothing.
func (s *scanner) inferDimension(shape []int64) {
	i := slices.Index(shape, -1)
	if i < 0 {
		return
	}
	shape[i] = 1
	if others, err := Elements(shape); err == nil && others > 0 {
		start := s.i
		shape[i] = s.count(0) / others
		s.i = start
	}
}
