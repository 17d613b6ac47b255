package driver

import (
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// fakePrepare stands in for `worker -prepare`. The start of the model's file selects what it does.
func fakePrepare(model, dir string) int {
	weights := "weights"
	switch {
	case strings.HasPrefix(model, "refuse"):
		fmt.Println(`{"error": "it is random"}`)
		return 1
	case strings.HasPrefix(model, "grow"):
		weights = strings.Repeat(model, preparedGrowth+1)
	}
	if os.WriteFile(filepath.Join(dir, onnxfile.PreparedWeights), []byte(weights), 0o600) != nil {
		return 1
	}
	return 0
}

// A preparingNode has a cache, and one model that is large enough to be prepared.
type preparingNode struct {
	*node
	t     *testing.T
	files modelFiles
	dir   string
}

func newPreparingNode(t *testing.T, model string, cacheBytes int64) *preparingNode {
	file := filepath.Join(t.TempDir(), "digest")
	rxtest.Must(t, os.WriteFile(file, []byte(model), 0o644))
	rxtest.Must(t, os.Truncate(file, minPreparedBytes))
	n := &preparingNode{newNode(t), t, modelFiles{"m/7/model.onnx": file}, t.TempDir()}
	rxtest.Must(t, n.files.link(n.dir))

	var err error
	n.opts.Dirs, err = dircache.Open(filepath.Join(t.TempDir(), "cache"), cacheBytes, slog.New(slog.DiscardHandler))
	rxtest.Must(t, err)
	t.Cleanup(n.opts.Dirs.Close)
	return n
}

// start takes the steps of a replica's start, and checks whether they include preparing the model.
func (n *preparingNode) start(namespace, overrides string, prepares bool) (p preparedModels, notices string) {
	n.t.Helper()
	c := config(n.t, &cluster.Task{Driver: DriverONNX, Model: &cluster.ModelRef{Name: "m"}}, nil, new(stateRecorder))
	c.Alloc.Namespace = namespace
	c.Notice = func(text string) { notices += text + "\n" }
	p = n.prepareModels(n.t.Context(), c, n.files, n.dir, overrides)
	p.held.call()
	if strings.Contains(notices, "Preparing") != prepares {
		n.t.Fatalf("got the notices %q, want it to prepare: %v", notices, prepares)
	}
	return p, notices
}

func TestModelIsPreparedOnce(t *testing.T) {
	t.Parallel()
	n := newPreparingNode(t, "", 1<<30)
	first, notices := n.start("a", "", true)
	if len(first.mounts) != 1 || first.mounts[0].Writable {
		t.Fatalf("got the mounts %v, want one that is read-only: %s", first.mounts, notices)
	}
	n.start("a", `{"max_batch_size": 4}`, false)
	n.start("b", "", true)
	n.start("a", `{"optimization": {"graph": {"level": -1}}}`, true)

	weights := filepath.Join(first.mounts[0].Source, onnxfile.PreparedWeights)
	rxtest.Must(t, os.Chtimes(weights, time.Time{}, time.Unix(1, 0)))
	n.start("a", "", false)
	rxtest.Must(t, os.Chmod(weights, 0o600))
	rxtest.Must(t, os.WriteFile(weights, []byte("damaged"), 0o600))
	n.start("a", "", true)

	running := State{Tenant: "a", Prepared: first.names}
	defer n.pinPrepared(running)()
	n.opts.Dirs.Shrink(1 << 30)
	n.start("a", "", false)
	n.start("b", "", true)
	n.DiscardPrepared(running)
	n.start("a", "", true)

	n.opts.ORTLibrary = n.files["m/7/model.onnx"]
	n.start("a", "", true)
}

func TestModelThatIsNotPrepared(t *testing.T) {
	t.Parallel()
	for model, c := range map[string]struct {
		cacheBytes int64
		tries      bool
		want       string
	}{
		"refuse":  {1 << 30, true, "it is random"},
		"grow":    {1 << 30, true, "grows beyond 40 MiB"},
		"no room": {minPreparedBytes, false, "--artifact-cache-bytes"},
	} {
		t.Run(model, func(t *testing.T) {
			n := newPreparingNode(t, model, c.cacheBytes)
			for _, tries := range []bool{c.tries, false} {
				if p, notices := n.start("a", "", tries); p.args != nil || !strings.Contains(notices, c.want) {
					t.Errorf("got the flags %q and the notices %q, want no flags and %q", p.args, notices, c.want)
				}
			}
		})
	}
}

func TestCorrectedJobIsPreparedAgain(t *testing.T) {
	t.Parallel()
	n := newPreparingNode(t, "refuse", 1<<30)
	n.start("a", `{"max_batch_size": 4}`, true)
	n.start("a", `{"max_batch_size": 4}`, false)
	n.start("a", "", true)
}

func TestPreparedLinkIsNotFollowed(t *testing.T) {
	t.Parallel()
	n := newPreparingNode(t, "", 1<<30)
	p := preparation{entry: n.opts.Dirs.Use("a", "prepared")}
	defer p.entry.Release()
	rxtest.Must(t, p.entry.Reset(0o755))
	rxtest.Must(t, os.Symlink(n.files["m/7/model.onnx"], filepath.Join(p.entry.Dir(), onnxfile.PreparedGraph)))
	if err := p.commit(t.Context()); err == nil {
		t.Error("the agent has changed the mode of a file outside the entry")
	}
}

func TestFilesByVersion(t *testing.T) {
	files := modelFiles{"a/config.pbtxt": "", "a/warmup/x": "", "a/1/model.onnx": "", "a/2/model.onnx": "", "ab/1/x": ""}
	versions := files.byVersion()
	want := []string{"a/1/model.onnx", "a/config.pbtxt", "a/warmup/x"}
	if got := slices.Sorted(maps.Keys(versions["a/1"])); !slices.Equal(got, want) || len(versions) != 3 {
		t.Errorf("got %q and %d versions, want %q and 3", got, len(versions), want)
	}
}
