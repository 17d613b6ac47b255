package state

import (
	"maps"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// TableKeptCordons holds the cordons that have outlived their nodes.
const TableKeptCordons = "kept_cordons"

var keptCordonTable = &Table{
	Name: TableKeptCordons, Record: 187, New: func() any { return new(cluster.KeptCordon) },
	key: func(v any) string { return v.(*cluster.KeptCordon).DeviceID },
}

// OrderDevice overrides a device's health, or removes the override if Order is nil. DeviceID is the UUID of a GPU or
// MIG slice.
type OrderDevice struct {
	Stamp
	NodeID, DeviceID string
	Order            *cluster.DeviceOrder
}

func (*OrderDevice) kind() Kind { return KindOrderDevice }

func (t *tx) orderDevice(c *OrderDevice) *cluster.Error {
	old := t.Node(nil, c.NodeID)
	if old == nil {
		return cluster.Errorf(cluster.CodeNotFound, "node not found")
	}
	if old.Device(c.DeviceID) == nil {
		return cluster.Errorf(cluster.CodeNotFound, "node %s has no device %q", old.Name, c.DeviceID)
	}
	had := old.DeviceOrders[c.DeviceID]
	switch o := c.Order; {
	case o == nil && had == nil:
		return nil
	case o == nil:
	case o.Order != cluster.DeviceCordon && o.Order != cluster.DeviceTrust:
		return cluster.Errorf(cluster.CodeInvalid,
			"invalid device order %q: use %s or %s", o.Order, cluster.DeviceCordon, cluster.DeviceTrust)
	case had == nil && len(old.DeviceOrders) >= cluster.MaxDeviceOrders:
		return cluster.Errorf(cluster.CodeInvalid, "node %s has reached the limit of %d device orders: remove some first",
			old.Name, cluster.MaxDeviceOrders)
	}
	n := *old
	n.NodeResources = cloneDevices(old.NodeResources)
	n.DeviceOrders = maps.Clone(old.DeviceOrders)
	for _, id := range sorted.Keys(old.DeviceOrders) { // restore the health reported by the node
		if d, o := n.Device(id), old.DeviceOrders[id]; d != nil {
			d.Healthy = o.Healthy
			d.HealthDescription = o.HealthDescription
		}
	}
	delete(n.DeviceOrders, c.DeviceID)
	if c.Order != nil {
		o := *c.Order
		o.Since = cluster.Time(t.stamp.Time)
		if n.DeviceOrders == nil {
			n.DeviceOrders = map[string]*cluster.DeviceOrder{}
		}
		n.DeviceOrders[c.DeviceID] = &o
	}
	applyDeviceOrders(&n)
	t.putNodeWithDevices(old, &n)
	return nil
}

// deleteNode deletes a node's record, but keeps the cordons of its devices.
func (t *tx) deleteNode(n *cluster.Node) {
	t.delete(TableNodes, n)
	for _, id := range sorted.Keys(n.DeviceOrders) {
		if o := n.DeviceOrders[id]; o.Order == cluster.DeviceCordon && t.stamp.Rules >= fourthRules {
			t.put(TableKeptCordons, &cluster.KeptCordon{DeviceID: id, Order: o})
		}
	}
}

// restoreCordons moves the kept cordons of a registering node's devices into its record.
func (t *tx) restoreCordons(n *cluster.Node) {
	for _, kept := range list[cluster.KeptCordon](t.txn, nil, TableKeptCordons, "id_prefix", "") {
		if n.Device(kept.DeviceID) == nil {
			continue
		}
		orders := map[string]*cluster.DeviceOrder{kept.DeviceID: kept.Order}
		maps.Copy(orders, n.DeviceOrders)
		n.DeviceOrders = orders
		t.delete(TableKeptCordons, kept)
	}
}

// cloneDevices copies r deeply enough that device health can be modified.
func cloneDevices(r *cluster.NodeResources) *cluster.NodeResources {
	out := *r
	out.Devices = make([]*cluster.NodeDeviceResource, len(r.Devices))
	for i, g := range r.Devices {
		c := *g
		c.Instances = make([]*cluster.NodeDevice, len(g.Instances))
		for j, d := range g.Instances {
			device := *d
			c.Instances[j] = &device
		}
		out.Devices[i] = &c
	}
	return &out
}

// applyDeviceOrders applies the operator's overrides (see DeviceOrder) to the reported device health. A DeviceTrust
// override expires when the node reports that the device is healthy or has a different problem.
func applyDeviceOrders(n *cluster.Node) {
	orders := map[string]*cluster.DeviceOrder{}
	for _, id := range sorted.Keys(n.DeviceOrders) {
		o, d := *n.DeviceOrders[id], n.Device(id)
		if d == nil {
			orders[id] = &o // keep the override, because the missing device may reappear
			continue
		}
		was := o.HealthDescription
		o.Healthy = d.Healthy
		o.HealthDescription = d.HealthDescription
		switch {
		case o.Order == cluster.DeviceCordon:
			d.Healthy = false
			d.HealthDescription = "cordoned by an operator"
			if o.Reason != "" {
				d.HealthDescription += ": " + o.Reason
			}
		case d.Healthy || was != "" && was != d.HealthDescription:
			continue
		default:
			d.Healthy = true
			d.HealthDescription = ""
		}
		orders[id] = &o
	}
	n.DeviceOrders = orders
	if len(orders) == 0 {
		n.DeviceOrders = nil
	}
}

// putNodeWithDevices replaces the old node record with n and records device health changes as node events. If a
// device has become unusable, it evaluates the jobs that use the device.
func (t *tx) putNodeWithDevices(old, n *cluster.Node) {
	for _, g := range n.NodeResources.Devices {
		for _, d := range g.Instances {
			was := old.Device(d.ID)
			switch {
			case d.Healthy:
				d.UnhealthySince = 0
			case was != nil && !was.Healthy && was.UnhealthySince != 0:
				d.UnhealthySince = was.UnhealthySince
			default:
				d.UnhealthySince = cluster.Time(t.stamp.Time)
			}
			t.takenEvent(n, was, d)
			if was == nil || was.Healthy == d.Healthy && was.HealthDescription == d.HealthDescription {
				continue
			}
			if was.Healthy && d.Healthy && was.TakenBy != d.TakenBy {
				continue
			}
			details := map[string]string{"device": d.ID}
			if d.HealthDescription != "" {
				details["reason"] = d.HealthDescription
			}
			message := "Device " + d.ID + " is healthy"
			if !d.Healthy {
				message = "Device " + d.ID + " is unhealthy: " + d.HealthDescription
			}
			t.nodeEvent(n, message, details)
		}
	}
	t.putNode(n)
	newlyUnfit := map[string]bool{}
	for _, g := range old.NodeResources.Devices {
		for _, d := range g.Instances {
			if old.Unfit(d.ID) == "" && n.Unfit(d.ID) != "" {
				newlyUnfit[d.ID] = true
			}
		}
	}
	if len(newlyUnfit) == 0 {
		return
	}
	var keys []cluster.JobKey
	for _, a := range t.AllocsByNode(nil, n.ID) {
		// Also evaluate the job if its allocation has already failed on the device and has not been replaced yet.
		awaitsReschedule := a.ClientStatus == cluster.AllocClientFailed && a.NextAllocation == ""
		if a.ServerTerminal() || a.ClientTerminal() && !awaitsReschedule {
			continue
		}
		a.AllocatedResources.Devices(func(id string) bool {
			if newlyUnfit[id] {
				keys = append(keys, a.JobKey())
			}
			return !newlyUnfit[id]
		})
	}
	t.evalJobs(keys, cluster.TriggerNodeUpdate, func(e *cluster.Evaluation) {
		e.NodeID = n.ID
		e.NodeModifyIndex = t.index
	})
}

// takenEvent records when a device is taken or released by processes outside rxvision. The old record may be nil.
func (t *tx) takenEvent(n *cluster.Node, old, d *cluster.NodeDevice) {
	wasTaken := old != nil && old.TakenBy != ""
	switch {
	case !wasTaken && d.TakenBy != "":
		t.nodeEvent(n, "Device "+d.ID+" is "+cluster.DeviceTaken+", by "+d.TakenBy, map[string]string{"device": d.ID})
	case wasTaken && d.TakenBy == "":
		t.nodeEvent(n, "Device "+d.ID+" is no longer "+cluster.DeviceTaken, map[string]string{"device": d.ID})
	}
}
