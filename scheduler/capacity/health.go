package capacity

import (
	"cmp"
	"fmt"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Backoff after the failures of a group. Asking for capacity is free, so it is retried soon. A broken instance costs
// money, so the pause grows quickly: a group with a bad image ends up with one instance every six hours.
const (
	capacityBackoff    = time.Minute // doubles
	maxCapacityBackoff = 10 * time.Minute
	brokenBackoff      = 30 * time.Second // quadruples
	maxBrokenBackoff   = 6 * time.Hour

	// failureMemory is how long a failure still lengthens the next backoff after its own has ended.
	failureMemory = 24 * time.Hour
)

// A Failure records why a group gets no new instances for a while.
type Failure struct {
	Reason    string
	At, Until time.Time
	Shortages int `json:",omitempty"` // consecutive times that the group delivered no instance
	Broken    int `json:",omitempty"` // consecutive times that it delivered broken instances
}

// judge updates the timers of g and its instances, and records their failures.
func (p *planner) judge(g *group) {
	for _, in := range g.instances {
		present := in.node != nil || in.contested
		in.watched = in.watched || !present && in.joined.IsZero()
		if present && in.joined.IsZero() {
			in.joined = p.Now
		}
		p.track(&in.absentSince, !present)
		p.track(&in.faultySince, in.node != nil && healthyGPUs(in.node.Node) < g.Machine.GPUs)
		p.track(&in.idleSince, in.node != nil && !in.node.Busy && in.node.Status == cluster.NodeStatusReady)
		switch fault := p.fault(in); {
		case in.judged:
		case fault != "":
			in.judged = true
			p.blame(in, fault)
		case in.node != nil && in.faultySince.IsZero():
			in.judged = true
			if f := p.Failures[g.Name]; f != nil && in.watched && in.seen.After(f.At) {
				delete(p.Failures, g.Name)
			}
		}
	}
	p.track(&g.requested, g.Size > len(g.instances))
	switch {
	case g.requested.IsZero() || p.backingOff(g):
	case g.LaunchFailed.After(g.requested.Add(-time.Second)): // clouds may round times down
		p.shortage(g, "launch failed: "+g.LaunchError)
	case p.lasted(g.requested, p.Policy.LaunchTimeout):
		p.shortage(g, fmt.Sprintf("no instance within %s", p.Policy.LaunchTimeout))
	}
}

// fault returns the reason why an instance must be replaced, or "".
func (p *planner) fault(in *instance) string {
	switch {
	case p.lasted(in.absentSince, p.Policy.JoinTimeout):
		return fmt.Sprintf("instance %s has had no running node for %s", in.id, p.Policy.JoinTimeout)
	case p.lasted(in.faultySince, p.Policy.GPUTimeout):
		return fmt.Sprintf("instance %s has %d of %d healthy GPUs", in.id, healthyGPUs(in.node.Node), in.group.Machine.GPUs)
	}
	return ""
}

func healthyGPUs(n *cluster.Node) (count int) {
	for _, g := range n.NodeResources.Devices {
		for _, d := range g.Instances {
			if d.Healthy {
				count++
			}
		}
	}
	return count
}

// blame pauses the group of a broken instance. Instances that started together count as one failure.
func (p *planner) blame(in *instance, reason string) {
	f := cmp.Or(p.Failures[in.group.Name], &Failure{})
	if f.Broken > 0 && !in.seen.After(f.At) {
		return
	}
	pause := sleep.Doubled(brokenBackoff, maxBrokenBackoff, 2*f.Broken)
	p.Failures[in.group.Name] = &Failure{Reason: reason, At: p.Now, Until: p.Now.Add(pause), Broken: f.Broken + 1}
}

// shortage pauses a group that delivers no instances.
func (p *planner) shortage(g *group, reason string) {
	f := cmp.Or(p.Failures[g.Name], &Failure{})
	pause := sleep.Doubled(capacityBackoff, maxCapacityBackoff, f.Shortages)
	p.Failures[g.Name] = &Failure{
		Reason: clip(reason), At: p.Now, Until: p.Now.Add(pause), Shortages: f.Shortages + 1, Broken: f.Broken,
	}
}

func (p *planner) backingOff(g *group) bool {
	f := p.Failures[g.Name]
	return f != nil && p.Now.Before(f.Until)
}

// onProbation reports whether g has delivered broken instances repeatedly, and is starting one already.
func (p *planner) onProbation(g *group) bool {
	if f := p.Failures[g.Name]; f == nil || f.Broken < 2 {
		return false
	}
	for _, in := range g.instances {
		if !in.judged {
			return true
		}
	}
	return g.ordered > 0
}
