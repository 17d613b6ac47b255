package scheduler

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/scheduler/place"
)

// A lab is a world that follows the fair-share policy. Its jobs have names that are unique across teams.
type lab struct{ *world }

// inLab runs a test with a node for each number of GPUs, and the teams red and blue with the given quotas. A negative
// quota stands for none.
func inLab(t *testing.T, nodes []int, red, blue int64, test func(l lab)) {
	inWorld(t, func(w *world) {
		l := lab{w}
		l.must(&state.SetClusterMeta{ClusterID: "c", FairShare: true})
		for i, count := range nodes {
			l.node(fmt.Sprint("n", i), count)
		}
		l.team("red", red, nil)
		l.team("blue", blue, nil)
		test(l)
	})
}

func (l lab) team(name string, quota int64, meta map[string]string) {
	n := &cluster.Namespace{Name: name, Meta: meta}
	if quota >= 0 {
		n.Quota = name
		limit := &cluster.QuotaLimit{Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: quota}}}
		l.must(&state.UpsertQuotas{Quotas: []*cluster.Quota{{Name: name, Limits: []*cluster.QuotaLimit{limit}}}})
	}
	l.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{n}})
	l.must(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{Name: state.TeamPolicy(name, "member"), Rules: "#"}}})
}

func noBorrow(j *cluster.Job) { j.TaskGroups[0].Preempt = nil }

func submitter(name string) func(*cluster.Job) { return func(j *cluster.Job) { j.Submitter = name } }

func limitedTo(d time.Duration) func(*cluster.Job) {
	return func(j *cluster.Job) { j.TaskGroups[0].MaxRunDuration = d }
}

func onlyMemory(mib int) func(*cluster.Job) {
	return func(j *cluster.Job) { j.TaskGroups[0].Tasks[0].Resources = &cluster.Resources{CPU: 1, MemoryMB: mib} }
}

// submit registers a sweep as the planner writes it, with one GPU for each item unless that is changed.
func (l lab) submit(team, name string, items int, change ...func(*cluster.Job)) {
	j := service(name, 1, batch, onlyMemory(100), gpus(1))
	j.Namespace, j.Request = team, "{}"
	j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Reclaim: true}
	for _, c := range change {
		c(j)
	}
	for i := 1; i < items; i++ {
		g := cluster.Clone(j.TaskGroups[0])
		g.Name = fmt.Sprint("g", i)
		j.TaskGroups = append(j.TaskGroups, g)
	}
	time.Sleep(time.Second)
	l.run(j)
	l.agents()
}

// serve registers a model with one GPU for each replica.
func (l lab) serve(team, name string, replicas int) {
	version := &cluster.ModelVersion{Model: name, Digest: "sha256:" + strings.Repeat("0", 64)}
	l.must(&state.CreateModelVersion{Namespace: team, Version: version})
	j := service(name, replicas, gpus(1))
	j.Namespace = team
	j.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Name: name, Version: 1, Reference: name + ":1"}
	l.run(j)
	l.agents()
}

// running returns a job's allocations that run, oldest first.
func (l lab) running(job string) []*cluster.Allocation {
	all := slices.DeleteFunc(l.agents().Allocs(nil, ""), func(a *cluster.Allocation) bool {
		return a.JobID != job || a.Terminal()
	})
	slices.SortFunc(all, func(a, b *cluster.Allocation) int { return int(a.CreateIndex) - int(b.CreateIndex) })
	return all
}

// finish ends a job's oldest allocations, one at a time.
func (l lab) finish(job string, count int) {
	for range count {
		time.Sleep(time.Second)
		l.report(l.running(job)[0], cluster.AllocClientComplete, true)
	}
	l.agents()
}

// save reports a checkpoint of a job's oldest allocation.
func (l lab) save(job, path string) {
	a := l.running(job)[0]
	l.must(&state.UpdateAllocs{NodeID: a.NodeID, Allocs: []*cluster.Allocation{{
		ID: a.ID, Epoch: a.Epoch, ClientStatus: a.ClientStatus,
		Checkpoints: map[string]*cluster.Checkpoint{"t": {Path: path, Time: now()}},
	}}})
}

// want checks the number of allocations that each job runs, and of all that have been preempted so far.
func (l lab) want(running string, preempted int) {
	l.t.Helper()
	counts, evicted := map[string]int{}, 0
	for _, a := range l.agents().Allocs(nil, "") {
		if !a.Terminal() {
			counts[a.JobID]++
		}
		if a.DesiredStatus == cluster.AllocDesiredEvict {
			evicted++
		}
	}
	var got []string
	for _, job := range slices.Sorted(maps.Keys(counts)) {
		got = append(got, fmt.Sprint(job, "=", counts[job]))
	}
	if strings.Join(got, " ") != running || evicted != preempted {
		l.t.Fatalf("got %s after %d preemptions, want [%s] after %d\n%+v", got, evicted, running, preempted, l.queue())
	}
}

func (l lab) queue() *cluster.Queue {
	q, err := new(DryRuns).Queue(l.t.Context(), l.settle(), now())
	rxtest.Must(l.t, err)
	return q
}

func (l lab) wantQueue(want ...string) {
	l.t.Helper()
	var got []string
	for _, w := range l.queue().Waiting {
		got = append(got, fmt.Sprintf("%s (%d): %s", w.JobID, w.Items, w.Reason))
	}
	if !slices.Equal(got, want) {
		l.t.Errorf("got the queue %q, want %q", got, want)
	}
}

func TestGuarantees(t *testing.T) {
	for name, c := range map[string]struct {
		red, blue   int64
		alone, both string
		preempted   int
	}{
		"idle GPUs are lent":       {2, 6, "first=8", "first=2 second=6", 6},
		"quotas shrink":            {12, 4, "first=8", "first=6 second=2", 2},
		"unclaimed GPUs":           {-1, 3, "first=8", "first=5 second=3", 3},
		"no quotas":                {-1, -1, "first=8", "first=4 second=4", 4},
		"a quota of zero is a cap": {0, 2, "", "second=8", 0},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, []int{4, 4}, c.red, c.blue, func(l lab) {
				l.submit("red", "first", 10)
				l.want(c.alone, 0)
				l.submit("blue", "second", 10)
				l.want(c.both, c.preempted)
			})
		})
	}
}

func TestWorkThatDoesNotBorrow(t *testing.T) {
	inLab(t, []int{8}, 2, -1, func(l lab) {
		l.submit("blue", "unclaimed", 9, noBorrow)
		l.want("unclaimed=6", 0)
		l.finish("unclaimed", 9)
		l.submit("red", "firm", 3, noBorrow)
		l.team("red", 2, map[string]string{cluster.MetaMaxGPUs: "3"})
		l.submit("red", "capped", 3)
		l.submit("red", "huge", 1, gpus(4))
		l.want("capped=1 firm=2", 0)
		l.wantQueue("firm (1): the team's quota is in use", "capped (2): the team's quota is in use",
			"huge (1): larger than the team's quota")
	})
}

func TestSharesBlockNoMoreThanTheQuota(t *testing.T) {
	inLab(t, []int{1, 1, 1}, 1, 2, func(l lab) {
		l.submit("red", "spread", 3, noBorrow, func(j *cluster.Job) {
			j.Constraints = []*cluster.Constraint{{Operand: "distinct_hosts"}}
			j.TaskGroups[0].Tasks[0].Resources.Devices[0] = &cluster.RequestedDevice{Name: "nvidia/gpu-milli", Count: 100}
		})
		l.submit("red", "packed", 3, noBorrow, func(j *cluster.Job) {
			j.TaskGroups[0].Tasks[0].Resources.Devices[0] = &cluster.RequestedDevice{Name: "nvidia/gpu-milli", Count: 200}
		})
		l.submit("blue", "whole", 2)
		l.want("packed=3 spread=1 whole=2", 0)
	})
}

func TestModelPreempts(t *testing.T) {
	t.Run("borrowers, then its own runs", func(t *testing.T) {
		inLab(t, []int{4}, 2, 2, func(l lab) {
			l.submit("red", "own", 1)
			l.submit("blue", "other", 3)
			l.serve("red", "a", 1)
			l.want("a=1 other=2 own=1", 1)
			l.serve("red", "b", 2)
			l.want("a=1 b=1 other=2", 2)
			l.enablePreemption()
			l.submit("red", "urgent", 4, priority(100))
			l.want("a=1 b=1 urgent=2", 4)
		})
	})
	t.Run("inside a full quota", func(t *testing.T) {
		inLab(t, []int{1, 1, 2}, 2, 2, func(l lab) {
			l.submit("red", "own", 4, noBorrow)
			l.serve("red", "m", 1)
			l.want("m=1 own=1", 1)
		})
	})
}

func TestModelKeepsItsGPUThroughACrash(t *testing.T) {
	inLab(t, []int{1}, 1, 1, func(l lab) {
		l.serve("red", "m", 1)
		l.submit("blue", "run", 1, noBorrow)
		l.report(l.running("m")[0], cluster.AllocClientFailed, true)
		l.want("", 0)
		time.Sleep(time.Minute)
		l.want("m=1", 0)
	})
}

func TestDrainFindsRoomFirst(t *testing.T) {
	for _, quota := range []int64{1, 2} {
		for _, roomAppears := range []bool{true, false} {
			t.Run(fmt.Sprintf("quota %d, room %t", quota, roomAppears), func(t *testing.T) {
				inLab(t, []int{1}, quota, 1, func(l lab) {
					l.serve("red", "m", 1)
					l.node("other", 1)
					l.submit("blue", "run", 1, noBorrow)
					l.must(&state.UpdateDrain{NodeID: "n0", Strategy: &cluster.DrainStrategy{Deadline: time.Minute}})
					l.want("m=1 run=1", 0)

					if !roomAppears {
						time.Sleep(2 * time.Minute)
						l.want("run=1", 0)
					}
					l.finish("run", 1)
					l.want("m=1", 0)
					if got := l.running("m")[0].NodeID; got != "other" {
						t.Errorf("the replica is on %s, want the other node", got)
					}
				})
			})
		}
	}
}

func TestPrioritiesCountInsideATeam(t *testing.T) {
	inLab(t, []int{2}, 1, 1, func(l lab) {
		l.submit("blue", "other", 1, priority(1))
		l.submit("red", "low", 1, priority(45), noBorrow)
		l.submit("red", "high", 2, noBorrow)
		l.submit("red", "more", 1)
		l.want("high=1 other=1", 1)
	})
}

func TestPeopleTakeTurns(t *testing.T) {
	inLab(t, []int{2}, 6, 0, func(l lab) {
		l.submit("red", "ann", 10, submitter("ann"))
		l.submit("red", "bob", 10, submitter("bob"))
		l.wantQueue("bob (10): no free GPU", "ann (8): no free GPU")
		l.node("more", 4)
		l.want("ann=3 bob=3", 0)
	})
}

func TestPastUseSurvivesTheLeader(t *testing.T) {
	inLab(t, []int{1}, 1, 1, func(l lab) {
		l.submit("red", "older", 2)
		l.submit("blue", "newer", 1)
		time.Sleep(time.Minute)
		l.lead(false)
		l.finish("older", 1)
		l.lead(true)
		l.want("newer=1", 0)
	})
}

func TestLargeRunCollects(t *testing.T) {
	t.Run("borrowers fill the gap", func(t *testing.T) {
		inLab(t, []int{4}, 4, 4, func(l lab) {
			l.submit("red", "sweep", 20)
			l.submit("blue", "large", 1, gpus(4))
			l.finish("sweep", 1)
			l.want("sweep=4", 0)
			l.finish("sweep", 3)
			l.want("large=1", 3)
		})
	})
	t.Run("other work must end in time", func(t *testing.T) {
		inLab(t, []int{4}, 4, 4, func(l lab) {
			l.submit("red", "old", 2, noBorrow, limitedTo(time.Hour))
			l.submit("blue", "large", 1, gpus(4))
			l.submit("red", "long", 1, noBorrow)
			l.submit("red", "short", 1, noBorrow, limitedTo(time.Minute))
			l.want("old=2 short=1", 0)
			l.wantQueue("large (1): collecting room", "long (1): room is kept for an earlier run")
			if wait := time.Duration(l.queue().Waiting[0].Start - now()); wait.Round(10*time.Minute) != time.Hour {
				t.Errorf("the run starts in %v, want an hour", wait)
			}
			l.finish("short", 1)
			l.finish("old", 2)
			l.want("large=1", 0)
		})
	})
	for name, change := range map[string]func(*cluster.Job){"firm runs": noBorrow, "borrowers": priority(50)} {
		t.Run("quota against "+name, func(t *testing.T) {
			inLab(t, []int{8}, 2, 0, func(l lab) {
				l.team("red", 2, map[string]string{cluster.MetaMaxGPUs: "2"})
				l.submit("red", "sweep", 20, change, submitter("ann"))
				l.submit("red", "large", 1, gpus(2), submitter("bob"))
				l.finish("sweep", 2)
				if len(l.running("large")) != 1 {
					t.Errorf("the large run still waits: %+v", l.queue())
				}
			})
		})
	}
}

func TestLargeRunPausesOlderRuns(t *testing.T) {
	for name, c := range map[string]struct {
		team, checkpoint string
		wait             time.Duration
		want             string
		preempted        int
	}{
		"saved work":               {"red", "last.pt", 3 * time.Hour, "cpu=1 large=1", 1},
		"too early":                {"red", "last.pt", time.Hour, "cpu=1 old=1", 0},
		"unsaved work":             {"red", "", 3 * time.Hour, "cpu=1 old=1", 0},
		"another team's guarantee": {"blue", "last.pt", 3 * time.Hour, "cpu=1 old=1", 0},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, []int{2}, 2, 2, func(l lab) {
				l.submit(c.team, "old", 1)
				l.submit("red", "large", 1, gpus(2))
				time.Sleep(c.wait)
				l.save("old", c.checkpoint)
				l.submit("red", "cpu", 1, onlyMemory(10)) // starts a round
				l.want(c.want, c.preempted)
			})
		})
	}
}

func TestOverdueRunsCollect(t *testing.T) {
	inLab(t, []int{2}, 2, 0, func(l lab) {
		l.submit("red", "old", 1)
		l.submit("red", "a", 1, gpus(2), submitter("ann"))
		l.submit("red", "b", 1, gpus(2), submitter("bob"))
		l.submit("red", "c", 1, gpus(2), submitter("bob"))
		const collects, waits = " (1): collecting room", " (1): not enough free GPUs"
		l.wantQueue("a"+collects, "b"+waits, "c"+waits)
		time.Sleep(7 * time.Hour)
		l.wantQueue("a"+collects, "b"+collects, "c"+waits)
	})
}

func TestTeamWithItsGPUsCausesNoLargeLoss(t *testing.T) {
	inLab(t, []int{2}, 2, -1, func(l lab) {
		l.submit("red", "old", 1)
		l.submit("blue", "borrower", 1)
		l.node("small", 1)
		l.team("green", 1, nil)
		l.submit("red", "large", 1, gpus(2))
		l.submit("red", "filler", 1)
		time.Sleep(3 * time.Hour)
		l.save("old", "last.pt")
		l.submit("red", "cpu", 1, onlyMemory(10)) // starts a round
		l.want("borrower=1 cpu=1 filler=1 old=1", 0)

		l.finish("filler", 1)
		l.finish("old", 1)
		l.want("borrower=1 cpu=1 large=1", 1)
	})
}

func TestSmallerItemIsStillTried(t *testing.T) {
	inLab(t, []int{1}, 4, 0, func(l lab) {
		l.submit("red", "mixed", 1, func(j *cluster.Job) {
			small := cluster.Clone(j.TaskGroups[0])
			small.Name = "small"
			j.TaskGroups[0].Tasks[0].Resources.Devices[0].Count = 2
			j.TaskGroups = append(j.TaskGroups, small)
		})
		l.want("mixed=1", 0)
	})
}

func TestNeverWithinUnclaimedGPUs(t *testing.T) {
	for name, c := range map[string]struct {
		installed                  int
		borrows, autoscales, never bool
	}{
		"too few":     {installed: 4, never: true},
		"enough":      {installed: 5},
		"borrower":    {installed: 4, borrows: true},
		"no GPUs yet": {},
		"autoscaler":  {installed: 4, autoscales: true},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, []int{c.installed}, 3, -1, func(l lab) {
				if c.autoscales {
					n := &cluster.Namespace{Name: place.AutoscalerNamespace}
					l.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{n}})
				}
				j := service("run", 1, batch, gpus(2))
				j.Namespace = "blue"
				j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Reclaim: c.borrows}
				if got := place.NeverWithinQuota(l.settle(), j, j.TaskGroups[0]); (got != "") != c.never {
					l.t.Errorf("got the reason %q, want one: %t", got, c.never)
				}
			})
		})
	}
}

func TestVictimLosesTheLeast(t *testing.T) {
	inLab(t, []int{3}, 2, 1, func(l lab) {
		for _, name := range []string{"saves", "logs", "young"} {
			l.submit("red", name, 1)
			time.Sleep(time.Minute)
		}
		for job, path := range map[string]string{"saves": "last.pt", "logs": ""} {
			l.save(job, path)
		}
		l.submit("blue", "first", 1)
		l.want("first=1 logs=1 young=1", 1)

		l.finish("first", 1)
		l.submit("blue", "second", 1)
		l.want("logs=1 saves=1 second=1", 2) // the first victim is spared
	})
}

func TestRunStopsBorrowingAfterTwoLosses(t *testing.T) {
	inLab(t, []int{2}, 1, 1, func(l lab) {
		l.submit("red", "firm", 1, noBorrow)
		l.submit("red", "unlucky", 1)
		for i := range 2 {
			l.want("firm=1 unlucky=1", i)
			l.submit("blue", fmt.Sprint("owner", i), 1)
			l.finish(fmt.Sprint("owner", i), 1)
		}
		l.want("firm=1", 2)
		l.finish("firm", 1)
		l.want("unlucky=1", 2)
	})
}

func TestFreeGPUsKeepTheirMemory(t *testing.T) {
	for name, c := range map[string]struct {
		mib           int
		change        func(*cluster.Job)
		before, after string
		preempted     int
	}{
		"small items":      {1000, noBorrow, "cpu=2", "cpu=2 gpu=2", 0},
		"large borrowers":  {3000, priority(50), "cpu=1", "gpu=2", 1},
		"large, firm item": {3000, noBorrow, "", "gpu=2", 0},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, []int{2}, 0, 2, func(l lab) {
				l.submit("red", "cpu", 20, onlyMemory(c.mib), c.change)
				l.want(c.before, 0)
				l.submit("blue", "gpu", 2, onlyMemory(3750), gpus(1))
				l.want(c.after, c.preempted)
			})
		})
	}
}

func TestReleaseDoesNotWaitForASweep(t *testing.T) {
	inLab(t, []int{0}, 0, 0, func(l lab) {
		l.submit("red", "sweep", 20, onlyMemory(2000))
		l.submit("blue", "package", 1, onlyMemory(2000), noBorrow, func(j *cluster.Job) {
			j.Meta = map[string]string{cluster.MetaRelease: "true"}
		})
		l.want("package=1 sweep=4", 1)

		l.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: cluster.SystemNamespace}}})
		l.run(service("mlflow", 1, priority(90), func(j *cluster.Job) { j.Namespace = cluster.SystemNamespace }))
		l.want("mlflow=1 package=1 sweep=3", 2)
	})
}
