package disk

import (
	"context"
	"fmt"
	"iter"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/taskfs"
)

// maxDeletedFiles limits how many deleted files a search remembers. Further ones count once for each reference.
const maxDeletedFiles = 1 << 15

// maxReferences limits the threads, descriptors and mappings that a search reads, and so keeps it to some seconds.
const maxReferences = 2_000_000

var errTooManyReferences = fmt.Errorf("its processes have more than %d threads, open files and mappings", maxReferences)

// A search finds the deleted files that an allocation keeps on the disk.
type search struct {
	usage
	owner   Owner
	paths   []string        // at which its processes see its directories
	devices map[uint64]bool // that stand for the disk
	former  map[uint64]bool // see Footprint.formerViews
	budget  int             // references that may still be read
}

// deletedFiles measures the files without a name that an allocation has written, and still has open or mapped. It
// returns errTooManyReferences once it has read budget references.
func deletedFiles(ctx context.Context, owner Owner, f Footprint, budget int) (usage, error) {
	s := search{
		owner: owner, paths: slices.Concat(f.Dirs, f.Seen), budget: budget,
		devices: devicesOf(slices.Concat(f.Dirs, f.Views)), former: f.formerViews,
		usage: usage{deleted: map[uint64]bool{}},
	}
	for _, pid := range f.PIDs {
		s.addProcess(ctx, pid)
		if s.budget < 0 {
			return s.usage, errTooManyReferences
		}
	}
	return s.usage, nil
}

func devicesOf(dirs []string) map[uint64]bool {
	devices := map[uint64]bool{}
	for _, dir := range dirs {
		var stat unix.Stat_t
		if unix.Lstat(dir, &stat) == nil {
			devices[stat.Dev] = true
		}
	}
	return devices
}

// isOnDisk reports whether the file behind a link in /proc, which has the given device, takes space on the disk.
func (s *search) isOnDisk(link string, device uint64) bool {
	if s.devices[device] || !s.former[device] {
		return s.devices[device]
	}
	var fs unix.Statfs_t // the kernel may have reused the number, such as for shared memory
	return unix.Statfs(link, &fs) == nil && fs.Type == unix.OVERLAYFS_SUPER_MAGIC
}

// spend reports whether the budget covers another reference.
func (s *search) spend() bool {
	s.budget--
	return s.budget >= 0
}

// addProcess looks at every thread, because each may have its own descriptors, and the first may have ended.
func (s *search) addProcess(ctx context.Context, pid int) {
	sawMappings := false
	for name := range entries(ctx, fmt.Sprintf("/proc/%d/task", pid)) {
		if !s.spend() {
			break
		}
		thread, _ := strconv.Atoi(name) // the kernel lists only numbers
		if thread == pid || !shareDescriptors(pid, thread) {
			s.addLinks(ctx, "/proc/"+name+"/fd")
		}
		if !sawMappings {
			sawMappings = s.addLinks(ctx, "/proc/"+name+"/map_files")
		}
	}
}

func shareDescriptors(a, b int) bool {
	const files = 2 // KCMP_FILES
	order, _, errno := unix.Syscall6(unix.SYS_KCMP, uintptr(a), uintptr(b), files, 0, 0, 0)
	return errno == 0 && order == 0
}

func (s *search) addLinks(ctx context.Context, dir string) (found bool) {
	for name := range entries(ctx, dir) {
		if !s.spend() {
			break
		}
		s.addFile(dir + "/" + name)
		found = true
	}
	return found
}

// addFile counts the file behind a link in /proc. It skips what the allocation merely reads, such as a library that the
// host has replaced.
func (s *search) addFile(link string) {
	var stat unix.Statx_t
	const flags = unix.AT_STATX_DONT_SYNC // the server of a volume may hang
	if unix.Statx(unix.AT_FDCWD, link, flags, unix.STATX_BASIC_STATS, &stat) != nil {
		return
	}
	if stat.Mode&unix.S_IFMT == unix.S_IFSOCK && !s.queued {
		s.queued = holdsDescriptors(link)
	}
	if stat.Nlink > 0 {
		return
	}
	if s.deleted[stat.Ino] || !s.isOnDisk(link, unix.Mkdev(stat.Dev_major, stat.Dev_minor)) {
		return
	}

	path, _ := os.Readlink(link) // fails for a very long path
	wasInside := isBelow(path, s.paths...)
	created := s.owner.created(stat.Uid, stat.Gid)
	size := Amount{taskfs.FileBytes(int64(stat.Blocks)), 1}
	switch {
	case wasInside, created && !s.owner.Volumes:
		s.own.add(size)
	case created, isOpenForWriting(link):
		s.outside.add(size)
	default:
		return
	}

	if len(s.deleted) < maxDeletedFiles {
		s.deleted[stat.Ino] = true
	}
}

var queuedDescriptors = regexp.MustCompile(`(?m)^scm_fds: [1-9]`)

// holdsDescriptors reports whether descriptors have been sent to a socket, and not yet received.
func holdsDescriptors(link string) bool {
	dir, fd, ok := strings.Cut(link, "/fd/")
	if !ok {
		return false
	}
	info, err := os.Open(dir + "/fdinfo/" + fd)
	if err != nil {
		return false
	}
	defer info.Close()

	var text [512]byte // the descriptor may by now be of a kind with a long text
	n, _ := info.Read(text[:])
	return queuedDescriptors.Match(text[:n])
}

func isOpenForWriting(link string) bool {
	info, err := os.Lstat(link)
	return err == nil && info.Mode()&0o200 != 0
}

// processesByGroup returns the IDs of the processes by their effective group, except that of root.
func processesByGroup() map[int][]int {
	found := map[int][]int{}
	for name := range entries(context.Background(), "/proc") {
		pid, err := strconv.Atoi(name)
		if err != nil {
			continue
		}
		var stat unix.Stat_t
		if unix.Stat("/proc/"+name, &stat) == nil && stat.Gid != 0 {
			found[int(stat.Gid)] = append(found[int(stat.Gid)], pid)
		}
	}
	return found
}

// entries yields the names in a directory, as far as it can be read before ctx is canceled.
func entries(ctx context.Context, path string) iter.Seq[string] {
	const batch = 256
	return func(yield func(string) bool) {
		dir, err := os.Open(path)
		if err != nil {
			return
		}
		defer dir.Close()

		for err == nil && ctx.Err() == nil {
			var names []string
			names, err = dir.Readdirnames(batch)
			for _, name := range names {
				if !yield(name) {
					return
				}
			}
		}
	}
}
