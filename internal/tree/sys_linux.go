package tree

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

func changeTime(s *syscall.Stat_t) int64 { return s.Ctim.Nano() }

// openForWriting reports whether a process may have a file open for writing. Through a memory map, it can then change
// the file without changing its times. The kernel refuses a read lease on exactly those files.
func openForWriting(r *os.File) bool {
	_, err := unix.FcntlInt(r.Fd(), unix.F_SETLEASE, unix.F_RDLCK)
	if err == nil {
		_, _ = unix.FcntlInt(r.Fd(), unix.F_SETLEASE, unix.F_UNLCK) // closing the file would do that too
	}
	return err != nil
}
