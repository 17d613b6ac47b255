package checkpoints_test

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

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
