package disk

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/taskfs"
)

var errTooManyDeleted = fmt.Errorf("it has kept more than %d deleted files", maxDeletedFiles)

// A namelessSet holds files that have outlived their names. It does not matter what keeps them: /proc shows neither a
// descriptor in a socket, nor one that a blocked system call is using. It is safe for concurrent use.
type namelessSet struct {
	mu    sync.Mutex
	files map[handle]bool
}

// add remembers a file. If more than maxDeletedFiles still exist, it may forget them all, and then returns false.
func (s *namelessSet) add(n *notifier, h handle) bool {
	s.mu.Lock()
	if s.files == nil {
		s.files = map[handle]bool{}
	}
	s.files[h] = true
	size := len(s.files)
	s.mu.Unlock()

	if size < 2*maxDeletedFiles || s.measure(n, nil)[Inodes] <= maxDeletedFiles {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.files = nil
	return false
}

func (s *namelessSet) handles() []handle {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.files))
}

// measure returns the size of the files, except for the counted inodes. It forgets those that are gone.
func (s *namelessSet) measure(n *notifier, counted map[uint64]bool) (sum Amount) {
	count := func(_ int, stat *unix.Stat_t) {
		if !counted[stat.Ino] {
			sum.add(Amount{taskfs.FileBytes(stat.Blocks), 1})
		}
	}
	for _, h := range s.handles() {
		s.mu.Lock() // an O_TMPFILE can get a name, lose it and be added again
		if !n.inspect(h, count) {
			delete(s.files, h)
		}
		s.mu.Unlock()
	}
	return sum
}

// attribute gives a file without a name to the allocation in whose directories it was. It ignores the host's files.
func (l *Ledger) attribute(h handle) {
	l.notifier.inspect(h, func(fd int, stat *unix.Stat_t) {
		// The path is empty if it is very long, and "/" if the kernel has forgotten it.
		path, _ := os.Readlink(fmt.Sprint("/proc/self/fd/", fd))
		isKnown := len(strings.TrimSuffix(path, " (deleted)")) > 1
		if isKnown && !isBelow(path, l.parent) {
			return
		}
		path = filepath.Dir(l.dir) + strings.TrimPrefix(path, l.parent)

		for _, a := range l.all() {
			wasInside := isBelow(path, append(a.scratchDirs(), a.owner.Dir)...)
			if wasInside || (!isKnown && a.owner.created(stat.Uid, stat.Gid)) {
				if !a.nameless.add(l.notifier, h) {
					a.tooManyDeleted.Store(true)
				}
				return
			}
		}
		l.addOwnerless(h)
	})
}

func (l *Ledger) addOwnerless(h handle) {
	if !l.ownerless.add(l.notifier, h) {
		l.loseTrack()
	}
}

// loseTrack records that any running allocation may hold deleted files that its account lacks.
func (l *Ledger) loseTrack() {
	for _, a := range l.all() {
		a.untracked.Store(true)
	}
}

func isBelow(path string, dirs ...string) bool {
	return slices.ContainsFunc(dirs, func(dir string) bool { return dir != "" && strings.HasPrefix(path, dir+"/") })
}

// created reports whether a file's IDs are those of the allocation's dedicated user.
func (o Owner) created(uid, gid uint32) bool {
	return o.User != 0 && (int(uid) == o.User || int(gid) == o.User)
}
