package disk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	// surveyTimeout limits how long Relieve measures.
	surveyTimeout = 30 * time.Second
	// stopPatience is how long Relieve waits for a stopped allocation to free its files, before it looks at the others.
	stopPatience = time.Minute
	// maxQueued is how many measurements in a row may find descriptors in an allocation's sockets. Programs such as
	// PyTorch pass descriptors all the time, but receive them at once.
	maxQueued = 4
)

// A suspect holds an allocation's numbers for the resource that is short.
type suspect struct {
	account            *Account
	namespace          string
	used, allowed      int64
	calmUsed, calmFree int64  // see Account.calm
	grownFree          int64  // see Account.grown
	evasion            string // see the function
	incomplete         bool   // used is only a lower bound
}

func (s suspect) excess() int64 { return max(s.used-s.allowed, 0) }

// Relieve stops the allocation that has caused a shortage, if there is one. Call it once the caches have been emptied.
// It reports whether an allocation may still be the cause: one is stopping, or could not be measured in time.
func (l *Ledger) Relieve(ctx context.Context) (suspected bool) {
	var accounts []*Account
	for _, a := range l.all() {
		switch stopped := a.stopped.Load(); {
		case stopped != nil && time.Since(*stopped) < stopPatience:
			return true
		case stopped != nil:
			suspected = true
		case a.owner.Request > 0:
			accounts = append(accounts, a)
		}
	}

	for r := range resources {
		if l.relieve(ctx, accounts, r) {
			return true
		}
	}
	return suspected
}

func (l *Ledger) relieve(ctx context.Context, accounts []*Account, r Resource) (suspected bool) {
	space, err := SpaceOf(l.dir)
	if err != nil || space.Free[r] >= l.Reserve[r] {
		return false
	}
	suspects := l.survey(ctx, accounts, r, space.Size)
	if _, missing := l.Shortage(false); missing[r] == 0 || ctx.Err() != nil {
		return false
	}
	if i := slices.IndexFunc(suspects, func(s suspect) bool { return s.evasion != "" }); i >= 0 {
		suspects[i].account.stop(suspects[i].evasion)
		return true
	}

	l.mu.Lock()
	capacity := l.capacity[r]
	l.mu.Unlock()
	s, found := blame(suspects, capacity, space.Free[r], l.Reserve[r])
	if !found {
		return l.stopUntracked(accounts, r) || slices.ContainsFunc(suspects, func(s suspect) bool { return s.incomplete })
	}

	text := s.account.describe(s.used)
	if r == Inodes {
		text = fmt.Sprintf("The allocation has %d files and directories; its ephemeral_disk covers %d", s.used, s.allowed)
	}
	s.account.stop("The node's disk is nearly full. " + text)
	return true
}

// stopUntracked stops an allocation that keeps descriptors in its sockets, if those may be of deleted files that no
// account has. It reports whether there may be such an allocation.
func (l *Ledger) stopUntracked(accounts []*Account, r Resource) (suspected bool) {
	passedOn := l.ownerless.measure(l.notifier, nil)[r] > l.Reserve[r]/4
	for _, a := range accounts {
		if !passedOn && !a.untracked.Load() {
			continue
		}
		queued := a.queued.Load()
		if queued > maxQueued {
			a.stop("The node's disk is nearly full. Cannot measure the allocation's disk usage: " +
				"it keeps open files in a Unix socket without receiving them")
			return true
		}
		suspected = suspected || queued > 0
	}
	return suspected
}

// survey measures the accounts. A request covers the same part of the disk's inodes as of its bytes.
func (l *Ledger) survey(ctx context.Context, accounts []*Account, r Resource, size Amount) []suspect {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	processes := processesByGroup() // also those that prepare a task
	perByte := float64(size[r]) / float64(max(size[Bytes], 1))

	suspects := make([]suspect, len(accounts))
	var measuring sync.WaitGroup
	for i, a := range accounts {
		measuring.Go(func() {
			u, err := a.measure(ctx, processes[a.owner.User])
			used := a.total(u)

			l.mu.Lock()
			defer l.mu.Unlock()
			incomplete := errors.Is(err, context.DeadlineExceeded)
			if incomplete {
				used[r] = max(used[r], a.last[r])
			}
			suspects[i] = suspect{
				account: a, namespace: a.owner.Namespace, used: used[r], allowed: int64(float64(a.owner.Request) * perByte),
				calmUsed: a.calm.used[r], calmFree: a.calm.free[r], grownFree: a.grown.free[r],
				evasion: evasion(err), incomplete: incomplete,
			}
		})
	}
	measuring.Wait()
	return suspects
}

// blame returns the allocation that is furthest above its request, in the namespace that is furthest above its
// requests. It finds none if something else has filled the disk, such as the host, a volume or a cache.
func blame(suspects []suspect, capacity, free, reserve int64) (worst suspect, found bool) {
	if len(suspects) == 0 {
		return worst, false
	}

	excess := map[string]int64{}
	unexplained := capacity - free
	var growth, excessGrowth int64 // since the disk last had room
	for _, s := range suspects {
		excess[s.namespace] += s.excess()
		unexplained -= s.used
		grown := max(s.used-s.calmUsed, 0)
		growth += grown
		excessGrowth += min(grown, s.excess())
	}
	worst = slices.MaxFunc(suspects, func(a, b suspect) int {
		return cmp.Or(cmp.Compare(excess[a.namespace], excess[b.namespace]), cmp.Compare(a.excess(), b.excess()))
	})

	// However large an allocation is, it is not the cause if the disk would have room but for what came after it.
	takenSince := worst.grownFree - (capacity - unexplained)
	isLargestCause := excess[worst.namespace] >= unexplained && free+takenSince < reserve+reserve/4

	// Images and caches may take most of a disk. Allocations must still not use up what is left.
	tookTheRest := excessGrowth >= reserve/4 && growth >= (worst.calmFree-free)/2
	return worst, worst.excess() > 0 && (isLargestCause || tookTheRest)
}
