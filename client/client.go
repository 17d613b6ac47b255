package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

// Limits on the bytes that are read from a response.
const (
	maxErrorText = 64 << 10
	maxJSON      = 256 << 20
)

// Client calls a server's HTTP API. It covers models, aliases, artifacts and the Nomad routes that `rxvision job`
// needs. For other routes, use Call or github.com/hashicorp/nomad/api.
type Client struct {
	addr  string
	token string
	http  *http.Client

	namespace string // for requests that name none

	onWait    func(time.Duration) // may be nil
	skipQueue bool                // see inTurn
}

// New returns a client for the server at addr, such as http://127.0.0.1:7646. The token may be empty. A nil client
// means http.DefaultClient. Redirects to another scheme, host or port are always refused.
func New(addr, token string, client *http.Client) (*Client, error) {
	u, err := url.Parse(addr)
	isHTTP := err == nil && (u.Scheme == "http" || u.Scheme == "https")
	if !isHTTP || u.Host == "" {
		return nil, cluster.Errorf(cluster.CodeInvalid, "address %q: use the form http://HOST:PORT", addr)
	}
	if client == nil {
		client = http.DefaultClient
	}
	return &Client{addr: u.Scheme + "://" + u.Host, token: token, http: withinOrigin(*client)}, nil
}

// withinOrigin returns a client that takes neither a token nor a request's body to another origin.
func withinOrigin(client http.Client) *http.Client {
	const maxRedirects = 10
	ownCheck := client.CheckRedirect
	client.CheckRedirect = func(next *http.Request, via []*http.Request) error {
		if ownCheck != nil {
			if err := ownCheck(next, via); err != nil {
				return err
			}
		}

		first := via[0].URL
		if next.URL.Scheme != first.Scheme || !strings.EqualFold(next.URL.Host, first.Host) {
			return cluster.Errorf(cluster.CodeInvalid,
				"refused a redirect to %q, which must not get the token: if you trust it, use that address",
				next.URL.Scheme+"://"+next.URL.Host)
		}
		if len(via) >= maxRedirects {
			return errors.New("too many redirects")
		}
		return nil
	}
	return &client
}

// Addr returns the server's address in the form SCHEME://HOST.
func (c *Client) Addr() string { return c.addr }

// Namespace returns the namespace of the requests that name none.
func (c *Client) Namespace() string { return cmp.Or(c.namespace, cluster.DefaultNamespace) }

// InNamespace returns a client whose requests use the namespace, unless they name one. "" means the default namespace.
func (c *Client) InNamespace(namespace string) *Client {
	in := *c
	in.namespace = namespace
	return &in
}

// readOnly lists the routes that change nothing, although their method is PUT.
var readOnly = map[string]bool{"/v1/jobs/parse": true, "/v1/jobs/what-if": true, "/v1/planner/check": true}

// do sends a request and returns the response if its status is 2xx. Otherwise it reconstructs the server's
// *cluster.Error.
func (c *Client) do(
	ctx context.Context, method string, path []string, query url.Values, body io.Reader, size int64,
) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, c.url(path, query), body)
	if err != nil {
		return nil, err
	}
	if body != nil {
		req.ContentLength = size
	}
	if c.token != "" {
		req.Header.Set("X-Nomad-Token", c.token)
	}
	if size > apitype.MaxBody { // let the server reject the request before a large body is sent
		req.Header.Set("Expect", "100-continue")
	}
	if c.skipQueue {
		req.Header.Set("Prefer", "wait=0")
	}
	if readOnly[req.URL.Path] {
		req.Header["Idempotency-Key"] = nil // net/http then repeats the request if a reused connection closes
	}
	res, err := c.http.Do(req)
	if errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("server %s: the connection closed before the response to %s %s: %w",
			c.addr, method, req.URL.Path, io.EOF)
	}
	if err != nil {
		return nil, fmt.Errorf("server %s: %w", c.addr, simplifyError(err))
	}
	if res.StatusCode >= 200 && res.StatusCode < 300 {
		return res, nil
	}
	return nil, c.errorOf(res)
}

func (c *Client) url(path []string, query url.Values) string {
	target := c.addr + "/v1"
	for _, segment := range path {
		target += "/" + url.PathEscape(segment)
	}
	if c.namespace != "" && !query.Has("namespace") {
		with := url.Values{"namespace": {c.namespace}}
		maps.Copy(with, query)
		query = with
	}
	if len(query) > 0 {
		target += "?" + query.Encode()
	}
	return target
}

// errorOf reads and closes a response that reports a failure.
func (c *Client) errorOf(res *http.Response) error {
	defer res.Body.Close()
	text, err := io.ReadAll(io.LimitReader(res.Body, maxErrorText))
	if err != nil {
		return fmt.Errorf("server %s: status %d: %w", c.addr, res.StatusCode, err)
	}
	code := cluster.Code(res.Header.Get(apitype.CodeHeader))
	if code == "" {
		code = apitype.CodeOf(res.StatusCode)
	}
	if len(text) == 0 {
		text = []byte(res.Status)
	}
	err = &cluster.Error{Code: code, Text: string(text)}
	if res.StatusCode == http.StatusTooManyRequests {
		return busyError{err}
	}
	return err
}

// simplifyError strips the method and URL from a net/http error and adds a hint to dial errors.
func simplifyError(err error) error {
	var urlErr *url.Error
	if errors.As(err, &urlErr) {
		err = urlErr.Err
	}
	var dial *net.OpError
	if errors.As(err, &dial) && dial.Op == "dial" {
		return fmt.Errorf("cannot connect: %w (is the server running?)", errors.Unwrap(dial))
	}
	return err
}

func (c *Client) call(ctx context.Context, method string, path []string, in, out any) error {
	return c.Call(ctx, method, path, nil, in, out)
}

// Call sends a request to any route. The path lists the unescaped segments after /v1. Call encodes the request body
// from the value "in" as JSON, and decodes the response into "out". Either may be nil.
func (c *Client) Call(ctx context.Context, method string, path []string, query url.Values, in, out any) error {
	var body io.Reader
	var size int64
	if in != nil {
		b, err := json.Marshal(in)
		if err != nil {
			return err
		}
		body = bytes.NewReader(b)
		size = int64(len(b))
	}
	res, err := c.do(ctx, method, path, query, body, size)
	if err != nil {
		return err
	}
	return decodeResponse(res, out)
}

func decodeResponse(res *http.Response, out any) error {
	defer res.Body.Close()
	if out == nil {
		return nil
	}
	if err := json.NewDecoder(io.LimitReader(res.Body, maxJSON)).Decode(out); err != nil {
		return fmt.Errorf("decode response from %s: %w", res.Request.URL.Path, err)
	}
	return nil
}

func (c *Client) get(ctx context.Context, path []string, query url.Values, out any) error {
	res, err := c.do(ctx, http.MethodGet, path, query, nil, 0)
	if err != nil {
		return err
	}
	return decodeResponse(res, out)
}

// progressReader reports how many bytes have been read.
type progressReader struct {
	body       io.Reader
	sent, size int64
	report     func(sent, size int64)
}

func (c *progressReader) Read(p []byte) (int, error) {
	n, err := c.body.Read(p)
	if n > 0 {
		c.sent += int64(n)
		c.report(c.sent, c.size)
	}
	return n, err
}

// Temporary reports whether a call may succeed if it is repeated, because no server has refused it for good.
func Temporary(err error) bool {
	e, answered := errors.AsType[*cluster.Error](err)
	if !answered {
		return err != nil
	}
	return e.Code == cluster.CodeUnavailable || e.Code == cluster.CodeNoLeader || e.Code == cluster.CodeInternal
}
