package wire

import (
	"encoding/json"
	"net/http"
	"strconv"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// Response is a replica's response.
type Response struct {
	*http1.Reply
	Version *routing.Version
	Replica *routing.Replica
	Buffer  *[]byte     // backs the body, unless it is nil
	Fields  http.Header // replaces the headers of Reply if net/http has read the response
}

// Encoding returns how the body is encoded, for oip.DecodeResponseAs.
func (a *Response) Encoding() string { return bodyEncoding(a.Header) }

// Header returns the first value of a header, or "".
func (a *Response) Header(name string) string {
	if a.Fields != nil {
		return a.Fields.Get(name)
	}
	return a.Reply.Header(name)
}

// Code returns the code of a worker's error, or "".
func (a *Response) Code() string {
	var body oip.ErrorResponse
	_ = json.Unmarshal(a.Body, &body) // other bodies have no code
	return body.Code
}

// SizeWith returns the combined size of the response and its request, in bytes.
func (a *Response) SizeWith(request [][]byte) int64 {
	n := int64(len(a.Body))
	for _, part := range request {
		n += int64(len(part))
	}
	return n
}

// Rejected reports whether the replica blames the request.
func (a *Response) Rejected() bool { return a.Status/100 == 4 }

// Decode parses the response. The tensors alias the call's buffer.
func (a *Response) Decode() (*oip.Response, error) {
	r, err := oip.DecodeResponseAs(a.Body, a.Encoding())
	if err != nil {
		return nil, oip.Errorf(502, "cannot decode the replica's response: %v", err)
	}
	return r, nil
}

// bodyEncoding returns a string that describes how a body is encoded. For a gRPC message, the string is
// oip.ContentProtobuf. Otherwise it is the value of oip.HeaderLength, the length of the body's JSON part.
func bodyEncoding(header func(name string) string) string {
	if header("Content-Type") == oip.ContentProtobuf {
		return oip.ContentProtobuf
	}
	return header(oip.HeaderLength)
}

// AsError converts a non-200 response to an error.
func (a *Response) AsError() error {
	var body oip.ErrorResponse
	if err := json.Unmarshal(a.Body, &body); err != nil || body.Error == "" {
		body.Error = "the model returned status " + strconv.Itoa(a.Status)
	}
	return oip.Errorf(a.Status, "%s", body.Error).WithCode(body.Code)
}
