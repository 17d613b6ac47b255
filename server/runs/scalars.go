package runs

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/runs/tfevents"
)

// Limits of one working directory.
const (
	maxCurves     = tfevents.MaxTags
	maxEventBytes = 4 << 30
)

// entryBytes estimates the memory of an entry in a map, without its strings.
const entryBytes = 100

type curveKey struct{ folder, tag string }

// scalars holds what has been read of a directory's event files. A cached value never changes.
type scalars struct {
	files    map[string]position
	curves   map[curveKey][]tfevents.Point
	read     int64 // bytes
	complete bool  // all files were read to their end
	warning  string
}

// A position is the progress in one event file.
type position struct {
	next    int64 // offset of the next record
	seen    int64 // offset of the first byte that has not been read
	damaged bool
}

// continued returns a copy to which the new records of files can be added. The copy is empty if a file has shrunk or
// vanished.
func (s *scalars) continued(files []apitype.RunFile) *scalars {
	intact := 0
	for _, f := range files {
		if at, ok := s.files[f.Name]; ok && f.Size >= at.seen {
			intact++
		}
	}
	if intact == 0 || intact < len(s.files) {
		return &scalars{files: map[string]position{}, curves: map[curveKey][]tfevents.Point{}}
	}
	return &scalars{files: maps.Clone(s.files), curves: maps.Clone(s.curves), read: s.read, warning: s.warning}
}

func (s *scalars) tagsIn(folder string) (tags []string) {
	for key := range s.curves {
		if key.folder == folder {
			tags = append(tags, key.tag)
		}
	}
	return tags
}

// add appends the points from a part of the named file.
func (s *scalars) add(name string, part tfevents.Result) {
	for _, tag := range slices.Sorted(maps.Keys(part.Curves)) {
		key := curveKey{path.Dir(name), tag}
		if s.curves[key] == nil && len(s.curves) == maxCurves {
			part.Omitted = true
			continue
		}
		curve := slices.Clone(s.curves[key])
		for _, p := range part.Curves[tag] {
			curve = tfevents.Append(curve, p)
		}
		s.curves[key] = tfevents.Sample(curve, tfevents.MaxPoints)
	}

	if part.Omitted {
		s.warning = fmt.Sprintf("only %d curves are read, with tags of up to %d bytes", maxCurves, tfevents.MaxTagBytes)
	}
	if part.Damaged {
		s.warning = fmt.Sprintf("%.200q is damaged, so its later points are missing", name)
	}
}

// sortedKeys returns the keys of the curves by tag, and then by folder.
func (s *scalars) sortedKeys() []curveKey {
	return slices.SortedFunc(maps.Keys(s.curves), func(a, b curveKey) int {
		return cmp.Or(cmp.Compare(a.tag, b.tag), cmp.Compare(a.folder, b.folder))
	})
}

// size estimates the bytes of memory.
func (s *scalars) size() (n int) {
	const perPoint = 24
	for name := range s.files {
		n += entryBytes + len(name)
	}
	for key, curve := range s.curves {
		n += entryBytes + len(key.folder) + len(key.tag) + perPoint*len(curve)
	}
	return n
}

// A reader reads event files for one request, one after the other.
type reader struct {
	*Service
	until     time.Time // see readTime
	namespace string    // whose files the parser has seen
	parser    tfevents.Parser
	buffer    bytes.Buffer
	run       *history.Run // the last that startsOf has read
}

// scalarsOf returns the scalars of an item, as far as the time allows. A failure becomes the result's warning.
func (r *reader) scalarsOf(ctx context.Context, item *Item) scalars {
	if r.namespace != item.key.Namespace {
		r.parser.Close()
		r.namespace = item.key.Namespace
	}
	running := item.running()
	if running != nil {
		if found := r.liveScalars(ctx, running); found != nil {
			return *found
		}
	}

	found, err := r.update(ctx, &storedDirectory{Service: r.Service, item: item}, false)
	if err != nil {
		r.cfg.Logger.Debug("cannot read event files", "namespace", r.namespace, "job", item.key.JobID, "error", err)
		return scalars{complete: true, warning: "the stored event files cannot be read now"}
	}
	result := *found
	if running != nil {
		result.warning = nodeWarning
	}
	return result
}

const (
	nodeWarning = "the files on the node cannot be read now, so newer points may be missing"
	// nodePause is how long a node is not asked after it has used up a request's time, so that other items get a turn.
	nodePause = 15 * time.Second
)

// liveScalars returns the scalars of a running allocation. If its node fails, it returns the cached ones, or nil.
func (r *reader) liveScalars(ctx context.Context, a *cluster.Allocation) *scalars {
	dir := liveDirectory{r.Service, a}
	stalled := cacheKey{r.namespace, "stalled", a.NodeID}
	if at, _ := r.cached(stalled).(time.Time); time.Since(at) > nodePause {
		begun := time.Now()
		found, err := r.update(ctx, dir, true)
		if err == nil {
			return found
		}
		if time.Since(begun) >= nodeTimeout {
			r.remember(stalled, time.Now(), 0)
		}
	}

	old, ok := r.cached(cacheKey{r.namespace, "scalars", dir.id()}).(*scalars)
	if !ok || !old.complete {
		return nil
	}
	return &scalars{curves: old.curves, complete: true, warning: nodeWarning}
}

// update reads what the cache lacks of a directory. Concurrent requests share the work.
func (r *reader) update(ctx context.Context, dir directory, grows bool) (*scalars, error) {
	key := cacheKey{r.namespace, "scalars", dir.id()}
	for {
		found, err, _ := r.updates.Do(key.namespace+"/"+key.source, func() (any, error) {
			ctx, cancel := context.WithTimeout(ctx, readTimeout)
			defer cancel()
			found, err := r.extend(ctx, key, dir, grows)
			if err != nil && errors.Is(ctx.Err(), context.Canceled) {
				err = errAbandoned
			}
			return found, err
		})
		if !errors.Is(err, errAbandoned) || ctx.Err() != nil {
			return found.(*scalars), err
		}
	}
}

// errAbandoned makes the requests that have waited for a canceled one do its work themselves.
var errAbandoned = errors.New("the request was canceled")

// extend does the work of update. Like TensorBoard, it takes the files in the order of their names.
func (r *reader) extend(ctx context.Context, key cacheKey, dir directory, grows bool) (*scalars, error) {
	old, _ := r.cached(key).(*scalars)
	old = cmp.Or(old, new(scalars))
	if old.complete && !grows {
		return old, nil
	}
	if r.late() {
		return &scalars{curves: old.curves, warning: old.warning}, nil
	}

	files, err := dir.eventFiles(ctx)
	if err != nil {
		return nil, err
	}
	slices.SortFunc(files, func(a, b apitype.RunFile) int { return cmp.Compare(a.Name, b.Name) })
	tooMany := len(files) > workdir.MaxEventFiles
	files = files[:min(len(files), workdir.MaxEventFiles)]

	s := old.continued(files)
	if tooMany {
		s.warning = fmt.Sprintf("only %d event files are read", workdir.MaxEventFiles)
	}
	if s.complete, err = r.readFiles(ctx, dir, files, s); err != nil {
		return nil, err
	}
	r.remember(key, s, s.size())
	return s, nil
}

func (r *reader) late() bool { return time.Now().After(r.until) }

// readFiles adds the unread parts of files to s. It reads at least one part, however late it is.
func (r *reader) readFiles(ctx context.Context, dir directory, files []apitype.RunFile, s *scalars) (bool, error) {
	before := s.read
	for _, f := range files {
		for at := s.files[f.Name]; !at.damaged && max(at.next, at.seen) < f.Size; at = s.files[f.Name] {
			if s.read >= maxEventBytes {
				s.warning = fmt.Sprintf("only %d GiB of event files are read", maxEventBytes>>30)
				return true, nil
			}
			if s.read > before && r.late() {
				return false, nil
			}

			size := min(f.Size-at.next, tfevents.MaxInput)
			r.buffer.Reset()
			r.buffer.Grow(int(size))
			if err := dir.read(ctx, &r.buffer, f.Name, at.next, size); err != nil {
				return false, err
			}
			part, err := r.parser.Parse(ctx, r.buffer.Bytes(), s.tagsIn(path.Dir(f.Name)))
			if err != nil {
				return false, err
			}
			s.add(f.Name, part)
			s.read += size
			s.files[f.Name] = position{next: at.next + part.Consumed, seen: at.next + size, damaged: part.Damaged}
		}
	}
	return true, nil
}
