package fleet

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// ClaimConsulName implements pb.FleetServer. Nodes repeat the call for as long as they use a name, so only a new claim
// involves the leader.
func (s *Server) ClaimConsulName(
	ctx context.Context, req *pb.ClaimConsulNameRequest,
) (*pb.ClaimConsulNameReply, error) {
	client, err := s.identify(ctx, "ClaimConsulName")
	if err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	alloc := snap.Alloc(nil, req.AllocId)
	if alloc == nil || alloc.ClientTerminal() || client.authorizeNode(alloc.NodeID) != nil {
		return nil, status.Errorf(codes.PermissionDenied, "allocation %.40q is not live on this node", req.AllocId)
	}

	switch err := s.claimName(ctx, snap, alloc, req.Name); {
	case err == nil:
		return &pb.ClaimConsulNameReply{}, nil
	case cluster.CodeOf(err) == cluster.CodeInvalid:
		return &pb.ClaimConsulNameReply{Refusal: err.Error()}, nil
	default:
		return nil, toStatus(err)
	}
}

// claimName returns nil if the allocation's namespace has the name in Consul. A refusal has cluster.CodeInvalid.
func (s *Server) claimName(ctx context.Context, snap *state.Snapshot, alloc *cluster.Allocation, name string) error {
	claim := &state.ClaimConsulName{AllocID: alloc.ID, Name: name}
	free, rejected := snap.CheckConsulName(alloc.Namespace, name)
	if rejected != nil {
		return rejected
	}
	if !free {
		return nil
	}
	_, err := s.cfg.Store.Apply(ctx, claim)
	return err
}

// claimIdentity calls claimName if the named identity belongs to a service. Consul exchanges such an identity for the
// right to register that service.
func (s *Server) claimIdentity(
	ctx context.Context, snap *state.Snapshot, alloc *cluster.Allocation, task, identity string,
) error {
	job := snap.JobOf(alloc)
	node := snap.Node(nil, alloc.NodeID)
	if job == nil || node == nil {
		return nil // the signer reports this
	}
	for _, service := range job.Group(alloc.TaskGroup).AllServices() {
		if service.Identity == nil || service.TaskName != task || service.IdentityName() != identity {
			continue
		}
		scope := &cluster.ServiceScope{Node: node, Job: job, Alloc: alloc, Task: task}
		if err := s.claimName(ctx, snap, alloc, scope.Name(service)); err != nil {
			return err
		}
	}
	return nil
}
