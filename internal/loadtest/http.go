package loadtest

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// bufferSize is the size of the I/O buffers, in bytes.
const bufferSize = 64 << 10

// maxMessage limits how many bytes of an error response are kept.
const maxMessage = 1 << 10

// HTTP returns a Dial whose connections repeat one HTTP/1.1 POST request (RFC 9112). They reconnect if the server
// closes them between requests. The TLS configuration applies to https URLs.
func HTTP(target *url.URL, tls *tls.Config, header http.Header, body []byte) Dial {
	var b bytes.Buffer
	path := "/" + strings.TrimPrefix(target.RequestURI(), "/") // url.URL.JoinPath may omit the leading slash
	fmt.Fprintf(&b, "POST %s HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n", path, target.Host, len(body))
	_ = header.Write(&b) // writes to a bytes.Buffer cannot fail
	b.WriteString("\r\n")
	b.Write(body)
	return func(ctx context.Context, deadline time.Time) (Conn, error) {
		c := &httpConn{
			request: b.Bytes(), open: func() (net.Conn, error) { return connect(ctx, deadline, target, tls, "http/1.1") },
		}
		return c, c.connect()
	}
}

// connect dials the host of a URL. Until the connection is closed, canceling ctx interrupts its I/O.
func connect(
	ctx context.Context, deadline time.Time, target *url.URL, config *tls.Config, protocol string,
) (net.Conn, error) {
	address := target.Host
	if target.Port() == "" {
		address = net.JoinHostPort(target.Hostname(), map[string]string{"http": "80", "https": "443"}[target.Scheme])
	}
	dialer := net.Dialer{Deadline: deadline}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, &DialError{err}
	}
	if target.Scheme == "https" {
		if config = config.Clone(); config == nil {
			config = &tls.Config{}
		}
		if config.ServerName == "" {
			config.ServerName = target.Hostname()
		}
		isHTTP := func(name string) bool { return name == "h2" || name == "http/1.1" }
		config.NextProtos = append(slices.DeleteFunc(slices.Clone(config.NextProtos), isHTTP), protocol)
		secure := tls.Client(conn, config)
		if err := secure.HandshakeContext(ctx); err != nil {
			return nil, &DialError{errors.Join(err, conn.Close())}
		}
		conn = secure
	}
	if err := conn.SetDeadline(deadline); err != nil {
		return nil, &DialError{errors.Join(err, conn.Close())}
	}
	// a past deadline interrupts blocked I/O
	return &ctxConn{conn, context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })}, nil
}

// ctxConn is a connection tied to a context.
type ctxConn struct {
	net.Conn
	stop func() bool
}

func (b *ctxConn) Close() error {
	b.stop()
	return b.Conn.Close()
}

type httpConn struct {
	request []byte
	open    func() (net.Conn, error)
	conn    net.Conn // nil after an error
	in      *bufio.Reader
}

func (c *httpConn) connect() (err error) {
	if c.conn, err = c.open(); err != nil {
		c.conn = nil
		return err
	}
	if c.in == nil {
		c.in = bufio.NewReaderSize(nil, bufferSize)
	}
	c.in.Reset(c.conn)
	return nil
}

// Close implements Conn.
func (c *httpConn) Close() error {
	if c.conn == nil {
		return nil
	}
	err := c.conn.Close()
	c.conn = nil
	return err
}

// Do implements Conn.
func (c *httpConn) Do() error {
	used := c.conn != nil
	for {
		if c.conn == nil {
			if err := c.connect(); err != nil {
				return err
			}
		}
		_, err := c.conn.Write(c.request)
		if err == nil {
			_, err = c.in.Peek(1)
		}
		if err == nil {
			return c.readResponse()
		}
		_ = c.Close()
		var t net.Error
		if !used || errors.As(err, &t) && t.Timeout() {
			return fmt.Errorf("no response: %w", err)
		}
		used = false // the server closed the idle connection
	}
}

// readResponse consumes one response. A 200 with a Content-Length takes a fast path; net/http parses all others.
func (c *httpConn) readResponse() error {
	start, _ := c.in.Peek(c.in.Buffered())
	if length := responseLength(start); length > 0 {
		if _, err := c.in.Discard(length); err != nil {
			_ = c.Close()
			return fmt.Errorf("truncated response: %w", err)
		}
		return nil
	}
	r, err := http.ReadResponse(c.in, nil)
	if err != nil {
		_ = c.Close()
		return fmt.Errorf("malformed HTTP response: %w", err)
	}
	message, err := io.ReadAll(io.LimitReader(r.Body, maxMessage))
	if err == nil {
		_, err = io.Copy(io.Discard, r.Body)
	}
	if err != nil || r.Close {
		_ = c.Close()
	}
	switch {
	case err != nil:
		return fmt.Errorf("truncated response: %w", err)
	case r.StatusCode != http.StatusOK:
		return &StatusError{r.Status, string(bytes.TrimSpace(message))}
	}
	return nil
}

// responseLength returns the total length of a response, given its first bytes. It returns 0 unless they contain the
// complete head of a 200 response with a Content-Length.
func responseLength(start []byte) int {
	const ok, name = "HTTP/1.1 200 ", "\ncontent-length:"
	end := bytes.Index(start, []byte("\r\n\r\n"))
	if end < 0 || !bytes.HasPrefix(start, []byte(ok)) {
		return 0
	}
	for rest := start[:end]; ; {
		i := bytes.IndexByte(rest, '\n')
		if i < 0 {
			return 0
		}
		if rest = rest[i:]; len(rest) > len(name) && bytes.EqualFold(rest[:len(name)], []byte(name)) {
			value, _, _ := bytes.Cut(rest[len(name):], []byte("\r"))
			n, err := strconv.Atoi(string(bytes.TrimSpace(value)))
			if err != nil || n < 0 {
				return 0
			}
			return end + len("\r\n\r\n") + n
		}
		rest = rest[1:]
	}
}
