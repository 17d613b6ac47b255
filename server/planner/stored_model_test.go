package planner

import (
	"archive/tar"
	"fmt"
	"io"
	"path"
	"slices"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestPushStored(t *testing.T) {
	// A graph with one initializer, whose data is in the file w.
	const graph = "\x3a\x13\x2a\x11\x6a\x0d\x0a\x08location\x12\x01w\x70\x01"
	r := newRegion(t)
	folder, err := r.Service.StoreFolder(t.Context(), "default", "run", fstest.MapFS{
		"a/best.onnx": {Data: []byte(graph)}, "a/last.onnx": {}, "a/w": {}, "a/train.py": {},
		"hub/onnx/model.onnx": {}, "hub/config.json": {}, "hub/model.safetensors": {},
		"flow/MLmodel": {Data: []byte("flavors: {onnx: {data: b.onnx}}")}, "flow/a.onnx": {}, "flow/b.onnx": {},
		"triton/config.pbtxt": {}, "triton/1/model.onnx": {}, "triton/.env": {},
	})
	rxtest.Must(t, err)

	for at, want := range map[string]string{
		"a/best.onnx": "[1/model.onnx 1/w]", "a": "2 ONNX files", "missing": "no ONNX file",
		"hub": "[1/config.json 1/model.onnx]", "flow": "[1/model.onnx]", "triton": "[1/model.onnx config.pbtxt]",
	} {
		t.Run(at, func(t *testing.T) {
			var names []string
			list := func(body io.Reader) (*cluster.ModelVersion, error) {
				archive := tar.NewReader(body)
				for h, err := archive.Next(); err == nil; h, err = archive.Next() {
					names = append(names, path.Clean(h.Name))
				}
				slices.Sort(names)
				return nil, nil
			}
			_, err := r.planner.PushStored(t.Context(), "default", apitype.StoredModel{Location: folder + "/" + at}, list)
			wantText(t, fmt.Sprint(names, err), want)
		})
	}
}

func TestUltralyticsIsNotTrusted(t *testing.T) {
	r := newRegion(t)
	pinned := "==" + jobgen.UltralyticsVersion
	for stated, want := range map[string]string{"8.4.7": "<=8.4.7", "8.3.7": pinned, "8.4.7 @ file:a": pinned} {
		plan := r.submit(aConversion + `, "Kind": "ultralytics", "LibraryVersion": "` + stated + `"}`)
		g := r.job(plan.JobID).TaskGroups[0]
		wantText(t, g.PythonRequest().With, want)
		if g.Workspace.Tenant&cluster.TrustedTenant != 0 {
			t.Error("a job that loads a pickle shares the cache of evaluations")
		}
	}
}
