// Package proc starts, limits, reattaches to and stops process trees. It is the only package that starts processes.
//
// # The supervisor
//
// [Start] does not run the command directly. It starts a supervisor in a new session by re-executing the current
// binary with a hidden first argument. The supervisor, also called the shim, runs the command as its child. The
// supervisor, the command and the command's descendants together form a tree. The supervisor also:
//
//   - outlives the starter (the process that called Start), unless Spec.DieWithParent is set;
//   - copies the command's stdout and stderr to rotated, size-limited files, so logging continues without the
//     starter;
//   - adopts the command's orphans as a child subreaper and kills them when the command exits, unless
//     Spec.LeaveOrphans is set or a command that runs as root has moved them out of its cgroup;
//   - writes the exit status atomically and durably to Spec.StatusFile, where a restarted starter can read it.
//
// A program that uses Start must call [Main] first thing in main and in TestMain. In a supervisor, Main never
// returns.
//
// # Identity
//
// An [Identity] identifies a running tree by PID, start time and boot ID, so it is safe against PID reuse. [Attach]
// turns an Identity back into a [Process]. If the supervisor has exited, Attach returns [ErrGone] and [Collect] reads
// the exit status. If the supervisor was killed, the command dies with it and the status is Lost. If the starter died
// before saving the identity, [Find] reads the identity from a file next to the status file.
//
// # Spares
//
// A spare is a command that [Prepare] starts in advance, together with its supervisor, to save startup time later. The
// command blocks in [Await] until [Spare.Start] provides its [Spec].
//
// # Extra commands
//
// [Process.Exec] asks the supervisor, through a Unix socket, to run another command inside the tree. The supervisor
// still has the original Spec, so Exec works after Attach even though the environment is not stored on disk. The extra
// command goes through the same setup code as the main command, counts toward the tree's usage, and dies with the tree.
//
// # Children
//
// A [Child] is a copy of the current binary that confines itself, and then works on what its parent sends it.
//
// # Containers
//
// A container has no supervisor, because the container engine supervises it. A separate [Relay] process writes the
// logs. [FindContained] locates a container's processes.
//
// # Limits, containment, isolation
//
// Limits require cgroup v2 with the memory and cpu controllers, and a writable parent cgroup. [Probe] tests these
// requirements and explains any failure. Spec.Cgroup has two children. The command runs in "task", where the limits
// apply. The supervisor runs in "shim", so it does not count toward the limits.
//
// On hosts that mount both cgroup versions, cgroup v2 has no controllers. A cgroup then enforces no limits, but is
// still used to track and kill the whole tree. Without a cgroup, the tree is found by following parent PIDs, which is
// reliable as long as the supervisor runs.
//
// Such a host may still track services through cgroup v1, and a [Budget] needs the v1 controllers there. The parent
// cgroup then gets twins in those hierarchies, and each supervisor joins them before its command runs.
//
// [Isolation] gives the command its own file system. It contains the host's programs and libraries (read-only), the
// caller's mounts, and a private /tmp, /dev, /proc and /run. Everything else is hidden by default, so new secrets on
// the host need no new rules. The command cannot see other processes, has no capabilities and runs as "nobody" by
// default. A seccomp filter blocks the system calls listed in seccomp.go. We build the filter ourselves. With the
// libraries that we tried, a program could bypass it by using another ABI, such as 32-bit x86.
//
// An isolated command still shares the host's kernel and can read world-readable files in /etc and /usr. The network,
// including abstract Unix sockets, is isolated only if Spec.NoNetwork is set.
//
// # Cost
//
// A supervisor is one idle process with six to eight threads. Its memory use and startup time come mostly from the
// initialization of the binary's packages. With the rxvision binary on x86-64, it has about 8.5 MiB of private memory.
// It shares another 35 MiB with the starter and other supervisors.
//
// The package requires Linux 5.14 or newer for pidfd, clone3 into a cgroup, cgroup.kill and mount_setattr.
package proc
