package modelconfig

import (
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
)

// Supported parameters. All but the last four come from Triton's ONNX Runtime backend.
const (
	Threads = "intra_op_thread_count" // threads per run; 0 lets the worker choose
	// InterThreads is the number of concurrent operators if Parallel is set; 0 means one per CPU.
	InterThreads = "inter_op_thread_count"
	Parallel     = "execution_mode"     // 1 runs independent operators concurrently
	Arena        = "enable_mem_arena"   // 0 disables the CPU memory arena
	Pattern      = "enable_mem_pattern" // 0 disables memory planning based on earlier runs
	// Shrink lists the arenas to shrink after each run, such as "cpu:0;gpu:0".
	Shrink       = "memory.enable_memory_arena_shrinkage"
	OutsideArena = "session.use_device_allocator_for_initializers" // 1 allocates weights outside the arena
	MemoryLimit  = "gpu_mem_limit"                                 // bytes of GPU memory
	Objective    = "latency_objective_microseconds"                // target maximum run time for automatic batching
	// Batching can be set to false to run each request separately, whatever its size.
	Batching = "dynamic_batching"
	// CompareWithCPU can be set to false to accept a GPU's answers without comparing them with the CPU's.
	CompareWithCPU = "compare_with_cpu"
	// FlushSubnormals can be set to false to compute with subnormal numbers, instead of treating them as zero.
	FlushSubnormals = "flush_subnormals"
)

// ImagePrefix is the prefix of parameters that describe a model's image input. They are equivalent to the metadata
// keys of the same name in the model file; see package vision.
const ImagePrefix = "rxvision."

// CUDA provider options that Triton still accepts as parameters. They predate its "cuda" accelerator.
const (
	cudaSearch = "cudnn_conv_algo_search"
	cudaExtend = "arena_extend_strategy"
	cudaCopy   = "do_copy_in_default_stream"
)

// numberParameters maps each numeric parameter to its minimum and maximum.
var numberParameters = map[string][2]uint64{
	Threads: {0, 1024}, InterThreads: {0, 1024}, Parallel: {0, 1}, Objective: {1, uint64(time.Hour / time.Microsecond)},
	MemoryLimit: {1, math.MaxUint64}, cudaSearch: {0, 2}, cudaExtend: {0, 1},
}

// boolParameters lists the boolean parameters.
var boolParameters = []string{Arena, Pattern, OutsideArena, Batching, CompareWithCPU, FlushSubnormals, cudaCopy}

// arenas matches the valid values of Shrink.
var arenas = regexp.MustCompile(`^(cpu|gpu):\d+(;(cpu|gpu):\d+)*$`)

// parameters validates the known parameters. All other parameters are user-defined and meant for clients that read the
// configuration.
func (c *checker) parameters(m *pb.ModelConfig) {
	for key, p := range m.Parameters {
		at, value := "parameters."+errtext.Clip(key), p.GetStringValue()
		bounds, number := numberParameters[key]
		switch {
		case number:
			if n, err := strconv.ParseUint(value, 10, 64); err != nil || n < bounds[0] || n > bounds[1] {
				c.errorf(at, "expected a number from %d to %d, got %q", bounds[0], bounds[1], errtext.Clip(value))
			}
		case strings.HasPrefix(key, ImagePrefix): // validated when the model is loaded
		case slices.Contains(boolParameters, key):
			if _, ok := parseBool(value); !ok {
				c.errorf(at, "expected 1 or 0, got %q", errtext.Clip(value))
			}
		case key == Shrink:
			if !arenas.MatchString(value) {
				c.errorf(at, `expected "cpu:0", "gpu:0" or both separated by ";", got %q`, errtext.Clip(value))
			}
		default:
			c.warnf(at, "workers ignore this parameter%s", suggestParameter(key))
		}
	}
}

// suggestParameter returns a hint if key shares a prefix with a known parameter.
func suggestParameter(key string) string {
	const prefixLen = 8 // bytes
	for _, known := range slices.Sorted(maps.Keys(numberParameters)) {
		if len(key) >= prefixLen && strings.HasPrefix(known, key[:prefixLen]) {
			return "; did you mean " + known + "?"
		}
	}
	return ""
}

// parseBool parses a boolean as Triton does.
func parseBool(s string) (on, ok bool) {
	switch strings.ToLower(s) {
	case "1", "true", "on":
		return true, true
	case "0", "false", "off":
		return false, true
	}
	return false, false
}

// Parameter returns the value of a numeric parameter, or 0 if it is unset. Values above math.MaxInt64 are clamped.
func Parameter(m *pb.ModelConfig, key string) int64 {
	n, _ := strconv.ParseInt(m.Parameters[key].GetStringValue(), 10, 64) // already validated by Check
	return n
}

// BoolParameter returns the value of a boolean parameter, or fallback if it is unset.
func BoolParameter(m *pb.ModelConfig, key string, fallback bool) bool {
	if on, ok := parseBool(m.Parameters[key].GetStringValue()); ok {
		return on
	}
	return fallback
}

// BatchingDisabled reports whether each request must run separately.
func BatchingDisabled(m *pb.ModelConfig) bool { return !BoolParameter(m, Batching, true) }

// Shrinks reports whether the arena for a device kind ("cpu" or "gpu") releases unused memory after each run.
func Shrinks(m *pb.ModelConfig, kind string) bool {
	return strings.Contains(m.Parameters[Shrink].GetStringValue(), kind+":")
}

// CUDAOptions returns the CUDA provider options set through parameters, translated to ONNX Runtime's names and
// values.
func CUDAOptions(m *pb.ModelConfig) map[string]string {
	options := map[string]string{}
	for key, names := range map[string][]string{
		cudaSearch: {"EXHAUSTIVE", "HEURISTIC", "DEFAULT"}, cudaExtend: {"kNextPowerOfTwo", "kSameAsRequested"},
	} {
		if m.Parameters[key] != nil {
			options[key] = names[Parameter(m, key)]
		}
	}
	if m.Parameters[cudaCopy] != nil {
		options[cudaCopy] = "0"
		if BoolParameter(m, cudaCopy, true) {
			options[cudaCopy] = "1"
		}
	}
	return options
}
