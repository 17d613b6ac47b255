package gateway

import (
	"encoding/json"
	"net/http"
	"strconv"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// replicaResponse is a replica's response. Unless it has events, it is fully buffered, which allows a retry if the
// replica dies mid-response.
type replicaResponse struct {
	*http1.Reply
	version *routing.Version
	replica *routing.Replica
	buffer  *[]byte // backs the body, unless it is nil

	// These are set if the replica was asked for events.
	header http.Header
	events *eventStream // nil if it has sent none
}

// Header returns the first value of a header, or "".
func (a *replicaResponse) Header(name string) string {
	if a.header != nil {
		return a.header.Get(name)
	}
	return a.Reply.Header(name)
}

// code returns the code of a worker's error, or "".
func (a *replicaResponse) code() string {
	var body oip.ErrorResponse
	_ = json.Unmarshal(a.Body, &body) // other bodies have no code
	return body.Code
}

// sizeWith returns the combined size of the response and its request, in bytes.
func (a *replicaResponse) sizeWith(request [][]byte) int64 {
	n := int64(len(a.Body))
	for _, part := range request {
		n += int64(len(part))
	}
	return n
}

// rejected reports whether the replica blames the request.
func (a *replicaResponse) rejected() bool { return a.Status/100 == 4 }

// decode parses the response. The tensors alias the call's buffer.
func (a *replicaResponse) decode() (*oip.Response, error) {
	return decodeResponse(a.Body, bodyEncoding(a.Header))
}

// bodyEncoding returns a string that describes how a body is encoded. For a gRPC message, the string is
// oip.ContentProtobuf. Otherwise it is the value of oip.HeaderLength, the length of the body's JSON part.
func bodyEncoding(header func(name string) string) string {
	if header("Content-Type") == oip.ContentProtobuf {
		return oip.ContentProtobuf
	}
	return header(oip.HeaderLength)
}

// decodeResponse parses the body of a replica's response.
func decodeResponse(body []byte, encoding string) (*oip.Response, error) {
	r, err := oip.DecodeResponseAs(body, encoding)
	if err != nil {
		return nil, oip.Errorf(502, "cannot decode the replica's response: %v", err)
	}
	return r, nil
}

// asError converts a non-200 response to an error.
func (a *replicaResponse) asError() error {
	var body oip.ErrorResponse
	if err := json.Unmarshal(a.Body, &body); err != nil || body.Error == "" {
		body.Error = "the model returned status " + strconv.Itoa(a.Status)
	}
	return oip.Errorf(a.Status, "%s", body.Error).WithCode(body.Code)
}
