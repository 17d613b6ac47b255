package place

import (
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/constraint"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// Score names, which match Nomad's unless marked as extensions. Scores are in thousandths: 1000 is best, and negative
// scores are penalties. A node's final score is the mean of the scores that apply to it.
//
// If a group has affinities or spreads, those scores apply even to nodes that do not match. Otherwise a weak match
// would be a disadvantage. For example, a node with binpack 800 and affinity 200 averages 500, and would lose to a node
// that has only its binpack score of 800.
const (
	scoreBinpack  = "binpack"
	scoreSpread   = "spread"
	scoreAnti     = "job-anti-affinity"
	scoreAvoid    = "node-reschedule-penalty"
	scoreAffinity = "node-affinity"
	scoreDevices  = "devices"
	scoreSpreads  = "allocation-spread"
	scoreSpareGPU = "device-protection" // extension: keeps CPU-only workloads off nodes with free devices

	// scoreFragment is an extension that rates how usable the node's free GPUs remain. It replaces scoreBinpack when
	// there is a Mix.
	scoreFragment = "gpu-fragmentation"

	// scoreAge is an extension that replaces scoreBinpack and scoreFragment on autoscaled nodes; see ageScore.
	scoreAge = "node-age"

	scoreLinks = "device-links" // extension: interconnect quality between a task's GPUs
	scoreMixed = "mixed-models" // extension: penalty if a task would get GPUs of different models

	// scoreCached is an extension for a node that has the files of the group's models. Its value, cachedBonus, is added
	// to the sum without counting as a score, so that it dilutes no other. It outweighs most differences in packing, but
	// not an affinity.
	scoreCached = "cached-model"
	cachedBonus = 750

	thousand = 1000
)

// maxScores limits the node scores stored in an allocation's Metrics.
const maxScores = 3

// candidates holds the feasible nodes for a demand, with their cached scores. Groups with equal demands share it.
type candidates struct {
	demand   *demand
	spread   bool
	mix      *Mix                // defines fragmentation; nil means plain bin packing
	metric   cluster.AllocMetric // fields common to every placement
	list     []candidate
	at       []int32 // each host's position in the candidate list, or -1
	seen     cursor  // last host change reflected in the candidate list
	failures map[failureKey]*cachedFailure
	scaled   int  // number of autoscaled nodes
	linked   bool // the demand needs several devices, and some node reports its topology
	// Totals over all candidates, maintained incrementally.
	exhausted      map[string]int
	classExhausted map[string]int

	lacking []*cluster.Node // nodes filtered for missing devices or drivers
	causes  map[string]int  // number of those nodes by cause; computed on the first failure
}

// A candidate is a feasible node with its scores.
type candidate struct {
	host      *host
	exhausted string // the exhausted dimension, or "" if the demand fits
	growth    int64  // increase in fragmentation; see Mix
	fragment  int32  // score derived from the growth field
	tightness int32  // breaks ties between nodes with equal growth
	packing   int32  // bin packing score
	rank      int32  // see rankByAge
	age       int32  // negative on an autoscaled node, and 0 otherwise
	affinity  int32  // node affinity score
	devices   int32  // device affinity score
	links     int32  // device interconnect score
	sum       int32  // sum of the applicable scores
	applied   int32  // number of applicable scores
	version   uint32 // host version at the time of scoring
	spare     bool   // the node has free devices, and the demand needs none
	mixed     bool   // a request would get devices of different models
	cached    bool   // the node has the files of the demand's models
}

// newCandidates returns the hosts that are feasible for d.
func newCandidates(hosts []*host, d *demand, spread bool) *candidates {
	c := &candidates{
		demand: d, spread: spread, exhausted: map[string]int{}, classExhausted: map[string]int{},
		failures: map[failureKey]*cachedFailure{},
	}
	m := &c.metric
	m.NodePool = nodePool(d.job.NodePool)
	m.NodesAvailable = map[string]int{}
	for _, dc := range d.job.Datacenters {
		if !slices.ContainsFunc([]byte(dc), func(b byte) bool { return b == '*' || b == '?' || b == '[' }) {
			m.NodesAvailable[dc] = 0 // so that empty datacenters appear in the failure metrics
		}
	}
	m.ClassFiltered = map[string]int{}
	m.ConstraintFiltered = map[string]int{}
	c.at = make([]int32, len(hosts))
	for i, h := range hosts {
		n := h.node
		c.at[i] = -1
		if !n.Ready() || n.NodeResources == nil || !n.InPool(m.NodePool) {
			continue
		}
		m.NodesInPool++
		if !cluster.InDatacenters(d.job.Datacenters, n.Datacenter) {
			continue
		}
		m.NodesAvailable[n.Datacenter]++
		m.NodesEvaluated++
		if reason := d.filter(n); reason != "" {
			m.NodesFiltered++
			m.ConstraintFiltered[reason]++
			if reason == filterDevices || reason == filterDrivers {
				c.lacking = append(c.lacking, n)
			}
			if n.NodeClass != "" {
				m.ClassFiltered[n.NodeClass]++
			}
			continue
		}
		c.at[i] = int32(len(c.list))
		c.list = append(c.list, candidate{
			host: h, affinity: int32(d.affinity(n)), mixed: d.assigner.MixesModels(n), cached: d.cachedOn(n),
		})
	}
	c.linked = d.assigner.NeedsLinks() && anyLinked(c.list)
	if !spread {
		c.scaled = rankByAge(c.list)
	}
	return c
}

// A search selects nodes for one task group.
type search struct {
	*candidates
	view *View

	// demand is this group's own demand. The shared candidates.demand may come from another group, whose tasks have
	// different names.
	demand *demand

	// seed breaks ties between nodes. It differs for each evaluation, so that concurrent plans rarely pick the same
	// node.
	seed uint64

	limits  []*limit
	spreads []*spread
	weights int64   // total weight of spreads
	within  *domain // topology domain to search, or nil for all nodes
	without *host   // host to exclude, or nil
	only    *host   // the only host to consider, or nil
	roomFor int     // if not 0, only hosts that fit this many allocations are considered
}

// groupSearch returns the search for the first allocation that g needs.
func (p *planner) groupSearch(g *group) *search {
	name := ""
	if len(g.Wants) > 0 {
		name = g.Wants[0].Name
	}
	return p.newSearch(p.job, g.Spec, name)
}

// newSearch returns the search for the named allocation. Unless the group has per_alloc or sticky volumes, the search
// can be reused for the group's other allocations.
func (p *planner) newSearch(j *cluster.Job, g *cluster.TaskGroup, allocName string) *search {
	return p.searchFor(p.demandOf(j, g, allocName))
}

func (p *planner) searchFor(d *demand) *search {
	s := &search{candidates: p.candidatesFor(d), view: p.View, demand: d, seed: hash(p.in.Eval.ID)}
	for _, x := range d.distinct {
		c := p.counts.valueCounts(x.target, x.group)
		s.limits = append(s.limits, &limit{valueCounts: c, allowed: x.allowed, rejected: make([]int32, len(c.values))})
	}
	for _, b := range spreadsOf(d.job, d.group) {
		s.spreads = append(s.spreads, newSpread(b, p.counts.valueCounts(b.Attribute, d.group.Name), s.list))
		s.weights += int64(b.Weight)
	}
	return s
}

// choice is a node that can take a placement.
type choice struct {
	*candidate
	group  int   // the group's live allocations on the node
	avoid  bool  // an earlier attempt failed on the node
	spread int64 // combined spread score
	norm   int64
	// growthHash is a hash of candidate.growth, and is the first tie-breaker between nodes with the same score. If
	// their growth differs, the hash picks one of them pseudorandomly. If their growth is equal, so is the hash, and
	// candidate.tightness decides.
	growthHash uint64
	tie        uint64
}

func (a *choice) better(b *choice) bool {
	switch {
	case b.candidate == nil:
		return true
	case a.norm != b.norm:
		return a.norm > b.norm
	case a.growthHash != b.growthHash:
		return a.growthHash < b.growthHash
	case a.tightness != b.tightness:
		return a.tightness > b.tightness
	}
	return a.tie < b.tie
}

// A rejection identifies the distinct_hosts or distinct_property constraint that rules out a host.
type rejection int

const (
	admitted rejection = -1

	// rejectedHosts stands for distinct_hosts. A value of 0 or more stands for the distinct_property constraint at that
	// index in search.limits.
	rejectedHosts rejection = -2
)

// restricted reports whether the search can exclude hosts regardless of their free capacity.
func (s *search) restricted() bool {
	narrowed := s.within != nil || s.without != nil || s.only != nil
	return narrowed || s.demand.onePerHost() || len(s.limits) > 0
}

func (s *search) rejection(host, job, group int) rejection {
	jobConflict := s.demand.distinctHosts && job > 0
	if jobConflict || s.demand.distinctInGroup && group > 0 {
		return rejectedHosts
	}
	for i, l := range s.limits {
		if l.full(host) {
			return rejection(i)
		}
	}
	return admitted
}

// best returns the highest-scoring host for one allocation, or nil if it fits nowhere. Nodes in the avoid list are
// penalized but not excluded. The job and group arguments count the live allocations on each node.
func (s *search) best(avoid []string, job, group tallies) (*host, *cluster.AllocMetric) {
	var top [maxScores]choice
	var rejected rejections
	s.catchUp()
	s.weighSpreads(job, group)
	restricted := s.restricted()
	for i := range s.list {
		k := &s.list[i]
		host := k.host.index
		if restricted {
			if s.outside(host) {
				continue
			}
			if r := s.rejection(host, job.on(host), group.on(host)); r != admitted {
				if r == rejectedHosts {
					rejected.hosts++
				} else {
					l := s.limits[r]
					l.rejected[l.valueOf[host]]++
				}
				if k.exhausted != "" {
					rejected.full = append(rejected.full, k)
				}
				continue
			}
		}
		if k.exhausted != "" || s.roomFor > 0 && s.countFits(k.host, s.roomFor) < s.roomFor {
			continue
		}
		x := choice{candidate: k, group: group.on(host)}
		x.avoid = len(avoid) > 0 && slices.Contains(avoid, k.host.node.ID)
		if len(s.spreads) > 0 {
			x.spread = s.spread(host)
		}
		x.norm = s.norm(&x)
		if last := &top[maxScores-1]; last.candidate != nil && x.norm < last.norm {
			continue
		}
		x.tie = mix(s.seed ^ k.host.hash)
		if len(s.demand.devices) > 0 {
			x.growthHash = mix(s.seed ^ uint64(k.growth))
		}
		for j := range top {
			if x.better(&top[j]) {
				copy(top[j+1:], top[j:])
				top[j] = x
				break
			}
		}
	}
	m := s.metrics(rejected)
	for i := range top {
		if x := &top[i]; x.candidate != nil {
			m.ScoreMetaData = append(m.ScoreMetaData, &cluster.NodeScore{
				NodeID: x.host.node.ID, Scores: s.scores(x), Norm: x.norm,
			})
		}
	}
	if top[0].candidate == nil {
		return nil, m
	}
	return top[0].host, m
}

// weighSpreads scores the values of the group's spreads for one placement.
func (s *search) weighSpreads(job, group tallies) {
	if len(s.spreads) == 0 {
		return
	}
	for i := range s.list {
		k := &s.list[i]
		host := k.host.index
		if k.exhausted != "" || s.outside(host) || s.rejection(host, job.on(host), group.on(host)) != admitted {
			continue
		}
		for _, x := range s.spreads {
			if v := x.valueOf[host]; v >= 0 {
				x.open[v] = true
			}
		}
	}
	for _, x := range s.spreads {
		x.weigh()
	}
}

// spread returns the weighted mean of the host's spread scores.
func (s *search) spread(host int) int64 {
	sum := int64(0)
	for _, x := range s.spreads {
		sum += x.weighted(host)
	}
	return sum / s.weights
}

// mix scrambles the bits of x using the MurmurHash3 finalizer.
func mix(x uint64) uint64 {
	x ^= x >> 33
	x *= 0xff51afd7ed558ccd
	x ^= x >> 33
	x *= 0xc4ceb9fe1a85ec53
	return x ^ x>>33
}

// norm returns the mean of the scores that apply to x.
func (s *search) norm(x *choice) int64 {
	sum := int64(x.sum)
	n := int64(x.applied)
	if len(s.spreads) > 0 {
		sum += x.spread
		n++
	}
	if x.group > 0 {
		sum += s.antiAffinity(x)
		n++
	}
	if x.avoid {
		sum -= thousand
		n++
	}
	if x.savesDownload() {
		sum += cachedBonus
	}
	if n == 1 {
		return sum // common case
	}
	return sum / n
}

// savesDownload reports whether scoreCached applies. It must not pile replicas onto one node, or return one to where it
// failed.
func (a *choice) savesDownload() bool { return a.cached && a.group == 0 && !a.avoid }

// cachedOn reports whether d mounts models, and n has the files of all.
func (d *demand) cachedOn(n *cluster.Node) bool {
	for _, key := range d.models {
		if !strings.Contains(n.Attributes[cluster.AttrCachedModels], key) {
			return false
		}
	}
	return len(d.models) > 0
}

func (s *search) antiAffinity(x *choice) int64 {
	return -int64(x.group+1) * thousand / int64(max(s.demand.group.Count, 1))
}

// scores returns the individual scores that make up a node's final score, keyed by name.
func (s *search) scores(x *choice) map[string]int64 {
	scores := map[string]int64{scoreBinpack: int64(x.packing)}
	switch {
	case s.candidates.spread:
		scores = map[string]int64{scoreSpread: int64(x.packing)}
	case x.age != 0:
		scores = map[string]int64{scoreAge: int64(x.age)}
	case s.mix != nil:
		scores = map[string]int64{scoreFragment: int64(x.fragment)}
	}
	if len(s.demand.affinities) > 0 {
		scores[scoreAffinity] = int64(x.affinity)
	}
	if s.demand.prefersDevices() {
		scores[scoreDevices] = int64(x.devices)
	}
	if s.candidates.linked {
		scores[scoreLinks] = int64(x.links)
	}
	if len(s.spreads) > 0 {
		scores[scoreSpreads] = x.spread
	}
	if x.savesDownload() {
		scores[scoreCached] = cachedBonus
	}
	if x.mixed {
		scores[scoreMixed] = -thousand
	}
	if x.spare {
		scores[scoreSpareGPU] = -thousand
	}
	if x.group > 0 {
		scores[scoreAnti] = s.antiAffinity(x)
	}
	if x.avoid {
		scores[scoreAvoid] = -thousand
	}
	return scores
}

// refresh rescores k and updates the exhaustion counts.
func (s *search) refresh(k *candidate) {
	s.view.load(k.host)
	k.version = k.host.version
	s.countExhausted(k, -1)
	k.exhausted = s.candidates.demand.exhausted(k.host)
	s.countExhausted(k, 1)
	if k.exhausted == "" {
		k.links = int32(s.candidates.demand.assigner.LinkScore()) // uses the devices that demand.exhausted just chose
		s.candidates.rate(k)
	}
}

// rate computes the scores of k that do not depend on the job's other allocations.
func (c *candidates) rate(k *candidate) {
	packing, spare := c.score(k.host)
	k.packing = int32(packing)
	k.spare = spare
	k.sum = k.packing
	k.applied = 1
	if m := c.mix; m != nil {
		k.growth = m.growth(k.host, c.demand)
		k.fragment, k.tightness = int32(m.workload.Score(k.growth)), c.tightness(k)
		k.sum = k.fragment
		k.spare = false
	}
	if k.rank != 0 {
		k.age = c.ageScore(k)
		k.sum = k.age
		k.spare = spare
	}
	if k.spare || k.mixed {
		k.sum -= thousand
		k.applied++
	}
	if c.linked {
		k.sum += k.links
		k.applied++
	}
	if len(c.demand.affinities) > 0 {
		k.sum += k.affinity
		k.applied++
	}
	if c.demand.prefersDevices() {
		k.devices = int32(c.demand.assigner.Affinity(k.host.node, k.host.freeDevices()))
		k.sum += k.devices
		k.applied++
	}
}

// tightness returns the tie-breaker for nodes with equal fragmentation growth; higher is better. A workload that needs
// devices prefers the node whose devices are fullest. Any other workload prefers nodes without devices, then nodes
// whose devices are all in use.
//
// Only nodes without devices are packed by CPU and memory. On a GPU node, such packing would use up the CPU or memory
// that the free GPUs need.
func (c *candidates) tightness(k *candidate) int32 {
	devices := k.host.freeDevices()
	switch {
	case len(devices) == 0:
		return k.packing
	case len(c.demand.devices) > 0:
		idle := int64(0)
		for i := range devices {
			idle += devices[i].Milli
		}
		return int32(-idle / int64(len(devices)))
	case k.spare:
		return -thousand
	}
	return 0
}

// catchUp rescores the hosts that have changed since the last call.
func (s *search) catchUp() {
	c := s.candidates
	cache := s.view.Cache
	if since, known := cache.since(c.seen); known {
		for _, host := range since {
			if i := c.at[host]; i >= 0 && c.list[i].version != c.list[i].host.version {
				s.refresh(&c.list[i])
			}
		}
	} else {
		for i := range c.list {
			s.refresh(&c.list[i])
		}
	}
	c.seen = cache.cursor()
}

func (c *candidates) countExhausted(k *candidate, by int) {
	countExhausted(c.exhausted, c.classExhausted, k, by)
}

// countExhausted adjusts the counts by dimension and node class if k is full. It deletes entries that reach zero.
func countExhausted(dimensions, classes map[string]int, k *candidate, by int) {
	if k.exhausted == "" {
		return
	}
	count(dimensions, k.exhausted, by)
	if class := k.host.node.NodeClass; class != "" {
		count(classes, class, by)
	}
}

func count(m map[string]int, key string, by int) {
	if m[key] += by; m[key] == 0 {
		delete(m, key)
	}
}

// rejections records the nodes that one scan ruled out because of the job's other allocations. Rejections by
// distinct_property are counted separately, in limit.rejected.
type rejections struct {
	hosts int          // nodes rejected by distinct_hosts
	full  []*candidate // rejected nodes that are also exhausted
}

// metrics returns the metrics of one placement attempt. Rejected nodes count as filtered even if they are full.
func (s *search) metrics(rejected rejections) *cluster.AllocMetric {
	m := s.metric
	m.DimensionExhausted = maps.Clone(s.exhausted)
	m.ClassExhausted = maps.Clone(s.classExhausted)
	if rejected.hosts > 0 || len(s.limits) > 0 {
		m.ConstraintFiltered = maps.Clone(m.ConstraintFiltered)
	}
	if rejected.hosts > 0 {
		m.NodesFiltered += rejected.hosts
		m.ConstraintFiltered[operandDistinctHosts] += rejected.hosts
	}
	for _, l := range s.limits {
		m.NodesFiltered += l.reasons(m.ConstraintFiltered)
	}
	for _, k := range rejected.full {
		countExhausted(m.DimensionExhausted, m.ClassExhausted, k, -1)
	}
	for _, n := range m.DimensionExhausted {
		m.NodesExhausted += n
	}
	return &m
}

// score returns the packing score of h after one more allocation. It also reports whether h has free devices while
// the demand needs none.
func (c *candidates) score(h *host) (packing int64, spare bool) {
	d := c.demand
	cpu, memory, _ := h.node.Available()
	free := [3]int64{
		share(cpu-h.usage.CPU-d.cpuOn(h.node), cpu),
		share(memory-h.usage.Memory-d.memoryOn(h.node), memory),
	}
	n := 2
	healthy, idle := h.deviceCount()
	if len(d.devices) > 0 {
		requested := int64(0)
		for _, a := range d.devices {
			requested += int64(a.Count)
		}
		free[2] = share(idle-requested, healthy)
		n = 3
	}
	// The more capacity remains free, the lower the packing score. Because the terms are squared, one nearly unused
	// resource is penalized more than two half-used ones.
	waste := int64(0)
	for _, f := range free[:n] {
		waste += f * f / thousand
	}
	waste /= int64(n)
	if !c.spread {
		waste = thousand - waste
	}
	return waste, len(d.devices) == 0 && idle > 0
}

// share returns part/total in thousandths, or 0 unless both are positive.
func share(part, total int64) int64 {
	if total <= 0 || part <= 0 {
		return 0
	}
	return part * thousand / total
}

// anyLinked reports whether any candidate has a known device topology.
func anyLinked(list []candidate) bool {
	for i := range list {
		for _, g := range list[i].host.node.NodeResources.Devices {
			if device.HasTopology(g) {
				return true
			}
		}
	}
	return false
}

// affinity scores n against the job, group and task affinities.
func (d *demand) affinity(n *cluster.Node) int64 {
	var p constraint.Preference
	p.AddNode(d.matcher, d.affinities, n)
	return p.Score()
}

// prefersDevices reports whether any device request has affinities.
func (d *demand) prefersDevices() bool {
	return slices.ContainsFunc(d.devices, func(a device.Request) bool { return len(a.Affinities) > 0 })
}
