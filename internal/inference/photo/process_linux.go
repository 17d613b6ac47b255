package photo

import (
	"os"
	"os/exec"
	"runtime"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/seccomp"
)

// seal limits this process to its two pipes and its memory. The error matches errors.ErrUnsupported if the kernel
// cannot do that.
func seal() error { return seccomp.AllowOnly(seccomp.RuntimeCalls) }

// newSharedFile returns the file behind a sharedMemory. Nobody can change its size: reading beyond the end of a mapped
// file would crash the worker.
func newSharedFile() (*os.File, error) {
	const name = "rxvision-photo"
	fd, err := unix.MemfdCreate(name, unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		return nil, err
	}
	f := os.NewFile(uintptr(fd), name)
	if err = f.Truncate(sharedBytes); err == nil {
		_, err = unix.FcntlInt(f.Fd(), unix.F_ADD_SEALS, unix.F_SEAL_SHRINK|unix.F_SEAL_GROW|unix.F_SEAL_SEAL)
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// startQuietly starts a process with coarse timers, which it inherits from this thread. The Go runtime polls a busy
// program every 20 µs at first, and that took a tenth of a decoder's CPU time. Decoding waits for no timer.
func startQuietly(cmd *exec.Cmd) error {
	const slack = 2 * time.Millisecond
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if before, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0); err == nil {
		set := func(nanos int) { _ = unix.Prctl(unix.PR_SET_TIMERSLACK, uintptr(nanos), 0, 0, 0) } // best effort
		set(int(slack))
		defer set(before)
	}
	return cmd.Start()
}
