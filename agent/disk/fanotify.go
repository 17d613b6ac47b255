package disk

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	eventBufferBytes = 128 << 10
	// eventPause lets events gather once the queue is empty. By default, the kernel queues 16,384.
	eventPause = 20 * time.Millisecond
)

// Offsets in struct fanotify_event_metadata, and in the struct fanotify_event_info_fid that follows it. Both supported
// architectures are little-endian.
const (
	eventMask = 8
	eventPID  = 20

	infoLength      = 2
	infoHandleBytes = 12
	infoHandleType  = 16
	infoHandle      = 20
)

// A handle identifies an inode without keeping it alive; see open_by_handle_at(2).
type handle struct {
	kind  int32
	bytes string
}

// A notifier reports the files of a file system that may have no name; see fanotify(7).
type notifier struct {
	events *os.File
	mount  *os.File // any directory of the file system
}

func openNotifier(dir string) (*notifier, error) {
	const flags = unix.FAN_CLOEXEC | unix.FAN_NONBLOCK | unix.FAN_REPORT_FID | unix.FAN_REPORT_DFID_NAME
	fd, err := unix.FanotifyInit(flags|unix.FAN_REPORT_TARGET_FID, 0)
	if errors.Is(err, unix.EINVAL) { // Linux before 5.17 does not identify removed directories
		fd, err = unix.FanotifyInit(flags, 0)
	}
	if err != nil {
		return nil, fmt.Errorf("fanotify needs root and Linux 5.9: %w", err)
	}

	n := &notifier{events: os.NewFile(uintptr(fd), "fanotify")}
	const mask = unix.FAN_ATTRIB | unix.FAN_OPEN | unix.FAN_DELETE | unix.FAN_ONDIR
	err = unix.FanotifyMark(fd, unix.FAN_MARK_ADD|unix.FAN_MARK_FILESYSTEM, mask, unix.AT_FDCWD, dir)
	if err == nil {
		n.mount, err = os.Open(dir)
	}
	if err != nil {
		n.events.Close()
		return nil, fmt.Errorf("watch the file system of %s with fanotify: %w", dir, err)
	}
	return n, nil
}

// run calls found for each file that may have no name, and lost if events are missing. It closes n when ctx is done.
func (n *notifier) run(ctx context.Context, found func(handle), lost func()) {
	defer n.mount.Close()
	context.AfterFunc(ctx, func() { n.events.Close() })

	self := uint32(os.Getpid())
	buffer := make([]byte, eventBufferBytes)
	for ctx.Err() == nil {
		size, err := n.events.Read(buffer)
		if err != nil {
			lost()
		}
		for rest := buffer[:size]; len(rest) > 0; {
			event := rest[:binary.LittleEndian.Uint32(rest)]
			rest = rest[len(event):]

			mask := binary.LittleEndian.Uint64(event[eventMask:])
			if binary.LittleEndian.Uint32(event[eventPID:]) == self {
				mask &^= unix.FAN_OPEN // some kernels report the calls of inspect
			}
			if mask&unix.FAN_Q_OVERFLOW != 0 {
				lost()
			} else if h, ok := candidateOf(mask, event[unix.FAN_EVENT_METADATA_LEN:]); ok {
				found(h)
			}
		}
		if size < len(buffer)/2 {
			sleep.For(ctx, eventPause)
		}
	}
}

// candidateOf returns the file that an event's records identify, if the event may have left it without a name.
func candidateOf(mask uint64, records []byte) (handle, bool) {
	var (
		kind     uint32
		id, name []byte
	)
	for len(records) > 0 {
		record := records[:binary.LittleEndian.Uint16(records[infoLength:])]
		records = records[len(record):]

		end := infoHandle + binary.LittleEndian.Uint32(record[infoHandleBytes:])
		if record[0] == unix.FAN_EVENT_INFO_TYPE_DFID_NAME {
			name = record[end:]
		}
		if record[0] == unix.FAN_EVENT_INFO_TYPE_FID || id == nil { // a directory may have only the other record
			kind = binary.LittleEndian.Uint32(record[infoHandleType:])
			id = record[infoHandle:end]
		}
	}

	unlinked := mask&unix.FAN_ATTRIB != 0 // the number of links is an attribute
	removedDir := mask&unix.FAN_DELETE != 0 && mask&unix.FAN_ONDIR != 0
	temporary := mask&unix.FAN_OPEN != 0 && bytes.HasPrefix(name, []byte("#")) // the kernel's name for an O_TMPFILE
	if unlinked || removedDir || temporary {
		return handle{int32(kind), string(id)}, true
	}
	return handle{}, false
}

// inspect reports whether a file still exists, but has no name. If so, it calls visit with a descriptor of the file.
func (n *notifier) inspect(h handle, visit func(fd int, stat *unix.Stat_t)) bool {
	mount, err := n.mount.SyscallConn()
	if err != nil {
		return false
	}
	var fd int
	closed := mount.Control(func(dir uintptr) {
		fd, err = unix.OpenByHandleAt(int(dir), unix.NewFileHandle(h.kind, []byte(h.bytes)), unix.O_PATH|unix.O_CLOEXEC)
	})
	if closed != nil || err != nil {
		return false
	}
	defer unix.Close(fd)

	var stat unix.Stat_t
	if unix.Fstat(fd, &stat) != nil || stat.Nlink > 0 {
		return false
	}
	visit(fd, &stat)
	return true
}
