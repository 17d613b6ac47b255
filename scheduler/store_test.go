package scheduler

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// memStore is a single-server Store backed by the real state machine. Like the real store, it rejects entries over 1
// MiB.
type memStore struct {
	tb      testing.TB
	mu      sync.Mutex
	state   *state.State
	index   uint64
	plans   int // entries with plans
	largest int
	// The before hook runs ahead of each command, without the lock held. If it returns an error, Apply fails with that
	// error. The after hook may modify the result.
	before func(state.Command) error
	after  func(state.Command, *state.Result)
	check  bool

	// The scheduler may need mu before it reads from its channel again, so lead must not hold mu while it sends.
	leadersMu sync.Mutex
	leaders   []leaderWatch
}

// A leaderWatch is a channel that LeaderCh has returned, and the end of its reader.
type leaderWatch struct {
	changes chan bool
	done    <-chan struct{}
}

func newMemStore(tb testing.TB) *memStore {
	s := &memStore{tb: tb, state: state.NewState(), check: true}
	tb.Cleanup(func() {
		if err := s.State().Snapshot().Check(); err != nil {
			tb.Errorf("at the end: %v", err)
		}
	})
	return s
}

func (s *memStore) Apply(ctx context.Context, cmd state.Command) (state.Result, error) {
	if err := ctx.Err(); err != nil {
		return state.Result{}, err
	}
	if s.before != nil {
		if err := s.before(cmd); err != nil {
			return state.Result{}, err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	stamp := state.StampOf(cmd)
	if stamp.RequestID == "" {
		stamp.RequestID = uuid.NewString()
	}
	if stamp.Time == 0 {
		stamp.Time = time.Now().UnixNano()
	}
	entry := state.EncodeCommand(cmd)
	if len(entry) > 1<<20 {
		return state.Result{}, cluster.Errorf(cluster.CodeTooLarge, "the change takes %d bytes", len(entry))
	}
	if _, ok := cmd.(*state.ApplyPlans); ok {
		s.plans++
		s.largest = max(s.largest, len(entry))
	}
	s.index++
	res, err := s.state.Apply(s.index, entry)
	if err != nil {
		s.tb.Errorf("apply %T: %v", cmd, err)
		return res, err
	}
	if s.check {
		if err := s.state.Snapshot().Check(); err != nil {
			s.tb.Errorf("after %T at %d: %v", cmd, s.index, err)
		}
	}
	if s.after != nil {
		s.after(cmd, &res)
	}
	if res.Err != nil {
		return res, res.Err
	}
	return res, nil
}

func (s *memStore) State() *state.State {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state
}

func (s *memStore) SnapshotMinIndex(context.Context, uint64) (*state.Snapshot, error) {
	return s.State().Snapshot(), nil // every command is applied when Apply returns
}

func (s *memStore) LeaderCh(ctx context.Context) <-chan bool {
	ch := make(chan bool, 8)
	ch <- true

	s.leadersMu.Lock()
	defer s.leadersMu.Unlock()
	s.leaders = append(s.leaders, leaderWatch{ch, ctx.Done()})
	context.AfterFunc(ctx, func() {
		s.leadersMu.Lock()
		defer s.leadersMu.Unlock()
		s.leaders = slices.DeleteFunc(s.leaders, func(w leaderWatch) bool { return w.changes == ch })
		close(ch)
	})
	return ch
}

// lead notifies the scheduler of a leadership change.
func (s *memStore) lead(leader bool) {
	s.leadersMu.Lock()
	defer s.leadersMu.Unlock()
	for _, w := range s.leaders {
		select {
		case w.changes <- leader:
		case <-w.done:
		}
	}
}

// must applies a command and fails the test on error.
func (s *memStore) must(cmd state.Command) state.Result {
	s.tb.Helper()
	res, err := s.Apply(context.Background(), cmd)
	if err != nil {
		s.tb.Fatalf("%T: %v", cmd, err)
	}
	return res
}

// world is a scheduler running in a synctest bubble.
type world struct {
	*memStore
	t *testing.T
}

// inWorld runs test in a synctest bubble with an active scheduler.
func inWorld(t *testing.T, test func(w *world)) { inWorldAt(t, time.Time{}, test) }

// inWorldAt is like inWorld, but starts the scheduler only at a virtual time. Idle days cost it real seconds.
func inWorldAt(t *testing.T, start time.Time, test func(w *world)) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(start))
		w := &world{newMemStore(t), t}
		stop := startScheduler(t, w.memStore, Config{})
		defer stop()
		test(w)
	})
}

func testLogger(tb testing.TB) *slog.Logger {
	return slog.New(slog.NewTextHandler(tb.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
}

func startScheduler(tb testing.TB, store Store, cfg Config) (stop func()) {
	cfg.Store = store
	if cfg.Registerer == nil {
		cfg.Registerer = prometheus.NewRegistry()
	}
	cfg.Logger = testLogger(tb)
	s, err := New(cfg)
	if err != nil {
		tb.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	return func() {
		cancel()
		if err := <-done; err != nil {
			tb.Errorf("Run: %v", err)
		}
	}
}

// settle waits until the scheduler is idle and returns a snapshot.
func (w *world) settle() *state.Snapshot {
	synctest.Wait()
	return w.State().Snapshot()
}

// node registers a node with the given number of GPUs.
func (s *memStore) node(name string, gpus int) *cluster.Node {
	n := &cluster.Node{
		ID: name, Name: name, Datacenter: "dc1", NodePool: "default", Status: cluster.NodeStatusReady,
		Drivers: map[string]*cluster.DriverInfo{"raw_exec": {Detected: true, Healthy: true}},
		NodeResources: &cluster.NodeResources{
			Cpu: cluster.NodeCPU{CpuShares: 10000}, Memory: cluster.NodeMemory{MemoryMB: 10000},
			Disk: cluster.NodeDisk{DiskMB: 100000},
		},
	}
	if gpus > 0 {
		g := &cluster.NodeDeviceResource{Vendor: "nvidia", Type: "gpu", Name: "A100"}
		for i := range gpus {
			g.Instances = append(g.Instances, &cluster.NodeDevice{ID: fmt.Sprintf("%s-gpu%d", name, i), Healthy: true})
		}
		n.NodeResources.Devices = []*cluster.NodeDeviceResource{g}
	}
	s.must(&state.RegisterNode{Node: n})
	return n
}

// service returns a service job with one group and one task.
func service(id string, count int, change ...func(*cluster.Job)) *cluster.Job {
	j := &cluster.Job{
		Namespace: cluster.DefaultNamespace, ID: id, Name: id, Type: cluster.JobTypeService, Priority: 50,
		Datacenters: []string{"*"}, NodePool: "default",
		TaskGroups: []*cluster.TaskGroup{{
			Name: "g", Count: count,
			Update:  &cluster.UpdateStrategy{MaxParallel: 1, ProgressDeadline: 10 * time.Minute},
			Migrate: &cluster.MigrateStrategy{MaxParallel: 1},
			ReschedulePolicy: &cluster.ReschedulePolicy{
				Unlimited: true, Delay: 30 * time.Second, DelayFunction: "exponential", MaxDelay: time.Hour,
			},
			Tasks: []*cluster.Task{{
				Name: "t", Driver: "raw_exec", Config: []byte(`{"command":"v0"}`),
				Resources: &cluster.Resources{CPU: 1000, MemoryMB: 1000},
			}},
		}},
	}
	for _, c := range change {
		c(j)
	}
	return j
}

func batch(j *cluster.Job) {
	j.Type = cluster.JobTypeBatch
	j.TaskGroups[0].Update = nil
	j.TaskGroups[0].Migrate = nil
	j.TaskGroups[0].ReschedulePolicy = &cluster.ReschedulePolicy{
		Attempts: 1, Interval: 24 * time.Hour, Delay: 5 * time.Second, DelayFunction: "constant",
	}
}

func gpus(n uint64) func(*cluster.Job) {
	return func(j *cluster.Job) {
		j.TaskGroups[0].Tasks[0].Resources.Devices = []*cluster.RequestedDevice{{Name: "nvidia/gpu", Count: n}}
	}
}

func command(name string) func(*cluster.Job) {
	return func(j *cluster.Job) { j.TaskGroups[0].Tasks[0].Config = []byte(`{"command":"` + name + `"}`) }
}

// run registers a job and returns its evaluation's ID.
func (s *memStore) run(j *cluster.Job) string {
	s.tb.Helper()
	return s.must(&state.RegisterJob{Job: j, EvalID: uuid.NewString()}).EvalID
}

// report sets an allocation's client status. It also sets the health if a deployment tracks it.
func (s *memStore) report(a *cluster.Allocation, status string, healthy bool) {
	s.tb.Helper()
	u := &cluster.Allocation{ID: a.ID, Epoch: a.Epoch, ClientStatus: status}
	if a.DeploymentID != "" && !a.ServerTerminal() {
		u.DeploymentStatus = &cluster.AllocDeploymentStatus{Healthy: &healthy}
	}
	if status == cluster.AllocClientFailed || status == cluster.AllocClientComplete {
		u.TaskStates = map[string]*cluster.TaskState{"t": {State: cluster.TaskStateDead, FinishedAt: now()}}
	}
	s.must(&state.UpdateAllocs{NodeID: a.NodeID, Allocs: []*cluster.Allocation{u}})
}

// agents simulates healthy nodes until nothing changes. It starts pending allocations and stops those marked to stop.
func (w *world) agents() *state.Snapshot {
	for {
		snap := w.settle()
		idle := true
		for _, a := range snap.Allocs(nil, "") {
			switch {
			case a.ClientTerminal():
			case a.ServerTerminal():
				w.report(a, cluster.AllocClientComplete, true)
				idle = false
			case a.ClientStatus == cluster.AllocClientPending:
				w.report(a, cluster.AllocClientRunning, true)
				idle = false
			}
		}
		if idle {
			return snap
		}
	}
}

// evaluate creates an evaluation for a job.
func (s *memStore) evaluate(job string) {
	s.tb.Helper()
	j := s.State().Snapshot().Job(nil, cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: job})
	s.must(&state.UpdateEvals{Evals: []*cluster.Evaluation{{
		ID: uuid.NewString(), Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Priority: j.Priority,
		TriggeredBy: cluster.TriggerJobRegister, Status: cluster.EvalStatusPending,
	}}})
}

// live returns a job's allocations that are neither finished nor marked to stop.
func live(snap *state.Snapshot, job string) (out []*cluster.Allocation) {
	for _, a := range snap.AllocsByJob(nil, cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: job}) {
		if !a.Terminal() {
			out = append(out, a)
		}
	}
	return out
}

func (w *world) wantLive(snap *state.Snapshot, job string, n int) []*cluster.Allocation {
	w.t.Helper()
	as := live(snap, job)
	if len(as) != n {
		w.t.Fatalf("job %s has %d live allocations, want %d", job, len(as), n)
	}
	return as
}

func (w *world) wantEval(snap *state.Snapshot, id, status string) *cluster.Evaluation {
	w.t.Helper()
	e := snap.Eval(nil, id)
	if e == nil || e.Status != status {
		w.t.Fatalf("evaluation %s is %+v, want status %s", id, e, status)
	}
	return e
}
