// Package ort runs ONNX models with ONNX Runtime. It is the only package that uses that library, and contains all the
// cgo code for it.
//
// It uses the binding github.com/yalue/onnxruntime_go (native.go), which needs ONNX Runtime 1.31 or newer. A small C
// shim provides the calls that the binding lacks, including the call that runs a model; worker/DESIGN.md explains why.
//
// Load loads the library once per process, and disables its telemetry before any of its code runs.
package ort

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
)

// MaxThreads is the maximum value of Options.Threads.
const MaxThreads = 1024

// logTo receives ONNX Runtime's log messages.
var logTo atomic.Pointer[slog.Logger]

var library struct {
	sync.Mutex
	path, version string
}

// Load loads the library at path for the lifetime of the process, and sends its warnings and errors to log. Loading
// the same path again only replaces the logger; a different path is an error. Load must succeed before Open is
// called.
func Load(path string, log *slog.Logger) error {
	library.Lock()
	defer library.Unlock()
	abs, err := filepath.Abs(path)
	if path == "" || err != nil {
		return fmt.Errorf("load ONNX Runtime: the library path is empty")
	}
	if library.path == abs {
		logTo.Store(log)
		return nil
	}
	if library.path != "" {
		return fmt.Errorf("load ONNX Runtime from %s: already loaded from %s", abs, library.path)
	}
	if _, err := os.Stat(abs); err != nil {
		return fmt.Errorf("load ONNX Runtime: %w", err)
	}
	logTo.Store(log)
	version, err := loadNative(abs)
	if err != nil {
		return fmt.Errorf("load ONNX Runtime from %s: %s", abs, oneLine(err.Error()))
	}
	library.path = abs
	library.version = version
	return nil
}

// Version returns the version of the loaded library, such as "1.31.1", or "" before Load.
func Version() string {
	library.Lock()
	defer library.Unlock()
	return library.version
}

// Options configures a session.
type Options struct {
	// Threads is the number of threads per run (default 1). Many single-threaded runs use a CPU more efficiently than
	// one multi-threaded run.
	Threads int
	// Providers lists the execution providers in order of preference (default: CPU only). The first available provider
	// is used. If none is available, Open fails; list "cpu" last to fall back to the CPU. Session.Placement reports the
	// outcome.
	Providers []Provider
	// Parallel is the number of independent operators that may run concurrently (default 1).
	Parallel int
	// Optimize is the graph optimization level.
	Optimize Level
	// NoArena disables the CPU memory arena, a pool in which ONNX Runtime keeps memory for reuse. NoPattern disables
	// the memory pattern optimization, which preallocates memory based on earlier runs. WeightsOutsideArena allocates
	// weights outside the arena.
	NoArena, NoPattern, WeightsOutsideArena bool
	// ShrinkCPU and ShrinkGPU make the arenas release unused memory after each run.
	ShrinkCPU, ShrinkGPU bool
	// GPUs lists CUDA device indexes as seen by this process (default: the first GPU). The model is opened on each, and
	// every run goes to the least busy one.
	GPUs []int
	// MemoryLimit limits CUDA's arena, in bytes per GPU; 0 means no limit. With TensorRT, the arena and the TensorRT
	// workspace get half each.
	MemoryLimit int64
	// KeepSubnormals makes the CPU compute with floats below 1.2e-38, and doubles below 2.3e-308. By default they count
	// as zero on x86-64, where they can be a hundred times slower.
	KeepSubnormals bool
	// PrepareInto names a directory to which Open writes the optimized graph and its weights, in the layout that this
	// CPU's kernels read. Prepared names such a directory after onnxfile.AlignPrepared. Open maps it instead of loading
	// the model's own weights. Both require the CPU provider, and the same library, CPU, Optimize and KeepSubnormals.
	PrepareInto, Prepared string
}

// Level is a graph optimization level.
type Level int

// Optimization levels, from most to least aggressive. Each level includes the optimizations of those listed after it.
const (
	OptimizeAll Level = iota
	OptimizeExtended
	OptimizeBasic
	OptimizeNothing
)

// arenas returns the arenas to shrink after each run. It lists only arenas that exist for the given providers,
// because ONNX Runtime rejects any others.
func (o *Options) arenas(providers []Provider, gpu int) string {
	var list []string
	if o.ShrinkCPU && !o.NoArena {
		list = append(list, "cpu:0")
	}
	for _, p := range providers {
		if o.ShrinkGPU && p.Name == "cuda" {
			list = append(list, fmt.Sprintf("gpu:%d", gpu))
		}
	}
	return strings.Join(list, ";")
}

// description is the metadata of a session.
type description struct {
	inputs, outputs []port
	optional        []port // initializers that a run may override
	properties      map[string]string
	nodes           []string // one "PROVIDER OPERATOR" string per node
}

// port is an input or output as ONNX Runtime describes it.
type port struct {
	name    string
	kind    int // ONNXType
	element int // ONNXTensorElementDataType
	rank    int // -1 if unknown
	shape   []int64
}

// kindNames describes the ONNXTypes other than tensors.
var kindNames = map[int]string{
	0: "an unknown kind of value", 2: "a sequence", 3: "a map", 4: "an opaque value", 5: "a sparse tensor",
	6: "an optional value",
}

// Session is an open model. It is safe for concurrent use.
type Session struct {
	Signature
	properties map[string]string
	placement  Placement
	coupling   []string
	last       map[string]string
	classical  bool
	path       string // the file that ONNX Runtime has read
	options    Options

	turn    chan struct{} // semaphore that serializes runs; nil if they may overlap
	mu      sync.RWMutex  // held for reading during a run
	devices []*device     // nil once closed
}

// device is the model's native session on one device.
type device struct {
	*native
	gpu      int
	running  atomic.Int32
	failures atomic.Int32 // consecutive runs that failed here but succeeded on another device
}

// load returns the device's load-balancing score: its runs in progress plus its recent failures. Failures are included
// because a broken device fails fast, so it would otherwise look idle and attract every run.
func (d *device) load() int32 { return d.running.Load() + d.failures.Load() }

// leastLoaded returns the device with the lowest load, skipping the excluded device, if any. The caller must hold
// s.mu.
func (s *Session) leastLoaded(exclude *device) (least *device) {
	for _, d := range s.devices {
		if d != exclude && (least == nil || d.load() < least.load()) {
			least = d
		}
	}
	return least
}

// Open opens a model file. The error for an invalid file wraps one of this package's sentinel errors. If no provider
// is available, the error wraps a Refusal for each.
func Open(path string, o Options) (*Session, error) {
	if Version() == "" {
		return nil, fmt.Errorf("open model: ONNX Runtime is not loaded")
	}
	if err := o.check(); err != nil {
		return nil, err
	}
	if err := Inspect(path); err != nil {
		return nil, err
	}
	base := filepath.Base(path)
	info, examineErr := examineFile(path)
	if examineErr != nil {
		info.coupling = []string{fmt.Sprintf("operators that could not be read (%s)", examineErr)}
	}
	// Models with 8-bit arithmetic need OptimizeExtended or OptimizeAll to keep their sums exact; see configure. A
	// smaller Level means more optimization, so min selects OptimizeExtended or better.
	if info.integers {
		o.Optimize = min(o.Optimize, OptimizeExtended)
	}
	if o.Prepared != "" { // only now, because fused operators would hide from the analysis what they do
		path = filepath.Join(o.Prepared, onnxfile.PreparedGraph)
		o.Optimize = OptimizeNothing
	}
	var refused []Refusal
	for i := range o.Providers {
		devices, d, placement, err := openAll(path, o, o.Providers[i:])
		if err != nil {
			return nil, fmt.Errorf("%s: %w", base, err)
		}
		refused = append(refused, placement.Refused...)
		if placement.Refused = refused; devices != nil {
			s, err := newSession(base, devices, d, placement)
			if err == nil {
				s.coupling = info.coupling
				s.last = info.last
				s.classical = info.classical
				s.path, s.options = path, o
			}
			return s, err
		}
	}
	reasons := error(refused[0])
	for _, r := range refused[1:] {
		reasons = fmt.Errorf("%w; %w", reasons, r)
	}
	return nil, fmt.Errorf("%s: %w; ONNX Runtime %s was built for %s",
		base, reasons, Version(), strings.Join(Providers(), ", "))
}

// newSession wraps an opened model in a Session. It fails if the protocol cannot represent an input or output.
func newSession(base string, devices []*device, d *description, placement Placement) (*Session, error) {
	s := &Session{
		devices: devices, properties: d.properties, placement: placement, Signature: Signature{ranks: map[string]int{}},
	}
	if placement.Provider == "webgpu" {
		s.turn = make(chan struct{}, 1)
	}
	var err error
	if s.inputs, err = describe("input", d.inputs); err == nil {
		s.outputs, err = describe("output", d.outputs)
	}
	if err != nil {
		s.Close()
		return nil, fmt.Errorf("%s: %w", base, err)
	}
	for _, p := range d.optional {
		if one, err := describe("input", []port{p}); err == nil { // otherwise the input always has its default value
			s.optional = append(s.optional, one...)
		}
	}
	for _, p := range slices.Concat(d.inputs, d.optional) {
		s.ranks[p.name] = p.rank
	}
	return s, nil
}

// describe converts ports to tensor metadata, and rejects ports that the protocol cannot represent.
func describe(kind string, ports []port) ([]oip.TensorMetadata, error) {
	out := make([]oip.TensorMetadata, 0, len(ports))
	for _, p := range ports {
		if what, other := kindNames[p.kind]; other {
			return nil, fmt.Errorf("%s %q is %s, which is %w: export the model with tensors only (for scikit-learn: "+
				"zipmap=False)",
				kind, p.name, what, ErrUnsupported)
		}
		d := onnxfile.Datatype(p.element)
		if d == "" {
			name := typeNames[p.element]
			if name == "" {
				name = fmt.Sprintf("number %d", p.element)
			}
			return nil, fmt.Errorf("%s %q has element type %s, which is %w", kind, p.name, name, ErrUnsupported)
		}
		if p.rank > oip.MaxRank {
			return nil, fmt.Errorf("%s %q has %d dimensions, which is %w", kind, p.name, p.rank, ErrUnsupported)
		}
		shape := make([]int64, len(p.shape))
		for i, n := range p.shape {
			shape[i] = max(n, -1)
		}
		if kind == "input" && p.rank == 0 {
			shape = []int64{1} // as in Triton, whose configurations cannot describe a scalar
		}
		out = append(out, oip.TensorMetadata{Name: p.name, Datatype: d, Shape: shape})
	}
	return out, nil
}

// Properties returns the model file's custom metadata. The caller must not modify it.
func (s *Session) Properties() map[string]string { return s.properties }

// Placement reports which provider runs the model, and why any preferred providers were skipped. The caller must not
// modify the result.
func (s *Session) Placement() Placement { return s.placement }

// LastOperator returns the name of the operator that computes an output, such as "Softmax", or "" if it is unknown. It
// skips operators that only reshape or convert the values.
func (s *Session) LastOperator(output string) string { return s.last[output] }

// Coupling returns the operators that can make one row's output depend on other rows, by selecting, sorting,
// normalizing or scaling across rows. The caller must not modify the result.
func (s *Session) Coupling() []string { return s.coupling }

// Classical reports whether the model has operators of ai.onnx.ml, as the exports of scikit-learn do.
func (s *Session) Classical() bool { return s.classical }

// Concurrent returns the maximum number of concurrent runs, or 0 for no limit. It is 1 on WebGPU, where further runs
// wait.
func (s *Session) Concurrent() int { return cap(s.turn) }

// Close waits for runs to finish and releases the session. Later runs fail.
func (s *Session) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, d := range s.devices {
		d.close()
	}
	if s.devices != nil {
		s.devices = nil
		if s.placement.Provider == "webgpu" {
			webgpuTaken.Store(false)
		}
	}
}

// Result holds the outputs of a run. Except for BYTES outputs, their data points into ONNX Runtime's memory.
type Result struct {
	// Outputs are valid until Release. While using an output's Data, the caller must keep a reference to the Result or
	// to the whole Tensor struct. Keeping only the Data slice is not enough: the data lives outside the Go heap, and is
	// freed once the tensor's Shape slice becomes unreachable.
	Outputs []oip.Tensor

	release func()           // set by NewResult; nil for a session's result
	values  []unsafe.Pointer // ONNX Runtime's output values
	shapes  []int64          // backing array of the output shapes
	cleanup runtime.Cleanup  // frees the values once the shapes array is unreachable
}

// NewResult returns a Result for outputs that do not come from a Session. If release is not nil, Release calls it
// once.
func NewResult(outputs []oip.Tensor, release func()) *Result {
	return &Result{Outputs: outputs, release: release}
}

// Release frees the outputs and clears them to prevent use after free. It does nothing on a nil or already released
// Result, and is not safe for concurrent use. The garbage collector eventually frees results that are never released.
func (r *Result) Release() {
	if r == nil {
		return
	}
	if r.values != nil {
		r.cleanup.Stop()
		runtime.KeepAlive(r.shapes) // otherwise the cleanup could be queued before Stop
		releaseValues(r.values)
		r.values = nil
		r.shapes = nil
	}
	clear(r.Outputs)
	r.Outputs = nil
	if r.release != nil {
		r.release()
		r.release = nil
	}
}

// Run runs the model on inputs, which may be in any order. It returns the named outputs in the requested order, or
// all outputs if none are named. The caller must release the result. The input data may belong to another Result, but
// must not change during the call. Runs may overlap; see Concurrent.
//
// Inputs that do not match the signature yield an *oip.Error with status 400 that lists every problem. See also
// OperatorError. If ctx is done before the run finishes, Run returns context.Cause(ctx). Cancellation takes about a
// millisecond on a CPU. A GPU first finishes the work already submitted.
func (s *Session) Run(ctx context.Context, inputs []oip.Tensor, outputs []string) (*Result, error) {
	if s.turn != nil {
		select {
		case s.turn <- struct{}{}:
			defer func() { <-s.turn }()
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.devices == nil {
		return nil, fmt.Errorf("run model: the session is closed")
	}
	d := s.leastLoaded(nil)
	r, err := s.runOn(ctx, d, inputs, outputs)
	if len(s.devices) == 1 {
		return r, err
	}
	switch rejected, _ := errors.AsType[*OperatorError](err); {
	case err == nil:
		d.failures.Store(0)
	case rejected != nil && rejected.Invalid, IsContextLost(err):
	case ctx.Err() == nil && oip.StatusOf(err) == 0:
		// Retry on another device. If the retry succeeds, the fault lies with the first device and not the input.
		if retried, retryErr := s.runOn(ctx, s.leastLoaded(d), inputs, outputs); retryErr == nil {
			d.failures.Add(1)
			logTo.Load().Warn("a run failed on one GPU but succeeded on another", "gpu", d.gpu, "error", err)
			return retried, nil
		}
	}
	return r, err
}

// runOn is like Run, but uses device d. The caller must hold s.mu.
func (s *Session) runOn(ctx context.Context, d *device, inputs []oip.Tensor, outputs []string) (*Result, error) {
	d.running.Add(1)
	defer d.running.Add(-1)
	r, err := s.runWith(ctx, d, d.take, inputs, outputs)
	if d.arena == "" || !IsOutOfMemory(err) {
		return r, err
	}

	// The arena never joins its regions, so earlier runs can leave it with enough memory in pieces that are too small.
	s.shrink(ctx, d, d.arena, inputs)
	return s.runWith(ctx, d, d.take, inputs, outputs)
}

// shrink frees the unused regions of an arena. Only the end of a run can do that, so it needs valid inputs.
func (s *Session) shrink(ctx context.Context, d *device, arena string, inputs []oip.Tensor) {
	take := func() (*call, error) { return d.shrinkingCall(arena) }
	r, _ := s.runWith(ctx, d, take, inputs, nil) // fails, because the call is canceled
	r.Release()
}

// Shrink frees the memory that a session on the CPU has kept from earlier runs; see also TrimHeap. It computes
// nothing, but the inputs must be valid.
func (s *Session) Shrink(ctx context.Context, inputs []oip.Tensor) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.devices != nil && s.placement.Provider == "cpu" {
		s.shrink(ctx, s.devices[0], "cpu:0", inputs)
	}
}

// runWith runs the model once, with the call that take returns.
func (s *Session) runWith(
	ctx context.Context, d *device, take func() (*call, error), inputs []oip.Tensor, outputs []string,
) (*Result, error) {
	c, err := take()
	if err != nil {
		return nil, runError(err)
	}
	defer d.put(c)
	if err := s.bind(&c.arguments, inputs, outputs); err != nil {
		return nil, err
	}
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	r, err := d.run(ctx, c)
	if err != nil {
		return nil, runError(err)
	}
	for i, o := range c.outputs {
		r.Outputs[i].Name = s.outputs[o].Name
	}
	return r, nil
}
