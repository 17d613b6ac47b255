package checkpoints

import (
	"context"

	"github.com/rxvision/rxvision/cluster"
)

// Charge lets tests charge for bytes without writing them.
func (s *Service) Charge(ctx context.Context, key cluster.CheckpointKey, size int64) error {
	return s.charge(ctx, key, size)
}
