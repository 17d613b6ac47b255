package pyenv

import (
	"context"
	"crypto/rand"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

var (
	//go:embed bootstrap.sh
	bootstrapScript []byte
	//go:embed install.py
	installScript []byte
)

// cacheFormat is a part of each entry's name. Raise it if a change to the steps makes their old results wrong.
const cacheFormat = 2

// Exit codes of the scripts.
const (
	exitInvalid  = 65
	exitNoPython = 66
)

var errNoPython = errors.New("the node has no suitable Python")

const (
	mountBuild = "/rx-build"
	// stepTimeout limits one step, which may compile packages.
	stepTimeout = 2 * time.Hour
	// measureInterval is the least pause between two measurements of a step's files.
	measureInterval = 5 * time.Second
)

// A Step is a process of an installation.
type Step struct {
	Args []string // of the shell
	Env  map[string]string
	Dir  string
	// Mounts holds the directories that the step must be able to write, by the path at which it must see them.
	Mounts map[string]string
}

// A scratch holds the private directories of a step. They count toward the tenant's share of the cache.
type scratch struct {
	in      *Installer
	entry   *dircache.Entry
	dir     *taskfs.Dir       // of the entry
	growing []*dircache.Entry // that the step fills

	build, env string
	project    string // "" unless the step runs the project's code
}

// newScratch returns directories whose environment links the files of some entries.
func (in *Installer) newScratch(ctx context.Context, layers ...*dircache.Entry) (*scratch, error) {
	e := in.Cache.Use(in.Tenant, "building-"+rand.Text())
	s := &scratch{
		in: in, entry: e, growing: []*dircache.Entry{e},
		build: filepath.Join(e.Dir(), "build"), env: filepath.Join(e.Dir(), "env"),
	}
	if err := s.prepare(ctx, layers); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

func (s *scratch) prepare(ctx context.Context, layers []*dircache.Entry) (err error) {
	if err := s.entry.Reset(0o711); err != nil {
		return err
	}
	if s.dir, err = taskfs.Open(s.entry.Dir()); err != nil {
		return err
	}
	for _, name := range []string{"build/tmp", "build/home", "env", "project", "tmp"} {
		if err := s.dir.Mkdir(name, 0o755, s.in.UID, s.in.GID); err != nil {
			return err
		}
	}
	for name, text := range map[string][]byte{"bootstrap.sh": bootstrapScript, "install.py": installScript} {
		if err := s.dir.WriteFile("build/"+name, text, 0o644, -1, -1); err != nil {
			return err
		}
	}
	if s.in.uv != nil {
		if err := linkTree(ctx, s.in.uv.Dir(), s.build); err != nil {
			return err
		}
	}
	return linkLayers(ctx, layers, s.env)
}

func (s *scratch) close() {
	if s.dir != nil {
		s.dir.Close()
	}
	s.entry.Release()
}

// copyProject copies the task's code to the step's working directory.
func (s *scratch) copyProject(ctx context.Context) error {
	s.project = filepath.Join(s.entry.Dir(), "project")
	_, err := askAbout(ctx, s.in, helper.CopyProject, s.project, s.in.asProjectDir)
	return err
}

// runShell runs a step of bootstrap.sh.
func (s *scratch) runShell(ctx context.Context, args ...string) error {
	return s.run(ctx, append([]string{"bootstrap.sh"}, args...), job{})
}

// runMicromamba is like runShell for a step that needs micromamba.
func (s *scratch) runMicromamba(ctx context.Context, args []string) error {
	tool, err := s.in.getMicromamba(ctx)
	if err != nil {
		return err
	}
	if err := linkTree(ctx, tool.Dir(), s.build); err != nil {
		return err
	}
	return s.runShell(ctx, args...)
}

// runPython runs a step of install.py.
func (s *scratch) runPython(ctx context.Context, step string, j job) error {
	return s.run(ctx, []string{"-c", `exec "$RX_ENV/bin/python" -I -X utf8 "$RX_BUILD/install.py" ` + step}, j)
}

func (s *scratch) run(ctx context.Context, args []string, j job) error {
	text, _ := json.Marshal(j) // it holds only plain data
	if err := s.dir.WriteFile("build/job.json", text, 0o644, -1, -1); err != nil {
		return err
	}
	step := s.newStep(args)
	stop, err := s.in.addIndex(ctx, step.Env)
	if err != nil {
		return err
	}
	defer stop()

	switch code, err := s.runWithinLimits(ctx, step); code {
	case exitNoPython:
		return errNoPython
	case exitInvalid:
		return cluster.Errorf(cluster.CodeInvalid, "the task's standard error has the reason")
	default:
		return err
	}
}

func (s *scratch) newStep(args []string) Step {
	in := s.in
	step := Step{Args: args, Env: map[string]string{}, Mounts: map[string]string{}}
	seenAs := func(target, dir string) string {
		if !in.Isolated {
			return dir
		}
		step.Mounts[target] = dir
		return target
	}
	build, env := seenAs(mountBuild, s.build), seenAs(MountEnv, s.env)

	step.Dir = build
	if s.project != "" {
		step.Dir = seenAs(in.WorkDir, s.project)
		maps.Copy(step.Env, in.condaVariables())
		maps.Copy(step.Env, Activation(env, len(in.base.Conda) > 0, os.Getenv("PATH")))
	}
	if in.Isolated {
		step.Env["HOME"] = build + "/home"
	}
	maps.Copy(step.Env, map[string]string{
		"RX_BUILD": build, "RX_ENV": env, "RX_WORKERS": strconv.Itoa(in.Workers),
		"TMPDIR": seenAs("/tmp", filepath.Join(s.entry.Dir(), "tmp")), "PIP_NO_CACHE_DIR": "1",
		"UV_CACHE_DIR": build + "/cache", "UV_LINK_MODE": "copy", "UV_NO_PROGRESS": "1", "UV_SYSTEM_CERTS": "1",
		"UV_PYTHON_DOWNLOADS": "never", "UV_PREVIEW_FEATURES": "pylock",
		"CONDA_OVERRIDE_CUDA": in.CUDA, // a step sees no GPU, so micromamba would choose the builds for CPUs
	})
	return step
}

// Activation returns the variables with which Python, pip and uv use the environment in a directory. path is the PATH
// without it.
func Activation(dir string, conda bool, path string) map[string]string {
	vars := map[string]string{
		"PATH": dir + "/bin:" + path, "VIRTUAL_ENV": dir, "UV_PYTHON": dir + "/bin/python",
		"UV_PROJECT_ENVIRONMENT": dir, "UV_NO_SYNC": "1", "PIP_DISABLE_PIP_VERSION_CHECK": "1",
		"PIP_USE_PEP517": "1", // or an old pip with a new setuptools ignores --no-build-isolation
	}
	if conda {
		vars["CONDA_PREFIX"] = dir
	}
	return vars
}

// runWithinLimits runs a step, and stops it if it takes too long, or if its files outgrow the cache.
func (s *scratch) runWithinLimits(ctx context.Context, step Step) (code int, _ error) {
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ctx, stop := context.WithTimeoutCause(ctx, stepTimeout, fmt.Errorf("it has not finished after %v", stepTimeout))
	defer stop()

	for _, e := range s.growing {
		defer s.in.Charge(e.Dir())()
	}
	watcher.Go(func() {
		for pause := measureInterval; sleep.For(ctx, pause); {
			start := time.Now()
			for _, e := range s.growing {
				if err := e.MeasureOwn(ctx); errors.Is(err, dircache.ErrFull) {
					cancel(fmt.Errorf("the installation %w", err))
				}
			}
			pause = max(measureInterval, 10*time.Since(start))
		}
	})
	code, err := s.in.Run(ctx, step)
	if err != nil && ctx.Err() != nil {
		return 0, context.Cause(ctx)
	}
	return code, err
}

// saveReport stores the step's report with an entry.
func (s *scratch) saveReport(ctx context.Context, e *dircache.Entry) error {
	report, err := askAbout(ctx, s.in, helper.ReadReport, s.build, asIs)
	if err != nil {
		return err
	}
	return os.WriteFile(e.Note(reportNote), report.Data, 0o600)
}

// keep moves the files of one of the step's directories into the cache.
func (s *scratch) keep(ctx context.Context, name, target string) error {
	if err := s.entry.Resize(0, 0); err != nil { // or they would count twice
		return err
	}
	from, err := s.dir.Sub(name)
	if err != nil {
		return err
	}
	defer from.Close()
	if err := from.Seal(ctx, s.in.fileMode()); err != nil {
		return err
	}
	if err := os.MkdirAll(target, 0o700); err != nil {
		return err
	}
	if err := os.Chmod(target, 0o755); err != nil {
		return err
	}
	return inDir(target, func(to *taskfs.Dir) error { return from.MoveInto(ctx, to) })
}

// fileMode returns the mode of cached files. Without isolation, the tasks own them, and it only prevents accidents.
func (in *Installer) fileMode() fs.FileMode {
	if in.Isolated {
		return 0o644
	}
	return 0o444
}

func (in *Installer) seal(ctx context.Context, path string) error {
	return inDir(path, func(dir *taskfs.Dir) error { return dir.Seal(ctx, in.fileMode()) })
}

// shareEqual stores the files of a new entry only once, if a recent entry of the same kind has them too.
func (in *Installer) shareEqual(ctx context.Context, e *dircache.Entry, kind string) error {
	const candidates = 4
	others := in.Cache.UseRecent(in.Tenant, kind+"-", candidates)
	in.used = append(in.used, others...)
	return inDir(e.Dir(), func(dir *taskfs.Dir) error {
		for _, other := range slices.Backward(others) {
			// Bytecode is valid only for a module with the same time.
			err := inDir(other.Dir(), func(with *taskfs.Dir) error { return dir.ShareEqual(ctx, with, ".py") })
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func linkLayers(ctx context.Context, layers []*dircache.Entry, target string) error {
	for _, layer := range layers {
		if err := linkTree(ctx, layer.Dir(), target); err != nil {
			return err
		}
	}
	return nil
}

func linkTree(ctx context.Context, source, target string) error {
	return inDir(source, func(from *taskfs.Dir) error {
		return inDir(target, func(to *taskfs.Dir) error { return from.LinkTree(ctx, to) })
	})
}

func inDir(path string, use func(*taskfs.Dir) error) error {
	dir, err := taskfs.Open(path)
	if err != nil {
		return err
	}
	defer dir.Close()
	return use(dir)
}
