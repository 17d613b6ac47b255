package jobcmd

import (
	"io"
	"maps"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func endedRun(nodes int) *nomad.Job {
	task := nomad.NewTask("main", "exec").SetConfig("command", "python")
	task.Templates = []*nomad.Template{
		{EmbeddedTmpl: new(`{{ with nomadVar "nomad/jobs/train" }}`)}, {EmbeddedTmpl: new(`{{ with nomadVar "team" }}`)},
	}
	g := nomad.NewTaskGroup("run", nodes).AddTask(task)
	g.Meta = map[string]string{"rx_code": "code", "rx_resume": "job/first", "rx_resume_args": "[]", "rx_stuck_after": "1h"}
	return nomad.NewBatchJob("train", "train", "", 50).AddTaskGroup(g)
}

func TestShellJob(t *testing.T) {
	stored := []apitype.ItemFiles{{Checkpoint: "abc"}}
	for name, c := range map[string]struct {
		nodes      int
		files      []apitype.ItemFiles
		key, value string
	}{
		"last files": {1, stored, "rx_resume", "job/train@abc"},
		"no files":   {1, nil, "rx_resume", "job/first"},
		"gang":       {2, stored, "rx_data", "../run-files=job/train@abc"},
	} {
		t.Run(name, func(t *testing.T) {
			item := &apitype.JobItem{Group: "run", Files: c.files}
			job, err := shellJob(endedRun(c.nodes), item, nil, &attach.Printer{Err: io.Discard})
			rxtest.Must(t, err)
			g := job.TaskGroups[0]
			if want := map[string]string{"rx_code": "code", c.key: c.value}; !maps.Equal(g.Meta, want) {
				t.Errorf("got %v, want %v", g.Meta, want)
			}
			if n := len(g.Tasks[0].Templates); n != 1 {
				t.Errorf("got %d templates, want only that of the team", n)
			}
		})
	}
}

func TestChoosePart(t *testing.T) {
	for part, valid := range map[string]bool{"": true, "run": true, "1": true, "2": false, "-1": false, "other": false} {
		if err := new(taskSelector).choosePart(endedRun(2), part, "/"); (err == nil) != valid {
			t.Errorf("part %q: got %v, want valid=%t", part, err, valid)
		}
	}
}
