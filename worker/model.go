package worker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/text"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/worker/ort"
)

// model is an open, warmed-up model.
type model struct {
	runner    runner
	session   *ort.Session // the model file behind runner; nil for an ensemble
	batcher   *batcher
	path      string // of the ONNX file
	file      string
	dir       string // holds the files named by the configuration
	metadata  oip.ModelMetadata
	optional  []oip.TensorMetadata // inputs with a default value; metadata lists only the required ones
	config    *pb.ModelConfig
	sequences *sequences          // nil if the model keeps no state between requests
	record    *vision.Record      // image settings; nil if the model takes no images
	photos    tensorPool          // for the inputs that are made of images
	tasks     task.Set            // what the model does with photos and texts
	labels    map[string][]string // class labels, by output name
	placement ort.Placement       // where the model runs, and why
	threads   string              // explains the thread count, if it was tuned
	batched   bool                // every input has a variable first dimension
	coupling  []string            // operators that can make a row's output depend on other rows
	example   []oip.Tensor        // one row of the model's samples; nil if it has none
	warmUpErr error               // why the model failed on a made-up input; nil if it did not
	profile   profile             // the shapes that TensorRT's engine accepts, if the worker has chosen them
	// badPrepared is set if the model's prepared files did not load, so that it runs from its own.
	badPrepared bool
	// textBatches limits the batches of texts. With the zero value, each text runs alone.
	textBatches text.Limits
	// pendingCheck finishes checking, in the background, whether the model is safe to batch. It may be nil.
	pendingCheck func(context.Context)

	life        sync.RWMutex // held for reading by requests
	closed      bool
	cancelCheck context.CancelFunc // cancels pendingCheck once it has started
	checked     chan struct{}      // closed when pendingCheck returns; nil if no check was started
}

// onNVIDIA reports whether the model runs on NVIDIA GPUs, where the worker's GPU count and memory limit apply.
func (m *model) onNVIDIA() bool {
	return m.placement.Provider == "cuda" || m.placement.Provider == "tensorrt"
}

// acquire prevents the model from being closed while a request uses it. It returns false if the model is closed. On
// success, the caller must call m.life.RUnlock.
func (m *model) acquire() bool {
	m.life.RLock()
	if m.closed {
		m.life.RUnlock()
		return false
	}
	return true
}

// startPendingCheck runs m.pendingCheck, if any, in the background.
func (m *model) startPendingCheck() {
	if m.pendingCheck == nil || !m.acquire() {
		return
	}
	ctx, cancelCheck := context.WithCancel(context.Background())
	m.cancelCheck = cancelCheck
	m.checked = make(chan struct{})
	go func() {
		defer m.life.RUnlock()
		defer close(m.checked)
		m.pendingCheck(ctx)
	}()
}

// close waits for requests to finish and closes the model.
func (m *model) close() {
	if m.cancelCheck != nil {
		m.cancelCheck()
	}
	m.life.Lock()
	defer m.life.Unlock()
	if !m.closed {
		m.closed = true
		if m.batcher != nil && m.batcher.lone != nil {
			m.batcher.lone.stop()
		}
		m.runner.Close()
	}
}

// job prepares a request for the batcher. Any error is a client error.
func (m *model) job(r *oip.Request) (j job, err error) {
	for _, o := range r.Outputs {
		j.outputs = append(j.outputs, o.Name)
	}
	j.pos.id, j.pos.start, j.pos.end = r.Sequence()
	inputs := r.Inputs
	if m.sequences != nil {
		if inputs, err = m.sequences.complete(r, &j); err != nil {
			return j, err
		}
		if rows := m.rows(r); m.config.MaxBatchSize > 0 && rows != 1 {
			return j, oip.Errorf(http.StatusBadRequest, "a sequence request must have one row, got %d", rows)
		}
	}
	if j.inputs, err = m.runner.Bind(inputs, j.outputs); err != nil {
		return j, err
	}
	required := j.inputs
	for len(required) > 0 && hasPort(m.optional, required[len(required)-1].Name) {
		required = required[:len(required)-1]
		j.alone = true
	}
	if m.batched {
		j.rows = j.inputs[0].Shape[0]
		isEmpty := func(t oip.Tensor) bool { return t.Shape[0] == 0 }
		if m.session != nil && m.session.Classical() && slices.ContainsFunc(required, isEmpty) {
			return j, oip.Errorf(http.StatusBadRequest, "expected at least one row, got none")
		}
		if slices.ContainsFunc(required, func(t oip.Tensor) bool { return t.Shape[0] != j.rows }) {
			j.rows = 0
		}
		if i := slices.IndexFunc(required, func(t oip.Tensor) bool { return len(t.Data) == 0 }); i >= 0 && j.rows > 1 {
			return j, oip.Errorf(http.StatusBadRequest, "input %q: expected data for each of %d rows, got none for shape %v",
				j.inputs[i].Name, j.rows, j.inputs[i].Shape)
		}
	}
	if limit := m.maxRows(); limit > 0 && j.rows > limit {
		return j, oip.Errorf(http.StatusBadRequest, "got %d rows, but an export with nms=True finds nothing after the first "+
			"%d: send fewer, or export it with a larger batch", j.rows, limit)
	}
	j.priority, j.timeout = r.Priority(), r.Timeout()
	if m.profile != nil {
		return j, m.profile.check(j.inputs, j.rows > 0 && !j.alone && m.batcher.splits())
	}
	return j, nil
}

// maxRows returns the number of rows per run beyond which the model's answers are wrong, or 0 if there is none.
func (m *model) maxRows() int64 {
	if m.record == nil {
		return 0
	}
	return m.record.MaxRows
}

// allInputs returns the inputs of a run, including the sequence inputs that the server supplies.
func (m *model) allInputs() []oip.TensorMetadata {
	if m.sequences != nil {
		return m.sequences.inputs
	}
	return m.metadata.Inputs
}

// infer queues a request and runs it.
func (m *model) infer(ctx context.Context, j job) (reply, timings, error) {
	if m.sequences != nil {
		return m.sequences.infer(ctx, m.batcher, j)
	}
	return m.batcher.infer(ctx, j)
}

// rows returns the number of inferences to record for a request.
func (m *model) rows(r *oip.Request) int64 {
	for i := range r.Inputs {
		if t := &r.Inputs[i]; m.batched && len(t.Shape) > 0 && !hasPort(m.optional, t.Name) {
			return t.Shape[0]
		}
	}
	return 1
}

// classify replaces outputs with their top classes, if r requests classification for them.
func (m *model) classify(r *oip.Request, outputs []oip.Tensor) error {
	for _, o := range r.Outputs {
		if o.Classes == 0 {
			continue
		}
		i := slices.IndexFunc(outputs, func(t oip.Tensor) bool { return t.Name == o.Name })
		t, err := oip.Classify(outputs[i], o.Classes, m.labels[o.Name], m.batched)
		if err != nil {
			return err
		}
		outputs[i] = t
	}
	return nil
}

// open opens a model file with its configuration, warms the model up, and determines how to batch its requests.
func open(ctx context.Context, source Model, w *Config, stats *statistics, log *slog.Logger) (*model, error) {
	config := new(pb.ModelConfig)
	if source.Config != nil {
		config = proto.CloneOf(source.Config)
	}
	s := resolveSettings(config, w)
	loadWith := func(o ort.Options) (*model, error) { return loadShared(ctx, source, config, w, o, log) }
	reopen := func(threads int) (*model, error) {
		o := s.session
		o.Threads = threads
		return loadWith(o)
	}
	onCPU := func() (*model, error) {
		o := ort.Options{Threads: min(w.processors(), maxReferenceThreads), NoArena: true}
		return load(ctx, source, config, w.Library, o, slog.New(slog.DiscardHandler))
	}

	var m *model
	var err error
	if needsProfile(s.session.Providers) {
		m, err = loadForTensorRT(&s, onCPU, loadWith)
	} else {
		m, err = loadWith(s.session)
	}
	if err == nil && s.autoThreads {
		m, err = m.tuneThreads(ctx, &s, w.processors(), reopen, log)
	}
	if err != nil {
		return nil, err
	}
	if err = m.checkProvider(ctx, w, onCPU); err == nil {
		err = m.schedule(ctx, &s, stats, log)
	}
	if err != nil {
		m.runner.Close()
		return nil, err
	}
	m.useIdleCores(&s, log)
	for _, notice := range m.metadata.Execution.Notices {
		log.Warn("check the model on its provider", "model", source.Name, "reason", notice)
	}

	// Report only the inputs that the metadata lists too. Otherwise perf_analyzer refuses the model.
	config.Input = slices.DeleteFunc(config.Input, func(in *pb.ModelInput) bool { return hasPort(m.optional, in.Name) })
	m.config = complete(config, &m.metadata, source.Path, &s)
	return m, nil
}

// load opens a model file and checks it against its metadata, its configuration and its samples.
func load(
	ctx context.Context, source Model, config *pb.ModelConfig, library string, o ort.Options, log *slog.Logger,
) (*model, error) {
	if err := ort.Load(library, log); err != nil {
		return nil, fmt.Errorf("%w: specify another library with --ort-library", err)
	}
	file := source.Path
	info, err := os.Stat(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, missingFileError(file)
	}
	if err == nil && info.IsDir() { // Triton's layout for multi-file models
		file = filepath.Join(file, defaultFile)
	}
	o.KeepSubnormals = !modelconfig.BoolParameter(config, modelconfig.FlushSubnormals, true)
	session, err := ort.Open(file, o)
	if errors.As(err, new(ort.Refusal)) {
		return nil, fmt.Errorf("%w; to allow the CPU instead, set the job's meta key rx_cpu_fallback or add cpu to "+
			"--provider, and do not use KIND_GPU", err)
	}
	if err != nil {
		return nil, err
	}
	placement := session.Placement()
	for _, r := range placement.Refused {
		log.Warn("a preferred provider is not used", "model", source.Name, "provider", r.Provider, "reason", r.Reason,
			"used", placement.Provider)
	}
	m := &model{
		session: session, path: file,
		runner: session, placement: placement, coupling: session.Coupling(), config: config, labels: map[string][]string{},
		file: filepath.Base(source.Path), dir: modelDir(source), metadata: oip.ModelMetadata{
			Name: source.Name, Platform: modelconfig.Platform, Inputs: session.Inputs(), Outputs: session.Outputs(),
			Properties: session.Properties(),
			Execution: &oip.Execution{
				Provider: describePlacement(placement), Threads: o.Threads, Instances: session.Concurrent(),
				GPUMemory: describeMemoryLimit(placement, o.MemoryLimit),
			},
		},
	}
	m.optional = session.Optional()
	if source.Version != "" {
		m.metadata.Versions = []string{source.Version}
	}
	m.batched = !hasFullShapes(config) && len(m.metadata.Inputs) > 0 &&
		!slices.ContainsFunc(m.metadata.Inputs, func(t oip.TensorMetadata) bool {
			return len(t.Shape) == 0 || t.Shape[0] >= 0
		})
	err = m.check()
	if err == nil {
		if m.sequences, err = newSequences(config, &m.metadata, m.dir, log); err != nil {
			err = fmt.Errorf("configuration: %w", err)
		}
	}
	if err == nil {
		err = m.checkSamples(ctx)
	}
	if err != nil {
		session.Close()
		return nil, err
	}
	m.recordSource()
	m.recognizeTasks(ctx)
	if m.record != nil {
		m.tasks.Warnings = append(m.tasks.Warnings, m.record.Warnings...)
	}
	for _, warning := range m.tasks.Warnings {
		log.Warn("check the model's settings", "model", source.Name, "reason", warning)
	}
	if m.record != nil && !filepath.IsAbs(vision.DecoderLibrary(library)) {
		log.Warn("libvips.so.42 is not beside ONNX Runtime; images fail unless the system has it", "model", source.Name)
	}
	if why := m.metadata.Properties[vision.KeyRefusal]; why != "" {
		log.Warn("the model takes tensors, but no images", "model", source.Name, "reason", why)
	}
	return m, nil
}

// recordSource adds the address that the model was downloaded from, if any, to its properties.
func (m *model) recordSource() {
	const maxSource = 1 << 10 // bytes
	delete(m.metadata.Properties, modelconfig.WarningsProperty)
	delete(m.metadata.Properties, modelconfig.SourceProperty)
	delete(m.metadata.Properties, modelconfig.TrialProperty)
	if address, err := readAtMost(m.path+modelconfig.SourceSuffix, maxSource); err == nil {
		m.metadata.Properties[modelconfig.SourceProperty] = strings.TrimSpace(string(address))
	}
}

// missingFileError returns the error for a missing model file. In a model repository, it lists the files that do
// exist.
func missingFileError(path string) error {
	dir, name := filepath.Split(path)
	entries, err := os.ReadDir(dir)
	if err != nil || len(entries) == 0 || versionOf(filepath.Base(dir)) == 0 {
		return fmt.Errorf("%s: no such file", name)
	}
	var names []string
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return fmt.Errorf("%s: no such file, found %.200q: only ONNX models are served, "+
		"and default_model_filename selects the file", name, names)
}

// check validates the configuration against the model, applies any reshapes, and validates the image metadata.
func (m *model) check() error {
	err := checkSignature(m.config, &m.metadata, m.optional)
	if m.config.MaxBatchSize > 0 && !m.batched {
		err = errors.Join(err,
			errors.New("max_batch_size: the first dimension of the model's inputs is fixed, so it cannot be batched"))
	}
	if err == nil {
		m.runner = applyReshapes(m.config, m.runner, &m.metadata, m.optional)
	}
	if err := m.resolveImages(); err != nil {
		return err
	}
	if err = errors.Join(err, m.readLabels(m.dir)); err != nil {
		return fmt.Errorf("configuration: %w", err)
	}
	return nil
}

// schedule warms the model up and creates its batcher. The batcher tunes the batch size unless one is configured.
func (m *model) schedule(ctx context.Context, s *settings, stats *statistics, log *slog.Logger) error {
	sample, certain, err := m.warmUp(ctx, log)
	if err != nil {
		return err
	}
	if s.autoInstances && m.onNVIDIA() {
		// Use one instance per GPU, as Triton does. More instances would only cost memory.
		s.policy.instances = max(1, len(m.placement.GPUs))
	}
	run := m.metadata.Execution
	if run.Instances == 0 || run.Instances > s.policy.instances {
		run.Instances = s.policy.instances
	}
	s.policy.instances = run.Instances
	if m.batched && s.unbatched == "" && len(m.coupling) > 0 {
		reason := "a row's output can depend on other rows through " + strings.Join(m.coupling, ", ")
		s.unbatched = unbatchedReason(reason)
		s.autoBatch = false
		log.Warn("requests are not batched", "model", m.metadata.Name, "reason", reason)
	}
	if limit := m.maxRows(); limit > 0 {
		s.policy.maxRows = min(s.policy.maxRows, limit)
	}
	if s.autoBatch && !s.policy.strict && m.onNVIDIA() {
		s.policy.maxRows = min(s.policy.maxRows, gpuMaxRows)
	}
	var t *tuner
	switch {
	case !m.batched:
		s.policy.maxRows = 1
	case s.autoBatch:
		bytes := int64(1)
		for _, in := range sample {
			bytes += int64(len(in.Data))
		}
		t = newTuner(min(s.policy.maxRows, max(1, autoBytes/bytes)), s.policy.objective, log)
	}
	m.batcher = newBatcher(m.runner, s.policy, t, stats, log)
	m.batcher.health.onGPU = m.placement.Provider != "cpu"
	if sample != nil {
		m.batcher.health.probe = func(ctx context.Context) error { return m.run(ctx, sample) }
	}
	if s.unbatched != "" {
		m.batcher.disabled.Store(&s.unbatched)
	}
	if m.onNVIDIA() {
		return m.prepareGPU(ctx, sample, certain, log)
	}
	if s.unbatched != "" || s.policy.maxRows == 1 {
		return nil
	}
	if m.tasks.Text != nil {
		m.decideTextBatching(ctx, log)
	}
	m.batcher.disabled.Store(&undecided)
	quick, cancel := context.WithTimeout(ctx, autoTime)
	defer cancel()
	if !m.decideBatching(quick, sample, certain, log) {
		m.pendingCheck = func(ctx context.Context) { m.decideBatching(ctx, sample, certain, log) }
		return context.Cause(ctx)
	}
	if t != nil && certain && m.batcher.disabled.Load() == nil {
		m.calibrate(ctx, autoTime, sample, log)
	}
	return nil
}

// undecided is the batching status that is reported until decideBatching finishes.
var undecided = "requests are not batched yet: checking whether rows are independent"

// unbatchedReason formats the explanation of why batching is disabled.
func unbatchedReason(reason string) string { return "requests are never batched: " + reason }

// decideBatching enables batching or records why it stays disabled. It returns false if ctx is done first.
func (m *model) decideBatching(ctx context.Context, sample []oip.Tensor, certain bool, log *slog.Logger) bool {
	err := m.checkIndependence(ctx, sample)
	if !certain && errors.Is(err, errConstantOutput) { // the guessed input may be too small to affect the output
		larger, _ := zeros(m.allInputs(), true, guesses[1])
		err = m.checkIndependence(ctx, larger)
	}
	switch {
	case err == nil:
		// Enable batching, unless a run has found a reason to disable it in the meantime.
		m.batcher.disabled.CompareAndSwap(&undecided, nil)
	case ctx.Err() != nil:
		return false
	default:
		why := unbatchedReason(err.Error())
		m.batcher.disabled.Store(&why)
		log.Warn("requests are not batched", "model", m.metadata.Name, "reason", err)
	}
	return true
}

// calibrate starts tuning the batch size before any requests arrive. sample is a single-row input.
func (m *model) calibrate(ctx context.Context, limit time.Duration, sample []oip.Tensor, log *slog.Logger) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	row, err := m.row(sample)
	if err == nil {
		err = m.batcher.tuner.calibrate(ctx, m.batcher.policy.instances, row, m.runBatch)
	}
	if errors.Is(err, errNoRows) {
		m.batcher.disableBatching(err)
	} else if err != nil {
		log.Warn("calibration failed; tuning the batch size on requests", "model", m.metadata.Name, "error", err)
	}
}

// readLabels reads the configured label files, which are relative to dir.
func (m *model) readLabels(dir string) error {
	for _, out := range m.config.Output {
		if out.LabelFilename == "" {
			continue
		}
		b, err := readModelFile(dir, out.LabelFilename)
		if err != nil {
			return fmt.Errorf("output %q: label_filename: %w", out.Name, err)
		}
		m.labels[out.Name] = strings.Split(strings.TrimRight(string(b), "\n"), "\n")
	}
	return nil
}

// warmUp runs the model on the configured warm-up inputs. If there are none, it uses a blank image, a row of the
// model's samples, or zeros. It returns a single-row sample input, or nil if no valid input is known. The boolean
// result is true if the sample resembles real client input, and false if its shape is a guess.
//
// A sound model may reject a made-up input, such as an empty string that is not one of its categories. Such a failure
// only sets m.warmUpErr.
func (m *model) warmUp(ctx context.Context, log *slog.Logger) (sample []oip.Tensor, certain bool, err error) {
	for _, w := range m.config.ModelWarmup {
		inputs, err := m.warmUpInputs(w)
		for n := uint32(0); err == nil && n < max(1, w.Count); n++ {
			err = m.run(ctx, inputs)
		}
		if err != nil {
			return nil, false, fmt.Errorf("%s: model_warmup %q: %w", m.file, errtext.Clip(w.Name), err)
		}
		if w.BatchSize <= 1 {
			sample = m.firstRow(inputs)
		}
	}
	if sample != nil {
		if err := m.run(ctx, sample); err != nil {
			return nil, false, context.Cause(ctx) // the full warm-up input works, but a single row does not
		}
		return sample, true, nil
	}

	if m.record != nil && !m.takesFeatures() {
		sample = m.record.WarmUp()
		certain = true
		if err = m.run(ctx, sample); err == nil {
			return sample, true, nil
		}
	}
	if m.example != nil && m.run(ctx, m.example) == nil {
		return m.example, true, nil
	}
	for i := 0; i < len(guesses) && !certain && ctx.Err() == nil; i++ {
		sample, certain = zeros(m.allInputs(), m.batched, guesses[i])
		if err = m.run(ctx, sample); err == nil {
			return sample, certain, nil
		}
	}

	if ctx.Err() != nil {
		return nil, false, fmt.Errorf("%s: warm-up: %w", m.file, context.Cause(ctx))
	}
	if certain && ort.IsDeviceFailure(err) {
		return nil, false, fmt.Errorf("%s: warm-up: %w", m.file, err)
	}
	if m.warmUpErr == nil {
		log.Warn("warm-up failed on a made-up input: provide a valid one in test_data_set_0 or with model_warmup",
			"model", m.metadata.Name, "error", err)
	}
	m.warmUpErr = err
	return nil, false, nil
}

// firstRow returns the first row of each input, or nil if an input is empty. If the model has no batch dimension, it
// returns inputs unchanged.
func (m *model) firstRow(inputs []oip.Tensor) []oip.Tensor {
	if !m.batched {
		return inputs
	}
	if slices.ContainsFunc(inputs, func(t oip.Tensor) bool { return t.Shape[0] == 0 }) {
		return nil
	}
	sample := make([]oip.Tensor, len(inputs))
	for i := range inputs {
		sample[i] = cutRows(&inputs[i], 1)
		sample[i].Data = bytes.Clone(sample[i].Data) // do not retain the other rows
	}
	return sample
}

func (m *model) run(ctx context.Context, inputs []oip.Tensor) error {
	bound, err := m.runner.Bind(inputs, nil)
	if err != nil {
		return err
	}
	result, err := m.runner.Run(ctx, bound, nil)
	if err == nil {
		result.Release()
	}
	return err
}

// Size limits for one generated input, in bytes.
const (
	maxWarmUp = 1 << 30
	maxGuess  = 32 << 20 // applies if the input's shape is a guess
)

// guesses lists the sizes to try for variable dimensions when generating an input. The second size is needed because
// size 1 may be too small: even a model that accepts many image sizes has a minimum.
var guesses = []int64{1, 64}

// zeros returns single-row inputs of zeros and empty strings. Variable dimensions other than the batch dimension get
// the guessed size. The boolean result is false if any shape had to be guessed.
func zeros(inputs []oip.TensorMetadata, batched bool, guess int64) (tensors []oip.Tensor, certain bool) {
	certain = true
	for _, in := range inputs {
		shape := slices.Clone(in.Shape)
		limit := int64(maxWarmUp)
		for i, d := range shape {
			switch {
			case d >= 0:
			case i == 0 && batched:
				shape[i] = 1
			default:
				shape[i] = guess
				limit = maxGuess
				certain = false
			}
		}
		n, err := oip.Elements(shape)
		size := int64(in.Datatype.Size())
		if size == 0 {
			size = 4 // an empty string is encoded as a 4-byte length
		}
		if err != nil || n > limit/size {
			// Leave the data empty; the run will report the error.
			n = 0
			certain = false
		}
		certain = certain && len(shape) > 0 // an empty shape may mean unknown rank
		tensors = append(tensors, oip.Tensor{
			Name: in.Name, Datatype: in.Datatype, Shape: shape, Data: make([]byte, n*size),
		})
	}
	return tensors, certain
}

// warmUpInputs builds the inputs described by w. If max_batch_size is set, each input's dims field omits the batch
// dimension, as in Triton. Otherwise dims may be written with or without it.
func (m *model) warmUpInputs(w *pb.ModelWarmup) (tensors []oip.Tensor, err error) {
	for name, in := range w.Inputs {
		shape := slices.Clone(in.Dims)
		rows := 1
		fullShape := m.config.MaxBatchSize == 0 && slices.ContainsFunc(m.allInputs(), func(p oip.TensorMetadata) bool {
			return p.Name == name && len(p.Shape) == len(shape)
		})
		if m.batched && !fullShape {
			rows = int(max(1, w.BatchSize))
			shape = slices.Insert(shape, 0, int64(rows))
		}
		n, err := oip.Elements(shape)
		t := oip.Tensor{Name: name, Datatype: datatypeOf(in.DataType), Shape: shape}
		size := int64(t.Datatype.Size())
		switch {
		case err != nil:
			return nil, fmt.Errorf("input %q: %w", errtext.Clip(name), err)
		case size < 0:
			return nil, fmt.Errorf("input %q: data_type is missing", errtext.Clip(name))
		case n > maxWarmUp/max(5, size):
			return nil, fmt.Errorf("input %q: larger than %d bytes", errtext.Clip(name), maxWarmUp)
		case in.GetInputDataFile() != "":
			row, err := readModelFile(m.dir, filepath.Join("warmup", in.GetInputDataFile()))
			if want := size * n / int64(rows); err == nil && int64(len(row)) < want {
				err = fmt.Errorf("%s: expected %d bytes, got %d", in.GetInputDataFile(), want, len(row))
			} else if err == nil && size > 0 {
				row = row[:want]
			}
			if err != nil {
				return nil, fmt.Errorf("input %q: input_data_file: %w", errtext.Clip(name), err)
			}
			t.Data = bytes.Repeat(row, rows)
		case in.GetRandomData():
			t.Data = randomData(t.Datatype, shape, 1, 0) // deterministic
		case size == 0:
			t.Data = make([]byte, 4*n)
		default:
			t.Data = make([]byte, size*n)
		}
		tensors = append(tensors, t)
	}
	return tensors, nil
}

// Check loads a model, runs it, validates its metadata, configuration and samples, and returns the metadata. Lesser
// flaws are listed in modelconfig.WarningsProperty, and the outcome of a trial is in modelconfig.TrialProperty.
// Ensemble steps are loaded from repository. Call it in a separate process with resource limits: a hostile model can
// exhaust memory, hang or crash the process.
func Check(ctx context.Context, source Model, repository, library string) (oip.ModelMetadata, error) {
	log := slog.New(slog.DiscardHandler)
	if source.Config.GetEnsembleScheduling() != nil {
		r := newRepository(&Config{Repository: repository, Library: library}, log, new(collector), open)
		defer r.closeAll()
		return r.loadMetadata(ctx, source)
	}
	config := new(pb.ModelConfig)
	if source.Config != nil {
		config = proto.CloneOf(source.Config)
	}
	m, err := load(ctx, source, config, library, ort.Options{}, log)
	if errors.Is(err, ort.ErrKernel) {
		return oip.ModelMetadata{}, fmt.Errorf(
			"%w with `rxvision serve`: the registry only accepts models that also run on a CPU", err)
	}
	if err != nil {
		return oip.ModelMetadata{}, err
	}
	defer m.runner.Close()
	sample, _, err := m.warmUp(ctx, log)
	if err != nil {
		return oip.ModelMetadata{}, err
	}
	recordTrial(ctx, &m.metadata, func(ctx context.Context) error { return m.try(ctx, sample) })
	if warnings := append(m.warnings(ctx, sample), m.tasks.Warnings...); warnings != nil {
		m.metadata.Properties[modelconfig.WarningsProperty] = strings.Join(warnings, "\n")
	}
	m.metadata.Execution = nil // these details describe this process, not the model
	return m.metadata, nil
}
