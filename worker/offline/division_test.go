package offline

import (
	"errors"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/parquet-go/parquet-go"

	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestAnotherNumberOfWorkers(t *testing.T) {
	for name, tc := range map[string]struct {
		output string
		layout int
	}{
		"folder":          {"out", 1},
		"bucket of 0.3.0": {"s3://bkt/out", 0},
	} {
		t.Run(name, func(t *testing.T) {
			j := newJob(t)
			startBucket(t)
			j.Output = tc.output
			j.Layout = tc.layout
			j.Shards = 2
			want := j.writeTable("b.jsonl", 14, 0)
			j.writeTable("a.jsonl", 1, 0)
			j.writeTable("c.jsonl", 1, 0)
			j.expect("0 failed")
			rxtest.Must(t, errors.Join(os.Remove("in/a.jsonl"), os.Remove("in/c.jsonl")))

			j.Layout = 1
			partial := j.Config // only one of five tasks runs
			partial.Shards = 5
			partial.Progress = io.Discard
			rxtest.Must(t, RunWithWorker(t.Context(), partial, j.worker, slog.New(slog.DiscardHandler)))

			for _, j.Shards = range []int{3, 2, 3, 1} {
				text, err := j.run(t.Context())
				rxtest.Must(t, err)
				if strings.Count(text, " 0 computed") != j.Shards {
					t.Errorf("with %d workers: got %s, want nothing to be computed", j.Shards, text)
				}
				j.expectRows(want...)
				j.expectGone("a.jsonl#0000000000", "c.jsonl#0000000000")
			}

			j.Layout = 0
			j.Shards = 2
			j.expect("error: the output's number of workers has changed")
		})
	}
}

func TestStateHasNoRows(t *testing.T) {
	j := newJob(t)
	j.writeTable("a.jsonl", 6, 0)
	j.expect("6 computed")
	j.writeTable("a.jsonl", 5, 0)
	j.expect("moved 1 row")

	rxtest.Must(t, filepath.WalkDir("out/"+batch.StateDir, func(name string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		rows, err := parquet.ReadFile[Row](name)
		if len(rows) > 0 || filepath.Ext(name) != ".parquet" {
			t.Errorf("got %s with %d rows, want a .parquet file with none", name, len(rows))
		}
		return err
	}))
}
