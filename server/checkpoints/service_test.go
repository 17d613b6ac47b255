package checkpoints_test

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
)

type rank = checkpointtest.Rank

// start returns a region whose ranks have started.
func start(t *testing.T, ranks int) (*checkpointtest.Region, []*rank) {
	t.Parallel()
	r := checkpointtest.New(t, ranks)
	return r, next(r)
}

// next starts the next attempt.
func next(r *checkpointtest.Region) []*rank {
	ranks := r.Place()
	for _, k := range ranks {
		k.Start()
	}
	return ranks
}

// settle lets the ranks answer each other.
func settle(ranks []*rank) {
	for range 3 {
		for _, k := range ranks {
			k.Sync()
		}
	}
}

// fixture returns a file that testdata/generate.py wrote with the real library.
func fixture(t *testing.T, name string) string {
	data, err := os.ReadFile(filepath.Join("testdata", name))
	rxtest.Must(t, err)
	return string(data)
}

// writeFixtures writes files of testdata in place, in order.
func writeFixtures(t *testing.T, k *rank, dir string, names ...string) {
	for _, name := range names {
		k.Write(filepath.Join(dir, name), fixture(t, filepath.Join(dir, name)))
	}
}

func wantText(t *testing.T, got any, want string) {
	t.Helper()
	text, _ := got.(string)
	if err, ok := got.(error); ok {
		text = err.Error()
	}
	if !strings.Contains(text, want) {
		t.Errorf("got %q, want it to contain %q", text, want)
	}
}

func TestLayouts(t *testing.T) {
	t.Run("torch.save", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		whole := fixture(t, "step-1.pt")
		k.Write("step-1.pt", whole)
		k.Write("step-2.pt", fixture(t, "interrupted.pt"))
		k.Write("step-3.pt", whole[:len(whole)-1])
		k.Write("step-4.pt.tmp", whole)
		k.Write("closed", "no proof")
		k.Exit()
		r.WantStored("step-1.pt")
		wantText(t, k.Warnings, "finished: closed, step-4.pt.tmp, step-3.pt.")
		next(r)[0].Want("step-1.pt")
	})

	t.Run("Trainer", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		writeFixtures(t, k, "checkpoint-1", "model.safetensors", "training_args.bin", "optimizer.pt", "rng_state.pth")
		k.Write("checkpoint-1/trainer_state.json", `{"global_step": 1`)
		k.Sync()
		r.WantStored("")
		writeFixtures(t, k, "checkpoint-1", "trainer_state.json")
		k.Sync()
		r.WantStored("checkpoint-1")

		rxtest.Must(t, os.Remove(filepath.Join(k.Dir, "checkpoint-1/optimizer.pt"))) // a rotation has begun
		k.Sync()
		writeFixtures(t, k, "checkpoint-1", "model.safetensors") // so has a save in place
		k.Sync()
		r.WantStored("checkpoint-1")

		for _, name := range []string{"checkpoint-2", "checkpoint-3", "checkpoint-4"} {
			k.Write(name+"/trainer_state.json",
				`{"global_step": 2, "loss": NaN, "best_model_checkpoint": "/checkpoints/checkpoint-1"}`)
			k.Sync()
		}
		r.WantStored("checkpoint-1 checkpoint-3 checkpoint-4")
		k = next(r)[0]
		k.Want("checkpoint-1/model.safetensors checkpoint-1/optimizer.pt checkpoint-1/rng_state.pth " +
			"checkpoint-1/trainer_state.json checkpoint-1/training_args.bin checkpoint-4/trainer_state.json")
		best, _ := os.Stat(filepath.Join(k.Dir, "checkpoint-1"))
		last, _ := os.Stat(filepath.Join(k.Dir, "checkpoint-4"))
		if !best.ModTime().Before(last.ModTime()) {
			t.Errorf("the best has the time %s, and the last %s", best.ModTime(), last.ModTime())
		}
		k.Exit()
		r.WantStored("checkpoint-1 checkpoint-3 checkpoint-4")
	})

	t.Run("Lightning names the best", func(t *testing.T) {
		r, ranks := start(t, 1)
		writeFixtures(t, ranks[0], ".", "epoch=0-step=2.ckpt", "epoch=1-step=4.ckpt")
		ranks[0].Exit()
		next(r)[0].Want("epoch=0-step=2.ckpt epoch=1-step=4.ckpt")
	})

	t.Run("a rename counts until the next write", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Save("best", "b")
		k.Save("last", "1")
		k.Save("dir/a", "1")
		k.Sync()
		k.Save("last", "2")
		k.Write("last", "half")
		k.Save("dir/a", "2")
		k.Write("dir/a", "half")
		k.Exit()
		next(r)[0].Want("best=b dir/a=1 last=1")
	})

	t.Run("a rename while the agent is down", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Save("step-1", "1")
		k.Sync()
		k.Write("step-2.tmp", "2")
		k.Write("other", "unfinished")
		rxtest.Must(t, os.Rename(filepath.Join(k.Dir, "step-2.tmp"), filepath.Join(k.Dir, "step-2")))
		k.Reopen()
		k.Exit()
		r.WantStored("step-1 step-2")
	})
}

func TestUnchangedTensorsAreNotUploadedAgain(t *testing.T) {
	for format, file := range map[string]string{
		"torch.save": "step-N.pt", "safetensors": "step-N.safetensors", "DCP": "dcp-N/__0_0.distcp",
	} {
		t.Run(format, func(t *testing.T) {
			r, ranks := start(t, 1)
			for _, n := range []string{"1", "2"} {
				name := strings.ReplaceAll(file, "N", n)
				ranks[0].Save(name, fixture(t, name))
				ranks[0].Exit()
				ranks = next(r)
			}
			if size, uploaded := r.Set().Stored[1].Size(); uploaded > size/10 {
				t.Errorf("uploaded %d of %d bytes, want at most a tenth", uploaded, size)
			}
			name := strings.ReplaceAll(file, "N", "2")
			if got, _ := os.ReadFile(filepath.Join(ranks[0].Dir, name)); string(got) != fixture(t, name) {
				t.Error("the restored file differs")
			}
		})
	}
}

func TestGangs(t *testing.T) {
	t.Run("every rank gets all parts", func(t *testing.T) {
		r, ranks := start(t, 2)
		ranks[0].Save("step-1/state", "0")
		settle(ranks)
		r.WantStored("")
		ranks[1].Save("step-1/b", "1")
		settle(ranks)
		r.WantStored("step-1")

		ranks[0].Save("step-2/state", "0") // rank 1 is stopped before it saves
		ranks[0].Exit()
		ranks[1].Exit()
		for _, k := range next(r) {
			k.Want("step-1/b=1 step-1/state=0")
		}
	})

	t.Run("only rank 0 saves", func(t *testing.T) {
		r, ranks := start(t, 2)
		ranks[0].Save("step-1.pt", "1")
		rxtest.Await(t, "rank 1 declines", func() bool { settle(ranks); return len(r.Set().Stored) == 1 })
		ranks[0].Save("step-2.pt", "2")
		ranks[0].Sync()
		next(r)[1].Want("step-2.pt=2")
	})

	t.Run("a file for each rank", func(t *testing.T) {
		r, ranks := start(t, 2)
		ranks[0].Save("step-1-rank0", "0")
		ranks[1].Save("step-1-rank1", "1")
		ranks[0].Save("own", "0")
		ranks[1].Save("own", "1")
		settle(ranks)
		next(r)[1].Want("own=1 step-1-rank0=0 step-1-rank1=1")
	})

	t.Run("distributed checkpoints in place never mix", func(t *testing.T) {
		r, ranks := start(t, 2)
		save := func(version string) {
			ranks[1].Write("dcp/__1_0.distcp", version)
			ranks[0].Write("dcp/__0_0.distcp", version)
			ranks[0].Write("dcp/.metadata", version)
		}
		save("1")
		ranks[1].Exit() // before it can know that its part is wanted
		r.WantStored("")
		ranks[0].Exit()

		ranks = next(r) // each rank now has a stale copy of the other's file
		save("2")
		settle(ranks)
		save("3")
		ranks[0].Sync()
		ranks[1].Write("dcp/__1_0.distcp", "half of 4")
		ranks[0].Write("dcp/__0_0.distcp", "half of 4")
		ranks[1].Exit()
		ranks[0].Exit()
		for _, k := range next(r) {
			k.Want("dcp/.metadata=2 dcp/__0_0.distcp=2 dcp/__1_0.distcp=2")
		}
	})

	t.Run("Trainer needs every random state", func(t *testing.T) {
		r, ranks := start(t, 2)
		random := fixture(t, "checkpoint-1/rng_state.pth")
		ranks[0].Write("checkpoint-1/rng_state_0.pth", random)
		writeFixtures(t, ranks[0], "checkpoint-1", "trainer_state.json")
		ranks[0].Exit()
		ranks[1].Write("checkpoint-1/rng_state_1.pth", random[:1000])
		ranks[1].Sync()
		r.WantStored("")
		ranks[1].Write("checkpoint-1/rng_state_1.pth", random)
		ranks[1].Exit()
		r.WantStored("checkpoint-1")
	})

	t.Run("one rank announces for all", func(t *testing.T) {
		r, ranks := start(t, 2)
		ranks[0].Write("x/a", "0")
		ranks[1].Write("x/b", "1")
		settle(ranks)
		r.WantStored("")
		ranks[0].Announced = checkpoint.Announcement{Name: "x", Step: 5, At: time.Now()}
		settle(ranks)
		next(r)[1].Want("x/a=0 x/b=1")
	})

	t.Run("another size is refused", func(t *testing.T) {
		r, ranks := start(t, 1)
		ranks[0].Save("x", "0")
		ranks[0].Exit()
		r.Resize(2)
		wantText(t, r.Place()[0].TryStart(), "from a group of size 1, but the size is now 2")
	})
}

func TestOldAttempts(t *testing.T) {
	r, old := start(t, 1)
	replacement := r.PlaceBeside()[0]
	wantText(t, replacement.TryStart(), "has not finished yet")
	old[0].Save("step-1", "last")
	old[0].Exit()

	node := r.State().Snapshot().Nodes(nil, "")[0]
	r.MustApply(&state.UpdateNodeStatus{
		Updates: []state.NodeStatusUpdate{{NodeID: node.ID, Status: cluster.NodeStatusDisconnected}},
	})
	replacement.Start()
	replacement.Want("step-1=last")
	old[0].Save("step-2", "cut off")
	err := old[0].Writer.Sync(t.Context(), checkpoint.Announcement{}, true)
	if cluster.CodeOf(err) != cluster.CodeForbidden {
		t.Errorf("the old attempt got the error %v, want a refusal", err)
	}
	wantText(t, old[0].TryStart(), "taken over")
	r.WantStored("step-1")
}

func TestFaults(t *testing.T) {
	t.Run("a file changes during the upload", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Save("x", "1")
		k.BeforePut = sync.OnceFunc(func() { k.Write("x", "2") })
		k.Sync()
		r.WantStored("")
		wantText(t, k.Warnings, "Discarded checkpoint x")
	})

	t.Run("links, special files and sparse files", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		path := func(name string) string { return filepath.Join(k.Dir, name) }
		outside := filepath.Join(t.TempDir(), "marker")
		rxtest.Must(t, os.WriteFile(outside, []byte("marker"), 0o600))
		for name, create := range map[string]func(string) error{
			"link":   func(p string) error { return os.Symlink(outside, p) },
			"fifo":   func(p string) error { return syscall.Mkfifo(p, 0o600) },
			"sparse": func(p string) error { k.Write("sparse.tmp/b", ""); return os.Truncate(p, 1<<40) },
		} {
			k.Write(name+".tmp/a", "a")
			rxtest.Must(t, create(path(name+".tmp/b")))
			rxtest.Must(t, os.Rename(path(name+".tmp"), path(name)))
		}
		k.Exit()
		r.WantStored("")
		wantText(t, k.Warnings, `"link/b" is a link or a special file`)
		wantText(t, k.Warnings, `"fifo/b" is a link or a special file`)
		wantText(t, k.Warnings, "but ephemeral_disk is 2048 MiB")
		_, err := k.Get(t.Context(), "../other/0123456789abcdef")
		wantText(t, err, "is not the name of an object")
	})

	t.Run("a reboot may have cut files short", func(t *testing.T) {
		_, ranks := start(t, 1)
		k := ranks[0]
		k.Save("step-1", "1")
		k.Sync()
		k.Save("step-2", "")
		k.Writer.State.Boot = "earlier"
		k.Exit()
		k.Start()
		k.Want("step-1=1")
	})

	t.Run("damage", func(t *testing.T) {
		r, ranks := start(t, 1)
		for _, name := range []string{"step-1", "step-2"} {
			ranks[0].Save(name, name)
			ranks[0].Sync()
		}
		pack := func(i int) string { return filepath.Join(r.Bucket, r.Set().Key.Dir(), r.Set().Stored[i].ID()+"-0") }
		rxtest.Must(t, os.WriteFile(pack(1), []byte("step-3"), 0o600))
		k := next(r)[0]
		k.Want("step-1=step-1")
		wantText(t, k.Warnings, "Checkpoint step-2 is damaged")
		rxtest.Must(t, os.Remove(pack(0)))
		wantText(t, r.Place()[0].TryStart(), "is missing from the bucket, and no older one is intact")
	})

	t.Run("an absent bucket delays", func(t *testing.T) {
		r, ranks := start(t, 1)
		ranks[0].Save("step-1", "1")
		ranks[0].Sync()
		ranks[0].Save("step-2", "2")
		rxtest.Must(t, os.Rename(r.Bucket, r.Bucket+".away"))
		err := ranks[0].Writer.Sync(t.Context(), checkpoint.Announcement{}, true)
		if cluster.CodeOf(err) != cluster.CodeUnavailable {
			t.Errorf("got the error %v, want a temporary one", err)
		}
		const want = "store checkpoint step-2: the servers cannot use their storage (--blobs); their log says why"
		if err == nil || err.Error() != want {
			t.Errorf("got the error %v, want %q", err, want)
		}
		rxtest.Must(t, os.Rename(r.Bucket+".away", r.Bucket))
		ranks[0].Start() // a restart keeps what could not be stored
		ranks[0].Want("step-1=1 step-2=2")
		ranks[0].Exit()

		k := r.Place()[0]
		rxtest.Must(t, os.Rename(r.Bucket, r.Bucket+".away"))
		if err := k.TryStart(); cluster.CodeOf(err) != cluster.CodeUnavailable {
			t.Errorf("got the error %v, want a temporary one", err)
		}
		rxtest.Must(t, os.Rename(r.Bucket+".away", r.Bucket))
		k.Start()
		k.Want("step-2=2")
	})

	t.Run("the namespace's limit", func(t *testing.T) {
		r, _ := start(t, 1)
		r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
			{Name: "default", Meta: map[string]string{cluster.MetaMaxCheckpointGB: "1"}},
		}})
		add := func(name string) error {
			part := &cluster.CheckpointPart{Name: name, Manifest: name, Size: 400 << 20, Proof: cluster.ProofWhole}
			report := cluster.CheckpointReport{Add: part}
			_, err := r.Apply(t.Context(), &state.ReportCheckpoint{AllocID: r.Set().Writers[0].AllocID, Report: report})
			return err
		}
		for _, name := range []string{"a1", "a2", "a3"} {
			rxtest.Must(t, add(name))
		}
		wantText(t, add("b"), "more than its limit of 1 GiB")
		r.WantStored("a2 a3")
	})
}

func TestRetention(t *testing.T) {
	r, ranks := start(t, 1)
	frozen := make([]byte, 1<<20)
	_, _ = rand.Read(frozen)
	for _, name := range []string{"step-1", "step-2", "step-3", "step-4"} {
		ranks[0].Save(name, string(frozen)+name)
		ranks[0].Sync()
	}
	sweep := func(after time.Duration, wantObjects int) {
		t.Helper()
		rxtest.Must(t, r.Service.Collect(t.Context(), time.Now().Add(after)))
		if after > 0 { // the first round only starts the grace period
			rxtest.Must(t, r.Service.Collect(t.Context(), time.Now().Add(after+10*time.Minute)))
		}
		if objects, _ := filepath.Glob(filepath.Join(r.Bucket, "[0-9a-f]*/*")); len(objects) != wantObjects {
			t.Errorf("after %s the bucket has %q, want %d objects", after, objects, wantObjects)
		}
	}
	sweep(0, 8)
	sweep(30*time.Minute, 5) // the first pack has the frozen data
	r.WantStored("step-3 step-4")
	sweep(2*time.Hour, 3)
	k := next(r)[0]
	k.Want("step-4")

	families, err := r.Metrics.Gather()
	rxtest.Must(t, err)
	got := map[string]float64{}
	for _, f := range families {
		got[f.GetName()] = f.GetMetric()[0].GetGauge().GetValue()
	}
	if _, ok := got["rxvision_checkpoint_overdue"]; !ok || got["rxvision_checkpoint_bytes"] != 1<<20+6 {
		t.Errorf("unexpected metrics: %v", got)
	}

	k.End()
	r.MustApply(&state.DeregisterJob{Namespace: "default", JobID: "train", Purge: true, EvalID: "purge"})
	sweep(2*time.Hour, 0)
	if set := r.Set(); set != nil {
		t.Errorf("got the set %+v, want none", set)
	}
}
