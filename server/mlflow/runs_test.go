package mlflow

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// fakeRuns holds the tags of MLflow's runs, by ID. The IDs count from 1.
type fakeRuns map[string]map[string]string

func (runs fakeRuns) answer(_, route string, in object) any {
	id, _ := in["run_id"].(string)
	switch {
	case route == "runs/create":
		id = fmt.Sprint(len(runs) + 1)
		runs[id] = map[string]string{}
		tags, _ := in["tags"].([]any)
		for _, t := range tags {
			fields, _ := t.(object)
			runs[id][fmt.Sprint(fields["key"])] = fmt.Sprint(fields["value"])
		}
	case runs[id] == nil:
		return nil
	case route == "runs/set-tag":
		runs[id][fmt.Sprint(in["key"])] = fmt.Sprint(in["value"])
	}
	var tags []tag
	for key, value := range runs[id] {
		tags = append(tags, tag{key, value})
	}
	return object{"run": object{"info": object{"run_id": id}, "data": object{"tags": tags}}}
}

// TestJobRun plays scripts with these steps:
//   - first:NAME is a process's first run, and next:NAME a further one;
//   - end:STATUS ends the job's run;
//   - lose:ID makes MLflow lose a run, and reopen:ID is the agent's request after a 404.
func TestJobRun(t *testing.T) {
	for _, c := range []struct {
		name, script string
		runs         string // the result of each request: an ID, or "own"
		ended        string // the statuses of the job's former runs
	}{
		{"a preempted script continues", "first: end:FINISHED first:", "1 1", ""},
		{"and so does a named run", "first:a end:FAILED first:a", "1 1", ""},
		{"another name is another run", "first:a first:b first:a", "1 own 1", ""},
		{"moved between named folds", "first:a end:FINISHED first:b", "1 2", "FINISHED"},
		{"moved in the second fold", "first: end:FAILED next: first:", "1 own 2", "FAILED"},
		{"a run beside the open one", "first: next: first:", "1 own 1", ""},
		{"a continued run is open again", "first: end:FINISHED first: next: first:", "1 1 own 1", ""},
		{"a lost run is replaced once", "first:a lose:1 reopen:1 reopen:1 first:a", "1 2 2 2", ""},
		{"a run that exists is not replaced", "first: end:FINISHED next: reopen:1", "1 own 1", "FINISHED"},
	} {
		t.Run(c.name, func(t *testing.T) {
			runs := fakeRuns{}
			b := newBridge(t, runs.answer)
			job := cluster.JobKey{Namespace: "default", ID: "train"}
			var got []string
			for step := range strings.FieldsSeq(c.script) {
				request := runRequest{job: job, key: "key", body: object{}}
				switch verb, arg, _ := strings.Cut(step, ":"); verb {
				case "end":
					open := b.cfg.Store.State().Snapshot().OpenMLflowRun(job, request.key)
					rxtest.Must(t, b.holdOpen(t.Context(), open, object{"status": arg}))
					continue
				case "lose":
					runs[arg] = nil
					continue
				case "reopen":
					request.header = arg
				case "first":
					request.header = "true"
					request.body["run_name"] = arg
				}
				run, err := b.jobRun(t.Context(), request)
				rxtest.Must(t, err)
				if run == nil {
					got = append(got, "own")
				} else {
					got = append(got, run.Run.Info.ID)
				}
			}

			if !slices.Equal(got, strings.Fields(c.runs)) {
				t.Errorf("got the runs %v, want %s", got, c.runs)
			}
			ended := ""
			for _, run := range b.cfg.Store.State().Snapshot().MLflowRuns() {
				ended += run.Status
			}
			if ended != c.ended {
				t.Errorf("got the statuses %q, want %q", ended, c.ended)
			}
		})
	}
}
