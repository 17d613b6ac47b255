package sim

import (
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

func TestWaitingReplicaBlocksNoRelease(t *testing.T) {
	t.Parallel()
	gpu := apitype.Resources{GPUs: new(1.0)}
	memory := apitype.Resources{MemoryMiB: new(60 << 10)} // such a model has a canary
	for _, tc := range []struct {
		name        string
		each        apitype.Resources
		gpus, quota int64
		wanted, fit int
	}{
		{name: "one GPU", each: gpu, gpus: 1, quota: 4, wanted: 2, fit: 1},
		{name: "three GPUs", each: gpu, gpus: 3, quota: 8, wanted: 5, fit: 3},
		{name: "full quota", each: gpu, gpus: 4, quota: 2, wanted: 3, fit: 2},
		{name: "no room for a canary", each: memory, gpus: 2, quota: 2, wanted: 3, fit: 2},
		{name: "only the canary waits", each: memory, gpus: 2, quota: 2, wanted: 2, fit: 2},
	} {
		t.Run(tc.name, func(t *testing.T) {
			ctx := t.Context()
			l, err := newLab(1, true, tc.gpus)
			must(t, err)
			must(t, l.addTeam(ctx, "vision", &tc.quota))
			must(t, l.deploy(ctx, "vision", tc.each, func() int { return tc.wanted }))
			must(t, l.runUntil(ctx, 10*labMinute))
			m := l.models[0]
			ready := func() []*cluster.Allocation { return m.replicas(l.holding(l.state.Snapshot())) }

			must(t, l.release(m, 2))
			for l.now < 20*labMinute {
				must(t, l.runUntil(ctx, l.now+labTick))
				if got := len(ready()); got < tc.fit-1 {
					t.Fatalf("got %d replicas during the release, want at least %d", got, tc.fit-1)
				}
			}

			snap := l.state.Snapshot()
			if got := len(ready()); got != tc.fit {
				t.Fatalf("got %d replicas, want %d%s", got, tc.fit, dumpJob(snap, m.key))
			}
			for _, a := range ready() {
				if a.Serving.Version != 2 {
					t.Errorf("%s serves version %d, want 2", a.Name, a.Serving.Version)
				}
			}
			for _, move := range snap.AliasMoves(nil, m.key.ID) {
				if move.Status != cluster.MoveSuccessful {
					t.Errorf("the rollout of version %d is %s, want successful%s", move.To, move.Status, dumpJob(snap, m.key))
				}
			}
			checkRest(t, l)

			tc.wanted = 0
			must(t, l.runUntil(ctx, l.now+labMinute))
			if got := len(ready()); got != 0 {
				t.Errorf("got %d replicas after scaling, want 0", got)
			}
		})
	}
}
