package driver

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

const (
	// defaultSecretsMB is the size of a secrets directory in memory, as in Nomad.
	defaultSecretsMB = 1
	// secretsFilesPerMB limits empty files, which do not count toward the size. Each takes about 1 KiB of kernel memory,
	// and those of an artifact are not charged to the task.
	secretsFilesPerMB = 1024
)

// MountSecrets puts the task's secrets directory on a tmpfs, so that its files never reach the disk. It does nothing if
// a previous start has done so. The directory stays on disk if MountSecrets returns an error, which explains why.
func (c *Config) MountSecrets() error {
	if os.Geteuid() != 0 {
		return errors.New("the agent is not root")
	}
	root, err := c.Dir.Open(c.Dir.Root())
	if err != nil {
		return err
	}
	defer root.Close()
	secrets, err := root.Sub(secretsName)
	if err != nil {
		return err
	}
	defer secrets.Close()
	dir, err := secrets.Handle(".")
	if err != nil {
		return err
	}
	defer dir.Close()
	var stat unix.Statx_t
	if err := unix.Statx(int(dir.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_MNT_ID, &stat); err != nil {
		return err
	}
	if stat.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0 {
		return nil
	}
	if names, _ := secrets.Names(1); len(names) > 0 {
		return errors.New("the directory already has files")
	}
	// An engine in another mount namespace would give the container the empty directory underneath.
	if IsContainer(c.Task.Driver) && !sharedMount(stat.Mnt_id) {
		return errors.New("the agent's data directory is not on a shared mount, so the engine might not see a tmpfs")
	}
	size := defaultSecretsMB
	if c.Task.Resources != nil {
		size = cmp.Or(c.Task.Resources.SecretsMB, size)
	}
	options := fmt.Sprintf("size=%dm,nr_inodes=%d,mode=700,uid=%d,gid=%d",
		size, size*secretsFilesPerMB, max(c.Owner.UID, 0), max(c.Owner.GID, 0))
	const flags = unix.MS_NOSUID | unix.MS_NODEV
	err = unix.Mount("tmpfs", fmt.Sprint("/proc/self/fd/", dir.Fd()), "tmpfs", flags, options)
	c.NewSecrets = err == nil
	return err
}

// sharedMount reports whether new mounts below the mount with the given ID appear in other mount namespaces.
func sharedMount(id uint64) bool {
	text, _ := os.ReadFile("/proc/self/mountinfo") // see proc_pid_mountinfo(5)
	for line := range strings.Lines(string(text)) {
		if strings.HasPrefix(line, strconv.FormatUint(id, 10)+" ") {
			return slices.ContainsFunc(strings.Fields(line), func(f string) bool { return strings.HasPrefix(f, "shared:") })
		}
	}
	return false
}

// Unmount discards the secrets of all tasks that have them in memory, and calls LeaveHome.
func (a AllocDir) Unmount() {
	_ = a.LeaveHome()                   // removing the directory reports what is left
	entries, _ := os.ReadDir(string(a)) // only the agent can write to the directory
	for _, e := range entries {
		if e.IsDir() && e.Name() != sharedName {
			_ = unix.Unmount(a.Task(e.Name()).Secrets(), unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW) // fails if not mounted
		}
	}
}
