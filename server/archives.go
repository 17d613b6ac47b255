package server

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/bootstrap"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

// ArchiveConfig holds the settings of scheduled archives.
type ArchiveConfig struct {
	URL      string // the bucket; "" disables archives
	Secret   string // path in Vault of the bucket's credentials
	Schedule recovery.ArchiveSchedule
}

var defaultArchiveSchedule = recovery.ArchiveSchedule{Interval: time.Hour, RetainCount: 30}

func (a ArchiveConfig) check() error {
	p := problems{bootstrap.CheckBucketSecret("archive-vault-secret", a.Secret, "archive-url", a.URL)}
	s := a.Schedule
	if s.Interval <= 0 || s.Interval%time.Second != 0 {
		p.addf("--archive-interval %s: want a positive number of whole seconds", s.Interval)
	}
	if s.RetainCount < 0 {
		p.addf("--archive-retain-count %d: want a positive number, or 0", s.RetainCount)
	}
	if s.RetainAge < 0 {
		p.addf("--archive-retain-age %s: want a positive duration, or 0", s.RetainAge)
	}
	if a.URL == "" && s != defaultArchiveSchedule {
		p.addf("--archive-url is required with the other --archive-* settings")
	}
	return p.err()
}

// openArchiveBucket opens the bucket for scheduled archives. It returns nil if there is none.
func (p *process) openArchiveBucket(ctx context.Context) (*blob.Objects, error) {
	a := p.conf.Archives
	if a.URL == "" {
		return nil, nil
	}
	bucket, err := blob.OpenObjects(ctx, a.URL, p.vault.BucketCredentials(a.Secret))
	if err != nil {
		return nil, fmt.Errorf("--archive-url: %w", err)
	}
	return bucket, nil
}

// runArchiver writes scheduled archives whenever this server is the leader, until ctx is done.
func (a *active) runArchiver(ctx context.Context) error {
	return recovery.NewArchiver(recovery.ArchiveConfig{
		ArchiveSchedule: a.conf.Archives.Schedule, Bucket: a.archives, Region: a.conf.Region, MayDelete: a.mayDelete,
		Save:   func(ctx context.Context) (io.ReadCloser, error) { return a.store.SaveArchive(ctx) },
		Logger: a.log.With("part", "archives"), Registerer: a.metrics,
	}).Run(ctx, a.store.LeaderCh(ctx))
}
