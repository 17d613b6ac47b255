package capacity

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// sampleLifetime is how long a group's last node describes its next one. The image may have changed since.
const sampleLifetime = 6 * time.Hour

// chooseTemplate sets the node that a new instance of g is expected to become. A real node is the better source,
// because it has less memory than its instance type, and attributes that no cloud knows.
func (p *planner) chooseTemplate(g *group) {
	var newest *cluster.Node
	for _, in := range g.instances {
		if in.contested {
			g.sample = nil // it may have come from the false node
		}
		healthy := in.node != nil && in.faultySince.IsZero() && in.node.Status == cluster.NodeStatusReady
		if healthy && (newest == nil || in.node.CreateIndex > newest.CreateIndex) {
			newest = in.node.Node
		}
	}
	if newest != nil {
		g.sample = newest
		g.sampled = p.Now
	}
	g.guessed = g.sample == nil || p.lasted(g.sampled, sampleLifetime)
	if g.guessed {
		g.template = g.Node()
	} else {
		g.template = successor(g.sample)
	}
}

// successor returns n without its identity and its passing troubles.
func successor(n *cluster.Node) *cluster.Node {
	next := *n.WithoutOutsideUse()
	next.Attributes = maps.Clone(n.Attributes)
	maps.DeleteFunc(next.Attributes, func(name, _ string) bool {
		return strings.HasPrefix(name, "unique.") || name == cluster.AttrLowDisk || name == cluster.AttrConsulDown
	})
	next.Meta = maps.Clone(n.Meta)
	delete(next.Meta, MetaInstance)
	next.Drivers = map[string]*cluster.DriverInfo{}
	for name, d := range n.Drivers {
		detected := d != nil && d.Detected
		next.Drivers[name] = &cluster.DriverInfo{Detected: detected, Healthy: detected}
	}
	return &next
}

// Node returns the node that g's description promises, without an ID or a name. It has every driver.
func (g *Group) Node() *cluster.Node {
	m := g.Machine
	n := &cluster.Node{
		Datacenter: g.Datacenter, NodePool: g.Pool, NodeClass: m.NodeClass,
		Status: cluster.NodeStatusReady, SchedulingEligibility: cluster.NodeEligible,
		Attributes: map[string]string{
			"kernel.name": "linux", "cpu.numcores": strconv.Itoa(m.Cores),
			cluster.AttrFeatureLevel:                        cluster.CurrentFeatureLevel(),
			cluster.AttrNetworkMode + cluster.NetworkBridge: "true",
			cluster.AttrNetworkMode + cluster.NetworkNone:   "true",
		},
		Meta:    map[string]string{MetaGroup: g.Name},
		Drivers: map[string]*cluster.DriverInfo{},
		NodeResources: &cluster.NodeResources{
			Cpu:    cluster.NodeCPU{CpuShares: m.CPU, TotalCpuCores: uint16(m.Cores)},
			Memory: cluster.NodeMemory{MemoryMB: m.MemoryMB},
			Disk:   cluster.NodeDisk{DiskMB: m.DiskMB},
		},
	}
	maps.Copy(n.Meta, m.Meta)
	if g.Spot {
		n.Attributes[cluster.AttrSpot] = "true"
	}
	for _, name := range []string{"docker", "exec", "java", "onnx", "podman", "raw_exec"} {
		n.Drivers[name] = &cluster.DriverInfo{Detected: true, Healthy: true}
	}
	if m.GPUs > 0 {
		gpus := &cluster.NodeDeviceResource{
			Vendor: "nvidia", Type: "gpu", Name: m.GPUModel,
			Attributes: map[string]*cluster.Attribute{"memory": {Int: &m.GPUMemoryMB, Unit: "MiB"}},
		}
		for i := range m.GPUs {
			gpus.Instances = append(gpus.Instances, &cluster.NodeDevice{ID: fmt.Sprint("GPU-", i), Healthy: true})
		}
		n.NodeResources.Devices = append(n.NodeResources.Devices, gpus)
	}
	return n
}

// unknowable reports whether only a running node can tell if c holds. The driver's version is an example.
func unknowable(c *cluster.Constraint) bool {
	if name, is := strings.CutPrefix(c.LTarget, "${device.attr."); is {
		return name != "memory}"
	}
	name, is := strings.CutPrefix(strings.TrimSuffix(c.LTarget, "}"), "${attr.")
	known := []string{"kernel.name", "cpu.numcores", cluster.AttrFeatureLevel, cluster.AttrSpot}
	return is && !strings.HasPrefix(name, "unique.") && !slices.Contains(known, name)
}

// hopeful returns the job of a Work without its unknowable constraints. Otherwise, such work could never start the
// first node of a group.
func hopeful(j *cluster.Job) *cluster.Job {
	known := func(all []*cluster.Constraint) []*cluster.Constraint {
		return slices.DeleteFunc(slices.Clone(all), unknowable)
	}
	group := *j.TaskGroups[0]
	group.Constraints = known(group.Constraints)
	group.Tasks = nil
	for _, t := range j.TaskGroups[0].Tasks {
		task := *t
		task.Constraints = known(t.Constraints)
		task.Resources = new(*cmp.Or(t.Resources, &cluster.Resources{}))
		task.Resources.Devices = slices.Clone(task.Resources.Devices)
		for i, d := range task.Resources.Devices {
			request := *d
			request.Constraints = known(d.Constraints)
			task.Resources.Devices[i] = &request
		}
		group.Tasks = append(group.Tasks, &task)
	}
	job := *j
	job.Constraints = known(j.Constraints)
	job.TaskGroups = []*cluster.TaskGroup{&group}
	return &job
}
