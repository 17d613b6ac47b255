package checkpoints

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/tree"
)

// arrivalTime is how long after the signing of its link a pack may appear in the bucket. It is less than unusedGrace,
// so a link has expired before its pack is deleted.
const arrivalTime = blob.LinkLifetime + 2*time.Minute

// read answers a request for an object with a link, if the node accepts one, or else with the data. Manifests are
// small and often read, so they are always relayed.
func (s *Service) read(
	ctx context.Context, key cluster.CheckpointKey, req *pb.CheckpointRequest,
) ([]byte, *blob.Link, error) {
	id, valid := tree.UploadOf(req.Get)
	if isPack := valid && id != req.Get; isPack && req.Direct {
		if link := s.cfg.Links.Get(ctx, s.cfg.Objects, key.Dir()+"/"+req.Get); link != nil {
			return nil, link, nil
		}
	}
	data, err := s.Get(ctx, key, req.Get)
	return data, nil, err
}

// acceptOffer charges a pack and returns a link that creates it, or nil if the node must send the pack here. The pack
// becomes part of a checkpoint only when putManifest has found it in the bucket.
func (s *Service) acceptOffer(
	ctx context.Context, key cluster.CheckpointKey, g *cluster.TaskGroup, offer *pb.PackOffer,
) (*blob.Link, error) {
	if err := checkPack(g, offer.Name, offer.Size); err != nil {
		return nil, err
	}
	link := s.cfg.Links.Create(ctx, s.cfg.Objects, key.Dir()+"/"+offer.Name, offer.Size, offer.Crc32C)
	if link == nil {
		return nil, nil
	}
	if ok, err := s.promise(ctx, key, offer.Name, max(offer.Size, minObjectBytes)); !ok {
		return nil, err
	}
	return link, nil
}
