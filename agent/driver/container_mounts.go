package driver

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/moby/api/types/mount"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/internal/containerconfig"
)

// enginePropagation maps Mount.Propagation to the engine's terms. The default needs no option.
var enginePropagation = map[string]string{"host-to-task": "rslave", "bidirectional": "rshared"}

// jobBinds returns the bind mounts in the options "volumes" and "mount".
func jobBinds(cfg *containerconfig.Config) []containerconfig.Volume {
	binds := slices.DeleteFunc(slices.Clone(cfg.Volumes), func(v containerconfig.Volume) bool { return isNamed(cfg, v) })
	for _, m := range cfg.Mounts {
		if m.Type == containerconfig.MountBind {
			options := mountOptions(m.ReadOnly, m.BindOptions.Propagation)
			binds = append(binds, containerconfig.Volume{Source: m.Source, Target: m.Target, Options: options})
		}
	}
	return binds
}

// isNamed reports whether v.Source is the name of an engine-managed volume rather than a path.
func isNamed(cfg *containerconfig.Config, v containerconfig.Volume) bool {
	return cfg.VolumeDriver != "" && !strings.Contains(v.Source, "/")
}

// mountOptions removes empty strings from options and appends "ro" if readOnly is set.
func mountOptions(readOnly bool, options ...string) []string {
	if readOnly {
		options = append(options, "ro")
	}
	return slices.DeleteFunc(options, func(option string) bool { return option == "" })
}

// bind adds a bind mount, replacing an earlier one with the same target.
func (b *containerBuilder) bind(source, target string, options ...string) {
	target = path.Join("/", target)
	b.binds[target] = containerconfig.Volume{Source: source, Target: target, Options: options}
}

func (b *containerBuilder) mounts() error {
	cfg := b.cfg
	b.host.ReadonlyRootfs = cfg.ReadonlyRootfs
	b.host.ShmSize = int64(cfg.ShmSize)
	if cfg.IPCMode == "" { // otherwise /dev/shm may belong to the host or to another container
		b.host.ShmSize = b.task.shmSize(int64(cfg.ShmSize))
	}
	b.host.StorageOpt = cfg.StorageOpt
	b.host.VolumeDriver = cfg.VolumeDriver
	if err := b.task.shareDirectories(); err != nil {
		return fmt.Errorf("prepare the task's directories: %w", err)
	}
	for _, m := range b.task.Dir.Mounts() {
		b.bind(m.Source, m.Target, "z") // lets containers use the directory under SELinux
	}
	for _, m := range b.task.Mounts {
		b.bind(m.Source, m.Target, mountOptions(m.ReadOnly, enginePropagation[m.Propagation], m.SELinuxLabel)...)
	}
	var errs []error
	for _, v := range jobBinds(cfg) {
		source, err := b.bindSource(v)
		if err != nil {
			errs = append(errs, fmt.Errorf("mount %q: %w", v.Source, err))
		}
		b.bind(source, v.Target, v.Options...)
	}
	for _, v := range cfg.Volumes {
		if isNamed(cfg, v) {
			b.bind(v.Source, v.Target, v.Options...)
		}
	}
	b.host.Tmpfs = map[string]string{}
	for _, t := range cfg.Tmpfs {
		errs = append(errs, b.tmpfs(t.Target, t.Options))
	}
	for _, m := range cfg.Mounts {
		errs = append(errs, b.mountBlock(m))
	}
	return errors.Join(errs...)
}

func (b *containerBuilder) mountBlock(m containerconfig.Mount) error {
	switch m.Type {
	case containerconfig.MountBind:
		// A mount block requires an existing host path. Only the "volumes" option creates missing paths.
		if !b.task.Dir.Owns(m.Source) {
			_, err := os.Stat(m.Source)
			if errors.Is(err, fs.ErrNotExist) {
				return fmt.Errorf("mount %q: the path does not exist on this node", m.Source)
			}
		}
	case containerconfig.MountTmpfs:
		options := mountOptions(m.ReadOnly)
		if size := m.TmpfsOptions.Size; size > 0 {
			options = append(options, fmt.Sprintf("size=%d", size))
		}
		if mode := m.TmpfsOptions.Mode; mode > 0 {
			options = append(options, fmt.Sprintf("mode=%o", mode))
		}
		return b.tmpfs(m.Target, options)
	case containerconfig.MountVolume:
		o := m.VolumeOptions
		b.host.Mounts = append(b.host.Mounts, mount.Mount{
			Type: mount.TypeVolume, Source: m.Source, Target: path.Join("/", m.Target), ReadOnly: m.ReadOnly,
			VolumeOptions: &mount.VolumeOptions{NoCopy: o.NoCopy, Labels: o.Labels, DriverConfig: new(mount.Driver(o.Driver))},
		})
	}
	return nil
}

func (b *containerBuilder) tmpfs(target string, options []string) error {
	target = path.Join("/", target)
	delete(b.binds, target)
	b.host.Tmpfs[target] = strings.Join(options, ",")
	return checkMountPath(target)
}

// encodeBinds adds the bind mounts to the request as SOURCE:TARGET:OPTIONS strings. The Engine API's structured format
// for mounts cannot carry SELinux labels.
func (b *containerBuilder) encodeBinds() error {
	var errs []error
	for _, target := range slices.Sorted(maps.Keys(b.binds)) {
		v := b.binds[target]
		errs = append(errs, checkMountPath(v.Source), checkMountPath(target))
		b.host.Binds = append(b.host.Binds, strings.TrimSuffix(v.Source+":"+target+":"+strings.Join(v.Options, ","), ":"))
	}
	return errors.Join(errs...)
}

// checkMountPath rejects a path that contains a colon, because the engine would treat the colon as a separator.
func checkMountPath(name string) error {
	if strings.Contains(name, ":") {
		return fmt.Errorf("cannot mount %q: use a path without colons", name)
	}
	return nil
}

// shareDirectories makes the mounted directories writable by all users, because an image may switch to any user. Other
// users of the host still cannot reach them, because the parent directories deny access. The function fails if the task
// has replaced a mounted directory with a symlink.
func (c *Config) shareDirectories() error {
	if err := c.Dir.alloc.Restrict(c.Group); err != nil {
		return err
	}
	for _, m := range c.Dir.Mounts() {
		if err := c.Dir.share(m.Source); err != nil {
			return err
		}
	}
	for _, name := range []string{"data", tmpName} {
		_ = c.Dir.share(filepath.Join(c.Dir.Shared(), name)) // tasks may remove or replace these
	}
	return nil
}

// share makes a directory writable by all users, unless a task has taken ownership of it.
func (d Dir) share(name string) error {
	dir, err := d.Open(name)
	if err != nil {
		return err
	}
	defer dir.Close()
	if uid, _, err := dir.Owner(); err != nil || uid != os.Geteuid() {
		return err
	}
	if name == d.Shared() {
		return dir.Own(0o777|fs.ModeSticky, -1, -1) // the sticky bit protects the log directory
	}
	return dir.Own(0o777, -1, -1)
}

// bindSource returns the host path to pass to the engine for a job's bind mount. A source outside the allocation is
// returned unchanged. A source inside the allocation is created as a directory if it is missing.
//
// The engine follows symlinks as root, so a task could use a symlink to mount any host file. bindSource therefore
// returns a path that no task can replace with a symlink, unless the task's namespace has allowUnpinned.
func (b *containerBuilder) bindSource(v containerconfig.Volume) (string, error) {
	dir := b.task.Dir
	if !dir.Owns(v.Source) {
		return v.Source, nil
	}
	host, err := dir.Resolve(v.Source)
	if err != nil {
		return "", err
	}
	top, rel, err := dir.OpenTop(host)
	if err != nil {
		return "", err
	}
	defer top.Close()
	f, err := top.Handle(rel)
	if errors.Is(err, fs.ErrNotExist) {
		if err = top.Mkdir(rel, 0o777, -1, -1); err == nil {
			f, err = top.Handle(rel)
		}
	}
	if err != nil {
		return "", err
	}
	defer f.Close()
	if rel, err = top.Rel(f); err != nil {
		return "", err
	}
	resolved := filepath.Join(dir.Root(), rel)
	if within(dir.Shared(), host) {
		resolved = filepath.Join(dir.Shared(), rel)
	}
	namespace := b.task.Alloc.Namespace
	switch {
	case b.policy.allows(b.task, allowUnpinned):
		return resolved, nil
	case resolved == dir.Root() && !slices.Contains(v.Options, "ro") && !b.policy.allows(b.task, allowVolumes):
		// A writable mount would let the task replace its local/ and secrets/ directories.
		return "", errors.New("the task's whole directory can only be mounted read-only: mount local/ instead, " +
			"or start the agent with --container-allow " + grant.Entry(namespace, allowVolumes))
	case rel == ".", filepath.Dir(resolved) == dir.Root():
		// No task can write to the source's parent directory, so no task can replace the source.
		return resolved, nil
	}
	pin, err := b.pins.add(f)
	if err != nil {
		return "", fmt.Errorf("%w: run the agent as root, or with --container-allow %s",
			err, grant.Entry(namespace, allowUnpinned))
	}
	return pin, nil
}

// pins provides stable paths for the sources of bind mounts. Without it, a task could replace a source with a symlink
// after the agent has checked the path but before the engine mounts it. The agent therefore keeps the checked file open
// and bind-mounts it at a new path, called a pin. The pins are on a tmpfs in Config.Private, which only the agent can
// modify.
//
// Sources in local/ may look safe, because only their task can reach them and it has not started yet. They still need
// pins: an earlier run of the task may have passed a descriptor for local/ to a process that is still running.
type pins struct {
	private string
	count   int
}

const (
	pinsMount = "pins"
	// pinsName is the name of the directory that holds the pins. An engine in another mount namespace may not see the
	// agent's tmpfs, and would silently mount an empty directory instead of a pin. To make such an engine fail, the
	// agent hides a symlink loop with this name underneath the tmpfs. The engine's error includes the name, which
	// explains the problem to the operator.
	pinsName = "engine-must-see-agent-mounts"
)

func (p *pins) add(f *os.File) (string, error) {
	if p.count == 0 {
		if err := p.mount(); err != nil {
			return "", err
		}
	}
	p.count++
	pin := filepath.Join(p.private, pinsMount, pinsName, strconv.Itoa(p.count))
	info, err := f.Stat()
	if err != nil {
		return "", err
	}
	if info.IsDir() {
		err = os.Mkdir(pin, 0o700)
	} else {
		err = os.WriteFile(pin, nil, 0o600)
	}
	if err != nil {
		return "", err
	}
	return pin, unix.Mount(fmt.Sprint("/proc/self/fd/", f.Fd()), pin, "", unix.MS_BIND, "")
}

func (p *pins) mount() error {
	p.release() // the agent may have crashed during an earlier start
	dir := filepath.Join(p.private, pinsMount)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := os.Symlink(pinsName, filepath.Join(dir, pinsName)); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "mode=700"); err != nil {
		return err
	}
	return os.Mkdir(filepath.Join(dir, pinsName), 0o700)
}

func (p *pins) release() {
	_ = unix.Unmount(filepath.Join(p.private, pinsMount), unix.MNT_DETACH) // fails if nothing is mounted
}

// RemovePrivate removes the parent of an allocation's Config.Private directories, including any mounts that a crash
// left there.
func RemovePrivate(parent string) error {
	entries, _ := os.ReadDir(parent) // Remove reports the errors that matter
	for _, e := range entries {
		(&pins{private: filepath.Join(parent, e.Name())}).release()
	}
	return disk.Remove(context.Background(), parent)
}
