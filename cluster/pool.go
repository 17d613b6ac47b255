package cluster

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster/internal/engine"
)

// Node pools partition a region's nodes. Each node is in one pool, and each job selects the pool it runs in.
//
// https://developer.hashicorp.com/nomad/docs/other-specifications/node-pool

// TableNodePools holds the pools created by operators or by node registration.
const TableNodePools = "node_pools"

// MaxNodePools limits the pools of a region.
const MaxNodePools = 10_000

// NodePool is a group of nodes. The built-in pools "default" and "all" always exist and cannot be modified.
type NodePool struct {
	Name                   string
	Description            string
	Meta                   map[string]string
	SchedulerConfiguration *NodePoolScheduler // nil: use the region's settings
	CreateIndex            uint64
	ModifyIndex            uint64

	// NodeIdentityTTL is the lifetime of the certificates that the servers issue to the pool's nodes; 0: the default.
	NodeIdentityTTL time.Duration `json:",omitempty"`
}

// MinNodeIdentityTTL is the shortest lifetime of node certificates. It leaves a node time to retry a renewal.
const MinNodeIdentityTTL = time.Minute

// NodePoolScheduler overrides the region's SchedulerConfiguration for jobs in a pool.
type NodePoolScheduler struct {
	SchedulerAlgorithm            string // binpack or spread; "": inherit
	MemoryOversubscriptionEnabled *bool  // nil: inherit
}

// UpsertNodePools creates or replaces node pools.
type UpsertNodePools struct {
	Stamp
	Pools []*NodePool
}

// DeleteNodePools removes node pools that have no nodes and no live jobs.
type DeleteNodePools struct {
	Stamp
	Names []string
}

func (*UpsertNodePools) kind() Kind { return KindUpsertNodePools }
func (*DeleteNodePools) kind() Kind { return KindDeleteNodePools }

var nodePoolTable = &Table{
	Name: TableNodePools, Record: 28, New: func() any { return new(NodePool) },
	key: func(v any) string { return v.(*NodePool).Name },
}

var builtInPools = map[string]*NodePool{
	NodePoolAll: {
		Name: NodePoolAll, Description: "Node pool with all nodes in the cluster.", CreateIndex: 1, ModifyIndex: 1,
	},
	DefaultNodePool: {Name: DefaultNodePool, Description: "Default node pool.", CreateIndex: 1, ModifyIndex: 1},
}

// NodePool returns a node pool by name.
func (s *Snapshot) NodePool(ws WatchSet, name string) *NodePool {
	if p := builtInPools[name]; p != nil {
		return p
	}
	p := s.storedPool(ws, name)
	if p == nil && s.PoolHasNodes(name) {
		return implicitPool(name)
	}
	return p
}

func (s *Snapshot) storedPool(ws WatchSet, name string) *NodePool {
	return first[NodePool](s.txn, ws, TableNodePools, "id", name)
}

// NodePools returns the node pools whose name starts with prefix, sorted by name.
func (s *Snapshot) NodePools(ws WatchSet, prefix string) []*NodePool {
	all := list[NodePool](s.txn, ws, TableNodePools, "id_prefix", prefix)
	add := func(p *NodePool) {
		at, found := slices.BinarySearchFunc(all, p.Name, func(p *NodePool, name string) int {
			return strings.Compare(p.Name, name)
		})
		if !found && strings.HasPrefix(p.Name, prefix) {
			all = slices.Insert(all, at, p)
		}
	}
	for _, p := range builtInPools {
		add(p)
	}
	q := newQuery(TableNodes, "pool", nil)
	s.txn.rows[q.table.number].Groups(q.Index, prefix, func(name string, _ engine.Group) bool {
		add(implicitPool(name))
		return true
	})
	return all
}

// implicitPool returns a placeholder for a pool that has nodes but no record. This happens if the pool's name was
// invalid or MaxNodePools had been reached when the nodes joined.
func implicitPool(name string) *NodePool {
	return &NodePool{Name: name, CreateIndex: 1, ModifyIndex: 1}
}

// PoolNodes returns the nodes that a job of the pool may use, sorted by ID.
func (s *Snapshot) PoolNodes(ws WatchSet, pool string) []*Node {
	if pool == NodePoolAll {
		return s.Nodes(ws, "")
	}
	return list[Node](s.txn, ws, TableNodes, "pool", pool)
}

// PoolHasNodes reports whether the pool has any nodes.
func (s *Snapshot) PoolHasNodes(pool string) bool {
	return first[Node](s.txn, nil, TableNodes, "pool", pool) != nil
}

// Oversubscribes reports whether memory_max applies to the pool's jobs, given the region's settings. p may be nil.
func (p *NodePool) Oversubscribes(region *SchedulerConfiguration) bool {
	if p == nil || p.SchedulerConfiguration == nil || p.SchedulerConfiguration.MemoryOversubscriptionEnabled == nil {
		return region.MemoryOversubscriptionEnabled
	}
	return *p.SchedulerConfiguration.MemoryOversubscriptionEnabled
}

// Problems returns the node pool's validation errors.
func (p *NodePool) Problems() (problems []string) {
	report := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	if !groupName.MatchString(p.Name) {
		report("invalid name %.200q, must match regex %s", p.Name, groupName)
	}
	if builtInPools[p.Name] != nil {
		report("modifying node pool %q is not allowed", p.Name)
	}
	if len(p.Description) > MaxDescription {
		report("description longer than %d", MaxDescription)
	}
	if size := metaSize(p.Meta); size > MaxTenantMeta {
		report("meta has %d bytes; at most %d are allowed", size, MaxTenantMeta)
	}
	if ttl := p.NodeIdentityTTL; ttl != 0 && ttl < MinNodeIdentityTTL {
		report("node_identity_ttl: is %v; it must be at least %v", ttl, MinNodeIdentityTTL)
	}
	c := p.SchedulerConfiguration
	if c != nil && !slices.Contains([]string{"", "binpack", "spread"}, c.SchedulerAlgorithm) {
		report("scheduler_config.scheduler_algorithm: unknown algorithm %.200q: use binpack or spread",
			c.SchedulerAlgorithm)
	}
	return problems
}

func (t *tx) upsertNodePools(c *UpsertNodePools) *Error {
	for _, p := range c.Pools {
		if p == nil {
			return Errorf(CodeInvalid, "a node pool is missing")
		}
		if rejected := tenantError("node pool", p.Name, p.Problems()); rejected != nil {
			return rejected
		}
		p.CreateIndex = t.index
		p.ModifyIndex = t.index
		switch old := t.storedPool(nil, p.Name); {
		case old != nil:
			p.CreateIndex = old.CreateIndex
		case t.poolsFull():
			return Errorf(CodeTooLarge, "limit of %d node pools reached", MaxNodePools)
		}
		t.put(TableNodePools, p)
	}
	return nil
}

func (t *tx) poolsFull() bool { return t.batch.rows(nodePoolTable).Len() >= MaxNodePools }

func (t *tx) deleteNodePools(c *DeleteNodePools) *Error {
	for _, name := range c.Names {
		if builtInPools[name] != nil {
			return Errorf(CodeInvalid, "deleting node pool %q is not allowed", name)
		}
		if t.PoolHasNodes(name) {
			return Errorf(CodeInvalid, "node pool %q has nodes: %d", name, len(t.PoolNodes(nil, name)))
		}
		p := t.storedPool(nil, name)
		if p == nil {
			return Errorf(CodeNotFound, "node pool %.200s not found", name)
		}
		var live []string
		each(t.txn, func(j *Job) bool {
			if j.NodePool == name && j.Status != JobStatusDead {
				live = append(live, j.Namespace+"/"+Printable(j.ID))
			}
			return len(live) < 10
		}, TableJobs, "id_prefix", "")
		if live != nil {
			return Errorf(CodeInvalid, "node pool %q has non-terminal jobs: %s", name, strings.Join(live, ", "))
		}
		t.delete(TableNodePools, p)
	}
	return nil
}

// joinPool creates the node's pool if it does not exist.
func (t *tx) joinPool(n *Node) {
	validName := groupName.MatchString(n.NodePool) && builtInPools[n.NodePool] == nil
	if !validName || t.storedPool(nil, n.NodePool) != nil || t.poolsFull() {
		return
	}
	t.put(TableNodePools, &NodePool{Name: n.NodePool, CreateIndex: t.index, ModifyIndex: t.index})
}

// checkPools reports invalid node pools.
func (s *Snapshot) checkPools(maxIndex uint64, report func(string, ...any)) {
	for _, p := range list[NodePool](s.txn, nil, TableNodePools, "id_prefix", "") {
		if problems := p.Problems(); problems != nil || p.ModifyIndex > maxIndex {
			report("node pool %s: modify index %d (state is at %d), %v", p.Name, p.ModifyIndex, maxIndex, problems)
		}
	}
}
