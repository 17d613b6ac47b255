package disk

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	// measureInterval is how often an allocation with a limit is measured even if free space has not dropped.
	measureInterval = 30 * time.Second
	// MeasureShare limits the cost of measuring: at most 1/MeasureShare of the time is spent on it.
	MeasureShare = 20
)

// An Owner is the allocation that an account belongs to.
type Owner struct {
	ID, Namespace string
	Request       int64 // the bytes that were reserved for it; with 0, it is never stopped
	Limited       bool  // Request is a limit even while the disk has room
	Recovered     bool  // it has run under an earlier agent

	Dir     string // its directory
	Scratch string // a directory with its unfinished downloads, which have limits of their own
	User    int    // the ID of its dedicated user and group, or 0
	Volumes bool   // it can write to volumes, to which its limit does not apply

	Footprint func() Footprint
	// Stop stops and fails the allocation. It must not wait for that.
	Stop func(reason string)
}

// A Footprint holds the parts of an allocation that change while it runs.
type Footprint struct {
	PIDs  []int
	Dirs  []string // directories that count like Owner.Dir
	Views []string // mounted overlays, which store its writes in its directories
	Seen  []string // other paths at which its processes see its directories

	formerViews map[uint64]bool // by device; see Account.RememberViews
}

// An Account counts the disk usage of one allocation. It is safe for concurrent use.
type Account struct {
	owner   Owner
	ledger  *Ledger
	stopped atomic.Pointer[time.Time] // when Owner.Stop was called
	// turn is held while measuring. The accounts of a namespace share it, which limits their cost to the agent.
	turn chan struct{}

	nameless       namelessSet
	tooManyDeleted atomic.Bool  // nameless has overflowed
	untracked      atomic.Bool  // nameless may lack files for another reason, such as a restart of the agent
	queued         atomic.Int64 // measurements in a row that found descriptors in its sockets

	// Ledger.mu guards the following fields.
	charges  map[string]int64 // see Charge
	confined map[string]bool  // the directories with a project
	included map[string]bool  // see Include
	overlays map[uint64]bool  // see RememberViews
	measured bool
	calm     mark   // the last measurement at which the disk had room
	last     Amount // used at the last measurement
	// grown is the last calm measurement at which it had grown. There, what any allocation uses counts as free.
	grown mark
}

// A mark holds what an allocation used at some time, and what was free then.
type mark struct{ used, free Amount }

// A usage is the result of a measurement.
type usage struct {
	own     Amount        // counts toward the limit
	outside Amount        // counts only when the disk is nearly full
	hidden  Amount        // deleted files that no process shows; they count like outside
	cost    time.Duration // of measuring

	deleted map[uint64]bool // the inodes of the deleted files that its processes show
	queued  bool            // one of its sockets holds descriptors
}

// Close removes the account from its ledger.
func (a *Account) Close() {
	a.ledger.mu.Lock()
	delete(a.ledger.accounts, a.owner.ID)
	a.ledger.mu.Unlock()

	for _, h := range a.nameless.handles() { // it may have passed them to another allocation
		a.ledger.addOwnerless(h)
	}
}

// Charge counts bytes toward the allocation's limit that it needs, but for which the node's cache has no room. It
// replaces the last charge with the same key.
func (a *Account) Charge(key string, bytes int64) {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	a.charges[key] = bytes
}

// Include counts a directory like Owner.Scratch, until the returned function is called.
func (a *Account) Include(dir string) (exclude func()) {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	a.included[dir] = true
	return func() {
		a.ledger.mu.Lock()
		defer a.ledger.mu.Unlock()
		delete(a.included, dir)
	}
}

// RememberViews must be called before the allocation's overlays are unmounted. Another of its tasks may still have
// their files open.
func (a *Account) RememberViews() {
	devices := devicesOf(a.owner.Footprint().Views)
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	maps.Copy(a.overlays, devices)
}

func (a *Account) formerViews() map[uint64]bool {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	return maps.Clone(a.overlays)
}

func (a *Account) scratchDirs() []string {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	return slices.AppendSeq([]string{a.owner.Scratch}, maps.Keys(a.included))
}

func (a *Account) charged() (sum int64) {
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	for _, bytes := range a.charges {
		sum += bytes
	}
	return sum
}

// Watch keeps the account up to date until ctx is canceled, and stops the allocation if it exceeds its limit.
//
// Measuring is expensive, so Watch monitors the disk's free space instead. For example, an allocation that is 100 MiB
// below its limit is measured again once free space has dropped by 100 MiB. It is also measured periodically, because
// deletions elsewhere can hide its growth. Any allocation is measured when a quarter of the free space has gone.
func (a *Account) Watch(ctx context.Context) {
	if a.owner.Request == 0 {
		return
	}
	var adjusting sync.WaitGroup
	defer adjusting.Wait()
	adjusting.Go(func() { a.adjustQuotas(ctx) })

	var (
		used          usage
		before        Space // at the last measurement
		earliest, due time.Time
	)
	for {
		now := time.Now()
		space, _ := SpaceOf(a.ledger.dir) // without it, the allocation is still measured when it is due
		isDue := due.IsZero() || (a.owner.Limited && now.After(due))
		if isDue || (now.After(earliest) && a.isStale(used, before.Free, space.Free)) {
			var err error
			used, err = a.measure(ctx, nil)
			if text := a.violation(used.own[Bytes], err); text != "" && a.owner.Limited {
				a.stop(text)
				return
			}

			pause := MeasureShare * used.cost
			earliest = time.Now().Add(pause)
			due = time.Now().Add(max(pause, measureInterval))
			before = space
		}
		if !sleep.For(ctx, sleep.UntilTick(PollInterval)) {
			return
		}
	}
}

// isStale reports whether free space has dropped so far since a measurement that another is needed.
func (a *Account) isStale(used usage, before, free Amount) bool {
	bytes := before[Bytes] - free[Bytes]
	inodes := before[Inodes] - free[Inodes]
	if bytes > before[Bytes]/4 || inodes > before[Inodes]/4 {
		return true
	}

	growth := max(bytes, inodes*taskfs.InodeBytes, 0)
	return a.owner.Limited && used.own[Bytes]+a.charged()+growth > a.owner.Request
}

// measure returns what the allocation uses. The PIDs add to those of its footprint. After an error, measure returns
// what it could count.
func (a *Account) measure(ctx context.Context, pids []int) (u usage, err error) {
	select {
	case a.turn <- struct{}{}:
		defer func() { <-a.turn }()
	case <-ctx.Done():
		a.raiseToQuotas(&u)
		return u, ctx.Err()
	}

	// Deleted files come first. Otherwise, a file that is deleted in between would count twice.
	start := time.Now()
	footprint := a.owner.Footprint()
	footprint.formerViews = a.formerViews()
	footprint.Dirs = append(slices.Clip(footprint.Dirs), a.owner.Dir)
	footprint.PIDs = slices.Compact(slices.Sorted(slices.Values(slices.Concat(footprint.PIDs, pids))))
	u, err = deletedFiles(ctx, a.owner, footprint, maxReferences)
	if u.queued {
		a.queued.Add(1)
	} else {
		a.queued.Store(0)
	}

	// The other deleted files do not count toward the limit: the agent itself may hold one, such as for an upload.
	u.hidden = a.nameless.measure(a.ledger.notifier, u.deleted)
	if a.tooManyDeleted.Load() {
		err = errors.Join(err, errTooManyDeleted)
	}

	// Files that are also linked elsewhere belong to a cache or to the host.
	for _, dir := range footprint.Dirs {
		size, dirErr := Measure(ctx, dir)
		u.own.add(Amount{size.Bytes, size.Entries})
		err = errors.Join(err, dirErr)
	}
	for _, dir := range a.scratchDirs() {
		size, dirErr := Measure(ctx, dir)
		u.outside.add(Amount{size.Bytes, size.Entries})
		err = errors.Join(err, dirErr)
	}

	a.raiseToQuotas(&u)
	if ctx.Err() == nil {
		a.record(a.total(u))
	}
	u.cost = time.Since(start)
	return u, errors.Join(err, ctx.Err())
}

// total returns all that the allocation answers for when the disk is nearly full.
func (a *Account) total(u usage) Amount {
	u.outside[Bytes] = max(u.outside[Bytes], a.charged()) // downloads are part of both
	u.own.add(u.outside)
	u.own.add(u.hidden)
	return u.own
}

// record remembers a measurement for Relieve.
func (a *Account) record(used Amount) {
	l := a.ledger
	space, _ := SpaceOf(l.dir) // nothing then counts as free
	l.mu.Lock()
	defer l.mu.Unlock()

	first := !a.measured
	if a.owner.Recovered && first {
		l.capacity.add(used)
	}
	a.measured = true
	if space.Free[Bytes] >= l.Reserve[Bytes] && space.Free[Inodes] >= l.Reserve[Inodes] {
		a.calm = mark{used, space.Free}
	}

	a.last = used
	available := space.Free
	for _, other := range l.accounts {
		available.add(other.last)
	}
	for r := range resources {
		if first || (space.Free[r] >= l.Reserve[r] && used[r]-a.grown.used[r] > l.Reserve[r]/4) {
			a.grown.used[r] = used[r]
			a.grown.free[r] = available[r]
		}
	}
}

// violation describes how the allocation exceeds its request, or returns "". Most errors of a measurement are ignored,
// because the files are measured again later.
func (a *Account) violation(own int64, err error) string {
	if text := evasion(err); text != "" {
		return text
	}

	charged := a.charged()
	switch {
	case own+charged <= a.owner.Request:
		return ""
	case charged > 0:
		return fmt.Sprintf("The node's cache has no room for %d MiB of the allocation's downloads. %s",
			mebibytes(charged), a.describe(own+charged))
	}
	return a.describe(own)
}

// evasion describes an error of a measurement that the allocation has caused, and that could hide files. For other
// errors, it returns "".
func evasion(err error) string {
	for _, cause := range []error{taskfs.ErrTooDeep, errTooManyReferences, errTooManyDeleted} {
		if errors.Is(err, cause) {
			return "Cannot measure the allocation's disk usage: " + cause.Error()
		}
	}
	return ""
}

func (a *Account) describe(bytes int64) string {
	return fmt.Sprintf("The allocation's files use %d MiB; its ephemeral_disk is %d MiB",
		mebibytes(bytes), mebibytes(a.owner.Request))
}

func mebibytes(bytes int64) int64 { return (bytes + 1<<20 - 1) >> 20 }

func (a *Account) stop(reason string) {
	if a.stopped.CompareAndSwap(nil, new(time.Now())) {
		a.owner.Stop(reason)
	}
}

// Measure returns the size of a directory that tasks can write to, but cannot replace.
func Measure(ctx context.Context, path string) (taskfs.Size, error) {
	dir, err := taskfs.Open(path)
	if err != nil {
		return taskfs.Size{}, err
	}
	defer dir.Close()
	return dir.Measure(ctx)
}
