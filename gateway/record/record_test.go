package record

import (
	"strings"
	"testing"
)

func TestLine(t *testing.T) {
	const tensors = `{"inputs":[{"name":"x","shape":[1],"datatype":"INT32","data":[1]}]}`
	for name, c := range map[string]struct{ route, body, want string }{
		"tensors":        {"", tensors, `"request":{"inputs":[{"name":"x"`},
		"broken tensors": {"", `{"inputs":1}`, `"request":{"body":"eyJpbnB1dHMiOjF9"}`},
		"other JSON":     {"POST /v1/rerank", "{\"query\":\n\"a\"}", `"request":{"query":"a"}`},
		"a file":         {"POST /v1/audio/transcriptions", "sound", `"request":{"body":"c291bmQ="}`},
	} {
		r, _ := New(Config{})
		r.Add(Record{Route: c.route, Request: Body{Parts: [][]byte{[]byte(c.body[:1]), []byte(c.body[1:])}}})
		if got := string((<-r.records).line()); !strings.Contains(got, c.want) {
			t.Errorf("%s: got %s, want it to contain %s", name, got, c.want)
		}
	}
}

func TestQueueIsBounded(t *testing.T) {
	r, _ := New(Config{})
	for range maxRecords + 2 {
		r.Add(Record{})
	}
	if got := r.Lost(); got != 2 {
		t.Errorf("got %d lost records, want 2", got)
	}
}
