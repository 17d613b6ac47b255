// Package http1 implements HTTP/1.1 (RFC 9112) for the inference path, where the overhead of net/http can exceed the
// time it takes to run a small model.
//
// [Server] handles only plain requests itself, on what this package calls the fast path. A plain request is complete,
// uses the strictest syntax, and delimits its body with a single Content-Length. Each connection has one goroutine, and
// a small request costs one read and one write.
//
// On any other request, valid or not, the server permanently hands the connection and its buffered bytes to net/http.
// Edge cases thus get the standard library's behavior, and the two parsers can never disagree about where a request
// ends.
//
// [Client] sends requests over pooled connections and buffers the responses, without per-connection goroutines.
//
// In this package, the head of a message is its start line and headers.
package http1

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"math"
	"net"
	"net/http"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/transport/socket"
)

const (
	bufferSize    = 16 << 10 // read buffer; fits a small request with its body
	smallMessage  = 4 << 10  // up to this size, copying is cheaper than a vectored write
	firstGrowth   = 64 << 10 // initial size of a body buffer
	defaultHeader = 64 << 10 // head size limit when MaxHeader is 0
	maxFields     = 100      // headers per message
	recordSize    = 16 << 10 // maximum TLS record payload
	deadlineSlack = 8        // a deadline may fire early by timeout/deadlineSlack
)

// Field is a header name and value.
type Field struct{ Name, Value string }

var (
	errSyntax  = errors.New("message head is not strict HTTP/1.1")
	errTooLong = errors.New("message head too long")
)

// buffer holds the I/O buffers of an active connection. Idle connections have none.
type buffer struct {
	in  []byte // never resliced; stream.r and stream.w mark the unread data
	out []byte
}

var (
	buffers = sync.Pool{New: func() any {
		return &buffer{in: make([]byte, bufferSize), out: make([]byte, 0, smallMessage)}
	}}
	records = sync.Pool{New: func() any { return bufio.NewWriterSize(nil, recordSize) }}
)

// stream is a buffered connection.
type stream struct {
	conn   net.Conn        // the socket, or TLS on top of it
	tcp    *socket.Conn    // underlying connection; nil if not TCP
	socket syscall.RawConn // nil if unavailable
	secure bool            // conn is TLS
	broken bool            // a Read failed

	*buffer     // nil while idle
	r, w    int // in[r:w] is the unconsumed input

	one [1]byte

	vector, unsent  net.Buffers
	readBy, writeBy time.Time // current deadlines
}

// open initializes s. Without TLS, both arguments are the same connection.
func (s *stream) open(conn, underlying net.Conn) {
	s.conn, s.secure = conn, conn != underlying
	s.tcp, _ = underlying.(*socket.Conn)
	if sc, ok := underlying.(syscall.Conn); ok {
		s.socket, _ = sc.SyscallConn()
	}
}

// acquire takes a buffer from the pool if s has none.
func (s *stream) acquire() {
	if s.buffer == nil {
		s.buffer = buffers.Get().(*buffer)
	}
}

// release returns the buffer to the pool and discards its contents.
func (s *stream) release() {
	if b := s.buffer; b != nil && len(b.in) == bufferSize && cap(b.out) <= 2*smallMessage {
		buffers.Put(b)
	}
	s.buffer = nil
	s.r = 0
	s.w = 0
}

// await waits for the first bytes of a message. It holds no buffer while waiting.
func (s *stream) await() error {
	s.release()
	if s.secure || s.tcp == nil {
		if _, err := io.ReadFull(s.conn, s.one[:]); err != nil {
			return err
		}
		s.acquire()
		s.in[0] = s.one[0]
		n, err := s.conn.Read(s.in[1:]) // the rest of the record is already decrypted
		s.w = 1 + n
		return err
	}
	n, err := s.tcp.ReadLazy((*lazyBuffer)(s))
	s.w = n
	return err
}

// lazyBuffer adapts a stream to socket.BufferSource.
type lazyBuffer stream

func (l *lazyBuffer) Hold() []byte {
	(*stream)(l).acquire()
	return l.in
}

func (l *lazyBuffer) Release() { (*stream)(l).release() }

// fill reads more data, growing the buffer if it is full.
func (s *stream) fill() error {
	if s.w == len(s.in) && s.r > 0 {
		s.w = copy(s.in, s.in[s.r:s.w])
		s.r = 0
	}
	if s.w == len(s.in) {
		s.in = append(s.in, make([]byte, len(s.in))...)
	}
	n, err := s.conn.Read(s.in[s.w:])
	s.w += n
	if n > 0 {
		return nil
	}
	return err
}

// readHead returns the next head, including its final empty line. The result is valid until the next read. A nonzero
// timeout limits the wait for the entire head. If the input matches the previous head, scanning is skipped. After
// errSyntax or errTooLong, the bytes remain buffered.
func (s *stream) readHead(last *head, limit int, timeout time.Duration) ([]byte, error) {
	if limit <= 0 {
		limit = defaultHeader
	}
	line := 0 // offset of the incomplete line
	for first := true; ; first = false {
		b := s.in[s.r:s.w]
		if last != nil && len(b) >= len(last.text) && string(b[:len(last.text)]) == last.text {
			return b[:len(last.text)], nil
		}
		for {
			n := bytes.IndexByte(b[line:], '\n')
			if n < 0 {
				break
			}
			if n == 0 || b[line+n-1] != '\r' {
				return nil, errSyntax
			}
			line += n + 1
			if line > limit {
				return nil, errTooLong
			}
			if n == 1 {
				return b[:line], nil
			}
		}
		if len(b) >= limit {
			return nil, errTooLong
		}
		if first && timeout > 0 {
			s.readWithin(time.Now(), timeout)
		}
		if err := s.fill(); err != nil {
			return nil, err
		}
	}
}

// Read returns buffered data first, and then reads directly into p.
func (s *stream) Read(p []byte) (int, error) {
	if s.r < s.w {
		n := copy(p, s.in[s.r:s.w])
		s.r += n
		return n, nil
	}
	n, err := s.conn.Read(p)
	s.broken = s.broken || err != nil
	return n, err
}

// ReadAll reads r to its end, with the limit and the reservations of [Exchange.ReadBody].
func ReadAll(r io.Reader, limit int64, reserve func(more int64) error) ([]byte, error) {
	return readBody(r, nil, -1, limit, reserve)
}

// readBody reads length bytes from r into b[:0], or reads to EOF if length is negative. The buffer grows only as data
// arrives. See Exchange.ReadBody for the reserve function.
func readBody(r io.Reader, b []byte, length, limit int64, reserve func(more int64) error) ([]byte, error) {
	b = b[:0]
	if length > limit {
		return b, &http.MaxBytesError{Limit: limit}
	}
	last := length
	if length < 0 {
		last = min(limit, math.MaxInt64-1) + 1 // one extra byte detects an oversized body
	}
	for int64(len(b)) < last {
		if len(b) == cap(b) {
			size := min(max(4*int64(cap(b)), firstGrowth), last)
			if reserve != nil {
				if err := reserve(size - int64(cap(b))); err != nil {
					return b, err
				}
			}
			// Grow rounds the capacity up, so a caller can usually add a length prefix without another copy.
			b = append(slices.Grow([]byte(nil), int(size)), b...)
		}
		n, err := r.Read(b[len(b):min(int64(cap(b)), last)])
		b = b[:len(b)+n]
		switch {
		case int64(len(b)) == length:
			return b, nil
		case err == io.EOF && length < 0 && int64(len(b)) <= limit:
			return b, nil
		case err == io.EOF && length >= 0:
			return b, io.ErrUnexpectedEOF
		case err != nil && err != io.EOF:
			return b, err
		}
	}
	if length < 0 {
		return b, &http.MaxBytesError{Limit: limit}
	}
	return b, nil
}

// send writes the head in s.out, followed by the body parts. Without TLS, it uses one system call. With TLS, it packs
// the data into full-size records.
func (s *stream) send(parts [][]byte) error {
	total := len(s.out)
	for _, p := range parts {
		total += len(p)
	}
	switch {
	case total <= smallMessage:
		for _, p := range parts {
			s.out = append(s.out, p...)
		}
		_, err := s.conn.Write(s.out)
		return err
	case s.secure:
		w := records.Get().(*bufio.Writer)
		w.Reset(s.conn)
		_, _ = w.Write(s.out) // Flush returns the first error
		for _, p := range parts {
			_, _ = w.Write(p)
		}
		err := w.Flush()
		w.Reset(nil)
		records.Put(w)
		return err
	}
	s.vector = append(append(s.vector[:0], s.out), parts...)
	s.unsent = s.vector // WriteTo consumes its receiver
	_, err := s.unsent.WriteTo(s.conn)
	clear(s.vector)
	return err
}

// readWithin sets the read deadline to now plus timeout. A zero timeout clears it.
func (s *stream) readWithin(now time.Time, timeout time.Duration) {
	if by, ok := deadline(s.readBy, now, timeout); ok {
		s.readBy = by
		_ = s.conn.SetReadDeadline(by) // if this fails, so does the read
	}
}

// writeWithin is like readWithin, but for writes.
func (s *stream) writeWithin(now time.Time, timeout time.Duration) {
	if by, ok := deadline(s.writeBy, now, timeout); ok {
		s.writeBy = by
		_ = s.conn.SetWriteDeadline(by) // if this fails, so does the write
	}
}

// deadline returns the new deadline and whether it needs to be set. Resetting the deadline for every message is
// expensive, so the current deadline is kept if it is only slightly earlier than the new one.
func deadline(set, now time.Time, timeout time.Duration) (time.Time, bool) {
	if timeout <= 0 {
		return time.Time{}, !set.IsZero()
	}
	by := now.Add(timeout)
	early := by.Sub(set)
	return by, early < 0 || early > timeout/deadlineSlack
}

// pollNow reports whether the peer has closed the socket or any of the events is pending. It does not block.
func pollNow(socket syscall.RawConn, events int16) (yes bool) {
	if socket == nil {
		return false
	}
	err := socket.Control(func(fd uintptr) {
		fds := [1]unix.PollFd{{Fd: int32(fd), Events: events | unix.POLLRDHUP}} // POLLHUP and POLLERR are always reported
		n, err := unix.Poll(fds[:], 0)
		yes = err == nil && n > 0
	})
	return yes || err != nil
}
