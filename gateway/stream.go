package gateway

import (
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// needsStream reports whether a route's requests may outlast Config.Timeout, so that net/http has to serve them.
func needsStream(r *route.Route) bool { return r.NamesModelInBody() || r.Codec == route.Opaque }

// A clientStream answers through net/http. Unlike an http1.Exchange, it can send events, and its time limit applies to
// each write.
type clientStream struct {
	w         http.ResponseWriter
	control   *http.ResponseController
	timeout   time.Duration
	extended  time.Time // when the write deadline was last set
	streaming bool      // the client has received the head of a stream
}

func newClientStream(x *http1.Exchange, timeout time.Duration) *clientStream {
	s := &clientStream{w: x.Stream(), timeout: timeout}
	s.control = http.NewResponseController(s.w)
	_ = s.control.SetWriteDeadline(time.Time{}) // write sets its own
	return s
}

func (s *clientStream) SetHeader(name, value string) { s.w.Header().Set(name, value) }

func (s *clientStream) RespondCompressed(parts ...[]byte) error {
	return s.Respond(http.StatusOK, parts...)
}

func (s *clientStream) Respond(status int, parts ...[]byte) error {
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	s.SetHeader("Content-Length", strconv.Itoa(size))
	s.w.WriteHeader(status)
	return s.write(parts...)
}

// writeEvents sends the client a part of a stream, unless that is empty.
func (s *clientStream) writeEvents(events []byte) error {
	if len(events) == 0 {
		return nil
	}
	if !s.streaming {
		s.SetHeader("Content-Type", "text/event-stream")
		s.begin()
	}
	return s.write(events)
}

// begin sets the headers that all streams have.
func (s *clientStream) begin() {
	s.streaming = true
	s.SetHeader("Cache-Control", "no-store")
	s.SetHeader("X-Accel-Buffering", "no") // for nginx
}

func (s *clientStream) write(parts ...[]byte) (err error) {
	// With HTTP/2, the deadline also ends a stream that is not being written, so it must outlast any pause.
	if time.Since(s.extended) > s.timeout/2 {
		s.extended = time.Now()
		_ = s.control.SetWriteDeadline(s.extended.Add(2*s.timeout + time.Second)) // if this fails, so does the write
	}
	for _, part := range parts {
		if err == nil && len(part) > 0 {
			_, err = s.w.Write(part)
		}
	}
	if err == nil {
		err = s.control.Flush()
	}
	if err != nil {
		return fmt.Errorf("%w: %w", wire.ErrClientGone, err)
	}
	return nil
}
