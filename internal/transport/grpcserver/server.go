// Package grpcserver serves gRPC to untrusted clients. grpc-go implements the protocol. This package adds the limits
// that grpc-go lacks: a memory budget for messages, admission before a message is buffered, timeouts for slow clients
// and a limit on floods of frames. See DESIGN.md.
package grpcserver

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime/debug"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Receive windows, in bytes.
const (
	streamWindow = 1 << 20
	connWindow   = 4 << 20
)

// Config holds the settings of a Server. Only Codec is required.
type Config struct {
	Codec      encoding.CodecV2
	MaxMessage int // maximum size of a received message, in bytes; default 4 MiB
	MaxStreams int // concurrent calls per connection, including canceled calls that are still running; default 100
	MaxHeader  int // maximum decoded size of a call's metadata, in bytes; default 64 KiB
	// MaxCalls limits the concurrent calls on all connections; default 16,384. A connection without calls may always
	// start one, so that a few clients cannot lock out the others.
	MaxCalls int
	// MessageSetting names the option that controls MaxMessage. It appears in the error for an oversized message.
	MessageSetting string

	// MessageTimeout limits the time to receive or send one message. The default is one minute. The actual limit may
	// be up to a quarter longer.
	MessageTimeout time.Duration
	// CallTimeout is how long a unary handler may run before its context is canceled. Zero means no limit.
	CallTimeout time.Duration
	// IdleTimeout is how long a connection without calls stays open. The default is 2 minutes. A peer that is silent
	// for half that time is pinged.
	IdleTimeout time.Duration

	// Admit, if non-nil, inspects the first 4 KiB of a message before the rest is buffered. An error rejects the call.
	// The context carries the call's metadata and peer. The connection is not read while Admit runs. During
	// decompression, Admit is called again whenever the message has grown fourfold. The first Holder that it
	// returns for a call takes over that call's memory from Hold.
	Admit func(ctx context.Context, method string, size int, start []byte) (Holder, error)
	// Align, if non-nil, returns the offset of a part of a message, such as tensor data, given the first bytes of the
	// message. The server places the message so that this part starts on an 8-byte boundary.
	Align func(start []byte) int
	// Hold, if non-nil, accounts for the memory of calls.
	Hold Holder

	ErrorLog *slog.Logger // logs panics and abusive clients; may be nil
}

// A Holder is called before received data is buffered. An error rejects the call. A negative argument releases memory.
// A Holder must not block.
type Holder func(more int64) error

// Server is a gRPC server. Its listeners must return plaintext connections or established TLS connections.
//
// Clients may compress messages with gzip or deflate; responses are not compressed. If a handler panics, the call
// fails with codes.Internal.
type Server struct {
	cfg       Config
	grpc      *grpc.Server
	streaming map[string]bool // the full names of the streaming methods
	calls     atomic.Int64
	logAbuse  rate.Sometimes

	stopping  context.Context // canceled by Stop and GracefulStop
	beginStop context.CancelFunc
}

// New returns a server without services.
func New(cfg Config) *Server {
	setDefault(&cfg.MaxMessage, 4<<20)
	setDefault(&cfg.MaxStreams, 100)
	setDefault(&cfg.MaxHeader, 64<<10)
	setDefault(&cfg.MaxCalls, 16<<10)
	setDefault(&cfg.MessageTimeout, time.Minute)
	setDefault(&cfg.IdleTimeout, 2*time.Minute)
	if cfg.Hold == nil {
		cfg.Hold = func(int64) error { return nil }
	}
	if cfg.ErrorLog == nil {
		cfg.ErrorLog = slog.New(slog.DiscardHandler)
	}

	s := &Server{cfg: cfg, streaming: map[string]bool{}, logAbuse: rate.Sometimes{Interval: time.Second}}
	s.stopping, s.beginStop = context.WithCancel(context.Background())
	s.grpc = grpc.NewServer(
		grpc.ForceServerCodecV2(rawCodec{}),
		grpc.MaxRecvMsgSize(cfg.MaxMessage),
		grpc.MaxConcurrentStreams(uint32(cfg.MaxStreams)),
		grpc.MaxHeaderListSize(uint32(cfg.MaxHeader)),
		grpc.StaticStreamWindowSize(streamWindow),
		grpc.StaticConnWindowSize(connWindow),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			MaxConnectionIdle: cfg.IdleTimeout, Time: cfg.IdleTimeout / 2, Timeout: cfg.IdleTimeout / 2,
		}),
		// Clients may ping at any interval. The flood limit in conn covers pings.
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 1, PermitWithoutStream: true}),
		grpc.ConnectionTimeout(cfg.MessageTimeout),
		grpc.WaitForHandlers(true),
		grpc.ReadBufferSize(0), // conn buffers the input, and grpc-go must handle each frame before it reads the next
		experimental.BufferPool(pool),
		grpc.StatsHandler(connEvents{}),
		grpc.InTapHandle(openCall),
		grpc.UnknownServiceHandler(unknownMethod),
	)
	return s
}

func setDefault[T int | time.Duration](v *T, byDefault T) {
	if *v <= 0 {
		*v = byDefault
	}
}

// RegisterService implements grpc.ServiceRegistrar. It must be called before Serve.
//
// grpc-go buffers a unary request before it runs any of our code. Every method is therefore registered as a
// bidirectional stream, which looks the same on the wire.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	guarded := grpc.ServiceDesc{ServiceName: desc.ServiceName, HandlerType: desc.HandlerType, Metadata: desc.Metadata}
	add := func(name string, handle func(*stream) error) {
		guarded.Streams = append(guarded.Streams, grpc.StreamDesc{
			StreamName: name, ClientStreams: true, ServerStreams: true,
			Handler: func(_ any, ss grpc.ServerStream) error { return serve(ss, handle) },
		})
	}

	for _, m := range desc.Methods {
		add(m.MethodName, func(ss *stream) error { return ss.unary(m.Handler, impl) })
	}
	for _, m := range desc.Streams {
		s.streaming["/"+desc.ServiceName+"/"+m.StreamName] = true
		add(m.StreamName, func(ss *stream) error { return m.Handler(impl, ss) })
	}
	s.grpc.RegisterService(&guarded, impl)
}

// unknownMethod replaces grpc-go's response, which repeats the whole path however long it is.
func unknownMethod(_ any, ss grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(ss)
	return status.Errorf(codes.Unimplemented, "no method %q is registered", errtext.Clip(method))
}

// Serve accepts connections on l and serves their calls. After GracefulStop or Stop, it waits for all calls to finish
// and returns nil. Otherwise it returns the listener's error. It always closes l.
func (s *Server) Serve(l net.Listener) error {
	if err := s.grpc.Serve(listener{l, s}); !errors.Is(err, grpc.ErrServerStopped) {
		return err
	}
	return nil
}

// GracefulStop stops accepting connections and calls, and waits for the calls in progress to finish.
func (s *Server) GracefulStop() {
	s.beginStop()
	s.grpc.GracefulStop()
}

// Stop closes all connections, cancels their calls and waits for the handlers to return.
func (s *Server) Stop() {
	s.beginStop()
	s.grpc.Stop()
}

// tooLong returns the error for a message that exceeds MaxMessage. The subject describes the message.
func (s *Server) tooLong(subject string) error {
	text := fmt.Sprintf("%s exceeds the limit of %d", subject, s.cfg.MaxMessage)
	if s.cfg.MessageSetting != "" {
		text += ": raise " + s.cfg.MessageSetting
	}
	return status.Error(codes.ResourceExhausted, text)
}

// recoverPanic converts a panic into an error. It must be deferred.
func (c *call) recoverPanic(err *error) {
	if p := recover(); p != nil {
		c.conn.server.cfg.ErrorLog.Error("a handler panicked",
			"method", c.method, "client", c.conn.RemoteAddr().String(), "error", p, "stack", string(debug.Stack()))
		*err = status.Error(codes.Internal, "internal server error; see the server log")
	}
}

// listener wraps each accepted connection in a conn.
type listener struct {
	net.Listener
	server *Server
}

func (l listener) Accept() (net.Conn, error) {
	accepted, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return newConn(l.server, accepted), nil
}

// Context keys.
type (
	connKey struct{}
	callKey struct{}
)

// connEvents is a stats.Handler that tells a conn when grpc-go starts and stops serving it.
type connEvents struct{}

func (connEvents) TagConn(ctx context.Context, info *stats.ConnTagInfo) context.Context {
	c := info.LocalAddr.(localAddr).conn
	c.handshakeDone()
	return context.WithValue(ctx, connKey{}, c)
}

func (connEvents) HandleConn(ctx context.Context, event stats.ConnStats) {
	if _, ended := event.(*stats.ConnEnd); ended {
		ctx.Value(connKey{}).(*conn).dropResponses()
	}
}

func (connEvents) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (connEvents) HandleRPC(context.Context, stats.RPCStats) {}

// openCall is the tap handle. grpc-go runs it on the reader goroutine, right after it has read a call's headers.
//
// It never returns an error, because grpc-go would then keep the call's context until the deadline that the client
// chose. A call that exceeds a limit starts out rejected instead.
func openCall(ctx context.Context, info *tap.Info) (context.Context, error) {
	c := ctx.Value(connKey{}).(*conn).open(ctx, info.FullMethodName)
	return context.WithValue(ctx, callKey{}, c), nil
}

// ArrivalTime returns when the headers of the unary call in ctx arrived. It returns the zero time for any other
// context.
func ArrivalTime(ctx context.Context) time.Time {
	if c, ok := ctx.Value(callKey{}).(*call); ok {
		return c.arrival
	}
	return time.Time{}
}
