package uplink

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// checkpointTimeout limits one request, which moves at most a few MiB.
const checkpointTimeout = 2 * time.Minute

// Checkpoint sends a request about an allocation's stored trees to the attached server, and returns the answer's data.
// Where it can, it moves packs directly to and from the bucket.
func (c *Client) Checkpoint(ctx context.Context, req *pb.CheckpointRequest) (data []byte, err error) {
	done := false
	switch {
	case req.Get != "" && c.bucket.reads.over():
		data, done, err = c.getDirectly(ctx, req)
	case req.Put != "" && len(req.Data) > 0 && c.bucket.writes.over():
		done, err = c.putDirectly(ctx, req)
	}
	if done || err != nil {
		return data, err
	}
	reply, err := c.askServer(ctx, req)
	return reply.GetData(), err
}

func (c *Client) getDirectly(ctx context.Context, req *pb.CheckpointRequest) (_ []byte, done bool, _ error) {
	reply, err := c.askServer(ctx, &pb.CheckpointRequest{
		AllocId: req.AllocId, Input: req.Input, Get: req.Get, Direct: true,
	})
	if reply.GetLink() == nil {
		return reply.GetData(), true, err
	}
	data, size, err := c.bucket.read(ctx, reply.Link, 0)
	if err != nil {
		c.bucket.readFailed(ctx, err)
	}
	return data, err == nil && int64(len(data)) == size, nil
}

func (c *Client) putDirectly(ctx context.Context, req *pb.CheckpointRequest) (done bool, _ error) {
	// The request must not set Put: a server that knows no offers would store an empty pack.
	offer := &pb.PackOffer{Name: req.Put, Size: int64(len(req.Data)), Crc32C: blob.Checksum(req.Data)}
	reply, err := c.askServer(ctx, &pb.CheckpointRequest{AllocId: req.AllocId, Offer: offer})
	if err != nil {
		return false, err
	}
	if reply.Link == nil {
		c.bucket.writes.start(declinePause)
		return false, nil
	}
	return c.bucket.write(ctx, reply.Link, req.Data), nil
}

func (c *Client) askServer(ctx context.Context, req *pb.CheckpointRequest) (*pb.CheckpointReply, error) {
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
	return reply, nil
}
