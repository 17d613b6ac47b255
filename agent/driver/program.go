package driver

import (
	"cmp"
	"encoding/json"
	"fmt"
	"runtime"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// UseProgram replaces c.Task by a copy that starts the program of its model. It must follow MountModel and StartProxy.
func (d *Drivers) UseProgram(c *Config) error {
	p := c.Task.Server.Program
	fill := c.placeholders(d.opts.CoreMHz).Replace
	vars := map[string]string{}
	for name, value := range p.Env {
		if _, inJob := c.Task.Env[name]; !inJob {
			vars[name] = fill(value)
		}
	}
	c.Env.Override(vars)

	literal := strings.NewReplacer("${", "$${", "%{", "%%{").Replace // the driver evaluates its config
	var words []string
	for _, word := range p.Command {
		words = append(words, literal(fill(word)))
	}
	added := map[string]any{"command": words[0], "args": words[1:]}
	if c.Sandbox.Image {
		added = map[string]any{"image": literal(p.Image), "entrypoint": words}
	}

	task := *c.Task
	if err := json.Unmarshal(task.Config, &added); err != nil { // servers refuse a job that sets those keys
		return fmt.Errorf("config: %w", err)
	}
	task.Config, _ = json.Marshal(added) // it has only what came from JSON
	c.Task = &task
	return nil
}

// placeholders returns those of cluster.ModelProgram. With a dollar sign before it, a name is a shell's variable.
func (c *Config) placeholders(coreMHz int64) *strings.Replacer {
	host, _ := c.Env.Get("RX_MODEL_HOST")
	port, _ := c.Env.Get("RX_MODEL_PORT")
	var pairs []string
	for name, value := range map[string]string{
		"host": host, "port": port, "name": c.Task.Server.Name, "dir": c.ModelDirSeen(),
		"slots":     strconv.Itoa(c.Task.Server.Slots),
		"threads":   strconv.Itoa(cmp.Or(c.plannedCPUs(coreMHz), min(minPlannedCPUs, runtime.NumCPU()))),
		"gpus":      strconv.Itoa(len(Devices(c.Alloc, c.Task.Name))),
		"gpu_share": fmt.Sprintf("%.3g", usableShare(allocated(c.Alloc, c.Task.Name))),
	} {
		pairs = append(pairs, "${"+name+"}", "${"+name+"}", "{"+name+"}", value)
	}
	return strings.NewReplacer(pairs...)
}

// usableShare returns the part of each GPU's memory that a server may fill.
func usableShare(devices []*cluster.AllocatedDevice) float64 {
	const usable = 0.9 // the rest is for CUDA itself
	share := 1.0
	for _, d := range devices {
		if d.MiB > 0 && d.MemoryMiB > 0 {
			share = min(share, float64(d.MiB)/float64(d.MemoryMiB))
		} else if d.Milli > 0 {
			share = min(share, float64(d.Milli)/1000)
		}
	}
	return usable * share
}
