package scheduler

import (
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// inFlightPolicy returns a policy that targets eight in-flight requests per allocation.
func inFlightPolicy(min, max int64) *cluster.ScalingPolicy {
	return &cluster.ScalingPolicy{
		Type: cluster.ScalingHorizontal, Min: min, Max: max, Enabled: true, Cooldown: 30 * time.Second,
		Window: 5 * time.Minute,
		Checks: []*cluster.ScalingCheck{
			{Name: "load", Query: cluster.MetricInFlight, Window: time.Minute, Target: 8000, Tolerance: 100},
		},
	}
}

// scaleDriver feeds each decision into the next, as the autoscaler does.
type scaleDriver struct {
	observation
	m       policyState
	changes int
}

func (d *scaleDriver) step(value float64, known bool) decision {
	d.values = []checkValue{{}}
	d.running = d.count
	if known {
		d.values[0] = checkValue{sum: value * float64(d.count), reporting: d.count}
	}
	return d.next()
}

func (d *scaleDriver) next() decision {
	out := decide(&d.m, d.observation)
	if out.count != d.count {
		d.count, d.changed, d.grew = out.count, d.now, out.count > d.count
		d.changes++
	}
	d.now = d.now.Add(scaleEvery)
	return out
}

func TestAutoscaling(t *testing.T) {
	start := cluster.TimeOf(time.Unix(1_700_000_000, 0))
	begin := func(policy *cluster.ScalingPolicy, count int) *scaleDriver {
		return &scaleDriver{
			observation: observation{policy: policy, count: count, now: start, started: start.Add(-time.Hour)},
		}
	}
	d := begin(inFlightPolicy(1, 20), 4)
	out := d.step(16, true)
	if out.count != 8 || out.state != cluster.ScalingChanged ||
		!strings.Contains(out.reason, "in_flight is 16 per allocation, target 8") {
		t.Errorf("twice the target: %+v", out)
	}
	if out := d.step(16, true); out.count != 8 || out.state != cluster.ScalingHeld {
		t.Errorf("within the cooldown: %+v", out)
	}
	d.now = d.now.Add(time.Minute)
	if out := d.step(80, true); out.count != 20 {
		t.Errorf("at the maximum: %+v", out)
	}
	// The load drops. After a full window, the count falls to the highest recommendation in that window.
	quiet := d.now
	for d.count == 20 && d.now < quiet.Add(time.Hour) {
		d.step(1, true)
	}
	if waited := d.now.Std().Sub(quiet.Std()); waited < 5*time.Minute || waited > 6*time.Minute || d.count != 3 {
		t.Errorf("scaled down to %d after %s, want 3 after 5 to 6 minutes", d.count, waited)
	}

	d = begin(inFlightPolicy(1, 20), 4)
	if out := d.step(8.7, true); out.count != 4 || out.state != cluster.ScalingSteady {
		t.Errorf("within the tolerance: %+v", out)
	}
	d = begin(inFlightPolicy(1, 20), 4)
	d.started = d.now // a new leader
	for range 100 {
		if d.step(0, true); d.count != 4 {
			t.Fatal("a new leader scaled down before observing a full window")
		}
	}
	if d.step(16, true); d.count != 8 {
		t.Error("a new leader did not scale up")
	}
	d = begin(inFlightPolicy(0, 20), 4)
	for range 1000 {
		out := d.step(0, false)
		if out.count != 4 || out.state != cluster.ScalingMissing || !strings.Contains(out.reason, "no data for in_flight") {
			t.Fatalf("without a metric: %+v", out)
		}
	}
	d = begin(inFlightPolicy(0, 20), 2)
	d.deploying = true
	for range 1000 {
		if d.step(0, true); d.count != 2 {
			t.Fatal("scaled down during a deployment")
		}
	}
	d.deploying = false
	if d.step(0, true); d.count != 0 {
		t.Errorf("idle: %d", d.count)
	}
	d.now = d.now.Add(time.Hour)
	if out := d.step(0, false); out.count != 0 || out.state != cluster.ScalingSteady {
		t.Errorf("scaled to zero: %+v", out)
	}
	d.held = 1
	if out := d.step(0, false); out.count != 1 || out.reason != "requests are waiting for a replica" {
		t.Errorf("with a waiting request: %+v", out)
	}
	d.count = 0
	if out := d.step(0, false); out.count != 1 {
		t.Errorf("with a waiting request during the cooldown: %+v", out)
	}
	p := inFlightPolicy(1, 20)
	p.Checks[0].MaxUp = 2
	if d = begin(p, 4); d.step(100, true).count != 6 {
		t.Errorf("max_scale_up: %d", d.count)
	}

	d = begin(inFlightPolicy(1, 20), 4)
	d.deploying = true
	out = d.step(16, true)
	if out.count != 4 || out.state != cluster.ScalingHeld ||
		!strings.Contains(out.reason, "scaling to 8 is delayed until the current deployment finishes") {
		t.Errorf("during a deployment: %+v", out)
	}
	p = inFlightPolicy(1, 20)
	p.CooldownUp = 4 * time.Second
	d = begin(p, 4)
	d.step(16, true)
	if d.step(16, true); d.count != 8 {
		t.Errorf("during cooldown_on_scale_up: got count %d, want 8", d.count)
	}
	if d.step(16, true); d.count != 16 {
		t.Errorf("after cooldown_on_scale_up: got count %d, want 16", d.count)
	}
}

// TestAutoscalingWithPartialMetrics checks that allocations without metrics cause no scaling in either direction.
func TestAutoscalingWithPartialMetrics(t *testing.T) {
	c := inFlightPolicy(0, 100).Checks[0] // target: 8 per allocation
	for _, x := range []struct {
		what  string
		count int
		sum   float64
		told  int
		want  int
	}{
		{"all report", 4, 64, 4, 8},
		{"only one of four is running, at twice its target", 4, 16, 1, 4},
		{"one of four is running, and its load exceeds the combined target", 4, 80, 1, 10},
		{"half unreachable, the rest idle", 4, 0, 2, 2},
		{"one unreachable, the rest on target", 4, 24, 3, 4},
		{"an old allocation is still running", 4, 40, 5, 4},
		{"rounding", 3, 24.1, 3, 3},
		{"idle", 5, 0, 5, 0},
	} {
		if got := recommend(c, x.count, checkValue{sum: x.sum, reporting: x.told}); got != x.want {
			t.Errorf("%s: %d, want %d", x.what, got, x.want)
		}
	}
	// Unplaced allocations must not make the count grow without limit.
	start := cluster.TimeOf(time.Unix(1_700_000_000, 0))
	d := &scaleDriver{
		observation: observation{policy: inFlightPolicy(1, 100), count: 4, now: start, started: start.Add(-time.Hour)},
	}
	for range 1000 {
		// Three allocations fit, and each runs at twice the target.
		d.values = []checkValue{{sum: 3 * 16, reporting: 3}}
		d.running = 3
		d.next()
	}
	if d.count != 6 {
		t.Errorf("with three of four allocations running at twice the target: got count %d", d.count)
	}
	// The count is held while the first allocation starts.
	d = &scaleDriver{
		observation: observation{
			policy: inFlightPolicy(0, 100), count: 1, now: start, started: start.Add(-time.Hour), values: []checkValue{{}},
		},
	}
	for range 1000 {
		out := d.next()
		if out.count != 1 || out.state != cluster.ScalingHeld ||
			!strings.Contains(out.reason, "none of 1 allocations is running yet") {
			t.Fatalf("while the first allocation is starting: %+v", out)
		}
	}
}

// TestAutoscalingInvariants uses random inputs. The count must stay within its limits and must not drop during a
// deployment or while a metric is missing. A group with requests must not scale to zero.
func TestAutoscalingInvariants(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 2))
		p := inFlightPolicy(int64(r.IntN(3)), int64(3+r.IntN(20)))
		p.Checks = append(p.Checks,
			&cluster.ScalingCheck{
				Name: "held", Query: cluster.MetricHeld, Window: time.Minute, Target: int64(1 + r.IntN(9000)), Tolerance: 100,
			},
			&cluster.ScalingCheck{Name: "day", Start: "0 8 * * *", Duration: time.Hour, Count: 1 + r.IntN(30)})
		p.Window = time.Duration(r.IntN(60)) * time.Second
		p.Cooldown = time.Duration(r.IntN(20)) * time.Second
		d := &scaleDriver{
			observation: observation{policy: p, count: int(p.Min), now: cluster.TimeOf(time.Unix(1_700_000_000, 0))},
		}
		for range 500 {
			before := d.count
			d.running = r.IntN(before + 2)
			d.deploying = r.IntN(5) == 0
			d.busy = r.IntN(4) == 0
			d.held = float64(max(0, r.IntN(8)-5))
			known := r.IntN(4) > 0
			d.values = []checkValue{{}, {sum: d.held, reporting: max(before, 1)}, {active: r.IntN(4) == 0}}
			if known && d.running > 0 {
				d.values[0] = checkValue{sum: 40 * r.Float64(), reporting: 1 + r.IntN(d.running)}
			}
			missing := d.values[0].reporting == 0
			out := d.next()
			switch {
			case out.count < int(p.Min) || out.count > int(p.Max):
				t.Fatalf("seed %d: count %d is not between %d and %d", seed, out.count, p.Min, p.Max)
			case out.count < before && (missing || d.deploying):
				t.Fatalf("seed %d: scaled down from %d to %d despite missing metrics (%v) or a deployment (%v)",
					seed, before, out.count, missing, d.deploying)
			case out.count == 0 && before > 0 &&
				(d.busy || d.held > 0):
				t.Fatalf("seed %d: scaled to zero despite requests", seed)
			case missing && before > 0 &&
				d.running > 0 &&
				out.state == cluster.ScalingSteady:
				t.Fatalf("seed %d: a missing metric is reported as steady: %+v", seed, out)
			case (out.state == cluster.ScalingChanged) != (out.count != before):
				t.Fatalf("seed %d: state does not match the change from count %d: %+v", seed, before, out)
			}
		}
	}
}

func TestAutoscalingBySchedule(t *testing.T) {
	eight := time.Date(2026, 3, 2, 8, 0, 0, 0, time.UTC) // a Monday
	c := &cluster.ScalingCheck{Name: "day", Start: "0 8 * * 1-5", Duration: 10 * time.Hour, Count: 6}
	for at, want := range map[time.Duration]bool{
		-time.Second: false, 0: true, 9*time.Hour + 59*time.Minute: true, 10*time.Hour + time.Second: false,
		-48 * time.Hour: false,
	} {
		if got := scheduleActive(c, cluster.TimeOf(eight.Add(at))); got != want {
			t.Errorf("scheduleActive at 08:00 + %s = %v", at, got)
		}
	}
	p := inFlightPolicy(1, 20)
	p.Checks = append(p.Checks, c)
	o := observation{
		policy: p, count: 2, now: cluster.TimeOf(eight), values: []checkValue{{sum: 16, reporting: 2}, {active: true}},
	}
	if d := decide(&policyState{}, o); d.count != 6 || d.check != "day" {
		t.Errorf("while the schedule runs: %+v", d)
	}
}

// TestAutoscalingDoesNotFlap checks that a noisy but steady load keeps the count stable and within its limits.
func TestAutoscalingDoesNotFlap(t *testing.T) {
	for seed := range uint64(50) {
		r := rand.New(rand.NewPCG(seed, 1))
		d := &scaleDriver{
			observation: observation{policy: inFlightPolicy(2, 30), count: 5, now: 1, started: -cluster.Time(time.Hour)},
		}
		total := 8 * (3 + 20*r.Float64()) // requests in flight across all allocations
		for i := range 3000 {
			d.step(total*(0.8+0.4*r.Float64())/float64(d.count), r.IntN(10) > 0)
			if d.count < 2 || d.count > 30 {
				t.Fatalf("seed %d: count %d", seed, d.count)
			}
			if i == 600 { // end of a 20-minute warm-up
				d.changes = 0
			}
		}
		if d.changes > 3 {
			t.Errorf("seed %d: a steady load changed the count %d times in 80 minutes", seed, d.changes)
		}
	}
}

// fakeMetrics is a Metrics whose values are set by the test.
type fakeMetrics struct {
	mu     sync.Mutex
	values map[[2]string]float64
}

func (m *fakeMetrics) Mean(of, metric string, _ time.Duration) (float64, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	v, ok := m.values[[2]string{of, metric}]
	return v, ok
}

func (m *fakeMetrics) Total(of, metric string, from time.Time, over time.Duration) float64 {
	rate, _ := m.Mean(of, metric, over)
	return rate * max(0, min(over, time.Since(from))).Seconds()
}

func (m *fakeMetrics) Waits() <-chan struct{} { return nil }

func (m *fakeMetrics) Latest(of, metric string, age time.Duration) (float64, bool) {
	return m.Mean(of, metric, age)
}

// TestAutoscalerActs checks that the autoscaler commits count changes and reports a missing metric only once.
func TestAutoscalerActs(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		job := service("web", 2)
		job.TaskGroups[0].Update = nil
		job.TaskGroups[0].Scaling = inFlightPolicy(1, 10)
		w.run(job)
		snap := w.agents()
		measured := &fakeMetrics{values: map[[2]string]float64{}}
		s, err := New(Config{Store: w.memStore, Logger: testLogger(t), Metrics: measured})
		if err != nil {
			t.Fatal(err)
		}
		start := now()
		a := &autoscaler{Scheduler: s, started: start.Add(-time.Hour), groups: map[string]*policyState{}}
		events := func() []*cluster.ScalingEvent {
			h := w.State().Snapshot().Scaling(nil, job.Key())
			if h == nil {
				return nil
			}
			return h.Groups["g"].Events
		}
		a.evaluate(t.Context(), w.State().Snapshot(), start)
		id := cluster.ScalingPolicyID(job.Key(), "g")
		if x, err := s.ScalingStatus(id); err != nil || x.State != cluster.ScalingMissing || x.Count != 2 {
			t.Errorf("status %+v, error %v", x, err)
		}
		if e := events(); len(e) != 0 {
			t.Errorf("missing metric reported during the grace period: %+v", e)
		}
		for i := range 3 {
			a.evaluate(t.Context(), w.State().Snapshot(), start.Add(time.Minute+time.Duration(i)*scaleEvery))
		}
		const noData = "check load: no data for in_flight in the last 1m0s"
		if e := events(); len(e) != 1 || !e[0].Error ||
			e[0].Count != nil || e[0].Message != noData {
			t.Fatalf("a metric is missing: %+v", e)
		}
		for _, x := range w.wantLive(snap, "web", 2) {
			measured.values[[2]string{x.ID, cluster.MetricInFlight}] = 20
		}
		a.evaluate(t.Context(), w.State().Snapshot(), start)
		if e := events(); len(e) != 2 || *e[0].Count != 5 || e[0].PreviousCount != 2 {
			t.Fatalf("two allocations with 20 requests in flight each: %+v", e)
		}
		w.wantLive(w.agents(), "web", 5)
		if x, err := s.ScalingStatus(id); err != nil || x.State != cluster.ScalingChanged ||
			x.Count != 5 || x.Check != "load" {
			t.Errorf("status %+v, error %v", x, err)
		}

		// A rejected change is retried after a backoff, not on every evaluation.
		for _, x := range w.wantLive(w.agents(), "web", 5) {
			measured.values[[2]string{x.ID, cluster.MetricInFlight}] = 20
		}
		tried := 0
		w.before = func(c state.Command) error {
			if _, ok := c.(*state.ScaleJob); ok {
				tried++
				return cluster.Errorf(cluster.CodeInvalid, "not now")
			}
			return nil
		}
		later := now().Add(time.Hour)
		for at := later; at < later.Add(retryScale); at = at.Add(scaleEvery) {
			a.evaluate(t.Context(), w.State().Snapshot(), at)
		}
		if x, err := s.ScalingStatus(id); err != nil || tried != 1 ||
			x.State != cluster.ScalingHeld || x.Count != 5 ||
			!strings.Contains(x.Reason, "was rejected: not now") {
			t.Errorf("tried %d times, status %+v, error %v", tried, x, err)
		}
		w.before = nil
		if a.evaluate(t.Context(), w.State().Snapshot(), later.Add(retryScale)); *events()[0].Count != 10 {
			t.Errorf("after the backoff: %+v", events()[0])
		}

		// A request waiting for a model scales its group up from zero.
		asleep := service("asleep", 0)
		asleep.TaskGroups[0].Update = nil
		asleep.TaskGroups[0].Scaling = inFlightPolicy(0, 3)
		asleep.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Name: "m", Version: 1}
		if d := decide(&policyState{}, a.gather(w.State().Snapshot(), asleep, asleep.TaskGroups[0], start)); d.count != 0 {
			t.Errorf("without requests: %+v", d)
		}
		measured.values[[2]string{"m", cluster.MetricHeld}] = 1
		if d := decide(&policyState{}, a.gather(w.State().Snapshot(), asleep, asleep.TaskGroups[0], start)); d.count != 1 {
			t.Errorf("with a waiting request: %+v", d)
		}
	})
}

// TestPending checks the total demand of allocations that are waiting for capacity.
func TestPending(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 1)
		w.run(service("train", 3, batch, gpus(1)))
		snap := w.agents()
		w.wantLive(snap, "train", 1)
		got := pendingOf(w.State().Snapshot())
		task := snap.Job(nil, cluster.JobKey{Namespace: "default", ID: "train"}).TaskGroups[0].Tasks[0].Resources
		for k, want := range map[string]int64{
			pendingAllocs: 2, pendingCPU: 2 * int64(task.CPU), pendingMemory: 2 * int64(task.MemoryMB), "nvidia/gpu": 2000,
		} {
			if got[pendingKey{cluster.DefaultNodePool, k}] != want {
				t.Errorf("%s: got %d pending, want %d", k, got[pendingKey{cluster.DefaultNodePool, k}], want)
			}
		}
	})
}
