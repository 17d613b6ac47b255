package capacity_test

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/capacity"
)

const movable = "rx_checkpoint = true\nrx_movable = true\n"

func fourGPUs() []*capacity.Group { return []*capacity.Group{group("large", 4, 4)} }

func training(meta string) spec {
	return spec{id: "train", gpus: 2, job: `type = "batch"`, group: "meta {\n" + meta + "\n}\n"}
}

func (r *region) allocs(id string) []*cluster.Allocation {
	return r.state.Snapshot().AllocsByJob(nil, cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: id})
}

// scatter fills a first node with the jobs "web" and "filler", and runs train on a second.
func (r *region) scatter(train spec) {
	for _, s := range []spec{{id: "web", gpus: 2}, {id: "filler", gpus: 2}, train} {
		r.submit(s)
		r.awaitRunning(s.id, 1)
	}
}

// save stores a checkpoint of the job "train", as its agent would.
func (r *region) save(size int64) {
	for _, a := range r.allocs("train") {
		if a.Terminal() {
			continue
		}
		part := &cluster.CheckpointPart{Manifest: a.ID, Size: size, Tree: &cluster.CheckpointTree{All: "a", Saves: "a"}}
		r.apply(&state.ReportCheckpoint{AllocID: a.ID, Report: cluster.CheckpointReport{Open: true}})
		r.apply(&state.ReportCheckpoint{AllocID: a.ID, Report: cluster.CheckpointReport{Add: part}})
		r.apply(&state.UpdateAllocs{NodeID: a.NodeID, Allocs: []*cluster.Allocation{{
			ID: a.ID, NodeID: a.NodeID, Epoch: a.Epoch, ClientStatus: a.ClientStatus,
			Checkpoints: map[string]*cluster.Checkpoint{"t": {Time: cluster.TimeOf(time.Now()), Path: "last"}},
		}}})
	}
}

// expectMoves waits for longer than a move takes. It then checks how often "train" has moved, and the nodes left.
func (r *region) expectMoves(moves, nodes int) {
	r.Helper()
	time.Sleep(3 * testPolicy.IdleTimeout)
	if got := len(r.allocs("train")) - 1; got != moves {
		r.Errorf("the job has moved %d times, want %d", got, moves)
	}
	if got := r.running("train"); got != 1 {
		r.Errorf("the job runs %d allocations, want 1", got)
	}
	if got := r.cloud.alive(); got != nodes {
		r.Errorf("%d instances are left, want %d", got, nodes)
	}
	for _, n := range r.nodes() {
		if !n.Ready() {
			r.Errorf("node %s takes no work", n.Name)
		}
	}
}

func TestMove(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		meta, group string
		size        int64
		unsaved     bool
		before      func(*region)
		moves       int
	}{
		"movable":          {moves: 1},
		"not movable":      {meta: "rx_checkpoint = true"},
		"no checkpoint":    {unsaved: true},
		"huge checkpoint":  {size: 100 << 30},
		"long grace":       {meta: movable + `rx_preempt_grace = "30m"`},
		"minimum run time": {meta: movable + `rx_min_runtime = "1h"`},
		"run time limit":   {meta: movable + `rx_max_run_duration = "1h"`},
		"distinct hosts":   {group: `constraint { distinct_hosts = true }`},
		"fits nowhere":     {group: constraint("${node.unique.name}", "!=", "large-0")},
		"beside other work": {before: func(r *region) {
			r.submit(spec{id: "other", group: constraint("${node.unique.name}", "=", "large-1")})
			r.awaitRunning("other", 1)
		}},
		"checkpoint deleted": {before: func(r *region) {
			set := r.state.Snapshot().CheckpointSets(nil, cluster.DefaultNamespace)[0]
			r.apply(&state.DeleteCheckpoints{Key: set.Key, IDs: []string{set.Stored[0].ID()}})
		}},
		"pool minimum": {before: func(r *region) { r.cloud.edit(func() { r.cloud.groups[0].Limits.MinNodes = 2 }) }},
	} {
		t.Run(name, func(t *testing.T) {
			inRegion(t, fourGPUs(), func(r *region) {
				r.control("a", new(link))
				train := training(cmp.Or(test.meta, movable))
				train.group += test.group
				r.scatter(train)
				if !test.unsaved {
					r.save(test.size)
				}
				if test.before != nil {
					test.before(r)
				}
				r.stopJob("filler")
				r.expectMoves(test.moves, 2-test.moves)
				r.expectLaunches("large:2")
			})
		})
	}
}

// TestMoveIsCheckedAgain submits a job between the decision to move and the cordon.
func TestMoveIsCheckedAgain(t *testing.T) {
	t.Parallel()
	for name, node := range map[string]string{"it takes the room": "large-0", "it joins the work": "large-1"} {
		t.Run(name, func(t *testing.T) {
			inRegion(t, fourGPUs(), func(r *region) {
				intrude := sync.OnceFunc(func() {
					r.submit(spec{id: "late", gpus: 1, group: constraint("${node.unique.name}", "=", node)})
					time.Sleep(2 * time.Second)
				})
				r.control("a", &link{before: func(req *http.Request) bool {
					if strings.HasSuffix(req.URL.Path, "/eligibility") {
						intrude()
					}
					return false
				}})
				r.scatter(training(movable))
				r.save(0)
				r.stopJob("filler")
				r.expectMoves(0, 2)
				if got := len(r.allocs("late")); got != 1 {
					r.Errorf("the late job has had %d allocations, want 1", got)
				}
			})
		})
	}
}

func TestMovedWorkIsLeftAlone(t *testing.T) {
	inRegion(t, fourGPUs(), func(r *region) {
		r.control("a", new(link))
		r.scatter(training(movable))
		r.save(0)
		r.expectMoves(0, 2) // no room
		r.stopJob("filler")
		r.await("a node's event explains the move", func() bool {
			explains := func(e *cluster.NodeEvent) bool { return strings.Contains(e.Details["reason"], "saves about") }
			return slices.ContainsFunc(r.nodes(), func(n *cluster.Node) bool { return slices.ContainsFunc(n.Events, explains) })
		})
		r.expectMoves(1, 1)

		r.submit(spec{id: "next", gpus: 2})
		r.awaitRunning("next", 1)
		r.stopJob("web")
		r.save(0)
		r.expectMoves(1, 2)
		time.Sleep(15 * time.Minute)
		r.expectMoves(2, 1)
	})
}

// TestLookAhead submits 16 jobs that each need a node.
func TestLookAhead(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		lookAhead, interval time.Duration
		maxNodes            int
		lastWaits           bool
		launches            int
	}{
		"steady arrivals": {lookAhead: 2 * time.Minute, interval: time.Minute, maxNodes: 99, launches: 18},
		"at the limit":    {lookAhead: 2 * time.Minute, interval: time.Minute, maxNodes: 16, launches: 16},
		"one burst":       {lookAhead: 2 * time.Minute, maxNodes: 99, lastWaits: true, launches: 16},
		"turned off":      {interval: time.Minute, maxNodes: 99, lastWaits: true, launches: 16},
	} {
		t.Run(name, func(t *testing.T) {
			groups := []*capacity.Group{group("small", 1, 1, limits(capacity.Limits{MaxNodes: test.maxNodes}))}
			inRegion(t, groups, func(r *region) {
				r.control("a", new(link), func(c *capacity.Config) { c.Policy.LookAhead = test.lookAhead })
				for i := range 16 {
					time.Sleep(test.interval)
					r.submit(spec{id: fmt.Sprint("job", i), gpus: 1})
				}
				time.Sleep(5 * time.Second)
				if waits := r.running("job15") == 0; waits != test.lastWaits {
					r.Errorf("the last job waits: %t, want %t", waits, test.lastWaits)
				}
				r.awaitRunning("job15", 1)
				r.await("the unused nodes are gone", func() bool { return r.cloud.alive() == 16 })
				r.expectLaunches(fmt.Sprint("small:", test.launches))
			})
		})
	}
}
