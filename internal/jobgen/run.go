package jobgen

import (
	"cmp"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/template"
	"time"

	"github.com/hashicorp/hcl/v2/hclwrite"
	"github.com/zclconf/go-cty/cty"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// MaxItems limits the items of a sweep.
const MaxItems = 256

// RunTask is the name of a run's task.
const RunTask = "main"

// A Run holds the settings of a batch job that runs a command in a folder.
type Run struct {
	Name, Namespace, NodePool string
	Priority                  int
	Meta                      map[string]string
	After                     []string // IDs of jobs

	Driver, Image string
	Command       []string
	Env           map[string]string
	Secrets       []string // paths of variables
	SecretNames   []string // of the items to take from those; nil for all
	Workspace     cluster.Workspace
	Worker        string // NAME:VERSION of the model for which the command starts workers, if it does

	// See cluster.MetaScratch and the keys beside it.
	Scratch, ResumeArgs []string
	ResumeIf            string

	Nodes, MilliGPUs int
	CPU, MemoryMiB   int // CPU in MHz
	Spot, Bridge     bool
	StuckAfter       time.Duration
	RestartStuck     bool

	Items    []map[string]string // the values of each item of a sweep; nil for a single run
	Parallel int

	Model string      // NAME:VERSION, if workers run it instead of a command
	Batch *batch.Spec // the work for that model
}

// BatchPriority is the default priority of a model's run over many inputs. It is below that of other jobs.
const BatchPriority = 20

// Predict makes the job run a version of a model over many inputs, with one group for each shard.
func (r *Run) Predict(v *cluster.ModelVersion, spec batch.Spec) {
	r.Model, r.Batch = fmt.Sprintf("%s:%d", v.Model, v.Version), &spec
	r.Driver = "onnx"
	r.Nodes = 1
	if r.MemoryMiB == 0 {
		const rowsMiB = 256 // for the inputs that are being read, and the rows that are being written
		d := Deployment{MilliGPUs: r.MilliGPUs}
		d.MakeRoom(v)
		r.MemoryMiB = d.MemoryMiB + rowsMiB
	}
}

// SetGPUs parses a number of GPUs, or a share of one.
func (r *Run) SetGPUs(text string) (err error) {
	r.MilliGPUs, err = parseGPUs(text)
	return err
}

var (
	valueName  = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9_]*$`)
	valueRange = regexp.MustCompile(`^(\d{1,9})\.\.(\d{1,9})$`)
)

// SetSweep sets the items to all combinations of some lists, each of the form NAME=A,B,C. In a list, 1..3 stands for
// 1,2,3. The command or a variable must use each name as {NAME}.
func (r *Run) SetSweep(lists []string) error {
	uses := strings.Join(slices.AppendSeq(slices.Clone(r.Command), maps.Values(r.Env)), "\n")
	for _, list := range lists {
		name, text, _ := strings.Cut(list, "=")
		values := expandRanges(strings.Split(text, ","))
		if r.Items == nil {
			r.Items = []map[string]string{{}}
		}
		_, repeated := r.Items[0][name]
		switch {
		case !valueName.MatchString(name) || strings.HasPrefix(name, "rx") && strings.Contains(name, "_"):
			return fmt.Errorf("%q cannot be the name of a value: use the form lr=0.1,0.01", name)
		case len(values) == 0 || slices.Contains(values, ""):
			return fmt.Errorf("%s has an empty value: use the form %[1]s=0.1,0.01 or %[1]s=1..5", name)
		case repeated:
			return fmt.Errorf("%s is given twice", name)
		case strings.Count(uses, "{"+name+"}") == strings.Count(uses, "${"+name+"}"):
			return fmt.Errorf("all items would be the same, because neither the command nor --env has {%s} without a $", name)
		case len(r.Items)*len(values) > MaxItems:
			return fmt.Errorf("it has more than %d items: split it, or dispatch a parameterized job", MaxItems)
		}

		var items []map[string]string
		for _, item := range r.Items {
			for _, value := range values {
				items = append(items, maps.Clone(item))
				items[len(items)-1][name] = value
			}
		}
		r.Items = items
	}
	return nil
}

// expandRanges replaces each range by its numbers. It stops shortly after MaxItems.
func expandRanges(words []string) (values []string) {
	for _, word := range words {
		m := valueRange.FindStringSubmatch(word)
		if m == nil {
			values = append(values, word)
			continue
		}
		first, _ := strconv.Atoi(m[1])
		last, _ := strconv.Atoi(m[2])
		for i := 0; i <= max(first-last, last-first) && len(values) <= MaxItems; i++ {
			n := first + i*cmp.Compare(last, first)
			values = append(values, fmt.Sprintf("%0*d", min(len(m[1]), len(m[2])), n))
		}
	}
	return values
}

// Check returns an error for settings that contradict each other. The servers check the rest.
func (r *Run) Check() error {
	switch {
	case r.Nodes < 1:
		return fmt.Errorf("--nodes is %d: use 1 or more", r.Nodes)
	case r.Parallel < 0 || (r.Parallel > 0 && r.Items == nil):
		return errors.New("--parallel needs --sweep, and a positive number")
	case r.StuckAfter < 0 || (r.RestartStuck && r.StuckAfter == 0):
		return errors.New("--stuck-after must be positive, or 0 without --restart-stuck")
	case r.ResumeIf != "" && len(r.ResumeArgs) == 0:
		return errors.New("--resume-if needs --resume-args")
	case len(r.ResumeArgs) > 0 && dropsArguments(r.Command):
		return errors.New(`the shell would ignore --resume-args: write sh -c 'COMMAND "$@"' sh`)
	}
	return nil
}

// dropsArguments reports whether a command has the form sh -c SCRIPT, in which the next word only names the shell.
func dropsArguments(command []string) bool {
	isShell := slices.Contains([]string{"sh", "bash", "dash", "zsh"}, path.Base(command[0]))
	if !isShell || len(command) != 3 {
		return false
	}
	return strings.HasPrefix(command[1], "-") && strings.HasSuffix(command[1], "c")
}

// runGroup is the data of one group in the template.
type runGroup struct {
	Name      string
	Meta, Env map[string]string
	Command   []string
	Batch     map[string]string
}

func (r *Run) group(name string, values map[string]string) runGroup {
	g := runGroup{Name: name, Meta: map[string]string{cluster.MetaCheckpoint: "true"}, Env: map[string]string{}}
	var pairs []string
	for name, value := range values {
		g.Meta[name] = value
		pairs = append(pairs, "${"+name+"}", "${"+name+"}", "{"+name+"}", value) // the first is a shell's variable
	}
	fill := strings.NewReplacer(pairs...).Replace
	for name, value := range r.Env {
		g.Env[name] = fill(value)
	}
	literal := strings.NewReplacer("${", "$${", "%{", "%%{").Replace // the node evaluates a config block once more
	for _, word := range r.Command {
		g.Command = append(g.Command, literal(fill(word)))
	}

	r.addRestoreKeys(g.Meta, fill)

	var data []string
	for _, d := range r.Workspace.Data {
		data = append(data, d.Name+"="+d.Source)
	}
	g.Meta[cluster.MetaCode] = r.Workspace.Code
	g.Meta[cluster.MetaPython] = r.Workspace.Python
	g.Meta[cluster.MetaResume] = r.Workspace.Resume
	g.Meta[cluster.MetaData] = strings.Join(data, " ")
	isTorchrun := r.Batch == nil && path.Base(r.Command[0]) == "torchrun" // it also needs a free port on one node
	if r.Nodes > 1 || isTorchrun {
		g.Meta[cluster.MetaGang] = "true"
	}
	if r.StuckAfter > 0 {
		g.Meta[cluster.MetaStuckAfter] = r.StuckAfter.String()
	}
	if r.RestartStuck {
		g.Meta[cluster.MetaStuckRestart] = "true"
	}
	maps.DeleteFunc(g.Meta, func(_, value string) bool { return value == "" })
	return g
}

// addRestoreKeys sets the keys for scratch folders and for resuming. The function fill inserts a sweep's values.
func (r *Run) addRestoreKeys(meta map[string]string, fill func(string) string) {
	var scratch []string
	for _, folder := range r.Scratch {
		scratch = append(scratch, strings.ReplaceAll(path.Clean(fill(folder)), " ", "?"))
	}
	meta[cluster.MetaScratch] = strings.Join(scratch, " ")

	var args []string
	for _, word := range r.ResumeArgs {
		args = append(args, fill(word))
	}
	if args != nil {
		text, _ := json.Marshal(args) // cannot fail for strings
		meta[cluster.MetaResumeArgs] = string(text)
	}
	if r.ResumeIf != "" {
		meta[cluster.MetaResumeIf] = path.Clean(fill(r.ResumeIf))
	}
}

func (r *Run) shard(i int) runGroup {
	g := r.group(fmt.Sprintf("worker-%0*d", len(strconv.Itoa(r.Batch.Shards)), i+1), nil)
	if !r.Batch.NeedsWorkDir() {
		delete(g.Meta, cluster.MetaCheckpoint)
	}
	g.Meta[cluster.MetaRequeue] = "true" // the default only for a group with code
	spec := *r.Batch
	spec.Shard = i
	g.Batch = spec.Block()
	return g
}

//go:embed run.nomad.hcl.tmpl
var runText string

// HCL returns the job file. A sweep has one group for each item.
func (r *Run) HCL() string {
	meta := map[string]string{cluster.MetaAfter: strings.Join(r.After, " ")}
	maps.Copy(meta, r.Meta)
	if r.Spot {
		meta[cluster.MetaSpot] = "allow"
	}
	if r.Parallel > 0 {
		meta[cluster.MetaMaxParallel] = strconv.Itoa(r.Parallel)
	}
	maps.DeleteFunc(meta, func(_, value string) bool { return value == "" })

	var groups []runGroup
	for i, values := range r.Items {
		groups = append(groups, r.group(fmt.Sprintf("item-%0*d", len(strconv.Itoa(len(r.Items))), i+1), values))
	}
	for i := 0; r.Batch != nil && i < r.Batch.Shards; i++ {
		groups = append(groups, r.shard(i))
	}
	if groups == nil {
		groups = append(groups, r.group("run", nil))
	}

	quote := func(text string) string { return string(hclwrite.TokensForValue(cty.StringVal(text)).Bytes()) }
	funcs := template.FuncMap{"quote": quote, "loadSecrets": r.loadSecrets}
	t := template.Must(template.New("").Funcs(funcs).Parse(runText))
	var text strings.Builder
	_ = t.Execute(&text, struct { // the template and its data are fixed
		*Run
		JobMeta map[string]string
		Groups  []runGroup
		GPUs    int
	}{r, meta, groups, r.MilliGPUs / 1000})
	return string(hclwrite.Format([]byte(text.String())))
}

// loadSecrets returns a template for a file with the items of a variable as environment variables.
func (r *Run) loadSecrets(path string) string {
	line := "{{ .K }}={{ .V | toJSON }}\n"
	if r.SecretNames != nil {
		line = fmt.Sprintf(`{{ if eq .K "%s" }}%s{{ end }}`, strings.Join(r.SecretNames, `" "`), line)
	}
	return fmt.Sprintf("{{ with nomadVar %q }}{{ range .Tuples }}%s{{ end }}{{ end }}", path, line)
}
