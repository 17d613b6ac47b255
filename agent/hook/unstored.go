package hook

import (
	"context"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"time"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	// unstoredBytes is how much a run may write to ".." or "~" without a notice.
	unstoredBytes = 32 << 20
	// unstoredPoll is the least pause between two measurements, and the time limit of each.
	unstoredPoll = 2 * time.Second
)

// unstoredHook warns a run that has written much to ".." or "~" that those files will be lost.
type unstoredHook struct {
	base
	reported []string // places
}

func newUnstored(b base) Hook {
	h := &unstoredHook{base: b}
	h.load(&h.reported)
	return h
}

func (h *unstoredHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	if !runsProject(h.task.Spec()) {
		return
	}
	for pause := unstoredPoll; sleep.For(ctx, pause); {
		start := time.Now()
		h.check(ctx)
		pause = max(unstoredPoll, 10*disk.MeasureShare*time.Since(start))
	}
}

func (h *unstoredHook) SaveWork(ctx context.Context, _ driver.Exit, stopping func() bool) error {
	if runsProject(h.task.Spec()) && !stopping() {
		h.check(ctx)
	}
	return nil
}

func (h *unstoredHook) check(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, unstoredPoll)
	defer cancel()

	dir := h.task.Dir()
	sandbox := h.task.Spec().Sandbox()
	h.checkPlace(ctx, "..", dir.Parent(sandbox), cluster.WorkDirName, cluster.DataDirName)
	if !sandbox.OnHost && !sandbox.Image { // other tasks have the home of the host or of the image
		h.checkPlace(ctx, "~", dir.Root(), filepath.Base(dir.Local()), filepath.Base(dir.Secrets()), filepath.Base(dir.Tmp()))
	}
}

// checkPlace emits the notice for a directory at most once. It does not count the skipped entries.
func (h *unstoredHook) checkPlace(ctx context.Context, place, path string, skipped ...string) {
	if slices.Contains(h.reported, place) {
		return
	}
	total, largest := measureEntries(ctx, path, skipped)
	if total < unstoredBytes {
		return
	}

	name := fmt.Sprintf("%s/%.100s", place, largest.Name())
	advice := "To keep files, write them to the working directory"
	if largest.IsDir() && !notPlain.MatchString("_"+largest.Name()) {
		advice += fmt.Sprintf(`, or link their folder there: sh -c 'mkdir -p %s && ln -s "$PWD/%[1]s" %s && COMMAND'`,
			"kept/"+largest.Name(), place)
	}
	h.task.Emit(driver.MessageEvent(driver.EventCheckpoint, fmt.Sprintf(
		"%d MiB in %s are not stored, and will be lost; the largest part is %q. %s", total>>20, place, name, advice)))
	h.reported = append(h.reported, place)
	h.save(h.reported)
}

// measureEntries returns the bytes in a directory and its largest entry, as far as it can count them.
func measureEntries(ctx context.Context, path string, skipped []string) (total int64, largest fs.FileInfo) {
	dir, err := taskfs.Open(path)
	if err != nil {
		return 0, nil
	}
	defer dir.Close()

	var most int64
	entries, _ := dir.ReadDir(unstoredBytes/taskfs.InodeBytes + len(skipped)) // more would change nothing
	for _, e := range entries {
		if slices.Contains(skipped, e.Name()) {
			continue
		}
		bytes := max(min(e.Size(), 1<<40), taskfs.InodeBytes) // sparse files must not overflow the sum
		if sub, err := dir.Sub(e.Name()); err == nil {
			size, _ := sub.Measure(ctx)
			sub.Close()
			bytes = size.Bytes
		}
		total += bytes
		if bytes > most {
			most, largest = bytes, e
		}
	}
	return total, largest
}
