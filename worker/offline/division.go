package offline

import (
	"context"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// Each number of tasks divides the keys in another way, and has its own files. A task copies its rows out of the files
// of other divisions, which are foreign to it. The last task to finish deletes those files.

// division returns the batch.Division of this run.
func (o *output) division() string {
	if o.settings["workers"] == strconv.Itoa(o.Shards) {
		return ""
	}
	return fmt.Sprintf("of%03d", o.Shards)
}

func (o *output) isForeign(file string) bool {
	division, ok := batch.Division(path.Base(file))
	return ok && division != o.division()
}

// afterAllKeys sorts after any text in UTF-8.
const afterAllKeys = "\xff"

// foreignRows reads the shard's rows from other divisions. It holds about one part for each of their tasks.
type foreignRows struct {
	*runner
	unread []keyRange
	rows   []*Row // by key
	passed []*Row // without an input, and not yet stored in batch.GoneDir
}

// take returns the rows with a key. The keys must ascend, and end with afterAllKeys.
func (f *foreignRows) take(ctx context.Context, key string) ([]*Row, error) {
	for {
		if err := f.pass(ctx, key); err != nil {
			return nil, err
		}
		if len(f.unread) == 0 || f.unread[0].from > key {
			return takeRows(&f.rows, key), nil
		}

		rows, _, err := f.output.read(ctx, f.unread[0].name)
		if err != nil {
			return nil, err
		}
		f.unread = f.unread[1:]
		for _, row := range rows {
			if f.owns(row.Key) {
				f.rows = append(f.rows, new(*row)) // a copy, so that the rest of the part can be freed
			}
		}
		slices.SortStableFunc(f.rows, func(a, b *Row) int { return strings.Compare(a.Key, b.Key) })
	}
}

// pass moves the rows before a key to batch.GoneDir.
func (f *foreignRows) pass(ctx context.Context, key string) error {
	for len(f.rows) > 0 && f.rows[0].Key < key {
		f.passed = append(f.passed, takeRows(&f.rows, f.rows[0].Key)[0])
		f.gone.Add(1)
	}
	isDue := len(f.passed) >= f.partRows || key == afterAllKeys
	if !isDue || len(f.passed) == 0 {
		return nil
	}

	rows := f.passed
	f.passed = nil
	return f.output.writeGone(ctx, "", rows)
}

// release records that the shard has all its rows. If all shards have, it deletes the foreign files.
func (o *output) release(ctx context.Context) error {
	if len(o.foreign) == 0 {
		return nil
	}
	if err := o.store(ctx, path.Join(batch.DoneDir, o.prefix()+strconv.Itoa(o.Shards)), nil); err != nil {
		return err
	}
	marks, err := o.to.list(ctx, batch.DoneDir)
	marks = slices.DeleteFunc(marks, func(mark blob.Object) bool { return o.isForeign(mark.Name) })
	if err != nil || len(marks) < o.Shards {
		return err
	}

	for _, dir := range batch.PartDirs {
		for file := range o.stored {
			if path.Dir(file) != path.Clean(dir) || !o.isForeign(file) {
				continue
			}
			if err := o.to.retry(ctx, func(ctx context.Context) error { return o.to.Delete(ctx, file) }); err != nil {
				return fmt.Errorf("delete the files of a run with another number of workers: %w", err)
			}
		}
	}
	return nil
}
