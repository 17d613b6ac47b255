package runs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/runs/tfevents"
)

const maxMetrics = 32 // of a run or an item

// Metrics returns the last values of the curves in each set of items. Where the items of a set differ, the value is a
// range. A set whose files are not read to their end yet has no values, and loading is then true.
func (s *Service) Metrics(ctx context.Context, sets [][]Item) (metrics []map[string]string, loading bool) {
	items := slices.Concat(sets...)
	var setOf []int // by item
	found := make([]ranges, len(sets))
	for i, set := range sets {
		setOf = append(setOf, slices.Repeat([]int{i}, len(set))...)
		found[i] = ranges{}
	}

	var mu sync.Mutex
	read := make([]int, len(sets)) // items
	s.each(ctx, len(items), func(ctx context.Context, r *reader, i int) {
		if values := r.lastValuesOf(ctx, &items[i]); values != nil {
			mu.Lock()
			defer mu.Unlock()
			found[setOf[i]].add(values)
			read[setOf[i]]++
		}
	})

	metrics = make([]map[string]string, len(sets))
	for i, set := range sets {
		if read[i] < len(set) {
			loading = true
		} else {
			metrics[i] = found[i].format()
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

	var err error
	values := found.lastValues(sync.OnceValue(func() (starts []int64) {
		starts, err = r.startsOf(ctx, item)
		return starts
	}))
	if isStored && found.warning == "" && err == nil {
		size := len(values) * entryBytes
		for name := range values {
			size += len(name)
		}
		r.remember(key, values, size)
	}
	return values
}

// startsOf is like Item.starts, but asks the history about allocations that have left the state.
func (r *reader) startsOf(ctx context.Context, item *Item) ([]int64, error) {
	if len(item.allocs) > 0 || r.cfg.History == nil {
		return item.starts(), nil
	}
	job := cluster.JobKey{Namespace: item.key.Namespace, ID: item.key.JobID}
	if r.run == nil || r.run.Job.Key() != job {
		run, err := r.cfg.History.Get(ctx, job, 0)
		if errors.Is(err, history.ErrNotFound) {
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		r.run = run
	}
	past := Item{Group: r.run.Job.Group(item.key.Group), allocs: allocsByKey(r.run.Job, r.run.Allocs)[item.key]}
	return past.starts(), nil
}

// lastValues returns the newest value of each tag. A curve replaces another if the task has started again between
// them. Other folders, such as train and validation, become part of the names. It calls starts only if necessary.
func (s *scalars) lastValues(starts func() []int64) map[string]float32 {
	last := func(key curveKey) tfevents.Point { return s.curves[key][len(s.curves[key])-1] }
	began := map[string]int64{} // by tag: when its newest curve began
	for key, curve := range s.curves {
		began[key.tag] = max(began[key.tag], curve[0].Time)
	}
	current := slices.DeleteFunc(s.sortedKeys(), func(key curveKey) bool {
		ended := max(last(key).Time, s.curves[key][0].Time)
		isBetween := func(start int64) bool { return ended < start && start <= began[key.tag] }
		return ended < began[key.tag] && slices.ContainsFunc(starts(), isBetween)
	})

	values := map[string]float32{}
	for i, name := range shortNames(current)[:min(len(current), maxMetrics)] {
		values[strings.Clone(name)] = last(current[i]).Value // the cache must not keep the whole path
	}
	return values
}

// shortNames names each curve by its tag, and as much of the end of its folder as makes the name unique.
func shortNames(keys []curveKey) []string {
	paths := make([]string, len(keys))
	names := make([]string, len(keys)) // each is an end of its path
	for i, key := range keys {
		paths[i] = key.folder + "/" + key.tag
		names[i] = key.tag
	}

	uses := map[string]int{}
	for extended := true; extended; {
		extended = false
		clear(uses)
		for _, name := range names {
			uses[name]++
		}
		for i, name := range names {
			if uses[name] > 1 && name != paths[i] {
				rest := paths[i][:len(paths[i])-len(name)-1]
				names[i] = paths[i][strings.LastIndex(rest, "/")+1:]
				extended = true
			}
		}
	}

	for i, name := range names {
		if uses[name] > 1 { // a tag can contain slashes too
			names[i] = fmt.Sprintf("%s (%s)", keys[i].tag, keys[i].folder)
		}
	}
	return names
}

// ranges holds the lowest and the highest value of the first maxMetrics names. NaN is the lowest of all.
type ranges map[string][2]float32

func (r ranges) add(values map[string]float32) {
	for name, v := range values {
		ends, known := r[name]
		if !known || cmp.Less(v, ends[0]) {
			ends[0] = v
		}
		if !known || cmp.Less(ends[1], v) {
			ends[1] = v
		}
		r[name] = ends
	}
	for _, name := range slices.Sorted(maps.Keys(r))[min(len(r), maxMetrics):] {
		delete(r, name)
	}
}

// format returns the ranges whose names fit in maxMetricNameBytes, as text.
func (r ranges) format() map[string]string {
	number := func(v float32) string { return strconv.FormatFloat(float64(v), 'g', 5, 32) }
	texts := map[string]string{}
	left := budget(maxMetricNameBytes)
	for _, name := range slices.Sorted(maps.Keys(r)) {
		if left.spend(name) {
			ends := []string{number(r[name][0]), number(r[name][1])}
			texts[name] = strings.Join(slices.Compact(ends), " to ")
		}
	}
	return texts
}
