package worker

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"net/http"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// tokens holds the hashes of the accepted bearer tokens. If it is empty, anyone may call. Liveness and readiness
// checks are always open, because orchestrator probes have no token.
type tokens [][sha256.Size]byte

func newTokens(all []string) (t tokens) {
	for _, token := range all {
		t = append(t, sha256.Sum256([]byte(token)))
	}
	return t
}

var errNoToken = oip.Errorf(http.StatusUnauthorized,
	"this server requires a valid token: send it as Authorization: Bearer TOKEN")

// admit rejects a request without a valid token.
func (t tokens) admit(header func(name string) string) error {
	if len(t) == 0 {
		return nil
	}
	presented := sha256.Sum256([]byte(oip.TokenOf(header)))
	found := 0
	for _, known := range t {
		found |= subtle.ConstantTimeCompare(presented[:], known[:])
	}
	if found == 0 {
		return errNoToken
	}
	return nil
}

// middleware requires a token for the requests that net/http handles.
func (t tokens) middleware(next http.Handler) http.Handler {
	if len(t) == 0 {
		return next
	}
	return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		at, found := findRoute(r.URL.Path)
		if isProbe := found && (at.Name == route.Live || at.Name == route.Ready); !isProbe {
			if err := t.admit(r.Header.Get); err != nil {
				rw.Header().Set("WWW-Authenticate", "Bearer")
				writeJSON(rw, oip.StatusOf(err), oip.ErrorResponse{Error: err.Error()})
				return
			}
		}
		next.ServeHTTP(rw, r)
	})
}

// authorize rejects a gRPC call without a valid token.
func (t tokens) authorize(ctx context.Context) error {
	return t.admit(func(name string) string { return strings.Join(metadata.ValueFromIncomingContext(ctx, name), ",") })
}

// authRegistrar registers gRPC services whose methods require a token.
type authRegistrar struct {
	grpc.ServiceRegistrar
	tokens
}

// RegisterService implements grpc.ServiceRegistrar.
func (g authRegistrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	d := *desc
	d.Methods = slices.Clone(desc.Methods)
	d.Streams = slices.Clone(desc.Streams)
	for i := range d.Methods {
		m := &d.Methods[i]
		if handle := m.Handler; !slices.Contains([]string{"ServerLive", "ServerReady", "Check"}, m.MethodName) {
			m.Handler = func(
				srv any, ctx context.Context, receive func(any) error, intercept grpc.UnaryServerInterceptor,
			) (any, error) {
				if err := g.authorize(ctx); err != nil {
					return nil, err
				}
				return handle(srv, ctx, receive, intercept)
			}
		}
	}
	for i := range d.Streams {
		s := &d.Streams[i]
		handle := s.Handler
		s.Handler = func(srv any, stream grpc.ServerStream) error {
			if err := g.authorize(stream.Context()); err != nil {
				return err
			}
			return handle(srv, stream)
		}
	}
	g.ServiceRegistrar.RegisterService(&d, impl)
}
