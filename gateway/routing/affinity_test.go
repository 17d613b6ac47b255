package routing

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

func TestPickByPrefix(t *testing.T) {
	a := &Version{}
	for i := range 4 {
		a.Ready = append(a.Ready, &Replica{Alloc: fmt.Sprint(i), Slots: 20})
	}
	b := &Version{Ready: slices.Clone(a.Ready)}
	slices.Reverse(b.Ready)
	pick := func(prefix uint64, v *Version) *Replica {
		_, e := PickByPrefix(prefix, []*Version{v}, nil, time.Now())
		return e
	}

	used := map[*Replica]bool{}
	for prefix := range uint64(100) {
		if used[pick(prefix, a)] = true; pick(prefix, a) != pick(prefix, b) {
			t.Fatalf("two gateways disagree about prefix %d", prefix)
		}
	}
	if len(used) != 4 {
		t.Errorf("100 prefixes went to %d replicas, want 4", len(used))
	}

	home := pick(1, a)
	for range 40 {
		pick(1, a).InFlight.Add(1)
	}
	if got := home.InFlight.Load(); got != 13 {
		t.Errorf("the first choice has %d of 40 requests, want 13", got)
	}
	for range 40 {
		pick(1, a).InFlight.Add(1)
	}
	if e := pick(1, a); e != nil {
		t.Errorf("got replica %s although all slots are taken", e.Alloc)
	}
}
