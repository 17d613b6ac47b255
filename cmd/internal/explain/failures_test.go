package explain

import (
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
)

func TestPrintWaits(t *testing.T) {
	for _, c := range []struct{ desired, status, state, want string }{
		{"run", "pending", "pending", "task t is starting"},
		{"stop", "running", "running", "task t is stopping"},
		{"run", "running", "running", ""},
		{"run", "pending", "dead", ""},
		{"stop", "complete", "dead", ""},
	} {
		t.Run(c.desired+" "+c.status+" "+c.state, func(t *testing.T) {
			a := &client.AllocationStub{ID: "01234567", NodeName: "n", DesiredStatus: c.desired, ClientStatus: c.status}
			a.TaskStates = map[string]*nomad.TaskState{"t": {State: c.state, Events: []*nomad.TaskEvent{
				{Time: 1e18, Type: "Received"}, {Time: 2e18, Type: "Checkpoint", DisplayMessage: "Waiting\a"},
			}}}
			if c.want != "" {
				c.want = "\n" + c.want + " in allocation 01234567 on n\n  2033-05-18 03:33:20  Checkpoint: Waiting\\a\n"
			}

			var out strings.Builder
			PrintWaits(&out, []*client.AllocationStub{a}, nil)
			if got := out.String(); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestPrintReports(t *testing.T) {
	reports := Reports{
		"new": {Progress: &cluster.Progress{Done: 40, Total: 100, Failed: 2, PerHour: 120}},
		"old": {Progress: &cluster.Progress{Done: 30}, Cause: cluster.CausePreemption},
	}
	var out strings.Builder
	reports.Print(&out, []*client.AllocationStub{{ID: "new", ClientStatus: "running"}, {ID: "old"}})

	const want = "\nallocation new: 40 of 100 done, 2 failed, about 30m0s left\n" +
		"allocation old ended, because it was preempted\n"
	if got := out.String(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
