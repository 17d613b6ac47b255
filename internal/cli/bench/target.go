package bench

import (
	"bytes"
	"crypto/tls"
	"net/http"
	"net/url"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/internal/direct"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/loadtest"
	"github.com/rxvision/rxvision/internal/origin"
)

// MaxClients is the largest number of concurrent clients that a benchmark accepts.
const MaxClients = 4096

// Encodings of the tensors in requests and responses.
const (
	BodyJSON   = "json"
	BodyBinary = "binary"
	BodyGRPC   = "grpc"
)

// Bodies lists the encodings.
var Bodies = []string{BodyJSON, BodyBinary, BodyGRPC}

// Target is a model on a gateway or a worker.
type Target struct {
	Base    *url.URL
	Model   string
	Version string // empty lets the server choose
	TLS     *tls.Config
	Header  http.Header // added to every request
}

// Client returns a client for individual requests to the target's server.
func (t Target) Client() *oip.Client {
	transport := &http.Transport{
		TLSClientConfig: t.TLS, Proxy: direct.Prefer, DisableCompression: true,
		MaxIdleConnsPerHost: MaxIdleConnections,
	}
	client := &http.Client{Transport: withHeader{t.Header, transport}, CheckRedirect: origin.Stay}
	return &oip.Client{BaseURL: t.Base.String(), HTTP: client}
}

// MaxIdleConnections is the number of connections that a Client keeps open.
const MaxIdleConnections = 256

// withHeader adds headers to each request.
type withHeader struct {
	header http.Header
	next   http.RoundTripper
}

// RoundTrip implements http.RoundTripper.
func (w withHeader) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	for name, values := range w.header {
		r.Header[name] = values
	}
	return w.next.RoundTrip(r)
}

// Dial prepares r for a load test. The request and its response use the encoding named by body.
func (t Target) Dial(r oip.Request, body string) (loadtest.Dial, error) {
	if body == BodyGRPC {
		message, err := proto.Marshal(GRPCRequest(t.Model, t.Version, r.Inputs))
		return loadtest.GRPC(t.Base, t.TLS, pb.GRPCInferenceService_ModelInfer_FullMethodName, t.Header, message), err
	}
	r.BinaryOutput = body == BodyBinary
	head, tail, err := r.Encode(nil, r.BinaryOutput)
	if err != nil {
		return nil, err
	}
	header := http.Header{"Content-Type": {"application/json"}}
	if r.BinaryOutput {
		header = http.Header{"Content-Type": {"application/octet-stream"}, oip.HeaderLength: {strconv.Itoa(len(head))}}
	}
	for name, values := range t.Header {
		header[name] = values
	}
	target, err := url.Parse(t.Base.String() + ModelPath("/v2", t.Model, t.Version, "infer"))
	return loadtest.HTTP(target, t.TLS, header, append(head, bytes.Join(tail, nil)...)), err
}

// FileRequest returns a request whose input is a raw file. It requests binary output, which supports all data types.
func FileRequest(in oip.TensorMetadata, file []byte) *oip.Request {
	one := slices.Repeat([]int64{1}, len(in.Shape))
	return &oip.Request{Inputs: []oip.Tensor{oip.FromStrings(in.Name, one, string(file))}, BinaryOutput: true}
}

// GRPCRequest returns an inference request with raw inputs.
func GRPCRequest(model, version string, inputs []oip.Tensor) *pb.ModelInferRequest {
	m := &pb.ModelInferRequest{ModelName: model, ModelVersion: version}
	for _, in := range inputs {
		m.Inputs = append(m.Inputs, &pb.ModelInferRequest_InferInputTensor{
			Name: in.Name, Datatype: string(in.Datatype), Shape: in.Shape,
		})
		m.RawInputContents = append(m.RawInputContents, in.Data)
	}
	return m
}

// ModelPath returns the URL path of one of a model's endpoints.
func ModelPath(prefix, model, version, call string) string {
	p := prefix + "/models/" + url.PathEscape(model)
	if version != "" {
		p += "/versions/" + url.PathEscape(version)
	}
	return p + "/" + call
}
