package planner

import (
	"fmt"
	"testing"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

func TestDefaultsGrowWithGPUs(t *testing.T) {
	r := newRegion(t)
	for _, n := range r.State().Snapshot().Nodes(nil, "") {
		if n.Name != "gpu" {
			continue
		}
		large := cluster.Clone(n)
		large.ID, large.Name = uuid.NewString(), "large"
		large.NodeResources.Cpu = cluster.NodeCPU{CpuShares: 64000, TotalCpuCores: 32}
		large.NodeResources.Memory.MemoryMB = 1 << 20
		large.NodeResources.Devices[0].Name = "H100"
		r.MustApply(&state.RegisterNode{Node: large})
	}
	check := func(name, resources, want string) {
		t.Run(name, func(t *testing.T) {
			plan := r.submit(aRun + `}, "Queue": true, "Resources": {` + resources + "}")
			got := r.job(plan.JobID).TaskGroups[0].Tasks[0].Resources
			wantText(t, fmt.Sprintf("%d MHz, %d MiB", got.CPU, got.MemoryMB), want)
		})
	}

	check("a share of a GPU", `"GPUs": 0.5`, "500 MHz, 4096 MiB")
	check("the smallest node decides", `"GPUs": 1`, "3000 MHz, 6144 MiB")
	check("two GPUs", `"GPUs": 2`, "6000 MHz, 12288 MiB")
	check("only large nodes", `"GPUs": 2, "GPUModel": "h100"`, "16000 MHz, 32768 MiB")
	check("no node", `"GPUs": 8`, "500 MHz, 4096 MiB")
	check("the user's choice", `"GPUs": 2, "MemoryMiB": 100`, "6000 MHz, 100 MiB")

	limit := &cluster.QuotaLimit{
		Region: "global", CPU: new(int64(4000)), MemoryMB: new(int64(12000)),
		Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: 2}},
	}
	r.MustApply(&state.UpsertQuotas{Quotas: []*cluster.Quota{{Name: "q", Limits: []*cluster.QuotaLimit{limit}}}})
	r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "default", Quota: "q"}}})
	check("a quota", `"GPUs": 1`, "1500 MHz, 4500 MiB")
}

func TestUsageLowersTheShareOfFreeGPUs(t *testing.T) {
	for free, want := range map[int64]int64{4: 25, 2: 50, 1: 75} {
		if got := (gpuRoom{all: 4, free: free, asked: 2}).divide(400, 300); got != want {
			t.Errorf("with %d free GPUs: got %d, want %d", free, got, want)
		}
	}
}
