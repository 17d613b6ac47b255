package place

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// filterDevices is the reason that Nomad reports for a node that lacks the requested devices. If placement fails, a
// detailed cause is appended, such as too little GPU memory. Successful placements omit this detail to save space,
// because their filter reasons are stored in every allocation.
const filterDevices = "missing devices"

// filterDrivers is Nomad's reason for a node that lacks a task driver. It gets a cause in the same way.
const filterDrivers = "missing drivers"

// missingDriver returns the first driver of the group that does not work on n, or "".
func (d *demand) missingDriver(n *cluster.Node) string {
	for _, driver := range d.drivers {
		if i := n.Drivers[driver]; i == nil || !i.Detected || !i.Healthy {
			return driver
		}
	}
	return ""
}

// Limits on the causes that an evaluation stores for one group.
const (
	maxCauses      = 8
	maxCauseLength = 400
)

// missingDevice returns the first request that n could not serve even if it were empty, or nil.
func (d *demand) missingDevice(n *cluster.Node) *device.Request {
	for i := range d.devices {
		if !d.devices[i].FeasibleOn(n, d.matcher) {
			return &d.devices[i]
		}
	}
	return nil
}

// filterInDetail is like filter, but if the reason is a missing device or driver, it also explains what the node lacks.
// Tenants read these reasons without any right to read nodes, so they must not show the host's directories.
func (d *demand) filterInDetail(n *cluster.Node) (cluster.Filter, string) {
	reason := d.filter(n)
	if reason == filterDrivers {
		driver := d.missingDriver(n)
		cause := "the node's agent has no such driver"
		if info := n.Drivers[driver]; info != nil {
			cause = cmp.Or(errtext.HideDirs(info.HealthDescription), "the node reports it as unusable")
		}
		return cluster.FilterMissingDrivers,
			fmt.Sprintf("%s: %q: %.*s", reason, driver, maxCauseLength, cluster.Printable(cause))
	}
	if reason != filterDevices {
		return cluster.FilterOther, reason
	}
	missing := d.missingDevice(n)
	cause := missing.Missing(n, d.matcher)
	for i := range d.devices {
		if other := &d.devices[i]; missing.DiffersInModel(other) && other.FeasibleOn(n, d.matcher) {
			cause = "the group needs two different models on one node: " + cause
			break
		}
	}
	return cluster.FilterMissingDevices, fmt.Sprintf("%s: %.*s", reason, maxCauseLength, cause)
}

// explainMissing replaces the counts of missing devices and drivers in m with one node count for each cause.
func (c *candidates) explainMissing(m *cluster.AllocMetric) {
	if m.ConstraintFiltered[filterDevices]+m.ConstraintFiltered[filterDrivers] == 0 {
		return
	}
	if c.causes == nil {
		c.causes = c.countCauses()
	}
	m.ConstraintFiltered = maps.Clone(m.ConstraintFiltered)
	delete(m.ConstraintFiltered, filterDevices)
	delete(m.ConstraintFiltered, filterDrivers)
	maps.Copy(m.ConstraintFiltered, c.causes)
}

// countCauses counts the nodes that lack devices or drivers, grouped by cause. It keeps the maxCauses most
// common causes and counts the remaining nodes under the generic reason.
func (c *candidates) countCauses() map[string]int {
	nodes := map[string]int{}
	for _, n := range c.lacking {
		_, reason := c.demand.filterInDetail(n)
		nodes[reason]++
	}
	causes := slices.SortedFunc(maps.Keys(nodes), func(a, b string) int {
		return cmp.Or(cmp.Compare(nodes[b], nodes[a]), cmp.Compare(a, b))
	})
	for _, rare := range causes[min(len(causes), maxCauses):] {
		generic, _, _ := strings.Cut(rare, ":")
		nodes[generic] += nodes[rare]
		delete(nodes, rare)
	}
	return nodes
}
