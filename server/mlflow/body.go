package mlflow

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

const (
	// decodeFactor is how many bytes are reserved for each byte of a body that is decoded and encoded again.
	decodeFactor = 16
	// maxDecoded limits such a body, in bytes.
	maxDecoded = maxJSON / decodeFactor
	// maxAliasBody limits a body that must be read to authorize its sender, in bytes. It needs no reservation.
	maxAliasBody = smallJSON / decodeFactor

	maxFields    = 32
	maxFieldName = 256 // in bytes of JSON
	maxTags      = 1000
)

// A payload is the JSON body of a write. It holds a part of its namespace's share of memory until it is released.
type payload struct {
	text      []byte
	fields    object // nil unless the route's body is decoded; see decodeField for the types
	unreserve func()
}

// release drops the body. It may be called more than once.
func (p *payload) release() {
	p.text = nil
	p.fields = nil
	p.unreserve()
}

// encode returns the text for MLflow. Decoded fields are encoded again, so MLflow reads what the proxy has checked.
func (p *payload) encode() []byte {
	if p.fields == nil {
		return p.text
	}
	text, _ := json.Marshal(p.fields) // it was decoded from JSON
	return text
}

// readPayload reserves memory for the body of a write, reads it and checks its fields.
func (b *Bridge) readPayload(w http.ResponseWriter, r Request, route write) (*payload, error) {
	limit, factor := int64(maxJSON), int64(1)
	if route.body == bodyDecoded {
		limit, factor = maxDecoded, decodeFactor
	}
	if route.need >= rightAlias {
		limit = maxAliasBody
	}
	if r.ContentLength > limit {
		return nil, tooLarge(r.ContentLength, limit)
	}
	size := sizeOr(r.ContentLength, limit)
	unreserve, err := b.bodies.admit(r.Context(), r.Namespace, size*factor)
	if err != nil {
		return nil, err
	}

	p := &payload{unreserve: unreserve}
	p.text, err = readSized(timedReader{http.MaxBytesReader(w, r.Body, limit), time.Now().Add(callTimeout)}, size)
	if err != nil {
		err = fmt.Errorf("%w: %w", cluster.Errorf(cluster.CodeInvalid, "cannot read the body"), err)
	} else {
		p.fields, err = route.parse(p.text)
	}
	if err != nil {
		p.release()
		return nil, err
	}
	return p, nil
}

func tooLarge(size, limit int64) error {
	return cluster.Errorf(cluster.CodeTooLarge, "the body has %d bytes, but the limit is %d", size, limit)
}

// sizeOr returns the most bytes that a body can have, given its Content-Length, which is negative if it is unknown.
func sizeOr(length, limit int64) int64 {
	if length < 0 {
		return limit
	}
	return min(length, limit)
}

// readSized is like io.ReadAll, but allocates only once if r has at most size bytes.
func readSized(r io.Reader, size int64) ([]byte, error) {
	text := bytes.NewBuffer(make([]byte, 0, size+bytes.MinRead))
	_, err := text.ReadFrom(r)
	return text.Bytes(), err
}

// A timedReader starts no read after its deadline. The caller of Serve limits how long one read can block.
type timedReader struct {
	io.Reader
	deadline time.Time
}

func (r timedReader) Read(p []byte) (int, error) {
	if time.Now().After(r.deadline) {
		return 0, errors.New("it arrives too slowly")
	}
	return r.Reader.Read(p)
}

// parse checks the names of a body's fields. If the route's body is decoded, it returns them under their listed names.
func (w write) parse(text []byte) (fields object, err error) {
	if text = bytes.TrimSpace(text); len(text) == 0 {
		text = []byte("{}")
	}
	if text[0] != '{' || !json.Valid(text) {
		return nil, cluster.Errorf(cluster.CodeInvalid, "the body must be a JSON object")
	}
	if w.body == bodyDecoded {
		fields = object{}
	}

	count := 0
	for key, value := range members(text) {
		count++
		var name string
		if count > maxFields || len(key) > maxFieldName || json.Unmarshal(key, &name) != nil {
			return nil, cluster.Errorf(cluster.CodeInvalid, "the body has too many fields, or one with too long a name")
		}
		if name == "artifact_location" && string(value) == `""` { // a form whose field was left blank
			continue
		}
		if name, err = w.field(name); err != nil {
			return nil, err
		}
		if fields == nil {
			continue
		}
		if fields[name], err = decodeField(name, value); err != nil {
			return nil, cluster.Errorf(cluster.CodeInvalid, "invalid field %q: %.200v", name, err)
		}
	}
	return fields, nil
}

// decodeField returns a []tag for the tags, a string for a string, nil for null, and a json.RawMessage for the rest.
func decodeField(name string, value []byte) (any, error) {
	switch {
	case string(value) == "null":
		return nil, nil
	case name == "tags":
		return decodeTags(value)
	case value[0] == '"':
		var s string
		err := json.Unmarshal(value, &s)
		return s, err
	}
	return json.RawMessage(value), nil
}

func decodeTags(list []byte) ([]tag, error) {
	count := 0
	for range members(list) {
		count++
	}
	if count > maxTags {
		return nil, errors.New("too many tags: set the others with further calls")
	}
	var tags []tag
	err := json.Unmarshal(list, &tags)
	return tags, err
}

// members yields the keys and values of a valid JSON object or array, as parts of its text. An array has nil keys.
// Unlike a json.Decoder, it copies nothing.
func members(text []byte) iter.Seq2[[]byte, []byte] {
	return func(yield func(key, value []byte) bool) {
		var key []byte
		start, depth, quoted := 1, 0, false
		for i := 1; i < len(text); i++ {
			switch c := text[i]; {
			case c == '\\':
				i++
			case c == '"':
				quoted = !quoted
			case quoted:
				continue
			case c == '{' || c == '[':
				depth++
			case depth > 0 && (c == '}' || c == ']'):
				depth--
			case depth == 0 && c == ':':
				key = bytes.TrimSpace(text[start:i])
				start = i + 1
			case depth == 0 && (c == ',' || i == len(text)-1):
				value := bytes.TrimSpace(text[start:i])
				if len(value) > 0 && !yield(key, value) {
					return
				}
				start = i + 1
			}
		}
	}
}
