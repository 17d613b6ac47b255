package driver

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// modelFiles lists the files of a model and its dependencies. It maps paths in Triton's repository layout
// (NAME/config.pbtxt, NAME/VERSION/model.onnx) to paths in the cache. A folder of weights keeps its own paths.
type modelFiles map[string]string

// fetchModel fetches a model and its dependencies into the cache. They stay pinned until the returned function is
// called. They count against the share of the namespace, unless that is "".
func (d *Drivers) fetchModel(ctx context.Context, m *cluster.ModelRef, namespace string) (modelFiles, func(), error) {
	list, releaseManifests, err := d.listModel(ctx, m)
	if err != nil {
		return nil, nil, err
	}
	defer releaseManifests()
	unclaim, err := d.shares.claim(namespace, fileSizes(m, list), d.opts.Cache.Limit())
	if err != nil {
		return nil, nil, err
	}
	files, unpin, err := d.fetchFiles(ctx, list)
	if err != nil {
		unclaim()
		return nil, nil, err
	}
	return files, releases{unpin, unclaim}.call, nil
}

// fetchForCheck is like fetchModel. If the cache is full, it waits a while for other checks to release their files.
func (d *Drivers) fetchForCheck(ctx context.Context, m *cluster.ModelRef) (modelFiles, func(), error) {
	deadline := time.Now().Add(2 * checkTimeout)
	for pauses := sleep.Backoff(fetchDelay, 5*time.Second); ; {
		before := d.checks.Add(1) - 1
		files, release, err := d.fetchModel(ctx, m, "")
		if err == nil {
			return files, releases{release, func() { d.checks.Add(-1) }}.call, nil
		}

		others := max(before, d.checks.Add(-1))
		mayFit := errors.Is(err, blob.ErrCacheFull) && others > 0 && time.Now().Before(deadline)
		if !mayFit || !sleep.For(ctx, pauses.Next()) {
			return nil, nil, err
		}
	}
}

// fileSizes returns the sizes of a model's artifact and files, by digest.
func fileSizes(m *cluster.ModelRef, files []cluster.ModelFile) map[string]int64 {
	sizes := map[string]int64{m.Digest: m.Size}
	for _, f := range files {
		sizes[f.Digest] = f.Size
	}
	return sizes
}

// releases collects the functions that unpin artifacts.
type releases []func()

func (all releases) call() {
	for _, release := range all {
		release()
	}
}

// listModel returns the files of a model and its dependencies, with their paths as in modelFiles. It fetches only the
// manifests, which stay pinned until the returned function is called.
func (d *Drivers) listModel(
	ctx context.Context, m *cluster.ModelRef,
) (files []cluster.ModelFile, release func(), err error) {
	if d.opts.Cache == nil {
		return nil, nil, errors.New("this node has no artifact cache")
	}
	var held releases
	defer func() {
		if err != nil {
			held.call()
		}
	}()
	for queue := []*cluster.ModelRef{m}; len(queue) > 0; queue = queue[1:] {
		next := queue[0]
		version := strconv.FormatUint(max(1, next.Version), 10) // a model being checked has no version yet
		own := cluster.ModelFile{Path: path.Join(next.Name, version, "model.onnx"), Digest: next.Digest, Size: next.Size}
		if !next.Manifest {
			files = append(files, own)
			continue
		}

		cachePath, release, err := d.artifact(ctx, next.Digest, next.Size)
		if err != nil {
			return nil, nil, err
		}
		held = append(held, release)
		manifest, err := readManifest(cachePath, next.Size)
		if err != nil {
			return nil, nil, fmt.Errorf("manifest of model %s: %w", next.Name, err)
		}
		if manifest.Platform == cluster.PlatformFiles {
			return manifest.Files, held.call, cluster.ValidFolder(manifest.Files)
		}

		// Add the manifest to the version directory. An ensemble has no other file there.
		own.Path = path.Join(next.Name, version, "manifest.json")
		files = append(files, own)
		for _, f := range manifest.Files {
			if inVersion, ok := strings.CutPrefix(f.Path, "1/"); ok {
				f.Path = path.Join(version, inVersion)
			}
			f.Path = path.Join(next.Name, f.Path)
			files = append(files, f)
		}
		// Follow only the top-level manifest's dependencies. They already include the steps of nested ensembles.
		if next == m {
			queue = append(queue, manifest.Models...)
		}
	}
	return files, held.call, nil
}

// fetchFiles fetches files into the cache. They stay pinned until the returned function is called.
func (d *Drivers) fetchFiles(ctx context.Context, list []cluster.ModelFile) (modelFiles, func(), error) {
	files := modelFiles{}
	var held releases
	for _, f := range list {
		cachePath, release, err := d.artifact(ctx, f.Digest, f.Size)
		if err != nil {
			held.call()
			if len(list) > 1 {
				err = fmt.Errorf("%s: %w", f.Path, err)
			}
			return nil, nil, err
		}
		files[f.Path] = cachePath
		held = append(held, release)
	}
	return files, held.call, nil
}

func readManifest(file string, size int64) (*cluster.ModelManifest, error) {
	if size > cluster.MaxManifest {
		return nil, fmt.Errorf("size of %d bytes exceeds the limit of %d", size, cluster.MaxManifest)
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	m := new(cluster.ModelManifest)
	return m, json.Unmarshal(text, m)
}

// arguments returns the flags that point a worker to the model file or model repository under dir.
func (m modelFiles) arguments(ref *cluster.ModelRef, dir string) []string {
	if !ref.Manifest {
		for name := range m {
			return []string{"-file", filepath.Join(dir, name)}
		}
	}
	return []string{"-repository", dir}
}

// mounts returns an isolated worker's bind mounts, which expose the model files in dir. The rest of the cache must stay
// hidden, because a model can refer to other files in its directory and could thereby read other models.
func (m modelFiles) mounts(dir string) []proc.Mount {
	all := make([]proc.Mount, 0, len(m))
	for name, cachePath := range m {
		all = append(all, proc.Mount{Source: cachePath, Target: filepath.Join(dir, name)})
	}
	return all
}

// link hard-links the model files into dir.
func (m modelFiles) link(dir string) error {
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	for name, cachePath := range m {
		name = filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
			return err
		}
		if err := os.Link(cachePath, name); err != nil {
			return fmt.Errorf("%w (the agent's data directory must be on one file system)", err)
		}
	}
	return nil
}

// Retry settings for fetches. A retry resumes where the previous attempt stopped.
const (
	fetchAttempts = 4
	fetchDelay    = 500 * time.Millisecond // doubled each time
	fetchProgress = 16 << 20               // bytes; an attempt that gains this much starts the count again
)

// artifact fetches an artifact into the cache. The artifact stays pinned until the returned function is called.
func (d *Drivers) artifact(ctx context.Context, digest string, size int64) (path string, release func(), err error) {
	sum, err := blob.ParseDigest(digest)
	if err != nil {
		return "", nil, err
	}
	var furthest int64
	for i := 1; ; i++ {
		path, release, err = d.opts.Cache.Get(ctx, sum, size, d.opts.Fetch)
		if err != nil && d.opts.Cache.Present(sum) >= furthest+fetchProgress {
			furthest = d.opts.Cache.Present(sum)
			i = 1
		}
		noCapacity := errors.Is(err, blob.ErrTooLarge) || errors.Is(err, blob.ErrCacheFull) ||
			errors.Is(err, blob.ErrNoSpace)
		lastAttempt := i == fetchAttempts || ctx.Err() != nil
		if err == nil || lastAttempt || noCapacity {
			return path, release, err
		}
		if !sleep.For(ctx, sleep.Pause(fetchDelay, time.Minute, i-1)) {
			return "", nil, err
		}
	}
}
