// Package batch holds the settings of a task that runs a model over many inputs. They are the block "batch" in the
// config of the onnx driver. Package offline does the work.
package batch

import (
	"errors"
	"fmt"
	"maps"
	"net/url"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
)

// Formats of tables.
const (
	Parquet   = "parquet"
	JSONLines = "jsonl"
	CSV       = "csv" // only for inputs
)

// StateDir is the folder in an output that holds everything but its rows. pandas and Spark skip it because of its name.
const StateDir = "_rxvision"

// Paths in an output, apart from its parts.
const (
	SettingsFile  = StateDir + "/settings.json"
	DoneDir       = StateDir + "/done"       // an empty file for each task that no longer needs other divisions
	RangesDir     = StateDir + "/ranges"     // the first key of each range, under the name of its part
	UnfinishedDir = StateDir + "/unfinished" // rows for the next run; never written over a part, which has more
	GoneDir       = StateDir + "/gone"       // rows of inputs that no longer exist; never read
)

// StateSuffix ends the name of a file in StateDir that is a Parquet file without rows, with its content in the
// metadata.
// polars and DuckDB read all subfolders, and polars refuses any other file that is not empty.
const StateSuffix = ".state.parquet"

// PartDirs lists the folders with the files of a division, in an order in which it is safe to delete them.
var PartDirs = []string{DoneDir, "", UnfinishedDir, RangesDir}

var partName = regexp.MustCompile(`^part-\d{3}(of\d{3})?-`)

// Division returns the division of the keys to which a file in PartDirs belongs. It is "" for the number of tasks that
// began the output, and "of008" for 8 tasks otherwise.
func Division(name string) (division string, ok bool) {
	match := partName.FindStringSubmatch(name)
	if match == nil {
		return "", false
	}
	return match[1], true
}

// Exit codes of a task that has not finished its work.
const (
	// ExitFinal means that another attempt would fail too. The agent does not restart the task, whatever its policy.
	ExitFinal = 1
	// ExitInterrupted means that another attempt can continue. Shells use this code for SIGTERM.
	ExitInterrupted = 143
)

// MaxShards limits the tasks that share an input.
const MaxShards = 256

// DefaultMaxErrors is the default of Spec.MaxErrors.
const DefaultMaxErrors = 10

// A Spec describes the work of one task. A location is s3://BUCKET/PREFIX, s3::https://HOST/BUCKET/PREFIX, or a path in
// the task's working directory.
type Spec struct {
	Input    string // a folder of photos or of tables, or one table
	Source   string // where the user has the input, if Input is a copy; an output takes rows from only one
	Output   string
	Previous string // a copy of the output of an earlier run, if Output does not have it
	Format   string // of the output

	Task    string // for photos or texts; by default the model's own
	Options string // for photos, as a query string
	Columns string // of a table, separated by commas: the text, or the values of the model's only input
	ID      string // column of a table that is copied to the output

	Shard, Shards int // the task takes the inputs whose key hashes to Shard
	MaxErrors     int // percent of the inputs

	// Layout is 0 while workers or a CLI of 0.3.0 may take part. With 1, a new output uses StateSuffix, and Shards may
	// change between runs. Whoever merges Output into Previous must then delete the other divisions.
	Layout int
}

func (s *Spec) fields() map[string]any {
	return map[string]any{
		"input": &s.Input, "output": &s.Output, "previous": &s.Previous, "format": &s.Format, "task": &s.Task,
		"options": &s.Options, "columns": &s.Columns, "id": &s.ID, "shard": &s.Shard, "shards": &s.Shards,
		"max_errors": &s.MaxErrors, "source": &s.Source, "layout": &s.Layout,
	}
}

// Parse reads and checks the keys of a block.
func Parse(block map[string]string) (*Spec, error) {
	s := &Spec{Format: Parquet, Shards: 1, MaxErrors: DefaultMaxErrors}
	fields := s.fields()
	for _, name := range slices.Sorted(maps.Keys(block)) {
		switch to := fields[name].(type) {
		case *string:
			*to = block[name]
		case *int:
			n, err := strconv.Atoi(block[name])
			if err != nil {
				return nil, fmt.Errorf("%s: expected a whole number, got %q", name, errtext.Clip(block[name]))
			}
			*to = n
		default:
			return nil, fmt.Errorf("unknown key %q: use %s",
				errtext.Clip(name), strings.Join(slices.Sorted(maps.Keys(fields)), ", "))
		}
	}
	return s, s.Check()
}

// Block returns the keys that Parse reads.
func (s *Spec) Block() map[string]string {
	block := map[string]string{}
	for name, field := range s.fields() {
		switch v := field.(type) {
		case *int:
			block[name] = strconv.Itoa(*v)
		case *string:
			block[name] = *v
		}
	}
	maps.DeleteFunc(block, func(_, value string) bool { return value == "" })
	if s.Layout == 0 {
		delete(block, "layout") // which 0.3.0 refuses
	}
	return block
}

// Check returns an error for an invalid setting.
func (s *Spec) Check() error {
	_, queryErr := url.ParseQuery(s.Options)
	switch {
	case s.Format != Parquet && s.Format != JSONLines:
		return fmt.Errorf("format: expected %s or %s, got %q", Parquet, JSONLines, errtext.Clip(s.Format))
	case s.Shards < 1 || s.Shards > MaxShards || s.Shard < 0 || s.Shard >= s.Shards:
		return fmt.Errorf("shard %d of %d: expected 1 to %d shards, numbered from 0", s.Shard, s.Shards, MaxShards)
	case s.MaxErrors < 0 || s.MaxErrors > 100:
		return fmt.Errorf("max_errors: expected 0 to 100 percent, got %d", s.MaxErrors)
	case s.Layout != 0 && s.Layout != 1:
		return fmt.Errorf("layout: expected 0 or 1, got %d", s.Layout)
	case queryErr != nil:
		return errors.New("options: expected a query string, such as top_k=3&threshold=0.5")
	}
	for _, l := range [][2]string{{"input", s.Input}, {"output", s.Output}, {"previous", s.Previous}} {
		if _, err := Locate(l[1]); err != nil && (l[0] != "previous" || l[1] != "") {
			return fmt.Errorf("%s: %w", l[0], err)
		}
	}
	return nil
}

// NeedsWorkDir reports whether a location is a path.
func (s *Spec) NeedsWorkDir() bool { return !InBucket(s.Input) || !InBucket(s.Output) }

// InBucket reports whether a location is meant to be in a bucket.
func InBucket(location string) bool {
	return strings.Contains(location, "://") || strings.HasPrefix(location, "s3:")
}

// Locate parses a location of a Spec. Stored trees reach a task as folders, so "job/a" is a path here.
func Locate(text string) (cluster.Location, error) {
	if InBucket(text) {
		return cluster.ParseLocation(text)
	}
	if !filepath.IsLocal(text) {
		return cluster.Location{}, fmt.Errorf("expected s3://BUCKET/PREFIX or a path in the working directory, got %q",
			errtext.Clip(text))
	}
	return cluster.ParseLocation("./" + text)
}

// TableFormat returns the format that a file's extension stands for, or "" if it is no table.
func TableFormat(name string) string {
	formats := map[string]string{".parquet": Parquet, ".jsonl": JSONLines, ".ndjson": JSONLines, ".csv": CSV, ".tsv": CSV}
	return formats[strings.ToLower(path.Ext(name))]
}

// ImageExtensions lists the files of a folder that are taken for photos.
var ImageExtensions = strings.Fields(".jpg .jpeg .jfif .png .webp .tif .tiff .avif .heic .heif .gif .bmp")
