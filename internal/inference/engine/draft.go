package engine

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// Sizes are bytes in floating point, so that the numbers in a hostile file cannot overflow.
const (
	mib = 1 << 20
	gib = 1 << 30

	maxSmallFile = mib
	maxIndex     = 32 * mib // of a model's tensors
	maxNumber    = 1 << 24  // of tokens or MiB
)

// Names of the files in Plan.Added.
const (
	requirementsFile = "rx-requirements.txt"
	condaFile        = "rx-environment.yml"
)

// A draft is a Plan in the making. An engine's plan function may change the options: it fills in the defaults, and
// takes the arguments that it understands.
type draft struct {
	Options
	Plan
	source       Source
	paths        []string // sorted
	sizes        map[string]float64
	config       modelConfig // from config.json, if there is one
	requirements []string
}

func newDraft(s Source, o Options) *draft {
	d := &draft{Options: o, source: s, sizes: map[string]float64{}}
	for _, f := range s.Files {
		d.sizes[f.Path] = float64(max(f.Size, 0))
	}
	d.paths = slices.Sorted(maps.Keys(d.sizes))
	return d
}

func invalid(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeInvalid, format, args...)
}

// complete returns the plan for an engine that recognizes the model.
func (d *draft) complete(ctx context.Context, e entry) (*Plan, error) {
	if err := d.checkOptions(e); err != nil {
		return nil, err
	}
	p := &d.Program
	*p = cluster.ModelProgram{
		Engine: e.name, Image: d.Image, Command: strings.Fields(e.command), Env: maps.Clone(commonEnv),
		Protocol: cmp.Or(d.Protocol, e.protocol), Packages: d.Packages,
	}
	maps.Copy(p.Env, e.env)
	d.requirements = strings.Fields(e.packages)
	if d.GPUs > 0 && e.gpuPackages != "" {
		d.requirements = strings.Fields(e.gpuPackages)
	}
	if e.name != Command {
		p.Packages = cluster.PythonRequest{Version: d.Packages.Version, With: slices.Clone(d.Packages.With)}
		d.keepNamedFiles()
	}

	if err := e.plan(d, ctx); err != nil {
		return nil, err
	}
	if d.Slots < 0 || d.Slots > cluster.MaxServerSlots {
		return nil, invalid("--slots must be between 1 and %d, not %d", cluster.MaxServerSlots, d.Slots)
	}

	p.Command = append(p.Command, d.Args...)
	maps.Copy(p.Env, d.Env)
	p.Slots = d.Slots
	p.Health = cmp.Or(d.Health, p.Health)
	p.Paths = cmp.Or(d.Paths, p.Paths)
	p.Trial = cmp.Or(d.Trial, p.Trial)
	d.listPackages(e)
	slices.Sort(d.Files)
	d.Files = slices.DeleteFunc(slices.Compact(d.Files), func(f string) bool { return d.Added[f] != "" })
	d.Summary += fmt.Sprintf("; %d MiB of memory", p.MemoryMiB)
	if p.GPUMemoryMiB > 0 {
		d.Summary += fmt.Sprintf(" and %d MiB on GPUs", p.GPUMemoryMiB)
	}

	if text, err := json.Marshal(p); err != nil || len(text) > cluster.MaxProgram {
		return nil, invalid("the command, its variables and its trial request take %d bytes: shorten them to %d",
			len(text), cluster.MaxProgram)
	}
	return &d.Plan, nil
}

func (d *draft) checkOptions(e entry) error {
	switch {
	case d.Context < 0 || d.Context > maxNumber:
		return invalid("--context must be between 1 and %d, not %d", maxNumber, d.Context)
	case d.Context > 0 && e.protocol != cluster.ProtocolOpenAI:
		return invalid("--context does not apply to the engine %s", e.name)
	case d.Image != "" && (len(d.Packages.With) > 0 || d.Packages.Setup != ""):
		return invalid("nothing is installed in an image: leave out --image, or --with and --setup")
	case d.Image != "" && (d.Packages.File+d.Packages.Version != "" || len(d.Packages.Extras) > 0):
		return invalid("nothing is installed in an image: leave out --image, or --requirements, --python and --extra")
	case d.TrustRemoteCode && e.name != VLLM && e.name != Transformers:
		return invalid("--trust-remote-code does not apply to the engine %s", e.name)
	case e.name == Command:
		return nil
	case d.Packages.File+d.Packages.Setup != "" || len(d.Packages.Extras) > 0:
		return invalid("--requirements, --extra and --setup do not apply to the engine %s: add packages with --with", e.name)
	case cmp.Or(d.Protocol, e.protocol) != e.protocol:
		return invalid("the protocol of %s is %s, not %.50q", e.name, e.protocol, d.Protocol)
	case d.Paths != "" && e.protocol != cluster.ProtocolHTTP:
		return invalid("--paths does not apply to the engine %s", e.name)
	}
	for _, arg := range d.Args {
		if flag, _, _ := cutFlag(arg); slices.Contains(strings.Fields("--host --port "+e.fixed), flag) {
			return invalid("rxvision controls %s of %s: use the flags of `model deploy` before --, or give a whole command",
				flag, e.name)
		}
	}
	return nil
}

// listPackages writes the requirements to a file. The user's own requirement for a package replaces the engine's.
func (d *draft) listPackages(e entry) {
	packages := &d.Program.Packages
	switch {
	case d.Image != "":
		*packages = cluster.PythonRequest{}
	case e.isConda:
		packages.File = condaFile
		d.Added = map[string]string{condaFile: "channels:\n  - conda-forge\ndependencies:\n  - " + d.requirements[0] + "\n"}
	case len(d.requirements) > 0:
		for i, line := range d.requirements {
			if name := packageName(line); name != "" && requires(d.Packages.With, name) {
				d.requirements[i] = requirement.FindString(line)
			}
		}
		packages.File = requirementsFile
		d.Added = map[string]string{requirementsFile: strings.Join(d.requirements, "\n") + "\n"}
	}
}

// keepNamedFiles selects the files that the user's arguments name, such as a chat template.
func (d *draft) keepNamedFiles() {
	for _, arg := range d.Args {
		_, value, _ := cutFlag(arg)
		if file := path.Clean(strings.TrimPrefix(cmp.Or(value, arg), "{dir}/")); d.has(file) {
			d.Files = append(d.Files, file)
		}
	}
}

func cutFlag(arg string) (flag, value string, hasValue bool) {
	flag, value, hasValue = strings.Cut(arg, "=")
	return strings.ReplaceAll(flag, "_", "-"), value, hasValue
}

// take removes a flag from the user's arguments, and returns its last value. Spaces separate its names.
func (d *draft) take(names string) (last string, found bool) {
	var rest []string
	for i := 0; i < len(d.Args); i++ {
		flag, value, hasValue := cutFlag(d.Args[i])
		if !slices.Contains(strings.Fields(names), flag) {
			rest = append(rest, d.Args[i])
			continue
		}
		if !hasValue && i+1 < len(d.Args) {
			i++
			value = d.Args[i]
		}
		last, found = value, true
	}
	d.Args = rest
	return last, found
}

// takeNumbers takes the flags on which the reservation depends, and stores their values.
func (d *draft) takeNumbers(flags map[string]*int) error {
	for _, names := range slices.Sorted(maps.Keys(flags)) {
		value, found := d.take(names)
		if !found {
			continue
		}
		n, err := strconv.Atoi(value)
		if err != nil || n < 0 || n > maxNumber {
			return invalid("the memory to reserve depends on %s: give a number up to %d, not %.50q",
				strings.Fields(names)[0], maxNumber, value)
		}
		*flags[names] = n
	}
	return nil
}

// warnOf adds a notice for each of the flags that the user passes.
func (d *draft) warnOf(flags string) {
	for _, arg := range d.Args {
		if flag, _, _ := cutFlag(arg); slices.Contains(strings.Fields(flags), flag) {
			d.notice("The default memory does not allow for %s. Set --memory.", flag)
		}
	}
}

func (d *draft) notice(format string, args ...any) {
	d.Notices = append(d.Notices, fmt.Sprintf(format, args...))
}

// pass adds arguments to the command.
func (d *draft) pass(args ...any) {
	for _, arg := range args {
		d.Program.Command = append(d.Program.Command, fmt.Sprint(arg))
	}
}

// chooseContext sets the tokens of a conversation. The model's own limit is 0 if it is unknown.
func (d *draft) chooseContext(limit float64) error {
	if limit < 1 {
		limit = maxNumber
	}
	if float64(d.Context) > limit {
		return invalid("a context of %d tokens is longer than the model's %.0f: lower --context", d.Context, limit)
	}
	usual := 4096.0
	if d.GPUs > 0 {
		usual = 8192
	}
	d.Context = cmp.Or(d.Context, int(min(limit, usual)))
	return nil
}

// reserve returns a size in MiB, rounded up to a multiple of 32.
func reserve(size float64) int { return 32 * int(math.Ceil(min(size/mib, 1<<30)/32)) }

func (d *draft) has(file string) bool {
	_, found := d.sizes[file]
	return found
}

// find returns the files with one of some extensions, which spaces separate.
func (d *draft) find(extensions string) (files []string) {
	list := strings.Fields(extensions)
	for _, file := range d.paths {
		if slices.Contains(list, strings.ToLower(path.Ext(file))) && !strings.HasPrefix(path.Base(file), ".") {
			files = append(files, file)
		}
	}
	return files
}

func (d *draft) sizeOf(files []string) (sum float64) {
	for _, file := range files {
		sum += d.sizes[file]
	}
	return sum
}

// readStart returns at most n bytes of a file, or nothing if it is missing.
func (d *draft) readStart(ctx context.Context, file string, n int) (data []byte, _ error) {
	if !d.has(file) {
		return nil, nil
	}
	err := d.source.Read(ctx, file, func(r io.Reader) (err error) {
		data, err = io.ReadAll(io.LimitReader(r, int64(n)))
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", file, err)
	}
	return data, nil
}

// read returns a whole file, or nothing if it is missing.
func (d *draft) read(ctx context.Context, file string, limit int) ([]byte, error) {
	data, err := d.readStart(ctx, file, limit+1)
	if len(data) > limit {
		return nil, invalid("%s is larger than %d bytes", file, limit)
	}
	return data, err
}

func jsonTrial(route, body string) *cluster.TrialRequest {
	return &cluster.TrialRequest{Path: route, ContentType: "application/json", Body: []byte(body)}
}

// tryText sets a trial request that generates one token.
func (d *draft) tryText(hasTemplate bool) {
	const start = `{"model":"{name}","max_tokens":1,"temperature":0,`
	d.Program.Trial = jsonTrial("/v1/chat/completions", start+`"messages":[{"role":"user","content":"Hello"}]}`)
	if !hasTemplate {
		d.Program.Trial = jsonTrial("/v1/completions", start+`"prompt":"Hello"}`)
		d.notice("The model has no chat template. Call it with /v1/completions.")
	}
}
