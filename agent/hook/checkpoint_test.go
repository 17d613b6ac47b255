package hook

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestCheckpointFile(t *testing.T) {
	for text, want := range map[string]string{
		`{"step": 3}`: "",
		`{"step": 3, "path": "/c", "time": "2026-01-02T15:04:05Z"}`: "",
		`{"path": "/c"}`:             "non-negative step",
		`{"step": -1}`:               "non-negative step",
		`{"step": 1, "stop": 2}`:     "unknown field",
		`x`:                          "must look like {",
		strings.Repeat(" ", 1<<13):   "more than 4096 bytes",
		`{"step": 1, "time": "now"}`: "must look like {",
		`{"step": 1, "path": "` + strings.Repeat("x", 2000) + `"}`: "at most 1024 are allowed",
	} {
		dir := driver.AllocDir(t.TempDir()).Task("t")
		rxtest.Must(t, dir.Build(driver.AgentUser))
		rxtest.Must(t, os.WriteFile(filepath.Join(dir.Local(), checkpointFile), []byte(text), 0o600))
		h := checkpointHook{base: base{
			task: fakeTask{spec: Spec{Alloc: new(cluster.Allocation)}},
			node: &Services{Helpers: helper.NewPool(proc.Capabilities{}, helper.DefaultLimits)},
		}}

		var c cluster.Checkpoint
		read, _, err := readAnnouncement(dir)
		if err == nil {
			c, err = h.parse(read)
		}
		wrongError := err != nil && !strings.Contains(err.Error(), want)
		wrongStep := err == nil && c.Step != 3
		if (err == nil) != (want == "") || wrongError || wrongStep {
			t.Errorf("%.40s: got %+v, %v; want error %q", text, c, err, want)
		}
	}
}
