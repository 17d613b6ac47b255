package imagefile

import (
	"archive/tar"
	"bytes"
	"io"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestRenameKeepsOnlyTheWantedImage(t *testing.T) {
	var archive, renamed bytes.Buffer
	w := tar.NewWriter(&archive)
	rxtest.Must(t, w.AddFS(fstest.MapFS{dockerManifest: {
		Data: []byte(`[{"Config": "a", "RepoTags": ["victim:1"]}, {"Config": "b", "RepoTags": ["own:latest"]}]`),
	}}))
	rxtest.Must(t, w.Close())
	rxtest.Must(t, Rename(&renamed, &archive, "own", "new"))

	r := tar.NewReader(&renamed)
	_, err := r.Next()
	rxtest.Must(t, err)
	got, err := io.ReadAll(r)
	rxtest.Must(t, err)
	if want := `[{"Config":"b","RepoTags":["new"],"Layers":null}]`; string(got) != want {
		t.Errorf("got the manifest %s, want %s", got, want)
	}
}
