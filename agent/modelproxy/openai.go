package modelproxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"
)

const (
	// slotPatience is how long a request waits for a slot. The queue is the gateway's. This only covers a request that
	// overtakes the cancellation of its predecessor.
	slotPatience = 20 * time.Millisecond
	relayBuffer  = 8 << 10
)

// relay passes a request of the OpenAI API on, and each part of the response as soon as it arrives.
func (p *proxy) relay(w http.ResponseWriter, r *http.Request) int {
	patience, cancel := context.WithTimeout(r.Context(), slotPatience)
	release, err := p.acquire(patience)
	cancel()
	if err != nil {
		return p.decline(w, r, declinedBusy)
	}
	defer release()

	// The server may answer before it has read the whole request.
	out := http.NewResponseController(w)
	_ = out.EnableFullDuplex() // cannot fail with HTTP/1.1
	req, err := p.post(r, r.URL.Path, io.NopCloser(r.Body), r.ContentLength)
	if err != nil {
		return p.fail(w, err)
	}
	copyHeaders(req.Header, r.Header, "Content-Type", "Accept")
	resp, err := p.transport.RoundTrip(req)
	switch {
	case notSent(err):
		return p.decline(w, r, declinedUnavailable)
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
