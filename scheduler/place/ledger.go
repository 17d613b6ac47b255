package place

import (
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// unlimited is a number of GPUs that no team reaches.
const unlimited = math.MaxInt32

// A team is a round's record of a namespace: what it is entitled to, and what it will hold once the allocations that
// are stopping have exited. It counts GPUs by their IDs, so that a share counts as the whole GPU that it blocks.
type team struct {
	cluster.TeamShare
	firmLimit int64 // most GPUs of its firm holders

	holders        map[string]*holder // by allocation ID
	gpus, firmGPUs map[string]int     // number of holders, by device ID
	servedGPUs     map[string]int     // the same for services
	priorities     map[int]int        // number of holders that may borrow GPUs, by priority
	usage          state.Usage
	stranded       int64 // the sum of its holders'
	leaving        int   // allocations that are stopping
	use            int64 // the sum of its people's
	people         map[string]*person
	line           []*person // those who have turns left in the current phase
}

// A person submits jobs in a team. Without access control, a team has one person without a name.
type person struct {
	milli int64 // thousandths of GPUs that she holds
	use   int64 // what she holds plus her past use, in millionths of a GPU
	line  []*waiter
}

// A holder is an allocation, a claim, or resources that are kept for a job.
type holder struct {
	id     string
	job    *cluster.Job
	alloc  *cluster.Allocation // nil unless it is in the snapshot
	person *person
	usage  *state.Usage
	gpus   []string
	size   int64 // GPUs of its whole gang
	milli  int64
	use    int64 // see person.use
	firm   bool  // it does not borrow

	stranded int64 // GPUs whose cores and memory it takes, if it is firm and has no GPU
}

func (r *round) team(name string) *team {
	t := r.teams[name]
	if t == nil {
		t = &team{
			holders: map[string]*holder{}, gpus: map[string]int{}, firmGPUs: map[string]int{},
			servedGPUs: map[string]int{}, priorities: map[int]int{}, people: map[string]*person{}, firmLimit: unlimited,
		}
		t.Name = name
		t.Quota, t.Cap = r.snap.GPULimits(name)
		r.teams[name] = t
	}
	return t
}

func (t *team) person(name string) *person {
	if t.people[name] == nil {
		t.people[name] = new(person)
	}
	return t.people[name]
}

// used returns the number of GPUs that the team holds.
func (t *team) used() int64 { return int64(len(t.gpus)) }

// add counts a holder, which may be nil.
func (t *team) add(h *holder) {
	if h != nil {
		t.remove(h.id)
		t.holders[h.id] = h
		t.count(h, 1)
	}
}

// remove returns the holder with an ID after it has stopped counting it, or nil.
func (t *team) remove(id string) *holder {
	h := t.holders[id]
	if h != nil {
		delete(t.holders, id)
		t.count(h, -1)
	}
	return h
}

func (t *team) count(h *holder, by int64) {
	t.usage.Add(h.usage, by)
	t.stranded += by * h.stranded
	t.use += by * h.use
	h.person.use += by * h.use
	h.person.milli += by * h.milli
	countIDs(t.gpus, h.gpus, int(by))
	if h.firm {
		countIDs(t.firmGPUs, h.gpus, int(by))
	} else if len(h.gpus) > 0 {
		countIDs(t.priorities, []int{h.job.Priority}, int(by))
	}
	if !h.job.Finite() {
		countIDs(t.servedGPUs, h.gpus, int(by))
	}
}

// lowestPriority returns the lowest priority among the team's runs that may borrow GPUs.
func (t *team) lowestPriority() int {
	lowest := math.MaxInt
	for priority := range t.priorities { // order does not matter
		lowest = min(lowest, priority)
	}
	return lowest
}

func countIDs[ID comparable](counts map[ID]int, ids []ID, by int) {
	for _, id := range ids {
		counts[id] += by
		if counts[id] == 0 {
			delete(counts, id)
		}
	}
}

// sortedHolders returns the team's holders by ID.
func (t *team) sortedHolders() (holders []*holder) {
	for _, id := range slices.Sorted(maps.Keys(t.holders)) {
		holders = append(holders, t.holders[id])
	}
	return holders
}

// gpusOf returns the number of GPUs that some of the team's holders have.
func (t *team) gpusOf(counts func(*holder) bool) int64 {
	ids := map[string]int{}
	for _, h := range t.holders { // order does not matter
		if counts(h) {
			countIDs(ids, h.gpus, 1)
		}
	}
	return int64(len(ids))
}

// urgent reports whether a job has the rights of a served model.
func urgent(j *cluster.Job) bool { return j.ServesModel() || j.ForRelease() }

// maxLostAll is how often a run may lose all its work before it stops borrowing.
const maxLostAll = 2

// isFirm reports whether an attempt of a run with the given number of GPUs must stay within the team's quota.
func (t *team) isFirm(j *cluster.Job, s *cluster.Standing, gpus int64) bool {
	isBurned := s != nil && s.LostAll >= maxLostAll && gpus <= t.firmLimit
	return !j.Preemptible() || urgent(j) || j.PerNode() || isBurned
}

// holderOf returns the holder for an allocation of a job, which need not exist yet.
func (r *round) holderOf(job *cluster.Job, a *cluster.Allocation) *holder {
	t := r.team(job.Namespace)
	h := &holder{
		id: a.ID, job: job, person: t.person(job.Submitter), gpus: gpuIDs(a.NodeID, a.AllocatedResources),
		usage: state.NewUsage(t.Name, a.AllocatedResources, job.Preemptible()), milli: state.MilliGPUs(a.AllocatedResources),
	}
	h.size = int64(len(h.gpus))
	if g := job.Group(a.TaskGroup); g != nil && g.Gang != nil {
		h.size *= int64(g.Count)
	}
	h.firm = t.isFirm(job, a.Standing, h.size)
	isFirmOnCPU := h.firm && len(h.usage.Total.Devices) == 0
	if on := r.byID[a.NodeID]; on != nil && isFirmOnCPU {
		h.stranded = max(on.strandedBy(room{h.usage.Total.CPU, h.usage.Total.MemoryMB}, 0), 0)
	}
	h.use = h.milli * 1000
	if h.milli == 0 {
		h.use = r.dominantShare(&h.usage.Total) * max(r.gpus, 1)
	}
	return h
}

// dominantShare returns the larger of the parts of the region's CPU and memory, in millionths.
func (r *round) dominantShare(a *state.Amounts) int64 {
	const one = 1_000_000
	return max(a.CPU*one/max(r.cpu, 1), a.MemoryMB*one/max(r.memory, 1))
}

// gpuIDs returns the GPUs in some resources, as NODE/DEVICE. The resources may be nil.
func gpuIDs(nodeID string, res *cluster.AllocatedResources) (ids []string) {
	if res == nil {
		return nil
	}
	for _, task := range res.Tasks { // order does not matter
		for _, d := range task.Devices {
			for _, id := range d.DeviceIDs {
				if d.Type == "gpu" {
					ids = append(ids, nodeID+"/"+id)
				}
			}
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// countCapacity adds up the region's resources. It returns the number of all GPUs, including those out of service.
func (r *round) countCapacity() (installed int64) {
	for _, h := range r.hosts {
		cpu, memory, _ := h.node.Available()
		r.cpu += cpu
		r.memory += memory
		for _, g := range h.node.NodeResources.Devices {
			for _, d := range g.Instances {
				if g.Type != "gpu" {
					continue
				}
				installed++
				if d.Available() && !h.node.Silent() {
					r.gpus++
				}
			}
		}
	}
	return installed
}

// openLedger records the quotas, and what each team holds and has held.
func (r *round) openLedger(inputs []Input) {
	installed := r.countCapacity()
	var stated int64
	for _, n := range r.snap.Namespaces(nil, "") {
		if n.Quota != "" || r.snap.IsTeam(n.Name) {
			stated += valueOr(r.team(n.Name).Quota, 0)
		}
	}
	for _, t := range r.teams { // order does not matter
		if t.Quota != nil {
			t.firmLimit = *t.Quota
			t.Guaranteed = *t.Quota * min(r.gpus, stated) / max(stated, 1)
		} else if stated > 0 && r.snap.IsTeam(t.Name) {
			t.firmLimit = max(installed-stated, 0)
		}
	}
	r.unclaimed = max(r.gpus-stated, 0)

	waiting := map[string]bool{}
	for _, in := range inputs {
		waiting[in.Eval.Namespace] = true
	}
	for _, h := range r.hosts {
		r.countHost(h, waiting)
	}
	for _, e := range r.snap.Claims() {
		if job := r.snap.Job(nil, e.JobKey()); job != nil {
			r.countClaimed(job, nil, e.Claims)
		}
	}
	for _, past := range r.snap.RecentUses() {
		if t := r.teams[past.Namespace]; t != nil {
			t.addPastUse(past.Person, past.MicroGPUsAt(r.now))
		}
	}
}

func valueOr(p *int64, fallback int64) int64 {
	if p == nil {
		return fallback
	}
	return *p
}

func (t *team) addPastUse(person string, microGPUs int64) {
	t.use += microGPUs
	t.person(person).use += microGPUs
}

// countHost adds a host's allocations to the ledger. Those without devices matter only in a namespace that waits.
func (r *round) countHost(on *host, waiting map[string]bool) {
	on.services = room{}
	occupants := r.occupancyOf(on).occupants
	for i := range occupants {
		o := &occupants[i]
		if o.job != nil && !o.job.Finite() {
			on.services = on.services.plus(room{o.usage.CPU, o.usage.Memory})
		}
		if len(o.usage.Devices) == 0 && !waiting[o.Namespace] {
			continue
		}

		t := r.team(o.Namespace)
		if o.job == nil || o.ended {
			t.leaving++
			continue
		}
		h := r.holderOf(o.job, o.Allocation)
		h.alloc = o.Allocation
		if on.node.Silent() {
			h.gpus = nil // they are not among the healthy GPUs either
		}
		t.add(h)
		t.addPastUse(o.job.Submitter, cluster.UseSince(h.milli, cluster.Time(o.CreateTime), r.now))
	}
}

// countClaimed adds a job's claims to the ledger. The standing may be nil.
func (r *round) countClaimed(job *cluster.Job, s *cluster.Standing, claims []*cluster.Claim) {
	for _, c := range claims {
		r.team(job.Namespace).add(r.holderOf(job, &cluster.Allocation{
			ID: c.AllocID, NodeID: c.NodeID, TaskGroup: c.TaskGroup, AllocatedResources: c.Resources, Standing: s,
		}))
	}
}

// leave records that an allocation is being stopped. r may be nil.
func (r *round) leave(a *cluster.Allocation) {
	if r != nil {
		t := r.team(a.Namespace)
		t.remove(a.ID)
		t.leaving++
		r.forgetFailures()
	}
}

// shareUnclaimed divides the GPUs that no quota claims among the teams without a quota that hold or want some.
func (r *round) shareUnclaimed() {
	active := map[*team]bool{}
	for _, w := range r.waiters {
		wantsGPUs := slices.ContainsFunc(w.turns, func(t *turn) bool { return t.gpus > 0 })
		active[w.team] = active[w.team] || wantsGPUs
	}
	var sharing []*team
	for _, t := range r.teams { // order does not matter
		if t.Quota == nil && (active[t] || t.used() > 0) {
			sharing = append(sharing, t)
		}
	}
	for _, t := range sharing {
		t.Guaranteed = r.unclaimed / int64(len(sharing))
	}
}

// A gpuLimit bounds the number of GPUs that some of a team's holders have.
type gpuLimit struct {
	held map[string]int
	most int64
	name string
}

// limits returns the bounds that apply to a turn. A team without a quota can always serve on one GPU, because other
// teams' quotas must not take its models down.
func (t *turn) limits() (limits []gpuLimit) {
	team := t.team
	switch {
	case t.firm && team.Quota != nil:
		limits = append(limits, gpuLimit{team.firmGPUs, team.firmLimit, "limit for work that does not borrow"})
	case t.firm:
		most := team.firmLimit
		if urgent(t.job) {
			most = max(most, 1)
		}
		limits = append(limits, gpuLimit{team.firmGPUs, most, "that no other team's quota claims"})
	}
	if team.Cap != nil {
		limits = append(limits, gpuLimit{team.gpus, *team.Cap, "limit"})
	}
	return limits
}

// exceeds checks more usage against the quota as it will be after all stops, and returns nil if that fits. The IDs are
// those of its GPUs, or nil if they are not yet chosen.
func (t *turn) exceeds(by *state.Usage, ids []string) *excess {
	allowance := t.round.snap.Allowance(t.team.Name, func(namespace string) *state.Usage {
		if namespace == t.team.Name {
			return &t.team.usage
		}
		return t.round.usageOf(namespace)
	})
	reasons := allowance.Exceeded(by)

	for _, l := range t.limits() {
		more := countMissing(ids, l.held)
		if ids == nil {
			more = t.wholeGPUs * by.Allocs
		}
		if need := int64(len(l.held)) + more; more > 0 && need > l.most && reasons == nil {
			reasons = []string{fmt.Sprintf("nvidia/gpu exhausted (%d needed > %d %s)", need, l.most, l.name)}
		}
	}

	if reasons == nil {
		return nil
	}
	if allowance == nil {
		allowance = &state.Allowance{Quota: t.team.Name}
	}
	return &excess{allowance: allowance, by: by, reasons: reasons, lasting: true}
}

// countMissing returns the number of distinct IDs that are not in a set.
func countMissing(ids []string, set map[string]int) (missing int64) {
	for i, id := range ids {
		if set[id] == 0 && !slices.Contains(ids[:i], id) {
			missing++
		}
	}
	return missing
}
