package offline

import (
	"context"
	"iter"
	"slices"
	"strings"
	"sync"
)

// A part holds the rows of one range while they are computed.
type part struct {
	from      string // the lowest key of the range
	inherited []*Row // stored rows from that key on, if the range was split off another in this run

	mu      sync.Mutex
	rows    []*Row // by key; nil for those that are being computed
	gone    []*Row // stored rows whose inputs no longer exist
	rest    *part  // the range that was split off this one
	changed bool   // the stored part has other rows
	pending int    // requests that have no answer yet
	sealed  bool   // the planner has added all rows

	done chan struct{} // closed once the part is sealed and no request is pending
}

// addRow appends a row, or nil for a row that a request will compute, and returns its index. A moved row comes from
// another shard's files.
func (p *part) addRow(row *Row, moved bool) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rows = append(p.rows, row)
	p.changed = p.changed || moved
	return len(p.rows) - 1
}

func (p *part) addGone(row *Row) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.gone = append(p.gone, row)
	p.changed = true
}

func (p *part) splitOff(rest *part) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rest = rest
	p.changed = true
}

// startRequest keeps the part incomplete until the matching call of finishRequest.
func (p *part) startRequest() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pending++
	p.changed = true
}

// finishRequest stores computed rows at the indexes that addRow has returned for them.
func (p *part) finishRequest(places []int, rows []*Row) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, row := range rows {
		p.rows[places[i]] = row
	}

	p.pending--
	if p.sealed && p.pending == 0 {
		close(p.done)
	}
}

// seal declares that no further row or request follows.
func (p *part) seal() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.sealed = true
	if p.pending == 0 {
		close(p.done)
	}
}

// succeededRows returns the rows that have a result so far, and whether the stored part has other rows.
func (p *part) succeededRows() (rows []*Row, changed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	lacksResult := func(row *Row) bool { return row == nil || row.Error != nil }
	return slices.DeleteFunc(slices.Clone(p.rows), lacksResult), p.changed
}

// A request holds inputs that go to the model together, with the places of their rows.
type request struct {
	part   *part
	inputs []*input
	places []int
}

// A planner merges the inputs with the rows of earlier runs.
type planner struct {
	*runner
	parts    chan<- *part
	requests chan<- request

	pull    func() (*input, error, bool)
	input   *input // the next input by key, or nil after the last
	old     []*Row // by key, and not yet passed
	foreign foreignRows
	current *part
	next    request
}

// plan sends a part for each range, and requests for the inputs that have no valid row. Inputs must be sorted by key.
func (p *planner) plan(ctx context.Context, inputs iter.Seq2[*input, error]) error {
	pull, stop := iter.Pull2(inputs)
	defer stop()
	p.pull = pull
	if err := p.advance(); err != nil {
		return err
	}

	for i := range p.output.ranges {
		if err := p.planRange(ctx, i); err != nil {
			return err
		}
	}
	_, err := p.foreign.take(ctx, afterAllKeys)
	return err
}

// advance reads the next input into p.input.
func (p *planner) advance() (err error) {
	p.input, err, _ = p.pull()
	return err
}

// planRange merges the inputs and the stored rows of the range with index i.
func (p *planner) planRange(ctx context.Context, i int) error {
	ranges := p.output.ranges
	isLast := i == len(ranges)-1
	inRange := func(key string) bool { return isLast || key < ranges[i+1] }
	limit := p.partRows
	if !isLast {
		limit *= 2 // or else each new input would split a full part
	}
	if err := p.begin(ctx, ranges[i], inRange); err != nil {
		return err
	}

	for p.input != nil && inRange(p.input.key) {
		p.removeWhile(func(key string) bool { return key < p.input.key })
		if err := p.add(ctx, p.input, limit); err != nil {
			return err
		}
		if err := p.advance(); err != nil {
			return err
		}
	}

	// After an interruption, the inputs may have ended early, and the remaining rows would count as gone.
	if err := context.Cause(ctx); err != nil {
		return err
	}
	p.removeWhile(inRange)
	return p.end(ctx)
}

// begin reads the stored rows of a range, and starts its part. If a run ended while it split a part, that part still
// has rows of the next range. They move there.
func (p *planner) begin(ctx context.Context, from string, inRange func(string) bool) error {
	rows, isFinal, err := p.output.read(ctx, p.output.name(from))
	if err != nil {
		return err
	}
	changed := !isFinal || len(p.old) > 0 || slices.ContainsFunc(rows, func(r *Row) bool { return !inRange(r.Key) })
	p.old = append(rows, p.old...)
	slices.SortStableFunc(p.old, func(a, b *Row) int { return strings.Compare(a.Key, b.Key) })
	return p.open(ctx, &part{from: from, changed: changed})
}

func (p *planner) open(ctx context.Context, next *part) error {
	next.done = make(chan struct{})
	p.current = next
	return send(ctx, p.parts, next)
}

func (p *planner) end(ctx context.Context) error {
	if err := p.flush(ctx); err != nil {
		return err
	}
	p.current.seal()
	return nil
}

// takeRows removes and returns the first rows, if they have a key.
func takeRows(from *[]*Row, key string) []*Row {
	rows := *from
	n := 0
	for n < len(rows) && rows[n].Key == key {
		n++
	}
	*from = rows[n:]
	return rows[:n]
}

// removeWhile takes the next stored rows out of their part, as long as their inputs are gone.
func (p *planner) removeWhile(isGone func(key string) bool) {
	for len(p.old) > 0 && isGone(p.old[0].Key) {
		row := takeRows(&p.old, p.old[0].Key)[0]
		p.current.addGone(row)
		p.gone.Add(1)
	}
}

// add adds the row for an input.
func (p *planner) add(ctx context.Context, in *input, limit int) error {
	if len(p.current.rows) >= limit {
		if err := p.split(ctx, in.key); err != nil {
			return err
		}
	}

	foreign, err := p.foreign.take(ctx, in.key)
	if err != nil {
		return err
	}
	var row *Row
	for _, old := range slices.Concat(takeRows(&p.old, in.key), foreign) {
		if old.Error == nil && old.Fingerprint == in.fingerprint {
			row = old
			break
		}
	}
	place := p.current.addRow(row, slices.Contains(foreign, row))
	if row != nil {
		p.reused.Add(1)
		return nil
	}

	p.next.inputs = append(p.next.inputs, in)
	p.next.places = append(p.next.places, place)
	if len(p.next.inputs) < p.model.together {
		return nil
	}
	return p.flush(ctx)
}

// split ends the current part, and starts a range at key. It depends only on the keys, so a task that was given up for
// lost, and still runs, writes the same parts as its replacement.
func (p *planner) split(ctx context.Context, key string) error {
	rest := &part{from: key, inherited: p.old, changed: true}
	p.current.splitOff(rest)
	if err := p.end(ctx); err != nil {
		return err
	}
	return p.open(ctx, rest)
}

func (p *planner) flush(ctx context.Context) error {
	q := p.next
	if q.inputs == nil {
		return nil
	}
	p.next = request{}
	q.part = p.current
	q.part.startRequest()
	return send(ctx, p.requests, q)
}

func send[T any](ctx context.Context, to chan<- T, value T) error {
	select {
	case to <- value:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
