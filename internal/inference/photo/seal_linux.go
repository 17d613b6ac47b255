package photo

import (
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/seccomp"
)

// decoderCalls lists the system calls that a decoder process needs once it has loaded its libraries. None of them
// opens a file or a connection, or reaches another process.
var decoderCalls = []uint32{
	// Its two pipes, and the Go runtime's poller.
	unix.SYS_READ, unix.SYS_WRITE, unix.SYS_CLOSE, unix.SYS_EPOLL_CREATE1, unix.SYS_EPOLL_CTL, unix.SYS_EPOLL_PWAIT,
	unix.SYS_EVENTFD2,
	// Memory.
	unix.SYS_BRK, unix.SYS_MADVISE, unix.SYS_MMAP, unix.SYS_MPROTECT, unix.SYS_MREMAP, unix.SYS_MUNMAP,
	// Threads and their signals.
	unix.SYS_EXIT, unix.SYS_EXIT_GROUP, unix.SYS_FUTEX, unix.SYS_GETPID, unix.SYS_GETTID, unix.SYS_RESTART_SYSCALL,
	unix.SYS_RSEQ, unix.SYS_RT_SIGACTION, unix.SYS_RT_SIGPROCMASK, unix.SYS_RT_SIGRETURN, unix.SYS_SCHED_GETAFFINITY,
	unix.SYS_SCHED_YIELD, unix.SYS_SET_ROBUST_LIST, unix.SYS_SIGALTSTACK,
	// Time and chance.
	unix.SYS_CLOCK_GETTIME, unix.SYS_CLOCK_NANOSLEEP, unix.SYS_GETRANDOM, unix.SYS_GETTIMEOFDAY, unix.SYS_NANOSLEEP,
}

// seal limits this process to decoderCalls. The error matches errors.ErrUnsupported if the kernel cannot do that.
func seal() error { return seccomp.AllowOnly(decoderCalls) }
