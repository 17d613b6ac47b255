package worker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/photo"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// Model is one version of a model to serve.
type Model struct {
	Name    string          // as used in URLs
	Version string          // as used in URLs; if empty, requests cannot name a version
	Path    string          // path of the model file
	Config  *pb.ModelConfig // if nil, the worker picks the best settings
}

// Model states, named as in Triton's repository extension.
const (
	stateLoading     = "LOADING"
	stateReady       = "READY"
	stateUnloading   = "UNLOADING"
	stateUnavailable = "UNAVAILABLE"
)

// unloaded is the reason reported for a model that has been unloaded.
const unloaded = "unloaded"

// condition is a state with its reason.
type condition struct{ state, reason string }

// served is a model version known to the worker, in any state.
type served struct {
	Model
	stats     *statistics
	model     atomic.Pointer[model] // nil unless READY
	condition atomic.Pointer[condition]
}

// repository holds the models of a worker. Requests read it without locks.
type repository struct {
	config   *Config
	log      *slog.Logger
	metrics  *collector
	open     opener
	decoders *photo.Decoders
	shortage decoderShortage
	bodies   *budget    // shared with the worker
	broken   chan error // receives the first failure that must stop the worker
	activity activity

	mu      sync.Mutex                           // serializes changes
	loading []string                             // stack of models being loaded, to detect ensemble cycles
	models  atomic.Pointer[map[string][]*served] // by name, newest version first; copy-on-write
}

// opener opens a model file. Tests use it to replace the open function.
type opener func(context.Context, Model, *Config, *statistics, *slog.Logger) (*model, error)

func newRepository(c *Config, log *slog.Logger, m *collector, open opener) *repository {
	r := &repository{config: c, log: log, metrics: m, open: open, broken: make(chan error, 1)}
	r.bodies = &budget{limit: cmp.Or(c.BodyMemory, heldBodies*DefaultMaxBody)}
	r.decoders = photo.NewDecoders(vision.DecoderLibrary(c.Library), max(1, c.Decoders))
	r.activity.wake = make(chan struct{}, 1)
	r.models.Store(&map[string][]*served{})
	return r
}

// find returns the requested version of a model, or the newest if version is empty. The model cannot be closed until
// the caller releases it by calling life.RUnlock.
func (r *repository) find(name, version string) (*served, *model, error) {
	r.activity.note()
	for last := (*served)(nil); ; {
		s, err := r.lookup(name, version)
		if err != nil {
			return nil, nil, err
		}
		if m := s.model.Load(); m != nil && m.acquire() {
			return s, m, nil
		}
		if s == last {
			return nil, nil, s.unavailableError()
		}
		last = s // retry: the version may just have been replaced
	}
}

// unavailableError returns the reason why s cannot serve requests.
func (s *served) unavailableError() error {
	switch c := s.condition.Load(); c.state {
	case stateLoading:
		return oip.Errorf(http.StatusServiceUnavailable, "model %q is still loading", s.Name)
	case stateUnavailable:
		return oip.Errorf(http.StatusNotFound, "model %q is not available: %s", s.Name, c.reason)
	}
	return oip.Errorf(http.StatusServiceUnavailable, "model %q is being unloaded", s.Name)
}

// lookup returns a version of a model in any state. If version is empty, it prefers the newest ready version.
func (r *repository) lookup(name, version string) (*served, error) {
	versions := (*r.models.Load())[name]
	if len(versions) == 0 {
		return nil, oip.Errorf(http.StatusNotFound, "no model %q here: this server has %s", errtext.Clip(name),
			errtext.Names(slices.Sorted(maps.Keys(*r.models.Load()))))
	}
	if version == "" {
		for _, s := range versions {
			if s.model.Load() != nil {
				return s, nil
			}
		}
		return versions[0], nil
	}
	for _, s := range versions {
		if s.Version == version {
			return s, nil
		}
	}
	return nil, oip.Errorf(http.StatusNotFound, "no version %q of model %q here: this server has %q",
		errtext.Clip(version), name, r.versions(name))
}

// add loads a model version and starts serving it. If that version is already loaded, the old copy normally serves
// requests until the new one is ready. If the device cannot hold both copies, the old one is closed first, and requests
// get a "still loading" error in the meantime.
func (r *repository) add(ctx context.Context, source Model) error {
	s := loading(source)
	if source.Config != nil {
		if ignored := modelconfig.Warnings(source.Config); len(ignored) > 0 {
			r.log.Warn("the model's configuration has fields that are ignored",
				"model", source.Name, "fields", ignored.Error())
		}
		if gpus := modelconfig.GPUs(source.Config); len(gpus) > 0 && len(gpus) < r.config.GPUs {
			r.log.Warn("the model's configuration names fewer GPUs than the worker has",
				"model", source.Name, "gpus", gpus, "has", r.config.GPUs)
		}
	}
	old := r.put(s, false)
	if old != nil && old.model.Load().fillsDevice(r.config) {
		r.put(s, true)
		r.close(old)
		old = nil
	}
	open := r.open
	if source.Config.GetEnsembleScheduling() != nil {
		open = r.openEnsemble
	}
	own := *r.config
	own.MemoryLimit = r.gpuMemory(source)
	m, err := open(ctx, source, &own, s.stats, r.log)
	if err != nil {
		s.condition.Store(&condition{stateUnavailable, err.Error()})
		return err
	}
	s.stats.load = m.batcher.load
	s.stats.placement = m.placement
	m.batcher.health.onBroken = func(err error) {
		r.log.Error("model is broken", "model", source.Name, "version", source.Version, "error", err)
		if len(r.config.Models) == 0 && !errors.Is(err, errContextLost) {
			return // keep serving the repository's other models
		}
		select {
		case r.broken <- fmt.Errorf("model %s: %w", source.Name, err):
		default:
		}
	}
	m.startPendingCheck()
	s.model.Store(m)
	s.condition.Store(&condition{state: stateReady})
	if old != nil {
		r.metrics.remove(old.stats) // duplicate metrics would fail the scrape
	}
	r.metrics.add(s.stats)
	r.put(s, true)
	if old != nil {
		r.close(old)
	}
	attrs := []any{"model", source.Name, "version", source.Version}
	if e := m.metadata.Execution; e != nil { // nil for an ensemble
		attrs = append(attrs, "provider", e.Provider, "threads", e.Threads, "instances", e.Instances)
		if e.Compared {
			attrs = append(attrs, "matches_cpu", true, "compared_earlier", r.config.Comparison == CompareDone)
		}
		if e.GPUMemory != "" {
			attrs = append(attrs, "gpu_memory", e.GPUMemory)
		}
	}
	r.log.Info("model is ready", attrs...)
	return nil
}

// loading returns an entry for m in the LOADING state.
func loading(m Model) *served {
	s := &served{Model: m, stats: &statistics{model: m.Name, version: m.Version}}
	s.condition.Store(&condition{state: stateLoading})
	return s
}

// announce marks models as loading, so that early requests get "still loading" instead of "not found".
func (r *repository) announce(models []Model) {
	for _, m := range models {
		r.put(loading(m), false)
	}
}

// put registers s as a version of its model. If that version already has a ready entry, put returns the old entry, and
// replaces it with s only if the replace argument is true.
func (r *repository) put(s *served, replace bool) (ready *served) {
	next := maps.Clone(*r.models.Load())
	versions := slices.Clone(next[s.Name])
	i := slices.IndexFunc(versions, func(o *served) bool { return o.Version == s.Version })
	if i < 0 {
		i = len(versions)
		versions = append(versions, s)
	}
	if versions[i] != s && versions[i].model.Load() != nil {
		ready = versions[i]
	}
	if ready != nil && !replace {
		return ready
	}
	versions[i] = s
	slices.SortStableFunc(versions, func(a, b *served) int { return versionOf(b.Version) - versionOf(a.Version) })
	next[s.Name] = versions
	r.models.Store(&next)
	return ready
}

// close unloads a version after its in-flight requests finish.
func (r *repository) close(s *served) {
	m := s.model.Swap(nil)
	if m == nil {
		return
	}
	s.condition.Store(&condition{state: stateUnloading})
	m.close()
	s.condition.Store(&condition{stateUnavailable, unloaded})
	r.metrics.remove(s.stats)
}

// closeAll unloads all models.
func (r *repository) closeAll() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, versions := range *r.models.Load() {
		for _, s := range versions {
			r.close(s)
		}
	}
	r.decoders.Close()
}

// serve loads models, which need not be in the repository directory. It stops at the first error.
func (r *repository) serve(ctx context.Context, models []Model) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range models {
		if err := r.add(ctx, m); err != nil {
			return err
		}
	}
	return nil
}

// loadMetadata loads a model and returns its metadata.
func (r *repository) loadMetadata(ctx context.Context, m Model) (oip.ModelMetadata, error) {
	if err := r.serve(ctx, []Model{m}); err != nil {
		return oip.ModelMetadata{}, err
	}
	_, opened, err := r.find(m.Name, m.Version)
	if err != nil {
		return oip.ModelMetadata{}, err
	}
	defer opened.life.RUnlock()

	meta := opened.metadata
	meta.Properties = maps.Clone(meta.Properties)
	recordTrial(ctx, &meta, opened.tryPipeline)
	return meta, nil
}

// load loads or reloads the versions selected by a model's configuration, and unloads all other versions. A non-nil
// config overrides the one in the model directory.
//
// For an ensemble, any missing step models are loaded first.
func (r *repository) load(ctx context.Context, name string, config *pb.ModelConfig) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.loadLocked(ctx, name, config)
}

// loadLocked is like load, but the caller must hold r.mu.
func (r *repository) loadLocked(ctx context.Context, name string, config *pb.ModelConfig) error {
	sources, err := versionsIn(r.config.Repository, name, config)
	if err != nil {
		return err
	}
	r.loading = append(r.loading, name)
	defer func() { r.loading = r.loading[:len(r.loading)-1] }()
	var errs []error
	for _, source := range sources {
		if err := r.add(ctx, source); err != nil {
			errs = append(errs, fmt.Errorf("version %s: %w", source.Version, err))
		}
	}
	for _, s := range (*r.models.Load())[name] {
		if !slices.ContainsFunc(sources, func(m Model) bool { return m.Version == s.Version }) {
			r.close(s)
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("load model %q: %w", name, err)
	}
	return nil
}

// loadStep loads a step model for the ensemble being loaded. The caller must hold r.mu.
func (r *repository) loadStep(ctx context.Context, name string) error {
	if slices.Contains(r.loading, name) {
		return oip.Errorf(http.StatusBadRequest, "an ensemble cannot be a step of itself: %s",
			strings.Join(append(r.loading, name), " → "))
	}
	return r.loadLocked(ctx, name, nil)
}

// unload unloads a model. If the dependents flag is set, it also unloads an ensemble's step models.
func (r *repository) unload(name string, dependents bool) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, err := r.lookup(name, ""); err != nil {
		return err
	}
	r.unloadLocked(name, dependents)
	return nil
}

// unloadLocked is like unload, but ignores unknown models. The caller must hold r.mu.
func (r *repository) unloadLocked(name string, dependents bool) {
	for _, s := range (*r.models.Load())[name] {
		if s.model.Load() == nil {
			continue // already unloaded; this also breaks cycles
		}
		r.close(s)
		for _, step := range s.Config.GetEnsembleScheduling().GetStep() {
			if dependents {
				r.unloadLocked(step.ModelName, true)
			}
		}
	}
}

// index lists the models and their states, including models in the directory that were never loaded.
func (r *repository) index(onlyReady bool) (list []oip.ModelIndex, err error) {
	all := *r.models.Load()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		for _, s := range all[name] {
			if c := s.condition.Load(); !onlyReady || c.state == stateReady {
				list = append(list, oip.ModelIndex{Name: name, Version: s.Version, State: c.state, Reason: c.reason})
			}
		}
	}
	if r.config.Repository == "" || onlyReady {
		return list, nil
	}
	names, _, err := modelsIn(r.config.Repository)
	for _, name := range names {
		if all[name] != nil {
			continue
		}
		entry := oip.ModelIndex{Name: name}
		if _, findErr := versionsIn(r.config.Repository, name, nil); findErr != nil {
			entry.State = stateUnavailable
			entry.Reason = findErr.Error()
		}
		list = append(list, entry)
	}
	return list, err
}

// versions returns the versions of a model, newest first.
func (r *repository) versions(name string) (list []string) {
	for _, s := range (*r.models.Load())[name] {
		if s.Version != "" {
			list = append(list, s.Version)
		}
	}
	return list
}

// statistics returns the statistics of the matching loaded versions. An empty name or version matches all.
func (r *repository) statistics(name, version string) (list []oip.ModelStatistics) {
	all := *r.models.Load()
	for _, n := range slices.Sorted(maps.Keys(all)) {
		for _, s := range all[n] {
			nameMatches := name == "" || name == n
			versionMatches := version == "" || version == s.Version
			if nameMatches && versionMatches && s.model.Load() != nil {
				list = append(list, s.stats.report())
				for _, o := range s.stats.steps {
					list = append(list, o.report())
				}
			}
		}
	}
	return list
}

// modelsIn lists the models in a repository with Triton's layout. A subdirectory counts as a model if it has an entry
// that isModelEntry accepts. The second result lists the remaining subdirectories, such as lost+found at the root of a
// volume.
func modelsIn(repository string) (names, others []string, err error) {
	entries, err := os.ReadDir(repository)
	if err != nil {
		return nil, nil, fmt.Errorf("model repository: %w", err)
	}
	for _, e := range entries {
		inside, err := os.ReadDir(filepath.Join(repository, e.Name()))
		switch {
		case e.Name()[0] == '.' || errors.Is(err, syscall.ENOTDIR) || errors.Is(err, fs.ErrNotExist):
		case err != nil && e.Name() != "lost+found" || slices.ContainsFunc(inside, isModelEntry):
			names = append(names, e.Name())
		default:
			others = append(others, e.Name())
		}
	}
	return names, others, nil
}

// isModelEntry reports whether e is a configuration file, an ONNX file or a version directory. A directory with such
// an entry counts as a model, even if the model is invalid.
func isModelEntry(e fs.DirEntry) bool {
	return e.Name() == modelconfig.Filename || filepath.Ext(e.Name()) == ".onnx" || versionOf(e.Name()) > 0
}

// versionOf parses a directory name as a version number. It returns 0 if the name is not a version.
func versionOf(name string) int {
	if n, err := strconv.Atoi(name); err == nil && n > 0 && strconv.Itoa(n) == name {
		return n
	}
	return 0
}

// Find looks up a model in a repository. It returns the newest version that the model's version policy allows.
func Find(repository, name string) (Model, error) {
	all, err := versionsIn(repository, name, nil)
	if err != nil {
		return Model{}, err
	}
	return all[0], nil
}

// defaultFile is the name of the model file, or of the directory that holds a multi-file model.
const defaultFile = "model.onnx"

// versionsIn returns the versions selected by a model's configuration, newest first. The layout is
// NAME/VERSION/model.onnx, with an optional NAME/config.pbtxt.
func versionsIn(repository, name string, config *pb.ModelConfig) ([]Model, error) {
	dir := filepath.Join(repository, name)
	if !filepath.IsLocal(name) || filepath.Base(name) != name {
		return nil, oip.Errorf(http.StatusBadRequest,
			"%q is not a valid model name: expected a directory in the repository", errtext.Clip(name))
	}
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		names, _, _ := modelsIn(repository) // an unreadable repository has none
		return nil, oip.Errorf(http.StatusNotFound, "no model %q in the repository, which has %s",
			errtext.Clip(name), errtext.Names(names))
	} else if err != nil {
		return nil, fmt.Errorf("model %q: %w", name, err)
	}
	if config == nil {
		text, err := os.ReadFile(filepath.Join(dir, modelconfig.Filename))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, fmt.Errorf("model %q: %w", name, err)
		}
		if config, err = modelconfig.ParseText(text); err != nil {
			return nil, oip.Errorf(http.StatusBadRequest, "model %q: %s: %v", name, modelconfig.Filename, err)
		}
	}
	if config.Name != "" && config.Name != name {
		return nil, oip.Errorf(http.StatusBadRequest, "model %q: %s: name: expected the directory name, got %q",
			name, modelconfig.Filename, errtext.Clip(config.Name))
	}
	var versions []int
	for _, e := range entries {
		if n := versionOf(e.Name()); n > 0 {
			versions = append(versions, n)
		}
	}
	slices.Sort(versions)
	slices.Reverse(versions)
	switch p := config.GetVersionPolicy(); {
	case p.GetAll() != nil:
	case p.GetSpecific() != nil:
		wanted := p.GetSpecific().Versions
		for _, v := range wanted {
			if !slices.Contains(versions, int(v)) {
				return nil, oip.Errorf(http.StatusBadRequest, "model %q: version_policy: there is no version %d, only %v",
					name, v, versions)
			}
		}
		versions = slices.DeleteFunc(versions, func(v int) bool { return !slices.Contains(wanted, int64(v)) })
	default:
		versions = versions[:min(len(versions), int(max(1, p.GetLatest().GetNumVersions())))]
	}
	if len(versions) == 0 && config.GetEnsembleScheduling() != nil {
		// An ensemble has no model file, so its version directory is empty. Many tools drop empty directories when
		// copying, so the directory may be missing. Assume version 1 in that case.
		versions = []int{1}
	}
	if len(versions) == 0 {
		return nil, oip.Errorf(http.StatusBadRequest,
			"model %q: no version: expected a numbered directory containing model.onnx", name)
	}
	file := config.DefaultModelFilename
	if file == "" {
		file = defaultFile
	}
	if !filepath.IsLocal(file) {
		return nil, oip.Errorf(http.StatusBadRequest,
			"model %q: default_model_filename: expected a file in the version directory, got %q", name, errtext.Clip(file))
	}
	var models []Model
	for _, v := range versions {
		models = append(models, Model{
			Name: name, Version: strconv.Itoa(v), Path: filepath.Join(dir, strconv.Itoa(v), file), Config: config,
		})
	}
	return models, nil
}
