package driver

import (
	"context"
	"errors"
	"path"
	"slices"
	"strings"
	"syscall"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

// rawExec runs commands without isolation.
type rawExec struct{ d *Drivers }

func (r *rawExec) Fingerprint() *cluster.DriverInfo {
	if !r.d.opts.RawExec {
		return undetected("disabled: enable raw_exec in the agent's configuration to allow jobs to run any command")
	}
	return r.d.healthy(DriverRawExec)
}

func (r *rawExec) Enabled() error {
	if !r.d.opts.RawExec {
		return errors.New("raw_exec is disabled on this node")
	}
	return nil
}

func (r *rawExec) Start(ctx context.Context, c *Config) (Handle, error) {
	if err := r.Enabled(); err != nil {
		return nil, err
	}
	cfg, err := c.command(ctx)
	if err != nil {
		return nil, err
	}
	spec := r.d.spec(c, cfg.Command, slices.Concat(cfg.Args, c.ExtraArgs))
	spec.Dir = cfg.WorkDir
	spec.OOMScoreAdj = cfg.OOMScoreAdj
	spec.Env = slices.DeleteFunc(spec.Env, func(variable string) bool {
		name, _, _ := strings.Cut(variable, "=")
		return slices.ContainsFunc(cfg.DeniedEnvVars, func(pattern string) bool {
			denied, _ := path.Match(pattern, name) // an invalid pattern matches nothing
			return denied
		})
	})
	if dir := c.closedParent(); dir != "" {
		c.notice("User %s cannot reach the task's directories by their paths: run chmod o+x %s, or move the agent's "+
			"data directory", c.Task.User, dir)
	}
	return handle(startProcess(proc.Start, spec, c.state(DriverRawExec), c.Save, nil))
}

// closedParent returns a directory above the allocation's whose mode keeps the task's user out, or "".
func (c *Config) closedParent() string {
	for dir := path.Dir(string(c.Dir.alloc)); c.Owner.UID > 0 && dir != path.Dir(dir); dir = path.Dir(dir) {
		var s syscall.Stat_t
		if syscall.Stat(dir, &s) == nil && s.Mode&0o011 == 0 && int(s.Uid) != c.Owner.UID {
			return dir
		}
	}
	return ""
}

func (r *rawExec) Recover(_ context.Context, s State) (Handle, error) {
	return handle(recoverProcess(s, nil))
}
