package batch

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
)

// otherFormats recognizes data sets by the path of a file. Evaluations have the same list in layouts.py.
var otherFormats = []struct {
	name   string
	path   *regexp.Regexp
	hasLog bool // which tells the current Parquet files from the others
}{
	{"Delta Lake", regexp.MustCompile(`/_delta_log/`), true},
	{"Apache Iceberg", regexp.MustCompile(`/metadata/[^/]+\.metadata\.json(\.gz)?$`), true},
	{"Apache Hudi", regexp.MustCompile(`/\.hoodie/|-\d+_\d+-\d+-\d+_\d{14,17}\.parquet$`), true},
	{"Apache Paimon", regexp.MustCompile(`/snapshot/snapshot-\d+$`), true},
	{"DuckLake", regexp.MustCompile(`/ducklake-[0-9a-f-]{36}(-delete)?\.parquet$`), true},
	{"Spark Structured Streaming", regexp.MustCompile(`/_spark_metadata/`), true},
	{"Lance", regexp.MustCompile(`\.lance$`), false},
	{"Arrow (save_to_disk)", regexp.MustCompile(`\.arrow$`), false},
	{"WebDataset", regexp.MustCompile(`\.tar$`), false},
}

// CheckFormat returns an error if a file's path shows that its data set has a format that no job reads. With hasLog,
// the Parquet files of that data set would give wrong rows.
func CheckFormat(name string) (hasLog bool, _ error) {
	for _, other := range otherFormats {
		if other.path.MatchString("/" + name) {
			return other.hasLog, fmt.Errorf(
				"the input has the format %s, as %q shows: export its rows to plain Parquet files", other.name, name)
		}
	}
	return false, nil
}

// IsPhoto reports whether a file has one of the ImageExtensions.
func IsPhoto(name string) bool {
	return slices.Contains(ImageExtensions, strings.ToLower(path.Ext(name)))
}
