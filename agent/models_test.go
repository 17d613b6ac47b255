package agent

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// folder stores a folder of weights, given as contents by path, and returns a reference to it.
func (s *fleetServer) folder(files map[string]string) *cluster.ModelRef {
	m := cluster.ModelManifest{Platform: cluster.PlatformFiles}
	for path, content := range files {
		f := s.model(content)
		m.Files = append(m.Files, cluster.ModelFile{Path: path, Digest: f.Digest, Size: f.Size})
	}
	text, _ := json.Marshal(m)
	ref := s.model(string(text))
	ref.Manifest = true
	return ref
}

func TestModelIsMounted(t *testing.T) {
	const script = `cd $1 && cat a.gguf sub/b; (echo x >> a.gguf || touch new) 2>/dev/null || echo " read-only"`
	for _, driver := range []string{"raw_exec", "exec", "docker", "podman"} {
		t.Run(driver, func(t *testing.T) {
			rxtest.Require(t, rxtest.Root)
			s := newFleetServer(t)
			cfg := testConfig(t, s)
			config := map[string]any{"command": "sh", "args": []string{"-c", script, "sh", "${RXVISION_MODEL_DIR}"}}
			if driver == enginetest.Docker || driver == enginetest.Podman {
				e := enginetest.Start(t, driver)
				cfg.Engines.Hosts = map[string]string{driver: e.Host}
				cfg.DataDir = e.Shared
				config["image"] = enginetest.Image
				config["network_mode"] = "none"
			}
			stopTasksOnCleanup(t, s, startAgent(t, cfg))
			requireDriver(t, s, driver)

			task := shell("t", "")
			task.Driver = driver
			task.Config, _ = json.Marshal(config)
			task.Model = s.folder(map[string]string{"a.gguf": "one ", "sub/b": "two"})
			if driver == enginetest.Docker {
				task.User = "1234"
			}
			j, alloc := service(t, task)
			j.Type = cluster.JobTypeBatch
			s.run(j, alloc)
			s.waitStatus(t, allocID, cluster.AllocClientComplete)
			waitLog(t, s, "t", "one two read-only\n")
		})
	}
}

func TestMountedModelStaysCached(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	first := startAgent(t, cfg)
	ref := s.folder(map[string]string{"a.gguf": "weights"})
	tasks := []*cluster.Task{shell("t", "exec sleep 600"), shell("u", "exec sleep 600")}
	for _, task := range tasks {
		task.Model = ref
	}
	s.run(service(t, tasks...))
	s.waitEvent(t, allocID, "t", "Started", "")
	s.waitEvent(t, allocID, "u", "Started", "")
	first.stop()

	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	listed := func() bool {
		a.node.Refresh()
		return strings.Contains(a.node.Record().Attributes[cluster.AttrCachedModels], cluster.CacheKey(ref.Digest))
	}
	if freed, err := a.cache.Shrink(1 << 30); freed != 0 || err != nil {
		t.Errorf("the next agent evicted %d bytes of a model in use (error %v)", freed, err)
	}
	if !listed() {
		t.Error("the node does not list the model")
	}
	cached, err := os.Stat(filepath.Join(cfg.DataDir, "artifacts", blob.Sum([]byte("weights")).Hex()))
	rxtest.Must(t, err)
	for _, task := range tasks {
		seen, err := os.Stat(filepath.Join(cfg.DataDir, "models", allocID+"."+task.Name, "private/model/a.gguf"))
		if err != nil || !os.SameFile(seen, cached) {
			t.Errorf("task %s does not share the cache's file (error %v)", task.Name, err)
		}
	}

	s.stopAlloc(allocID)
	rxtest.Await(t, "the unused model to be evicted", func() bool {
		_, err := a.cache.Shrink(1 << 30)
		left, _ := os.ReadDir(filepath.Join(cfg.DataDir, "models"))
		return err == nil && len(left) == 0 && !listed()
	})
}

func TestModelLargerThanCache(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.CacheBytes = 1000
	stopTasksOnCleanup(t, s, startAgent(t, cfg))
	task := shell("t", "true")
	task.Model = s.folder(map[string]string{"a": strings.Repeat("a", 600), "b": strings.Repeat("b", 600)})
	s.run(service(t, task))
	s.waitEvent(t, allocID, "t", "Failed Artifact Download", "it may use 750 of the node's cache")
}
