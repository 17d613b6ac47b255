// Package quality writes the jobs that score a model version on labeled data, and that search for a faster version. It
// also holds their Python program, which sends the data to workers that it starts itself.
package quality

import (
	"cmp"
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/jobgen"
)

//go:embed program/*.py program/*.txt
var files embed.FS

// Program returns the code of the jobs.
func Program() fs.FS {
	program, _ := fs.Sub(files, "program") // cannot fail: the path is valid
	return program
}

// Paths in the working directory of a job.
const (
	DataDir      = "data"
	ResultFile   = "result.json"  // a Result, or an Optimized
	DetailsFile  = "details.json" // the classes and the mistakes, as the API returns them
	OptimizedDir = "optimized"    // the faster model, in Triton's layout
)

// DefaultTolerance is one point of accuracy or mAP.
const DefaultTolerance = 0.01

// Recipes lists the ways to quantize a model. Those with the library's defaults are tried only on request.
var Recipes = []string{"static", "dynamic", "static-defaults", "dynamic-defaults"}

// A Result is the ResultFile of an evaluation.
type Result struct {
	DataDigest     string
	Inputs, Failed int64
	Main           string
	Metrics        map[string]float64
}

// Optimized is the ResultFile of an optimization.
type Optimized struct {
	Chosen      string // the recipe of the model in OptimizedDir, or "" if there is none
	Description string
}

// Check returns an error for an invalid setting. The optimization may be nil.
func Check(spec *cluster.EvaluationSpec, o *cluster.Optimization) error {
	const maxSecrets = 4
	s := &spec.Settings
	texts := []string{spec.Data, spec.NodePool, s.Annotations, s.Split, s.LabelColumn, s.Columns, s.ClassNames}
	for _, text := range append(texts, spec.Secrets...) {
		if len(text) > cluster.MaxEvaluationText || strings.ContainsFunc(text, unicode.IsControl) {
			return fmt.Errorf("%.50q is not one line of at most %d bytes", text, cluster.MaxEvaluationText)
		}
	}
	for _, path := range []string{s.Annotations, s.ClassNames} {
		if path != "" && !filepath.IsLocal(path) {
			return fmt.Errorf("%q is not in the data: use a path relative to the data's folder", path)
		}
	}
	switch {
	case spec.Data == "" || strings.ContainsFunc(spec.Data, unicode.IsSpace) || strings.Contains(spec.Data, "#"):
		return fmt.Errorf("the data %q is not one folder or bucket: write a space as %%20, and # as %%23", spec.Data)
	case len(spec.Secrets) > maxSecrets:
		return fmt.Errorf("there are more than %d secrets", maxSecrets)
	case s.MemoryMiB < 0:
		return errors.New("the memory is negative")
	case o == nil:
		return nil
	case !(o.Tolerance > 0 && o.Tolerance < 1) || !(o.Agreement >= 0 && o.Agreement < 1):
		return errors.New("the tolerance and the agreement must be between 0 and 1: one point of accuracy is 0.01")
	}
	for _, name := range o.Recipes {
		if !slices.Contains(Recipes, name) {
			return fmt.Errorf("unknown recipe %.50q: use %s", name, strings.Join(Recipes, ", "))
		}
	}
	return nil
}

// Job returns the job that evaluates a version or, if o is not nil, optimizes it. The caller sets its name, namespace,
// driver and code. The job runs no code that a user can choose, so of the secrets it takes only those for a bucket.
func Job(v *cluster.ModelVersion, spec *cluster.EvaluationSpec, o *cluster.Optimization) *jobgen.Run {
	const pythonMiB = 3072 // for the libraries, and the objects in some thousand photos
	var worker jobgen.Deployment
	worker.MakeRoom(v)

	s := &spec.Settings
	script, memory := "evaluate", pythonMiB+worker.MemoryMiB
	flags := [][2]string{
		{"annotations", s.Annotations},
		{"split", s.Split},
		{"label-column", s.LabelColumn},
		{"columns", s.Columns},
		{"class-names", s.ClassNames},
	}
	if o != nil {
		script = "optimize"
		memory += (max(len(o.Recipes), 2) + 1) * worker.MemoryMiB // for each recipe, and for the calibration
		flags = append(flags, [2]string{"recipes", strings.Join(o.Recipes, ",")},
			[2]string{"tolerance", fmt.Sprint(o.Tolerance)}, [2]string{"agreement", fmt.Sprint(o.Agreement)})
	}
	command := []string{"python", script + ".py", v.Model, DataDir}
	for _, flag := range flags {
		if flag[1] != "" {
			command = append(command, "--"+flag[0]+"="+flag[1])
		}
	}

	return &jobgen.Run{
		Command: command, Worker: v.Model + ":" + strconv.FormatUint(v.Version, 10),
		Workspace: cluster.Workspace{
			Python: "requirements-" + script + ".txt", Data: []cluster.DataSource{{Name: DataDir, Source: spec.Data}},
		},
		Secrets: spec.Secrets, SecretNames: cluster.BucketVariables, NodePool: spec.NodePool, Spot: spec.Spot,
		Nodes: 1, CPU: 500, MemoryMiB: cmp.Or(s.MemoryMiB, memory), StuckAfter: time.Hour,
	}
}
