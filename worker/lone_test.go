package worker

import (
	"bytes"
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// steady is a model with a fixed run time and answer.
type steady struct {
	runner
	took     time.Duration
	answer   byte
	sessions atomic.Int32
	grown    atomic.Bool // it holds the memory of a run
}

func (s *steady) Run(context.Context, []oip.Tensor, []string) (*ort.Result, error) {
	s.grown.Store(true)
	time.Sleep(s.took)
	return ort.NewResult([]oip.Tensor{{Data: []byte{s.answer}}}, nil), nil
}

func (s *steady) Shrink(context.Context, []oip.Tensor) { s.grown.Store(false) }

func (s *steady) Close() {
	s.sessions.Add(-1)
	s.grown.Store(false)
}

func TestLoneRequestsGetThreads(t *testing.T) {
	const requests, ms = 20, time.Millisecond
	for name, tc := range map[string]struct {
		narrow, wide, pause time.Duration
		wideAnswer          byte
		clients             int
		want                int64
	}{
		"alone":         {narrow: 80 * ms, wide: 40 * ms, pause: 50 * ms, clients: 1, want: requests - loneStreak},
		"under load":    {narrow: 80 * ms, wide: 40 * ms, clients: 2},
		"small model":   {narrow: 2 * ms, wide: ms, clients: 1},
		"rare requests": {narrow: 80 * ms, wide: 40 * ms, pause: time.Hour, clients: 1},
		"busy host":     {narrow: 80 * ms, wide: 90 * ms, clients: 1, want: 1 + loneMisses},
		"other answers": {narrow: 80 * ms, wide: 40 * ms, wideAnswer: 1, clients: 1, want: 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			wide := &steady{took: tc.wide, answer: tc.wideAnswer}
			narrow := &steady{took: tc.narrow}
			l := &loneRunner{loneSession: narrow, log: testLog(t), open: func() (loneSession, error) {
				wide.sessions.Add(1)
				return wide, nil
			}}
			defer l.stop()
			var clients sync.WaitGroup
			for range tc.clients {
				clients.Go(func() {
					for range requests {
						if r, _ := l.Run(t.Context(), nil, nil); r.Outputs[0].Data[0] != narrow.answer {
							t.Errorf("%s: threads have changed the answer", name)
						}
						if narrow.grown.Load() && wide.grown.Load() {
							t.Errorf("%s: both sessions hold the memory of a run", name)
						}
						time.Sleep(tc.pause)
					}
				})
			}
			clients.Wait()
			if got := l.count(); got != tc.want {
				t.Errorf("%s: got %d runs on several threads, want %d", name, got, tc.want)
			}

			time.Sleep(2 * loneIdleTime)
			if n := wide.sessions.Load(); n != 0 {
				t.Errorf("%s: an idle model keeps %d wide sessions", name, n)
			}
		})
	}
}

// A slow client may still be reading an answer when the wide session expires.
func TestAnswerOutlivesWideSession(t *testing.T) {
	rxtest.Must(t, ort.Load(onnxtest.Library(t), testLog(t)))
	narrow, err := ort.Open(onnxtest.Slow(1).Write(t), ort.Options{})
	rxtest.Must(t, err)
	defer narrow.Close()
	wide, err := narrow.WithThreads(2)
	rxtest.Must(t, err)

	r, err := wide.Run(t.Context(), []oip.Tensor{oip.FromFloat32("x", []int64{1, 1}, []float32{3})}, nil)
	wide.Close()
	rxtest.Must(t, err)
	defer r.Release()
	if got, want := r.Outputs[0].Data, raw([]float32{9}); !bytes.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
