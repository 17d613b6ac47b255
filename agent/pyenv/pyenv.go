// Package pyenv installs the Python packages of a task with uv, and keeps the environments for the task's tenant.
//
// It takes two steps. Resolving turns a project's requirements into pins, which are exact versions. The task keeps them
// with its files. Installing turns the requirements and the pins into an environment, which is named after both.
package pyenv

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

//go:embed install.sh
var script []byte

// Where an isolated task and its installation see their directories.
const (
	MountEnv   = "/rx-python"
	mountTools = "/rx-uv"
	mountWork  = "/rx-project"
)

const (
	scriptName = ".rx-install.sh"
	pinsName   = ".rx-pins.txt"
	// maxPins limits the size of pins, in bytes.
	maxPins = 1 << 20
	// pinsLifetime is how long new runs reuse pins without asking the index.
	pinsLifetime = 24 * time.Hour
	// stepTimeout limits one call of uv, which may compile packages.
	stepTimeout = 2 * time.Hour
	// measureInterval is the least pause between two measurements of an installation's files.
	measureInterval = 5 * time.Second
)

// A Step is a call of the script that installs.
type Step struct {
	Args []string
	Env  []string
	Dir  string
	// Mounts holds the directories that the step must be able to write, by the path at which it must see them.
	Mounts map[string]string
}

// An Installer provides the environment of one task.
type Installer struct {
	Cache   *dircache.Cache
	Tenant  string
	Project *Project
	Index   *url.URL // nil means that of the project, or PyPI
	Scratch string   // a directory that the installer may replace; no task may have access to its parent

	Isolated bool // the steps and the task have mounts of their own
	UID, GID int  // of the steps; -1 means the caller's

	// Run runs a step in the task's sandbox, with its output in the task's log.
	Run func(context.Context, Step) error
	// Listen listens on a TCP address in the network of the steps.
	Listen func(address string) (net.Listener, error)
	// Notice reports progress to the user.
	Notice func(text string)
}

// pin matches the lines of uv's output that are valid constraints everywhere. It omits local packages.
var pin = regexp.MustCompile(`(?m)^[\w.-]+(==| @ (git\+|https?:))\S.*\n`)

// Pins returns the versions to install. The argument is an earlier result, or nil. It is returned if it belongs to the
// same requirements. With fresh, other pins always come from the index, so that several nodes agree on them.
func (in *Installer) Pins(ctx context.Context, earlier []byte, fresh bool) ([]byte, error) {
	header := fmt.Sprintf("# The versions of this run, for %s with the digest %s.\n", in.Project.file, in.Project.digest())
	if in.Project.file == lockFile || strings.HasPrefix(string(earlier), header) {
		return earlier, nil
	}
	kept := in.Cache.Use(in.Tenant, "pins-"+in.digest(nil))
	defer kept.Release()
	unlock, err := kept.Lock(ctx, func() {})
	if err != nil {
		return nil, err
	}
	defer unlock()
	path := kept.Note(pinsName)
	if info, err := os.Stat(path); err == nil && kept.Ready() && !fresh && time.Since(info.ModTime()) < pinsLifetime {
		return os.ReadFile(path)
	}

	in.Notice("Resolving the packages of " + in.Project.file)
	resolved, err := in.step(ctx, "resolve", nil, nil)
	if err != nil {
		return nil, fmt.Errorf("cannot resolve the packages of %s: %w", in.Project.file, err)
	}
	pins := []byte(header + strings.Join(pin.FindAllString(string(resolved), -1), ""))
	if err := errors.Join(kept.Reset(0o700), os.WriteFile(path, pins, 0o600)); err != nil {
		return nil, err
	}
	return pins, errors.Join(kept.Resize(int64(len(pins)), 0), kept.Commit())
}

// digest returns a text that is equal for installations with equal results.
func (in *Installer) digest(pins []byte) string {
	index := ""
	if in.Index != nil {
		index = in.Index.Host + in.Index.Path
	}
	return in.Project.digest(string(pins), index, fmt.Sprint(in.Isolated))
}

// Environment returns the environment with the given pins, and installs it if the node lacks it. The caller must
// release it.
func (in *Installer) Environment(ctx context.Context, pins []byte) (_ *dircache.Entry, err error) {
	env := in.Cache.Use(in.Tenant, "python-"+in.digest(pins))
	defer func() {
		if err != nil {
			env.Release()
		}
	}()
	unlock, err := env.Lock(ctx, func() { in.Notice("Waiting for another task that installs the same packages") })
	if err != nil {
		return nil, err
	}
	defer unlock()
	if _, err := os.Stat(filepath.Join(env.Dir(), "bin/python")); err == nil && env.Ready() { // Python may have gone
		return env, nil
	}

	in.Notice("Installing the packages of " + in.Project.file)
	if err := errors.Join(env.Reset(0o755), os.Chown(env.Dir(), in.UID, in.GID)); err != nil {
		return nil, err
	}
	step := "install"
	if in.Project.file == lockFile {
		step = "sync"
	}
	if _, err = in.step(ctx, step, pins, env); err == nil {
		err = env.Measure(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("cannot install the packages of %s: %w", in.Project.file, err)
	}
	if !in.Isolated {
		makeReadOnly(env.Dir())
	}
	return env, env.Commit()
}

// makeReadOnly guards an environment against accidents, where no mount can guard it against a task.
func makeReadOnly(dir string) {
	_ = filepath.WalkDir(dir, func(name string, e fs.DirEntry, err error) error {
		if err != nil || e.Type() == fs.ModeSymlink {
			return nil
		}
		if info, err := e.Info(); err == nil {
			_ = os.Chmod(name, info.Mode().Perm()&^0o222) // the environment works either way
		}
		return nil
	})
}

// step runs the script, and returns the pins that it leaves. The environment may be nil.
func (in *Installer) step(ctx context.Context, name string, pins []byte, env *dircache.Entry) ([]byte, error) {
	tools := in.Cache.Use(in.Tenant, fmt.Sprintf("uv-%t", in.Isolated))
	defer tools.Release()
	unlock, err := tools.Lock(ctx, func() { in.Notice("Waiting for another installation of the namespace") })
	if err != nil {
		return nil, err
	}
	defer unlock()
	if err := in.handOver(ctx, tools); err != nil {
		return nil, err
	}
	project, err := in.Project.forStep(name)
	if err != nil {
		return nil, err
	}
	work, err := in.prepare(project, pins)
	if err != nil {
		return nil, err
	}
	defer in.Cache.DiscardTree(in.Scratch)
	defer work.Close()

	s := Step{Args: append([]string{scriptName, name}, project.args...), Mounts: map[string]string{}}
	seenAs := func(target, dir string) string {
		if !in.Isolated {
			return dir
		}
		s.Mounts[target] = dir
		return target
	}
	s.Dir = seenAs(mountWork, in.Scratch)
	s.Env = []string{"RX_TOOLS=" + seenAs(mountTools, tools.Dir()), "TMPDIR=" + s.Dir + "/.rx-tmp"}
	if env != nil {
		s.Env = append(s.Env, "RX_ENV="+seenAs(MountEnv, env.Dir()))
	}
	if in.Index != nil {
		address, stop, err := serveIndex(in.Index, in.Tenant, in.Listen)
		if err != nil {
			return nil, err
		}
		defer stop()
		s.Env = append(s.Env, "UV_DEFAULT_INDEX="+address, "PIP_INDEX_URL="+address)
	}

	err = in.runWithinLimits(ctx, s, tools, env)
	if tools.Measure(context.WithoutCancel(ctx)) != nil {
		tools.Discard() // it is only a cache of downloads
	}
	if err != nil || name != "resolve" {
		return nil, err
	}
	return work.ReadFile(pinsName, maxPins)
}

// handOver transfers uv's cache to the user of the steps. Each allocation has its own.
func (in *Installer) handOver(ctx context.Context, tools *dircache.Entry) error {
	if !tools.Ready() {
		if err := errors.Join(tools.Reset(0o700), tools.Commit()); err != nil {
			return err
		}
	}
	dir, err := taskfs.Open(tools.Dir())
	if err != nil {
		return err
	}
	defer dir.Close()
	previous, _, err := dir.Owner()
	if err != nil || in.UID < 0 || previous == in.UID {
		return err
	}
	if err := dir.Chown(ctx, previous, func(int, int) (int, int) { return in.UID, in.GID }); err != nil {
		tools.Discard()
		return err
	}
	return dir.Own(0o700, in.UID, in.GID)
}

// prepare fills the scratch directory.
func (in *Installer) prepare(project *Project, pins []byte) (*taskfs.Dir, error) {
	err := errors.Join(os.MkdirAll(in.Scratch, 0o700), dircache.RemoveTree(in.Scratch), os.Mkdir(in.Scratch, 0o700))
	if err != nil {
		return nil, err
	}
	dir, err := taskfs.Open(in.Scratch)
	if err != nil {
		return nil, err
	}
	err = errors.Join(project.write(dir, in.UID, in.GID), dir.Mkdir(".rx-tmp", 0o700, in.UID, in.GID),
		dir.WriteFile(scriptName, script, 0o644, in.UID, in.GID), dir.WriteFile(pinsName, pins, 0o644, in.UID, in.GID),
		dir.Own(0o700, in.UID, in.GID))
	if err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return dir, nil
}

// runWithinLimits runs a step, and stops it if it takes too long, or if its files outgrow the cache.
func (in *Installer) runWithinLimits(ctx context.Context, s Step, tools, env *dircache.Entry) error {
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ctx, stop := context.WithTimeoutCause(ctx, stepTimeout, fmt.Errorf("uv has not finished after %v", stepTimeout))
	defer stop()

	scratch := in.Cache.Use(in.Tenant, "building") // accounts for the scratch directory; the lock of tools guards it
	defer scratch.Release()
	if err := scratch.Reset(0o700); err != nil {
		return err
	}
	watcher.Go(func() {
		for pause := measureInterval; sleep.For(ctx, pause); {
			start := time.Now()
			err := errors.Join(tools.Measure(ctx), scratch.Resize(usage(ctx, in.Scratch), 0))
			if env != nil {
				err = errors.Join(err, env.Measure(ctx))
			}
			if errors.Is(err, dircache.ErrFull) {
				cancel(fmt.Errorf("the installation %w", err))
			}
			pause = max(measureInterval, 10*time.Since(start))
		}
	})
	err := in.Run(ctx, s)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	cancel(nil)
	watcher.Wait()
	return err
}

// usage returns the bytes that a directory takes, as far as they can be measured.
func usage(ctx context.Context, path string) int64 {
	dir, err := taskfs.Open(path)
	if err != nil {
		return 0
	}
	defer dir.Close()
	bytes, _ := dir.Usage(ctx) // files may vanish during the walk
	return bytes
}
