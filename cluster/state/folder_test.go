package state

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func folderParts(manifest string) []cluster.CheckpointPart {
	tree := &cluster.CheckpointTree{All: "a"}
	return []cluster.CheckpointPart{{Manifest: manifest, Digest: "d", Size: 1 << 29, Tree: tree}}
}

func TestPutFolder(t *testing.T) {
	h := newHarness(t)
	h.setNamespace("team", cluster.MetaMaxCheckpointGB, "1")
	put := func(manifest string, bases ...string) *PutFolder {
		return &PutFolder{Namespace: "team", Name: "code", Parts: folderParts(manifest), Bases: bases}
	}
	h.must(put("one"))
	h.must(put("two", "one"))
	h.must(put("one", "one")) // renews a version, and takes no more room
	h.mustReject(put("three"), "more than its limit")
	h.mustReject(put("three", "gone"), "was deleted during the upload")
	h.mustReject(&PutFolder{Namespace: "team", Name: "../code", Parts: folderParts("m")}, "malformed")
	h.mustReject(&PutFolder{Namespace: "missing", Name: "code", Parts: folderParts("m")}, "does not exist")

	ref := "folder/code@" + put("two").ID()
	if _, c, err := h.Snapshot().Input("team", ref); err != nil || c.Parts[0].Manifest != "two" {
		t.Errorf("%s is %+v (error %v), want the second version", ref, c, err)
	}
	for _, other := range [][2]string{{"default", ref}, {"team", "folder/code@" + strings.Repeat("0", 16)}} {
		if _, _, err := h.Snapshot().Input(other[0], other[1]); cluster.CodeOf(err) != cluster.CodeNotFound {
			t.Errorf("%s in namespace %s: got the error %v, want not found", other[1], other[0], err)
		}
	}
}
