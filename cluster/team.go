package cluster

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
)

// Values of MetaHostNetwork.
const (
	HostNetworkDenied  = "denied"
	HostNetworkGranted = "granted"
)

// PrivateByDefault reports whether the namespace's groups get bridge mode unless they name another, as those of a team
// do. Such a namespace also gets only a share of what NodeHoldings counts. n may be nil.
func (n *Namespace) PrivateByDefault() bool { return n != nil && n.Meta[MetaHostNetwork] != "" }

// DeniesHostNetwork reports whether the namespace lacks the grant that it needs for host mode. n may be nil.
func (n *Namespace) DeniesHostNetwork() bool {
	return n != nil && n.Meta[MetaHostNetwork] == HostNetworkDenied
}

// HostNetworkAdvice returns the end of a message about a missing grant for host mode.
func (n *Namespace) HostNetworkAdvice() string {
	return fmt.Sprintf("ask an operator to run `rxvision team add %s --host-network`", n.Name)
}

// AsPlaced returns g with the network mode that its next allocation gets. That differs from the stored mode if the job
// is older than the namespace's settings. A stored job does not record whether its author named host mode, so each such
// group moves to bridge mode unless the namespace has the grant. n may be nil.
func (n *Namespace) AsPlaced(g *TaskGroup) *TaskGroup {
	if !n.PrivateByDefault() {
		return g
	}
	mayWantHost := len(g.Networks) > 0 || g.anyTask(func(t *Task) bool { return t.hasOption("network_mode") })
	if mayWantHost && !n.DeniesHostNetwork() {
		return g
	}
	return g.WithPrivateNetwork()
}

// WithPrivateNetwork returns g if it has a network of its own, and otherwise a shallow copy in bridge mode.
func (g *TaskGroup) WithPrivateNetwork() *TaskGroup {
	if g.Network().Private() {
		return g
	}

	network := *g.Network()
	network.Mode = NetworkBridge
	moved := *g
	moved.Networks = []*NetworkResource{&network}
	return &moved
}

// hasOption reports whether the task's config block has an option.
func (t *Task) hasOption(name string) bool {
	if !bytes.Contains(t.Config, []byte(name)) { // the servers have encoded it, without escapes in such a name
		return false
	}
	var config map[string]json.RawMessage
	_ = json.Unmarshal(t.Config, &config) // drivers reject a config that is not an object
	return config[name] != nil
}

// staticPortProblems returns a problem for each static port of the group that the namespace has not been granted.
func (n *Namespace) staticPortProblems(g *TaskGroup) (problems []string) {
	if !n.DeniesHostNetwork() {
		return nil
	}

	granted, _ := ParsePortRanges(n.Meta[MetaStaticPorts]) // validation rejects malformed values
	for _, p := range g.Ports() {
		if p.Value > 0 && !granted.Contains(p.Value) {
			wanted := strings.TrimPrefix(n.Meta[MetaStaticPorts]+","+strconv.Itoa(p.Value), ",")
			problems = append(problems, fmt.Sprintf("group.%s.network.port.%s.static: port %d needs a grant: "+
				"use `to = %[3]d` instead, or ask an operator to run `rxvision team add %s --static-ports %s`",
				g.Name, p.Label, p.Value, n.Name, wanted))
		}
	}
	return problems
}

// The memory of a task's companions while they are idle, in MiB. Companions are the processes that a node runs beside a
// task, outside its memory limit.
const (
	supervisorMB    = 8
	IdleCompanionMB = 32 // a model server's proxy, or the helper that stores a run's files
)

// CompanionMB returns the memory that the scheduler reserves for the companions of one allocation of g. n may be nil.
func (n *Namespace) CompanionMB(g *TaskGroup) (mib int64) {
	if !n.PrivateByDefault() {
		return 0
	}

	if g.Checkpoints != nil {
		mib += IdleCompanionMB
	}
	for _, t := range g.Tasks {
		mib += supervisorMB
		if t.Server != nil {
			mib += supervisorMB + IdleCompanionMB
		}
	}
	return mib
}

// NodeHoldings counts the things on a node that no quota covers, and that every team needs.
type NodeHoldings struct {
	Ports       int64
	Addresses   int64 // in bridge mode
	CompanionMB int64
}

// Plus returns h with other added the given number of times, which may be negative.
func (h NodeHoldings) Plus(other NodeHoldings, times int64) NodeHoldings {
	h.Ports += times * other.Ports
	h.Addresses += times * other.Addresses
	h.CompanionMB += times * other.CompanionMB
	return h
}

// Holdings returns what all allocations hold, and what those of one namespace hold.
func (u *NodeUsage) Holdings(namespace string) (all, own NodeHoldings) {
	return u.held, u.heldBy[namespace]
}

func (u *NodeUsage) countHoldings(h holding, by int64) {
	shared := &h.res.Shared
	each := NodeHoldings{Ports: int64(len(shared.Ports)), CompanionMB: shared.CompanionMB}
	if firstNetwork(shared.Networks).Mode == NetworkBridge {
		each.Addresses = 1
	}
	if each == (NodeHoldings{}) {
		return
	}

	if u.heldBy == nil {
		u.heldBy = map[string]NodeHoldings{}
	}
	u.held = u.held.Plus(each, by)
	u.heldBy[h.namespace] = u.heldBy[h.namespace].Plus(each, by)
	if u.heldBy[h.namespace] == (NodeHoldings{}) {
		delete(u.heldBy, h.namespace)
	}
}
