package scheduler

import (
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// asRun sets the policies of `rxvision run`.
func asRun(j *cluster.Job) {
	batch(j)
	j.TaskGroups[0].ReschedulePolicy = new(cluster.ReschedulePolicy)
	j.TaskGroups[0].Meta = map[string]string{cluster.MetaRequeue: "true"}
}

func (w *world) failWith(a *cluster.Allocation, cause cluster.Cause) {
	w.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{
		ID: a.ID, ClientStatus: cluster.AllocClientFailed, Cause: cause,
		TaskStates: map[string]*cluster.TaskState{"t": {State: cluster.TaskStateDead, Failed: true, FinishedAt: now()}},
	}}})
	w.settle()
}

func (w *world) explainRun() *cluster.Explanation {
	x, err := new(DryRuns).Explain(w.tb.Context(), w.settle(), key("run"), now())
	rxtest.Must(w.tb, err)
	return x
}

func TestAttemptsByCause(t *testing.T) {
	const endless = 12
	for name, c := range map[string]struct {
		job      func(*cluster.Job)
		cause    cluster.Cause
		attempts int
	}{
		"the script's exit": {asRun, cluster.CauseExit, 1},
		"its own limit":     {asRun, cluster.CauseLimit, 1},
		"an older agent":    {asRun, "", 1},
		"a failing setup":   {asRun, cluster.CauseSetup, cluster.MaxCountedFailures},
		"reboots":           {asRun, cluster.CauseShutdown, endless},
		"busy GPUs":         {asRun, cluster.CauseBusy, endless},
		"a job file":        {batch, cluster.CauseBusy, 2},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				w.node("n1", 0)
				w.run(service("run", 1, c.job))
				attempts := 0
				for ; attempts < endless && live(w.settle(), "run") != nil; attempts++ {
					w.failWith(live(w.settle(), "run")[0], c.cause)
					time.Sleep(65 * time.Second)
				}
				if attempts != c.attempts {
					t.Errorf("got %d attempts, want %d", attempts, c.attempts)
				}
			})
		})
	}
}

func TestRequeueBacksOffAndSaysWhy(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("run", 1, asRun))
		for _, seconds := range []time.Duration{1, 4, 16, 64, 64} {
			w.failWith(w.wantLive(w.settle(), "run", 1)[0], cluster.CauseShutdown)
			time.Sleep(seconds * time.Second / 2)
			w.wantLive(w.settle(), "run", 0)
			if status := w.settle().Job(nil, key("run")).Status; status == cluster.JobStatusDead {
				t.Fatal("the job is dead during its backoff")
			}
			if waits := w.explainRun().Waits; len(waits) != 1 || !strings.Contains(waits[0].Why, "its host shut down") {
				t.Errorf("got the waits %+v, want one that names the shutdown", waits)
			}
			time.Sleep(seconds*time.Second/2 + time.Second/10)
		}
	})
}

func TestGangRequeuesForAnyMember(t *testing.T) {
	for name, order := range map[string][]cluster.Cause{
		"the node reports first": {cluster.CauseShutdown, cluster.CauseExit},
		"a peer notices first":   {cluster.CauseExit, cluster.CauseShutdown},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				w.node("n1", 0)
				w.run(service("run", 2, asRun, gang))
				for i, a := range w.wantLive(w.agents(), "run", 2) {
					w.failWith(a, order[i])
				}
				time.Sleep(time.Minute)
				w.wantLive(w.settle(), "run", 2)
			})
		})
	}
}

func TestTakenGPU(t *testing.T) {
	inWorld(t, func(w *world) {
		takenBy := func(users ...string) {
			w.changeNode("n1", func(n *cluster.Node) {
				for i, d := range n.NodeResources.Devices[0].Instances {
					d.TakenBy = users[i]
				}
			})
		}
		w.node("n1", 2)
		takenBy("ada", "ada")
		w.run(service("run", 1, asRun, gpus(1)))
		w.wantLive(w.settle(), "run", 0)

		g := w.explainRun().Groups[0]
		if g.Start.Never {
			t.Error("the run is said to never fit, although it only has to wait")
		}
		if len(g.Unfit) != 2 || g.Unfit[0].Why != cluster.DeviceTaken {
			t.Errorf("got the devices %+v, want two taken ones without their user", g.Unfit)
		}

		takenBy("ada", "")
		time.Sleep(time.Second)
		snap := w.settle()
		w.wantLive(snap, "run", 1)[0].AllocatedResources.Devices(func(id string) bool {
			if user := snap.Node(nil, "n1").Device(id).TakenBy; user != "" {
				t.Errorf("the run got the GPU of %s", user)
			}
			return true
		})
	})
}

func TestRunWaitsForTheOnlyNodeToBoot(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 1)
		w.changeNode("n1", func(n *cluster.Node) {
			n.Interruption = &cluster.Interruption{Code: cluster.ReasonShutdown, Reason: "reboot", At: now().Add(time.Minute)}
		})
		for count, want := range map[uint64]bool{1: false, 2: true} {
			w.run(service("run", 1, asRun, gpus(count)))
			if got := w.explainRun().Groups[0].Start.Never; got != want {
				t.Errorf("with %d GPUs, Never is %t, want %t", count, got, want)
			}
		}
	})
}

func TestShutdownIsADrain(t *testing.T) {
	for _, disabled := range []string{"never", "before", "during"} {
		t.Run("an operator disables the node: "+disabled, func(t *testing.T) {
			inWorld(t, func(w *world) {
				disable := func(when string) {
					if when == disabled {
						w.must(&state.UpdateEligibility{NodeID: "n1", Eligibility: cluster.NodeIneligible})
					}
				}
				w.node("n1", 0)
				w.run(service("run", 1, asRun))
				first := w.wantLive(w.agents(), "run", 1)[0]
				w.node("n2", 0)

				disable("before")
				w.changeNode("n1", func(n *cluster.Node) {
					n.Interruption = &cluster.Interruption{Code: cluster.ReasonShutdown, Reason: "reboot", At: now().Add(time.Minute)}
				})
				snap := w.agents()
				if next := w.wantLive(snap, "run", 1)[0]; next.NodeID != "n2" {
					t.Errorf("the run is on %s, want n2", next.NodeID)
				}
				if got := snap.Alloc(nil, first.ID).Cause; got != cluster.CauseShutdown {
					t.Errorf("got the cause %q, want a shutdown", got)
				}

				disable("during")
				w.changeNode("n1", func(n *cluster.Node) { n.Interruption = nil })
				if got, want := w.settle().Node(nil, "n1").Ready(), disabled == "never"; got != want {
					t.Errorf("after the boot, Ready() = %t, want %t", got, want)
				}
			})
		})
	}
}
