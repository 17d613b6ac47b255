package checkpoints_test

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
)

const upload = "0123456789abcdef"

// putUnusedPack records a folder without files, whose manifest lists a pack.
func putUnusedPack(t *testing.T, r *checkpointtest.Region, size int) error {
	manifest := fmt.Appendf(nil, `{"Packs":[{"Name":"%s-0","Size":%d}]}`, upload, size)
	rxtest.Must(t, r.Service.PutFolderObject(t.Context(), "default", "code", upload, manifest))
	_, err := r.Service.PutFolder(t.Context(), &state.PutFolder{
		Namespace: "default", Name: "code", Parts: []cluster.CheckpointPart{{
			Manifest: upload, Digest: fmt.Sprintf("%x", sha256.Sum256(manifest)), Tree: new(cluster.CheckpointTree),
		}},
	})
	return err
}

func TestWhatIsStoredIsCharged(t *testing.T) {
	t.Run("a pack that no file uses", func(t *testing.T) {
		r := checkpointtest.New(t, 1)
		rxtest.Must(t, r.Service.PutFolderObject(t.Context(), "default", "code", upload+"-0", make([]byte, 1<<20)))
		rxtest.Must(t, putUnusedPack(t, r, 1<<20))

		const want = 1<<20 + 16<<10
		if got := r.State().Snapshot().Footprint("default").CheckpointBytes; got != want {
			t.Errorf("got a charge of %d bytes, want %d", got, want)
		}
	})

	t.Run("a deleted folder, until it is swept", func(t *testing.T) {
		r := checkpointtest.New(t, 1)
		wantExcess := func(want int64) {
			t.Helper()
			if got, err := r.Service.Excess(t.Context(), "default"); got != want || err != nil {
				t.Errorf("got an excess of %d bytes (error %v), want %d", got, err, want)
			}
		}
		rxtest.Must(t, r.Service.PutFolderObject(t.Context(), "default", "code", upload+"-0", []byte("x")))
		rxtest.Must(t, putUnusedPack(t, r, 1))
		wantExcess(0)

		id := r.State().Snapshot().CheckpointSet(codeKey).Head().ID()
		r.MustApply(&state.DeleteCheckpoints{Key: codeKey, IDs: []string{id}})
		wantExcess(32 << 10)
	})

	t.Run("an empty pack that would be filled later", func(t *testing.T) {
		wantText(t, putUnusedPack(t, checkpointtest.New(t, 1), 0), "is missing from the bucket")
	})

	t.Run("what was uploaded before a restart", func(t *testing.T) {
		r := checkpointtest.New(t, 1)
		r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
			{Name: "default", Meta: map[string]string{cluster.MetaMaxCheckpointGB: "1"}},
		}})
		pack := filepath.Join(r.Bucket, codeKey.Dir(), upload+"-0")
		rxtest.Must(t, os.MkdirAll(filepath.Dir(pack), 0o700))
		rxtest.Must(t, os.WriteFile(pack, nil, 0o600))
		rxtest.Must(t, os.Truncate(pack, 1<<30))

		err := r.Service.PutFolderObject(t.Context(), "default", "code", upload+"-1", []byte("x"))
		wantText(t, err, "have reached its limit of 1 GiB")
	})
}
