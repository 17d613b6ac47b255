package place

import (
	"fmt"
	"hash/fnv"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/scheduler/place/constraint"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// A demand holds the requirements of one allocation of a group.
type demand struct {
	job               *cluster.Job
	group             *cluster.TaskGroup
	cpu, memory, disk int64
	mhz, cores        cluster.Overlap // CPU requested in MHz and in whole cores; see cpuOn
	drivers           []string
	providers         []string // execution providers that must load on the node
	models            []string // cluster.CacheKey of the model versions and the data that tasks mount
	features          []cluster.FeatureLevel
	constraints       []*cluster.Constraint
	distinctHosts     bool // job-level distinct_hosts
	distinctInGroup   bool // group-level distinct_hosts
	distinct          []distinct
	spot              string // whether spot nodes are allowed or required
	affinities        []*cluster.Affinity
	devices           []device.Request
	ports             []portRequest
	holdings          cluster.NodeHoldings // its CompanionMB is included in memory
	volumes           []*volumeNeed        // set by View.demandOf
	numa              []*cluster.Task      // see numaTasks
	matcher           constraint.Matcher
	consul            bool // the group has services in Consul
	vault             bool // the group has a task with a vault block
	oversubscribe     bool // memory_max is honored
	movesLater        bool // the node autoscaler may move the allocation; see ageScore
	assigner          device.Assigner

	// The namespace's current rules, which may be stricter than when the job was registered. See View.newDemand.
	forbidden string                      // why the group may not start on any node, or ""
	pools     *cluster.NamespaceNodePools // nil unless the job's pool is "all"
	team      string                      // the namespace, if it gets only a share of a node's holdings

	shareRule shareRule // set in a round
	confined  bool      // see turn.confineShares
}

func newDemand(job *cluster.Job, g *cluster.TaskGroup) *demand {
	d := &demand{
		job: job, group: g, ports: portRequests(g), matcher: constraint.Matcher{}, spot: job.Spot(g),
		features: g.RequiredFeatures(), consul: g.UsesConsul(), vault: g.UsesVault(),
		providers: job.RequiredProviders(g),
	}
	if g.EphemeralDisk != nil {
		d.disk = int64(g.EphemeralDisk.SizeMB)
	}
	if g.Network().Mode == cluster.NetworkBridge {
		d.holdings.Addresses = 1
	}
	d.distinctHosts = d.addConstraints(job.Constraints, "")
	d.distinctInGroup = d.addConstraints(g.Constraints, g.Name)
	d.affinities = slices.Concat(job.Affinities, g.Affinities)
	d.numa = numaTasks(g)
	if g.Workspace != nil {
		for _, data := range g.Workspace.Data {
			d.models = append(d.models, data.CacheKey(job.Namespace))
		}
	}
	var memory cluster.Overlap
	for _, t := range g.Tasks {
		d.addConstraints(t.Constraints, g.Name)
		d.affinities = append(d.affinities, t.Affinities...)
		if !slices.Contains(d.drivers, t.Driver) {
			d.drivers = append(d.drivers, t.Driver)
		}
		if t.MountsModel() {
			d.models = append(d.models, cluster.CacheKey(t.Model.Digest))
		}
		if t.Resources == nil {
			continue
		}
		d.mhz.Add(t.Lifecycle, int64(t.Resources.CPU))
		d.cores.Add(t.Lifecycle, int64(t.Resources.Cores))
		memory.Add(t.Lifecycle, int64(t.Resources.MemoryMB))
		d.devices = append(d.devices, device.Requests(t)...)
	}
	d.cpu, d.memory = d.mhz.Peak(), memory.Peak()
	device.SortBySpecificity(d.devices)
	d.assigner = device.NewAssigner(d.devices, d.matcher)
	return d
}

// newDemand returns the demand of g under the rules of the job's namespace.
func (v *View) newDemand(job *cluster.Job, g *cluster.TaskGroup) *demand {
	n := v.reader.Namespace(nil, job.Namespace)
	d := newDemand(job, n.AsPlaced(g))
	if n == nil {
		return d
	}

	if v.round != nil {
		d.shareRule = v.round.shareRuleOf(job)
	}
	if d.group != g {
		d.features = append(d.features, cluster.FeatureAssignedNetwork)
	}
	if n.PrivateByDefault() {
		d.team = n.Name
		d.holdings.Ports = int64(len(d.ports))
		d.holdings.CompanionMB = n.CompanionMB(g)
		d.memory += d.holdings.CompanionMB
	}
	if problems := n.GroupProblems(job, g); problems != nil {
		d.forbidden = problems[0]
	}
	if job.NodePool == cluster.NodePoolAll {
		d.pools = n.NodePoolConfiguration
	}
	return d
}

// onePerHost reports whether distinct_hosts applies at the job or group level.
func (d *demand) onePerHost() bool { return d.distinctHosts || d.distinctInGroup }

// cpuOn returns the CPU demand on n in MHz. Whole cores are converted at the node's clock speed.
func (d *demand) cpuOn(n *cluster.Node) int64 {
	if d.cores == (cluster.Overlap{}) {
		return d.cpu
	}
	all := d.mhz.Plus(d.cores, n.NodeResources.Cpu.CoreMHz())
	return all.Peak()
}

// memoryOn returns the memory demand on n in MiB. It includes what the group takes from GPUs with unified memory: a
// share adds to the tasks' own memory, whereas a whole GPU contains it.
func (d *demand) memoryOn(n *cluster.Node) int64 {
	var whole, shares int64
	for i := range d.devices {
		request := &d.devices[i]
		if mib := request.UnifiedMiB(n, d.matcher); request.Shared() {
			shares += mib
		} else {
			whole += mib
		}
	}
	return max(d.memory, whole) + shares
}

// addUnifiedMemory adds the memory that tasks have taken from GPUs with unified memory to their own, by the rule of
// memoryOn. Everything that counts the memory of allocations then counts it too.
func (d *demand) addUnifiedMemory(n *cluster.Node, r *cluster.AllocatedResources) {
	own := d.memory // the part that no whole GPU contains yet
	for _, t := range d.group.Tasks {
		task := r.Tasks[t.Name]
		for _, held := range task.Devices {
			if !groupOf(n, held.DeviceIDs[0]).Unified() {
				continue
			}
			mib := held.MiB
			if !held.Shared() {
				whole := int64(len(held.DeviceIDs)) * held.MemoryMiB
				mib = max(0, whole-own)
				own = max(0, own-whole)
			}
			task.Memory.MemoryMB += mib
			if task.Memory.MemoryMaxMB > 0 {
				task.Memory.MemoryMaxMB = min(task.Memory.MemoryMaxMB+mib, n.NodeResources.Memory.MemoryMB)
			}
		}
	}
}

// addConstraints adds cs to d and reports whether they include distinct_hosts. group is "" for job-level constraints.
func (d *demand) addConstraints(cs []*cluster.Constraint, group string) (distinctHosts bool) {
	for _, c := range cs {
		switch c.Operand {
		case operandDistinctHosts:
			distinctHosts = distinctHosts || c.RTarget != "false"
		case operandDistinctProperty:
			d.distinct = append(d.distinct, newDistinct(c, group))
		default:
			d.constraints = append(d.constraints, c)
		}
	}
	return distinctHosts
}

// nodePool returns name, or the default pool if name is empty.
func nodePool(name string) string {
	if name == "" {
		return cluster.DefaultNodePool
	}
	return name
}

// Filter reasons that have no equivalent in Nomad.
const (
	filterSpot   = "spot node: meta rx_spot does not allow it"
	filterNoSpot = "not a spot node: meta rx_spot requires one"
	filterOld    = "agent too old for "
	filterDisk   = "the node's disk is nearly full"
	filterPool   = "node_pool: the namespace's node_pool_config does not allow the node's pool"

	filterNoConsul   = "no Consul agent on the node: start one, or use the service provider nomad"
	filterNoVault    = "no Vault address on the node: start its agent with --vault-addr"
	filterConsulDown = "the node's Consul agent is unavailable"
)

// filter returns the reason why n cannot accept new allocations of the group, or "" if it can. It ignores current
// usage.
func (d *demand) filter(n *cluster.Node) string {
	if d.forbidden != "" {
		return d.forbidden
	}
	if d.pools != nil && !d.pools.Allows(n.NodePool) {
		return filterPool
	}
	if reason := d.infeasible(n); reason != "" {
		return reason
	}
	if reason := d.missingProvider(n); reason != "" {
		return reason
	}
	if n.Attributes[cluster.AttrLowDisk] != "" {
		return filterDisk
	}
	if reason := d.missingVolume(n); reason != "" {
		return reason
	}
	if d.consul && n.Attributes[cluster.AttrConsulDown] != "" {
		return filterConsulDown
	}
	for _, r := range d.ports {
		if _, problem := r.on(n); problem != "" {
			return problem
		}
	}
	return ""
}

// missingProvider returns the reason why a model of the group could not use its GPU on n, or "". An agent that reports
// nothing is older than these attributes, and must keep getting work during an upgrade.
func (d *demand) missingProvider(n *cluster.Node) string {
	for _, name := range d.providers {
		key := cluster.AttrProvider + name
		if loads := n.Attributes[key]; loads != "" && loads != "true" {
			return "execution provider " + name + " is unavailable: " + errtext.HideDirs(n.Attributes[key+".reason"])
		}
	}
	return ""
}

// infeasible returns the reason, in Nomad's wording, why the group cannot run on n, or "" if it can. These checks apply
// to both new and running allocations. The filter method adds the checks that apply only to new ones.
func (d *demand) infeasible(n *cluster.Node) string {
	if d.missingDriver(n) != "" {
		return filterDrivers
	}
	switch spot := n.Attributes[cluster.AttrSpot] == "true"; {
	case spot && d.spot == cluster.SpotNever:
		return filterSpot
	case !spot && d.spot == cluster.SpotRequire:
		return filterNoSpot
	}
	for _, a := range d.features {
		if !n.Supports(a) {
			return filterOld + a.String()
		}
	}
	if d.consul && n.Attributes[cluster.AttrConsulVersion] == "" {
		return filterNoConsul
	}
	if d.vault && n.Attributes[cluster.AttrVault] == "" {
		return filterNoVault
	}
	if reason := d.missingNetwork(n); reason != "" {
		return reason
	}
	for _, c := range d.constraints {
		if !d.matcher.Node(c, n) {
			return c.String()
		}
	}
	for _, x := range d.distinct {
		if _, found := constraint.Resolve(x.target, n); !found {
			return fmt.Sprintf("missing property %q", x.target)
		}
	}
	if d.missingDevice(n) != nil {
		return filterDevices
	}
	return ""
}

const exhaustedDevices = "devices: no devices match request"

// exhausted returns Nomad's name for the first resource that h has too little of, or "" if the demand fits.
func (d *demand) exhausted(h *host) string {
	cpu, memory, disk := h.node.Available()
	switch {
	case h.usage.CPU+d.cpuOn(h.node) > cpu:
		return "cpu"
	case h.usage.Memory+d.memoryOn(h.node) > memory:
		return "memory"
	case h.usage.Disk+d.disk > disk:
		return "disk"
	}
	if share := d.exhaustedShare(h); share != "" {
		return share
	}
	if len(d.ports) > 0 {
		if _, problem := h.takePorts(d.ports, ""); problem != "" {
			return problem
		}
	}
	if len(d.devices) > 0 && !d.assigner.Fits(h.node, h.freeDevices()) {
		return exhaustedDevices
	}
	if d.strandsGPUs(h) {
		return exhaustedGPUShare
	}
	if d.missesNUMA(h) {
		return exhaustedNUMA
	}
	return d.busyVolume(h.node, h.usage)
}

// take chooses an allocation's resources on a host that is not exhausted. Among suitable devices, it picks those that
// minimize fragmentation for mix.
func (d *demand) take(h *host, allocID string, mix *Mix) (*cluster.AllocatedResources, error) {
	ports, problem := h.takePorts(d.ports, allocID)
	if problem != "" {
		return nil, fmt.Errorf("node %s: %s", h.node.ID, problem)
	}
	numa, ok := d.planNUMA(h)
	if !ok {
		return nil, fmt.Errorf("node %s: %s", h.node.ID, exhaustedNUMA)
	}
	r := &cluster.AllocatedResources{Tasks: map[string]*cluster.AllocatedTaskResources{}}
	for _, t := range d.group.Tasks {
		tr := &cluster.AllocatedTaskResources{NUMACores: numa.cores[t.Name]}
		if t.Resources != nil {
			tr.Cpu.CpuShares = int64(t.Resources.CPU) + int64(t.Resources.Cores)*h.node.NodeResources.Cpu.CoreMHz()
			tr.Memory.MemoryMB = int64(t.Resources.MemoryMB)
			if len(t.Resources.Networks) > 0 {
				tr.Networks = assignedNetworks(h.node, t.Resources.Networks, t.Name, ports)
			}
			if d.oversubscribe {
				tr.Memory.MemoryMaxMB = int64(t.Resources.MemoryMaxMB)
			}
			if tr.Memory.MemoryMaxMB == cluster.MemoryNoLimit {
				tr.Memory.MemoryMaxMB = h.node.NodeResources.Memory.MemoryMB
			}
		}
		r.Tasks[t.Name] = tr
		if t.Lifecycle != nil {
			if r.TaskLifecycles == nil {
				r.TaskLifecycles = map[string]*cluster.TaskLifecycle{}
			}
			r.TaskLifecycles[t.Name] = t.Lifecycle
		}
	}
	if !d.assigner.Assign(h.node, numa.devices, mix.modelAfter(h, d), r) {
		return nil, fmt.Errorf("node %s: %s", h.node.ID, exhaustedDevices)
	}
	d.addUnifiedMemory(h.node, r)
	r.Shared.DiskMB = d.disk
	r.Shared.CompanionMB = d.holdings.CompanionMB
	r.Shared.Volumes = d.volumesOn(h.node)
	r.Shared.Networks = assignedNetworks(h.node, d.group.Networks, "", ports)
	r.Shared.Ports = ports
	return r, nil
}

func hash(parts ...string) uint64 {
	f := fnv.New64a()
	for _, p := range parts {
		f.Write([]byte(p))
		f.Write([]byte{0})
	}
	return f.Sum64()
}
