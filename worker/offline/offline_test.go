package offline

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"

	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// A job runs a real worker in a temporary working directory. Its model returns the column x, which has two numbers.
type job struct {
	Config
	t      *testing.T
	worker worker.Config
}

func newJob(t *testing.T) *job {
	path := onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t)
	j := &job{t: t, worker: worker.Config{
		Library: onnxtest.Library(t), Models: []worker.Model{{Name: "m", Version: "3", Path: path}},
	}}
	j.Spec = batch.Spec{Input: "in", Output: "out", Format: batch.Parquet, Shards: 1, MaxErrors: batch.DefaultMaxErrors}
	j.Layout = 1
	j.partRows = 4
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.Mkdir("in", 0o755))
	return j
}

func (j *job) write(name, content string) {
	rxtest.Must(j.t, os.MkdirAll(filepath.Dir("in/"+name), 0o755))
	rxtest.Must(j.t, os.WriteFile("in/"+name, []byte(content), 0o644))
}

// writeTable writes n rows, and returns the results that they should have.
func (j *job) writeTable(name string, n, value int) (want []string) {
	var lines strings.Builder
	for i := range n {
		fmt.Fprintf(&lines, "{\"x\": [%d, %d]}\n", i, value)
		want = append(want, fmt.Sprintf("%s#%010d [%d,%d]", name, i, i, value))
	}
	j.write(name, lines.String())
	return want
}

// run runs every shard, and returns what they print.
func (j *job) run(ctx context.Context) (string, error) {
	var text strings.Builder
	c := j.Config
	c.Progress = &text
	for c.Shard = range j.Shards {
		if err := RunWithWorker(ctx, c, j.worker, slog.New(slog.DiscardHandler)); err != nil {
			return text.String(), err
		}
	}
	return text.String(), nil
}

// expect runs the job. Its error, or else what it prints, must contain a text.
func (j *job) expect(want string) {
	j.t.Helper()
	got, err := j.run(j.t.Context())
	if err != nil {
		got = "error: " + err.Error()
	}
	if !strings.Contains(got, want) {
		j.t.Fatalf("got %s, want %s", got, want)
	}
}

// rows returns the rows of all parts, as a reader of the output sees them, sorted by key.
func (j *job) rows() []*Row { return j.rowsIn("") }

func (j *job) rowsIn(dir string) (rows []*Row) {
	l, _ := batch.Locate(j.Output)
	b, err := openBucket(j.t.Context(), l, nil)
	rxtest.Must(j.t, err)
	defer b.Close()
	files, err := b.list(j.t.Context(), dir)
	rxtest.Must(j.t, err)
	for _, f := range files {
		if strings.HasSuffix(f.Name, "."+j.Format) {
			content, err := b.get(j.t.Context(), path.Join(dir, f.Name))
			rxtest.Must(j.t, err)
			more, err := (&output{Config: &j.Config}).decode(f.Name, content)
			rxtest.Must(j.t, err)
			rows = append(rows, more...)
		}
	}
	slices.SortFunc(rows, func(a, b *Row) int { return strings.Compare(a.Key, b.Key) })
	return rows
}

func (j *job) expectRows(want ...string) {
	j.t.Helper()
	var got []string
	for _, row := range j.rows() {
		switch {
		case row.Model != "m" || row.Version != 3:
			j.t.Errorf("%s is from %s:%d", row.Key, row.Model, row.Version)
		case row.Error != nil:
			got = append(got, row.Key+" "+*row.Error)
		default:
			got = append(got, row.Key+" "+strings.ReplaceAll(string(*row.Prediction), ".0", ""))
		}
	}
	if !slices.Equal(got, want) {
		j.t.Fatalf("got rows\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// expectGone checks the keys of the rows that were moved out of the parts.
func (j *job) expectGone(want ...string) {
	j.t.Helper()
	var got []string
	for _, row := range j.rowsIn(batch.GoneDir) {
		got = append(got, row.Key)
	}
	if got = slices.Compact(got); !slices.Equal(got, want) {
		j.t.Fatalf("got the rows %q in %s, want %q", got, batch.GoneDir, want)
	}
}

func TestRowsOfInputsThatAreGoneLeaveTheOutput(t *testing.T) {
	j := newJob(t)
	j.partRows = 1
	j.writeTable("a.jsonl", 2, 0)
	j.writeTable("b.jsonl", 2, 0)
	j.expect("4 computed")

	rxtest.Must(t, os.Remove("in/a.jsonl"))
	want := slices.Concat(j.writeTable("b.jsonl", 1, 0), j.writeTable("renamed.jsonl", 2, 0))
	j.expect("moved 3 rows")
	j.expectRows(want...)
	j.expectGone("a.jsonl#0000000000", "a.jsonl#0000000001", "b.jsonl#0000000001")

	rxtest.Must(t, errors.Join(os.RemoveAll("in"), os.Mkdir("in", 0o755)))
	j.expect("error: the input has no rows")
	j.expectRows(want...)
}

func TestRunWithoutResultsLeavesTheOutputFree(t *testing.T) {
	for name, rows := range map[string]int{"every input fails": 10, "too many fail": 1000} {
		t.Run(name, func(t *testing.T) {
			j := newJob(t)
			want := j.writeTable("a.jsonl", rows, 0)
			j.Columns = "wrong"
			j.expect("error: ")
			j.Columns = ""
			j.expect("0 failed")
			j.expectRows(want...)
		})
	}
}

// TestFirstWriterClaimsTheOutput opens one output for two versions before either has written.
func TestFirstWriterClaimsTheOutput(t *testing.T) {
	j := newJob(t)
	open := func(version string) *output {
		c := j.Config
		c.Version = version
		o, err := openOutput(t.Context(), &c, "predict", nil)
		rxtest.Must(t, err)
		t.Cleanup(o.close)
		return o
	}
	first, sibling, other := open("1"), open("1"), open("2")
	rxtest.Must(t, errors.Join(first.write(t.Context(), "", nil), sibling.write(t.Context(), "a", nil)))
	if err := other.write(t.Context(), "b", nil); err == nil || !strings.Contains(err.Error(), `with version "1"`) {
		t.Errorf("got %v, want a refusal", err)
	}
}

func TestSecondRunComputesOnlyWhatHasChanged(t *testing.T) {
	for _, format := range []string{batch.Parquet, batch.JSONLines} {
		t.Run(format, func(t *testing.T) {
			j := newJob(t)
			j.Format = format
			kept := j.writeTable("b.jsonl", 10, 0)
			j.writeTable("c.jsonl", 3, 0)
			j.write("d.jsonl", "{}\n")
			j.expect("13 computed, 0 kept from an earlier run, 1 failed")
			j.expect("0 computed, 13 kept from an earlier run, 1 failed")

			added, changed, fixed := j.writeTable("a.jsonl", 9, 0), j.writeTable("c.jsonl", 3, 1), j.writeTable("d.jsonl", 1, 0)
			want := slices.Concat(added, kept, changed, fixed)
			j.expect("13 computed, 10 kept from an earlier run, 0 failed")
			j.expectRows(want...)
		})
	}
}

func TestShardsShareTheInputs(t *testing.T) {
	j := newJob(t)
	j.Shards = 3
	want := j.writeTable("a.jsonl", 30, 0)
	j.expect("0 failed")
	j.expectRows(want...)
}

// TestEveryInputHasOneRowAfterACrash cuts a run off from its bucket after each possible number of calls. That run adds
// inputs between the rows of an earlier one, so it splits parts. One input is gone by then.
func TestEveryInputHasOneRowAfterACrash(t *testing.T) {
	var left atomic.Int64
	url := s3test.StartWith(t, "bucket", func(_, _ string) bool { return left.Add(-1) >= 0 })
	_, endpoint, _ := strings.Cut(url, "endpoint=")
	t.Setenv("AWS_ACCESS_KEY_ID", "job")
	t.Setenv("AWS_SECRET_ACCESS_KEY", s3test.Secret)
	t.Setenv("AWS_ENDPOINT_URL", endpoint)
	j := newJob(t)
	j.partRows = 2

	for calls, crashed := int64(1), true; crashed; calls++ {
		j.Output = fmt.Sprint("s3://bucket/out-", calls)
		rxtest.Must(t, os.RemoveAll("in"))
		first, last := j.writeTable("a.jsonl", 1, 0), j.writeTable("c.jsonl", 4, 0)
		j.writeTable("bb.jsonl", 1, 0)
		left.Store(math.MaxInt64)
		j.expect("6 computed")
		rxtest.Must(t, os.Remove("in/bb.jsonl"))

		want := slices.Concat(first, j.writeTable("b.jsonl", 6, 0), last)
		left.Store(calls)
		_, err := j.run(t.Context())
		crashed = err != nil
		if !crashed && calls < 10 {
			t.Fatalf("the run has succeeded with %d calls", calls)
		}
		left.Store(math.MaxInt64)
		j.expect("finished 11 inputs")
		j.expectRows(want...)
		j.expectGone("bb.jsonl#0000000000")
	}
}

func TestInterruptedRunKeepsItsRows(t *testing.T) {
	j := newJob(t)
	j.partRows = 100
	want := j.writeTable("a.jsonl", 2000, 0)
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		defer cancel()
		for parts := []string(nil); len(parts) == 0 && ctx.Err() == nil; time.Sleep(time.Millisecond) {
			parts, _ = filepath.Glob("out/*.parquet")
		}
	}()
	if _, err := j.run(ctx); err != nil && !errors.Is(err, ErrInterrupted) {
		t.Fatal(err)
	}
	text, err := j.run(t.Context())
	if err != nil || strings.Contains(text, " 0 kept") {
		t.Errorf("got %s, %v; want some rows to be kept", text, err)
	}
	j.expectRows(want...)
}

func TestOutputsAreNotMixed(t *testing.T) {
	j := newJob(t)
	want := j.writeTable("a.jsonl", 1, 0)
	j.expect("1 computed")
	j.writeTable("b.jsonl", 1, 0)

	j.worker.Models[0].Version = "4"
	j.expect(`error: the output was written with version "3", and this run has "4"`)
	j.worker.Models[0].Version, j.Digest = "3", "other"
	j.expect(`error: the output was written with digest ""`)
	j.Digest, j.Source = "", "../other"
	j.expect(`error: the output was written with input "in", and this run has "../other"`)
	j.expectRows(want...)

	rxtest.Must(t, os.RemoveAll("out/"+batch.StateDir))
	j.expect("error: the output has other files")
	j.Output = "in/out"
	j.expect("error: the output is inside the input")
}

func TestTooManyErrorsEndTheRun(t *testing.T) {
	j := newJob(t)
	j.expect("error: the input has no rows")
	j.write("a.jsonl", "[]\n")
	j.expect("error: every input has failed")
	j.write("a.jsonl", strings.Repeat("[]\n", 1000))
	j.expect("have failed, which is more than 10 %")
	if n := len(j.rows()); n > 100 {
		t.Errorf("got %d rows, want an early end", n)
	}
	j.MaxErrors = 100
	j.expect("1000 failed")
}

func TestFailuresOfTheWorker(t *testing.T) {
	answers := make(chan int, 2)
	answer := func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(<-answers) }
	server := httptest.NewServer(http.HandlerFunc(answer))
	defer server.Close()
	m := &model{
		Config: &Config{Worker: &oip.Client{BaseURL: server.URL, HTTP: server.Client()}},
		body:   func([][]byte) []byte { return nil },
		rows:   func([]byte) ([]*Row, error) { return []*Row{{}}, nil },
	}
	inputs := []*input{{load: func(context.Context) ([]byte, error) { return nil, nil }}}

	t.Run("a killed decoder gets the photo again", func(t *testing.T) {
		answers <- http.StatusUnprocessableEntity
		answers <- http.StatusOK
		rows, err := m.predict(t.Context(), inputs)
		rxtest.Must(t, err)
		if rows[0].Error != nil {
			t.Errorf("got the error %q, want a result", *rows[0].Error)
		}
	})
	t.Run("an unavailable worker is restarted", func(t *testing.T) {
		answers <- http.StatusServiceUnavailable
		if _, err := m.predict(t.Context(), inputs); !errors.Is(err, ErrInterrupted) {
			t.Errorf("got %v, want ErrInterrupted", err)
		}
	})
}

func TestParquetColumns(t *testing.T) {
	type row struct {
		A    *float64  `parquet:"a"`
		B    int32     `parquet:"b"`
		Big  uint64    `parquet:"big"`
		When time.Time `parquet:"when"`
	}
	j := newJob(t)
	rxtest.Must(t, parquet.WriteFile("in/t.parquet", []row{
		{A: new(0.5), Big: math.MaxUint64}, {}, {A: new(math.NaN())},
	}))
	j.Input, j.Columns, j.ID = "in/t.parquet", "a,b", "big"
	j.expect("3 computed")
	j.expectRows("t.parquet#0000000000 [0.5,0]", "t.parquet#0000000001 [null,0]", "t.parquet#0000000002 [null,0]")
	if id := j.rows()[0].ID; id == nil || *id != "18446744073709551615" {
		t.Errorf("got the ID %v", id)
	}

	m := &model{Config: &j.Config, extensions: []string{".parquet"}, columns: []string{"a"}}
	table, err := openSource(t.Context(), j.Input, m, nil)
	rxtest.Must(t, err)
	defer table.close()
	counter := &runner{Config: j.Config}
	rxtest.Must(t, counter.count(t.Context(), table))
	if got := counter.total.Load(); got != 3 {
		t.Errorf("counted %d rows, want 3", got)
	}

	for columns, want := range map[string]string{"a,when": `column "when" has values`, "c": `it has no column "c"`} {
		j.Columns, j.Output = columns, "out-"+columns
		j.expect("error: t.parquet: " + want)
	}
}

func TestPhotos(t *testing.T) {
	photo, err := os.ReadFile(rxtest.Path("examples/fashion/images/0019-0.png"))
	rxtest.Must(t, err)
	model := rxtest.Path("examples/fashion/fashion.onnx")
	j := newJob(t)
	j.worker.Models[0].Path = model
	j.Options = "top_k=2"
	for name, content := range map[string]string{
		"a/1.PNG": string(photo), "a.png": "no photo", "notes.txt": "", ".cache/2.png": string(photo),
	} {
		j.write(name, content)
	}
	rxtest.Must(t, os.Symlink("../a", "in/.cache/link"))
	j.expect("left out 1 file whose")

	rows := j.rows()
	if len(rows) != 2 || rows[0].Key != "a.png" || rows[0].Error == nil || rows[0].Index != nil {
		t.Fatalf("got %d rows, starting with %+v", len(rows), rows[0])
	}
	if got := rows[1]; got.Key != "a/1.PNG" || got.Index == nil || *got.Index != 0 || len(got.Classes) != 2 {
		t.Errorf("got %+v, want class 0 and a second one", got)
	}
}
