package oip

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
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Size limits for the responses that a Client reads, in bytes.
const (
	maxResponse = 1 << 30
	maxMetadata = 16 << 20
	maxPrealloc = 64 << 20 // largest allocation based on Content-Length alone
)

// Client is a REST client for one server. Error responses are returned as an *Error with the server's status and
// message.
type Client struct {
	BaseURL string       // for example http://127.0.0.1:8080, without /v2
	HTTP    *http.Client // nil means http.DefaultClient
}

// Live returns nil if the server is alive.
func (c *Client) Live(ctx context.Context) error { return c.get(ctx, "/v2/health/live", nil) }

// Ready returns nil if the server is ready for inference.
func (c *Client) Ready(ctx context.Context) error { return c.get(ctx, "/v2/health/ready", nil) }

// ModelReady returns nil if the model is ready for inference. If version is empty, the server picks one.
func (c *Client) ModelReady(ctx context.Context, model, version string) error {
	return c.get(ctx, modelPath(model, version)+"/ready", nil)
}

// Server returns the server's metadata.
func (c *Client) Server(ctx context.Context) (m ServerMetadata, err error) {
	err = c.get(ctx, "/v2", &m)
	return m, err
}

// Metadata returns the model's metadata. If version is empty, the server picks one.
func (c *Client) Metadata(ctx context.Context, model, version string) (m ModelMetadata, err error) {
	err = c.get(ctx, modelPath(model, version), &m)
	return m, err
}

// Infer runs the model on the inputs in r. They are sent as binary data if binary is true, and as JSON otherwise. The
// request selects the encoding of the outputs.
func (c *Client) Infer(ctx context.Context, model, version string, r *Request, binary bool) (*Response, error) {
	head, tail, err := r.Encode(nil, binary)
	if err != nil {
		return nil, err
	}
	length := int64(len(head))
	for _, b := range tail {
		length += int64(len(b))
	}
	body := func() (io.ReadCloser, error) {
		parts := append(net.Buffers{head}, tail...)
		return io.NopCloser(&parts), nil
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url(modelPath(model, version)+"/infer"), nil)
	if err != nil {
		return nil, fmt.Errorf("infer: %w", err)
	}
	req.ContentLength = length
	req.GetBody = body
	req.Body, _ = body()
	req.Header.Set("Content-Type", "application/json")
	if tail != nil {
		req.Header.Set("Content-Type", "application/octet-stream")
		req.Header.Set(HeaderLength, strconv.Itoa(len(head)))
	}
	respBody, header, err := c.do(req, maxResponse)
	if err != nil {
		return nil, err
	}
	headerLen, err := ParseHeaderLength(header.Get(HeaderLength))
	if err != nil {
		return nil, err
	}
	resp, err := DecodeResponse(respBody, headerLen)
	if err != nil {
		return nil, fmt.Errorf("response from %s: %w", c.BaseURL, err)
	}
	return resp, nil
}

// ParseHeaderLength parses the value of the HeaderLength header. It returns -1 if v is empty.
func ParseHeaderLength(v string) (int, error) {
	if v == "" {
		return -1, nil
	}
	n, err := strconv.ParseUint(v, 10, 31)
	if err != nil {
		return 0, badf("%s: expected a number of bytes, got %s", HeaderLength, quote(v))
	}
	return int(n), nil
}

func modelPath(model, version string) string {
	p := "/v2/models/" + url.PathEscape(model)
	if version != "" {
		p += "/versions/" + url.PathEscape(version)
	}
	return p
}

func (c *Client) url(path string) string { return strings.TrimSuffix(c.BaseURL, "/") + path }

// Call returns the body of a response from another route of the server. With a body in JSON, the method is POST.
func (c *Client) Call(ctx context.Context, path string, body []byte) ([]byte, error) {
	method := http.MethodGet
	if body != nil {
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(ctx, method, c.url(path), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	const limit = 256 << 20
	reply, _, err := c.do(req, limit)
	return reply, err
}

// get fetches path and, if out is not nil, decodes the JSON response into out.
func (c *Client) get(ctx context.Context, path string, out any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, c.url(path), nil)
	if err != nil {
		return err
	}
	body, _, err := c.do(req, maxMetadata)
	if err != nil || out == nil {
		return err
	}
	if err := json.Unmarshal(body, out); err != nil {
		return fmt.Errorf("response from %s: %w", req.URL, err)
	}
	return nil
}

// do sends req and reads the response body. It fails if the body exceeds the given limit in bytes.
func (c *Client) do(req *http.Request, limit int64) ([]byte, http.Header, error) {
	client := c.HTTP
	if client == nil {
		client = http.DefaultClient
	}
	resp, err := client.Do(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()
	if resp.ContentLength > limit {
		return nil, nil, fmt.Errorf("response from %s: %d bytes exceeds the limit of %d",
			req.URL, resp.ContentLength, limit)
	}
	var buf bytes.Buffer
	if resp.ContentLength > 0 {
		buf.Grow(int(min(resp.ContentLength, maxPrealloc)) + bytes.MinRead)
	}
	n, err := buf.ReadFrom(io.LimitReader(resp.Body, limit+1))
	if err != nil {
		return nil, nil, fmt.Errorf("response from %s: %w", req.URL, err)
	}
	if n > limit {
		return nil, nil, fmt.Errorf("response from %s: more than %d bytes", req.URL, limit)
	}
	if resp.StatusCode/100 != 2 {
		return nil, nil, responseError(resp, buf.Bytes())
	}
	return buf.Bytes(), resp.Header, nil
}

// responseError converts an error response to an *Error.
func responseError(resp *http.Response, body []byte) error {
	var e ErrorResponse
	if err := json.Unmarshal(body, &e); err != nil || e.Error == "" {
		e.Error = resp.Status
		if text := strings.TrimSpace(string(body)); text != "" {
			e.Error += ": " + errtext.ClipTo(text, 512)
		}
	}
	return &Error{Status: resp.StatusCode, Message: e.Error, Code: e.Code}
}

// StatusOf returns the HTTP status of the *Error in err's chain, or 0 if there is none.
func StatusOf(err error) int {
	var e *Error
	if errors.As(err, &e) {
		return e.Status
	}
	return 0
}

// CodeOf returns the code of the *Error in err's chain, or "" if there is none.
func CodeOf(err error) string {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Code
	}
	return ""
}
