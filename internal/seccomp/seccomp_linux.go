package seccomp

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"unsafe"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
)

// deniedCalls lists system calls that unprivileged programs do not need and that have a history of privilege
// escalation. Container engines deny the same calls by default. A denied call fails with EPERM.
var deniedCalls = []uint32{
	// Keyrings, which are per user rather than per namespace.
	unix.SYS_ADD_KEY, unix.SYS_KEYCTL, unix.SYS_REQUEST_KEY,
	// Kernel internals.
	unix.SYS_ACCT, unix.SYS_BPF, unix.SYS_IO_URING_ENTER, unix.SYS_IO_URING_REGISTER, unix.SYS_IO_URING_SETUP,
	unix.SYS_PERF_EVENT_OPEN, unix.SYS_SYSLOG, unix.SYS_USERFAULTFD,
	// Mounts and namespaces. Calls to clone and unshare are filtered by their flags.
	unix.SYS_CHROOT, unix.SYS_FSCONFIG, unix.SYS_FSMOUNT, unix.SYS_FSOPEN, unix.SYS_FSPICK, unix.SYS_MOUNT,
	unix.SYS_MOUNT_SETATTR,
	unix.SYS_MOVE_MOUNT, unix.SYS_OPEN_TREE, unix.SYS_PIVOT_ROOT, unix.SYS_SETNS, unix.SYS_UMOUNT2,
	// Opening files by handle, which bypasses the permissions of parent directories.
	unix.SYS_NAME_TO_HANDLE_AT, unix.SYS_OPEN_BY_HANDLE_AT,
	// System-wide settings.
	unix.SYS_CLOCK_ADJTIME, unix.SYS_CLOCK_SETTIME, unix.SYS_DELETE_MODULE, unix.SYS_FINIT_MODULE, unix.SYS_INIT_MODULE,
	unix.SYS_KEXEC_LOAD, unix.SYS_QUOTACTL, unix.SYS_REBOOT, unix.SYS_SETTIMEOFDAY, unix.SYS_SWAPOFF, unix.SYS_SWAPON,
	// Disk quotas; see also setAttributes.
	unix.SYS_QUOTACTL_FD, sysFileSetattr,
}

// With these calls and with FS_IOC_SETFLAGS, the owner of a file could take it out of its project, and thus its quota.
const (
	sysFileSetattr = 469        // on all architectures
	setAttributes  = 0x401c5820 // the ioctl FS_IOC_FSSETXATTR
)

// namespaceFlags are the clone and unshare flags that create namespaces.
const namespaceFlags = unix.CLONE_NEWCGROUP | unix.CLONE_NEWIPC | unix.CLONE_NEWNET | unix.CLONE_NEWNS |
	unix.CLONE_NEWPID | unix.CLONE_NEWUSER | unix.CLONE_NEWUTS

// Offsets in struct seccomp_data (seccomp(2)). Both supported architectures are little-endian, so dataArg0 points to
// the low 32 bits of the first argument.
const (
	dataCall = 0
	dataArch = 4
	dataArg0 = 16
	dataArg1 = 24
)

// architectures maps GOARCH to the native value of seccomp_data.arch.
var architectures = map[string]uint32{"amd64": unix.AUDIT_ARCH_X86_64, "arm64": unix.AUDIT_ARCH_AARCH64}

var allow = bpf.RetConstant{Val: unix.SECCOMP_RET_ALLOW}

func deny(errno unix.Errno) bpf.Instruction {
	return bpf.RetConstant{Val: unix.SECCOMP_RET_ERRNO | uint32(errno)}
}

func word(offset uint32) bpf.Instruction { return bpf.LoadAbsolute{Off: offset, Size: 4} }

// DenyRisky denies deniedCalls, chattr and new namespaces to this thread. The filter persists across exec. The thread
// must have set no_new_privs.
func DenyRisky() error {
	var rules []bpf.Instruction
	for _, call := range deniedCalls {
		rules = append(rules, bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: call, SkipTrue: 1}, deny(unix.EPERM))
	}
	return install(0, append(rules,
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.SYS_IOCTL, SkipTrue: 5},
		word(dataArg1),
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: setAttributes, SkipTrue: 1},
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.FS_IOC_SETFLAGS, SkipTrue: 1},
		deny(unix.EPERM),
		allow,

		bpf.JumpIf{Cond: bpf.JumpEqual, Val: unix.SYS_CLONE, SkipTrue: 1},
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.SYS_UNSHARE, SkipTrue: 3},
		word(dataArg0),
		bpf.JumpIf{Cond: bpf.JumpBitsNotSet, Val: namespaceFlags, SkipTrue: 1},
		deny(unix.EPERM),
		allow,
	))
}

// RuntimeCalls lists the system calls that a Go program needs once it has loaded its libraries. None of them
// opens a file or a connection, or reaches another process.
var RuntimeCalls = []uint32{
	// Open pipes, and the Go runtime's poller.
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

// AllowOnly limits all threads of this process to the given calls. They may also start threads and signal each other.
// Any other call fails with EPERM. The error matches errors.ErrUnsupported if the kernel has no such filters.
func AllowOnly(calls []uint32) error {
	var rules []bpf.Instruction
	for _, call := range calls {
		rules = append(rules, bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: call, SkipTrue: 1}, allow)
	}
	rules = append(rules,
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.SYS_CLONE, SkipTrue: 3},
		word(dataArg0),
		bpf.JumpIf{Cond: bpf.JumpBitsNotSet, Val: unix.CLONE_THREAD, SkipTrue: 5},
		allow,
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.SYS_TGKILL, SkipTrue: 3},
		word(dataArg0),
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: uint32(os.Getpid()), SkipTrue: 1},
		allow,
		deny(unix.EPERM),
	)

	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("set no_new_privs: %w", err)
	}
	return install(unix.SECCOMP_FILTER_FLAG_TSYNC, rules)
}

// install installs a filter. The rules start with the number of the call loaded. Calls from non-native ABIs, such as
// 32-bit x86, fail with ENOSYS. Those ABIs use different numbers and would otherwise bypass the rules.
func install(flags uintptr, rules []bpf.Instruction) error {
	native, ok := architectures[runtime.GOARCH]
	if !ok {
		return fmt.Errorf("filter system calls on %s: %w", runtime.GOARCH, errors.ErrUnsupported)
	}
	const x32 = 0x40000000 // set in calls from the x32 ABI, which has the same arch value as x86-64
	raw, err := bpf.Assemble(append([]bpf.Instruction{
		word(dataArch),
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: native, SkipTrue: 1},
		deny(unix.ENOSYS),
		word(dataCall),
		bpf.JumpIf{Cond: bpf.JumpLessThan, Val: x32, SkipTrue: 1},
		deny(unix.ENOSYS),
		// Reject clone3, because its flags are passed in memory, which a filter cannot read. ENOSYS makes C libraries
		// fall back to clone, whose flags the rules check.
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.SYS_CLONE3, SkipTrue: 1},
		deny(unix.ENOSYS),
	}, rules...))
	if err != nil {
		return fmt.Errorf("filter system calls: %w", err)
	}

	code := make([]unix.SockFilter, len(raw))
	for i, r := range raw {
		code[i] = unix.SockFilter{Code: r.Op, Jt: r.Jt, Jf: r.Jf, K: r.K}
	}
	program := unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}
	thread, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags,
		uintptr(unsafe.Pointer(&program)))
	runtime.KeepAlive(code)
	switch {
	case errno == unix.EINVAL: // the kernel was built without filters, or an emulator runs the program
		return fmt.Errorf("filter system calls: %w", errors.ErrUnsupported)
	case errno != 0:
		return fmt.Errorf("filter system calls: %w", errno)
	case thread != 0:
		return fmt.Errorf("filter system calls: thread %d has another filter", thread)
	}
	return nil
}
