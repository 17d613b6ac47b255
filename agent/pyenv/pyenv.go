// Package pyenv installs the Python environment of a task with uv and micromamba, and caches it for the task's tenant.
// DESIGN.md explains its steps, and why a tenant's tasks can share their results.
package pyenv

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
)

// MountEnv is where an isolated task and its installation see the environment.
const MountEnv = "/rx-python"

// Sources holds the operator's settings for where packages come from.
type Sources struct {
	Index    *url.URL // nil means PyPI
	Channels []string // of conda, as names or URLs; nil means conda-forge
}

// An Installer provides the environment of one task. Call Close afterward.
type Installer struct {
	Sources
	Cache   *dircache.Cache
	Tenant  string
	Request cluster.PythonRequest
	// Fresh forbids the reuse of another run's versions. Several nodes then agree, because each asks the index.
	Fresh bool
	// Lock adds the files that pin all packages by hash to Environment.Notes.
	Lock bool

	Isolated bool   // the steps and the task have mounts of their own
	UID, GID int    // of the steps; -1 means the caller's
	WorkDir  string // as the task sees it
	Workers  int    // processes that a step may run at a time
	CUDA     string // the newest version that the node's driver supports, or ""

	// OwnNetwork is not "" if the job can decide which server answers at an address. The task then shares results only
	// with those that have the same value.
	OwnNetwork string

	// Reader returns the helper that has the task's working directory.
	Reader func(context.Context) (*helper.Helper, error)
	// StartHelper starts another helper for the task.
	StartHelper HelperStarter
	// Run runs a step in the task's sandbox, with its output in the task's log. If the step has failed, it returns the
	// exit code with the error.
	Run func(context.Context, Step) (code int, _ error)
	// Charge makes the task answer for a directory if the disk fills up, until end is called.
	Charge func(dir string) (end func())
	// Listen listens on a TCP address in the network of the steps.
	Listen func(address string) (net.Listener, error)
	// Notice reports progress to the user.
	Notice func(text string)

	project helper.Project
	uv      *dircache.Entry
	base    result            // Python, with the conda packages
	used    []*dircache.Entry // until Close
}

// A result is an entry of the cache, with the report of the step that has filled it.
type result struct {
	*dircache.Entry
	helper.Report
}

// An Environment is ready for a task. No task may write to its directory.
type Environment struct {
	Dir     string
	Entries []string          // the names of the cache's entries that must stay while the task runs
	Notes   map[string][]byte // the files for the task's next attempt, by name

	Variables  map[string]string // that its conda packages need
	Conda      bool              // it is not a virtual environment
	ImportsOwn bool              // the project is not installed, so its modules must be on PYTHONPATH

	built bool // the step "build" has run
}

// Close lets the cache evict what the installer has used.
func (in *Installer) Close() {
	for _, e := range slices.Backward(in.used) {
		e.Release()
	}
}

// ReadProject reads the task's code, and reports whether it has a Python module. It must precede Install.
func (in *Installer) ReadProject(ctx context.Context) (hasPython bool, _ error) {
	out, err := ask(ctx, in, helper.ReadProject, in.Request)
	if err != nil {
		return false, err
	}
	err = json.Unmarshal(out.Data, &in.project)
	return in.project.HasPython, err
}

// Install returns the environment, and installs what the node lacks. What the project's build has written among the
// sources is added to the working directory. An error with cluster.CodeInvalid is permanent.
func (in *Installer) Install(ctx context.Context) (_ *Environment, err error) {
	if in.uv, err = in.getUV(ctx); err != nil {
		return nil, err
	}
	if in.base, err = in.getBase(ctx); err != nil {
		return nil, err
	}
	resolved, err := in.resolve(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot resolve %s: %w", in.subject(), err)
	}
	installed, err := in.assemble(ctx, resolved)
	if err != nil {
		return nil, fmt.Errorf("cannot install %s: %w", in.subject(), err)
	}

	env := in.describe(resolved, installed)
	if env.built {
		if _, err := askAbout(ctx, in, helper.AddBuilt, installed.Note(builtDir), in.asProjectDir); err != nil {
			return nil, fmt.Errorf("cannot add the files of the project's build: %w", err)
		}
	}
	if installed.Plan.OwnFailed {
		in.Notice("Warning: the project itself could not be installed, so its commands and extensions are missing. " +
			"To see why, or to install it in another way: --setup 'pip install -e .'")
	}
	in.Notice(fmt.Sprintf("Using Python %s with %s", in.base.Version, in.subject()))
	return env, nil
}

// subject names what is installed, for messages.
func (in *Installer) subject() string {
	return "the packages of " + cmp.Or(in.Request.File, "the run")
}

func (in *Installer) describe(resolved helper.Report, installed result) *Environment {
	_, err := os.Stat(installed.Note(builtDir))
	env := &Environment{
		Dir: installed.Dir(), Entries: []string{installed.Name(), in.base.Name()}, built: err == nil,
		Variables: in.condaVariables(), Conda: len(in.base.Conda) > 0,
		Notes: map[string][]byte{helper.PinsNote: note("# The versions of this run.", pinsOf(resolved))},
	}
	isProject := in.project.Own != "" || in.project.ListsDependencies || in.format().IsLock()
	installedByLock := in.format() == cluster.FormatUVLock && in.project.Own == helper.OwnOptional && env.built
	env.ImportsOwn = isProject && !installed.Plan.Own && !installedByLock

	if conda := in.project.Conda; conda != nil {
		env.Notes[helper.CondaNote] = note(conda.Header, in.base.Conda)
	}
	if in.Lock {
		maps.Copy(env.Notes, in.lockNotes(resolved))
	}
	return env
}

// condaVariables returns what `conda activate` would set, apart from the paths of the environment.
func (in *Installer) condaVariables() map[string]string {
	vars := map[string]string{}
	maps.Copy(vars, in.base.Variables)
	if conda := in.project.Conda; conda != nil {
		maps.Copy(vars, conda.Variables)
	}
	return vars
}

func (in *Installer) format() cluster.PythonFormat { return cluster.PythonFormatOf(in.Request.File) }

func note(header string, lines []string) []byte {
	return []byte(strings.Join(slices.Concat([]string{header}, lines), "\n") + "\n")
}

// Clone fills a new directory with links to an environment, for a task without mounts. The task may then install
// packages there.
func (in *Installer) Clone(ctx context.Context, env *Environment, dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	if err := linkTree(ctx, env.Dir, dir); err != nil || !env.built {
		return err
	}

	s, err := in.newScratch(ctx)
	if err != nil {
		return err
	}
	defer s.close()
	s.env = dir
	return s.runPython(ctx, "relocate", job{Root: in.WorkDir})
}

// Torch describes the PyTorch of an environment.
func (in *Installer) Torch(ctx context.Context, env *Environment) (helper.Torch, error) {
	return askAbout(ctx, in, helper.ReadTorch, env.Dir, func(dir helper.Attached) helper.SitePackages {
		return helper.SitePackages{Path: in.base.Site, Attached: dir}
	})
}

// use returns the entry for what the parts identify. It stays in the cache until Close.
func (in *Installer) use(kind string, parts ...any) *dircache.Entry {
	text, _ := json.Marshal(append(parts, in.Isolated, in.OwnNetwork, cacheFormat)) // they hold only plain data
	e := in.Cache.Use(in.Tenant, fmt.Sprintf("%s-%.16x", kind, sha256.Sum256(text)))
	in.used = append(in.used, e)
	return e
}

func (in *Installer) waiting() { in.Notice("Waiting for another task that installs the same packages") }

const reportNote = "report.json"

// load returns a ready entry with its report.
func load(e *dircache.Entry) (result, error) {
	r := result{Entry: e}
	text, err := os.ReadFile(e.Note(reportNote))
	if errors.Is(err, os.ErrNotExist) { // it has needed no step
		return r, nil
	}
	if err != nil {
		return r, err
	}
	err = json.Unmarshal(text, &r.Report)
	return r, err
}

// ask calls a method of the project's helper.
func ask[In, Out any](ctx context.Context, in *Installer, m helper.Method[In, Out], arg In) (out Out, _ error) {
	h, err := in.Reader(ctx)
	if err != nil {
		return out, err
	}
	return m.Call(ctx, h.Conn, arg)
}

// askAbout is like ask, with a directory in the argument.
func askAbout[In, Out any](
	ctx context.Context, in *Installer, m helper.Method[In, Out], path string, argument func(helper.Attached) In,
) (out Out, _ error) {
	h, err := in.Reader(ctx)
	if err != nil {
		return out, err
	}
	dir, err := h.OpenDir(path)
	if err != nil {
		return out, err
	}
	defer dir.Close()
	return m.Call(ctx, h.Conn, argument(dir))
}

func (in *Installer) asProjectDir(dir helper.Attached) helper.ProjectDir {
	return helper.ProjectDir{UID: in.UID, GID: in.GID, Attached: dir}
}

func asIs(dir helper.Attached) helper.Attached { return dir }
