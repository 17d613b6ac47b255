package openai

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// Paths of the most common routes.
const (
	PathChat  = "/v1/chat/completions"
	PathEmbed = "/v1/embeddings"
)

// Limits on a request.
const (
	maxFields = 256
	maxName   = 256  // bytes in the name of a field or a model
	maxOption = 4096 // bytes in a value that is decoded here
)

const (
	promptPrefix  = 256 // bytes of a plain prompt that count as its beginning
	bytesPerToken = 4   // typical of English text
	tokensPerFile = 256 // typical of an image
)

// Request is a client's request to a route whose body names the model.
type Request struct {
	Route  *route.Route
	Model  string // as the client wrote it
	Stream bool   // the client wants events
	Events bool   // the server is asked for events

	// ContentType and Rest describe the body for a server, which is Head followed by Rest.
	ContentType string
	Rest        []byte
	Head        func(model string) []byte // does not refer to the client's body

	stream  *bool                      // nil if the client has left it out
	options map[string]json.RawMessage // for a stream

	wantsUsage bool
	choices    int64  // for each prompt
	fields     []byte // a JSON object, without the fields in Head
	estimate   int64  // tokens in a form's files
}

// ParseRequest checks the fields that a gateway needs. It rearranges the body and keeps it, so that its memory does not
// grow with the request. Errors have status 400, and do not quote the prompt.
func ParseRequest(of *route.Route, body []byte) (*Request, error) {
	if !json.Valid(body) {
		if syntax, ok := errors.AsType[*json.SyntaxError](json.Unmarshal(body, new(struct{}))); ok {
			return nil, badRequest("invalid JSON at byte %d: %v", syntax.Offset, syntax)
		}
	}
	body = bytes.TrimSpace(body)
	if !bytes.HasPrefix(body, []byte("{")) {
		return nil, badRequest("expected a JSON object, got another JSON value")
	}

	r := &Request{Route: of, ContentType: "application/json", choices: 1}
	taken := []field{{"model", "a string", &r.Model}}
	if of.Streams {
		taken = append(taken, field{"stream", "true or false", &r.stream}, field{"stream_options", "an object", &r.options})
	}
	var err error
	if r.fields, err = takeFields(body, taken); err != nil {
		return nil, err
	}
	if n := member(r.fields, "n"); n != nil {
		err = field{"n", "an integer", &r.choices}.decode(n)
	}
	if err = errors.Join(err, r.checkModel()); err != nil {
		return nil, err
	}

	r.wantsUsage = string(r.options["include_usage"]) == "true"
	r.Stream = r.stream != nil && *r.stream
	r.Events = r.Stream
	r.Rest = r.fields[1:]
	r.Head = r.jsonHead()
	return r, nil
}

// PreferEvents asks the server for events if the whole answer can be assembled from them. Call it only for a server
// whose streams are known to equal its whole answers.
func (r *Request) PreferEvents() {
	if !r.Events && r.streamHasWholeAnswer() {
		r.Events = true
		r.Head = r.jsonHead()
	}
}

func badRequest(format string, args ...any) error {
	return oip.Errorf(http.StatusBadRequest, format, args...)
}

func (r *Request) checkModel() error {
	if r.Model == "" {
		return badRequest(`the request has no "model"; GET /v1/models lists the models`)
	}
	if len(r.Model) > maxName {
		return badRequest("model: expected a name of at most %d bytes, got %d", maxName, len(r.Model))
	}
	return nil
}

// A field is a member of a request that is decoded here.
type field struct {
	name, want string
	into       any
}

func (f field) decode(value []byte) error {
	if len(value) > maxOption || json.Unmarshal(value, f.into) != nil {
		return badRequest("%s: expected %s, got %s", f.name, f.want, errtext.Clip(string(value[:min(len(value), maxOption)])))
	}
	return nil
}

// takeFields decodes some members of a valid JSON object, and returns the object without them, in the same memory.
func takeFields(object []byte, taken []field) (rest []byte, err error) {
	var kept [][]byte // members, as "key": value
	count := 0
	members(object, func(key []byte, start, end int) {
		count++
		if err != nil {
			return
		}
		// A server must not find a model under another spelling of the key.
		if count > maxFields || len(key) > maxName || bytes.ContainsRune(key, '\\') {
			err = badRequest("expected at most %d fields, whose names are short and have no escapes", maxFields)
			return
		}
		switch i := slices.IndexFunc(taken, func(f field) bool { return strings.EqualFold(f.name, string(key)) }); {
		case i < 0:
			kept = append(kept, object[bytes.LastIndexByte(object[:start], '"')-len(key)-1:end])
		case taken[i].name != string(key):
			err = badRequest("unknown field %q: use %q", key, taken[i].name)
		default:
			err = taken[i].decode(object[start:end])
		}
	})
	if err != nil {
		return nil, err
	}

	rest = object[:1]
	for i, m := range kept { // each moves towards the start, if at all
		if i > 0 {
			rest = append(rest, ',')
		}
		rest = append(rest, m...)
	}
	return append(rest, '}'), nil
}

// jsonHead returns the value for r.Head.
func (r *Request) jsonHead() func(model string) []byte {
	options := r.options
	var more []byte
	if r.Events {
		more = append(more, `,"stream":true`...)
	} else if r.stream != nil {
		more = append(more, `,"stream":false`...)
	}
	if r.Events && r.hasChoices() {
		if options == nil {
			options = map[string]json.RawMessage{}
		}
		options["include_usage"] = []byte("true")
	}
	if options != nil {
		more = append(append(more, `,"stream_options":`...), marshal(options)...)
	}
	if len(r.fields) > len("{}") {
		more = append(more, ',')
	}
	return func(model string) []byte { return slices.Concat([]byte(`{"model":`), marshal(model), more) }
}

// hasChoices reports whether the route's events are chunks with choices.
func (r *Request) hasChoices() bool {
	return r.Route.Name == route.Chat || r.Route.Name == route.Completions
}

// notInStreams lists parts of the names of fields for which a server's stream may lack some of its whole answer.
var notInStreams = []string{
	"prob", "best_of", "beam", "echo", "return_", "verbose", "response_fields", "continue_final", "include", "background",
}

// streamHasWholeAnswer reports whether the whole answer can be assembled from a stream. That is better than asking for
// it: a server notices that a stream's reader has left, and a stream shows progress.
func (r *Request) streamHasWholeAnswer() bool {
	same := r.hasChoices() || r.Route.Name == route.Responses
	members(r.fields, func(key []byte, start, end int) {
		value := string(r.fields[start:min(end, start+len("false "))])
		isSet := value != "null" && value != "false" && value != "[]"
		differs := func(part string) bool { return bytes.Contains(key, []byte(part)) }
		same = same && (!isSet || !slices.ContainsFunc(notInStreams, differs))
	})

	var last []byte // only a whole answer repeats an assistant's message that it continues
	elements(r.messages(), func(m []byte) bool {
		last = m
		return true
	})
	return same && string(member(last, "role")) != `"assistant"`
}

// messages returns the conversation: a list, or a string that stands for a user's message.
func (r *Request) messages() []byte {
	if r.Route.Name == route.Responses {
		return member(r.fields, "input")
	}
	return member(r.fields, "messages")
}

// Beginning returns a hash of what all turns of a conversation share: everything through the first user message, or the
// start of a plain prompt. It returns nil if the request has neither.
func (r *Request) Beginning() []byte {
	sum := sha256.New()
	size := 0
	add := func(b []byte) {
		size += len(b)
		sum.Write(b)
	}
	if r.Route.Streams {
		prompt := member(r.fields, "prompt")
		add(prompt[:min(len(prompt), promptPrefix)])
		add(member(r.fields, "instructions"))
		add(member(r.fields, "system"))
		if list := r.messages(); bytes.HasPrefix(list, []byte(`"`)) {
			add(list)
		}
		elements(r.messages(), func(m []byte) bool {
			add(member(m, "content"))
			return string(member(m, "role")) != `"user"`
		})
	}
	if size == 0 {
		return nil
	}
	return sum.Sum(nil)
}

// fileMembers holds the member with the file, for each type of a message's part that is not text.
var fileMembers = map[string]string{
	`"image_url"`: "image_url", `"input_image"`: "image_url", `"image"`: "source", `"input_audio"`: "input_audio",
	`"audio_url"`: "audio_url", `"video_url"`: "video_url",
}

// EstimatePrompt guesses the prompt's tokens from the length of its text.
func (r *Request) EstimatePrompt() int64 {
	size := 0
	for _, name := range []string{"messages", "prompt", "input", "instructions", "system", "tools", "query", "documents"} {
		size += len(member(r.fields, name))
	}
	elements(r.messages(), func(m []byte) bool {
		elements(member(m, "content"), func(part []byte) bool {
			if name, isFile := fileMembers[string(member(part, "type"))]; isFile {
				size += tokensPerFile*bytesPerToken - len(member(part, name))
			}
			return true
		})
		return true
	})
	return int64(size/bytesPerToken) + r.estimate
}
