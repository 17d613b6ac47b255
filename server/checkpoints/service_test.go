package checkpoints_test

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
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
	"github.com/rxvision/rxvision/internal/tree"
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
	for range 4 {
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

// wantKinds checks the kinds of the stored states, oldest first.
func wantKinds(t *testing.T, r *checkpointtest.Region, want string) {
	t.Helper()
	var kinds []string
	for _, c := range r.Set().Stored {
		kinds = append(kinds, string(c.Kind))
	}
	if got := strings.Join(kinds, " "); got != want {
		t.Errorf("the stored states are %q, want %q", got, want)
	}
}

func appendTo(t *testing.T, k *rank, name, text string) {
	f, err := os.OpenFile(filepath.Join(k.Dir, name), os.O_WRONLY|os.O_APPEND, 0)
	rxtest.Must(t, err)
	_, err = f.WriteString(text)
	rxtest.Must(t, err)
	rxtest.Must(t, f.Close())
}

func TestDirectoryIsADisk(t *testing.T) {
	t.Run("names and depth decide nothing", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		for _, name := range []string{"fold-1", "fold-2", "fold-3", "fold-4", "a/b/c/last", ".hidden", "x.tmp"} {
			k.Write(name, "1")
			k.Sync()
		}
		rxtest.Must(t, os.Remove(filepath.Join(k.Dir, "fold-2")))
		k.Sync()
		wantKinds(t, r, "saved saved")
		next(r)[0].Want(".hidden=1 a/b/c/last=1 fold-1=1 fold-3=1 fold-4=1 x.tmp=1")
	})

	t.Run("success stores everything", func(t *testing.T) {
		r, ranks := start(t, 1)
		ranks[0].Write("final/config.json", "{}")
		ranks[0].Write("final/odd.pt", fixture(t, "interrupted.pt"))
		rxtest.Must(t, ranks[0].Finish(checkpoint.Succeeded))
		wantKinds(t, r, "final")
		next(r)[0].Want("final/config.json={} final/odd.pt") // its node was lost before it could report the success
	})

	t.Run("a crash between two files resumes from the last pair", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Write("model", "2")
		k.Write("optimizer", "2")
		k.Sync()
		k.Write("model", "3")
		rxtest.Must(t, k.Finish(checkpoint.Failed))
		wantKinds(t, r, "saved failed")
		wantText(t, k.Warnings, "stored for download only")
		k.Start()
		k.Want("model=2 optimizer=2")
	})

	t.Run("a crash long after a save keeps it", func(t *testing.T) {
		r, ranks := start(t, 1)
		ranks[0].Write("model", "1")
		exit := checkpoint.Exit{Outcome: checkpoint.Failed, At: time.Now().Add(time.Minute)}
		rxtest.Must(t, ranks[0].Writer.Finish(t.Context(), checkpoint.Announcement{}, exit))
		next(r)[0].Want("model=1")
	})

	t.Run("a growing log delays nothing and displaces nothing", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Write("log", "a")
		k.Sync()
		k.Write("model", "1")
		time.Sleep(checkpointtest.Settle)
		appendTo(t, k, "log", "b")
		k.BeforePut = sync.OnceFunc(func() { appendTo(t, k, "log", "c") })
		rxtest.Must(t, k.Writer.Sync(t.Context(), checkpoint.Announcement{}))
		wantKinds(t, r, "saved saved")
		rxtest.Must(t, k.Finish(checkpoint.Failed))
		wantKinds(t, r, "saved saved logs")
		next(r)[0].Want("log=abc model=1")
	})

	t.Run("a database that keeps changing delays a state only for a while", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Write("step-1", "1")
		k.Write("metrics.db", strings.Repeat("\x00", 2<<20))
		db, err := os.OpenFile(filepath.Join(k.Dir, "metrics.db"), os.O_WRONLY, 0)
		rxtest.Must(t, err)
		defer db.Close()
		rxtest.Await(t, "a state", func() bool {
			_, err := db.WriteAt([]byte{1}, 100)
			rxtest.Must(t, errors.Join(err, k.Writer.Sync(t.Context(), checkpoint.Announcement{})))
			return r.Set().Head() != nil
		})
		r.WantStored("step-1")
	})

	t.Run("writes through a memory map are stored", func(t *testing.T) {
		r, ranks := start(t, 1)
		k := ranks[0]
		k.Write("model", "0")
		f, err := os.OpenFile(filepath.Join(k.Dir, "model"), os.O_RDWR, 0)
		rxtest.Must(t, err)
		mapped, err := syscall.Mmap(int(f.Fd()), 0, 1, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_SHARED)
		rxtest.Must(t, errors.Join(err, f.Close()))
		mapped[0] = '1'
		k.Sync()
		mapped[0] = '2' // changes none of the file's times
		rxtest.Must(t, syscall.Munmap(mapped))
		k.Exit()
		next(r)[0].Want("model=2")
	})

	t.Run("links and holes are kept", func(t *testing.T) {
		r, ranks := start(t, 1)
		path := func(name string) string { return filepath.Join(ranks[0].Dir, name) }
		ranks[0].Write("sparse", "head")
		rxtest.Must(t, os.Truncate(path("sparse"), 1<<40))
		rxtest.Must(t, os.Symlink("/etc/hostname", path("link")))
		rxtest.Must(t, syscall.Mkfifo(path("pipe"), 0o600))
		ranks[0].Exit()
		if size, _ := r.Set().Head().Size(); size > 4<<20 {
			t.Errorf("the state has %d bytes, want no holes among them", size)
		}

		ranks = next(r)
		if info, err := os.Stat(path("sparse")); err != nil || info.Size() != 1<<40 {
			t.Errorf("got the sparse file %v, %v", info, err)
		}
		if target, err := os.Readlink(path("link")); target != "/etc/hostname" {
			t.Errorf("got a link to %q, %v", target, err)
		}
	})

	t.Run("a success with a file that cannot be stored is none", func(t *testing.T) {
		r, ranks := start(t, 1)
		ranks[0].Write("model", "1")
		ranks[0].Write("caf\xe9", "1")
		wantText(t, ranks[0].Finish(checkpoint.Succeeded), "not UTF-8")
		wantKinds(t, r, "saved")
	})
}

func TestHalfWrittenCheckpoints(t *testing.T) {
	trainer := []string{"model.safetensors", "training_args.bin", "optimizer.pt", "rng_state.pth"}
	cut := func(text string) string { return text[:len(text)-1] }
	for name, write := range map[string]func(*testing.T, *rank){
		"torch.save":  func(t *testing.T, k *rank) { k.Write("a/last.pt", fixture(t, "interrupted.pt")) },
		"zip":         func(t *testing.T, k *rank) { k.Write("a/last.pt", cut(fixture(t, "step-1.pt"))) },
		"safetensors": func(t *testing.T, k *rank) { k.Write("a/last.pt", cut(fixture(t, "step-1.safetensors"))) },
		"DCP":         func(t *testing.T, k *rank) { writeFixtures(t, k, "dcp-1", "__0_0.distcp") },
		"Trainer":     func(t *testing.T, k *rank) { writeFixtures(t, k, "checkpoint-1", trainer...) },
		"Trainer's state": func(t *testing.T, k *rank) {
			writeFixtures(t, k, "checkpoint-1", trainer...)
			k.Write("checkpoint-1/trainer_state.json", `{"global_step": 1`)
		},
	} {
		t.Run(name, func(t *testing.T) {
			r, ranks := start(t, 1)
			k := ranks[0]
			k.Write("a/last.pt", "previous")
			k.Sync()
			write(t, k)
			k.Sync()
			wantKinds(t, r, "saved")
			k.Exit()
			wantKinds(t, r, "saved failed")
			next(r)[0].Want("a/last.pt=previous")
		})
	}

	t.Run("whole ones are stored", func(t *testing.T) {
		r, ranks := start(t, 1)
		writeFixtures(t, ranks[0], "dcp-1", "__0_0.distcp", ".metadata")
		writeFixtures(t, ranks[0], "checkpoint-1", append(trainer, "trainer_state.json")...)
		ranks[0].Sync()
		r.WantStored("checkpoint-1")
	})
}

func TestResubmission(t *testing.T) {
	withRate := func(rate string, continues bool) func(*cluster.TaskGroup) {
		return func(g *cluster.TaskGroup) {
			g.Tasks[0].Env = map[string]string{"RATE": rate}
			g.Checkpoints.Continue = continues
		}
	}
	otherResources := func(g *cluster.TaskGroup) { g.Tasks[0].Resources = &cluster.Resources{MemoryMB: 100} }
	for _, c := range []struct {
		name    string
		outcome checkpoint.Outcome
		change  func(*cluster.TaskGroup)
		want    string
	}{
		{"other resources resume", checkpoint.Stopped, otherResources, "last=old"},
		{"other settings start afresh", checkpoint.Stopped, withRate("0.5", false), ""},
		{"finished work starts afresh", checkpoint.Succeeded, otherResources, ""},
		{"the key continues", checkpoint.Succeeded, withRate("0.5", true), "last=old"},
	} {
		t.Run(c.name, func(t *testing.T) {
			r, ranks := start(t, 1)
			ranks[0].Write("last", "old")
			rxtest.Must(t, ranks[0].Finish(c.outcome))
			r.Submit(c.change)
			next(r)[0].Want(c.want)
		})
	}

	t.Run("a new run displaces none of the old files", func(t *testing.T) {
		r, ranks := start(t, 1)
		ranks[0].Write("old", "1")
		ranks[0].Exit()
		r.Submit(withRate("0.5", false))
		k := next(r)[0]
		for step := range 3 {
			k.Write(fmt.Sprint("step-", step), "")
			k.Sync()
		}
		r.WantStored("old step-1 step-2")
		r.Submit(func(*cluster.TaskGroup) {})
		next(r)[0].Want("old=1")
	})
}

// TestEntriesStillRestore stores single files as an agent of version 0.2.0 does.
func TestEntriesStillRestore(t *testing.T) {
	r, ranks := start(t, 1)
	for i, name := range []string{"best", "step-1", "step-2"} {
		id := fmt.Sprintf("%016x", i)
		sum := sha256.Sum256([]byte(name))
		manifest := fmt.Appendf(nil, `{"Packs":[{"Name":"%s-0","Size":%d}],`+
			`"Files":[{"Path":%q,"ModTime":%d,"Chunks":[{"h":%q,"p":0,"o":0,"n":%[2]d}]}]}`,
			id, len(name), name, i+1, base64.StdEncoding.EncodeToString(sum[:]))
		rxtest.Must(t, ranks[0].Put(t.Context(), id+"-0", []byte(name)))
		_, err := ranks[0].Report(t.Context(), nil, &cluster.CheckpointReport{Add: &cluster.CheckpointPart{
			Name: name, Manifest: id, Digest: fmt.Sprintf("%x", sha256.Sum256(manifest)), Size: int64(len(name)),
			Written: cluster.Time(i), Proof: cluster.ProofWhole,
		}}, manifest)
		rxtest.Must(t, err)
	}

	k := next(r)[0]
	k.Want("best=best step-2=step-2")
	if k.Resumed.Path != "step-2" {
		t.Errorf("got the path %q, want step-2", k.Resumed.Path)
	}
	k.Write("step-3", "3")
	k.Exit()
	next(r)[0].Want("best=best step-2=step-2 step-3=3")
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
				ranks[0].Write(filepath.Join(filepath.Dir(name), ".metadata"), n)
				ranks[0].Exit()
				ranks = next(r)
			}
			if size, uploaded := r.Set().Stored[1].Size(); uploaded > size/15 {
				t.Errorf("uploaded %d of %d bytes, want little more than the changes", uploaded, size)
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
		ranks[0].Write("step-1-rank0", "0")
		ranks[1].Write("step-1-rank1", "1")
		ranks[0].Write("own", "0")
		ranks[1].Write("own", "1")
		settle(ranks)
		k := next(r)[1]
		k.Want("own=1 step-1-rank0=0 step-1-rank1=1")
		if k.Resumed.Path != "step-1-rank1" {
			t.Errorf("got the path %q, want step-1-rank1", k.Resumed.Path)
		}
	})

	t.Run("only rank 0 saves", func(t *testing.T) {
		r, ranks := start(t, 2)
		ranks[0].Write("step-1", "1")
		settle(ranks)
		r.WantStored("step-1")
		rxtest.Must(t, ranks[1].Finish(checkpoint.Succeeded))
		ranks[0].Write("model.onnx", "m")
		rxtest.Must(t, ranks[0].Finish(checkpoint.Succeeded))
		wantKinds(t, r, "saved final")
		if a, b := r.Set().Stored[0].ID(), r.Set().Stored[1].ID(); a == b {
			t.Errorf("both states have the ID %s", a)
		}
		next(r)[1].Want("model.onnx=m step-1=1")
	})

	t.Run("restored files are sent once, and any rank can delete them", func(t *testing.T) {
		r, ranks := start(t, 2)
		ranks[0].Write("step-1/a", "0")
		ranks[1].Write("step-1/b", "1")
		ranks[0].Write("kept", "k")
		settle(ranks)

		ranks = next(r)
		ranks[1].BeforePut = func() { t.Error("rank 1 sent data") }
		rxtest.Must(t, os.RemoveAll(filepath.Join(ranks[0].Dir, "step-1")))
		settle(ranks)
		next(r)[1].Want("kept=k")
	})

	t.Run("a save waits for the ranks of the previous one", func(t *testing.T) {
		r, ranks := start(t, 2)
		for _, k := range ranks {
			k.Writer.Settle = time.Hour // a rank waits for a multiple of this
			k.Announced = checkpoint.Announcement{Path: "x", At: time.Now().Add(time.Hour)}
		}
		tensors := fixture(t, "step-1.pt")
		ranks[0].Write("x/a", tensors)
		ranks[1].Write("x/b", tensors)
		settle(ranks)
		ranks[0].Write("x/c", tensors)
		settle(ranks)
		wantKinds(t, r, "saved")

		ranks[0].Exit()
		ranks[1].Exit() // before it has saved
		wantKinds(t, r, "saved failed")
		k := next(r)[1]
		k.Want("x/a x/b")
	})

	t.Run("distributed checkpoints in place never mix", func(t *testing.T) {
		r, ranks := start(t, 2)
		save := func(version string) {
			ranks[1].Write("dcp/__1_0.distcp", version)
			ranks[0].Write("dcp/__0_0.distcp", version)
			ranks[0].Write("dcp/.metadata", version)
		}
		save("1")
		ranks[1].Exit()
		r.WantStored("")
		ranks[0].Exit()

		ranks = next(r) // each rank now has a stale copy of the other's file
		save("2")
		settle(ranks)
		save("3")
		ranks[0].Sync()
		ranks[1].Write("dcp/__1_0.distcp", "half of 4")
		ranks[0].Write("dcp/__0_0.distcp", "half of 4")
		settle(ranks)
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
		ranks[0].Sync()
		ranks[1].Sync()
		ranks[1].Write("checkpoint-1/rng_state_1.pth", random[:1000])
		settle(ranks)
		r.WantStored("")
		ranks[1].Write("checkpoint-1/rng_state_1.pth", random)
		settle(ranks)
		r.WantStored("checkpoint-1")
	})

	t.Run("an announcement outlives its node", func(t *testing.T) {
		r, ranks := start(t, 2)
		ranks[0].Write("x/a", "0")
		ranks[1].Write("step-9", "1")
		ranks[0].Announced = checkpoint.Announcement{Path: "x/a", Step: 5, At: time.Now()}
		settle(ranks)
		ranks = next(r)
		ranks[0].Write("notes", "n")
		settle(ranks)
		if got := next(r)[1].Resumed; got.Path != "x/a" || got.Step != 5 {
			t.Errorf("resumed from %+v, want x/a at step 5", got)
		}
	})

	t.Run("another size is refused", func(t *testing.T) {
		r, ranks := start(t, 1)
		ranks[0].Save("x", "0")
		ranks[0].Exit()
		r.Resize(2)
		r.Submit(func(g *cluster.TaskGroup) { g.Checkpoints.Continue = true })
		wantText(t, r.Place()[0].TryStart(), "from a group of size 1, but the size is now 2")
	})
}

func TestOldAttempts(t *testing.T) {
	r, old := start(t, 1)
	replacement := r.PlaceBeside()[0]
	wantText(t, replacement.TryStart(), "has not finished yet")
	old[0].Save("step-1", "last")
	old[0].Sync()

	node := r.State().Snapshot().Nodes(nil, "")[0]
	r.MustApply(&state.UpdateNodeStatus{
		Updates: []state.NodeStatusUpdate{{NodeID: node.ID, Status: cluster.NodeStatusDisconnected}},
	})
	replacement.Start()
	replacement.Want("step-1=last")
	old[0].Save("step-2", "cut off")
	err := old[0].Finish(checkpoint.Stopped)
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
		large := make([]byte, 7*tree.PackBytes) // more than can be in flight
		_, _ = rand.Read(large)
		k.Write("optimizer", "1")
		k.Write("model", string(large))
		k.BeforePut = sync.OnceFunc(func() { k.Write("optimizer", "2") })
		k.Sync()
		wantKinds(t, r, "")
	})

	t.Run("a directory that is too large is kept", func(t *testing.T) {
		_, ranks := start(t, 1)
		k := ranks[0]
		k.Writer.MaxBytes = 1
		k.Write("x", "12")
		wantText(t, k.Finish(checkpoint.Succeeded), "but ephemeral_disk is")
		wantText(t, k.TryStart(), "store the files of the previous run")
		k.Want("x=12")
	})

	t.Run("another set is out of reach", func(t *testing.T) {
		_, ranks := start(t, 1)
		_, err := ranks[0].Get(t.Context(), "../other/0123456789abcdef")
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

	t.Run("a success stays doubtful after a reboot", func(t *testing.T) {
		_, ranks := start(t, 1)
		k := ranks[0]
		k.Save("step-1", "")
		k.Writer.State.Boot = "earlier"
		for call := range 2 {
			if err := k.Finish(checkpoint.Succeeded); !errors.Is(err, checkpoint.ErrRebooted) {
				t.Errorf("call %d: got the error %v, want %v", call, err, checkpoint.ErrRebooted)
			}
		}
		k.Start()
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
		err := ranks[0].Finish(checkpoint.Stopped)
		if cluster.CodeOf(err) != cluster.CodeUnavailable {
			t.Errorf("got the error %v, want a temporary one", err)
		}
		const want = "the servers cannot use their storage (--blobs); their log says why"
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
		k.Want("step-1=1 step-2=2")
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

	t.Run("uploads that are never reported", func(t *testing.T) {
		r, _ := start(t, 1)
		k := r.Place()[0]
		k.Start()
		r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
			{Name: "default", Meta: map[string]string{cluster.MetaMaxCheckpointGB: "1"}},
		}})
		pack := make([]byte, tree.PackBytes)
		put := func() error { return k.Put(t.Context(), "0123456789abcdef-0", pack) }
		rxtest.Must(t, put())
		// A sparse object stands in for the earlier packs.
		rxtest.Must(t, os.Truncate(filepath.Join(r.Bucket, r.Set().Key.Dir(), "0123456789abcdef-0"), 1<<30))
		rxtest.Must(t, r.Service.Charge(t.Context(), r.Set().Key, 1<<30-tree.PackBytes))
		wantText(t, put(), "have reached its limit of 1 GiB")
	})

	t.Run("bytes that were deleted are no longer charged", func(t *testing.T) {
		r, _ := start(t, 1)
		r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
			{Name: "default", Meta: map[string]string{cluster.MetaMaxCheckpointGB: "1"}},
		}})
		for range 2 {
			rxtest.Must(t, r.Service.Charge(t.Context(), r.Set().Key, 900<<20))
		}
	})
}

func TestRetention(t *testing.T) {
	r, ranks := start(t, 1)
	frozen := make([]byte, 1<<20)
	_, _ = rand.Read(frozen)
	for _, name := range []string{"step-1", "step-2", "step-3", "step-4"} {
		old, _ := filepath.Glob(filepath.Join(ranks[0].Dir, "step-*"))
		for _, path := range old {
			rxtest.Must(t, os.Remove(path))
		}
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
	const charged = 1<<20 + 6 + 2*16<<10 // the first pack, and the least charge for the last one and the manifest
	if _, ok := got["rxvision_checkpoint_overdue"]; !ok || got["rxvision_checkpoint_bytes"] != charged {
		t.Errorf("unexpected metrics: %v", got)
	}

	k.End()
	r.MustApply(&state.DeregisterJob{Namespace: "default", JobID: "train", Purge: true, EvalID: "purge"})
	sweep(2*time.Hour, 0)
	if set := r.Set(); set != nil {
		t.Errorf("got the set %+v, want none", set)
	}
}

func TestOnlyTheWriterStoresPacks(t *testing.T) {
	const pack = "0123456789abcdef-0"
	r := checkpointtest.New(t, 1)
	put := func(k *rank, name string) error { return k.Put(t.Context(), name, []byte("x")) }
	first := r.Place()[0]
	wantText(t, put(first, pack), state.ErrReplaced.Error()) // it has not opened the set
	first.Start()
	rxtest.Must(t, put(first, pack))
	wantText(t, put(first, "../other/"+pack), "is not a pack")
	_, err := first.Get(t.Context(), "../other/"+pack)
	wantText(t, err, "is not the name of an object")

	wantText(t, put(r.PlaceBeside()[0], pack), state.ErrReplaced.Error())
}
