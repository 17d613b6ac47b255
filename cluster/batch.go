package cluster

import "strconv"

// MaxAfter limits Job.After.
const MaxAfter = 32

// GroupLimit returns how many groups of a batch job may run at a time, or 0 if there is no limit.
func (j *Job) GroupLimit() int {
	if j.ParameterizedJob != nil { // the key then limits its children
		return 0
	}
	limit, _ := strconv.Atoi(j.Meta[MetaMaxParallel]) // validated at submission
	return limit
}

// Tally counts the last attempts at the pieces of work of a batch job.
type Tally struct {
	Wanted, Succeeded int
	Failed            []*Allocation
}

// AllSucceeded reports whether the job had work, and has done all of it.
func (t Tally) AllSucceeded() bool { return t.Wanted > 0 && t.Succeeded == t.Wanted }

// Tally returns the outcome of a job that has ended, given its allocations, newest first.
func (j *Job) Tally(allocs []*Allocation) (t Tally) {
	attempted := map[string]bool{}
	for _, a := range allocs {
		work := a.Name
		if j.PerNode() {
			work += a.NodeID
		}
		g := j.Group(a.TaskGroup)
		wanted := g != nil && (j.PerNode() || IndexOf(a.Name) < g.Count)
		if attempted[work] || !wanted {
			continue
		}
		attempted[work] = true
		complete := a.ClientStatus == AllocClientComplete
		if complete && a.DesiredStatus == AllocDesiredRun {
			t.Succeeded++
		}
		if !complete && !a.interrupted() && !g.WillRequeue(a) {
			t.Failed = append(t.Failed, a)
		}
	}

	if j.PerNode() {
		t.Wanted = len(attempted)
		return t
	}
	for _, g := range j.TaskGroups {
		t.Wanted += g.Count
	}
	return t
}

// NeverRan reports whether the current version of a job that has ended had no allocation, given all, newest first.
func (j *Job) NeverRan(allocs []*Allocation) bool {
	// Stopping adds one version. A further one was stopped before it ran.
	return len(allocs) == 0 || (j.Stop && allocs[0].JobVersion+1 < j.Version)
}

// interrupted reports whether an allocation has failed only because it was stopped, as one that saves its work does.
func (a *Allocation) interrupted() bool {
	for _, s := range a.Unpacked().TaskStates {
		if s != nil && s.Failed {
			return false
		}
	}
	return a.ClientStatus == AllocClientFailed && a.ServerTerminal()
}

// Active reports whether an allocation's tasks are starting, running or stopping.
func (a *Allocation) Active() bool {
	return a.ClientStatus == AllocClientRunning || a.ClientStatus == AllocClientPending
}
