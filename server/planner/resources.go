package planner

import (
	"cmp"
	"fmt"
	"math"
	"reflect"
	"regexp"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

const resourceFlags = "--gpus, --gpu-model, --gpu-memory, --cores, --cpu, --memory, --node-pool or --spot"

// Limits and defaults of the resources.
const (
	maxGPUs      = 64
	maxGPUModel  = 100 // bytes
	minGPUMiB    = 512
	maxMemoryMiB = 1 << 24
	batchCPU     = 500 // MHz
)

// value returns what a pointer holds, or the zero value for nil.
func value[T any](p *T) T { return *cmp.Or(p, new(T)) }

// checkResources returns an error for what the job's parser cannot judge.
func checkResources(r apitype.Resources) error {
	gpus := value(r.GPUs)
	isShare := gpus >= 0.001 && gpus <= 0.999
	isWhole := gpus >= 0 && gpus <= maxGPUs && gpus == math.Trunc(gpus)
	choosesGPU := value(r.GPUModel) != "" || value(r.GPUMemoryMiB) != 0

	switch {
	case !isShare && !isWhole:
		return invalid("--gpus %g: use a share of one GPU such as 0.5, or a whole number from 0 to %d", gpus, maxGPUs)
	case choosesGPU && gpus == 0:
		return invalid("--gpu-model and --gpu-memory choose among GPUs: add --gpus")
	case len(value(r.GPUModel)) > maxGPUModel:
		return invalid("--gpu-model %.40q is too long: use a word of the name, such as A100", *r.GPUModel)
	case value(r.GPUMemoryMiB) != 0 && *r.GPUMemoryMiB < minGPUMiB:
		return invalid("--gpu-memory is %d MiB, which every GPU has: add a unit, as in 24G", *r.GPUMemoryMiB)
	case value(r.Cores) != 0 && value(r.CPU) != 0:
		return invalid("--cores and --cpu are both set: use one, because a core includes all of its MHz")
	}
	return nil
}

// withDefaults fills in the CPU, in MHz, and the memory, unless the user has chosen them.
func withDefaults(r apitype.Resources, cpu, memoryMiB int) apitype.Resources {
	if value(r.Cores) == 0 && value(r.CPU) == 0 {
		r.CPU = &cpu
	}
	if value(r.MemoryMiB) == 0 {
		r.MemoryMiB = &memoryMiB
	}
	return r
}

// updated returns old with the fields that are set in changes. Fields with a zero value become nil, so that equal
// resources have the same JSON.
func updated(old, changes apitype.Resources) apitype.Resources {
	if changes.GPUs != nil && *changes.GPUs == 0 {
		old.GPUModel, old.GPUMemoryMiB = nil, nil
	}
	if value(changes.Cores) != 0 || value(changes.CPU) != 0 {
		old.Cores, old.CPU = nil, nil
	}

	for f, field := range reflect.ValueOf(&old).Elem().Fields() {
		if change := reflect.ValueOf(changes).FieldByIndex(f.Index); !change.IsNil() {
			field.Set(change)
		}
		if !field.IsNil() && field.Elem().IsZero() {
			field.SetZero()
		}
	}
	return old
}

// resourcesBlock returns a task's resources block.
func resourcesBlock(r apitype.Resources) string {
	cpu := fmt.Sprintf("cpu = %d", value(r.CPU))
	if value(r.Cores) != 0 {
		cpu = fmt.Sprintf("cores = %d", *r.Cores)
	}
	return fmt.Sprintf("resources {\n%s\nmemory = %d\n%s}", cpu, value(r.MemoryMiB), deviceBlock(r))
}

func deviceBlock(r apitype.Resources) string {
	device, count := "nvidia/gpu", value(r.GPUs)
	if count == 0 {
		return ""
	}
	if count < 1 {
		device, count = "nvidia/gpu-milli", math.Round(count*1000)
	}

	const constraint = "\nconstraint {\nattribute = \"${device.%s}\"\noperator = %q\nvalue = %s\n}\n"
	constraints := ""
	if model := value(r.GPUModel); model != "" {
		constraints += fmt.Sprintf(constraint, "model", "regexp", quote(modelPattern(model)))
	}
	if mib := value(r.GPUMemoryMiB); mib > 0 {
		constraints += fmt.Sprintf(constraint, "attr.memory", ">=", quote(fmt.Sprintf("%d MiB", mib)))
	}
	if constraints == "" {
		return fmt.Sprintf("\ndevice %q { count = %g }\n", device, count)
	}
	return fmt.Sprintf("\ndevice %q {\ncount = %g\n%s}\n", device, count, constraints)
}

// modelPattern returns the expression for --gpu-model. It matches whole words, so that A10 does not match A100.
func modelPattern(model string) string { return `(?i)(^|\W)` + regexp.QuoteMeta(model) + `($|\W)` }

// workerMemory returns the memory that a worker needs for a version, in MiB.
func workerMemory(v *cluster.ModelVersion, r apitype.Resources) int {
	const (
		stepMiB     = 256
		decodingMiB = 128  // for the processes that decode photos
		cudaMiB     = 2048 // for CUDA's libraries, which the check does not load
	)
	measured, _ := strconv.Atoi(v.Properties[modelconfig.MemoryProperty]) // older versions have none
	peak := cmp.Or(max(0, measured), stepMiB/2+2*int(v.Bytes()>>20))

	need := 2*min(peak, maxMemoryMiB) + decodingMiB // a worker lets request bodies take half of its memory
	if value(r.GPUs) > 0 {
		need += cudaMiB + gpuDecodersMiB(v, *r.GPUs)
	}
	return (need + stepMiB - 1) / stepMiB * stepMiB
}

// gpuDecodersMiB returns the memory for the further image decoders that keep GPUs busy.
func gpuDecodersMiB(v *cluster.ModelVersion, gpus float64) int {
	if !vision.HasSettings(v.Properties) {
		return 0
	}
	return int(gpus * vision.DecodersPerGPU * vision.DecoderMiB)
}
