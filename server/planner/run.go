package planner

import (
	"cmp"
	"fmt"
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/shell"
	"github.com/rxvision/rxvision/server/jobspec"
)

// Limits of a sweep.
const (
	maxItems      = 256
	maxSweepNames = 32
)

// run returns a job with one group, or one for each item of a sweep.
func (s *scope) run(r *apitype.RunRequest) (*draft, error) {
	const maxMistakenMiB = 32
	if err := checkRun(r); err != nil {
		return nil, err
	}
	if r.Code == "" && s.purpose != ToCheck {
		return nil, invalid("the location of the code is empty: upload the folder first")
	}
	if r.Interactive && !s.ACL.Allow(acl.AllocExec, s.Namespace, "") {
		return nil, cluster.Errorf(cluster.CodeForbidden, "Permission denied: -i and -t need %s",
			s.ACL.Lack(acl.AllocExec, s.Namespace, ""))
	}
	items, err := sweepItems(r)
	if err != nil {
		return nil, err
	}
	data, err := s.dataList(r.Data...)
	if err != nil {
		return nil, err
	}
	f, err := s.userJob(r.JobOptions, cmp.Or(r.Project, "run"))
	if err != nil {
		return nil, err
	}

	if n := s.snap.Namespace(nil, s.Namespace); r.HostNetwork && n.DeniesHostNetwork() {
		return nil, invalid("--host-network needs a grant: leave it out, or %s", n.HostNetworkAdvice())
	}

	var links string
	if f.Mounts, links, err = s.mounts(r); err != nil {
		return nil, err
	}

	cpu, memoryMiB := s.runDefaults(r.Nodes)
	f.Resources = withDefaults(s.resources, cpu, memoryMiB)
	f.Code = r.Code
	f.Requirements = r.Requirements
	f.Bridge = r.Listens && !s.planner.SingleUser
	f.HostNetwork = r.HostNetwork
	f.Meta[apitype.MetaCommit] = r.Commit
	if r.Parallel > 0 {
		f.Meta[cluster.MetaMaxParallel] = strconv.Itoa(r.Parallel)
	}
	for i, values := range items {
		g := runGroup(r, values, data)
		g.Meta[cluster.MetaLinks] = links
		if len(r.Sweep) > 0 {
			g.Name = numbered("item", i, len(items))
		}
		f.Groups = append(f.Groups, g)
	}

	d := &draft{file: f, drivers: s.commandDrivers()}
	if r.Image != "" {
		d.drivers = []string{jobspec.DriverDocker, jobspec.DriverPodman}
	}
	if mib := *f.Resources.MemoryMiB; mib <= maxMistakenMiB {
		d.notices = append(d.notices, fmt.Sprintf("warning: --memory %d is in MiB; for GiB, write %[1]dG", mib))
	}
	if value(s.resources.MemoryMiB) == 0 && memoryMiB > runMemoryMiB {
		d.notices = append(d.notices, fmt.Sprintf("each task gets %d MiB of memory; --memory changes that", memoryMiB))
	}
	needsLauncher := r.Nodes > 1 && value(s.resources.GPUs) > 1
	if needsLauncher && strings.HasPrefix(path.Base(r.Command[0]), "python") {
		d.notices = append(d.notices, "the command runs once on each node: use torchrun, unless it starts a process "+
			"for each GPU itself, as Lightning does")
	}
	return d, nil
}

// checkRun returns an error for settings that contradict each other.
func checkRun(r *apitype.RunRequest) error {
	switch {
	case len(r.Command) == 0 || strings.TrimSpace(r.Command[0]) == "":
		return invalid("the command is empty")
	case r.Image != "" && r.Requirements != "":
		return invalid("--requirements does not apply to --image: install the packages in the image")
	case r.Image != "" && (r.Python+r.Setup != "" || len(r.Extras)+len(r.With) > 0):
		return invalid("--python, --extra, --with and --setup do not apply to --image: install the packages in the image")
	case r.Requirements != "" && cluster.PythonFormatOf(r.Requirements) == "":
		return invalid("--requirements: %.100q is not %s", r.Requirements, jobspec.PythonFiles)
	case r.Requirements == "" && len(r.Extras) > 0:
		return invalid("--extra needs a pyproject.toml or a setup.py that describes a package")
	case r.Interactive && (r.Nodes > 1 || len(r.Sweep) > 0):
		return invalid("-i and -t connect to one command: leave out --nodes and --sweep, or use `rxvision job shell`")
	case r.Parallel < 0 || (r.Parallel > 0 && len(r.Sweep) == 0):
		return invalid("--parallel needs --sweep, and a positive number")
	case len(r.Sweep) > maxSweepNames:
		return invalid("--sweep is given %d times: use at most %d names", len(r.Sweep), maxSweepNames)
	case r.StuckAfter < 0 || (r.RestartStuck && r.StuckAfter == 0):
		return invalid("--stuck-after must be positive, or 0 without --restart-stuck")
	case r.ResumeIf != "" && len(r.ResumeArgs) == 0:
		return invalid("--resume-if needs --resume-args")
	case len(r.ResumeArgs) > 0 && dropsArguments(r.Command):
		return invalid(`the shell would ignore --resume-args: write sh -c 'COMMAND "$@"' sh`)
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

// runGroup returns the group for one item's values.
func runGroup(r *apitype.RunRequest, values map[string]string, data string) group {
	var pairs []string
	for name, value := range values {
		pairs = append(pairs, "${"+name+"}", "${"+name+"}", "{"+name+"}", value) // the first is a shell's variable
	}
	fill := strings.NewReplacer(pairs...).Replace

	command := mapped(r.Command, fill)
	if r.Interactive {
		command = shell.Guest(shell.VerbRun, command...)
	}
	g := commandGroup(command, data)
	g.Count = cmp.Or(r.Nodes, 1)
	if r.Image != "" {
		g.Config = "image = " + quote(r.Image) + "\n" + g.Config
		if r.HostNetwork {
			g.Config = "network_mode = \"host\"\n" + g.Config
		}
	}
	g.Env = map[string]string{}
	for name, value := range r.Env {
		g.Env[name] = fill(value)
	}

	maps.Copy(g.Meta, values)
	asPattern := func(folder string) string { return strings.ReplaceAll(path.Clean(fill(folder)), " ", "?") }
	g.Meta[cluster.MetaScratch] = strings.Join(mapped(r.Scratch, asPattern), " ")
	if r.Resume != "" {
		g.Meta[cluster.MetaResume] = cluster.JobPrefix + r.Resume
	}
	if len(r.ResumeArgs) > 0 {
		g.Meta[cluster.MetaResumeArgs] = toJSON(mapped(r.ResumeArgs, fill))
	}
	if r.ResumeIf != "" {
		g.Meta[cluster.MetaResumeIf] = path.Clean(fill(r.ResumeIf))
	}
	if r.Nodes > 1 || path.Base(r.Command[0]) == "torchrun" { // which also needs a free port on one node
		g.Meta[cluster.MetaGang] = "true"
	}
	addEnvironment(g.Meta, r, fill)
	if r.StuckAfter > 0 {
		g.Meta[cluster.MetaStuckAfter] = r.StuckAfter.String()
	}
	if r.RestartStuck {
		g.Meta[cluster.MetaStuckRestart] = "true"
	}
	return g
}

// addEnvironment adds the keys for a run's Python environment. fill inserts the values of a sweep.
func addEnvironment(meta map[string]string, r *apitype.RunRequest, fill func(string) string) {
	meta[cluster.MetaPythonVersion] = fill(r.Python)
	meta[cluster.MetaPythonExtras] = fill(strings.Join(r.Extras, " "))
	meta[cluster.MetaPythonSetup] = fill(r.Setup)
	if len(r.With) > 0 {
		meta[cluster.MetaPythonWith] = toJSON(mapped(r.With, fill))
	}
	if r.CPUFallback {
		meta[cluster.MetaCPUFallback] = "true"
	}
}

var (
	valueName  = regexp.MustCompile(`^[A-Za-z][\w./@-]{0,63}$`)
	valueRange = regexp.MustCompile(`^(\d{1,9})\.\.(\d{1,9})$`)
)

// sweepItems returns all combinations of a sweep's values. A run without a sweep has one item without values.
func sweepItems(r *apitype.RunRequest) ([]map[string]string, error) {
	uses := strings.Join(slices.AppendSeq(slices.Clone(r.Command), maps.Values(r.Env)), "\n")
	common := *r
	common.Sweep = nil
	commonText := toJSON(common)
	itemBytes := len(commonText)

	items := []map[string]string{{}}
	for _, list := range r.Sweep {
		name, text, _ := strings.Cut(list, "=")
		values := expandRanges(strings.Split(text, ","))
		_, repeated := items[0][name]
		isOurs := strings.HasPrefix(name, "rx") && strings.Contains(name, "_")
		switch {
		case !valueName.MatchString(name) || isOurs:
			return nil, invalid("--sweep: %.80q cannot be the name of a value: use the form optim.lr=0.1,0.01", name)
		case len(values) == 0 || slices.Contains(values, ""):
			return nil, invalid("--sweep: %s has an empty value: use the form %[1]s=0.1,0.01 or %[1]s=1..5", name)
		case repeated:
			return nil, invalid("--sweep: %s is given twice", name)
		case strings.Count(uses, "{"+name+"}") == strings.Count(uses, "${"+name+"}"):
			return nil, invalid(
				"--sweep: all items would be the same, because neither the command nor --env has {%s} without a $", name)
		case len(items)*len(values) > maxItems:
			return nil, invalid("--sweep: it has more than %d items: split it, or dispatch a parameterized job", maxItems)
		}

		longest := slices.MaxFunc(values, func(a, b string) int { return len(a) - len(b) })
		itemBytes += len(longest) * (1 + strings.Count(commonText, "{"+name+"}"))
		items = combine(items, name, values)
	}
	return items, checkSize(len(items), itemBytes)
}

// combine returns a copy of each item for each value of a name.
func combine(items []map[string]string, name string, values []string) (combined []map[string]string) {
	for _, item := range items {
		for _, value := range values {
			next := maps.Clone(item)
			next[name] = value
			combined = append(combined, next)
		}
	}
	return combined
}

// expandRanges replaces each range by its numbers. It stops shortly after maxItems.
func expandRanges(words []string) (values []string) {
	for _, word := range words {
		m := valueRange.FindStringSubmatch(word)
		if m == nil {
			values = append(values, word)
			continue
		}
		first, _ := strconv.Atoi(m[1])
		last, _ := strconv.Atoi(m[2])
		for i := 0; i <= max(first-last, last-first) && len(values) <= maxItems; i++ {
			n := first + i*cmp.Compare(last, first)
			values = append(values, fmt.Sprintf("%0*d", min(len(m[1]), len(m[2])), n))
		}
	}
	return values
}
