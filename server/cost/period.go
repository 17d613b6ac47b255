package cost

import (
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
)

const (
	// defaultMIGUnits is the number of compute units that a GPU is assumed to have if its slices are unknown.
	defaultMIGUnits = 7
	// maxGPUName limits the product name that a node reports, in bytes.
	maxGPUName = 128
)

// A period computes the GPU time between two moments.
type period struct {
	from, to    cluster.Time
	now         cluster.Time
	utilization UtilizationFunc
	panics      *panics.Guard
	totals      map[cluster.CostAccount]*total
}

// total is a cluster.GPUTime before rounding.
type total struct{ used, idle, unmeasured, unrequested float64 }

// span is the time from start up to, but not including, end.
type span struct{ start, end cluster.Time }

func (s span) contains(t cluster.Time) bool { return s.start <= t && t < s.end }

type deviceKey struct{ nodeID, id string }

// device is a GPU or a MIG slice.
type device struct {
	gpu     string  // product name
	size    float64 // fraction of a physical GPU
	present span    // when the device was part of the fleet
	shares  []share
}

// share is a part of a device that a task held.
type share struct {
	span
	account cluster.CostAccount
	milli   int64
}

// charges returns the GPU time of each account.
func (p *period) charges(snap *state.Snapshot) map[cluster.CostAccount]cluster.GPUTime {
	devices := map[deviceKey]*device{}
	for _, n := range snap.Nodes(nil, "") {
		p.panics.Do("costs", n.ID, func() { p.addDevices(devices, n) })
	}
	for _, h := range snap.GPUHoldings() {
		p.panics.Do("costs", h.AllocID, func() { p.addShares(devices, h) })
	}
	p.totals = map[cluster.CostAccount]*total{}
	for key, d := range devices {
		moments := p.moments(d)
		for i := range len(moments) - 1 {
			p.panics.Do("costs", key, func() { p.charge(key, d, span{moments[i], moments[i+1]}) })
		}
	}
	round := func(ms float64) int64 { return int64(math.Round(ms)) }
	times := map[cluster.CostAccount]cluster.GPUTime{}
	for account, t := range p.totals {
		times[account] = cluster.GPUTime{
			Used: round(t.used), Idle: round(t.idle), Unmeasured: round(t.unmeasured), Unrequested: round(t.unrequested),
		}
	}
	return times
}

// since returns the span from start to the end of the period. A start far in the future was recorded while the clock
// was wrong, and is in fact in the past.
func (p *period) since(start cluster.Time) span {
	if start > p.now.Add(cluster.MaxCostPeriod) {
		start = p.from
	}
	return span{start, p.to}
}

// addDevices adds a node's GPUs and MIG slices. The slices of a GPU divide it in proportion to their compute units.
func (p *period) addDevices(devices map[deviceKey]*device, n *cluster.Node) {
	present := span{p.from, p.to}
	switch changed := cluster.Time(n.StatusUpdatedAt * int64(time.Second)); n.Status {
	case cluster.NodeStatusReady:
		present = p.since(changed)
	case cluster.NodeStatusDown:
		present.end = p.since(changed).start
	}
	units := map[string]float64{} // of all slices, by the PCI address of their GPU
	for _, g := range n.NodeResources.Devices {
		for _, d := range g.Instances {
			units[busID(d)] += migUnits(g.Type)
		}
	}
	for _, g := range n.NodeResources.Devices {
		if !cluster.IsGPU(g.Type) {
			continue
		}
		for _, d := range g.Instances {
			size := defaultSize(g.Type)
			if own := migUnits(g.Type); own > 0 && busID(d) != "" {
				size = own / units[busID(d)]
			}
			devices[deviceKey{n.ID, d.ID}] = &device{gpu: gpuName(g.Name), size: size, present: present}
		}
	}
}

// addShares adds a holding to its devices.
func (p *period) addShares(devices map[deviceKey]*device, h *cluster.GPUHolding) {
	held := p.since(h.Start)
	if h.End != 0 {
		held.end = h.End
	}
	for _, s := range h.Shares {
		key := deviceKey{h.NodeID, s.DeviceID}
		if devices[key] == nil { // the device or its node has been removed
			devices[key] = &device{size: defaultSize(s.DeviceType)}
		}
		s.Account.GPU = gpuName(s.Account.GPU)
		devices[key].shares = append(devices[key].shares, share{held, s.Account, s.Milli})
	}
}

// moments returns the times that divide the period into spans in which nothing changes for a device, in order.
func (p *period) moments(d *device) []cluster.Time {
	moments := []cluster.Time{p.from, p.to, d.present.start, d.present.end}
	for _, s := range d.shares {
		moments = append(moments, s.start, s.end)
	}
	for t := p.from; t < p.to && len(d.shares) > 0; t = t.Add(step) {
		moments = append(moments, t)
	}
	moments = slices.DeleteFunc(moments, func(t cluster.Time) bool { return t < p.from || t > p.to })
	slices.Sort(moments)
	return slices.Compact(moments)
}

// charge distributes a device's time during a span in which nothing changes.
func (p *period) charge(key deviceKey, d *device, during span) {
	ms := d.size * float64(during.end-during.start) / float64(time.Millisecond)
	var held int64
	for _, s := range d.shares {
		if s.contains(during.start) {
			held += s.milli
		}
	}
	if held < cluster.WholeMilli && d.present.contains(during.start) {
		p.total(cluster.CostAccount{GPU: d.gpu}).unrequested += ms * float64(cluster.WholeMilli-held) / cluster.WholeMilli
	}
	if held <= 0 {
		return
	}
	// Shares of compute and shares of memory can add up to more than the device. They are then scaled down.
	whole := float64(max(held, cluster.WholeMilli))
	percent, measured := p.utilization(key.nodeID, key.id, during.start.Std())
	// The holders split the device's work in proportion to their shares, but none uses more than it requested.
	busy := min(max(percent/100*whole/float64(held), 0), 1)
	for _, s := range d.shares {
		if !s.contains(during.start) {
			continue
		}
		requested := ms * float64(s.milli) / whole
		t := p.total(s.account)
		if measured {
			t.used += requested * busy
			t.idle += requested * (1 - busy)
		} else {
			t.unmeasured += requested
		}
	}
}

func (p *period) total(a cluster.CostAccount) *total {
	t := p.totals[a]
	if t == nil {
		t = &total{}
		p.totals[a] = t
	}
	return t
}

// migUnits returns the compute units of a MIG slice, such as 3 for mig-3g.40gb or 1 for mig-1c.3g.40gb. It returns 0
// for other device types.
func migUnits(deviceType string) float64 {
	profile, ok := strings.CutPrefix(deviceType, "mig-")
	if !ok {
		return 0
	}
	n, err := strconv.ParseUint(profile[:max(0, strings.IndexAny(profile, "cg"))], 10, 8)
	if err != nil || n == 0 {
		return 1
	}
	return float64(n)
}

// defaultSize returns the fraction of a physical GPU that a device has, if the GPU's other slices are unknown.
func defaultSize(deviceType string) float64 {
	if units := migUnits(deviceType); units > 0 {
		return min(units/defaultMIGUnits, 1)
	}
	return 1
}

func busID(d *cluster.NodeDevice) string {
	if d.Locality == nil {
		return ""
	}
	return d.Locality.PciBusID
}

func gpuName(name string) string { return strings.ToValidUTF8(name[:min(len(name), maxGPUName)], "") }
