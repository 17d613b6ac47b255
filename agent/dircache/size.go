package dircache

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Shrink evicts unused entries until it has freed the given number of bytes, and returns how many it has freed. The
// files are deleted in the background; see Flush.
func (c *Cache) Shrink(bytes int64) (freed int64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	p := c.newPlan()
	p.evictWhile("", func() bool { return p.freed < bytes })
	c.remove(p.victims...)
	return p.freed
}

// Flush waits briefly for the deletion of evicted entries, and reports whether it has ended.
func (c *Cache) Flush() bool { return c.trash.Flush() }

// A plan lists entries to evict, and has the cache's usage without them.
type plan struct {
	unused, victims []*Entry
	byTenant        map[string]int64
	total, freed    int64 // total leaves out what has spilled
}

// newPlan returns a plan that evicts nothing. The caller must hold mu while it uses the plan.
func (c *Cache) newPlan() *plan {
	p := &plan{byTenant: map[string]int64{}}
	for _, e := range c.byAge() {
		p.byTenant[e.tenant] += e.Bytes
		p.total += e.Bytes - e.Spilled
		if e.users == 0 {
			p.unused = append(p.unused, e)
		}
	}
	return p
}

// evictWhile adds the oldest unused entries of a tenant to the plan while room is lacking. For "", it takes each from
// the largest tenant that has one.
func (p *plan) evictWhile(tenant string, lacking func() bool) {
	for lacking() {
		var victim *Entry
		for _, e := range p.unused {
			eligible := tenant == "" || e.tenant == tenant
			if eligible && (victim == nil || p.byTenant[e.tenant] > p.byTenant[victim.tenant]) {
				victim = e
			}
		}
		if victim == nil {
			return
		}

		p.unused = slices.DeleteFunc(p.unused, func(e *Entry) bool { return e == victim })
		p.victims = append(p.victims, victim)
		p.byTenant[victim.tenant] -= victim.Bytes
		p.total -= victim.Bytes - victim.Spilled
		p.freed += victim.Bytes
	}
}

// Resize records the size of the entry, of which unwritten bytes are still to come. It evicts other entries to make
// room. If other tenants' running tasks hold that room, the entry spills over; see Overflow. If the error wraps
// ErrFull, nothing has changed.
func (e *Entry) Resize(bytes, unwritten int64) error { return e.resize(bytes, unwritten, true) }

// ResizeWithinLimit is like Resize for an entry that tasks can do without. It never spills over.
func (e *Entry) ResizeWithinLimit(bytes, unwritten int64) error {
	return e.resize(bytes, unwritten, false)
}

func (e *Entry) resize(bytes, unwritten int64, maySpill bool) error {
	c := e.cache
	free, err := c.free()
	if err == nil && free < unwritten {
		c.Flush()
		defer c.Flush() // the caller is about to write where the victims are
		free, err = c.free()
	}
	if err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	bytes = max(bytes, minEntryBytes)
	share := c.limit / 4 * 3
	if bytes > share {
		return fmt.Errorf("%w: it has %d MiB, and a namespace may cache %d MiB there (--artifact-cache-bytes)",
			ErrFull, bytes>>20, share>>20)
	}

	p := c.newPlan()
	growth := bytes - e.Bytes
	beyondShare := func() int64 { return p.byTenant[e.tenant] + growth - share }
	beyondDisk := func() int64 { return unwritten - free - p.freed }
	beyondCache := func() int64 { return p.total + e.Spilled + growth - c.limit }
	if growth > 0 {
		p.evictWhile(e.tenant, func() bool { return beyondShare() > 0 })
		p.evictWhile("", func() bool { return beyondDisk() > 0 || beyondCache() > 0 })
		lacking := max(beyondShare(), beyondDisk())
		if !maySpill {
			lacking = max(lacking, beyondCache())
		}
		if lacking > 0 {
			return fmt.Errorf("%w: it has %d MiB, and the disk and the running tasks leave %d MiB",
				ErrFull, bytes>>20, max(bytes-lacking, 0)>>20)
		}
	}

	c.remove(p.victims...)
	e.Spilled = max(min(beyondCache(), e.Spilled+growth), 0)
	e.Bytes = bytes
	if !e.ready {
		return nil
	}
	return e.save()
}

// free returns the bytes that the disk has beyond the reserve, which may be negative.
func (c *Cache) free() (int64, error) {
	space, err := disk.SpaceOf(filepath.Dir(c.root))
	free := space.Free[disk.Bytes] - c.Reserve[disk.Bytes]
	if inodes := space.Free[disk.Inodes] - c.Reserve[disk.Inodes]; inodes < 0 {
		free = min(free, inodes*taskfs.InodeBytes)
	}
	return free, err
}

// Overflow returns the bytes of the entry that exceed the cache's limit. The tasks that need the entry pay for those
// with their own disk, and it is evicted with its last use.
func (e *Entry) Overflow() int64 {
	e.cache.mu.Lock()
	defer e.cache.mu.Unlock()
	return e.Spilled
}

// Measure is like Resize, with the space that the entry takes now.
func (e *Entry) Measure(ctx context.Context) error {
	size, err := e.size(ctx)
	if err != nil {
		return err
	}
	return e.Resize(size.Bytes+size.Shared, 0)
}

// MeasureOwn is like Measure for an entry that is not ready. It leaves out the files that it has linked from other
// entries, because those still pay for them.
func (e *Entry) MeasureOwn(ctx context.Context) error {
	size, err := e.size(ctx)
	if err != nil {
		return err
	}
	e.cache.mu.Lock()
	e.Linked = size.Shared > 0
	e.cache.mu.Unlock()
	return e.Resize(size.Bytes, 0)
}

func (e *Entry) size(ctx context.Context) (taskfs.Size, error) {
	size, err := disk.Measure(ctx, e.path())
	if errors.Is(err, taskfs.ErrTooDeep) {
		err = fmt.Errorf("%w: %w", ErrFull, err)
	}
	return size, err
}

// queueRecount has recount run in the background, once the evicted files are gone. The caller must hold mu.
func (c *Cache) queueRecount(tenant string) {
	if c.uncounted[tenant] {
		return
	}
	c.uncounted[tenant] = true
	c.background.Go(func() {
		c.counting.Lock()
		defer c.counting.Unlock()
		c.mu.Lock()
		delete(c.uncounted, tenant)
		c.mu.Unlock()

		for c.ctx.Err() == nil {
			if c.Flush() {
				start := time.Now()
				c.recount(tenant)
				sleep.For(c.ctx, 5*time.Since(start)) // a dozen large environments take seconds
				return
			}
		}
	})
}

// recount divides the files that a tenant's entries share by hard links among those entries, so that each counts once.
// It must run after such an entry has come or gone.
func (c *Cache) recount(tenant string) {
	resets := map[*Entry]int{}
	c.mu.Lock()
	for _, e := range c.entries {
		if e.tenant == tenant && e.ready {
			resets[e] = e.resets
		}
	}
	c.mu.Unlock()

	for e := range resets {
		size, err := disk.Measure(c.ctx, e.path())
		if err != nil {
			continue // it has been evicted
		}
		c.mu.Lock()
		if e.unchangedSince(resets[e]) && (e.Linked || size.Shared > 0) {
			bytes := max(size.Bytes+size.Shared, minEntryBytes)
			e.Spilled = max(e.Spilled+min(bytes-e.Bytes, 0), 0)
			e.Bytes = bytes
			e.Linked = size.Shared > 0
			_ = e.save() // the next agent then starts with the old size
		}
		c.mu.Unlock()
	}
}
