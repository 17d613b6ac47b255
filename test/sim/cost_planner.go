package sim

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/capacity"
)

const (
	costGroup = "gpu" // name of the only node group
	costPlans = 100   // plans per tick; more indicates a livelock
)

// Autoscaler is the policy of `rxvision node autoscale`. It runs the real planner, with a pool that may shrink to zero
// and has no budget.
type Autoscaler struct {
	Policy capacity.Policy // default: capacity.DefaultPolicy

	memory capacity.Memory
}

// scale plans until no action is left, because the real controller plans again as soon as its input changes.
func (a *Autoscaler) scale(r *rental) error {
	now := r.clock().Std()
	for range costPlans {
		if err := r.advanceDrains(); err != nil {
			return err
		}
		res := capacity.Plan(capacity.Input{
			Now: now, Policy: cmp.Or(a.Policy, capacity.DefaultPolicy()),
			Groups: []*capacity.Group{r.group()}, Demand: capacity.DemandOf(r.state.Snapshot(), nil, now),
		}, &a.memory)
		if len(res.Actions) == 0 {
			return nil
		}
		for _, action := range res.Actions {
			if err := r.carryOut(action); err != nil {
				return err
			}
		}
	}
	return fmt.Errorf("at %s the node planner still acts after %d plans", time.Duration(r.now)*time.Second, costPlans)
}

// advanceDrains runs the servers' drainer, and the scheduler if allocations must leave.
func (r *rental) advanceDrains() error {
	for _, cmd := range r.steps.Watch(r.state.Snapshot(), r.clock()) {
		if _, err := r.apply(cmd); err != nil {
			return err
		}
		if _, migrates := cmd.(*state.UpdateTransitions); migrates {
			return r.schedule()
		}
	}
	return nil
}

// group describes the instances as a cloud would.
func (r *rental) group() *capacity.Group {
	n := r.nodeType
	g := &capacity.Group{
		Name: costGroup, Pool: cluster.DefaultNodePool, Datacenter: "dc1", Price: float64(n.GPUs),
		Machine: capacity.Machine{CPU: n.CPU, MemoryMB: n.Memory, GPUs: int(n.GPUs), GPUModel: n.Model},
		Limits:  capacity.Limits{MaxNodes: costMaxNodes}, MaxSize: costMaxNodes, Size: len(r.instances),
	}
	for _, in := range r.instances {
		g.Instances = append(g.Instances, in.id)
	}
	return g
}

// carryOut performs one of the planner's actions. Launches never fail, so no size is ever lowered, and terminate leaves
// no node to purge.
func (r *rental) carryOut(a capacity.Action) error {
	if a.Verb == capacity.Resize && a.Size > len(r.instances) {
		r.launch(a.Size - len(r.instances))
		return nil
	}
	if i := slices.IndexFunc(r.instances, func(in *instance) bool { return in.id == a.Instance }); i >= 0 {
		switch in := r.instances[i]; a.Verb {
		case capacity.Cordon, capacity.Uncordon:
			return r.cordon(in, a.Verb == capacity.Cordon)
		case capacity.Drain, capacity.Move:
			meta := map[string]string{cluster.DrainMetaMove: strconv.FormatBool(a.Verb == capacity.Move)}
			_, err := r.apply(&state.UpdateDrain{NodeID: in.id, Strategy: &cluster.DrainStrategy{}, Meta: meta})
			return err
		case capacity.Terminate:
			if len(r.jobsOn(in)) > 0 {
				r.violation("the planner terminated node %s, which has work", in.id)
			}
			return r.terminate(in)
		default:
		}
	}
	return fmt.Errorf("unexpected action of the node planner: %+v", a)
}
