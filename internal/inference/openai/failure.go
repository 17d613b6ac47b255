package openai

import (
	"encoding/json"
	"net/http"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// Limits on a server's error, in bytes.
const (
	maxFailure = 64 << 10
	maxMessage = 2 << 10 // if it is not in OpenAI's format
)

// Failure returns the JSON of an error in OpenAI's format.
func Failure(status int, message string) []byte {
	kind := "invalid_request_error"
	var code any
	switch {
	case status == http.StatusUnauthorized:
		code = "invalid_api_key"
	case status == http.StatusNotFound:
		code = "model_not_found"
	case status == http.StatusTooManyRequests:
		kind = "rate_limit_error"
		code = "rate_limit_exceeded"
	case status >= http.StatusInternalServerError:
		kind = "server_error"
	}
	return marshal(failureOf(kind, code, message))
}

// FailureOn is like Failure, but adds what the clients of a route expect.
func FailureOn(of *route.Route, status int, message string) []byte {
	failure := Failure(status, message)
	if of.Name == route.Messages || of.Name == route.CountTokens {
		return append([]byte(`{"type":"error",`), failure[1:]...)
	}
	return failure
}

func failureOf(kind string, code any, message string) map[string]any {
	return map[string]any{"error": map[string]any{"message": message, "type": kind, "param": nil, "code": code}}
}

// UnknownRoute returns the error for a path that is not served, to be encoded as JSON. It has OpenAI's format under
// /v1, except for KServe's routes.
func UnknownRoute(path, message string) any {
	if !strings.HasPrefix(path, "/v1/") || strings.HasPrefix(path, "/v1/models/") {
		return oip.ErrorResponse{Error: message}
	}
	return failureOf("invalid_request_error", "unknown_url", message)
}

// ReadFailure returns the message of a server's error, and the error in OpenAI's format. It also understands
// {"error": TEXT}, FastAPI's {"detail": …} and plain text.
func ReadFailure(status int, body []byte) (message string, failure []byte) {
	body = body[:min(len(body), maxFailure)]
	var standard struct{ Error struct{ Message string } }
	if json.Unmarshal(body, &standard) == nil && standard.Error.Message != "" {
		return standard.Error.Message, body
	}
	message = strings.TrimSpace(string(body))
	for _, key := range []string{"message", "detail", "error"} {
		if value := member(body, key); value != nil && json.Unmarshal(value, &message) != nil {
			message = string(value)
		}
	}
	if message == "" {
		message = http.StatusText(status)
	}
	message = errtext.ClipTo(message, maxMessage)
	return message, Failure(status, message)
}

// StatusOfEvent returns the status for an error that a server has sent in a stream. vLLM and llama.cpp give the status
// of the whole answer as its code.
func StatusOfEvent(failure []byte) int {
	code, _ := strconv.Atoi(string(member(member(failure, "error"), "code")))
	if code < http.StatusBadRequest || code > http.StatusInternalServerError {
		return http.StatusBadGateway
	}
	return code
}

// FailureEvent returns the event that ends a broken stream. Clients raise an error when they read it.
func FailureEvent(of *route.Route, failure []byte) []byte {
	var event map[string]any
	_ = json.Unmarshal(failure, &event) // it comes from Failure or ReadFailure
	if of.Name != route.Responses && of.Name != route.Messages {
		return []byte("data: " + string(marshal(event)) + "\n\n")
	}
	event["type"] = "error"
	event["message"], _ = ReadFailure(http.StatusBadGateway, failure)
	return []byte("event: error\ndata: " + string(marshal(event)) + "\n\n")
}
