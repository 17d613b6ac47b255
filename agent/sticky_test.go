package agent

import (
	"archive/tar"
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// diskAttempt handles one PreviousDisk request.
type diskAttempt func(pb.Fleet_PreviousDiskServer) error

func (s *fleetServer) PreviousDisk(_ *pb.DiskRequest, stream pb.Fleet_PreviousDiskServer) error {
	var attempt diskAttempt
	s.change(func() {
		attempt = s.disks[0]
		s.disks = s.disks[1:]
	})
	return attempt(stream)
}

// sendFile sends an archive with one file in local/. The code selects how the stream ends: codes.OK completes the
// archive, codes.Canceled stalls the stream, and any other code breaks the stream.
func sendFile(name string, code codes.Code) diskAttempt {
	return func(stream pb.Fleet_PreviousDiskServer) error {
		var archive bytes.Buffer
		w := tar.NewWriter(&archive)
		w.WriteHeader(&tar.Header{Name: "t/local/" + name, Mode: 0o600})
		if code == codes.OK {
			w.Close()
		}
		stream.Send(&pb.ArtifactChunk{Data: archive.Bytes()})
		if code == codes.Canceled {
			<-stream.Context().Done()
		}
		return status.Error(code, "node old is down")
	}
}

func stickyService(t *testing.T, script string, migrate bool) (*cluster.Job, *cluster.Allocation) {
	j, alloc := service(t, shell("t", script))
	j.TaskGroups[0].EphemeralDisk = &cluster.EphemeralDisk{SizeMB: 10, Sticky: true, Migrate: migrate}
	alloc.PreviousAllocation = "previous"
	alloc.AllocatedResources.Shared.Ports = nil
	return j, alloc
}

// TestStickyDisk checks that private files pass along a chain of three allocations to the third, which has a different
// dedicated user. The second allocation stops while it waits for the data, and garbage collection runs before the third
// arrives.
func TestStickyDisk(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.KeepAllocs = 1
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	requireDriver(t, s, "exec")
	j, last := stickyService(t, `umask 077; mkdir -p /local/d
		for f in /local/d/f /alloc/data/f /secrets/f; do printf x >> $f; cat $f; echo; done; touch up; exec sleep 600`, false)
	j.TaskGroups[0].Tasks[0].Driver = "exec"
	run := func(id, previous string) {
		alloc := cluster.Clone(last)
		alloc.ID = id
		alloc.PreviousAllocation = previous
		s.run(j, alloc)
	}
	stop := func(id string) {
		s.stopAlloc(id)
		rxtest.Await(t, id+" to stop", a.allocs.Get(id).Ended)
	}
	run("first", "elsewhere")
	s.waitEvent(t, "first", "t", "Task Setup", "set migrate = true")
	waitForFile(t, cfg.DataDir, "first", "t/up")
	run("previous", "first")
	s.waitEvent(t, "previous", "t", "Task Setup", "Waiting for the data")
	stop("previous")
	stop("first")
	run("other", "")
	s.waitStatus(t, "other", cluster.AllocClientRunning)
	stop("other")
	a.allocs.CollectGarbage(time.Now())
	s.run(j, last)
	waitLog(t, s, "t", "xx\nxx\nx\n")
}

// appendPrivately appends to two files that only their owner can access, and prints their owners and sizes.
const appendPrivately = `umask 077; for d in /local/d /alloc/data/d; do
	mkdir -p $d; printf x >> $d/f; stat -c '%u %s' $d/f; done; touch /local/up; exec sleep 600`

// runPredecessor runs the allocation that next replaces until its task has created local/up, and then stops it.
func runPredecessor(t *testing.T, s *fleetServer, cfg Config, j *cluster.Job, next *cluster.Allocation) {
	t.Helper()
	previous := cluster.Clone(next)
	previous.ID = next.PreviousAllocation
	previous.PreviousAllocation = ""
	s.run(j, previous)
	waitForFile(t, cfg.DataDir, previous.ID, "t/local/up")
	s.stopAlloc(previous.ID)
}

// TestContainerDisk checks that a container's files keep their owner, both within a node and between nodes.
func TestContainerDisk(t *testing.T) {
	host := enginetest.Start(t, enginetest.Docker).Host
	j, alloc := stickyService(t, "", true)
	task := j.TaskGroups[0].Tasks[0]
	task.Driver = enginetest.Docker
	task.User = "70:71"
	task.KillSignal = "SIGKILL"
	task.Config, _ = json.Marshal(map[string]any{
		"image": enginetest.Image, "network_mode": "none", "command": "sh", "args": []string{"-c", appendPrivately},
	})
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.Engines.Hosts = map[string]string{enginetest.Docker: host}
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	requireDriver(t, s, enginetest.Docker)

	moved := cluster.Clone(alloc)
	moved.ID = "moved"
	runPredecessor(t, s, cfg, j, moved)
	s.run(j, moved)
	rxtest.Await(t, "the second write", func() bool {
		text, _ := os.ReadFile(filepath.Join(cfg.DataDir, "alloc/moved/alloc/data/d/f"))
		return string(text) == "xx"
	})
	s.stopAlloc(moved.ID)

	var archive bytes.Buffer
	if err := a.allocs.Get(moved.ID).ExportData(t.Context(), []string{"t"}, &archive); err != nil {
		t.Fatal(err)
	}
	send := func(stream pb.Fleet_PreviousDiskServer) error {
		return stream.Send(&pb.ArtifactChunk{Data: archive.Bytes()})
	}
	s.change(func() { s.disks = []diskAttempt{send} })
	alloc.PreviousAllocation = "elsewhere"
	s.run(j, alloc)
	waitLog(t, s, "t", "70 3\n70 3\n")
}

// TestSwitchToNobody adds a writable volume to a job, which makes its task run as nobody. The task must keep access to
// its data. The allocation's group must separate it from other tasks of that user.
func TestSwitchToNobody(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	requireDriver(t, s, "exec")
	j, alloc := stickyService(t, "id -G; "+appendPrivately, false)
	j.TaskGroups[0].Tasks[0].Driver = "exec"
	runPredecessor(t, s, cfg, j, alloc)

	j = cluster.Clone(j)
	j.Version++
	j.TaskGroups[0].Volumes = map[string]*cluster.VolumeRequest{"v": {Name: "v", Source: "v"}}
	alloc.JobVersion = j.Version
	s.run(j, alloc)
	s.waitStatus(t, allocID, cluster.AllocClientRunning)
	r := a.allocs.Get(allocID)
	waitLog(t, s, "t", fmt.Sprintf("%d 65534\n65534 2\n65534 2\n", r.User()))
	if info, err := os.Stat(string(r.Dir())); err != nil || info.Mode().Perm() != 0o710 {
		t.Errorf("allocation directory: %v, %v; want mode 0710", info, err)
	}
}

func waitForFile(t *testing.T, dataDir, id, name string) {
	t.Helper()
	rxtest.Await(t, name, func() bool {
		_, err := os.Stat(filepath.Join(dataDir, "alloc", id, name))
		return err == nil
	})
}

// TestInterruptedMigration kills the agent during one download and breaks the stream during the next.
func TestInterruptedMigration(t *testing.T) {
	s := newFleetServer(t)
	s.change(func() {
		s.disks = []diskAttempt{sendFile("a", codes.Canceled), sendFile("b", codes.Unavailable), sendFile("c", codes.OK)}
	})
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	child := startChild(t, childConfig{DataDir: dir, Server: s.address})
	s.run(stickyService(t, "ls local; exec sleep 600", true))
	waitForFile(t, dir, allocID, "t/local/a")
	child.kill(syscall.SIGKILL)
	startChild(t, childConfig{DataDir: dir, Server: s.address})
	s.waitEvent(t, allocID, "t", "Task Setup", "Received the data")
	waitLog(t, s, "t", "c\n")
}

func TestMigrationSourceIsGone(t *testing.T) {
	s := newFleetServer(t)
	s.change(func() { s.disks = []diskAttempt{sendFile("partial", codes.NotFound)} })
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	s.run(stickyService(t, "ls local; echo end; exec sleep 600", true))
	s.waitEvent(t, allocID, "t", "Task Setup", "without the data of previous allocation previous: node old is down")
	waitLog(t, s, "t", "end\n")
}
