package driver

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// commandConfig is the config block of raw_exec and exec.
type commandConfig struct {
	Command string   `json:"command"`
	Args    []string `json:"args"`
	WorkDir string   `json:"work_dir"`

	CapAdd  []string `json:"cap_add"`  // exec only
	ShmSize int64    `json:"shm_size"` // exec only; bytes
	// The driver exec always drops all other capabilities, and servers accept only the mode "private".
	CapDrop []string `json:"cap_drop"`
	PIDMode string   `json:"pid_mode"`
	IPCMode string   `json:"ipc_mode"`

	OOMScoreAdj   int      `json:"oom_score_adj"`  // raw_exec only
	DeniedEnvVars []string `json:"denied_envvars"` // raw_exec only; patterns
}

// command parses the config block and converts paths in the task's directories to host paths.
func (c *Config) command(ctx context.Context) (cfg commandConfig, err error) {
	if err := c.Env.Decode(ctx, c.Task.Config, &cfg); err != nil {
		return cfg, err
	}
	if cfg.Command == "" {
		return cfg, errors.New("config: command is missing")
	}
	if cfg.WorkDir == "" && c.WorkDir != "" {
		cfg.WorkDir = c.WorkDir
	} else if cfg.WorkDir, err = c.workDir(cfg.WorkDir); err != nil {
		return cfg, fmt.Errorf("config: work_dir: %w", err)
	}
	if cfg.Command, err = c.program(cfg.Command, cfg.WorkDir); err != nil {
		return cfg, fmt.Errorf("config: command: %w", err)
	}
	return cfg, c.Dir.linkShared()
}

// onHost reports whether path should be used as written instead of being resolved in the task's directories. For
// example, /local/x normally means x in the task's local/ directory. A raw_exec task uses the literal path /local/x if
// that file exists.
func (c *Config) onHost(path string) bool {
	if !c.Dir.Owns(path) {
		return true
	}
	alias := filepath.IsAbs(path) && !within(filepath.Dir(c.Dir.Root()), path)
	if !alias || c.Task.Driver != DriverRawExec {
		return false
	}
	_, err := os.Stat(path)
	return err == nil
}

func (c *Config) workDir(path string) (string, error) {
	if c.onHost(path) {
		return filepath.Clean(path), nil
	}
	return c.Dir.Resolve(path)
}

// program looks for a command in the working directory, the task's directory and local/, in that order. If the command
// is in none of them, program returns the command unchanged, to be looked up on the host.
func (c *Config) program(command, workDir string) (string, error) {
	if c.onHost(command) {
		return command, nil
	}
	candidates := []string{command}
	if !filepath.IsAbs(command) {
		candidates = []string{filepath.Join(workDir, command), command, filepath.Join(c.Dir.Local(), command)}
	}
	for _, path := range candidates {
		host, err := c.Dir.Resolve(path)
		if err != nil && filepath.IsAbs(command) {
			return "", err
		}
		if err == nil && c.prepareProgram(host) {
			return host, nil
		}
	}
	return command, nil
}

// prepareProgram reports whether the resolved path is a regular file. Like Nomad, it makes the file executable,
// because artifacts and templates are not executable by default. It changes only files that the task's user owns.
func (c *Config) prepareProgram(host string) bool {
	top, rel, err := c.Dir.OpenTop(host)
	if err != nil {
		return false
	}
	defer top.Close()
	f, info, err := top.OpenFile(rel)
	if err != nil {
		return false
	}
	defer f.Close()
	uid := c.Owner.UID
	if c.Owner == AgentUser {
		uid = os.Geteuid()
	}
	if info.Mode()&0o100 == 0 && int(info.Sys().(*syscall.Stat_t).Uid) == uid {
		_ = f.Chmod(info.Mode().Perm() | 0o100) // on failure, the start reports that the program is not executable
	}
	return true
}

// linkShared creates a symlink named alloc in the task's directory. The link points to the shared directory, which
// matches the layout of Nomad's chroot. The relative path alloc/x then refers to the same file for the task as it does
// for Resolve.
func (d Dir) linkShared() error {
	root, err := d.Open(d.Root())
	if err != nil {
		return err
	}
	defer root.Close()
	err = root.Symlink(filepath.Join("..", sharedName), sharedName, -1, -1)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}
