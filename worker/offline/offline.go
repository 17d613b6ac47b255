// Package offline runs a model over the photos in a folder or a bucket, or over the rows of tables. It writes one row
// for each input, whatever interrupts it. It calls a worker as any client does, so its rows equal the online answers.
//
// Each task takes the inputs whose key hashes to its shard, and writes only its own files. It reads them in the order
// of their keys, and divides that order into ranges. Each range has one file, its part, which is written whole or not
// at all. A range's first key is stored before its part. The next run therefore finds the part for each input, and
// computes only what is new, changed or failed. It moves the rows of inputs that are gone out of the parts.
package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"iter"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

const (
	saveEvery     = 30 * time.Second // the finished rows of an unfinished part
	lastSaveTime  = 4 * time.Second  // after an interruption; tasks are killed after five by default
	progressEvery = 5 * time.Second
	maxHeldBytes  = 128 << 20 // of the inputs that are being sent
	minFailures   = 20        // before their share counts
	maxHeldErrors = 100_000   // rows that are not written while every input has failed
	shownFailures = 10
)

// Config configures Run.
type Config struct {
	batch.Spec
	Model, Version string
	Digest         string      // of the version; its number could be used again
	Worker         *oip.Client // serves the model
	Parallel       int         // requests at a time
	Progress       io.Writer

	// Only a command can set these, with its own rights. They are not in the Spec, which a job's author writes.
	List   string // a file with a listEntry in each line, which replaces the files of Input
	Action string // see act; "" to write rows

	partRows int  // for tests; 0 lets the task decide
	literal  bool // see keepOldMeaning
}

type runner struct {
	Config
	model   *model
	output  *output
	start   time.Time
	counted func() error // waits until total is set

	total, succeeded, failed, reused atomic.Int64 // inputs; total is 0 until they are counted
	gone                             atomic.Int64 // rows without an input
	printing                         sync.Mutex
}

// Run does the work of one shard. It returns nil only if every input of the shard has its row.
func Run(ctx context.Context, c Config) (err error) {
	r := &runner{Config: c, start: time.Now()}
	if c.Action != "" {
		return act(ctx, &c)
	}
	if err := r.keepOldMeaning(ctx); err != nil {
		return err
	}
	source, err := openSource(ctx, r.Input, nil, r.waiting)
	if err != nil {
		return err
	}
	defer source.close()
	if r.model, err = describe(ctx, &c, source); err != nil {
		return err
	}
	source.model = r.model
	r.partRows = cmp.Or(r.partRows, r.model.partRows)
	if r.output, err = openOutput(ctx, &r.Config, r.model.task, r.waiting); err != nil {
		return err
	}
	defer r.output.close()

	if err := r.work(ctx, source); err != nil {
		r.publish(r.total.Load())
		return err
	}
	r.publish(r.done())
	if err := r.output.release(ctx); err != nil {
		return err
	}

	took := time.Since(r.start).Round(100 * time.Millisecond)
	r.printf("finished %d inputs in %s: %d computed, %d kept from an earlier run, %d failed",
		r.done(), took, r.succeeded.Load(), r.reused.Load(), r.failed.Load())
	if n := source.skipped.Load(); n > 0 && c.Shard == 0 {
		r.printf("left out %s whose extension is none of %s",
			errtext.Count(int(n), "file"), strings.Join(r.model.extensions, " "))
	}
	if n := r.gone.Load(); n > 0 {
		r.printf("moved %s to %s: no longer in the input", errtext.Count(int(n), "row"), batch.GoneDir)
	}
	return nil
}

// done returns the number of inputs that have a row.
func (r *runner) done() int64 { return r.succeeded.Load() + r.failed.Load() + r.reused.Load() }

func (r *runner) printf(format string, args ...any) {
	r.printing.Lock()
	defer r.printing.Unlock()
	fmt.Fprintf(r.Progress, format+"\n", args...)
}

func (r *runner) waiting(err error) { r.printf("waiting for the bucket: %v", err) }

// work connects three stages: planning the parts, computing their rows, and writing them.
func (r *runner) work(ctx context.Context, source *source) error {
	g, ctx := errgroup.WithContext(ctx)
	var background sync.WaitGroup
	defer background.Wait() // g.Wait cancels ctx
	r.counted = sync.OnceValue(func() error { return r.count(ctx, source) })
	background.Go(func() { _ = r.counted() }) // the work meets the same error
	background.Go(func() { r.report(ctx) })

	parts, requests := make(chan *part, 1), make(chan request)
	g.Go(func() error {
		defer close(parts)
		defer close(requests)
		p := &planner{runner: r, parts: parts, requests: requests}
		p.foreign = foreignRows{runner: r, unread: r.output.foreign}
		return p.plan(ctx, r.own(source.chosen(ctx, true)))
	})
	memory := semaphore.NewWeighted(maxHeldBytes)
	for range r.Parallel {
		g.Go(func() error {
			for q := range requests {
				if err := r.compute(ctx, q, memory); err != nil {
					return err
				}
			}
			return nil
		})
	}
	g.Go(func() error { return r.writeAll(ctx, parts) })
	return g.Wait()
}

func (r *runner) owns(key string) bool {
	return int(crc32.ChecksumIEEE([]byte(key))%uint32(r.Shards)) == r.Shard
}

// own yields the inputs of this shard.
func (r *runner) own(all iter.Seq2[*input, error]) iter.Seq2[*input, error] {
	return func(yield func(*input, error) bool) {
		for in, err := range all {
			isOwn := err != nil || r.owns(in.key)
			if isOwn && !yield(in, err) {
				return
			}
		}
	}
}

// count sets r.total. It lists the inputs a second time, so that the work need not wait or hold them.
func (r *runner) count(ctx context.Context, source *source) error {
	n := int64(0)
	for _, err := range r.own(source.chosen(ctx, false)) {
		if err != nil {
			return err
		}
		n++
	}
	r.total.Store(n)
	return nil
}

// publish writes the progress for the node's agent, if there is one. A failure is no reason to stop the work.
func (r *runner) publish(total int64) {
	if name := os.Getenv(cluster.ProgressVariable); name != "" {
		failed := r.failed.Load() // first, so that it cannot exceed the inputs that are done
		_ = os.WriteFile(name, fmt.Appendln(nil, r.done(), total, failed), 0o600)
	}
}

// report prints and publishes the progress.
func (r *runner) report(ctx context.Context) {
	ticker := time.NewTicker(progressEvery)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		computed, total := r.succeeded.Load()+r.failed.Load(), r.total.Load()
		r.publish(total)
		done, rate := computed+r.reused.Load(), float64(computed)/time.Since(r.start).Seconds()
		if total < max(1, done) || computed == 0 {
			r.printf("%d inputs, %d failed, %.1f/s", done, r.failed.Load(), rate)
			continue
		}
		left := time.Duration(float64(total-done)/rate) * time.Second
		r.printf("%d of %d inputs, %d failed, %.1f/s, %s left", done, total, r.failed.Load(), rate, left)
	}
}

// compute sets the rows of a request. An error is one that is not the fault of an input.
func (r *runner) compute(ctx context.Context, q request, memory *semaphore.Weighted) error {
	size := int64(0)
	for _, in := range q.inputs {
		size = min(size+in.size, maxHeldBytes)
	}
	if err := memory.Acquire(ctx, size); err != nil {
		return context.Cause(ctx)
	}
	rows, err := r.model.predict(ctx, q.inputs)
	memory.Release(size)
	if err = cmp.Or(context.Cause(ctx), err); err != nil {
		return err
	}

	for i, row := range rows {
		in := q.inputs[i]
		row.Key, row.ID, row.Fingerprint = in.key, in.id, in.fingerprint
		if row.Error == nil {
			r.succeeded.Add(1)
		} else if r.failed.Add(1) <= shownFailures {
			r.printf("%q has failed: %s", row.Key, *row.Error)
		}
	}
	q.part.finishRequest(q.places, rows)

	return r.checkFailures()
}

// checkFailures returns an error once too many of all the shard's inputs have failed, so their order does not matter.
func (r *runner) checkFailures() error {
	failed := r.failed.Load()
	isWithin := func(inputs int64) bool { return 100*failed <= int64(r.MaxErrors)*inputs }
	if failed <= minFailures || isWithin(r.done()) {
		return nil
	}

	if err := r.counted(); err != nil || isWithin(r.total.Load()) {
		return err
	}
	return fmt.Errorf("%d of %d inputs have failed, which is more than %d %%: fix them, or raise --max-errors",
		failed, r.total.Load(), r.MaxErrors)
}

// writeAll writes the parts. It holds them back while every input so far has failed, as with a wrong column: the
// output then stays free for a run with other settings.
func (r *runner) writeAll(ctx context.Context, parts <-chan *part) error {
	var held []*part
	flush := func() error {
		for ; len(held) > 0; held = held[1:] {
			if err := r.write(ctx, held[0]); err != nil {
				return err
			}
		}
		held = nil
		return nil
	}
	for p := range parts {
		if err := r.await(ctx, p, len(held) == 0); err != nil {
			return err
		}
		held = append(held, p)
		if r.allFailed() && r.failed.Load() < maxHeldErrors {
			continue
		}
		if err := flush(); err != nil {
			return err
		}
	}

	const badLuck = 2 // bad inputs that may be all that a shard gets
	if r.allFailed() && (r.Shards == 1 || r.failed.Load() > badLuck) {
		return errors.New("every input has failed: fix them or the settings, or get their rows with --max-errors 100")
	}
	return flush()
}

// allFailed reports whether the run has errors that count, and no result.
func (r *runner) allFailed() bool {
	return r.MaxErrors < 100 && r.failed.Load() > 0 && r.succeeded.Load()+r.reused.Load() == 0
}

// write writes a complete part. The rows that leave it are stored first, since those of inputs that are gone cannot be
// computed again.
func (r *runner) write(ctx context.Context, p *part) error {
	if p.rest != nil && len(p.rest.inherited) > 0 {
		if err := r.output.writeUnfinished(ctx, p.rest.from, p.rest.inherited); err != nil {
			return err
		}
	}
	if len(p.gone) > 0 {
		if err := r.output.writeGone(ctx, p.from, p.gone); err != nil {
			return err
		}
	}
	if !p.changed || (len(p.rows) == 0 && !r.output.has(p.from)) {
		return nil
	}
	return r.output.write(ctx, p.from, p.rows)
}

// await waits until a part is complete. If all before it are written, it meanwhile saves the results for the next run.
func (r *runner) await(ctx context.Context, p *part, isNext bool) error {
	saved := 0
	save := func(ctx context.Context) error {
		rows, changed := p.succeededRows()
		if !isNext || !changed || len(rows) == saved {
			return nil
		}
		saved = len(rows)
		return r.output.writeUnfinished(ctx, p.from, append(rows, p.inherited...))
	}

	ticker := time.NewTicker(saveEvery)
	defer ticker.Stop()
	for {
		select {
		case <-p.done:
			return nil
		case <-ticker.C:
			if err := save(ctx); err != nil {
				return err
			}
		case <-ctx.Done():
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastSaveTime)
			_ = save(last) // otherwise, the next run computes them again
			cancel()
			return context.Cause(ctx)
		}
	}
}
