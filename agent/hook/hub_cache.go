package hook

import (
	"context"
	"crypto/rand"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	mountHubCache = "/rx-huggingface"
	// hubCachePoll is the least pause between two measurements of a task's downloads.
	hubCachePoll = 5 * time.Second
)

// hubCacheHook shares the downloads from Hugging Face among the workspaces of a namespace on the node. Tokens are not
// in that directory. A raw_exec task has its user's own cache instead.
//
// A task gets an overlay of the cache, so that it alone answers for what it writes there. Its downloads join the cache
// when it exits.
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
	source, err := h.mount(ctx, c, entry)
	if err != nil {
		entry.Release()
		h.log.Warn("the task gets no shared cache for Hugging Face", "error", err)
		return nil
	}
	h.keep(entry)
	c.Mounts = append(c.Mounts, driver.Mount{Source: source, Target: mountHubCache, SELinuxLabel: "z"})
	c.Env.AddDefaults(map[string]string{"HF_HUB_CACHE": mountHubCache, "HF_HUB_DISABLE_TELEMETRY": "1"})
	return nil
}

// layers returns the parent of the overlay's own directories.
func (h *hubCacheHook) layers() string { return filepath.Join(h.task.PrivateDir(), "huggingface") }

// downloads returns the directory with the task's writes.
func (h *hubCacheHook) downloads() string { return filepath.Join(h.layers(), "upper") }

// view returns the overlay's mount point. No data can have its name.
func (h *hubCacheHook) view() string { return filepath.Join(h.task.Dir().Data(), "@huggingface") }

// mount returns the directory that the task gets. If the node cannot mount an overlay, that is an empty one.
func (h *hubCacheHook) mount(ctx context.Context, c *driver.Config, entry *dircache.Entry) (string, error) {
	if err := openHubCache(ctx, entry); err != nil {
		return "", err
	}

	h.node.Cache.DiscardTree(h.layers()) // the previous agent may have ended during a start
	work := filepath.Join(h.layers(), "work")
	for _, dir := range []string{h.downloads(), work, h.view()} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return "", err
		}
	}
	if err := os.Chmod(h.downloads(), 0o777); err != nil {
		return "", err
	}
	if err := dircache.OpenToAll(h.downloads()); err != nil {
		return "", err
	}
	if err := h.account().Confine(ctx, h.layers()); err != nil {
		return "", err
	}

	if !c.MountOverlay(h.view(), entry.Dir(), h.downloads(), work) {
		h.log.Info("downloads from Hugging Face are not shared, because the node cannot mount an overlay")
		return h.downloads(), nil
	}
	return h.view(), nil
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
	return entry.Commit()
}

// WhileRunning reserves room in the node's cache for the task's downloads. What finds none counts as the task's files.
func (h *hubCacheHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	if len(h.entries) == 0 {
		return
	}
	account := h.account()
	account.Resume(h.layers())
	defer account.Charge(h.name, 0)
	room := h.node.Cache.Use(tenantOf(h.task.Spec()), "downloads-"+rand.Text())
	defer room.Release()

	var reserved int64
	for pause := hubCachePoll; sleep.For(ctx, pause); {
		start := time.Now()
		size, _ := disk.Measure(ctx, h.downloads()) // the account reports a tree that cannot be measured
		pause = max(hubCachePoll, disk.MeasureShare*time.Since(start))
		if size.Entries <= 1 && reserved == 0 {
			account.Charge(h.name, 0)
			continue
		}

		if room.Resize(size.Bytes, 0) == nil {
			reserved = size.Bytes - room.Overflow()
		}
		account.Charge(h.name, max(size.Bytes-reserved, 0))
	}
}

func (h *hubCacheHook) AfterExit() {
	if len(h.entries) == 0 {
		return
	}
	defer h.node.Cache.DiscardTree(h.layers())
	defer h.release()

	if h.task.Spec().Urgent {
		disk.Unmount(h.view())
		return
	}
	err := disk.Freeze(h.view()) // also fails after a reboot, when the files may be incomplete
	disk.Unmount(h.view())
	if err != nil {
		h.log.Info("the task's downloads from Hugging Face are not cached, because they may not be final", "error", err)
		return
	}
	if err := h.entries[0].Absorb(h.downloads()); err != nil {
		h.log.Warn("cannot cache the task's downloads from Hugging Face", "error", err)
	}
	h.entries = h.entries[1:]
}
