//go:build cgo && unix

package ort

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	onnxruntime "github.com/yalue/onnxruntime_go"

	"github.com/rxvision/rxvision/internal/inference/onnxfile"
)

// loadNative loads the library, with telemetry switched off before any of its code runs.
func loadNative(path string) (version string, err error) {
	if err := os.Setenv("ORT_DISABLE_TELEMETRY", "1"); err != nil { // with cgo, this also sets it for C code
		return "", err
	}
	// Load our C shim before initializing the binding. The shim must be the first to create ONNX Runtime's process-wide
	// environment, because the logger can be chosen only at that point.
	if err := loadSupplement(path); err != nil {
		return "", err
	}
	onnxruntime.SetSharedLibraryPath(path)
	if err := onnxruntime.InitializeEnvironment(); err != nil {
		return "", err
	}
	return onnxruntime.GetVersion(), onnxruntime.DisableTelemetry()
}

// bindingError strips the binding's prefixes from err, leaving ONNX Runtime's own message.
func bindingError(err error) *runtimeError {
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return &runtimeError{text: err.Error()}
}

// destroy releases an object created by the binding. It ignores the error, because Destroy fails only when called
// twice.
func destroy(object interface{ Destroy() error }) { _ = object.Destroy() }

// native is an ONNX Runtime session.
type native struct {
	session         *onnxruntime.DynamicAdvancedSession
	inputs, outputs portList
	optional        portList       // initializers that a run may override
	optionalIndex   map[string]int // position in optional, by name
	idle            chan *call
	shrink          string // arenas to shrink after each run
	arena           string // the name of the GPU's arena; "" if there is none
	flush           bool   // treat subnormal numbers as zero
}

// openNative opens a model file and describes it. With onlyGPU it fails if any node would run on the CPU.
func openNative(path string, o Options, providers []Provider, gpu int, onlyGPU bool) (*native, *description, error) {
	options, err := onnxruntime.NewSessionOptions()
	if err != nil {
		return nil, nil, bindingError(err)
	}
	defer destroy(options)
	if err := configure(options, o, onlyGPU); err != nil {
		return nil, nil, bindingError(err)
	}
	for _, p := range providers {
		memory := o.MemoryLimit / int64(len(providers)) // TensorRT and CUDA get half each
		if err := appendProvider(options, p.Name, p.options(gpu, memory)); err != nil {
			e := bindingError(err)
			e.text = fmt.Sprintf("%s (it needs %s)", strings.TrimSuffix(e.text, "."), kinds[p.Name].needs)
			return nil, nil, e
		}
	}
	// The process's first session would leave this thread flushing, and only that session would fold constants so.
	restore := flushSubnormals(!o.KeepSubnormals)
	session, err := onnxruntime.NewDynamicAdvancedSession(path, nil, nil, options) // each run names its own tensors
	restore()
	TrimHeap() // loading has made copies of the weights
	if err != nil {
		return nil, nil, bindingError(err)
	}
	n := &native{session: session, idle: make(chan *call, maxIdle), shrink: o.arenas(providers, gpu)}
	n.arena = (&Options{ShrinkGPU: true}).arenas(providers, gpu)
	n.flush = !o.KeepSubnormals
	d, err := n.describe()
	if err != nil {
		n.close()
		return nil, nil, err
	}
	return n, d, nil
}

var levels = [...]onnxruntime.GraphOptimizationLevel{
	OptimizeAll:      onnxruntime.GraphOptimizationLevelEnableAll,
	OptimizeExtended: onnxruntime.GraphOptimizationLevelEnableExtended,
	OptimizeBasic:    onnxruntime.GraphOptimizationLevelEnableBasic,
	OptimizeNothing:  onnxruntime.GraphOptimizationLevelDisableAll,
}

// configure sets the session options that do not belong to a provider.
func configure(options *onnxruntime.SessionOptions, o Options, onlyGPU bool) error {
	set := func(key string, on bool) error {
		if on {
			return options.AddSessionConfigEntry(key, "1")
		}
		return options.AddSessionConfigEntry(key, "0")
	}
	mode := onnxruntime.ExecutionMode(onnxruntime.ExecutionModeSequential)
	if o.Parallel > 1 {
		mode = onnxruntime.ExecutionModeParallel
	}
	var saveErr error
	if o.PrepareInto != "" {
		saveErr = errors.Join(
			options.SetOptimizedModelFilePath(filepath.Join(o.PrepareInto, onnxfile.PreparedGraph)),
			options.AddSessionConfigEntry("session.optimized_model_external_initializers_file_name", onnxfile.PreparedWeights),
			set("session.save_external_prepacked_constant_initializers", true),
		)
	}
	return errors.Join(
		saveErr,
		options.SetIntraOpNumThreads(o.Threads),
		options.SetInterOpNumThreads(o.Parallel),
		options.SetExecutionMode(mode),
		options.SetGraphOptimizationLevel(levels[o.Optimize]),
		options.SetCpuMemArena(!o.NoArena),
		options.SetMemPattern(!o.NoPattern),
		// Threads that spin while they wait for work take cores away from other runs.
		set("session.intra_op.allow_spinning", false),
		set("session.inter_op.allow_spinning", false),
		set("session.use_device_allocator_for_initializers", o.WeightsOutsideArena),
		set("session.set_denormal_as_zero", !o.KeepSubnormals), // for ONNX Runtime's threads; rx_run sets the caller's
		set("session.record_ep_graph_assignment_info", true),
		set("session.disable_cpu_ep_fallback", onlyGPU),
		// On x86 CPUs without the VNNI instructions, ONNX Runtime adds up 8-bit products in 16 bits, and large sums are
		// clipped. This option selects slower, exact kernels on those CPUs and has no effect on other CPUs.
		set("session.x64quantprecision", true),
	)
}

// appendProvider adds an execution provider to the session options.
func appendProvider(options *onnxruntime.SessionOptions, name string, settings map[string]string) error {
	if name == "cuda" || name == "tensorrt" {
		if err := preloadCUDA(); err != nil {
			return err
		}
	}
	switch name {
	case "cpu":
		return nil // ONNX Runtime always appends the CPU provider itself
	case "cuda":
		cuda, err := onnxruntime.NewCUDAProviderOptions()
		if err != nil {
			return err
		}
		defer destroy(cuda)
		if err := cuda.Update(settings); err != nil {
			return err
		}
		return options.AppendExecutionProviderCUDA(cuda)
	case "tensorrt":
		tensorRT, err := onnxruntime.NewTensorRTProviderOptions()
		if err != nil {
			return err
		}
		defer destroy(tensorRT)
		if err := tensorRT.Update(settings); err != nil {
			return err
		}
		return options.AppendExecutionProviderTensorRT(tensorRT)
	default:
		return options.AppendExecutionProvider(kinds[name].native, settings)
	}
}

// newRunOptions returns run options that shrink the given arenas, if any, after each run.
func newRunOptions(shrink string) (*onnxruntime.RunOptions, error) {
	options, err := onnxruntime.NewRunOptions()
	if err != nil {
		return nil, bindingError(err)
	}
	if shrink == "" {
		return options, nil
	}
	if err := options.AddRunConfigEntry("memory.enable_memory_arena_shrinkage", shrink); err != nil {
		destroy(options)
		return nil, bindingError(err)
	}
	return options, nil
}

// describe fills in the port lists and returns the description of the session.
func (n *native) describe() (d *description, err error) {
	if err = n.readPorts(); err != nil {
		return nil, err
	}
	d = &description{inputs: n.inputs.ports(), outputs: n.outputs.ports(), optional: n.optional.ports()}
	n.optionalIndex = make(map[string]int, len(d.optional))
	for i, p := range d.optional {
		n.optionalIndex[p.name] = i
	}
	if d.properties, err = customMetadata(n.session); err != nil {
		return nil, bindingError(err)
	}
	d.nodes, err = nodeAssignments(n.session)
	return d, err
}

// customMetadata returns the key-value pairs stored in the model file.
func customMetadata(session *onnxruntime.DynamicAdvancedSession) (map[string]string, error) {
	metadata, err := session.GetModelMetadata()
	if err != nil {
		return nil, err
	}
	defer destroy(metadata)
	keys, err := metadata.GetCustomMetadataMapKeys()
	if err != nil {
		return nil, err
	}
	values := make(map[string]string, len(keys))
	for _, key := range keys {
		if values[key], _, err = metadata.LookupCustomMetadataMap(key); err != nil {
			return nil, err
		}
	}
	return values, nil
}

// close releases the session. No run may be in progress.
func (n *native) close() {
	close(n.idle)
	for c := range n.idle {
		c.free()
	}
	destroy(n.session)
	n.inputs.free()
	n.outputs.free()
	n.optional.free()
	TrimHeap()
}
