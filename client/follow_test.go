package client

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/internal/rxtest"
)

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

// TestStreamResumes breaks the first connection. The next one starts too late, and the third repeats the start.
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
	api, err := New(server.URL, "", nil)
	rxtest.Must(t, err)

	out := new(strings.Builder)
	s := &stream{api: api, out: out}
	rxtest.Must(t, s.read(t.Context()))
	rxtest.Must(t, s.read(t.Context()))
	if want := "a\nbc\nd\n"; out.String() != want {
		t.Errorf("got %q, want %q", out, want)
	}
}
