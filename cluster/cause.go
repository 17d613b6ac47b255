package cluster

import "time"

// A Cause states why an allocation has ended. It is "" while the allocation runs, and if an older version ended it.
type Cause string

// The values of Cause. The table below describes them.
const (
	CauseExit    Cause = "exit"
	CauseLimit   Cause = "limit"
	CauseInvalid Cause = "invalid"

	CauseStop Cause = "stop"

	CausePreemption Cause = "preemption"
	CauseDrain      Cause = "drain"
	CauseShutdown   Cause = "shutdown"
	CauseNodeLost   Cause = "node-lost"
	CauseBusy       Cause = "busy"
	CauseDevice     Cause = "device"
	CauseGang       Cause = "gang"
	CauseSetup      Cause = "setup"
	CauseHost       Cause = "host"
)

// A Party is responsible for a Cause.
type Party string

// The values of Party.
const (
	PartyScript   Party = "script"
	PartyUser     Party = "user"
	PartyPlatform Party = "platform"
)

var causes = map[Cause]struct {
	party  Party
	reason string
}{
	CauseExit:    {PartyScript, "its command exited"},
	CauseLimit:   {PartyScript, "it exceeded one of its limits"},
	CauseInvalid: {PartyScript, "it cannot start as it was submitted"},

	CauseStop: {PartyUser, "it was stopped or updated"},

	CausePreemption: {PartyPlatform, "it was preempted"},
	CauseDrain:      {PartyPlatform, "it had to leave its node"},
	CauseShutdown:   {PartyPlatform, "its host shut down"},
	CauseNodeLost:   {PartyPlatform, "its node was lost"},
	CauseBusy:       {PartyPlatform, "something else was using its GPU or other resources"},
	CauseDevice:     {PartyPlatform, "its GPU was taken out of service"},
	CauseGang:       {PartyPlatform, "another member of its gang ended"},
	CauseSetup:      {PartyPlatform, "its setup failed"},
	CauseHost:       {PartyPlatform, "its host lost it, or ran out of memory or disk space"},
}

// Party returns who is responsible for c, or "" if c is unknown.
func (c Cause) Party() Party { return causes[c].party }

// Reason returns a clause that can follow "because", or "" if c is unknown.
func (c Cause) Reason() string { return causes[c].reason }

// Counted reports whether c counts toward MaxCountedFailures. The job itself may provoke such a cause on every node.
func (c Cause) Counted() bool { return c == CauseSetup || c == CauseHost }

// Requeues reports whether c is a reason to run the work again. A gang's other members follow the member that ended.
func (c Cause) Requeues() bool { return c.Party() == PartyPlatform && c != CauseGang }

// MaxCountedFailures is the number of attempts in a row that may end with a counted cause.
const MaxCountedFailures = 5

// Requeues reports whether the group runs again after the platform's failures, regardless of its reschedule policy.
// That is the default for the groups of `rxvision run`. The receiver may be nil.
func (g *TaskGroup) Requeues() bool {
	if g == nil {
		return false
	}
	if value, set := g.Meta[MetaRequeue]; set {
		return value == "true"
	}
	return g.Workspace != nil && g.Workspace.Code != ""
}

// Requeued counts the recent attempts that the platform has failed.
type Requeued struct {
	Times   int // since an attempt last ran for steadyRun
	Counted int // in a row with a counted cause; see Cause.Counted
}

// steadyRun is how long an attempt must have run to reset the backoff.
const steadyRun = time.Minute

// RequeuedAfter returns the counts for the successor of an allocation that has ended with the given cause.
func (a *Allocation) RequeuedAfter(c Cause) (r Requeued) {
	if t := a.RescheduleTracker; t != nil && t.Requeued != nil {
		r = *t.Requeued
	}
	for _, s := range a.Unpacked().TaskStates { // order does not matter
		if s == nil || s.StartedAt == 0 {
			continue
		}
		if s.FinishedAt == 0 || s.FinishedAt >= s.StartedAt.Add(steadyRun) {
			r.Times = 0
		}
		if !c.Counted() {
			r.Counted = 0
		}
	}

	if c.Requeues() {
		r.Times++
	}
	if c.Counted() {
		r.Counted++
	}
	return r
}

// Delay returns the pause before the next attempt: 1, 4, 16 and then 64 seconds.
func (r Requeued) Delay() time.Duration { return time.Second << (2 * min(max(r.Times-1, 0), 3)) }

// WillRequeue reports whether the failure of an allocation of g leads to a requeue.
func (g *TaskGroup) WillRequeue(a *Allocation) bool {
	byPlatform := a.ClientStatus == AllocClientFailed && a.Cause.Requeues()
	return byPlatform && g.Requeues() && a.RequeuedAfter(a.Cause).Counted < MaxCountedFailures
}
