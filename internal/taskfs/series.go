//go:build !laptop

package taskfs

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
)

// ErrForeign reports a file that a task has created where the caller expects one of its own.
var ErrForeign = errors.New("belongs to another user")

// maxSeriesEntries limits the entries of a directory that Series reads.
const maxSeriesEntries = 100_000

// A Part is one file of a series.
type Part struct {
	Index int
	Size  int64 // bytes
}

// Series lists the regular files NAME.0, NAME.1, … by index. It omits Foreign files. If the directory has too many
// entries, it returns an error together with the files that it has found.
func (d *Dir) Series(name string) (parts []Part, err error) {
	names, err := d.Names(maxSeriesEntries + 1)
	if len(names) > maxSeriesEntries {
		err = fmt.Errorf("the directory of %s has more than %d entries: remove some", name, maxSeriesEntries)
	}
	for _, n := range names {
		rest, ok := strings.CutPrefix(n, name+".")
		i, invalid := strconv.Atoi(rest)
		if !ok || invalid != nil || i < 0 {
			continue
		}
		if info, err := d.Lstat(n); err == nil && info.Mode().IsRegular() && !d.Foreign(info) {
			parts = append(parts, Part{i, info.Size()})
		}
	}
	slices.SortFunc(parts, func(a, b Part) int { return a.Index - b.Index })
	return parts, err
}

// Foreign reports whether a file belongs to neither the caller nor the directory's owner. In a directory with the
// sticky bit, other users can create only such files, and cannot remove the rest.
func (d *Dir) Foreign(info fs.FileInfo) bool {
	uid, _ := owner(info)
	if uid == os.Geteuid() {
		return false
	}
	dirUID, _, err := d.Owner()
	return err != nil || uid != dirUID
}
