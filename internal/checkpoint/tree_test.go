package checkpoint

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func TestHint(t *testing.T) {
	// The files are listed in the order of writing. A "*" marks a file of tensors.
	for _, c := range []struct{ name, files, want string }{
		{"best after last", "*last.pt *best.pt", "last.pt"},
		{"only the best", "*best.pt", "best.pt"},
		{"a stop after last", "*last.ckpt *step=7.ckpt", "step=7.ckpt"},
		{"Ultralytics", "*train/weights/last.pt *train/weights/best.pt train/results.csv", "train/weights/last.pt"},
		{"Trainer", "*checkpoint-5/optimizer.pt *checkpoint-5/rng_state_0.pth *final/model.safetensors", "checkpoint-5"},
		{"accelerate", "*checkpoints/checkpoint_2/random_states_0.pkl", "checkpoints/checkpoint_2"},
		{"accelerate in place", "*state/model.safetensors *state/random_states_0.pkl", "state"},
		{"DCP in place", "*dcp/__0_0.distcp dcp/.metadata", "dcp"},
		{
			"Lightning's default", "*lightning_logs/version_0/checkpoints/epoch=1.ckpt",
			"lightning_logs/version_0/checkpoints/epoch=1.ckpt",
		},
		{"a folder for each run", "*run-1/step-10.pt", "run-1/step-10.pt"},
		{"a temporary file", "*step-1.pt *step-2.pt.tmp", "step-1.pt"},
		{"settings beside tensors", "*model.pt config-2.json", "model.pt"},
		{"no tensors", "state.json train.log", "state.json"},
		{"only reports", "train.log runs/events.out.tfevents.17", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			tr := new(tree)
			for i, name := range strings.Fields(c.files) {
				f := &file{path: strings.TrimPrefix(name, "*"), stat: stat{modified: int64(i + 1)}}
				if f.path != name {
					f.format = formatTensors
				}
				tr.files = append(tr.files, f)
			}
			if got := tr.hint(); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestLogsAreRecognizedByTheirGrowth(t *testing.T) {
	for _, c := range []struct {
		name, before, after string
		want                bool
	}{
		{"appended text", "a\n", "a\nb\n", true},
		{"rewritten JSON", "[1]", "[1, 2]", false},
		{"appended binary data", "\x00a", "\x00ab", false},
		{"a fast writer", "a", strings.Repeat("a", 64*smallBytes), false},
		{"a file that was empty", "", "a", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			top := t.TempDir()
			dir, err := taskfs.Open(top)
			rxtest.Must(t, err)
			defer dir.Close()

			var tr *tree
			for _, text := range []string{c.before, c.after} {
				rxtest.Must(t, os.WriteFile(filepath.Join(top, "f"), []byte(text), 0o600))
				tr, err = scan(dir, top, tr, nil)
				rxtest.Must(t, err)
			}
			if got := tr.byPath["f"].log; got != c.want {
				t.Errorf("taken for a log: %t, want %t", got, c.want)
			}
		})
	}
}

func TestSettled(t *testing.T) {
	ago := func(d time.Duration) int64 { return time.Now().Add(-d).UnixNano() }
	for _, c := range []struct {
		name         string
		size         int64
		quiet, dirty time.Duration
		want         bool
	}{
		{"a recent write", 1, 0, 0, false},
		{"an old write", 1 << 30, 2 * time.Hour, 0, true},
		{"a small file that never rests", 1, 0, 11 * time.Hour, true},
		{"a long save", 1 << 30, 0, 11 * time.Hour, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := &Writer{Config: Config{Settle: time.Hour}, progress: progress{dirty: time.Now().Add(-c.dirty)}}
			f := &file{stat: stat{size: c.size}, saved: ago(c.quiet)}
			if got := w.settled(&snapshot{tree: &tree{files: []*file{f}, saved: f.saved}}); got != c.want {
				t.Errorf("got %t, want %t", got, c.want)
			}
		})
	}
}

// FuzzFormats checks that the cuts of any file cover it in order.
func FuzzFormats(f *testing.F) {
	for _, name := range []string{"checkpoint-1/training_args.bin", "checkpoint-1/model.safetensors"} {
		data, err := os.ReadFile(filepath.Join("../../server/checkpoints/testdata", name))
		rxtest.Must(f, err)
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		r := bytes.NewReader(data)
		detect("f", r, r.Size())
		for _, name := range []string{"f", "f.distcp"} {
			cuts := tensorCuts(name, r, r.Size())
			if cuts[0] < 0 || cuts[len(cuts)-1] != r.Size() {
				t.Errorf("got the cuts %v for %d bytes", cuts, r.Size())
			}
		}
	})
}

// FuzzManifest checks that an accepted manifest stays inside its directory and its packs.
func FuzzManifest(f *testing.F) {
	seed, err := json.Marshal(Manifest{
		Packs: []Pack{{"0123456789abcdef-0", 4}},
		Files: []File{{Path: "a", Chunks: []Chunk{{Sum: make([]byte, 32), Size: 4}, {Hole: 9}}}, {Path: "b", Link: "a"}},
	})
	rxtest.Must(f, err)
	f.Add(seed, int64(4))
	f.Fuzz(func(t *testing.T, data []byte, size int64) {
		m, err := ParseManifest(cluster.CheckpointPart{Digest: digest(data), Size: size}, data)
		if err != nil {
			return
		}
		newUpload(nil).reuse("", m)
		for _, file := range m.Files {
			if !filepath.IsLocal(file.Path) {
				t.Errorf("accepted the path %q", file.Path)
			}
			for _, c := range file.Chunks {
				if c.Hole == 0 && c.Offset+c.Size > m.Packs[c.Pack].Size {
					t.Errorf("accepted the chunk %+v", c)
				}
			}
		}
	})
}
