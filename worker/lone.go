package worker

import (
	"bytes"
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
	open := func() (runner, error) { return m.session.WithThreads(threads) }
	m.batcher.lone = &loneRunner{runner: m.session, open: open, log: log.With("model", m.metadata.Name)}
	m.batcher.runner = m.batcher.lone
}

// A loneRunner runs a model on one thread under load. While requests come one at a time, it runs them in a second,
// "wide" session with several threads. ONNX Runtime cannot choose the threads for each run.
type loneRunner struct {
	runner
	open     func() (runner, error) // opens the wide session
	log      *slog.Logger
	wideRuns atomic.Int64
	opener   sync.WaitGroup

	mu      sync.Mutex
	running int
	streak  int       // runs that have started alone since the last overlap or long pause
	ended   time.Time // of the last run
	pace    float64   // nanoseconds per input byte, in the last run on one thread
	misses  int
	resume  time.Time          // end of the pause
	cancel  context.CancelFunc // set from the opening of the wide session until it expires; a failure leaves it set
	wide    runner             // nil unless it is open and verified
	inWide  bool               // a run is using it
	expiry  *time.Timer
}

// Run implements runner.
func (l *loneRunner) Run(ctx context.Context, inputs []oip.Tensor, outputs []string) (r *ort.Result, err error) {
	size := 1.0
	for _, in := range inputs {
		size += float64(len(in.Data))
	}
	start := time.Now()
	chosen, wide := l.begin(start, size)
	defer func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.running--
		l.ended = time.Now()
		l.inWide = l.inWide && !wide
		if r == nil {
			return
		}
		l.observe(wide, float64(l.ended.Sub(start))/size)
		if l.cancel == nil && l.wantsThreads(l.ended, size) {
			l.openWide(inputs, outputs, hashOutputs(r))
		}
	}()
	return chosen.Run(ctx, inputs, outputs)
}

// begin counts a run with inputs of the given size, and chooses its session.
func (l *loneRunner) begin(now time.Time, size float64) (_ runner, wide bool) {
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
		return l.runner, false
	}

	l.inWide = true
	l.wideRuns.Add(1)
	l.expiry.Reset(loneIdleTime)
	return l.wide, true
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

// openWide opens the wide session in the background. The session must repeat the given run, whose outputs have the hash
// want. l.mu must be held.
func (l *loneRunner) openWide(inputs []oip.Tensor, outputs []string, want uint64) {
	inputs = cloneTensors(inputs)
	outputs = slices.Clone(outputs)
	ctx, cancel := context.WithCancel(context.Background())
	l.cancel = cancel
	l.opener.Go(func() {
		wide, err := l.openVerified(ctx, inputs, outputs, want)
		if err != nil {
			l.log.Info("lone requests stay on one thread", "reason", err)
			return
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.wide = wide
		l.expiry = time.AfterFunc(loneIdleTime, l.closeWide)
	})
}

func (l *loneRunner) openVerified(
	ctx context.Context, inputs []oip.Tensor, outputs []string, want uint64,
) (runner, error) {
	wide, err := l.open()
	if err != nil {
		return nil, err
	}
	r, err := wide.Run(ctx, inputs, outputs)
	if err == nil && hashOutputs(r) != want {
		err = errors.New("more threads change the model's outputs")
	}
	r.Release()
	if err != nil {
		wide.Close()
		return nil, err
	}
	return wide, nil
}

// closeWide closes the wide session, or tries again later if it is in use.
func (l *loneRunner) closeWide() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.inWide {
		l.expiry.Reset(loneIdleTime)
	} else if l.wide != nil {
		l.expiry.Stop()
		l.wide.Close()
		l.wide = nil
		l.cancel()
		l.cancel = nil
	}
}

// stop closes the wide session, and leaves the other one open. No run may be in progress.
func (l *loneRunner) stop() {
	l.mu.Lock()
	if l.cancel != nil {
		l.cancel()
	}
	l.mu.Unlock()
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
