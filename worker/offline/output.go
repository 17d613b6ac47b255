package offline

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/parquet-go/parquet-go"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// Row is the result for one input. From Classes on, its fields are those of the online answer. Pointers keep a zero
// from being stored as null.
type Row struct {
	Key         string  `json:"key" parquet:"key"` // the path of a photo, or FILE#ROW
	ID          *string `json:"id,omitempty" parquet:"id"`
	Fingerprint string  `json:"fingerprint" parquet:"fingerprint"` // changes with the input
	Model       string  `json:"model" parquet:"model"`
	Version     int64   `json:"version" parquet:"version"`
	Error       *string `json:"error" parquet:"error"`

	// The best class.
	Label       *string  `json:"label,omitempty" parquet:"label"`
	Probability *float64 `json:"probability,omitempty" parquet:"probability"`
	Index       *int64   `json:"index,omitempty" parquet:"index"`

	Classes   []class   `json:"classes,omitzero" parquet:"classes,list,optional"`
	Segments  []segment `json:"segments,omitzero" parquet:"segments,list,optional"`
	Depth     *depth    `json:"depth,omitempty" parquet:"depth"`
	Embedding []float32 `json:"embedding,omitzero" parquet:"embedding,list,optional"`
	Truncated bool      `json:"truncated,omitzero" parquet:"truncated"`
	Warnings  []string  `json:"warnings,omitzero" parquet:"warnings,list,optional"`
	// Prediction is the output of a model that takes columns, as in KServe's V1 protocol.
	Prediction *jsonText `json:"prediction,omitempty" parquet:"prediction"`
}

type class struct {
	Label       string      `json:"label" parquet:"label"`
	Probability float64     `json:"probability" parquet:"probability"`
	Index       int64       `json:"index" parquet:"index"`
	Box         []float32   `json:"box,omitempty" parquet:"box,list"`
	Oriented    []float32   `json:"obb,omitempty" parquet:"obb,list"`
	Corners     [][]float32 `json:"corners,omitempty" parquet:"corners,list" parquet-element:",list"`
	Keypoints   [][]float32 `json:"keypoints,omitempty" parquet:"keypoints,list" parquet-element:",list"`
	Mask        *mask       `json:"mask,omitempty" parquet:"mask"`
	Polygons    [][]int32   `json:"polygons,omitempty" parquet:"polygons,list" parquet-element:",list"`
}

type mask struct {
	Size   []int32 `json:"size" parquet:"size,list"`
	Counts string  `json:"counts" parquet:"counts"`
}

type segment struct {
	Label string `json:"label" parquet:"label"`
	Index int64  `json:"index" parquet:"index"`
	Area  int64  `json:"area" parquet:"area"`
	Mask  mask   `json:"mask" parquet:"mask"`
}

type depth struct {
	Width  int32   `json:"width" parquet:"width"`
	Height int32   `json:"height" parquet:"height"`
	Min    float32 `json:"min" parquet:"min"`
	Max    float32 `json:"max" parquet:"max"`
	Values []byte  `json:"values" parquet:"values"`
}

// jsonText is a JSON value. Parquet holds its text.
type jsonText string

func (t jsonText) MarshalJSON() ([]byte, error) { return []byte(t), nil }

func (t *jsonText) UnmarshalJSON(text []byte) error {
	*t = jsonText(text)
	return nil
}

func encodeRows(format string, rows []*Row) ([]byte, error) {
	var file bytes.Buffer
	if format == batch.Parquet {
		values := make([]Row, len(rows))
		for i, row := range rows {
			values[i] = *row
		}
		err := parquet.Write(&file, values, parquet.Compression(&parquet.Snappy))
		return file.Bytes(), err
	}

	e := json.NewEncoder(&file)
	e.SetEscapeHTML(false)
	for _, row := range rows {
		if err := e.Encode(row); err != nil {
			return nil, err
		}
	}
	return file.Bytes(), nil
}

func decodeRows(format string, file []byte) (rows []*Row, err error) {
	if format == batch.Parquet {
		defer catchPanic(&err)
		values, err := parquet.Read[Row](bytes.NewReader(file), int64(len(file)))
		for i := range values {
			rows = append(rows, &values[i])
		}
		return rows, err
	}

	for d := json.NewDecoder(bytes.NewReader(file)); ; {
		row := new(Row)
		if err := d.Decode(row); errors.Is(err, io.EOF) {
			return rows, nil
		} else if err != nil {
			return nil, err
		}
		rows = append(rows, row)
	}
}

// catchPanic turns a panic into an error. The library for Parquet reports some files and schemas in that way.
func catchPanic(err *error) {
	if p := recover(); p != nil {
		*err = fmt.Errorf("%v", p)
	}
}

// stateKey is the key in the metadata of a file with batch.StateSuffix.
const stateKey = "rxvision"

// wrap returns a Parquet file that has the schema of the parts and no rows, and holds a text.
func wrap(text []byte) ([]byte, error) {
	var file bytes.Buffer
	writer := parquet.CreatedBy("rxvision", "1", "") // the CLI compares the settings of different builds by their bytes
	err := parquet.Write[Row](&file, nil, writer, parquet.KeyValueMetadata(stateKey, string(text)))
	return file.Bytes(), err
}

// unwrap returns the content of a file of an output, which wrap may have written.
func unwrap(name string, content []byte) (_ []byte, err error) {
	if !strings.HasSuffix(name, batch.StateSuffix) {
		return content, nil
	}

	defer catchPanic(&err)
	file, err := parquet.OpenFile(bytes.NewReader(content), int64(len(content)))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	text, _ := file.Lookup(stateKey)
	return []byte(text), nil
}

// An output holds the files of one shard.
type output struct {
	*Config
	settings map[string]string // that all rows have in common, and the number of workers of the first run
	suffix   string            // of the files in batch.StateDir: batch.StateSuffix, or "" in layout 0
	to       *bucket
	all      []*bucket          // to, and then the previous output if there is one
	stored   map[string]*bucket // where each file in batch.PartDirs was when the run began
	ranges   []string           // the first keys of the shard's ranges at that time, ascending; the first is ""
	foreign  []keyRange         // those of other divisions, ascending
	claimed  atomic.Bool        // to has the settings
}

// A keyRange holds the first key of a range, and the name of its files.
type keyRange struct{ from, name string }

func openOutput(ctx context.Context, c *Config, task string, waiting func(error)) (*output, error) {
	o := &output{Config: c, stored: map[string]*bucket{}, ranges: []string{""}}
	if c.Layout > 0 {
		o.suffix = batch.StateSuffix
	}
	o.settings = map[string]string{
		"model": o.Model, "version": o.Version, "digest": o.Digest, "format": o.Format, "task": task,
		"input": strings.TrimRight(cmp.Or(o.Source, o.Input), "/"), "options": o.Options, "columns": o.Columns,
		"id": o.ID, "workers": strconv.Itoa(o.Shards),
	}
	for _, location := range []string{c.Output, c.Previous} {
		if location == "" {
			continue
		}
		l, _ := batch.Locate(location) // the spec is checked
		b, err := openBucket(ctx, l, waiting)
		if err != nil {
			o.close()
			return nil, err
		}
		o.all = append(o.all, b)
	}
	o.to = o.all[0]

	// Another task writes its settings before anything else, so they must be read last.
	for _, b := range slices.Backward(o.all) {
		err := o.scan(ctx, b)
		if err == nil {
			err = o.check(ctx, b)
		}
		if err != nil {
			o.close()
			return nil, err
		}
	}
	if err := o.readRanges(ctx); err != nil {
		o.close()
		return nil, err
	}
	return o, nil
}

func (o *output) close() {
	for _, b := range o.all {
		_ = b.Close() // every write is already durable
	}
}

// check returns an error unless a bucket is empty, or its rows come from the same version, input and settings.
func (o *output) check(ctx context.Context, b *bucket) error {
	files, err := b.list(ctx, "")
	if err != nil {
		return err
	}
	got, suffix, err := b.settings(ctx)
	if err == nil {
		o.suffix = suffix
		if o.Layout > 0 {
			o.settings["workers"] = got["workers"]
		}
		return o.compareSettings(got)
	}
	if !errors.Is(err, blob.ErrNotFound) {
		return err
	}
	isOther := func(f blob.Object) bool { return f.Name != batch.StateDir && !strings.HasPrefix(f.Name, ".") }
	if i := slices.IndexFunc(files, isOther); i >= 0 {
		return fmt.Errorf("the output has other files, such as %q: choose a new one", files[i].Name)
	}
	if slices.Contains(slices.Collect(maps.Values(o.stored)), b) {
		return fmt.Errorf("the output has lost its settings: delete its folder %s too", batch.StateDir)
	}
	return nil
}

// settings returns the settings of an output, and the suffix of their file.
func (b *bucket) settings(ctx context.Context) (settings map[string]string, suffix string, _ error) {
	text, err := b.state(ctx, batch.SettingsFile)
	if errors.Is(err, blob.ErrNotFound) {
		suffix = batch.StateSuffix
		text, err = b.state(ctx, batch.SettingsFile+suffix)
	}
	if err == nil {
		err = json.Unmarshal(text, &settings)
	}
	if err != nil {
		return nil, "", fmt.Errorf("read the settings of the output: %w", err)
	}
	return settings, suffix, nil
}

// state returns the content of a small file in batch.StateDir.
func (b *bucket) state(ctx context.Context, name string) ([]byte, error) {
	content, err := b.get(ctx, name)
	if err != nil {
		return nil, err
	}
	return unwrap(name, content)
}

// escapesKey is in the settings of the outputs that were begun after 0.3.0, if a location has an escape.
const escapesKey = "escapes"

// keepOldMeaning lets a run continue an output of 0.3.0, for which "%20" in a bucket's prefix was no escape.
func (r *runner) keepOldMeaning(ctx context.Context) error {
	literally := func(text string) string {
		if !batch.InBucket(text) {
			return text
		}
		return strings.ReplaceAll(text, "%", "%25")
	}
	if !strings.Contains(r.Input+r.Output, "%") {
		return nil
	}

	l, _ := batch.Locate(literally(cmp.Or(r.Previous, r.Output))) // the spec is checked
	b, err := openBucket(ctx, l, r.waiting)
	if err != nil {
		return err
	}
	defer b.Close()
	old, _, err := b.settings(ctx)
	if errors.Is(err, blob.ErrNotFound) || blob.CauseOf(err) == blob.CauseDenied {
		return nil
	}
	if err != nil || old[escapesKey] != "" {
		return err
	}

	r.literal = true
	r.Output = literally(r.Output)
	r.Previous = literally(r.Previous)
	oldInput, _ := batch.Locate(literally(old["input"]))
	if text := strings.TrimRight(r.Input, "/"); text == old["input"] || text == oldInput.String() {
		r.Source = cmp.Or(r.Source, old["input"])
		r.Input = oldInput.String() + strings.TrimPrefix(r.Input, text)
	}
	return nil
}

func (o *output) compareSettings(got map[string]string) error {
	// Backward, because the version explains more than its digest.
	for _, name := range slices.Backward(slices.Sorted(maps.Keys(o.settings))) {
		if got[name] != o.settings[name] {
			return fmt.Errorf("the output was written with %s %q, and this run has %q: use the same, or choose a new output",
				name, got[name], o.settings[name])
		}
	}
	return nil
}

// claim stores the settings, unless another task has stored the same. It waits for the first write, so that a run that
// fails without rows leaves the output free for other settings.
func (o *output) claim(ctx context.Context) error {
	if o.claimed.Load() {
		return nil
	}
	content, err := o.encodeSettings(ctx)
	if err != nil {
		return err
	}

	name := batch.SettingsFile + o.suffix
	err = o.to.retry(ctx, func(ctx context.Context) error { return o.to.Create(ctx, name, content) })
	if errors.Is(err, blob.ErrExists) {
		var got map[string]string
		if got, _, err = o.to.settings(ctx); err == nil {
			err = o.compareSettings(got)
		}
	}
	o.claimed.Store(err == nil)
	return err
}

// encodeSettings returns the file with the settings. It copies a previous output's, because the CLI compares the two.
func (o *output) encodeSettings(ctx context.Context) ([]byte, error) {
	for _, previous := range o.all[1:] {
		if content, err := previous.get(ctx, batch.SettingsFile+o.suffix); !errors.Is(err, blob.ErrNotFound) {
			return content, err
		}
	}

	settings := maps.Clone(o.settings)
	if !o.literal && strings.Contains(o.Input+o.Output, "%") {
		settings[escapesKey] = "decoded"
	}
	text, _ := json.MarshalIndent(settings, "", "  ") // cannot fail
	if o.suffix == "" {
		return text, nil
	}
	return wrap(text)
}

// scan finds the files of all shards in a bucket.
func (o *output) scan(ctx context.Context, b *bucket) error {
	for _, dir := range batch.PartDirs {
		files, err := b.list(ctx, dir)
		if err != nil {
			return err
		}
		for _, f := range files {
			if _, ok := batch.Division(f.Name); ok {
				o.stored[path.Join(dir, f.Name)] = b
			}
		}
	}
	return nil
}

// readRanges sets o.ranges and o.foreign.
func (o *output) readRanges(ctx context.Context) error {
	const parallel = 16
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallel)
	var mu sync.Mutex
	add := func(from, name string) {
		mu.Lock()
		defer mu.Unlock()
		if o.isForeign(name) {
			o.foreign = append(o.foreign, keyRange{from, name})
		} else {
			o.ranges = append(o.ranges, from)
		}
	}

	for file, b := range o.stored {
		name, _, _ := strings.Cut(path.Base(file), ".")
		if !o.isForeign(name) && !strings.HasPrefix(name, o.prefix()) {
			continue
		}
		if strings.HasSuffix(name, hashOf("")) { // the first range has no file for its key
			add("", name)
		} else if path.Dir(file) == batch.RangesDir {
			g.Go(func() error {
				from, err := b.state(ctx, file)
				if errors.Is(err, blob.ErrNotFound) && o.isForeign(name) { // another task has deleted it
					return nil
				}
				add(string(from), name)
				return err
			})
		}
	}
	if err := g.Wait(); err != nil {
		return err
	}
	if o.Layout == 0 && len(o.foreign) > 0 {
		return errors.New("the output's number of workers has changed: upgrade the CLI and all nodes to continue it")
	}

	slices.Sort(o.ranges)
	o.ranges = slices.Compact(o.ranges)
	slices.SortFunc(o.foreign, func(a, b keyRange) int {
		return cmp.Or(strings.Compare(a.from, b.from), strings.Compare(a.name, b.name))
	})
	o.foreign = slices.Compact(o.foreign)
	return nil
}

func (o *output) prefix() string { return fmt.Sprintf("part-%03d%s-", o.Shard, o.division()) }

func hashOf(key string) string {
	sum := sha256.Sum256([]byte(key))
	return hex.EncodeToString(sum[:10])
}

// name returns the name of the files of the range that starts at a key, without an extension.
func (o *output) name(from string) string { return o.prefix() + hashOf(from) }

func (o *output) partFile(from string) string { return o.name(from) + "." + o.Format }
func (o *output) unfinishedFile(from string) string {
	return path.Join(batch.UnfinishedDir, o.name(from)+o.suffix)
}

// formatOf returns the format of the rows in a file. Metadata must be text.
func (o *output) formatOf(file string) string {
	if strings.HasSuffix(file, batch.StateSuffix) {
		return batch.JSONLines
	}
	return o.Format
}

// has reports whether a range had a part when the run began.
func (o *output) has(from string) bool { return o.stored[o.partFile(from)] != nil }

// read returns the stored rows of the range with a name, of which several may have one key. It reports whether they
// are exactly those of its part.
func (o *output) read(ctx context.Context, name string) (rows []*Row, isFinal bool, _ error) {
	part := name + "." + o.Format
	unfinished := path.Join(batch.UnfinishedDir, name+o.suffix)
	for _, file := range []string{part, unfinished} {
		b := o.stored[file]
		if b == nil {
			continue
		}
		var content bytes.Buffer
		err := b.retry(ctx, func(ctx context.Context) error {
			content.Reset()
			return b.Download(ctx, file, &content)
		})
		if errors.Is(err, blob.ErrNotFound) { // an earlier task that still runs has finished the part
			return rows, false, nil
		}
		if err != nil {
			return nil, false, err
		}
		more, err := o.decode(file, content.Bytes())
		if err != nil {
			return nil, false, fmt.Errorf("the output's file %s is damaged (%w): delete it to compute its rows again", file, err)
		}
		rows = append(rows, more...)
	}
	return rows, o.stored[part] != nil && o.stored[unfinished] == nil, nil
}

func (o *output) decode(file string, content []byte) ([]*Row, error) {
	content, err := unwrap(file, content)
	if err != nil {
		return nil, err
	}
	return decodeRows(o.formatOf(file), content)
}

// put writes a file of a range. It first stores the range's key.
func (o *output) put(ctx context.Context, from, file string, rows []*Row) error {
	content, err := encodeRows(o.formatOf(file), rows)
	if err != nil {
		return err
	}
	if _, isStored := slices.BinarySearch(o.ranges, from); !isStored {
		if err := o.store(ctx, path.Join(batch.RangesDir, o.name(from)+o.suffix), []byte(from)); err != nil {
			return err
		}
	}
	return o.store(ctx, file, content)
}

// store writes any file. It first stores the settings.
func (o *output) store(ctx context.Context, file string, content []byte) (err error) {
	if strings.HasSuffix(file, batch.StateSuffix) {
		if content, err = wrap(content); err != nil {
			return err
		}
	}
	if err := o.claim(ctx); err != nil {
		return err
	}
	return o.to.put(ctx, file, content)
}

func (o *output) writeUnfinished(ctx context.Context, from string, rows []*Row) error {
	return o.put(ctx, from, o.unfinishedFile(from), rows)
}

// writeGone keeps rows that are about to leave a part. The file's name depends on them, so it replaces no others.
func (o *output) writeGone(ctx context.Context, from string, rows []*Row) error {
	sum := sha256.New()
	for _, row := range rows {
		fmt.Fprintf(sum, "%q %q\n", row.Key, row.Fingerprint)
	}
	extension := cmp.Or(o.suffix, "."+o.Format)
	return o.put(ctx, from, fmt.Sprintf("%s/%.10x%s", batch.GoneDir, sum.Sum(nil), extension), rows)
}

func (o *output) write(ctx context.Context, from string, rows []*Row) error {
	if err := o.put(ctx, from, o.partFile(from), rows); err != nil {
		return err
	}
	err := o.to.retry(ctx, func(ctx context.Context) error { return o.to.Delete(ctx, o.unfinishedFile(from)) })
	if blob.CauseOf(err) == blob.CauseDenied {
		return nil // without the right to delete, the file only takes space
	}
	return err
}
