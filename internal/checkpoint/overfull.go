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
	// smallFolder is the most that a subfolder of an overfull one may have and still be stored.
	smallFolder = 20
	// recountAfter is the time until an overfull folder is counted again, as a multiple of Config.Settle.
	recountAfter = 60
)

// allFolders stands for the folders at the top that are not small. They are left out if no few of them are to blame.
const allFolders = "*/*"

var errTooManyFiles = cluster.Errorf(cluster.CodeInvalid,
	"it has more than %d files: delete old checkpoints, and put data sets in a scratch folder", tree.MaxFiles)

// An OverfullError names a folder that was not stored, although the user had not excluded it.
type OverfullError struct{ Path string }

func (e OverfullError) Error() string {
	what := fmt.Sprintf("%.200q", e.Path)
	if e.Path == allFolders {
		what = fmt.Sprintf("each folder with more than %d files", smallFolder)
	}
	return fmt.Sprintf("%s is not stored, because it took the directory beyond %d files. If the script can do "+
		"without it, use --scratch or %s. Otherwise, pack it into archives", what, tree.MaxFiles, cluster.MetaScratch)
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
	return (isScratch && !tree.IsNote(name)) || (!info.IsDir() && slices.Contains(f.overfull, unitOf(name, info)))
}

// list returns the entries that a state would have of the folder at prefix, sorted by name.
func (f filter) list(dir *taskfs.Dir, prefix string) ([]fs.FileInfo, error) {
	if slices.Contains(f.overfull, prefix) {
		return f.besideBulk(dir, prefix), nil
	}
	if prefix != "" {
		return f.read(dir, prefix, 2*tree.MaxFiles+len(f.seed))
	}

	infos, err := f.read(dir, "", maxTopEntries)
	if slices.Contains(f.overfull, allFolders) {
		infos = slices.DeleteFunc(infos, func(info fs.FileInfo) bool { return isBulky(dir, info) })
	}
	return infos, err
}

// read returns the entries of a folder that f does not omit, sorted by name. It fails if there are limit names or more.
func (f filter) read(dir *taskfs.Dir, prefix string, limit int) ([]fs.FileInfo, error) {
	if names, err := dir.Names(limit); err != nil || len(names) == limit {
		return nil, cmp.Or(err, error(errTooManyFiles))
	}

	infos, err := dir.ReadDir(2 * limit) // it may have grown
	infos = slices.DeleteFunc(infos, func(info fs.FileInfo) bool { return f.omits(path.Join(prefix, info.Name()), info) })
	slices.SortFunc(infos, func(a, b fs.FileInfo) int { return strings.Compare(a.Name(), b.Name()) })
	return infos, err
}

// besideBulk returns the files and small subfolders of an overfull folder, if they are few. A model may be among them.
func (f filter) besideBulk(dir *taskfs.Dir, prefix string) []fs.FileInfo {
	infos, _ := f.read(dir, prefix, fewFiles) // otherwise it has none
	infos = slices.DeleteFunc(infos, func(info fs.FileInfo) bool { return isBulky(dir, info) })
	if len(infos) > fewFiles/smallFolder {
		infos = slices.DeleteFunc(infos, fs.FileInfo.IsDir)
	}
	return infos
}

// isBulky reports whether an entry of dir is a folder with more than smallFolder files, at any depth.
func isBulky(dir *taskfs.Dir, info fs.FileInfo) bool {
	return !tree.IsNote(info.Name()) && spend(dir, info, smallFolder) < 0
}

// spend subtracts the files below an entry of dir from a budget, until that is negative.
func spend(dir *taskfs.Dir, info fs.FileInfo, budget int) int {
	if !info.IsDir() || budget < 0 {
		return budget
	}
	sub, err := dir.Sub(info.Name())
	if err != nil {
		return budget // the scan reports it
	}
	defer sub.Close()

	infos, _ := sub.ReadDir(budget + 1) // likewise
	budget -= len(infos)
	for _, child := range infos {
		budget = spend(sub, child, budget)
	}
	return budget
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

// fullest returns what to leave out next.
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

	fullest := allFolders
	for _, name := range slices.Sorted(maps.Keys(sizes)) {
		if sizes[name] > max(sizes[fullest], 2*fewFiles) {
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
		if len(f.overfull) == cluster.MaxOverfull-1 {
			fullest = allFolders
		}
		if slices.Contains(f.overfull, fullest) {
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
		if isScratch || ignored.MatchPath(name, true) || ignored.MatchPath(name+"/*", false) {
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
// rank, may have had a part of them. They stay overfull for this run, whose states could only have another part.
func (w *Writer) dropPartial(c *cluster.StoredCheckpoint) error {
	if c == nil {
		return nil
	}
	lost := c.Overfull()
	if i := slices.Index(w.set.Stored, c); i >= 0 { // otherwise it is from another job
		for _, later := range w.set.Stored[i+1:] {
			if later.Run == c.Run {
				lost = append(lost, later.Overfull()...)
			}
		}
		lost = slices.Compact(slices.Sorted(slices.Values(lost)))
		w.State.Lost = slices.Clone(lost[:min(len(lost), cluster.MaxOverfull)])
	}
	if len(lost) == 0 {
		return nil
	}

	doomed := slices.DeleteFunc(slices.Clone(lost), func(name string) bool {
		return slices.Contains(c.Overfull(), name) && w.holdsCheckpoint(c, name)
	})
	top, err := w.dir.ReadDir(maxTopEntries)
	if err != nil {
		return err
	}
	for _, info := range top {
		looseFile := !info.IsDir() && slices.Contains(lost, unitOf(info.Name(), info))
		if looseFile || (slices.Contains(lost, allFolders) && isBulky(w.dir, info)) {
			doomed = append(doomed, info.Name())
		}
	}
	for _, name := range doomed {
		if err := w.dir.RemoveAll(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// within reports whether name is a folder, or lies in it.
func within(folder, name string) bool { return strings.HasPrefix(name+"/", folder+"/") }

// holdsCheckpoint reports whether the path that c would be resumed from may be in a folder.
func (w *Writer) holdsCheckpoint(c *cluster.StoredCheckpoint, folder string) bool {
	if !within(folder, c.Name) && !within(c.Name, folder) {
		return false
	}
	if hasTensors := len(c.Savers) > 0; hasTensors {
		return true
	}

	sub, err := w.dir.Sub(folder)
	if err != nil {
		return false
	}
	defer sub.Close()
	names, _ := sub.Names(fewFiles) // it has just been restored
	return slices.ContainsFunc(append(names, path.Base(c.Name)), func(name string) bool {
		return lastName.MatchString(name) || stepName.MatchString(name) || modelName.MatchString(name)
	})
}

// dropExcused removes the excluded folders around the overfull ones, unless they have the checkpoint or code. A marker
// in them would make the script skip its download. It needs the ignore file, which comes with the code.
func (w *Writer) dropExcused(c *cluster.StoredCheckpoint) error {
	if c == nil {
		return nil
	}
	for _, name := range slices.Concat(w.State.Lost, c.Overfull()) {
		for name = path.Dir(name); name != "." && w.excused(name); name = path.Dir(name) {
			_, hasCode := w.seed[name]
			if hasCode || within(name, c.Name) || within(c.Name, name) {
				break
			}
			if err := w.dir.RemoveAll(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return err
			}
		}
	}
	return nil
}
