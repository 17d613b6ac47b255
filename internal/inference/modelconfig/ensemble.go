package modelconfig

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
)

// maxSteps is the maximum number of steps in an ensemble.
const maxSteps = 256

// ensemble validates an ensemble's graph without loading its models. Each tensor must be used and must have exactly
// one producer, either the request or a step. The graph must have no cycles.
//
// In input_map and output_map, keys are the model's tensor names and values are the ensemble's.
func (c *checker) ensemble(m *pb.ModelConfig) {
	const at = "ensemble_scheduling"
	steps := m.GetEnsembleScheduling().Step
	for field, set := range map[string]bool{
		"backend": m.Backend != "", "default_model_filename": m.DefaultModelFilename != "",
		"model_warmup": len(m.ModelWarmup) > 0,
		"optimization": m.Optimization != nil, "parameters": len(m.Parameters) > 0,
	} {
		if set {
			c.warnf(field, "does not apply to an ensemble: set it on the individual models")
		}
	}
	for _, g := range m.InstanceGroup { // an ensemble uses only Count, to limit its concurrent requests
		if g.Kind != pb.ModelInstanceGroup_KIND_AUTO || len(g.Gpus) > 0 {
			c.errorf("instance_group", "an ensemble has no device: set kind and gpus on the individual models")
		}
	}
	if len(steps) == 0 || len(steps) > maxSteps {
		c.errorf(at+".step", "expected 1 to %d steps, got %d", maxSteps, len(steps))
	}
	if len(steps) > maxSteps { // the search for cycles takes quadratic time
		return
	}

	producers := map[string]string{} // maps each tensor to its producer
	provide := func(field, tensor, by string) {
		switch other, twice := producers[tensor]; {
		case tensor == "":
			c.errorf(field, "the ensemble tensor name is empty")
		case twice:
			c.errorf(field, "%s already provides %q", other, errtext.Clip(tensor))
		}
		producers[tensor] = by
	}
	for _, in := range m.Input {
		c.tensor("input", in.Name, in.DataType, in.Dims, m.MaxBatchSize > 0)
		provide("input", in.Name, "the request")
	}
	if len(m.Input) == 0 || len(m.Output) == 0 {
		c.errorf(at, "an ensemble needs at least one input and one output")
	}
	used := map[string]bool{}
	for i, s := range steps {
		if s.ModelName == "" {
			c.errorf(field(i, "model_name"), "is missing")
		}
		if s.ModelVersion < -1 {
			c.errorf(field(i, "model_version"), "expected a version, or -1 for the newest, got %d", s.ModelVersion)
		}
		if len(s.InputMap) == 0 || len(s.OutputMap) == 0 {
			c.errorf(field(i, "input_map"), "a step needs both input_map and output_map")
		}
		for _, tensor := range s.InputMap {
			used[tensor] = true
		}
		for _, name := range slices.Sorted(maps.Keys(s.OutputMap)) {
			provide(field(i, "output_map."+errtext.Clip(name)), s.OutputMap[name], fmt.Sprintf("step %d", i+1))
		}
	}
	for i, s := range steps {
		for _, name := range slices.Sorted(maps.Keys(s.InputMap)) {
			if tensor := s.InputMap[name]; producers[tensor] == "" {
				c.errorf(field(i, "input_map."+errtext.Clip(name)), "neither the request nor a step provides %q",
					errtext.Clip(tensor))
			}
		}
	}
	for _, out := range m.Output {
		c.tensor("output", out.Name, out.DataType, out.Dims, m.MaxBatchSize > 0)
		if !strings.HasPrefix(producers[out.Name], "step ") {
			c.errorf("output", "no step provides %q", errtext.Clip(out.Name))
		}
		used[out.Name] = true
	}
	for _, tensor := range slices.Sorted(maps.Keys(producers)) {
		if !used[tensor] && tensor != "" {
			c.errorf(at, "%s provides %q, which is never used", producers[tensor], errtext.Clip(tensor))
		}
	}
	c.cycles(m)
}

func field(step int, name string) string {
	return fmt.Sprintf("ensemble_scheduling.step[%d].%s", step, name)
}

// tensor validates an ensemble input or output. With batching, dims may be empty, which means that each row is a
// scalar.
func (c *checker) tensor(kind, name string, d pb.DataType, dims []int64, batched bool) {
	missingDims := len(dims) == 0 && !batched
	if name == "" || d == 0 || missingDims {
		c.errorf(kind, "tensor %q: expected name, data_type and dims", errtext.Clip(name))
	}
}

// cycles reports the steps that can never start because of a dependency cycle.
func (c *checker) cycles(m *pb.ModelConfig) {
	steps := m.GetEnsembleScheduling().Step
	pending := map[string]int{} // number of pending producers per tensor
	for _, s := range steps {
		for _, tensor := range s.OutputMap {
			pending[tensor]++
		}
	}
	for _, in := range m.Input {
		delete(pending, in.Name)
	}
	left := slices.Clone(steps)
	for before := -1; before != len(left); {
		before = len(left)
		left = slices.DeleteFunc(left, func(s *pb.ModelEnsembling_Step) bool {
			for _, tensor := range s.InputMap {
				if pending[tensor] > 0 {
					return false
				}
			}
			for _, tensor := range s.OutputMap {
				pending[tensor]--
			}
			return true
		})
	}
	if len(left) > 0 {
		var names []string
		for _, s := range left {
			names = append(names, errtext.Clip(s.ModelName))
		}
		c.errorf("ensemble_scheduling.step", "a cycle prevents these steps from starting: %s", strings.Join(names, ", "))
	}
}
