package worker

import (
	"encoding/binary"
	"encoding/json"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// wireFormat is the encoding of an inference request and its response.
type wireFormat struct {
	task      string // if set, an image file is sent for this task; see vision.NewRequest
	v1        bool   // JSON of KServe's V1 protocol
	protobuf  bool   // a gRPC message, forwarded by a gateway
	rawJSON   bool   // the client of a raw request asks for a JSON response
	headerLen int    // length of the JSON part for the default format; see oip.ParseHeaderLength
}

// formatOf returns the format that the route and the request headers declare.
func formatOf(x *http1.Exchange, at route.Match) (wireFormat, error) {
	v1 := at.Codec == route.Predict
	headerLen, err := oip.ParseHeaderLength(x.Header(oip.HeaderLength))
	protobuf := !v1 && x.Header("Content-Type") == oip.ContentProtobuf
	rawJSON := headerLen == 0 && x.Header("Accept") == "application/json"
	return wireFormat{task: at.Part, v1: v1, protobuf: protobuf, rawJSON: rawJSON, headerLen: headerLen}, err
}

// decode parses a request for m. The request's inputs alias the body. Returning the request by value saves an
// allocation for protobuf requests.
func (f wireFormat) decode(x *http1.Exchange, m *model, body *[]byte) (_ oip.Request, err error) {
	var r *oip.Request
	switch {
	case f.task != "":
		r, err = vision.NewRequest(f.task, x.Query(), x.Header("Content-Type"), body)
	case f.protobuf:
		c, err := oip.DecodeCall(*body)
		return c.Request, err
	case f.v1:
		r, err = oip.DecodePredict(*body, m.metadata.Inputs)
	case f.headerLen == 0:
		if r, err = m.raw(body); err == nil {
			r.BinaryOutput = !f.rawJSON // as in Triton, the response is binary by default
		}
	default:
		r, err = oip.DecodeRequest(*body, f.headerLen)
	}
	if err != nil {
		return oip.Request{}, err
	}
	return *r, nil
}

// respond encodes and writes the response. If it returns an error, nothing has been written.
func (f wireFormat) respond(x *http1.Exchange, r *oip.Request, response *oip.Response, queued time.Duration) error {
	var parts [][]byte
	switch {
	case f.task != "":
		result, err := vision.NewResponse(response)
		if err != nil {
			return err
		}
		text, err := json.Marshal(result)
		if err != nil {
			return err
		}
		x.SetHeader("Content-Type", "application/json")
		parts = [][]byte{text}
	case f.protobuf:
		var err error
		if parts, err = response.EncodeMessage(); err != nil {
			return err
		}
		x.SetHeader("Content-Type", oip.ContentProtobuf)
	case f.v1:
		text, err := response.EncodePredictions()
		if err != nil {
			return err
		}
		x.SetHeader("Content-Type", "application/json")
		parts = [][]byte{text}
	default:
		out := buffers.Get().(*[]byte)
		defer putBuffer(out)
		head, tail, err := response.Encode((*out)[:0], r)
		if err != nil {
			return err
		}
		*out = head
		x.SetHeader("Content-Type", "application/json")
		if tail != nil {
			x.SetHeader("Content-Type", "application/octet-stream")
			x.SetHeader(oip.HeaderLength, strconv.Itoa(len(head)))
		}
		parts = append([][]byte{head}, tail...)
	}
	x.SetHeader(oip.HeaderQueueTime, strconv.FormatInt(queued.Microseconds(), 10))
	// Ignore write errors: the inference counts as successful even if the client has disconnected.
	_ = x.RespondCompressed(parts...)
	return nil
}

// raw builds a request from a body that holds only the data of the model's single input. Clients select this format
// by setting Inference-Header-Content-Length to 0. A variable dimension is derived from the body size. For a BYTES
// input the body becomes the only element, so a file can be sent as is.
//
// Source: Triton's binary tensor data extension, "Raw Binary Request".
func (m *model) raw(body *[]byte) (*oip.Request, error) {
	if n := len(m.metadata.Inputs); n != 1 {
		return nil, oip.Errorf(http.StatusBadRequest,
			"%s is 0, but the model has %d inputs: a raw request needs exactly one", oip.HeaderLength, n)
	}
	in := m.metadata.Inputs[0]
	t := oip.Tensor{Name: in.Name, Datatype: in.Datatype, Shape: slices.Clone(in.Shape)}
	if m.batched && slices.Contains(t.Shape[1:], -1) {
		t.Shape[0] = 1 // as in Triton, the body is one row
	}
	// Find the last variable dimension. The stride is the number of bytes per unit of that dimension.
	variable, stride := -1, int64(max(1, t.Datatype.Size()))
	for i, d := range t.Shape {
		if d >= 0 {
			stride *= d
			continue
		}
		if variable >= 0 && t.Datatype != oip.BYTES {
			return nil, oip.Errorf(http.StatusBadRequest,
				"%s is 0, but input %q has shape %v: a raw request allows only one variable dimension",
				oip.HeaderLength, in.Name, in.Shape)
		}
		variable = i
		t.Shape[i] = 1
	}
	switch {
	case t.Datatype == oip.BYTES:
		*body = slices.Insert(*body, 0, binary.LittleEndian.AppendUint32(nil, uint32(len(*body)))...)
	case variable >= 0 && stride > 0:
		t.Shape[variable] = int64(len(*body)) / stride
	}
	t.Data = *body
	return &oip.Request{Inputs: []oip.Tensor{t}}, nil // Bind validates the size
}
