package cost

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// region is a real state machine with a meter, in virtual time. It starts on 2000-01-01 at midnight, with one node that
// has the GPUs a and b.
type region struct {
	*testing.T
	metrics *prometheus.Registry
	stop    func() // stops the current leader
	ids     int

	mu      sync.Mutex
	state   *state.State
	index   uint64
	entries int                                    // commands from meters
	busy    map[string]func(time.Time) float64     // utilization by device; negative if unknown
	fault   func(c *state.RecordCosts) (lost bool) // fails a command, either before or after it is applied
}

const node = "node"

var errNoReply = errors.New("no reply")

func inRegion(t *testing.T, test func(r *region)) {
	synctest.Test(t, func(t *testing.T) {
		r := &region{T: t, state: state.NewState(), busy: map[string]func(time.Time) float64{}}
		r.register(node, devices("gpu", "", "a", "b"))
		r.elect()
		defer func() { r.stop() }()
		test(r)
	})
}

// elect starts a new leader, which shares only the state with the previous one.
func (r *region) elect() {
	if r.stop != nil {
		r.stop()
	}
	r.metrics = prometheus.NewPedanticRegistry()
	m := New(Config{Store: r, Utilization: r.utilization, Logger: slog.New(slog.DiscardHandler), Registerer: r.metrics})
	ctx, cancel := context.WithCancel(r.Context())
	var wg sync.WaitGroup
	wg.Go(func() { _ = m.Run(ctx) })
	r.stop = func() {
		cancel()
		wg.Wait()
	}
	synctest.Wait()
}

func (r *region) LeaderCh(ctx context.Context) <-chan bool {
	ch := make(chan bool, 1)
	ch <- true
	context.AfterFunc(ctx, func() { close(ch) })
	return ch
}

func (r *region) State() *state.State { return r.state }

func (r *region) Apply(_ context.Context, cmd state.Command) (state.Result, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	c, fromMeter := cmd.(*state.RecordCosts)
	faulty := fromMeter && r.fault != nil
	if faulty && r.fault(c) {
		return state.Result{}, errNoReply
	}
	if fromMeter {
		r.entries++
	}
	r.index++
	*state.StampOf(cmd) = state.Stamp{RequestID: strconv.FormatUint(r.index, 10), Time: time.Now().UnixNano()}
	entry := state.EncodeCommand(cmd)
	if len(entry) > 1<<20 {
		r.Errorf("a log entry has %d bytes", len(entry))
	}
	res, err := r.state.Apply(r.index, entry)
	switch {
	case err == nil && res.Err != nil:
		err = res.Err
	case faulty && !c.More:
		err = errNoReply
	}
	return res, err
}

func (r *region) must(cmd state.Command) state.Result {
	r.Helper()
	res, err := r.Apply(r.Context(), cmd)
	if err != nil {
		r.Fatalf("%T: %v", cmd, err)
	}
	return res
}

func (r *region) utilization(_, device string, at time.Time) (float64, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	f := r.busy[device]
	if f == nil {
		return 0, false
	}
	return f(at), f(at) >= 0
}

// setBusy sets a device's utilization from now on.
func (r *region) setBusy(device string, percent float64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	before := r.busy[device]
	since := time.Now()
	r.busy[device] = func(at time.Time) float64 {
		switch {
		case !at.Before(since):
			return percent
		case before != nil:
			return before(at)
		}
		return -1
	}
}

func (r *region) setFault(f func(*state.RecordCosts) bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.fault = f
}

func (r *region) wait(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func devices(deviceType, bus string, ids ...string) *cluster.NodeDeviceResource {
	g := &cluster.NodeDeviceResource{
		Vendor: "nvidia", Type: deviceType, Name: "H100",
		Attributes: map[string]*cluster.Attribute{"memory": {Int: new(int64(1000))}},
	}
	for _, id := range ids {
		g.Instances = append(g.Instances,
			&cluster.NodeDevice{ID: id, Healthy: true, Locality: &cluster.NodeDeviceLocality{PciBusID: bus}})
	}
	return g
}

func (r *region) register(id string, groups ...*cluster.NodeDeviceResource) {
	r.must(&state.RegisterNode{Node: &cluster.Node{
		ID: id, Name: id, NodeResources: &cluster.NodeResources{Devices: groups},
	}})
}

func (r *region) id() string {
	r.ids++
	return fmt.Sprintf("%08x-0000-4000-8000-000000000000", r.ids)
}

func job(id string) *cluster.Job {
	return &cluster.Job{
		Namespace: "default", ID: id, Name: id, Type: cluster.JobTypeBatch, Priority: 50, NodePool: cluster.DefaultNodePool,
		TaskGroups: []*cluster.TaskGroup{{Name: "g", Count: 1, Tasks: []*cluster.Task{{Name: "t", Driver: "exec"}}}},
	}
}

func whole(ids ...string) *cluster.AllocatedDevice {
	return &cluster.AllocatedDevice{Vendor: "nvidia", Type: "gpu", Name: "H100", DeviceIDs: ids, MemoryMiB: 1000}
}

func part(id string, milli, mib int64) *cluster.AllocatedDevice {
	d := whole(id)
	d.Milli = milli
	d.MiB = mib
	return d
}

// run registers a job and places it on the device. It returns the allocation's ID.
func (r *region) run(j *cluster.Job, d *cluster.AllocatedDevice) string {
	r.Helper()
	return r.place(r.must(&state.RegisterJob{Job: j, EvalID: r.id()}).EvalID, d)
}

func (r *region) place(evalID string, d *cluster.AllocatedDevice) string {
	r.Helper()
	e := r.state.Snapshot().Eval(nil, evalID)
	id := r.id()
	res := r.must(&state.ApplyPlans{Plans: []*cluster.Plan{{
		EvalID: e.ID, Namespace: e.Namespace, JobID: e.JobID,
		Place: []*cluster.Allocation{{
			ID: id, Namespace: e.Namespace, JobID: e.JobID, TaskGroup: "g", NodeID: node, DesiredStatus: "run",
			AllocatedResources: &cluster.AllocatedResources{Tasks: map[string]*cluster.AllocatedTaskResources{
				"t": {Devices: []*cluster.AllocatedDevice{d}},
			}},
		}},
	}}})
	if p := res.Plans[0]; p.Stale || p.Refused != nil {
		r.Fatalf("the plan for job %s failed: %+v", e.JobID, p)
	}
	return id
}

func (r *region) finish(id string) {
	r.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{ID: id, ClientStatus: cluster.AllocClientComplete}}})
}

// expect compares a month's costs with lines of the form "JOB/MODEL USED IDLE UNMEASURED", in seconds. The line
// "unrequested SECONDS" comes first.
func (r *region) expect(month string, recorded time.Duration, want ...string) {
	r.Helper()
	snap := r.state.Snapshot()
	var got []string
	for _, c := range snap.Costs(nil, month, cluster.AllNamespaces) {
		s := func(ms int64) float64 { return float64(ms) / 1000 }
		line := fmt.Sprint("unrequested ", s(c.Time.Unrequested))
		if a := c.Account; a.Namespace != "" {
			name := strings.TrimSuffix(a.Job+"/"+a.Model, "/")
			line = fmt.Sprint(name, " ", s(c.Time.Used), s(c.Time.Idle), s(c.Time.Unmeasured))
		}
		got = append(got, line)
	}
	if !slices.Equal(got, want) {
		r.Errorf("costs of %s:\n got %q\nwant %q", month, got, want)
	}
	months := snap.CostLedger(nil).Months
	if !slices.Contains(months, cluster.CostMonth{Month: month, Recorded: recorded}) {
		r.Errorf("the ledger covers %v, want %s of %s", months, recorded, month)
	}
}

// scrape returns the values of a metric by job.
func (r *region) scrape(name string) map[string]float64 {
	r.Helper()
	families, err := r.metrics.Gather()
	if err != nil {
		r.Fatal(err)
	}
	values := map[string]float64{}
	for _, f := range families {
		for _, m := range f.Metric {
			job := ""
			for _, l := range m.Label {
				if l.GetName() == "job" {
					job = l.GetValue()
				}
			}
			if f.GetName() == "rxvision_gpu_"+name+"_seconds_total" {
				values[job] = m.Counter.GetValue()
			}
		}
	}
	return values
}

func TestWholeGPUs(t *testing.T) {
	inRegion(t, func(r *region) {
		r.setBusy("a", 80)
		r.setBusy("b", 20)
		r.wait(2500 * time.Millisecond)
		id := r.run(job("train"), whole("a", "b"))
		r.wait(37500 * time.Millisecond)
		r.setBusy("b", -1)
		r.wait(10 * time.Second)
		r.finish(id)
		r.wait(70 * time.Second)
		r.expect("2000-01", 2*time.Minute, "unrequested 145", "train 45.5 39.5 10")
		if left := r.state.Snapshot().GPUHoldings(); len(left) > 0 || r.entries != 5 {
			r.Errorf("got %d holdings and %d log entries, want 0 and 5", len(left), r.entries)
		}
	})
}

func TestSharedGPU(t *testing.T) {
	for name, test := range map[string]struct {
		busy float64
		x, y *cluster.AllocatedDevice
		want []string
	}{
		"work is split by share": {
			30, part("a", 500, 0), part("a", 250, 0), []string{"unrequested 75", "x 12 18 0", "y 6 9 0"},
		},
		"nobody uses more than requested": {
			100, part("a", 500, 0), part("a", 250, 0), []string{"unrequested 75", "x 30 0 0", "y 15 0 0"},
		},
		"memory counts if it is the larger share": {
			0, part("a", 100, 400), part("a", 0, 100), []string{"unrequested 90", "x 0 24 0", "y 0 6 0"},
		},
		"shares never exceed the device": {
			50, part("a", 900, 100), part("a", 100, 600), []string{"unrequested 60", "x 18 18 0", "y 12 12 0"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			inRegion(t, func(r *region) {
				r.setBusy("a", test.busy)
				r.run(job("x"), test.x)
				r.run(job("y"), test.y)
				r.wait(time.Minute)
				r.expect("2000-01", time.Minute, test.want...)
			})
		})
	}
}

func TestMIGSlicesAddUpToTheirGPU(t *testing.T) {
	inRegion(t, func(r *region) {
		r.register(node, devices("mig-3g.40gb", "0A", "big"), devices("mig-1c.3g.40gb", "0A", "s1", "s2", "s3"),
			devices("mig-2g.20gb", "0B", "alone"), devices("fpga", "0A", "other"))
		for _, s := range [][2]string{{"big", "mig-3g.40gb"}, {"s1", "mig-1c.3g.40gb"}, {"other", "fpga"}} {
			d := whole(s[0])
			d.Type = s[1]
			r.run(job(s[0]), d)
		}
		r.wait(time.Minute)
		r.expect("2000-01", time.Minute, "unrequested 80", "big 0 0 30", "s1 0 0 10")
	})
}

func TestMonthBoundary(t *testing.T) {
	inRegion(t, func(r *region) {
		r.stop()
		r.wait(31*24*time.Hour - 40*time.Second)
		r.elect()
		r.setBusy("a", 50)
		r.run(job("train"), whole("a"))
		r.wait(100 * time.Second)
		r.expect("2000-01", 40*time.Second, "unrequested 40", "train 20 20 0")
		r.expect("2000-02", time.Minute, "unrequested 60", "train 30 30 0")
	})
}

func TestLostNode(t *testing.T) {
	inRegion(t, func(r *region) {
		r.setBusy("a", 100)
		id := r.run(job("train"), whole("a"))
		r.wait(35 * time.Second)
		r.setBusy("a", -1)
		r.wait(4 * time.Second)
		r.must(&state.UpdateNodeStatus{Updates: []state.NodeStatusUpdate{{NodeID: node, Status: "down"}}})
		r.must(&state.ApplyPlans{Plans: []*cluster.Plan{{
			EvalID: r.state.Snapshot().OpenEvals(nil)[0].ID, Namespace: "default", JobID: "train",
			Stop: []*cluster.AllocStop{{AllocID: id, ClientStatus: cluster.AllocClientLost}},
		}}})
		r.wait(61 * time.Second)
		r.register(node, devices("gpu", "", "a", "b"))
		r.wait(20 * time.Second)
		r.expect("2000-01", 2*time.Minute, "unrequested 79", "train 35 0 4")
	})
}

// A job is charged even if it leaves no trace in the state, and the leader that saw it is gone.
func TestPurgedJobAndNewLeader(t *testing.T) {
	inRegion(t, func(r *region) {
		r.setBusy("a", 100)
		r.wait(time.Second)
		id := r.run(job("short"), whole("a"))
		r.wait(1500 * time.Millisecond)
		r.finish(id)
		r.must(&state.DeregisterJob{Namespace: "default", JobID: "short", Purge: true})
		r.must(&state.Reap{Allocs: []string{id}})
		if r.state.Snapshot().Alloc(nil, id) != nil {
			r.Fatal("the allocation was not garbage collected")
		}
		r.stop()
		r.wait(97500 * time.Millisecond)
		r.elect()
		r.expect("2000-01", 100*time.Second, "unrequested 198.5", "short 1.5 0 0")
	})
}

func TestChildrenAndModels(t *testing.T) {
	inRegion(t, func(r *region) {
		r.must(&state.CreateModelVersion{
			Version: &cluster.ModelVersion{Model: "resnet", Digest: fmt.Sprintf("sha256:%064x", 1)}, Namespace: "default",
		})
		serve := job("serve")
		serve.TaskGroups[0].Tasks[0].Model = &cluster.ModelRef{Reference: "resnet", Name: "resnet"}
		r.run(serve, part("b", 500, 0))
		parent := job("parent")
		parent.ParameterizedJob = &cluster.ParameterizedJobConfig{Payload: cluster.PayloadOptional}
		r.must(&state.RegisterJob{Job: parent})
		for range 3 {
			id := r.place(r.must(&state.DispatchJob{Namespace: "default", JobID: "parent", EvalID: r.id()}).EvalID, whole("a"))
			r.wait(20 * time.Second)
			r.finish(id)
		}
		r.expect("2000-01", time.Minute, "unrequested 30", "parent 0 0 60", "serve/resnet 0 0 30")
	})
}

func TestRetriesChargeOnce(t *testing.T) {
	inRegion(t, func(r *region) {
		r.setBusy("a", 25)
		r.run(job("train"), whole("a"))
		r.setFault(func(*state.RecordCosts) bool { return true })
		r.wait(40 * time.Second)
		r.setFault(func(*state.RecordCosts) bool { return false }) // only the replies are lost
		r.wait(time.Minute)
		r.expect("2000-01", 100*time.Second, "unrequested 100", "train 25 75 0")
	})
}

// A period that needs several log entries is finished by the next leader.
func TestLeaderFailsWithinPeriod(t *testing.T) {
	inRegion(t, func(r *region) {
		const jobs = 1000
		for i := range jobs {
			r.run(job(fmt.Sprintf("%0900d", i)), part("a", 1, 0))
		}
		sent := 0
		r.setFault(func(*state.RecordCosts) bool { sent++; return sent > 1 })
		r.wait(40 * time.Second)
		if n := len(r.state.Snapshot().Costs(nil, "2000-01", "default")); n == 0 || n == jobs {
			r.Fatalf("%d of %d jobs are charged, want only some", n, jobs)
		}
		r.setFault(nil)
		r.elect()
		r.wait(20 * time.Second)
		want := []string{"unrequested 60"}
		for i := range jobs {
			want = append(want, fmt.Sprintf("%0900d 0 0 0.06", i))
		}
		r.expect("2000-01", time.Minute, want...)
	})
}

// The totals survive a promotion from a snapshot. The time that the snapshot knows nothing about is not charged.
func TestRestoreLeavesGap(t *testing.T) {
	inRegion(t, func(r *region) {
		r.setBusy("a", 100)
		r.run(job("train"), whole("a"))
		r.wait(70 * time.Second)
		r.stop()
		restore := state.NewRestore()
		err := r.state.Snapshot().Records(func(t *state.Table, _ string, record any) error {
			return restore.Add(t, cluster.AppendStored(nil, record))
		})
		if err != nil {
			r.Fatal(err)
		}
		if r.state, err = restore.Done(); err != nil {
			r.Fatal(err)
		}
		r.wait(5 * time.Minute)
		r.must(&state.StartEpoch{Epoch: 1, ClusterID: "c"})
		r.elect()
		r.wait(30 * time.Second)
		r.expect("2000-01", 90*time.Second, "unrequested 90", "train 90 0 0")
	})
}

// A leader whose clock was a year ahead must not stop the recording.
func TestClockJump(t *testing.T) {
	inRegion(t, func(r *region) {
		r.run(job("train"), whole("a"))
		r.wait(30 * time.Second)
		r.stop()
		m := New(Config{Store: r, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
		if err := m.Record(r.Context(), time.Now().AddDate(1, 0, 0)); err != nil {
			r.Fatal(err)
		}
		r.wait(10 * time.Second)
		r.elect()
		r.wait(30 * time.Second)
		r.expect("2000-01", time.Minute, "unrequested 60", "train 0 0 60")
	})
}

func TestNoEntriesWithoutGPUs(t *testing.T) {
	inRegion(t, func(r *region) {
		r.stop()
		r.state = state.NewState()
		r.entries = 0
		r.register(node)
		r.elect()
		r.wait(time.Minute)
		if r.entries != 0 {
			r.Errorf("got %d log entries, want none", r.entries)
		}
		r.register(node, devices("gpu", "", "a"))
		r.wait(time.Minute)
		r.expect("2000-01", time.Minute, "unrequested 60")
	})
}

func TestAccountsAreBounded(t *testing.T) {
	inRegion(t, func(r *region) {
		r.stop()
		for period := range uint64(2) {
			times := map[cluster.CostAccount]cluster.GPUTime{{Namespace: "quiet", Job: "z"}: {Used: 1}}
			for i := range maxAccounts + 2*maxOtherAccounts {
				a := cluster.CostAccount{Namespace: "flood", Job: fmt.Sprint(period, "-", i), GPU: strconv.Itoa(i)}
				times[a] = cluster.GPUTime{Used: 1}
			}
			charges := limitAccounts(r.state.Snapshot(), "2000-01", times)
			to := cluster.TimeOf(time.Now()) + cluster.Time(period+1)
			for len(charges) > 0 {
				n := fitting(charges)
				r.must(&state.RecordCosts{
					Period: period + 2, To: to, Month: "2000-01", Charges: charges[:n], More: n < len(charges),
				})
				charges = charges[n:]
			}
		}
		snap := r.state.Snapshot()
		costs := snap.Costs(nil, "2000-01", "flood")
		var used int64
		for _, c := range costs {
			used += c.Time.Used
		}
		if len(costs) != maxAccounts+maxOtherAccounts+1 || used != 2*(maxAccounts+2*maxOtherAccounts) {
			r.Errorf("got %d accounts with %d ms", len(costs), used)
		}
		if snap.Cost("2000-01", cluster.CostAccount{Namespace: "quiet", Job: "z"}) == nil {
			r.Error("another namespace lost its account")
		}
	})
}

// The series of a short job starts at zero, reaches the job's total and then goes away.
func TestMetricsOfShortJob(t *testing.T) {
	inRegion(t, func(r *region) {
		r.setBusy("a", 75)
		id := r.run(job("short"), whole("a"))
		r.wait(4 * time.Second)
		r.finish(id)
		for _, step := range []struct {
			after time.Duration
			want  string // requested, used, idle, unmeasured, unrequested
		}{
			{26 * time.Second, "map[short:0] map[short:0] map[short:0] map[short:0] map[:0]"},
			{29 * time.Second, "map[short:0] map[short:0] map[short:0] map[short:0] map[:0]"},
			{time.Second, "map[short:4] map[short:3] map[short:1] map[short:0] map[:116]"},
			{5 * time.Minute, "map[short:4] map[short:3] map[short:1] map[short:0] map[:716]"},
			{30 * time.Second, "map[] map[] map[] map[] map[:776]"},
		} {
			r.wait(step.after)
			got := fmt.Sprint(r.scrape("requested"), r.scrape("used"), r.scrape("idle"), r.scrape("unmeasured"),
				r.scrape("unrequested"))
			if got != step.want {
				r.Errorf("at %s: got %s, want %s", time.Now().UTC().Format(time.TimeOnly), got, step.want)
			}
		}
		r.stop()
		if got := r.scrape("unrequested"); len(got) > 0 {
			r.Errorf("a server that is no longer the leader exports %v", got)
		}
	})
}

func TestSeriesAreBounded(t *testing.T) {
	var c counters
	var charges []cluster.Charge
	for i := range 2 * maxSeries {
		a := cluster.CostAccount{Namespace: "default", Job: strconv.Itoa(i)}
		charges = append(charges, cluster.Charge{Account: a, Time: cluster.GPUTime{Used: 1}})
	}
	c.add(charges, time.Now())
	other := c.series[seriesKey{namespace: "default", job: otherJob}].time.Used
	if len(c.series) != maxSeries+1 || other != maxSeries+1 {
		t.Errorf("got %d series and %d ms for other jobs, want %d of each", len(c.series), other, maxSeries+1)
	}
}
