package routing

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"time"
)

const (
	// A replica is overloaded if it has more than overloadPercent of the mean number of requests.
	overloadPercent = 125
	// minOverload is the number of requests below which a replica is never overloaded. Small counts differ by chance.
	minOverload = 4
	// BusyFor is how long a replica counts as full after it has said so. Other gateways hold its slots, and this one
	// does not learn when they release them.
	BusyFor = 100 * time.Millisecond
)

// Hash returns a hash of b that is the same in every gateway.
func Hash(b []byte) uint64 {
	sum := sha256.Sum256(b)
	return binary.BigEndian.Uint64(sum[:])
}

// MarkBusy records that the replica had no free slot.
func (e *Replica) MarkBusy(now time.Time) { e.busyUntil.Store(now.Add(BusyFor).UnixNano()) }

// MarkFree records that the replica has released a slot.
func (e *Replica) MarkFree() { e.busyUntil.Store(0) }

// PickByPrefix chooses the replica for a request whose beginning has the given hash. Every gateway ranks the replicas
// in the same order, and takes the first that has a free slot and is not overloaded.
//
// It uses the first version with a usable replica that is not in the skip list. If all of those are full, it returns
// that version and no replica. If there is no such version, it returns neither.
func PickByPrefix(prefix uint64, versions []*Version, skip []*Replica, now time.Time) (*Version, *Replica) {
	excluded := func(e *Replica) bool { return !e.Usable(now) || slices.Contains(skip, e) }
	for _, v := range versions {
		usable := slices.DeleteFunc(slices.Clone(v.Ready), excluded)
		if len(usable) == 0 {
			continue
		}
		total := int64(1)
		for _, e := range usable {
			total += e.InFlight.Load()
		}
		limit := max(minOverload, (total*overloadPercent-1)/(100*int64(len(usable)))+1)

		var best *Replica
		var highest uint64
		for _, e := range usable {
			load := e.InFlight.Load()
			if e.Slots > 0 && load >= e.Slots || e.busyUntil.Load() > now.UnixNano() {
				continue
			}
			rank := Hash(binary.BigEndian.AppendUint64([]byte(e.Alloc), prefix)) >> 1
			if load < limit {
				rank |= 1 << 63
			}
			if best == nil || rank > highest {
				best = e
				highest = rank
			}
		}
		return v, best
	}
	return nil, nil
}
