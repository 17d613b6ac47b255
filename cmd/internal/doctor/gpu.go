package doctor

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/worker"
)

const (
	shareMiB   = 2048 // of a GPU's memory, for the test
	memoryPoll = 20 * time.Millisecond
	reportBug  = "report a bug, with the text at the end"
	drainNode  = "stop the processes that nvidia-smi lists, or: rxvision node drain NODE"
)

// A gpuTest serves a model on one device.
type gpuTest struct {
	provider string
	device   driver.ProbeGPU
	label    string // such as "GPU 0"; never a UUID, because the report is meant to be published
}

// gpus serves a model on each free GPU, or on WebGPU if the host has none from NVIDIA. It then prints the results
// again, with what a bug report needs.
func (r *Report) gpus(ctx context.Context, d *driver.Drivers, nvmlLibrary string) {
	source, _ := gpu.Open(gpu.Options{Library: nvmlLibrary}) // the driver's check has reported any error
	defer source.Close()
	inv, _ := source.Inventory()

	var results strings.Builder
	both := &Report{Out: io.MultiWriter(r.Out, &results)}
	tests := both.freeGPUs(inv, source)
	switch {
	case len(inv.Devices) == 0:
		both.print("-", "WebGPU", "NVML reports no GPU, so this tests Vulkan's device, which may be software", "")
		tests = []gpuTest{{provider: "webgpu", label: "WebGPU"}}
	case len(tests) == 0:
		both.fail("gpu", "no GPU is free, so none was tested", drainNode)
	case d.ProbeProvider(ctx, "tensorrt", tests[0].device) == nil:
		tests = append(tests, gpuTest{"tensorrt", tests[0].device, tests[0].label})
	}
	for _, t := range tests {
		r.print("...", t.label, "serving a model on "+t.provider, "")
		both.serve(ctx, d, source, t)
		if ctx.Err() != nil {
			return
		}
	}
	r.Failed = r.Failed || both.Failed

	var system unix.Utsname
	_ = unix.Uname(&system) // cannot fail
	fmt.Fprintf(r.Out, "\nFor a bug report; it names neither this host nor its GPUs' IDs:\n```\n")
	fmt.Fprintf(r.Out, "rxvision %s on Linux %s, %s, %d CPUs; sandbox: %t\n",
		cli.Version, unix.ByteSliceToString(system.Release[:]), runtime.GOARCH, runtime.NumCPU(), d.Host().Isolation)
	for _, device := range inv.Devices {
		fmt.Fprintf(r.Out, "GPU %d: %s, %d MiB, compute capability %s, %d MIG slices; driver %s for CUDA %s\n", device.Index,
			device.Model, device.MemoryMiB, cmp.Or(device.ComputeCapability, "unknown"), len(device.Slices),
			inv.DriverVersion, inv.CUDAVersion)
	}
	fmt.Fprintf(r.Out, "%s```\n", &results)
}

// freeGPUs returns a test for each GPU or MIG slice that is healthy and has no processes, and reports the others.
func (r *Report) freeGPUs(inv gpu.Inventory, source gpu.Source) (tests []gpuTest) {
	add := func(label, id string, health gpu.Health) {
		s := statsOf(source, id)
		switch {
		case !health.Healthy:
			r.warn(label, "not tested: "+health.Reason, "repair it as shown above")
		case len(s.Processes) > 0:
			r.warn(label, fmt.Sprintf("not tested: it has %d processes", len(s.Processes)), drainNode)
		case s.MemoryMiB != nil && s.UsedMiB != nil && *s.MemoryMiB-*s.UsedMiB < shareMiB:
			r.warn(label, fmt.Sprintf("not tested: it has less than %d MiB free", shareMiB), "stop a process from: nvidia-smi")
		default:
			tests = append(tests, gpuTest{"cuda", driver.ProbeGPU{ID: id, Nodes: inv.Nodes([]string{id})}, label})
		}
	}
	for _, device := range inv.Devices {
		label := fmt.Sprint("GPU ", device.Index)
		if device.MIG != gpu.Enabled {
			add(label, device.UUID, device.Health)
		}
		for i, slice := range device.Slices {
			add(fmt.Sprint(label, " MIG ", i), slice.UUID, slice.Health)
		}
	}
	return tests
}

// statsOf returns a device's current usage, which is empty if NVML does not report it.
func statsOf(source gpu.Source, id string) gpu.Stats {
	all, _ := source.Stats()
	for _, s := range all {
		if s.UUID == id {
			return s
		}
	}
	return gpu.Stats{}
}

// serve runs a worker's self-test in its sandbox, and watches the GPU's memory meanwhile.
func (r *Report) serve(ctx context.Context, d *driver.Drivers, source gpu.Source, t gpuTest) {
	args := []string{"-self-test", "-provider", t.provider}
	if t.provider == "cuda" { // a share does not cover TensorRT's engines
		args = append(args, "-gpu-memory", strconv.Itoa(shareMiB<<20))
	}
	usedMiB := func() int64 { return *cmp.Or(statsOf(source, t.device.ID).UsedMiB, new(int64)) }
	before := usedMiB()
	peak := make(chan int64)
	watch, stop := context.WithCancel(ctx)
	go func() {
		highest := before
		for sleep.For(watch, memoryPoll) {
			highest = max(highest, usedMiB())
		}
		peak <- highest - before
	}()
	out, err := d.RunOnGPU(ctx, "doctor", t.device, args...)
	stop()
	added := <-peak
	if ctx.Err() != nil {
		return
	}

	var result worker.SelfTestReport
	if err == nil {
		err = json.Unmarshal(out, &result)
	}
	if err != nil {
		result.Error = err.Error()
	}
	r.judge(t, result)
	if t.provider == "cuda" && result.Error == "" {
		r.share(t.label, added)
	}
}

// judge prints the result of a self-test. It leaves out the rate of wrong answers.
func (r *Report) judge(t gpuTest, result worker.SelfTestReport) {
	fix := "fix any failure above, and look for Xid in: journalctl -k; otherwise " + reportBug
	if t.provider == "webgpu" {
		fix = "install or update the GPU's Vulkan driver (mesa-vulkan-drivers); workers see it only below /usr, " +
			"or with the agent's --host-path; otherwise " + reportBug
	}
	if result.Provider != "" {
		r.ok(t.label, fmt.Sprintf("ONNX Runtime %s runs the model on %s, with %d MiB of the host's memory",
			result.Runtime, result.Provider, result.HostMiB))
	}
	for _, b := range result.Batches {
		if b.Difference != "" {
			r.fail(t.label, fmt.Sprintf("batches of %d differ from the CPU: %s", b.Rows, b.Difference),
				"serve no models here; "+fix)
			continue
		}
		r.ok(t.label, fmt.Sprintf("batches of %d equal the CPU, at %.0f rows/s", b.Rows, b.Rate))
	}
	if result.Error != "" {
		r.fail(t.label, t.provider+": "+result.Error, fix)
	}
}

// share compares a worker's share with the memory that it has added to a GPU's, in MiB.
func (r *Report) share(label string, added int64) {
	text := fmt.Sprintf("a worker with a share of %d MiB took %d MiB, according to NVML", shareMiB, added)
	switch {
	case added == 0:
		r.warn(label, "the share was not checked: NVML reports no use of memory", "watch a model's use with: nvidia-smi")
	case added > shareMiB:
		r.fail(label, text, fmt.Sprintf("leave %d MiB unassigned for each model on a shared GPU, and %s",
			added-shareMiB, reportBug))
	default:
		r.ok(label, text)
	}
}
