package state

import (
	"slices"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

func TestStatesOfEarlierAttemptsAreBounded(t *testing.T) {
	set := &cluster.CheckpointSet{Policy: cluster.CheckpointPolicy{Keep: 1}}
	now := cluster.Time(1)
	for attempt, hours := range []time.Duration{1, 2, 90, 3, 4, 5, 6, 7, 8} {
		markRestart(set, now)
		now = now.Add(hours * time.Hour)
		set.Stored = append(set.Stored, &cluster.StoredCheckpoint{Kind: cluster.KindSaved, Step: int64(attempt), Stored: now})
		trimStates(set)
	}

	var got []int64
	for _, c := range set.Stored {
		got = append(got, c.Step)
	}
	if want := []int64{0, 2, 5, 6, 7, 8}; !slices.Equal(got, want) {
		t.Errorf("kept the states of the attempts %v, want %v", got, want)
	}
}
