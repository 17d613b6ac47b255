package runs

import (
	"context"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/runs/tfevents"
)

const (
	maxResponsePoints = 100_000
	readers           = 2 // of a request
)

// each calls work for the numbers below n, from several goroutines.
func (s *Service) each(ctx context.Context, n int, work func(ctx context.Context, r *reader, i int)) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	var taken atomic.Int64
	var wg sync.WaitGroup
	for range readers {
		wg.Go(func() {
			r := &reader{Service: s, until: time.Now().Add(readTime)}
			defer r.parser.Close()
			for i := taken.Add(1); i <= int64(n); i = taken.Add(1) {
				s.panics.Do("runs", "item", func() { work(ctx, r, int(i-1)) })
			}
		})
	}
	wg.Wait()
}

// Curves returns each item's curves for its first maxTags tags that contain filter, in any case. If loading is true,
// another call returns more points.
func (s *Service) Curves(
	ctx context.Context, items []Item, filter string, maxTags int,
) (curves []apitype.ItemCurves, loading bool) {
	curves = make([]apitype.ItemCurves, len(items))
	complete := make([]bool, len(items))
	s.each(ctx, len(items), func(ctx context.Context, r *reader, i int) {
		item := &items[i]
		found := r.scalarsOf(ctx, item)
		keys, more := selectTags(found.sortedKeys(), filter, maxTags)
		complete[i] = found.complete
		curves[i] = apitype.ItemCurves{
			Item: item.Name, Values: history.Values(item.Group), MoreTags: more, Restarts: item.restarts(),
			Warning: found.warning,
		}

		left := budget(maxNameBytes / len(items))
		if !left.spend(curves[i].Values) {
			curves[i].Values = nil
		}
		if n := slices.IndexFunc(keys, func(k curveKey) bool { return !left.spend(k.folder + k.tag) }); n >= 0 {
			keys = keys[:n]
			curves[i].MoreTags = true
			curves[i].Warning = "some curves are missing, because their names are too long: filter the tags"
		}

		for _, key := range keys {
			points := tfevents.Sample(found.curves[key], maxResponsePoints/len(items)/len(keys))
			curves[i].Curves = append(curves[i].Curves, curveOf(key, points))
		}
	})
	return curves, slices.Contains(complete, false)
}

func selectTags(sorted []curveKey, filter string, maxTags int) (keys []curveKey, more bool) {
	filter = strings.ToLower(filter)
	tags := map[string]bool{}
	for _, key := range sorted {
		if !strings.Contains(strings.ToLower(key.tag), filter) {
			continue
		}
		tags[key.tag] = true
		if len(tags) > maxTags {
			return keys, true
		}
		keys = append(keys, key)
	}
	return keys, false
}

func curveOf(key curveKey, points []tfevents.Point) apitype.Curve {
	n := len(points)
	c := apitype.Curve{
		Folder: key.folder, Tag: key.tag, Steps: make([]int64, n), Times: make([]int64, n), Values: make([]*float32, n),
	}
	for i, p := range points {
		c.Steps[i] = p.Step
		c.Times[i] = p.Time
		if v := float64(p.Value); !math.IsNaN(v) && !math.IsInf(v, 0) {
			c.Values[i] = &points[i].Value
		}
	}
	return c
}
