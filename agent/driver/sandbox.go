package driver

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// A Sandbox describes the boundary around a task. Hooks act on its fields, and never on the name of a driver. The zero
// value is the most restricted one.
type Sandbox struct {
	// OnHost is set if the task sees the node's own file system, and therefore gets no mounts.
	OnHost bool
	// Image is set if the task's programs and users are those of a container image.
	Image bool
	// Commands is set if the task runs programs of the tenant's choice, and not only a model.
	Commands bool
	// Installs is set if the node may install packages for the task, which runs the tenant's code before the task.
	Installs bool
}

// sandboxes has an entry for each driver.
var sandboxes = map[string]Sandbox{
	DriverDocker:  {Commands: true, Image: true},
	DriverExec:    {Commands: true, Installs: true},
	DriverJava:    {Commands: true},
	DriverONNX:    {},
	DriverPodman:  {Commands: true, Image: true},
	DriverRawExec: {Commands: true, Installs: true, OnHost: true},
}

// SandboxOf returns the sandbox of a task that has been admitted, possibly by a previous agent.
func SandboxOf(t *cluster.Task) Sandbox { return sandboxes[t.Driver] }

// AnyOwner reports whether the task can write files as any user.
func (s Sandbox) AnyOwner() bool { return s.OnHost || s.Image }

// Admit decides from the node's own settings whether a task may run, whatever the servers have checked. It returns the
// task's sandbox and user, and changes nothing. It must precede all work for a start. See Owner for allocUID.
//
// A container's options can depend on templates, so its driver checks them later. No hook acts on those options.
func (d *Drivers) Admit(namespace string, g *cluster.TaskGroup, t *cluster.Task, allocUID int) (Sandbox, Owner, error) {
	driver, err := d.Get(t.Driver)
	if err != nil {
		return Sandbox{}, Owner{}, err
	}
	if err := driver.Enabled(); err != nil {
		return Sandbox{}, Owner{}, err
	}

	sandbox := SandboxOf(t)
	if err := sandbox.check(g, t); err != nil {
		return Sandbox{}, Owner{}, err
	}
	owner, err := d.Owner(namespace, g, t, allocUID)
	return sandbox, owner, err
}

// check returns an error if a task asks for something that its sandbox does not allow.
func (s Sandbox) check(g *cluster.TaskGroup, t *cluster.Task) error {
	worker := cmp.Or(g.ProgramTask(), g.CheckpointTask())
	installs := g.PythonRequest().Installs() && worker != nil && worker.Name == t.Name
	runsScript := slices.ContainsFunc(t.Templates, func(template *cluster.Template) bool {
		return template.ChangeMode == cluster.ChangeRun
	})

	switch {
	case installs && !s.Installs:
		return fmt.Errorf("%s: the %s driver installs no packages: use exec", cluster.MetaPython, t.Driver)
	case runsScript && !s.Commands:
		return fmt.Errorf("change_script: the %s driver runs no commands: use another change_mode", t.Driver)
	case len(t.VolumeMounts) > 0 && s.OnHost:
		return errors.New("volume_mount: raw_exec cannot mount volumes: use the host path or the exec driver")
	case t.CSIPluginConfig.Serves(cluster.CSITypeNode) && !s.OnHost && !s.Image:
		return fmt.Errorf("csi_plugin %q: %s tasks cannot mount volumes for others: use docker, podman or raw_exec",
			t.CSIPluginConfig.ID, t.Driver)
	}
	return nil
}
