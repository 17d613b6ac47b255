package driver

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/proc"
)

const (
	// minPreparedBytes is the size of the smallest model worth preparing. A worker needs more than that for itself.
	minPreparedBytes = 8 << 20
	// preparedGrowth limits the prepared files, as a multiple of the model's. They hold matrices both plain and packed,
	// and float16 as float32.
	preparedGrowth = 5
	prepareTimeout = 2 * time.Minute // a deployment waits five by default
	prepareRetry   = 24 * time.Hour  // how long a node remembers that a model cannot be prepared
	preparedNote   = "prepared.json"
)

var preparedFiles = []string{onnxfile.PreparedGraph, onnxfile.PreparedWeights}

// preparedModels describes the cache entries from which a replica on the CPU maps its weights. An entry holds one
// model, which ONNX Runtime has optimized for this node. The replicas of a namespace share its pages.
type preparedModels struct {
	names  []string // of the entries
	args   []string // for the worker
	mounts []proc.Mount
	held   releases
}

// A preparation is one model of a task: the task's own, or a step of its ensemble.
type preparation struct {
	d      *Drivers
	c      *Config
	model  string     // NAME/VERSION
	files  modelFiles // of that version, with those that the model's versions share
	dir    string     // where a worker sees them
	config string     // the job's overrides, as JSON
	entry  *dircache.Entry
}

// A preparedRecord is stored with an entry. It describes either the files, or why there are none.
type preparedRecord struct {
	Checksum uint32 `json:",omitempty"`
	Verified string `json:",omitempty"` // the preparation.stamp when the checksum has last matched

	Failure string    `json:",omitempty"`
	Failed  time.Time `json:",omitzero"`
	Memory  int64     `json:",omitempty"` // the limit at that time, in bytes
	Config  string    `json:",omitempty"` // the job's overrides, which may have been the cause
}

// prepareModels prepares those of a task's models that the node has not prepared yet. It leaves out a model if that
// fails, and reports why: the worker then loads its own copy.
func (d *Drivers) prepareModels(
	ctx context.Context, c *Config, files modelFiles, dir, config string,
) (all preparedModels) {
	if d.opts.Dirs == nil {
		return all
	}
	versions := files.byVersion()
	for _, model := range slices.Sorted(maps.Keys(versions)) {
		p := preparation{d: d, c: c, model: model, files: versions[model], dir: dir}
		if p.files.size() < minPreparedBytes {
			continue
		}
		if filepath.Dir(model) == c.Task.Model.Name {
			p.config = config
		}

		p.entry = d.opts.Dirs.Use(c.Alloc.Namespace, p.key())
		if err := p.ensure(ctx); err != nil {
			p.entry.Release()
			if ctx.Err() == nil {
				c.notice("Model %s is not prepared, so this replica does not share its weights: %v", model, err)
			}
			continue
		}
		all.names = append(all.names, p.entry.Name())
		all.args = append(all.args, "-prepared", model+"="+p.seenAt())
		all.mounts = append(all.mounts, proc.Mount{Source: p.entry.Dir(), Target: p.seenAt()})
		all.held = append(all.held, p.entry.Release)
	}
	return all
}

// byVersion returns the files that each NAME/VERSION needs.
func (m modelFiles) byVersion() map[string]modelFiles {
	versions := map[string]modelFiles{}
	for path := range m {
		if version := versionOf(path); version != "" {
			versions[version] = modelFiles{}
		}
	}
	for version, files := range versions {
		for path, cachePath := range m {
			if strings.HasPrefix(path, filepath.Dir(version)+"/") && cmp.Or(versionOf(path), version) == version {
				files[path] = cachePath
			}
		}
	}
	return versions
}

// versionOf returns the NAME/VERSION that a path starts with, or "".
func versionOf(path string) string {
	parts := strings.SplitN(path, "/", 3)
	if len(parts) < 3 || !isNumber(parts[1]) {
		return ""
	}
	return parts[0] + "/" + parts[1]
}

func (m modelFiles) size() (bytes int64) {
	for _, cachePath := range m {
		if info, err := os.Stat(cachePath); err == nil {
			bytes += info.Size()
		}
	}
	return bytes
}

// key returns the name of the entry, which covers all that its files depend on.
func (p *preparation) key() string {
	hash := sha256.New()
	fmt.Fprintln(hash, cpuKind(), fileStamp(p.d.opts.ORTLibrary), fileStamp(p.d.executable()))
	for _, path := range slices.Sorted(maps.Keys(p.files)) {
		fmt.Fprintf(hash, "%q %s\n", path, filepath.Base(p.files[path])) // the cache names a file by its digest
	}
	// Jobs that differ only in how they queue and batch share the entry.
	config, _ := modelconfig.ParseJSON([]byte(cmp.Or(p.config, "{}"))) // the worker reports an error
	fmt.Fprintf(hash, "%q %q %v %v", config.GetDefaultModelFilename(),
		config.GetParameters()[modelconfig.FlushSubnormals].GetStringValue(), config.GetOptimization(),
		config != nil && slices.ContainsFunc(modelconfig.Accelerators(config), isGPUProvider))
	return fmt.Sprintf("prepared-%x", hash.Sum(nil)[:16])
}

func isGPUProvider(a modelconfig.Accelerator) bool { return slices.Contains(GPUProviders, a.Name) }

// cpuKind describes the host's first processor. A disk can move to another machine.
var cpuKind = sync.OnceValue(func() (kind []string) {
	text, _ := os.ReadFile("/proc/cpuinfo") // an agent cannot run without /proc
	first, _, _ := strings.Cut(string(text), "\n\n")
	for line := range strings.Lines(first) {
		name, _, _ := strings.Cut(line, ":")
		if slices.Contains([]string{"model name", "flags", "Features", "CPU part"}, strings.TrimSpace(name)) {
			kind = append(kind, line)
		}
	}
	return kind
})

// fileStamp returns a text that changes when a file is written or replaced.
func fileStamp(path string) string {
	info, err := os.Stat(path)
	if err != nil {
		return "missing"
	}
	return fmt.Sprint(info.Size(), info.ModTime().UnixNano())
}

// seenAt returns the entry's directory, as a worker sees it.
func (p *preparation) seenAt() string {
	if p.d.host.Isolation {
		return filepath.Join(p.c.Private, p.entry.Name())
	}
	return p.entry.Dir()
}

// ensure returns nil once the entry has intact files.
func (p *preparation) ensure(ctx context.Context) error {
	unlock, err := p.entry.Lock(ctx, func() { p.c.notice("Waiting for another replica to prepare model %s", p.model) })
	if err != nil {
		return err
	}
	defer unlock()

	var r preparedRecord
	text, _ := os.ReadFile(p.entry.Note(preparedNote)) // a new entry has none
	if p.entry.Ready() && json.Unmarshal(text, &r) == nil {
		if r.Failure == "" && p.isIntact(r) {
			return nil
		}
		wouldFailAgain := p.c.Memory() <= r.Memory && p.config == r.Config
		if wouldFailAgain && time.Since(r.Failed) < prepareRetry {
			return errors.New(r.Failure)
		}
	}

	// The process holds all that it writes in memory.
	limit := min(preparedGrowth*p.files.size(), cmp.Or(p.c.Memory(), checkMemory))
	if err := p.createFiles(limit); err != nil {
		return err
	}
	p.c.notice("Preparing model %s for this node's CPU; later replicas here start from the result", p.model)
	failure, err := p.run(ctx, limit)
	switch {
	case err != nil:
		return err
	case failure != "":
		return errors.Join(errors.New(failure), p.rememberFailure(ctx, failure))
	}
	return p.commit(ctx)
}

// createFiles reserves space, and creates the only files that the preparing process can write.
func (p *preparation) createFiles(bytes int64) error {
	if err := p.entry.Reset(0o755); err != nil {
		return err
	}
	if err := p.entry.ResizeWithinLimit(bytes, bytes); err != nil {
		return fmt.Errorf("the result %w", err)
	}
	return p.eachFile(os.O_CREATE, func(f *os.File) error { return f.Chmod(0o666) })
}

// eachFile opens each file in turn. A process that runs as root owns the directory, and could have left a link or a
// pipe there.
func (p *preparation) eachFile(flag int, use func(*os.File) error) error {
	for _, name := range preparedFiles {
		f, err := os.OpenFile(filepath.Join(p.entry.Dir(), name), flag|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0o600)
		if err != nil {
			return err
		}
		if err := errors.Join(use(f), f.Close()); err != nil {
			return err
		}
	}
	return nil
}

// run has a worker write and verify the files, with the task's user and resources and without a network. It returns
// an error for a fault of the host, and otherwise any reason why the model cannot be prepared.
func (p *preparation) run(ctx context.Context, fileBytes int64) (failure string, _ error) {
	d, c := p.d, p.c
	name, version := filepath.Split(p.model)
	args := slices.Concat(
		[]string{"-prepare", p.seenAt(), "-model", filepath.Clean(name), "-version", version, "-model-config", p.config},
		p.files.arguments(c.Task.Model, p.dir))
	spec := d.checkSpec(c.Alloc.ID+"-prepare", "", args...)
	task := d.spec(c, "", nil)
	spec.User = task.User
	spec.CPUs = task.CPUs
	spec.Limits = task.Limits
	spec.Rlimits = proc.Rlimits{FileBytes: uint64(fileBytes), Processes: task.Rlimits.Processes}
	if d.host.Isolation {
		spec.Isolation = d.workerIsolation()
		spec.Isolation.Mounts = slices.Concat(spec.Isolation.Mounts, p.files.mounts(p.dir),
			[]proc.Mount{{Source: p.entry.Dir(), Target: p.seenAt(), Writable: true}})
	}

	limited, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	out, err := proc.Output(limited, spec)
	exit, exited := errors.AsType[*proc.ExitError](err)
	var result struct{ Error string }
	switch {
	case err == nil || ctx.Err() != nil:
		return "", ctx.Err()
	case limited.Err() != nil:
		return fmt.Sprintf("it takes more than %s", prepareTimeout), nil
	case !exited || exit.Status.HostOOM || exit.Status.Shutdown:
		return "", err
	case exit.Status.OOMKilled || p.hasReached(fileBytes):
		return fmt.Sprintf("it needs more than the task's %d MiB of memory, or grows beyond %d MiB",
			c.Memory()>>20, fileBytes>>20), nil
	case json.Unmarshal(out, &result) != nil || result.Error == "":
		result.Error = "the attempt ended with " + exit.Status.String()
	}
	return cluster.Printable(errtext.ClipTo(result.Error, maxProviderReason)), nil
}

// hasReached reports whether the weights have the given size.
func (p *preparation) hasReached(bytes int64) bool {
	info, err := os.Stat(filepath.Join(p.entry.Dir(), onnxfile.PreparedWeights))
	return err == nil && info.Size() >= bytes
}

// rememberFailure keeps later replicas from waiting for the same failure.
func (p *preparation) rememberFailure(ctx context.Context, failure string) error {
	return p.entry.Fill(ctx, func() error {
		return p.save(preparedRecord{Failure: failure, Failed: time.Now(), Memory: p.c.Memory(), Config: p.config})
	})
}

// commit makes the files read-only and durable, and the entry ready.
func (p *preparation) commit(ctx context.Context) error {
	// ONNX Runtime removes the weights file if it stays empty, and if it can.
	err := p.eachFile(os.O_CREATE, func(f *os.File) error {
		if err := f.Chmod(0o444); err != nil {
			return err
		}
		return f.Sync()
	})
	if err != nil {
		return err
	}
	sum, err := p.checksum()
	if err != nil {
		return err
	}
	if err := p.save(preparedRecord{Checksum: sum, Verified: p.stamp()}); err != nil {
		return err
	}
	if err := p.entry.Measure(ctx); err != nil {
		return fmt.Errorf("the result %w", err)
	}
	return p.entry.Commit()
}

// isIntact reports whether the files are still those that were verified. Damaged weights would load without an error.
// As with the models themselves, each agent reads them once, and again if they have changed.
func (p *preparation) isIntact(r preparedRecord) bool {
	stamp := p.stamp()
	if stamp == r.Verified {
		return true
	}
	if sum, err := p.checksum(); err != nil || sum != r.Checksum {
		return false
	}
	r.Verified = stamp
	_ = p.save(r) // otherwise, the next start has more to do
	return true
}

// stamp returns a text that changes with the files, and with the agent's process.
func (p *preparation) stamp() string {
	parts := []string{proc.BootID(), strconv.Itoa(os.Getpid())}
	for _, name := range preparedFiles {
		parts = append(parts, fileStamp(filepath.Join(p.entry.Dir(), name)))
	}
	return strings.Join(parts, " ")
}

// checksum returns the files' CRC-32C. No task can write them, so it only has to reveal accidents.
func (p *preparation) checksum() (uint32, error) {
	hash := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	err := p.eachFile(os.O_RDONLY, func(f *os.File) error {
		_, err := io.Copy(hash, f)
		return err
	})
	return hash.Sum32(), err
}

func (p *preparation) save(r preparedRecord) error {
	text, _ := json.Marshal(r) // cannot fail
	return os.WriteFile(p.entry.Note(preparedNote), text, 0o600)
}

// pinPrepared keeps the entries of a worker that an earlier agent has started in the cache.
func (d *Drivers) pinPrepared(s State) (unpin func()) {
	var held releases
	for _, name := range s.Prepared {
		held = append(held, d.opts.Dirs.Use(s.Tenant, name).Release)
	}
	return held.call
}

// DiscardPrepared has a worker's models prepared again at their next start. Running workers keep their mappings.
func (d *Drivers) DiscardPrepared(s State) {
	for _, name := range s.Prepared {
		e := d.opts.Dirs.Use(s.Tenant, name)
		e.Discard()
		e.Release()
	}
}
