package runs

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/runs/tfevents"
)

func TestMain(m *testing.M) {
	tfevents.Main()
	os.Exit(m.Run())
}

// recordedFiles returns the event files that testdata/record.py has written.
func recordedFiles(t *testing.T) map[string][]byte {
	files, logs := map[string][]byte{}, os.DirFS("testdata/logs")
	rxtest.Must(t, fs.WalkDir(logs, ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			files[name], err = fs.ReadFile(logs, name)
		}
		return err
	}))
	return files
}

func expectTensorBoard(t *testing.T, got apitype.ItemCurves) {
	t.Helper()
	text, err := os.ReadFile("testdata/tensorboard.json")
	rxtest.Must(t, err)
	var want []apitype.Curve
	rxtest.Must(t, json.Unmarshal(text, &want))
	gotText, _ := json.Marshal(got.Curves)
	wantText, _ := json.Marshal(want)
	if !bytes.Equal(gotText, wantText) {
		t.Errorf("got (warning %q)\n%s\nwant\n%s", got.Warning, gotText, wantText)
	}
}

// A node serves files from memory.
type node struct {
	files map[string][]byte
	sent  int // bytes of files
	err   error
}

func (n *node) answer(_ context.Context, _ *cluster.Allocation, q FileRequest, w io.Writer) error {
	if n.err != nil {
		return n.err
	}
	if q.Op == workdir.OpRead {
		n.sent += int(q.Limit)
		_, err := w.Write(n.files[q.Path][q.Offset:][:q.Limit])
		return err
	}
	var list []apitype.RunFile
	for name, data := range n.files {
		list = append(list, apitype.RunFile{Name: name, Size: int64(len(data))})
	}
	return json.NewEncoder(w).Encode(list)
}

func runningItem() Item {
	return Item{
		Group:  &cluster.TaskGroup{Checkpoints: new(cluster.CheckpointPolicy), Tasks: []*cluster.Task{{Name: "main"}}},
		allocs: []*cluster.Allocation{{ID: "a", ClientStatus: cluster.AllocClientRunning}},
	}
}

func curvesOf(t *testing.T, s *Service, item Item) apitype.ItemCurves {
	for {
		if curves, loading := s.Curves(t.Context(), []Item{item}, "", maxCurves); !loading {
			return curves[0]
		}
	}
}

func TestLiveCurvesEqualTensorBoard(t *testing.T) {
	n := &node{files: map[string][]byte{}}
	s, item := New(Config{Node: n.answer}), runningItem()
	files := recordedFiles(t)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		n.files[name] = files[name][:len(files[name])/2]
		curvesOf(t, s, item)
		n.files[name] = files[name]
	}
	expectTensorBoard(t, curvesOf(t, s, item))

	n.sent = 0
	expectTensorBoard(t, curvesOf(t, s, item))
	if n.sent != 0 {
		t.Errorf("read %d bytes of unchanged files", n.sent)
	}

	n.files = map[string][]byte{"tfevents": make([]byte, 100)}
	if got := curvesOf(t, s, item); got.Curves != nil || !strings.Contains(got.Warning, "is damaged") {
		t.Errorf("after the files were replaced by zeros: got %+v, want only a warning", got)
	}
}

func TestStoredFiles(t *testing.T) {
	region := checkpointtest.New(t, 1)
	rank := region.Place()[0]
	rank.Start()
	rxtest.Must(t, os.CopyFS(rank.Dir, os.DirFS("testdata/logs")))
	long := strings.Repeat("0123456", 200_000)
	rank.Write("x/long", long)
	rxtest.Must(t, rank.Finish(checkpoint.Succeeded))

	s := New(Config{
		Node: (&node{err: errors.New("unreachable")}).answer, Logger: slog.New(slog.DiscardHandler),
		Object: func(ctx context.Context, _ cluster.CheckpointKey, name string) ([]byte, error) {
			return rank.Get(ctx, name)
		},
	})
	item := runningItem()
	item.stored = region.Set().Head()

	t.Run("curves", func(t *testing.T) {
		got := curvesOf(t, s, item)
		expectTensorBoard(t, got)
		if !strings.Contains(got.Warning, "on the node") {
			t.Errorf("got the warning %q, want one about the node", got.Warning)
		}
	})
	t.Run("preloaded once", func(t *testing.T) {
		snap := region.State().Snapshot()
		got := [2]int{len(succeededSince(snap, 0)), len(succeededSince(snap, region.Set().ModifyIndex))}
		if want := [2]int{1, 0}; got != want {
			t.Errorf("got %v directories, want %v", got, want)
		}
	})
	t.Run("list", func(t *testing.T) {
		folder, err := s.List(t.Context(), &item, "x")
		rxtest.Must(t, err)
		got := ""
		for _, f := range folder.Files {
			got += fmt.Sprintln(f.Name, f.Size)
		}
		if want := "odd 0\nlong 1400000\n"; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
	t.Run("range across chunks", func(t *testing.T) {
		const offset = 1<<20 - 5
		var got strings.Builder
		rxtest.Must(t, (&storedDirectory{Service: s, item: &item}).read(t.Context(), &got, "x/long", offset, 10))
		if want := long[offset:][:10]; got.String() != want {
			t.Errorf("got %q, want %q", &got, want)
		}
	})
}

func TestLastValues(t *testing.T) {
	during := func(from, to int64, last float32) []tfevents.Point {
		return []tfevents.Point{{Time: from}, {Time: to, Value: last}}
	}
	type curves = map[curveKey][]tfevents.Point
	early, late := during(10, 20, 1), during(30, 40, 2)
	for name, c := range map[string]struct {
		curves curves
		starts []int64
		want   string
	}{
		"restart": {curves{{"version_9", "loss"}: early, {"version_10", "loss"}: late}, []int64{5, 25}, "map[loss:2]"},
		"one epoch": {
			curves{{"logs/train", "loss"}: early, {"logs/validation", "loss"}: late},
			[]int64{5},
			"map[train/loss:1 validation/loss:2]",
		},
		"folds": {
			curves{{"logs/fold0/val", "loss"}: early, {"logs/fold1/val", "loss"}: early, {"logs/test", "loss"}: early},
			nil,
			"map[fold0/val/loss:1 fold1/val/loss:1 test/loss:1]",
		},
		"tag like a path": {
			curves{{".", "a/loss"}: late, {"a", "loss"}: early, {"b", "loss"}: early},
			nil,
			"map[./a/loss:2 a/loss:1 b/loss:1]",
		},
		"equal paths": {
			curves{{"a", "b/c"}: late, {"a/b", "c"}: early, {"d", "c"}: early}, nil, "map[b/c (a):2 c (a/b):1 d/c:1]",
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := scalars{curves: c.curves}
			if got := fmt.Sprint(s.lastValues(func() []int64 { return c.starts })); got != c.want {
				t.Errorf("got %s, want %s", got, c.want)
			}
		})
	}
}

func TestStartsOfARunInTheHistory(t *testing.T) {
	past := runningItem()
	job := &cluster.Job{ID: "train", TaskGroups: []*cluster.TaskGroup{past.Group}}
	alloc := &cluster.Allocation{
		JobID: job.ID, TaskStates: map[string]*cluster.TaskState{"main": {StartedAt: cluster.Time(5 * time.Second)}},
	}
	key, _, _ := cluster.CheckpointKeyOf(alloc, past.Group)
	r := reader{
		Service: New(Config{History: new(history.Service)}),
		run:     &history.Run{Job: job, Allocs: []*cluster.Allocation{alloc}},
	}

	got, err := r.startsOf(t.Context(), &Item{key: key})
	rxtest.Must(t, err)
	if want := []int64{5000}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestLongNamesStayWithinTheBudget(t *testing.T) {
	long := strings.Repeat("\x01", 250)
	events := recordedFiles(t)["resumed/events.out.tfevents.0"]
	n := &node{files: map[string][]byte{}}
	for i := range 20 {
		n.files[fmt.Sprint(i, strings.Repeat("/"+long, 3), "/tfevents")] = events
	}
	s, item := New(Config{Node: n.answer}), runningItem()
	curvesOf(t, s, item)
	expectWithin := func(t *testing.T, answer any, limit int) {
		if text, _ := json.Marshal(answer); len(text) > limit+limit/4 {
			t.Errorf("got %d bytes, want about %d at most", len(text), limit)
		}
	}

	t.Run("curves", func(t *testing.T) {
		curves, _ := s.Curves(t.Context(), slices.Repeat([]Item{item}, MaxItems), "", maxCurves)
		expectWithin(t, curves, maxNameBytes)
		if !curves[0].MoreTags {
			t.Error("the response does not say that curves are missing")
		}
	})
	t.Run("metrics", func(t *testing.T) {
		metrics, _ := s.Metrics(t.Context(), [][]Item{{item}})
		expectWithin(t, metrics, maxMetricNameBytes)
	})
	t.Run("files", func(t *testing.T) {
		for i := range 2000 {
			n.files[fmt.Sprint(long, i)] = nil
		}
		folder, err := s.List(t.Context(), &item, ".")
		rxtest.Must(t, err)
		expectWithin(t, folder, maxNameBytes)
		if got := len(folder.Files) + folder.Omitted; got != len(n.files) {
			t.Errorf("%d files are listed or omitted, want %d", got, len(n.files))
		}
	})
}

func TestNamespaceCannotEmptyTheCache(t *testing.T) {
	s, quiet := New(Config{}), cacheKey{namespace: "quiet"}
	s.remember(quiet, true, 1)
	for i := range 100 {
		s.remember(cacheKey{namespace: "busy", source: fmt.Sprint(i)}, true, 10<<20)
	}
	if s.cached(quiet) == nil {
		t.Error("the other namespace has lost its entry")
	}
}

func TestMLflowStandsInForEventFiles(t *testing.T) {
	calls := 0
	s := New(Config{Tracked: func(context.Context, cluster.JobKey) (map[string]map[string]string, error) {
		calls++
		return map[string]map[string]string{"item-1": {"loss": "2"}, "item-2": {"loss": "0.5"}}, nil
	}})
	ended := apitype.JobResult{Started: 1, Finished: 2}
	for range 2 {
		list := []apitype.Run{{JobResult: ended}, {JobResult: ended, Metrics: map[string]string{"own": "1"}}}
		s.AddTracked(t.Context(), list)
		if got, want := fmt.Sprint(list[0].Metrics, list[1].Metrics), "map[loss:0.5 to 2] map[own:1]"; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
	if calls != 1 {
		t.Errorf("got %d calls to MLflow, want 1", calls)
	}
}
