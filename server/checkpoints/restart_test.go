package checkpoints_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/tree"
)

func TestEarlierAttemptIsKept(t *testing.T) {
	r, ranks := start(t, 1)
	ranks[0].Write("step-9000", "x")
	ranks[0].Exit()

	k := next(r)[0]
	for step := range 4 {
		k.Write(fmt.Sprint("step-", step), "x")
		k.Sync()
	}
	r.WantStored("step-9000 step-2 step-3")
}

func TestFilesAreStoredAgainAfterARestore(t *testing.T) {
	r, ranks := start(t, 1)
	r.MustApply(&state.StartEpoch{ClusterID: "first", Epoch: 1})
	k := ranks[0]
	k.Write("last", "9000")
	settle(ranks)

	rxtest.Must(t, os.RemoveAll(filepath.Join(r.Bucket, r.Set().Key.Dir())))
	r.MustApply(&state.StartEpoch{ClusterID: "second", Epoch: 2})
	k.Exit()
	next(r)[0].Want("last=9000")
}

func TestSaveDuringShutdown(t *testing.T) {
	for name, want := range map[string]string{"synced": "last=2", "not synced": "last=1"} {
		t.Run(name, func(t *testing.T) {
			r, ranks := start(t, 1)
			k := ranks[0]
			k.Write("last", "1")
			k.Sync()
			k.Write("last", "2")

			k.Writer.Boot = "the next one"
			exit := checkpoint.Exit{Outcome: checkpoint.Stopped, At: time.Now(), Synced: name == "synced"}
			rxtest.Must(t, k.Writer.Finish(t.Context(), checkpoint.Announcement{}, exit))
			next(r)[0].Want(want)
		})
	}
}

func TestResumePath(t *testing.T) {
	for name, c := range map[string]struct {
		files         []string
		pattern, want string
	}{
		"a checkpoint":     {[]string{"runs/last.pt", "train.log"}, "", "runs/last.pt"},
		"other formats":    {[]string{"params.msgpack"}, "", "params.msgpack"},
		"a compressed one": {[]string{"state.pkl.gz"}, "", "state.pkl.gz"},
		"a text":           {[]string{"step.txt"}, "", "step.txt"},
		"nothing to load":  {[]string{"args.yaml", "log.txt", "logs/train.txt", "out/config.json", ".rxvision/home"}, "", ""},
		"the newest match": {[]string{"b/w.bin", "a/w.bin", "last.pt"}, "*/w.bin", "a/w.bin"},
		"no match":         {[]string{"config.json"}, "*.pt", ""},
	} {
		t.Run(name, func(t *testing.T) {
			r, ranks := start(t, 1)
			for _, file := range c.files {
				ranks[0].Write(file, "x")
			}
			ranks[0].Exit()

			k := next(r)[0]
			if got := k.Writer.ResumePath(k.Resumed.Path, c.pattern); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestScratchIsNotStored(t *testing.T) {
	r, ranks := start(t, 1)
	k := ranks[0]
	k.Writer.Scratch = []string{"data", "runs/*/cache"}
	for _, name := range []string{"data/a", "runs/1/cache/b", "runs/1/data", "model"} {
		k.Write(name, "x")
	}
	rxtest.Must(t, k.Finish(checkpoint.Succeeded))
	next(r)[0].Want("model=x runs/1/data=x")
}

// unpack adds n photos to a folder. Hard links are quicker to make than files.
func unpack(t *testing.T, k *rank, folder string, n int) {
	first := filepath.Join(folder, "0.jpg")
	k.Write(first, "")
	for i := 1; i < n; i++ {
		rxtest.Must(t, os.Link(filepath.Join(k.Dir, first), filepath.Join(k.Dir, folder, fmt.Sprint(i, ".jpg"))))
	}
}

func TestOverfullFolder(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	for want, folders := range map[string][]string{
		"data": {"data/cats", "data/dogs"}, "runs/samples": {"runs/samples"}, "*.jpg": {"."},
	} {
		t.Run(want, func(t *testing.T) {
			r, ranks := start(t, 1)
			k := ranks[0]
			k.Write("runs/model", "x")
			for _, folder := range folders {
				unpack(t, k, folder, tree.MaxFiles/len(folders))
			}
			k.Sync()
			wantText(t, k.Warnings, fmt.Sprintf("%q is not stored", want))
			wantText(t, k.Finish(checkpoint.Succeeded), fmt.Sprintf("%q is not stored", want))
			if got := r.Set().Head().Overfull(); !slices.Equal(got, []string{want}) {
				t.Errorf("the state lacks %q, want %q", got, want)
			}
			next(r)[0].Want("runs/model=x")
		})
	}

	t.Run("the checkpoint lies in it", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		unpack(t, k, "runs/train", tree.MaxFiles/2)
		unpack(t, k, "runs/val", tree.MaxFiles/2)
		k.Write("runs/weights/a.json", "x")
		k.Exit()
		next(r)[0].Want("runs/weights/a.json=x")
	})

	t.Run("no few folders are to blame", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		for class := range 40 {
			unpack(t, k, fmt.Sprint("class", class), 800)
		}
		k.Write("runs/model", "x")
		wantText(t, k.Finish(checkpoint.Succeeded), "each folder with more than 20 files")
		next(r)[0].Want("runs/model=x")
	})

	t.Run("a marker goes with the data", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Write(cluster.IgnoreFile, "data/*")
		unpack(t, k, "data/images", tree.MaxFiles)
		k.Write("data/.done", "")
		k.Exit()
		next(r)[0].Want(".rxvisionignore=data/*")
	})

	t.Run("half of it is never restored", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Write("model", "1")
		k.Write("data/0.jpg", "")
		k.Sync()
		unpack(t, k, "data", tree.MaxFiles)
		k.Write("model", "2")
		rxtest.Must(t, k.Finish(checkpoint.Failed))
		wantKinds(t, r, "saved failed")

		k = next(r)[0]
		k.Want("model=1")
		wantText(t, k.Finish(checkpoint.Succeeded), `"data" is not stored`)
	})

	t.Run("the user has excluded it", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Write(cluster.IgnoreFile, "runs/")
		k.Write("runs/model", "x")
		unpack(t, k, "runs/samples", tree.MaxFiles)
		rxtest.Must(t, k.Finish(checkpoint.Succeeded))
		next(r)[0].Want(".rxvisionignore=runs/ runs/model=x")
	})
}
