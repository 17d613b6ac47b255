package openai

import (
	"bytes"
	"encoding/json"
	"errors"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Paths of the routes that run a model.
const (
	PathChat        = "/v1/chat/completions"
	PathCompletions = "/v1/completions"
	PathResponses   = "/v1/responses"
	PathEmbed       = "/v1/embeddings"
)

const (
	promptPrefix  = 256 // bytes of a plain prompt that count as its beginning
	bytesPerToken = 4   // typical of English text
)

// Request is a client's request to one of the routes that run a model.
type Request struct {
	Path   string
	Model  string // as the client wrote it
	Stream bool   // the client wants events

	wantsUsage bool
	choices    int64 // for each prompt
	fields     map[string]json.RawMessage
}

// ParseRequest checks the fields that a gateway needs, and copies the body. Errors have status 400.
func ParseRequest(path string, body []byte) (*Request, error) {
	r := &Request{Path: path, choices: 1}
	if err := json.Unmarshal(body, &r.fields); err != nil {
		// Errors are logged, so they must not quote the prompt.
		if syntax := (*json.SyntaxError)(nil); errors.As(err, &syntax) {
			return nil, oip.Errorf(http.StatusBadRequest, "invalid JSON at byte %d: %v", syntax.Offset, err)
		}
		return nil, oip.Errorf(http.StatusBadRequest, "expected a JSON object, got another JSON value")
	}
	var options map[string]json.RawMessage
	for _, f := range []struct {
		name, want string
		into       any
	}{
		{"model", "a string", &r.Model},
		{"stream", "true or false", &r.Stream},
		{"stream_options", "an object", &options},
		{"n", "an integer", &r.choices},
	} {
		if value := r.fields[f.name]; value != nil && json.Unmarshal(value, f.into) != nil {
			return nil, oip.Errorf(http.StatusBadRequest, "%s: expected %s, got %s",
				f.name, f.want, errtext.Clip(string(value)))
		}
	}
	if r.Model == "" {
		return nil, oip.Errorf(http.StatusBadRequest, `the request has no "model"; GET /v1/models lists the models`)
	}
	r.Stream = r.Stream && path != PathEmbed
	r.wantsUsage = string(options["include_usage"]) == "true"

	// Always ask for a stream. A server notices that a stream's reader has left, but may finish any other response.
	// Completions with best_of cannot be streamed.
	bestOf := 0
	_ = json.Unmarshal(r.fields["best_of"], &bestOf) // the server reports an invalid value
	if path == PathEmbed || path == PathCompletions && bestOf > 1 && !r.Stream {
		return r, nil
	}
	r.fields["stream"] = []byte("true")
	if path != PathResponses {
		if options == nil {
			options = map[string]json.RawMessage{}
		}
		options["include_usage"] = []byte("true")
		r.fields["stream_options"] = marshal(options)
	}
	return r, nil
}

// Encode returns the body for a server that knows the model by the given name.
func (r *Request) Encode(model string) []byte {
	r.fields["model"] = marshal(model)
	return marshal(r.fields)
}

// Beginning returns the part of the request that all turns of a conversation share: everything through the first user
// message, or the start of a plain prompt. It returns nil for embeddings.
func (r *Request) Beginning() []byte {
	list := r.fields["messages"]
	switch r.Path {
	case PathEmbed:
		return nil
	case PathCompletions:
		prompt := r.fields["prompt"]
		return prompt[:min(len(prompt), promptPrefix)]
	case PathResponses:
		list = r.fields["input"]
	}
	beginning := slices.Clone(r.fields["instructions"])
	var messages []json.RawMessage
	if json.Unmarshal(list, &messages) != nil {
		return append(beginning, list...) // a string, which equals the content of a first user message
	}
	for _, m := range messages {
		beginning = append(beginning, member(m, "content")...)
		if string(member(m, "role")) == `"user"` {
			break
		}
	}
	return beginning
}

// estimatePrompt guesses the prompt's tokens from the length of its text, without embedded files.
func (r *Request) estimatePrompt() int64 {
	size := 0
	for _, name := range []string{"messages", "prompt", "input", "instructions", "tools"} {
		for rest := []byte(r.fields[name]); len(rest) > 0; {
			var text []byte
			text, rest, _ = bytes.Cut(rest, []byte(";base64,"))
			_, rest, _ = bytes.Cut(rest, []byte(`"`))
			size += len(text)
		}
	}
	return int64(size / bytesPerToken)
}
