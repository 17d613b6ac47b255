package planner

import (
	"cmp"
	"regexp"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// runMemoryMiB is the default memory of a run without a whole GPU, and the least with one.
const runMemoryMiB = 4096

// A gpuShare is the CPU and memory that go with one GPU.
type gpuShare struct{ mhz, mib int64 }

// runDefaults returns the default CPU and memory for each member of a run. They grow with its GPUs, up to those GPUs'
// share of the quota and of the smallest node that could take it. The run thus keeps its choice of nodes, and leaves
// as much for each other GPU. The CPU is in MHz, because whole cores would also be an upper limit.
func (s *scope) runDefaults(members int) (mhz, mib int) {
	r := s.resources
	gpus := int64(value(r.GPUs))
	if gpus < 1 || checkResources(r) != nil {
		return batchCPU, runMemoryMiB
	}

	namespace := s.snap.Namespace(nil, s.Namespace)
	pool := cmp.Or(value(r.NodePool), value(namespace.NodePoolConfiguration).Default, cluster.DefaultNodePool)
	isWanted := gpuFilter(r)
	var share gpuShare
	var poolGPUs int64
	for _, n := range s.snap.PoolNodes(nil, pool) {
		wanted := countDevices(n, isWanted)
		if wanted < gpus {
			continue
		}
		own := s.nodeShare(n, gpus)
		if poolGPUs == 0 {
			share = own
		}
		share = gpuShare{min(share.mhz, own.mhz), min(share.mib, own.mib)}
		poolGPUs += wanted
	}

	share = s.withinQuota(share, namespace.Quota, max(gpus, gpus*int64(members)), poolGPUs)
	return max(batchCPU, int(gpus*share.mhz)), max(runMemoryMiB, int(gpus*share.mib))
}

// gpuFilter returns a function that reports whether devices meet --gpu-model and --gpu-memory.
func gpuFilter(r apitype.Resources) func(*cluster.NodeDeviceResource) bool {
	model, err := regexp.Compile(modelPattern(value(r.GPUModel)))
	return func(d *cluster.NodeDeviceResource) bool {
		isModel := value(r.GPUModel) == "" || (err == nil && model.MatchString(d.Name))
		isLarge := d.MemoryMiB() >= int64(value(r.GPUMemoryMiB))
		return isNVIDIA(d) && d.Type == "gpu" && isModel && isLarge
	}
}

func isNVIDIA(d *cluster.NodeDeviceResource) bool { return d.Vendor == "nvidia" }

func countDevices(n *cluster.Node, counts func(*cluster.NodeDeviceResource) bool) (count int64) {
	for _, d := range value(n.NodeResources).Devices {
		if counts(d) {
			count += int64(len(d.Instances))
		}
	}
	return count
}

// nodeShare returns what a node has for each GPU. It subtracts what services hold, unless they leave too few GPUs for
// the run anyway. It ignores batch jobs, so that a command gets the same memory on a busy day.
func (s *scope) nodeShare(n *cluster.Node, asked int64) gpuShare {
	services := cluster.NewNodeUsage(n)
	for _, a := range s.snap.AllocsHolding(nil, n.ID) {
		if job := s.snap.JobOf(a); job != nil && !job.Finite() {
			services.Add(a)
		}
	}

	gpus := countDevices(n, isNVIDIA)
	room := gpuRoom{all: gpus, free: gpus - int64(len(services.Devices)), asked: asked}
	mhz, mib, _ := n.Available()
	run := &cluster.TaskGroup{Checkpoints: new(cluster.CheckpointPolicy), Tasks: []*cluster.Task{{}}}
	companions := s.snap.Namespace(nil, s.Namespace).CompanionMB(run)
	mostMHz, mostMiB := n.ShareOfGPU()
	return gpuShare{
		mhz: min(room.divide(mhz, services.CPU), mostMHz),
		mib: min(room.divide(mib, services.Memory+room.free*companions), mostMiB),
	}
}

// withinQuota lowers a share until a quota's CPU and memory suffice for all GPUs that the namespace can use.
func (s *scope) withinQuota(share gpuShare, name string, asked, usable int64) gpuShare {
	quota, held := s.snap.QuotaHeld(nil, name)
	if quota == nil {
		return share
	}
	for _, l := range quota.Limits {
		for _, d := range l.Devices {
			if d.Name == "gpu" || d.Name == "nvidia/gpu" {
				usable = min(usable, d.Count)
			}
		}
		room := gpuRoom{all: max(usable, asked), asked: asked}
		room.free = room.all - state.DevicesHeld(&cluster.QuotaDevice{Name: "gpu"}, &held.Total)
		lower := func(amount, limit *int64, used int64) {
			if value(limit) != 0 {
				*amount = min(*amount, room.divide(*limit, used))
			}
		}
		lower(&share.mhz, l.CPU, held.Total.CPU)
		lower(&share.mib, l.MemoryMB, held.Total.MemoryMB)
		lower(&share.mib, l.MemoryMaxMB, held.Total.MemoryMaxMB)
	}
	return share
}

// A gpuRoom counts the GPUs of a node or quota, and those that a run asks of it.
type gpuRoom struct{ all, free, asked int64 }

// divide returns one GPU's part of a resource. What is in use counts only if the run's GPUs are free.
func (r gpuRoom) divide(total, used int64) int64 {
	each := int64(float64(total)*cluster.GPUPercent/100) / r.all
	if r.free >= r.asked {
		each = min(each, (total-used)/r.free)
	}
	return max(0, each)
}
