// Package source reads and watches the data that templates refer to: Consul's catalog and keys, the servers' variables
// and services, Vault's secrets, and a task's own files. Each task has a Set that holds the latest result of every
// request. Tasks on a node share the requests that have the same result for all of them.
package source

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

// A Backend is a system that a template reads from.
type Backend string

// The backends. For File, a request's Target is a path. For Sockaddr, it is a go-sockaddr pipeline.
const (
	Consul   Backend = "consul"
	Servers  Backend = "nomad"
	Vault    Backend = "vault"
	File     Backend = "file"
	Sockaddr Backend = "sockaddr"
)

// A Request identifies one piece of data.
type Request struct {
	Backend Backend
	Method  string
	Target  string // a path below /v1/, with an optional query
	Body    string `json:",omitempty"`
}

// String describes the request in messages. It omits the query and the body.
func (r Request) String() string {
	switch r.Backend {
	case Consul:
		return "Consul path " + r.path()
	case Servers:
		return "API path " + r.path()
	case Vault:
		return "Vault path " + strings.TrimPrefix(r.path(), mountLookup)
	}
	return fmt.Sprintf("%s %q", r.Backend, r.Target)
}

// Size returns the number of bytes that the request counts toward MaxBytes.
func (r Request) Size() int { return len(r.Target) + len(r.Body) }

func (r Request) path() string {
	path, _, _ := strings.Cut(r.Target, "?")
	if plain, err := url.PathUnescape(path); err == nil {
		return plain
	}
	return path
}

// A Response is the data for a request, or a record that there is none (status 404). It must not be modified.
type Response struct {
	Status  int
	Body    []byte
	Version string // changes whenever the data does
}

func (r *Response) size() int {
	if r == nil {
		return 0
	}
	return len(r.Body)
}

func newResponse(status int, body []byte) *Response {
	return &Response{Status: status, Body: body, Version: fmt.Sprintf("%d-%x", status, sha256.Sum256(body))}
}

// State holds the latest results of a request. If both fields are set, the response may be out of date.
type State struct {
	Response *Response // the last response; nil if there was none
	Err      error     // why the latest attempt failed
	dropped  bool      // the Set does not watch the request
}

// Pending reports whether the first attempt is still in progress.
func (s State) Pending() bool { return s.Response == nil && s.Err == nil && !s.dropped }

// rejection is a failure that persists until someone changes the job or a policy.
type rejection struct{ error }

func rejectf(format string, args ...any) error { return rejection{fmt.Errorf(format, args...)} }

// Rejected reports whether err is a refusal, such as a denied permission, rather than an outage.
func Rejected(err error) bool { return errors.As(err, new(rejection)) }

// A Snapshot holds the states of several requests.
type Snapshot map[Request]State

func (s Snapshot) requests() []Request {
	list := make([]Request, 0, len(s))
	for r := range s {
		list = append(list, r)
	}
	slices.SortFunc(list, func(a, b Request) int { return strings.Compare(a.Target+a.Body, b.Target+b.Body) })
	return list
}

// Version returns a string that changes whenever a response does, or when a request without one starts or stops
// failing.
func (s Snapshot) Version() string {
	var sum [sha256.Size]byte
	for r, state := range s {
		version := fmt.Sprint(state.Err != nil, Rejected(state.Err), state.dropped)
		if state.Response != nil {
			version = state.Response.Version
		}
		for i, b := range sha256.Sum256(fmt.Appendf(nil, "%q %q %q %s", r.Backend, r.Target, r.Body, version)) {
			sum[i] ^= b // the order does not matter
		}
	}
	return fmt.Sprintf("%x", sum)
}

// Pending returns a request whose first attempt is still in progress.
func (s Snapshot) Pending() (Request, bool) {
	for _, r := range s.requests() {
		if s[r].Pending() {
			return r, true
		}
	}
	return Request{}, false
}

// Failure returns the error of a request that has no response, or nil. It prefers an outage to a rejection, because a
// template may ask for the wrong data while other data is unavailable.
func (s Snapshot) Failure() (err error) {
	for _, r := range s.requests() {
		if state := s[r]; state.Response == nil && state.Err != nil && (err == nil || Rejected(err)) {
			err = state.Err
		}
	}
	return err
}

// Stale returns the error of a request whose response may be out of date, or nil.
func (s Snapshot) Stale() error {
	for _, r := range s.requests() {
		if state := s[r]; state.Response != nil && state.Err != nil {
			return state.Err
		}
	}
	return nil
}

// Bounds of the pause between failed attempts.
const (
	MinBackoff = 250 * time.Millisecond
	maxBackoff = 10 * time.Second
)

// Backoff returns the pauses for a series of failed attempts.
func Backoff() *sleep.Pauses { return sleep.Backoff(MinBackoff, maxBackoff) }

// A semaphore admits as many goroutines as its capacity, in order of arrival.
type semaphore chan struct{}

func (s semaphore) acquire(ctx context.Context) error {
	select {
	case s <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s semaphore) release() { <-s }
