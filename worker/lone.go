package worker

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"hash/maphash"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/worker/ort"
)

// Settings of a loneRunner.
const (
	maxLoneThreads = 8
	minLoneRun     = 5 * time.Millisecond // shorter runs gain less than it costs to wake threads
	loneStreak     = 3                    // runs in a row without company, after which the next is expected to have none
	loneIdleTime   = time.Minute          // after which an unused wide session is closed
	loneMisses     = 3                    // runs in a row that threads did not speed up, before a pause
	lonePause      = 10 * time.Second
)

// useIdleCores lets lone requests run on several threads, unless the user has chosen the threads or instances. It needs
// mapped weights, because a second session would otherwise copy them.
func (m *model) useIdleCores(s *settings, log *slog.Logger) {
	threads := min(s.policy.instances, maxLoneThreads)
	reshaped := m.runner != runner(m.session)
	if !s.loneThreads || !m.session.Mapped() || reshaped || threads < 2 {
		return
	}
	open := func() (loneSession, error) { return m.session.WithThreads(threads) }
	m.batcher.lone = &loneRunner{loneSession: m.session, open: open, log: log.With("model", m.metadata.Name)}
	m.batcher.runner = m.batcher.lone
}

// A loneSession is one of the two sessions of a loneRunner.
type loneSession interface {
	runner
	Shrink(ctx context.Context, inputs []oip.Tensor)
}

// A loneRunner runs a model on one thread under load. While requests come one at a time, it runs them in a second,
// "wide" session with several threads. ONNX Runtime cannot choose the threads for each run.
//
// Each session keeps the memory of its largest run, and a task may have room for that only once. A change of sessions
// therefore shrinks the other one, and the wide session never runs in the background.
type loneRunner struct {
	loneSession
	open     func() (loneSession, error) // opens the wide session
	log      *slog.Logger
	wideRuns atomic.Int64
	verified atomic.Bool // the wide session has repeated a run bit for bit
	opener   sync.WaitGroup

	mu      sync.Mutex
	running int
	streak  int       // runs that have started alone since the last overlap or long pause
	ended   time.Time // of the last run
	pace    float64   // nanoseconds per input byte, in the last run on one thread
	misses  int
	resume  time.Time   // end of the pause
	opened  bool        // set from the opening of the wide session until it expires; a failure leaves it set
	wide    loneSession // nil unless it is open
	inWide  bool        // a run is using it
	wasWide bool        // it has run since it was last shrunk
	expiry  *time.Timer
}

// Run implements runner.
func (l *loneRunner) Run(ctx context.Context, inputs []oip.Tensor, outputs []string) (r *ort.Result, err error) {
	size := 1.0
	for _, in := range inputs {
		size += float64(len(in.Data))
	}
	chosen, left := l.begin(time.Now(), size)
	wide := chosen != l.loneSession
	verify := wide && !l.verified.Load()
	if left != nil && !verify {
		left.Shrink(ctx, inputs)
	}

	start := time.Now()
	defer func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.running--
		l.ended = time.Now()
		l.inWide = l.inWide && !wide
		if r == nil || verify {
			return
		}
		l.observe(wide, float64(l.ended.Sub(start))/size)
		if !l.opened && l.wantsThreads(l.ended, size) {
			l.opened = true
			l.opener.Go(l.openWide)
		}
	}()
	if verify {
		return l.runBoth(ctx, chosen, inputs, outputs)
	}
	return chosen.Run(ctx, inputs, outputs)
}

// begin counts a run with inputs of the given size, and chooses its session. It also returns the session to shrink
// first, or nil.
func (l *loneRunner) begin(now time.Time, size float64) (chosen, left loneSession) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.Sub(l.ended) > loneIdleTime {
		l.streak = 0
	}
	l.streak++
	l.running++
	if l.running > 1 {
		l.streak = 0
	}
	if l.wide == nil || !l.wantsThreads(now, size) {
		if l.wasWide && !l.inWide {
			l.wasWide = false
			left = l.wide
		}
		return l.loneSession, left
	}

	if !l.wasWide {
		left = l.loneSession
	}
	l.wasWide = true
	l.inWide = true
	l.wideRuns.Add(1)
	l.expiry.Reset(loneIdleTime)
	return l.wide, left
}

// wantsThreads reports whether the wide session suits a run. l.mu must be held.
func (l *loneRunner) wantsThreads(now time.Time, size float64) bool {
	slow := time.Duration(l.pace*size) >= minLoneRun
	return slow && l.streak >= loneStreak && !now.Before(l.resume)
}

// observe records the pace of a successful run. It starts a pause if threads do not help, for example because other
// tasks are using the cores. l.mu must be held.
func (l *loneRunner) observe(wide bool, pace float64) {
	switch {
	case !wide:
		l.pace = pace
	case pace <= autoSpeedup*l.pace:
		l.misses = 0
	default:
		l.misses++
	}
	if l.misses == loneMisses {
		l.misses = 0
		l.resume = l.ended.Add(lonePause)
	}
}

func (l *loneRunner) openWide() {
	wide, err := l.open()
	if err != nil {
		l.log.Info("lone requests stay on one thread", "reason", err)
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.wide = wide
	l.expiry = time.AfterFunc(loneIdleTime, l.closeWide)
}

// runBoth runs a request in one session after the other. If the answers differ, it closes the wide session for good.
func (l *loneRunner) runBoth(
	ctx context.Context, wide loneSession, inputs []oip.Tensor, outputs []string,
) (*ort.Result, error) {
	r, err := l.loneSession.Run(ctx, inputs, outputs)
	if err != nil {
		return nil, err
	}
	want := hashOutputs(r)
	r.Release()
	l.Shrink(ctx, inputs)

	r, err = wide.Run(ctx, inputs, outputs)
	if err == nil && hashOutputs(r) == want {
		l.verified.Store(true)
		return r, nil
	}
	r.Release()
	if err != nil && ctx.Err() != nil {
		wide.Shrink(context.WithoutCancel(ctx), inputs)
		return nil, err
	}

	l.log.Info("lone requests stay on one thread", "reason", cmp.Or(err, errThreadsDiffer))
	l.mu.Lock()
	l.dropWide()
	l.mu.Unlock()
	return l.loneSession.Run(ctx, inputs, outputs)
}

var errThreadsDiffer = errors.New("more threads change the model's outputs")

// dropWide closes the open wide session. l.mu must be held.
func (l *loneRunner) dropWide() {
	l.expiry.Stop()
	l.wide.Close()
	l.wide = nil
	l.wasWide = false
}

// closeWide closes the wide session, or tries again later if it is in use.
func (l *loneRunner) closeWide() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.inWide {
		l.expiry.Reset(loneIdleTime)
	} else if l.wide != nil {
		l.dropWide()
		l.opened = false
	}
}

// stop closes the wide session, and leaves the other one open. No run may be in progress.
func (l *loneRunner) stop() {
	l.opener.Wait()
	l.closeWide()
}

// count returns the number of runs that have started on several threads. l may be nil.
func (l *loneRunner) count() int64 {
	if l == nil {
		return 0
	}
	return l.wideRuns.Load()
}

var outputSeed = maphash.MakeSeed()

func hashOutputs(r *ort.Result) uint64 {
	var h maphash.Hash
	h.SetSeed(outputSeed)
	for _, t := range r.Outputs {
		_, _ = h.Write(t.Data) // it never fails
	}
	return h.Sum64()
}

// cloneTensors returns copies that share no memory with the tensors.
func cloneTensors(tensors []oip.Tensor) []oip.Tensor {
	tensors = slices.Clone(tensors)
	for i := range tensors {
		tensors[i].Data = bytes.Clone(tensors[i].Data)
		tensors[i].Shape = slices.Clone(tensors[i].Shape)
	}
	return tensors
}
