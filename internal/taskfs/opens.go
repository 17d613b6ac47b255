//go:build !laptop

package taskfs

import (
	"encoding/binary"
	"errors"
	"strconv"

	"golang.org/x/sys/unix"
)

// An OpenWatch records which of some files any process opens, under any name. That process cannot undo the record.
type OpenWatch struct {
	inotify int
	names   map[uint32]string // by watch descriptor
}

// WatchOpens starts to watch files. It fails if they exceed the user's limits for inotify. Call Stop afterward.
func (d *Dir) WatchOpens(names []string) (*OpenWatch, error) {
	inotify, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return nil, err
	}
	w := &OpenWatch{inotify, map[uint32]string{}}
	for _, name := range names {
		if err := w.add(d, name); err != nil {
			return nil, errors.Join(err, unix.Close(inotify))
		}
	}
	return w, nil
}

func (w *OpenWatch) add(d *Dir, name string) error {
	handle, err := d.openat("watch", name, unix.O_PATH|unix.O_NOFOLLOW, followNone)
	if err != nil {
		return err
	}
	defer handle.Close()
	return (&Dir{handle}).withFD(func(fd int) error {
		id, err := unix.InotifyAddWatch(w.inotify, descriptors+strconv.Itoa(fd), unix.IN_OPEN|unix.IN_ONESHOT)
		w.names[uint32(id)] = name
		return err
	})
}

// Stop ends the watch, and returns the files that were opened or deleted. It fails if the kernel has lost events.
func (w *OpenWatch) Stop() (opened map[string]bool, _ error) {
	defer unix.Close(w.inotify)
	opened = map[string]bool{}
	for {
		var event [unix.SizeofInotifyEvent]byte // the events of files have no names
		if _, err := unix.Read(w.inotify, event[:]); errors.Is(err, unix.EAGAIN) {
			return opened, nil
		} else if err != nil {
			return nil, err
		}
		name, known := w.names[binary.NativeEndian.Uint32(event[:])]
		if !known {
			return nil, errors.New("too many files were opened")
		}
		opened[name] = true
	}
}
