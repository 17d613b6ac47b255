package worker

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/worker/ort"
)

// settings holds the effective settings of a model.
type settings struct {
	policy        policy
	autoBatch     bool   // tune the batch size, up to policy.maxRows
	unbatched     string // why batching is disabled; "" if it is allowed
	autoThreads   bool   // tune the threads per run, which also sets the number of instances
	loneThreads   bool   // a lone request may use several threads
	autoInstances bool   // the number of instances is not configured
	session       ort.Options
}

// resolveSettings converts a validated configuration to settings, taking defaults from w.
func resolveSettings(c *pb.ModelConfig, w *Config) settings {
	s := settings{session: ort.Options{
		Threads:     cmp.Or(int(modelconfig.Parameter(c, modelconfig.Threads)), w.Threads),
		Providers:   providers(c, w.Providers),
		MemoryLimit: w.MemoryLimit, GPUs: modelconfig.GPUs(c),
		NoArena:             !modelconfig.BoolParameter(c, modelconfig.Arena, true),
		NoPattern:           !modelconfig.BoolParameter(c, modelconfig.Pattern, true),
		WeightsOutsideArena: modelconfig.BoolParameter(c, modelconfig.OutsideArena, false),
		ShrinkCPU:           modelconfig.Shrinks(c, "cpu"), ShrinkGPU: modelconfig.Shrinks(c, "gpu"),
		Optimize: map[int32]ort.Level{
			-1: ort.OptimizeBasic, 1: ort.OptimizeExtended, 2: ort.OptimizeNothing,
		}[c.GetOptimization().GetGraph().GetLevel()],
	}}
	if s.session.GPUs == nil {
		for n := range w.GPUs {
			s.session.GPUs = append(s.session.GPUs, n)
		}
	}
	if own := modelconfig.Parameter(c, modelconfig.MemoryLimit); own > 0 && (own < w.MemoryLimit || w.MemoryLimit == 0) {
		s.session.MemoryLimit = own
	}
	if modelconfig.Parameter(c, modelconfig.Parallel) == 1 {
		s.session.Parallel = cmp.Or(int(modelconfig.Parameter(c, modelconfig.InterThreads)),
			min(w.processors(), ort.MaxThreads))
	}
	s.policy.objective = time.Duration(modelconfig.Parameter(c, modelconfig.Objective)) * time.Microsecond
	s.autoInstances = len(c.InstanceGroup) == 0 && w.MaxConcurrent == 0
	s.autoThreads = s.policy.objective > 0 && s.session.Threads == 0 && s.autoInstances
	s.loneThreads = s.policy.objective == 0 && s.session.Threads == 0 && s.autoInstances
	s.session.Threads = max(1, s.session.Threads)
	s.policy.instances = cmp.Or(modelconfig.Instances(c, w.GPUs), w.MaxConcurrent,
		min(limitConcurrent, max(1, w.processors()/s.session.Threads)))
	s.batching(c, w)
	return s
}

// processors returns the number of CPUs available to the worker.
func (c *Config) processors() int { return cmp.Or(c.Processors, runtime.GOMAXPROCS(0)) }

// providers returns the model's execution providers. If the configuration names a kind of device, the model never
// silently falls back to a different kind of device. It falls back to the CPU only if the defaults allow that.
func providers(c *pb.ModelConfig, defaults []ort.Provider) []ort.Provider {
	wanted := slices.Clone(defaults)
	if named := modelconfig.Accelerators(c); named != nil {
		wanted = nil
		for _, a := range named {
			wanted = append(wanted, ort.Provider{Name: a.Name, Options: a.Options})
		}
		isCPU := func(p ort.Provider) bool { return p.Name == "cpu" }
		onlyGPU := len(defaults) > 0 && !slices.ContainsFunc(defaults, isCPU)
		if onlyGPU && len(wanted) > 1 {
			wanted = slices.DeleteFunc(wanted, isCPU)
		}
	}
	for i, p := range wanted {
		if p.Name == "cuda" {
			wanted[i].Options = modelconfig.CUDAOptions(c)
			maps.Copy(wanted[i].Options, p.Options)
		}
	}
	return wanted
}

// describePlacement describes where a model runs, and the reason for any fallback.
func describePlacement(p ort.Placement) string {
	text := p.Provider
	if len(p.GPUs) > 1 {
		text += fmt.Sprintf(" on GPUs %v", p.GPUs)
	}
	if !p.AllNodes {
		for _, n := range p.Nodes {
			if n.Provider != p.Provider {
				text += fmt.Sprintf(", except for %s on %s (operations: %d)", strings.Join(n.Operators, ", "), n.Provider, n.Count)
			}
		}
	}
	if len(p.Refused) > 0 {
		text += "; " + refusals(p)
	}
	return text
}

// refusals describes why preferred providers are not used.
func refusals(p ort.Placement) string {
	var reasons []string
	for _, r := range p.Refused {
		reasons = append(reasons, r.Error())
	}
	return strings.Join(reasons, "; ")
}

// batching sets the scheduling policy. If batching is allowed, the tuner chooses the batch size in two cases:
// max_batch_size is unset, or dynamic_batching sets neither preferred sizes nor a delay.
func (s *settings) batching(c *pb.ModelConfig, w *Config) {
	p, d := &s.policy, c.GetDynamicBatching()
	p.maxRows = max(1, int64(c.MaxBatchSize))
	p.strict = c.MaxBatchSize > 0
	switch {
	case modelconfig.BatchingDisabled(c):
		s.unbatched = unbatchedReason("the configuration has " + modelconfig.Batching + " = false")
	case hasFullShapes(c):
		s.unbatched = unbatchedReason("the configuration declares full shapes without max_batch_size")
	case c.MaxBatchSize == 0:
		s.autoBatch = true
		p.maxRows = autoMaxRows
	case d == nil && c.GetSequenceBatching() == nil: // as in Triton
		s.unbatched = unbatchedReason("the configuration has max_batch_size without dynamic_batching")
	}
	defaults := queuePolicy{size: w.MaxQueue, override: true}
	p.levels = []queuePolicy{defaults}
	if d == nil {
		return
	}
	unspecified := len(d.PreferredBatchSize) == 0 && d.MaxQueueDelayMicroseconds == 0
	s.autoBatch = s.unbatched == "" && (c.MaxBatchSize == 0 || unspecified)
	for _, n := range d.PreferredBatchSize {
		p.preferred = append(p.preferred, int64(n))
	}
	p.delay = micros(d.MaxQueueDelayMicroseconds)
	p.ordered = d.PreserveOrdering
	p.level = max(0, int(d.DefaultPriorityLevel)-1)
	p.levels = make([]queuePolicy, max(1, d.PriorityLevels))
	for i := range p.levels {
		q := d.DefaultQueuePolicy
		if own := d.PriorityQueuePolicy[uint64(i+1)]; own != nil {
			q = own
		}
		if q == nil {
			p.levels[i] = defaults
			continue
		}
		p.levels[i] = queuePolicy{
			size:    cmp.Or(int(q.MaxQueueSize), w.MaxQueue), // every queue has a limit
			timeout: micros(q.DefaultTimeoutMicroseconds), override: q.AllowTimeoutOverride,
			delayed: q.TimeoutAction == pb.ModelQueuePolicy_DELAY,
		}
	}
}

// micros converts microseconds to a duration, saturating on overflow.
func micros(us uint64) time.Duration {
	return time.Duration(min(us, uint64(math.MaxInt64/time.Microsecond))) * time.Microsecond
}

// checkSignature checks the configured inputs and outputs against the model file.
func checkSignature(c *pb.ModelConfig, m *oip.ModelMetadata, optional []oip.TensorMetadata) error {
	var problems []error
	check := func(
		kind, name string, datatype pb.DataType, dims []int64, other *pb.ModelTensorReshape, ports []oip.TensorMetadata,
	) {
		i := slices.IndexFunc(ports, func(t oip.TensorMetadata) bool { return t.Name == name })
		if i < 0 {
			problems = append(problems, fmt.Errorf("%s: the model has no %q, only %s",
				kind, errtext.Clip(name), portNames(ports)))
			return
		}
		if want := datatypeOf(datatype); datatype != 0 && want != ports[i].Datatype {
			problems = append(problems, fmt.Errorf("%s %q: data_type: the model has %s, not %s",
				kind, name, ports[i].Datatype, want))
		}
		if hasPort(optional, name) && kind == "input" {
			return // a default value need not have a batch dimension, and requests are checked against the model file
		}
		shape := configDims(c, ports[i].Shape)
		if other != nil {
			dims = other.Shape
		}
		declared := len(dims) > 0 || other != nil
		scalar := len(dims) == 0 && kind == "input" && slices.Equal(shape, []int64{1}) && c.MaxBatchSize == 0
		if declared && !scalar && len(ports[i].Shape) > 0 && !compatibleShapes(dims, shape) {
			problems = append(problems, fmt.Errorf("%s %q: dims: the model has %v, not %v", kind, name, shape, dims))
		}
	}
	for _, in := range c.Input {
		check("input", in.Name, in.DataType, in.Dims, in.Reshape, slices.Concat(m.Inputs, optional))
	}
	for _, out := range c.Output {
		check("output", out.Name, out.DataType, out.Dims, out.Reshape, m.Outputs)
	}
	return errors.Join(problems...)
}

// hasPort reports whether one of the ports has the given name.
func hasPort(ports []oip.TensorMetadata, name string) bool {
	return slices.ContainsFunc(ports, func(p oip.TensorMetadata) bool { return p.Name == name })
}

// compatibleShapes reports whether two shapes are equal, treating variable dimensions as wildcards.
func compatibleShapes(x, y []int64) bool {
	return slices.EqualFunc(x, y, func(a, b int64) bool { return a < 0 || b < 0 || a == b })
}

// hasFullShapes reports whether the configuration declares input or output shapes but no max_batch_size. Such shapes
// are complete: no batch dimension is added in front. As in Triton, these models are not batched.
func hasFullShapes(c *pb.ModelConfig) bool {
	return c.MaxBatchSize == 0 &&
		(slices.ContainsFunc(c.Input, func(in *pb.ModelInput) bool { return len(in.Dims) > 0 }) ||
			slices.ContainsFunc(c.Output, func(out *pb.ModelOutput) bool { return len(out.Dims) > 0 }))
}

// configDims returns shape as written in a configuration, that is, without the batch dimension.
func configDims(c *pb.ModelConfig, shape []int64) []int64 {
	if c.MaxBatchSize > 0 && len(shape) > 0 {
		return shape[1:]
	}
	return shape
}

// datatypeOf converts a configuration's data type to the protocol's.
func datatypeOf(d pb.DataType) oip.Datatype {
	if d == pb.DataType_TYPE_STRING {
		return oip.BYTES
	}
	return oip.Datatype(strings.TrimPrefix(d.String(), "TYPE_"))
}

// typeOf is the inverse of datatypeOf.
func typeOf(d oip.Datatype) pb.DataType {
	if d == oip.BYTES {
		return pb.DataType_TYPE_STRING
	}
	return pb.DataType(pb.DataType_value["TYPE_"+string(d)])
}

// complete fills in the configuration from the loaded model, for clients that request it.
func complete(c *pb.ModelConfig, m *oip.ModelMetadata, path string, s *settings) *pb.ModelConfig {
	c.Name = m.Name
	c.Platform = modelconfig.Platform
	c.Backend = "onnxruntime"
	if c.DefaultModelFilename == "" {
		c.DefaultModelFilename = defaultFile
		// A file without this extension is a cached copy, whose name means nothing to clients.
		if filepath.Ext(path) == ".onnx" {
			c.DefaultModelFilename = filepath.Base(path)
		}
	}
	if len(c.Input) == 0 {
		for _, p := range m.Inputs {
			c.Input = append(c.Input, &pb.ModelInput{
				Name: p.Name, DataType: typeOf(p.Datatype), Dims: configDims(c, p.Shape),
			})
		}
	}
	if len(c.Output) == 0 {
		for _, p := range m.Outputs {
			c.Output = append(c.Output, &pb.ModelOutput{
				Name: p.Name, DataType: typeOf(p.Datatype), Dims: configDims(c, p.Shape),
			})
		}
	}
	if len(c.InstanceGroup) == 0 {
		c.InstanceGroup = []*pb.ModelInstanceGroup{{Name: m.Name, Count: int32(s.policy.instances)}}
	}
	return c
}
