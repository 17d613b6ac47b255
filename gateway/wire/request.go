// Package wire holds the requests and responses that the gateway exchanges with replicas, and the errors that several
// stages need to recognize. It sends nothing.
package wire

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// Protocol is the format of a request. It also determines what the status of the response means.
type Protocol int

// The values of Protocol.
const (
	Tensors Protocol = iota // the Open Inference Protocol
	OpenAI                  // the body names the model
	Opaque                  // whatever a plain HTTP service takes
)

// Request is a request in the form in which a replica receives it.
type Request struct {
	Protocol     Protocol
	Method, Path string // by default, POST to the version's inference path
	Header       []http1.Field
	Body         [][]byte
	Head         func(model string) []byte // if set, returns the first of the body's two parts
}

// Addressed returns the request with the replica's name for the model.
func (e Request) Addressed(v *routing.Version, to *routing.Replica) Request {
	if e.Head == nil {
		return e
	}
	name := cmp.Or(to.ServedName, v.Metadata.Name)
	if to.Protocol == "" {
		name += ":" + strconv.FormatUint(v.Number, 10)
	}
	e.Body = [][]byte{e.Head(name), e.Body[1]}
	return e
}

// Clone returns a copy that outlasts the call's buffer.
func (e Request) Clone() Request {
	e.Header = slices.Clone(e.Header)
	if e.Head != nil {
		e.Body = [][]byte{e.Body[0], slices.Clone(e.Body[1])}
	} else {
		e.Body = [][]byte{slices.Concat(e.Body...)}
	}
	return e
}

// Encoding returns how the body is encoded, for oip.DecodeRequestAs.
func (e Request) Encoding() string {
	return bodyEncoding(func(name string) string {
		if i := slices.IndexFunc(e.Header, func(f http1.Field) bool { return f.Name == name }); i >= 0 {
			return e.Header[i].Value
		}
		return ""
	})
}

// Decode parses the request. If the request is a gRPC message, the result asks for binary outputs.
func (e Request) Decode() (*oip.Request, error) {
	encoding := e.Encoding()
	if encoding == "0" {
		return nil, oip.Errorf(http.StatusBadRequest,
			"the model takes entity keys, so it needs named inputs: remove the header %s: 0", oip.HeaderLength)
	}
	body := e.Body[0]
	if len(e.Body) > 1 {
		body = slices.Concat(e.Body...)
	}
	r, err := oip.DecodeRequestAs(body, encoding)
	if err == nil && encoding == oip.ContentProtobuf {
		r = WithBinaryOutputs(r)
	}
	return r, err
}

// EncodeBinary returns r with its tensors in binary form.
func EncodeBinary(r *oip.Request) (Request, error) {
	head, tail, err := r.Encode(nil, true)
	header := []http1.Field{
		{Name: "Content-Type", Value: "application/octet-stream"},
		{Name: oip.HeaderLength, Value: strconv.Itoa(len(head))},
	}
	return Request{Header: header, Body: append([][]byte{head}, tail...)}, err
}

// WithBinaryOutputs returns a copy of r that asks for all outputs in binary form.
func WithBinaryOutputs(r *oip.Request) *oip.Request {
	all := *r
	all.BinaryOutput = true
	all.Outputs = slices.Clone(r.Outputs)
	for i := range all.Outputs {
		all.Outputs[i].Binary = true
	}
	return &all
}
