package tree

import (
	"os"
	"syscall"
)

func changeTime(s *syscall.Stat_t) int64 { return s.Ctimespec.Nano() }

// openForWriting reports false, because macOS has no leases. It runs no tasks either.
func openForWriting(*os.File) bool { return false }
