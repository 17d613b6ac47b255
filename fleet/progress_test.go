//go:build !race

package fleet

import (
	"fmt"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// sessionsOf returns the sessions of a server.
func (r *region) sessionsOf(id string) map[*session]bool {
	s := r.members[id].srv
	s.mu.Lock()
	defer s.mu.Unlock()
	all := map[*session]bool{}
	for _, sess := range s.sessions {
		all[sess] = true
	}
	return all
}

// lagBy commits one entry per second for the given time. The given servers apply each entry only after the delay.
func (r *region) lagBy(delay, lasts time.Duration, ids ...string) {
	for end := time.Now().Add(lasts); time.Now().Before(end); time.Sleep(time.Second) {
		r.change(func() {
			for _, id := range ids {
				m := r.members[id]
				m.lags = true
				for m.at < len(r.log)-int(delay.Seconds()) {
					m.applyNext()
				}
			}
		})
		changed := &cluster.Namespace{Name: "busy", Description: fmt.Sprint(r.length())}
		r.must(&cluster.UpsertNamespaces{Namespaces: []*cluster.Namespace{changed}})
	}
}

// TestLaggingServerShedsNodes delays the state of a follower that still talks to its peers, as a slow disk does.
func TestLaggingServerShedsNodes(t *testing.T) {
	bubble(t, func(t *testing.T) {
		r := newRegion(t, 3, nil)
		s := r.attach(numNodes)
		if len(r.sessionsOf("s3")) == 0 {
			t.Fatal("s3 has no nodes to lose")
		}
		const delay = 2 * maxStateAge
		r.lagBy(delay, maxStateAge+DefaultTTL, "s3")
		if left := len(r.sessionsOf("s3")); left != 0 || s.Stats().Attached != numNodes {
			t.Fatalf("%d nodes are left on the lagging server, and %d are attached", left, s.Stats().Attached)
		}

		// It reaches each index in the end, but stays behind. Its peers must not try to give it its share of nodes.
		before := r.sessionsOf("s1")
		r.lagBy(delay, 3*minSessionAge, "s3")
		after := r.sessionsOf("s1")
		for sess := range before {
			if !after[sess] {
				t.Fatalf("node %s had to leave s1: %v", sess.nodeID, sess.ctx.Err())
			}
		}
		if back := len(r.sessionsOf("s3")); back != 0 {
			t.Errorf("%d nodes have returned to the lagging server", back)
		}

		r.change(func() { r.members["s3"].lags = false })
		r.until(time.Minute, "nodes return to s3", func() bool { return len(r.sessionsOf("s3")) > 0 })
		r.neverDown(DefaultTTL, numNodes)
	})
}

func TestLaggingServersKeepNodes(t *testing.T) {
	for _, c := range []struct {
		name    string
		delay   time.Duration
		servers []string
	}{
		{"within the limit", maxStateAge - 3*time.Second, []string{"s3"}},
		{"all followers", 2 * maxStateAge, []string{"s2", "s3"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				r := newRegion(t, 3, nil)
				r.attach(numNodes)
				before := len(r.sessionsOf("s3"))
				r.lagBy(c.delay, time.Minute, c.servers...)
				if after := len(r.sessionsOf("s3")); before == 0 || after != before {
					t.Errorf("s3 had %d nodes, and now has %d", before, after)
				}
			})
		})
	}
}
