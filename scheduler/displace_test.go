package scheduler

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// TestMoreModelsThanMemory requests a model that does not fit. The least recently used model must be displaced.
// Models that are busy, were just used or cannot scale to zero must keep running.
func TestMoreModelsThanMemory(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0) // 10000 MB
		measured := &fakeMetrics{values: map[[2]string]float64{}}
		serve := func(name string, memory, count int, min int64) {
			w.must(&state.CreateModelVersion{
				Version: &cluster.ModelVersion{
					Model: name, Digest: "sha256:" + strings.Repeat("0", 64), Size: 1, Platform: "onnxruntime_onnx",
				},
			})
			w.run(service(name, count, func(j *cluster.Job) {
				g := j.TaskGroups[0]
				g.Update = nil
				g.Scaling = inFlightPolicy(min, 3)
				g.Scaling.Window = time.Hour
				g.Tasks[0].Config = []byte(`{}`)
				g.Tasks[0].Model = &cluster.ModelRef{Name: name}
				g.Tasks[0].Resources.MemoryMB = memory
			}))
			measured.values[[2]string{name, cluster.MetricHeld}] = 0
		}
		serve("busy", 2000, 1, 0)
		serve("kept", 2000, 1, 1)
		serve("older", 2000, 1, 0)
		serve("newer", 2000, 1, 0)
		serve("small", 500, 1, 0) // least recently used, but too small to help
		serve("wanted", 2500, 0, 0)
		snap := w.agents()
		inFlight := func(name string, n float64) {
			for _, a := range live(w.State().Snapshot(), name) {
				measured.values[[2]string{a.ID, cluster.MetricInFlight}] = n
			}
		}
		for _, name := range []string{"busy", "kept", "older", "newer", "small"} {
			w.wantLive(snap, name, 1)
			inFlight(name, 0)
		}
		inFlight("busy", 1)
		s, err := New(Config{Store: w.memStore, Logger: testLogger(t), Metrics: measured})
		if err != nil {
			t.Fatal(err)
		}
		at := now()
		a := &autoscaler{Scheduler: s, started: at.Add(-time.Minute), groups: map[string]*policyState{}}
		look := func() string {
			a.evaluate(t.Context(), w.State().Snapshot(), at)
			at = at.Add(time.Second)
			snap := w.agents()
			text := ""
			for _, name := range []string{"busy", "kept", "older", "newer", "small", "wanted"} {
				text += fmt.Sprint(len(live(snap, name)))
			}
			return text
		}
		look()
		for _, name := range []string{"older", "newer"} { // send requests to each in turn
			inFlight(name, 1)
			look()
			inFlight(name, 0)
		}
		measured.values[[2]string{"wanted", cluster.MetricHeld}] = 1
		if got := look(); got != "111110" {
			t.Fatalf("after scaling up without capacity: got %s, want 111110", got)
		}
		if got := look(); got != "111110" {
			t.Fatalf("a recently used model was displaced: %s", got)
		}
		at = at.Add(minIdleTime)
		planned := make(chan struct{})
		w.before = func(c state.Command) error {
			if _, is := c.(*state.ApplyPlans); is {
				<-planned
			}
			return nil
		}
		for range 2 { // the second evaluation runs before the displaced group is stopped
			a.evaluate(t.Context(), w.State().Snapshot(), at)
			w.settle()
		}
		close(planned)
		if got := look(); got != "110111" {
			t.Errorf("counts of jobs [busy kept older newer small wanted], one digit each: got %s, want 110111", got)
		}
		events := w.State().Snapshot().Scaling(nil,
			cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: "older"}).Groups["g"].Events
		if len(events) != 1 || !strings.Contains(events[0].Message, "freeing capacity for group g of job wanted") {
			t.Errorf("got events %+v, want one that names the waiting group", events)
		}
		inFlight("wanted", 0)
		measured.values[[2]string{"wanted", cluster.MetricHeld}] = 0
		at = at.Add(minIdleTime)
		for range 5 {
			if got := look(); got != "110111" {
				t.Fatalf("without waiting requests: got %s, want 110111", got)
			}
		}

		// A job that has waited longer takes the freed capacity. No further groups should be displaced.
		w.run(service("queue", 9, func(j *cluster.Job) {
			j.Type = cluster.JobTypeBatch
			j.TaskGroups[0].Update = nil
			j.TaskGroups[0].Tasks[0].Resources.MemoryMB = 2000
		}))
		time.Sleep(time.Second) // of virtual time; evaluations with equal times are in random order
		measured.values[[2]string{"older", cluster.MetricHeld}] = 1
		at = at.Add(minIdleTime)
		for range 20 {
			look()
		}
		if got := look(); got != "110011" {
			t.Errorf("after another job took the freed capacity: got %s, want 110011", got)
		}
	})
}

// TestDisplacementHidesForeignNames checks that scaling events do not leak job names across namespaces.
func TestDisplacementHidesForeignNames(t *testing.T) {
	w := &scaledGroup{job: &cluster.Job{Namespace: "a", ID: "secret"}, group: &cluster.TaskGroup{Name: "g"}}
	for reader, want := range map[string]string{"a": "group g of job secret", "b": "a job in another namespace"} {
		if got := describeGroup(w, reader); got != want {
			t.Errorf("in namespace %s: %q, want %q", reader, got, want)
		}
	}
}
