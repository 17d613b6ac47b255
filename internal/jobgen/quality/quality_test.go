package quality

import (
	"io/fs"
	"math"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func TestJobRunsOnlyOurProgram(t *testing.T) {
	spec := &cluster.EvaluationSpec{Data: "s3://b/p", Secrets: []string{"nomad/jobs"}}
	spec.Settings.Columns = "-c"
	for script, o := range map[string]*cluster.Optimization{"evaluate": nil, "optimize": {Tolerance: 0.01}} {
		job := Job(&cluster.ModelVersion{Model: "m", Version: 3}, spec, o)
		for _, file := range []string{job.Command[1], job.Workspace.Python} {
			if _, err := fs.Stat(Program(), file); err != nil {
				t.Error(err)
			}
		}
		for _, want := range []string{
			`["` + script + `.py", "m", "data", "--columns=-c"`, `rx_worker = "m:3"`, `{{ if eq .K \"AWS_ACCESS_KEY_ID\"`,
		} {
			if hcl := job.HCL(); !strings.Contains(hcl, want) {
				t.Errorf("the job lacks %s:\n%s", want, hcl)
			}
		}
	}
}

func TestCheck(t *testing.T) {
	for want, change := range map[string]func(*cluster.EvaluationSpec, *cluster.Optimization){
		"not one folder":  func(s *cluster.EvaluationSpec, _ *cluster.Optimization) { s.Data += " numpy=job/mine" },
		"not in the data": func(s *cluster.EvaluationSpec, _ *cluster.Optimization) { s.Settings.ClassNames = "../x" },
		"not one line":    func(s *cluster.EvaluationSpec, _ *cluster.Optimization) { s.Settings.Split = "a\nb" },
		"between 0 and 1": func(_ *cluster.EvaluationSpec, o *cluster.Optimization) { o.Tolerance = math.NaN() },
		"unknown recipe":  func(_ *cluster.EvaluationSpec, o *cluster.Optimization) { o.Recipes = []string{"int4"} },
	} {
		spec := &cluster.EvaluationSpec{Data: "s3://b/p"}
		o := &cluster.Optimization{Tolerance: DefaultTolerance, Recipes: Recipes}
		if err := Check(spec, o); err != nil {
			t.Fatal(err)
		}
		change(spec, o)
		if err := Check(spec, o); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
