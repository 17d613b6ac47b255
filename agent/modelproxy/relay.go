package modelproxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
)

const (
	// slotPatience is how long a request waits for a slot. The queue is the gateway's. This only covers a request that
	// overtakes the cancellation of its predecessor.
	slotPatience = 20 * time.Millisecond
	relayBuffer  = 8 << 10
)

// service passes a request to a plain HTTP service, if the job lists its path.
func (p *proxy) service(w http.ResponseWriter, r *http.Request, m route.Match) int {
	target := url.URL{Path: "/" + m.Part, RawQuery: r.URL.RawQuery}
	if !p.Paths.Allow(r.Method, target.Path) {
		discard(r)
		return p.fail(w, oip.Errorf(http.StatusNotFound, "model %q does not serve %s %s; its job lists %s", p.Model,
			r.Method, errtext.Clip(target.Path), strings.Join(p.Paths, ", ")))
	}
	return p.relay(w, r, m.Route, target.String())
}

// relay passes a request on, and each part of the response as soon as it arrives.
func (p *proxy) relay(w http.ResponseWriter, r *http.Request, of *route.Route, target string) int {
	if p.stuck.isStalled() {
		return p.decline(w, r, route.DeclinedBusy)
	}
	waiting, cancel := context.WithTimeout(r.Context(), slotPatience)
	release, err := p.acquire(waiting)
	cancel()
	if err != nil {
		return p.decline(w, r, route.DeclinedBusy)
	}
	defer release()

	start := time.Now()
	patience, isPatient := oip.ParseTimeout(r.Header.Get(route.HeaderPatience))
	answered := false
	defer func() {
		if test := p.test(of); test != nil && isPatient && !answered && time.Since(start) > patience*9/10 {
			p.stuck.ignored(start, test)
		}
	}()

	// The server may answer before it has read the whole request.
	out := http.NewResponseController(w)
	_ = out.EnableFullDuplex() // cannot fail with HTTP/1.1
	req, err := p.post(r, target, io.NopCloser(r.Body), r.ContentLength)
	if err != nil {
		return p.fail(w, err)
	}
	req.Method = r.Method
	if r.ContentLength == 0 {
		req.Body = http.NoBody
	}
	copyHeaders(req.Header, r.Header, "Content-Type", "Accept")

	isWhole := isPatient && req.Header.Get("Accept") != "text/event-stream"
	if isWhole && of.Streams {
		defer time.AfterFunc(patience/route.WholeFactor, func() {
			if p.slots.TryAcquire(1) {
				defer p.slots.Release(1)
				p.stuck.overdue(start, patience, p.test(of))
			}
		}).Stop()
	}
	// Most servers finish a whole answer even if nobody waits for it, so its slot is not free before then.
	if isWhole && !p.StopsAbandoned {
		ctx, cancel := context.WithCancel(context.WithoutCancel(r.Context()))
		defer cancel()
		defer context.AfterFunc(r.Context(), func() { time.AfterFunc(patience-time.Since(start), cancel) })()
		req = req.WithContext(ctx)
	}
	resp, err := p.transport.RoundTrip(req)
	switch {
	case notSent(err):
		return p.decline(w, r, route.DeclinedUnavailable)
	case err != nil:
		return p.fail(w, fmt.Errorf("the model server did not respond: %w", err))
	}
	defer resp.Body.Close()

	copyHeaders(w.Header(), resp.Header, "Content-Type", "Content-Length", "Content-Encoding", "Retry-After")
	w.WriteHeader(resp.StatusCode)
	if resp.ContentLength < 0 {
		_ = out.Flush() // an error shows in the next write
	}
	for buffer := make([]byte, relayBuffer); ; {
		n, err := resp.Body.Read(buffer)
		ended := errors.Is(err, io.EOF)
		if n > 0 || ended {
			answered = true
			p.stuck.progress()
		}
		if ended {
			release() // before the last bytes, to which the gateway may react with its next request
		}
		_, writeErr := w.Write(buffer[:n])
		if ended {
			return resp.StatusCode
		}
		if err = errors.Join(err, writeErr, out.Flush()); err != nil {
			p.abort(r, err)
		}
	}
}

// abort breaks the gateway's connection, so that a partial response cannot pass for a complete one.
func (p *proxy) abort(r *http.Request, err error) {
	if r.Context().Err() == nil {
		p.log.Warn("the model server broke off a response", "error", err)
	}
	panic(http.ErrAbortHandler)
}
