package registry

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func newFolderRegistry(t *testing.T) (*Registry, *memStore) {
	r, store := newRegistry(t)
	var err error
	r.cfg.Receipts, err = r.cfg.Blobs.(*blob.Store).Sub(t.Context(), "uploads")
	rxtest.Must(t, err)
	t.Cleanup(func() { r.cfg.Receipts.Close() })
	return r, store
}

// named returns files whose contents are their paths.
func named(paths ...string) (files []cluster.ModelFile) {
	for _, path := range paths {
		files = append(files, cluster.ModelFile{Path: path, Digest: blob.Sum([]byte(path)).String(), Size: int64(len(path))})
	}
	return files
}

func upload(t *testing.T, r *Registry, model string, paths ...string) {
	t.Helper()
	for _, f := range named(paths...) {
		rxtest.Must(t, r.Upload(t.Context(), model, "", f.Digest, f.Size, strings.NewReader(f.Path)))
	}
}

func pushFiles(t *testing.T, r *Registry, model string, files []cluster.ModelFile) (*cluster.ModelVersion, error) {
	return r.PushFiles(t.Context(), model, cluster.DefaultNamespace, "", nil, "", files)
}

func wantError(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %q", err, want)
	}
}

func TestPushFiles(t *testing.T) {
	r, _ := newFolderRegistry(t)
	wantMissing := func(t *testing.T, r *Registry, model string, files []cluster.ModelFile, path string) {
		t.Helper()
		got, err := r.MissingFiles(t.Context(), model, "", files)
		if want := []string{named(path)[0].Digest}; err != nil || !slices.Equal(got, want) {
			t.Errorf("missing: got %v (error %v), want only %s", got, err, path)
		}
	}

	t.Run("an interrupted push continues on another server", func(t *testing.T) {
		files := named("bad.gguf", "2/config.json")
		upload(t, r, "m", "bad.gguf")
		_, err := pushFiles(t, r, "m", files)
		wantError(t, err, `"2/config.json" was not uploaded for model "m" in the last 20 hours: push again`)
		rxtest.Must(t, r.Sweep(t.Context()))

		other := New(r.cfg)
		wantMissing(t, other, "m", files, "2/config.json")
		upload(t, other, "m", "2/config.json")
		v, err := pushFiles(t, other, "m", files)
		rxtest.Must(t, err)
		if v.Platform != cluster.PlatformFiles || v.Bytes() != 21 || v.Manifest.Files[0].Path != "2/config.json" {
			t.Errorf("got %+v with %+v", v, v.Manifest)
		}
		if left, err := r.cfg.Receipts.List(t.Context(), ""); err != nil || len(left) > 2 {
			t.Errorf("got receipts %v (error %v), want only the charges and the unused files", left, err)
		}
	})
	t.Run("the next version needs only new files", func(t *testing.T) {
		wantMissing(t, r, "m", named("bad.gguf", "new"), "new")
	})
	t.Run("a digest gives no access to the files of another model", func(t *testing.T) {
		upload(t, r, "m", "pending")
		for _, path := range []string{"bad.gguf", "pending"} {
			wantMissing(t, r, "thief", named(path), path)
			wantError(t, r.Upload(t.Context(), "thief", "", named(path)[0].Digest, 1, strings.NewReader("x")),
				"expected a file with the digest "+named(path)[0].Digest+", got "+named("x")[0].Digest+
					": push again once the file no longer changes")
			_, err := pushFiles(t, r, "thief", named(path))
			wantError(t, err, "was not uploaded")
		}
	})
	t.Run("a size must be true", func(t *testing.T) {
		files := named("bad.gguf")
		files[0].Size++
		wantMissing(t, r, "m", files, "bad.gguf")
	})
}

func TestInvalidFolders(t *testing.T) {
	r, _ := newFolderRegistry(t)
	digest := named("a")[0].Digest
	var long []string
	for i := range cluster.MaxFolderFiles {
		long = append(long, fmt.Sprint(i, strings.Repeat("<", 250)))
	}
	for want, files := range map[string][]cluster.ModelFile{
		"the folder has 0 files: select 1 to 1024 with --include":       nil,
		"the folder has 1025 files":                                     named(append(long, "a")...),
		`"../a" is not a valid path`:                                    named("../a"),
		`"/a" is not a valid path`:                                      named("/a"),
		`"a\n" is not a valid path`:                                     named("a\n"),
		`"a" appears twice`:                                             named("a", "a"),
		`"a" is both a file and a directory`:                            named("a", "a.b", "a/b/c"),
		"negative size":                                                 {{Path: "a", Digest: digest, Size: -1}},
		"has no algorithm":                                              {{Path: "a", Digest: "x"}},
		"all files of the model are empty: download or export it again": {{Path: "a", Digest: digest}},
		"raise the server's --max-model-bytes":                          {{Path: "a", Digest: digest, Size: 1 << 21}},

		"the list of files exceeds the limit of 1048576 bytes: use shorter names": named(long...),
	} {
		_, err := pushFiles(t, r, "m", files)
		wantError(t, err, want)
	}

	_, err := r.PushFiles(t.Context(), "m", "", "", nil, strings.Repeat("x", 2000), named("a"))
	wantError(t, err, "the source has 2000 bytes: use at most 1024")
	r.cfg.MaxModel = 1 << 62
	wantError(t, r.Upload(t.Context(), "m", "", digest, 1<<61, nil), "the disk of the server's model store is full")
	rxtest.Must(t, r.cfg.Blobs.(*blob.Store).Close())
	rxtest.Must(t, r.cfg.Receipts.Put(t.Context(), receiptKey("m", blob.Sum([]byte("a"))), nil))
	_, err = pushFiles(t, r, "m", named("a"))
	wantError(t, err, "the model store cannot be read: ")
}

func TestONNXRefusesFolders(t *testing.T) {
	const want = "is a folder of weights, which the onnx driver cannot load"
	r, store := newFolderRegistry(t)
	_, err := r.Push(t.Context(), "m", cluster.DefaultNamespace, "", nil, strings.NewReader("onnx"))
	rxtest.Must(t, err)
	upload(t, r, "m", "a.gguf")
	_, err = pushFiles(t, r, "m", named("a.gguf"))
	rxtest.Must(t, err)

	store.rules = state.CurrentRules
	apply := func(c state.Command) error {
		_, err := store.Apply(t.Context(), c)
		return err
	}
	run := func(driver, alias string) error {
		task := &cluster.Task{Name: "t", Driver: driver, Model: &cluster.ModelRef{Reference: "m", Name: "m", Alias: alias}}
		return apply(&state.RegisterJob{Job: &cluster.Job{
			ID: "j", Namespace: cluster.DefaultNamespace, Type: cluster.JobTypeService,
			TaskGroups: []*cluster.TaskGroup{{Name: "g", Count: 1, Tasks: []*cluster.Task{task}}},
		}})
	}
	wantError(t, run("onnx", ""), want)
	rxtest.Must(t, run("exec", ""))

	rxtest.Must(t, apply(&state.SetAlias{Model: "m", Alias: "live", Version: 1}))
	rxtest.Must(t, run("onnx", "live"))
	wantError(t, apply(&state.SetAlias{Model: "m", Alias: "live", Version: 2, Force: true}), want)

	_, err = NewEnsemble(store.state.Snapshot(), "e", []byte(graph("m")), anyModel)
	wantError(t, err, "step 1, m: version 2 is a folder of weights: use an ONNX model")
}
