package agent

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestEphemeralDisk(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	run := func(id, script string, change func(*cluster.Task)) {
		x := shell("t", script)
		x.KillSignal = "SIGTERM"
		if change != nil {
			change(x)
		}
		j, alloc := service(t, x)
		j.ID = id
		alloc.JobID = id
		alloc.ID = id
		j.TaskGroups[0].RestartPolicy = &cluster.RestartPolicy{Attempts: 9, Interval: time.Hour, Mode: "fail"}
		alloc.AllocatedResources.Shared.DiskMB = 4
		s.run(j, alloc)
	}
	run("small", `head -c 3M /dev/zero > local/f; truncate -s 1G local/sparse; exec sleep 600`, nil)
	run("large", `head -c 8M /dev/zero > local/f; exec sleep 600`, nil)
	run("stubborn", `trap "" TERM; head -c 8M /dev/zero > $NOMAD_ALLOC_DIR/data/f; while :; do sleep 0.1; done`,
		func(x *cluster.Task) {
			x.KillTimeout = time.Hour
			x.ShutdownDelay = time.Hour
		})
	exceeded := regexp.MustCompile(`files use [5-9] MiB; its ephemeral_disk is 4 MiB$`)
	for _, id := range []string{"large", "stubborn"} {
		got := s.waitStatus(t, id, cluster.AllocClientFailed)
		if !exceeded.MatchString(got.ClientDescription) {
			t.Errorf("%s: description %q", id, got.ClientDescription)
		}
		if !hasEvent(got, "t", "Disk Resources Exceeded", "its ephemeral_disk is 4 MiB") ||
			hasEvent(got, "t", "Restarting", "") || !got.TaskStates["t"].Failed {
			t.Errorf("%s: events %s", id, eventTypes(got, "t"))
		}
	}
	s.change(func() {
		if got := s.reported["small"].ClientStatus; got != cluster.AllocClientRunning {
			t.Errorf("the allocation within its limit is %s, want running", got)
		}
	})
}

// TestDiskPressure checks that the default size is no limit, until the disk runs short.
func TestDiskPressure(t *testing.T) {
	for _, c := range []struct {
		name      string
		minFreeMB int64
		want      string
	}{
		{"with room", 1, cluster.AllocClientComplete},
		{"without room", 400, cluster.AllocClientFailed},
	} {
		t.Run(c.name, func(t *testing.T) {
			rxtest.Require(t, rxtest.Root)
			dir := t.TempDir()
			if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=700m"); errors.Is(err, unix.EPERM) {
				t.Skip("mounting a small disk needs root: run the tests as root")
			} else if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { rxtest.Must(t, unix.Unmount(dir, unix.MNT_DETACH)) })
			s := newFleetServer(t)
			cfg := testConfig(t, s)
			cfg.DataDir = dir
			cfg.MinFreeDiskMB = c.minFreeMB
			stopTasksOnCleanup(t, s, startAgent(t, cfg))

			run := func(id, script string) {
				j, alloc := service(t, shell("t", script))
				j.ID, alloc.JobID, alloc.ID = id, id, id
				j.Type = cluster.JobTypeBatch
				alloc.AllocatedResources.Shared.DiskMB = cluster.DefaultDiskMB
				s.run(j, alloc)
				s.waitStatus(t, id, cluster.AllocClientRunning)
			}
			run("small", "exec sleep 600")
			wait := "sleep 3"
			if c.want == cluster.AllocClientFailed {
				wait = "exec sleep 600"
			}
			run("large", "sleep 1; head -c 320M /dev/zero > local/f; "+wait)
			s.waitStatus(t, "large", c.want)
			s.waitStatus(t, "small", cluster.AllocClientRunning)
		})
	}
}

// TestFullDisk checks that a node recovers after a task fills its disk.
func TestFullDisk(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=64m"); errors.Is(err, unix.EPERM) {
		t.Skip("mounting a small disk needs root: run the tests as root")
	} else if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.DataDir = filepath.Join(dir, "agent")
	cfg.MinFreeDiskMB = 4
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	run := func(id, script string) {
		j, alloc := service(t, shell("t", script))
		j.ID = id
		alloc.JobID = id
		alloc.ID = id
		s.run(j, alloc)
	}
	low := func(want bool) func() bool {
		return func() bool { return s.node != nil && (s.node.Attributes[cluster.AttrLowDisk] != "") == want }
	}
	s.wait(t, "a node with free disk space", low(false))
	run("filler", `trap "echo last words; exit" INT TERM; cat /dev/zero > local/f; while :; do sleep 0.1; done`)
	s.wait(t, "the node to report a full disk", low(true))
	run("next", `exec sleep 600`)
	got := s.waitStatus(t, "next", cluster.AllocClientFailed)
	want := "the node's disk is nearly full: "
	if !strings.Contains(got.ClientDescription, want) || !hasEvent(got, "t", driver.EventSetupFailure, want) {
		t.Errorf("%q, events %s; want %q", got.ClientDescription, eventTypes(got, "t"), want)
	}
	if got := s.reported["filler"].ClientStatus; got != cluster.AllocClientRunning {
		t.Errorf("the allocation that filled the disk is %s, want running", got)
	}

	// The node still accepts a stop request, and then removes the allocation's files to free space.
	s.edit("filler", func(alloc *cluster.Allocation) { alloc.DesiredStatus = cluster.AllocDesiredStop })
	s.wait(t, "free disk space", low(false))
	if _, err := os.Stat(filepath.Join(a.allocRoot, "filler", "t")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the files that filled the disk were not removed: %v", err)
	}
	if log, err := os.ReadFile(filepath.Join(a.allocRoot, "filler/alloc/logs/t.stdout.0")); string(log) != "last words\n" {
		t.Errorf("got the log %q, %v; want the task's last words", log, err)
	}
	run("last", `exec sleep 600`)
	s.waitStatus(t, "last", cluster.AllocClientRunning)
}
