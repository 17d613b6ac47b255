package driver

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/sleep"
)

// MountModel is where an isolated task sees its model.
const MountModel = "/model"

// modelProgress is the pause between two reports on a download.
const modelProgress = 30 * time.Second

// Names in the directory of a task's model, DATA/models/ALLOC.TASK.
const (
	pinsFile  = "digests"       // the files in use, for the next agent
	ownerFile = "namespace"     // whose share of the cache they use
	gateDir   = "private"       // only the task's user can enter it
	filesDir  = "private/model" // hard links into the cache
)

// modelMounts tracks the models that tasks have in a directory.
type modelMounts struct {
	root   string
	cached *blob.Index // by digest of the version; nil if there is no cache

	mu    sync.Mutex
	unpin map[string]func() // by name of the directory
}

// openModelMounts pins the files that the tasks of the previous agent use, before anything can evict them.
func (d *Drivers) openModelMounts() {
	m := &d.mounts
	m.root = filepath.Join(d.opts.DataDir, "models")
	m.unpin = map[string]func(){}
	if d.opts.Cache == nil || d.opts.DataDir == "" {
		return
	}

	m.cached = d.opts.Cache.Index("models", cluster.MaxCachedModels)
	entries, _ := os.ReadDir(m.root) // it may not exist
	for _, e := range entries {
		text, _ := os.ReadFile(filepath.Join(m.root, e.Name(), pinsFile)) // missing until the model is complete
		namespace, _ := os.ReadFile(filepath.Join(m.root, e.Name(), ownerFile))
		sizes := map[string]int64{}
		for digest := range strings.FieldsSeq(string(text)) {
			sum, _ := blob.ParseDigest(digest) // an invalid one has no size, and pins nothing
			sizes[digest] = d.opts.Cache.Present(sum)
		}
		_ = d.pinModel(e.Name(), string(namespace), sizes, math.MaxInt64) // cannot fail without a limit
	}
}

// pinModel replaces the files that a task keeps in the cache. It fails if they exceed the namespace's share.
func (d *Drivers) pinModel(key, namespace string, sizes map[string]int64, cacheBytes int64) error {
	unclaim, err := d.shares.claim(namespace, sizes, cacheBytes)
	if err != nil {
		return err
	}
	unpin := d.opts.Cache.Pin(slices.Collect(maps.Keys(sizes)))
	d.mounts.mu.Lock()
	defer d.mounts.mu.Unlock()
	if previous := d.mounts.unpin[key]; previous != nil {
		previous()
	}
	d.mounts.unpin[key] = releases{unpin, unclaim}.call
	return nil
}

// MountModel fetches the task's model and adds it to c, read-only, at the path in RXVISION_MODEL_DIR. A folder of
// weights keeps its paths, and any other version forms a model repository of Triton. The files stay in the cache until
// ReleaseModel, even if the agent restarts. Calls of progress do not overlap.
func (d *Drivers) MountModel(ctx context.Context, c *Config, progress func(text string)) error {
	ref := c.Task.Model
	if d.mounts.cached == nil {
		return errors.New("this node has no artifact cache")
	}
	key := c.Alloc.ID + "." + c.Task.Name
	files, release, err := d.listModel(ctx, ref)
	if err != nil {
		return err
	}
	defer release()

	// Pin all files first, or fetching one could evict another.
	sizes := fileSizes(ref, files)
	if err := d.pinModel(key, c.Alloc.Namespace, sizes, d.opts.Cache.Limit()); err != nil {
		return err
	}
	stop := d.watchFetch(ctx, ref, sizes, progress)
	paths, releaseFiles, err := d.fetchFiles(ctx, files)
	stop()
	if err != nil {
		return err
	}
	defer releaseFiles()

	dir := filepath.Join(d.mounts.root, key)
	if err := buildModelDir(dir, paths, slices.Collect(maps.Keys(sizes)), c); err != nil {
		return err
	}
	d.mounts.cached.Put(ref.Digest, sizes)
	if d.opts.ModelsChanged != nil {
		d.opts.ModelsChanged()
	}

	c.ModelDir = filepath.Join(dir, filesDir)
	if c.Task.Driver != DriverRawExec {
		c.Mounts = append(c.Mounts, Mount{Source: c.ModelDir, Target: MountModel, ReadOnly: true, SELinuxLabel: "z"})
	}
	c.Env.Add(map[string]string{"RXVISION_MODEL_DIR": c.ModelDirSeen()})
	return nil
}

// ModelDirSeen returns ModelDir as the task sees it.
func (c *Config) ModelDirSeen() string {
	if c.Task.Driver == DriverRawExec {
		return c.ModelDir
	}
	return MountModel
}

// watchFetch reports how much of a model the node has, now and then periodically until stop is called.
func (d *Drivers) watchFetch(
	ctx context.Context, ref *cluster.ModelRef, sizes map[string]int64, progress func(string),
) (stop func()) {
	total := totalSize(sizes)
	report := func() {
		var present int64
		for digest := range sizes {
			sum, _ := blob.ParseDigest(digest) // the fetch reports the error
			present += d.opts.Cache.Present(sum)
		}
		if present >= total {
			progress(fmt.Sprintf("Verifying model %s version %d in the node's cache", ref.Name, ref.Version))
			return
		}
		progress(fmt.Sprintf("Downloading model %s version %d: %d of %d MiB",
			ref.Name, ref.Version, present>>20, (total-1)>>20+1))
	}
	report()

	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		for sleep.For(ctx, modelProgress) {
			report()
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

// buildModelDir creates the directory of a task's model anew.
func buildModelDir(dir string, paths modelFiles, digests []string, c *Config) error {
	files := filepath.Join(dir, filesDir)
	if err := removeModelDir(dir); err != nil {
		return err
	}
	if err := paths.link(files); err != nil {
		return err
	}
	err := filepath.WalkDir(files, func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.IsDir() {
			return err
		}
		return os.Chmod(name, 0o755) // the task may run as any user
	})
	if err != nil {
		return err
	}
	err = errors.Join(os.WriteFile(filepath.Join(dir, ownerFile), []byte(c.Alloc.Namespace), 0o600),
		os.WriteFile(filepath.Join(dir, pinsFile), []byte(strings.Join(digests, "\n")), 0o600))
	if err != nil || c.Task.Driver != DriverRawExec {
		return err
	}

	// The task uses the host's path. Root ignores the files' mode, so mount them read-only if the agent may.
	if unix.Mount(files, files, "", unix.MS_BIND, "") == nil {
		const flags = unix.MS_REMOUNT | unix.MS_BIND | unix.MS_RDONLY | unix.MS_NOSUID | unix.MS_NODEV
		_ = unix.Mount("", files, "", flags, "")
	}
	if c.Owner.UID <= 0 {
		return nil
	}
	if err := os.Chown(filepath.Join(dir, gateDir), c.Owner.UID, -1); err != nil {
		return err
	}
	if err := os.Chmod(dir, 0o711); err != nil {
		return err
	}
	return os.Chmod(filepath.Dir(dir), 0o711)
}

func unmountModelDir(dir string) {
	_ = unix.Unmount(filepath.Join(dir, filesDir), unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW) // fails if nothing is mounted
}

func removeModelDir(dir string) error {
	unmountModelDir(dir)
	return os.RemoveAll(dir)
}

// UnmountModel removes the mount that a task has on the host once it has exited, so that an agent that stops its tasks
// leaves none behind. The files stay in the cache.
func (d *Drivers) UnmountModel(allocID, task string) {
	unmountModelDir(filepath.Join(d.mounts.root, allocID+"."+task))
}

// ReleaseModel undoes MountModel for a task that has finished, so that the cache may evict the files.
func (d *Drivers) ReleaseModel(allocID, task string) {
	key := allocID + "." + task
	d.mounts.mu.Lock()
	unpin := d.mounts.unpin[key]
	delete(d.mounts.unpin, key)
	d.mounts.mu.Unlock()
	if unpin == nil {
		return
	}

	defer unpin()
	if err := removeModelDir(filepath.Join(d.mounts.root, key)); err != nil && d.opts.Log != nil {
		d.opts.Log.Warn("cannot remove the directory of a task's model", "alloc", allocID, "error", err)
	}
}

// SweepModels releases the models that a previous agent left behind for allocations that have finished.
func (d *Drivers) SweepModels(unfinished func(allocID string) bool) {
	d.mounts.mu.Lock()
	keys := slices.Collect(maps.Keys(d.mounts.unpin))
	d.mounts.mu.Unlock()

	for _, key := range keys {
		if allocID, task, _ := strings.Cut(key, "."); !unfinished(allocID) {
			d.ReleaseModel(allocID, task)
		}
	}
}

// cachedModels returns the value of cluster.AttrCachedModels.
func (d *Drivers) cachedModels() string {
	if d.mounts.cached == nil {
		return ""
	}
	var keys []string
	for _, digest := range d.mounts.cached.Complete() {
		keys = append(keys, cluster.CacheKey(digest))
	}
	if d.opts.CachedData != nil {
		keys = append(keys, d.opts.CachedData()...)
	}
	slices.Sort(keys) // using a model again must not change the node's record
	return strings.Join(keys, ",")
}
