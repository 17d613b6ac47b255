package jobfiles

import (
	"maps"
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

func TestPlainFolder(t *testing.T) {
	for name, want := range map[string]string{
		"lr=0.1": "lr=0.1", ".": "%2E", "..": "%2E.", "../x": "%2E.%2Fx", "/etc": "%2Fetc", "%2Fetc": "%252Fetc",
	} {
		if got := PlainFolder(name); got != want {
			t.Errorf("PlainFolder(%q) = %q, want %q", name, got, want)
		}
	}
}

func TestSourceName(t *testing.T) {
	for kind, want := range map[cluster.CheckpointKind]string{
		cluster.KindFinal: "train@0a1b", cluster.KindSaved: "train@0a1b", cluster.KindEntry: "src",
	} {
		c := apitype.Checkpoint{
			ID:               "0a1b",
			CheckpointKey:    cluster.CheckpointKey{JobID: "train"},
			StoredCheckpoint: cluster.StoredCheckpoint{Name: "src", Kind: kind},
		}
		if got := sourceName(c); got != want {
			t.Errorf("kind %q: got %q, want %q", kind, got, want)
		}
	}
}

func TestNewestByFolder(t *testing.T) {
	stored := func(id, group string, index int) apitype.Checkpoint {
		return apitype.Checkpoint{ID: id, CheckpointKey: cluster.CheckpointKey{Group: group, Index: index}}
	}
	list := []apitype.Checkpoint{
		stored("old", "..", 0), stored("b0", "b", 0), stored("b1", "b", 1), stored("new", "..", 0),
	}

	for _, tc := range []struct {
		name, group string
		others      bool
		want        map[string]string // IDs by folder
	}{
		{"all groups", "", true, map[string]string{"%2E.": "new", "b/0": "b0", "b/1": "b1"}},
		{"several allocations", "b", false, map[string]string{"b/0": "b0", "b/1": "b1"}},
		{"one allocation", "..", false, map[string]string{"": "new"}},
		{"one allocation among other groups", "..", true, map[string]string{"%2E.": "new"}},
		{"unknown group", "c", false, nil},
	} {
		t.Run(tc.name, func(t *testing.T) {
			got := map[string]string{}
			for folder, c := range NewestByFolder(list, tc.group, tc.others) {
				got[folder] = c.ID
			}
			if !maps.Equal(got, tc.want) {
				t.Errorf("got %v, want %v", got, tc.want)
			}
		})
	}
}

func TestCheckStored(t *testing.T) {
	alloc := func(created int64, status, event string) *client.AllocationStub {
		return &client.AllocationStub{
			ID: "0a1b2c3d-0000", Name: "job.a[0]", TaskGroup: "a", CreateTime: created, ClientStatus: status,
			TaskStates: map[string]*nomad.TaskState{
				"main": {Events: []*nomad.TaskEvent{{DisplayMessage: event}}}, "unstarted": nil,
			},
		}
	}
	lost := alloc(1, cluster.AllocClientFailed, cluster.ReasonNotStored.Text()+"\x1b")
	complete := alloc(2, cluster.AllocClientComplete, "")
	running := alloc(2, cluster.AllocClientRunning, "")

	for _, tc := range []struct {
		name, group          string
		allocs               []*client.AllocationStub
		wantErr, wantWarning string
	}{
		{
			name: "not stored", allocs: []*client.AllocationStub{lost},
			wantErr: "the last files are missing, because " + cluster.ReasonNotStored.Text() +
				"\\x1b. See `nomad alloc fs 0a1b2c3d checkpoints`",
		},
		{name: "not stored in another group", group: "b", allocs: []*client.AllocationStub{lost}},
		{name: "stored by the replacement", allocs: []*client.AllocationStub{lost, complete}},
		{
			name: "running", allocs: []*client.AllocationStub{lost, running},
			wantWarning: "The job has not ended, so these are not its last files.\n",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var warning strings.Builder
			var gotErr string
			if err := CheckStored(&warning, tc.allocs, tc.group); err != nil {
				gotErr = err.Error()
			}

			if gotErr != tc.wantErr {
				t.Errorf("got the error %q, want %q", gotErr, tc.wantErr)
			}
			if warning.String() != tc.wantWarning {
				t.Errorf("got the warning %q, want %q", &warning, tc.wantWarning)
			}
		})
	}
}
