package console

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Utilization returns the percentage of time that a node's GPU was busy around the given time, if that is known.
type Utilization func(nodeID, deviceID string, at time.Time) (percent float64, ok bool)

// Views computes what the pages show. It is safe for concurrent use. Results may share memory with the state and with
// other results, and must not be modified.
type Views struct {
	utilization Utilization
	jobs        *memo[*jobIndex]
	nodes       *memo[*nodeIndex]
	models      *memo[[]*ModelRow]
	seen        uint64 // see At
}

// NewViews returns the views of the state that snapshot returns. If utilization is nil, no GPU appears as idle.
func NewViews(snapshot func() *state.Snapshot, utilization Utilization) *Views {
	v := &Views{utilization: utilization}
	v.jobs = newMemo(snapshot, indexJobs, state.TableJobs, state.TableSummaries, state.TableDeployments)
	v.nodes = newMemo(snapshot, v.indexNodes, state.TableNodes, state.TableAllocs)
	v.models = newMemo(snapshot, indexModels, state.TableModels, state.TableAllocs, state.TableAliasMoves)
	return v
}

// At returns views that may miss the changes after a log index, for a caller whose stream will announce them. Index 0
// asks for all changes.
func (v *Views) At(index uint64) *Views {
	at := *v
	at.seen = index
	return &at
}

// Limits on the work for summaries of the whole region.
const (
	restFactor = 10                     // after a computation, a memo rests this many times as long as it took
	maxRest    = 300 * time.Millisecond // but no longer than this
	maxAge     = 5 * time.Second        // a summary also depends on measurements, which have no index
)

// A memo holds a summary of the whole region, which all callers share and then filter. While changes keep arriving,
// a caller that needs them waits for the next computation.
type memo[T any] struct {
	snapshot func() *state.Snapshot
	compute  func(snap *state.Snapshot, previous T) T
	tables   []string // whose changes outdate the summary

	lock       chan struct{} // capacity 1; guards the remaining fields
	value      T
	index      uint64
	abandoned  <-chan struct{} // identifies the state, since a restore may lower the indexes
	at, rested time.Time
}

func newMemo[T any](snapshot func() *state.Snapshot, compute func(*state.Snapshot, T) T, tables ...string) *memo[T] {
	return &memo[T]{snapshot: snapshot, compute: compute, tables: tables, lock: make(chan struct{}, 1)}
}

// get returns a summary with all changes up to the index, or up to now if that is 0. It fails only if ctx is done.
func (m *memo[T]) get(ctx context.Context, index uint64) (value T, err error) {
	snap := m.snapshot()
	select {
	case m.lock <- struct{}{}:
		defer func() { <-m.lock }()
	case <-ctx.Done():
		return value, ctx.Err()
	}
	needed := min(cmp.Or(index, math.MaxUint64), snap.Index(nil, m.tables...))
	current := m.abandoned == snap.Abandoned() && m.index >= needed
	if current && time.Since(m.at) < maxAge {
		return m.value, nil
	}
	if !sleep.For(ctx, time.Until(m.rested)) {
		return value, ctx.Err()
	}

	m.at = time.Now()
	snap = m.snapshot()
	m.value = m.compute(snap, m.value)
	m.index = snap.Index(nil)
	m.abandoned = snap.Abandoned()
	m.rested = time.Now().Add(min(maxRest, restFactor*time.Since(m.at)))
	return m.value, nil
}

// MaxPage is the largest number of rows in a page of a list.
const MaxPage = 200

// Filter selects a page of a list.
type Filter struct {
	Text          string // rows must contain each of its words, in any case
	State         string // "" for all
	Offset, Limit int
}

// Page is a part of a list.
type Page[T any] struct {
	Rows   []T
	Total  int            // rows that match the filter
	States map[string]int // rows that match the filter's text, by state
}

// A row can be listed by paginate. Its text is in lower case.
type row interface{ keys() (text, state string) }

func paginate[T any, P interface {
	*T
	row
}](all []*T, f Filter, visible func(*T) bool) Page[T] {
	page := Page[T]{States: map[string]int{}}
	words := strings.Fields(strings.ToLower(f.Text))
	for _, r := range all {
		if !visible(r) { // first, so that the duration does not depend on the text of hidden rows
			continue
		}
		text, status := P(r).keys()
		if !containsAll(text, words) {
			continue
		}
		page.States[status]++
		if f.State != "" && f.State != status {
			continue
		}
		if page.Total >= f.Offset && len(page.Rows) < f.Limit {
			page.Rows = append(page.Rows, *r)
		}
		page.Total++
	}
	return page
}

func containsAll(text string, words []string) bool {
	return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(text, word) })
}

// inNamespaces returns a function that reports whether the caller has a capability in a namespace. It caches results.
func inNamespaces(caller *acl.ACL, c acl.Capability) func(namespace string) bool {
	if caller.IsManagement() {
		return func(string) bool { return true }
	}
	known := map[string]bool{}
	return func(namespace string) bool {
		allowed, ok := known[namespace]
		if !ok {
			allowed = caller.Allow(c, namespace, "")
			known[namespace] = allowed
		}
		return allowed
	}
}

// held returns those of the capabilities that the caller has in a namespace, or on a named object.
func held(caller *acl.ACL, namespace, name string, all ...acl.Capability) []acl.Capability {
	return slices.DeleteFunc(all, func(c acl.Capability) bool { return !caller.Allow(c, namespace, name) })
}

func head[T any](all []T, n int) []T { return all[:min(len(all), n)] }
