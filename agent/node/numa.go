package node

import (
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// DefaultCPUDir is the directory in which Linux describes the CPUs.
const DefaultCPUDir = "/sys/devices/system/cpu"

// NUMA maps each CPU to its NUMA node. It is nil if all CPUs are in the same one.
type NUMA map[int]int

// ReadNUMA returns the NUMA nodes of the given CPUs. It returns nil unless dir describes all of them.
func ReadNUMA(dir string, cpus []int) NUMA {
	numa := NUMA{}
	several := false
	for _, cpu := range cpus {
		links, _ := filepath.Glob(filepath.Join(dir, "cpu"+strconv.Itoa(cpu), "node[0-9]*")) // the pattern is valid
		if len(links) != 1 {
			return nil
		}
		node, err := strconv.Atoi(strings.TrimPrefix(filepath.Base(links[0]), "node"))
		if err != nil {
			return nil
		}
		numa[cpu] = node
		several = several || node != numa[cpus[0]]
	}
	if !several {
		return nil
	}
	return numa
}

// cores returns the number of CPUs in each NUMA node.
func (n NUMA) cores() (cores []int) {
	for _, node := range n {
		cores = append(cores, slices.Repeat([]int{0}, max(0, node+1-len(cores)))...)
		cores[node]++
	}
	return cores
}
