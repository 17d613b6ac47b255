package api_test

import (
	"cmp"
	"strings"
	"testing"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// jobWithInputs returns a batch job that waits for a job and reads data. Either may be "".
func jobWithInputs(id, after, data string) *nomad.Job {
	j := sleeper(id)
	j.Type = new(cluster.JobTypeBatch)
	if after != "" {
		j.SetMeta(cluster.MetaAfter, after)
	}
	if data != "" {
		j.TaskGroups[0].SetMeta(cluster.MetaCheckpoint, "true").SetMeta(cluster.MetaData, "data="+data)
	}
	return j
}

// folder records an upload, and returns its reference.
func (w *testServer) folder(name string, size int64) string {
	put := &state.PutFolder{Namespace: "default", Name: name, Parts: []cluster.CheckpointPart{
		{Manifest: "m", Digest: "d", Size: size, Tree: &cluster.CheckpointTree{All: "a"}},
	}}
	w.apply(put)
	return cluster.FolderPrefix + name + "@" + put.ID()
}

func TestJobInputsAreChecked(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	writer := g.token(`namespace "default" { policy = "write" }`)
	const disk = 10_000 << 20 // of the node

	// Accepted jobs stay registered for the later steps.
	for _, step := range []struct{ id, after, data, refusal string }{
		{id: "first", data: g.folder("fits", disk)},
		{id: "second", after: "first", data: "job/first"},
		{id: "third", after: "second"},
		{id: "first", after: "third", refusal: "would wait for itself"},
		{id: "x", after: "web", refusal: "never ends"},
		{id: "x", after: "hidden", refusal: "submit that one first"}, // in another namespace
		{id: "x", data: "job/first", refusal: "with stored files"},
		{id: "x", data: g.folder("large", disk+1<<20), refusal: "the largest disk of a node"},
	} {
		body := pretty(t, map[string]any{"Job": jobWithInputs(step.id, step.after, step.data)})
		r := g.request("PUT", "/v1/jobs", body, writer)
		if accepted := r.status == 200; accepted != (step.refusal == "") || !strings.Contains(r.body, step.refusal) {
			t.Errorf("%+v: got %d %s", step, r.status, r.body)
		}
	}
}

func TestValidationRevealsInputsOnlyToSubmitters(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	body := pretty(t, map[string]any{"Job": jobWithInputs("x", "missing", "")})
	for policy, want := range map[string]bool{"read": false, "write": true} {
		r := g.request("PUT", "/v1/validate/job", body, g.token(`namespace "default" { policy = "`+policy+`" }`))
		if got := strings.Contains(r.body, "has no job"); got != want || r.status != 200 {
			t.Errorf("%s: got %d %s, want 200 and revealed = %t", policy, r.status, r.body, want)
		}
	}
}

func TestIdleLimitAppliesToBatchJobsWithGPUs(t *testing.T) {
	w := newTestServer(t)
	w.registerServer("s", state.CurrentRules)
	w.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
		{Name: "default", Meta: map[string]string{cluster.MetaMaxGPUIdle: "1h"}},
	}})
	gpu := []*nomad.RequestedDevice{{Name: "nvidia/gpu"}}
	for id, c := range map[string]struct {
		kind    string
		devices []*nomad.RequestedDevice
		want    time.Duration
	}{
		"train":   {cluster.JobTypeBatch, gpu, time.Hour},
		"prepare": {cluster.JobTypeBatch, nil, 0},
		"serve":   {cluster.JobTypeService, gpu, 0},
	} {
		j := sleeper(id)
		j.Type = &c.kind
		j.TaskGroups[0].Tasks[0].Resources.Devices = c.devices
		_, _, err := w.client().Jobs().Register(j, nil)
		rxtest.Must(t, err)

		group := w.store.State().Snapshot().Job(nil, cluster.JobKey{Namespace: "default", ID: id}).TaskGroups[0]
		if got := cmp.Or(group.Watchdog, new(cluster.Watchdog)).MaxGPUIdle; got != c.want {
			t.Errorf("%s: got the limit %s, want %s", id, got, c.want)
		}
	}
}
