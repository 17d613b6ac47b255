package fleet

import (
	"context"

	"google.golang.org/grpc"
)

// GuardCall is a gRPC interceptor with which a panic fails only its call.
func (s *Server) GuardCall(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (reply any, err error) {
	err = s.cfg.Panics.Catch("calls", info.FullMethod, func() (err error) {
		reply, err = handle(ctx, req)
		return err
	})
	return reply, err
}

// GuardStream is like GuardCall for streams.
func (s *Server) GuardStream(
	service any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler,
) error {
	return s.cfg.Panics.Catch("calls", info.FullMethod, func() error { return handle(service, stream) })
}

// guard runs a part of a session, and then ends the session. After a panic, the node connects again.
func (c *session) guard(part func() error) {
	c.cancel(c.server.cfg.Panics.Catch("sessions", c.nodeID, part))
}
