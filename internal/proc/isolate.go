package proc

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Isolation runs the command in its own PID, mount and IPC namespaces. Its file system contains only the system's
// programs (read-only), the listed mounts, and a private /tmp, /var/tmp, /run, /dev and /proc.
//
// The command has no capabilities and gains no privileges from setuid programs. It does not get its user's
// supplementary groups and cannot make the system calls that seccomp.DenyRisky denies.
//
// Isolation requires root. Probe reports whether the host supports it.
type Isolation struct {
	Mounts  []Mount
	Tmp     string            // directory to mount at /tmp; "" means a 64 MiB tmpfs
	Devices []string          // additional device nodes under /dev; missing nodes are skipped
	Links   map[string]string // symbolic links to create, by absolute path

	Hostname string // "" keeps the host's
	ShmBytes int64  // size of /dev/shm; 0 means 64 MiB
	LowPorts bool   // grant a single capability: CAP_NET_BIND_SERVICE, to listen on ports below 1024
}

// Mount exposes a host file or directory to an isolated command.
//
// Source and Isolation.Tmp must not be symlinks, because an earlier command could have planted such a link. Only the
// last path element is checked, so the caller must keep the parent directories inaccessible to other commands.
type Mount struct {
	Source   string
	Target   string // absolute path as seen by the command; defaults to Source
	Writable bool
	// FollowHost lets the command see file systems that the host later mounts below Source. It works only if Source is
	// on a mount with shared propagation.
	FollowHost bool
}

func (m Mount) target() string {
	if m.Target == "" {
		return m.Source
	}
	return m.Target
}

// systemPaths lists the host paths that every isolated command sees, if they exist. They cover programs, libraries,
// configuration, DNS resolver files and sysfs. Paths that are symlinks are recreated as symlinks. The list contains
// directories rather than single files, so that the command sees the new version when the host replaces a file.
var systemPaths = []string{
	"/bin", "/etc", "/lib", "/lib32", "/lib64", "/libx32", "/sbin", "/sys", "/usr",
	"/run/NetworkManager", "/run/resolvconf", "/run/systemd/resolve",
}

// MountPoint validates a mount destination from an untrusted user and returns the value to use as Mount.Target. The
// path must be clean and absolute.
func MountPoint(path string) (string, error) {
	below := func(dir string) bool { return strings.HasPrefix(path+"/", dir+"/") }
	reserved := slices.ContainsFunc([]string{"/dev", "/proc", hostEtc}, below)
	switch {
	case path == "/", reserved, slices.Contains(systemPaths, path):
		return "", fmt.Errorf("%s is a system directory: choose another destination", path)
	case below("/etc"), !slices.ContainsFunc(systemPaths, below):
		return path, nil
	}
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return "", fmt.Errorf("%s is inside a read-only system directory: create it on the host first", path)
	}
	if real != path {
		return MountPoint(real)
	}
	return path, nil
}

// Paths returns the paths at which the command sees host files.
func (i *Isolation) Paths() []string {
	paths := slices.Clone(systemPaths)
	for _, m := range i.mounts() {
		paths = append(paths, m.target())
	}
	return paths
}

// standardDevices lists the device nodes in every private /dev.
var standardDevices = []string{"/dev/full", "/dev/null", "/dev/random", "/dev/tty", "/dev/urandom", "/dev/zero"}

// deviceLinks lists the symlinks in every private /dev.
var deviceLinks = map[string]string{
	"/dev/fd": "/proc/self/fd", "/dev/stdin": "/proc/self/fd/0", "/dev/stdout": "/proc/self/fd/1",
	"/dev/stderr": "/proc/self/fd/2",
	"/dev/ptmx":   "pts/ptmx",
}

// tmpfsSize is the default size limit of each private tmpfs (/tmp, /var/tmp, /dev/shm).
const tmpfsSize = "64m"

// stagingPoint is where the new root is mounted before pivot_root. It can be any directory that exists on every host.
// Hiding the directory's contents is harmless, because all mount sources are already open by then.
const stagingPoint = "/usr"

// isolatedUmask replaces the starter's umask for isolated commands. A stricter umask would keep commands that run as
// different users from traversing mount points and sharing files.
const isolatedUmask = 0o022

func (i *Isolation) validate() error {
	var errs []error
	need := func(path string) {
		if path != "" && (!filepath.IsAbs(path) || filepath.Clean(path) != path) {
			errs = append(errs, fmt.Errorf("isolation path %q is not absolute and clean", path))
		}
	}
	need(i.Tmp)
	for _, m := range i.Mounts {
		need(m.Source)
		need(m.target())
	}
	for _, d := range i.Devices {
		if need(d); !strings.HasPrefix(d, "/dev/") {
			errs = append(errs, fmt.Errorf("device %q is not below /dev", d))
		}
	}
	for at := range i.Links {
		need(at)
	}
	return errors.Join(errs...)
}

// checkSources returns an error if a mount source is missing. Without this early check, a spare's failure would go
// unnoticed until the spare is needed.
func (i *Isolation) checkSources() error {
	for _, m := range i.Mounts {
		if _, err := os.Lstat(m.Source); err != nil {
			return err
		}
	}
	return nil
}

// extends reports whether i includes all mounts and devices of base and has exactly the same links.
func (i *Isolation) extends(base *Isolation) bool {
	for _, m := range base.mounts() {
		if !slices.Contains(i.mounts(), m) {
			return false
		}
	}
	return maps.Equal(i.Links, base.Links) && i.Hostname == base.Hostname
}

// mounts returns the mounts needed in addition to the system paths, including devices.
func (i *Isolation) mounts() []Mount {
	var all []Mount
	if i.Tmp != "" {
		all = append(all, Mount{Source: i.Tmp, Target: "/tmp", Writable: true})
	}
	all = append(all, i.Mounts...)
	for _, d := range i.Devices {
		if _, err := os.Stat(d); err == nil {
			all = append(all, Mount{Source: d})
		}
	}
	return all
}

// tree is a mount tree (not a process tree) that has no mount point yet. It is a cloned mount or a new file system.
type tree struct {
	fd     int
	target string
	file   bool // not a directory
}

func (t tree) close() { unix.Close(t.fd) }

// detach recursively clones the mount at m.Source into a detached tree. The clone has the nosuid and nodev flags,
// except that read-only sources under /dev do not get nodev. A source that is a symlink is rejected.
func detach(m Mount) (tree, error) {
	fail := func(err error) (tree, error) { return tree{}, fmt.Errorf("mount %s: %w", m.Source, err) }
	fd, err := unix.Open(m.Source, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return fail(err)
	}
	defer unix.Close(fd)
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return fail(err)
	}
	kind := st.Mode & unix.S_IFMT
	devices := strings.HasPrefix(m.Source, "/dev/") && !m.Writable
	device := kind == unix.S_IFCHR && devices
	plain := kind == unix.S_IFDIR || kind == unix.S_IFREG || kind == unix.S_IFSOCK
	if !plain && !device {
		return fail(errors.New("not a directory, regular file or socket; links are not followed"))
	}
	t := tree{target: m.target(), file: kind != unix.S_IFDIR}
	t.fd, err = unix.OpenTree(fd, "", unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC|unix.AT_EMPTY_PATH|unix.AT_RECURSIVE)
	if err != nil {
		return fail(err)
	}
	attr := unix.MountAttr{Attr_set: unix.MOUNT_ATTR_NOSUID, Propagation: unix.MS_PRIVATE}
	if m.FollowHost {
		attr.Propagation = unix.MS_SLAVE
	}
	if !devices {
		attr.Attr_set |= unix.MOUNT_ATTR_NODEV
	}
	if !m.Writable && !device {
		attr.Attr_set |= unix.MOUNT_ATTR_RDONLY
	}
	if err := unix.MountSetattr(t.fd, "", unix.AT_EMPTY_PATH|unix.AT_RECURSIVE, &attr); err != nil {
		t.close()
		return fail(err)
	}
	return t, nil
}

// newFS creates a detached file system. Options have the form "NAME=VALUE".
func newFS(kind, target string, attrs int, options ...string) (tree, error) {
	fail := func(err error) (tree, error) { return tree{}, fmt.Errorf("new %s for %s: %w", kind, target, err) }
	conf, err := unix.Fsopen(kind, unix.FSOPEN_CLOEXEC)
	if err != nil {
		return fail(err)
	}
	defer unix.Close(conf)
	for _, o := range options {
		name, value, _ := strings.Cut(o, "=")
		if err := unix.FsconfigSetString(conf, name, value); err != nil {
			return fail(fmt.Errorf("option %s: %w", o, err))
		}
	}
	if err := unix.FsconfigCreate(conf); err != nil {
		return fail(err)
	}
	fd, err := unix.Fsmount(conf, unix.FSMOUNT_CLOEXEC, attrs)
	if err != nil {
		return fail(err)
	}
	return tree{fd: fd, target: target}, nil
}

// openMountPoint opens or creates a mount point below the given root directory. It does not follow symlinks, so a
// command cannot redirect a mount by leaving a link in its own directory.
func openMountPoint(root int, path string, file bool) (int, error) {
	at, err := unix.FcntlInt(uintptr(root), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return -1, err
	}
	steps := strings.FieldsFunc(path, func(r rune) bool { return r == '/' })
	for i, step := range steps {
		flags := unix.O_PATH | unix.O_NOFOLLOW | unix.O_CLOEXEC
		if file && i == len(steps)-1 {
			fd, err := unix.Openat(at, step, unix.O_CREAT|unix.O_EXCL|unix.O_WRONLY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0o644)
			if err == nil {
				unix.Close(fd)
			}
		} else {
			flags |= unix.O_DIRECTORY
			_ = unix.Mkdirat(at, step, 0o755) // may already exist; Openat reports other failures
		}
		next, err := unix.Openat(at, step, flags, 0)
		unix.Close(at)
		if err != nil {
			return -1, fmt.Errorf("mount point %s: %w", path, err)
		}
		at = next
	}
	return at, nil
}

// attach mounts each tree at its target below the given root directory, and then closes the tree.
func attach(root int, trees []tree) error {
	slices.SortStableFunc(trees, func(a, b tree) int { return len(a.target) - len(b.target) }) // parents first
	var failed error
	for _, t := range trees {
		if failed == nil {
			failed = t.attach(root)
		}
		t.close()
	}
	return failed
}

func (t tree) attach(root int) error {
	at, err := openMountPoint(root, t.target, t.file)
	if err != nil {
		return err
	}
	defer unix.Close(at)
	if err := unix.MoveMount(t.fd, "", at, "", unix.MOVE_MOUNT_F_EMPTY_PATH|unix.MOVE_MOUNT_T_EMPTY_PATH); err != nil {
		return fmt.Errorf("mount %s: %w", t.target, err)
	}
	return nil
}

// detachAll clones all mount sources before new mounts can hide them.
func detachAll(mounts []Mount) (trees []tree, err error) {
	for _, m := range mounts {
		t, err := detach(m)
		if err != nil {
			for _, t := range trees {
				t.close()
			}
			return nil, err
		}
		trees = append(trees, t)
	}
	return trees, nil
}

// enter switches this process to the isolated file system. The process must have its own mount namespace.
func (i *Isolation) enter(cred *credential) error {
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_SLAVE, ""); err != nil { // see Mount.FollowHost
		return fmt.Errorf("detach from the host's mounts: %w", err)
	}
	unix.Umask(isolatedUmask)
	mounts := i.mounts()
	links := map[string]string{}
	users, err := userFiles(cred)
	if err != nil {
		return fmt.Errorf("create passwd and group entries for user %d: %w", cred.UID, err)
	}
	ownEtc := redirectEtc(mounts) || len(users) > 0
	for _, path := range systemPaths {
		switch info, err := os.Lstat(path); {
		case errors.Is(err, fs.ErrNotExist):
		case err != nil:
			return err
		case info.Mode().Type() == fs.ModeSymlink:
			if links[path], err = os.Readlink(path); err != nil {
				return err
			}
		case path == "/etc" && ownEtc:
			mounts = append(mounts, Mount{Source: path, Target: hostEtc})
		default:
			mounts = append(mounts, Mount{Source: path})
		}
	}
	for _, path := range standardDevices {
		if _, err := os.Stat(path); err == nil {
			mounts = append(mounts, Mount{Source: path})
		}
	}
	maps.Copy(links, deviceLinks)
	maps.Copy(links, i.Links)
	trees, err := detachAll(mounts)
	if err != nil {
		return err
	}
	private, err := i.privateMounts()
	if err != nil {
		return err
	}
	trees = append(private, trees...) // if two mounts have the same target, the later one is visible
	root, err := newRoot()
	if err != nil {
		return err
	}
	defer unix.Close(root)
	if err := attach(root, trees); err != nil {
		return err
	}
	if ownEtc {
		if err := newEtc(root, users); err != nil {
			return fmt.Errorf("create passwd and group entries for user %d: %w", cred.UID, err)
		}
	}
	for _, at := range slices.Sorted(maps.Keys(links)) {
		dir, err := openMountPoint(root, filepath.Dir(at), false)
		if err == nil {
			err = unix.Symlinkat(links[at], dir, filepath.Base(at))
			unix.Close(dir)
		}
		if err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("link %s: %w", at, err)
		}
	}
	if err := pivot(root); err != nil {
		return fmt.Errorf("pivot root: %w", err)
	}
	return nil
}

// privateMounts creates the command's private file systems.
func (i *Isolation) privateMounts() (trees []tree, err error) {
	const plain = unix.MOUNT_ATTR_NOSUID | unix.MOUNT_ATTR_NODEV
	shmSize := tmpfsSize
	if i.ShmBytes > 0 {
		shmSize = strconv.FormatInt(i.ShmBytes, 10)
	}
	for _, f := range []struct {
		kind, target string
		attrs        int
		options      []string
	}{
		{"proc", "/proc", plain | unix.MOUNT_ATTR_NOEXEC, nil},
		{"devpts", "/dev/pts", unix.MOUNT_ATTR_NOSUID | unix.MOUNT_ATTR_NOEXEC, []string{"ptmxmode=0666", "mode=0620"}},
		{"tmpfs", "/dev/shm", plain, []string{"mode=1777", "size=" + shmSize}},
		{"tmpfs", "/var/tmp", plain, []string{"mode=1777", "size=" + tmpfsSize}},
		{"tmpfs", "/tmp", plain, []string{"mode=1777", "size=" + tmpfsSize}},
	} {
		if f.target == "/tmp" && i.Tmp != "" {
			continue
		}
		t, err := newFS(f.kind, f.target, f.attrs, f.options...)
		if err != nil {
			return nil, err
		}
		trees = append(trees, t)
	}
	return trees, nil
}

// newRoot mounts an empty file system to hold mount points and links, and returns a descriptor for it.
func newRoot() (int, error) {
	t, err := newFS("tmpfs", stagingPoint, unix.MOUNT_ATTR_NOSUID|unix.MOUNT_ATTR_NODEV, "mode=0755", "size="+tmpfsSize)
	if err != nil {
		return -1, err
	}
	defer t.close()
	if err := unix.MoveMount(t.fd, "", unix.AT_FDCWD, stagingPoint, unix.MOVE_MOUNT_F_EMPTY_PATH); err != nil {
		return -1, fmt.Errorf("mount the new root: %w", err)
	}
	return unix.Open(stagingPoint, unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
}

// pivot makes the given directory the root of this mount namespace and unmounts the old root.
func pivot(root int) error {
	old, err := unix.Open("/", unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(old)
	if err := unix.Fchdir(root); err != nil {
		return err
	}
	if err := unix.PivotRoot(".", "."); err != nil { // the old root is now mounted on top of the new one
		return err
	}
	if err := unix.Fchdir(old); err != nil {
		return err
	}
	if err := unix.Unmount(".", unix.MNT_DETACH); err != nil {
		return err
	}
	return unix.Chdir("/")
}

// hostEtc is where the host's /etc is mounted when the command gets its own /etc. Like /etc, it is directly below the
// root, so relative symlinks such as ../run/x still work.
const hostEtc = "/.etc"

// redirectEtc reports whether any mount targets a path below /etc, in which case the command needs its own /etc (see
// newEtc).
//
// If a target is inside a subdirectory of /etc and exists on the host, redirectEtc moves the target below hostEtc. For
// example, /etc/ssl/certs becomes /.etc/ssl/certs. The command's /etc/ssl can then be a symlink to /.etc/ssl, where it
// sees both the mount and the host's other files.
func redirectEtc(mounts []Mount) (found bool) {
	for i, m := range mounts {
		rel, ok := strings.CutPrefix(m.target(), "/etc/")
		if !ok {
			continue
		}
		found = true
		parent, _, nested := strings.Cut(rel, "/")
		covered := slices.ContainsFunc(mounts, func(m Mount) bool { return m.target() == "/etc/"+parent })
		if real, _ := filepath.EvalSymlinks(m.target()); nested && !covered && real == m.target() {
			mounts[i].Target = filepath.Join(hostEtc, rel)
		}
	}
	return found
}

// userFiles returns copies of the host's passwd and group files with entries added for cred. Many programs fail if
// their user has no entry. A file that already has the entry is omitted from the result.
func userFiles(cred *credential) (map[string][]byte, error) {
	files := map[string][]byte{}
	for _, f := range []struct {
		name string
		id   int
		line string
	}{
		{
			"passwd", cred.UID, fmt.Sprintf("rx-%d:x:%d:%d:rxvision task:/tmp:/usr/sbin/nologin\n",
				cred.UID, cred.UID, cred.GID),
		},
		{"group", cred.GID, fmt.Sprintf("rx-%d:x:%d:\n", cred.GID, cred.GID)},
	} {
		text, err := os.ReadFile(filepath.Join("/etc", f.name))
		if errors.Is(err, fs.ErrNotExist) || err == nil && hasEntry(string(text), f.id) {
			continue
		}
		if err != nil {
			return nil, err
		}
		if n := len(text); n > 0 && text[n-1] != '\n' {
			text = append(text, '\n')
		}
		files[f.name] = append(text, f.line...)
	}
	return files, nil
}

// newEtc creates /etc in the new root. It writes the given files there, and adds symlinks into hostEtc for the rest of
// the host's /etc. It would be simpler to mount the given files over the host's versions. However, the kernel removes
// such a mount when the host replaces the original file, as useradd does with /etc/passwd.
func newEtc(root int, files map[string][]byte) error {
	entries, err := os.ReadDir("/etc")
	if err != nil {
		return err
	}
	etc, err := openMountPoint(root, "/etc", false)
	if err != nil {
		return err
	}
	defer unix.Close(etc)
	for _, e := range entries {
		name := e.Name()
		if text, ok := files[name]; ok {
			err = writeAt(etc, name, text)
		} else {
			target := filepath.Join("..", hostEtc, name)
			// Copy symlinks unchanged, because some programs read the link target of /etc/localtime.
			if e.Type() == fs.ModeSymlink {
				if target, err = os.Readlink(filepath.Join("/etc", name)); err != nil {
					continue // removed or replaced concurrently
				}
			}
			err = unix.Symlinkat(target, etc, name)
		}
		if err != nil && !errors.Is(err, unix.EEXIST) { // EEXIST means that the name is already a mount point
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// writeAt creates a world-readable file in dir.
func writeAt(dir int, name string, text []byte) error {
	fd, err := unix.Openat(dir, name, unix.O_CREAT|unix.O_EXCL|unix.O_WRONLY|unix.O_CLOEXEC, 0o644)
	if err != nil {
		return err
	}
	f := os.NewFile(uintptr(fd), name)
	_, err = f.Write(text)
	return errors.Join(err, f.Close())
}

// hasEntry reports whether text, in passwd(5) or group(5) format, has an entry with the given ID.
func hasEntry(text string, id int) bool {
	for line := range strings.Lines(text) {
		if f := strings.Split(line, ":"); len(f) > 2 && f[2] == strconv.Itoa(id) {
			return true
		}
	}
	return false
}
