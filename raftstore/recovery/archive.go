package recovery

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

const (
	// archiveTimeLayout is the format of the time in an archive's name. Names sort by time.
	archiveTimeLayout = "20060102T150405Z"
	archiveSuffix     = ".snap"

	archiveRetryDelay     = 30 * time.Second // longest wait after a failure
	archiveRequestTimeout = time.Minute      // to list or delete
	archiveUploadTimeout  = time.Hour        // to save and upload
)

// ArchiveSchedule sets how often to write an archive and how long to keep it. An archive is deleted when it exceeds
// either limit.
type ArchiveSchedule struct {
	Interval    time.Duration // a positive number of whole seconds
	RetainCount int           // 0 means no limit
	RetainAge   time.Duration // 0 means no limit
}

// ArchiveConfig configures an Archiver. All fields are required, except for MayDelete.
type ArchiveConfig struct {
	ArchiveSchedule
	Bucket *blob.Objects
	Region string
	// Save returns the current state in the format of "nomad operator snapshot save".
	Save func(context.Context) (io.ReadCloser, error)
	// MayDelete reports whether the state is the region's latest. Archives of any other must not displace older ones.
	MayDelete  func(context.Context) bool
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Archiver writes one archive of the state per interval to a bucket, and deletes old ones.
//
// An archive is named after the region and the start of its interval, as in rxvision-global-20261226T130000Z.snap.
// The bucket is thus the only record of the schedule. A new leader skips an interval that has its archive, and two
// leaders that overlap write the same key.
type Archiver struct {
	cfg         ArchiveConfig
	lastSuccess prometheus.Gauge
	failures    prometheus.Counter
}

// NewArchiver returns an Archiver and registers its metrics.
func NewArchiver(cfg ArchiveConfig) *Archiver {
	a := &Archiver{
		cfg:         cfg,
		lastSuccess: metric.ArchiveLastSuccess.New(),
		failures:    metric.ArchiveFailures.New(),
	}
	cfg.Registerer.MustRegister(a.lastSuccess, a.failures, metric.ArchiveInterval.Func(cfg.Interval.Seconds))
	return a
}

// Run writes archives while the latest value from leader is true. It returns when that channel is closed.
func (a *Archiver) Run(ctx context.Context, leader <-chan bool) error {
	stop := func() {}
	for leading := range leader {
		stop()
		if leading {
			stop = a.start(ctx)
		}
	}
	stop()
	return nil
}

// start runs the schedule in the background. The returned function stops it and waits.
func (a *Archiver) start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			now := time.Now()
			err := a.update(ctx, now)
			wait := time.Until(now.Truncate(a.cfg.Interval).Add(a.cfg.Interval))
			if err != nil && ctx.Err() == nil {
				wait = min(a.cfg.Interval, archiveRetryDelay)
				a.failures.Inc()
				a.cfg.Logger.Warn("scheduled archive failed", "error", err, "retry_in", wait)
			}
			sleep.For(ctx, wait)
		}
	}()
	return func() {
		cancel()
		<-done
	}
}

// update writes the archive for the interval that contains now, unless it exists. Only then does it delete old ones.
func (a *Archiver) update(ctx context.Context, now time.Time) error {
	archives, err := a.list(ctx, now)
	if err != nil {
		return err
	}
	if len(archives) > 0 {
		a.lastSuccess.Set(float64(archives[0].ModTime.Unix()))
	}
	start := now.Truncate(a.cfg.Interval)
	if len(archives) == 0 || archives[0].start.Before(start) {
		if err := a.write(ctx, start); err != nil {
			return err
		}
		a.lastSuccess.SetToCurrentTime()
		archives = slices.Insert(archives, 0, storedArchive{start: start})
	}
	if a.cfg.MayDelete != nil && !a.cfg.MayDelete(ctx) {
		return nil
	}
	var errs []error
	for i, old := range archives {
		tooMany := a.cfg.RetainCount > 0 && i >= a.cfg.RetainCount
		tooOld := a.cfg.RetainAge > 0 && now.Sub(old.start) > a.cfg.RetainAge
		if i > 0 && (tooMany || tooOld) {
			errs = append(errs, a.delete(ctx, old.Name))
		}
	}
	return errors.Join(errs...)
}

// OldestArchive returns a time no later than the state in a region's oldest archive, or now if the bucket has none.
func OldestArchive(ctx context.Context, bucket *blob.Objects, region string) (time.Time, error) {
	now := time.Now()
	archives, err := (&Archiver{cfg: ArchiveConfig{Bucket: bucket, Region: region}}).list(ctx, now)
	if len(archives) == 0 {
		return now, err
	}
	return archives[len(archives)-1].start, nil
}

// storedArchive is one of this region's archives in the bucket.
type storedArchive struct {
	blob.Object
	start time.Time // from the name
}

func (a *Archiver) namePrefix() string { return "rxvision-" + a.cfg.Region + "-" }

func (a *Archiver) name(start time.Time) string {
	return a.namePrefix() + start.UTC().Format(archiveTimeLayout) + archiveSuffix
}

// list returns this region's archives, newest first. It omits those that are dated after now, so that a leader with a
// wrong clock cannot suspend the schedule or displace newer archives.
func (a *Archiver) list(ctx context.Context, now time.Time) ([]storedArchive, error) {
	ctx, cancel := context.WithTimeout(ctx, archiveRequestTimeout)
	defer cancel()
	objects, err := a.cfg.Bucket.List(ctx, "")
	if err != nil {
		return nil, err
	}
	var archives []storedArchive
	for _, o := range slices.Backward(objects) {
		start, err := time.Parse(archiveTimeLayout+archiveSuffix, strings.TrimPrefix(o.Name, a.namePrefix()))
		own := err == nil && !o.Dir && o.Name == a.name(start)
		if own && !start.After(now) {
			archives = append(archives, storedArchive{o, start})
		}
	}
	return archives, nil
}

func (a *Archiver) write(ctx context.Context, start time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, archiveUploadTimeout)
	defer cancel()
	name := a.name(start)
	archive, err := a.cfg.Save(ctx)
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if err := errors.Join(a.cfg.Bucket.Upload(ctx, name, archive), archive.Close()); err != nil {
		return err
	}
	a.cfg.Logger.Info("wrote a scheduled archive", "name", name)
	return nil
}

func (a *Archiver) delete(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, archiveRequestTimeout)
	defer cancel()
	return a.cfg.Bucket.Delete(ctx, name)
}
