package attach

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func newTestWriter() (*lineWriter, *strings.Builder) {
	out := new(strings.Builder)
	return &lineWriter{Printer: &Printer{Out: out, Err: out, Format: Plain}}, out
}

func TestLines(t *testing.T) {
	for name, c := range map[string]struct{ in, want string }{
		"bar":        {"\r1/3\r2/3\r3/3\ndone\n", "3/3\ndone\n"},
		"nested bar": {"epoch\n\r1/2\x1b[A\n\r2/2\x1b[A\n\rend\n", "epoch\nend\n"},
		"Keras":      {"1/2\b\b\b\r2/2\n", "2/2\n"},
		"CRLF":       {"a\r\n\r\nb", "a\n\nb\n"},
		"controls":   {"\x1b[31mrød\x1b[0m \x1b]0;title\a\n", "rød \\x1b]0;title\\a\n"},
	} {
		t.Run(name, func(t *testing.T) {
			w, out := newTestWriter()
			for _, b := range []byte(c.in) {
				_, _ = w.Write([]byte{b})
			}
			w.Close()
			if out.String() != c.want {
				t.Errorf("got %q, want %q", out, c.want)
			}
		})
	}
}

// TestStreamResumes breaks the first connection. The next one starts too late, and the third repeats the start.
// A task that stops together with its agent starts again without the event of a restart.
func TestExitBeforeAStartIsNotLast(t *testing.T) {
	exit := &nomad.TaskEvent{Type: nomad.TaskTerminated, Time: 1, ExitCode: 143, DisplayMessage: "Exit Code: 143"}
	if now, last := new(followedTask).notices([]*nomad.TaskEvent{exit}, ""); now != nil || len(last) != 1 {
		t.Errorf("got %q now and %q last, want the exit last", now, last)
	}
	events := []*nomad.TaskEvent{exit, {Type: nomad.TaskStarted, Time: 2}}
	if now, last := new(followedTask).notices(events, ""); len(now) != 1 || last != nil {
		t.Errorf("got %q now and %q last, want the exit now", now, last)
	}
}

func TestStreamResumes(t *testing.T) {
	frame := func(file string, end int64, data string) nomad.StreamFrame {
		return nomad.StreamFrame{File: "alloc/logs/t.stdout." + file, Offset: end, Data: []byte(data)}
	}
	responses := make(chan []nomad.StreamFrame, 3)
	responses <- []nomad.StreamFrame{frame("0", 3, "a\nb")}
	responses <- []nomad.StreamFrame{frame("1", 2, "d\n")}
	responses <- []nomad.StreamFrame{frame("0", 1, "a"), {}, frame("0", 5, "\nbc\n"), frame("1", 2, "d\n")}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for _, f := range <-responses {
			_ = json.NewEncoder(w).Encode(f)
		}
	}))
	defer server.Close()
	api, err := client.New(server.URL, "", nil)
	rxtest.Must(t, err)

	w, out := newTestWriter()
	s := &stream{api: api, out: w}
	rxtest.Must(t, s.read(t.Context()))
	rxtest.Must(t, s.read(t.Context()))
	if want := "a\nbc\nd\n"; out.String() != want {
		t.Errorf("got %q, want %q", out, want)
	}
}
