package checkpoints_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// A disk maps the paths of files to their contents.
type disk map[string]string

func (d disk) String() string {
	var files []string
	for _, name := range slices.Sorted(maps.Keys(d)) {
		files = append(files, name+"="+d[name])
	}
	return strings.Join(files, " ")
}

// TestRandomHistories writes, renames and deletes files, and interrupts the task, the agent, the node and the bucket.
// Every restore must equal a plain disk at the moment of the last state that was reported as good.
func TestRandomHistories(t *testing.T) {
	names := []string{"a/b/last", "a/model", "best", "step-1", "step-2", "x.tmp"}
	for seed := range uint64(8) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r, ranks := start(t, 1)
			k := ranks[0]
			random := rand.New(rand.NewPCG(seed, 0))
			pick := func() string { return names[random.IntN(len(names))] }
			path := func(name string) string { return filepath.Join(k.Dir, name) }
			plain, stored := disk{}, disk{}
			restored := func() {
				t.Helper()
				k.Want(stored.String())
				plain = maps.Clone(stored)
			}

			for step := range 40 {
				name := pick()
				_, exists := plain[name]
				switch action := random.IntN(14); {
				case action < 5:
					plain[name] = fmt.Sprintf("%02d", step)
					k.Write(name, plain[name])
				case action == 5 && exists:
					rxtest.Must(t, os.Remove(path(name)))
					delete(plain, name)
				case action == 6 && exists && name != "best":
					rxtest.Must(t, os.Rename(path(name), path("best")))
					plain["best"] = plain[name]
					delete(plain, name)
				case action == 7, action == 8:
					k.Sync()
					stored = maps.Clone(plain)
				case action == 9: // the agent is killed
					k.Reopen()
				case action == 10: // the task is killed, and restarts
					rxtest.Must(t, k.Finish(checkpoint.Failed))
					k.Start()
					restored()
				case action == 11: // the node is lost
					k = next(r)[0]
					restored()
				case action == 12: // the task is preempted while the bucket is away
					rxtest.Must(t, os.Rename(r.Bucket, r.Bucket+".away"))
					if k.Finish(checkpoint.Stopped) == nil && !maps.Equal(plain, stored) {
						t.Fatal("new files were reported as stored without a bucket")
					}
					rxtest.Must(t, os.Rename(r.Bucket+".away", r.Bucket))
					k.Reopen()
					k.Exit()
					stored = maps.Clone(plain)
					k = next(r)[0]
					restored()
				}
			}
		})
	}
}
