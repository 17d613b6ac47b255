package sim

import (
	"math"
	"testing"
	"time"

	"github.com/rxvision/rxvision/scheduler/capacity"
)

// costDay returns a recorded day on nodes with eight GPUs. Each pod is given by its GPUs, and by the minutes of the day
// at which it was created and deleted.
func costDay(pods ...[3]int64) CostDay {
	t := &Trace{Nodes: []TraceNode{
		{Name: "too-small", CPU: 1000, Memory: 1024, GPUs: 1, Model: "A"},
		{Name: "large", CPU: 96_000, Memory: 384_000, GPUs: 8, Model: "A"},
	}}
	for _, p := range pods {
		t.Pods = append(t.Pods, TracePod{
			CPU: 4000, Memory: 8192, GPUs: p[0], Milli: 1000, Created: 86_400 + 60*p[1], Deleted: 86_400 + 60*p[2],
		})
	}
	return CostDay{Trace: t, Recorded: 1, Tick: time.Minute, Boot: 3 * time.Minute, Shutdown: time.Minute}
}

// TestCost compares each policy's bill and waits with figures that were computed by hand.
func TestCost(t *testing.T) {
	t.Parallel()
	ours := func() *Autoscaler {
		policy := capacity.DefaultPolicy()
		policy.IdleTimeout = 5 * time.Minute
		return &Autoscaler{Policy: policy}
	}
	overlap := costDay([3]int64{8, 60, 180}, [3]int64{8, 120, 150})
	// Two small pods end up on different nodes, and outlast the large ones.
	scattered := costDay([3]int64{7, 60, 120}, [3]int64{1, 61, 240}, [3]int64{1, 70, 240})
	lateSmallPod := costDay([3]int64{5, 60, 300}, [3]int64{7, 70, 100}, [3]int64{1, 80, 140})
	// The training pod runs on the second node from minute 73. The first has room for it from minute 128.
	straggler := costDay([3]int64{4, 60, 360}, [3]int64{4, 60, 125}, [3]int64{2, 70, 270})
	straggler.Trace.Pods[0].QoS = "LS"
	movable := straggler
	movable.Movable = 100
	for _, c := range []struct {
		name        string
		day         CostDay
		policy      NodePolicy
		minutes     float64 // paid, summed over the nodes
		allocated   float64 // GPU minutes
		meanWait    float64
		interrupted int
	}{
		// Each pod pays for boot, run, idle timeout and shutdown.
		{"rxvision", overlap, ours(), (3 + 120 + 5 + 1) + (3 + 30 + 5 + 1), 8 * 150, 180, 0},
		{"rxvision reuses an idle node", costDay([3]int64{8, 60, 70}, [3]int64{8, 75, 85}), ours(), 25 + 5 + 1, 160, 90, 0},
		// The first pod comes from the warm-up, and the last one outlasts the day.
		{"only the day counts", costDay([3]int64{8, -63, 7}, [3]int64{8, 1430, 1500}), ours(), 16 + 10, 8 * 17, 180, 0},
		// The last pod would fill the second node, but runs on the first, so that the second can go.
		{"rxvision lets the newest node empty", lateSmallPod, ours(), (3 + 240 + 5 + 1) + (3 + 30 + 5 + 1), 1470, 120, 0},
		{"rxvision leaves other work", straggler, ours(), (3 + 300 + 5 + 1) + (3 + 200 + 5 + 1), 1860, 180, 0},
		// It exits after 56 minutes, restarts for 2, and repeats the 6 since its checkpoint.
		{"rxvision moves work", movable, ours(), (3 + 300 + 5 + 1) + (3 + 56 + 1), 1860 + 2*(2+6), 180, 1},
		// One node is the minimum. Each pod raises the count by one while it runs.
		{"nomad", overlap, &NomadAutoscaler{Target: 70}, 1440 + (120 + 1) + (30 + 1), 8 * 150, 0, 0},
		// The second node is drained from minute 120 to the deadline, or stays until it is empty.
		{"nomad, least_busy", scattered, &NomadAutoscaler{Target: 70}, 1440 + 60 + 5 + 1, 420 + 179 + 170, 0, 1},
		{"nomad, empty", scattered, &NomadAutoscaler{Target: 70, OnlyEmpty: true}, 1440 + 180 + 1, 420 + 179 + 170, 0, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			r, err := c.day.Run(t.Context(), c.policy)
			if err != nil {
				t.Fatal(err)
			}
			if minutes := r.Paid / 8 * 60; math.Abs(minutes-c.minutes) > 1e-6 {
				t.Errorf("paid for %g node minutes, want %g", minutes, c.minutes)
			}
			if allocated := r.Allocated * 60; math.Abs(allocated-c.allocated) > 1e-6 {
				t.Errorf("allocated %g GPU minutes, want %g", allocated, c.allocated)
			}
			if r.MeanWait != c.meanWait || r.Interrupted != c.interrupted {
				t.Errorf("got a mean wait of %g s and %d interruptions, want %g s and %d",
					r.MeanWait, r.Interrupted, c.meanWait, c.interrupted)
			}
		})
	}
}
