package checkpoint

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/git-pkgs/gitignore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// This file decides what a state leaves out.

const (
	// maxTopEntries limits the names at the top of the directory, including those that are left out.
	maxTopEntries = 10 * tree.MaxFiles
	// fewFiles is the most that a folder has beside an overfull subfolder, if the two count as separate things.
	fewFiles = 1000
	// recountAfter is the time until an overfull folder is counted again, as a multiple of Config.Settle.
	recountAfter = 60
)

var errTooManyFiles = cluster.Errorf(cluster.CodeInvalid,
	"it has more than %d files: delete old checkpoints, and put data sets in a scratch folder", tree.MaxFiles)

// An OverfullError names a folder that was not stored, although the user had not excluded it.
type OverfullError struct{ Path string }

func (e OverfullError) Error() string {
	return fmt.Sprintf("%.200q is not stored, because it takes the directory beyond %d files. If the script can do "+
		"without it, use --scratch or %s. Otherwise, pack it into archives", e.Path, tree.MaxFiles, cluster.MetaScratch)
}

// Unwrap marks the error as permanent.
func (OverfullError) Unwrap() error { return errTooManyFiles }

// A filter selects the files of a scan. It is never modified.
type filter struct {
	seed     seed
	scratch  []string // patterns
	overfull []string // see cluster.CheckpointTree
}

// unitOf returns the name under which a file or folder can be overfull.
func unitOf(name string, info fs.FileInfo) string {
	if info.IsDir() || strings.Contains(name, "/") {
		return name
	}
	return "*" + path.Ext(name)
}

func matches(pattern, name string) bool {
	ok, _ := path.Match(pattern, name) // validated at submission
	return ok
}

// omits reports whether a state leaves out a file, or a folder with all that it has.
func (f filter) omits(name string, info fs.FileInfo) bool {
	if version, given := f.seed[name]; given && version == tree.StatOf(info).Version() {
		return true
	}
	if !info.IsDir() && !info.Mode().IsRegular() && info.Mode()&fs.ModeSymlink == 0 {
		return true // sockets, pipes and devices hold no data
	}

	isScratch := slices.ContainsFunc(f.scratch, func(pattern string) bool { return matches(pattern, name) })
	return (isScratch && !tree.IsNote(name)) || slices.Contains(f.overfull, unitOf(name, info))
}

// list returns the entries that a state would have of the folder at prefix, sorted by name.
func (f filter) list(dir *taskfs.Dir, prefix string) ([]fs.FileInfo, error) {
	limit := 2*tree.MaxFiles + len(f.seed)
	if prefix == "" {
		limit = maxTopEntries
	}
	if names, err := dir.Names(limit); err != nil || len(names) == limit {
		return nil, cmp.Or(err, error(errTooManyFiles))
	}

	infos, err := dir.ReadDir(2 * limit) // it may have grown
	infos = slices.DeleteFunc(infos, func(info fs.FileInfo) bool { return f.omits(path.Join(prefix, info.Name()), info) })
	slices.SortFunc(infos, func(a, b fs.FileInfo) int { return strings.Compare(a.Name(), b.Name()) })
	return infos, err
}

// A census describes the size of a folder.
type census struct {
	files   int    // at any depth; the count stops soon after tree.MaxFiles
	largest string // the folder to leave out if this one is too large: itself, or one below it
}

// count takes the census of an entry of dir. A subfolder is left out alone if it has nearly all files, as the samples
// beside a model do. Otherwise the whole folder goes, because a data set must not come back with some of its classes.
func (f filter) count(dir *taskfs.Dir, name string, info fs.FileInfo) census {
	c := census{files: 1, largest: unitOf(name, info)}
	if !info.IsDir() || len(name) > cluster.MaxCheckpointPath {
		return c
	}
	sub, err := dir.Sub(info.Name())
	if err != nil {
		return c // the scan reports it
	}
	defer sub.Close()
	infos, err := f.list(sub, name)
	if errors.Is(err, errTooManyFiles) {
		c.files += tree.MaxFiles
	}

	var most census
	var mostName string
	for _, child := range infos {
		childName := path.Join(name, child.Name())
		n := f.count(sub, childName, child)
		c.files += n.files
		if n.files > most.files {
			most, mostName = n, childName
		}
		if c.files > tree.MaxFiles && c.files-most.files > fewFiles {
			break
		}
	}

	dominates := most.files > 10*fewFiles && c.files-most.files <= fewFiles
	keepsSomething := len(infos) > 1 || most.largest != mostName
	if dominates && keepsSomething && cluster.ValidCheckpointPath(most.largest) {
		c.largest = most.largest
	}
	return c
}

// fullest returns what to leave out next, or "" if nothing needs to go or can be named.
func (f filter) fullest(dir *taskfs.Dir) string {
	infos, _ := f.list(dir, "") // the scan has reported the error
	sizes := map[string]int{}
	for _, info := range infos {
		c := f.count(dir, info.Name(), info)
		if !cluster.ValidCheckpointPath(c.largest) {
			continue
		}
		sizes[c.largest] += c.files
		if sizes[c.largest] > tree.MaxFiles {
			break
		}
	}

	fullest := ""
	for _, name := range slices.Sorted(maps.Keys(sizes)) {
		if sizes[name] > max(sizes[fullest], fewFiles) {
			fullest = name
		}
	}
	return fullest
}

// scanWithinLimit scans the directory, and leaves out the fullest folders until the rest fits in a state.
func (w *Writer) scanWithinLimit() (*listing, error) {
	f := filter{seed: w.seed, scratch: w.Scratch, overfull: w.State.Lost}
	running := w.State.Exit.Outcome == ""
	if w.listing != nil && running && time.Since(w.counted) < recountAfter*w.Settle {
		f.overfull = w.listing.overfull
	} else { // the task may have cleaned up
		w.counted = time.Now()
	}

	for {
		t, err := scan(w.dir, w.listing, f)
		if err == nil {
			w.filter.Store(&f)
			w.warnOverfull(t)
		}
		if !errors.Is(err, errTooManyFiles) || len(f.overfull) >= cluster.MaxOverfull {
			return t, err
		}

		fullest := f.fullest(w.dir)
		if fullest == "" {
			return nil, err
		}
		f.overfull = append(slices.Clone(f.overfull), fullest)
	}
}

// warnOverfull names the folders that t leaves out for the first time.
func (w *Writer) warnOverfull(t *listing) {
	for _, name := range t.overfull {
		if w.listing != nil && slices.Contains(w.listing.overfull, name) {
			continue
		}
		if w.excused(name) {
			w.Warn(fmt.Sprintf("%.200q is not stored, because it has too many files, and is in %s", name, cluster.IgnoreFile))
		} else {
			w.Warn(OverfullError{name}.Error())
		}
	}
}

// excused reports whether the user has excluded an overfull folder. The ignore file alone makes no folder scratch,
// because it often names the results of local runs.
func (w *Writer) excused(name string) bool {
	const maxIgnoreFile = 64 << 10
	patterns, _ := w.dir.ReadFile(cluster.IgnoreFile, maxIgnoreFile) // most projects have none
	ignored := gitignore.New("")
	ignored.AddPatterns(patterns, "")

	for ; name != "."; name = path.Dir(name) {
		isScratch := slices.ContainsFunc(w.Scratch, func(pattern string) bool { return matches(pattern, name) })
		if isScratch || ignored.MatchPath(name, true) {
			return true
		}
	}
	return false
}

// checkOverfull returns an OverfullError if a listing lacks a folder that the user expects.
func (w *Writer) checkOverfull(t *listing) error {
	for _, name := range t.overfull {
		if !w.excused(name) {
			return OverfullError{name}
		}
	}
	return nil
}

// dropPartial removes the folders that were found overfull in the restored state c or later. An older state, or another
// rank, may have had a part of them. They stay out of all further states, which could only have another part.
func (w *Writer) dropPartial(c *cluster.StoredCheckpoint) error {
	var lost []string
	for _, later := range w.set.Stored[slices.Index(w.set.Stored, c):] {
		if later.Run == c.Run {
			lost = append(lost, later.Overfull()...)
		}
	}
	if lost == nil {
		return nil
	}
	slices.Sort(lost)
	lost = slices.Compact(lost)
	w.State.Lost = slices.Clone(lost[:min(len(lost), cluster.MaxOverfull)])

	top, err := w.dir.ReadDir(maxTopEntries)
	if err != nil {
		return err
	}
	for _, info := range top {
		if slices.Contains(w.State.Lost, unitOf(info.Name(), info)) {
			lost = append(lost, info.Name())
		}
	}
	for _, name := range lost {
		if err := w.dir.RemoveAll(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}
