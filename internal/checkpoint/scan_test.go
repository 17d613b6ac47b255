package checkpoint

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tensorfile"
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
			tr := new(listing)
			for i, name := range strings.Fields(c.files) {
				f := new(file)
				f.Path = strings.TrimPrefix(name, "*")
				f.Modified = int64(i + 1)
				if f.Path != name {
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

			var tr *listing
			for _, text := range []string{c.before, c.after} {
				rxtest.Must(t, os.WriteFile(filepath.Join(top, "f"), []byte(text), 0o600))
				tr, err = scan(dir, tr, filter{})
				rxtest.Must(t, err)
			}
			if got := tr.byPath["f"].Log; got != c.want {
				t.Errorf("taken for a log: %t, want %t", got, c.want)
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
		detect(r, r.Size())
		for _, name := range []string{"f", "f.distcp"} {
			cuts := tensorfile.Cuts(name, r, r.Size())
			if cuts[0] < 0 || cuts[len(cuts)-1] != r.Size() {
				t.Errorf("got the cuts %v for %d bytes", cuts, r.Size())
			}
		}
	})
}
