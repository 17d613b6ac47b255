package sim

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// Timers and limits, modeled on the real agent.
const (
	beatEvery     = nodeTTL / 3
	helloWait     = 6 * time.Second
	reportWait    = 50 * time.Millisecond // window for batching status changes
	maxUnacked    = 4
	minBackoff    = 200 * time.Millisecond
	maxBackoff    = 2 * time.Second
	maxKillTime   = 2 * time.Second // time to kill a task
	maxStartTime  = time.Second     // time to start a task
	maxBatchTime  = 6 * time.Second // run time of a batch task
	maxHealthTime = 2 * time.Second // time to determine a task's health
)

// node is a simulated host with its devices and agent. Its device usage is the ground truth for checking the servers'
// state.
type node struct {
	w    *world
	nr   int
	addr address

	// The host.
	up   bool
	skew time.Duration
	gpus []*gpu
	cpu  int64

	// On the host's disk.
	id     string
	run    uint64 // counts agent starts; see cluster.Revision
	allocs map[string]*localAlloc

	// The current holder of each device and port.
	users map[string]*localAlloc

	// The agent's memory.
	agentUp     bool
	incarnation int
	stream      *stream
	attached    bool // the server has accepted the stream
	stale       bool // the current node record has not been sent
	lastContact int64
	pause       time.Duration
	order       []int // servers to try

	nodeRev  uint64 // revision of the node record
	rev      uint64 // revision of the allocation reports
	pending  map[string]*pendingReport
	queue    []string // pending allocation IDs, oldest first
	seq      uint64
	unacked  map[uint64]map[string]uint64
	flushing bool
}

type gpu struct {
	id      string
	healthy bool
	absent  bool
}

// pendingReport tracks an allocation update that the servers have not acknowledged.
type pendingReport struct{ rev, sent uint64 }

// localAlloc is a node's state for one allocation.
type localAlloc struct {
	alloc      *cluster.Allocation // latest version received from the servers
	job        *cluster.Job
	status     string
	healthy    *bool
	healthFor  string // ID of the deployment whose health check has started
	started    int64
	finished   int64
	process    int  // counts starts, so that events for earlier processes are dropped
	running    bool // the process is running
	holds      bool // it holds its devices and ports
	stopping   bool
	ended      bool
	gone       bool   // deleted on the servers
	exit       string // exit status not yet seen by an agent
	interrupts int    // host crashes while it was running
}

func newNode(w *world, nr int) *node {
	n := &node{
		w: w, nr: nr, addr: nodeAddress + address(nr), up: true, id: w.newID(), cpu: int64(w.oneOf(1000, 2000, 4000, 8000)),
		allocs: map[string]*localAlloc{}, users: map[string]*localAlloc{},
	}
	for i := range w.oneOf(0, 1, 2, 4) {
		n.gpus = append(n.gpus, &gpu{id: fmt.Sprintf("GPU-%d-%d", nr, i), healthy: true})
	}
	return n
}

func (n *node) String() string { return fmt.Sprintf("n%d", n.nr) }

// record returns the node record that the agent registers.
func (n *node) record() *cluster.Node {
	r := &cluster.Node{
		ID: n.id, Revision: n.nodeRev, Name: n.String(), Datacenter: fmt.Sprintf("dc%d", 1+n.nr%2),
		NodePool:     cluster.DefaultNodePool,
		CSIInstances: []*cluster.CSIInstance{{PluginID: csiPlugin, Role: cluster.CSITypeNode, Healthy: true}},
		NodeClass:    fmt.Sprintf("class%d", n.nr%3), Status: cluster.NodeStatusReady,
		Attributes: map[string]string{
			"kernel.name": "linux", "rack": fmt.Sprint(n.nr % 4), cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel(),
		},
		Drivers: map[string]*cluster.DriverInfo{
			"raw_exec": {Detected: true, Healthy: true}, "onnx": {Detected: true, Healthy: true},
		},
		NodeResources: &cluster.NodeResources{
			Cpu: cluster.NodeCPU{CpuShares: n.cpu}, Memory: cluster.NodeMemory{MemoryMB: 8192},
			Disk:           cluster.NodeDisk{DiskMB: 20000},
			Networks:       []*cluster.NetworkResource{{Mode: "host", IP: fmt.Sprintf("10.0.0.%d", n.nr), Device: "eth0"}},
			MinDynamicPort: 20000, MaxDynamicPort: 20009,
		},
	}
	var have []*cluster.NodeDevice
	for _, g := range n.gpus {
		if !g.absent {
			have = append(have, &cluster.NodeDevice{ID: g.id, Healthy: g.healthy})
		}
	}
	if len(have) > 0 {
		r.NodeResources.Devices = []*cluster.NodeDeviceResource{
			{Vendor: "nvidia", Type: "gpu", Name: "H100", Instances: have},
		}
	}
	return r
}

// after runs the callback after delay d, unless the agent exits first.
func (n *node) after(d time.Duration, do func()) {
	incarnation := n.incarnation
	n.w.after(d, func() {
		if n.agentUp && n.incarnation == incarnation {
			do()
		}
	})
}

func (n *node) sorted() []*localAlloc {
	out := make([]*localAlloc, 0, len(n.allocs))
	for _, id := range slices.Sorted(maps.Keys(n.allocs)) {
		out = append(out, n.allocs[id])
	}
	return out
}

// startAgent starts the agent and recovers the allocations and processes of its previous run.
func (n *node) startAgent() {
	if !n.up || n.agentUp {
		return
	}
	n.incarnation++
	n.run++
	n.nodeRev = cluster.Revision(n.run, 0)
	n.rev = cluster.Revision(n.run, 0)
	n.agentUp = true
	n.stream = nil
	n.attached = false
	n.pause = minBackoff
	n.order = nil
	n.pending = map[string]*pendingReport{}
	n.queue = nil
	n.unacked = map[uint64]map[string]uint64{}
	n.flushing = false
	n.w.note("%s agent starts with %d allocations", n, len(n.allocs))
	for _, h := range n.sorted() {
		switch {
		case h.exit != "":
			n.exited(h)
		case h.ended:
			n.queueReport(h)
		case h.running:
			n.queueReport(h)
			if h.stopping {
				n.kill(h)
			} else {
				n.watchHealth(h)
			}
		case h.stopping:
			n.finish(h, cluster.AllocClientComplete)
		default: // the host crashed, or the task never started
			n.queueReport(h)
			n.launch(h)
		}
	}
	n.connect()
}

// connect opens a stream to the next server.
func (n *node) connect() {
	if len(n.order) == 0 {
		n.order = n.w.rnd.Perm(len(n.w.servers))
	}
	s := n.w.servers[n.order[0]]
	n.order = n.order[1:]
	if !s.up || !n.w.net.connected(n.addr, s.addr) {
		n.backOff()
		return
	}
	st := &stream{n: n, s: s, incarnation: s.incarnation}
	n.stream = st
	n.attached = false
	n.lastContact = n.w.now
	n.stale = false
	record := n.record()
	st.server(func() { s.hello(st, record) })
	n.after(helloWait, func() {
		if n.stream == st && !n.attached {
			n.reconnect("no welcome")
		}
	})
}

func (n *node) backOff() {
	n.after(n.pause/2+n.w.upTo(n.pause), func() {
		if n.stream == nil {
			n.connect()
		}
	})
	n.pause = min(2*n.pause, maxBackoff)
}

func (n *node) reconnect(why string) {
	if n.stream == nil || !n.agentUp {
		return
	}
	n.w.note("%s leaves %s: %s", n, n.stream.s, why)
	n.stream.broken = true
	n.stream = nil
	n.attached = false
	n.backOff()
}

// welcome starts a session and resends all unacknowledged reports.
func (n *node) welcome(st *stream) {
	n.attached = true
	n.pause = minBackoff
	n.lastContact = n.w.now
	n.w.note("%s is attached to %s", n, st.s)
	n.unacked = map[uint64]map[string]uint64{}
	for _, p := range n.pending { // iteration order does not matter
		p.sent = 0
	}
	n.flushLater()
	if n.stale {
		n.announce()
	}
	n.beat(st)
}

func (n *node) beat(st *stream) {
	n.after(beatEvery, func() {
		if n.stream != st {
			return
		}
		if n.w.now-n.lastContact > int64(nodeTTL) {
			n.reconnect("the server is not responding")
			return
		}
		id := n.id
		st.server(func() { st.s.heartbeat(st, id) })
		n.beat(st)
	})
}

// changed increments the node's revision and announces the new record.
func (n *node) changed() {
	n.nodeRev++
	n.announce()
}

// announce sends the node record to the server, or marks it stale if there is no session.
func (n *node) announce() {
	st := n.stream
	if n.stale = st == nil || !n.attached; !n.stale {
		record := n.record()
		st.server(func() { st.s.register(st, record) })
	}
}

// reconcile applies a desired-state update from the servers.
func (n *node) reconcile(d *desired) {
	n.lastContact = n.w.now
	named := map[string]bool{}
	for i, a := range d.allocs {
		named[a.ID] = true
		n.reconcileAlloc(a, d.jobs[i])
	}
	gone := d.gone
	if d.full {
		for _, h := range n.sorted() {
			if !named[h.alloc.ID] {
				gone = append(gone, h.alloc.ID)
			}
		}
	}
	for _, id := range gone {
		if h := n.allocs[id]; h != nil {
			n.forget(h)
		}
	}
	n.checkWaiting(d.index)
}

// reconcileAlloc applies the servers' version of one allocation.
func (n *node) reconcileAlloc(a *cluster.Allocation, job *cluster.Job) {
	h := n.allocs[a.ID]
	switch {
	case h == nil && a.ClientTerminal():
		return
	case h == nil && a.ServerTerminal(): // stopped before it reached the node
		h = &localAlloc{alloc: a, job: job, status: cluster.AllocClientComplete, ended: true, finished: n.w.now}
		n.allocs[a.ID] = h
		n.queueReport(h)
		return
	case h == nil:
		h = &localAlloc{alloc: a, job: job, status: cluster.AllocClientPending}
		n.allocs[a.ID] = h
		if job == nil {
			n.w.failf("%s was assigned %s (%s) at job version %d, which is missing from the state",
				n, a.Name, a.ID, a.JobVersion)
			return
		}
		n.launch(h)
		return
	case a.Epoch < h.alloc.Epoch:
		return
	}
	moved := a.ClientStatus != h.status || a.Epoch != h.alloc.Epoch || a.DeploymentID != h.alloc.DeploymentID
	h.alloc = a
	h.gone = false
	if job != nil {
		h.job = job
	}
	if !h.ended && a.ServerTerminal() {
		n.stop(h)
	} else if h.running {
		n.watchHealth(h)
	}
	if moved {
		n.queueReport(h)
	}
}

// forget stops and removes an allocation that the servers have deleted.
func (n *node) forget(h *localAlloc) {
	h.gone = true
	if h.ended {
		n.remove(h)
		return
	}
	n.stop(h)
}

func (n *node) remove(h *localAlloc) {
	delete(n.allocs, h.alloc.ID)
	n.drop(h.alloc.ID)
}

// launch starts an allocation after a random setup time.
func (n *node) launch(h *localAlloc) {
	n.after(n.w.upTo(maxStartTime), func() { n.start(h) })
}

// resources returns the whole devices and host ports assigned to an allocation.
func resources(a *cluster.Allocation) (out []string) {
	r := a.AllocatedResources
	for _, name := range slices.Sorted(maps.Keys(r.Tasks)) {
		for _, d := range r.Tasks[name].Devices {
			if !d.Shared() { // the state machine checks shared devices
				out = append(out, d.DeviceIDs...)
			}
		}
	}
	for _, p := range r.Shared.Ports {
		out = append(out, fmt.Sprintf("port %d", p.Value))
	}
	return out
}

// awaitsStart reports whether the allocation should run but has no process yet.
func (h *localAlloc) awaitsStart() bool {
	hasProcess := h.running || h.exit != ""
	return !hasProcess && !h.ended && !h.stopping
}

// start starts the allocation's process if its devices and ports are free.
func (n *node) start(h *localAlloc) {
	if !h.awaitsStart() || n.allocs[h.alloc.ID] != h {
		return
	}
	needs := resources(h.alloc)
	for _, id := range needs {
		if other := n.users[id]; other != nil && other != h {
			return // retried when the holder finishes; see also checkWaiting
		}
	}
	for _, id := range needs {
		n.users[id] = h
	}
	h.holds = true
	h.running = true
	h.started = n.w.now
	h.status = cluster.AllocClientRunning
	h.process++
	n.w.coverage.Tasks++
	n.w.note("%s starts %s %s with %s", n, h.alloc.Name, h.alloc.ID[:8], strings.Join(needs, ", "))
	n.queueReport(h)
	n.watchHealth(h)
	n.runProcess(h)
}

// checkWaiting detects devices and ports that were assigned twice. An allocation may find its device or port in use
// only if the servers have marked the current holder as lost or deleted it.
func (n *node) checkWaiting(index uint64) {
	for _, h := range n.sorted() {
		if h.holds || h.ended || h.stopping {
			continue
		}
		for _, id := range resources(h.alloc) {
			other := n.users[id]
			if other == nil || other == h {
				continue
			}
			if other.gone || other.alloc.ClientTerminal() {
				continue
			}
			n.w.failf("%s on %s is assigned twice at index %d: to %s %s (epoch %d), while %s %s (epoch %d, desired %s, "+
				"client status %s) uses it",
				id, n, index, h.alloc.Name, h.alloc.ID, h.alloc.Epoch,
				other.alloc.Name, other.alloc.ID, other.alloc.Epoch, other.alloc.DesiredStatus, other.alloc.ClientStatus)
		}
	}
}

// runProcess decides whether a process will fail or complete on its own, and schedules its exit.
func (n *node) runProcess(h *localAlloc) {
	w := n.w
	process := h.process
	exit := ""
	after := time.Duration(0)
	switch {
	case w.profile.failing > 0 && w.chance(w.profile.failing):
		exit, after = cluster.AllocClientFailed, w.upTo(3*maxBatchTime)
	case h.job.Finite():
		exit, after = cluster.AllocClientComplete, w.upTo(maxBatchTime)
	default:
		return
	}
	w.after(after, func() {
		if !h.running || h.process != process {
			return
		}
		h.running = false
		h.exit = exit
		if n.agentUp {
			n.exited(h)
		}
	})
}

// exited handles a process exit in the agent.
func (n *node) exited(h *localAlloc) {
	exit := h.exit
	h.exit = ""
	if exit == cluster.AllocClientFailed && !h.stopping && n.w.chance(300) { // restarted in place
		h.status = cluster.AllocClientPending
		n.queueReport(h)
		n.launch(h)
		return
	}
	if h.stopping {
		exit = cluster.AllocClientComplete
	}
	n.finish(h, exit)
}

// stop stops an allocation.
func (n *node) stop(h *localAlloc) {
	if h.stopping || h.ended {
		return
	}
	h.stopping = true
	if h.running {
		n.kill(h)
	} else if h.exit == "" {
		n.finish(h, cluster.AllocClientComplete)
	}
}

func (n *node) kill(h *localAlloc) {
	process := h.process
	n.w.after(n.w.upTo(maxKillTime), func() {
		if !h.running || h.process != process || !n.up {
			return
		}
		h.running = false
		h.exit = cluster.AllocClientComplete
		if n.agentUp {
			n.exited(h)
		}
	})
}

// finish marks an allocation as finished and releases its devices and ports.
func (n *node) finish(h *localAlloc, status string) {
	h.running = false
	h.ended = true
	h.status = status
	h.finished = n.w.now
	if h.holds {
		h.holds = false
		for _, id := range resources(h.alloc) {
			if n.users[id] == h {
				delete(n.users, id)
			}
		}
	}
	n.w.note("%s finishes %s %s: %s", n, h.alloc.Name, h.alloc.ID[:8], status)
	if h.gone {
		n.remove(h)
	} else {
		n.queueReport(h)
	}
	for _, other := range n.sorted() {
		if other.awaitsStart() {
			n.launch(other)
		}
	}
}

// watchHealth determines the health of a running allocation for its deployment.
func (n *node) watchHealth(h *localAlloc) {
	id := h.alloc.DeploymentID
	if id == "" || h.healthFor == id {
		return
	}
	h.healthFor = id
	h.healthy = nil
	process := h.process
	n.after(n.w.upTo(maxHealthTime), func() {
		if h.process == process && h.running && h.healthFor == id {
			healthy := n.w.profile.failing == 0 || !n.w.chance(n.w.profile.failing/2)
			h.healthy = &healthy
			n.queueReport(h)
		} else if h.healthFor == id && h.healthy == nil {
			h.healthFor = "" // check again after the restart
		}
	})
}

// crashAgent kills the agent. Its tasks keep running.
func (n *node) crashAgent() {
	if !n.agentUp {
		return
	}
	n.w.note("%s agent dies", n)
	n.agentUp = false
	if n.stream != nil {
		n.stream.broken = true
		n.stream = nil
	}
	for _, h := range n.allocs { // iteration order does not matter
		if h.healthy == nil {
			h.healthFor = ""
		}
	}
}

// die crashes the host, killing every process.
func (n *node) die() {
	n.crashAgent()
	n.w.note("%s dies", n)
	n.up = false
	for _, h := range n.allocs { // iteration order does not matter
		h.process++
		if h.running {
			h.running = false
			h.interrupts++
			if h.interrupts > 1 && !h.ended {
				h.exit = cluster.AllocClientFailed // a second interruption counts as a failure
			}
		}
		if !h.ended {
			h.status = cluster.AllocClientPending
		}
	}
}

// boot starts the host. A wiped host registers as a new node with the same devices.
func (n *node) boot(wiped bool) {
	if n.up {
		return
	}
	n.up = true
	if wiped {
		n.id = n.w.newID()
		n.allocs = map[string]*localAlloc{}
		n.users = map[string]*localAlloc{}
	}
	n.w.note("%s comes back as %s", n, n.id[:8])
	n.startAgent()
}

// queueReport queues an allocation's latest state to be sent to the servers.
func (n *node) queueReport(h *localAlloc) {
	if !n.agentUp {
		return
	}
	n.rev++
	id := h.alloc.ID
	if n.pending[id] == nil {
		n.pending[id] = &pendingReport{}
		n.queue = append(n.queue, id)
	}
	n.pending[id].rev = n.rev
	n.flushLater()
}

func (n *node) drop(id string) {
	delete(n.pending, id)
	n.queue = slices.DeleteFunc(n.queue, func(s string) bool { return s == id })
}

func (n *node) flushLater() {
	if n.flushing || len(n.queue) == 0 {
		return
	}
	n.flushing = true
	n.after(reportWait, func() {
		n.flushing = false
		n.flush()
	})
}

// flush sends the pending reports that have not been sent on the current stream.
func (n *node) flush() {
	st := n.stream
	if st == nil || !n.attached || len(n.unacked) >= maxUnacked {
		return
	}
	batch := map[string]uint64{}
	var records []*cluster.Allocation
	for _, id := range n.queue {
		if p := n.pending[id]; p.sent != p.rev {
			p.sent = p.rev
			batch[id] = p.rev
			records = append(records, n.garbleReport(n.statusUpdate(n.allocs[id]))...)
		}
	}
	if records == nil {
		return
	}
	n.seq++
	n.unacked[n.seq] = batch
	seq := n.seq
	id := n.id
	st.server(func() { st.s.report(st, id, seq, records) })
}

// acknowledged drops the reports in batch seq, except those that have changed since.
func (n *node) acknowledged(seq uint64) {
	n.lastContact = n.w.now
	for id, rev := range n.unacked[seq] {
		if p := n.pending[id]; p != nil && p.rev == rev {
			n.drop(id)
		}
	}
	delete(n.unacked, seq)
	n.flushLater()
}

// statusUpdate returns the client-side fields of an allocation.
func (n *node) statusUpdate(h *localAlloc) *cluster.Allocation {
	a := &cluster.Allocation{
		Revision: n.pending[h.alloc.ID].rev,
		ID:       h.alloc.ID, Namespace: h.alloc.Namespace, JobID: h.alloc.JobID, NodeID: n.id, Epoch: h.alloc.Epoch,
		ClientStatus: h.status, TaskStates: map[string]*cluster.TaskState{},
	}
	clock := func(t int64) cluster.Time {
		if t == 0 {
			return 0
		}
		return cluster.Time(t + int64(n.skew))
	}
	ts := &cluster.TaskState{State: cluster.TaskStatePending, StartedAt: clock(h.started), FinishedAt: clock(h.finished)}
	switch {
	case h.ended:
		ts.State = cluster.TaskStateDead
		ts.Failed = h.status == cluster.AllocClientFailed
	case h.running:
		ts.State = cluster.TaskStateRunning
	}
	for name := range h.alloc.AllocatedResources.Tasks {
		a.TaskStates[name] = ts
	}
	if h.healthy != nil && h.healthFor == h.alloc.DeploymentID {
		a.DeploymentStatus = &cluster.AllocDeploymentStatus{Healthy: h.healthy}
	}
	if s := h.alloc.Serving; s != nil && h.running {
		a.Serving = &cluster.Serving{Task: s.Task, Model: s.Model, Version: s.Version, Address: "10.0.0.1:1", Ready: true}
	}
	return a
}
