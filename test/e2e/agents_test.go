package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// This file contains the GPU workload of the chaos tests. Each simulated agent has eight GPUs and runs batch jobs and
// services. The services are repeatedly updated and stopped. Neither the servers nor the agents may ever see a device
// assigned twice. At the end, they must agree on which allocations are running.

// swarmHTTP is the port on which simulated agents report their state.
const swarmHTTP = 7699

// agents is a process that simulates several agents on a dedicated host.
type agents struct {
	r       *region
	host    int
	count   int
	process *os.Process
}

// agentAlloc is an allocation that is still active on an agent.
type agentAlloc struct {
	Node, Alloc, Job, Status string
	Stopping                 bool
	Devices                  []string
}

// agentView is the state reported by the simulated agents.
type agentView struct {
	Nodes, Attached int
	Taken           int64
	Held            []agentAlloc
	Conflicts       []json.RawMessage
}

// attach starts simulated agents on a host and waits until they are attached. They run until the test finishes.
func (r *region) attach(host, count int) *agents {
	r.t.Helper()
	lines := strings.Split(strings.TrimSpace(r.run("node", "intro", "--uses", fmt.Sprint(count))), "\n")
	args := []string{
		"bench", "nodes", "--count", fmt.Sprint(count), "--profile", "gpu", "--prefix", fmt.Sprintf("host%d", host), "--ca",
		"ca.pem",
		"--batch-time", "2s", "--stop-time", "300ms", "--http-addr",
		net.JoinHostPort(r.net.ip(host), fmt.Sprint(swarmHTTP)),
	}
	for i := range r.servers {
		args = append(args, "--server", net.JoinHostPort(r.net.advertised(i), fmt.Sprint(regionRPC)))
	}
	process, _ := r.spawnOn(host, lab, []string{"RXVISION_INTRO_TOKEN=" + lines[len(lines)-1]}, args...)
	a := &agents{r: r, host: host, count: count, process: process}
	r.await(fmt.Sprintf("%d simulated agents are attached", count), func() bool {
		v, err := a.view()
		return err == nil && v.Attached == count
	})
	return a
}

func (a *agents) view() (v agentView, err error) {
	resp, err := a.r.http.Get("http://" + net.JoinHostPort(a.r.net.ip(a.host), fmt.Sprint(swarmHTTP)))
	if err != nil {
		return v, err
	}
	defer resp.Body.Close()
	return v, json.NewDecoder(resp.Body).Decode(&v)
}

func (a *agents) pause()  { _ = a.process.Signal(syscall.SIGSTOP) }
func (a *agents) resume() { _ = a.process.Signal(syscall.SIGCONT) }

// gpuLoad submits GPU jobs until stop is called.
type gpuLoad struct {
	r      *region
	agents []*agents
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu        sync.Mutex
	services  map[string]int // job ID → allocation count of the last accepted version
	batch     map[string]bool
	problems  []string
	conflicts map[string]bool // conflicts already reported, keyed by device and allocation pair

	registered, stopped, unknowns, completed, samples, views, peakDevices atomic.Int64
}

const (
	gpuServices = 4
	gpuBatches  = 2
	tooLarge    = "gpu-too-large" // ID of a job that requests more devices than any node has
	maxProblems = 20              // limit on reported problems
)

func startGPULoad(r *region, seed uint64, agents ...*agents) *gpuLoad {
	ctx, cancel := context.WithCancel(context.Background())
	l := &gpuLoad{
		r: r, agents: agents, cancel: cancel, services: map[string]int{}, batch: map[string]bool{},
		conflicts: map[string]bool{},
	}
	for i := range gpuServices {
		l.wg.Go(func() { l.serve(ctx, i, rand.New(rand.NewPCG(seed, 2000+uint64(i)))) })
	}
	for i := range gpuBatches {
		l.wg.Go(func() { l.runBatches(ctx, i, rand.New(rand.NewPCG(seed, 3000+uint64(i)))) })
	}
	l.wg.Go(func() { l.sample(ctx, rand.New(rand.NewPCG(seed, 4000))) })
	l.wg.Go(func() { l.watchAgents(ctx) })
	return l
}

// deviceJob returns a job that requests the given number of GPUs per allocation.
func deviceJob(id, kind string, count, devices int, value string) map[string]any {
	job := map[string]any{
		"ID": id, "Name": id, "Type": kind, "Datacenters": []string{"dc1"}, "Meta": map[string]string{"value": value},
		"TaskGroups": []any{map[string]any{
			"Name": "g", "Count": count,
			"Tasks": []any{map[string]any{
				"Name": "t", "Driver": "raw_exec", "Config": map[string]any{"command": "/bin/true"},
				"Env": map[string]string{"VALUE": value}, // changing the value replaces the task
				"Resources": map[string]any{
					"CPU": 100, "MemoryMB": 128, "Devices": []any{map[string]any{"Name": "nvidia/gpu", "Count": devices}},
				},
			}},
		}},
	}
	if kind == "service" && count > 1 {
		job["Update"] = map[string]any{
			"MaxParallel": 1, "MinHealthyTime": int64(100 * time.Millisecond), "HealthyDeadline": int64(5 * time.Minute),
			"ProgressDeadline": int64(10 * time.Minute),
		}
	}
	return job
}

func (l *gpuLoad) register(server int, job map[string]any) bool {
	status, body, err := l.r.call(http.MethodPut, server, "/v1/jobs", map[string]any{"Job": job})
	switch {
	case err == nil && status == http.StatusOK:
		l.registered.Add(1)
		return true
	case err == nil && status == http.StatusBadRequest:
		l.problem("job %s was rejected: %s", job["ID"], body)
	}
	l.unknowns.Add(1)
	return false
}

func (l *gpuLoad) problem(format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.problems) < maxProblems {
		l.problems = append(l.problems, time.Now().Format("15:04:05.0 ")+fmt.Sprintf(format, args...))
	}
}

// serve repeatedly registers, updates and stops one service job.
func (l *gpuLoad) serve(ctx context.Context, i int, rng *rand.Rand) {
	id := fmt.Sprintf("gpu-service-%d", i)
	count := 0
	register := func(n int) bool {
		server := rng.IntN(len(l.r.servers))
		count = 1 + rng.IntN(2)
		return l.register(server, deviceJob(id, "service", count, 1+rng.IntN(2), fmt.Sprint(n)))
	}
	n := 0
	for ; ctx.Err() == nil; n++ {
		if rng.IntN(4) == 0 {
			status, _, err := l.r.call(http.MethodDelete, rng.IntN(len(l.r.servers)), "/v1/job/"+id, nil)
			if err == nil && status == http.StatusOK {
				l.stopped.Add(1)
			} else {
				l.unknowns.Add(1)
			}
		} else {
			register(n)
		}
		pause(ctx, time.Duration(300+rng.IntN(2500))*time.Millisecond)
	}
	for end := time.Now().Add(2 * time.Minute); !register(n); { // faults have stopped; register the final version
		if time.Now().After(end) {
			l.problem("could not register %s within two minutes of the last fault", id)
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.services[id] = count
}

// runBatches registers batch jobs one at a time and waits a limited time for each to finish.
func (l *gpuLoad) runBatches(ctx context.Context, i int, rng *rand.Rand) {
	for n := 0; ctx.Err() == nil; n++ {
		id := fmt.Sprintf("gpu-batch-%d-%d", i, n)
		spec := deviceJob(id, "batch", 1+rng.IntN(3), 1+rng.IntN(2), "")
		// Waiting for a job that may not exist would take all of a short run.
		for !l.register(rng.IntN(len(l.r.servers)), spec) {
			if pause(ctx, 200*time.Millisecond); ctx.Err() != nil {
				return
			}
		}
		l.mu.Lock()
		l.batch[id] = true
		l.mu.Unlock()
		for tries := 0; tries < 100 && ctx.Err() == nil; tries++ {
			var job struct{ Status string }
			if l.r.get(rng.IntN(len(l.r.servers)), "/v1/job/"+id+"?stale", &job) && job.Status == "dead" {
				l.completed.Add(1)
				break
			}
			pause(ctx, 200*time.Millisecond)
		}
	}
}

// allocStub is an allocation as listed by the API.
type allocStub struct {
	ID, NodeID, JobID, DesiredStatus, ClientStatus string
	AllocatedResources                             struct {
		Tasks map[string]struct {
			Devices []struct{ DeviceIDs []string }
		}
	}
}

func (a *allocStub) devices() (ids []string) {
	for _, t := range a.AllocatedResources.Tasks {
		for _, d := range t.Devices {
			ids = append(ids, d.DeviceIDs...)
		}
	}
	return ids
}

// liveAllocs returns the non-terminal allocations, using a consistent read.
func (l *gpuLoad) liveAllocs(server int) (allocs []allocStub, ok bool) {
	filter := url.QueryEscape(`ClientStatus == "pending" or ClientStatus == "running" or ClientStatus == "unknown"`)
	ok = l.r.get(server, "/v1/allocations?consistent&resources=true&task_states=false&filter="+filter, &allocs)
	return allocs, ok
}

// sample polls the servers and checks that no device is assigned twice.
func (l *gpuLoad) sample(ctx context.Context, rng *rand.Rand) {
	for ; ctx.Err() == nil; pause(ctx, 200*time.Millisecond) {
		if allocs, ok := l.liveAllocs(rng.IntN(len(l.r.servers))); ok {
			l.samples.Add(1)
			l.checkDevices(allocs)
		}
	}
}

// noteConflict records that two allocations hold the same device. It returns false if the conflict is already known
// or maxProblems has been reached.
func (l *gpuLoad) noteConflict(device, one, other string) bool {
	key := fmt.Sprint(device, min(one, other), max(one, other))
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conflicts[key] || len(l.conflicts) >= maxProblems {
		return false
	}
	l.conflicts[key] = true
	return true
}

func (l *gpuLoad) checkDevices(allocs []allocStub) {
	holders := map[string]*allocStub{}
	for i := range allocs {
		a := &allocs[i]
		for _, d := range a.devices() {
			if h := holders[d]; h != nil && l.noteConflict(d, h.ID, a.ID) {
				l.problem("device %s is held by %s of %s on node %s (%s, %s) and by %s of %s on node %s (%s, %s)", d,
					h.ID, h.JobID, h.NodeID, h.DesiredStatus, h.ClientStatus, a.ID, a.JobID, a.NodeID,
					a.DesiredStatus, a.ClientStatus)
			}
			holders[d] = a
		}
	}
	l.peakDevices.Store(max(l.peakDevices.Load(), int64(len(holders))))
}

// watchAgents polls the agents for device conflicts.
func (l *gpuLoad) watchAgents(ctx context.Context) {
	reported := map[*agents]int{}
	for ; ctx.Err() == nil; pause(ctx, 500*time.Millisecond) {
		for _, a := range l.agents {
			l.checkAgents(a, reported)
		}
	}
	for _, a := range l.agents {
		l.checkAgents(a, reported)
	}
}

func (l *gpuLoad) checkAgents(a *agents, reported map[*agents]int) {
	v, err := a.view()
	if err != nil {
		return // the process is paused
	}
	l.views.Add(1)
	for _, c := range v.Conflicts[min(reported[a], len(v.Conflicts)):] {
		l.problem("an agent was assigned a device that was in use: %s", c)
	}
	reported[a] = len(v.Conflicts)
	holders := map[string]agentAlloc{} // running allocations, by device
	for _, h := range v.Held {
		for _, d := range h.Devices {
			if h.Status != "running" {
				continue
			}
			if other, taken := holders[d]; taken && l.noteConflict("on agents: "+d, other.Alloc, h.Alloc) {
				l.problem("device %s is used concurrently by %s (job %s) and %s (job %s)",
					d, other.Alloc, other.Job, h.Alloc, h.Job)
			}
			holders[d] = h
		}
	}
}

// stop stops the workload and waits until the final version of each service is registered.
func (l *gpuLoad) stop() {
	l.cancel()
	l.wg.Wait()
}

// check reports the recorded problems and waits until servers and agents converge. Every service must have all its
// allocations, every batch job must have finished, and nothing else may be running.
func (l *gpuLoad) check(t testing.TB) {
	t.Helper()
	l.mu.Lock()
	problems := l.problems
	services := l.services
	batches := len(l.batch)
	l.mu.Unlock()
	for _, p := range problems {
		t.Error(p)
	}
	var mismatch error
	for end := time.Now().Add(2 * time.Minute); ; time.Sleep(100 * time.Millisecond) {
		if mismatch = l.compare(services); mismatch == nil {
			break
		}
		if time.Now().After(end) {
			t.Fatalf("workload has not drained two minutes after the last fault: %v", mismatch)
		}
	}
	// Faults may keep every batch job from finishing until they end, but compare has seen all accepted ones finish.
	if l.peakDevices.Load() == 0 || batches == 0 {
		t.Errorf("too little activity for a meaningful test: %s", l)
	}
}

// compare returns an error that lists every difference from the expected final state.
func (l *gpuLoad) compare(services map[string]int) error {
	allocs, ok := l.liveAllocs(0)
	if !ok {
		return errors.New("cannot list allocations on s1")
	}
	var errs []error
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	state := map[string]*allocStub{}
	running := map[string]int{}
	for i := range allocs {
		a := &allocs[i]
		state[a.ID] = a
		if a.DesiredStatus != "run" || a.ClientStatus != "running" {
			addError("allocation %s of job %s: got status %s/%s, want run/running",
				a.ID, a.JobID, a.DesiredStatus, a.ClientStatus)
		}
		running[a.JobID]++
	}
	for id, count := range services {
		if running[id] != count {
			addError("%s has %d allocations, want %d", id, running[id], count)
		}
		delete(running, id)
	}
	for id, n := range running {
		addError("%s has %d allocations, want 0", id, n)
	}
	for _, a := range l.agents {
		v, err := a.view()
		if err != nil {
			addError("query the agents on host %d: %w", a.host, err)
			continue
		}
		if v.Attached != a.count {
			addError("%d of %d agents on host %d are attached", v.Attached, a.count, a.host)
		}
		for _, h := range v.Held {
			active := h.Status == "running" && !h.Stopping
			if s := state[h.Alloc]; s == nil || !active || s.NodeID != h.Node {
				addError("allocation %s of job %s is %s on its agent (stopping: %v), but the servers report %+v",
					h.Alloc, h.Job, h.Status, h.Stopping, s)
			}
			delete(state, h.Alloc)
		}
	}
	for _, s := range state {
		addError("the servers list allocation %s of job %s, but no agent runs it", s.ID, s.JobID)
	}
	var jobs []struct{ ID, Status string }
	if !l.r.get(0, "/v1/jobs?prefix=gpu-batch-", &jobs) {
		addError("cannot list jobs on s1")
	}
	known := map[string]bool{}
	for _, j := range jobs {
		known[j.ID] = true
		if j.Status != "dead" {
			addError("%s is %s, want dead", j.ID, j.Status)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for id := range l.batch {
		if !known[id] {
			addError("accepted job %s is missing", id)
		}
	}
	return errors.Join(errs...)
}

func (l *gpuLoad) String() string {
	var taken int64
	for _, a := range l.agents {
		if v, err := a.view(); err == nil {
			taken += v.Taken
		}
	}
	return fmt.Sprintf("devices: %d registrations and %d stops accepted, %d outcomes unknown, %d batch jobs finished; "+
		"agents received %d allocations; "+
		"%d server samples with at most %d devices in use, %d agent samples",
		l.registered.Load(), l.stopped.Load(), l.unknowns.Load(), l.completed.Load(),
		taken, l.samples.Load(), l.peakDevices.Load(), l.views.Load())
}

// checkBlocked waits until only the tooLarge job is blocked, and its evaluation includes a reason. One look would not
// do: a node that returns from the last fault unblocks all evaluations for a moment.
func (r *region) checkBlocked() {
	r.t.Helper()
	for end := time.Now().Add(2 * time.Minute); ; time.Sleep(100 * time.Millisecond) {
		err := r.compareBlocked()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			r.t.Errorf("two minutes after the last fault: %v", err)
			return
		}
	}
}

// compareBlocked returns an error that lists what is wrong with the blocked evaluations.
func (r *region) compareBlocked() error {
	var evals []struct {
		ID, JobID, StatusDescription string
		FailedTGAllocs               map[string]any
	}
	if !r.get(0, "/v1/evaluations?consistent&filter="+url.QueryEscape(`Status == "blocked"`), &evals) {
		return errors.New("cannot list evaluations on s1")
	}
	var errs []error
	seen := false
	for _, e := range evals {
		if len(e.FailedTGAllocs) == 0 && e.StatusDescription == "" {
			errs = append(errs, fmt.Errorf("evaluation %s of %s is blocked without a reason", e.ID, e.JobID))
		}
		if e.JobID != tooLarge {
			errs = append(errs, fmt.Errorf("evaluation %s of %s is still blocked (%s, %v)",
				e.ID, e.JobID, e.StatusDescription, e.FailedTGAllocs))
		}
		seen = seen || e.JobID == tooLarge
	}
	if !seen {
		errs = append(errs, fmt.Errorf("unplaceable job %s has no blocked evaluation", tooLarge))
	}
	return errors.Join(errs...)
}

// TestDeviceConflictIsDetected checks that checkDevices detects a device that is assigned twice.
func TestDeviceConflictIsDetected(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	on := func(id string, devices ...string) (a allocStub) {
		text := fmt.Sprintf(`{"ID": %q, "AllocatedResources": {"Tasks": {"t": {"Devices": [{"DeviceIDs": ["%s"]}]}}}}`, id,
			strings.Join(devices, `", "`))
		if err := json.Unmarshal([]byte(text), &a); err != nil {
			t.Fatal(err)
		}
		return a
	}
	l := gpuLoad{conflicts: map[string]bool{}}
	l.checkDevices([]allocStub{on("a", "gpu-0", "gpu-1"), on("b", "gpu-2")})
	if len(l.problems) > 0 || l.peakDevices.Load() != 3 {
		t.Errorf("distinct devices: got problems %v and %d devices, want none and 3", l.problems, l.peakDevices.Load())
	}
	l.checkDevices([]allocStub{on("a", "gpu-0", "gpu-1"), on("b", "gpu-1")})
	if len(l.problems) != 1 {
		t.Errorf("shared device: got problems %v, want one", l.problems)
	}
}
