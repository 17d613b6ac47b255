package openai

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/route"
)

var chat = route.Named(route.Chat)

func TestReply(t *testing.T) {
	for _, tc := range []struct {
		name, path, request string
		events              []string
		want                string
		usage               Usage
	}{
		{
			name: "tool calls", path: route.Chat, request: `{"model":"m"}`,
			events: []string{
				`{"choices":[{"index":0,"delta":{"role":"assistant","tool_calls":[{"index":0,"id":"1",` +
					`"function":{"name":"f","arguments":"{\"model\""}}]}}]}`,
				`{"choices": [ {"index":0,"delta":{"role":"assistant","tool_calls":[{"index":0,` +
					`"function":{"arguments":":1}"}}]}, "finish_reason": "tool_calls"}], "model": "own"}`,
			},
			want: `{"choices":[{"finish_reason":"tool_calls","index":0,"message":{"content":null,"role":"assistant",` +
				`"tool_calls":[{"function":{"arguments":"{\"model\":1}","name":"f"},"id":"1"}]}}],"model":"m",` +
				`"object":"chat.completion"}`,
			usage: Usage{Completion: 2},
		},
		{
			name: "usage for each choice", path: route.Completions, request: `{"model":"m","n":2}`,
			events: []string{
				`{"choices":[{"index":1,"text":"b"}]}`,
				`{"choices":[{"index":1,"text":"c","finish_reason":"stop"}],"usage":{"prompt_tokens":5,"completion_tokens":2}}`,
				`{"choices":[{"index":0,"text":"a","finish_reason":"stop"}],"usage":{"prompt_tokens":5,"completion_tokens":1}}`,
			},
			want: `{"choices":[{"finish_reason":"stop","index":0,"text":"a"},{"finish_reason":"stop","index":1,"text":"bc"}],` +
				`"usage":{"completion_tokens":3,"prompt_tokens":5,"total_tokens":8}}`,
			usage: Usage{Prompt: 5, Completion: 3},
		},
		{
			name: "responses", path: route.Responses, request: `{"model":"m"}`,
			events: []string{
				`{"type":"response.created","response":{"model":"own","usage":null,"error":null}}`,
				`{"type":"response.completed","response":{"model":"own","usage":{"input_tokens":4,"output_tokens":2}}}`,
			},
			want:  `{"model":"m","usage":{"input_tokens":4,"output_tokens":2}}`,
			usage: Usage{Prompt: 4, Completion: 2},
		},
		{
			name: "Anthropic's messages", path: route.Messages, request: `{"model":"m","stream":true}`,
			events: []string{
				`{"type":"message_start","message":{"usage":{"cache_read_input_tokens":6,"input_tokens":4,"output_tokens":0}}}`,
				`{"type":"content_block_delta","delta":{"type":"text_delta","text":"a"}}`,
				`{"type":"message_delta","usage":{"output_tokens":2}}`,
				`{"type":"message_stop"}`,
			},
			usage: Usage{Prompt: 10, Cached: 6, Completion: 2},
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			request, err := ParseRequest(route.Named(tc.path), []byte(tc.request))
			if err != nil {
				t.Fatal(err)
			}
			r := NewReply(request)
			for _, b := range []byte(": ping\n\ndata: " + strings.Join(tc.events, "\r\n\r\ndata:") + "\n\n") {
				r.Feed(nil, []byte{b})
			}
			if !r.Complete() {
				t.Error("the stream is not complete")
			}
			if got := string(r.Assembled()); got != tc.want {
				t.Errorf("got  %s\nwant %s", got, tc.want)
			}
			if got := r.Usage(); got != tc.usage {
				t.Errorf("got %+v, want %+v", got, tc.usage)
			}
		})
	}
}

func TestBeginning(t *testing.T) {
	beginning := func(messages string) string {
		r, err := ParseRequest(chat, []byte(`{"model":"m","messages":[{"role":"system","content":"s"},`+messages+`]}`))
		if err != nil {
			t.Fatal(err)
		}
		return string(r.Beginning())
	}
	first := beginning(`{"role":"user","content":"a"}`)
	if later := beginning(`{"content": "a", "role": "user"},{"role":"user","content":"b"}`); later != first {
		t.Errorf("a later turn begins with %s, want %s", later, first)
	}
	if beginning(`{"role":"user","content":"b"}`) == first {
		t.Error("two conversations have the same beginning")
	}
}

// FuzzReply checks that no stream of a tenant's server can crash a gateway.
func FuzzReply(f *testing.F) {
	for _, seed := range []string{
		`{"choices":[`, `{"response":{"model":`, `{"model":"\`, `{"choices":[null,1],"usage":{}}`, `{"error":1}`, `null`,
		`{"choices":[{"delta":[]}]}`, `{"choices":}`,
	} {
		f.Add(seed)
	}
	f.Fuzz(func(_ *testing.T, event string) {
		request, _ := ParseRequest(chat, []byte(`{"model":"m"}`))
		r := NewReply(request)
		r.Feed(nil, []byte("data: "+event+"\n\n"))
		r.Assembled()
		r.Whole([]byte(event))
		_, failure := ReadFailure(500, []byte(event))
		FailureEvent(route.Named(route.Responses), failure)
	})
}

func TestMemoryCoversTheAssembledAnswer(t *testing.T) {
	request, _ := ParseRequest(chat, []byte(`{"model":"m"}`))
	r := NewReply(request)
	for range 100 {
		r.Feed(nil, []byte(`data: {"choices":[{"delta":{"content":"`+strings.Repeat(`\u0001`, 100)+`"}}]}`+"\n\n"))
	}
	if counted, size := r.Memory(), len(r.Assembled()); counted < 3*int64(size) {
		t.Errorf("counted %d bytes for an answer of %d, want at least three times as many", counted, size)
	}
}
