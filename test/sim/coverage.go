package sim

import (
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Coverage counts the events exercised by one or more runs.
type Coverage struct {
	Kinds     map[string]Outcomes // by command
	Faults    map[string]int      // by name, with an entry for each of FaultKinds
	Messages  Messages
	Elections int
	Snapshots int // taken by servers
	Checks    int // full invariant checks
	Hashes    int // state hash comparisons
	Tasks     int // started on nodes
	Retries   int // duplicate requests in the log that changed nothing
	Conflicts int // failed compare-and-set operations
	Swaps     int // successful compare-and-set operations
	Gangs     int // gangs placed
	Preempted int // allocations preempted
	Moved     int // preempted allocations that were moved to free capacity
}

// Outcomes counts the results for one kind of command.
type Outcomes struct{ Done, Refused int }

// Messages counts messages to and from servers. Streams is the number of broken node streams.
type Messages struct{ Sent, Lost, Doubled, Streams int }

// FaultKinds lists all faults in the simulation, both injected faults and their consequences.
var FaultKinds = append(names(injections), consequences...)

// consequences are faults that occur as side effects rather than by injection.
var consequences = []string{
	"unsynced tail lost", "uncommitted entries cut off", "snapshot installed",
	"request retried", "request forwarded twice", jobSwapped, nonsenseReported,
}

// CommandKinds returns the names of all commands in package cluster.
func CommandKinds() (kinds []string) {
	for k := 1; k < 256; k++ {
		if c, err := state.DecodeCommand(append([]byte{byte(k)}, cluster.Marshal(&struct{}{})...)); err == nil {
			kinds = append(kinds, kindName(c))
		}
	}
	return kinds
}

func newCoverage() Coverage {
	c := Coverage{Kinds: map[string]Outcomes{}, Faults: map[string]int{}}
	for _, k := range CommandKinds() {
		c.Kinds[k] = Outcomes{}
	}
	for _, f := range FaultKinds {
		c.Faults[f] = 0
	}
	return c
}

func (c *Coverage) fault(name string) {
	if _, ok := c.Faults[name]; !ok {
		panic("fault " + name + " is not in FaultKinds")
	}
	c.Faults[name]++
}

// Injected returns the number of injected faults, excluding consequences and per-message faults.
func (c *Coverage) Injected() (n int) {
	for _, f := range injections {
		n += c.Faults[f.name]
	}
	return n
}

// Missing lists the commands and faults that never happened.
func (c *Coverage) Missing() (missing []string) {
	for _, k := range slices.Sorted(maps.Keys(c.Kinds)) {
		if c.Kinds[k].Done == 0 {
			missing = append(missing, "command "+k)
		}
	}
	if c.Gangs == 0 {
		missing = append(missing, "gangs")
	}
	if c.Preempted == 0 {
		missing = append(missing, "preemption")
	}
	if c.Moved == 0 {
		missing = append(missing, "moves")
	}
	for _, f := range slices.Sorted(maps.Keys(c.Faults)) {
		if c.Faults[f] == 0 {
			missing = append(missing, "fault "+strings.TrimSpace(f))
		}
	}
	return missing
}

// Add adds the counts in o to c.
func (c *Coverage) Add(o Coverage) {
	if c.Kinds == nil {
		*c = newCoverage()
	}
	for k, v := range o.Kinds {
		c.Kinds[k] = Outcomes{c.Kinds[k].Done + v.Done, c.Kinds[k].Refused + v.Refused}
	}
	for k, v := range o.Faults {
		c.Faults[k] += v
	}
	for _, p := range []struct {
		to   *int
		from int
	}{
		{&c.Messages.Sent, o.Messages.Sent},
		{&c.Messages.Lost, o.Messages.Lost},
		{&c.Messages.Doubled, o.Messages.Doubled},
		{&c.Messages.Streams, o.Messages.Streams},
		{&c.Elections, o.Elections},
		{&c.Snapshots, o.Snapshots},
		{&c.Checks, o.Checks},
		{&c.Hashes, o.Hashes},
		{&c.Tasks, o.Tasks},
		{&c.Retries, o.Retries},
		{&c.Conflicts, o.Conflicts},
		{&c.Swaps, o.Swaps},
		{&c.Gangs, o.Gangs},
		{&c.Preempted, o.Preempted},
		{&c.Moved, o.Moved},
	} {
		*p.to += p.from
	}
}
