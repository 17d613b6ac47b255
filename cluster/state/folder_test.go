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

func TestPinData(t *testing.T) {
	const id = "@0123456789abcdef"
	h := newHarness(t)
	for _, name := range []string{"train", "train/child"} {
		j := testJob(name, 1)
		j.TaskGroups[0].Name = "item"
		h.must(&RegisterJob{Job: j})
	}

	for source, want := range map[string]cluster.DataSource{
		"job/train/":                  {Source: "job/train"},
		"job/train/item":              {Source: "job/train/item"},
		"job/train/out/my%20photos#2": {Source: "job/train#2", Path: "out/my photos"},
		"job/train/item/item":         {Source: "job/train/item", Path: "item"},
		"job/train/child/out":         {Source: "job/train/child", Path: "out"},
		"job/train/out" + id:          {Source: "job/train" + id, Path: "out"},
		"job/train" + id + "/item":    {Source: "job/train" + id, Path: "item"},
		"job/unknown/out":             {Source: "job/unknown/out"},
		"s3://b/out":                  {Source: "s3://b/out"},
		"job/train/%2E%2E/other":      {},
	} {
		t.Run(source, func(t *testing.T) {
			data := []cluster.DataSource{{Source: source}}
			j := testJob("next", 1)
			j.TaskGroups[0].Workspace = &cluster.Workspace{Data: data}
			if err := h.Snapshot().PinData(j); (err != nil) != (want.Source == "") {
				t.Fatalf("got the error %v, want %+v", err, want)
			}
			if want.Source != "" && data[0] != want {
				t.Errorf("got %+v, want %+v", data[0], want)
			}
		})
	}
}
