package hook

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// artifactsHook downloads each of the task's artifacts once.
type artifactsHook struct {
	base
	lostSecrets bool // see restoreSecrets

	state struct {
		Downloaded bool // all artifacts are in place
		Count      int  // number of artifacts that are in place
	}
}

func newArtifacts(b base) Hook {
	h := &artifactsHook{base: b}
	h.load(&h.state)
	return h
}

func (h *artifactsHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	all := c.Task.Artifacts
	if err := h.restoreSecrets(ctx, c); err != nil {
		return retryable(driver.EventDownloadFailed, "download_error", err)
	}
	if h.state.Downloaded || len(all) == 0 {
		return nil
	}
	h.task.Emit(driver.NewEvent(driver.EventDownloading, "Client is downloading artifacts"))
	for h.state.Count < len(all) {
		block := all[h.state.Count]
		name := artifact.Describe(block.GetterSource) // not expanded, because a variable may hold a secret
		omitted, err := h.get(ctx, block, c)
		if err != nil {
			return retryable(driver.EventDownloadFailed, "download_error",
				fmt.Errorf("failed to download artifact %q: %w", name, err))
		}
		if len(omitted) > 0 {
			h.task.Emit(driver.MessageEvent(driver.EventDownloading, fmt.Sprintf(
				"artifact %q: left out %d links that may lead out of it, such as %q: use relative links within the artifact",
				name, len(omitted), errtext.Clip(omitted[0]))))
		}
		h.state.Count++
		h.state.Downloaded = h.state.Count == len(all)
		h.save(h.state)
	}
	return nil
}

// restoreSecrets downloads artifacts again if they were in a secrets directory that did not survive a reboot.
func (h *artifactsHook) restoreSecrets(ctx context.Context, c *driver.Config) error {
	if h.lostSecrets = h.lostSecrets || c.NewSecrets; !h.lostSecrets {
		return nil
	}
	for i, block := range c.Task.Artifacts {
		dir, _ := c.Dir.Resolve(c.Env.Expand(block.RelativeDest)) // the first download has checked the path
		downloaded := h.state.Downloaded || i < h.state.Count
		if !downloaded || !cluster.PathWithin(dir, c.Dir.Secrets()) {
			continue
		}
		if _, err := h.get(ctx, block, c); err != nil {
			return fmt.Errorf("failed to download artifact %q: %w", artifact.Describe(block.GetterSource), err)
		}
	}
	h.lostSecrets = false
	return nil
}

// get downloads one artifact into the task's directories. It returns the paths of the links that it left out.
func (h *artifactsHook) get(ctx context.Context, a *cluster.Artifact, c *driver.Config) (omitted []string, err error) {
	dir, err := c.Dir.Resolve(cmp.Or(c.Env.Expand(a.RelativeDest), c.Dir.Local()))
	if err != nil {
		return nil, err
	}
	owner, err := artifactOwner(a, c)
	if err != nil {
		return nil, err
	}
	r := artifact.Request{
		Source: c.Env.Expand(a.GetterSource), Options: map[string]string{}, Headers: map[string]string{},
		Mode: a.GetterMode, Insecure: a.GetterInsecure, Namespace: c.Alloc.Namespace,
		HostFiles: mayReadHost(c), User: c.Group, Scratch: filepath.Join(c.Private, "artifact"),
		Secret: cluster.PathWithin(dir, c.Dir.Secrets()),
	}
	for name, value := range a.GetterOptions {
		r.Options[name] = c.Env.Expand(value)
	}
	for name, value := range a.GetterHeaders {
		r.Headers[name] = c.Env.Expand(value)
	}
	if r.Mode == "file" {
		r.Name = filepath.Base(dir)
		dir = filepath.Dir(dir)
	}
	err = h.node.Downloader.Get(ctx, r, func(result *taskfs.Dir) error {
		if _, err := result.Lstat(filepath.Base(c.Dir.Logs())); err == nil && dir == c.Dir.Shared() {
			return errors.New("it would write to alloc/logs, which is reserved for task logs: use alloc/data")
		}
		to, _, err := c.Dir.OpenParent(filepath.Join(dir, cmp.Or(r.Name, "artifact")), owner)
		if err != nil {
			return err
		}
		defer to.Close()
		return result.Merge(ctx, to, owner.UID, owner.GID, func(name string) { omitted = append(omitted, name) })
	})
	return omitted, err
}

// mayReadHost reports whether the task runs arbitrary commands as the agent's user, and so can already read the agent's
// files. A namespace can keep its jobs away from host files by forbidding raw_exec, and file:// artifacts must not
// bypass that restriction.
func mayReadHost(t *driver.Config) bool {
	asAgent := t.Owner == driver.AgentUser || t.Owner.UID == os.Geteuid()
	return t.Sandbox.OnHost && asAgent
}

// artifactOwner returns the owner of an artifact's files. A process task always owns them. The user of a container
// owns them only with chown; as in Nomad, a user name is looked up on the host.
func artifactOwner(a *cluster.Artifact, c *driver.Config) (driver.Owner, error) {
	container := c.Sandbox.Image && c.Task.User != ""
	if !a.Chown || !container || os.Geteuid() != 0 {
		return c.Owner, nil
	}
	name, group, _ := strings.Cut(c.Task.User, ":")
	if u, err := user.Lookup(name); err == nil {
		name = u.Uid
		group = cmp.Or(group, u.Gid)
	}
	if g, err := user.LookupGroup(group); err == nil {
		group = g.Gid
	}
	uid, uidErr := strconv.ParseUint(name, 10, 31)
	gid, gidErr := strconv.ParseUint(cmp.Or(group, name), 10, 31)
	if uidErr != nil || gidErr != nil {
		return driver.Owner{}, fmt.Errorf("chown: this node has no user %q: set the task's user to UID:GID", c.Task.User)
	}
	return driver.Owner{UID: int(uid), GID: int(gid)}, nil
}
