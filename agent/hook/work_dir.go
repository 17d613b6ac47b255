package hook

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// workspaceOf returns the workspace of a task, or nil.
func workspaceOf(spec Spec) *cluster.Workspace {
	if spec.Task == nil || (!hasCheckpointDir(spec) && !spec.Task.RunsProgram()) {
		return nil
	}
	return spec.Group.Workspace
}

// runsProject reports whether a task runs a user's own command in a workspace.
func runsProject(spec Spec) bool {
	w := workspaceOf(spec)
	if w == nil || spec.Task.RunsProgram() {
		return false
	}
	return spec.Sandbox().Commands && w.Tenant&cluster.TrustedTenant == 0
}

// linksOf returns the targets of a workspace's links, by their paths in the working directory and in its parent.
func linksOf(spec Spec) (inside, beside map[string]string) {
	inside = spec.Group.Links()
	for _, d := range spec.Group.Workspace.Data {
		inside[d.Name] = driver.ViewLink(d.Name, driver.ViewName(d.Name))
	}
	if commit, _ := commitOf(spec); commit != "" {
		inside[".git"] = driver.ViewLink(".git", gitView)
	}

	beside = map[string]string{}
	for name, target := range inside {
		if rest, ok := strings.CutPrefix(name, "../"); ok {
			beside[rest] = target
			delete(inside, name)
		}
	}
	return inside, beside
}

// tenantOf returns the name under which the node caches the files of a task's namespace.
func tenantOf(spec Spec) string {
	return fmt.Sprintf("%s.%d", spec.Alloc.Namespace, spec.Group.Workspace.Tenant)
}

// openNote opens a file that an earlier attempt has left with the task's files. The task may have changed it.
func openNote(c *driver.Config, name string) (*os.File, error) {
	dir, err := taskfs.Open(c.Dir.Checkpoints())
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	f, _, err := dir.OpenFile(path.Join(cluster.NotesDir, name))
	return f, err
}

// readNote returns the first bytes of such a file, or nil.
func readNote(c *driver.Config, name string, limit int) []byte {
	f, err := openNote(c, name)
	if err != nil {
		return nil
	}
	defer f.Close()
	text, _ := io.ReadAll(io.LimitReader(f, int64(limit))) // the note is then written again
	return text
}

// writeNote stores a file with the task's files, unless it is unchanged.
func writeNote(c *driver.Config, name string, text []byte) error {
	if bytes.Equal(readNote(c, name, len(text)+1), text) {
		return nil
	}
	return replaceNote(c, name, func(f *os.File) error {
		_, err := f.Write(text)
		return err
	})
}

// replaceNote is like writeNote, but a function fills the file.
func replaceNote(c *driver.Config, name string, fill func(*os.File) error) error {
	dir, err := taskfs.Open(c.Dir.Checkpoints())
	if err != nil {
		return err
	}
	defer dir.Close()
	if err := dir.Mkdir(cluster.NotesDir, 0o755, c.Owner.UID, c.Owner.GID); err != nil {
		return err
	}
	return dir.Replace(path.Join(cluster.NotesDir, name), 0o644, c.Owner.UID, c.Owner.GID, func(w io.Writer) error {
		return fill(w.(*os.File))
	})
}

// notPlain matches what the name of a home must not have.
var notPlain = regexp.MustCompile(`[^A-Za-z0-9_.-]|^\.`)

// workDirHook makes the restored checkpoint directory the task's working directory. For raw_exec, it gives the
// directory the path that it had in earlier attempts and runs; see driver.Dir.MoveHome.
type workDirHook struct{ base }

func newWorkDir(b base) Hook { return &workDirHook{b} }

func (h *workDirHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	spec := h.task.Spec()
	if workspaceOf(spec) == nil || spec.Task.RunsProgram() {
		return nil
	}
	before := c.Dir.CheckpointsFor(c.Sandbox)
	if c.Sandbox.OnHost {
		if err := h.moveHome(ctx, spec, c); err != nil {
			return fmt.Errorf("prepare the working directory: %w", err)
		}
	}
	c.WorkDir = c.Dir.CheckpointsFor(c.Sandbox)
	if runsProject(spec) {
		if err := h.addParent(spec, c); err != nil {
			return fmt.Errorf("prepare the parent of the working directory: %w", err)
		}
	}

	if hint := h.task.Checkpoint(); hint != nil && hint.Path != "" {
		moved := *hint
		moved.Path = c.WorkDir + strings.TrimPrefix(hint.Path, before)
		h.task.SetCheckpoint(&moved)
	}
	return nil
}

// addParent puts the working directory into a writable one, and adds the links there.
func (h *workDirHook) addParent(spec Spec, c *driver.Config) error {
	parent, err := c.OpenWorkParent()
	if err != nil {
		return err
	}
	defer parent.Close()
	_, links := linksOf(spec)
	for name, target := range links {
		if err := parent.Mkdir(path.Dir(name), c.DirPerm(), c.Owner.UID, c.Owner.GID); err != nil {
			return err
		}
		if err := parent.Symlink(target, name, -1, -1); err != nil {
			return err
		}
	}
	if c.Sandbox.OnHost {
		return nil
	}

	// Files without the note are from 0.3.0. Their run keeps its path, which Lightning compares with its checkpoint's.
	const note = "path"
	isOld := h.task.Checkpoint() != nil && readNote(c, note, 1) == nil
	if isOld && len(links) == 0 {
		return nil
	}
	c.WorkDir = driver.MountWorkDir
	return writeNote(c, note, []byte(c.WorkDir+"\n"))
}

func (h *workDirHook) moveHome(ctx context.Context, spec Spec, c *driver.Config) error {
	const note, maxName = "home", 200
	key, rank, _ := cluster.CheckpointKeyOf(spec.Alloc, spec.Group)
	name := strings.TrimSpace(string(readNote(c, note, maxName+1)))
	if name == "" || len(name) > maxName || notPlain.MatchString(name) {
		name = fmt.Sprintf("%.100s.%.8s", notPlain.ReplaceAllString(key.JobID, "_"), key.Dir())
	}
	if err := writeNote(c, note, []byte(name+"\n")); err != nil {
		return err
	}
	if rank > 0 {
		name = fmt.Sprintf("%s.%d", name, rank)
	}

	home := filepath.Join(h.node.HomeDir, key.Namespace, name)
	for reported := false; ; reported = true {
		err := c.Dir.MoveHome(home, cluster.Printable(spec.Alloc.Name))
		if err == nil {
			break
		}
		if !errors.Is(err, driver.ErrHomeInUse) {
			return err
		}
		if !reported {
			h.task.Emit(driver.MessageEvent(driver.EventSetup, "Waiting, because the working directory "+err.Error()))
		}
		if !sleep.For(ctx, checkpointPoll) {
			return ctx.Err()
		}
	}
	return nil
}

func (h *workDirHook) AfterExit() {
	if workspaceOf(h.task.Spec()) == nil {
		return
	}
	if err := h.task.Dir().Alloc().LeaveHome(); err != nil {
		h.log.Warn("cannot clean up the working directory", "error", err)
	}
}

// cached holds the entries of the node's cache that a hook has given to its task. It keeps them across restarts of the
// agent, until the task exits.
type cached struct {
	base
	entries []*dircache.Entry
}

func newCached(b base) cached {
	h := cached{base: b}
	var names []string
	if h.load(&names); names != nil && workspaceOf(b.task.Spec()) != nil {
		for _, name := range names {
			h.entries = append(h.entries, b.node.Cache.Use(tenantOf(b.task.Spec()), name))
		}
	}
	return h
}

func (h *cached) keep(e *dircache.Entry) {
	h.entries = append(h.entries, e)
	var names []string
	for _, e := range h.entries {
		names = append(names, e.Name())
	}
	h.save(names)
}

func (h *cached) release() {
	for _, e := range h.entries {
		e.Release()
	}
	h.entries = nil
}

func (h *cached) account() *disk.Account { return h.node.Disk.Account(h.task.Spec().Alloc.ID) }

// WhileRunning charges the task for the parts of its entries for which the cache has no room.
func (h *cached) WhileRunning(context.Context, driver.Handle) {
	if len(h.entries) == 0 {
		return
	}
	overflow := map[*dircache.Entry]int64{}
	for _, e := range h.entries { // an entry may be listed twice
		overflow[e] = e.Overflow()
	}

	var sum int64
	for _, bytes := range overflow {
		sum += bytes
	}
	h.account().Charge(h.name, sum)
}

func (h *cached) AfterExit() { h.release() }

func (h *cached) Close(bool) { h.release() }
