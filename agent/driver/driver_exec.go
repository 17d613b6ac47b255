package driver

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

// isolatedExec runs each command in its own namespaces.
type isolatedExec struct{ d *Drivers }

func (x *isolatedExec) Fingerprint() *cluster.DriverInfo {
	if err := x.Enabled(); err != nil {
		return undetected(err.Error())
	}
	return x.d.healthy(DriverExec)
}

func (x *isolatedExec) Enabled() error {
	if x.d.host.Isolation {
		return nil
	}
	return errors.New("this host cannot isolate tasks: " + x.d.host.IsolateReason)
}

func (x *isolatedExec) Start(ctx context.Context, c *Config) (Handle, error) {
	return x.start(c, func() (commandConfig, error) { return c.command(ctx) })
}

// isolatesCommands reports whether a driver runs a job's own program through isolatedExec.
func isolatesCommands(driver string) bool { return driver == DriverExec || driver == DriverJava }

// start runs the command that parse returns. It calls parse once the environment is final.
func (x *isolatedExec) start(c *Config, parse func() (commandConfig, error)) (Handle, error) {
	if err := x.Enabled(); err != nil {
		return nil, err
	}
	vars := c.Env.vars
	if vars["HOME"] == os.Getenv("HOME") { // do not inherit the agent's home directory
		vars["HOME"] = c.Dir.Root()
	}
	if vars["TMPDIR"] == c.Dir.Tmp() {
		vars["TMPDIR"] = "/tmp"
	}
	for _, name := range []string{"USER", "LOGNAME"} {
		if vars[name] == os.Getenv(name) {
			delete(vars, name)
		}
	}
	cfg, err := parse()
	if err != nil {
		return nil, err
	}
	inWorkspace := c.WorkDir != "" && within(c.WorkDir, cfg.WorkDir)
	if !c.Dir.Owns(cfg.WorkDir) && !within("/tmp", cfg.WorkDir) && !inWorkspace {
		return nil, fmt.Errorf("config: work_dir %q is not in the directories of the task or its allocation", cfg.WorkDir)
	}
	spec := x.d.spec(c, cfg.Command, slices.Concat(cfg.Args, c.ExtraArgs))
	c.setIsolatedUser(&spec)
	spec.Dir = cfg.WorkDir
	spec.Isolation = x.d.isolation(c)
	spec.Isolation.Tmp, spec.Isolation.Links = c.Dir.Tmp(), c.links()
	spec.Isolation.ShmBytes = c.shmSize(cfg.ShmSize)
	spec.Isolation.LowPorts = len(cfg.CapAdd) > 0 // servers accept no other capability
	if err := errors.Join(c.mountNetworkFiles(spec.Isolation), c.mountVolumes(spec.Isolation)); err != nil {
		return nil, err
	}
	return handle(startProcess(proc.Start, spec, c.state(c.Task.Driver), c.Save, nil))
}

func (c *Config) setIsolatedUser(spec *proc.Spec) {
	if c.Owner == nobody && c.Group > 0 {
		// Use the allocation's Unix group as the primary group. Tasks of other allocations may also run as "nobody" and
		// could inspect this process if a volume exposes the host's /proc. The kernel blocks such access when the two
		// processes have different primary groups.
		spec.User = fmt.Sprintf("%d:%d", nobody.UID, c.Group)
		spec.Groups = []int{nobody.GID}
	}
}

func (x *isolatedExec) Recover(_ context.Context, s State) (Handle, error) {
	return handle(recoverProcess(s, nil))
}

// links returns symlinks, such as /local, that make the task's directories available at the same paths as in Nomad's
// exec driver.
func (c *Config) links() map[string]string {
	links := map[string]string{}
	for _, m := range c.Dir.Mounts() {
		links[m.Target] = m.Source
	}
	return links
}
