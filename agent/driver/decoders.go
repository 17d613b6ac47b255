package driver

import (
	"runtime"
	"strconv"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// decoderArgs returns the flags that give a worker enough image decoders for its GPUs.
func (c *Config) decoderArgs(devices []*cluster.AllocatedDevice, coreMHz int64) []string {
	if c.Exclusive { // it has one for each of its cores, and cannot use other cores
		return nil
	}
	gpus := 0
	for _, d := range devices {
		gpus += len(d.DeviceIDs)
	}
	return []string{"-decoders", strconv.Itoa(gpuDecoders(gpus, c.plannedCPUs(coreMHz), runtime.NumCPU(), c.Memory()))}
}

// gpuDecoders returns how many image decoders a worker with GPUs may start. A GPU can outrun many cores, so the worker
// may use idle CPUs beyond the planned ones. Those decoders get at most half of the memory that CUDA leaves. The memory
// is in bytes, and 0 means no limit.
func gpuDecoders(gpus, planned, hostCPUs int, memory int64) int {
	const cudaMiB = 2048
	n := min(hostCPUs, gpus*vision.DecodersPerGPU)
	if memory > 0 {
		n = min(n, (int(memory>>20)-cudaMiB)/2/vision.DecoderMiB)
	}
	return max(1, planned, n)
}
