package hook

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path"
	"strings"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/helper"
)

// programFilesHook fills the working directory of a task that runs its model's program. Nothing there is stored, and
// each start gets a new one. The hooks for a workspace then install the program's packages.
type programFilesHook struct{ base }

func newProgramFiles(b base) Hook { return &programFilesHook{b} }

func (h *programFilesHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	if !c.Task.RunsProgram() {
		return nil
	}
	if c.Task.Server.Program == nil || len(c.Task.Server.Program.Command) == 0 {
		return fmt.Errorf("version %d of model %s has no command", c.Task.Model.Version, c.Task.Model.Name)
	}

	if err := c.Dir.Alloc().LeaveHome(); err != nil { // the previous agent may have ended during a start
		return fmt.Errorf("clean up the working directory: %w", err)
	}
	h.node.Cache.DiscardTree(c.Dir.Checkpoints())
	if err := c.Dir.BuildCheckpoints(c.DirPerm(), c.Owner, c.Group); err != nil {
		return fmt.Errorf("create the working directory: %w", err)
	}
	c.WorkDir = c.Dir.CheckpointsFor(c.Sandbox)
	if !c.Sandbox.OnHost {
		c.Mounts = append(c.Mounts, driver.Mount{Source: c.Dir.Checkpoints(), Target: c.WorkDir, SELinuxLabel: "z"})
	}

	h.reader.start = func(ctx context.Context) (*helper.Helper, error) { return h.startReader(ctx, c) }
	if _, err := h.reader.get(ctx); err != nil {
		return installFailure(fmt.Errorf("copy the model's files: %w", err))
	}
	return nil
}

func (h *programFilesHook) startReader(ctx context.Context, c *driver.Config) (*helper.Helper, error) {
	o := helper.Options{Namespace: c.Alloc.Namespace, AnyOwner: c.Sandbox.AnyOwner()}
	if !o.AnyOwner {
		o.UID, o.GID = c.Owner.IDs()
	}
	reader, err := h.node.Helpers.Start(o)
	if err != nil {
		return nil, err
	}
	if err := copyModel(ctx, reader, c); err != nil {
		reader.Close()
		return nil, err
	}
	return reader, nil
}

func copyModel(ctx context.Context, reader *helper.Helper, c *driver.Config) error {
	var names []string
	err := fs.WalkDir(os.DirFS(c.ModelDir), ".", func(name string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			names = append(names, name)
		}
		return err
	})
	if err != nil {
		return err
	}

	in := helper.ModelCopy{Seen: c.ModelDirSeen(), Command: path.Clean(c.Task.Server.Program.Command[0])}
	in.UID, in.GID = c.Owner.IDs()
	in.Data = []byte(strings.Join(names, "\x00"))
	for _, name := range []string{c.ModelDir, c.Dir.Checkpoints()} {
		dir, err := reader.OpenDir(name)
		if err != nil {
			return err
		}
		defer dir.Close()
		in.Files = append(in.Files, dir.Files...)
	}
	_, err = helper.CopyModel.Call(ctx, reader.Conn, in)
	return err
}
