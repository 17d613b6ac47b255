package checkpoints

import (
	"context"

	"github.com/rxvision/rxvision/cluster"
)

// Charge lets tests charge for bytes without writing them.
func (s *Service) Charge(ctx context.Context, key cluster.CheckpointKey, size int64) error {
	return s.charge(ctx, key, "", size)
}

// Excess recounts the account of a namespace, and returns the bytes that the state does not count.
func (s *Service) Excess(ctx context.Context, namespace string) (int64, error) {
	stored, _ := s.accounts.Load(namespace)
	a := stored.(*account)
	err := s.recount(ctx, a)
	return a.total(), err
}
