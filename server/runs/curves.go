package runs

import (
	"context"
	"maps"
	"math"
	"path"
	"slices"
	"strconv"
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
	maxMetrics        = 32 // of an item
	readers           = 2  // of a request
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

// Metrics returns the last values of the curves in each set of items. Where the items of a set differ, the value is a
// range. A set whose files are not read to their end yet has no values, and loading is then true.
func (s *Service) Metrics(ctx context.Context, sets [][]Item) (metrics []map[string]string, loading bool) {
	items := slices.Concat(sets...)
	last := make([]map[string]float32, len(items))
	s.each(ctx, len(items), func(ctx context.Context, r *reader, i int) { last[i] = r.lastValuesOf(ctx, &items[i]) })

	metrics = make([]map[string]string, len(sets))
	for i, set := range sets {
		values := last[:len(set)]
		last = last[len(set):]
		if slices.ContainsFunc(values, func(m map[string]float32) bool { return m == nil }) {
			loading = true
		} else {
			metrics[i] = ranges(values)
		}
	}
	return metrics, loading
}

// lastValuesOf returns nil if the time is up. The values of a stored state outlast its curves in the cache.
func (r *reader) lastValuesOf(ctx context.Context, item *Item) map[string]float32 {
	key := cacheKey{item.key.Namespace, "last", (&storedDirectory{item: item}).id()}
	isStored := item.running() == nil
	if values, ok := r.cached(key).(map[string]float32); ok && isStored {
		return values
	}
	found := r.scalarsOf(ctx, item)
	if !found.complete {
		return nil
	}

	values := found.lastValues()
	if isStored && found.warning == "" {
		r.remember(key, values, len(values)*2*tfevents.MaxTagBytes)
	}
	return values
}

// lastValues returns the newest value of each tag. A folder that began after another one ended continues it, as after a
// restart. Folders that were written side by side, such as train and validation, become part of the names.
func (s *scalars) lastValues() map[string]float32 {
	last := func(key curveKey) tfevents.Point { return s.curves[key][len(s.curves[key])-1] }
	began := map[string]int64{} // by tag: when its newest curve began
	for key, curve := range s.curves {
		began[key.tag] = max(began[key.tag], curve[0].Time)
	}
	current := slices.DeleteFunc(s.sortedKeys(), func(key curveKey) bool {
		return max(last(key).Time, s.curves[key][0].Time) < began[key.tag]
	})
	folders := map[string]int{} // by tag
	for _, key := range current {
		folders[key.tag]++
	}

	values := map[string]float32{}
	for _, key := range current[:min(len(current), maxMetrics)] {
		name := key.tag
		if folders[key.tag] > 1 {
			name = path.Base(key.folder) + "/" + name
		}
		values[name] = last(key).Value
	}
	return values
}

// ranges formats the lowest and the highest value of each name.
func ranges(items []map[string]float32) map[string]string {
	byName := map[string][]float32{}
	for _, values := range items {
		for name, v := range values {
			byName[name] = append(byName[name], v)
		}
	}

	format := func(v float32) string { return strconv.FormatFloat(float64(v), 'g', 5, 32) }
	texts := map[string]string{}
	for _, name := range slices.Sorted(maps.Keys(byName))[:min(len(byName), maxMetrics)] {
		values := slices.Sorted(slices.Values(byName[name])) // NaN comes first
		ends := []string{format(values[0]), format(values[len(values)-1])}
		texts[name] = strings.Join(slices.Compact(ends), " to ")
	}
	return texts
}
