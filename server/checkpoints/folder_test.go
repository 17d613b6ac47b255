package checkpoints_test

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
)

var codeKey = cluster.FolderKey("default", "code")

// uploadFolder uploads a directory as the folder "code". It loses the objects for which drop returns true.
func uploadFolder(t *testing.T, r *checkpointtest.Region, path string, drop func(string) bool) (string, int64, error) {
	dir, err := taskfs.Open(path)
	rxtest.Must(t, err)
	defer dir.Close()
	u := tree.FolderUpload{
		Dir: dir,
		Get: func(ctx context.Context, name string) ([]byte, error) { return r.Service.Get(ctx, codeKey, name) },
		Put: func(ctx context.Context, name string, data []byte) error {
			if drop != nil && drop(name) {
				return nil
			}
			return r.Service.PutFolderObject(ctx, "default", "code", name, data)
		},
	}
	if set := r.State().Snapshot().CheckpointSet(codeKey); set != nil {
		u.Base = set.Head()
	}
	rxtest.Must(t, filepath.Walk(path, func(name string, info fs.FileInfo, err error) error {
		if name != path {
			u.Files = append(u.Files, tree.LocalFile{Path: name[len(path)+1:], Info: info})
		}
		return err
	}))

	done, err := tree.UploadFolder(t.Context(), u)
	rxtest.Must(t, err)
	id, err := r.Service.PutFolder(t.Context(),
		&state.PutFolder{Namespace: "default", Name: "code", Parts: done.Parts, Bases: done.Bases})
	return "folder/code@" + id, done.Sent, err
}

func TestFolderUploadsOnlyChanges(t *testing.T) {
	r, dir := checkpointtest.New(t, 1), t.TempDir()
	for i := range 20 {
		text := strings.Repeat(fmt.Sprint(i, " "), 10_000)
		rxtest.Must(t, os.WriteFile(filepath.Join(dir, fmt.Sprint(i)), []byte(text), 0o600))
	}
	_, all, err := uploadFolder(t, r, dir, nil)
	rxtest.Must(t, err)
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, "7"), []byte("edited"), 0o600))
	_, edit, err := uploadFolder(t, r, dir, nil)
	rxtest.Must(t, err)
	if edit > all/20 {
		t.Errorf("an edit took %d bytes, and the whole folder %d", edit, all)
	}
}

func TestFolderUploadThatIsCutOff(t *testing.T) {
	r, dir := checkpointtest.New(t, 1), t.TempDir()
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, "train.py"), []byte("code"), 0o600))
	for lost := range 2 { // the pack, and then the manifest
		objects := 0
		_, _, err := uploadFolder(t, r, dir, func(string) bool {
			objects++
			return objects == lost+1
		})
		if set := r.State().Snapshot().CheckpointSet(codeKey); err == nil || set != nil {
			t.Errorf("without object %d: got the error %v and the set %+v, want only an error", lost, err, set)
		}
	}
}

// TestWorkspaceKeepsOnlyChanges checks that a replacement gets the code together with what the task has written.
func TestWorkspaceKeepsOnlyChanges(t *testing.T) {
	r, dir := checkpointtest.New(t, 1), t.TempDir()
	for _, name := range []string{"config", "train.py"} {
		rxtest.Must(t, os.WriteFile(filepath.Join(dir, name), []byte("old"), 0o600))
	}
	ref, _, err := uploadFolder(t, r, dir, nil)
	rxtest.Must(t, err)
	r.Submit(func(g *cluster.TaskGroup) { g.Workspace = &cluster.Workspace{Code: ref} })

	first := r.Place()[0]
	first.Start()
	first.Write("config", "new")
	first.Write("runs/last.pt", "saved")
	first.Exit()
	if size, _ := r.Set().Head().Size(); size != int64(len("new"+"saved")) {
		t.Errorf("the state has %d bytes, want only those that the task wrote", size)
	}
	second := r.Place()[0]
	second.Start()
	second.Want("config=new runs/last.pt=saved train.py=old")

	if _, _, err := second.Input(t.Context(), "job/other"); cluster.CodeOf(err) != cluster.CodeForbidden {
		t.Errorf("for an input that the job does not name, got the error %v, want forbidden", err)
	}
}

func TestFolderObjectRefusals(t *testing.T) {
	const object = "0123456789abcdef"
	r := checkpointtest.New(t, 1)
	put := func(namespace, folder, object, text string) error {
		return r.Service.PutFolderObject(t.Context(), namespace, folder, object, []byte(text))
	}
	wantText(t, put("missing", "code", object, "x"), "does not exist")
	wantText(t, put("default", "../code", object, "x"), "not the name of a folder")
	wantText(t, put("default", "code", "../"+object, "x"), "neither a pack nor a manifest")
	wantText(t, put("default", "code", object, ""), "neither a pack nor a manifest")

	// A repeated request succeeds, but replaces nothing.
	rxtest.Must(t, put("default", "code", object, "first"))
	rxtest.Must(t, put("default", "code", object, "second"))
	data, err := r.Service.Get(t.Context(), codeKey, object)
	rxtest.Must(t, err)
	wantText(t, string(data), "first")

	parts := []cluster.CheckpointPart{{Manifest: object}}
	_, err = r.Service.PutFolder(t.Context(), &state.PutFolder{Namespace: "default", Name: "code", Parts: parts})
	wantText(t, err, `manifest "`+object+`" is malformed`)
}

func TestStoredPartKeepsItsSize(t *testing.T) {
	r := checkpointtest.New(t, 1)
	ref, err := r.Service.StoreFolder(t.Context(), "default", "code", fstest.MapFS{"a": {Data: []byte("abc")}})
	rxtest.Must(t, err)
	head := func() *cluster.StoredCheckpoint { return r.State().Snapshot().CheckpointSet(codeKey).Head() }

	parts := []cluster.CheckpointPart{{Manifest: head().Parts[0].Manifest, Size: 1}}
	id, err := r.Service.PutFolder(t.Context(), &state.PutFolder{Namespace: "default", Name: "code", Parts: parts})
	rxtest.Must(t, err)
	wantText(t, "folder/code@"+id, ref)
	if size, _ := head().Size(); size != 3 {
		t.Errorf("the folder has %d bytes, want 3", size)
	}
}

func TestFoldersInUseDoNotExpire(t *testing.T) {
	r := checkpointtest.New(t, 1)
	var refs []string // oldest first
	for i := range cluster.MaxFolderVersions + 4 {
		put := &state.PutFolder{Namespace: "default", Name: "code", Parts: []cluster.CheckpointPart{
			{Manifest: fmt.Sprint(i), Digest: "d", Tree: &cluster.CheckpointTree{All: "a"}},
		}}
		r.MustApply(put)
		refs = append(refs, "folder/code@"+put.ID())
	}

	// A job, a requirement and an evaluation use the three oldest versions.
	job := cluster.Clone(r.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "default", ID: "train"}))
	job.ID = "evaluate"
	r.Submit(func(g *cluster.TaskGroup) { g.Workspace = &cluster.Workspace{Code: refs[0]} })
	version := &cluster.ModelVersion{Model: "m", Digest: fmt.Sprintf("sha256:%064x", 1)}
	r.MustApply(&state.CreateModelVersion{Namespace: "default", Version: version})
	r.MustApply(&state.SetAliasRequirement{Model: "m", Alias: "prod", Requirement: &cluster.AliasRequirement{
		Spec: cluster.EvaluationSpec{Data: refs[1] + "/val"}, Min: new(cluster.PerfectScore),
	}})
	r.MustApply(&state.StartModelEvaluation{Model: "m", Version: 1, Job: job})
	r.MustApply(&state.FinishModelEvaluation{
		Model: "m", Version: 1, JobID: job.ID, Result: &cluster.EvaluationResult{Files: refs[2]},
	})

	wantAfter := func(age time.Duration, want []string) {
		t.Helper()
		rxtest.Must(t, r.Service.Collect(t.Context(), time.Now().Add(age)))
		var got []string
		for _, c := range r.State().Snapshot().CheckpointSet(codeKey).Stored {
			got = append(got, "folder/code@"+c.ID())
		}
		if !slices.Equal(got, want) {
			t.Errorf("after %s: got %q, want %q", age, got, want)
		}
	}
	wantAfter(0, slices.Concat(refs[:3], refs[4:]))
	wantAfter(2*cluster.DefaultCheckpointRetention, refs[:3])
}

func TestSweepWaitsForFolderUploads(t *testing.T) {
	r := checkpointtest.New(t, 1)
	_, err := r.Service.StoreFolder(t.Context(), "default", "code", fstest.MapFS{"a": {Data: []byte("a")}})
	rxtest.Must(t, err)
	for _, name := range []string{"ffffffffffffffff", "README"} { // an unrecorded manifest, and a stranger's file
		rxtest.Must(t, r.Objects.Put(t.Context(), codeKey.Dir()+"/"+name, []byte("x")))
	}

	for _, step := range []struct {
		age  time.Duration
		want int
	}{{0, 4}, {10 * time.Minute, 4}, {20 * time.Minute, 3}} {
		rxtest.Must(t, r.Service.Collect(t.Context(), time.Now().Add(step.age)))
		if got, err := r.Objects.List(t.Context(), codeKey.Dir()); len(got) != step.want {
			t.Errorf("after %s: got the objects %v (error %v), want %d", step.age, got, err, step.want)
		}
	}
}

func TestFileOfSeveralPacks(t *testing.T) {
	r := checkpointtest.New(t, 1)
	want := append(bytes.Repeat([]byte("abcdefg"), tree.PackBytes/7), "the next pack"...)
	_, err := r.Service.StoreFolder(t.Context(), "default", "code", fstest.MapFS{"a": {Data: want}})
	rxtest.Must(t, err)

	head := r.State().Snapshot().CheckpointSet(codeKey).Head()
	if got, err := r.Service.ReadFile(t.Context(), codeKey, head, "a", 2*tree.PackBytes); !bytes.Equal(got, want) {
		t.Errorf("got %d different bytes (error %v), want the %d that were stored", len(got), err, len(want))
	}
}
