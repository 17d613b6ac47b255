package scheduler

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestDrainStopsATeamBeforeTheDeadline(t *testing.T) {
	s := state.NewState()
	team := &cluster.Namespace{Name: "team", Meta: map[string]string{cluster.MetaMaxStopTime: "10m"}}
	_, err := s.Apply(1, state.EncodeCommand(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{team}}))
	rxtest.Must(t, err)

	d := &drain{snap: s.Snapshot(), now: now()}
	strategy := &cluster.DrainStrategy{Deadline: time.Hour, ForceDeadline: d.now.Add(shortestStop)}
	for namespace, want := range map[string]bool{"team": true, "default": false} {
		if got := d.mustStopNow(strategy, &cluster.Allocation{Namespace: namespace}, &cluster.TaskGroup{}); got != want {
			t.Errorf("namespace %s: got %t, want %t", namespace, got, want)
		}
	}
}
