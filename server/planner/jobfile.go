package planner

import (
	_ "embed"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"text/template"
	"time"

	"github.com/hashicorp/hcl/v2/hclwrite"
	"github.com/zclconf/go-cty/cty"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

//go:embed job.nomad.hcl.tmpl
var jobTemplate string

// A jobFile holds the values for the template. Keys of maps must have been validated.
type jobFile struct {
	Name, Namespace string
	Priority        int
	TimeLimit       time.Duration // of each group
	Meta            map[string]string
	Resources       apitype.Resources
	Driver          string
	Bridge          bool
	HostNetwork     bool // takes precedence over Bridge
	Borrows         bool // see cluster.MetaPreemptible
	ForRelease      bool // see cluster.MetaRelease
	NeedsCUDA       bool // the node must have NVIDIA's driver
	Groups          []group
	Mounts          []mount

	Code, Requirements string   // see cluster.MetaCode and cluster.MetaPython
	Python             string   // see cluster.MetaPythonVersion
	Secrets            []string // paths of variables
	SecretNames        []string // of the items to take from those; nil for all

	Service *service // nil for a batch job
}

// A group has one task.
type group struct {
	Name, Task          string
	Count               int
	Meta, TaskMeta, Env map[string]string
	Config              string // the body of the task's config block
	Restarts            bool   // a batch task continues after a crash
}

// A service holds the settings of a job that serves a model.
type service struct {
	Min, Max int // replicas
	Canary   bool
	Program  bool // a start may install packages and load a large model
}

// HCL returns the job file.
func (f *jobFile) HCL() string {
	jobMeta := map[string]string{}
	if value(f.Resources.Spot) {
		jobMeta[cluster.MetaSpot] = "allow"
	}
	if f.ForRelease {
		jobMeta[cluster.MetaRelease] = "true"
	}
	groupMeta := map[string]string{}
	if f.TimeLimit != 0 {
		groupMeta[cluster.MetaMaxRunDuration] = f.TimeLimit.String()
	}
	if f.Borrows {
		groupMeta[cluster.MetaPreemptible] = "true"
	}
	if f.Code != "" {
		groupMeta[cluster.MetaCode] = f.Code
		groupMeta[cluster.MetaPython] = f.Requirements
		groupMeta[cluster.MetaPythonVersion] = f.Python
	}

	t := template.Must(template.New("").Funcs(template.FuncMap{
		"quote": quote, "strings": block, "resources": resourcesBlock, "loadSecrets": f.loadSecrets,
		"pool":      func() string { return value(f.Resources.NodePool) },
		"jobMeta":   func() string { return metaBlock(jobMeta, f.Meta) },
		"groupMeta": func(g group) string { return metaBlock(groupMeta, g.Meta) },
	}).Parse(jobTemplate))
	var text strings.Builder
	_ = t.Execute(&text, f) // the template and the types of its data are fixed

	const maxFormatted = 64 << 10 // bytes; formatting takes hundreds of times that much memory
	if text.Len() > maxFormatted {
		return text.String()
	}
	return string(hclwrite.Format([]byte(text.String())))
}

func quote(text string) string { return string(hclwrite.TokensForValue(cty.StringVal(text)).Bytes()) }

// block returns a block of strings after a blank line, or "" if there are none.
func block(name string, values map[string]string) string {
	if len(values) == 0 {
		return ""
	}
	keys := slices.Sorted(maps.Keys(values))
	line := "%s = %s\n"
	if slices.ContainsFunc(keys, func(key string) bool { return !variableName.MatchString(key) }) {
		name += " =" // only an object can have quoted keys
		line = "%q = %s\n"
	}

	var lines strings.Builder
	for _, key := range keys {
		fmt.Fprintf(&lines, line, key, quote(values[key]))
	}
	return fmt.Sprintf("\n\n%s {\n%s}", name, &lines)
}

// metaBlock returns a meta block with the values of two maps that are not empty.
func metaBlock(a, b map[string]string) string {
	all := maps.Clone(a)
	maps.Copy(all, b)
	maps.DeleteFunc(all, func(_, value string) bool { return value == "" })
	return block("meta", all)
}

// literal quotes a string for a config block, which the node evaluates once more.
func literal(text string) string {
	return quote(strings.ReplaceAll(strings.ReplaceAll(text, "${", "$${"), "%{", "%%{"))
}

// commandGroup returns a group that runs a command, and stores its working directory. See scope.dataList for data.
func commandGroup(command []string, data string) group {
	config := "command = " + literal(command[0])
	if len(command) > 1 {
		config += "\nargs = [" + strings.Join(mapped(command[1:], literal), ", ") + "]"
	}
	return group{
		Name: "run", Task: "main", Count: 1, Config: config,
		Meta: map[string]string{cluster.MetaCheckpoint: "true", cluster.MetaData: data},
	}
}

func mapped(words []string, change func(string) string) (changed []string) {
	for _, word := range words {
		changed = append(changed, change(word))
	}
	return changed
}

// numbered returns the name of the group with index i among n, so that the names sort in order.
func numbered(prefix string, i, n int) string {
	return fmt.Sprintf("%s-%0*d", prefix, len(strconv.Itoa(n)), i+1)
}

// loadSecrets returns a template for a file with the items of a variable as environment variables.
func (f *jobFile) loadSecrets(path string) string {
	line := "{{ .K }}={{ .V | toJSON }}\n"
	if f.SecretNames != nil {
		line = fmt.Sprintf(`{{ if eq .K "%s" }}%s{{ end }}`, strings.Join(f.SecretNames, `" "`), line)
	}
	return fmt.Sprintf("{{ with nomadVar %q }}{{ range .Tuples }}%s{{ end }}{{ end }}", path, line)
}
