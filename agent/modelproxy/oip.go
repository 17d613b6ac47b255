package modelproxy

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// maxBody limits each response, and all buffered requests together, in bytes.
const maxBody = 256 << 20

// serverPath returns the path of the model at the server. It names no version, because the server has its own numbers.
func (p *proxy) serverPath() string { return "/v2/models/" + url.PathEscape(p.Server.Name) }

func (p *proxy) version() string { return strconv.FormatUint(p.Version, 10) }

// infer does for a gateway what a worker does. It takes every encoding that gateways send, queues the request until a
// slot is free, and answers under the model's name and version in the registry.
func (p *proxy) infer(w http.ResponseWriter, r *http.Request) int {
	switch {
	case r.ContentLength < 0 || r.ContentLength > maxBody:
		discard(r)
		return p.fail(w, oip.TooLarge(r.ContentLength, maxBody, ""))
	case !p.memory.TryAcquire(r.ContentLength):
		discard(r)
		return p.fail(w, oip.Errorf(http.StatusTooManyRequests, "request memory limit reached; retry later"))
	}
	defer p.memory.Release(r.ContentLength)
	body := make([]byte, r.ContentLength)
	if _, err := io.ReadFull(r.Body, body); err != nil {
		return p.fail(w, err)
	}
	binary, err := p.takesBinary(r.Context())
	if err != nil {
		return p.failCall(w, r, err)
	}
	request, unchanged, err := planRequest(r, body, binary)
	if err != nil {
		return p.fail(w, err)
	}

	start := time.Now()
	release, err := p.awaitSlot(r, request.Timeout())
	if err != nil {
		return p.fail(w, err)
	}
	defer release()
	queued := time.Since(start).Microseconds()
	var parts net.Buffers
	if unchanged {
		parts, err = p.pass(w.Header(), r, body, request.ID)
	} else {
		parts, err = p.translate(w.Header(), r, request, binary)
	}
	release()
	if err != nil {
		return p.failCall(w, r, err)
	}

	if p.Server.Slots > 0 { // otherwise the queue is the server's, and unknown
		w.Header().Set(oip.HeaderQueueTime, strconv.FormatInt(queued, 10))
		p.stats.queued.Add(queued)
	}
	w.Header().Set("Content-Length", strconv.FormatInt(size(parts), 10))
	_, _ = parts.WriteTo(w) // fails only if the gateway has left
	return http.StatusOK
}

// failCall is like fail for the error of a call to the server. One without a status means that the connection failed.
func (p *proxy) failCall(w http.ResponseWriter, r *http.Request, err error) int {
	if notSent(err) {
		return p.decline(w, r, route.DeclinedUnavailable)
	}
	if oip.StatusOf(err) == 0 {
		p.abort(r, err) // as when a worker crashes
	}
	return p.fail(w, err)
}

// awaitSlot is like acquire, but gives up after the request's own queue timeout, unless that is 0. It also leaves half
// of the gateway's time for the work. Under overload, each request would otherwise get its slot when its time is up.
func (p *proxy) awaitSlot(r *http.Request, timeout time.Duration) (release func(), err error) {
	ctx := r.Context()
	status := http.StatusGatewayTimeout
	total, ok := oip.ParseTimeout(r.Header.Get(oip.HeaderTimeout))
	if ok && (timeout == 0 || total/2 < timeout) {
		timeout = total / 2
		status = http.StatusTooManyRequests
	}
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	if release, err = p.acquire(ctx); err != nil {
		return nil, oip.Errorf(status, "the request timed out while all %d slots were taken", p.Server.Slots)
	}
	return release, nil
}

func isMessage(r *http.Request) bool { return r.Header.Get("Content-Type") == oip.ContentProtobuf }

// planRequest decodes a request, or returns only its outline if the server is to get it unchanged. JSON is converted
// only for a server that takes binary tensors, and only if they can hold it.
func planRequest(r *http.Request, body []byte, binary bool) (request *oip.Request, unchanged bool, err error) {
	if binary {
		if request, err = decodeRequest(r, body); err == nil {
			return request, false, nil
		}
	}
	if length, err := oip.ParseHeaderLength(r.Header.Get(oip.HeaderLength)); err == nil && !isMessage(r) {
		if outline := oip.Outline(body, length); outline != nil {
			return outline, true, nil
		}
	}
	request, err = decodeRequest(r, body)
	return request, false, err
}

func decodeRequest(r *http.Request, body []byte) (*oip.Request, error) {
	if isMessage(r) {
		call, err := oip.DecodeCall(body)
		if err != nil {
			return nil, err
		}
		return &call.Request, nil
	}
	length, err := oip.ParseHeaderLength(r.Header.Get(oip.HeaderLength))
	if err != nil {
		return nil, err
	}
	if length == 0 {
		return nil, oip.Errorf(http.StatusBadRequest,
			"a model with its own server needs named inputs: remove the header %s: 0", oip.HeaderLength)
	}
	return oip.DecodeRequest(body, length)
}

// encodeResponse encodes a response as the gateway's request r asks, and sets the headers that describe the encoding.
func encodeResponse(h http.Header, r *http.Request, request *oip.Request, response *oip.Response) (net.Buffers, error) {
	if isMessage(r) {
		h.Set("Content-Type", oip.ContentProtobuf)
		return response.EncodeMessage()
	}
	head, tail, err := response.Encode(nil, request)
	return joinParts(h, head, tail), err
}

// joinParts returns the body of an encoded request or response, and sets the headers that describe it.
func joinParts(h http.Header, head []byte, tail [][]byte) net.Buffers {
	h.Set("Content-Type", "application/json")
	if tail != nil {
		h.Set("Content-Type", "application/octet-stream")
		h.Set(oip.HeaderLength, strconv.Itoa(len(head)))
	}
	return append(net.Buffers{head}, tail...)
}

func size(parts net.Buffers) (n int64) {
	for _, part := range parts {
		n += int64(len(part))
	}
	return n
}

// takesBinary reports whether the server has Triton's extension for binary tensors. Others get JSON.
func (p *proxy) takesBinary(ctx context.Context) (bool, error) {
	if known := p.binary.Load(); known != nil {
		return *known, nil
	}
	var server oip.ServerMetadata
	err := p.query(ctx, "/v2", &server)
	if err != nil && oip.StatusOf(err) != http.StatusNotFound {
		return false, err
	}
	binary := slices.Contains(server.Extensions, "binary_tensor_data")
	p.binary.Store(&binary)
	return binary, nil
}

// pass runs a JSON request on the server. It returns the renamed response, and sets its headers.
func (p *proxy) pass(h http.Header, r *http.Request, body []byte, id string) (net.Buffers, error) {
	answer, _, err := p.call(r, body, nil)
	if err != nil {
		return nil, err
	}
	if answer, err = oip.Rename(answer, p.Model, p.version(), id); err != nil {
		return nil, undecodable(err)
	}
	return joinParts(h, answer, nil), nil
}

func undecodable(err error) error {
	return oip.Errorf(http.StatusBadGateway, "cannot decode the model server's response: %v", err)
}

// translate is like pass, but converts between the encodings of the gateway and the server.
func (p *proxy) translate(h http.Header, r *http.Request, request *oip.Request, binary bool) (net.Buffers, error) {
	sent := *request
	sent.BinaryOutput = binary
	sent.Outputs = slices.Clone(request.Outputs)
	for i := range sent.Outputs {
		sent.Outputs[i].Binary = binary
	}
	head, tail, err := sent.Encode(nil, binary)
	if err != nil {
		return nil, oip.Errorf(http.StatusBadRequest, "%s", err)
	}

	answer, length, err := p.call(r, head, tail)
	if err != nil {
		return nil, err
	}
	response, err := oip.DecodeForeignResponse(answer, length)
	if err != nil {
		return nil, undecodable(err)
	}

	response.ModelName = p.Model
	response.ModelVersion = p.version()
	response.ID = request.ID
	parts, err := encodeResponse(h, r, request, response)
	if err != nil && oip.StatusOf(err) == 0 {
		err = undecodable(err)
	}
	return parts, err
}

// call sends the server an encoded request, and returns its response.
func (p *proxy) call(r *http.Request, head []byte, tail [][]byte) (_ []byte, headerLen int, _ error) {
	req, err := p.post(r, p.serverPath()+"/infer", nil, 0)
	if err != nil {
		return nil, 0, err
	}
	parts := joinParts(req.Header, head, tail)
	req.ContentLength = size(parts)
	req.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(new(slices.Clone(parts))), nil }
	req.Body, _ = req.GetBody()
	req.Header["Idempotency-Key"] = nil // not sent; lets the transport retry if the server has closed an idle connection
	resp, err := p.transport.RoundTrip(req)
	if err != nil {
		return nil, 0, err
	}
	defer resp.Body.Close()

	body := bytes.NewBuffer(make([]byte, 0, min(max(resp.ContentLength, 0), maxBody)+bytes.MinRead))
	_, err = body.ReadFrom(http.MaxBytesReader(nil, resp.Body, maxBody))
	switch {
	case errors.As(err, new(*http.MaxBytesError)):
		return nil, 0, oip.Errorf(http.StatusBadGateway, "the model's response exceeds the limit of %d bytes", maxBody)
	case err != nil:
		return nil, 0, err
	case resp.StatusCode != http.StatusOK:
		return nil, 0, serverError(resp.StatusCode, body.Bytes())
	}
	if headerLen, err = oip.ParseHeaderLength(resp.Header.Get(oip.HeaderLength)); err != nil {
		return nil, 0, undecodable(err)
	}
	return body.Bytes(), headerLen, nil
}

// describe returns a handler for the model's metadata, or for the JSON object at a path below it.
func (p *proxy) describe(suffix string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		fields := map[string]json.RawMessage{}
		if err := p.query(r.Context(), p.serverPath()+suffix, &fields); err != nil {
			p.fail(w, err)
			return
		}
		if fields == nil {
			p.fail(w, errors.New("the model server describes the model as null"))
			return
		}
		fields["name"] = fmt.Appendf(nil, "%q", p.Model)
		if suffix == "" {
			fields["versions"] = fmt.Appendf(nil, "[%q]", p.version())
		}
		respond(w, http.StatusOK, fields)
	}
}

// statistics reports the model's statistics, but not those of other models in the same server. The sum over the
// server's own versions counts as the registry's version.
func (p *proxy) statistics(w http.ResponseWriter, r *http.Request) {
	var all oip.StatisticsResponse
	if err := p.query(r.Context(), p.serverPath()+"/stats", &all); err != nil {
		p.fail(w, err)
		return
	}
	sum := oip.ModelStatistics{Name: p.Model, Version: p.version()}
	for i, m := range all.Models {
		if m.Name == p.Server.Name {
			sum.Add(&all.Models[i])
		}
	}

	// A gateway concatenates the memory usage of all replicas.
	const maxMemoryUsage = 16 << 10
	if text, _ := json.Marshal(sum.Memory); len(text) > maxMemoryUsage {
		p.fail(w, fmt.Errorf("memory_usage in the model server's statistics has more than %d bytes", maxMemoryUsage))
		return
	}
	respond(w, http.StatusOK, oip.StatisticsResponse{Models: []oip.ModelStatistics{sum}})
}
