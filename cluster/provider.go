package cluster

import (
	"cmp"
	"encoding/json"
	"slices"
)

// AttrProvider is a prefix. With the name of an execution provider such as "cuda", it forms the attribute that reports
// whether the provider loads in a worker's sandbox: "true", "false" or ProviderUntested. Unless it is "true", the same
// name with ".reason" explains why.
const AttrProvider = "rx.provider."

// ProviderUntested is the value of an AttrProvider attribute until the agent has tried the provider.
const ProviderUntested = "untested"

// CPUFallback reports whether MetaCPUFallback is "true" for the group.
func (j *Job) CPUFallback(g *TaskGroup) bool {
	return cmp.Or(g.Meta[MetaCPUFallback], j.Meta[MetaCPUFallback]) == "true"
}

// RequiredProviders returns the execution providers that must load on a node for the group to be placed there.
func (j *Job) RequiredProviders(g *TaskGroup) (names []string) {
	for _, t := range g.Tasks {
		if name := t.requiredProvider(j.CPUFallback(g)); name != "" && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// requiredProvider returns the GPU provider that the task's worker tries first, or "" if the task can do without it.
// It follows modelconfig.Accelerators.
func (t *Task) requiredProvider(fallback bool) string {
	if t.Driver != "onnx" || t.GPUs() == 0 {
		return ""
	}

	type instances struct{ Kind string }
	var config struct {
		Instances    []instances `json:"instance_group"`
		Optimization struct {
			Accelerators struct {
				GPU []struct{ Name string } `json:"gpu_execution_accelerator"`
			} `json:"execution_accelerators"`
		}
	}
	_ = json.Unmarshal(t.Config, &config) // validated at registration
	onlyGPU := slices.Contains(config.Instances, instances{"KIND_GPU"})
	onlyCPU := slices.Contains(config.Instances, instances{"KIND_CPU"})
	if !onlyGPU && (onlyCPU || fallback) {
		return ""
	}

	for _, a := range config.Optimization.Accelerators.GPU {
		if a.Name != "cuda" {
			return a.Name
		}
	}
	return "cuda"
}
