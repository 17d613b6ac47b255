package fleet

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Checkpoint implements pb.FleetServer. The node names only its own allocation, so it cannot choose whose checkpoints
// it reaches.
func (s *Server) Checkpoint(ctx context.Context, req *pb.CheckpointRequest) (*pb.CheckpointReply, error) {
	client, err := s.identify(ctx, "Checkpoint")
	if err != nil {
		return nil, err
	}
	if err := s.catchUp.wait(ctx); err != nil { // a stale state could refuse the current attempt, or admit an old one
		return nil, toStatus(err)
	}
	alloc := s.cfg.Store.State().Snapshot().Alloc(nil, req.AllocId)
	if alloc == nil || alloc.ClientTerminal() || client.authorizeNode(alloc.NodeID) != nil {
		return nil, status.Errorf(codes.PermissionDenied, "allocation %.40q is not live on this node", req.AllocId)
	}

	data, link, err := s.cfg.Checkpoints(ctx, alloc, req)
	if err != nil {
		return &pb.CheckpointReply{Error: &pb.Error{Code: string(cluster.CodeOf(err)), Text: err.Error()}}, nil
	}
	bufpool.Put(req.Data) // after a failure, a bucket's client may still be reading it
	return &pb.CheckpointReply{Data: data, Link: wireLink(link)}, nil
}
