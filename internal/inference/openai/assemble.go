package openai

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/route"
)

// text is a string that arrives in pieces.
type text struct{ strings.Builder }

func (t *text) MarshalJSON() ([]byte, error) { return marshal(t.String()), nil }

// indexed holds choices or tool calls by their index member.
type indexed map[int64]any

// maxAssembledEvent limits an event of a stream that is assembled, in bytes. Decoding it takes many times as much.
const maxAssembledEvent = 256 << 10

// repeated lists the strings inside a delta that a server sends whole, possibly several times.
var repeated = []string{"role", "id", "type", "name", "format"}

// merge adds a chunk to the response.
func (r *Reply) merge(chunk []byte) {
	d := json.NewDecoder(bytes.NewReader(chunk))
	d.UseNumber()
	var object map[string]any
	if len(chunk) > maxAssembledEvent || d.Decode(&object) != nil {
		r.Failure = Failure(502, "the model's server sent an event that is not a JSON object of at most 256 KiB")
		return
	}
	r.merged, _ = r.size.merge(r.merged, object, "", false).(map[string]any)
}

// A tally estimates the memory of a response that is being assembled, in bytes.
type tally int64

// valueBytes is roughly what a decoded value takes, apart from its text.
const valueBytes = 256

// cost returns the memory that a string takes until the response is sent. Encoding escapes it, and copies it twice.
func cost(s string) tally {
	size := len(s)
	for _, r := range s {
		if r < ' ' || r == '"' || r == '\\' || r == '\u2028' || r == '\u2029' {
			size += len(`\u0000`)
		}
	}
	return tally(4 * size)
}

// add counts a decoded value.
func (t *tally) add(value any) {
	*t += valueBytes
	switch value := value.(type) {
	case string:
		*t += cost(value)
	case json.Number:
		*t += tally(len(value))
	case []any:
		for _, v := range value {
			t.add(v)
		}
	case map[string]any:
		for k, v := range value {
			*t += cost(k)
			t.add(v)
		}
	}
}

// merge returns old, extended by the value that a later chunk has for the same key. Inside a delta, strings are
// pieces of one text. Elsewhere, the later value wins.
func (t *tally) merge(old, value any, key string, inDelta bool) any {
	switch value := value.(type) {
	case nil:
		return old
	case json.Number:
		was, _ := old.(json.Number)
		*t += tally(len(value) - len(was))
	case string:
		if !inDelta || slices.Contains(repeated, key) {
			if value == "" && old != nil {
				return old
			}
			was, _ := old.(string)
			*t += cost(value) - cost(was)
			return value
		}
		pieces, ok := old.(*text)
		if !ok {
			pieces = new(text)
		}
		*t += cost(value)
		pieces.WriteString(value)
		return pieces
	case map[string]any:
		object, _ := old.(map[string]any)
		if object == nil {
			object = map[string]any{}
		}
		for k, v := range value {
			if _, known := object[k]; !known {
				t.add(k)
			}
			object[k] = t.merge(object[k], v, k, inDelta || k == "delta" || (key == "choices" && k == "text"))
		}
		return object
	case []any:
		if key != "choices" && key != "tool_calls" {
			for _, element := range value {
				t.add(element)
			}
			list, _ := old.([]any)
			return append(slices.Grow(list, 1), value...) // never nil, which would become null
		}
		byIndex, _ := old.(indexed)
		if byIndex == nil {
			byIndex = indexed{}
		}
		for _, element := range value {
			i := indexOf(element)
			if _, known := byIndex[i]; !known {
				t.add(nil)
			}
			byIndex[i] = t.merge(byIndex[i], element, key, inDelta)
		}
		return byIndex
	}
	return value
}

// withLists replaces each indexed in a merged value by a sorted list.
func withLists(value any) any {
	switch value := value.(type) {
	case map[string]any:
		for k, v := range value {
			value[k] = withLists(v)
		}
	case indexed:
		list := []any{}
		for _, i := range slices.Sorted(maps.Keys(value)) {
			list = append(list, withLists(value[i]))
		}
		return list
	}
	return value
}

// indexOf returns the index member of a choice or a tool call.
func indexOf(element any) int64 {
	object, _ := element.(map[string]any)
	number, _ := object["index"].(json.Number)
	i, _ := number.Int64()
	return i
}

// Assembled returns the response for a client that wants no events, once the stream is complete. It returns nil if the
// stream held no response.
func (r *Reply) Assembled() []byte {
	if r.merged == nil {
		return r.whole
	}
	withLists(r.merged)
	choices, _ := r.merged["choices"].([]any)
	if r.request.Route.Name == route.Chat {
		r.merged["object"] = "chat.completion"
		for _, c := range choices {
			if choice, ok := c.(map[string]any); ok {
				choice["message"] = messageOf(choice["delta"])
				delete(choice, "delta")
			}
		}
	}
	if usage, ok := r.merged["usage"].(map[string]any); ok { // the last chunk may cover only one choice
		u := r.Usage()
		usage["prompt_tokens"] = u.Prompt
		usage["completion_tokens"] = u.Completion
		usage["total_tokens"] = u.Prompt + u.Completion
	}
	return marshal(r.merged)
}

// messageOf turns the sum of a choice's deltas into a message.
func messageOf(delta any) map[string]any {
	defaults := map[string]any{"role": "assistant", "content": nil}
	message, _ := new(tally).merge(delta, defaults, "", true).(map[string]any)
	calls, _ := message["tool_calls"].([]any)
	for _, c := range calls {
		if call, ok := c.(map[string]any); ok {
			delete(call, "index")
		}
	}
	if message["content"] == nil && len(calls) == 0 {
		message["content"] = ""
	}
	return message
}
