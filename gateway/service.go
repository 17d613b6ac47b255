package gateway

import (
	"mime"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// service is the adapter for a plain HTTP service. The node's proxy checks the path against the job's list.
func (g *Gateway) service(x *http1.Exchange, c *call) (answer, error) {
	query := x.Query()
	if strings.ContainsFunc(query, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return nil, oip.Errorf(http.StatusBadRequest, "the query has characters that need percent-encoding")
	}
	p, err := g.servicePolicy(c, x.Header("Accept"))
	if err != nil {
		return nil, err
	}
	body, err := g.readInto(new([]byte), x, c) // a long call should not be charged for a large pooled buffer
	if err != nil {
		return nil, err
	}

	target := url.URL{Path: "/v1/models/" + c.model + "/http/" + c.part, RawQuery: query}
	request := wire.Request{Protocol: wire.Opaque, Method: c.method, Path: target.String(), Body: [][]byte{body}}
	for _, name := range []string{"Content-Type", "Accept"} { // nothing else, and thus no credentials
		if value := x.Header(name); value != "" {
			request.Header = append(request.Header, http1.Field{Name: name, Value: value})
		}
	}
	a, err := g.forward(c, p, unchanged(request))
	if err != nil {
		return nil, err
	}
	if c.stream.streaming {
		return streamed{}, nil
	}
	return &foreignAnswer{a.Status, a.Header("Content-Type"), a.Header("Retry-After"), a.Body}, nil
}

// beginParts starts the client's stream for a service's answer.
func (c *call) beginParts(a *wire.Response) {
	c.result.Version = a.Version.Number
	c.describeAnswer(c.stream)
	confine(c.stream, a.Header("Content-Type"))
	c.stream.begin()
	c.stream.w.WriteHeader(a.Status)
}

// A foreignAnswer comes from a tenant's server. A browser must never take it for a page or a script of the gateway.
type foreignAnswer struct {
	status                  int
	contentType, retryAfter string
	body                    []byte
}

func (a *foreignAnswer) deliver(to responder) (int, error) {
	confine(to, a.contentType)
	if a.retryAfter != "" {
		to.SetHeader("Retry-After", a.retryAfter)
	}
	return a.status, to.Respond(a.status, a.body)
}

// confine sets the headers of a foreignAnswer.
func confine(to responder, contentType string) {
	to.SetHeader("Content-Type", passiveType(contentType))
	to.SetHeader("X-Content-Type-Options", "nosniff")
	to.SetHeader("Content-Security-Policy", "sandbox; default-src 'none'")
}

var passiveTypes = []string{
	"application/json", "application/problem+json", "application/x-ndjson", "text/plain", "text/csv", "text/vtt",
	"text/event-stream", "image/png", "image/jpeg", "image/gif", "image/webp", "audio/wav", "audio/mpeg", "audio/ogg",
	"audio/flac", "video/mp4", "video/webm",
}

// passiveType returns a Content-Type, or application/octet-stream if a browser might run such content.
func passiveType(contentType string) string {
	kind, parameters, err := mime.ParseMediaType(contentType)
	if err != nil || !slices.Contains(passiveTypes, kind) {
		return "application/octet-stream"
	}
	return mime.FormatMediaType(kind, parameters)
}
