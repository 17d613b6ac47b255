package console

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
)

// States of a GPU. NodeRow.GPUs has their first letters.
const (
	gpuFree   = "free"
	gpuUsed   = "used"
	gpuShared = "shared"
	gpuIdle   = "idle"   // allocated, but not computing
	gpuTaken  = "taken"  // in use outside rxvision
	gpuBroken = "broken" // unhealthy, cordoned, or on a node that does not respond
)

// A GPU is idle if its utilization has stayed below idlePercent for idleAfter.
const (
	idlePercent = 5
	idleAfter   = 30 * time.Second
	sampleStep  = 5 * time.Second
)

// NodeRow summarizes a node.
type NodeRow struct {
	ID, Name, Pool, Datacenter string
	State                      string // the node's status, or "draining" or "ineligible"
	Cloud                      string // the cloud group that runs the node, if any
	Spot                       bool
	GPUModel                   string
	GPUs                       string // a letter for each GPU: free, used, shared, idle, taken or broken
	Allocs                     int

	text string
}

func (n *NodeRow) keys() (text, status string) { return n.text, n.State }

// DescribeGPUs returns a text such as "4 x NVIDIA L4, 1 free, 1 broken", or "" for a node without GPUs.
func (n *NodeRow) DescribeGPUs() string {
	if n.GPUs == "" {
		return ""
	}
	text := fmt.Sprintf("%d x %s, %d free", len(n.GPUs), n.GPUModel, strings.Count(n.GPUs, gpuFree[:1]))
	if broken := strings.Count(n.GPUs, gpuBroken[:1]); broken > 0 {
		text += fmt.Sprintf(", %d broken", broken)
	}
	return text
}

type nodeIndex struct {
	rows              []*NodeRow // by name
	gpus              []NodeGPUs
	holdings          map[string]*holding // by node ID
	problems, changes []Note
}

// holding describes the allocations that hold resources on a node.
type holding struct {
	version any // see Snapshot.HoldingVersions
	allocs  int
	shared  map[string]bool   // has an entry for each allocated device
	users   map[GPUUser]int64 // thousandths of GPUs
}

func holdingOf(snap *state.Snapshot, allocs []*cluster.Allocation) *holding {
	h := &holding{allocs: len(allocs), shared: map[string]bool{}, users: map[GPUUser]int64{}}
	for _, a := range allocs {
		eachDevice(a, func(id string, d *cluster.AllocatedDevice) {
			h.shared[id] = d.Shared()
			if cluster.IsGPU(d.Type) {
				h.users[GPUUser{Namespace: a.Namespace, Person: submitterOf(snap, a)}] += cmp.Or(d.Milli, cluster.WholeMilli)
			}
		})
	}
	return h
}

func submitterOf(snap *state.Snapshot, a *cluster.Allocation) string {
	if j := snap.JobOf(a); j != nil {
		return j.Submitter
	}
	return ""
}

func eachDevice(a *cluster.Allocation, fn func(id string, d *cluster.AllocatedDevice)) {
	if a.AllocatedResources == nil {
		return
	}
	for _, task := range a.AllocatedResources.Tasks {
		for _, d := range task.Devices {
			for _, id := range d.DeviceIDs {
				fn(id, d)
			}
		}
	}
}

func eachGPU(n *cluster.Node, fn func(model string, d *cluster.NodeDevice)) {
	for _, g := range n.NodeResources.Devices {
		if cluster.IsGPU(g.Type) {
			for _, d := range g.Instances {
				fn(g.Name, d)
			}
		}
	}
}

// indexNodes reads only the allocations of nodes whose allocations have changed since the previous index.
func (v *Views) indexNodes(snap *state.Snapshot, previous *nodeIndex) *nodeIndex {
	x := &nodeIndex{holdings: map[string]*holding{}}
	previous = cmp.Or(previous, new(nodeIndex))
	snap.HoldingVersions(func(nodeID string, version any) {
		h := previous.holdings[nodeID]
		if h == nil || h.version != version {
			h = holdingOf(snap, snap.AllocsHolding(nil, nodeID))
			h.version = version
		}
		x.holdings[nodeID] = h
	})

	nodes := snap.Nodes(nil, "")
	slices.SortStableFunc(nodes, func(a, b *cluster.Node) int { return cmp.Compare(a.Name, b.Name) })
	none := new(holding)
	for _, n := range nodes {
		row := v.nodeRow(n, cmp.Or(x.holdings[n.ID], none))
		x.rows = append(x.rows, &row)
		if row.GPUs != "" {
			simulated := slices.ContainsFunc(n.NodeResources.Devices, func(d *cluster.NodeDeviceResource) bool {
				return d.Name == "Simulated GPU" // of `rxvision dev --simulate-gpus`
			})
			x.gpus = append(x.gpus, NodeGPUs{ID: row.ID, Name: row.Name, GPUs: row.GPUs, Simulated: simulated})
		}
		x.problems = append(x.problems, nodeProblems(n)...)
		if len(n.Events) > 0 {
			e := n.Events[len(n.Events)-1]
			x.changes = append(x.changes, Note{Link: nodeLink(n), Text: e.Message, Time: e.Timestamp})
		}
	}
	x.changes = newest(x.changes)
	return x
}

func (v *Views) nodeRow(n *cluster.Node, h *holding) NodeRow {
	row := NodeRow{
		ID: n.ID, Name: n.Name, Pool: n.NodePool, Datacenter: n.Datacenter, State: n.Status, Allocs: h.allocs,
		Cloud: n.Meta["cloud.group"], Spot: n.Attributes[cluster.AttrSpot] == "true",
	}
	switch {
	case n.Status != cluster.NodeStatusReady:
	case n.Drain:
		row.State = "draining"
	case n.SchedulingEligibility == cluster.NodeIneligible:
		row.State = cluster.NodeIneligible
	}
	eachGPU(n, func(model string, d *cluster.NodeDevice) {
		row.GPUModel = model
		row.GPUs += v.gpuState(n, d, h)[:1]
	})
	words := []string{n.Name, n.ID, n.NodePool, n.Datacenter, row.Cloud, row.GPUModel}
	row.text = strings.ToLower(strings.Join(words, " "))
	return row
}

func cordoned(n *cluster.Node, d *cluster.NodeDevice) bool {
	order := n.DeviceOrders[d.ID]
	return order != nil && order.Order == cluster.DeviceCordon
}

func (v *Views) gpuState(n *cluster.Node, d *cluster.NodeDevice, h *holding) string {
	shared, allocated := h.shared[d.ID]
	switch {
	case !d.Healthy || cordoned(n, d) || n.Silent():
		return gpuBroken
	case d.TakenBy != "":
		return gpuTaken
	case !allocated:
		return gpuFree
	case v.idle(n.ID, d.ID):
		return gpuIdle
	case shared:
		return gpuShared
	}
	return gpuUsed
}

// idle reports whether a GPU has recent samples, and all of them are below idlePercent.
func (v *Views) idle(nodeID, deviceID string) (idle bool) {
	now := time.Now()
	for ago := time.Duration(0); v.utilization != nil && ago <= idleAfter; ago += sampleStep {
		percent, known := v.utilization(nodeID, deviceID, now.Add(-ago))
		if known && percent >= idlePercent {
			return false
		}
		idle = idle || known
	}
	return idle
}

// Nodes returns a page of the nodes, by name. The caller must have node:read.
func (v *Views) Nodes(ctx context.Context, f Filter) (Page[NodeRow], error) {
	x, err := v.nodes.get(ctx, v.seen)
	if err != nil {
		return Page[NodeRow]{}, err
	}
	return paginate(x.rows, f, func(*NodeRow) bool { return true }), nil
}

// NodeGPUs is a node in the heat map.
type NodeGPUs struct {
	ID, Name, GPUs string
	Simulated      bool      `json:",omitempty"`
	Users          []GPUUser `json:",omitempty"` // those in the namespaces whose jobs the caller may read
}

// GPUUser is a person whose jobs hold GPUs.
type GPUUser struct {
	Namespace, Person string
	Milli             int64 // thousandths of GPUs
}

// GPUs returns all nodes that have GPUs, by name. The caller must have node:read.
func (v *Views) GPUs(ctx context.Context, caller *acl.ACL) ([]NodeGPUs, error) {
	x, err := v.nodes.get(ctx, v.seen)
	if err != nil {
		return nil, err
	}

	visible := inNamespaces(caller, acl.ReadJob)
	nodes := slices.Clone(x.gpus)
	none := new(holding)
	for i, n := range nodes {
		for user, milli := range cmp.Or(x.holdings[n.ID], none).users {
			if user.Person != "" && visible(user.Namespace) {
				user.Milli = milli
				nodes[i].Users = append(nodes[i].Users, user)
			}
		}
	}
	return nodes, nil
}

// Node is the page of a node.
type Node struct {
	NodeRow
	Cores     uint16
	MemoryMB  int64
	Instance  string // the cloud's ID of the node, if any
	Drivers   []string
	Providers []Provider
	Devices   []GPU
	Tasks     []Holder // at most MaxPage of the allocations that the caller may read
	Events    []Event  // newest first
}

// Provider is an execution provider of ONNX Runtime.
type Provider struct {
	Name   string
	Loads  string // "true", "false" or cluster.ProviderUntested
	Reason string // why it does not load
}

// GPU is a GPU or a MIG slice.
type GPU struct {
	ID, Model, State, Problem string
	Cordoned                  bool
	Percent                   *float64 // recent utilization, if known
	Holders                   []Holder
}

// Holder is an allocation on a node. Only Milli is set if the caller may not read its job.
type Holder struct {
	Namespace, JobID, AllocID, Name, Status, Person string
	Milli                                           int64 // thousandths of a shared GPU
}

// NodePage returns the page of a node. The caller must have node:read.
func (v *Views) NodePage(snap *state.Snapshot, caller *acl.ACL, n *cluster.Node) *Node {
	allocs := snap.AllocsHolding(nil, n.ID)
	h := holdingOf(snap, allocs)
	out := &Node{
		NodeRow: v.nodeRow(n, h), Cores: n.NodeResources.Cpu.TotalCpuCores, MemoryMB: n.NodeResources.Memory.MemoryMB,
		Instance: n.Meta["cloud.instance"],
	}
	for _, name := range slices.Sorted(maps.Keys(n.Drivers)) {
		if n.Drivers[name].Healthy {
			out.Drivers = append(out.Drivers, name)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(n.Attributes)) {
		if name, ok := strings.CutPrefix(key, cluster.AttrProvider); ok && !strings.Contains(name, ".") {
			out.Providers = append(out.Providers, Provider{name, n.Attributes[key], n.Attributes[key+".reason"]})
		}
	}
	for _, e := range n.Events {
		out.Events = append(out.Events, Event{Time: e.Timestamp, Source: e.Subsystem, Text: e.Message})
	}
	out.Events = newestEvents(out.Events)

	visible := inNamespaces(caller, acl.ReadJob)
	holders := map[string][]Holder{}
	for _, a := range allocs {
		var holder Holder
		if visible(a.Namespace) {
			holder = Holder{Namespace: a.Namespace, JobID: a.JobID, AllocID: a.ID, Name: a.Name, Status: a.ClientStatus}
			holder.Person = submitterOf(snap, a)
			out.Tasks = append(out.Tasks, holder)
		}
		eachDevice(a, func(id string, d *cluster.AllocatedDevice) {
			holder.Milli = d.Milli
			holders[id] = append(holders[id], holder)
		})
	}
	slices.SortFunc(out.Tasks, func(a, b Holder) int { return cmp.Compare(a.Name, b.Name) })
	out.Tasks = head(out.Tasks, MaxPage)

	eachGPU(n, func(model string, d *cluster.NodeDevice) {
		gpu := GPU{
			ID: d.ID, Model: model, State: v.gpuState(n, d, h), Problem: n.Unfit(d.ID), Cordoned: cordoned(n, d),
			Holders: holders[d.ID],
		}
		if d.TakenBy != "" && gpu.Problem == "" {
			gpu.Problem = cluster.DeviceTaken + ", by " + d.TakenBy
		}
		if v.utilization != nil {
			if percent, known := v.utilization(n.ID, d.ID, time.Now().Add(-sampleStep)); known {
				gpu.Percent = &percent
			}
		}
		out.Devices = append(out.Devices, gpu)
	})
	return out
}
