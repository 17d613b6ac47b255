package gateway

import (
	"encoding/json"
	"errors"
	"net/http"
	"strconv"

	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// A responder is the client's side of an HTTP call: an http1.Exchange or a clientStream.
type responder interface {
	SetHeader(name, value string)
	Respond(status int, parts ...[]byte) error
	RespondCompressed(parts ...[]byte) error
}

// An answer is the result of an HTTP call.
type answer interface {
	// deliver sends the answer, and returns its status and the error for the access log.
	deliver(to responder) (status int, err error)
}

// asJSON encodes a value as the call's answer, and counts the text toward the call's memory. It returns err if that is
// not nil.
func (c *call) asJSON(value any, err error) (answer, error) {
	if err != nil {
		return nil, err
	}
	text, err := json.Marshal(value)
	if err != nil {
		return nil, oip.Errorf(http.StatusInternalServerError, "cannot encode the response as JSON")
	}
	return jsonText(text), c.reserveAnswer(len(text))
}

// jsonText is an answer that is already encoded as JSON.
type jsonText []byte

func (a jsonText) deliver(to responder) (int, error) {
	to.SetHeader("Content-Type", "application/json")
	return http.StatusOK, to.Respond(http.StatusOK, a)
}

func respondJSON(to responder, status int, v any) error {
	b, err := json.Marshal(v)
	if err != nil {
		status = http.StatusInternalServerError
		b = []byte(`{"error":"cannot encode the response as JSON"}`)
	}
	to.SetHeader("Content-Type", "application/json")
	return to.Respond(status, b)
}

// encoded is a response that the gateway has encoded in the requested format.
type encoded struct {
	head []byte
	tail [][]byte
}

func (e *encoded) deliver(to responder) (int, error) {
	to.SetHeader("Content-Type", "application/json")
	if e.tail != nil {
		to.SetHeader("Content-Type", "application/octet-stream")
		to.SetHeader(oip.HeaderLength, strconv.Itoa(len(e.head)))
	}
	return http.StatusOK, to.RespondCompressed(append([][]byte{e.head}, e.tail...)...)
}

// responseHeaders lists the headers that clients get with a worker's tensors.
var responseHeaders = []string{"Content-Type", oip.HeaderLength, "Retry-After"}

// tensorAnswer is a worker's response, which the client gets unchanged.
type tensorAnswer struct{ *wire.Response }

func asTensors(a *wire.Response, err error) (answer, error) { return tensorAnswer{a}, err }

func (a tensorAnswer) deliver(to responder) (int, error) {
	for _, name := range responseHeaders {
		if v := a.Header(name); v != "" {
			to.SetHeader(name, v)
		}
	}
	if a.Status == http.StatusOK {
		return a.Status, to.RespondCompressed(a.Body)
	}
	err := to.Respond(a.Status, a.Body)
	if a.Status >= http.StatusBadRequest {
		err = a.AsError()
	}
	return a.Status, err
}

// streamed is an answer whose events the client has received.
type streamed struct{}

func (streamed) deliver(responder) (int, error) { return http.StatusOK, nil }

// A failure is an error for the client.
type failure struct {
	call       *call
	status     int
	err        error
	retryAfter string
}

func (g *Gateway) failure(c *call, err error) *failure {
	f := &failure{call: c, retryAfter: wire.RetryAfter(err)}
	f.status, f.err = g.clientError(c, err)
	return f
}

// deliver sends the error as a response or as the last event. It ignores write errors, so that the log shows why the
// request failed.
func (f *failure) deliver(to responder) (int, error) {
	c := f.call
	body := errorBody(c.route, f.status, f.err.Error())
	if r, ok := errors.AsType[*wire.Rejection](f.err); ok {
		body = r.Body
	}
	if s, ok := to.(*clientStream); ok && s.streaming {
		if c.route.Codec != route.Opaque {
			_ = s.writeEvents(openai.FailureEvent(c.route, body))
		}
		return f.status, withoutPrompt(f.err)
	}

	if f.retryAfter != "" {
		to.SetHeader("Retry-After", f.retryAfter)
	}
	if c.attempts.Final {
		to.SetHeader("X-Should-Retry", "false") // OpenAI's clients would try twice more
	}
	to.SetHeader("Content-Type", "application/json")
	_ = to.Respond(f.status, body)
	return f.status, withoutPrompt(f.err)
}

// errorBody returns an error in the format of a route.
func errorBody(r *route.Route, status int, message string) json.RawMessage {
	if r.NamesModelInBody() {
		return openai.FailureOn(r, status, message)
	}
	body, _ := json.Marshal(oip.ErrorResponse{Error: message}) // cannot fail
	return body
}
