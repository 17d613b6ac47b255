package capacity_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/scheduler"
	"github.com/rxvision/rxvision/scheduler/capacity"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/jobspec"
)

// store is the real state machine without a Raft log. It is always the leader.
type store struct {
	mu    sync.Mutex
	state *state.State
	index uint64
}

func (s *store) Apply(_ context.Context, cmd state.Command) (state.Result, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.index++
	stamp := state.StampOf(cmd)
	stamp.RequestID = fmt.Sprint(s.index)
	stamp.Time = time.Now().UnixNano()
	res, err := s.state.Apply(s.index, state.EncodeCommand(cmd))
	if err != nil {
		panic(err) // callers would retry, and hide a broken state machine
	}
	if res.Err != nil {
		return res, res.Err
	}
	return res, nil
}

func (s *store) SnapshotMinIndex(context.Context, uint64) (*state.Snapshot, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state.Snapshot(), nil
}

func (*store) LeaderCh(ctx context.Context) <-chan bool {
	leader := make(chan bool, 1)
	leader <- true
	context.AfterFunc(ctx, func() { close(leader) })
	return leader
}

func (s *store) State() *state.State                 { return s.state }
func (*store) ReadIndex(context.Context, bool) error { return nil }
func (*store) IsLeader() bool                        { return true }
func (*store) Leader() (string, string)              { return "me", "127.0.0.1:7648" }
func (*store) NoLeader() error                       { return cluster.ErrNoLeader }
func (*store) LastContact() time.Duration            { return 0 }
func (*store) Stats() map[string]string              { return nil }

// A region has the real API, scheduler and ACLs, and a scripted cloud. It uses no sockets, so it runs in virtual time.
type region struct {
	*testing.T
	*store
	cloud  *cloud
	server *api.Server
	admin  *client.Client
	token  string // of the controllers
}

func newRegion(t *testing.T, groups ...*capacity.Group) *region {
	r := &region{T: t, store: &store{state: state.NewState()}}
	r.cloud = newCloud(r, groups)
	quiet := slog.New(slog.DiscardHandler)
	keks, err := identity.ParseKEKs(identity.NewKEKText())
	rxtest.Must(t, err)
	r.server = api.New(api.Config{
		Store: r.store, Region: "global", Logger: quiet, Registry: prometheus.NewRegistry(), ACL: api.ACL{Enabled: true},
		Keyring: identity.New(identity.Config{
			Store: r.store, Region: "global", KEKs: keks, Logger: quiet, NewSigner: sharedSigner,
		}),
		Demand: func(snap *state.Snapshot, ws state.WatchSet) (any, uint64) {
			d := capacity.DemandOf(snap, ws, time.Now())
			return d, d.Index
		},
	})
	sched, err := scheduler.New(scheduler.Config{Store: r.store, Logger: quiet, Workers: 1})
	rxtest.Must(t, err)
	r.background(sched.Run)
	r.background(func(ctx context.Context) error { return scheduler.ExpireLocks(ctx, r.store, quiet) })
	r.background(r.cloud.run)

	var token struct{ SecretID string }
	r.check(r.client("", new(link)).Call(t.Context(), http.MethodPut, []string{"acl", "bootstrap"}, nil, nil, &token))
	r.admin = r.client(token.SecretID, new(link))
	r.check(capacity.SetUp(t.Context(), r.admin))
	r.token, err = capacity.CreateToken(t.Context(), r.admin)
	r.check(err)
	return r
}

func (r *region) check(err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}

// background calls run until the test ends or stop is called.
func (r *region) background(run func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := run(ctx); err != nil && ctx.Err() == nil {
			r.Error(err)
		}
	})
	stop = func() {
		cancel()
		wg.Wait()
	}
	r.Cleanup(stop)
	return stop
}

// A link carries one client's requests to the server.
type link struct {
	handler http.Handler
	cut     atomic.Bool
	// before runs ahead of each request. If it returns true, the request takes effect but its response is lost.
	before func(*http.Request) (lose bool)
}

func (l *link) RoundTrip(req *http.Request) (*http.Response, error) {
	lose := l.before != nil && l.before(req)
	if l.cut.Load() {
		return nil, errors.New("network is unreachable")
	}
	if err := req.Context().Err(); err != nil {
		return nil, err
	}
	in := httptest.NewRequestWithContext(req.Context(), req.Method, req.URL.String(), req.Body)
	in.Header = req.Header
	in.ContentLength = req.ContentLength
	w := httptest.NewRecorder()
	l.handler.ServeHTTP(w, in)
	if lose || l.cut.Load() {
		return nil, errors.New("connection reset")
	}
	res := w.Result()
	res.Request = req
	return res, nil
}

func (r *region) client(token string, l *link) *client.Client {
	l.handler = r.server
	c, err := client.New("http://127.0.0.1:7646", token, &http.Client{Transport: l})
	rxtest.Must(r.T, err)
	return c
}

// testPolicy does not follow the defaults, so that tuning those does not change the tests.
var testPolicy = capacity.Policy{
	IdleTimeout: 2 * time.Minute, LaunchTimeout: 2 * time.Minute, JoinTimeout: 10 * time.Minute, GPUTimeout: time.Minute,
}

// control starts a controller that reaches the server over l.
func (r *region) control(name string, l *link, changes ...func(*capacity.Config)) (stop func()) {
	cfg := capacity.Config{
		Name: name, Client: r.client(r.token, l), Cloud: r.cloud, Policy: testPolicy,
		Log: slog.New(slog.NewTextHandler(r.Output(), nil)).With("controller", name), Registerer: prometheus.NewRegistry(),
	}
	for _, change := range changes {
		change(&cfg)
	}
	return r.background(capacity.NewController(cfg).Run)
}

func (r *region) apply(cmd state.Command) {
	r.Helper()
	if _, err := r.Apply(context.Background(), cmd); err != nil {
		r.Errorf("%T: %v", cmd, err)
	}
}

// A spec describes a job with one task group. Its strings are HCL.
type spec struct {
	id                    string
	count, gpus           int
	job, group, resources string
}

func (s spec) parse() *cluster.Job {
	if s.gpus > 0 {
		s.resources += fmt.Sprintf("\ndevice \"nvidia/gpu\" { count = %d }", s.gpus)
	}
	source := fmt.Sprintf(`job %q {
		%s
		group "g" {
			count = %d
			%s
			task "t" {
				driver = "exec"
				config { command = "/bin/true" }
				env { PASSWORD = "hunter2" }
				resources {
					%s
				}
			}
		}
	}`, s.id, s.job, max(s.count, 1), s.group, s.resources)
	parsed, _, err := jobspec.Parse("job.hcl", []byte(source), jobspec.ParseOptions{})
	if err != nil {
		panic(err)
	}
	job, _, err := jobspec.FromAPI(parsed, jobspec.Options{Drivers: jobspec.Drivers()})
	if err != nil {
		panic(err)
	}
	return job
}

func (r *region) submit(s spec) {
	r.apply(&state.RegisterJob{Job: s.parse(), EvalID: uuid.NewString()})
}

func (r *region) stopJob(id string) {
	r.apply(&state.DeregisterJob{Namespace: cluster.DefaultNamespace, JobID: id, EvalID: uuid.NewString()})
}

// running returns the number of a job's running allocations.
func (r *region) running(id string) (count int) {
	for _, a := range r.state.Snapshot().AllocsByJob(nil, cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: id}) {
		if a.ClientStatus == cluster.AllocClientRunning && !a.Terminal() {
			count++
		}
	}
	return count
}

func (r *region) nodes() []*cluster.Node { return r.state.Snapshot().Nodes(nil, "") }

// await waits for up to an hour, which is virtual in most tests.
func (r *region) await(what string, done func() bool) {
	r.Helper()
	for start := time.Now(); !done(); time.Sleep(time.Second) {
		if time.Since(start) > time.Hour {
			r.Fatalf("gave up waiting until %s; the status is %+v", what, r.report())
		}
	}
}

func (r *region) awaitRunning(id string, count int) {
	r.Helper()
	r.await(fmt.Sprintf("job %s runs %d allocations", id, count), func() bool { return r.running(id) == count })
}

func (r *region) awaitEmpty() {
	r.Helper()
	r.await("all instances and nodes are gone", func() bool { return r.cloud.alive() == 0 && len(r.nodes()) == 0 })
}

// awaitCause waits until the report explains that count allocations of a job wait for the given cause.
func (r *region) awaitCause(id string, count int, cause capacity.Cause, detail string) {
	r.Helper()
	r.await(fmt.Sprintf("job %s is reported as %s", id, cause), func() bool {
		for _, w := range r.report().Waiting {
			if w.Job == id && w.Cause == cause {
				return w.Count == count && strings.Contains(w.Detail, detail)
			}
		}
		return false
	})
}

func (r *region) report() *capacity.Report {
	report, err := capacity.ReadReport(r.Context(), r.admin)
	rxtest.Must(r.T, err)
	if report != nil {
		return report
	}
	return &capacity.Report{}
}

// expectLaunches checks how many instances each group has ever launched.
func (r *region) expectLaunches(want string) {
	r.Helper()
	if got := fmt.Sprint(r.cloud.launches()); got != "map["+want+"]" {
		r.Errorf("launched %s, want %s", got, want)
	}
}

var sharedSigner = sync.OnceValues(identity.GenerateSigner)
