package client_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestClosedConnection closes a reused connection instead of responding, as HAProxy does when a server drops a request.
func TestClosedConnection(t *testing.T) {
	var requests atomic.Int32
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		if requests.Add(1)%2 == 0 {
			panic(http.ErrAbortHandler)
		}
		_, _ = io.WriteString(w, "{}")
	}))
	defer s.Close()
	c, err := client.New(s.URL, "", s.Client())
	rxtest.Must(t, err)

	for range 2 {
		_, err = c.ParseJob(t.Context(), "", "")
		rxtest.Must(t, err)
	}
	_, err = c.WhatIf(t.Context(), "", &nomad.Job{})
	rxtest.Must(t, err)
	if n := requests.Load(); n != 5 {
		t.Fatalf("three reads took %d requests, want 5", n)
	}

	_, err = c.RegisterJob(t.Context(), &nomad.Job{}, nil)
	if err == nil || !strings.Contains(err.Error(), "closed before the response to PUT /v1/jobs") || requests.Load() != 6 {
		t.Errorf("a write ended with %v after %d requests, want an error and no repetition", err, requests.Load())
	}
}

func TestTokenStaysAtItsOrigin(t *testing.T) {
	other := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("another origin got a request with the headers %v", r.Header)
	}))
	defer other.Close()
	routes := http.NewServeMux()
	routes.Handle("/v1/away", http.RedirectHandler(other.URL, http.StatusTemporaryRedirect))
	routes.Handle("/v1/moved", http.RedirectHandler("/v1/here", http.StatusTemporaryRedirect))
	routes.HandleFunc("/v1/here", func(http.ResponseWriter, *http.Request) {})
	s := httptest.NewServer(routes)
	defer s.Close()
	c, err := client.New(s.URL, "secret", s.Client())
	rxtest.Must(t, err)

	rxtest.Must(t, c.Call(t.Context(), http.MethodGet, []string{"moved"}, nil, nil, nil))
	err = c.Call(t.Context(), http.MethodGet, []string{"away"}, nil, nil, nil)
	if err == nil || !strings.Contains(err.Error(), "refused a redirect") {
		t.Errorf("got %v, want a refusal", err)
	}
	if client.Temporary(err) {
		t.Error("the refusal counts as temporary")
	}
}
