package uplink

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/tree"
)

// checkpointTimeout limits one request, which moves at most a few MiB.
const checkpointTimeout = 2 * time.Minute

// Checkpoints returns the access of an allocation to its checkpoints, through the attached server.
func (c *Client) Checkpoints(allocID string) checkpoint.Servers { return checkpoints{c, allocID} }

type checkpoints struct {
	client  *Client
	allocID string
}

func (c checkpoints) call(ctx context.Context, req *pb.CheckpointRequest) ([]byte, error) {
	server := c.client.attached()
	if server == nil {
		return nil, errDetached
	}
	ctx, cancel := context.WithTimeout(ctx, checkpointTimeout)
	defer cancel()
	req.AllocId = c.allocID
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

func (c checkpoints) Get(ctx context.Context, name string) ([]byte, error) {
	return c.call(ctx, &pb.CheckpointRequest{Get: name})
}

func (c checkpoints) Input(ctx context.Context, ref string) (*cluster.StoredCheckpoint, tree.Source, error) {
	return tree.OpenInput(ctx, func(ctx context.Context, object string) ([]byte, error) {
		return c.call(ctx, &pb.CheckpointRequest{Input: ref, Get: object})
	})
}

func (c checkpoints) Put(ctx context.Context, name string, data []byte) error {
	_, err := c.call(ctx, &pb.CheckpointRequest{Put: name, Data: data})
	return err
}

func (c checkpoints) Report(
	ctx context.Context, known *cluster.CheckpointSet, report *cluster.CheckpointReport, manifest []byte,
) (*cluster.CheckpointSet, error) {
	req := &pb.CheckpointRequest{Data: manifest}
	if report != nil {
		req.Report = cluster.Marshal(report)
	} else if known != nil {
		req.Known = known.ModifyIndex
	}
	data, err := c.call(ctx, req)
	if err != nil || len(data) == 0 {
		return known, err
	}
	set := new(cluster.CheckpointSet)
	return set, cluster.Unmarshal(data, set)
}
