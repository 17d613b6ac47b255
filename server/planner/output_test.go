package planner

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/checkpoint"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/registry"
)

// CheckModel stands in for a node.
func (*region) CheckModel(context.Context, *cluster.ModelRef) (*cluster.ModelVersion, error) {
	return &cluster.ModelVersion{Platform: "onnxruntime_onnx"}, nil
}

// complete lets a job succeed with some files, each as PATH or PATH=CONTENTS.
func (r *region) complete(plan *apitype.JobPlan, files string) {
	task := r.PlaceJob(plan.JobID, plan.EvalID)[0]
	task.Start()
	for file := range strings.FieldsSeq(files) {
		name, text, _ := strings.Cut(file, "=")
		task.Write(name, cmp.Or(text, "x"))
	}
	rxtest.Must(r.t, task.Finish(checkpoint.Succeeded))
	task.EndAs(cluster.AllocClientComplete)

	eval := *r.State().Snapshot().Eval(nil, plan.EvalID)
	eval.Status = cluster.EvalStatusComplete
	r.MustApply(&state.UpdateEvals{Evals: []*cluster.Evaluation{&eval}})
}

// finish registers a job's output. It returns the output's text, and the files of its version.
func (r *region) finish(id string) string {
	blobs, err := blob.OpenStore(r.t.Context(), "file://"+r.t.TempDir(), nil)
	rxtest.Must(r.t, err)
	defer blobs.Close()
	receipts, err := blobs.Sub(r.t.Context(), "uploads")
	rxtest.Must(r.t, err)
	registrar := &Registrar{
		Store: r, Trees: r.Service, IsLeader: r.IsLeader, Logger: slog.Default(),
		Registry: registry.New(registry.Config{
			Store: r, Blobs: blobs, Receipts: receipts, Checker: r, Logger: slog.Default(),
		}),
		Rights: func(cluster.Submitter) (*acl.ACL, error) { return r.caller.ACL, nil },
	}
	rxtest.Must(r.t, registrar.finish(r.t.Context(), r.job(id)))

	o := r.job(id).Output
	var files []string
	if v := r.State().Snapshot().ModelVersion(nil, o.Model, o.Version); v != nil {
		for _, f := range v.Manifest.Files {
			files = append(files, f.Path)
		}
	}
	return fmt.Sprintln(files, o.Text)
}

const export = "export/model.onnx export/test_data_set_0/x export/test_data_set_1/x"

func TestOutputs(t *testing.T) {
	for name, tc := range map[string]struct {
		request, files string
		meanwhile      func(r *region, job string)
		want           string
	}{
		"a conversion takes only the model's files": {
			request: aConversion, files: export + " export/model.onnx.source export/config.pbtxt export/a.py other",
			want: "[1/model.onnx 1/test_data_set_0/x 1/test_data_set_1/x]",
		},
		"the request adds the source and the settings": {
			request: aConversion + `, "Source": "hf://a/b", "Parameters": {"a": "b"}`, files: export,
			want: "[1/model.onnx 1/model.onnx.source 1/test_data_set_0/x 1/test_data_set_1/x config.pbtxt]",
		},
		"an export needs samples": {request: aConversion, files: "export/model.onnx", want: "[] the job's files lack"},
		"an optimization": {
			request: aQuantization,
			files:   `optimized/1/model.onnx optimized/labels.txt result.json={"Chosen":"static","Description":"faster"}`,
			want:    "[1/model.onnx labels.txt] faster",
		},
		"no gain": {request: aQuantization, files: `result.json={"Description":"slower"}`, want: "[] slower"},
		"the submitter has lost a right": {
			request: aConversion, files: export, want: "[] Permission denied",
			meanwhile: func(r *region, _ string) { r.caller.ACL = rights(r.t, maySubmit) },
		},
		"another tenant has taken the name": {
			request: aConversion + `, "Model": "new"`, files: export, want: `[] model "new" was deleted meanwhile, or`,
			meanwhile: func(r *region, _ string) {
				r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "other"}}})
				v := &cluster.ModelVersion{Model: "new", Digest: fmt.Sprintf("sha256:%064x", 2)}
				r.MustApply(&state.CreateModelVersion{Namespace: "other", Version: v})
			},
		},
		"the job was edited": {
			request: aConversion, files: export, want: "[] its job was stopped or changed",
			meanwhile: func(r *region, job string) {
				j := cluster.Clone(r.job(job))
				j.Priority++
				r.MustApply(&state.RegisterJob{Job: j})
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRegion(t)
			plan := r.submit(tc.request + "}")
			if !r.job(plan.JobID).Trusted() {
				t.Error("users can enter the job")
			}
			r.complete(plan, tc.files)
			if tc.meanwhile != nil {
				tc.meanwhile(r, plan.JobID)
			}
			wantText(t, r.finish(plan.JobID), tc.want)
		})
	}
}

func TestConversionIsReused(t *testing.T) {
	r := newRegion(t)
	first := r.submit(aConversion + "}")
	wantText(t, r.submit(aConversion+"}").JobID, first.JobID)

	r.complete(first, export)
	r.finish(first.JobID)
	r.upload("weights")
	wantText(t, r.submit(aConversion+"}").JobID, first.JobID)

	r.upload("changed")
	if r.submit(aConversion + "}").Existing {
		t.Error("the export is reused for other weights")
	}
}
