package openai

import (
	"bytes"
	"encoding/json"
	"io"
	"mime"
	"mime/multipart"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/route"
)

func forServer(r *Request) []byte { return slices.Concat(r.Head("own"), r.Rest) }

func TestRequestForServer(t *testing.T) {
	const stream = `{"model":"own","stream":true,"stream_options":{"include_usage":true}`
	for name, c := range map[string]struct{ route, body, want string }{
		"only a model":      {route.Chat, `{"model":"m"}`, stream + `}`},
		"other fields stay": {route.Chat, ` { "a" : [1.0], "model":"m", "b":"\"" } `, stream + `,"a" : [1.0],"b":"\""}`},
		"a repeated model":  {route.Embeddings, `{"model":"x","input":"a","model":"m"}`, `{"model":"own","input":"a"}`},
		"logprobs":          {route.Chat, `{"model":"m","logprobs":true}`, `{"model":"own","logprobs":true}`},
		"no logprobs":       {route.Chat, `{"model":"m","logprobs":false}`, stream + `,"logprobs":false}`},
		"the client streams": {
			route.Chat, `{"model":"m","logprobs":true,"stream":true}`, stream + `,"logprobs":true}`,
		},
		"an assistant's beginning": {
			route.Chat, `{"model":"m","messages":[{"role":"assistant"}]}`, `{"model":"own","messages":[{"role":"assistant"}]}`,
		},
		"Anthropic's messages": {route.Messages, `{"model":"m"}`, `{"model":"own"}`},

		"another spelling": {route.Chat, `{"model":"m","Model":"x"}`, `unknown field "Model": use "model"`},
		"a long name": {
			route.Chat, `{"model":"` + strings.Repeat("m", 300) + `"}`, "model: expected a name of at most 256 bytes, got 300",
		},
		"many fields": {
			route.Chat, `{` + strings.Repeat(`"a":1,`, 300) + `"model":"m"}`,
			"expected at most 256 fields, whose names are short and have no escapes",
		},
	} {
		t.Run(name, func(t *testing.T) {
			r, err := ParseRequest(route.Named(c.route), []byte(c.body))
			var got string
			if err != nil {
				got = err.Error()
			} else {
				r.PreferEvents()
				got = string(forServer(r))
			}
			if got != c.want {
				t.Errorf("got  %s\nwant %s", got, c.want)
			}
		})
	}
}

func TestLongRequestsTakeNoMemory(t *testing.T) {
	body := []byte(`{"model":"m","messages":[` + strings.Repeat(`{"role":"system"},`, 500_000) + `{}]}`)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	r, err := ParseRequest(chat, body)
	if err != nil {
		t.Fatal(err)
	}
	r.Beginning()
	r.EstimatePrompt()
	runtime.ReadMemStats(&after)
	if got := after.TotalAlloc - before.TotalAlloc; got > 1<<20 {
		t.Errorf("a request of %d bytes allocated %d, want at most 1 MiB", len(body), got)
	}
}

func TestEstimatePrompt(t *testing.T) {
	data := "data:image/png;base64," + strings.Repeat("word", 10_000)
	for content, want := range map[string][2]int64{
		`"` + data + `"`: {10_000, 10_100},
		`[{"type":"text","text":"` + data + `"}]`:                   {10_000, 10_100},
		`[{"type":"image_url","other":"` + data + `"}]`:             {10_000, 10_400},
		`[{"type":"image_url","image_url":{"url":"` + data + `"}}]`: {tokensPerFile, tokensPerFile + 30},
	} {
		r, err := ParseRequest(chat, []byte(`{"model":"m","messages":[{"content":`+content+`}]}`))
		if err != nil {
			t.Fatal(err)
		}
		if got := r.EstimatePrompt(); got < want[0] || got > want[1] {
			t.Errorf("%.30s: got %d tokens, want %d to %d", content, got, want[0], want[1])
		}
	}
}

func TestForm(t *testing.T) {
	var body bytes.Buffer
	w := multipart.NewWriter(&body)
	file, _ := w.CreateFormFile("file", `a "b".wav`)
	_, _ = file.Write([]byte("sound\r\n"))
	_ = w.WriteField("model", "m")
	_ = w.WriteField("timestamp_granularities[]", "word")
	_ = w.Close()
	of := route.Named("transcriptions")
	if _, err := ParseForm(of, w.FormDataContentType(), body.Bytes()[:body.Len()-40]); err == nil {
		t.Error("a truncated form was accepted")
	}

	r, err := ParseForm(of, w.FormDataContentType(), body.Bytes())
	if err != nil {
		t.Fatal(err)
	}
	_, parameters, _ := mime.ParseMediaType(r.ContentType)
	got := r.Model
	for in := multipart.NewReader(bytes.NewReader(forServer(r)), parameters["boundary"]); ; {
		part, err := in.NextPart()
		if err != nil {
			break
		}
		value, _ := io.ReadAll(part)
		got += "|" + part.FormName() + "," + part.FileName() + "," + string(value)
	}
	if want := "m|model,,own|file,a \"b\".wav,sound\r\n|timestamp_granularities[],,word"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

// FuzzRequest checks that a server gets valid JSON, with the gateway's choice of model.
func FuzzRequest(f *testing.F) {
	f.Add(`{"a":{"model":"x"} , "model":"m","messages":[{"content":[{"type":"image"}]}, 1],"":0}`)
	f.Fuzz(func(t *testing.T, body string) {
		r, err := ParseRequest(chat, []byte(body))
		if err != nil {
			return
		}
		r.Beginning()
		r.EstimatePrompt()
		var got struct{ Model string }
		if err := json.Unmarshal(forServer(r), &got); err != nil || got.Model != "own" {
			t.Errorf("the server gets %s (%v)", forServer(r), err)
		}
	})
}
