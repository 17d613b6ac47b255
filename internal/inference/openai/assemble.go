package openai

import (
	"bytes"
	"cmp"
	"encoding/json"
	"slices"
	"strings"
)

// text is a string that arrives in pieces.
type text struct{ strings.Builder }

func (t *text) MarshalJSON() ([]byte, error) { return marshal(t.String()), nil }

// repeated lists the strings inside a delta that a server sends whole, possibly several times.
var repeated = []string{"role", "id", "type", "name", "format"}

// merge adds a chunk to the response.
func (r *Reply) merge(chunk []byte) {
	d := json.NewDecoder(bytes.NewReader(chunk))
	d.UseNumber()
	var object map[string]any
	if d.Decode(&object) != nil {
		r.Failure = Failure(502, "the model's server sent an event that is not a JSON object")
		return
	}
	r.merged, _ = mergeValue(r.merged, object, "", false).(map[string]any)
}

// mergeValue returns old, extended by the value that a later chunk has for the same key. Inside a delta, strings are
// pieces of one text. Elsewhere, the later value wins.
func mergeValue(old, value any, key string, inDelta bool) any {
	switch value := value.(type) {
	case nil:
		return old
	case string:
		if !inDelta || slices.Contains(repeated, key) {
			if value == "" && old != nil {
				return old
			}
			return value
		}
		t, ok := old.(*text)
		if !ok {
			t = new(text)
		}
		t.WriteString(value)
		return t
	case map[string]any:
		object, _ := old.(map[string]any)
		if object == nil {
			object = map[string]any{}
		}
		for k, v := range value {
			object[k] = mergeValue(object[k], v, k, inDelta || k == "delta" || key == "choices" && k == "text")
		}
		return object
	case []any:
		list, _ := old.([]any)
		if key != "choices" && key != "tool_calls" {
			return append(slices.Grow(list, 1), value...) // never nil, which would become null
		}
		for _, element := range value {
			i := slices.IndexFunc(list, func(e any) bool { return indexOf(e) == indexOf(element) })
			if i < 0 {
				i = len(list)
				list = append(list, nil)
			}
			list[i] = mergeValue(list[i], element, key, inDelta)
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
	choices, _ := r.merged["choices"].([]any)
	slices.SortFunc(choices, func(a, b any) int { return cmp.Compare(indexOf(a), indexOf(b)) })
	if r.request.Path == PathChat {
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
	message, _ := mergeValue(delta, map[string]any{"role": "assistant", "content": nil}, "", true).(map[string]any)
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
