// Package pyenv installs the Python packages of a task with uv, and keeps the environments for the task's tenant.
//
// It takes two steps. Resolving turns a project's requirements into pins, which are exact versions. The task keeps them
// with its files. Installing turns the requirements and the pins into an environment, which is named after both. A
// helper reads the project's files, and another one talks to the index.
package pyenv

import (
	"context"
	"crypto/sha256"
	_ "embed"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/helper"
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
	lockFile   = "uv.lock"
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
	File    string // of requirements, in the working directory
	Project helper.Project
	Index   *url.URL // nil means that of the project, or PyPI
	Scratch string   // a directory that the installer may replace; no task may have access to its parent

	Isolated bool // the steps and the task have mounts of their own
	UID, GID int  // of the steps; -1 means the caller's

	// Reader returns the helper that has the task's working directory.
	Reader func(context.Context) (*helper.Helper, error)
	// StartHelper starts another helper for the task, with connections from a transport.
	StartHelper func(*http.Transport) (*helper.Helper, error)
	// Run runs a step in the task's sandbox, with its output in the task's log.
	Run func(context.Context, Step) error
	// Listen listens on a TCP address in the network of the steps.
	Listen func(address string) (net.Listener, error)
	// Notice reports progress to the user.
	Notice func(text string)
}

// Pins returns the versions to install. Those of an earlier attempt stay, if they belong to the same requirements. With
// fresh, other pins always come from the index, so that several nodes agree on them.
func (in *Installer) Pins(ctx context.Context, fresh bool) ([]byte, error) {
	if in.Project.Pinned {
		return in.Project.Data, nil
	}
	kept := in.Cache.Use(in.Tenant, "pins-"+in.digest(nil))
	defer kept.Release()
	unlock, err := kept.Lock(ctx, func() {})
	if err != nil {
		return nil, err
	}
	defer unlock()
	path := kept.Note(helper.PinsFile)
	if info, err := os.Stat(path); err == nil && kept.Ready() && !fresh && time.Since(info.ModTime()) < pinsLifetime {
		return os.ReadFile(path)
	}

	in.Notice("Resolving the packages of " + in.File)
	pins, err := in.step(ctx, "resolve", nil, nil)
	if err != nil {
		return nil, fmt.Errorf("cannot resolve the packages of %s: %w", in.File, err)
	}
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
	sum := sha256.Sum256(fmt.Appendf(nil, "%q %q %q %t", in.Project.Digest, pins, index, in.Isolated))
	return fmt.Sprintf("%x", sum[:16])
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

	in.Notice("Installing the packages of " + in.File)
	if err := errors.Join(env.Reset(0o755), os.Chown(env.Dir(), in.UID, in.GID)); err != nil {
		return nil, err
	}
	step := "install"
	if in.File == lockFile {
		step = "sync"
	}
	if _, err = in.step(ctx, step, pins, env); err == nil {
		err = env.Measure(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("cannot install the packages of %s: %w", in.File, err)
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
	defer in.Cache.DiscardTree(in.Scratch)
	args, err := in.prepare(ctx, name, pins)
	if err != nil {
		return nil, err
	}

	s := Step{Args: append([]string{scriptName, name}, args...), Mounts: map[string]string{}}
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
		address, stop, err := in.serveIndex(ctx)
		if err != nil {
			return nil, err
		}
		defer stop()
		s.Env = append(s.Env, "UV_DEFAULT_INDEX="+address, "PIP_INDEX_URL="+address)
		if in.Index.Scheme == "http" { // pip would ignore it
			s.Env = append(s.Env, "PIP_TRUSTED_HOST="+in.Index.Host)
		}
	}

	err = in.runWithinLimits(ctx, s, tools, env)
	if ctx.Err() != nil { // a stop keeps the cache, unless it would have to wait for the measurement
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
	}
	if tools.Measure(ctx) != nil {
		tools.Discard() // it is only a cache of downloads
	}
	if err != nil || name != "resolve" {
		return nil, err
	}
	resolved, err := withScratch(ctx, in, helper.ReadPins, name)
	return resolved.Data, err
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

// prepare fills the scratch directory, and returns the arguments for uv.
func (in *Installer) prepare(ctx context.Context, step string, pins []byte) (args []string, _ error) {
	in.Cache.DiscardTree(in.Scratch) // an earlier agent may have left it
	if err := os.MkdirAll(in.Scratch, 0o700); err != nil {
		return nil, err
	}
	dir, err := taskfs.Open(in.Scratch)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	if err := dir.Own(0o700, in.UID, in.GID); err != nil {
		return nil, err
	}

	if args, err = withScratch(ctx, in, helper.CopyProject, step); err != nil {
		return nil, err
	}
	for name, text := range map[string][]byte{scriptName: script, helper.PinsFile: pins} {
		if err := dir.WriteFile(name, text, 0o644, in.UID, in.GID); err != nil {
			return nil, err
		}
	}
	return args, dir.Mkdir(".rx-tmp", 0o700, in.UID, in.GID)
}

// withScratch calls a method of the project's helper, with the scratch directory attached.
func withScratch[Out any](
	ctx context.Context, in *Installer, m helper.Method[helper.ProjectStep, Out], step string,
) (out Out, _ error) {
	h, err := in.Reader(ctx)
	if err != nil {
		return out, err
	}
	scratch, err := h.OpenDir(in.Scratch)
	if err != nil {
		return out, err
	}
	defer scratch.Close()
	return m.Call(ctx, h.Conn, helper.ProjectStep{File: in.File, Step: step, UID: in.UID, GID: in.GID, Attached: scratch})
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

// ExitUnsatisfiable is the exit code of a Step that has found no versions for the requirements.
const ExitUnsatisfiable = 65
