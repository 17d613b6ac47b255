package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"path"
	"regexp"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/batch"
)

// auxiliary matches what Spark and pandas skip in a folder of tables, such as _temporary.
var auxiliary = regexp.MustCompile(`/_[^/=]*(/|$)`)

// leavesOut reports whether a file is no input, whatever its extension.
func (s *source) leavesOut(name string, isTable bool) bool {
	name = "/" + name
	if strings.Contains(name, "/.") || strings.Contains(name, "/"+batch.StateDir+"/") {
		return true
	}
	return isTable && s.only == "" && auxiliary.MatchString(name)
}

// firstTables returns the first table of each format, or nothing if it should look for photos and finds one. It
// refuses a data set that is not the sum of its tables.
func (s *source) firstTables(ctx context.Context, preferPhotos bool) (map[string]string, error) {
	first := map[string]string{}
	var refusal error
	hasLog := false
	err := s.files(ctx, func(f file) error {
		if preferPhotos && batch.IsPhoto(f.name) && !s.leavesOut(f.name, false) {
			return fs.SkipAll
		}
		if format := batch.TableFormat(f.name); format != "" && !s.leavesOut(f.name, true) {
			first[format] = cmp.Or(first[format], f.name)
		}
		if isLogged, err := batch.CheckFormat(f.name); err != nil && !hasLog {
			hasLog, refusal = isLogged, err
		}
		return context.Cause(ctx)
	})

	switch {
	case errors.Is(err, fs.SkipAll):
		return map[string]string{}, nil
	case err == nil && (hasLog || len(first) == 0):
		return first, refusal
	}
	return first, err
}

// inspect decides which tables of a source are read, and whether they hold photos.
func (m *model) inspect(ctx context.Context, s *source, takesPhotos bool) error {
	first, err := s.firstTables(ctx, takesPhotos && m.columns == nil)
	if err != nil {
		return err
	}
	if first[batch.Parquet] == "" && first[batch.JSONLines] == "" { // beside those, a CSV file is a note or a copy
		m.extensions = append(m.extensions, ".csv", ".tsv")
	}
	if !takesPhotos || first[batch.Parquet] == "" {
		return nil
	}

	f, err := s.open(ctx, first[batch.Parquet])
	if err != nil {
		return err
	}
	defer f.Close()
	table, err := openParquet(f)
	if err != nil {
		return fmt.Errorf("%s: %w", first[batch.Parquet], err)
	}

	column := cmp.Or(m.Columns, "image")
	_, err = findPhotos(table.Schema(), column)
	if err == nil {
		m.embedded = true
		m.columns = []string{column}
	} else if m.columns == nil && s.only == "" { // otherwise, the columns may hold tensors
		return fmt.Errorf("the input has no photos, and %s: %w", first[batch.Parquet], err)
	}
	return nil
}

// A partition holds the columns that a table has from folders such as year=2026, as in Hive. Null is nil.
type partition map[string]*string

func partitionOf(file string) partition {
	unescape := func(text string) string {
		plain, _ := url.PathUnescape(text) // a stray % stands for itself
		return cmp.Or(plain, text)
	}

	columns := partition{}
	for folder := range strings.SplitSeq(path.Dir(file), "/") {
		if name, value, ok := strings.Cut(folder, "="); value == "__HIVE_DEFAULT_PARTITION__" {
			columns[unescape(name)] = nil
		} else if ok {
			columns[unescape(name)] = new(unescape(value))
		}
	}
	return columns
}
