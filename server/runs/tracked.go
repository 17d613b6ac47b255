package runs

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/runs/tfevents"
)

// How long the metrics from MLflow are cached. Some reach it only after their run has ended.
const (
	trackedLifetime      = 15 * time.Second
	endedTrackedLifetime = 5 * time.Minute
)

type trackedMetrics struct {
	values  map[string]string
	expires time.Time
}

// AddTracked sets the metrics of the runs that have none to their last values in MLflow, as far as that answers in
// time. The maps must not be modified.
func (s *Service) AddTracked(ctx context.Context, list []apitype.Run) {
	if s.cfg.Tracked == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, readTime)
	defer cancel()
	s.each(ctx, len(list), func(ctx context.Context, _ *reader, i int) {
		if run := &list[i]; len(run.Metrics) == 0 && run.Started != 0 {
			run.Metrics = s.trackedOf(ctx, run)
		}
	})
}

func (s *Service) trackedOf(ctx context.Context, run *apitype.Run) map[string]string {
	key := cacheKey{run.Namespace, "tracked", fmt.Sprintf("%d %d %s", run.Submitted, run.Finished, run.ID)}
	m, _ := s.cached(key).(trackedMetrics)
	if time.Now().Before(m.expires) || ctx.Err() != nil {
		return m.values
	}

	m.expires = time.Now().Add(trackedLifetime)
	if byGroup, err := s.cfg.Tracked(ctx, cluster.JobKey{Namespace: run.Namespace, ID: run.ID}); err == nil {
		m.values = parseTracked(byGroup).format()
		if run.Finished != 0 {
			m.expires = time.Now().Add(endedTrackedLifetime)
		}
	}
	s.remember(key, m, len(m.values)*2*tfevents.MaxTagBytes)
	return m.values
}

func parseTracked(byGroup map[string]map[string]string) ranges {
	found := ranges{}
	for _, texts := range byGroup {
		values := map[string]float32{}
		for name, text := range texts {
			if v, err := strconv.ParseFloat(text, 32); err == nil && len(name) <= tfevents.MaxTagBytes {
				values[name] = float32(v)
			}
		}
		found.add(values)
	}
	return found
}
