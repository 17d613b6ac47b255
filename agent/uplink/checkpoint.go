package uplink

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// checkpointTimeout limits one request, which moves at most a few MiB.
const checkpointTimeout = 2 * time.Minute

// Checkpoint sends a request about an allocation's stored trees to the attached server, and returns the answer's data.
func (c *Client) Checkpoint(ctx context.Context, req *pb.CheckpointRequest) ([]byte, error) {
	server := c.attached()
	if server == nil {
		return nil, errDetached
	}
	ctx, cancel := context.WithTimeout(ctx, checkpointTimeout)
	defer cancel()
	reply, err := server.Checkpoint(ctx, req, grpc.ForceCodecV2(pb.Codec))
	switch {
	case status.Code(err) == codes.PermissionDenied:
		return nil, cluster.Errorf(cluster.CodeForbidden, "%s", status.Convert(err).Message())
	case err != nil:
		return nil, fromServer(err)
	case reply.Error != nil:
		return nil, &cluster.Error{Code: cluster.Code(reply.Error.Code), Text: reply.Error.Text}
	}
	return reply.Data, nil
}
