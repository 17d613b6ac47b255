package pyenv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
)

const (
	// resolutionLifetime is how long new runs reuse versions without asking the index.
	resolutionLifetime = 24 * time.Hour

	// Notes of entries.
	inputsNote = "inputs" // see helper.InspectCopy
	builtDir   = "built"  // what a build has written among the sources
)

// A job is the input of a step in install.py.
type job struct {
	cluster.PythonRequest
	helper.Project
	Format   cluster.PythonFormat
	Root     string // where the step sees the project
	Moves    bool   // the task sees it elsewhere
	Lock     bool   // each package needs its digest
	Plan     helper.Plan
	Packages []helper.Package
}

// newJob returns a job for the project that prefers or requires some versions.
func (in *Installer) newJob(pins []string) job {
	j := job{PythonRequest: in.Request, Project: in.project, Format: in.format(), Moves: !in.Isolated}
	j.Pins = pins
	j.Lock = in.Lock
	if j.Conda != nil { // the base stands for the rest
		j.Conda = &helper.Conda{Variables: j.Conda.Variables}
	}
	if in.Isolated {
		j.Root = in.WorkDir
	}
	return j
}

func pinsOf(resolved helper.Report) (pins []string) {
	for _, p := range resolved.Packages {
		if p.Pin != "" {
			pins = append(pins, p.Pin)
		}
	}
	return pins
}

// A memo finds the result of a step that runs the project's code. The result is named after the step's job, and after
// the contents of the files that the step has read. The memo's own entry lists the files that it read last time.
type memo struct {
	in     *Installer
	kind   string
	inputs *dircache.Entry
	unlock func()
}

// lockMemo waits until no other task runs the same job.
func (in *Installer) lockMemo(ctx context.Context, kind string, j job) (m memo, err error) {
	m = memo{in: in, kind: kind, inputs: in.use("inputs", kind, j, in.base.Name(), in.base.Report, in.indexName())}
	m.unlock, err = m.inputs.Lock(ctx, in.waiting)
	return m, err
}

// entry returns the entry for the task's version of the listed files. It may not be ready.
func (m memo) entry(ctx context.Context) (*dircache.Entry, error) {
	inputs, _ := os.ReadFile(m.inputs.Note(inputsNote)) // without a list, it finds a result that needed no file
	digest, err := ask(ctx, m.in, helper.DigestInputs, helper.Attached{Data: inputs})
	if err != nil {
		return nil, err
	}
	return m.in.use(m.kind, m.inputs.Name(), digest), nil
}

// run runs a step in a copy of the project, and returns the entry for its result.
func (m memo) run(ctx context.Context, s *scratch, step string, j job) (*dircache.Entry, error) {
	if err := s.copyProject(ctx); err != nil {
		return nil, err
	}
	if j.Moves {
		j.Root = s.project
	}
	if err := s.runPython(ctx, step, j); err != nil {
		return nil, err
	}
	inputs, err := askAbout(ctx, m.in, helper.InspectCopy, s.project, asIs)
	if err != nil {
		return nil, err
	}

	err = m.inputs.Fill(ctx, func() error { return os.WriteFile(m.inputs.Note(inputsNote), inputs.Data, 0o600) })
	if err != nil {
		return nil, err
	}
	return m.entry(ctx)
}

// resolve returns the packages to install. The versions of an earlier attempt stay, as far as the project allows them.
func (in *Installer) resolve(ctx context.Context) (helper.Report, error) {
	noted := in.project.Pins
	if len(noted) > 0 {
		first, found, err := in.recallResolution(ctx)
		if err != nil || (found && slices.Equal(pinsOf(first), noted)) {
			return first, err
		}
	}

	j := in.newJob(noted)
	m, err := in.lockMemo(ctx, "versions", j)
	if err != nil {
		return helper.Report{}, err
	}
	defer m.unlock()
	e, err := m.entry(ctx)
	if err != nil {
		return helper.Report{}, err
	}
	if !e.Ready() || in.mayBeOutdated(e) {
		if e, err = in.runResolver(ctx, m, j); err != nil {
			return helper.Report{}, err
		}
	}
	r, err := load(e)
	return r.Report, err
}

// recallResolution returns the versions that a first attempt has last got on this node, however old they are.
func (in *Installer) recallResolution(ctx context.Context) (_ helper.Report, found bool, _ error) {
	m, err := in.lockMemo(ctx, "versions", in.newJob(nil))
	if err != nil {
		return helper.Report{}, false, err
	}
	defer m.unlock()
	e, err := m.entry(ctx)
	if err != nil || !e.Ready() {
		return helper.Report{}, false, err
	}
	r, err := load(e)
	return r.Report, true, err
}

// mayBeOutdated reports whether the index must be asked again for the versions in an entry.
func (in *Installer) mayBeOutdated(e *dircache.Entry) bool {
	isLocked := in.format().IsLock() && len(in.Request.With) == 0
	if isLocked || len(in.project.Pins) > 0 {
		return false
	}
	info, err := os.Stat(e.Note(reportNote))
	return err != nil || in.Fresh || time.Since(info.ModTime()) > resolutionLifetime
}

func (in *Installer) runResolver(ctx context.Context, m memo, j job) (*dircache.Entry, error) {
	in.Notice("Resolving " + in.subject())
	s, err := in.newScratch(ctx, in.base.Entry)
	if err != nil {
		return nil, err
	}
	defer s.close()
	e, err := m.run(ctx, s, "resolve", j)
	if err != nil {
		return nil, err
	}
	return e, e.Fill(ctx, func() error { return s.saveReport(ctx, e) })
}

// assemble returns the environment for resolved packages. It links those that the cache can hold, and has the step
// "build" install the rest.
func (in *Installer) assemble(ctx context.Context, resolved helper.Report) (result, error) {
	wheels, rest := in.divide(resolved.Packages)
	needsBuild := len(rest) > 0 || resolved.Plan.Own || in.Request.Setup != "" || len(in.project.Pip) > 0
	var keys []string
	for _, w := range wheels {
		keys = append(keys, w.entry.Name())
	}
	plain := in.use("python", in.base.Name(), in.base.Report, keys)
	if !needsBuild && plain.Ready() {
		return result{plain, resolved}, nil
	}

	j := in.newJob(pinsOf(resolved))
	j.Plan = resolved.Plan
	j.Packages = identities(resolved.Packages)
	m, err := in.lockMemo(ctx, "python", j)
	if err != nil {
		return result{}, err
	}
	defer m.unlock()
	built, err := m.entry(ctx)
	if err != nil {
		return result{}, err
	}
	if built.Ready() {
		return load(built)
	}

	in.Notice("Installing " + in.subject())
	if err := in.store(ctx, wheels); err != nil {
		return result{}, err
	}
	layers := []*dircache.Entry{in.base.Entry, in.uv}
	for _, w := range wheels {
		if w.entry.Ready() {
			layers = append(layers, w.entry)
		} else {
			rest = append(rest, w.Package)
		}
	}
	if needsBuild || len(rest) > 0 {
		j.Packages = rest
		return in.build(ctx, m, j, layers)
	}
	err = plain.FillOnce(ctx, in.waiting, func() error { return linkLayers(ctx, layers, plain.Dir()) })
	return result{plain, resolved}, err
}

// identities returns packages without the addresses of files that have a digest, because those addresses may change.
func identities(packages []helper.Package) []helper.Package {
	packages = slices.Clone(packages)
	for i, p := range packages {
		if p.Requirement != "" {
			packages[i].Lock = ""
		}
	}
	return packages
}

func (in *Installer) build(ctx context.Context, m memo, j job, layers []*dircache.Entry) (result, error) {
	if len(j.Packages) > 0 {
		var names []string
		for _, p := range j.Packages {
			names = append(names, p.Name)
		}
		in.Notice(fmt.Sprintf("Building %.300s", strings.Join(names, ", ")))
	}
	s, err := in.newScratch(ctx, layers...)
	if err != nil {
		return result{}, err
	}
	defer s.close()
	e, err := m.run(ctx, s, "build", j)
	if err != nil {
		return result{}, err
	}

	err = e.FillOnce(ctx, in.waiting, func() error {
		if err := s.saveReport(ctx, e); err != nil {
			return err
		}
		if err := s.keep(ctx, "project", e.Note(builtDir)); err != nil {
			return err
		}
		return s.keep(ctx, "env", e.Dir())
	})
	if err != nil {
		return result{}, err
	}
	return load(e)
}

// A wheel is a package that the cache can hold by itself.
type wheel struct {
	helper.Package
	entry *dircache.Entry
}

func (w wheel) kind() string { return "package-" + w.Name + "=" + w.Version }

// divide returns the packages that can be linked into the base, and those that uv must install there.
func (in *Installer) divide(packages []helper.Package) (wheels []wheel, rest []helper.Package) {
	for _, p := range packages {
		version, inBase := in.base.Installed[p.Name]
		if inBase && version == p.Version && p.Key != "" {
			continue
		}
		if inBase || p.Key == "" {
			rest = append(rest, p)
			continue
		}
		w := wheel{Package: p}
		w.entry = in.use(w.kind(), p.Key, in.base.ABI, in.base.Site, in.indexName())
		wheels = append(wheels, w)
	}
	return wheels, rest
}

// store adds the missing wheels to the cache. Those that uv refuses stay missing. It holds no lock while it downloads,
// so that no installation waits for a larger one.
func (in *Installer) store(ctx context.Context, wheels []wheel) error {
	missing := slices.DeleteFunc(slices.Clone(wheels), func(w wheel) bool { return w.entry.Ready() })
	if len(missing) == 0 {
		return nil
	}
	var j job
	for _, w := range missing {
		j.Packages = append(j.Packages, w.Package)
	}
	s, err := in.newScratch(ctx, in.base.Entry)
	if err != nil {
		return err
	}
	defer s.close()

	failure := s.runPython(ctx, "store", j) // the next attempt continues with the packages that are complete
	for _, w := range missing {
		unpacked := filepath.Join("build/packages", w.Key)
		if _, err := s.dir.Lstat(unpacked); errors.Is(err, os.ErrNotExist) {
			continue
		}
		err := w.entry.FillOnce(ctx, func() {}, func() error {
			if err := s.keep(ctx, unpacked, w.entry.Dir()); err != nil {
				return err
			}
			return in.shareEqual(ctx, w.entry, w.kind())
		})
		if err != nil {
			return cmp.Or(failure, err)
		}
	}
	return failure
}
