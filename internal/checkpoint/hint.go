package checkpoint

import (
	"cmp"
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/tree"
)

// Names decide only which path a task is pointed to, never what is stored.
var (
	temporaryName = regexp.MustCompile(`(?i)^\.|^tmp|(^|[-_.])(tmp|temp|partial|incomplete)($|[-_.0-9])|\.(part|new)$`)
	reportName    = regexp.MustCompile(`(?i)\.(log|out|err|txt|md|csv|tsv|jsonl|ya?ml|png|jpe?g|html)$|tfevents`)
	logName       = regexp.MustCompile(`(?i)(^|[-_./])logs?([-_./].*\.txt|\.txt|$)`)
	setupName     = regexp.MustCompile(`(?i)(config|args|params|opts?|settings)\.(json|txt|toml|ini|py)$|\.t(ar\.)?gz$`)
	modelName     = regexp.MustCompile(`(?i)model|weights|checkpoint|ckpt`)
	lastName      = regexp.MustCompile(`(?i)(^|[-_.])(last|latest)($|[-_.])`)
	stepName      = regexp.MustCompile(`(?i)(step|epoch|iter|checkpoint|ckpt)[-_=]?[0-9]`)
	bestName      = regexp.MustCompile(`(?i)(^|[-_.])best($|[-_.])`)
	rankInName    = regexp.MustCompile(`(?i)(rank[-_=.]?)[0-9]+`)
	lastNumber    = regexp.MustCompile(`([0-9]{1,18})[^0-9]*$`)
)

// stepOf returns the last number in the last element of a path, apart from a rank, or 0.
func stepOf(name string) (step int64) {
	if m := lastNumber.FindStringSubmatch(rankInName.ReplaceAllString(path.Base(name), "")); m != nil {
		step, _ = strconv.ParseInt(m[1], 10, 64) // has at most 18 digits
	}
	return step
}

// forRank replaces the rank in a name such as "step-5-rank0.pt" or "step-5-rank*.pt".
func forRank(name string, rank int) string {
	return rankInName.ReplaceAllString(strings.ReplaceAll(name, "*", "0"), "${1}"+strconv.Itoa(rank))
}

// hint returns the path for RX_CHECKPOINT_PATH, or "". The guide states the rule.
func (t *listing) hint() string {
	hasTensors := slices.ContainsFunc(t.files, func(f *file) bool { return f.format == formatTensors })
	var hint string
	var hintClass int
	var hintTime int64
	for _, f := range t.files {
		relevant := f.format == formatTensors || !hasTensors && !f.Log && !reportName.MatchString(f.Path)
		elements := strings.Split(f.Path, "/")
		if !f.Mode.IsRegular() || !relevant || slices.ContainsFunc(elements, temporaryName.MatchString) {
			continue
		}

		name, class := candidate(elements)
		order := cmp.Or(cmp.Compare(class, hintClass), cmp.Compare(f.Modified, hintTime),
			cmp.Compare(stepOf(name), stepOf(hint)))
		if order > 0 && cluster.ValidCheckpointPath(name) {
			hint, hintClass, hintTime = name, class, f.Modified
		}
	}
	return hint
}

// candidate returns the checkpoint that a file belongs to, and a class that is higher for a likelier one.
func candidate(elements []string) (name string, class int) {
	const best, plain, periodic = 1, 2, 3
	if slices.ContainsFunc(elements, bestName.MatchString) {
		return elements[0], best
	}

	// A file that is a checkpoint by itself wins over its directories, of which the innermost wins.
	name = elements[len(elements)-1]
	stem := strings.TrimSuffix(name, path.Ext(name))
	numberedAtTop := len(elements) == 1 && lastNumber.MatchString(stem)
	if numberedAtTop || stepName.MatchString(stem) || lastName.MatchString(stem) {
		return path.Join(elements...), periodic
	}
	for i, element := range slices.Backward(elements[:len(elements)-1]) {
		if lastName.MatchString(element) || lastNumber.MatchString(element) {
			return path.Join(elements[:i+1]...), periodic
		}
	}
	return elements[0], plain
}

// entries returns the newest names at the top of the tree, and the number of the others.
func (t *listing) entries(skip func(*file) bool) (names []string, omitted int) {
	newest := map[string]int64{}
	for _, f := range t.files {
		if top, _, _ := strings.Cut(f.Path, "/"); !skip(f) {
			newest[top] = max(newest[top], f.Modified)
		}
	}
	names = slices.SortedFunc(maps.Keys(newest), func(a, b string) int {
		return cmp.Or(cmp.Compare(newest[b], newest[a]), cmp.Compare(a, b))
	})
	names = slices.DeleteFunc(names, func(name string) bool { return !cluster.ValidCheckpointName(name) })
	names = names[:min(len(names), cluster.MaxCheckpointEntries)]
	return names, len(newest) - len(names)
}

// ResumePath returns the restored path that a script could load, or "". Call it right after Start. With a pattern, it
// is the newest match. Otherwise it is the hint, or else the newest file that may be a checkpoint.
func (w *Writer) ResumePath(hint, pattern string) string {
	if pattern == "" && w.State.Announced.Path != "" {
		return hint
	}

	wanted := mayBeCheckpoint
	if pattern != "" {
		wanted = func(f *file) bool { return matches(pattern, f.Path) }
	}
	found := slices.DeleteFunc(slices.Clone(w.listing.files), func(f *file) bool {
		return !wanted(f) || tree.IsNote(f.Path) || !cluster.ValidCheckpointPath(f.Path)
	})
	if len(found) == 0 {
		return ""
	}
	if pattern == "" && slices.ContainsFunc(found, func(f *file) bool { return within(hint, f.Path) }) {
		return hint
	}
	return slices.MaxFunc(found, func(a, b *file) int {
		return cmp.Or(cmp.Compare(a.Modified, b.Modified), cmp.Compare(stepOf(a.Path), stepOf(b.Path)))
	}).Path
}

// mayBeCheckpoint reports whether a file is more than what a script writes or downloads before it starts to train.
func mayBeCheckpoint(f *file) bool {
	if !f.Mode.IsRegular() || slices.ContainsFunc(strings.Split(f.Path, "/"), temporaryName.MatchString) {
		return false
	}
	isReport := reportName.MatchString(f.Path) && path.Ext(f.Path) != ".txt"
	isSetup := logName.MatchString(f.Path) || setupName.MatchString(f.Path)
	return f.format.holdsTensors() || (!isReport && !isSetup)
}
