package capacity_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/scheduler/capacity"
)

// inRegion runs a test in virtual time.
func inRegion(t *testing.T, groups []*capacity.Group, test func(*region)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(newRegion(t, groups...)) })
}

func oneGroup() []*capacity.Group { return []*capacity.Group{group("small", 1, 1)} }

func TestFromZeroToZero(t *testing.T) {
	groups := []*capacity.Group{group("small", 1, 1), group("large", 4, 5), group("spot", 1, 0.3, spot)}
	inRegion(t, groups, func(r *region) {
		reg := prometheus.NewRegistry()
		r.control("a", new(link), func(c *capacity.Config) { c.Registerer = reg })
		r.submit(spec{id: "logs", job: `type = "system"`, group: `meta { rx_spot = "allow" }`})
		time.Sleep(time.Minute)
		r.expectLaunches("")

		// The spot node joins first. Otherwise "cheap" could take a node that was meant for "web", which buys another.
		r.cloud.script("small", script{boot: 10 * time.Second})
		r.submit(spec{id: "web", count: 2, gpus: 1})
		r.submit(spec{id: "cheap", gpus: 1, job: `meta { rx_spot = "allow" }`})
		time.Sleep(time.Second)
		if got := r.cloud.alive(); got != 3 {
			r.Errorf("%d nodes were requested after one second, want 3", got)
		}
		r.awaitCause("web", 2, capacity.CauseStarting, "")
		r.awaitRunning("web", 2)
		r.awaitRunning("cheap", 1)
		r.awaitRunning("logs", 3)
		time.Sleep(5 * time.Minute)
		r.check(testutil.GatherAndCompare(reg, strings.NewReader(`
			# HELP rxvision_capacity_cost Price per hour of a node pool's instances, including requested ones.
			# TYPE rxvision_capacity_cost gauge
			rxvision_capacity_cost{node_pool="default"} 2.3
		`), "rxvision_capacity_cost"))

		r.stopJob("web")
		r.stopJob("cheap")
		time.Sleep(testPolicy.IdleTimeout - time.Second)
		if got := r.running("logs"); got != 3 {
			r.Errorf("%d nodes are left before the idle timeout, want 3", got)
		}
		r.awaitEmpty()
		r.expectLaunches("small:2 spot:1")
	})
}

func TestFallbackWithoutCapacity(t *testing.T) {
	groups := []*capacity.Group{
		group("sold-out", 1, 0.3, spot), group("silent", 1, 0.4, spot), group("refuses", 1, 1), group("dear", 1, 2),
	}
	inRegion(t, groups, func(r *region) {
		r.cloud.script("sold-out", script{soldOut: true})
		r.cloud.script("silent", script{silent: true})
		r.cloud.script("refuses", script{refuses: true})
		r.control("a", new(link))
		r.submit(spec{id: "web", count: 3, gpus: 1, job: `meta { rx_spot = "allow" }`})
		start := time.Now()
		r.awaitRunning("web", 3)
		if took := time.Since(start); took > 5*time.Minute {
			r.Errorf("the fallback took %s of virtual time", took)
		}
		r.expectLaunches("dear:3")

		r.submit(spec{id: "picky", gpus: 1, job: `meta { rx_spot = "require" }`})
		r.awaitCause("picky", 1, capacity.CauseLimited, "launch failed: insufficient capacity")
		r.cloud.script("sold-out", script{})
		r.awaitRunning("picky", 1)
		r.expectLaunches("dear:3 sold-out:1")
	})
}

func TestSlowCloud(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.cloud.script("small", script{boot: 8 * time.Minute})
		r.cloud.edit(func() { r.cloud.lag = 60 })
		r.control("a", new(link))
		for i := range 6 { // four of them share a node
			r.submit(spec{id: fmt.Sprint(i), resources: `device "nvidia/gpu-milli" { count = 250 }`})
			time.Sleep(20 * time.Second)
		}
		for i := range 6 {
			r.awaitRunning(fmt.Sprint(i), 1)
		}
		for i := range 6 {
			r.stopJob(fmt.Sprint(i))
		}
		r.awaitEmpty()
		time.Sleep(5 * time.Minute)
		r.expectLaunches("small:2")
	})
}

func TestBrokenInstancesAreReplaced(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.cloud.script("small", script{deliver: func(nth int, n *cluster.Node) bool {
			switch nth {
			case 1:
				n.NodeResources.Devices = nil
			case 2:
				n.NodeResources.Devices[0].Instances[0].Healthy = false
			}
			return nth > 0
		}})
		r.control("a", new(link))
		r.submit(spec{id: "web", gpus: 1})
		r.awaitRunning("web", 1)
		r.expectLaunches("small:4")
		if r.cloud.alive() != 1 || len(r.nodes()) != 1 {
			r.Errorf("%d instances and %d nodes are left, want one of each", r.cloud.alive(), len(r.nodes()))
		}

		// One good instance restores the group's standing.
		r.submit(spec{id: "more", count: 3, gpus: 1})
		r.awaitCause("more", 3, capacity.CauseStarting, "")
	})
}

func TestBrokenImageHasBoundedCost(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.cloud.script("small", script{deliver: func(_ int, n *cluster.Node) bool {
			n.NodeResources.Devices = nil
			return true
		}})
		stop := r.control("a", new(link))
		r.submit(spec{id: "web", count: 5, gpus: 1})
		time.Sleep(20 * time.Minute)
		stop() // the next controller must remember the failures
		r.control("b", new(link))
		time.Sleep(20 * time.Minute)
		r.expectLaunches("small:12") // twice five, then one at a time
		r.awaitCause("web", 5, capacity.CauseLimited, "has 0 of 1 healthy GPUs")
		r.awaitEmpty()
	})
}

func TestLostInstance(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.control("a", new(link))
		r.submit(spec{id: "web", gpus: 1})
		r.awaitRunning("web", 1)
		r.cloud.edit(func() { r.cloud.end(r.cloud.machines[0]) })
		r.await("only the replacement is left", func() bool {
			nodes := r.nodes()
			return len(nodes) == 1 && nodes[0].Name == "small-1" && r.running("web") == 1
		})
		r.expectLaunches("small:2")
	})
}

// The nodes have less memory than their group promises, so the first one must be the last.
func TestOverstatedMachine(t *testing.T) {
	inRegion(t, []*capacity.Group{group("small", 1, 1), group("large", 4, 5)}, func(r *region) {
		r.cloud.script("small", script{deliver: func(_ int, n *cluster.Node) bool {
			n.NodeResources.Memory.MemoryMB = 31_000
			return true
		}})
		r.control("a", new(link))
		r.submit(spec{id: "web", gpus: 1, resources: "memory = 32000"})
		r.awaitRunning("web", 1)
		r.await("the small node is gone", func() bool { return len(r.nodes()) == 1 })
		r.expectLaunches("large:1 small:1")
	})
}

// The planner does not count distinct_property, so it expects the second allocation to fit on a new node.
func TestStalledWork(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.control("a", new(link))
		r.submit(spec{id: "web", count: 2, gpus: 1, group: `constraint { distinct_property = "${node.datacenter}" }`})
		r.awaitCause("web", 1, capacity.CauseStalled, "rxvision job explain")
		time.Sleep(20 * time.Minute)
		r.expectLaunches("small:2")
		if got := r.cloud.alive(); got != 1 {
			r.Errorf("%d instances are left, want 1", got)
		}
	})
}

// limitGPUs gives the default namespace a quota.
func (r *region) limitGPUs(gpus int64) {
	limit := &cluster.QuotaLimit{Region: "global", Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: gpus}}}
	r.apply(&state.UpsertQuotas{Quotas: []*cluster.Quota{{Name: "q", Limits: []*cluster.QuotaLimit{limit}}}})
	r.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "default", Quota: "q"}}})
}

func TestQuotaLimitsDemand(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.limitGPUs(3)
		r.control("a", new(link))
		r.submit(spec{id: "web", count: 50, gpus: 1})
		r.awaitCause("web", 47, capacity.CauseQuota, "")
		r.awaitRunning("web", 3)
		time.Sleep(time.Minute)
		r.expectLaunches("small:3")
	})
}

func TestBorrowersGetNoNodes(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.apply(&state.SetClusterMeta{ClusterID: "c", FairShare: true})
		r.limitGPUs(2)
		member := &cluster.ACLPolicy{Name: state.TeamPolicy("default", "member"), Rules: "#"}
		r.apply(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{member}})
		r.control("a", new(link))

		job := spec{id: "train", count: 10, gpus: 1, job: `type = "batch"`}.parse()
		job.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Reclaim: true}
		r.apply(&state.RegisterJob{Job: job, EvalID: "train"})
		if _, most := r.state.Snapshot().GPULimits("default"); most != nil {
			r.Fatalf("got a cap of %d GPUs, want a team that may borrow", *most)
		}
		r.awaitRunning("train", 2)
		time.Sleep(time.Minute)
		r.expectLaunches("small:2")
	})
}

func TestGangStartsTogether(t *testing.T) {
	inRegion(t, []*capacity.Group{group("large", 4, 4)}, func(r *region) {
		r.cloud.script("large", script{deliver: func(nth int, _ *cluster.Node) bool { return nth != 1 }})
		r.control("a", new(link))
		r.submit(spec{id: "train", count: 3, gpus: 4, job: `type = "batch"`, group: gang})
		r.awaitRunning("train", 3)
		r.expectLaunches("large:4") // the good nodes are kept for longer than the idle timeout
	})
}

func TestPlacementRacesWithRemoval(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		var once sync.Once
		r.control("a", &link{before: func(req *http.Request) bool {
			if strings.HasSuffix(req.URL.Path, "/eligibility") {
				once.Do(func() {
					r.submit(spec{id: "late", gpus: 1})
					time.Sleep(2 * time.Second)
				})
			}
			return false
		}})
		r.submit(spec{id: "web", gpus: 1})
		r.awaitRunning("web", 1)
		r.stopJob("web")
		r.awaitRunning("late", 1)
		time.Sleep(10 * time.Minute)
		if n := r.nodes()[0]; !n.Ready() || n.LastDrain != nil || r.running("late") != 1 {
			r.Errorf("the node is %s with the drain %+v, want it untouched", n.SchedulingEligibility, n.LastDrain)
		}
		r.expectLaunches("small:1")
	})
}

func TestForgedMeta(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.control("a", new(link))
		r.submit(spec{id: "web", gpus: 1})
		r.awaitRunning("web", 1)
		claims := map[string][2]string{
			"thief": {"small", "small-0"}, "ghost": {"small", "i-404"}, "foreign": {"other", "small-0"}, "static": {},
		}
		for name, claim := range claims {
			n := nodeOf(group("", 0, 0), name)
			n.Meta = map[string]string{capacity.MetaGroup: claim[0], capacity.MetaInstance: claim[1]}
			r.apply(&state.RegisterNode{Node: n})
		}
		time.Sleep(15 * time.Minute)
		for _, n := range r.nodes() {
			if !n.Ready() {
				r.Errorf("node %s is not ready", n.Name)
			}
		}
		if len(r.nodes()) != 5 || r.running("web") != 1 {
			r.Errorf("%d nodes and %d allocations are left, want 5 and 1", len(r.nodes()), r.running("web"))
		}
		if notes := fmt.Sprint(r.report().Notes); !strings.Contains(notes, "several nodes claim instance small-0") {
			r.Errorf("the notes are %s", notes)
		}
		r.expectLaunches("small:1")
	})
}

func TestFailover(t *testing.T) {
	inRegion(t, []*capacity.Group{group("small", 1, 1), group("other", 1, 2)}, func(r *region) {
		// The first controller loses the servers as soon as it has asked for nodes, and the cloud is slow to list them.
		first := new(link)
		r.cloud.script("small", script{boot: 2 * time.Minute})
		r.cloud.edit(func() {
			r.cloud.lag = 90
			r.cloud.resized = func() { first.cut.Store(true) }
		})
		r.control("a", first)
		time.Sleep(time.Second)
		stop := r.control("b", new(link))
		time.Sleep(2 * time.Minute)
		if got := r.report().Controller; got != "a" {
			r.Fatalf("controller %q acts, want a", got)
		}
		r.submit(spec{id: "web", count: 2, gpus: 1})
		r.await("b acts", func() bool { return r.report().Controller == "b" })
		r.submit(spec{id: "more", gpus: 1})
		r.awaitRunning("web", 2)
		r.awaitRunning("more", 1)

		// A controller that stops in the middle of a removal hands it over.
		r.cloud.edit(func() { r.cloud.resized = func() {} })
		first.cut.Store(false)
		r.stopJob("web")
		r.stopJob("more")
		for r.nodes()[0].Ready() {
			time.Sleep(100 * time.Millisecond)
		}
		stop()
		r.awaitEmpty()
		time.Sleep(3 * time.Minute)
		r.expectLaunches("small:3")
	})
}

// A controller whose write is delayed beyond its lock must not go on to call the cloud.
func TestReplacedControllerStops(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		resizes := 0
		r.cloud.edit(func() { r.cloud.resized = func() { resizes++ } })
		r.control("a", new(link))
		time.Sleep(10 * time.Second)
		takeOver := map[string]any{"Namespace": capacity.Namespace, "Items": map[string]string{"json": "{}"}}
		r.check(r.admin.Call(r.Context(), http.MethodPut, []string{"var", "state"}, nil, takeOver, nil))
		r.submit(spec{id: "web", gpus: 1})
		time.Sleep(2 * time.Second)
		r.cloud.edit(func() {
			if resizes > 0 {
				r.Error("the controller acted on an outdated state")
			}
		})
		r.awaitRunning("web", 1) // in a new term
	})
}

func TestDryRun(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		var log bytes.Buffer
		readOnly := &link{before: func(req *http.Request) bool {
			if req.Method != http.MethodGet {
				r.Errorf("the dry run sent %s %s", req.Method, req.URL)
			}
			return false
		}}
		stop := r.control("a", readOnly, func(c *capacity.Config) {
			c.DryRun = true
			c.Log = slog.New(slog.NewTextHandler(&log, nil))
		})
		r.submit(spec{id: "web", count: 2, gpus: 1})
		time.Sleep(5 * time.Minute)
		stop()
		if strings.Count(log.String(), "\n") != 1 || !strings.Contains(log.String(), `action=resize group=small size=2`) {
			r.Errorf("the log is:\n%s", &log)
		}
		r.expectLaunches("")
	})
}

func TestTokenHasLeastPrivilege(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		r.submit(spec{id: "web", gpus: 1})
		time.Sleep(time.Second)
		client := r.client(r.token, new(link))
		var demand json.RawMessage
		r.check(client.Call(r.Context(), http.MethodGet, []string{"operator", "demand"}, nil, nil, &demand))
		if text := string(demand); !strings.Contains(text, `"web"`) || strings.Contains(text, "hunter2") {
			r.Errorf("want the job without its environment, got %s", text)
		}
		for _, call := range []string{
			"GET job/web", "DELETE job/web", "PUT intro-tokens", "PUT var/state", "GET acl/tokens", "GET operator/snapshot",
		} {
			method, path, _ := strings.Cut(call, " ")
			err := client.Call(r.Context(), method, strings.Split(path, "/"), nil, struct{}{}, nil)
			if cluster.CodeOf(err) != cluster.CodeForbidden {
				r.Errorf("%s: got %v, want a denial", call, err)
			}
		}
	})
}

// TestUnreliableCalls loses requests to the cloud, and responses from the cloud and the servers.
func TestUnreliableCalls(t *testing.T) {
	inRegion(t, oneGroup(), func(r *region) {
		var mu sync.Mutex
		random := rand.New(rand.NewPCG(rxtest.Seed(t), 0))
		oneIn := func(n int) bool {
			mu.Lock()
			defer mu.Unlock()
			return random.IntN(n) == 0
		}
		r.cloud.edit(func() {
			r.cloud.lag = 15
			r.cloud.fail = func() bool { return oneIn(4) }
		})
		for _, name := range []string{"a", "b"} {
			r.control(name, &link{before: func(*http.Request) bool { return oneIn(10) }})
		}
		for i := range 5 {
			r.submit(spec{id: fmt.Sprint(i), count: 2, gpus: 1})
			time.Sleep(15 * time.Second)
		}
		for i := range 5 {
			r.awaitRunning(fmt.Sprint(i), 2)
		}
		r.expectLaunches("small:10")
		for i := range 5 {
			r.stopJob(fmt.Sprint(i))
		}
		r.awaitEmpty()
	})
}

// TestRequestLatency measures the real time from the registration of a job to the request for a node, in a region
// whose nodes are all full and all managed. "make bench-demand" runs it with 1,000 nodes.
func TestRequestLatency(t *testing.T) {
	const perNode = 100
	nodes := 10
	if rxtest.InLongTier() {
		nodes = 1000
	}
	g := group("cpu", 0, 1, limits(capacity.Limits{MaxNodes: 2000}))
	g.MaxSize = 2000
	r := newRegion(t, g)
	requested := make(chan time.Time, 100)
	r.cloud.edit(func() {
		r.cloud.scripts[g.Name] = script{silent: true}
		r.cloud.resized = func() { requested <- time.Now() }
		for i := range nodes {
			g.Instances = append(g.Instances, fmt.Sprint("i-", i))
			r.apply(&state.RegisterNode{Node: nodeOf(g, g.Instances[i])})
		}
		g.Size = nodes
	})
	for i := range nodes / 10 {
		r.submit(spec{id: fmt.Sprint("fill-", i), count: 10 * perNode, job: `type = "batch"`, resources: "cpu = 200"})
	}
	r.await("the nodes are full", func() bool { return len(r.state.Snapshot().Allocs(nil, "")) == nodes*perNode })
	r.control("a", new(link), func(c *capacity.Config) { c.Policy.LaunchTimeout = time.Hour })
	r.await("the controller acts", func() bool { return r.report().Controller != "" })
	var slowest time.Duration
	for i := range 3 + nodes/50 {
		start := time.Now()
		r.submit(spec{id: fmt.Sprint("new-", i), resources: "cpu = 20000"})
		select {
		case at := <-requested:
			slowest = max(slowest, at.Sub(start))
		case <-time.After(5 * time.Minute):
			t.Fatalf("no node was requested; the status is %+v", r.report())
		}
	}
	t.Logf("MEASURED waiting work to the request for a node, with %d allocations on %d nodes: at most %s",
		nodes*perNode, nodes, slowest.Round(time.Millisecond))
}
