package scheduler

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/uuid"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// scraped is a world whose metrics can be read.
type scraped struct {
	*world
	registry *prometheus.Registry
}

func inScrapedWorld(t *testing.T, test func(w scraped)) {
	synctest.Test(t, func(t *testing.T) {
		w := scraped{&world{newMemStore(t), t}, prometheus.NewPedanticRegistry()}
		defer startScheduler(t, w.memStore, Config{Registerer: w.registry})()
		test(w)
	})
}

// scrape waits for the next census and returns the nonzero series of a metric. A key lists the label values in the
// order of the declaration.
func (w scraped) scrape(m metric.Gauge) map[string]float64 {
	w.t.Helper()
	time.Sleep(minCensusPause)
	w.settle()
	families, err := w.registry.Gather()
	if err == nil {
		err = metric.Check(families)
	}
	if err != nil {
		w.t.Fatal(err)
	}
	got := map[string]float64{}
	for _, f := range families {
		for _, s := range f.Metric {
			if f.GetName() != m.Name || s.Gauge.GetValue() == 0 {
				continue
			}
			values := make([]string, len(s.Label))
			for _, l := range s.Label {
				values[slices.Index(m.LabelNames(), l.GetName())] = l.GetValue()
			}
			got[strings.Join(values, " ")] = s.Gauge.GetValue()
		}
	}
	return got
}

func (w scraped) want(m metric.Gauge, want map[string]float64) {
	w.t.Helper()
	if got := w.scrape(m); !maps.Equal(got, want) {
		w.t.Errorf("%s is %v, want %v", m.Name, got, want)
	}
}

func (w scraped) wantSeries(m metric.Gauge, want ...string) {
	w.t.Helper()
	if got := slices.Sorted(maps.Keys(w.scrape(m))); !slices.Equal(got, want) {
		w.t.Errorf("%s has the series %q, want %q", m.Name, got, want)
	}
}

// wantAge checks that a series has the time since start.
func (w scraped) wantAge(m metric.Gauge, series string, start time.Time) {
	w.t.Helper()
	if got, want := w.scrape(m), time.Since(start).Seconds(); got[series] != want {
		w.t.Errorf("%s is %v, want %v for %q", m.Name, got, want, series)
	}
}

func (w scraped) down(node string) {
	w.must(&state.UpdateNodeStatus{Updates: []state.NodeStatusUpdate{{NodeID: node, Status: cluster.NodeStatusDown}}})
}

func asGang(j *cluster.Job) { j.TaskGroups[0].Gang = &cluster.Gang{} }

func TestCensusOfNodes(t *testing.T) {
	inScrapedWorld(t, func(w scraped) {
		w.node("busy", 4)
		w.run(service("whole", 1, gpus(1)))
		w.run(service("quarter", 1, func(j *cluster.Job) {
			j.TaskGroups[0].Tasks[0].Resources.Devices = []*cluster.RequestedDevice{{Name: "nvidia/gpu-milli", Count: 250}}
		}))
		w.agents()
		broken := w.node("broken\xff", 2)
		broken.NodeResources.Devices[0].Instances[0].Healthy = false
		w.must(&state.RegisterNode{Node: broken})
		w.must(&state.UpdateEligibility{NodeID: broken.ID, Eligibility: cluster.NodeIneligible})
		w.node("lost", 8)
		w.node("drained", 0)
		w.must(&state.UpdateDrain{NodeID: "drained", Strategy: &cluster.DrainStrategy{}})
		w.settle()
		start := time.Now()
		w.down("lost")
		w.down("drained")

		w.want(metric.RegionNodes, map[string]float64{"default ready": 1, "default ineligible": 1, "default down": 2})
		w.want(metric.RegionGPUs, map[string]float64{
			"default allocated": 1.25, "default free": 2.75, "default unhealthy": 1, "default cordoned": 1,
			"default offline": 8,
		})
		w.want(metric.RegionJobs, map[string]float64{"default running": 2})
		w.want(metric.RegionAllocations, map[string]float64{"default running": 2})
		w.wantSeries(metric.NodeSilence, "lost lost default")
		w.wantAge(metric.NodeSilence, "lost lost default", start)

		w.down(broken.ID)
		w.must(&state.DeregisterNode{NodeID: "lost"})
		w.wantSeries(metric.NodeSilence, "broken? broken? default")
	})
}

func TestCensusOfQueue(t *testing.T) {
	inScrapedWorld(t, func(w scraped) {
		w.node("n1", 1)
		cpu := int64(1500)
		w.must(&state.UpsertQuotas{Quotas: []*cluster.Quota{{Name: "small", Limits: []*cluster.QuotaLimit{{
			Region: "global", CPU: &cpu, Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: 2}},
		}}}}})
		w.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "team", Quota: "small"}}})
		w.run(service("over", 3, batch, gpus(1), func(j *cluster.Job) { j.Namespace = "team" }))
		w.run(service("nowhere", 1, batch, func(j *cluster.Job) { j.Datacenters = []string{"other"} }))
		w.agents()
		for i := range maxNamedJobs + 2 {
			w.run(service(fmt.Sprint("full-", 9-i), 1, batch, gpus(1)))
			time.Sleep(time.Second)
		}
		w.want(metric.QueueJobs, map[string]float64{"default capacity": 7, "default constraint": 1, "team quota": 1})
		w.want(metric.QueueAllocations, map[string]float64{"default": 8, "team": 2})
		w.wantSeries(metric.QueueAge,
			"default full-5 capacity default", "default full-6 capacity default", "default full-7 capacity default",
			"default full-8 capacity default", "default full-9 capacity default", "default nowhere constraint default",
			"team over quota default")
		w.want(metric.QuotaLimit, map[string]float64{"team small cpu": 1500, "team small nvidia/gpu": 2})
		w.want(metric.QuotaUsed, map[string]float64{"team small cpu": 1000, "team small nvidia/gpu": 1})
	})
}

// TestQueueAgeSurvives checks that neither a new evaluation nor a new leader resets the age of a waiting job.
func TestQueueAgeSurvives(t *testing.T) {
	inScrapedWorld(t, func(w scraped) {
		const series = "default train constraint default"
		start := time.Now()
		w.run(service("train", 1, batch))
		for range 3 {
			w.wantAge(metric.QueueAge, series, start)
			w.evaluate("train")
		}
		w.settle()
		w.lead(false)
		w.wantSeries(metric.QueueAge)
		w.lead(true)
		w.wantAge(metric.QueueAge, series, start)
		w.node("n1", 0)
		w.wantSeries(metric.QueueAge)
	})
}

func TestCensusOfEvaluations(t *testing.T) {
	inScrapedWorld(t, func(w scraped) {
		w.node("n1", 0)
		w.before = func(cmd state.Command) error {
			if _, ok := cmd.(*state.ApplyPlans); ok {
				return cluster.Errorf(cluster.CodeTooLarge, "too large")
			}
			return nil
		}
		start := time.Now()
		w.run(service("web", 1))
		time.Sleep(2*followUpDelay + time.Second)
		w.wantAge(metric.QueueAge, "default web failed default", start)
		w.must(&state.SetSchedulerConfig{
			Config: &cluster.SchedulerConfiguration{SchedulerAlgorithm: "binpack", PauseEvalBroker: true},
		})
		w.want(metric.QueueJobs, map[string]float64{"default paused": 1})
	})
}

// TestStuckGang checks that a gang is reported as stuck only if waiting cannot help it. There are two nodes with two
// GPUs each, and the gang needs three GPUs. Another job holds two.
func TestStuckGang(t *testing.T) {
	unchanged := func(*cluster.Job) {}
	for name, test := range map[string]struct {
		holder, gang func(*cluster.Job)
		want         string
	}{
		"behind a batch job": {batch, unchanged, causeCapacity},
		"behind a service":   {unchanged, unchanged, causeGang},
		"behind a service that scales": {
			func(j *cluster.Job) { j.TaskGroups[0].Scaling = &cluster.ScalingPolicy{Max: 2, Enabled: true} },
			unchanged, causeCapacity,
		},
		"behind a service that will become preemptible": {
			func(j *cluster.Job) { j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{MinRuntime: time.Hour} },
			func(j *cluster.Job) { j.Priority = 90 }, causeCapacity,
		},
		"larger than the region": {batch, func(j *cluster.Job) { j.TaskGroups[0].Count = 5 }, causeGang},
		"larger than a required domain": {
			batch, func(j *cluster.Job) {
				j.TaskGroups[0].Gang = &cluster.Gang{Topology: []string{"${node.unique.id}"}, Required: true}
			}, causeGang,
		},
	} {
		t.Run(name, func(t *testing.T) {
			inScrapedWorld(t, func(w scraped) {
				w.must(&state.SetSchedulerConfig{Config: &cluster.SchedulerConfiguration{
					SchedulerAlgorithm: "binpack", PreemptionConfig: cluster.PreemptionConfig{BatchSchedulerEnabled: true},
				}})
				w.node("n1", 2)
				w.node("n2", 2)
				w.run(service("holder", 2, gpus(1), test.holder))
				w.agents()
				w.run(service("train", 3, gpus(1), batch, asGang, test.gang))
				w.want(metric.QueueJobs, map[string]float64{"default " + test.want: 1})
			})
		})
	}
}

func TestGangIsStuckWhileANodeIsDown(t *testing.T) {
	inScrapedWorld(t, func(w scraped) {
		w.node("n1", 2)
		w.run(service("holder", 2, gpus(1), batch))
		w.agents()
		w.node("n2", 2)
		w.run(service("train", 4, gpus(1), batch, asGang))
		w.wantSeries(metric.QueueAge, "default train capacity default")
		w.down("n2")
		w.wantSeries(metric.QueueAge, "default train gang default")
		w.node("n2", 2)
		w.wantSeries(metric.QueueAge, "default train capacity default")
	})
}

func TestCensusOfDeployments(t *testing.T) {
	inScrapedWorld(t, func(w scraped) {
		canary := func(j *cluster.Job) { j.TaskGroups[0].Update.Canary = 1 }
		w.node("n1", 0)
		w.run(service("web", 2, canary))
		w.agents()
		w.want(metric.Deployments, nil)

		start := time.Now()
		w.run(service("web", 2, canary, command("v1")))
		w.wantAge(metric.DeploymentWait, "default web running", start)
		time.Sleep(10 * time.Minute)
		w.wantAge(metric.DeploymentWait, "default web failed", start.Add(10*time.Minute))

		start = time.Now()
		w.run(service("web", 2, canary, command("v2")))
		d := w.agents().LatestDeployment(nil, cluster.JobKey{Namespace: "default", ID: "web"})
		w.wantAge(metric.DeploymentWait, "default web promotion", start)
		w.want(metric.Deployments, map[string]float64{"default promotion": 1})

		w.must(&state.UpdateDeployment{
			Update: &cluster.DeploymentStatusUpdate{DeploymentID: d.ID, Status: cluster.DeploymentPaused},
		})
		w.wantSeries(metric.DeploymentWait, "default web paused")
		w.must(failDeploymentCommand(d, cluster.ReasonFailedByUser.Text(), uuid.NewString))
		w.wantSeries(metric.DeploymentWait)
	})
}

func TestAnalysisWaitsOnceOverdue(t *testing.T) {
	g := &cluster.DeploymentState{
		DesiredCanaries: 1, DesiredTotal: 2, HealthyAllocs: 1, PlacedCanaries: []string{"a"},
		Trial: &cluster.CanaryAnalysisState{
			Since: 5, Policy: &cluster.CanaryAnalysis{Steps: []*cluster.CanaryAnalysisStep{{For: time.Hour}, {}}},
		},
	}
	d := &cluster.Deployment{
		Status: cluster.DeploymentRunning, ModifyTime: 7, TaskGroups: map[string]*cluster.DeploymentState{"g": g},
	}
	if phase, since := deploymentState(d); phase != deploymentAnalysis || since != g.Trial.Since.Add(time.Hour) {
		t.Errorf("timed step: got %s since %d, want analysis since the end of the step", phase, since)
	}
	g.Trial.Step++
	if phase, since := deploymentState(d); phase != deploymentPromotion || since != 7 {
		t.Errorf("step without a duration: got %s since %d, want promotion since 7", phase, since)
	}
}

func TestCensusOfTaskFailures(t *testing.T) {
	inScrapedWorld(t, func(w scraped) {
		w.node("n1", 0)
		w.run(service("web", 2))
		allocs := w.wantLive(w.agents(), "web", 2)
		restart := func(a *cluster.Allocation, kind, reason string) {
			event := &cluster.TaskEvent{
				Type: kind, Time: int64(now()), Details: map[string]string{"restart_reason": reason},
			}
			for range 2 { // a node reports each event repeatedly
				w.must(&state.UpdateAllocs{NodeID: a.NodeID, Allocs: []*cluster.Allocation{{
					ID: a.ID, ClientStatus: cluster.AllocClientRunning,
					TaskStates: map[string]*cluster.TaskState{"t": {Events: []*cluster.TaskEvent{event}}},
				}}})
				time.Sleep(2 * minCensusPause)
			}
		}
		restart(allocs[0], "Restart Signaled", "User requested restart")
		restart(allocs[0], "Restarting", "")
		w.want(metric.TaskFailures, nil)
		for _, a := range []*cluster.Allocation{allocs[0], allocs[1], allocs[0]} {
			restart(a, "Restarting", "Restart within policy")
		}
		w.want(metric.TaskFailures, map[string]float64{"default web t": 2})
		time.Sleep(failureWindow)
		w.want(metric.TaskFailures, nil)

		restart(allocs[0], "Restarting", "Restart within policy")
		w.want(metric.TaskFailures, map[string]float64{"default web t": 1})
		w.run(service("web", 2, command("fixed")))
		w.want(metric.TaskFailures, nil)
	})
}
