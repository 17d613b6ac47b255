package agent

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// argHoard makes the test binary take disk space in a way that no directory shows. It is followed by the way and the
// number of MiB.
const argHoard = "test-hoard"

func hoardMain(way, size string) int {
	mib, _ := strconv.ParseInt(size, 10, 64)
	fmt.Println("hoarded:", hoard(way, mib<<20))
	time.Sleep(time.Hour)
	return 0
}

func hoard(way string, bytes int64) error {
	for way == "empty" { // it also takes the inodes that the agent frees
		if hoard("sent", 0) != nil {
			time.Sleep(10 * time.Millisecond)
		}
	}
	if way == "thread" {
		runtime.LockOSThread() // the goroutine then gets another thread
		done := make(chan error)
		go func() {
			runtime.LockOSThread()
			if err := unix.Unshare(unix.CLONE_FILES); err != nil {
				done <- err
			}
			done <- hoard("open", bytes)
			select {}
		}()
		return <-done
	}

	fd, err := unix.Open(".", unix.O_TMPFILE|unix.O_RDWR, 0o600)
	if way == "unlinked" {
		fd, err = unix.Open("f", unix.O_CREAT|unix.O_RDWR, 0o600)
		_ = unix.Unlink("f") // it exists unless err is set
	}
	if err != nil {
		return err
	}
	switch way {
	case "mapped":
		defer unix.Close(fd)
		_, err = unix.Mmap(fd, 0, 1, unix.PROT_READ, unix.MAP_PRIVATE)
	case "sent", "unlinked":
		defer unix.Close(fd)
		pair, _ := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM, 0) // Sendmsg then fails
		err = unix.Sendmsg(pair[0], []byte{0}, unix.UnixRights(fd), nil, 0)
	case "chattr":
		const setAttributes = 0x401c5820 // FS_IOC_FSSETXATTR
		var noProject [28]byte
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), setAttributes,
			uintptr(unsafe.Pointer(&noProject))); errno != 0 {
			return errno
		}
	}
	for at := int64(0); at < bytes && err == nil; at += 1 << 20 {
		err = unix.Fallocate(fd, 0, at, 1<<20)
	}
	return err
}

// A diskNode is an agent with a small disk of its own.
type diskNode struct {
	*fleetServer
	t     *testing.T
	agent *testAgent
}

// newDiskNode mounts a disk, of which 32 MiB must stay free.
func newDiskNode(t *testing.T, mountArgs ...string) diskNode {
	dir := t.TempDir()
	if out, err := exec.Command("mount", append(mountArgs, dir)...).CombinedOutput(); err != nil {
		t.Skipf("this host cannot mount the disk; `make test-image` runs the test: %v: %s", err, out)
	}
	t.Cleanup(func() { rxtest.Must(t, unix.Unmount(dir, unix.MNT_DETACH)) })

	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.DataDir = filepath.Join(dir, "agent")
	cfg.MinFreeDiskMB = 32
	cfg.HostPaths = []string{cfg.Executable}
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	return diskNode{s, t, a}
}

// start runs an isolated script in a namespace of its own. The script has the command hoard; see argHoard.
func (n diskNode) start(id string, diskMB int64, script string, changes ...func(*cluster.Job, *cluster.Allocation)) {
	task := shell("t", fmt.Sprintf(`hoard() { exec %s %s "$@"; }; cd local; %s; exec sleep 600`,
		n.agent.cfg.Executable, argHoard, script))
	task.Driver = "exec"
	task.KillSignal = "SIGKILL"
	j, alloc := service(n.t, task)
	j.ID, alloc.JobID, alloc.ID = id, id, id
	j.Namespace, alloc.Namespace = id, id
	alloc.AllocatedResources.Shared.DiskMB = diskMB
	for _, change := range changes {
		change(j, alloc)
	}
	n.run(j, alloc)
}

func (n diskNode) awaitOutput(id, want string) {
	n.t.Helper()
	var out []byte
	rxtest.Await(n.t, "the output of "+id, func() bool {
		out, _ = os.ReadFile(filepath.Join(n.agent.allocRoot, id, "alloc/logs/t.stdout.0"))
		return strings.HasSuffix(string(out), "\n")
	})
	if got := strings.TrimSpace(string(out)); got != want {
		n.t.Errorf("%s printed %q, want %q", id, got, want)
	}
}

func (n diskNode) awaitFailure(id, want string) {
	n.t.Helper()
	if got := n.waitStatus(n.t, id, cluster.AllocClientFailed).ClientDescription; !strings.Contains(got, want) {
		n.t.Errorf("%s failed with %q, want %q", id, got, want)
	}
}

func (n diskNode) awaitLowDisk(want bool) {
	n.t.Helper()
	rxtest.Await(n.t, "the state of the disk", func() bool { return (n.agent.node.LowDisk() != "") == want })
}

func TestHiddenFilesCountTowardTheLimit(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newDiskNode(t, "-t", "tmpfs", "-o", "size=256m", "none")
	scripts := map[string]string{
		"open": "hoard open 8", "mapped": "hoard mapped 8", "thread": "hoard thread 8", "tmp": "cd /tmp; hoard open 8",
		"files": "seq 2000 | xargs touch", "directories": "seq 2000 | xargs mkdir",
	}

	n.start("memory", 4, "cd /dev/shm; hoard open 8")
	n.awaitOutput("memory", "hoarded: <nil>")
	for id, script := range scripts {
		n.start(id, 4, script)
	}
	n.start("deep", 4, "mkdir -p $(seq -s / 300); fallocate -l 8M $(seq -s / 300)/f")

	for id := range scripts {
		n.awaitFailure(id, "its ephemeral_disk is 4 MiB")
	}
	n.awaitFailure("deep", "nested more than 256 deep")
	n.waitStatus(t, "memory", cluster.AllocClientRunning)
}

// withSecondTask makes a job a batch job, and copies its task.
func withSecondTask(lifecycle cluster.TaskLifecycle) func(*cluster.Job, *cluster.Allocation) {
	return func(j *cluster.Job, alloc *cluster.Allocation) {
		j.Type = cluster.JobTypeBatch
		g := j.TaskGroups[0]
		second := *g.Tasks[0]
		second.Name = "second"
		second.Lifecycle = &lifecycle
		g.Tasks = append(g.Tasks, &second)
		alloc.AllocatedResources.Tasks[second.Name] = alloc.AllocatedResources.Tasks[g.Tasks[0].Name]
	}
}

func TestNothingOutlastsAnExceededDisk(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newDiskNode(t, "-t", "tmpfs", "-o", "size=256m", "none")
	withPoststop := withSecondTask(cluster.TaskLifecycle{Hook: cluster.HookPoststop})
	n.start("poststop", 4, "fallocate -l 8M f", withPoststop)
	n.start("late", 4, `[ $NOMAD_TASK_NAME = second ] || exit 0; fallocate -l 8M f`, withPoststop)

	n.start("sidecar", 4, `[ $NOMAD_TASK_NAME = second ] || { trap '' TERM; fallocate -l 8M f; }`,
		withSecondTask(cluster.TaskLifecycle{Hook: cluster.HookPrestart, Sidecar: true}),
		func(j *cluster.Job, _ *cluster.Allocation) { j.TaskGroups[0].Tasks[0].KillSignal = "SIGTERM" })

	n.start("delayed", 4, "echo started; sleep 2; fallocate -l 8M f", func(j *cluster.Job, _ *cluster.Allocation) {
		j.TaskGroups[0].ShutdownDelay = new(time.Hour)
	})
	n.start("graceful", 4, "trap 'fallocate -l 8M f' TERM; echo started; while :; do sleep .1; done",
		func(j *cluster.Job, _ *cluster.Allocation) {
			task := j.TaskGroups[0].Tasks[0]
			task.KillSignal = "SIGTERM"
			task.KillTimeout = time.Hour
		})
	for _, id := range []string{"delayed", "graceful"} {
		n.awaitOutput(id, "started")
		n.edit(id, func(alloc *cluster.Allocation) { alloc.DesiredStatus = cluster.AllocDesiredStop })
	}

	for _, id := range []string{"poststop", "late", "sidecar", "delayed", "graceful"} {
		n.awaitFailure(id, "its ephemeral_disk is 4 MiB")
		rxtest.Await(t, id+" has ended", func() bool { return n.agent.ledger.Account(id) == nil })
	}

	var main, sidecar cluster.Time
	rxtest.Await(t, "the report that both tasks have ended", func() bool {
		states := n.waitStatus(t, "sidecar", cluster.AllocClientFailed).TaskStates
		main, sidecar = states["t"].FinishedAt, states["second"].FinishedAt
		return main != 0 && sidecar != 0
	})
	if sidecar >= main {
		t.Error("the sidecar could go on writing while the main task ignored its signal")
	}
}

func TestOnlyWhoeverFillsTheDiskPays(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newDiskNode(t, "-t", "tmpfs", "-o", "size=700m,nr_inodes=4000", "none")
	n.start("bystander", cluster.DefaultDiskMB, "fallocate -l 302M f; echo training")
	n.awaitOutput("bystander", "training")

	n.start("bytes", cluster.DefaultDiskMB, "hoard mapped 375")
	n.awaitFailure("bytes", "The node's disk is nearly full. The allocation's files use")
	n.awaitLowDisk(false)

	n.start("inodes", cluster.DefaultDiskMB, "seq 4000 | xargs touch 2>/dev/null")
	n.awaitFailure("inodes", "files and directories; its ephemeral_disk covers 1714")
	n.awaitLowDisk(false)

	// What the agent cannot attribute stops no allocation.
	host := filepath.Join(n.agent.cfg.DataDir, "../host")
	rxtest.Must(t, exec.Command("fallocate", "-l", "375M", host).Run())
	n.awaitLowDisk(true)
	n.agent.ledger.Relieve(t.Context())
	if got := n.agent.log.count("exceeds its ephemeral_disk"); got != 2 {
		t.Errorf("the agent has stopped %d allocations, want 2", got)
	}
	n.waitStatus(t, "bystander", cluster.AllocClientRunning)
}

func TestFilesThatNoProcessShowsCount(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newDiskNode(t, "-t", "tmpfs", "-o", "size=500m,nr_inodes=1000", "none")
	n.start("bystander", cluster.DefaultDiskMB, "hoard sent 1")
	n.awaitOutput("bystander", "hoarded: <nil>")

	const bytes, inodes = "The allocation's files use", "files and directories"
	for _, c := range []struct{ id, script, want string }{
		{"sent", "hoard sent 470", bytes},
		{"unlinked", "cd /tmp; hoard unlinked 470", bytes},
		{"empty", "hoard empty 0", inodes},
	} {
		n.start(c.id, cluster.DefaultDiskMB, c.script)
		n.awaitFailure(c.id, c.want)
		n.awaitLowDisk(false)
	}

	// The host's own deleted file stops nobody.
	host, err := os.OpenFile(filepath.Dir(n.agent.cfg.DataDir), unix.O_TMPFILE|os.O_RDWR, 0o600)
	rxtest.Must(t, err)
	defer host.Close()
	rxtest.Must(t, unix.Fallocate(int(host.Fd()), 0, 0, 470<<20))
	n.awaitLowDisk(true)
	for range 10 {
		n.agent.ledger.Relieve(t.Context())
	}
	if got := n.agent.log.count("exceeds its ephemeral_disk"); got != 3 {
		t.Errorf("the agent has stopped %d allocations, want 3", got)
	}
}

func TestFullDiskSparesAddons(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newDiskNode(t, "-t", "tmpfs", "-o", "size=900m", "none")
	n.start(addon.MLflow.Name, cluster.DefaultDiskMB, "mkdir -p $(seq -s / 300); fallocate -l 500M f; echo serving",
		func(j *cluster.Job, alloc *cluster.Allocation) {
			j.Namespace = addon.Namespace
			alloc.Namespace = addon.Namespace
		})
	n.awaitOutput(addon.MLflow.Name, "serving")

	n.start("filler", cluster.DefaultDiskMB, "hoard open 375")
	n.awaitFailure("filler", "The node's disk is nearly full")
	n.waitStatus(t, addon.MLflow.Name, cluster.AllocClientRunning)
}

func TestDiskQuotas(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	for name, format := range map[string]string{"ext4": "mkfs.ext4 -q -I 256 -O quota,project", "xfs": "mkfs.xfs -q"} {
		t.Run(name, func(t *testing.T) {
			image := filepath.Join(t.TempDir(), "image")
			out, err := exec.Command("sh", "-c", "truncate -s 600M $0 && "+format+" $0", image).CombinedOutput()
			if err != nil {
				t.Skipf("install e2fsprogs and xfsprogs: %v: %s", err, out)
			}
			testDiskQuotas(newDiskNode(t, "-t", name, "-o", "loop,prjquota", image))
		})
	}
}

func testDiskQuotas(n diskNode) {
	n.start("limited", 4, "echo a disk of $(( $(stat -f -c '%b * %S' .) >> 20 )) MiB")
	n.awaitOutput("limited", "a disk of 20 MiB")
	n.start("chattr", 4, "hoard chattr 100")
	n.awaitOutput("chattr", "hoarded: operation not permitted")
	n.start("sent", 4, "hoard sent 8")
	n.awaitFailure("sent", "its ephemeral_disk is 4 MiB")

	// Inherited files move to the replacement's project.
	sticky := func(previous string) func(*cluster.Job, *cluster.Allocation) {
		return func(j *cluster.Job, alloc *cluster.Allocation) {
			j.TaskGroups[0].EphemeralDisk = &cluster.EphemeralDisk{Sticky: true, SizeMB: 4}
			alloc.PreviousAllocation = previous
		}
	}
	n.start("first", 4, "mkdir d; echo kept > d/f; ln -s f d/l; echo written", sticky(""))
	n.awaitOutput("first", "written")
	n.edit("first", func(alloc *cluster.Allocation) { alloc.DesiredStatus = cluster.AllocDesiredStop })
	n.start("second", 4, "ln d/f f && ln d/l l && cat l || echo lost", sticky("first"))
	n.awaitOutput("second", "kept")

	// Without a limit, a task still leaves room for the others.
	n.start("bystander", 4, "echo writing; while printf %4096s >> f; do sleep 1; done; echo failed")
	n.awaitOutput("bystander", "writing")
	n.start("unlimited", cluster.DefaultDiskMB, "hoard sent 600")
	n.awaitFailure("unlimited", "The node's disk is nearly full")
	n.awaitOutput("bystander", "writing")
}
