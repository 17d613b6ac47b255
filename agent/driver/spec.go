package driver

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/proc"
)

// maxProcesses limits a task's processes and threads, so that a single task cannot exhaust the host.
const maxProcesses = 8192

// spec returns the process settings that all drivers share: directory, environment, logs, user, cgroup and limits.
func (d *Drivers) spec(c *Config, path string, args []string) proc.Spec {
	s := proc.Spec{
		Path: path, Args: args, Env: c.Env.List(), Dir: c.Dir.Root(),
		StatusFile: c.StatusFile, CPUs: c.CPUs, AllowExec: true, NetNamespace: c.Network.Namespace,
	}
	if c.Owner != AgentUser {
		s.User = strconv.Itoa(c.Owner.UID)
	}
	if c.Owner != AgentUser && c.Group > 0 {
		s.Groups = []int{c.Group}
	}
	// Set the process rlimit only for a dedicated user, because it counts all of a user's processes on the host.
	if c.Owner.UID == c.Group && c.Group > 0 {
		s.Rlimits.Processes = maxProcesses
	}
	s.Stdout = d.logFiles(c, "stdout")
	s.Stderr = d.logFiles(c, "stderr")
	s.Cgroup = d.cgroup(c.Alloc.ID, c.Task.Name)
	if s.Cgroup != "" && d.host.Limits && c.Alloc.AllocatedResources != nil {
		if t := c.Alloc.AllocatedResources.Tasks[c.Task.Name]; t != nil {
			s.Limits = proc.Limits{
				MemoryBytes: c.Memory(),
				CPUShares:   t.Cpu.CpuShares,
				PIDs:        maxProcesses,
			}
			if reserved := t.Memory.MemoryMB << 20; reserved < s.Limits.MemoryBytes {
				s.Limits.MemoryLow = reserved
			}
		}
	}
	return s
}

// Limits of a program that prepares a task.
const (
	helperMemory     = 512 << 20 // bytes
	helperCPUSeconds = 20
)

// Confine limits a program that reads a job's input before the task starts. The program runs in the task's network, as
// the allocation's dedicated user if there is one. Other users then cannot read a token in its environment.
func (d *Drivers) Confine(c *Config, s *proc.Spec) {
	s.User = "nobody"
	if c.Group > 0 {
		s.User = fmt.Sprintf("%d:%[1]d", c.Group)
	}
	s.NetNamespace = c.Network.Namespace
	s.OOMScoreAdj = 1000
	s.Rlimits.CPUSeconds = helperCPUSeconds
	if d.host.Limits {
		s.Cgroup = d.cgroup(c.Alloc.ID+"-helper", c.Task.Name)
	}
	if s.Cgroup != "" {
		s.Limits = proc.Limits{MemoryBytes: helperMemory, PIDs: maxProcesses}
	}
}

// logFiles returns the files for a stream, or the zero value if logs are disabled.
func (d *Drivers) logFiles(c *Config, stream string) proc.LogFiles {
	files := proc.LogFiles{Dir: c.Dir.Logs(), Name: c.Task.Name + "." + stream}
	if lc := c.Task.LogConfig; lc != nil {
		if lc.Disabled {
			return proc.LogFiles{}
		}
		files.MaxFiles = max(0, lc.MaxFiles)
		files.MaxBytes = int64(max(0, lc.MaxFileSizeMB)) << 20
	}
	if d.opts.SpoolDir != "" {
		files.Spool = proc.Spool{Dir: filepath.Join(d.opts.SpoolDir, c.Alloc.ID), Labels: d.logLabels(c, stream)}
	}
	return files
}

// logLabels returns the fields that identify a stream's lines in the log store, as a JSON object.
func (d *Drivers) logLabels(c *Config, stream string) string {
	component := "task"
	if c.Task.Driver == DriverONNX {
		component = "worker"
	}
	labels, _ := json.Marshal(map[string]string{ // strings always encode
		"namespace": c.Alloc.Namespace, "job": c.Alloc.JobID, "group": c.Alloc.TaskGroup, "task": c.Task.Name,
		"alloc": c.Alloc.ID, "node": d.opts.NodeName, "stream": stream, "component": component,
	})
	return string(labels)
}

// Memory returns the task's memory limit in bytes, or 0 if there is none.
func (c *Config) Memory() int64 {
	if c.Alloc.AllocatedResources == nil || c.Alloc.AllocatedResources.Tasks[c.Task.Name] == nil {
		return 0
	}
	m := c.Alloc.AllocatedResources.Tasks[c.Task.Name].Memory
	return max(m.MemoryMB, m.MemoryMaxMB) << 20
}

// CPUList formats sorted CPU numbers in Linux's list format, e.g. "0-3,8".
func CPUList(cpus []int) string {
	var b strings.Builder
	for i := 0; i < len(cpus); i++ {
		first := i
		for i+1 < len(cpus) && cpus[i+1] == cpus[i]+1 {
			i++
		}
		if b.Len() > 0 {
			b.WriteByte(',')
		}
		b.WriteString(strconv.Itoa(cpus[first]))
		if i > first {
			b.WriteString("-" + strconv.Itoa(cpus[i]))
		}
	}
	return b.String()
}

func (d *Drivers) cgroup(allocID, task string) string {
	if d.host.CgroupParent == "" {
		return ""
	}
	return d.host.CgroupParent + "/" + allocID + "." + strings.Map(func(r rune) rune {
		if r <= ' ' || r == 0x7f {
			return '_'
		}
		return r
	}, task)
}

// isolation returns settings that expose the task's directories and devices, plus the operator's host paths.
func (d *Drivers) isolation(c *Config) *proc.Isolation {
	return &proc.Isolation{
		Mounts: append(d.hostPaths(), proc.Mount{Source: c.Dir.Root(), Writable: true},
			proc.Mount{Source: c.Dir.Shared(), Writable: true}),
		Devices: c.Devices,
	}
}

// hostPaths returns the mounts for Options.HostPaths. It skips missing paths: a host service may create them later,
// and tasks that do not need them should start anyway.
func (d *Drivers) hostPaths() (mounts []proc.Mount) {
	for _, path := range d.opts.HostPaths {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		mounts = append(mounts, hostMount(path))
	}
	return mounts
}

// hostMount returns a mount that exposes a host path at the same location. It resolves symlinks in the source.
func hostMount(path string) proc.Mount {
	m := proc.Mount{Source: path, Target: path}
	if real, err := filepath.EvalSymlinks(path); err == nil {
		m.Source = real
	}
	return m
}
