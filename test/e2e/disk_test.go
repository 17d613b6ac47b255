package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestFullNodeDisk checks that an allocation fails when it exceeds its ephemeral_disk. It also checks that a job
// blocked by a full node disk reports the reason, and runs once space is freed.
func TestFullNodeDisk(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	t.TempDir() // called first so that its cleanup runs after the unmount
	var disk string
	t.Cleanup(func() { _ = syscall.Unmount(disk, syscall.MNT_FORCE) })
	p := newPlatform(t)
	disk = filepath.Join(p.data, "agent")
	if err := os.MkdirAll(disk, 0o711); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=128m,mode=711"); errors.Is(err, syscall.EPERM) {
		t.Skip("mounting a small disk needs root: run the tests as root")
	} else if err != nil {
		t.Fatal(err)
	}
	p.start()
	job := func(name, script string) string {
		return write(t, name+".nomad.hcl", `job "`+name+`" {
  type = "batch"
  group "g" {
    ephemeral_disk { size = 20 }
    reschedule {
      attempts  = 0
      unlimited = false
    }
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "`+script+`"]
      }
      logs {
        max_files     = 1
        max_file_size = 1
      }
      resources {
        cpu    = 20
        memory = 16
      }
    }
  }
}
`)
	}
	type taskEvent struct{ Type, DisplayMessage string }
	type alloc struct {
		ClientStatus string
		TaskStates   map[string]struct{ Events []taskEvent }
	}
	hasStatus := func(name, status string) func() bool {
		return func() bool {
			var allocs []alloc
			p.get("/v1/job/"+name+"/allocations", &allocs)
			return len(allocs) == 1 && allocs[0].ClientStatus == status
		}
	}
	p.rxvision(0, "job", "run", "--detach", job("large", "head -c 30M /dev/zero > local/f; exec sleep 600"))
	p.await("the job that exceeds its disk limit has failed", hasStatus("large", "failed"))
	var allocs []alloc
	p.get("/v1/job/large/allocations", &allocs)
	if !slices.ContainsFunc(allocs[0].TaskStates["t"].Events, func(e taskEvent) bool {
		return e.Type == "Disk Resources Exceeded" &&
			strings.HasSuffix(e.DisplayMessage, "MiB; its ephemeral_disk is 20 MiB")
	}) {
		t.Errorf("got events %+v, want Disk Resources Exceeded", allocs[0].TaskStates["t"].Events)
	}

	filler, err := os.Create(filepath.Join(disk, "filler")) // simulates another program on the host
	if err != nil {
		t.Fatal(err)
	}
	defer filler.Close()
	fill := func() {
		for err := error(nil); err == nil; {
			_, err = filler.Write(make([]byte, 1<<20))
		}
	}
	type nodeEvent struct{ Message string }
	var nodes []struct{ ID string }
	p.get("/v1/nodes", &nodes)
	hasEvent := func(message string) func() bool {
		return func() bool {
			var node struct{ Events []nodeEvent }
			p.get("/v1/node/"+nodes[0].ID, &node)
			return slices.ContainsFunc(node.Events, func(e nodeEvent) bool { return strings.HasPrefix(e.Message, message) })
		}
	}
	type evaluation struct {
		FailedTGAllocs map[string]struct{ ConstraintFiltered map[string]int }
	}
	full := hasEvent("The disk is nearly full")
	p.await("the node reports a full disk", func() bool { fill(); return full() }) // refill as the agent frees space
	p.rxvision(0, "job", "run", "--detach", job("next", "echo done"))
	p.await("the evaluation reports why the job is blocked", func() bool {
		var evals []evaluation
		p.get("/v1/job/next/evaluations", &evals)
		return slices.ContainsFunc(evals, func(e evaluation) bool {
			return e.FailedTGAllocs["g"].ConstraintFiltered["the node's disk is nearly full"] == 1
		})
	})
	if err := os.Truncate(filler.Name(), 0); err != nil {
		t.Fatal(err)
	}
	p.await("the job has completed", hasStatus("next", "complete"))
	p.await("the node reports free space", hasEvent("The disk has free space again"))
}

// TestFullHubCache checks that only the run that writes to the cache for Hugging Face pays for that.
func TestFullHubCache(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Root)
	t.Parallel()
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentFlags = []string{"--artifact-cache-bytes", "461373440", "--reserve-disk", "4000"} // the default size is a limit
	r.addNode(t, "one")
	f := newFolder(t, r.addTenant("red", ""))
	start := func(name, script string) *call {
		return f.start(small+"--name "+name+" -- sh -c", "cd $HF_HUB_CACHE && "+script)
	}

	// Each run has another user, and can still change what the others have left.
	start("first", "mkdir m && echo weights > m/blob && ln -s blob m/link && touch m/old").end(0)
	start("second", "rm m/old && mkdir m/n && echo a > m/n/f").end(0)
	start("third", "echo b >> m/n/f && echo $(ls m) $(cat m/link m/n/f)").end(0).has(t, "blob link n weights a b")

	idle := start("idle", "exec < m/blob; echo $((6*7))nd; sleep 600")
	idle.await("42nd")
	cached := start("cached", "fallocate -l 310M large; echo $((6*7))nd; sleep 600")
	cached.await("42nd")
	start("unnamed", "exec 3> f; rm f; fallocate -l 310M /proc/self/fd/3; sleep 600").await("ephemeral_disk is 300 MiB")
	start("greedy", "fallocate -l 340M m/blob; sleep 600").await("The node's cache has no room for 341 MiB")

	for _, c := range []*call{idle, cached} {
		result{text: c.out.String()}.lacks(t, "ephemeral_disk")
	}
	start("last", "echo $(wc -c < m/blob) bytes").end(0).has(t, "8 bytes")
}
