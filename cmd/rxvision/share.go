//go:build !laptop

package main

import (
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/agent"
)

// addShareFlags adds the flags that select the part of the host that an agent owns.
func addShareFlags(f *pflag.FlagSet, s *agent.Share) {
	f.Int64Var(&s.CPU, "reserve-cpu", 0, "CPU that the agent and its tasks own, in MHz (default: all of their cores)")
	f.StringVar(&s.Cores, "reserve-cores", "", "cores that the agent and its tasks own, such as 2-7 (default: all)")
	f.Int64Var(&s.MemoryMB, "reserve-memory", 0, "memory that the agent and its tasks own, in MiB (default: all)")
	f.Int64Var(&s.DiskMB, "reserve-disk", 0,
		"disk space that the artifact cache and the tasks own, in MiB (default: the whole disk of the data directory)")
	f.StringVar(&s.GPUs, "gpus", "all", `GPUs that the agent owns: comma-separated UUIDs or indexes, "all" or "none"`)
	f.StringVar(&s.DynamicPorts, "dynamic-ports", agent.DefaultDynamicPorts,
		"host ports from which allocations get their dynamic ports, as FIRST-LAST")
	f.Int64Var(&s.OverheadCPU, "overhead-cpu", agent.DefaultOverheadCPU,
		"part of --reserve-cpu or --reserve-cores that the agent keeps for itself, in MHz")
	f.Int64Var(&s.OverheadMemoryMB, "overhead-memory", agent.DefaultOverheadMemoryMB,
		"part of --reserve-memory that the agent keeps for itself and the tasks' supervisors, in MiB")
}
