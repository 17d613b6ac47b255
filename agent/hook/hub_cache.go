package hook

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	mountHubCache = "/rx-huggingface"
	// hubCachePoll is the least pause between two measurements of the cache.
	hubCachePoll = 5 * time.Second
)

// openToAll is a default POSIX ACL that lets every user read and write new files, whatever the creator's umask. It has
// a version, and then a tag, permissions and an ID for the owner, the group and others; see linux/posix_acl_xattr.h.
const openToAll = "\x02\x00\x00\x00" + "\x01\x00\x07\x00\xff\xff\xff\xff" + "\x04\x00\x07\x00\xff\xff\xff\xff" +
	"\x20\x00\x07\x00\xff\xff\xff\xff"

// hubCacheHook shares the downloads from Hugging Face among the workspaces of a namespace on the node. Tokens are not
// in that directory. A raw_exec task has its user's own cache instead.
type hubCacheHook struct{ cached }

func newHubCache(b base) Hook { return &hubCacheHook{newCached(b)} }

func (h *hubCacheHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	spec := h.task.Spec()
	_, ownHome := c.Env.Get("HF_HOME")
	_, ownCache := c.Env.Get("HF_HUB_CACHE")
	if workspaceOf(spec) == nil || c.Sandbox.OnHost || c.Task.RunsBatch() || ownHome || ownCache {
		return nil
	}
	entry := h.node.Cache.Use(tenantOf(spec), "huggingface")
	if err := openHubCache(ctx, entry); err != nil {
		entry.Release()
		h.log.Warn("the task gets no shared cache for Hugging Face", "error", err)
		return nil
	}
	h.keep(entry)
	c.Mounts = append(c.Mounts, driver.Mount{Source: entry.Dir(), Target: mountHubCache, SELinuxLabel: "z"})
	c.Env.AddDefaults(map[string]string{"HF_HUB_CACHE": mountHubCache, "HF_HUB_DISABLE_TELEMETRY": "1"})
	return nil
}

func openHubCache(ctx context.Context, entry *dircache.Entry) error {
	unlock, err := entry.Lock(ctx, func() {})
	if err != nil {
		return err
	}
	defer unlock()
	if entry.Ready() {
		return nil
	}
	if err := entry.Reset(0o777); err != nil {
		return err
	}
	// Each allocation has another user.
	if err := unix.Setxattr(entry.Dir(), "system.posix_acl_default", []byte(openToAll), 0); err != nil {
		return fmt.Errorf("set a default ACL: %w", err)
	}
	return entry.Commit()
}

// WhileRunning stops the task if the cache outgrows the namespace's share. The next task then starts with an empty one.
func (h *hubCacheHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	for pause := hubCachePoll; len(h.entries) > 0 && sleep.For(ctx, pause); {
		start := time.Now()
		if err := h.entries[0].Measure(ctx); errors.Is(err, dircache.ErrFull) {
			h.entries[0].Discard()
			err = fmt.Errorf("the namespace's cache for Hugging Face %w: set HF_HOME to a volume", err)
			h.task.Fail(driver.FailureEvent(driver.EventDiskExceeded, "message", err))
			return
		}
		pause = max(hubCachePoll, 20*time.Since(start))
	}
}

func (h *hubCacheHook) AfterExit() {
	for _, entry := range h.entries {
		if errors.Is(entry.Measure(context.Background()), dircache.ErrFull) {
			entry.Discard()
		}
	}
	h.release()
}
