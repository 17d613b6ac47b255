package grpcserver

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"net/http/httptest"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"go.uber.org/goleak"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	echo = "/test.Echo/Echo"
	chat = "/test.Echo/Chat"
)

// service echoes requests. A few special messages trigger other behavior.
type service struct {
	waits, ended chan error
	server       *Server
	held         atomic.Int64 // bytes reserved through Config.Hold
}

func (s *service) echo(ctx context.Context, in *wrapperspb.BytesValue) (*wrapperspb.BytesValue, error) {
	md, _ := metadata.FromIncomingContext(ctx)
	switch string(in.Value) {
	case "wait":
		s.waits <- nil
		<-ctx.Done()
		s.ended <- context.Cause(ctx)
		return nil, ctx.Err()
	case "fail":
		return nil, status.Error(codes.FailedPrecondition, "100% wrong:\nä")
	case "panic":
		panic("as asked")
	case "who":
		method, _ := grpc.Method(ctx)
		p, _ := peer.FromContext(ctx)
		return wrapperspb.Bytes(fmt.Append(nil, p.Addr.Network(), " ", method, " ", !ArrivalTime(ctx).IsZero())), nil
	}
	if v := md.Get("test-bin"); len(v) > 0 {
		_ = grpc.SetHeader(ctx, metadata.Pairs("head-bin", v[0]))
		_ = grpc.SetTrailer(ctx, metadata.Pairs("tail", strings.Repeat("x", 20000)))
	}
	return in, nil
}

func (s *service) chat(stream grpc.ServerStream) error {
	for {
		in := new(wrapperspb.BytesValue)
		if err := stream.RecvMsg(in); err != nil {
			if errors.Is(err, io.EOF) {
				return nil
			}
			s.ended <- err
			return err
		}
		if err := stream.SendMsg(in); err != nil {
			return err
		}
	}
}

func register(s grpc.ServiceRegistrar, impl *service) {
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: "test.Echo", HandlerType: (*any)(nil),
		Methods: []grpc.MethodDesc{
			{
				MethodName: "Echo", Handler: func(
					srv any, ctx context.Context, receive func(any) error, _ grpc.UnaryServerInterceptor,
				) (any, error) {
					in := new(wrapperspb.BytesValue)
					if err := receive(in); err != nil {
						return nil, err
					}
					return srv.(*service).echo(ctx, in)
				},
			},
		},
		Streams: []grpc.StreamDesc{
			{
				StreamName: "Chat", ClientStreams: true, ServerStreams: true,
				Handler: func(srv any, stream grpc.ServerStream) error {
					return srv.(*service).chat(stream)
				},
			},
		},
	}, impl)
}

var protoCodec = encoding.GetCodecV2("proto")

// start serves the echo service. At the end of the test, it checks that all memory and all calls were released.
func start(t testing.TB, cfg Config, secure *tls.Config) (string, *service) {
	t.Helper()
	impl := &service{waits: make(chan error, 1000), ended: make(chan error, 1000)}
	if cfg.Codec == nil {
		cfg.Codec = protoCodec
	}
	if cfg.Hold == nil {
		cfg.Hold = impl.holdUpTo(math.MaxInt64)
	}
	impl.server = New(cfg)
	register(impl.server, impl)
	t.Cleanup(func() { impl.awaitReleased(t) })
	return listen(t, impl.server, secure), impl
}

// holdUpTo returns a Config.Hold with the given budget.
func (s *service) holdUpTo(limit int64) func(int64) error {
	return func(more int64) error {
		if s.held.Add(more) > limit && more > 0 {
			s.held.Add(-more)
			return status.Error(codes.ResourceExhausted, "test memory limit reached")
		}
		return nil
	}
}

func (s *service) awaitReleased(t testing.TB) {
	t.Helper()
	rxtest.Await(t, "all calls and their memory are released", func() bool {
		if s.server.calls.Load() > 0 {
			runtime.GC() // frees responses that raced with a reset
		}
		return s.held.Load() == 0 && s.server.calls.Load() == 0
	})
}

// listen runs s until the end of the test and returns its address.
func listen(t testing.TB, s *Server, secure *tls.Config) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	if secure != nil {
		l = &handshakeListener{tls.NewListener(l, secure)}
	}

	served := make(chan error)
	go func() { served <- s.Serve(l) }()
	t.Cleanup(func() {
		s.Stop()
		if err := <-served; err != nil {
			t.Error(err)
		}
	})
	return l.Addr().String()
}

// handshakeListener completes the TLS handshake in Accept, as package http1 does.
type handshakeListener struct{ net.Listener }

func (l *handshakeListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		_ = c.(*tls.Conn).Handshake()
	}
	return c, err
}

func dial(t testing.TB, address string, secure *tls.Config) *grpc.ClientConn {
	t.Helper()
	how := insecure.NewCredentials()
	if secure != nil {
		how = credentials.NewTLS(secure)
	}
	c, err := grpc.NewClient(address, grpc.WithTransportCredentials(how),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

func callEcho(ctx context.Context, c *grpc.ClientConn, message []byte, options ...grpc.CallOption) ([]byte, error) {
	out := new(wrapperspb.BytesValue)
	err := c.Invoke(ctx, echo, wrapperspb.Bytes(message), out, options...)
	return out.Value, err
}

var random = func() []byte {
	b := make([]byte, 12<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return b
}()

// noise returns n pseudorandom bytes whose content depends on n.
func noise(n int) []byte { return random[n%1000:][:n] }

// withAndWithoutTLS runs f over plaintext and over TLS.
func withAndWithoutTLS(t *testing.T, f func(t *testing.T, server, client *tls.Config)) {
	t.Run("plain", func(t *testing.T) { f(t, nil, nil) })
	t.Run("tls", func(t *testing.T) {
		own := httptest.NewUnstartedServer(nil)
		own.StartTLS()
		defer own.Close()
		f(t, &tls.Config{Certificates: own.TLS.Certificates, NextProtos: []string{"h2"}},
			&tls.Config{InsecureSkipVerify: true})
	})
}

func TestUnary(t *testing.T) {
	withAndWithoutTLS(t, func(t *testing.T, server, client *tls.Config) {
		address, impl := start(t, Config{MaxMessage: 10 << 20}, server)
		c := dial(t, address, client)
		for _, n := range []int{
			0, 1, 100, 1019, 5000, maxFrameSize - 20, maxFrameSize, 70_000, 1 << 20, 1<<20 + 1, 9 << 20,
		} {
			if got, err := callEcho(t.Context(), c, noise(n)); err != nil || !bytes.Equal(got, noise(n)) {
				t.Fatalf("%d bytes: got %d, %v", n, len(got), err)
			}
		}
		got, err := callEcho(t.Context(), c, []byte("who"))
		if err != nil || string(got) != "tcp "+echo+" true" {
			t.Errorf("got %q, %v", got, err)
		}
		var head, tail metadata.MD
		ctx := metadata.AppendToOutgoingContext(t.Context(), "test-bin", "\x00\xff")
		_, err = callEcho(ctx, c, nil, grpc.Header(&head), grpc.Trailer(&tail))
		if err != nil || head.Get("head-bin")[0] != "\x00\xff" || len(tail.Get("tail")[0]) != 20000 {
			t.Errorf("got %v, %v, %v", head, tail, err)
		}
		for _, wrong := range []struct {
			message []byte
			option  grpc.CallOption
			want    string
		}{
			{[]byte("fail"), grpc.EmptyCallOption{}, "code = FailedPrecondition desc = 100% wrong:\nä"},
			{[]byte("panic"), grpc.EmptyCallOption{}, "code = Internal desc = internal server error"},
			{
				noise(11 << 20),
				grpc.EmptyCallOption{},
				"code = ResourceExhausted desc = a message of 11534341 bytes exceeds the limit of 10485760",
			},
		} {
			_, err := callEcho(t.Context(), c, wrong.message, wrong.option)
			if err == nil || !strings.Contains(err.Error(), wrong.want) {
				t.Errorf("got %v, want %s", err, wrong.want)
			}
		}
		err = c.Invoke(t.Context(), "/test.Echo/None", wrapperspb.Bytes(nil), new(wrapperspb.BytesValue))
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("unknown method: got %v, want Unimplemented", err)
		}
		_, err = callEcho(metadata.AppendToOutgoingContext(t.Context(), "test", strings.Repeat("x", 70<<10)), c, nil)
		if err == nil {
			t.Error("oversized metadata was accepted")
		}

		// A slow call neither blocks other calls nor delays its own cancellation.
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() {
			_, err := callEcho(ctx, c, []byte("wait"))
			done <- err
		}()
		<-impl.waits
		if _, err := callEcho(t.Context(), c, nil); err != nil {
			t.Error(err)
		}
		cancel()
		if err := <-done; status.Code(err) != codes.Canceled {
			t.Error(err)
		}
		if err := <-impl.ended; !errors.Is(err, context.Canceled) {
			t.Errorf("the handler's context ended with %v, want context.Canceled", err)
		}
	})
}

// TestTimeout checks that the server enforces grpc-timeout even if the client does not.
func TestTimeout(t *testing.T) {
	address, impl := start(t, Config{}, nil)
	r := connect(t, address)
	r.call(1, "grpc-timeout", "200m")
	_ = r.WriteData(1, true, wait)
	r.until(endsStream(1))
	if err := <-impl.ended; err == nil {
		t.Error("the handler's context did not end")
	}
}

// TestConcurrentCalls runs many unary and streaming calls of various sizes on one connection.
func TestConcurrentCalls(t *testing.T) {
	withAndWithoutTLS(t, func(t *testing.T, server, client *tls.Config) {
		address, _ := start(t, Config{MaxStreams: 50}, server)
		c := dial(t, address, client)
		var wg sync.WaitGroup
		for i := range 100 {
			wg.Go(func() {
				for j := range 10 {
					n := 1 << ((i + j) % 19)
					if got, err := callEcho(t.Context(), c, noise(n)); err != nil || !bytes.Equal(got, noise(n)) {
						t.Errorf("%d bytes: got %d, %v", n, len(got), err)
						return
					}
				}
			})
			if i%10 == 0 {
				wg.Go(func() { echoStream(t, c, 40) })
			}
		}
		wg.Wait()
	})
}

// echoStream sends n messages on a stream while reading the responses.
func echoStream(t *testing.T, c *grpc.ClientConn, n int) {
	s, err := c.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, chat)
	if err != nil {
		t.Error(err)
		return
	}
	size := func(i int) int { return i * i * 150 }
	go func() {
		for i := range n {
			if err := s.SendMsg(wrapperspb.Bytes(noise(size(i)))); err != nil {
				t.Error(err)
			}
		}
		_ = s.CloseSend()
	}()
	for i := range n {
		in := new(wrapperspb.BytesValue)
		if err := s.RecvMsg(in); err != nil || !bytes.Equal(in.Value, noise(size(i))) {
			t.Errorf("response %d: %d bytes, %v", i, len(in.Value), err)
			return
		}
	}
	if err := s.RecvMsg(new(wrapperspb.BytesValue)); !errors.Is(err, io.EOF) {
		t.Errorf("end of stream: got %v, want io.EOF", err)
	}
}

func TestStop(t *testing.T) {
	address, impl := start(t, Config{}, nil)
	s := impl.server
	c := dial(t, address, nil)
	done := make(chan error)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	stream, err := c.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, chat)
	if err == nil {
		err = stream.SendMsg(wrapperspb.Bytes(nil))
	}
	if err == nil {
		err = stream.RecvMsg(new(wrapperspb.BytesValue))
	}
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		_, err := callEcho(t.Context(), c, []byte("wait"))
		done <- err
	}()
	<-impl.waits
	stopped := make(chan struct{})
	go func() {
		s.GracefulStop()
		close(stopped)
	}()
	// An open stream keeps working.
	for range 100 {
		err := errors.Join(stream.SendMsg(wrapperspb.Bytes(nil)), stream.RecvMsg(new(wrapperspb.BytesValue)))
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := stream.CloseSend(); err != nil {
		t.Error(err)
	}
	if err := stream.RecvMsg(new(wrapperspb.BytesValue)); !errors.Is(err, io.EOF) {
		t.Error(err)
	}
	select {
	case <-stopped:
		t.Error("GracefulStop returned with a call in progress")
	default:
	}
	s.Stop()
	<-stopped
	if err := <-done; status.Code(err) != codes.Unavailable {
		t.Error(err)
	}
	if err := <-impl.ended; !errors.Is(err, context.Canceled) {
		t.Errorf("the handler's context ended with %v, want context.Canceled", err)
	}
}

// TestStopDuringHandshake checks that a client that never finishes its handshake does not delay a shutdown.
func TestStopDuringHandshake(t *testing.T) {
	address, impl := start(t, Config{MessageTimeout: time.Hour}, nil)
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Read(make([]byte, 1)); err != nil { // the server's settings
		t.Fatal(err)
	}
	impl.server.GracefulStop()
}

// wait is a message that makes its handler wait.
var wait = append([]byte{0, 0, 0, 0, 6, 0x0a, 4}, "wait"...)

// raw is a client that can send arbitrary frames.
type raw struct {
	t testing.TB
	net.Conn
	*http2.Framer
	block   bytes.Buffer
	encoder *hpack.Encoder
}

func connect(t testing.TB, address string, settings ...http2.Setting) *raw {
	t.Helper()
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	r := &raw{t: t, Conn: c, Framer: http2.NewFramer(c, c)}
	r.AllowIllegalWrites = true
	r.ReadMetaHeaders = hpack.NewDecoder(headerTableSize, nil)
	r.encoder = hpack.NewEncoder(&r.block)
	if _, err = io.WriteString(c, http2.ClientPreface); err != nil {
		t.Fatal(err)
	}
	_ = r.WriteSettings(settings...)
	return r
}

func (r *raw) fields(pairs ...string) []byte {
	r.block.Reset()
	for i := 0; i < len(pairs); i += 2 {
		_ = r.encoder.WriteField(hpack.HeaderField{Name: pairs[i], Value: pairs[i+1]})
	}
	return bytes.Clone(r.block.Bytes())
}

func (r *raw) call(id uint32, more ...string) { r.open(id, echo, more...) }

func (r *raw) open(id uint32, path string, more ...string) {
	r.headers(id, r.fields(append([]string{
		":method", "POST", ":scheme", "http", ":authority", "test", ":path", path, "content-type", "application/grpc",
	}, more...)...))
}

// headers sends a header block in as many frames as it needs.
func (r *raw) headers(id uint32, block []byte) {
	n := min(len(block), maxFrameSize)
	_ = r.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:n], EndHeaders: n == len(block)})
	for block = block[n:]; len(block) > 0; block = block[n:] {
		n = min(len(block), maxFrameSize)
		_ = r.WriteContinuation(id, n == len(block), block[:n])
	}
}

// prefix returns the start of an uncompressed message of the given size.
func prefix(size int) []byte { return binary.BigEndian.AppendUint32([]byte{0}, uint32(size)) }

// endsStream returns a function that reports whether a frame ends the given stream.
func endsStream(id uint32) func(http2.Frame) bool {
	return func(f http2.Frame) bool {
		h, ok := f.(*http2.MetaHeadersFrame)
		return f.Header().StreamID == id && (ok && h.StreamEnded() || f.Header().Type == http2.FrameRSTStream)
	}
}

// wantStatus reads frames until a stream ends, and checks its status.
func (r *raw) wantStatus(id uint32, want codes.Code) {
	r.t.Helper()
	var last http2.Frame
	r.until(func(f http2.Frame) bool { last = f; return endsStream(id)(f) })
	h, ok := last.(*http2.MetaHeadersFrame)
	if !ok {
		r.t.Fatalf("stream %d: got %v, want status %v", id, last, want)
	}
	if !slices.Contains(h.Fields, hpack.HeaderField{Name: "grpc-status", Value: fmt.Sprint(uint32(want))}) {
		r.t.Errorf("stream %d: got %v, want status %v", id, h.Fields, want)
	}
}

// wantReset reads frames until the server resets a stream, and checks the error code.
func (r *raw) wantReset(want http2.ErrCode) {
	r.t.Helper()
	r.until(func(f http2.Frame) bool {
		reset, ok := f.(*http2.RSTStreamFrame)
		if ok && reset.ErrCode != want {
			r.t.Errorf("got %v, want %v", reset.ErrCode, want)
		}
		return ok
	})
}

// wantEcho checks that a new call with an empty message succeeds.
func (r *raw) wantEcho(id uint32, more ...string) {
	r.t.Helper()
	r.call(id, more...)
	_ = r.WriteData(id, true, prefix(0))
	r.wantStatus(id, codes.OK)
}

// awaitClose discards the server's output until the server closes the connection.
func (r *raw) awaitClose() {
	r.t.Helper()
	_ = r.SetReadDeadline(time.Now().Add(30 * time.Second))
	if _, err := io.Copy(io.Discard, r); errors.Is(err, os.ErrDeadlineExceeded) {
		r.t.Error("the server kept the connection open")
	}
}

// sync waits until the server has read all frames so far. No stream may end in the meantime.
func (r *raw) sync() {
	r.t.Helper()
	_ = r.WritePing(false, [8]byte{1})
	r.until(func(f http2.Frame) bool {
		if endsStream(f.Header().StreamID)(f) {
			r.t.Errorf("stream %d ended", f.Header().StreamID)
		}
		return f.Header().Type == http2.FramePing
	})
}

// until reads frames until f returns true.
func (r *raw) until(f func(http2.Frame) bool) {
	r.t.Helper()
	for {
		frame, err := r.ReadFrame()
		if err != nil {
			r.t.Fatalf("the connection ended: %v", err)
		}
		if f(frame) {
			return
		}
	}
}

// TestHostile sends floods and oversized or corrupt frames. The server must close the connection.
func TestHostile(t *testing.T) {
	address, _ := start(t, Config{MaxStreams: 10}, nil)
	call := func(r *raw) { r.call(1) }
	beginBlock := func(r *raw) { _ = r.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x82}}) }
	for _, c := range []struct {
		name  string
		begin func(*raw)
		again func(r *raw, id uint32) error // repeated with increasing stream IDs
	}{
		{"long DATA", func(r *raw) {
			r.call(1)
			_ = r.WriteRawFrame(http2.FrameData, 0, 1, make([]byte, maxFrameSize+1))
		}, nil},
		{"long PING", func(r *raw) { _ = r.WriteRawFrame(http2.FramePing, 0, 0, make([]byte, 100_000)) }, nil},
		{"DATA on stream 0", func(r *raw) { _ = r.WriteData(0, false, nil) }, nil},
		{"too much padding", func(r *raw) {
			r.call(1)
			_ = r.WriteRawFrame(http2.FrameData, http2.FlagDataPadded, 1, []byte{200, 0})
		}, nil},
		{"HEADERS too short for its priority", func(r *raw) {
			_ = r.WriteRawFrame(http2.FrameHeaders, http2.FlagHeadersPriority|http2.FlagHeadersEndHeaders, 1, []byte{0})
		}, nil},
		{"corrupt header block", func(r *raw) { r.headers(1, []byte{0xfe}) }, nil},
		{"oversized header field", func(r *raw) { r.call(1, "long", strings.Repeat("~", 70_000)) }, nil},
		{"oversized compressed header field", func(r *raw) { r.call(1, "packed", strings.Repeat("0", 190_000)) }, nil},
		{"endless header block", beginBlock, func(r *raw, _ uint32) error {
			return r.WriteContinuation(1, false, bytes.Repeat([]byte{0x90}, 2000))
		}},
		{"empty CONTINUATION", beginBlock, func(r *raw, _ uint32) error { return r.WriteContinuation(1, false, nil) }},
		{"PING", nil, func(r *raw, _ uint32) error { return r.WritePing(false, [8]byte{}) }},
		{"PING acks", nil, func(r *raw, _ uint32) error { return r.WritePing(true, [8]byte{}) }},
		{"SETTINGS", nil, func(r *raw, _ uint32) error { return r.WriteSettings() }},
		{"SETTINGS acks", nil, func(r *raw, _ uint32) error { return r.WriteSettingsAck() }},
		{"GOAWAY", nil, func(r *raw, _ uint32) error { return r.WriteGoAway(0, http2.ErrCodeNo, nil) }},
		{"unknown frames", nil, func(r *raw, _ uint32) error { return r.WriteRawFrame(99, 0, 0, nil) }},
		{"PRIORITY", nil, func(r *raw, _ uint32) error { return r.WritePriority(1, http2.PriorityParam{Weight: 1}) }},
		{"WINDOW_UPDATE", call, func(r *raw, _ uint32) error { return r.WriteWindowUpdate(1, 1) }},
		{"empty DATA", call, func(r *raw, _ uint32) error { return r.WriteData(1, false, nil) }},
		{"one-byte DATA", func(r *raw) {
			r.call(1)
			_ = r.WriteData(1, false, prefix(1<<16))
		}, func(r *raw, _ uint32) error { return r.WriteData(1, false, []byte{0}) }},
		{"malformed calls", nil, func(r *raw, id uint32) error {
			r.headers(id, r.fields(":method", "GET"))
			return nil
		}},
		{"incomplete messages", nil, func(r *raw, id uint32) error {
			r.call(id)
			_ = r.WriteData(id, false, []byte{0, 0})
			return r.WriteRSTStream(id, http2.ErrCodeCancel)
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := connect(t, address)
			if c.begin != nil {
				c.begin(r)
			}
			for i := range uint32(3 * maxOverhead) {
				if c.again == nil || c.again(r, 2*i+1) != nil {
					break
				}
			}
			r.awaitClose()
		})
	}
}

func TestMaxStreams(t *testing.T) {
	address, _ := start(t, Config{MaxStreams: 10}, nil)
	r := connect(t, address)
	for id := uint32(1); id < 30; id += 2 {
		r.call(id)
	}
	r.wantReset(http2.ErrCodeRefusedStream)
}

// TestMaxCalls checks that a client that has used up the calls cannot keep others from calling.
func TestMaxCalls(t *testing.T) {
	address, _ := start(t, Config{MaxCalls: 3}, nil)
	greedy := connect(t, address)
	for id := uint32(1); id <= 7; id += 2 {
		greedy.call(id)
	}
	greedy.wantStatus(7, codes.ResourceExhausted)

	other := connect(t, address)
	other.wantEcho(1)
	other.wantEcho(3)
}

// TestClosedEarly keeps sending on rejected streams, like a client that has not seen the rejections yet. The data must
// not be buffered or use up the connection's window.
func TestClosedEarly(t *testing.T) {
	address, impl := start(t, Config{}, nil)
	r := connect(t, address)
	r.open(1, "/test.Echo/None")
	r.wantStatus(1, codes.Unimplemented)
	r.wantReset(http2.ErrCodeNo)

	for range connWindow / 4 / maxFrameSize {
		_ = r.WriteData(1, false, make([]byte, maxFrameSize))
	}
	r.until(func(f http2.Frame) bool { return f.Header().Type == http2.FrameWindowUpdate })
	if n := impl.held.Load(); n != 0 {
		t.Errorf("%d bytes are held, want 0", n)
	}
	r.wantEcho(3)
}

// TestRapidReset opens streams and immediately resets them or provokes a reset. The number of running handlers must
// not exceed MaxStreams.
func TestRapidReset(t *testing.T) {
	for name, reset := range map[string]func(r *raw, id uint32) error{
		"by the client": func(r *raw, id uint32) error { return r.WriteRSTStream(id, http2.ErrCodeCancel) },
		"provoked":      func(r *raw, id uint32) error { return r.WriteWindowUpdate(id, 0) },
	} {
		t.Run(name, func(t *testing.T) { rapidReset(t, reset) })
	}
}

func rapidReset(t *testing.T, reset func(r *raw, id uint32) error) {
	address, impl := start(t, Config{MaxStreams: 3}, nil)
	r := connect(t, address)
	var wg sync.WaitGroup
	wg.Go(func() {
		for id := uint32(1); id < 800; id += 2 {
			r.call(id)
			_ = r.WriteData(id, true, wait)
			_ = reset(r, id)
		}
		_ = r.WritePing(false, [8]byte{1})
	})
	r.until(func(f http2.Frame) bool { _, ok := f.(*http2.PingFrame); return ok })
	wg.Wait()
	for len(impl.waits) > 0 {
		<-impl.waits
		if err := <-impl.ended; !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
	}
	r.wantEcho(2001)
}

// TestWindows reads a response through a small window and sends a ping while the response is blocked.
func TestWindows(t *testing.T) {
	address, _ := start(t, Config{}, nil)
	r := connect(t, address, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 10})
	r.call(1)
	body := noise(300_000)
	message := append([]byte{0, 0, 4, 0x93, 0xe4, 0x0a, 0xe0, 0xa7, 0x12}, body...)
	for rest := message; len(rest) > 0; {
		n := min(len(rest), 10_000)
		_ = r.WriteDataPadded(1, n == len(rest), rest[:n], make([]byte, 7))
		rest = rest[n:]
	}
	var got []byte
	r.until(func(f http2.Frame) bool {
		switch f := f.(type) {
		case *http2.DataFrame:
			if len(got) < 10 && len(f.Data()) > 10 {
				t.Fatalf("got %d bytes with a window of 10", len(f.Data()))
			}
			got = append(got, f.Data()...)
			if len(got) == 10 {
				_ = r.WritePing(false, [8]byte{1}) // must be acknowledged while the response is blocked
			} else {
				_ = r.WriteWindowUpdate(0, uint32(len(f.Data())))
			}
		case *http2.PingFrame:
			_ = r.WriteWindowUpdate(0, 10)
			_ = r.WriteWindowUpdate(1, 1<<20)
		case *http2.MetaHeadersFrame:
			return f.StreamEnded()
		}
		return false
	})
	if !bytes.Equal(got, message) {
		t.Errorf("got %d bytes, want %d", len(got), len(message))
	}
}

// TestNonGRPCRequests checks the HTTP errors returned for non-gRPC requests.
func TestNonGRPCRequests(t *testing.T) {
	address, _ := start(t, Config{}, nil)
	for want, fields := range map[string][]string{
		"415": {":method", "POST", ":scheme", "http", ":authority", "test", ":path", echo, "content-type", "text/plain"},
		"405": {
			":method", "GET", ":scheme", "http", ":authority", "test", ":path", echo, "content-type", "application/grpc",
		},
	} {
		r := connect(t, address)
		r.headers(1, r.fields(fields...))
		r.until(func(f http2.Frame) bool {
			h, ok := f.(*http2.MetaHeadersFrame)
			if ok && h.PseudoValue("status") != want {
				t.Errorf("got %v, want %s", h.Fields, want)
			}
			return ok
		})
	}
}

// TestSlow uses clients that stay active but never finish sending a request or reading a response. The call must time
// out and the connection must remain usable.
func TestSlow(t *testing.T) {
	trickle := func(r *raw) { _ = r.WriteData(1, false, []byte{1}) }
	ping := func(r *raw) { _ = r.WritePing(false, [8]byte{}) }
	late := func(r *raw) { r.wantStatus(1, codes.DeadlineExceeded) }
	for _, c := range []struct {
		name, path      string
		begin           []byte
		keepAlive, want func(*raw)
	}{
		{"no message", echo, nil, ping, late},
		{"unary", echo, prefix(100_000), trickle, late},
		{"admitted", echo, append(prefix(100_000), noise(admitSize)...), trickle, late},
		{"stream", chat, prefix(100_000), trickle, late},
		{
			"response", echo, append(append(prefix(102), 0x0a, 100), noise(100)...), ping,
			func(r *raw) { r.wantReset(http2.ErrCodeProtocol) },
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			address, impl := start(t, Config{MessageTimeout: 300 * time.Millisecond}, nil)
			r := connect(t, address, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 10})
			r.open(1, c.path)
			_ = r.WriteData(1, false, c.begin)
			stop := r.every(5*time.Millisecond, c.keepAlive)
			c.want(r)
			stop()

			impl.awaitReleased(t)
			r.wantEcho(3)
		})
	}
}

// TestSilentReader checks that a client loses its connection if it neither reads a response nor sends anything.
func TestSilentReader(t *testing.T) {
	address, impl := start(t, Config{MessageTimeout: 100 * time.Millisecond}, nil)
	r := connect(t, address, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0})
	r.call(1)
	_ = r.WriteData(1, true, prefix(0))
	r.awaitClose()
	impl.awaitReleased(t)
}

// TestBlockedWrite checks that a client loses its connection if it does not read from the socket.
func TestBlockedWrite(t *testing.T) {
	client, server := net.Pipe()
	defer client.Close()
	c := newConn(New(Config{MessageTimeout: 10 * time.Millisecond}), server)
	if _, err := c.Write([]byte{0}); err == nil {
		t.Error("the write succeeded")
	}
	if _, err := client.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want io.EOF", err)
	}
}

// trackingCodec counts the responses whose buffers have not been freed.
type trackingCodec struct {
	encoding.CodecV2
	unfreed atomic.Int64
}

func (c *trackingCodec) Marshal(any) (mem.BufferSlice, error) {
	c.unfreed.Add(1)
	return mem.BufferSlice{mem.NewBuffer(new(make([]byte, 10_000)), onFree(func(*[]byte) { c.unfreed.Add(-1) }))}, nil
}

// TestUnsentResponsesAreFreed abandons a response that is waiting for flow control. Workers and gateways release a
// call's resources when its response is freed.
func TestUnsentResponsesAreFreed(t *testing.T) {
	for name, abandon := range map[string]func(*raw) error{
		"reset":      func(r *raw) error { return r.WriteRSTStream(1, http2.ErrCodeCancel) },
		"disconnect": func(r *raw) error { return r.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			codec := &trackingCodec{CodecV2: protoCodec}
			address, impl := start(t, Config{Codec: codec}, nil)
			r := connect(t, address, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 10})
			r.call(1)
			_ = r.WriteData(1, true, prefix(0))
			r.until(func(f http2.Frame) bool { return f.Header().Type == http2.FrameData })
			if n := codec.unfreed.Load(); n != 1 {
				t.Fatalf("%d responses are in use, want 1", n)
			}

			if err := abandon(r); err != nil {
				t.Fatal(err)
			}
			impl.awaitReleased(t)
			if n := codec.unfreed.Load(); n != 0 {
				t.Errorf("%d responses are in use, want 0", n)
			}
		})
	}
}

// TestPartialFrames uses clients that never finish a frame or header block. Partial frames need their own timeout:
// they do not count as message memory, and a client cannot acknowledge a ping in mid-frame.
func TestPartialFrames(t *testing.T) {
	for name, c := range map[string]struct{ begin, more func(*raw) }{
		"frame": {
			func(r *raw) { _, _ = r.Write([]byte{0, 60, 0, byte(http2.FrameHeaders), 0, 0, 0, 0, 1}) },
			func(r *raw) { _, _ = r.Write([]byte{0}) },
		},
		"fields": {
			func(r *raw) { _ = r.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x82}}) },
			func(r *raw) { _ = r.WriteContinuation(1, false, []byte{0x90}) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			output := &logBuffer{}
			address, _ := start(t, Config{
				MessageTimeout: 60 * time.Millisecond, ErrorLog: slog.New(slog.NewTextHandler(output, nil)),
			}, nil)
			r := connect(t, address)
			c.begin(r)
			stop := r.every(time.Millisecond, c.more)
			r.awaitClose()
			stop()
			if !strings.Contains(output.text(), "timed out receiving a frame") {
				t.Errorf("timeout missing from log %q", output.text())
			}
		})
	}
}

// logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *logBuffer) text() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// every runs the callback at the given interval until the returned function is called.
func (r *raw) every(pause time.Duration, do func(*raw)) (stop func()) {
	ended := make(chan struct{})
	writing := sync.WaitGroup{}
	writing.Go(func() {
		tick := time.NewTicker(pause)
		defer tick.Stop()
		for {
			select {
			case <-ended:
				return
			case <-tick.C:
				do(r)
			}
		}
	})
	return func() {
		close(ended)
		writing.Wait()
	}
}

// TestAdmit checks that Admit can reject a large message from its first bytes, and is not called for messages that
// arrive in one piece.
func TestAdmit(t *testing.T) {
	var admitCalls atomic.Int64
	address, _ := start(t, Config{Admit: func(ctx context.Context, _ string, size int, start []byte) (Holder, error) {
		admitCalls.Add(1)
		md, _ := metadata.FromIncomingContext(ctx)
		if len(md.Get("token")) == 0 && bytes.HasPrefix(start[4:], []byte("secret")) {
			return nil, status.Errorf(codes.PermissionDenied, "%d bytes from an untrusted client", size)
		}
		return nil, nil
	}}, nil)
	r := connect(t, address)
	begin := append([]byte{0, 0, 1, 0x86, 0xa4, 0x0a, 0xa0, 0x8d, 0x06}, "secret"...) // a 100,000-byte message
	r.call(1)
	_ = r.WriteData(1, false, begin)
	_ = r.WriteData(1, false, noise(5000))
	r.wantStatus(1, codes.PermissionDenied)
	c := dial(t, address, nil)
	secret := append([]byte("secret"), noise(2000)...)
	if _, err := callEcho(t.Context(), c, secret); err != nil || admitCalls.Load() != 1 {
		t.Errorf("small message: %v; Admit was called %d times, want 1", err, admitCalls.Load())
	}
	secret = append([]byte("secret"), noise(1<<20)...)
	if _, err := callEcho(t.Context(), c, secret); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a large message without a token: got %v, want PermissionDenied", err)
	}
	if _, err := callEcho(metadata.AppendToOutgoingContext(t.Context(), "token", "x"), c, secret); err != nil {
		t.Errorf("a large message with a token: %v", err)
	}
}

func TestAdmitChoosesTheHolder(t *testing.T) {
	tenant := new(service)
	address, _ := start(t, Config{Admit: func(context.Context, string, int, []byte) (Holder, error) {
		return tenant.holdUpTo(500_000), nil
	}}, nil)
	c := dial(t, address, nil)
	for size, want := range map[int]codes.Code{100_000: codes.OK, 1 << 20: codes.ResourceExhausted} {
		if _, err := callEcho(t.Context(), c, noise(size)); status.Code(err) != want {
			t.Errorf("a message of %d bytes: got %v, want %v", size, err, want)
		}
		rxtest.Await(t, "the memory to be free", func() bool { return tenant.held.Load() == 0 })
	}
}

// alignmentCodec counts misaligned messages.
type alignmentCodec struct {
	encoding.CodecV2
	wrong atomic.Int64
}

func (p *alignmentCodec) Unmarshal(data mem.BufferSlice, v any) error {
	if b := data[0].ReadOnlyData(); len(b) > 13 && uintptr(unsafe.Pointer(&b[13]))%alignment != 0 {
		p.wrong.Add(1)
	}
	return p.CodecV2.Unmarshal(data, v)
}

// TestCompressedMessages checks that gzip and deflate messages are aligned and subject to the usual limits after
// decompression.
func TestCompressedMessages(t *testing.T) {
	codec := &alignmentCodec{CodecV2: protoCodec}
	address, _ := start(t, Config{
		MaxMessage: 2 << 20, Codec: codec, Align: func([]byte) int { return 13 },
		Admit: func(_ context.Context, _ string, size int, start []byte) (Holder, error) {
			switch begin := start[:20]; {
			case bytes.Contains(begin, []byte("secret")):
				return nil, status.Error(codes.PermissionDenied, "no")
			case bytes.Contains(begin, []byte("question")) && size > 64<<10:
				return nil, status.Error(codes.OutOfRange, "too long")
			}
			return nil, nil
		},
	}, nil)
	c := dial(t, address, nil)
	for _, coding := range []string{gzip.Name, "deflate"} {
		by := grpc.UseCompressor(coding)
		for _, n := range []int{0, 1, 500, 1100, 4000, 4093, 5000, 70_000, 1 << 20, 2<<20 - 10} {
			for _, b := range [][]byte{noise(min(n, 1<<20)), make([]byte, n)} { // noise grows when compressed
				if got, err := callEcho(t.Context(), c, b, by); err != nil || !bytes.Equal(got, b) {
					t.Fatalf("%s, %d bytes: got %d, %v", coding, n, len(got), err)
				}
			}
		}
		for _, b := range [][]byte{noise(5000), make([]byte, 5000)} { // the second arrives in full before Admit runs
			_, err := callEcho(t.Context(), c, append([]byte("secret"), b...), by)
			if status.Code(err) != codes.PermissionDenied {
				t.Errorf("%s: unauthorized message: got %v, want PermissionDenied", coding, err)
			}
		}
		for n, want := range map[int]codes.Code{60_000: codes.OK, 1 << 20: codes.OutOfRange} { // tiny when compressed
			_, err := callEcho(t.Context(), c, append([]byte("question"), make([]byte, n)...), by)
			if status.Code(err) != want {
				t.Errorf("%s: request of %d bytes: %v", coding, n, err)
			}
		}
		if _, err := callEcho(t.Context(), c, make([]byte, 4<<20), by); status.Code(err) != codes.ResourceExhausted ||
			!strings.Contains(err.Error(), "when decompressed") {
			t.Errorf("%s: 4 MiB after decompression: got %v, want ResourceExhausted", coding, err)
		}
		calls, err := c.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, chat, by)
		if err != nil {
			t.Fatal(err)
		}
		for _, n := range []int{10, 3000, 100_000, 10} {
			got := new(wrapperspb.BytesValue)
			err := errors.Join(calls.SendMsg(wrapperspb.Bytes(make([]byte, n))), calls.RecvMsg(got))
			if err != nil || len(got.Value) != n {
				t.Fatalf("%s, %d bytes in a stream: got %d, %v", coding, n, len(got.Value), err)
			}
		}
		if err := errors.Join(calls.CloseSend(), calls.RecvMsg(nil)); !errors.Is(err, io.EOF) {
			t.Errorf("%s: end of stream: got %v, want io.EOF", coding, err)
		}
	}
	if n := codec.wrong.Load(); n > 0 {
		t.Errorf("%d messages are misaligned", n)
	}
	r := connect(t, address)
	for i, c := range []struct {
		coding string
		want   codes.Code
	}{{"gzip", codes.Internal}, {"identity", codes.Internal}, {"br", codes.Unimplemented}} {
		id := uint32(2*i + 1)
		r.call(id, "grpc-encoding", c.coding)
		_ = r.WriteData(id, true, []byte{1, 0, 0, 0, 5, 'w', 'r', 'o', 'n', 'g'})
		r.wantStatus(id, c.want)
	}
}

// TestDecompressionIsCounted checks that the memory budget applies to a message's decompressed size.
func TestDecompressionIsCounted(t *testing.T) {
	address, _ := start(t, Config{Hold: new(service).holdUpTo(100_000)}, nil)
	_, err := callEcho(t.Context(), dial(t, address, nil), make([]byte, 1<<20), grpc.UseCompressor(gzip.Name))
	if status.Code(err) != codes.ResourceExhausted {
		t.Errorf("got %v, want ResourceExhausted", err)
	}
}

// TestAlign checks that byte 13 of every message is 8-byte aligned, for all sizes and in reused buffers.
func TestAlign(t *testing.T) {
	codec := &alignmentCodec{CodecV2: protoCodec}
	address, _ := start(t, Config{Codec: codec, Align: func([]byte) int { return 13 }}, nil)
	c := dial(t, address, nil)
	for range 3 {
		for _, n := range []int{0, 30, 1000, 4089, 4090, 5000, 70_000, 1 << 20} {
			if got, err := callEcho(t.Context(), c, noise(n)); err != nil || !bytes.Equal(got, noise(n)) {
				t.Fatalf("%d bytes: got %d, %v", n, len(got), err)
			}
		}
	}
	if n := codec.wrong.Load(); n > 0 {
		t.Errorf("%d messages are misaligned", n)
	}
}

// TestCallTimeout checks that CallTimeout cancels a handler when the client sets no deadline.
func TestCallTimeout(t *testing.T) {
	address, impl := start(t, Config{CallTimeout: 30 * time.Millisecond}, nil)
	c := dial(t, address, nil)
	if _, err := callEcho(t.Context(), c, []byte("wait")); status.Code(err) != codes.Canceled {
		t.Errorf("got %v, want Canceled", err) // the handler returns ctx.Err()
	}
	if err := <-impl.ended; !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("the handler's context ended with %v, want context.DeadlineExceeded", err)
	}
	if _, err := callEcho(t.Context(), c, nil); err != nil {
		t.Error(err)
	}
}

// TestAnnouncedSizeIsNotAllocated opens many connections whose calls each announce the largest message. The server's
// memory must depend on the number of calls, and not on the sizes that they announce.
func TestAnnouncedSizeIsNotAllocated(t *testing.T) {
	const conns, calls, size, bytesPerCall = 50, 20, 64 << 20, 48 << 10
	inUse := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // pooled buffers survive one collection
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc + m.StackInuse)
	}
	address, impl := start(t, Config{MaxMessage: size}, nil)
	before := inUse()

	for range conns {
		r := connect(t, address)
		for id := uint32(1); id < 2*calls; id += 2 {
			r.call(id)
			_ = r.WriteData(id, false, append(prefix(size), noise(admitSize)...))
		}
		r.sync()
	}
	if got, want := impl.held.Load(), int64(conns*calls*admitSize); got != want {
		t.Errorf("%d bytes are held, want %d", got, want)
	}
	got := (inUse() - before) / (conns * calls)
	t.Logf("each call takes %d bytes", got)
	if got > bytesPerCall {
		t.Errorf("want at most %d", bytesPerCall)
	}
}

// TestBudgetIsShared checks that the data on one connection counts against the budget of another, until it is freed.
func TestBudgetIsShared(t *testing.T) {
	budget := new(service)
	address, _ := start(t, Config{Hold: budget.holdUpTo(25_000)}, nil)
	first := connect(t, address)
	first.call(1)
	_ = first.WriteData(1, false, append(prefix(1<<20), noise(10_000)...))
	first.sync()

	second := connect(t, address)
	second.call(1)
	_ = second.WriteData(1, false, append(prefix(1<<20), noise(10_000)...))
	second.sync()
	_ = second.WriteData(1, false, noise(10_000))
	second.wantStatus(1, codes.ResourceExhausted)

	first.Close()
	rxtest.Await(t, "the memory is released", func() bool { return budget.held.Load() == 0 })
}

// TestStreamsReleaseMessages sends more through one stream than the budget allows at a time.
func TestStreamsReleaseMessages(t *testing.T) {
	address, _ := start(t, Config{Hold: new(service).holdUpTo(50_000)}, nil)
	c := dial(t, address, nil)
	for _, coding := range []string{encoding.Identity, gzip.Name} {
		s, err := c.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, chat,
			grpc.UseCompressor(coding))
		if err != nil {
			t.Fatal(err)
		}
		for i := range 20 {
			err := errors.Join(s.SendMsg(wrapperspb.Bytes(noise(20_000))), s.RecvMsg(new(wrapperspb.BytesValue)))
			if err != nil {
				t.Fatalf("%s, message %d: %v", coding, i, err)
			}
		}
	}
}

// TestUnreadMessagesAreCounted checks that small messages count toward the memory limit while they queue behind a
// handler that is blocked on sending.
func TestUnreadMessagesAreCounted(t *testing.T) {
	budget := new(service)
	address, _ := start(t, Config{Hold: budget.holdUpTo(10 * minCost)}, nil)
	r := connect(t, address, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0})
	r.open(1, chat)
	for range 100 {
		_ = r.WriteData(1, false, prefix(0))
	}
	_ = r.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1000})
	r.wantStatus(1, codes.ResourceExhausted)

	rxtest.Await(t, "the memory is released", func() bool { return budget.held.Load() == 0 })
	r.wantEcho(3)
}

// TestTooMuchMetadata checks that metadata just over the limit fails the call but not the connection.
func TestTooMuchMetadata(t *testing.T) {
	address, _ := start(t, Config{MaxHeader: 10_000}, nil)
	r := connect(t, address)
	var many []string
	for i := range 25 {
		many = append(many, fmt.Sprint("field", i), strings.Repeat("~", 500)) // Huffman coding does not shorten "~"
	}
	r.call(1, many...)
	r.wantReset(http2.ErrCodeFrameSize)
	r.wantEcho(3)
}

// TestIdleConnectionsKeepNoBuffers checks that a connection releases its large buffer while it waits for a frame.
func TestIdleConnectionsKeepNoBuffers(t *testing.T) {
	client, server := net.Pipe()
	c := newConn(New(Config{}), server)
	defer c.Close()
	go func() {
		defer client.Close()
		_, _ = io.WriteString(client, http2.ClientPreface)
		_ = http2.NewFramer(client, nil).WriteData(1, false, make([]byte, maxFrameSize))
	}()

	if n, err := io.Copy(io.Discard, c); err != nil || n < maxFrameSize {
		t.Fatalf("read %d bytes: %v", n, err)
	}
	if c.large != nil {
		t.Error("the connection kept its large buffer")
	}
}

// TestMetadataIsCounted checks that large metadata counts toward the memory limit until the call ends.
func TestMetadataIsCounted(t *testing.T) {
	const each, limit = 10_000, 5
	for name, fields := range map[string][]string{
		"one long field":       {"much", strings.Repeat("x", each)},
		"many reserved fields": slices.Repeat([]string{"te", ""}, each/minCost),
	} {
		t.Run(name, func(t *testing.T) {
			budget := new(service)
			address, _ := start(t, Config{Hold: budget.holdUpTo((limit + 1) * each)}, nil)
			r := connect(t, address)
			for id := uint32(1); id < 2*limit; id += 2 {
				r.open(id, []string{echo, chat}[id/2%2], fields...)
			}
			r.sync()
			r.call(2*limit+1, fields...)
			r.wantStatus(2*limit+1, codes.ResourceExhausted)

			_ = r.WriteRSTStream(1, http2.ErrCodeCancel)
			rxtest.Await(t, "the call's memory is released", func() bool { return budget.held.Load() < limit*each })
			r.wantEcho(101, fields...)
		})
	}
}

// TestHeaderBomb sends a 4,000-byte field once and references it thousands of times. The server must not expand the
// references.
func TestHeaderBomb(t *testing.T) {
	address, _ := start(t, Config{}, nil)
	r := connect(t, address)
	block := r.fields(":method", "POST", ":scheme", "http", ":path", echo, "content-type", "application/grpc", "bomb",
		strings.Repeat("x", 3900))
	block = append(block, bytes.Repeat([]byte{0x80 | 62}, 10_000)...) // the newest entry of the table
	for id := uint32(1); id < 100; id += 2 {
		r.headers(id, block)
		r.wantReset(http2.ErrCodeFrameSize)
	}
}

// FuzzConnection sends arbitrary bytes. The server must survive and leak neither memory nor goroutines after the
// client disconnects.
func FuzzConnection(f *testing.F) {
	var output bytes.Buffer
	r := &raw{t: f, Framer: http2.NewFramer(&output, nil)}
	r.AllowIllegalWrites = true
	r.encoder = hpack.NewEncoder(&r.block)
	add := func(write func()) {
		output.Reset()
		write()
		f.Add(bytes.Clone(output.Bytes()))
	}
	add(func() {
		_ = r.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 3})
		r.call(1, "grpc-timeout", "1m")
		_ = r.WriteDataPadded(1, true, wait, make([]byte, 7))
		_ = r.WriteWindowUpdate(1, 100)
		_ = r.WriteRSTStream(1, http2.ErrCodeCancel)
	})
	add(func() {
		_ = r.WriteSettings()
		r.encoder = hpack.NewEncoder(&r.block)
		r.open(1, chat)
		_ = r.WriteData(1, false, append(binary.BigEndian.AppendUint32([]byte{0}, 2000), make([]byte, 1990)...))
		_ = r.WriteHeaders(http2.HeadersFrameParam{
			StreamID: 3, BlockFragment: []byte{0x82}, Priority: http2.PriorityParam{Weight: 1}, PadLength: 3,
		})
		_ = r.WriteContinuation(3, true, r.fields(":path", echo))
		_ = r.WritePing(false, [8]byte{})
		_ = r.WriteGoAway(0, 0, nil)
	})
	f.Fuzz(func(t *testing.T, b []byte) {
		l := &pipe{conns: make(chan net.Conn, 1), closed: make(chan struct{})}
		impl := &service{waits: make(chan error, len(b)+1), ended: make(chan error, len(b)+1)}
		s := New(Config{Codec: protoCodec, MaxStreams: 5, MaxMessage: 1 << 20, Hold: impl.holdUpTo(math.MaxInt64)})
		impl.server = s
		register(s, impl)
		served := make(chan error)
		go func() { served <- s.Serve(l) }()
		client, server := net.Pipe()
		l.conns <- server
		drained := make(chan struct{})
		go func() {
			defer close(drained)
			_, _ = io.Copy(io.Discard, client)
		}()
		_, _ = client.Write(append([]byte(http2.ClientPreface), b...)) // the server may close early
		client.Close()
		<-drained
		s.Stop()
		if err := <-served; err != nil {
			t.Fatal(err)
		}
		impl.awaitReleased(t)
	})
}

// pipe is an in-memory listener.
type pipe struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (p *pipe) Accept() (net.Conn, error) {
	select {
	case c := <-p.conns:
		return c, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *pipe) Close() error   { p.once.Do(func() { close(p.closed) }); return nil }
func (p *pipe) Addr() net.Addr { return &net.UnixAddr{} }

// TestIdle checks that a connection without calls is closed, and that a silent client with a call is pinged first.
func TestIdle(t *testing.T) {
	address, _ := start(t, Config{IdleTimeout: 300 * time.Millisecond}, nil)
	t.Run("without calls", func(t *testing.T) {
		r := connect(t, address)
		r.until(func(f http2.Frame) bool { return f.Header().Type == http2.FrameGoAway })
		r.until(func(f http2.Frame) bool {
			ping, ok := f.(*http2.PingFrame)
			return ok && r.WritePing(true, ping.Data) == nil
		})
		r.awaitClose()
	})
	t.Run("silent", func(t *testing.T) {
		r := connect(t, address)
		r.open(1, chat)
		r.until(func(f http2.Frame) bool { return f.Header().Type == http2.FramePing })
		r.awaitClose()
	})
}

// TestConnectionMemoryLimit exceeds a connection's memory limit with partial messages and checks that canceling the
// calls frees the memory.
func TestConnectionMemoryLimit(t *testing.T) {
	const size, last = 4 << 10, 2*connMemoryFactor + 1
	address, impl := start(t, Config{MaxMessage: size}, nil)
	r := connect(t, address)
	for id := uint32(1); id <= last; id += 2 {
		r.call(id)
		_ = r.WriteData(id, false, append(prefix(size), noise(size-1)...))
	}
	r.wantStatus(last, codes.ResourceExhausted)

	for id := uint32(1); id < last; id += 2 {
		_ = r.WriteRSTStream(id, http2.ErrCodeCancel)
	}
	impl.awaitReleased(t)
	r.wantEcho(101)
}
