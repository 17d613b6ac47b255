package fleet

import (
	"slices"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// TestGracePeriod silences a node, and checks when it is disconnected and when it is down.
func TestGracePeriod(t *testing.T) {
	register := func(change func(*cluster.Node)) func(*region, *cluster.Node) {
		return func(r *region, n *cluster.Node) {
			n = cluster.Clone(n)
			change(n)
			r.must(&state.RegisterNode{Node: n})
		}
	}
	for name, test := range map[string]struct {
		before      func(*region, *cluster.Node) // runs when the node falls silent
		during      func(*region)                // runs once it is disconnected
		disconnects bool
		down        time.Duration
	}{
		"default": {disconnects: true, down: DefaultLostAfter},
		"announced restart": {
			before:      register(func(n *cluster.Node) { n.Attributes[cluster.AttrRestarting] = "true" }),
			disconnects: true, down: RestartFactor * DefaultLostAfter,
		},
		"new leader": {
			during: func(r *region) {
				r.lead("")
				time.Sleep(20 * time.Second)
				r.lead("s2")
			},
			disconnects: true, down: 20*time.Second + DefaultLostAfter,
		},
		"reclaimed spot node": {
			before: register(func(n *cluster.Node) {
				n.Interruption = &cluster.Interruption{Reason: "spot", At: cluster.TimeOf(time.Now())}
			}),
			down: DefaultTTL,
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				r := newRegion(t, 3, func(c *Config) { c.LostAfter = 0 })
				s := r.attach(4)
				time.Sleep(7 * time.Second)
				id := s.NodeIDs()[0]
				node := func() *cluster.Node { return r.any().state.Snapshot().Node(nil, id) }
				s.Silence(id, true)
				start := time.Now()
				if test.before != nil {
					test.before(r, node())
				}

				time.Sleep(DefaultTTL + time.Second)
				if n := node(); n.InGrace != test.disconnects || n.InGrace != (n.Status == cluster.NodeStatusDisconnected) {
					t.Errorf("after one TTL, the node is %s with InGrace = %t", n.Status, n.InGrace)
				}
				if test.during != nil {
					test.during(r)
				}
				r.until(time.Hour, "the node is down", func() bool { return node().Status == cluster.NodeStatusDown })
				if took := time.Since(start); took < test.down-time.Second || took > test.down+2*time.Second {
					t.Errorf("the node was down after %s, want %s", took, test.down)
				}
			})
		})
	}
}

// TestAbsencesDoNotAddUp checks that each absence of a node gets a full grace period.
func TestAbsencesDoNotAddUp(t *testing.T) {
	bubble(t, func(t *testing.T) {
		r := newRegion(t, 3, func(c *Config) { c.LostAfter = 0 })
		s := r.attach(4)
		for range 3 {
			time.Sleep(7 * time.Second)
			s.Silence(s.NodeIDs()[0], true)
			time.Sleep(DefaultLostAfter - 2*time.Second)
			if n := r.count(cluster.NodeStatusDisconnected); n != 1 {
				t.Fatalf("%d nodes are disconnected, want 1", n)
			}
			s.Silence(s.NodeIDs()[0], false)
			r.until(5*time.Second, "the node is back", func() bool { return r.count(cluster.NodeStatusReady) == 4 })
		}
	})
}

// TestGraceAfterAHold checks that a node is not lost for being the last to return from a long outage.
func TestGraceAfterAHold(t *testing.T) {
	bubble(t, func(t *testing.T) {
		r := newRegion(t, 3, func(c *Config) { c.LostAfter = 0 })
		s := r.attach(10)
		time.Sleep(7 * time.Second)
		for _, id := range s.NodeIDs() {
			s.Silence(id, true)
		}
		time.Sleep(2 * DefaultLostAfter)
		for _, id := range s.NodeIDs()[1:] {
			s.Silence(id, false)
		}
		r.until(time.Minute, "the hold ends", func() bool { return r.any().state.Snapshot().FleetHold(nil) == nil })
		time.Sleep(DefaultLostAfter / 2)
		if n := r.count(cluster.NodeStatusDisconnected); n != 1 {
			t.Fatalf("%d nodes are disconnected, want 1", n)
		}
		r.until(DefaultLostAfter, "the node is down", func() bool { return r.count(cluster.NodeStatusDown) == 1 })
	})
}

// TestStallsDoNotCountAsSilence runs the checks of a leader that stalls during a node's grace period.
func TestStallsDoNotCountAsSilence(t *testing.T) {
	f := start(t, Config{LostAfter: 2 * time.Hour}) // its own monitor marks nothing
	f.must(&state.RegisterNode{Node: record(nodeA)})
	m := &monitor{server: f.Server, absent: map[string]time.Time{}, recentlyMarked: map[string]time.Time{}}
	now := time.Now()
	check := func(after time.Duration) *cluster.Node {
		now = now.Add(after)
		m.check(t.Context(), now)
		return f.store.State().Snapshot().Node(nil, nodeA)
	}
	check(0)
	if n := check(2 * time.Hour); !n.InGrace {
		t.Fatalf("after the TTL, the node is %s, want it in its grace period", n.Status)
	}
	if n := check(24 * time.Hour); !n.InGrace {
		t.Fatalf("after a stall, the node is %s, want it in its grace period", n.Status)
	}
	for range time.Hour / time.Second {
		check(time.Second)
	}
	if n := check(0); n.Status != cluster.NodeStatusDown {
		t.Errorf("after listening for the grace period, the node is %s, want down", n.Status)
	}
}

// TestRoutesOfSilentNode checks when the replica on a silent node gets requests.
func TestRoutesOfSilentNode(t *testing.T) {
	for name, test := range map[string]struct {
		other, spare, restarting bool
		want                     bool
	}{
		"another replica is ready":  {other: true, restarting: true},
		"no room for a spare":       {want: true},
		"a spare is starting":       {spare: true},
		"the agent is coming again": {spare: true, restarting: true, want: true},
	} {
		t.Run(name, func(t *testing.T) {
			f := start(t, Config{})
			n := record(nodeA)
			if test.restarting {
				n.Attributes = map[string]string{cluster.AttrRestarting: "true"}
			}
			f.must(&state.RegisterNode{Node: n})
			f.attach(nodeB)
			f.push("fashion", 1)
			if test.other {
				f.place("other", nodeB, f.serving(1))
			}
			id := f.place("web", nodeA, f.serving(1))
			f.must(&state.UpdateNodeStatus{Updates: []state.NodeStatusUpdate{
				{NodeID: nodeA, Status: cluster.NodeStatusDisconnected, InGrace: true},
			}})
			a := *f.store.State().Snapshot().Alloc(nil, id)
			plan := &cluster.Plan{Stop: []*cluster.AllocStop{{AllocID: id, ClientStatus: cluster.AllocClientUnknown}}}
			if test.spare {
				a.ID = "spare"
				a.NodeID = nodeB
				a.PreviousAllocation = id
				plan.Place = []*cluster.Allocation{&a}
			}
			f.plan(f.store.State().Snapshot().OpenEvalsByJob(a.JobKey())[0].ID, plan)

			var routed []string
			for _, e := range derive(f.store.State().Snapshot(), nil, nil).models["fashion"].message.Versions[0].Endpoints {
				routed = append(routed, e.AllocId)
			}
			if got := slices.Contains(routed, id); got != test.want {
				t.Errorf("the routes list %v; want %s among them: %t", routed, id, test.want)
			}
		})
	}
}
