package node

import (
	"maps"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/cluster"
)

// Owned describes the resources that a node advertises.
type Owned struct {
	CPU          int64 // MHz
	Cores        []int // CPUs that tasks may reserve
	MemoryMB     int64
	DiskMB       int64
	DynamicPorts [2]int                        // the first and the last
	Overhead     cluster.NodeReservedResources // the part that tasks do not get
}

// Whole returns the CPU, memory and disk of the whole host.
func (h Host) Whole() Owned {
	cores := slices.Sorted(slices.Values(CPUs()))
	return Owned{CPU: h.mhz * int64(len(cores)), Cores: cores, MemoryMB: h.memory >> 20, DiskMB: h.diskTotal >> 20}
}

// dialectVersion is the Nomad release that the node is compatible with. Job constraints can refer to it as
// ${attr.nomad.version}.
const dialectVersion = "1.11.1"

// fingerprint builds a record of the node's current state.
func (m *Monitor) fingerprint() *cluster.Node {
	h := m.cfg.Host
	owned := m.cfg.Owned
	n := &cluster.Node{
		ID: m.cfg.ID, Name: m.cfg.Name, Datacenter: m.cfg.Datacenter,
		NodePool: m.cfg.NodePool, NodeClass: m.cfg.NodeClass,
		Status: cluster.NodeStatusReady, SchedulingEligibility: cluster.NodeEligible,
		Attributes: map[string]string{
			"kernel.name": "linux", "kernel.version": h.kernel, "kernel.arch": h.machine,
			"cpu.arch": runtime.GOARCH, "cpu.numcores": strconv.Itoa(h.cores), "cpu.modelname": h.model,
			"cpu.frequency":    strconv.FormatInt(h.mhz, 10),
			"cpu.totalcompute": strconv.FormatInt(owned.CPU, 10), "cpu.reservablecores": strconv.Itoa(len(owned.Cores)),
			"os.name": h.osName, "os.version": h.osVersion, "os.cgroups.version": h.cgroups,
			"memory.totalbytes":         strconv.FormatInt(h.memory, 10),
			"unique.hostname":           h.hostname,
			"unique.network.ip-address": m.cfg.Address,
			"unique.storage.volume":     h.diskDevice,
			"unique.storage.bytestotal": strconv.FormatInt(h.diskTotal, 10),
			"unique.storage.bytesfree":  strconv.FormatInt(h.diskFree, 10),
			"unique.cgroup.mountpoint":  "/sys/fs/cgroup",
			"unique.cgroup.version":     "v" + h.cgroups,
			"unique.advertise.address":  m.cfg.HTTPAddr,
			"nomad.advertise.address":   m.cfg.HTTPAddr,
			"kernel.landlock":           h.landlock,
			"os.signals":                signalNames(),
			"cpu.usablecompute":         strconv.FormatInt(owned.CPU-owned.Overhead.Cpu.CpuShares, 10),
			"nomad.revision":            m.cfg.Version,
			"nomad.version":             dialectVersion,
			"nomad.service_discovery":   "true",
			"rxvision.version":          m.cfg.Version,
			cluster.AttrFeatureLevel:    cluster.CurrentFeatureLevel(),
		},
		NodeResources: &cluster.NodeResources{
			// If the node has no reservable cores, the scheduler counts one core as all of the node's MHz. Part of that is
			// reserved as overhead, so a task that asks for cores never fits.
			Cpu:    cluster.NodeCPU{CpuShares: owned.CPU, TotalCpuCores: uint16(len(owned.Cores))},
			Memory: cluster.NodeMemory{MemoryMB: owned.MemoryMB},
			Disk:   cluster.NodeDisk{DiskMB: owned.DiskMB},
			Networks: []*cluster.NetworkResource{{
				Mode: "host", Device: m.cfg.Interface, IP: m.cfg.Address, CIDR: hostCIDR(m.cfg.Address), MBits: 1000,
			}},
			MinDynamicPort: owned.DynamicPorts[0], MaxDynamicPort: owned.DynamicPorts[1],
		},
		ReservedResources: &owned.Overhead,
		HostVolumes:       m.cfg.HostVolumes,
	}
	if meta := m.Meta().Meta; len(meta) > 0 {
		n.Meta = meta
	}
	for _, i := range owned.Cores {
		n.NodeResources.Cpu.ReservableCpuCores = append(n.NodeResources.Cpu.ReservableCpuCores, uint16(i))
	}
	n.NodeResources.Cpu.NUMACores = m.cfg.NUMA.cores()
	drivers, attrs := m.cfg.Drivers.Fingerprints()
	n.Drivers = drivers
	maps.Copy(n.Attributes, attrs)
	maps.Copy(n.Attributes, m.cfg.Networks())
	maps.Copy(n.Attributes, m.cfg.Share())
	n.Attributes[cluster.AttrLowDisk] = m.LowDisk()
	m.mu.Lock()
	maps.Copy(n.Attributes, m.platform)
	m.mu.Unlock()
	m.addGPUs(n)
	m.addSpot(n)
	m.addConsul(n)
	m.addVault(n)
	m.addHostNetworks(n)
	for k, v := range n.Attributes {
		if v == "" {
			delete(n.Attributes, k)
		}
	}
	now := cluster.TimeOf(time.Now())
	for name, d := range n.Drivers {
		d.UpdateTime = now
		if old := m.Record(); old != nil && sameDriver(old.Drivers[name], d) {
			d.UpdateTime = old.Drivers[name].UpdateTime
		}
	}
	return n
}

// signalNames returns the value of os.signals, on which Nomad adds constraints to the jobs that name a signal.
func signalNames() string {
	var names []string
	for sig := unix.SIGHUP; sig <= unix.SIGSYS; sig++ {
		names = append(names, unix.SignalName(sig))
	}
	return strings.Join(names, ",")
}

// addGPUs adds the GPUs to n as Nomad devices, along with the driver and CUDA versions.
func (m *Monitor) addGPUs(n *cluster.Node) {
	inv, err := m.cfg.Devices.inventory()
	if err != nil {
		m.cfg.Log.Error("cannot list GPUs; keeping the previous inventory", "error", err)
		if old := m.Record(); old != nil {
			n.NodeResources.Devices = old.NodeResources.Devices
		}
		return
	}
	if inv.DriverVersion != "" {
		n.Attributes["nvidia.driver_version"] = inv.DriverVersion
	}
	if inv.CUDAVersion != "" {
		n.Attributes["nvidia.cuda_version"] = inv.CUDAVersion
	}
	_, memory, _ := n.Available()
	inv.ShareHostMemory(memory)
	for _, g := range inv.Groups() {
		group := deviceGroup(g, m.cfg.NUMA)
		m.cfg.Devices.markTaken(group)
		n.NodeResources.Devices = append(n.NodeResources.Devices, group)
	}
}

func hostCIDR(ip string) string {
	if strings.Contains(ip, ":") {
		return ip + "/128"
	}
	return ip + "/32"
}

func sameDriver(a, b *cluster.DriverInfo) bool {
	if a == nil {
		return false
	}
	return a.Detected == b.Detected && a.Healthy == b.Healthy && a.HealthDescription == b.HealthDescription
}

func deviceGroup(g gpu.Group, numa NUMA) *cluster.NodeDeviceResource {
	d := &cluster.NodeDeviceResource{
		Vendor: g.Vendor, Type: g.Type, Name: g.Name, Attributes: map[string]*cluster.Attribute{},
	}
	for name, v := range g.Attributes {
		a := cluster.Attribute(v)
		d.Attributes[name] = &a
	}
	for _, m := range g.Members {
		dev := &cluster.NodeDevice{
			ID: m.ID, Healthy: m.Health.Healthy, HealthDescription: m.Health.Reason, Draining: m.Health.Draining,
			Links: m.Links,
		}
		if m.PCIBusID != "" {
			dev.Locality = &cluster.NodeDeviceLocality{PciBusID: m.PCIBusID}
			if numa != nil && m.NUMANode >= 0 {
				dev.Locality.NUMANode = &m.NUMANode
			}
		}
		d.Instances = append(d.Instances, dev)
	}
	return d
}
