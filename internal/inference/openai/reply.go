package openai

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net/http"

	"github.com/rxvision/rxvision/internal/inference/route"
)

// Usage counts the tokens of a request.
type Usage struct {
	Prompt     int64
	Cached     int64 // the part of Prompt that the server did not have to compute
	Completion int64
}

// Plus returns the sum of u and o.
func (u Usage) Plus(o Usage) Usage {
	return Usage{u.Prompt + o.Prompt, u.Cached + o.Cached, u.Completion + o.Completion}
}

// Limits on what a server can claim.
const (
	maxTokens  = 1 << 32
	maxChoices = 1 << 12
)

// A Reply turns a server's response into what the client asked for, and counts its tokens.
type Reply struct {
	// Failure is the error that the server sent in its stream, in OpenAI's format, or nil.
	Failure []byte

	request *Request
	model   []byte // JSON
	line    []byte // the incomplete line
	head    []byte // the current event's lines other than data
	data    []byte // the current event's data

	events   int64 // those that may hold a token
	finished bool  // the server has said why it stopped
	done     bool  // the server has sent [DONE]

	total    Usage // from events that hold nothing else
	reports  int64 // the number of those events
	byChoice map[string]Usage

	merged map[string]any // the chunks so far, unless the client wants events
	size   tally          // of merged
	whole  []byte         // the final object of the Responses API
}

// NewReply returns the Reply to r.
func NewReply(r *Request) *Reply { return &Reply{request: r, model: marshal(r.Model)} }

// Feed consumes the next bytes of a stream of server-sent events. If the client wants events, Feed appends those that
// are complete to out. An error event can therefore follow at any time.
func (r *Reply) Feed(out, b []byte) []byte {
	for r.Failure == nil && !r.done {
		line, rest, complete := bytes.Cut(b, []byte("\n"))
		if !complete || len(r.line) > 0 {
			r.line = append(r.line, line...)
			line = r.line
		}
		if !complete {
			break
		}
		b = rest
		r.line = r.line[:0]

		line = bytes.TrimSuffix(line, []byte("\r"))
		name, value, _ := bytes.Cut(line, []byte(":"))
		switch {
		case len(line) == 0:
			out = r.event(out)
			r.head = r.head[:0]
			r.data = r.data[:0]
		case string(name) == "data":
			r.data = append(r.data, bytes.TrimSpace(value)...) // JSON needs no line breaks
		case string(name) == "event":
			r.head = append(append(r.head, line...), '\n')
		} // Comments are no progress, and id and retry lines confuse OpenAI's client.
	}
	return out
}

// event handles the event in r.head and r.data.
func (r *Reply) event(out []byte) []byte {
	if r.done = string(r.data) == "[DONE]"; r.done || len(r.data) == 0 {
		return out
	}
	start := len(out)
	out = append(append(out, r.head...), "data: "...)
	body := len(out)
	out, f := r.rename(out, r.data)
	switch kind := string(f.kind); {
	case f.failed || kind == `"error"`:
		_, r.Failure = ReadFailure(http.StatusBadGateway, bytes.Clone(r.data))
		return out[:start]
	case kind == `"response.completed"`, kind == `"response.incomplete"`, kind == `"response.failed"`:
		r.finished = true
		r.whole = bytes.Clone(member(out[body:], "response"))
	case kind == `"message_stop"`, kind == `"transcript.text.done"`:
		r.finished = true
	}

	onlyUsage := r.count(f)
	if !r.request.Stream && r.request.hasChoices() {
		r.merge(out[body:])
	}
	if !r.request.Stream || onlyUsage && !r.request.wantsUsage {
		return out[:start]
	}
	return append(out, "\n\n"...)
}

// found holds the members of an object that matter here, as JSON.
type found struct {
	kind, choices, usage []byte
	failed               bool
}

// rename appends the object b to out, with the client's name for the model.
func (r *Reply) rename(out, b []byte) ([]byte, found) {
	var f found
	copied := 0
	replace := func(start, end int) {
		if copied == 0 { // only once, so that the answer cannot grow much
			out = append(append(out, b[:start]...), r.model...)
			copied = end
		}
	}
	members(b, func(key []byte, start, end int) {
		switch value := b[start:end]; string(key) {
		case "model":
			replace(start, end)
		case "response", "message":
			members(value, func(key []byte, from, to int) {
				if string(key) == "model" {
					replace(start+from, start+to)
				}
			})
			if usage := member(value, "usage"); usage != nil {
				f.usage = usage
			}
		case "type":
			f.kind = value
		case "choices":
			f.choices = value[min(skipSpace(value, 1), len(value)):] // from the first element
		case "usage":
			if value[0] == '{' {
				f.usage = value
			}
		case "error":
			f.failed = value[0] != 'n'
		}
	})
	return append(out, b[copied:]...), f
}

// count records an event's tokens, and reports whether it is a chunk that holds only the usage.
func (r *Reply) count(f found) (onlyUsage bool) {
	hasChoice := bytes.HasPrefix(f.choices, []byte("{"))
	if hasChoice || bytes.HasSuffix(f.kind, []byte(`.delta"`)) || string(f.kind) == `"content_block_delta"` {
		r.events++
	}
	if _, after, ok := bytes.Cut(f.choices, []byte(`"finish_reason"`)); ok {
		r.finished = r.finished || bytes.HasPrefix(bytes.TrimLeft(after, ": "), []byte(`"`))
	}
	switch {
	case f.usage == nil:
	case r.request.Route.Name == route.Messages: // each report has totals, but not all of them
		u := parseUsage(f.usage)
		r.total = Usage{max(r.total.Prompt, u.Prompt), max(r.total.Cached, u.Cached), max(r.total.Completion, u.Completion)}
		r.reports = 1
	case !hasChoice:
		r.total = r.total.Plus(parseUsage(f.usage)) // llama.cpp sends one for each choice
		r.reports++
		return f.kind == nil
	case r.byChoice == nil:
		r.byChoice = map[string]Usage{}
		fallthrough
	case len(r.byChoice) < maxChoices:
		index := member(f.choices, "index")
		r.byChoice[string(index[:min(len(index), maxName)])] = parseUsage(f.usage) // the choice's total so far
	}
	return false
}

func parseUsage(b []byte) Usage {
	number := func(object []byte, key string) (n int64) {
		_ = json.Unmarshal(member(object, key), &n) // absent means 0
		return min(max(n, 0), maxTokens)
	}
	// Anthropic's input_tokens leaves out the tokens that were read from a cache or written to one.
	read := number(b, "cache_read_input_tokens")
	input := number(b, "input_tokens") + read + number(b, "cache_creation_input_tokens")
	completion := max(number(b, "completion_tokens"), number(b, "output_tokens"))
	return Usage{
		Prompt: cmp.Or(max(number(b, "prompt_tokens"), input), max(number(b, "total_tokens")-completion, 0)),
		Cached: max(read, number(member(b, "prompt_tokens_details"), "cached_tokens"),
			number(member(b, "input_tokens_details"), "cached_tokens")),
		Completion: completion,
	}
}

// Events returns the number of events so far that may hold a token.
func (r *Reply) Events() int64 { return r.events }

// Memory estimates the bytes that r holds: its buffers for one event, and the response that it assembles.
func (r *Reply) Memory() int64 {
	return int64(cap(r.line)+cap(r.head)+cap(r.data)+len(r.whole)) + int64(r.size)
}

// Complete reports whether the stream may end here. Some servers send no [DONE].
func (r *Reply) Complete() bool { return r.Failure == nil && (r.done || r.finished) }

// Done reports whether the server has sent [DONE].
func (r *Reply) Done() bool { return r.done }

// End appends the last event of a complete stream to out.
func (r *Reply) End(out []byte) []byte {
	if !r.done && !r.request.hasChoices() {
		return out
	}
	return append(out, "data: [DONE]\n\n"...)
}

// Whole returns a response that the server did not stream, with the client's name for the model.
func (r *Reply) Whole(body []byte) []byte {
	out, f := r.rename(make([]byte, 0, len(body)+len(r.model)), body)
	if u := parseUsage(f.usage); u != (Usage{}) { // a transcription's usage may be in seconds
		r.total = u
		r.reports = 1
	}
	if r.request.Route.Streams {
		r.events = int64(len(body) / bytesPerToken)
	}
	r.finished = true
	return out
}

// Usage returns the tokens that the server has reported. If it has reported none, as for an abandoned request, Usage
// estimates them: one token for each event, and one for every four bytes of the prompt.
func (r *Reply) Usage() Usage {
	u, reports := r.total, r.reports
	if reports == 0 {
		for _, choice := range r.byChoice {
			u = u.Plus(choice)
			reports++
		}
	}
	if reports == 0 {
		return Usage{Prompt: r.request.EstimatePrompt(), Completion: r.events}
	}
	// The choices for one prompt each report that prompt.
	repeats := max(1, min(reports, r.request.choices))
	u.Prompt /= repeats
	u.Cached /= repeats
	if !r.Complete() { // other choices may have been running
		u.Completion = max(u.Completion, r.events)
	}
	return u
}
