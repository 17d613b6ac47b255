package place

import (
	"github.com/rxvision/rxvision/cluster"
)

// exhaustedGPUShare is the reason why a demand may not use CPU and memory that are free.
const exhaustedGPUShare = "cpu or memory beside the share of the free GPUs"

// room is an amount of CPU in MHz, and of memory in MiB.
type room struct{ mhz, mib int64 }

func (r room) plus(other room) room { return room{r.mhz + other.mhz, r.mib + other.mib} }

func (d *demand) roomOn(n *cluster.Node) room { return room{d.cpuOn(n), d.memoryOn(n)} }

// A shareRule states how far a demand may use the CPU and memory that belong to free GPUs. The zero value sets no
// limit.
type shareRule struct {
	applies bool
	borrows bool  // a job that needs the room can preempt it
	urgent  bool  // see func urgent
	spare   int64 // the number of shares that its team may take instead of GPUs
}

func (r *round) shareRuleOf(job *cluster.Job) shareRule {
	if job.OperatorPriority() > 0 || !r.snap.TakesTurns(job) {
		return shareRule{}
	}

	team := r.team(job.Namespace)
	rule := shareRule{applies: true, borrows: job.Preemptible() && !urgent(job), urgent: urgent(job)}
	rule.spare = team.firmLimit
	if !rule.urgent && rule.spare != unlimited {
		rule.spare -= team.stranded
	}
	return rule
}

// sharesLeft returns for how many GPUs the host still has cluster.Node.ShareOfGPU, if the given room is taken.
func (h *host) sharesLeft(taken room) int64 {
	mhz, mib, _ := h.node.Available()
	eachMHz, eachMiB := h.node.ShareOfGPU()
	left := int64(unlimited)
	if eachMHz > 0 {
		left = (mhz - taken.mhz) / eachMHz
	}
	if eachMiB > 0 {
		left = min(left, (mib-taken.mib)/eachMiB)
	}
	return max(left, 0)
}

// strandedBy returns how many GPUs lose their share to an allocation, if that is alone on the host.
func (h *host) strandedBy(taken room, gpus int64) (stranded int64) {
	for _, g := range h.node.NodeResources.Devices {
		stranded += int64(len(g.Instances))
	}
	return stranded - gpus - h.sharesLeft(taken)
}

// strandsGPUs reports whether the demand would take more from the shares of a host's free GPUs than its rule allows.
func (d *demand) strandsGPUs(h *host) bool {
	rule := d.shareRule
	if !rule.applies || len(h.node.NodeResources.Devices) == 0 {
		return false
	}
	var own int64
	for i := range d.devices {
		own += int64(d.devices[i].Count)
	}
	_, free := h.deviceCount()
	need, used := d.roomOn(h.node), room{h.usage.CPU, h.usage.Memory}
	before, after := free-h.sharesLeft(used), free-own-h.sharesLeft(used.plus(need))
	if after <= 0 || (own > 0 && after <= before) {
		return false
	}

	// Waiting for other runs to end would not help a demand that is too large.
	isTooLarge := h.strandedBy(h.services.plus(need), own) > 0
	mayUseSpare := own > 0 || rule.urgent || (isTooLarge && !rule.borrows)
	if mayUseSpare && after <= rule.spare {
		return false
	}
	isFirstBorrower := before <= max(free-h.sharesLeft(h.services), 0)
	mayBorrow := isTooLarge && rule.borrows && isFirstBorrower
	return !mayBorrow
}
